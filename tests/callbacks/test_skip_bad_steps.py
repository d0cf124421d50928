"""``SkipBadSteps`` in one process, against runs without the bad batches. ``test_skipping_ranks.py`` has several."""

from __future__ import annotations

import json
import math
import pickle
from functools import partial

import numpy as np
import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from scipy.stats import median_abs_deviation
from support.bad_batches import (
    NAN,
    NAN_GRADIENT,
    SPIKE,
    Classifier,
    Manual,
    assert_identical,
    fit,
    make_batches,
    scaled,
    state_of,
    without,
)
from support.training import trainer
from torch import nn
from torch.utils.data import DataLoader

import lightning_sgd
from lightning_sgd import SkipBadSteps
from lightning_sgd.callbacks.skip_bad_steps import kept
from lightning_sgd.functional.noise.bad_steps import StepHistory

BAD = {0: NAN, 20: SPIKE, 25: NAN_GRADIENT, 30: NAN}


class Drifting(torch.optim.SGD):
    """Moves the weights and counts the step, even without a gradient."""

    @torch.no_grad()
    def step(self, closure=None):
        loss = super().step(closure)
        for param in self.param_groups[0]["params"]:
            param.mul_(0.999)
            self.state[param]["count"] = self.state[param].get("count", 0) + 1
        return loss


def with_optimizer(kind, **settings):
    return partial(Classifier, partial(kind, **settings))


RUNS = {
    "AdamW": (Classifier, dict),
    "clipping": (Classifier, lambda: {"gradient_clip_val": 0.1}),
    "moves without gradients": (with_optimizer(Drifting, lr=0.05, momentum=0.9), dict),
    "LBFGS": (with_optimizer(torch.optim.LBFGS, lr=0.01, max_iter=2), dict),
    "TRSGD": (with_optimizer(lightning_sgd.TRSGD, lr=0.05, inner_steps=3), dict),
    "manual, two optimizers": (Manual, dict),
    "bfloat16": (Classifier, lambda: {"precision": "bf16-mixed"}),
    "float16": (Classifier, partial(scaled, growth_interval=7)),
    "float16, fused": (with_optimizer(torch.optim.Adam, lr=0.01, fused=True), scaled),
    "hooks of the optimizer": (
        Classifier,
        lambda: {"callbacks": [lightning_sgd.TrajectoryRegularization(inner_steps=3)]},
    ),
}


