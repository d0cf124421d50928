"""Losses relative to their running mean, against SciPy's filter and closed forms."""

from __future__ import annotations

import numpy as np
import pytest
from scipy.signal import lfilter

from lightning_sgd.functional.sampling.relative_losses import RunningLoss


def relative(batches):
    running = RunningLoss()
    return np.stack([running.relative(np.asarray(batch)) for batch in batches])


@pytest.mark.parametrize("size", [1, 32, 256, 1000])
def test_a_positive_loss_is_divided_by_a_moving_average_over_256_samples(size):
    losses = (
        np.random.default_rng(0).exponential(size=(300, size)) * np.geomspace(9, 1, 300)[:, None]
    )
    means, num = losses.mean(1), max(256 // size, 1)
    first = means[:num].cumsum() / np.arange(1, num + 1)
    later, _ = lfilter([1 / num], [1, 1 / num - 1], means[num:], zi=[(1 - 1 / num) * first[-1]])
    np.testing.assert_allclose(relative(losses), losses / np.concatenate([first, later])[:, None])


@pytest.mark.parametrize("offset", [-5.0, -0.5, 0.0])
def test_the_order_within_a_batch_holds_where_the_mean_is_negative_or_zero(offset):
    losses = np.tile([-1.0, 0.0, 1.0], (50, 1)) + offset
    found = relative(losses)
    assert (np.diff(found) > 0).all()
    assert np.abs(found - 1).max() < 2


def test_losses_of_zero_are_typical():
    assert relative([[0.0, 0.0]] * 3).tolist() == [[1.0, 1.0]] * 3


def test_a_huge_loss_hides_no_later_one():
    losses = np.ones((40, 8))
    losses[30, 0], losses[31, 0] = 1e30, 50.0
    found = relative(losses)
    assert found[30, 0] == pytest.approx(248)  # all samples so far
    assert found[31, 0] > 25


@pytest.mark.parametrize("size", [1, 256])
def test_only_neighboring_samples_are_compared_with_the_lowest_mean(size):
    def last(indices):
        running = RunningLoss()
        losses = np.repeat([2.0, 20.0], 2048)
        batches = zip(losses.reshape(-1, size), indices.reshape(-1, size), strict=True)
        return [running.relative(*batch) for batch in batches][-1]

    np.testing.assert_allclose(last(np.arange(4096)), 10)
    np.testing.assert_allclose(last(np.random.default_rng(0).permutation(4096)), 1, rtol=1e-3)
