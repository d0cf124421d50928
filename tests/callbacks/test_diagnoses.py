"""Planted problems and healthy controls, for the findings of callbacks at their defaults.

A test of a problem asserts its code, its severity and the values that locate it. It then applies the remedy.
"""

from __future__ import annotations

import csv
import json
import math
from contextlib import nullcontext
from dataclasses import asdict
from functools import partial
from statistics import fmean
from typing import NamedTuple

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.loggers import CSVLogger
from support.callback_training import stopped_clock
from support.terminal import Transcript, check_layout
from support.training import trainer
from torch import nn
from torch.nn import functional
from torch.optim import SGD, Adam
from torch.utils.data import DataLoader, Subset, TensorDataset

from lightning_sgd import (
    ByzantineMonitor,
    ByzantineStrategy,
    CriticalBatchSizeMonitor,
    Finding,
    HardSampleMonitor,
    PrioritySampling,
    RankMonitor,
    TailIndexMonitor,
)
from lightning_sgd.callbacks._monitoring import gradient_monitor
from lightning_sgd.callbacks._monitoring.recorders.recorder import Follower

pytestmark = pytest.mark.filterwarnings(
    "ignore:Experiment logs directory", "ignore:`training_step` returned `None`"
)


warns_early = pytest.mark.filterwarnings(
    "ignore:.* found that (training diverged|the loss is not finite)"
)


def binary(logits, labels):
    return functional.binary_cross_entropy_with_logits(logits[:, 0], labels.float())


def squared(outputs, targets):
    return functional.mse_loss(outputs[:, 0], targets)


class Model(LightningModule):
    def __init__(self, loss=functional.cross_entropy, width=4, optimizer=None, middle=nn.ReLU):
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(8, 32), middle(), nn.Linear(32, width))
        self.loss, self.optimizer, self.norms = loss, optimizer or partial(Adam, lr=0.01), []

    def training_step(self, batch):
        return self.loss(self.net(batch[0]), batch[1])

    def on_before_optimizer_step(self, optimizer):
        gradients = [p.grad for p in self.parameters() if p.grad is not None]
        self.norms.append(float(nn.utils.get_total_norm(gradients)))

    def configure_optimizers(self):
        return self.optimizer(self.parameters())

    def loss_on(self, data):
        with torch.no_grad():
            return float(self.loss(self.net(data[:][0]), data[:][1]))


class Skipping(Model):
    def training_step(self, batch):
        loss = super().training_step(batch)
        return loss if loss.isfinite() else None


class SkippingByHand(Model):
    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.automatic_optimization = False

    def training_step(self, batch):
        if (loss := super().training_step(batch)).isfinite():
            self.optimizers().zero_grad()
            self.manual_backward(loss)
            self.optimizers().step()


class Scheduled(Model):
    def configure_optimizers(self):
        optimizer, length = super().configure_optimizers(), self.trainer.estimated_stepping_batches
        schedule = torch.optim.lr_scheduler.OneCycleLR(
            optimizer, 0.02, length, cycle_momentum=False
        )
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


regressor = partial(Model, squared, 1)


def blobs(*sizes, distance=3.0):
    torch.manual_seed(1)
    labels = torch.arange(len(sizes)).repeat_interleave(torch.tensor(sizes))
    labels = labels[torch.randperm(len(labels))]
    inputs = torch.randn(len(labels), 8) + distance * functional.one_hot(labels, 8)
    return TensorDataset(inputs, labels)


def plane(size=1024, slope=1.0, offset=0.0, noise=0.1):
    torch.manual_seed(1)
    inputs = torch.randn(size, 8)
    return TensorDataset(inputs, slope * inputs.sum(1) + offset + noise * torch.randn(size))


class Result(NamedTuple):
    model: Model
    findings: list[Finding]

    @property
    def codes(self):
        return [each.code for each in self.findings]

    @property
    def warnings(self):
        return [each.code for each in self.findings if each.severity == "warning"]

    def find(self, severity, code):
        assert self.codes.count(code) == 1, self.findings
        finding = self.findings[self.codes.index(code)]
        assert finding.severity == severity
        return finding


