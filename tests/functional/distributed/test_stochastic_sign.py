"""Stochastic signs, against their closed forms."""

from __future__ import annotations

import itertools
import math

import pytest
import torch
from scipy.stats import norm

from lightning_sgd.functional.distributed.stochastic_sign import (
    common_widths,
    dp_sign,
    gaussian_epsilon,
    gaussian_sigma,
    scaled_sign,
    smooth_widths,
    sto_sign,
)

NUM = 400_000
GRADIENT = torch.tensor([0.03, -0.1, 0.0, 0.25, -0.07])


def draws(sign, width, num=NUM, seed=0):
    """So many signs of the gradient, as ±1."""
    generator = torch.Generator().manual_seed(seed)
    return 2.0 * sign(GRADIENT.expand(num, -1), width, generator).double() - 1


@pytest.mark.oracle
def test_the_mean_of_the_signs_is_the_gradient_cut_at_b():
    signs = draws(sto_sign, 0.1)
    expected = torch.tensor([0.3, -1.0, 0.0, 1.0, -0.7], dtype=torch.float64)
    assert ((signs.mean(dim=0) - expected).abs() < 4 / math.sqrt(NUM)).all()
    # Beyond b nothing is left to chance.
    assert (signs[:, 3] == 1).all()
    variance = 1 - expected**2
    assert ((signs.var(dim=0) - variance).abs() < 8 / math.sqrt(NUM)).all()


@pytest.mark.oracle
def test_gaussian_noise_gives_the_normal_distribution():
    found = (draws(dp_sign, 0.1).mean(dim=0) + 1) / 2
    expected = torch.from_numpy(norm.cdf(GRADIENT.double().numpy() / 0.1))
    assert expected[:4].tolist() == pytest.approx([0.6179114, 0.1586553, 0.5, 0.9937903], abs=1e-6)
    assert ((found - expected).abs() < 3 / math.sqrt(NUM)).all()


@pytest.mark.parametrize("sign", [sto_sign, dp_sign])
def test_coordinates_and_workers_are_independent(sign):
    # Equal seeds would make the votes of all workers one vote.
    one, other = draws(sign, 0.2, seed=1), draws(sign, 0.2, seed=2)
    together = torch.cat([one, other], dim=1).T
    varying = together[together.var(dim=1) > 0]
    correlation = torch.corrcoef(varying) - torch.eye(len(varying))
    assert correlation.abs().max() < 5 / math.sqrt(NUM)


def test_with_little_noise_it_is_the_sign():
    gradient = torch.randn(1000, generator=torch.Generator().manual_seed(0))
    for width in (1e-30, torch.tensor(1e-30)):
        assert torch.equal(sto_sign(gradient, width), gradient > 0)
    assert torch.equal(dp_sign(gradient, 1e-30), gradient > 0)


def test_what_is_not_a_number_is_a_fair_coin():
    # A comparison with NaN is false, which would be a vote for −1 for ever.
    for sign in (sto_sign, dp_sign):
        share = sign(torch.full((NUM,), math.nan), 0.1, torch.Generator().manual_seed(0))
        assert abs(share.double().mean() - 0.5) < 3 / math.sqrt(NUM)


def vote_is_right(gradients, b):
    """Probability that the majority has the sign of the mean, by all outcomes."""
    total, right = sum(gradients), 0.0
    for outcome in itertools.product((1, -1), repeat=len(gradients)):
        p = math.prod((b + q * g) / (2 * b) for q, g in zip(outcome, gradients, strict=True))
        right += p * (sum(outcome) * total > 0)
    return right


def test_signs_fail_where_data_differ_and_stochastic_signs_do_not():
    # Two of three workers are positive, and the mean is not.
    gradients = torch.tensor([0.1, 0.1, -1.0])
    assert (gradients > 0).sum() == 2
    assert vote_is_right([0.1, 0.1, -1.0], 1.0) == pytest.approx(0.6975)
    num = 100_000
    votes = sto_sign(gradients.expand(num, 3), 1.0, torch.Generator().manual_seed(0))
    share = (votes.sum(dim=1) < 2).double().mean()
    assert abs(share - 0.6975) < 4 * math.sqrt(0.6975 * 0.3025 / num)
    # The bound of the paper, 1 − (1 − x²)^{M/2} with x = |Σg|/(bM).
    assert 0.6975 >= 1 - (1 - (0.8 / 3) ** 2) ** 1.5


