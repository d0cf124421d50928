r"""The exact excess risk of mini-batch SGD with a constant step on least squares with Gaussian features.

For u = w − w*, Gaussian features with the covariance H = diag(h) and noise with the covariance Σ = diag(σ), the
diagonal φ of E[uuᵀ] obeys

    φ ← (1 − 2γh + γ²(b + 1)/b·h²)·φ + (γ²/b)·(h⟨h, φ⟩ + σ).

Iterates l and k > l of the tail s < l ≤ T have the cross covariance q^(k − l)·φ_l with q = 1 − γh, so the mean over the
tail, of N = T − s iterates, has the diagonal

    (1/N²)·Σ_l φ_l·(1 + 2q(1 − q^(T − l))/(γh)).

The excess risk of a model with the diagonal φ is ½⟨h, φ⟩.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from lightning_sgd._inputs.validation import expect
from lightning_sgd.functional.precision import to_float64


class ExactRisk(NamedTuple):
    """The expected excess risk after several steps.

    Attributes:
        average: Of the mean over the tail.
        last: Of the last iterate.
        covariance: Diagonal of the covariance of the last iterate, from which the next phase continues, shape (d,).
    """

    average: float
    last: float
    covariance: Tensor


@torch.no_grad()
def exact_risk_gaussian(
    eigenvalues: Tensor,
    noise: Tensor,
    start: Tensor,
    *,
    lr: float,
    batch_size: int,
    num_steps: int,
    tail_start: int,
    num_ranks: int = 1,
) -> ExactRisk:
    """Compute the expected excess risk of mini-batch SGD on least squares with independent Gaussian features.

    Cost: O(d) per step.

    Args:
        eigenvalues: Variances of the features, shape (d,) [h].
        noise: Diagonal of E[ε²xxᵀ]; the variance of the noise times ``eigenvalues`` if the model is right [σ].
        start: Squared distances of the first weights from the best ones, shape (d,) [φ₀].
        lr: Learning rate for the loss ½(y − ⟨w, x⟩)² [γ].
        batch_size: Samples of a step [b].
        num_steps: Steps of each rank [T].
        tail_start: Steps before the tail that is averaged [s].
        num_ranks: Ranks that train alone on samples of their own, and average their tails once [P].

    Raises:
        ValueError: If no step is left for the tail.

    Example:
        >>> h = torch.tensor([1.0, 0.8, 0.6, 0.5, 0.4])
        >>> settings = {"lr": 0.48192771, "batch_size": 4, "num_steps": 60, "tail_start": 20}
        >>> f"{exact_risk_gaussian(h, 0.01 * h, torch.ones(5), **settings).average:.4e}"
        '2.0871e-04'
    """
    remedy = "Average over at least one step."
    expect(0 <= tail_start < num_steps, "tail_start", f"in [0, {num_steps})", tail_start, remedy)
    h, sigma, phi = map(to_float64, (eigenvalues, noise, start))
    q = 1 - lr * h
    b = batch_size
    kept = 1 - 2 * lr * h + lr**2 * (b + 1) / b * h.square()
    tail = torch.zeros_like(h)
    shrunk = torch.zeros_like(h)
    for step in range(1, num_steps + 1):
        phi = kept * phi + lr**2 / b * (h * (h @ phi) + sigma)
        if step > tail_start:
            tail += phi * (1 + 2 * q * (1 - q ** (num_steps - step)) / (lr * h))
            shrunk += q**step
    length = num_steps - tail_start
    # What the tails of several ranks have in common is their mean, the start as the steps have shrunk it.
    common = (shrunk / length).square() * to_float64(start)
    mean = tail / length**2 / num_ranks + (1 - 1 / num_ranks) * common
    return ExactRisk(float(h @ mean) / 2, float(h @ phi) / 2, phi)
