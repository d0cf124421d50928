"""Checkpoints as folders: Lightning's callbacks, crashes while saving, and damaged or hostile files."""

from __future__ import annotations

import json
import os
import pickle  # writes the hostile files
import shutil
import signal
from fractions import Fraction
from functools import partial
from pathlib import Path

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint, OnExceptionCheckpoint
from lightning.pytorch.plugins import AsyncCheckpointIO, TorchCheckpointIO
from lightning.pytorch.utilities.exceptions import SIGTERMException
from support.frozen_checkpoints import statistics_as_in_0_7_0
from support.rank_processes import run_as_torchrun
from support.replica_checkpoints import ShardedTied, Tied, fit, loader, make_trainer
from support.replica_training import flat, on_ranks
from torch.utils._pytree import tree_leaves

from lightning_sgd import LocalSGDStrategy, export_checkpoint
from lightning_sgd._run.manifest import MANIFEST
from lightning_sgd._system.memory import available_bytes
from lightning_sgd.strategies._checkpoints import folders, single_file

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

FILE = partial(LocalSGDStrategy, period=3, outer_optimizer="nesterov")
FOLDER = partial(FILE, save_distributed_checkpoint=True)


def names(folder):
    return sorted(each.name for each in folder.iterdir() if not each.name.startswith("outcome"))


def part(checkpoint, rank):
    (found,) = checkpoint.glob(f"parts-*/rank-{rank}")
    return found


@pytest.fixture
def frozen(root, request, tmp_path):
    """A copy of a checkpoint of 2 sharded replicas of 2 ranks; ``--write-checkpoints`` writes it if it is missing."""
    kept = root / "tests" / "checkpoints" / "distributed"
    if request.config.getoption("--write-checkpoints") and not kept.exists():
        kept.mkdir()

        def work(rank):
            os.chdir(tmp_path)
            return fit(Path(), rank, 4, partial(FOLDER, ranks_per_replica=2), ShardedTied)[0]

        torch.save(on_ranks(tmp_path, 4, work)[0], kept / "final.pt")
        shutil.move(tmp_path / "4.ckpt", kept / "4.ckpt")
    return shutil.copytree(kept, tmp_path / "frozen") / "4.ckpt"


@pytest.mark.core
@pytest.mark.ranks
@pytest.mark.stored
def test_the_frozen_folder_resumes(frozen, tmp_path):
    strategy = partial(FILE, ranks_per_replica=2)

    def resume(rank):
        with statistics_as_in_0_7_0():
            return fit(tmp_path, rank, 4, strategy, ShardedTied, resume=frozen)

    final, messages = on_ranks(tmp_path, 4, resume)[0]
    assert not [each for each in messages if "starts from" in each]
    torch.testing.assert_close(final, torch.load(frozen.with_name("final.pt")), rtol=0, atol=1e-10)


@pytest.mark.stored
def test_a_part_is_a_checkpoint_that_torch_reads(frozen, tmp_path):
    from torch.distributed.checkpoint import load

    items = folders.PartReader(frozen, part(frozen, 0)).load("structure")["tensors"]
    key, shape, dtype = items["rows", ("common", "state_dict", "net.0.weight"), 0]
    rows = {key: torch.empty(shape, dtype=dtype)}
    load(rows, checkpoint_id=part(frozen, 0), no_dist=True)
    export_checkpoint(frozen, tmp_path / "model.ckpt", optimizer_states=False)
    assert torch.equal(
        rows[key], Tied.load_from_checkpoint(tmp_path / "model.ckpt").net[0].weight[:3]
    )


class Terminates(Callback):
    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step == 2 and trainer.global_rank == 1:
            signal.raise_signal(signal.SIGTERM)


@pytest.mark.drill
@pytest.mark.ranks
def test_lightnings_callbacks_keep_find_and_remove_folders(tmp_path):
    def work(rank):
        def run(*callbacks, **settings):
            return make_trainer(
                tmp_path, 2, FOLDER, callbacks, enable_checkpointing=True, **settings
            )

        def saving(name, save_last=True):
            settings = {"monitor": "step", "mode": "max", "save_top_k": 2, "every_n_train_steps": 1}
            return ModelCheckpoint(tmp_path / name, "{step}", save_last=save_last, **settings)

        finals = []
        for name, save_last in (("copied", True), ("linked", "link")):
            run(saving(name, save_last), max_steps=4).fit(Tied(), loader(rank, 2))
            resumed = run(saving(name, save_last))
            resumed.fit(module := Tied(), loader(rank, 2), ckpt_path="last")
            assert Path(resumed.ckpt_path).name == "last.ckpt"
            resumed.validate(best := Tied(), loader(0, 1), ckpt_path="best", verbose=False)
            assert torch.equal(flat(best), flat(module))
            finals.append(flat(module))
        torch.manual_seed(rank)
        run(OnExceptionCheckpoint(tmp_path / "unused")).fit(through := Tied(), loader(rank, 2))
        torch.manual_seed(rank)
        with pytest.raises(SIGTERMException):
            run(Terminates(), OnExceptionCheckpoint(tmp_path)).fit(Tied(), loader(rank, 2))
        return flat(through)

    def after_sigterm(rank):
        run = make_trainer(tmp_path, 2, FOLDER)
        run.fit(module := Tied(), loader(rank, 2), ckpt_path=tmp_path / "on_exception.ckpt")
        return flat(module)

    through = on_ranks(tmp_path, 2, work)
    assert torch.equal(on_ranks(tmp_path, 2, after_sigterm)[1], through[1])
    for name in ("copied", "linked"):
        assert names(tmp_path / name) == ["last.ckpt", "step=6.ckpt", "step=7.ckpt"]
        assert len(names(tmp_path / name / "last.ckpt")) == 2


