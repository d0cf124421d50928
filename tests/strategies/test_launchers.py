"""The ways in which users start ranks: Lightning's own launcher, ``torchrun`` on one and two nodes, spawning."""

from __future__ import annotations

import json
import re
import subprocess
from functools import partial
from pathlib import Path

import pytest
import torch
from support.once import once, shared_folder
from support.rank_processes import reserved_port
from support.settings import REFUSED, SETTINGS
from support.strategy_training import Run, spread
from support.training import trainer
from support.warm_python import finish, start

from lightning_sgd.catalogue import plugins

pytestmark = pytest.mark.drill

SCRIPT = Path(__file__).resolve().parent.parent / "support" / "train_script.py"


def weights(folder, rank):
    return torch.load(folder / f"weights.{rank}", weights_only=True)


def assert_equal_weights(folder, other, ranks=2):
    for rank in range(ranks):
        ours, expected = weights(folder, rank), weights(other, 0)
        assert all(torch.equal(ours[key], expected[key]) for key in expected)


def assert_trained(name, output, folder):
    """Both ranks have the same model, which has learnt."""
    # Two processes write into one pipe, where a line can begin at the end of another.
    accuracies = re.findall(rf"(?<![A-Za-z]){name}, rank \d of 2: accuracy (\d\.\d+)", output)
    assert len(accuracies) == 2
    assert len(set(accuracies)) == 1
    assert float(accuracies[0]) > 0.8
    assert_equal_weights(folder / name, folder / name)


def with_strategies(names):
    """Processes are expensive to start: one script trains with many strategies, one after the other."""
    settings = json.dumps({name: SETTINGS[name] for name in names})
    return ["--strategies", *names, f"--settings={settings}"]


ALL = [plugin.name for plugin in plugins("strategy")]
ON_ONE_HOST = REFUSED["torchrun on two nodes"]
ONE_PER_FAMILY = "LocalSGDStrategy", "HogwildStrategy", "ByzantineStrategy"
start_interpreter = partial(start, popen=subprocess.Popen)


@pytest.fixture
def one_script(tmp_path_factory):
    """The output of a script that Lightning starts on both ranks, and its folder."""
    folder = shared_folder(tmp_path_factory) / "one_script"
    script = (SCRIPT, folder, *with_strategies(ALL), "--epochs", "1", "2")
    return once(
        tmp_path_factory, "one_script.output", lambda: finish(start_interpreter(*script))
    ), folder


@pytest.mark.ranks
@pytest.mark.compatible("a script with Lightning's launcher, two fits and a test")
def test_a_script_that_fits_twice(plugin, one_script):
    assert_trained(plugin.name, *one_script)


def trained_on_two_nodes(folder, port):
    """Train by ``torchrun`` on two nodes of one rank each; what they print."""
    nodes = [
        start_interpreter(
            "-m",
            "torch.distributed.run",
            "--nnodes=2",
            "--nproc-per-node=1",
            f"--node-rank={node}",
            "--master-addr=127.0.0.1",
            f"--master-port={port}",
            SCRIPT,
            folder,
            *with_strategies([name for name in ALL if name not in ON_ONE_HOST]),
            "--devices=1",
            "--nodes=2",
        )
        for node in range(2)
    ]
    return finish(*nodes)


@pytest.fixture
def two_nodes(tmp_path_factory):
    """The output of that training, and its folder."""
    folder = shared_folder(tmp_path_factory) / "two_nodes"
    with reserved_port() as port:
        train = partial(trained_on_two_nodes, folder, port)
        return once(tmp_path_factory, "two_nodes.output", train), folder


@pytest.mark.ranks
@pytest.mark.compatible("torchrun on two nodes")
def test_torchrun_on_two_nodes(plugin, two_nodes):
    assert_trained(plugin.name, *two_nodes)


@pytest.mark.compatible("torchrun on two nodes", "refused")
def test_two_nodes_are_refused_by_the_constructor_of_the_trainer(make, tmp_path):
    with pytest.raises(ValueError, match=r"`num_nodes` to be 1 with \w+, got 2\. Hosts share no"):
        trainer(tmp_path, strategy=make(), num_nodes=2)


@pytest.mark.ranks
@pytest.mark.compatible("torchrun --max-restarts")
@pytest.mark.matrix(by_family=True)
def test_torchrun_restarts_after_a_rank_was_killed_as_if_nothing_had_happened(
    plugin, request, tmp_path
):
    run = ("-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "--max-restarts=1")
    script = (SCRIPT, tmp_path, *with_strategies([plugin.name]), "--kill-at-step=13")
    output = finish(start(*run, *script))
    assert "Rank 1 does not answer: killed, stopped, or unreachable." in output
    assert "resumes at step 10" in output
    # Both end after two epochs, wherever they have paused.
    one_host = plugin.name in ON_ONE_HOST
    _, undisturbed = request.getfixturevalue("one_script" if one_host else "two_nodes")
    assert_equal_weights(tmp_path / plugin.name, undisturbed / plugin.name)


@pytest.mark.ranks
@pytest.mark.compatible("spawned processes")
def test_spawned_processes(make, plugin, is_full_matrix, tmp_path):
    # Children of a fork server get everything by pickle, as spawned ones do, and need no imports.
    is_spawned = plugin.name in ONE_PER_FAMILY or is_full_matrix
    run = Run(tmp_path, make(start_method="spawn" if is_spawned else "forkserver"))
    assert spread([record["final"] for record in run.ranks]) == 0.0
    forked = Run(tmp_path / "forked", make())
    for each in (run, forked):
        assert "traffic" in [finding.code for finding in each.trainer.strategy.findings]
    torch.testing.assert_close(run.ranks[0]["final"], forked.ranks[0]["final"], rtol=0, atol=0)
