"""StochasticSignStrategy on real processes: votes by hand, bytes on the wire, equal replicas, exact resume."""

from __future__ import annotations

import copy
import math
import re
from functools import partial

import pytest
import torch
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import Callback
from scipy.stats import norm
from support.strategy_training import (
    FORK,
    GLOBAL_BATCH,
    NUM_BATCHES,
    Run,
    flat,
    samples,
    spread,
)
from support.training import Regression, loss_of

import lightning_sgd
from lightning_sgd import DPSign, NoEffectWarning, ProxSign, Sign, SignCompressor, StoSign, prox_l1

LR = 2.0**-7


def plain(params):
    """Plain SGD, so that every weight moves by one and the same number."""
    return torch.optim.SGD(params, lr=LR)


def strategy(*args, **settings):
    return lightning_sgd.StochasticSignStrategy(*args, **{**FORK, **settings})


def steps(run):
    """What every weight moved by in each step, in units of the step size; equal on all ranks."""
    points = [flat(Regression(plain))]
    for of_ranks in run.trace:
        assert spread(of_ranks) == 0.0
        points.append(of_ranks[0])
    return (torch.stack(points[:-1]) - torch.stack(points[1:])) / LR


@pytest.mark.ranks
@pytest.mark.parametrize("num_ranks", [1, 2, 3])
def test_every_weight_moves_by_one_step_size(tmp_path, num_ranks):
    moved = steps(Run(tmp_path, strategy("sto"), Regression(plain), ranks=num_ranks))
    assert moved.abs().round(decimals=4).unique().tolist() == [1.0]


def gradients(net, num_ranks, batch):
    """The gradient of every rank for one batch."""
    x, y = samples().tensors
    found, size = [], GLOBAL_BATCH // num_ranks
    for rank in range(num_ranks):
        begin = rank + batch * size * num_ranks
        mine = slice(begin, begin + size * num_ranks, num_ranks)
        loss = loss_of(net, (x[mine], y[mine]))
        parts = torch.autograd.grad(loss, list(net.parameters()))
        found.append(torch.cat([part.flatten() for part in parts]))
    return torch.stack(found)


@pytest.mark.ranks
@pytest.mark.oracle
def test_plain_signs_of_three_ranks_are_the_majority_by_hand(tmp_path):
    run = Run(tmp_path, strategy("sign"), Regression(plain), ranks=3, max_epochs=1)
    module = Regression(plain)
    for step, moved in enumerate(steps(run)):
        votes = gradients(module.net, 3, step).sign().sum(dim=0)
        assert torch.equal(votes.sign(), moved.round())
        torch.nn.utils.vector_to_parameters(run.trace[step][0], module.parameters())


class Halves(SignCompressor):
    """Certain signs, so that error feedback can be followed by hand."""

    def draw(self, gradient, generator):
        return gradient > 0


@pytest.mark.ranks
def test_error_feedback_by_hand(tmp_path):
    # u = mean vote + e; a step of ‖u‖₁/d in each shard, and e ← u − s. 49 weights are one word: all in rank 0's shard.
    run = Run(
        tmp_path,
        strategy(Halves(), error_feedback=True),
        Regression(plain),
        ranks=3,
        max_epochs=1,
    )
    module, residual = Regression(plain), torch.zeros(49)
    for step, moved in enumerate(steps(run)):
        votes = (2 * (gradients(module.net, 3, step) > 0).float() - 1).mean(dim=0)
        values = votes + residual
        sent = values.abs().mean() * torch.where(values >= 0, 1.0, -1.0)
        residual = values - sent
        torch.testing.assert_close(moved, sent, rtol=1e-3, atol=1e-4)
        torch.nn.utils.vector_to_parameters(run.trace[step][0], module.parameters())


@pytest.mark.ranks
def test_micro_batches_vote_on_one_device(tmp_path):
    run = Run(
        tmp_path,
        strategy("sign", workers="micro_batch"),
        Regression(plain),
        ranks=1,
        accumulate_grad_batches=7,
        max_epochs=1,
    )
    net = Regression(plain).net
    votes = sum(gradients(net, 1, batch)[0].sign() for batch in range(7)).sign()
    assert torch.equal(steps(run)[-1].round(), votes)


class Outlier(Regression):
    """Six gradients are 1 everywhere, and the seventh is −10⁶."""

    def training_step(self, batch, batch_idx):
        return sum(param.sum() for param in self.parameters()) * (1 if batch_idx % 7 else -1e6)


