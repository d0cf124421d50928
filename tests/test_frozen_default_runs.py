"""Runs that ``lightning-sgd fit`` of a release made at a plug-in's defaults keep their meaning when these change.

Each folder has the config that the command saved. ``middle.ckpt`` lies inside an epoch and a round, and ``end.ckpt`` is
the end of the uninterrupted run. Local SGD's folder also has the log and the findings.
"""

from __future__ import annotations

import shutil
import sys
from functools import partial
from unittest.mock import patch

import pytest
import yaml
from support.frozen_checkpoints import as_earlier, assert_nearly_equal, content, with_last_iterate
from support.older_lightning import IS_OLDER
from support.processes import run_ranks
from support.sharding import torchrun

from lightning_sgd.cli import main

pytestmark = [pytest.mark.core, pytest.mark.filterwarnings("ignore::UserWarning")]

NUM_RANKS = 4
"""Fewer would make every gossip graph complete, and could not tolerate a faulty rank."""
STRATEGIES = {
    "local_sgd": "LocalSGDStrategy",
    "gossip_pga": "GossipPGAStrategy",
    "overlap_local_sgd": "OverlapLocalSGDStrategy",
    "byzantine": "ByzantineStrategy",
}
CALLBACKS = {"tail_averaging": "TailAveraging", "priority_sampling": "PrioritySampling"}
RUNS = {
    "efd5bfb9": [*STRATEGIES, *CALLBACKS, "signprox"],
    "342d4a18": list(STRATEGIES),
}
UPGRADES = {("342d4a18", "byzantine"): "--trainer.strategy.aggregator=cclip(start='medoid')"}
"""What the changelog tells you to pass in order to repeat a run."""


def written_by_hand(name):
    """Return the config that a user writes, which names the plug-in and none of its arguments."""
    config = {
        "seed_everything": 0,
        "model": {
            "class_path": "lightning_sgd.DigitsClassifier",
            "init_args": {"hidden_sizes": [8]},
        },
        "data": {
            "class_path": "lightning_sgd.DigitsDataModule",
            "init_args": {"num_test": 1276, "batch_size": 32},
        },
        "optimizer": {"class_path": "torch.optim.Adam", "init_args": {"lr": 0.01}},
        "trainer": {
            "accelerator": "cpu",
            "devices": 1,
            "max_steps": 35,
            "log_every_n_steps": 5,
            "enable_checkpointing": False,
            "enable_progress_bar": False,
            "enable_model_summary": False,
            "callbacks": ["support.frozen_checkpoints.SaveHere"],
            "logger": {
                "class_path": "lightning.pytorch.loggers.CSVLogger",
                "init_args": {"save_dir": ".", "name": "run", "version": ""},
            },
        },
    }
    if name in STRATEGIES:
        config["trainer"]["strategy"] = {"class_path": f"lightning_sgd.{STRATEGIES[name]}"}
        config["trainer"]["devices"] = NUM_RANKS
        config["data"]["init_args"]["batch_size"] //= NUM_RANKS
    elif name in CALLBACKS:
        config["trainer"]["callbacks"].insert(0, f"lightning_sgd.{CALLBACKS[name]}")
    else:
        config["optimizer"] = {"class_path": "lightning_sgd.SignProx"}
    return config


def fit_each(commands):
    """Run ``fit`` with each list of arguments in its folder, so that no file names a path of this machine."""
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(sys, "argv", ["lightning-sgd"])
        for folder, words in commands.items():
            monkeypatch.chdir(folder)
            main(["fit", *map(str, words)])


def fit_each_on_rank(commands, rank):
    # The log of faults names hosts.
    with torchrun(rank, NUM_RANKS), patch("socket.gethostname", return_value="localhost"):
        fit_each(commands)


def run(name, commands, tmp_path):
    for folder in commands:
        folder.mkdir()
    if name in STRATEGIES:
        run_ranks(partial(fit_each_on_rank, commands), NUM_RANKS, tmp_path)
    else:
        fit_each(commands)


@pytest.fixture
def plain_config(name, tmp_path):
    file = tmp_path / "plain.yaml"
    file.write_text(yaml.safe_dump(written_by_hand(name)))
    return file


@pytest.fixture
def stored(release, name, plain_config, root, request, tmp_path, tmp_path_factory):
    """A copy of the folder of a run; ``--write-checkpoints`` writes it if it is missing."""
    kept = root / "tests" / "checkpoints" / release / f"{name}-defaults"
    if request.config.getoption("--write-checkpoints") and not kept.exists():
        written = tmp_path / "written"
        run(name, {written: ["--config", plain_config]}, tmp_path_factory.mktemp("ranks"))
        files = ["middle.ckpt", "end.ckpt", "run/config.yaml"]
        if name == "local_sgd":
            files += ["run/metrics.csv", "run/findings.json"]
        kept.mkdir(parents=True)
        for file in files:
            shutil.copy(written / file, kept)
    return shutil.copytree(kept, tmp_path / "stored")


def trained_state(file):
    """Return the state of a checkpoint without the run's ID, and without hashes, which depend on rounding."""
    state = content(file)
    state.pop("lightning_sgd_run_id", None)
    strategy = state.get("lightning_sgd", {})
    strategy.pop("digests", None)
    strategy.get("shared", {}).get("rule_choice", {}).pop("aggregator", None)  # as it is spelled
    for rank in strategy.get("ranks", []):
        rank.pop("lightning_sgd_run_id", None)
        rank["lightning_sgd"].pop("reloads", None)
    return state


@pytest.mark.skipif(IS_OLDER, reason="the saved configs have options of Lightning 2.6")
@pytest.mark.parametrize(
    ("release", "name"),
    [
        pytest.param(release, name, marks=[pytest.mark.ranks] if name in STRATEGIES else [])
        for release, names in RUNS.items()
        for name in names
    ],
)
def test_a_run_ends_as_it_did_in_the_release(release, name, stored, plain_config, tmp_path):
    saved_config = ["--config", stored / "config.yaml"]
    resume = ["--ckpt_path", stored / "middle.ckpt"]
    upgrade = [UPGRADES[release, name]] if (release, name) in UPGRADES else []
    commands = {
        tmp_path / "repeated": [*saved_config, *upgrade],
        tmp_path / "resumed": [*saved_config, *resume],
        # Here only the checkpoint tells what the defaults were.
        tmp_path / "resumed_without_arguments": ["--config", plain_config, *resume],
    }
    run(name, commands, tmp_path)

    expected = trained_state(stored / "end.ckpt")
    for folder in commands:
        ours = with_last_iterate(trained_state(folder / "end.ckpt"), expected)
        assert_nearly_equal(as_earlier(ours, expected), expected)
    with pytest.raises(AssertionError):  # the comparison can fail
        assert_nearly_equal(content(stored / "middle.ckpt")["state_dict"], expected["state_dict"])


@pytest.mark.parametrize(("release", "name"), [(release, "local_sgd") for release in RUNS])
def test_the_report_has_the_findings_of_a_stored_run(release, stored):
    main(["report", str(stored)])
    page = (stored / "report.html").read_text(encoding="utf-8")
    assert "train/loss" in page
    assert "35 steps at" in page
    assert ("shortens the steps of Adam" in page) == (release == "efd5bfb9")
