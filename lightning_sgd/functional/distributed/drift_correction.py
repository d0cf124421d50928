r"""Control variates against client drift, as in SCAFFOLD with all workers taking part.

With :math:`y_i` the mean gradient of worker i over the last round, its optimizer receives

.. math::
    g_i + c_i, \qquad c_i = \bar y - y_i,

in the next one. The corrections sum to zero, so they leave the mean gradient as it is, but every worker now follows an
estimate of that mean instead of the gradient of its own data. Karimireddy et al. (ICML 2020) recover :math:`y_i` from
the displacement of the weights, which holds for plain SGD only. Summing the gradients works with any optimizer.

Clipping applies to :math:`g_i + c_i`, and :math:`y_i` is the mean of the clipped values minus :math:`c_i`. A spike that
clipping has removed from one step thus does not return in the corrections of the next round.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from lightning_sgd._tensors.shards import full_tensor
from lightning_sgd.functional.distributed.flat_buffers import BLOCK, elements
from lightning_sgd.functional.distributed.quantization import INT4, in_chunks


@torch.no_grad()
def correct_(
    gradients: Sequence[Tensor],
    corrections: Sequence[Tensor],
    totals: Sequence[Tensor],
    scale: Tensor,
    max_norm: float | None = None,
    max_value: float | None = None,
) -> Tensor:
    """Add the corrections to the gradients, and the results, as they will be after clipping, to the totals.

    Args:
        gradients: Multiplied by ``scale``, which they remain.
        corrections: One for the local elements of each gradient.
        totals: Likewise.
        scale: The factor of a GradScaler.
        max_norm: Threshold of clipping by norm.
        max_value: Threshold of clipping by value.

    Returns:
        Whether the gradients are finite, on their device. If not, the totals are unchanged.

    Example:
        >>> gradient, total = torch.tensor([4.0, 8.0]), torch.zeros(2)
        >>> _ = correct_([gradient], [torch.tensor([1.0, 0.0])], [total], torch.tensor(2.0), max_norm=2.5)
        >>> gradient, total
        (tensor([6., 8.]), tensor([1.5000, 2.0000]))
    """
    for gradient, correction in zip(map(elements, gradients), corrections, strict=True):
        gradient.addcmul_(correction, scale.to(gradient.device))
    norm = full_tensor(torch.nn.utils.get_total_norm(gradients)) / scale
    # The coefficient of `clip_grad_norm_`.
    factor = 1 if max_norm is None else (max_norm / (norm + 1e-6)).clamp(max=1)
    factor = (factor / scale).where(norm.isfinite(), 0)
    for gradient, total in zip(map(elements, gradients), totals, strict=True):
        clipped = gradient.to(total.dtype).nan_to_num(0, 0, 0).mul_(factor.to(total.device))
        total.add_(clipped if max_value is None else clipped.clamp_(-max_value, max_value))
    return norm.isfinite()


def mean_gradient_(total: Tensor, correction: Tensor, count: Tensor) -> Tensor:
    """Turn a total of :func:`correct_` over ``count`` steps into the mean of the uncorrected gradients, in place.

    Example:
        >>> mean_gradient_(torch.tensor([10.0]), torch.tensor([1.0]), torch.tensor(2.0))
        tensor([4.])
    """
    return total.addcmul_(correction, count, value=-1).div_(count.clamp(min=1))


def pack_gradient(mean_gradient: Tensor, num_workers: int) -> Tensor:
    """Encode a vector in int4, as bytes of shape (n, …): one part of whole blocks for each of n workers."""
    num_blocks = -(-len(mean_gradient) // (num_workers * BLOCK))
    blocks = mean_gradient.new_zeros(num_workers * num_blocks, BLOCK)
    blocks.view(-1)[: len(mean_gradient)] = mean_gradient
    packed = blocks.new_empty(len(blocks), INT4.block_bytes, dtype=torch.uint8)
    in_chunks(INT4.round_, blocks, packed)
    return packed.view(num_workers, num_blocks, INT4.block_bytes)


def mean_of_parts(parts: Tensor, dtype: torch.dtype) -> Tensor:
    """Average the same part of all workers' :func:`pack_gradient`, and encode the mean again."""
    mean = torch.empty_like(parts[0])
    errors = parts.new_zeros(len(mean), BLOCK, dtype=dtype)
    in_chunks(INT4.combine, parts, errors, mean, num_chunks=2)
    return mean


def new_correction(own: Tensor, mean: Tensor, like: Tensor) -> Tensor:
    """Return the mean of all workers' gradients minus this worker's.

    This worker's gradient is subtracted as it was sent, so its rounding error cancels in the sum of the corrections.

    Args:
        own: This worker's :func:`pack_gradient`.
        mean: The :func:`mean_of_parts` of each part.
        like: Has the dtype and the device of the result.

    Returns:
        A vector, padded with zeros to whole blocks per worker.

    Example:
        >>> own, other = (pack_gradient(torch.tensor([x]), 2) for x in (7.0, 21.0))
        >>> mean = torch.stack([mean_of_parts(x, torch.float32) for x in torch.stack([own, other], dim=1)])
        >>> new_correction(own, mean, torch.empty(0))[:2]
        tensor([7., 0.])
    """
    blocks = like.new_zeros(own.shape[0] * own.shape[1], BLOCK)
    in_chunks(INT4.apply, own.flatten(0, 1).to(like.device), blocks, blocks)
    in_chunks(INT4.apply, mean.flatten(0, 1).to(like.device), blocks.neg_(), blocks)
    return blocks.flatten()
