"""The example of every method, through the command that the README names; `make matrix` trains each to its end."""

from __future__ import annotations

import runpy
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import yaml

import lightning_sgd
from lightning_sgd.catalogue import CATALOGUE
from lightning_sgd.cli import main

METHODS = pytest.mark.parametrize("method", CATALOGUE, ids=lambda method: method.key)
RUN_ALL = Path(__file__).parents[1] / "examples" / "run_all.py"


@pytest.fixture
def command(tmp_path, monkeypatch, method):
    """Run ``lightning-sgd`` in an empty working directory; strategies fork, because popen would run pytest again."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["lightning-sgd"])
    # Drawing takes longer than these few steps; `make examples` does it.
    monkeypatch.setattr("lightning_sgd.callbacks._monitoring.figures._rendered", lambda *_: b"")
    has_ranks = method.plugins[0].kind == "strategy"
    extra = ("--trainer.strategy.start_method=fork",) if has_ranks else ()
    return lambda *args: main([str(arg) for arg in (*args, *extra)])


def weights(checkpoint):
    return torch.load(checkpoint, weights_only=True)["state_dict"]


@pytest.fixture
def printed(method, command, root, capsys, tmp_path):
    """A file with the output of ``--print_config``."""
    example = root / method.example
    with pytest.raises(SystemExit) as stop:
        command("fit", "--config", example, "--print_config")
    assert stop.value.code == 0
    printed = tmp_path / "printed.yaml"
    printed.write_text(capsys.readouterr().out)
    return printed


@METHODS
def test_the_printed_example_prints_itself_again(method, command, printed, capsys):
    first = printed.read_text()
    with pytest.raises(SystemExit):
        command("fit", "--config", printed, "--print_config")
    assert yaml.safe_load(capsys.readouterr().out) == yaml.safe_load(first)
    for plugin in method.plugins[:1]:
        assert plugin.class_path in first, "the stable spelling is written back"


# The resumed run keeps its files apart on purpose, and 20 steps may end before the first validation, or not.
@pytest.mark.filterwarnings("ignore:Checkpoint directory .* is not empty:UserWarning")
@pytest.mark.filterwarnings("ignore:The dirpath has changed:UserWarning")
@pytest.mark.filterwarnings("ignore:.*could not find the monitored key:UserWarning")
@pytest.mark.filterwarnings("ignore:The gradient of rank 3 .* was biased")  # which attacks
@pytest.mark.filterwarnings("ignore:`max_steps=20` ends training in the middle of stage 0")
@METHODS
@pytest.mark.matrix(by_family=True)
@pytest.mark.ranks
def test_the_printed_example_resumes_in_the_middle_of_an_epoch(method, command, printed, tmp_path):
    base = ("fit", "--config", printed, "--trainer.logger", "false")
    if method.key == "priority_sampling":  # or all 20 steps would be warm-up
        config = yaml.safe_load(printed.read_text())
        config["trainer"]["callbacks"][0]["init_args"]["warmup_epochs"] = 0
        printed.write_text(yaml.safe_dump(config))
    keep = (
        "--trainer.callbacks+=lightning.pytorch.callbacks.ModelCheckpoint",
        "--trainer.callbacks.every_n_train_steps=10",
        "--trainer.callbacks.save_top_k=-1",
        "--trainer.callbacks.filename=kept-{step}",
    )
    command(
        *base, "--trainer.max_steps", "20", *keep, f"--trainer.callbacks.dirpath={tmp_path}/all"
    )
    middle = tmp_path / "all" / "kept-step=10.ckpt"
    command(
        *base,
        *("--trainer.max_steps", "20", "--ckpt_path", middle, *keep),
        f"--trainer.callbacks.dirpath={tmp_path}/resumed",
    )
    through = weights(tmp_path / "all" / "kept-step=20.ckpt")
    resumed = weights(tmp_path / "resumed" / "kept-step=20.ckpt")
    assert through.keys() == resumed.keys()
    assert all(torch.equal(through[key], resumed[key]) for key in through)
    assert not all(torch.equal(through[key], weights(middle)[key]) for key in through)


@METHODS
def test_class_paths_of_the_example_are_public(method, root):
    text = (root / method.example).read_text()
    for plugin in method.plugins[:1]:
        assert f"class_path: {plugin.class_path}" in text
    assert hasattr(lightning_sgd, method.plugins[0].name)


@pytest.mark.ranks
@pytest.mark.full_matrix
@pytest.mark.usefixtures("warm_subprocesses")
@pytest.mark.parametrize("name", runpy.run_path(str(RUN_ALL))["commands"](quick=True))
def test_a_case_of_make_examples_passes(name):
    assert subprocess.run([sys.executable, RUN_ALL, "--quick", name]).returncode == 0


def test_make_elastic_compares_the_bits_of_every_replica(root, tmp_path):
    """``make examples`` runs the script itself."""
    are_equal = runpy.run_path(str(root / "examples/kill_a_replica.py"))["have_equal_weights"]
    for replica_id in range(3):
        torch.save({"weight": torch.tensor([1.0, 0.0])}, tmp_path / f"final-{replica_id}.pt")
    assert are_equal(tmp_path)
    torch.save({"weight": torch.tensor([1.0, -0.0])}, tmp_path / "final-2.pt")
    assert not are_equal(tmp_path)