@pytest.fixture
def run(tmp_path, monkeypatch):
    # A fixed number of measurements takes the place of the time budget, which depends on the machine.
    monkeypatch.setattr("time.perf_counter", stopped_clock)
    monkeypatch.setattr(gradient_monitor, "NUM_POINTS", 15)
    monkeypatch.setattr("matplotlib.figure.Figure.savefig", lambda *args, **kwargs: None)

    def fit(model, data, *kinds, size=32, shuffle=True, drop_last=False, **settings):
        (file := tmp_path / "terminal.txt").unlink(missing_ok=True)
        transcript, callbacks = Transcript(file), [kind() for kind in kinds]
        logger = CSVLogger(tmp_path, name="", version="")
        settings = {"max_epochs": 4, "logger": logger, "log_every_n_steps": 1} | settings
        fitter = trainer(tmp_path, callbacks=[*callbacks, transcript], **settings)
        fitter.fit(model, DataLoader(data, size, shuffle=shuffle, drop_last=drop_last))
        for callback in callbacks:
            name = type(callback).__name__
            start, *_, end = transcript.of(name)
            check_layout(start, end, len(callback.findings))
            printed = " ".join(end.lower().split())
            for finding in callback.findings:
                assert f"{finding.summary} {finding.action or ''}".strip().lower() in printed
            stored = json.loads((tmp_path / "findings.json").read_text())["findings"]
            assert stored[name] == list(map(asdict, callback.findings))
        return Result(model, [each for callback in callbacks for each in callback.findings])

    return fit


def listed(tmp_path, column="index"):
    with (tmp_path / "hard_samples.csv").open() as file:
        return [int(row[column]) for row in csv.DictReader(file)]


def without(data, indices):
    return Subset(data, sorted(set(range(len(data))) - set(map(int, indices))))


# Healthy runs.

CONTROLS = {
    "balanced": lambda: (Model(), blobs(256, 256, 256, 256), {}),
    "rare class": lambda: (Model(), blobs(330, 330, 334, 30), {}),
    "binary, imbalanced": lambda: (Model(binary, 1), blobs(974, 50, distance=1.5), {}),
    "regression": lambda: (regressor(), plane(), {}),
    "warm-up and decay": lambda: (Scheduled(), blobs(256, 256, 256, 256), {}),
    "clipping": lambda: (regressor(), plane(noise=1.0), {"gradient_clip_val": 4.0}),
}


@pytest.mark.parametrize("name", CONTROLS)
@pytest.mark.parametrize(
    "kinds",
    [
        (HardSampleMonitor, TailIndexMonitor, CriticalBatchSizeMonitor, RankMonitor),
        (PrioritySampling,),
    ],
    ids=["monitors", "sampling"],
)
def test_a_healthy_run_alarms_nobody(run, name, kinds):
    model, data, settings = CONTROLS[name]()
    result = run(model, data, *kinds, max_epochs=6, **settings)
    assert not result.warnings
    alarms = {
        "gradient_spikes",
        "most_steps_clipped",
        "short_last_batch",
        "run_too_short",
        "not_measured",
        "internal_error",
    }
    assert alarms.isdisjoint(result.codes)
    has_rare_class = name in ("rare class", "binary, imbalanced")
    if HardSampleMonitor in kinds:
        assert ("hard_class" in result.codes) == has_rare_class


# HardSampleMonitor and PrioritySampling.


@pytest.mark.parametrize("sizes", [(256,) * 4, (330, 330, 334, 30)], ids=["balanced", "rare class"])
def test_wrong_labels(run, tmp_path, sizes):
    data = blobs(*sizes, distance=4.0)
    labels, right = data.tensors[1], data.tensors[1].clone()
    labels[::16] = (labels[::16] + 1) % 3
    result = run(Model(), data, HardSampleMonitor)
    named = result.find("warning", "wrong_labels").values["indices"]
    assert [index % 16 for index in named] == [0] * 3
    inspected = listed(tmp_path)[:80]
    labels[inspected] = right[inspected]
    assert (labels != right).sum() <= 3
    assert not run(Model(), data, HardSampleMonitor).warnings


@pytest.mark.parametrize(("loss", "width"), [(functional.cross_entropy, 2), (binary, 1)])
def test_a_rare_class_is_not_taken_for_wrong_labels(run, loss, width):
    data = blobs(1000, 24, distance=1.5)
    rare = TensorDataset(*data[data.tensors[1] == 1])
    result = run(Model(loss, width), data, HardSampleMonitor)
    finding = result.find("info", "hard_class")
    assert finding.values == {"classes": [1]}
    assert "2.3%" in finding.summary
    assert not result.warnings
    if width == 2:
        weighted = run(Model(partial(loss, weight=torch.tensor([1.0, 40.0])), 2), data)
        assert weighted.model.loss_on(rare) < result.model.loss_on(rare) / 2


def gaussian(outputs, targets):
    """The negative log-likelihood for a standard deviation of 0.1, which falls from over 1,000 to below 0."""
    return 50 * squared(outputs, targets) - 1.4