@pytest.mark.oracle
@pytest.mark.parametrize("run", RUNS)
def test_a_run_equals_one_without_its_bad_batches(run, tmp_path):
    module, settings = RUNS[run]
    # Under a GradScaler, a gradient that is not finite is an overflow if the loss is finite.
    bad = {k: x for k, x in BAD.items() if x != NAN_GRADIENT or not run.startswith("float16")}
    batches = make_batches(bad=bad)
    ours, subject = fit(tmp_path, module(), batches, **settings())
    expected, _ = fit(tmp_path, module(), without(batches, bad), skips=False, **settings())
    assert_identical(state_of(ours), state_of(expected))
    assert ours.precision_plugin.state_dict() == expected.precision_plugin.state_dict()
    assert ours.optimizers[0].param_groups[0]["lr"] == expected.optimizers[0].param_groups[0]["lr"]
    num_optimizers = len(ours.optimizers)
    assert ours.global_step == 40 * num_optimizers
    assert {step // num_optimizers for step in subject.findings[0].values["steps"]} == set(bad)


@pytest.mark.parametrize("run", RUNS)
def test_a_healthy_run_equals_one_without_the_callback(run, tmp_path):
    module, settings = RUNS[run]
    ours, subject = fit(tmp_path, module(), make_batches(), **settings())
    expected, _ = fit(tmp_path, module(), make_batches(), skips=False, **settings())
    assert_identical(state_of(ours), state_of(expected))
    assert [(each.severity, each.code) for each in subject.findings] == [("ok", "no_bad_steps")]


@pytest.mark.parametrize("run", RUNS)
def test_a_spike_is_named_and_saved_but_trained_on(run, tmp_path):
    module, settings = RUNS[run]
    batches = make_batches(bad={20: SPIKE})
    ours, subject = fit(tmp_path, module(), batches, max_norm=None, **settings())
    expected, _ = fit(tmp_path, module(), batches, skips=False, **settings())
    assert_identical(state_of(ours), state_of(expected))
    if run.startswith("float16"):  # where the spike overflows
        return
    spikes, skips = subject.findings
    assert (skips.code, spikes.code, spikes.severity) == (
        "no_bad_steps",
        "spikes_trained_on",
        "info",
    )
    step = 20 * len(ours.optimizers)
    assert spikes.values["steps"][0] == step
    assert_identical(torch.load(tmp_path / f"bad_batches/step_{step}_rank_0.pt"), {20: batches[20]})


@pytest.mark.oracle
def test_a_rare_task_is_learned_as_without_the_callback_and_hides_no_nan(tmp_path):
    rare = dict.fromkeys(range(19, 150, 10), SPIKE)
    batches = make_batches(150, rare | {145: NAN})
    ours, subject = fit(tmp_path, Classifier(), batches, max_norm=None)
    expected, _ = fit(tmp_path, Classifier(), without(batches, {145}), skips=False)
    assert_identical(state_of(ours), state_of(expected))
    assert [each.values["steps"] for each in subject.findings] == [[145], list(rare)]
    names = {file.name for file in (tmp_path / "bad_batches").iterdir()}
    assert names == {f"step_{step}_rank_0.pt" for step in (19, 29, 39, 49, 59, 145)}


@pytest.mark.parametrize(("factor", "steps"), [(0.999, [0]), (1.001, None)])
def test_max_norm_is_compared_with_the_norm_before_clipping(factor, steps, tmp_path):
    (batch,) = make_batches(1)
    module = Classifier()
    norm = nn.utils.get_total_norm(torch.autograd.grad(module.loss(batch), module.parameters()))
    max_norm = factor * float(norm)
    _, subject = fit(tmp_path, Classifier(), [batch], max_norm=max_norm, gradient_clip_val=0.01)
    assert subject.findings[0].values.get("steps") == steps


@pytest.mark.parametrize("max_norm", [0, -1.0, math.nan])
def test_max_norm_must_be_positive(max_norm):
    with pytest.raises(ValueError, match="Expected `max_norm`"):
        SkipBadSteps(max_norm=max_norm)


def test_all_batches_of_an_accumulated_step_are_dropped_and_saved(tmp_path):
    batches = make_batches(60, {40: NAN})
    ours, _ = fit(tmp_path, Classifier(), batches, accumulate_grad_batches=3)
    clean = without(batches, {39, 40, 41})
    expected, _ = fit(tmp_path, Classifier(), clean, skips=False, accumulate_grad_batches=3)
    assert_identical(state_of(ours), state_of(expected))
    assert list(torch.load(tmp_path / "bad_batches/step_13_rank_0.pt")) == [39, 40, 41]


@pytest.mark.oracle
def test_the_spikes_agree_with_scipy_on_heavy_tailed_norms():
    logs = 0.8 * np.random.default_rng(0).standard_t(1.5, 2000).clip(-50, 50)
    history = StepHistory()
    found = [history.find_spike(2**each) is not None for each in logs]
    expected = [False] * 16
    for step in range(16, len(logs)):
        window = logs[max(step - 64, 0) : step]
        spread = median_abs_deviation(window, scale="normal")
        expected.append(logs[step] - np.median(window) > max(math.log2(16), 4 * spread))
    assert found == expected
    assert 20 < sum(found) < 200


def test_schedulers_advance(tmp_path):
    class Scheduled(Classifier):
        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), lr=0.1)
            scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    ours, _ = fit(tmp_path, Scheduled(), make_batches(bad=BAD))
    assert ours.optimizers[0].param_groups[0]["lr"] == pytest.approx(0.1 * 0.9**40)


def test_overflows_are_left_to_the_scaler(tmp_path):
    ours, subject = fit(tmp_path, Classifier(), make_batches(), **scaled(2.0**30))
    expected, _ = fit(tmp_path, Classifier(), make_batches(), skips=False, **scaled(2.0**30))
    assert ours.precision_plugin.scaler.get_scale() < 2.0**25
    assert_identical(state_of(ours), state_of(expected))
    assert subject.findings[0].code == "no_bad_steps"


