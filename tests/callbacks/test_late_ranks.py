"""CommunicationMonitor on strategies of Lightning, with ranks that are slow or stand still on purpose."""

from __future__ import annotations

import logging
import multiprocessing
import os
import signal
import sys
import time
import warnings
from contextlib import contextmanager
from functools import partial

import pytest
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.strategies import DDPStrategy, ModelParallelStrategy
from support.rank_processes import run_as_torchrun
from support.sharding import ShardedRegression
from support.strategy_training import loader, sgd
from support.training import Regression, trainer
from support.waiting import short_timeout, wait_until, wait_until_stopped

from lightning_sgd import CommunicationMonitor
from lightning_sgd.callbacks.communication_monitor import waits
from lightning_sgd.callbacks.communication_monitor.latecomers import Latecomers
from lightning_sgd.report.sections import panels
from lightning_sgd.report.sources import read_run
from lightning_sgd.strategies._comm.stopwatch import Stopwatch

pytestmark = pytest.mark.drill

EVERY = 3
"""Steps of an interval."""


class SharedClock:
    """Replaces real time on two forked ranks.

    The first k steps are 0.01 k² s of work for every rank, and k² s more for stragglers, which pass only once the other
    rank waits. A wait that the monitor does not time therefore ends the test with a hang guard.
    """

    def __init__(self, slow_ranks):
        self.slow_ranks = slow_ranks
        self.num_ticks = multiprocessing.RawValue("i")
        self.steps, self.is_waiting = (multiprocessing.RawArray("i", 2) for _ in range(2))

    def install(self, rank):
        """Patch this process, which ends with the test."""
        start, stop = Stopwatch.start, Stopwatch.stop

        def flagged_start(watch):
            start(watch)
            self.is_waiting[rank] = True

        def flagged_stop(watch):
            self.is_waiting[rank] = False
            stop(watch)

        waits.Stopwatch = type(
            "Flagged", (Stopwatch,), {"start": flagged_start, "stop": flagged_stop}
        )
        # Steps get slower, because the report draws no chart of a constant.
        time.perf_counter = lambda: self.num_ticks.value**2 + 0.01 * self.steps[rank] ** 2

    def work(self, rank, step):
        self.steps[rank], other = step, 1 - rank
        if rank == min(self.slow_ranks):
            wait_until(lambda: self.steps[other] == step)
            wait_until(lambda: other in self.slow_ranks or self.is_waiting[other])
            self.num_ticks.value = step
        elif rank in self.slow_ranks:
            wait_until(lambda: self.num_ticks.value == step)


def timed(base, clock, sync_dist):
    """A module whose training step takes a known time on each rank."""

    class Timed(base):
        def training_step(self, batch, batch_idx):
            clock.work(self.global_rank, self.global_step + 1)
            self.log("one", 1.0, sync_dist=sync_dist)
            return super().training_step(batch, batch_idx)

    return Timed(sgd)


def fit(folder, clock, kind, rank, sync_dist=False):
    """Whom this rank named in two intervals, and how long each one worked."""
    clock.install(rank)
    sharded = kind is ModelParallelStrategy
    strategy = ModelParallelStrategy(2, 1) if sharded else DDPStrategy()
    module = timed(ShardedRegression if sharded else Regression, clock, sync_dist)
    monitor = CommunicationMonitor(every_n_steps=EVERY)
    logger = CSVLogger(folder / "log", name="", version="")
    run = trainer(
        folder,
        devices=2,
        strategy=strategy,
        callbacks=[monitor],
        logger=logger,
        log_every_n_steps=EVERY,
        max_steps=2 * EVERY,
        use_distributed_sampler=False,
    )
    with listening("lightning.pytorch") as said:
        run.fit(module, loader(2))
    named = [message for message in said if message.startswith("Rank")]
    work = [row[3] - row[2] for row in monitor.ranks]
    warned = {each.code: each.values for each in monitor.findings if each.severity == "warning"}
    return {"named": named, "work": work, "warned": warned}


@contextmanager
def listening(name):
    """Note what a logger is told, and let training go on after warnings."""
    said, listener = [], logging.Handler()
    listener.emit = lambda record: said.append(record.getMessage())
    logging.getLogger(name).addHandler(listener)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        yield said


def results(outcomes):
    assert [outcome.error for outcome in outcomes] == ["", ""]
    return [outcome.result for outcome in outcomes]


@pytest.mark.ranks
@pytest.mark.parametrize(("kind", "slow"), [(DDPStrategy, 0), (ModelParallelStrategy, 1)])
def test_the_slow_rank_is_named_with_its_host_within_two_intervals(tmp_path, kind, slow):
    train = partial(fit, tmp_path, SharedClock({slow}), kind)
    found = results(run_as_torchrun(train, 2, tmp_path))
    assert found[1]["named"] == [], "rank 0 says it for all"
    [message] = found[0]["named"]
    assert message.startswith(f"Rank {slow} on host {os.uname().nodename} keeps the others waiting")
    assert os.uname().nodename in (tmp_path / "log" / "communication.md").read_text()
    charts = {panel.title: panel for panel in panels(read_run(tmp_path / "log").metrics)}
    assert list(charts["comm/work_seconds_per_step"].curves) == ["rank_0", "rank_1"], "on the page"
    assert found[0]["warned"] == {"stragglers": {"ranks": [slow], "hosts": [os.uname().nodename]}}
    work = found[0]["work"]
    assert (work[slow], work[1 - slow]) == pytest.approx((36.36, 0.36))