@pytest.mark.ranks
@pytest.mark.parametrize(("workers", "ranks"), [("micro_batch", 1), ("both", 2)])
def test_an_outlier_among_micro_batches_has_only_its_vote(tmp_path, workers, ranks):
    # The width is that of the six, whose signs are then deterministic.
    of, settings = strategy("sto(multiplier=1)", workers=workers), {"accumulate_grad_batches": 7}
    run = Run(tmp_path, of, Outlier(plain), ranks=ranks, max_epochs=1, **settings)
    assert steps(run)[-1].round().unique().tolist() == [1]


@pytest.mark.ranks
def test_micro_batches_of_all_ranks_vote_together(tmp_path):
    # 2 ranks with 7 micro-batches each: counts of up to 7 travel as three digits.
    settings = {"accumulate_grad_batches": 7, "max_epochs": 1}
    run = Run(tmp_path, strategy("sign", workers="both"), Regression(plain), **settings)
    net = Regression(plain).net
    votes = sum(gradients(net, 2, batch).sign().sum(dim=0) for batch in range(7))
    moved = steps(run)[-1].round()
    assert torch.equal(moved[votes != 0], votes.sign()[votes != 0])
    assert (moved != 0).all()


class Large(Regression):
    """A million weights."""

    def __init__(self):
        super().__init__(plain)
        self.net = torch.nn.Sequential(torch.nn.Linear(4, 999), torch.nn.Linear(999, 1000))

    def training_step(self, batch, batch_idx):
        return self.net(batch[0]).square().mean()


class Traffic(Callback):
    """Keeps how many bytes and messages each rank has sent after every step."""

    def __init__(self):
        self.sent = []

    def on_train_batch_end(self, trainer, pl_module, *args):
        traffic = trainer.strategy.traffic
        self.sent.append((traffic.num_bytes, traffic.num_messages))

    def on_fit_end(self, trainer, pl_module):
        trainer.callbacks[0].record["sent"] = self.sent
        trainer.callbacks[0].write(trainer)


@pytest.mark.ranks
@pytest.mark.parametrize("error_feedback", [False, True])
def test_one_bit_travels_each_way(tmp_path, error_feedback):
    of = strategy("sto", error_feedback=error_feedback)
    run = Run(tmp_path, of, Large(), ranks=3, callbacks=[Traffic()], limit_train_batches=4)
    d, n = flat(Large()).numel(), 3
    expected = 2 * d / 8 * (n - 1) / n
    padding = 2 * 8 * n
    for record in run.ranks:
        (before, _), (after, _), *_ = record["sent"][1:]
        assert expected <= after - before <= 1.001 * expected + padding
        # To each other rank: what belongs to all, the signs, and the outcome.
        messages = [count for _, count in record["sent"]]
        assert messages[2] - messages[1] == 3 * (n - 1)


class Still(Large):
    """Has gradients of zero."""

    def training_step(self, batch, batch_idx):
        return 0 * super().training_step(batch, batch_idx)


class Found(Callback):
    """Keeps the metrics of the strategy."""

    def on_fit_end(self, trainer, pl_module):
        trainer.callbacks[0].record["found"] = trainer.strategy.own_metrics()
        trainer.callbacks[0].write(trainer)


@pytest.mark.ranks
def test_every_rank_has_noise_of_its_own(tmp_path):
    # Two coins are equal in half of the cases. With equal noise the votes of all ranks would be one vote.
    run = Run(tmp_path, strategy("sto"), Still(), callbacks=[Found()], max_steps=2)
    for record in run.ranks:
        assert record["found"]["stochastic_sign/tied"] == pytest.approx(0.5, abs=0.005)


@pytest.mark.ranks
def test_the_noise_is_as_wide_as_it_should_be(tmp_path):
    # Of a normal gradient 0.27 % are beyond three times its root mean square.
    class Normal(Large):
        def training_step(self, batch, batch_idx):
            noise = torch.randn(
                flat(self).shape, generator=torch.Generator().manual_seed(batch_idx)
            )
            return (noise * torch.nn.utils.parameters_to_vector(self.parameters())).sum()

    run = Run(tmp_path, strategy("sto"), Normal(), callbacks=[Found()], max_steps=2)
    found = run.ranks[0]["found"]
    assert found["stochastic_sign/certain"] == pytest.approx(0.0027, abs=0.002)
    # E|g|/b = √(2/π)/3, and a sign is flipped with probability (1 − |g|/b)/2.
    assert found["stochastic_sign/flipped"] == pytest.approx((1 - 0.7979 / 3) / 2, abs=0.02)


class Unfreezing(Regression):
    """A layer joins in the second epoch."""

    def configure_optimizers(self):
        return plain(self.net[0].parameters())

    def on_train_epoch_start(self):
        if self.current_epoch == 1:
            self.optimizers().add_param_group({"params": list(self.net[2].parameters())})


