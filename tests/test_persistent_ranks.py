"""Persistent ranks are reused only where a test cannot tell them from forks."""

from __future__ import annotations

import os
import string
from unittest import mock

import pytest
import torch
from support import persistent_ranks, training
from support.processes import run_ranks
from support.rank_processes import reserved_port, run_as_torchrun

pytestmark = [pytest.mark.ranks, pytest.mark.full_matrix]


@pytest.fixture
def run(tmp_path_factory):
    # If an earlier test has changed a watched module since the ranks started, every run would fork.
    persistent_ranks.close()
    persistent_ranks.fill()
    return lambda function: run_ranks(function, 2, tmp_path_factory.mktemp("ranks"))


def process_id(rank):
    return os.getpid()


def test_ranks_are_reused_with_the_present_environment_and_rng_state(run):
    first = run(process_id)
    os.environ["SUBJECT"] = "new"
    torch.manual_seed(7)
    found = run(lambda _: (os.getpid(), os.environ["SUBJECT"], float(torch.rand(()))))
    expected = float(torch.rand(()))
    assert found == [(pid, "new", expected) for pid in first]


@pytest.mark.drill
def test_a_drill_has_fresh_ranks(run):
    assert not set(run(process_id)) & set(run(process_id))


def test_a_patch_in_the_test_reaches_the_ranks(run):
    with mock.patch("string.digits", "01"):
        assert run(lambda _: string.digits) == ["01", "01"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(training, "NUM_BATCHES", 3)
        assert run(lambda _: training.NUM_BATCHES) == [3, 3]


def has_stale_store(rank):
    """Leave a store behind on rank 0, as a leaked process group does."""
    if rank:
        return False
    port = int(os.environ["MASTER_PORT"])
    string.store = torch.distributed.TCPStore("127.0.0.1", port, is_master=True, multi_tenant=True)
    return string.store.add("runs", 1) > 1


def test_a_patch_or_a_store_on_a_rank_does_not_reach_the_next_run(run):
    run(lambda _: setattr(training.Regression, "forward", None))
    assert run(lambda _: callable(training.Regression.forward)) == [True, True]
    with reserved_port() as port:
        os.environ["MASTER_PORT"] = str(port)
        assert [run(has_stale_store) for _ in range(2)] == [[False, False]] * 2


def test_failures_are_reported_as_from_forks(run):
    with pytest.raises(torch.multiprocessing.ProcessRaisedException, match="ZeroDivisionError"):
        run(lambda rank: 1 / rank)


def test_exit_codes_are_reported_as_from_forks(tmp_path):
    failed, passed = run_as_torchrun(lambda rank: 1 / rank, 2, tmp_path)
    assert (failed.exit_code, failed.error) == (1, "ZeroDivisionError: division by zero")
    assert (passed.exit_code, passed.result) == (0, 1.0)


@pytest.mark.parametrize("name", ["local_sgd", "gossip_pga", "sharded_step", "byzantine"])
def test_ranks_survive_a_fit(name, run, tmp_path):
    before = run(process_id)
    trainer = training.trainer(tmp_path, devices=2, strategy=f"{name}_fork")
    trainer.fit(training.Regression(torch.optim.SGD), training.batches())
    assert trainer.global_step > 0
    assert run(process_id) == before
