"""A monitor that fails on one rank, wherever that happens, stops on all; a rank that dies fails the others at once."""

from __future__ import annotations

import inspect
import os
import sys
import warnings
from functools import partial
from importlib import import_module
from itertools import count
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import Callback, LightningModule
from lightning.pytorch.strategies import DDPStrategy, ModelParallelStrategy
from support.processes import run_ranks
from support.recorded_steps import noise, stream, tail
from support.sharding import torchrun, weights
from support.training import network, trainer
from support.watching import assert_equal
from torch.utils.data import DataLoader, TensorDataset

import lightning_sgd as sgd
from lightning_sgd._tensors import rendezvous

pytestmark = pytest.mark.ranks
NUM_FAULTS = int(os.environ.get("NUM_FAULTS", "3"))
"""Per case and rank."""
EVERY = {"every_n_steps": 4, "max_overhead": None}
PASSES = {"source": "extra", "num_batches": 20, "every_n_steps": 4}
FSDP2 = partial(ModelParallelStrategy, data_parallel_size=2, tensor_parallel_size=1)
LOCAL = partial(sgd.LocalSGDStrategy, period=3)
RANKS = partial(sgd.RankMonitor, **EVERY, min_side=1, save_figure=False)


def spaced(monitor):
    """Record one step in 2 or 3, as a tight budget does, with another stride after each measurement."""

    def pace(trainer):
        for follower in monitor._followers():
            follower.stride = 2 + (follower.stride == 2)

    # A partial, or the guard would take the faults of this module for the user's.
    monitor._pace = partial(pace)
    return monitor


CASES = {
    "spaced steps": (FSDP2, lambda: [spaced(noise(every_n_steps=2))]),
    "recorded steps": (DDPStrategy, lambda: [noise(every_n_steps=4), tail(every_n_steps=4)]),
    "recorded shards": (FSDP2, lambda: [noise(every_n_steps=4), tail(every_n_steps=4)]),
    "a shared collector": (DDPStrategy, lambda: [tail(**PASSES), tail(**PASSES | {"every_n_steps": 2})]),
    "a shared step": (DDPStrategy, lambda: [noise(source="ranks", every_n_steps=x) for x in (3, 4)]),
    "a stream": (LOCAL, lambda: [noise(**PASSES | {"num_batches": 4})]),
    "sharded weights": (FSDP2, lambda: [RANKS(), sgd.GradientErrorMonitor(**EVERY)]),
    "waits": (DDPStrategy, lambda: [sgd.CommunicationMonitor(**EVERY), RANKS(log_bound=True)]),
    "replicas": (LOCAL, lambda: [sgd.CommunicationMonitor(**EVERY), sgd.InputSpanMonitor(**EVERY)]),
    "distances": (partial(sgd.ByzantineStrategy, "mean", num_byzantine=0), lambda: [sgd.ByzantineMonitor(**EVERY)]),
    "hard samples": (DDPStrategy, lambda: [sgd.HardSampleMonitor()]),
}  # fmt: skip
SPARED = "_guard", "module_state", "copy_on_write", "capture"
"""The guard itself, what restores the module, and the capture, which reports its own errors."""
FOREIGN = "load_samples", "prepare_batch", "to_device", "compute_loss", "_training_loss"
FOREIGN += ("__torch_dispatch__",)  # runs inside the user's calls of torch
"""Their errors count as the user's."""


class Model(LightningModule):
    def __init__(self):
        super().__init__()
        self.net = network()

    def configure_model(self):
        if isinstance(self.trainer.strategy, ModelParallelStrategy):
            fully_shard = import_module("torch.distributed.fsdp").fully_shard
            fully_shard(self.net, mesh=self.device_mesh["data_parallel"])

    def on_train_batch_start(self, batch, batch_idx):
        """Make monitors defer their first measurement until after this hook."""

    def training_step(self, batch):
        return torch.nn.functional.mse_loss(self.net(batch[0])[:, 0], batch[1])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05, momentum=0.9, weight_decay=0.01)


def fit(folder, strategy, callbacks, is_stream=False, steps=10):
    inputs = torch.randn(80, 4, generator=torch.Generator().manual_seed(0))
    data = stream(8, (4,)) if is_stream else DataLoader(TensorDataset(inputs, inputs[:, 0]), 8)
    settings = {"devices": 2, "strategy": strategy(), "max_steps": steps, "max_epochs": -1}
    trainer(folder, callbacks=callbacks, **settings).fit(model := Model(), data)
    return weights(model)


def fit_with_a_fault(folder, name, number):
    """Raise at this call of a function in ``callbacks``; return the weights, the causes and the number of calls."""
    (strategy, make), calls = CASES[name], count()
    monitors = make()

    def fail(frame, event, _):
        module = frame.f_globals.get("__name__", "")
        is_ours = event == "call" and module.startswith("lightning_sgd.callbacks.")
        if not is_ours or frame.f_code.co_flags & inspect.CO_GENERATOR or module.endswith(SPARED):
            return
        is_guarded = any(each._guard.is_active for each in monitors)
        names = {frame.f_code.co_name, frame.f_back.f_code.co_name}
        if is_guarded and names.isdisjoint(FOREIGN) and next(calls) == number:
            raise AssertionError(frame.f_code.co_name)

    sys.setprofile(fail)
    try:
        found = fit(folder, strategy, monitors, name == "a stream")
    finally:
        sys.setprofile(None)
    return found, [each._guard.cause for each in monitors], next(calls)


