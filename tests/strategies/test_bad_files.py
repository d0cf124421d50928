"""In Python, unusable checkpoints and folders raise the CLI's messages on every rank, before the first step."""

from __future__ import annotations

import io
import warnings
import zipfile
from pathlib import Path

import pytest
import torch
from lightning.fabric.utilities.cloud_io import get_filesystem
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.demos.boring_classes import BoringModel
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins import AsyncCheckpointIO, TorchCheckpointIO
from support.bad_files import CAUSES, make_read_only, write_bad_checkpoints
from support.descent import Descent
from support.rank_processes import run_as_torchrun
from support.torch_versions import reads_legacy_format_safely
from support.training import trainer
from torch.utils.serialization import config

import lightning_sgd
from lightning_sgd._run.checkpoint_checks import check_checkpoint
from lightning_sgd._run.checks import about_folder
from lightning_sgd.catalogue import plugins
from lightning_sgd.cli.weights import read_checkpoint
from lightning_sgd.strategies._checkpoints.files import load_verified
from lightning_sgd.strategies._checkpoints.folders import PartReader, write_part
from lightning_sgd.strategies._comm.objects import from_file

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

TWINS = {"pytorch-lightning_version": "2.6.0", "a": torch.ones(99), "b": torch.ones(99)}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def saving_to(folder):
    return {"enable_checkpointing": True, "callbacks": [ModelCheckpoint(folder, save_last=True)]}


def error_of(run, command="fit", module=BoringModel, **given):
    with pytest.raises(Exception, match=r"^Expected `") as raised:
        getattr(run, command)(module(), **given)
    assert run.global_step == 0
    return str(raised.value)


@pytest.mark.ranks
@pytest.mark.parametrize("num_ranks", [1, 2])
def test_every_rank_gets_the_same_error(tmp_path, num_ranks):
    write_bad_checkpoints()

    def new(name="LocalSGDStrategy", **settings):
        strategy = getattr(lightning_sgd, name)()
        return trainer(tmp_path, strategy=strategy, devices=num_ranks, max_steps=1, **settings)

    def scenarios(rank):
        for command in ("fit", "validate", "test", "predict"):
            for file, cause in CAUSES.items():
                assert f"got {file}, {cause}" in error_of(new(), command, ckpt_path=file)
            assert "_dataloader` to be implemented" in error_of(new(), command, Optimized)
        for name in sorted({each.name for each in plugins("strategy")} - {"HogwildStrategy"}):
            assert "which is empty" in error_of(new(name), "test", ckpt_path="empty.ckpt")
        with pytest.raises(FileNotFoundError):
            new().fit(BoringModel(), ckpt_path="absent.ckpt")
        assert "`dirpath` to be writable" in error_of(new(**saving_to("text.ckpt/a")))
        assert "`save_dir` to be writable" in error_of(new(logger=CSVLogger("text.ckpt")), "test")

        run = new(**saving_to("node0"))
        run.fit(BoringModel(), ckpt_path="last")
        for name in ("best", "last"):
            run.test(ckpt_path=name, verbose=False)
        run.save_checkpoint("weights.ckpt", weights_only=True)
        assert "no optimizer state" in error_of(new(), ckpt_path="weights.ckpt")
        if num_ranks > 1:  # nodes that share no file system
            assert "On rank 1" in error_of(new(), ckpt_path=f"node{rank}/last.ckpt")
            assert "on rank 1" in error_of(new(**saving_to(f"node{rank}")), ckpt_path="last")

    outcomes = run_as_torchrun(scenarios, num_ranks, tmp_path)
    assert [(each.error, each.exit_code) for each in outcomes] == [("", 0)] * num_ranks


class Optimized(Descent):
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())


@pytest.mark.ranks
def test_hogwild_explains_a_bad_checkpoint(tmp_path):
    write_bad_checkpoints()
    strategy = lightning_sgd.HogwildStrategy(num_processes=2, start_method="fork")
    with pytest.raises(Exception, match=r"got empty\.ckpt, which is empty"):
        trainer(tmp_path, strategy=strategy).fit(BoringModel(), ckpt_path="empty.ckpt")


