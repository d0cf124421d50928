"""Clipping and hooks act on each worker's gradient before its signs, and the privacy budget is a running total."""

from __future__ import annotations

import copy
import math
import pickle
import re

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import LambdaCallback
from lightning.pytorch.plugins.precision import MixedPrecision
from scipy.stats import norm
from support.training import Regression, batches, trainer
from torch.utils.data import DataLoader

from lightning_sgd import DPSign, Sign, StochasticSignStrategy
from lightning_sgd.strategies._checkpoints.contents import KEY

ROWS = torch.tensor([[3.0, -4.0], [0.3, -0.4], [6.0, -8.0]])
BY_NORM = torch.tensor([[0.6, -0.8], [0.3, -0.4], [0.6, -0.8]])
BY_VALUE = torch.tensor([[1.0, -1.0], [0.3, -0.4], [1.0, -1.0]])


class Recording(Sign):
    """Keeps the gradients whose signs it draws."""

    def __init__(self):
        self.seen = []

    def prepare(self, replica, rows, widths):
        self.seen += rows.clone()


class Linear(LightningModule):
    """The gradient of batch i is row i."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(2))

    def training_step(self, batch, index):
        return (self.weight * ROWS[index]).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1.0)


class BeforeStep(Linear):
    def on_before_optimizer_step(self, optimizer):
        torch.nn.utils.clip_grad_norm_(self.parameters(), 1.0)


class OwnClipping(Linear):
    def configure_gradient_clipping(self, optimizer, **_):
        torch.nn.utils.clip_grad_norm_(self.parameters(), 1.0)


class Masking(Linear):
    def on_before_optimizer_step(self, optimizer):
        self.weight.grad[0] = 0


@pytest.mark.parametrize("has_scaler", [False, True])
@pytest.mark.parametrize(
    ("module", "num_workers", "settings", "expected"),
    [
        (Linear, 1, {"gradient_clip_val": 1}, BY_NORM),
        (Linear, 1, {"gradient_clip_val": 1, "gradient_clip_algorithm": "value"}, BY_VALUE),
        (BeforeStep, 1, {}, BY_NORM),
        (OwnClipping, 1, {}, BY_NORM),
        (Linear, 3, {"gradient_clip_val": 1}, BY_NORM),
        (OwnClipping, 3, {}, BY_NORM),
    ],
)
def test_gradients_are_clipped_and_steps_are_not(
    tmp_path, module, num_workers, settings, expected, has_scaler
):
    compressor, module = Recording(), module()
    strategy = StochasticSignStrategy(compressor, workers="both" if num_workers > 1 else "rank")
    scaler = torch.amp.GradScaler("cpu", init_scale=64.0)
    running = trainer(
        tmp_path,
        strategy=strategy,
        max_epochs=1,
        accumulate_grad_batches=num_workers,
        plugins=[MixedPrecision("16-mixed", "cpu", scaler)] if has_scaler else [],
        **settings,
    )
    running.fit(module, DataLoader(range(3)))
    torch.testing.assert_close(torch.stack(compressor.seen), expected)
    assert module.weight.tolist() == [-3 / num_workers, 3 / num_workers]


def test_a_weight_whose_gradient_a_hook_sets_to_zero_stays(tmp_path):
    module = Masking()
    running = trainer(tmp_path, strategy=StochasticSignStrategy("sign"), max_epochs=1)
    running.fit(module, DataLoader(range(3)))
    assert module.weight.tolist() == [0, 3]


class Unused(Linear):
    def training_step(self, batch, index):
        return self.weight[1] * ROWS[index, 1]


@pytest.mark.parametrize(
    ("kind", "is_old", "moves"),
    [(Unused, False, False), (Unused, True, True), (Masking, True, False)],
)
def test_zeros_resume_as_they_were_trained(tmp_path, kind, is_old, moves):
    first = trainer(tmp_path, strategy=StochasticSignStrategy(), max_epochs=1)
    first.fit(kind(), DataLoader(range(3)))
    first.save_checkpoint(file := tmp_path / "first.ckpt")
    saved = torch.load(file, weights_only=True)
    if is_old:
        del saved[KEY]["shared"]["keeps_zeros"]
    torch.save(saved, file)
    second = trainer(tmp_path, strategy=StochasticSignStrategy(), max_epochs=2)
    second.fit(module := kind(), DataLoader(range(3)), ckpt_path=file)
    assert (module.weight[0] != 0) == moves


def test_a_hook_that_gets_the_signs_of_micro_batches_warns(tmp_path):
    strategy = StochasticSignStrategy(workers="micro_batch")
    running = trainer(tmp_path, strategy=strategy, accumulate_grad_batches=3)
    with pytest.warns(UserWarning, match="voted signs in BeforeStep.on_before_optimizer_step"):
        running.fit(BeforeStep(), DataLoader(range(3)))


def sgd(params):
    return torch.optim.SGD(params, 0.01)


def private(epsilon, clip=1.0, **settings):
    return StochasticSignStrategy(DPSign(epsilon, 1e-5, clip), **settings)


def fit(folder, strategy, max_epochs=1, resume=None, **settings):
    running = trainer(folder, strategy=strategy, max_epochs=max_epochs, **settings)
    running.fit(Regression(sgd), batches(), ckpt_path=resume)
    return running


def said(strategy):
    return " ".join(finding.summary for finding in strategy.findings)


def assert_budget(strategy, *runs):
    """Check the stated ε against the exact δ of a Gaussian mechanism (Balle and Wang, Theorem 8)."""
    epsilon = float(re.search(r"\(([\d.]+), 1e-05\)-differentially", said(strategy))[1])
    mu = math.hypot(*(2 * x.compressor.clip / x.compressor.sigma * math.sqrt(n) for x, n in runs))

    def delta(epsilon):
        above, below = (norm.cdf(sign * mu / 2 - epsilon / mu) for sign in (1, -1))
        return above - math.exp(epsilon) * below

    assert delta(1.005 * epsilon) < 1e-5 < delta(0.995 * epsilon)  # it is stated with three digits


@pytest.mark.parametrize("is_folder", [False, True])
def test_a_resumed_run_adds_its_votes_to_those_of_the_checkpoint(tmp_path, is_folder):
    first = private(2.0, save_distributed_checkpoint=is_folder)
    fit(tmp_path, first).save_checkpoint(tmp_path / "first.ckpt")
    second = private(0.5, clip=3.0)
    fit(tmp_path, second, 3, tmp_path / "first.ckpt")
    assert_budget(second, (first, 7), (second, 14))


def test_further_fits_count_every_vote_once(tmp_path):
    strategy = private(1.0)
    saver = LambdaCallback(
        on_train_epoch_end=lambda x, _: x.save_checkpoint(tmp_path / f"{x.current_epoch}.ckpt")
    )
    running = fit(tmp_path, strategy, 2, callbacks=[saver])
    for total in (21, 28):  # the votes since the checkpoint were sent, although they are undone
        running.fit(Regression(sgd), batches(), ckpt_path=tmp_path / "0.ckpt")
        assert_budget(strategy, (strategy, total))


def test_a_compressor_counts_the_runs_of_all_its_strategies(tmp_path):
    fit(tmp_path, first := private(1.0))
    fit(tmp_path, second := StochasticSignStrategy(first.compressor))
    assert_budget(second, (first, 14))


@pytest.mark.parametrize("clone", [copy.deepcopy, lambda x: pickle.loads(pickle.dumps(x))])
def test_copies_of_a_strategy_count_apart(tmp_path, clone):
    template = private(1.0)
    for strategy in (clone(template), clone(template)):
        fit(tmp_path, strategy)
        assert_budget(strategy, (strategy, 7))


def test_votes_without_noise_leave_no_guarantee(tmp_path):
    fit(tmp_path, StochasticSignStrategy()).save_checkpoint(tmp_path / "first.ckpt")
    strategy = private(1.0)
    fit(tmp_path, strategy, 2, tmp_path / "first.ckpt")
    assert "The votes are not differentially private" in said(strategy)


def test_a_checkpoint_without_a_total_counts_at_the_present_noise(tmp_path):
    fit(tmp_path, private(1.0)).save_checkpoint(file := tmp_path / "first.ckpt")
    saved = torch.load(file, weights_only=True)
    del saved[KEY]["shared"]["privacy"]
    torch.save(saved, file)
    strategy = private(1.0)
    fit(tmp_path, strategy, 2, file)
    assert_budget(strategy, (strategy, 14))
    assert "assumes the same noise before the checkpoint" in said(strategy)
