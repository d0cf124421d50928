"""Unusable checkpoints, folders, seeds and configs end in exit code 2 and one line."""

from __future__ import annotations

import os
from fractions import Fraction
from itertools import cycle
from pathlib import Path

import jsonargparse
import pytest
import torch
import yaml
from lightning.fabric.utilities.cloud_io import get_filesystem
from support.bad_files import CAUSES, make_read_only, write_bad_checkpoints

from lightning_sgd import DigitsClassifier
from lightning_sgd.cli import entry
from lightning_sgd.cli.config_text import MAX_DEPTH
from lightning_sgd.cli.errors import UsageError
from lightning_sgd.cli.settings import check_configs

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

COMMANDS = ("fit", "validate", "test", "predict")
RUN = (
    *("--model=Descent", "--optimizer=SGD", "--seed_everything=0"),
    "--trainer={accelerator: cpu, max_steps: 2, logger: false, enable_progress_bar: false}",
    "--trainer.enable_model_summary=false",
    "--data=Numbers",
)
WEIGHTS = {"pytorch-lightning_version": "2.6.0", "state_dict": {"w": torch.tensor(7.0)}}


@pytest.mark.parametrize(("file", "name"), list(zip(CAUSES, cycle(COMMANDS))))
def test_a_bad_checkpoint_is_named_with_its_cause(complaint, file, name):
    write_bad_checkpoints()
    assert f"got {file}, {CAUSES[file]}" in complaint(name, *RUN, "--ckpt_path", file)


@pytest.mark.parametrize(
    ("name", "change", "cause"),
    [
        ("fit", {}, "has no optimizer state"),
        ("test", {"state_dict": {}}, "does not match the model"),
        ("test", {"hyper_parameters": {"width": 3}}, "hyperparameters do not match"),
        ("test", {"extra": Fraction(1, 2)}, "holds fractions.Fraction"),
    ],
)
def test_a_checkpoint_that_does_not_suit_the_run(complaint, name, change, cause):
    torch.save(WEIGHTS | change, "a.ckpt")
    line = complaint(name, *RUN, "--ckpt_path=a.ckpt")
    assert "got a.ckpt" in line
    assert cause in line


def test_a_checkpoint_of_another_class_is_not_run_instead(complaint):
    saved = {"_class_path": "lightning_sgd.DigitsClassifier", "batch_norm": True}
    torch.save(WEIGHTS | {"hyper_parameters": saved}, "a.ckpt")
    line = complaint("test", *RUN, "--ckpt_path=a.ckpt")
    assert "holds the model lightning_sgd.DigitsClassifier, not support.descent.Descent" in line


def test_a_subclass_is_built_with_the_hyperparameters_of_its_base(command, capsys):
    saved = {"_class_path": "lightning_sgd.DigitsClassifier", "hidden_sizes": [5]}
    weights = DigitsClassifier(hidden_sizes=[5]).state_dict()
    torch.save(WEIGHTS | {"state_dict": weights, "hyper_parameters": saved}, "a.ckpt")
    model = "{class_path: support.descent.WidthReporter, init_args: {unit: neurons}}"
    Path("a.yaml").write_text(f"model: {model}\ndata: DigitsDataModule")
    command("test", "--config=a.yaml", "--ckpt_path=a.ckpt", "--trainer.logger=false")
    assert "5 neurons" in capsys.readouterr().out


@pytest.mark.parametrize("given", ["empty.ckpt", ".", "texts.ckpt"])
def test_only_a_usable_checkpoint_is_suggested(complaint, given):
    write_bad_checkpoints()
    Path("folder.ckpt").mkdir()
    Path("empty.ckpt").touch()
    remedy = complaint("test", *RUN, "--ckpt_path", given).partition(", which ")[2]
    assert ".ckpt" not in remedy
    torch.save(WEIGHTS, "test.ckpt")
    os.utime("test.ckpt", (0, 0))
    assert " test.ckpt" in complaint("test", *RUN, "--ckpt_path", given)


