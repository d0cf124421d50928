"""Derivatives are those of autograd and of the paper's formulas; constants and weights have closed forms."""

from __future__ import annotations

import math
from itertools import product

import pytest
import torch
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy, mse_loss

from lightning_sgd.functional.boosting import (
    BinaryLogistic,
    GeneralizedIDivergence,
    PairwiseLogistic,
    SoftmaxCrossEntropy,
    SquaredError,
)
from lightning_sgd.functional.boosting.names import LOSSES, read_loss, spell_loss

GROUPS = torch.tensor([7, 3, 7, 3, 3, 7, 1, 5, 5, 7])
GRADES = torch.tensor([0, 2, 1, 1, 2, 4, 3, 1, 1, 1])
WEIGHTS = torch.tensor([1.0, 2.0, 1.0, 3.0, 1.0, 1.0, 2.0, 1.0, 1.0, 2.0], dtype=torch.float64)
CASES = {
    "squared_error": (SquaredError(), GRADES * 0.7, 1),
    "several outputs": (SquaredError(), torch.arange(20.0).reshape(10, 2).sin(), 2),
    "binary_logistic": (BinaryLogistic(), GRADES % 2, 1),
    "softmax_cross_entropy": (SoftmaxCrossEntropy(), GRADES, 5),
    "pairwise_logistic": (PairwiseLogistic(sigma=1.5), GRADES, 1),
    "generalized_i_divergence": (GeneralizedIDivergence(), GRADES, 1),
}
EVERY = pytest.mark.parametrize("name", CASES)


def scores_for(num_outputs):
    generator = torch.Generator().manual_seed(num_outputs)
    return torch.randn(10, num_outputs, dtype=torch.float64, generator=generator)


@EVERY
@pytest.mark.parametrize("weights", [None, WEIGHTS], ids=["plain", "weighted"])
@pytest.mark.oracle
def test_both_derivatives_are_those_of_autograd(name, weights):
    loss, targets, num_outputs = CASES[name]
    scores = scores_for(num_outputs).requires_grad_()
    total = loss.task_loss(scores, targets, weights, GROUPS) * loss.size(targets, weights, GROUPS)
    (first,) = torch.autograd.grad(total, scores, create_graph=True)
    second = [
        torch.autograd.grad(g, scores, retain_graph=True)[0].flatten() for g in first.flatten()
    ]
    ours = loss.gradients(scores.detach(), targets, weights, GROUPS)
    torch.testing.assert_close(ours[0], first.detach(), rtol=1e-10, atol=1e-12)
    diagonal = torch.stack(second).diagonal().reshape(scores.shape)
    torch.testing.assert_close(ours[1], diagonal, rtol=1e-10, atol=1e-12)


def test_losses_are_those_of_torch():
    one, many = scores_for(1), scores_for(5)
    real, binary = (GRADES * 0.7).double(), (GRADES % 2).double()
    pairs = [
        (SquaredError().task_loss(one, real), mse_loss(one[:, 0], real)),
        (
            BinaryLogistic().task_loss(one, binary),
            binary_cross_entropy_with_logits(one[:, 0], binary),
        ),
        (SoftmaxCrossEntropy().task_loss(many, GRADES), cross_entropy(many, GRADES)),
    ]
    for ours, theirs in pairs:
        torch.testing.assert_close(ours, theirs)


def test_pairs_are_those_of_two_loops():
    scores, sigma, total = scores_for(1)[:, 0].tolist(), 1.5, 0.0
    for i, j in product(range(10), repeat=2):
        if GROUPS[i] == GROUPS[j] and GRADES[i] > GRADES[j]:
            total += math.log1p(math.exp(-sigma * (scores[i] - scores[j])))
    # Groups 1 and 5 have nothing to order.
    ours = PairwiseLogistic(sigma).task_loss(scores_for(1), GRADES, groups=GROUPS)
    assert ours.item() == pytest.approx(total / 2, rel=1e-12)


@pytest.mark.parametrize(("label", "target"), [(1, 4 / 3), (0, -4.0)])
def test_newton_targets_by_hand(label, target):
    scores = torch.tensor([[3.0]], dtype=torch.float64).log()
    first, second = BinaryLogistic().gradients(scores, torch.tensor([label]))
    assert second.item() == pytest.approx(0.1875)
    assert (-first / second).item() == pytest.approx(target)