@pytest.mark.ranks
def test_waiting_for_a_logged_value_is_no_work(tmp_path):
    train = partial(fit, tmp_path, SharedClock({1}), DDPStrategy, sync_dist=True)
    [message] = results(run_as_torchrun(train, 2, tmp_path))[0]["named"]
    assert message.startswith("Rank 1 on host")


@pytest.mark.ranks
def test_nobody_is_named_where_all_are_equally_slow(tmp_path):
    train = partial(fit, tmp_path, SharedClock({0, 1}), DDPStrategy)
    found = results(run_as_torchrun(train, 2, tmp_path))
    assert found[0]["work"] == pytest.approx([36.36, 36.36])
    assert [each["named"] for each in found] == [[], []]
    assert not found[0]["warned"]


def stand_still(folder, hang_seconds, rank):
    """Stop this process in the middle of a step, as a debugger or a broken disk does; what rank 0 logged meanwhile."""

    class Stops(Regression):
        def training_step(self, batch, batch_idx):
            if batch_idx == 3 and self.current_epoch == 0 and rank == 1:
                os.kill(os.getpid(), signal.SIGSTOP)
            return super().training_step(batch, batch_idx)

    run = trainer(
        folder,
        devices=2,
        strategy=DDPStrategy(),
        callbacks=[CommunicationMonitor(hang_seconds=hang_seconds, save_table=False)],
        use_distributed_sampler=False,
    )
    logging.getLogger("lightning_sgd").addHandler(
        logging.FileHandler(folder / "noticed", delay=True)
    )
    with listening("lightning_sgd") as said:
        run.fit(Stops(sgd), loader(2))
    return said


def go_on(folder, processes):
    """Continue rank 1 once rank 0 has logged the hang."""
    wait_until_stopped(processes[1])
    wait_until((folder / "noticed").exists)
    os.kill(processes[1].pid, signal.SIGCONT)


@pytest.mark.ranks
@pytest.mark.skipif(sys.platform != "linux", reason="reads the state of a process from /proc")
def test_a_rank_that_stands_still_is_named_while_the_others_wait(tmp_path):
    outcomes = run_as_torchrun(
        partial(stand_still, tmp_path, short_timeout()),
        2,
        tmp_path,
        meanwhile=partial(go_on, tmp_path),
    )
    first, second = results(outcomes)
    host = os.uname().nodename
    [message] = first
    assert message.startswith("No progress for ")
    assert f"rank 0 on host {host}: in batch 4, waits in the exchange of gradients;" in message
    assert f"rank 1 on host {host}: no answer: stopped, killed, or unreachable." in message
    assert second == []


class Mark:
    """A mark in the queue of a GPU that reaches it when the test says so."""

    queue = ()

    def record(self):
        self.place = len(Mark.queue)
        Mark.queue = [*Mark.queue, self]
        self.milliseconds = None

    def query(self):
        return self.milliseconds is not None

    def synchronize(self):
        for mark in Mark.queue[: self.place + 1]:
            mark.milliseconds = 10.0 * mark.place**2

    def elapsed_time(self, end_event):
        assert self.query()
        assert end_event.query()
        return end_event.milliseconds - self.milliseconds


def test_on_a_gpu_time_is_that_of_its_queue():
    Mark.queue = []
    watch = Stopwatch(Mark)
    for _ in range(3):
        watch.start()
        assert watch.is_running
        watch.stop()
    watch.stop()  # nothing has begun
    # Marks 0 to 5 at 0, 10, 40, 90, 160 and 250 ms.
    assert watch.read() == pytest.approx(0.010 + 0.050 + 0.090)
    assert watch.read() == watch.read()


def test_late_is_who_was_late_twice_and_only_once():
    hosts = ["a", "a", "b", "b"]
    even, third, both = [2.0, 2.1, 2.0, 2.1], [2.0, 2.1, 4.0, 2.1], [2.0, 2.1, 4.0, 4.1]
    late = Latecomers(hosts)
    said = [late.add(work, 5.0, 100) for work in (third, even, third, both, both, both)]
    assert [bool(each) for each in said] == [False, False, False, True, True, False]
    expected = (
        "rank 2 on host b keeps the others waiting: it works 40 ms per step, most ranks 21 ms"
    )
    assert said[3] == expected
    assert said[4].startswith("rank 3 on host b keeps")


def test_an_impossible_time_is_refused():
    with pytest.raises(ValueError, match="`hang_seconds` to be above 0, got 0"):
        CommunicationMonitor(hang_seconds=0)