def test_last_and_remote_paths_are_accepted(command, capsys):
    command("fit", *RUN, "--ckpt_path=last")  # the first run has none
    with get_filesystem("memory://").open("cli/a.ckpt", "wb") as file:
        torch.save(WEIGHTS, file)
    command("test", *RUN, "--ckpt_path=memory://cli/a.ckpt")
    assert "7.0" in capsys.readouterr().out


def test_tensors_are_read_once(command, monkeypatch):
    torch.save(WEIGHTS, "a.ckpt")
    reader, read = torch._C.PyTorchFileReader, []
    original = reader.get_storage_from_record
    monkeypatch.setattr(
        reader, "get_storage_from_record", lambda *args: read.append(args[1]) or original(*args)
    )
    command("test", *RUN, "--ckpt_path=a.ckpt")
    assert read == ["data/0"]


@pytest.mark.drill
@pytest.mark.ranks
@pytest.mark.parametrize("method", ["spawn", pytest.param("fork", marks=pytest.mark.full_matrix)])
def test_started_ranks_give_one_message(complaint, caplog, method):
    """They get this far only with the optimizer of the config."""
    # torch logs that it terminates the slower rank, and 2.16 does so on the stream that pytest captures.
    caplog.set_level("ERROR", "torch.multiprocessing.spawn")
    Path("checkpoints").mkdir()
    Path("checkpoints/last.ckpt").touch()
    ranks = ("--trainer.devices=2", f"--trainer.strategy=ddp_{method}")
    assert "last.ckpt, which is empty" in complaint("fit", *RUN, *ranks, "--ckpt_path=last")


def test_other_ranks_let_rank_zero_report_first(complaint, monkeypatch):
    monkeypatch.setattr(entry.time, "sleep", (waits := []).append)
    for rank in "01":
        monkeypatch.setenv("LOCAL_RANK", rank)
        complaint("fitt")
        assert len(waits) == int(rank)


@pytest.mark.parametrize(
    ("name", "hook"), list(zip(COMMANDS, ("train", "val", "test", "predict"), strict=True))
)
def test_a_missing_data_loader(complaint, name, hook):
    line = complaint(name, *RUN[:-1], "--trainer.num_sanity_val_steps=0")
    assert line.startswith(f"Expected `{hook}_dataloader` to be implemented, got Descent")


@pytest.mark.parametrize("seed", [-1, 2**32])
def test_a_seed_out_of_range(complaint, seed):
    assert complaint("fit", *RUN, f"--seed_everything={seed}") == (
        f"invalid value '{seed}' for 'seed_everything': expected an integer from 0 to 4294967295"
    )


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("fit", ["--trainer.callbacks+=ModelCheckpoint", "--trainer.callbacks.dirpath=locked"]),
        ("test", ["--trainer.logger=CSVLogger", "--trainer.logger.save_dir=locked"]),
        ("predict", ["--trainer.default_root_dir=locked"]),
    ],
)
def test_an_unwritable_folder(complaint, tmp_path, monkeypatch, name, options):
    make_read_only(tmp_path / "locked", monkeypatch)
    line = complaint(name, *RUN, "--model.failing_step=0", *options)
    assert "locked" in line
    assert "(Permission denied)" in line


def test_yaml_that_is_nested_too_deeply(complaint):
    brackets = "[" * 200 + "]" * 200
    aliases = "a0: &a0 []\n" + "".join(f"a{i + 1}: &a{i + 1} [*a{i}]\n" for i in range(200))
    for text, option in ((f"a: {brackets}", "--config"), (aliases, "-c"), (aliases, "--model")):
        Path("a.yaml").write_text(text)
        line = complaint("fit", option, "a.yaml")
        assert line.startswith("config file 'a.yaml' is nested more than 64 levels deep in line ")
    assert complaint("fit", "--model", brackets).startswith("option '--model' is nested")


BOMB = "[&a0 [x, x]" + "".join(f", &a{i + 1} [*a{i}, *a{i}]" for i in range(40)) + "]"