def test_a_large_loss_scale_is_no_spike_under_the_autocast_of_manual_optimization(tmp_path):
    class Single(Manual):
        def training_step(self, batch):
            self.optimizers().zero_grad()
            self.manual_backward(self.loss(batch))
            self.optimizers().step()

        configure_optimizers = Classifier.configure_optimizers

    _, subject = fit(tmp_path, Single(), make_batches(bad={20: SPIKE}), **scaled(64.0))
    assert subject.findings[0].values["causes"] == ["max_norm"]


def test_the_finding_names_steps_causes_and_layers(tmp_path):
    logger = CSVLogger(tmp_path, version=0)
    batches = make_batches(bad=BAD)
    training, subject = fit(tmp_path, Classifier(), batches, logger=logger, log_every_n_steps=10)
    (finding,) = subject.findings
    assert (finding.severity, finding.code) == ("warning", "skipped_steps")
    layers = finding.values["layers"]
    assert finding.values == {
        "num_skipped": 4,
        "steps": [0, 20, 25, 30],
        "causes": ["non_finite_loss", "max_norm", "non_finite_gradient", "non_finite_loss"],
        "ranks": [[0]] * 4,
        "layers": ["net.3", layers[1], "net.1", "net.3"],
    }
    before, _ = fit(tmp_path, Classifier(), without(batches[:20], BAD), skips=False)
    net = before.lightning_module.net
    net.zero_grad()
    before.lightning_module.loss(batches[20]).backward()
    norms = {k: nn.utils.get_total_norm([p.grad for p in net[k].parameters()]) for k in (0, 1, 3)}
    assert layers[1] == f"net.{max(norms, key=norms.get)}"
    logged = np.genfromtxt(f"{logger.log_dir}/metrics.csv", delimiter=",", skip_header=1)
    assert logged.tolist() == [[1, 9], [1, 19], [3, 29], [4, 39]]
    assert training.callback_metrics["skipped/steps"] == 4


def test_the_first_bad_step_warns_at_once_and_is_stored(tmp_path):
    stored = []
    file = tmp_path / "lightning_logs/version_0/findings.json"
    read = LambdaCallback(on_train_batch_start=lambda *_: stored.append(file.read_text()))
    training = trainer(
        tmp_path,
        max_epochs=1,
        logger=CSVLogger(tmp_path),
        log_every_n_steps=10,
        callbacks=[SkipBadSteps(), read],
    )
    with pytest.warns(UserWarning, match="step 3 was skipped: the loss was not finite"):
        training.fit(Classifier(), DataLoader(make_batches(10, {3: NAN}), batch_size=None))
    assert json.loads(stored[4])["findings"]["SkipBadSteps"][0]["values"]["steps"] == [3]


def test_the_first_five_batches_are_saved_as_they_were_loaded(tmp_path):
    class Editing(Classifier):
        def training_step(self, batch):
            batch[0].mul_(2)
            return self.loss([batch.pop(0), *batch])

    bad = dict.fromkeys(range(2, 30, 4), NAN)
    fit(tmp_path, Editing(), make_batches(bad=bad))
    names = {file.name for file in (tmp_path / "bad_batches").iterdir()}
    assert names == {f"step_{step}_rank_0.pt" for step in (2, 6, 10, 14, 18)}
    saved = torch.load(tmp_path / "bad_batches/step_6_rank_0.pt", weights_only=True)
    torch.testing.assert_close(saved, {6: make_batches(bad=bad)[6]}, equal_nan=True)


def test_a_batch_that_cannot_be_saved_does_not_end_the_run(tmp_path):
    class Indifferent(Classifier):
        def training_step(self, batch):
            return self.loss(batch[:4])

    batches = [[*batch, lambda: None] for batch in make_batches(5, {2: NAN})]
    with pytest.warns(UserWarning, match="cannot be saved"):
        _, subject = fit(tmp_path, Indifferent(), batches)
    assert subject.findings[0].values["steps"] == [2]


