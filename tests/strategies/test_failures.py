"""Ranks that raise, are killed, stopped, or run out of data: nobody waits longer than the timeout, and all know why."""

from __future__ import annotations

import math
import multiprocessing
import os
import re
import signal
import time
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from lightning.pytorch.callbacks import OnExceptionCheckpoint
from support.failing import Failing, killed, raises, stopped
from support.rank_processes import run_as_torchrun
from support.strategy_training import flat, loader, samples
from support.training import trainer
from support.waiting import HANG_SECONDS, short_timeout, wait_until, wait_until_stopped
from torch.utils.data import DataLoader, IterableDataset

from lightning_sgd import LocalSGDStrategy
from lightning_sgd.strategies._checkpoints.contents import KEY
from lightning_sgd.strategies._comm.collectives import Collectives

pytestmark = [pytest.mark.drill, pytest.mark.ranks]


def train(make, folder, module, data=None, ranks=2, timeout=HANG_SECONDS, every=1, **settings):
    """What one rank does; returns its weights and what the strategy counted."""

    def work(rank):
        strategy = make(
            start_method="popen",
            timeout=timedelta(seconds=timeout),
            sigterm_every_n_batches=every,
        )
        quiet = trainer(
            folder,
            devices=ranks,
            strategy=strategy,
            **{"use_distributed_sampler": False, "max_epochs": 3, **settings},
        )
        quiet.fit(module, loader(ranks) if data is None else data)
        return flat(module), strategy.exchange.traffic.seconds

    return work


@pytest.mark.compatible("a rank that raises")
def test_a_rank_that_raises_is_named_by_all_others(make, tmp_path):
    work = train(make, tmp_path, Failing(raises), ranks=4)
    outcomes = run_as_torchrun(work, 4, tmp_path)
    assert outcomes[1].error == "ValueError: the data are gone"
    for rank in (0, 2, 3):
        assert "Rank 1 raised ValueError: the data are gone." in outcomes[rank].error
        assert outcomes[rank].seconds < HANG_SECONDS


@pytest.mark.compatible("a rank that raises")
@pytest.mark.matrix(by_family=True)
def test_rank_0_keeps_the_store_and_is_named_too(make, tmp_path):
    outcomes = run_as_torchrun(train(make, tmp_path, Failing(raises, rank=0)), 2, tmp_path)
    assert outcomes[0].error == "ValueError: the data are gone"
    assert "Rank 0 raised ValueError: the data are gone" in outcomes[1].error
    assert outcomes[1].seconds < HANG_SECONDS


@pytest.mark.compatible("a rank that is killed")
def test_a_rank_that_is_killed_is_named(make, tmp_path):
    outcomes = run_as_torchrun(train(make, tmp_path, Failing(killed), ranks=4), 4, tmp_path)
    assert outcomes[1].exit_code == -signal.SIGKILL
    for rank in (0, 2, 3):
        assert "ExchangeError" in outcomes[rank].error
        assert "Rank 1 does not answer" in outcomes[rank].error
        assert outcomes[rank].exit_code == 1


@pytest.fixture
def waits_since(monkeypatch):
    """Shared with forked ranks: when rank 0 began the wait that it is counting now; infinite if there is none."""
    since, timed = multiprocessing.RawValue("d", math.inf), Collectives.timed

    @contextmanager
    def noted(exchange, *place):
        own = since if torch.distributed.get_rank() == 0 else SimpleNamespace(value=None)
        with timed(exchange, *place):
            outer, own.value = own.value, time.monotonic()
            yield
            own.value = outer

    monkeypatch.setattr(Collectives, "timed", noted)
    return since


def wake(waits_since, processes):
    """Resume the stopped rank when rank 0 has waited for two seconds, however late that has begun."""
    wait_until_stopped(processes[1])
    wait_until(lambda: time.monotonic() > waits_since.value + 2 or not processes[0].is_alive())
    if processes[1].is_alive():
        os.kill(processes[1].pid, signal.SIGCONT)


@pytest.mark.skipif(not os.path.exists("/proc/self/stat"), reason="reads /proc")  # noqa: PTH110
@pytest.mark.compatible("a rank that stalls for seconds")
@pytest.mark.matrix(by_family=True)
def test_a_rank_that_stands_still_within_the_timeout_is_waited_for(make, waits_since, tmp_path):
    work = train(make, tmp_path, Failing(stopped), every=0)
    outcomes = run_as_torchrun(work, 2, tmp_path, meanwhile=partial(wake, waits_since))
    assert [outcome.error for outcome in outcomes] == ["", ""]
    (first, waited), (second, _) = (outcome.result for outcome in outcomes)
    assert torch.equal(first, second)
    assert waited > 1