@pytest.mark.parametrize("loss", [squared, gaussian])
def test_wrong_targets_under_a_loss_that_falls_steeply(run, tmp_path, loss):
    data, wrong = plane(2048, 0.5, offset=5.0), set(range(0, 2048, 50))
    fit = partial(run, max_epochs=10, size=64)
    assert not fit(Model(loss, 1), data, HardSampleMonitor).warnings
    data.tensors[1][::50] += 2.5 * torch.randn(len(wrong)).sign()
    result = fit(Model(loss, 1), data, HardSampleMonitor)
    assert set(result.find("info", "hardest_samples").values["indices"]) < wrong
    inspected = listed(tmp_path)[: len(wrong)]
    assert len(wrong.intersection(inspected)) >= 0.85 * len(wrong)
    monitor = result.model.trainer.callbacks[0]
    assert monitor.ranking_scores.topk(len(wrong)).indices.tolist() == inspected
    # The control: the mean loss finds few of them.
    assert len(wrong.intersection(monitor.scores.topk(len(wrong)).indices.tolist())) < 0.7 * len(
        wrong
    )


@pytest.mark.parametrize(("factor", "is_warned"), [(0.001, False), (0.01, True), (0.1, True)])
def test_a_term_of_the_whole_batch_matters_from_one_percent(run, factor, is_warned):
    """The cross-entropy falls from 1.4 to below 1, so that the second factor matters only later."""

    def balanced(logits, labels):
        loads = logits.softmax(1).mean(0)
        return functional.cross_entropy(logits, labels) + factor * 4 * loads.square().sum()

    expected = pytest.warns(UserWarning, match=r"leave out \d\.\d%") if is_warned else nullcontext()
    with expected:
        result = run(Model(balanced), blobs(64, 64, 64, 64), HardSampleMonitor)
    details = result.find("info", "hardest_samples").details
    assert ("leave out less than 1% of the loss" in details) != is_warned


def normalized():
    return nn.Sequential(nn.BatchNorm1d(32), nn.ReLU())


def by_hand(outputs, targets):
    return (outputs[:, 0] - targets).square().mean()


NAN_RUNS = {
    "ruins the weights": (regressor, {}),
    "accumulated": (regressor, {"accumulate_grad_batches": 3}),
    "batch norm": (partial(regressor, middle=normalized), {}),
    "first batch, batch norm": (partial(regressor, middle=normalized), {"size": 512}),
    "skipped": (partial(Skipping, squared, 1), {}),
    "skipped, one epoch": (partial(Skipping, squared, 1), {"max_epochs": 1}),
    "skipped, batch norm": (partial(Skipping, squared, 1, middle=normalized), {}),
    "skipped, own loss": (partial(Skipping, by_hand, 1), {}),
    "skipped by hand": (partial(SkippingByHand, squared, 1), {}),
}


@pytest.mark.parametrize("name", NAN_RUNS)
@warns_early
def test_a_sample_with_a_nan(run, tmp_path, name):
    (make, settings), data = NAN_RUNS[name], plane(256)
    data.tensors[0][137, 2] = math.nan
    result = run(make(), data, HardSampleMonitor, **settings)
    values = result.find("warning", "non_finite_loss").values
    assert values["indices"] == [137]
    assert values["is_corrupt"]
    assert "run_too_short" not in result.codes
    assert listed(tmp_path)[0] == 137
    rest = without(data, [137])
    fixed = run(make(), rest, HardSampleMonitor, **settings)
    assert "non_finite_loss" not in fixed.codes
    assert math.isfinite(fixed.model.loss_on(rest))


@warns_early
def test_a_nan_that_the_loss_makes_is_named_in_the_whole_data_set(run):
    data = plane(256, offset=20.0)
    data.tensors[1][[40, 200]] = -1.0
    make = partial(Skipping, lambda outputs, targets: squared(outputs, targets.log()), 1)
    part = Subset(data, range(255, 0, -1))
    result = run(make(), part, HardSampleMonitor, shuffle=False)
    finding = result.find("warning", "non_finite_loss")
    places = {"indices": [55, 215], "original_indices": [200, 40]}
    assert finding.values == {**places, "batch": 1, "is_corrupt": False}
    assert "200, 40 of the whole" in finding.summary
    assert "learning rate" not in finding.action


@warns_early
def test_samples_that_fail_after_the_weights_are_not_named(run):
    data = plane(256, offset=20.0)
    data.tensors[1][100] = -1.0
    make = partial(Model, lambda outputs, targets: squared(outputs, targets.log()), 1)
    finding = run(make(), data, HardSampleMonitor, shuffle=False).find("warning", "non_finite_loss")
    assert (finding.values["indices"], finding.values["batch"]) == ([100], 3)
    assert "learning rate" in finding.action
    rest = without(data, [100])
    assert math.isfinite(run(make(), rest).model.loss_on(rest))


def test_a_nan_and_wrong_labels_are_two_findings(run):
    data = blobs(256, 256, 256, 256, distance=4.0)
    data.tensors[1][::16] = (data.tensors[1][::16] + 1) % 3
    data.tensors[0][137, 2] = math.nan
    with pytest.warns(UserWarning, match="the loss is not finite at index 137"):
        result = run(Skipping(), data, HardSampleMonitor)
    assert result.warnings == ["non_finite_loss", "wrong_labels"]