class SavesLast(Callback):
    """Saves over ``last.ckpt`` in every step; in step 2 one rank calls ``disturb`` in place of a function."""

    def __init__(self, rank=None, target=None, disturb=None):
        self.rank, self.target, self.disturb = rank, target, disturb

    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step == 2 and trainer.global_rank == self.rank:
            setattr(*self.target, self.disturb)
        trainer.save_checkpoint(Path(trainer.default_root_dir) / "last.ckpt")


def kill(*_):
    os.kill(os.getpid(), signal.SIGKILL)


def fill_disk(*_):
    raise OSError(28, "No space left on device")


def saved_step(path):
    export_checkpoint(path, path.parent.parent / "export.ckpt")
    return torch.load(path.parent.parent / "export.ckpt", weights_only=True)["global_step"]


@pytest.mark.drill
@pytest.mark.ranks
def test_a_crash_while_saving_leaves_the_previous_checkpoint_and_no_lasting_debris(tmp_path):
    folder = tmp_path / "run"

    def train(strategy, *disturbance):
        def work(rank):
            run = make_trainer(folder, 2, strategy, [SavesLast(*disturbance)], max_steps=2)
            run.fit(Tied(), loader(rank, 2))

        for old in tmp_path.glob("outcome.*"):
            old.unlink()
        return run_as_torchrun(work, 2, tmp_path)

    first, second = train(FOLDER, 1, (folders, "write_part"), fill_disk)
    assert "was not saved: rank 1 raised OSError" in first.error
    assert "No space left" in second.error
    assert (saved_step(folder / "last.ckpt"), names(folder)) == (1, ["last.ckpt"])
    # Rank 0 dies between its files, then just before it would replace the manifest.
    for target in ((torch, "save"), (Path, "replace")):
        first, second = train(FOLDER, 0, target, kill)
        assert (first.exit_code, second.exit_code) == (-signal.SIGKILL, 1)
        assert (saved_step(folder / "last.ckpt"), len(names(folder))) == (1, 2)
    for strategy in (FOLDER, FILE, FOLDER):
        assert [each.error for each in train(strategy)] == ["", ""]
        assert (saved_step(folder / "last.ckpt"), names(folder)) == (2, ["last.ckpt"])
        assert strategy is FILE or len(names(folder / "last.ckpt")) == 2


class Plants:
    """Unpickling it creates a folder."""

    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return os.mkdir, (str(self.path),)


def hostile_metadata(checkpoint):
    (part(checkpoint, 1) / ".metadata").write_bytes(pickle.dumps(Plants(checkpoint / "planted")))


def hostile_structure(checkpoint):
    shutil.rmtree(folder := part(checkpoint, 1))
    folders.write_part(folder, {"part": Plants(checkpoint / "planted")})


def pointing_to(name):
    def change(checkpoint):
        file = part(checkpoint, 1) / ".metadata"
        metadata = pickle.loads(file.read_bytes())
        for info in metadata.storage_data.values():
            info.relative_path = name
        file.write_bytes(pickle.dumps(metadata))

    return change


def manifest_with(**changes):
    def change(checkpoint):
        content = json.loads((checkpoint / MANIFEST).read_bytes()) | changes
        (checkpoint / MANIFEST).write_text(json.dumps(content), encoding="utf-8")

    return change


def flip_a_bit(checkpoint, rank=1):
    reader = folders.PartReader(checkpoint, part(checkpoint, rank))
    key, *_ = reader.load("structure")["tensors"][
        "rows", ("part", "optimizer_states", 0, "state", 0, "exp_avg"), 0
    ]
    file = part(checkpoint, rank) / "__0_0.distcp"
    content = bytearray(file.read_bytes())
    content[content.index(reader.load(key).numpy().tobytes())] ^= 1
    file.write_bytes(content)


