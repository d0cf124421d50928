"""Who is named for non-finite, huge or biased gradients. The workers are the micro-batches of one device."""

from __future__ import annotations

import logging
import math
import re
import warnings
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from lightning.pytorch import Callback, LightningModule
from lightning.pytorch.plugins.precision import MixedPrecision
from support.training import trainer
from torch.utils.data import DataLoader

from lightning_sgd import ByzantineMonitor, ByzantineStrategy, Mean
from lightning_sgd.strategies.byzantine.fault_log import FaultLog
from lightning_sgd.strategies.byzantine.sharded_rule import ShardedRule

NAN, LR, ACCUSES = math.nan, 0.125, "Check"
ROWS = 1 + torch.randn(80, 4, 30, generator=torch.Generator().manual_seed(0))


class Planted(LightningModule):
    """The gradient of a worker is its row times ``factor(step, worker, loss_scale)``. Each epoch is one step."""

    def __init__(self, factor):
        super().__init__()
        self.factor, self.weight = factor, torch.nn.Parameter(torch.zeros(30))

    def training_step(self, batch, worker):
        scaler = getattr(self.trainer.precision_plugin, "scaler", None)
        factor = self.factor(self.global_step, worker, scaler and scaler.get_scale())
        return (self.weight * ROWS[self.global_step, worker]).sum() * factor

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), LR)


class Save(Callback):
    def on_train_epoch_end(self, trainer, pl_module):
        if trainer.global_step == 5:
            trainer.save_checkpoint(f"{trainer.default_root_dir}/5.ckpt")


@pytest.fixture
def fit(tmp_path, caplog):
    def run(factor, steps=30, *, scaler=None, callbacks=(), resume=None, workers=4, **settings):
        strategy = ByzantineStrategy(workers="micro_batch", **{"num_byzantine": 0} | settings)
        scaler = scaler and torch.amp.GradScaler("cpu", **scaler)
        quiet = trainer(tmp_path, strategy=strategy, max_epochs=steps, callbacks=list(callbacks),
                        plugins=scaler and MixedPrecision("16-mixed", "cpu", scaler),
                        accumulate_grad_batches=workers)  # fmt: skip
        module = Planted(factor)
        caplog.clear()
        with warnings.catch_warnings(record=True) as caught, caplog.at_level(logging.INFO):
            warnings.simplefilter("always")
            quiet.fit(module, DataLoader(range(workers)), ckpt_path=resume)
        warned = " ".join(str(each.message) for each in caught)
        said = " ".join(" ".join(caplog.messages).split())
        scale = scaler and scaler.get_scale()
        codes = [each.code for each in strategy.findings]
        weight = module.weight.detach()
        return SimpleNamespace(weight=weight, warned=warned, said=said, scale=scale, codes=codes)

    return run


def of_worker_2(value, every=1):
    return lambda step, worker, _: value if worker == 2 and step % every == every - 1 else 1.0


def by_hand(workers_of, steps=30):
    means = [ROWS[step, workers_of(step)].mean(0) for step in range(steps) if workers_of(step)]
    return -LR * sum(means)


@pytest.mark.parametrize("num_byzantine", [0, 1, "auto"])
@pytest.mark.parametrize(("value", "kind"), [(NAN, "non-finite"), (1e30, "huge"), (1e3, "huge")])
def test_a_rare_fault_is_named_with_its_count_and_first_step(fit, value, kind, num_byzantine):
    run = fit(of_worker_2(value, every=6), num_byzantine=num_byzantine)
    assert f"micro-batch 2 was {kind} in 4 steps, first in step 5. {ACCUSES}" in run.warned
    assert run.warned.count(ACCUSES) == 1
    assert f"micro-batch 2 was {kind} in 5 steps, first in step 5. {ACCUSES}" in run.said


@pytest.mark.parametrize("beta", [0.0, 0.9])
@pytest.mark.parametrize("rule", ["filter", "cclip", "nnm+trmean"])
def test_a_value_too_large_for_the_rule_is_dropped_like_an_infinite_one(fit, rule, beta):
    large, infinite = (
        fit(of_worker_2(value, every=6), 8, aggregator=rule, worker_momentum=beta)
        for value in (1e30, math.inf)
    )
    assert torch.equal(large.weight, infinite.weight)
    assert "This is step 5, on micro-batch 2" in large.warned
    if (rule, beta) == ("filter", 0.0):
        expected = by_hand(lambda step: [0, 1, 3] if step == 5 else [0, 1, 2, 3], 8)
        torch.testing.assert_close(large.weight, expected)