@pytest.mark.parametrize(
    ("words", "source"),
    [
        (["--config", "folder/main.yaml"], "config file 'folder/part.yaml'"),
        (["--model", "folder/part.yaml"], "config file 'folder/part.yaml'"),
        (["--config", "folder/far.yaml"], "the YAML that begins with 'class_path: Descent init"),
        (["--config", f"{{model: {BOMB}}}"], "option '--config'"),
        (["--model", "Descent", "--model.target", BOMB], "option '--model.target'"),
        (["--trainer.devices", f"['{BOMB}']"], "option '--trainer.devices'"),
    ],
)
def test_aliases_are_limited_wherever_they_stand(complaint, words, source):
    Path("folder").mkdir()
    Path("folder/part.yaml").write_text(f"class_path: Descent\ninit_args: {{target: {BOMB}}}")
    Path("folder/main.yaml").write_text("model: part.yaml")
    Path("folder/far.yaml").write_text("trainer: trainer.yaml")
    Path("folder/trainer.yaml").write_text("callbacks: part.yaml")
    loader = jsonargparse.get_loader("yaml")
    line = complaint("fit", *words)
    assert line.startswith(source)
    assert line.endswith("has more than 100000 values after expanding its aliases (*)")
    assert jsonargparse.get_loader("yaml") is loader


def test_durations_and_empty_arguments_mean_what_they_say(command, capsys):
    Path("a.yaml").write_text(
        """
        model: {class_path: Descent, init_args: {target: 1:30}}  # 1:00:00 in ü
        trainer:
          max_time: 1:02:03:04
          strategy: strategy.yaml
          callbacks:
            - class_path: Witness
              init_args:
                # patience: 3
        """,
        encoding="utf-8",
    )
    Path("strategy.yaml").write_text("class_path: LocalSGDStrategy\ninit_args:\n  timeout: 1:00:00")
    with pytest.raises(SystemExit) as stop:
        command("fit", "--config=a.yaml", "--print_config")
    assert stop.value.code == 0
    printed = yaml.safe_load(capsys.readouterr().out)
    assert printed["trainer"]["strategy"]["init_args"]["timeout"] == "1:00:00"
    assert printed["trainer"]["max_time"] == "1:02:03:04"
    assert printed["trainer"]["callbacks"][0]["init_args"] == {"patience": 0}
    assert printed["model"]["init_args"]["target"] == 90


def test_a_non_breaking_space_is_named(complaint):
    Path("a.yaml").write_text("a: 1\nb:\xa02\nc: 3\n", encoding="utf-8")
    assert "line 2: replace the non-breaking space" in complaint("fit", "--config", "a.yaml")


@pytest.mark.parametrize("option", ["--config", "--model"])
def test_a_config_that_the_locale_would_garble_is_rejected(complaint, monkeypatch, option):
    monkeypatch.setattr("locale.getpreferredencoding", lambda *_: "cp1252")
    # cp1252 reads another name in the first, and has no character for a byte of the second.
    for text in ("name: Größe", "name: x  # β₁"):
        Path("a.yaml").write_text(text, encoding="utf-8")
        assert "PYTHONUTF8=1" in complaint("fit", option, "a.yaml")
    Path("a.yaml").write_text("name: x  # Größe", encoding="utf-8")
    check_configs([option, "a.yaml"])


def test_the_nesting_limit_is_exact():
    deepest = "[" * MAX_DEPTH + "]" * MAX_DEPTH
    check_configs(["--model", deepest])
    with pytest.raises(UsageError):
        check_configs(["--model", f"[{deepest}]"])


def test_a_listed_progress_bar_can_be_disabled(command, capsys):
    command("fit", *RUN, "--trainer.callbacks+=RichProgressBar")
    assert capsys.readouterr().out == ""
    assert list(Path("checkpoints").iterdir())


def test_a_dotted_key_that_a_later_section_would_replace_is_rejected(tmp_path):
    dotted, section = "trainer.max_steps: 3\n", "trainer: {max_epochs: 2}\n"
    (file := tmp_path / "config.yaml").write_text(section + dotted)
    check_configs(["--config", str(file)])
    file.write_text(dotted + section)
    with pytest.raises(UsageError, match=r"sets 'trainer\.max_steps' before 'trainer'"):
        check_configs(["--config", str(file)])
