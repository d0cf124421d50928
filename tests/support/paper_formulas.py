"""Formulas of the papers that only serve as oracles: the package computes none of them."""

import math
from typing import NamedTuple

import torch

# Rank collapse.


def gradient_rank_bound(shape, batch_size, num_uses=1, batch_norm_follows=False):
    """Return the largest rank of one step's gradient, if each sample uses the matrix ``num_uses`` times.

    Batch normalization makes the gradients at its input sum to zero, which costs one more.
    """
    return min(*shape, batch_size * num_uses - batch_norm_follows)


def stationarity_gap(weight, grad, weight_decay, kind):
    """Return ‖G + λW‖ / (λ‖W‖_F), which bounds the distance of W/‖W‖_F from a matrix of the gradient's rank.

    λ is torch's decay, twice that of the paper. The authors' code divides by twice torch's decay, which is the bound
    for a problem with twice the decay of the one that was trained.
    """
    norm = torch.linalg.matrix_norm(grad + weight_decay * weight, ord="fro" if kind == "fro" else 2)
    return norm / (weight_decay * torch.linalg.matrix_norm(weight))


def asymptotic_rank_bound(batch_size, lr, weight_decay, eps):
    """Return B·log(2/ε)/(μλ), the bound for long training, which assumes that the norm no longer changes.

    The paper has 2μλ in the denominator, with λ for half of torch's decay.
    """
    return batch_size * math.log(2 / eps) / (lr * weight_decay)


# Tail averaging.


class RiskBound(NamedTuple):
    bias: float
    variance: float

    @property
    def total(self):
        return self.bias + self.variance


def tail_average_bound(
    constants, *, lr, batch_size, num_samples, tail_start, excess_risk, num_ranks=1
):
    """Bound the expected excess risk of the tail average on least squares, for up to half the largest learning rate.

    ``num_samples`` counts those of all ranks, and ``excess_risk`` is that of the first weights.
    """
    length = num_samples / (num_ranks * batch_size) - tail_start
    progress = lr * constants.mu
    left = (1 - progress) ** tail_start
    bias = left / (progress * length) ** 2 * (2 + (num_ranks - 1) * left) / num_ranks
    variance = 4 * constants.sigma2_mle / (num_ranks * batch_size * length)
    return RiskBound(bias * excess_risk, variance)


# Priority sampling.


def mixed_probabilities(values, uniform_mix):
    """Return probabilities in proportion to the values, mixed with the uniform ones."""
    return (1 - uniform_mix) * values / values.sum() + uniform_mix / len(values)


def gradient_variance(norms, probabilities, mean_norm):
    """Return the variance of one draw with unbiased weights, Σ‖gᵢ‖²/pᵢ/N² − ‖ḡ‖²."""
    second_moment = (norms.double() ** 2 / probabilities.double()).sum() / len(norms) ** 2
    return float(second_moment) - mean_norm**2


def geometric_ranks(numbers, num_samples, pressure):
    """Turn uniform numbers into ranks, of which the first is ``pressure`` times as likely as the last."""
    log_q = -math.log(pressure) / num_samples
    ranks = torch.log1p(numbers * math.expm1(num_samples * log_q)) / log_q
    return ranks.long().clamp(max=num_samples - 1)