def test_kept_batches_and_buffers_have_a_limit(monkeypatch):
    monkeypatch.setattr(kept, "MAX_BATCH_BYTES", 1000)
    monkeypatch.setattr(kept, "MAX_BUFFER_BYTES", 1000)
    batches = kept.KeptBatches(torch.zeros(100))
    for index in range(5):
        batches.add(torch.zeros(100), index)
    assert list(batches.on_cpu()) == [3, 4]
    batches = kept.KeptBatches(large := torch.zeros(300))
    batches.add(large, 5)
    assert batches.on_cpu()[5] is large
    module = nn.ModuleList([nn.BatchNorm1d(1000), nn.Module()])
    module[1].register_buffer("large", torch.zeros(200))
    module[1].register_buffer("small", torch.zeros(100))
    buffers = kept.KeptBuffers(module)
    buffers.keep()
    for each in module[0].running_mean, module[1].large, module[1].small:
        each.fill_(torch.nan)
    buffers.restore()
    assert [name for name, x in module.named_buffers() if x.isnan().any()] == ["1.large"]


def test_a_buffer_of_the_module_survives_a_nan(tmp_path):
    class Centered(Classifier):
        def __init__(self):
            super().__init__()
            self.register_buffer("center", torch.zeros(6))

        def training_step(self, batch):
            self.center = 0.9 * self.center + 0.1 * batch[0].mean(dim=0)
            return self.loss([batch[0] - self.center, *batch[1:]])

    batches = make_batches(10, {4: NAN})
    ours, _ = fit(tmp_path, Centered(), batches)
    expected, _ = fit(tmp_path, Centered(), without(batches, {4}), skips=False)
    assert_identical(state_of(ours), state_of(expected))


def test_the_statistics_of_an_average_leave_out_a_nan(tmp_path):
    batches = make_batches(12, {4: NAN})
    averaging = lightning_sgd.TailAveraging(start=6, num_batches=12)
    module = Classifier()
    training = trainer(tmp_path, max_epochs=1, callbacks=[averaging, SkipBadSteps()])
    samples = [sample for x, labels, *rest in batches for sample in zip(x, labels, strict=True)]
    module.training_step = lambda batch: module.loss([*batch, 1, torch.ones(())])
    with pytest.warns(UserWarning, match="step 4 was skipped"):
        training.fit(module, DataLoader(samples, batch_size=16))
    inputs = torch.stack([x for x, _ in samples if x.isfinite().all()])
    # The batch that is left out has 15 other samples, too.
    expected = module.net[0](inputs).mean(dim=0)
    torch.testing.assert_close(module.net[1].running_mean, expected, atol=0.05, rtol=0)


def test_a_lazy_layer_survives_a_nan_in_its_first_batch(tmp_path):
    batches = make_batches(4, {0: NAN})
    lazy = Classifier()
    lazy.net[1] = nn.LazyBatchNorm1d()
    ours, _ = fit(tmp_path, lazy, batches)
    expected, _ = fit(tmp_path, Classifier(), batches[1:], skips=False)
    assert_identical(state_of(ours), state_of(expected))


@pytest.mark.parametrize("skips", [False, True])
def test_the_advice_on_spikes_is_to_clip_with_and_without_it(skips, tmp_path):
    monitor = lightning_sgd.TailIndexMonitor(save_figure=False, max_overhead=None)
    batches = make_batches(bad={30: SPIKE})
    fit(tmp_path, Classifier(), batches, skips=skips, max_norm=None, callbacks=[monitor])
    (finding,) = (each for each in monitor.findings if each.code == "gradient_spikes")
    assert finding.severity == "warning"
    assert "gradient_clip_val" in finding.action
    assert "SkipBadSteps" not in finding.action


def test_a_skipped_last_batch_is_no_divergence_to_priority_sampling(tmp_path):
    class Spoiled(Classifier):
        def training_step(self, batch, batch_idx):
            factor = torch.nan if batch_idx == 3 else 1.0
            return nn.functional.cross_entropy(self.net(factor * batch[0]), batch[1])

    samples = [
        sample for x, labels, *_ in make_batches(4) for sample in zip(x, labels, strict=True)
    ]
    sampling = lightning_sgd.PrioritySampling(save_figure=False)
    training = trainer(tmp_path, callbacks=[sampling, SkipBadSteps()])
    with pytest.warns(UserWarning, match="not finite"):
        training.fit(Spoiled(), DataLoader(samples, batch_size=16))
    assert [each.code for each in sampling.findings if each.severity == "warning"] == []


