"""Quantized and sparse layers. A factory of ``MEASURABLE`` also returns the weight that its layer applies."""

from __future__ import annotations

import torch
from torch import nn


def float8(scale=None, name="weight_scale"):
    """A frozen float8 layer, with the scale that its kernel would multiply by."""
    layer = nn.Linear(16, 16).requires_grad_(False)
    layer.weight.data = (torch.randn(16, 16) * torch.linspace(0, 1, 16)).to(torch.float8_e4m3fn)
    if scale is not None:
        layer.register_parameter(name, nn.Parameter(scale, requires_grad=False))
        layer.register_buffer("input_scale", torch.tensor(7.0))
    return layer


MEASURABLE = {
    "float8": lambda: (layer := float8(), layer.weight.float()),
    "float8, one scale": lambda: (
        layer := float8(torch.tensor(0.01), "weight_scale_inv"),
        0.01 * layer.weight.float(),
    ),
    "float8, a scale per row": lambda: (
        layer := float8(scale := torch.linspace(0, 1, 16)[:, None] ** 3),
        scale * layer.weight.float(),
    ),
}


def _holding(weight):
    layer = nn.Linear(16, 16).requires_grad_(False)
    layer.weight = nn.Parameter(weight, requires_grad=False)
    return layer


UNMEASURABLE = {
    "float8, a scale per block": lambda: float8(torch.rand(8, 8), "weight_scale_inv"),
    "float8, an unknown scale": lambda: float8(torch.rand(16, 1), "w_scale"),
    "float4": lambda: _holding(torch.ones(16, 8, dtype=torch.uint8).view(torch.float4_e2m1fn_x2)),
    "sparse": lambda: _holding(torch.eye(16).to_sparse()),
}
