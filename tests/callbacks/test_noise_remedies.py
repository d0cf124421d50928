"""Loaders that a library owns work at the defaults, and each remedy that a gradient monitor names works."""

from __future__ import annotations

import ast
import re
import warnings
from unittest import mock

import pytest
import torch
from lightning.pytorch.strategies import SingleDeviceStrategy
from support.callback_training import stopped_clock
from support.recorded_steps import WIDTH, Regression, stream, trainer
from support.watching import assert_equal
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import (
    BatchSizeDoubling,
    CriticalBatchSizeMonitor,
    GaussianityMonitor,
    TailIndexMonitor,
)
from lightning_sgd._run.finding import full_text

each_monitor = pytest.mark.parametrize(
    "kind", [CriticalBatchSizeMonitor, TailIndexMonitor, GaussianityMonitor]
)


class Batches:
    """No DataLoader, no length, no batch size, and it draws from the global generator."""

    def __init__(self, num=40):
        self.num = num

    def __iter__(self):
        return ((torch.randn(16, WIDTH), torch.randn(16)) for _ in range(self.num))


class SizedBatches(Batches):
    def __len__(self):
        return self.num


def rows(**settings):
    data = TensorDataset(torch.randn(64, WIDTH), torch.randn(64))
    return DataLoader(data, **settings or {"batch_size": 8})


def weights(*callbacks):
    torch.manual_seed(0)
    trainer(*callbacks, steps=-1, max_epochs=2).fit(module := Regression(lr=0.05), Batches())
    return module.net.weight


@each_monitor
def test_a_plain_iterable_is_measured_at_the_defaults(kind):
    assert_equal(weights(monitor := kind(save_figure=False)), weights(), "the weights")
    assert len(monitor.times) >= 2


def test_kept_batches_are_differentiated_at_the_weights_before_them():
    batches, monitor = list(Batches(4)), CriticalBatchSizeMonitor(4, save_figure=False)
    with mock.patch.object(monitor, "_is_due", return_value=False):
        trainer(monitor, steps=4).fit(Regression(lr=0.5), iter(batches))
    initial = Regression()
    found = torch.cat(
        [torch.autograd.grad(initial.loss(x), initial.net.weight)[0] for x in batches]
    )
    assert monitor.times == [0]
    assert monitor.values["noise_trace"] == [pytest.approx(16 * float(found.var(0).sum()))]


@pytest.mark.parametrize(
    ("settings", "loader", "num_steps"),
    [({"every_n_steps": 8}, Batches(), 27), ({"plan": {0: 16, 8: 128}}, SizedBatches(), 17)],
    ids=["doubling", "plan"],
)
def test_doubling_counts_the_samples_of_a_plain_iterable(settings, loader, num_steps):
    run = trainer(doubling := BatchSizeDoubling(**settings), steps=-1, max_epochs=2)
    run.fit(Regression(), loader)
    assert (run.global_step, doubling.batch_size) == (num_steps, 128)


class Manual(Regression):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch):
        self.optimizers().zero_grad()
        self.manual_backward(self.loss(batch))
        self.optimizers().step()


class HoldsIterator(Regression):
    def __init__(self):
        super().__init__()
        self.counter = iter(range(9))


class TakesIterator(Regression):
    def training_step(self, dataloader_iter):
        return self.loss(next(dataloader_iter)[0])


class Ragged(Regression):
    def loss(self, batch, net=None):
        return super().loss(batch[:2])


class LBFGS(Regression):
    def configure_optimizers(self):
        return torch.optim.LBFGS(self.parameters(), max_iter=1)


def ragged():
    return [(*batch, torch.ones(5)) for batch in Batches(500)]


def eights():
    return rows(batch_sampler=torch.arange(64).view(8, 8).tolist())


MICRO = {"source": "microbatches", "accumulate_grad_batches": 2}
SITUATIONS = {
    "manual optimization": (Manual, rows, {}),
    "manual optimization on a stream": (Manual, stream, {"source": "extra"}),
    "an iterator in the module": (HoldsIterator, stream, {"source": "extra"}),
    "a step that takes an iterator": (TakesIterator, stream, {"source": "extra"}),
    "uncountable samples": (Ragged, lambda: iter(ragged()), {"source": "extra"}),
    "uncountable micro-batches": (Ragged, lambda: iter(ragged()), MICRO),
    "few micro-batches of a stream": (Regression, stream, MICRO),
    "LBFGS": (LBFGS, rows, MICRO),
    "another batch size": (Regression, eights, {"batch_size": 4}),
    "large batches of a stream": (Regression, lambda: stream(1024), {"source": "extra"}),
}


