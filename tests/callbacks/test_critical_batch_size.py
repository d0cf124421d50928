"""CriticalBatchSizeMonitor on gradients whose noise scale is known, from all sources; what it says and recommends."""

from __future__ import annotations

import logging
import math

import pytest
import torch
from lightning.pytorch import LightningModule
from support.callback_checks import Subject, compare
from support.strategy_training import FORK, ddp
from support.training import Regression, TwoOptimizers, batches, loss_of, trainer
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from lightning_sgd import CriticalBatchSizeMonitor, LocalSGDStrategy
from lightning_sgd._run.finding import full_text
from lightning_sgd.callbacks.critical_batch_size_monitor import (
    describe_noise_scale,
    judge_batch_size,
)
from lightning_sgd.functional.noise.noise_scale import NoiseScale


def sgd(params):
    return torch.optim.SGD(params, lr=0.1)


def watch(**settings):
    defaults = {"every_n_steps": 1, "max_overhead": None, "save_figure": False, "source": "extra"}
    return CriticalBatchSizeMonitor(**{**defaults, **settings})


SIZE, NUM = 300, 4096


def data(strength=0.3):
    """Samples whose gradients they are: a mean, and noise that differs between coordinates."""
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(NUM, SIZE, generator=generator) * torch.linspace(0.1, 2, SIZE)
    return x + strength * torch.linspace(-1, 1, SIZE)


def exact(x):
    """The noise scale of the data set itself."""
    return float(x.var(dim=0).sum() / x.mean(dim=0).square().sum())