def bury(processes):
    """Kill the stopped rank when the other one has ended."""
    processes[0].join(HANG_SECONDS)
    os.kill(processes[1].pid, signal.SIGKILL)


@pytest.mark.compatible("a rank that stalls for seconds")
def test_a_rank_that_stands_still_for_longer_is_given_up(make, tmp_path):
    work = train(make, tmp_path, Failing(stopped), timeout=short_timeout(), max_epochs=2)
    outcomes = run_as_torchrun(work, 2, tmp_path, meanwhile=bury)
    assert "Rank 1 does not answer: killed, stopped, or unreachable." in outcomes[0].error
    assert outcomes[0].exit_code == 1


def bury_rank_0(processes):
    """Kill the stopped rank when the other one has ended, or should have."""
    processes[1].join(HANG_SECONDS)
    os.kill(processes[0].pid, signal.SIGKILL)


def test_rank_0_that_stands_still_is_given_up_in_time(tmp_path):
    """Although it hosts the store in which ranks report their failures, and which has no timeout."""
    work = train(
        partial(LocalSGDStrategy, 1), tmp_path, Failing(stopped, rank=0), timeout=short_timeout()
    )
    _, other = run_as_torchrun(work, 2, tmp_path, meanwhile=bury_rank_0)
    assert "Rank 0 does not answer: it failed, was stopped" in other.error
    assert other.seconds < HANG_SECONDS


class Stream(IterableDataset):
    """Three batches fewer on rank 1."""

    def __iter__(self):
        rank = torch.distributed.get_rank()
        return (samples()[index] for index in range(40 if rank == 0 else 28))


@pytest.mark.parametrize("every", [0, 1])
@pytest.mark.compatible("a rank that runs out of data")
@pytest.mark.matrix
def test_a_rank_that_runs_out_of_data_is_found_out(make, tmp_path, every):
    # With Lightning's own broadcast before every batch, one rank waits there and the other one here.
    data = DataLoader(Stream(), batch_size=4)
    module = Failing(raises, rank=None)
    # Some strategies notice only when the timeout expires.
    work = train(make, tmp_path, module, data, timeout=short_timeout(6), every=every, max_epochs=1)
    outcomes = run_as_torchrun(work, 2, tmp_path)
    for outcome in outcomes:
        assert "The ranks are out of sync" in outcome.error
        where = r"rank 0: \w+ after step [789]; rank 1: (consensus|weights) after step 7"
        assert re.search(where, outcome.error)
        assert "Give every rank the same number of batches" in outcome.error


def test_a_rank_that_runs_out_of_data_after_a_round_is_found_out_too(tmp_path):
    """It has the same weights as the others, and nothing to exchange any more."""
    data = DataLoader(Stream(), batch_size=4)
    module = Failing(raises, rank=None)
    work = train(partial(LocalSGDStrategy, 7), tmp_path, module, data, every=0, max_epochs=1)
    for outcome in run_as_torchrun(work, 2, tmp_path):
        assert "The ranks are out of sync" in outcome.error
        assert "rank 1: consensus after step 7" in outcome.error


@pytest.mark.filterwarnings("ignore:.*was called without a model:UserWarning")
@pytest.mark.filterwarnings("ignore:.*there is no last checkpoint available:UserWarning")
@pytest.mark.compatible("OnExceptionCheckpoint")
@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.matrix
def test_a_checkpoint_on_an_exception_does_not_wait_for_the_failed_rank(make, tmp_path, rank):
    rescue = OnExceptionCheckpoint(tmp_path, filename="rescued")
    work = train(
        make,
        tmp_path,
        Failing(raises, rank=rank),
        callbacks=[rescue],
        enable_checkpointing=True,
    )
    outcomes = run_as_torchrun(work, 2, tmp_path)
    assert all(outcome.exit_code == 1 for outcome in outcomes)
    assert max(outcome.seconds for outcome in outcomes) < HANG_SECONDS
    saved = torch.load(tmp_path / "rescued.ckpt", weights_only=True)
    assert saved[KEY]["num_ranks"] == 2
    assert len(saved[KEY]["ranks"]) == 1
    assert saved["global_step"] >= 4