def test_a_run_that_is_too_short(run):
    data = blobs(64, 64, 64, 64)
    result = run(Model(), data, HardSampleMonitor, max_epochs=1)
    num = result.find("info", "run_too_short").values["min_visits"]
    assert run(Model(), data, HardSampleMonitor, max_epochs=num).find("info", "hardest_samples")


def test_priority_sampling_says_that_a_class_is_hard(run):
    result = run(Model(width=2), blobs(1000, 24, distance=1.0), PrioritySampling)
    finding = result.find("info", "hard_class")
    assert finding.values == {"classes": [1]}
    assert "2.3%" in finding.summary


def test_priority_sampling_names_wrong_targets_in_the_whole_data_set(run):
    data = plane(640)
    data.tensors[1][[100, 300, 500]] += 20
    part = Subset(data, range(639, 63, -1))
    result = run(regressor(), part, PrioritySampling)
    named = result.find("info", "sampled_by_priority").values["original_indices"][:3]
    assert sorted(named) == [100, 300, 500]
    assert "{}, {}, {} of the whole".format(*named) in result.findings[0].action
    rest = without(data, named)
    fixed = run(regressor(), rest, PrioritySampling)
    assert fixed.model.loss_on(rest) < result.model.loss_on(rest) / 2


# TailIndexMonitor.


@pytest.mark.parametrize(
    "optimizer", [partial(Adam, lr=0.01), partial(SGD, lr=0.002, momentum=0.9)], ids=["Adam", "SGD"]
)
def test_late_spikes_after_large_first_steps(run, optimizer):
    clean, data, steps = plane(32 * 600, 2, 10), plane(32 * 600, 2, 10), [400, 470, 596]
    for step in steps:
        data.tensors[1][32 * step : 32 * (step + 1)] += 3
    fit, make = partial(run, max_epochs=1, shuffle=False), partial(regressor, optimizer=optimizer)
    result = fit(make(), data, TailIndexMonitor)
    values = result.find("warning", "gradient_spikes").values
    value = values["gradient_clip_val"]
    assert values["step"] in steps
    assert value < min(result.model.norms[step] for step in steps) / 3
    above = [norm > value for norm in result.model.norms]
    assert values["clipped_fraction"] == pytest.approx(fmean(above), abs=0.02)
    clipped = fit(make(), data, gradient_clip_val=value)
    assert clipped.model.loss_on(clean) < result.model.loss_on(clean) / 2


SOURCES = {
    "steps": ({}, {}),
    "extra passes": ({"num_batches": 16}, {}),
    "micro-batches": ({"source": "microbatches"}, {"accumulate_grad_batches": 4, "size": 8}),
}


@pytest.mark.parametrize("source", SOURCES)
def test_a_spike_is_found_with_every_source(run, source):
    (arguments, settings), data = SOURCES[source], plane(32 * 100, 0.0)
    data.tensors[1][32 * 70 : 32 * 71] += 30
    kind = partial(TailIndexMonitor, **arguments)
    result = run(regressor(), data, kind, max_epochs=1, shuffle=False, **settings)
    assert result.find("warning", "gradient_spikes").values["step"] == 70
    peaks = result.model.trainer.callbacks[0].gradient_norms[0].peaks
    assert peaks[70] == pytest.approx(result.model.norms[70])


class Given(Model):
    """Each batch is the norm of its gradient."""

    def training_step(self, batch):
        weight = self.net[0].weight
        return (
            batch[0].sum()
            * (weight * functional.normalize(torch.randn(weight.shape), dim=(0, 1))).sum()
        )


def falling_norms(peak):
    return torch.cat(
        [torch.full((70,), 10.0), torch.ones(120), torch.tensor([peak]), torch.ones(9)]
    )


def ending_plateau(peak):
    return torch.cat([torch.full((50,), 0.1), torch.tensor([peak]), torch.full((149,), 2.0)])


@pytest.mark.parametrize(
    ("norms", "severity"),
    [
        (falling_norms(6.0), "info"),
        (falling_norms(30.0), "warning"),
        (ending_plateau(20.0), "info"),
        (ending_plateau(60.0), "warning"),
    ],
    ids=["mild", "severe", "end of a plateau", "severe on a plateau"],
)
def test_only_a_severe_spike_is_worth_clipping_many_steps(run, norms, severity):
    result = run(
        Given(), TensorDataset(norms), TailIndexMonitor, size=1, max_epochs=1, shuffle=False
    )
    value = result.find(severity, "gradient_spikes").values["gradient_clip_val"]
    if severity == "info":
        assert (norms > value).float().mean() <= 0.1
    else:
        assert value < norms.max() / 3