def test_the_form_that_the_paper_prints_is_the_same_at_half_the_score():
    # log(1 + e^(−2yF)) at F = ln 3, y = 1: g = −0.2 and h = 0.36 by hand.
    scores = torch.tensor([[3.0]], dtype=torch.float64).log() * 2
    first, second = BinaryLogistic().gradients(scores, torch.tensor([1]))
    assert (2 * first).item() == pytest.approx(-0.2)
    assert (4 * second).item() == pytest.approx(0.36)


def test_ranking_by_hand():
    grades, group = torch.tensor([2, 0, 1]), torch.zeros(3)
    first, second = PairwiseLogistic().gradients(torch.zeros(3, 1), grades, groups=group)
    assert first.flatten().tolist() == [-1, 1, 0]
    assert second.flatten().tolist() == [0.5, 0.5, 0.5]


def test_the_gradients_of_each_query_add_up_to_zero():
    first, _ = PairwiseLogistic().gradients(scores_for(1), GRADES, WEIGHTS, GROUPS)
    sums = torch.zeros(8, dtype=torch.float64).index_add(0, GROUPS, first[:, 0])
    torch.testing.assert_close(sums, torch.zeros_like(sums))


@EVERY
def test_a_weight_of_two_is_the_same_as_two_rows(name):
    loss, targets, num_outputs = CASES[name]
    scores, counts = scores_for(num_outputs), WEIGHTS.long()
    twice = [part.repeat_interleave(counts, dim=0) for part in (scores, targets, GROUPS)]
    weighted = loss.task_loss(scores, targets, WEIGHTS, GROUPS)
    torch.testing.assert_close(weighted, loss.task_loss(twice[0], twice[1], groups=twice[2]))


@EVERY
@pytest.mark.parametrize("weights", [None, WEIGHTS], ids=["plain", "weighted"])
def test_no_constant_is_better_than_the_initial_score(name, weights):
    loss, targets, num_outputs = CASES[name]
    constant = loss.initial_score(targets, weights).double()
    assert constant.shape == (num_outputs,)
    first, _ = loss.gradients(constant.expand(10, -1), targets, weights, GROUPS)
    torch.testing.assert_close(
        first.sum(dim=0), torch.zeros(num_outputs).double(), rtol=0, atol=1e-5
    )


def test_initial_scores_by_hand():
    assert SquaredError().initial_score(torch.tensor([1.0, 2.0, 6.0])).item() == 3
    odds = BinaryLogistic().initial_score(torch.tensor([1, 1, 1, 0]))
    assert odds.item() == pytest.approx(math.log(3))
    shares = SoftmaxCrossEntropy(4).initial_score(torch.tensor([0, 1, 1, 2])).exp()
    # A class without samples counts as half a one.
    assert shares.tolist() == pytest.approx([0.25, 0.5, 0.25, 0.125])


@pytest.mark.parametrize(
    ("name", "targets", "message"),
    [
        (
            "binary_logistic",
            [-1, 1],
            "`targets` to be 0 or 1 for two classes, got values from -1 to 1",
        ),
        ("softmax_cross_entropy", [0, 9], "class indices from 0 to 4, got values from 0 to 9"),
        ("softmax_cross_entropy", [0.5, 1], "class indices from 0 to 4, got values from 0.5 to 1"),
        ("generalized_i_divergence", [-1, 1], "`targets` to be at least 0"),
    ],
)
def test_wrong_targets_are_refused(name, targets, message):
    loss = SoftmaxCrossEntropy(5) if name == "softmax_cross_entropy" else LOSSES[name]()
    with pytest.raises(ValueError, match=message):
        loss.initial_score(torch.tensor(targets))


def test_targets_are_never_broadcast():
    with pytest.raises(
        ValueError, match=r"one for each of the scores of shape \(3, 2\), got the shape \(3,\)"
    ):
        SquaredError().task_loss(torch.zeros(3, 2), torch.zeros(3))


def test_pairs_need_groups():
    with pytest.raises(ValueError, match="`groups` to be given for a pairwise loss, got none"):
        PairwiseLogistic().task_loss(torch.zeros(3, 1), torch.zeros(3))


@pytest.mark.parametrize("text", [*LOSSES, "pairwise_logistic(sigma=2.0)"])
def test_losses_are_spelled_as_they_are_read(text):
    assert spell_loss(read_loss(text)) == text


@pytest.mark.parametrize(
    "text", ["mse", "squared_error + squared_error", "squared_error(a=1)", "("]
)
def test_unknown_losses_are_refused(text):
    with pytest.raises(ValueError, match="`loss` to be one of squared_error, binary_logistic"):
        read_loss(text)