@pytest.mark.ranks
def test_the_residual_survives_a_layer_that_joins_later(tmp_path):
    run = Run(tmp_path, strategy("sto", error_feedback=True), Unfreezing(plain), ranks=3)
    assert all(spread(of_ranks) == 0.0 for of_ranks in run.trace)
    assert not torch.equal(run.trace[-1][0], run.trace[8][0])


class Broken(Regression):
    """One rank has a loss that is not a number."""

    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch, batch_idx)
        return loss * (math.nan if self.global_rank == 1 else 1.0)


@pytest.mark.ranks
def test_a_rank_without_finite_gradients_has_no_vote(tmp_path):
    with pytest.raises(Exception, match=r"Gradients of ranks \[1\] are not finite after step 0"):
        Run(tmp_path, strategy("sign"), Broken(plain), ranks=3, max_epochs=1)


@pytest.mark.ranks
def test_without_any_finite_gradient_training_stops(tmp_path):
    class Lost(Regression):
        def training_step(self, batch, batch_idx):
            return super().training_step(batch, batch_idx) * math.nan

    with pytest.raises(
        Exception, match="`gradients` to be finite after step 0, got non-finite values"
    ):
        Run(tmp_path, strategy("sto"), Lost(plain))


@pytest.mark.ranks
def test_proximal_signs_make_weights_zero_on_all_ranks(tmp_path):
    compressor = ProxSign("l1", strength=100.0)
    run = Run(tmp_path, strategy(compressor), Regression(plain), ranks=3, max_epochs=10)
    # Nothing outweighs such a penalty: each weight walks to zero, and then to and fro by coins.
    first = flat(Regression(plain))
    for step in (3, 9):
        left = prox_l1(first, (step + 1) * LR)
        moved = run.trace[step][0]
        torch.testing.assert_close(moved[left != 0], left[left != 0], rtol=0, atol=1e-5)
    assert spread(run.trace[-1]) == 0.0
    assert (run.trace[-1][0] == 0).any()


@pytest.mark.ranks
@pytest.mark.drill  # ranks that are reused would get a copy of the compressor
def test_private_signs_say_how_private_they_are(tmp_path):
    of = strategy(DPSign(epsilon=0.5, delta=1e-5, clip=1.0))
    run = Run(tmp_path, of, Regression(plain), max_epochs=1, log_every_n_steps=1)
    assert spread([record["final"] for record in run.ranks]) == 0.0
    said = of.compressor.conclude(NUM_BATCHES)
    assert "votes of each worker" in said
    epsilon = float(re.search(r"are \((.*), 1e-05\)-differentially private", said).group(1))
    # Seven steps are one with a noise of σ/√7, for which Balle and Wang's theorem gives δ.
    sigma = of.compressor.sigma / 2 / math.sqrt(7)
    above, below = (norm.cdf(sign / (2 * sigma) - epsilon * sigma) for sign in (1, -1))
    assert above - math.exp(epsilon) * below == pytest.approx(1e-5, rel=0.1)
    logged = run.ranks[0]["metrics"]
    assert logged[0]["stochastic_sign/epsilon"] == pytest.approx(0.5)
    assert logged[-1]["stochastic_sign/epsilon"] == pytest.approx(epsilon, rel=0.01)
    # The compressor of this process learns what the forked ranks have spent.
    ledger = copy.deepcopy(of.compressor).ledger
    assert ledger.total == pytest.approx(NUM_BATCHES * (2 / of.compressor.sigma) ** 2)


@pytest.mark.ranks
def test_micro_batches_are_clipped_one_by_one(tmp_path):
    # With next to no noise the vote is the sign of the sum of the clipped gradients of a rank.
    of = strategy(DPSign(1e6, 1e-5, clip=1e-3, unit="micro_batch"), workers="both")
    settings = {"accumulate_grad_batches": 7, "max_epochs": 1}
    run = Run(tmp_path, of, Regression(plain), ranks=3, **settings)
    net = Regression(plain).net
    clipped = sum(
        torch.nn.functional.normalize(gradients(net, 3, batch), dim=1) for batch in range(7)
    )
    votes, moved = clipped.sign().sum(dim=0).sign(), steps(run)[6].round()
    is_clear = clipped.abs().amin(dim=0) > 0.01
    assert is_clear.sum() > 20
    assert torch.equal(moved[is_clear], votes[is_clear])
    assert "private for each micro-batch." in of.compressor.conclude(1)