def test_a_huge_gradient_that_the_rule_can_compute_with_is_applied(fit):
    run = fit(of_worker_2(1e6, every=6), 6)
    torch.testing.assert_close(run.weight, -LR * 1e6 * ROWS[5, 2] / 4, rtol=0, atol=2)
    assert "first in step 5. With num_byzantine=0 it is not dropped" in run.warned
    assert "micro-batch 2 was huge in 1 step, first in step 5." in run.said
    assert run.codes == ["traffic", "rare_faults"]


def test_the_error_of_a_ruined_run_names_the_cause(fit):
    with pytest.raises(
        ValueError,
        match=r"gradient\. The gradient of micro-batch 2 was huge in 1 step, first in step 5\. Lower",
    ):
        fit(lambda step, worker, _: NAN if step > 5 else 1e9 if (step, worker) == (5, 2) else 1)


GROWS = {"init_scale": 2.0**16, "growth_interval": 2}
ORDINARY = {
    "one bad batch each": (lambda t, w, _: NAN if t == 3 * w + 1 else 1, {}),
    "many bad batches": (lambda t, w, _: NAN if t % 4 == w else 1, {}),
    "a spike of all workers": (lambda t, w, _: 1e6 if t % 5 == 4 else 1, {}),
    "hard batches after a fit": (lambda t, w, _: 1 if t < 3 or (w, t % 3) == (2, 0) else 1e-4, {}),
    "others without a gradient": (lambda t, w, _: 1 if t % 2 == 0 or w == 2 else 0, {}),
    "a larger loss": (lambda t, w, _: 2.5 if w == 2 else 1, {}),
    "one spike in a momentum": (lambda t, w, _: 1e9 if (t, w) == (3, 2) else 1, {"worker_momentum": 0.9}),
    "a high initial scale": (lambda t, w, s: NAN if s > 2 * (1 + w) else 1, {"scaler": {"init_scale": 2.0**20}}),
    "the same worker overflows first": (lambda t, w, s: NAN if w == 2 and s > 2**12 else 1, {"scaler": GROWS}),
    "a scale that sinks": (lambda t, w, s: NAN if w == 2 and s > 2 ** (16 - t / 3) else 1, {"scaler": GROWS}),
}  # fmt: skip


@pytest.mark.parametrize("num_byzantine", [0, "auto"])
@pytest.mark.parametrize("name", ORDINARY)
def test_ordinary_runs_accuse_nobody(fit, name, num_byzantine):
    factor, settings = ORDINARY[name]
    run = fit(factor, 36, num_byzantine=num_byzantine, **settings)
    assert "36 steps" in run.said
    assert ACCUSES not in run.warned + run.said


@pytest.mark.parametrize(("start", "cure"), [(16, 9), (16, 0), (6, -1)])
def test_an_overflow_lowers_the_scale_until_it_is_cured(fit, start, cure):
    run = fit(
        lambda t, w, s: NAN if w == 2 and s > 2**cure else 1, scaler={"init_scale": 2.0**start}
    )
    assert run.scale == 2**cure
    assert ACCUSES not in run.warned + run.said
    torch.testing.assert_close(run.weight, by_hand(lambda t: [0, 1, 2, 3] * (t >= start - cure)))


@pytest.mark.parametrize(("every", "start", "num_skipped"), [(1, 16, 17), (3, 6, 8)])
def test_a_worker_that_stays_non_finite_no_longer_skips_steps(fit, every, start, num_skipped):
    def workers_of(step):
        is_faulty = step % every == every - 1
        return [0, 1, 3] * (step >= num_skipped * every) if is_faulty else [0, 1, 2, 3]

    run = fit(of_worker_2(NAN, every), scaler={"init_scale": 2.0**start})
    torch.testing.assert_close(run.weight, by_hand(workers_of))
    assert run.scale == 2 ** (start - 1)
    assert (
        f"micro-batch 2 was non-finite in {30 // every} steps, first in step {every - 1}"
        in run.said
    )
    assert "A lower loss scale did not help" in run.warned


@pytest.mark.parametrize(("cure", "scale"), [(2**9, 2**9), (0, 2**15)])
def test_by_default_an_overflow_lowers_the_scale_unless_that_is_no_cure(fit, cure, scale):
    run = fit(
        lambda t, w, s: NAN if w == 2 and s > cure else 1,
        scaler={"init_scale": 2.0**16},
        num_byzantine="auto",
    )
    assert run.scale == scale
    assert (ACCUSES in run.said) == (cure == 0)


def test_under_a_scaler_the_error_waits_for_the_same_evidence(fit):
    with pytest.raises(ValueError, match=r"after step 17 workers \[2\]"):
        fit(of_worker_2(NAN), scaler={"init_scale": 2.0**16}, nonfinite="raise")


