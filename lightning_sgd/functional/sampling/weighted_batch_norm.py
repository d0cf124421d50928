"""Batch normalization whose statistics count each row with its importance weight."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.nn import functional


def batch_norm(
    inputs: Tensor,
    running_mean: Tensor | None,
    running_var: Tensor | None,
    *,
    weight: Tensor | None,
    bias: Tensor | None,
    momentum: float,
    eps: float,
    row_weights: Tensor,
) -> Tensor:
    """Compute ``torch.nn.functional.batch_norm`` in training mode, with a weighted mean and variance.

    Integer weights give the outputs and gradients of a batch in which each row is repeated that often.

    Args:
        inputs: Of shape (b, channels, …).
        running_mean: Of shape (channels,), updated in place.
        running_var: Likewise.
        weight: The scale of each channel.
        bias: The shift of each channel.
        momentum: The weight of this batch in the running statistics.
        eps: Is added to the variance.
        row_weights: Positive, of shape (b,).

    Example:
        >>> settings = {"weight": None, "bias": None, "momentum": 1.0, "eps": 0.0}
        >>> inputs, mean = torch.tensor([[0.0], [5.0]]), torch.zeros(1)
        >>> batch_norm(inputs, mean, torch.ones(1), row_weights=torch.tensor([4.0, 1.0]), **settings).flatten()
        tensor([-0.5000,  2.0000])
        >>> mean
        tensor([1.])
    """
    dtype = torch.promote_types(inputs.dtype, torch.float32)
    fractions = row_weights.to(dtype) / row_weights.sum(dtype=dtype)
    mean, var = _WeightedMoments.apply(inputs, fractions)  # type: ignore[no-untyped-call]  # of torch
    fixed_mean = mean.detach()
    fixed_var = var.detach()
    if running_mean is not None and running_var is not None:
        # Bessel's correction, for the effective number of values.
        correction = 1 - fractions.square().sum() / inputs.shape[2:].numel()
        running_mean.lerp_(fixed_mean.to(running_mean.dtype), momentum)
        running_var.lerp_((fixed_var / correction).to(running_var.dtype), momentum)
    # torch's kernel takes the statistics for constants, so their gradients pass through its scale and shift.
    inverse_std = (var + eps).rsqrt()
    scale = inverse_std / inverse_std.detach()
    shift = (fixed_mean - mean) * inverse_std
    if weight is not None:
        scale = scale * weight
        shift = shift * weight
    if bias is not None:
        shift = shift + bias
    return functional.batch_norm(inputs, fixed_mean, fixed_var, scale, shift, eps=eps)


class _WeightedMoments(torch.autograd.Function):
    """The mean and variance of each channel. Autograd would save a copy of the inputs in full precision."""

    @staticmethod
    def forward(ctx: Any, inputs: Tensor, fractions: Tensor) -> tuple[Tensor, Tensor]:
        values = inputs.reshape(*inputs.shape[:2], -1)
        mean = (fractions[:, None] * values.mean(2, dtype=fractions.dtype)).sum(0)
        squares = (values - mean[:, None]).square_().mean(2)
        ctx.save_for_backward(inputs, fractions, mean)
        return mean, (fractions[:, None] * squares).sum(0)

    @staticmethod
    def backward(ctx: Any, mean_grad: Tensor, var_grad: Tensor) -> tuple[Tensor, None]:
        inputs, fractions, mean = ctx.saved_tensors
        positions = (..., *[None] * (inputs.ndim - 2))
        per_value = fractions[:, None] / inputs.shape[2:].numel()
        slope = 2 * per_value * var_grad
        offset = per_value * mean_grad
        grad = (inputs - mean[positions]).mul_(slope[positions]).add_(offset[positions])
        return grad.to(inputs.dtype), None
