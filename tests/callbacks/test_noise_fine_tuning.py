"""Gradient noise monitors with frozen, tied and sparse parameters."""

from __future__ import annotations

from collections import UserDict
from functools import partial
from itertools import accumulate

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import LambdaCallback
from scipy.stats import levy_stable
from support.training import Regression, batches, trainer
from torch import nn
from torch.profiler import ProfilerActivity, profile
from torch.utils.data import DataLoader

from lightning_sgd import CriticalBatchSizeMonitor, GaussianityMonitor, TailIndexMonitor
from lightning_sgd._run.finding import full_text
from lightning_sgd.callbacks._monitoring.module_state import module_state_kept
from lightning_sgd.functional.noise.gradient_sample import GradientSample
from lightning_sgd.functional.noise.gradient_tail_index import gradient_tail_index

UNLIMITED = {"source": "extra", "max_overhead": None, "save_figure": False}
SGD = partial(torch.optim.SGD, lr=0.01)


def peak_bytes(function):
    """The largest amount of tensor memory that a call holds at once, according to PyTorch's profiler."""
    with profile(activities=[ProfilerActivity.CPU], profile_memory=True, acc_events=True) as run:
        function()
    events = [event for event in run.profiler.kineto_results.events() if event.name() == "[memory]"]
    return max(accumulate(event.nbytes() for event in sorted(events, key=lambda e: e.start_ns())))


class Adapted(LightningModule):
    """A frozen table of 64 MB, and a tied pair of trainable layers."""

    def __init__(self, rows=125_000):
        super().__init__()
        torch.manual_seed(0)
        self.table = nn.Embedding(rows, 128).requires_grad_(False)
        self.first, self.second = nn.Linear(128, 128, bias=False), nn.Linear(128, 128, bias=False)
        self.second.weight = self.first.weight

    def training_step(self, batch):
        return self.second(self.first(self.table(batch["tokens"]))).square().mean()

    def configure_optimizers(self):
        return SGD(self.parameters())


def tokens(container=dict):
    groups = torch.arange(64).view(-1, 4).tolist()
    return DataLoader(
        range(64),
        batch_sampler=groups,
        collate_fn=lambda rows: container(tokens=torch.tensor(rows)),
    )


@pytest.mark.parametrize(
    "make",
    [TailIndexMonitor, CriticalBatchSizeMonitor, partial(GaussianityMonitor, num_directions=8)],
)
def test_the_announced_memory_is_the_real_one_and_excludes_frozen_weights(tmp_path, make):
    monitor, module = make(num_batches=20, **UNLIMITED), Adapted()
    run = trainer(tmp_path, callbacks=[monitor], max_steps=1)
    real = peak_bytes(lambda: run.fit(module, tokens()))
    assert real < module.table.weight.nbytes / 3
    assert 0.6 < real / monitor._num_bytes <= 1
    assert monitor.collector.coordinates(module).num_coordinates == 128 * 128


WRITES = {
    "data": lambda weight: weight.data.mul_(2),
    "view": lambda weight: weight[1].zero_(),
    "out": lambda weight: torch.add(weight, 1, out=weight),
    "foreach": lambda weight: torch._foreach_add_([weight], 1),
    "assignment": lambda weight: setattr(weight, "data", weight + 1),
    "batch norm": lambda weight: nn.functional.batch_norm(torch.eye(2), *weight, training=True),
    "compiled": lambda weight: torch.compile(
        lambda: weight.mul_(2), backend="eager", fullgraph=True
    )(),
}


@pytest.mark.parametrize("write", WRITES)
def test_a_frozen_weight_that_a_pass_modifies_is_restored(write):
    layer = nn.Linear(2, 2).requires_grad_(False)
    before, address = layer.weight.clone(), layer.weight.data_ptr()
    with module_state_kept(layer):
        WRITES[write](layer.weight)
        WRITES[write](layer.weight)
        assert not torch.equal(layer.weight, before)
    assert torch.equal(layer.weight, before)
    assert layer.weight.data_ptr() == address


