"""Per-sample scores and weights are right or declined, on programs that were not written for them."""

import runpy

import pytest
import torch
from lightning.pytorch import Callback, Trainer
from support.markers import in_full_matrix
from support.programs import generate
from support.programs.judge import (
    CALLBACKS,
    DECLINED,
    RIGHT,
    WRONG,
    Recorder,
    judge,
    our_warnings,
    run_plainly,
    script_of,
    wrong_gradient,
)

from lightning_sgd import HardSampleMonitor, PrioritySampling
from lightning_sgd._capture import loss_checks, step_scores
from lightning_sgd.functional.sampling.batch_factors import Factor

SEEDS = range(80)


@pytest.fixture(scope="module")
def classifier():
    """A plain cross-entropy; every fifth seed is judged with the default score."""
    return next(
        program
        for program in map(generate, range(0, 10_000, 5))
        if "class_loss = F.cross_entropy(logits, y)\n" in program.source
        and len(program.terms) == 1
        and program.precision == "32-true"
        and "data=vectors" in program.traits
    )


@pytest.mark.parametrize(
    "name", [x if x == "PrioritySampling" else in_full_matrix(x) for x in CALLBACKS]
)
def test_no_program_is_silently_wrong_and_most_are_answered(name):
    verdicts = {seed: judge(generate(seed, has_divisors=True), name) for seed in SEEDS}
    wrong = {seed: each.reason for seed, each in verdicts.items() if each.outcome == WRONG}
    assert not wrong, 'Print a program with `make fuzz FUZZ="--show SEED"`.'
    separable = [seed for seed in SEEDS if generate(seed, has_divisors=True).is_separable]
    declined = {s: verdicts[s].reason for s in separable if verdicts[s].outcome == DECLINED}
    assert len(declined) <= 0.15 * len(separable), declined


@pytest.mark.parametrize(
    ("seed", "name"),
    [
        pytest.param(73000641, "HardSampleMonitor", id="positions added to a frozen embedding"),
        pytest.param(73000429, "PrioritySampling", id="a small nonlinear term"),
        pytest.param(73000177, "PrioritySampling", id="a coupled term in place of a logged one"),
        pytest.param(74000425, "HardSampleMonitor", id="no rescaling after a term is left out"),
        pytest.param(74000520, "HardSampleMonitor", id="a ramp that equals the inverse size"),
        pytest.param(74000582, "HardSampleMonitor", id="a learned weight of frozen features"),
        pytest.param(75000446, "PrioritySampling", id="a checked batch that was sorted already"),
        pytest.param(75000874, "PrioritySampling", id="a nonlinear term with a weight of 0"),
        pytest.param(72000509, "HardSampleMonitor", id="a ramp that grows as the batch does"),
    ],
)
def test_a_rare_program_is_not_silently_wrong(seed, name):
    assert judge(generate(seed, has_divisors=True), name).outcome != WRONG


def test_a_seed_determines_its_program_and_few_are_coupled():
    programs = [generate(seed) for seed in range(500)]
    assert programs == [generate(seed) for seed in range(500)]
    assert 40 <= sum(not program.is_separable for program in programs) <= 80


@pytest.mark.core
def test_the_parts_of_the_oracle_add_up_to_the_gradient_unless_samples_are_coupled():
    for program in map(generate, range(100, 120)):
        with our_warnings():
            _, steps, oracle = run_plainly(program)
        step = steps[-2]  # a full batch, after every term has started
        error = wrong_gradient(oracle.replay(step), step, program.precision)
        assert (error is None) == program.is_separable, (program.seed, error)


def test_a_program_learns_at_any_length(classifier):
    class Losses(Callback):
        def on_train_batch_end(self, trainer, module, outputs, *_):
            losses.append(float(outputs["loss"]))

    losses = []
    module, loader, arguments = classifier.build(0.05, num_samples=200, max_steps=60, batch_size=16)
    with our_warnings():
        trainer = Trainer(callbacks=[Losses()], **arguments)
        trainer.fit(module, loader)
    assert trainer.global_step == 60
    assert sum(losses[-10:]) < 0.9 * sum(losses[:10])


@pytest.mark.parametrize("name", CALLBACKS)
def test_a_printed_script_runs_by_itself(classifier, name, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "program.py").write_text(script_of(classifier, name))
    with our_warnings():
        runpy.run_path("program.py", run_name="__main__")
    assert "]" in capsys.readouterr().out.splitlines()[-1]


class PermutedScores(HardSampleMonitor):
    @property
    def scores(self):
        return super().scores.roll(1)


class NoScores(HardSampleMonitor):
    @property
    def scores(self):
        return super().scores * torch.nan


class DrawsRandomNumbers(HardSampleMonitor):
    def on_train_epoch_start(self, trainer, module):
        super().on_train_epoch_start(trainer, module)
        torch.rand(1)


class Crashes(HardSampleMonitor):
    def on_train_epoch_end(self, trainer, module):
        raise RuntimeError("not an error of the package")


class OtherScore(PrioritySampling):
    def __init__(self, **arguments):
        super().__init__(score="loss", **arguments)


@pytest.mark.core
@pytest.mark.parametrize(
    ("kind", "outcome", "reason"),
    [
        (HardSampleMonitor, RIGHT, ""),
        (PermutedScores, WRONG, "scores are not"),
        (NoScores, DECLINED, "NaN"),
        (DrawsRandomNumbers, WRONG, "training differs"),
        (Crashes, WRONG, "crash"),
        (PrioritySampling, RIGHT, ""),
        (OtherScore, WRONG, "wrong scores"),
    ],
)
def test_the_judge_notices_a_faulty_callback(classifier, kind, outcome, reason):
    name = "HardSampleMonitor" if issubclass(kind, HardSampleMonitor) else "PrioritySampling"
    verdict = judge(classifier, name, kind(save_figure=False))
    assert verdict.outcome == outcome, verdict
    assert verdict.reason.startswith(reason)


@pytest.mark.core
def test_the_judge_notices_ignored_weights(classifier, monkeypatch):
    record = Recorder.on_train_batch_start

    def claim_weights(self, *arguments):
        record(self, *arguments)
        self.steps[-1].sample_weights[0] = 1.05

    monkeypatch.setattr(Recorder, "on_train_batch_start", claim_weights)
    verdict = judge(classifier, "PrioritySampling", PrioritySampling(beta=0.0, save_figure=False))
    assert (verdict.outcome, verdict.reason) == (WRONG, "the gradient is not the weighted sum")


def trusts_the_first_batch(monkeypatch):
    monkeypatch.setattr(Factor, "holds", lambda *_: True)
    monkeypatch.setattr(loss_checks, "_adds_up", lambda _: True)


def scrambles_partial_scores(monkeypatch):
    def scrambled(parts, terms, left_out, *others):
        losses = original(parts, terms, left_out, *others)
        return losses.roll(1) if left_out and losses is not None else losses

    original = step_scores.losses_alone
    monkeypatch.setattr(step_scores, "losses_alone", scrambled)


@pytest.mark.parametrize(
    ("plant", "trait"),
    [
        (trusts_the_first_batch, "divisor=fixed_size"),
        in_full_matrix(scrambles_partial_scores, "coupled=top_k"),
    ],
)
def test_the_judge_counts_a_planted_fault(monkeypatch, plant, trait):
    programs = (generate(seed, has_divisors=True) for seed in range(1000))
    programs = [each for each in programs if trait in each.traits][:6]
    assert WRONG not in {judge(each, "HardSampleMonitor").outcome for each in programs}
    plant(monkeypatch)
    assert WRONG in {judge(each, "HardSampleMonitor").outcome for each in programs}