def follow(message, settings):
    """Return the settings after doing what the message says."""
    remedy = message.rpartition("; ")[2]
    changes = {k: ast.literal_eval(v) for k, v in re.findall(r"(\w+)=('\w+'|\d+)", remedy)}
    if "`loss_fn`" in remedy:
        changes["loss_fn"] = lambda module, batch: module.loss(batch)
    if "set the monitor's `batch_size`" in remedy:
        changes["batch_size"] = 16
    if remedy == "remove it.":
        changes["batch_size"] = None
    if "single `DataLoader` over a map-style" in remedy:
        changes["loader"] = rows
    assert not changes.items() <= settings.items(), f"no new remedy in: {message}"
    return settings | changes


@each_monitor
@pytest.mark.parametrize("name", SITUATIONS)
@mock.patch("lightning_sgd.callbacks._monitoring.gradient_collector.MAX_BYTES", 40_000)
@pytest.mark.usefixtures("verbose")
def test_following_the_remedies_leads_to_a_measurement(kind, name, caplog):
    module, loader, settings = SITUATIONS[name]
    for _ in range(3):
        own = dict(settings)
        data, accumulate = own.pop("loader", loader)(), own.pop("accumulate_grad_batches", 1)
        few = {"num_batches": 20, "num_directions": 8}
        monitor = kind(save_figure=False, **own, **(few if kind is GaussianityMonitor else {}))
        caplog.clear()
        with warnings.catch_warnings(), caplog.at_level("INFO"):
            warnings.filterwarnings("ignore", ".*(is idle|dataloader_iter|has no effect)")
            steps = 21 if accumulate <= 2 else 2
            trainer(monitor, steps=steps, accumulate_grad_batches=accumulate).fit(module(), data)
        if monitor.times:
            return
        settings = follow(caplog.messages[-1], settings)
    pytest.fail(f"still nothing is measured: {caplog.messages[-1]}")


@mock.patch("time.perf_counter", stopped_clock)
def test_the_remedy_for_an_uncertain_tail_index_narrows_it():
    """The window holds 64 steps however long the run is."""

    def fit(steps, **settings):
        torch.manual_seed(0)
        monitor = TailIndexMonitor(save_figure=False, **settings)
        trainer(monitor, steps=steps).fit(Regression(), rows(batch_size=8, shuffle=True))
        return monitor._more_gradients(), monitor.values["coordinate_error"][-1]

    (first, short), (second, full) = fit(16), fit(80)
    assert first == "train for longer"
    settings = {k: ast.literal_eval(v) for k, v in re.findall(r"`(\w+)=(\w+)`", second)}
    assert fit(80, **settings)[1] < 0.7 * full < 0.7 * short


@pytest.mark.parametrize(
    ("remedy", "size", "source"),
    [
        ("a larger batch", 64, "auto"),
        ("`source='extra', num_batches=64, max_overhead=1`", 4, "extra"),
    ],
)
@mock.patch("time.perf_counter", stopped_clock)
def test_the_remedies_for_an_unbounded_noise_scale_bound_it(remedy, size, source):
    def fit(size, source):
        torch.manual_seed(0)
        more = {"source": source, "num_batches": 64} if source == "extra" else {}
        monitor = CriticalBatchSizeMonitor(save_figure=False, max_overhead=1, **more)
        data = TensorDataset(torch.randn(4096, WIDTH), torch.randn(4096))
        trainer(monitor, steps=24).fit(Regression(momentum=0.9), DataLoader(data, size))
        return monitor

    wide = fit(4, "auto")
    assert wide.noise_scale.high == float("inf")
    assert remedy in full_text(wide._interpret_history())
    assert fit(size, source).noise_scale.high < float("inf")


@each_monitor
@pytest.mark.parametrize("settings", [{}, {"source": "extra"}, {"source": "microbatches"}], ids=str)
def test_under_deepspeed_a_monitor_warns_and_stays_idle(kind, settings, monkeypatch):
    # DeepSpeed needs a GPU, so the strategy of this run stands in for it.
    target = "lightning_sgd.callbacks._monitoring.gradient_monitor.DeepSpeedStrategy"
    monkeypatch.setattr(target, SingleDeviceStrategy)
    monitor, module = kind(**settings), Regression(momentum=0.9)
    module.on_after_backward = lambda: hooks.append(module.net.weight._backward_hooks)
    run, hooks = trainer(monitor, steps=20, accumulate_grad_batches=2), []
    with pytest.warns(UserWarning, match="is idle: .* because DeepSpeed"):
        run.fit(module, stream())
    assert (run.global_step, monitor.times, any(hooks)) == (20, [], False)