def test_a_callback_finds_a_read_only_checkpoint_folder(tmp_path, monkeypatch):
    make_read_only(tmp_path / "locked", monkeypatch)
    settings = saving_to("locked/new")
    settings["callbacks"].append(lightning_sgd.RandomStates())
    assert "locked/new (Permission denied)" in error_of(trainer(tmp_path, **settings))


def test_probing_a_folder_leaves_nothing(tmp_path):
    assert about_folder("dirpath", "a/b") == about_folder("dirpath", "memory://probed") == ""
    assert list(tmp_path.iterdir()) == get_filesystem("memory://").ls("probed") == []


@pytest.mark.parametrize("has_checksums", [True, False])
@pytest.mark.parametrize("io", [TorchCheckpointIO(), AsyncCheckpointIO(TorchCheckpointIO())])
def test_checking_reads_no_tensor_from_the_file(monkeypatch, has_checksums, io):
    with config.patch({"save.compute_crc32": has_checksums}):
        torch.save(TWINS, "a.ckpt")
    read, original = [], zipfile.ZipFile.open
    monkeypatch.setattr(
        zipfile.ZipFile, "open", lambda *args: read.append(args[1].filename) or original(*args)
    )
    check_checkpoint("a.ckpt")
    assert "a/data.pkl" in read
    assert not [name for name in read if "/data/" in name]
    assert load_verified(io, "a.ckpt", True)["b"].equal(TWINS["b"])


def test_an_identical_tensor_does_not_hide_a_damaged_one():
    torch.save(TWINS, "a.ckpt")
    content = bytearray(Path("a.ckpt").read_bytes())
    content[content.rindex(TWINS["b"].numpy().tobytes())] ^= 1
    Path("a.ckpt").write_bytes(content)
    with pytest.raises(ValueError, match="a/data/1 is damaged"):
        load_verified(TorchCheckpointIO(), "a.ckpt", True)


def test_the_legacy_format_still_loads():
    torch.save(TWINS, "a.ckpt", _use_new_zipfile_serialization=False)
    check_checkpoint("a.ckpt")
    loaded = load_verified(TorchCheckpointIO(), "a.ckpt", reads_legacy_format_safely())
    assert loaded["a"].equal(TWINS["a"])


READERS = {
    "bytes of a rank": lambda: from_file(io.BytesIO(Path("a.ckpt").read_bytes()), 10_000),
    "file of a rank": lambda: from_file(Path("a.ckpt"), 10_000, mmap=True),
    "folder": lambda: PartReader(Path(), Path("part")).tree(),
    "inspect": lambda: read_checkpoint(Path("a.ckpt")),
}


@pytest.mark.parametrize("reader", READERS)
def test_a_warning_that_is_an_error_is_no_damage(monkeypatch, reader):
    def load(*args, plain=torch.load, **kwargs):
        loaded = plain(*args, **kwargs)
        warnings.warn("of a later torch", FutureWarning, stacklevel=1)
        return loaded

    state = {"counts": torch.eye(3).to_sparse()}
    torch.save(state, "a.ckpt")
    write_part(Path("part"), state)
    monkeypatch.setattr(torch, "load", load)
    with warnings.catch_warnings(record=True) as shown:
        warnings.simplefilter("error")
        found = READERS[reader]()["counts"]
    assert torch.equal(found.to_dense(), torch.eye(3))
    assert "of a later torch" in [str(each.message) for each in shown]


def test_saving_removes_the_partial_file_of_a_killed_run(tmp_path):
    Path(".last.ckpt.0123.part").touch()
    lightning_sgd.LocalSGDStrategy().save_checkpoint({"global_step": 1}, "last.ckpt")
    assert [file.name for file in tmp_path.iterdir()] == ["last.ckpt"]