def test_overflows_that_the_rule_filters_are_named_later_and_with_a_doubt(fit):
    run = fit(of_worker_2(NAN), scaler={"init_scale": 8.0}, num_byzantine=1)
    assert "non-finite in 8 steps" in run.warned
    assert "may be overflows" in run.warned


def test_a_scale_that_falls_for_ever_warns(fit):
    run = fit(lambda *_: NAN, scaler={"init_scale": 1.0})
    assert "Step 25 was skipped at a loss scale of 3e-08" in run.warned


def test_the_evidence_resumes_exactly(fit, tmp_path):
    def factor(step, worker, _):
        return {1: 5.0, 2: NAN}.get(worker, 1.0)

    settings = {"scaler": {"init_scale": 2.0**16}, "callbacks": [Save()]}
    whole = fit(factor, **settings)
    resumed = fit(factor, resume=tmp_path / "5.ckpt", **settings)
    assert torch.equal(resumed.weight, whole.weight)
    assert resumed.scale == whole.scale
    assert "micro-batch 2 was non-finite in 30 steps, first in step 0" in resumed.said


@pytest.mark.parametrize("beta", [0.0, 0.5])
@pytest.mark.parametrize("value", [-1.0, 8.0])
def test_a_record_resumes_exactly(fit, tmp_path, value, beta):
    run = partial(fit, of_worker_2(value), num_byzantine="auto", worker_momentum=beta)
    whole = run(callbacks=[Save()])
    resumed = run(callbacks=[Save()], resume=tmp_path / "5.ckpt")
    assert torch.equal(resumed.weight, whole.weight)
    record = re.search(
        r"micro-batch 2 was (huge|biased) in \d+ steps, first in step \d+", whole.said
    )
    assert record[0] in resumed.said


@pytest.mark.parametrize(("value", "kind"), [(-1.0, "biased"), (20.0, "huge")])
def test_the_default_leaves_out_the_worker_that_it_names(fit, value, kind):
    run = fit(of_worker_2(value), num_byzantine="auto")
    first = int(
        re.search(rf"micro-batch 2 was {kind} in \d+ steps, first in step (\d+)", run.said)[1]
    )
    factors = torch.tensor([1, 1, value, 1])[:, None]
    before = -LR * (factors * ROWS[:first]).mean(dim=1).sum(dim=0)
    assert 0 < first < 10
    torch.testing.assert_close(run.weight, before + by_hand(lambda t: [0, 1, 3] * (t >= first)))
    assert run.warned.count(ACCUSES) == 1


def test_another_host_does_not_inherit_the_faults():
    first, second = (FaultLog(0, ["a", "b", host, "d"]) for host in ("c", "new"))
    rows = torch.ones(8, 3).index_fill_(0, torch.tensor([4, 5]), NAN)  # two workers per replica
    for step in range(4):
        (rule := ShardedRule(Mean())).decide(rows, [0], None, None, step)
        for _ in range(2):  # optimizers
            first.note(rule.report, ())
    second.evidence = first.evidence
    assert first.suspects() == {2: "non-finite in 4 steps, first in step 0"}
    assert [(x.code, x.values) for x in first.findings()] == [("faulty_workers", {"workers": [2]})]
    assert (second.suspects(), second.findings()) == ({}, [])


@pytest.mark.parametrize("rule", ["auto", "median"])
@pytest.mark.parametrize(
    ("factor", "found"), [(of_worker_2(8.0, every=5), "huge"), (of_worker_2(-1.0), "biased")]
)
def test_records_name_a_worker_where_the_rule_rejects_nothing(fit, factor, found, rule):
    run = fit(factor, 60, aggregator=rule, callbacks=[monitor := ByzantineMonitor()])
    assert f"micro-batch 2 was {found}" in run.warned
    assert [(x.code, x.values) for x in monitor.findings] == [("faulty_workers", {"workers": [2]})]
    assert torch.equal(run.weight, fit(factor, 60, aggregator=rule).weight)


@pytest.mark.parametrize(
    ("settings", "verdict"),
    [
        ({}, "no worker stands out in the 30 steps compared."),
        ({"steps": 10}, "the workers cannot be judged"),
        ({"worker_momentum": 0.99}, "no worker stands out"),
        ({"aggregator": "mean"}, "no worker stands out"),
        ({"workers": 2}, "distances cannot single out a worker"),
    ],
)
def test_the_monitor_clears_workers_only_if_it_could_have_named_one(fit, settings, verdict):
    run = fit(lambda *_: 1.0, callbacks=[monitor := ByzantineMonitor()], **settings)
    assert f"ByzantineMonitor: {verdict}" in run.said
    is_clear = verdict.startswith("no worker")
    expected = ("ok", "no_faulty_worker") if is_clear else ("info", "workers_inconclusive")
    assert [(each.severity, each.code) for each in monitor.findings] == [expected]
