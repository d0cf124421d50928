"""Lanczos against dense eigenvalues, also where these occur several times."""

from __future__ import annotations

import math

import pytest
import torch

from lightning_sgd import lanczos_topk


def with_eigenvalues(values):
    """A matrix with these eigenvalues and random eigenvectors."""
    generator = torch.Generator().manual_seed(0)
    values = torch.as_tensor(values, dtype=torch.float64)
    square = torch.randn(len(values), len(values), generator=generator, dtype=torch.float64)
    basis = torch.linalg.qr(square).Q
    return basis * values @ basis.T


SPECTRA = {
    "decaying": [0.9**i for i in range(200)],
    "several copies": [3.0] * 10 + [2.0] * 7 + [0.1 * 0.9**i for i in range(60)],
    "low rank": [5.0, 4.0, 4.0, 1.0] + [0.0] * 40,
    "identity": [1.0] * 30,
}


@pytest.mark.parametrize("name", SPECTRA)
def test_the_largest_pairs_are_those_of_the_dense_matrix(name):
    matrix, k = with_eigenvalues(SPECTRA[name]), 12
    values, vectors = lanczos_topk(matrix, k)
    expected = torch.linalg.eigvalsh(matrix).flip(0)[:k]
    torch.testing.assert_close(values, expected, rtol=1e-6, atol=1e-9)
    torch.testing.assert_close(vectors.T @ vectors, torch.eye(k, dtype=torch.float64))
    assert (matrix @ vectors - vectors * values).norm(dim=0).max() < 1e-3 * values[0]


def test_all_eigenvalues_can_be_had():
    matrix = with_eigenvalues([4.0, 3.0, 3.0, 1.0])
    assert lanczos_topk(matrix, 4)[0].tolist() == pytest.approx([4.0, 3.0, 3.0, 1.0])


@pytest.mark.parametrize(
    ("matrix", "message"),
    [
        (torch.ones(3, 4), r"`operator` to be square, got a shape of \(3, 4\)"),
        (torch.full((3, 3), math.nan), "`operator` to be finite, got NaN or Inf"),
    ],
)
def test_other_matrices_are_refused(matrix, message):
    with pytest.raises(ValueError, match=message):
        lanczos_topk(matrix, 1)


def test_too_few_steps_are_refused():
    matrix = with_eigenvalues([1 - 1e-4 * i for i in range(300)])
    with pytest.raises(
        ValueError, match=r"`max_steps` to be enough to converge, got 12\. Increase `max_steps`"
    ):
        lanczos_topk(matrix, 5, max_steps=12)
