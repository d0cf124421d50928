"""Robust curves and signs of masked gradients, on models whose robustness is known."""

from __future__ import annotations

import pytest
import torch
from scipy.spatial.distance import cdist

from lightning_sgd import LpAttack, separation_margin
from lightning_sgd.functional.adversarial.robustness import SHARES, RobustCurve, curve_sums


def threshold(x):
    """Class 1 above 0, and logits that grow with the distance."""
    return torch.cat([-x, x], dim=1)


def curve(model, x, y, **settings):
    attack = LpAttack(**{"norm": "linf", "eps": 0.4, "bounds": None, **settings})
    return RobustCurve.from_sums(attack, curve_sums(attack, model, x, y))


def test_a_threshold_is_robust_up_to_the_distance():
    x = torch.tensor([[0.05], [0.15], [0.25], [0.35], [0.5], [0.7], [0.9], [1.0]])
    found = curve(threshold, x, torch.ones(8, dtype=torch.long))
    assert found.eps == pytest.approx([0.4 * share for share in SHARES])
    # Those with x ≤ ε are lost, at ε = 0, 0.1, 0.2, 0.3, 0.4, 0.6 and 0.8.
    assert found.accuracy == pytest.approx([8 / 8, 7 / 8, 6 / 8, 5 / 8, 4 / 8, 3 / 8, 2 / 8])
    for eps, loss in zip(found.eps, found.loss, strict=True):
        expected = torch.nn.functional.softplus(-2 * (x - eps)).mean().item()
        assert loss == pytest.approx(expected, rel=1e-5)
    assert found.one_step_loss == pytest.approx(found.loss[SHARES.index(1.0)], rel=1e-5)
    assert found.signs_of_masking() == []


def test_rounded_inputs_have_no_gradient():
    x = torch.linspace(0.1, 0.9, 9)[:, None]

    def rounded(x):
        return threshold((4 * x).round() / 4 + 0 * x)

    signs = curve(rounded, x, torch.ones(9, dtype=torch.long), random_start=False)
    assert "100% of the samples have no gradient" in signs.signs_of_masking()
    assert "the loss does not grow with ε" in signs.signs_of_masking()


def test_a_model_that_is_not_a_number_is_neither_right_nor_masked():
    found = curve(lambda x: float("nan") * threshold(x), torch.ones(4, 1), torch.zeros(4).long())
    assert set(found.accuracy) == {0.0}
    assert found.signs_of_masking() == []


def test_a_long_step_that_beats_short_ones_is_a_sign():
    # A ripple on the slope: short steps are caught in it, one long step is not.
    def rippled(x):
        return threshold(x + 0.05 * torch.sin(60 * x))

    x = torch.full((4, 1), 0.5) + torch.linspace(0, 0.03, 4)[:, None]
    found = curve(
        rippled, x, torch.ones(4, dtype=torch.long), steps=20, step_size=0.005, random_start=False
    )
    assert any(sign.startswith("one step finds a larger loss") for sign in found.signs_of_masking())


@pytest.mark.parametrize(("norm", "expected"), [("l2", 5.0), ("linf", 4.0)])
def test_separation_by_hand(norm, expected):
    x = torch.tensor([[0.0, 0.0], [0.1, 0.0], [3.0, 4.0]])
    assert separation_margin(x, torch.tensor([0, 0, 1]), norm) == pytest.approx(
        min(expected, 4.0 if norm == "linf" else (2.9**2 + 16) ** 0.5)
    )
    assert separation_margin(x, norm=norm) == pytest.approx(0.1)


def test_separation_of_the_digits():
    from lightning_sgd.data.digits import _load_digits

    images, labels = _load_digits()
    rows = images.flatten(1).double()
    distances = torch.from_numpy(cdist(rows[:, :50], rows[:, :50], "chebyshev"))
    expected = distances[labels[:, None] != labels].min().item()
    assert separation_margin(rows[:, :50], labels, "linf") == pytest.approx(expected)


def test_a_single_sample_is_separated_from_all():
    assert separation_margin(torch.ones(1, 2)) == float("inf")