@pytest.mark.parametrize("accumulate", [1, 2])
def test_the_short_last_batch_of_each_epoch(run, accumulate):
    data = blobs(145, 145, 144, 143, distance=0.0)  # nine batches of 64, and one sample
    make = partial(Model, optimizer=partial(SGD, lr=0.01))
    fit = partial(run, size=64, max_epochs=10 * accumulate, accumulate_grad_batches=accumulate)
    result, length = fit(make(), data, TailIndexMonitor), 10 // accumulate
    finding = result.find("info", "short_last_batch")
    assert "1 of 64 samples" in finding.summary
    assert "drop_last=True" in finding.action
    assert finding.values["step"] % length == length - 1
    assert "gradient_spikes" not in result.codes
    dropped = fit(make(), data, TailIndexMonitor, drop_last=True)
    assert len(dropped.findings) == 1
    for each in (result, dropped):  # the mean of 64 bounded gradients is nearly Gaussian
        assert each.find("ok", "light_tails").values["alpha"] == pytest.approx(2.0, abs=0.15)


def test_severe_spikes_of_short_batches_get_a_warning(run):
    data = blobs(4096 * 3, 4096 * 3 + 1, distance=0.0)
    model = Model(width=2, optimizer=partial(SGD, lr=0.0))
    nn.init.zeros_(model.net[2].weight)  # at the optimum, where a gradient is only noise
    nn.init.zeros_(model.net[2].bias)
    result = run(model, data, TailIndexMonitor, size=4096, max_epochs=5)
    assert result.warnings == ["short_last_batch"]


def test_a_bad_sample_is_not_blamed_on_its_short_batch(run):
    data = plane(32 * 20 + 12, 0.0)
    data.tensors[1][-1] += 100
    result = run(regressor(), data, TailIndexMonitor, max_epochs=3, shuffle=False)
    assert result.warnings == ["gradient_spikes"]


class Dying(Model):
    """From a step on, a ReLU on the output is closed for every input."""

    def __init__(self, step):
        super().__init__(squared, 1)
        self.net.append(nn.ReLU())
        nn.init.constant_(self.net[2].bias, 5.0)
        self.step = step

    def on_train_batch_start(self, *_):
        if self.global_step == self.step:
            nn.init.constant_(self.net[2].bias, -100.0)


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("step", [0, 30])
@pytest.mark.parametrize("kind", [TailIndexMonitor, CriticalBatchSizeMonitor])
def test_gradients_that_are_all_zero(run, kind, step, source):
    (arguments, settings), data = SOURCES[source], plane(32 * 40, offset=5.0)
    arguments = {"num_batches": 8} if "num_batches" in arguments else arguments
    fit = partial(run, max_epochs=4, **settings)
    with pytest.warns(UserWarning, match="found that all gradients have been zero since step"):
        result = fit(Dying(step), data, partial(kind, **arguments))
    assert not any(result.model.norms[step:])
    assert result.codes == ["zero_gradients"]
    finding = result.find("warning", "zero_gradients")
    if kind is TailIndexMonitor:
        assert finding.values["step"] == step
        assert "at the latest" not in finding.summary
    else:  # it knows only its measurements, which are at most a quarter of the run apart
        assert step <= finding.values["step"] <= step + 40
    assert not fit(Dying(None), data, partial(kind, **arguments)).warnings


@pytest.mark.parametrize("num_steps", [4, 30])
def test_a_short_run_whose_gradients_were_never_nonzero(run, num_steps):
    result = run(Dying(0), plane(), TailIndexMonitor, max_steps=num_steps)
    assert result.find("warning", "zero_gradients").values == {"step": 0, "optimizer": 0}


def test_rare_gradients_as_of_a_hinge_loss_are_no_zero_gradients(run):
    norms = (torch.arange(200) % 40 == 0).float()
    result = run(
        Given(), TensorDataset(norms), TailIndexMonitor, size=1, max_epochs=1, shuffle=False
    )
    assert not result.warnings


def test_skipped_steps_are_no_zero_gradients(run):
    data = plane(32 * 120)
    data.tensors[1][32 * 30 :] = math.nan
    result = run(Skipping(squared, 1), data, TailIndexMonitor, max_epochs=1, shuffle=False)
    assert "zero_gradients" not in result.codes


def test_skipped_steps_do_not_end_a_streak_of_zeros(run):
    class Both(Dying):
        def training_step(self, batch):
            return super().training_step(batch) if self.global_step % 5 else None

    result = run(Both(0), plane(), TailIndexMonitor, max_steps=30)
    assert result.find("warning", "zero_gradients").values["step"] == 1