@pytest.mark.ranks
def test_clipping_one_by_one_needs_micro_batches(tmp_path):
    compressor = "dp(epsilon=0.5, delta=1e-5, clip=1.0, unit='micro_batch')"
    with pytest.raises(Exception, match="`workers` to be 'both'"):
        Run(tmp_path, strategy(compressor), Regression(plain))


@pytest.mark.ranks
@pytest.mark.parametrize(
    ("compressor", "optimizer", "settings", "message"),
    [
        (
            "prox",
            partial(torch.optim.SGD, momentum=0.5),
            {},
            r"`momentum` to be 0 with ProxSign, got 0\.5",
        ),
        ("sto", torch.optim.RMSprop, {}, "RMSprop gets signs in place of gradients"),
        ("sto", lightning_sgd.SignProx, {}, "SignProx gets signs in place of gradients"),
        ("sign", torch.optim.SGD, {"workers": "both"}, "`workers` = 'both' has no effect with one"),
    ],
)
def test_what_is_made_for_gradients_is_named(tmp_path, compressor, optimizer, settings, message):
    module = Regression(lambda params: optimizer(params, lr=0.1))
    workers = settings.pop("workers", "rank")
    with pytest.raises(Exception, match=message):
        Run(tmp_path, strategy(compressor, workers=workers), module, ranks=1, **settings)


@pytest.mark.ranks
def test_statistics_of_batches_must_not_leave_a_private_rank(tmp_path):
    class Normalised(Regression):
        def __init__(self):
            super().__init__(plain)
            self.net = torch.nn.Sequential(torch.nn.BatchNorm1d(4), self.net)

    with pytest.raises(Exception, match="`buffers` to be 'local' with DPSign"):
        Run(tmp_path, strategy("dp(epsilon=0.5, delta=1e-5, clip=1.0)"), Normalised())


@pytest.mark.parametrize(
    "name", ["stochastic_sign", "stochastic_sign_fork", "stochasticsignstrategy"]
)
def test_names_of_the_strategy(name):
    trainer = Trainer(strategy=name, accelerator="cpu", devices=2, logger=False)
    assert isinstance(trainer.strategy, lightning_sgd.StochasticSignStrategy)


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ("sto", "StoSign(b='rms', multiplier=3)"),
        ("sto(b=0.1)", "StoSign(b=0.1)"),
        ("sto(b='max')", "StoSign(b='max', multiplier=0.3)"),
        ("sign", "Sign()"),
        ("prox(strength=0.01)", "ProxSign(regularizer='l1', strength=0.01)"),
        (Sign(), "Sign()"),
    ],
)
def test_names_of_compressors(spec, expected):
    assert repr(strategy(spec).compressor) == expected


def test_a_smoothing_of_what_is_not_measured_is_named():
    with pytest.warns(NoEffectWarning, match="`smoothing` has no effect with a number"):
        StoSign(0.1, smoothing=0.5)


@pytest.mark.parametrize(
    "settings",
    [{"regularizer": "box", "strength": 1.0}, {"l2_strength": 1.0}, {"bounds": (0.0, 1.0)}],
)
def test_settings_that_a_regularizer_does_not_have_are_named(settings):
    with pytest.warns(NoEffectWarning, match=f"`{[*settings][-1]}` has no effect with"):
        ProxSign(**settings)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (
            lambda: strategy("stochastic"),
            r"`compressor` to be an object .* or its name, got 'stochastic'",
        ),
        (lambda: strategy("sto(width=1)"), "`compressor` to have valid arguments for sto"),
        (lambda: strategy("dp"), "`compressor` to have valid arguments for dp"),
        (lambda: strategy(ties="plus"), "`ties` to be one of random, previous"),
        (lambda: StoSign("mean"), "`b` to be one of rms, max"),
        (lambda: StoSign(0.0), "`b` to be a number above 0"),
        (lambda: StoSign(0.1, multiplier=2), "`multiplier` to be None"),
        (lambda: StoSign(smoothing=1.0), r"`smoothing` to be in \[0, 1\)"),
        (lambda: StoSign(clip=2.0), r"`clip` to be in \(0, 1\]"),
        (lambda: DPSign(0.5, 1e-5, clip=0.0), "`clip` to be a number above 0"),
        (lambda: DPSign(2.0, 1e-5, 1.0, "classical"), "`epsilon` to be below 1"),
        (lambda: ProxSign("l2"), "`regularizer` to be one of"),
        (lambda: ProxSign(strength=-1.0), "`strength` to be a number ≥ 0"),
        (lambda: ProxSign("box", bounds=(1.0, math.nan)), "`bounds` to be two numbers"),
    ],
)
def test_impossible_settings_are_refused(make, message):
    with pytest.raises(ValueError, match=message):
        make()