def sweep(folder, name, rank):
    with torchrun(rank, 2), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        plain = fit(folder, CASES[name][0], [], name == "a stream")
        *healthy, num_calls = fit_with_a_fault(folder, name, -1)
        runs = []
        for faulty in (0, 1):
            for place in range(NUM_FAULTS):
                number = int(num_calls * (place + 0.3 + 0.4 * faulty) / NUM_FAULTS)
                runs.append(fit_with_a_fault(folder, name, number if rank == faulty else -1)[:2])
    return plain, healthy, runs


@pytest.mark.parametrize("name", CASES)
def test_training_is_unchanged_wherever_one_rank_fails(tmp_path, name):
    found = run_ranks(partial(sweep, tmp_path, name), 2, tmp_path)
    for plain, (_, causes), runs in found:
        assert not any(causes)
        for final, causes in runs:
            assert_equal(final, plain, str(causes))
    causes = [[each for _, each in runs] for *_, runs in found]
    stopped = [any(first) and any(second) for first, second in zip(*causes, strict=True)]
    assert sum(stopped) >= NUM_FAULTS, (
        causes
    )  # the others came after the last collective, or in a figure


class Late(Callback):
    """Holds one rank back until the other has made its proposal for the next meeting."""

    def __init__(self, monitor, rank):
        self.monitor, self.rank = monitor, rank

    def on_train_batch_start(self, trainer, *_):
        if (trainer.global_rank, trainer.global_step) == (self.rank, 3):
            rendezvous._store().wait([self.monitor._guard.rendezvous._key])


def race(folder, rank):
    found = []
    for late in (0, 1):
        monitor = RANKS()

        def fail(self, trainer, *_, monitor=monitor):
            if (trainer.global_rank, trainer.global_step) == (1, 3):
                monitor._guard.attempt(chr, "")

        fails = type("Fails", (Callback,), {"on_train_batch_start": fail})()
        strategy = partial(sgd.LocalSGDStrategy, period=100)
        # Lightning's check for signals is a collective before each batch, so the order is set within one.
        with torchrun(rank, 2), warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            fit(folder, strategy, [Late(monitor, late), fails, monitor])
        found.append((monitor._guard.cause, sum("stopped" in str(x.message) for x in caught)))
    return found


def test_a_rank_may_fail_before_or_after_another_has_begun_to_wait(tmp_path):
    first, second = run_ranks(partial(race, tmp_path), 2, tmp_path)
    assert [("on rank 1" in cause, num) for cause, num in first] == [(True, 1)] * 2
    assert [("TypeError" in cause, num) for cause, num in second] == [(True, 0)] * 2


def requests(folder, rank):
    found = []
    for strategy in (DDPStrategy, FSDP2):
        store = mock.Mock(wraps=rendezvous._store())
        monitors = [noise(every_n_steps=50), tail(every_n_steps=50)]
        with torchrun(rank, 2), mock.patch.object(rendezvous, "_store", lambda store=store: store):
            fit(folder, strategy, monitors, steps=150)
        found.append(([call[0] for call in store.method_calls], [x.times for x in monitors]))
    return found


def test_the_store_is_asked_once_per_measurement_and_never_waited_for(tmp_path):
    for calls, times in run_ranks(partial(requests, tmp_path), 2, tmp_path)[1]:
        assert times == [[50, 100, 150]] * 2
        # Per monitor: three measurements, the end of the run, and two leases.
        assert calls.count("compare_set") <= 2 * (3 + 1 + 2)
        assert set(calls) == {"add", "compare_set"}


def dies(folder, step, rank):
    class Dies(Callback):
        def on_before_optimizer_step(self, trainer, *_):
            if (trainer.global_rank, trainer.global_step) == (1, step):
                torch.save(None, folder / "1.pt")
                os._exit(0)  # as by a signal: no hook runs

    with torchrun(rank, 2), pytest.raises(RuntimeError) as caught:
        fit(folder, DDPStrategy, [Dies(), noise(every_n_steps=4), tail(every_n_steps=4)])
    return str(caught.value)


@pytest.mark.drill
@pytest.mark.parametrize("step", [0, 2, 3], ids=["a meeting", "a lease", "a measurement"])
def test_a_dead_rank_fails_its_peer_without_a_timeout(tmp_path, step):
    said, _ = run_ranks(partial(dies, tmp_path, step), 2, tmp_path)
    assert "by peer" in said or "Broken pipe" in said, said


def out_of_step(folder, rank):
    def loss_fn(module, batch):
        if rank:
            raise torch.OutOfMemoryError
        dist.all_reduce(torch.full((3,), 2**40), dist.ReduceOp.MAX)  # the size of a flag
        raise KeyError

    with torchrun(rank, 2), pytest.raises((RuntimeError, KeyError)) as caught:
        fit(folder, DDPStrategy, [noise(loss_fn=loss_fn)])
    return str(caught.value)


@pytest.mark.drill
def test_a_flag_that_meets_a_collective_of_the_model_raises(tmp_path):
    _, said = run_ranks(partial(out_of_step, tmp_path), 2, tmp_path)
    assert "in a collective of the model" in said
    assert "OutOfMemoryError" in said
