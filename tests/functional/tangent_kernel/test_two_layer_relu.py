"""The theory of the wide two-layer ReLU network against known numbers, random networks, and each training step."""

from __future__ import annotations

import math

import pytest
import torch
from torch import nn

from lightning_sgd import TangentKernelOperator, lanczos_topk
from lightning_sgd.functional.tangent_kernel.two_layer_relu import (
    relu_kernel,
    sandwich,
    sphere_spectrum,
)


def sphere(num, dim, seed=0):
    draw = torch.randn(num, dim, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)
    return draw / draw.norm(dim=1, keepdim=True)


class TwoLayers(nn.Module):
    """The paper's network, whose output is 0 at first."""

    def __init__(self, width, dim, seed=0):
        super().__init__()
        generator = torch.Generator().manual_seed(seed)
        half = torch.randn(width // 2, dim, generator=generator, dtype=torch.float64)
        self.weight = nn.Parameter(half.repeat(2, 1))
        self.heads = torch.tensor([1.0, -1.0], dtype=torch.float64).repeat_interleave(width // 2)

    def forward(self, x):
        return (x @ self.weight.T).relu() @ self.heads * len(self.heads) ** -0.5


# By quadrature with 30 digits.
TABLE = {
    2: {0: 0.101321, 1: 0.125, 2: 0.0562895, 4: 0.00765538, 6: 0.00306031},
    3: {0: 0.0625, 1: 0.0833333, 2: 0.02734375, 4: 0.00227865, 6: 0.000656128},
    5: {0: 0.0351563, 1: 0.05, 2: 0.0107422, 4: 0.000442505, 6: 7.5531e-5},
    10: {0: 0.0167301, 1: 0.025, 2: 0.00290357, 4: 4.00888e-5, 6: 2.78167e-6},
}


@pytest.mark.parametrize("dim", TABLE)
@pytest.mark.oracle
def test_the_spectrum_on_the_sphere(dim):
    found = sphere_spectrum(dim, 60)
    for degree, expected in TABLE[dim].items():
        assert found[degree].eigenvalue == pytest.approx(expected, abs=1e-6, rel=1e-5)
    assert found[1].eigenvalue == pytest.approx(1 / (4 * dim), rel=1e-12)
    assert max(abs(each.eigenvalue) for each in found[3::2]) < 1e-14
    # The trace of the kernel, but for the degrees that are missing.
    total = sum(each.multiplicity * each.eigenvalue for each in found)
    assert total == pytest.approx(0.5, abs=0.01)


def test_the_kernel_at_known_angles():
    cosines = torch.tensor([1.0, 0.5, 0.0, -1.0], dtype=torch.float64)
    assert relu_kernel(cosines).tolist() == pytest.approx([1 / 2, 1 / 6, 0.0, 0.0])


@pytest.mark.oracle
def test_a_wide_network_has_this_kernel():
    x = sphere(60, 3)
    kernel = TangentKernelOperator(TwoLayers(6000, 3), x)
    vector = torch.randn(60, dtype=torch.float64, generator=torch.Generator().manual_seed(1))
    expected = relu_kernel(x @ x.T) @ vector / 60
    assert (kernel @ vector - expected).norm() < 0.05 * expected.norm()


def test_many_samples_have_the_spectrum_of_the_sphere():
    x = sphere(900, 3)
    values, _ = lanczos_topk(relu_kernel(x @ x.T) / 900, 9)
    spectrum = [1 / 12] * 3 + [1 / 16] + [0.02734375] * 5
    assert values.tolist() == pytest.approx(spectrum, rel=0.15)


@pytest.mark.parametrize("width", [2, 20, 300])
def test_every_step_lies_in_the_sandwich(width):
    x, lr = sphere(30, 4), 3.0
    target = 2 * x[:, 0] + x[:, 1] * x[:, 2]
    network = TwoLayers(width, 4)
    residual, flips = target - network(x).detach(), 0
    torch.testing.assert_close(residual, target)
    for _ in range(60):
        before = network.weight.detach().clone()
        loss = ((target - network(x)) ** 2).mean() / 2
        (gradient,) = torch.autograd.grad(loss, [network.weight])
        with torch.no_grad():
            network.weight -= lr * gradient
        after = network.weight.detach()
        low, high = sandwich(x, network.heads, before, after, residual, lr)
        residual = target - network(x).detach()
        assert (low <= residual + 1e-13).all()
        assert (residual <= high + 1e-13).all()
        flips += int(((x @ before.T > 0) != (x @ after.T > 0)).sum())
    assert flips > 0  # else the bounds meet, and the test would show nothing
    assert math.isfinite(float(residual.norm()))