def test_a_sparse_gradient_that_the_recorded_coordinates_miss_is_not_zero(run):
    class Table(Model):
        def __init__(self):
            super().__init__()
            self.net = nn.Embedding(100_000, 1)

        def training_step(self, batch):
            return self.net(batch[1] + 1).square().mean()

    kind = partial(CriticalBatchSizeMonitor, num_coordinates=1)
    result = run(Table(), blobs(512, 512), kind)
    assert not any(result.model.trainer.callbacks[0].values["noise_trace"])
    assert "zero_gradients" not in result.codes


@pytest.mark.parametrize("num_steps", [138, 200], ids=["stopped at once", "continued"])
@warns_early
def test_one_batch_with_a_nan(run, num_steps):
    data = plane(32 * 200)
    data.tensors[0][32 * 137 + 5, 0] = math.nan
    fit = partial(run, max_epochs=1, max_steps=num_steps, shuffle=False)
    finding = fit(regressor(), data, TailIndexMonitor).find("warning", "diverged")
    assert finding.values == {"step": 137, "has_grown": False}
    assert "learning rate" not in finding.action
    assert "HardSampleMonitor" in finding.action
    finding = fit(regressor(), data, HardSampleMonitor).find("warning", "non_finite_loss")
    rest = without(data, finding.values["indices"])
    assert math.isfinite(fit(regressor(), rest).model.loss_on(rest))


def test_unread_steps_leave_the_cause_of_a_nan_open(run, monkeypatch):
    monkeypatch.setattr(Follower, "stride", 10)
    monkeypatch.setattr(TailIndexMonitor, "_pace", lambda *args: None)
    data = plane(32 * 80)
    data.tensors[0][32 * 57, 0] = math.nan
    result = run(regressor(), data, TailIndexMonitor, max_epochs=1, shuffle=False)
    finding = result.find("warning", "diverged")
    assert finding.values == {"step": 60, "has_grown": None}
    assert "finite at step 50" in finding.summary


@pytest.mark.parametrize("lr", [0.3, 30.0])
@warns_early
def test_a_learning_rate_that_is_too_high(run, lr):
    data, make = plane(), lambda lr: regressor(optimizer=partial(SGD, lr=lr))
    result = run(make(lr), data, TailIndexMonitor, HardSampleMonitor, max_epochs=2)
    step = next(k for k, norm in enumerate(result.model.norms) if not math.isfinite(norm))
    assert result.find("warning", "diverged").values == {"step": step, "has_grown": True}
    for code in ("diverged", "non_finite_loss"):
        assert "learning rate" in result.find("warning", code).action
    assert run(make(0.03), data, max_epochs=2).model.loss_on(data) < 1


def test_clipping_of_every_step_under_sgd(run):
    data, fit = plane(32 * 150, 3), partial(run, max_epochs=1)
    make = partial(regressor, optimizer=partial(SGD, lr=0.003))
    result = fit(make(), data, TailIndexMonitor, gradient_clip_val=1.0)
    values = result.find("warning", "most_steps_clipped").values
    norms = result.model.norms
    assert values["clipped_fraction"] == pytest.approx(fmean(x > 1 for x in norms), abs=0.01)
    assert values["lr_factor"] == pytest.approx(fmean(min(1 / x, 1) for x in norms), rel=0.03)
    raised = fit(make(), data, TailIndexMonitor, gradient_clip_val=values["gradient_clip_val"])
    assert raised.model.loss_on(data) < result.model.loss_on(data) / 10
    assert "most_steps_clipped" not in raised.codes


def test_clipping_of_every_step_under_adam(run):
    data = plane(32 * 150, noise=1.0)
    clipped = run(regressor(), data, TailIndexMonitor, max_epochs=1, gradient_clip_val=0.1)
    assert clipped.find("info", "most_steps_clipped").values["clipped_fraction"] > 0.995
    free = run(regressor(), data, max_epochs=1)
    assert clipped.model.loss_on(data) == pytest.approx(free.model.loss_on(data), rel=0.1)


# CriticalBatchSizeMonitor.


def test_a_batch_far_below_the_noise_scale(run):
    data, make = plane(4096, noise=3.0), lambda lr: regressor(optimizer=partial(Adam, lr=lr))
    result = run(make(1e-3), data, CriticalBatchSizeMonitor, size=4, max_epochs=1)
    values = result.find("info", "larger_batch").values
    size, steps, rate = (values[key] for key in ("advised_batch_size", "steps_factor", "lr_factor"))
    fit = partial(run, max_epochs=-1, max_steps=round(1024 * steps))
    clean = plane(4096, noise=0.0)
    advised = fit(make(1e-3 * rate), data, size=size).model.loss_on(clean)
    assert advised < 1.5 * result.model.loss_on(clean)
    assert advised < fit(make(1e-3), data, size=4).model.loss_on(clean) / 2