class Linear(LightningModule):
    """The gradient is the mean of the samples of a batch, whatever the weights."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(SIZE - 100))
        self.rest = torch.nn.Parameter(torch.zeros(100))

    def training_step(self, batch):
        return (torch.cat([self.weight, self.rest]) * batch[0]).sum(dim=1).mean()

    def configure_optimizers(self):
        return sgd(self.parameters())


def fit(tmp_path, monitor, x, batch_size=8, num_steps=20, **settings):
    loader = DataLoader(TensorDataset(x), batch_size)
    run = trainer(tmp_path, callbacks=[monitor], max_steps=num_steps, max_epochs=-1, **settings)
    run.fit(Linear(), loader)
    return {key: float(value) for key, value in run.callback_metrics.items()}


# What it measures


@pytest.mark.parametrize(
    ("settings", "of_trainer"),
    [
        ({"num_batches": 16}, {}),
        ({"num_batches": 16, "batch_size": 2}, {}),
        ({"source": "microbatches"}, {"accumulate_grad_batches": 16}),
    ],
    ids=["extra", "small batches", "micro-batches"],
)
def test_the_noise_scale_of_known_gradients(tmp_path, settings, of_trainer):
    x, monitor = data(), watch(num_coordinates=None, window=20, **settings)
    found = fit(tmp_path, monitor, x, **of_trainer)
    value, low, high = (
        found[f"critical_batch_size/{name}"] for name in ("noise_scale", "low", "high")
    )
    assert low < exact(x) < high
    assert value == pytest.approx(exact(x), rel=0.15)
    assert high / low < 1.6
    traces, squares = (
        torch.tensor(monitor.values[name]) for name in ("noise_trace", "gradient_sq")
    )
    assert traces[-20:].mean() == pytest.approx(float(x.var(dim=0).sum()), rel=0.05)
    assert squares[-20:].mean() == pytest.approx(float(x.mean(dim=0).square().sum()), rel=0.1)
    assert value == pytest.approx(float(traces[-20:].sum() / squares[-20:].sum()), rel=1e-5)


@pytest.mark.ranks
@pytest.mark.parametrize("strategy", [ddp, lambda: LocalSGDStrategy(period=2, **FORK)])
def test_two_gradients_of_two_ranks_are_enough_over_many_steps(tmp_path, caplog, strategy):
    # The whole point: the answer for no cost at all, where data is trained on in parallel anyway.
    x, monitor = data(strength=1.0), watch(source="ranks", window=100)
    settings = {"devices": 2, "strategy": strategy()}
    found = fit(tmp_path, monitor, x, num_steps=100, **settings)
    low, high = (found[f"critical_batch_size/{name}"] for name in ("low", "high"))
    assert found["critical_batch_size/noise_scale"] == pytest.approx(exact(x), rel=0.06)
    assert high / low < 1.2


def test_layers_are_measured_on_their_own(tmp_path):
    x, monitor = data(), watch(num_coordinates=None, window=20, log_layers=True)
    found = fit(tmp_path, monitor, x)
    for name, part in (("weight", slice(0, 200)), ("rest", slice(200, 300))):
        value = found[f"critical_batch_size/noise_scale/{name}"]
        assert value == pytest.approx(exact(x[:, part]), rel=0.3)


def test_a_sketch_tells_the_same(tmp_path):
    x = data()
    values = [
        fit(tmp_path, watch(num_coordinates=width), x)["critical_batch_size/noise_scale"]
        for width in (None, 200)
    ]
    assert values[1] == pytest.approx(values[0], rel=0.2)
    assert values[1] != values[0]


def test_the_window_forgets(tmp_path):
    monitor = watch(num_coordinates=None, window=1)
    fit(tmp_path, monitor, data())
    ratios = [
        trace / square
        for trace, square in zip(
            monitor.values["noise_trace"], monitor.values["gradient_sq"], strict=True
        )
    ]
    assert monitor.values["noise_scale"] == pytest.approx(ratios)
    assert monitor.times == list(range(21))


def test_where_nothing_but_noise_is_seen_the_value_is_infinite_and_the_bound_is_not(tmp_path):
    x = data(strength=0.0)
    monitor = watch()
    found = fit(tmp_path, monitor, x - x.mean(dim=0), num_steps=3)
    assert found["critical_batch_size/high"] == math.inf
    assert 100 < found["critical_batch_size/low"] < found["critical_batch_size/noise_scale"]
    scale = monitor.noise_scale
    assert judge_batch_size(scale, 8, None, "").code == "larger_batch"


# Training does not notice


MICRO = Subject(lambda **s: watch(source="microbatches", log_layers=True, **s))


@pytest.mark.parametrize("settings", [{}, {"precision": "bf16-mixed"}], ids=["float32", "bf16"])
def test_training_is_unchanged_by_the_gradients_of_micro_batches(tmp_path, settings):
    # With passes of its own, the suite for all callbacks says the same.
    with_it, _ = compare(MICRO, tmp_path, accumulate_grad_batches=3, **settings)
    assert "critical_batch_size/noise_scale" in with_it.record.keys


# What it says


def lines_of(tmp_path, caplog, monitor, module=None, loader=None, **settings):
    caplog.clear()
    with caplog.at_level(logging.INFO, "lightning.pytorch.utilities.rank_zero"):
        run = trainer(tmp_path, callbacks=[monitor], max_epochs=1, **settings)
        run.fit(module or Regression(sgd), batches() if loader is None else loader)
    return [text for text in caplog.messages if text.startswith("CriticalBatchSizeMonitor")]


@pytest.mark.usefixtures("verbose")
def test_lines_and_figure(tmp_path, caplog):
    first, last = lines_of(tmp_path, caplog, watch(save_figure=True, every_n_steps=3))
    assert "noise scale from up to 16 gradients of extra batches, 49 sketch dimensions" in first
    assert "over steps 0 to 7" in last
    assert "a batch above 8" in last
    assert (tmp_path / "critical_batch_size.png").stat().st_size > 10_000
    assert (tmp_path / "critical_batch_size.svg").exists()


def test_nothing_is_recommended_without_a_bound():
    # Any batch size lies between 0 and infinity.
    found = judge_batch_size(NoiseScale(31.7, 0.0, math.inf), 24, None, "")
    assert found.code == "batch_size_inconclusive"


@pytest.mark.usefixtures("verbose")
def test_two_looks_recommend_nothing(tmp_path, caplog):
    # The noise scale grows in the first steps, so that a look at the start recommends far too small a batch.
    _, last = lines_of(tmp_path, caplog, watch(every_n_steps=7))
    assert (
        "over steps 0 to 7. 2 measurements are too few to show a trend: the run had 7 steps" in last
    )
    assert "set `every_n_steps` to 2." in last
    assert "the batch size of" not in last


def test_the_batch_of_a_step_counts_accumulated_batches(tmp_path, caplog):
    monitor = watch(source="microbatches")
    first, last = lines_of(tmp_path, caplog, monitor, accumulate_grad_batches=3)
    assert "gradients of the 3 micro-batches of a step" in first
    assert monitor.batch_of_step == 24
    assert "noise scale" in last


@pytest.mark.usefixtures("verbose")
def test_what_stands_in_the_way_is_said(tmp_path, caplog):
    first, last = lines_of(tmp_path, caplog, watch(), TwoOptimizers(sgd))
    assert "nothing can be measured, because manual optimization requires `loss_fn`" in first
    assert last.endswith("was idle, because manual optimization requires `loss_fn`.")
    own = watch(loss_fn=lambda module, batch: loss_of(module.net, batch))
    _, last = lines_of(tmp_path, caplog, own, TwoOptimizers(sgd))
    assert "noise scale" in last


def test_the_batches_of_a_stream_tell_their_size(tmp_path, caplog):
    class Stream(IterableDataset):
        def __iter__(self):
            return iter([[part[None] for part in sample] for sample in batches().dataset] * 2)

    loader = DataLoader(Stream(), batch_size=None)
    monitor = watch(source="microbatches")
    _, last = lines_of(tmp_path, caplog, monitor, None, loader, accumulate_grad_batches=8)
    assert monitor.batch_of_step == 8
    assert "noise scale" in last


@pytest.mark.parametrize(
    ("scale", "batch_size", "rule", "expected"),
    [
        # (1 + 512/512)/(1 + 512/32) = 2/17 of the steps.
        (
            (512, 400, 700),
            32,
            "SGD",
            "Batch size 512 would take about 0.12 times the steps, at up to 8.5 times the learning rate.",
        ),
        (
            (512, 400, 700),
            32,
            "Adam",
            "Batch size 512 would take about 0.12 times the steps, at 4 times the learning rate.",
        ),
        # From the lower end: (1 + 142/128)/(1 + 142/32), and (1 + 64/64)/(1 + 64/16).
        ((956, 142, math.inf), 32, None, "Batch size 128 would take about 0.39 times the steps."),
        ((956, 142, 9000), 32, None, "Batch size 128 would take about 0.39 times the steps."),
        ((math.inf, 64, math.inf), 16, None, "Batch size 64 would take about 0.4 times the steps."),
        # From ten times the upper end: (1 + 200/256)/(1 + 200/1024).
        (
            (16, 12, 20),
            1024,
            "SGD",
            "Batch size 256 would take about 1.5 times the steps, at 0.67 times the learning rate.",
        ),
        ((0, 0, 0), 8, None, "Batch size 1 would take about 1.8 times the steps."),
        ((64, 55, 80), 1024, "SGD", None),
        ((100, 50, 150), 100, "SGD", None),
        ((36, 33, 40), 32, "SGD", None),
        ((191, 70, 700), 640, "SGD", None),
    ],
)
def test_advice(scale, batch_size, rule, expected):
    finding = judge_batch_size(NoiseScale(*scale), batch_size, rule, "")
    assert finding.action == expected
    if expected is None:
        assert (finding.severity, finding.code) == ("ok", "batch_size_fits")
    else:
        advised = int(expected.split()[2])
        assert finding.values["advised_batch_size"] == advised
        assert finding.code == ("larger_batch" if advised > batch_size else "smaller_batch")


@pytest.mark.parametrize(
    ("kind", "ending"),
    [("SGD", "learning rate."), ("AdamW", "learning rate."), ("Adagrad", "times the steps.")],
)
def test_the_rule_for_the_learning_rate_is_the_optimizers(tmp_path, kind, ending):
    module, monitor = Linear(), watch()
    module.configure_optimizers = lambda: getattr(torch.optim, kind)(module.parameters(), lr=0.1)
    run = trainer(tmp_path, callbacks=[monitor], max_steps=4)
    run.fit(module, DataLoader(TensorDataset(data()), 8))
    assert full_text(monitor._interpret_history()).endswith(ending)
    assert ("rule for Adam" in monitor.findings[0].details) == (kind == "AdamW")
    monitor.batch_of_step = None
    assert full_text(monitor._interpret_history()).startswith("the batch size is unknown")


def test_advice_without_ground():
    finding = judge_batch_size(NoiseScale(math.nan, 0.0, math.inf), 8, None, "")
    assert (finding.code, finding.action) == ("batch_size_inconclusive", None)


def test_a_noise_scale_in_words():
    scale = NoiseScale(123.4, 100.0, 200.0)
    assert describe_noise_scale(scale) == "noise scale 123 samples (between 100 and 200)"
    assert describe_noise_scale(NoiseScale(956.0, 90.0, math.inf)) == (
        "noise scale at least 90 samples"
    )


def test_figures_can_be_drawn_of_anything():
    monitor = watch()
    assert len(monitor.plot().axes) == 2
    monitor.batch_of_step = 32
    monitor.history.add(0, {"noise_scale": math.inf, "low": 0.0, "high": math.inf})
    monitor.history.add(1, {"noise_scale": 50.0, "low": 40.0, "high": 60.0})
    left, right = monitor.plot().axes
    assert right.lines[2].get_xdata()[0] == 50.0
    assert left.get_ylim()[1] < 10_000


@pytest.mark.parametrize(
    ("settings", "argument"),
    [
        ({"num_batches": 1}, "num_batches"),
        ({"window": 0}, "window"),
        ({"num_coordinates": 0}, "num_coordinates"),
        ({"source": "steps"}, "source"),
        ({"every_n_steps": 5, "every_n_epochs": 1}, "every_n_epochs"),
    ],
)
def test_impossible_settings_are_refused(settings, argument):
    with pytest.raises(ValueError, match=f"Expected `{argument}` to be"):
        CriticalBatchSizeMonitor(**settings)


def test_it_looks_every_100_steps_by_default():
    assert CriticalBatchSizeMonitor()._schedule.budget.every == 100
    assert CriticalBatchSizeMonitor()._schedule.budget.max_overhead == 0.02
    assert CriticalBatchSizeMonitor(every_n_epochs=2)._schedule.unit == "epoch"


@pytest.mark.parametrize(
    ("batch_size", "code", "saved"),
    [
        (7, "not_too_large", "25% of the samples"),
        (14, "not_too_large", "33% of the samples"),
        (15, "inconclusive", ""),
        (640, "inconclusive", ""),
        (6999, "inconclusive", ""),
        (7000, "not_too_small", "25% of the steps"),
    ],
)
def test_a_wide_interval_rules_out_at_most_one_side(batch_size, code, saved):
    """A batch size B takes S + B samples and 1 + S / B steps. The critical S is between 7 and 10 times 700."""
    found = judge_batch_size(NoiseScale(191.0, 7.0, 700.0), batch_size, None, "")
    assert (found.severity, found.code) == ("info", f"batch_size_{code}")
    assert saved in found.details
