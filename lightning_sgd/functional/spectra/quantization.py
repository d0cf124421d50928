"""Quantized weights: tell their scales from matrices, and convert those whose format leaves no doubt."""

from __future__ import annotations

import re
from collections.abc import Mapping

import torch
from torch import Tensor

SCALE = re.compile(r"(^|_)(scales?|scale_inv|scale_weight|q?zeros|zero_points?|absmax)(_\d+)?$")
"""Matches the name, within its layer, of a tensor that describes a quantization."""
_OF_ACTIVATIONS = re.compile(r"input|output|activation")


def is_quantized(weight: Tensor) -> bool:
    """Return whether the elements are integers, or floating-point numbers of 8 bits or fewer."""
    return weight.dtype.itemsize == 1 or not (
        weight.dtype.is_floating_point or weight.dtype.is_complex
    )


def is_weight_scale(name: str) -> bool:
    """Return whether a tensor of this name may be needed to dequantize the weights of its layer."""
    return bool(SCALE.search(name)) and not _OF_ACTIVATIONS.search(name)


def dequantize(weight: Tensor, scales: Mapping[str, Tensor] | None = None) -> Tensor:
    """Convert a float8 weight to float32, times its scale per tensor or per row; return wider weights as they are.

    Raises:
        ValueError: For other formats. Scales per block change the rank, and the size of a block is not stored.
    """
    if not is_quantized(weight):
        return weight
    if weight.is_floating_point() and weight.dtype != torch.float4_e2m1fn_x2:
        if not scales:
            return weight.float()
        (name, scale), *others = scales.items()
        # Despite its name, `weight_scale_inv` is a factor too.
        is_factor = (
            name in ("weight_scale", "weight_scale_inv")
            and scale.is_floating_point()
            and not others
        )
        is_per_row = name == "weight_scale" and weight.ndim == 2 and scale.shape == (len(weight), 1)
        if is_factor and (is_per_row or scale.numel() == 1):
            return weight.float() * scale.float().reshape(-1, *[1] * (weight.ndim - 1))
    raise ValueError("it is quantized, and a cast does not restore it")