class Valley(LightningModule):
    """The gradient of a sample is the sample plus ``curvature * weight[0]`` in its first coordinate."""

    def __init__(self, curvature):
        super().__init__()
        self.weight, self.curvature, self.firsts = nn.Parameter(torch.zeros(100)), curvature, []

    def training_step(self, batch):
        return (batch[0] @ self.weight).mean() + self.curvature / 2 * self.weight[0] ** 2

    def on_train_batch_end(self, *args):
        self.firsts.append(0.25 + self.curvature * self.weight[0].item())

    def configure_optimizers(self):
        return SGD(self.parameters(), lr=1.0, momentum=0.9)


@pytest.mark.parametrize("curvature", [0.3, 2.8, 3.2])
def test_weights_that_oscillate_do_not_inflate_the_noise_scale(run, monkeypatch, curvature):
    """Training is stable up to a curvature of 3.8. Successive steps alone give 3 and 300 times the truth near it."""
    monkeypatch.setattr(gradient_monitor, "NUM_POINTS", 60)  # the default; ‖G‖² varies much by step
    torch.manual_seed(0)
    data = TensorDataset(torch.randn(16 * 300, 100) + 0.25)
    result = run(Valley(curvature), data, CriticalBatchSizeMonitor, size=16, max_epochs=1)
    truth = 100 / fmean(99 * 0.25**2 + first**2 for first in result.model.firsts[150:])
    assert result.findings[0].values["noise_scale"] == pytest.approx(truth, rel=0.3)
    assert (result.model.trainer.callbacks[0].recorder is None) == (curvature > 2)


# ByzantineMonitor.


class Mute(Model):
    """From a step on, some micro-batches have a gradient of zero."""

    def __init__(self, workers, step=0):
        super().__init__()
        self.workers, self.step = workers, step

    def training_step(self, batch, batch_idx):
        is_mute = batch_idx % 4 in self.workers and self.global_step >= self.step
        return super().training_step(batch) * (not is_mute)


@pytest.mark.parametrize(
    ("workers", "step", "settings"),
    [
        ([2], 0, {}),
        ([2], 0, {"aggregator": "median", "num_byzantine": 1, "worker_momentum": 0.9}),
        ([0, 1, 3], 0, {}),
        ([1], 60, {}),
    ],
    ids=["one", "median", "most", "late"],
)
def test_a_worker_that_sends_only_zeros(run, workers, step, settings):
    def fit(model):
        strategy = ByzantineStrategy(workers="micro_batch", **settings)
        data = blobs(800, 800, 800, 800, distance=1.0)
        return run(
            model,
            data,
            ByzantineMonitor,
            size=8,
            max_epochs=1,
            accumulate_grad_batches=4,
            strategy=strategy,
        )

    with pytest.warns(UserWarning, match="micro-batch") as caught:
        finding = fit(Mute(workers, step)).find("warning", "faulty_workers")
    assert f"micro-batch {workers[0]} sent a zero gradient" in " ".join(
        str(x.message) for x in caught
    )
    assert finding.values["workers"] == workers
    assert not fit(Mute([])).warnings


# RankMonitor.


class Transformer(Model):
    def __init__(self, norm_first=False, lr=0.01):
        super().__init__(optimizer=partial(Adam, lr=lr))
        block = partial(nn.TransformerEncoderLayer, 32, 2, 64, 0.0, batch_first=True)
        self.net = nn.Sequential(
            nn.Linear(8, 32), *(block(norm_first=norm_first) for _ in range(6))
        )
        self.head = nn.Linear(32, 10)

    def training_step(self, batch):
        return self.loss(self.head(self.net(batch[0]).mean(1)), batch[1])


@pytest.mark.parametrize(
    "remedy", [{"norm_first": True}, {"lr": 1e-3}], ids=["pre-norm", "lower rate"]
)
def test_a_post_norm_transformer(run, remedy):
    torch.manual_seed(0)
    labels = torch.randint(10, (1280,))
    data = TensorDataset(torch.rand(10, 8, 8)[labels] + 0.3 * torch.randn(1280, 8, 8), labels)
    fit = partial(run, max_epochs=2)
    with pytest.warns(UserWarning, match="RankMonitor found that the features collapsed by step"):
        broken = fit(Transformer(), data, RankMonitor)
    finding = broken.find("warning", "feature_collapse")
    assert finding.values["layer"].removesuffix(".q") in dict(broken.model.named_parameters())
    assert "pre-norm" in finding.action
    healthy = fit(Transformer(**remedy), data, RankMonitor)
    assert healthy.codes == ["no_collapse"]
    ranks = []
    for result in (broken, healthy):
        values = torch.linalg.svdvals(result.model.net(data[:256][0]).mean(1).detach())
        ranks.append(torch.special.entr(values / values.sum()).sum().exp())
    assert ranks[0] < 1.1
    assert ranks[1] > 5