def test_a_graph_from_before_a_bad_step_can_still_be_used(tmp_path):
    class Adversarial(Manual):
        def training_step(self, batch):
            generator, critic = self.optimizers()
            hidden = self.net[:3](batch[0])
            for optimizer, inputs, factor in (
                (critic, hidden.detach(), batch[2]),
                (generator, hidden, 1),
            ):
                optimizer.zero_grad()
                self.manual_backward(factor * self.net[3](inputs).square().mean())
                optimizer.step()

    _, subject = fit(tmp_path, Adversarial(), make_batches(bad={20: SPIKE}))
    assert subject.findings[0].values["steps"] == [40]


@pytest.mark.parametrize(("kind", "settings"), [(NAN, dict), (SPIKE, dict), (NAN_GRADIENT, scaled)])
def test_many_bad_steps_end_the_run_with_the_last_good_weights(kind, settings, tmp_path):
    module = Classifier()
    batches = make_batches(120, dict.fromkeys(range(10, 120), kind))
    with pytest.raises(RuntimeError, match="48 of the last 64 steps were bad"):
        fit(tmp_path, module, batches, **settings())
    expected, _ = fit(tmp_path, Classifier(), batches[:10], skips=False, **settings())
    assert_identical(list(module.parameters()), list(expected.lightning_module.parameters()))
    assert module.trainer.callbacks[0].findings[0].values["num_skipped"] == 48


def test_a_learning_rate_that_diverges_ends_the_run(tmp_path):
    class Quadratic(Classifier):
        def training_step(self, batch):
            return self.net[0](batch[0]).square().mean()

        def on_train_batch_start(self, batch, batch_idx):
            self.optimizers().param_groups[0]["lr"] = 0.01 if batch_idx < 70 else 20.0

    module = Quadratic(partial(torch.optim.SGD, lr=0.01))
    with pytest.raises(RuntimeError, match="Training has diverged"):
        fit(tmp_path, module, make_batches(300), max_norm=None)
    assert all(param.isfinite().all() for param in module.parameters())


def test_a_resumed_run_decides_and_reports_alike(tmp_path):
    batches = make_batches(12, {1: NAN, 9: SPIKE})
    saver = ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1)
    run = partial(fit, tmp_path, batches=batches, max_norm=None, max_epochs=3)
    whole, subject = run(Classifier(), callbacks=[saver], enable_checkpointing=True)
    assert [each.values["steps"] for each in subject.findings] == [[1, 13, 25], [21, 33]]
    with pytest.warns(UserWarning, match="callbacks used to create the checkpoint"):
        resumed, again = run(Classifier(), ckpt_path=tmp_path / "epoch=1.ckpt")
    assert_identical(state_of(resumed), state_of(whole))
    assert again.findings == subject.findings
    assert again.state_dict() == subject.state_dict()


def test_the_plugin_can_be_pickled_during_training(tmp_path):
    """A data module pickles its trainer for spawned loader workers."""
    copies = []
    copy = LambdaCallback(
        on_train_batch_end=lambda t, *_: copies.append(
            pickle.loads(pickle.dumps(t.precision_plugin))
        )
    )
    fit(tmp_path, Classifier(), make_batches(2), callbacks=[copy])
    assert len(copies) == 2


class Direct(Manual):
    def training_step(self, batch):
        self.manual_backward(self.loss(batch))
        self.optimizers(use_pl_optimizer=False)[0].step()


class Perturbing(torch.optim.SGD):
    def step(self, closure):
        with torch.no_grad():
            self.param_groups[0]["params"][0].add_(0.0)
        return super().step(closure)


@pytest.mark.parametrize(
    ("module", "message"),
    [
        (Direct, "a direct step of AdamW"),
        (with_optimizer(Perturbing, lr=0.1), "calls its closure before it moves the weights"),
    ],
)
def test_a_step_that_cannot_be_skipped_is_rejected_before_its_update(module, message, tmp_path):
    with pytest.raises(ValueError, match=message):
        fit(tmp_path, rejected := module(), make_batches(2))
    assert_identical(list(rejected.parameters()), list(module().parameters()))
    fit(tmp_path, module(), make_batches(2), skips=False)  # no hook is left