@pytest.mark.parametrize(
    ("epsilon", "classical", "analytic"),
    [(0.1, 48.4481, 30.7496), (0.5, 9.6896, 7.0318), (0.9, 5.3831, 4.1066), (1.0, None, 3.7306)],
)
def test_the_noise_for_privacy(epsilon, classical, analytic):
    assert gaussian_sigma(epsilon, 1e-5, 1.0) == pytest.approx(analytic, abs=1e-4)
    assert gaussian_sigma(epsilon, 1e-5, 2.0) == pytest.approx(2 * analytic, abs=2e-4)
    if classical is not None:
        ours = gaussian_sigma(epsilon, 1e-5, 1.0, "classical")
        assert ours == pytest.approx(classical, abs=1e-4)


def test_the_analytic_noise_is_the_smallest_that_suffices():
    # δ(ε) of the Gaussian mechanism, as the theorem of Balle and Wang has it.
    for epsilon, delta in ((0.01, 1e-9), (3.0, 1e-3), (20.0, 1e-6)):
        sigma = gaussian_sigma(epsilon, delta, 1.0)
        above = norm.cdf(0.5 / sigma - epsilon * sigma)
        below = norm.cdf(-0.5 / sigma - epsilon * sigma)
        assert above - math.exp(epsilon) * below == pytest.approx(delta, rel=1e-6)


def test_privacy_and_noise_are_inverse_to_each_other():
    for epsilon in (0.1, 1.0, 20.0):
        sigma = gaussian_sigma(epsilon, 1e-5, 1.0)
        assert gaussian_epsilon(sigma, 1e-5) == pytest.approx(epsilon, rel=1e-6)
    assert gaussian_epsilon(1e6, 1e-5) == 0.0  # δ alone covers it


def test_one_wrong_rank_does_not_widen_the_noise():
    for num_ranks in (2, 3, 4, 21):
        honest = torch.arange(1.0, num_ranks)[:, None]
        for wrong in (1e30, math.inf, math.nan, 0.0):
            measured = torch.cat([honest, torch.tensor([[wrong]])])
            assert 1 <= common_widths(measured) <= num_ranks - 1
    assert common_widths(torch.zeros(3, 2)).tolist() == [0, 0]


def test_common_widths_are_the_quantile_of_torch():
    measured = torch.rand(200, 200, generator=torch.Generator().manual_seed(0)).triu()
    # In float32, 0.9 is a little less, and torch 2.16 then takes the ninth of 11 values instead of the tenth.
    known = measured.double().where(measured > 0, torch.nan)
    expected = known.nanquantile(0.9, 0, interpolation="lower")
    assert torch.equal(common_widths(measured), expected.float())


def test_widths_begin_with_the_first_gradient():
    old, new = torch.tensor([0.0, 2.0, 2.0]), torch.tensor([4.0, 4.0, 0.0])
    assert smooth_widths(old, new, 0.75).tolist() == [4.0, 2.5, 2.0]


def test_the_scaled_sign_by_hand():
    values = torch.tensor([3.0, -1.0, 0.5, -0.1])
    signs, scale = scaled_sign(values)
    assert scale == pytest.approx(1.15)
    error = (values - scale * (2 * signs.float() - 1)).square().sum()
    assert error == pytest.approx(4.97)
    assert 1 - error / values.square().sum() == pytest.approx(0.515595, abs=1e-6)
    assert scaled_sign(torch.zeros(3))[0].all()  # zero counts as positive, also on the wire


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: sto_sign(GRADIENT, 0.0), "`b` to be a number above 0"),
        (lambda: sto_sign(GRADIENT > 0, 1.0), "`gradient` to be a tensor of real numbers"),
        (lambda: dp_sign("x", 1.0), "`gradient` to be a tensor of real numbers, got 'x'"),
        (lambda: dp_sign(GRADIENT, math.nan), "`sigma` to be a number above 0"),
        (lambda: gaussian_sigma(1.0, 1e-5, 1.0, "classical"), "`epsilon` to be below 1"),
        (lambda: gaussian_sigma(0.5, 1.0, 1.0), r"`delta` to be in \(0, 1\)"),
        (lambda: gaussian_sigma(-1.0, 1e-5, 1.0), "`epsilon` to be a number above 0"),
        (lambda: gaussian_sigma(0.5, 1e-5, 0.0), "`sensitivity` to be a number above 0"),
        (lambda: gaussian_sigma(0.5, 1e-5, 1.0, "exact"), "`calibration` to be one of"),
    ],
)
def test_impossible_arguments_are_refused(call, message):
    with pytest.raises(ValueError, match=message):
        call()