def test_dead_units(run):
    def model(lr):
        made = Model(optimizer=partial(Adam, lr=lr))
        layers = (x for _ in range(3) for x in (nn.Linear(32, 32), nn.ReLU()))
        made.net = nn.Sequential(*made.net[:2], *layers, nn.Linear(32, 8))
        return made

    data = blobs(256, 256, 256, 256)
    with pytest.warns(UserWarning, match="RankMonitor found that all units are dead by step"):
        broken = run(model(1.0), data, RankMonitor)
    _, index, _ = broken.find("warning", "dead_units").values["layer"].split(".")
    assert broken.model.net[: int(index)](data[:][0]).count_nonzero() == 0
    healthy = run(model(0.01), data, RankMonitor).find("ok", "no_collapse")
    assert (healthy.values["num_layers"], healthy.values["step"]) == (4, 128)


@pytest.mark.parametrize(
    ("middle", "arguments", "num_steps", "code"),
    [
        (nn.ReLU, {}, 20, "no_collapse"),
        (nn.ReLU, {}, 19, "collapse_inconclusive"),
        (nn.Dropout, {}, 20, "collapse_inconclusive"),
        (nn.ReLU, {"measure_features": False}, 20, "collapse_inconclusive"),
        (nn.ReLU, {"include": ["net.0*"]}, 20, "no_collapse"),
    ],
    ids=["judged", "too short", "dropout", "no features", "last layer not selected"],
)
def test_a_check_that_could_not_fail_is_not_ok(run, middle, arguments, num_steps, code):
    kind = partial(RankMonitor, save_figure=False, **arguments)
    result = run(Model(width=8, middle=middle), blobs(512, 512), kind, max_steps=num_steps)
    assert result.find("ok" if code == "no_collapse" else "info", code)


def test_tokens_that_differ_do_not_rule_out_a_collapse(run):
    """All samples are equal, and so are their outputs."""
    data = TensorDataset(torch.randn(1, 8, 8).repeat(640, 1, 1), torch.randint(8, (640, 8)))
    result = run(Model(width=8), data, RankMonitor, max_epochs=1)
    assert "were equal" in result.find("info", "collapse_inconclusive").summary


def test_a_last_input_that_was_always_constant_is_a_collapse(run):
    model = Model(width=8, middle=lambda: nn.Sequential(nn.Linear(32, 32), nn.Threshold(1e9, 1.0)))
    result = run(model, blobs(512, 512), RankMonitor, max_epochs=1)
    assert result.find("warning", "feature_collapse").values["layer"] == "net.2.weight"


def test_features_of_rank_one_are_not_ok(run):
    model = Model(width=8, middle=lambda: nn.Sequential(nn.Linear(32, 1), nn.Linear(1, 32, False)))
    result = run(model, blobs(512, 512), RankMonitor, max_epochs=1)
    assert "rank of only 1.0" in result.find("info", "collapse_inconclusive").summary


@pytest.mark.parametrize(("num_steps", "severity"), [(2, "info"), (20, "warning")])
def test_a_matrix_that_starts_at_zero_gets_time(run, num_steps, severity):
    model = Model(width=8, optimizer=partial(SGD, lr=0.0))
    nn.init.zeros_(model.net[2].weight)
    result = run(model, blobs(512, 512), RankMonitor, max_steps=num_steps)
    assert result.find(severity, "dead_matrices").values["layers"] == ["net.2.weight"]


def test_weights_that_are_not_finite_have_diverged_and_not_vanished(run):
    data = blobs(512, 512)
    data.tensors[0][32 * 12, 0] = math.nan
    kind = partial(RankMonitor, save_figure=False, every_n_steps=5)
    with pytest.warns(UserWarning, match="RankMonitor found that training diverged by step 15"):
        result = run(Model(width=8), data, kind, max_steps=30, shuffle=False)
    assert result.codes == ["diverged"]
    finding = result.find("warning", "diverged")
    assert finding.values == {"step": 15, "layers": ["net.0.weight", "net.2.weight"]}
    assert "weight decay" not in finding.action


def test_a_collapse_that_has_ended_is_not_denied(run):
    class Relapsing(Model):
        def on_train_batch_start(self, *_):
            if self.global_step in (12, 22):
                self.net[0].bias.data += -1e3 if self.global_step == 12 else 1e3

    kind = partial(RankMonitor, save_figure=False, every_n_steps=5)
    with pytest.warns(UserWarning, match="all units are dead by step 15"):
        result = run(Relapsing(width=8), blobs(512, 512), kind, max_steps=40)
    assert result.codes == ["collapse_inconclusive"]
    assert "collapsed by step 15" in result.findings[0].summary