def test_a_write_that_bypasses_the_dispatcher_is_undone_or_reported():
    layer = nn.Linear(2, 2).requires_grad_(False)

    def kernel():  # as Inductor writes
        layer.weight.numpy()[:] += 1
        torch.autograd.graph.increment_version(layer.weight)

    with pytest.raises(RuntimeError, match="modified a frozen parameter"), module_state_kept(layer):
        kernel()
    before = layer.weight.clone()
    with module_state_kept(torch.compile(layer, backend="eager")):
        kernel()
    assert torch.equal(layer.weight, before)


def test_higher_order_operators_work_beside_frozen_weights():
    x = torch.ones(2, requires_grad=True)
    with module_state_kept(nn.Linear(2, 2).requires_grad_(False)):
        torch.cond(x.sum() > 0, lambda a: 3 * a, lambda a: -a, (x,)).sum().backward()
    assert x.grad.tolist() == [3, 3]


@pytest.mark.parametrize("unfreezes", [True, False])
@pytest.mark.parametrize("source", ["extra", "microbatches"])
def test_measurements_follow_the_trainable_layers(tmp_path, source, unfreezes):
    def switch(run, module):
        module.net[0].requires_grad_((run.current_epoch == 1) == unfreezes)

    monitor = CriticalBatchSizeMonitor(
        4, every_n_steps=2, log_layers=True, **UNLIMITED | {"source": source}
    )
    callbacks = [LambdaCallback(on_train_start=switch, on_train_epoch_start=switch), monitor]
    run = trainer(tmp_path, callbacks=callbacks, accumulate_grad_batches=2, limit_train_batches=6)
    run.fit(Regression(SGD), batches())
    assert ("net.0.weight" in monitor.state_dict()["looks"]) == unfreezes
    assert "over steps 4 to " in full_text(monitor._interpret_history())


def test_the_noise_scale_does_not_depend_on_the_kind_of_mapping(tmp_path):
    found = []
    for container in (dict, UserDict):  # the base class of BatchEncoding
        monitor = CriticalBatchSizeMonitor(4, **UNLIMITED)
        trainer(tmp_path, callbacks=[monitor], max_steps=1).fit(Adapted(64), tokens(container))
        found.append(monitor.values["noise_trace"])
    assert found[0] == found[1]


def test_an_unknown_batch_size_is_a_warning(tmp_path):
    ambiguous = tokens(partial(dict, weights=torch.ones(7)))
    run = trainer(tmp_path, callbacks=[CriticalBatchSizeMonitor()])
    with pytest.warns(UserWarning, match="set the monitor's `batch_size`"):
        run.fit(Adapted(64), ambiguous)


@pytest.mark.parametrize("alpha", [1.0, 1.5, 2.0])
def test_zeros_do_not_bias_the_tail_index(alpha):
    generator = torch.Generator().manual_seed(0)
    dense = 3 + torch.tensor(levy_stable.rvs(alpha, 0, size=(32, 8000), random_state=0))
    dense[:, :1000] = 0  # as for LoRA's A while B is still zero
    for density in (1.0, 0.5, 0.15):
        rows = dense * (torch.rand(dense.shape, generator=generator) < density)
        found = gradient_tail_index(GradientSample(rows, 1, {}, 0), generator, sparse=True)
        assert 1 / found.coordinate.alpha == pytest.approx(1 / alpha, abs=0.06)


class CauchyEmbedding(LightningModule):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(500, 16)

    def training_step(self, batch):
        rows = self.table(batch)
        return (rows * torch.empty_like(rows).cauchy_()).mean()

    def configure_optimizers(self):
        return SGD(self.parameters())


def test_sparse_cauchy_noise_is_recognized_and_flagged(tmp_path):
    tails, tests = (
        TailIndexMonitor(**UNLIMITED),
        GaussianityMonitor(64, num_directions=8, **UNLIMITED),
    )
    run = trainer(tmp_path, callbacks=[tails, tests], max_steps=1)
    run.fit(CauchyEmbedding(), DataLoader(torch.arange(500), batch_size=16))
    assert tails.values["coordinate"] == pytest.approx([1, 1], abs=0.15)
    assert "Gradients are sparse (94% zeros)" in full_text(tails._interpret_history())
    assert "Gradients are sparse: 100% of the coordinates" in full_text(tests._interpret_history())