DAMAGE = {
    "rank-1/.metadata names .*mkdir": hostile_metadata,
    "distcp holds .*mkdir": hostile_structure,
    "outside of its folder, to '../rank": pointing_to("../rank-0/__0_0.distcp"),
    "outside of its folder, to '/": pointing_to("/no/such/file"),
    "rank-1/__0_0.distcp is damaged": flip_a_bit,
    "rank-2/__0_0.distcp is damaged": lambda c: os.truncate(part(c, 2) / "__0_0.distcp", 99),
    "rank-2/.metadata is damaged": lambda c: os.truncate(part(c, 2) / ".metadata", 99),
    "rank-3/.metadata is missing": lambda c: shutil.rmtree(part(c, 3)),
    "json is missing": lambda c: (c / MANIFEST).unlink(),
    "json is damaged": manifest_with(parts="../other"),
    "json has version 2": manifest_with(version=2),
    "do not belong together": manifest_with(ranks_per_replica=1),
}


@pytest.mark.parametrize("cause", DAMAGE)
def test_a_damaged_or_hostile_folder_is_rejected_and_runs_no_code(frozen, tmp_path, cause):
    DAMAGE[cause](frozen)
    with pytest.raises(ValueError, match=cause):
        export_checkpoint(frozen, tmp_path / "model.ckpt")
    assert not (frozen / "planted").exists()
    assert not (tmp_path / "model.ckpt").exists()


@pytest.mark.ranks
def test_a_rank_reads_only_its_part_and_all_report_its_damage(frozen, tmp_path):
    flip_a_bit(frozen, rank=3)

    def work(rank):
        read, original = set(), folders.PartReader.load

        def load(self, key, **kwargs):
            if "optimizer_states" in key:
                read.add(self.folder.name)
            return original(self, key, **kwargs)

        folders.PartReader.load = load
        with pytest.raises(ValueError, match=r"rank-3/__0_0\.distcp is damaged.*On rank 3"):
            fit(tmp_path, rank, 4, partial(FOLDER, ranks_per_replica=2), ShardedTied, resume=frozen)
        return read

    assert on_ranks(tmp_path, 4, work) == [{f"rank-{rank}"} for rank in range(4)]


@pytest.mark.ranks
def test_damage_that_one_rank_meets_while_averaging_is_raised_on_all(frozen, tmp_path):
    flip_a_bit(frozen, rank=3)  # in the second replica, which rank 1 reads

    def work(rank):
        with pytest.raises(ValueError, match=r"rank-3/__0_0\.distcp is damaged.*On rank 1"):
            fit(tmp_path, rank, 3, FOLDER, Tied, resume=frozen)

    on_ranks(tmp_path, 3, work)


@pytest.mark.ranks
def test_unsupported_targets_and_too_little_memory_are_reported_before_the_first_step(tmp_path):
    def work(rank):
        def start(strategy, folder=tmp_path, **settings):
            callbacks = [ModelCheckpoint(folder)] if folder else []
            settings |= {"callbacks": callbacks, "enable_checkpointing": bool(folder)}
            return " ".join(fit(tmp_path, rank, 2, strategy, Tied, max_steps=1, **settings)[1])

        with pytest.raises(ValueError, match="`dirpath` to be a local path"):
            start(FOLDER, "memory://bucket")
        with pytest.raises(ValueError, match="got AsyncCheckpointIO"):
            start(FOLDER, plugins=[AsyncCheckpointIO(TorchCheckpointIO())])
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(os, "access", lambda *_: rank == 0)
            with pytest.raises(ValueError, match=r"shared by all ranks.*rank 1 cannot"):
                start(FOLDER)
        said = [start(FILE, "memory://bucket")]
        single_file.available_bytes = lambda: 1000
        said += [start(FILE), start(FILE, None), start(FOLDER)]
        said += [start(FILE, "memory://other"), start(FILE, plugins=[AsyncCheckpointIO()])]
        return ["Save to a local path" in each for each in said]

    assert on_ranks(tmp_path, 2, work)[0] == [False, False, False, False, True, True]


def test_a_container_limits_the_available_memory(tmp_path):
    assert available_bytes(tmp_path) is None
    files = {
        "proc/meminfo": "MemAvailable: 8 kB",
        "sys/fs/cgroup/memory.stat": "anon 100\nfile 7",
    }
    for limit, expected in (("max", 8192), ("500", 400)):
        for name, text in (files | {"sys/fs/cgroup/memory.max": limit}).items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text, encoding="utf-8")
        assert available_bytes(tmp_path) == expected


def test_a_single_file_is_mapped_and_nothing_stays_backed_by_it(tmp_path, monkeypatch):
    file, options, original = tmp_path / "a.ckpt", [], torch.load
    torch.save({"state_dict": {"w": torch.ones(999)}, "other": [Fraction(1), torch.ones(9)]}, file)
    monkeypatch.setattr(torch, "load", lambda *a, **k: options.append(k) or original(*a, **k))
    loaded = FILE().load_checkpoint(file, weights_only=False)
    assert [each["mmap"] for each in options] == [True]
    with file.open("r+b") as stream:
        stream.write(bytes(file.stat().st_size))
    assert all(bool((torch.as_tensor(x == 1)).all()) for x in tree_leaves(loaded))
