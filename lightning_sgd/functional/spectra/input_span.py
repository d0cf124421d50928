r"""The span of a layer's inputs, and the part of its weight that steps of SGD cannot change.

The gradient of a loss with respect to the weight of :math:`y = Wx` is a sum of :math:`\delta_i x_i^\top` over the
inputs :math:`x_i`. So SGD, with momentum or without, moves every row of W inside the span of the inputs. With the
orthogonal projector P onto that span,

.. math:: W = WP + W(I - P),

and the second part stays as it was initialised. Weight decay shrinks it, and it has no influence on the outputs for
these inputs. A convolution is the same with patches in place of inputs: those numbers that its kernel covers at one
position, in the order of its flattened weight.

The projector follows from the Gram matrix :math:`G = \sum_i x_i x_i^\top`, which is added up batch by batch. In
float64: squares of float32 numbers would hide singular values of the inputs below 3e-4 of the largest.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import pad
from torch.nn.modules.conv import _ConvNd, _ConvTransposeNd
from torch.nn.modules.linear import NonDynamicallyQuantizableLinear

from lightning_sgd.functional.layers import is_linear, is_transposed_linear
from lightning_sgd.functional.precision import float64_device

MAX_ELEMENTS = 2**20
"""Elements of input vectors that are converted at a time: 8 MB in float64."""


def input_span_projector(gram: Tensor, tol: float | None = None) -> Tensor:
    r"""Compute the orthogonal projector onto the span of the rows of X from :math:`X^\top X`.

    Args:
        gram: Gram matrices of shape (…, d, d), float64.
        tol: Eigenvalues up to this fraction of the largest count as zero; by default d times the machine epsilon.

    Returns:
        Projectors of shape (…, d, d), whose traces are the ranks; NaN where the Gram matrix is not finite.

    Example:
        >>> x = torch.tensor([[3.0, 4.0], [6.0, 8.0]], dtype=torch.float64)
        >>> input_span_projector(x.T @ x)
        tensor([[0.3600, 0.4800],
                [0.4800, 0.6400]], dtype=torch.float64)
    """
    size = gram.shape[-1]
    if tol is None:
        tol = size * torch.finfo(gram.dtype).eps
    identity = torch.eye(size, dtype=gram.dtype, device=gram.device)
    # Most hidden layers get inputs of full rank. A Cholesky decomposition proves that in a small part of the time of
    # eigenvalues, because the trace is no smaller than the largest of them.
    trace = gram.diagonal(dim1=-2, dim2=-1).sum(dim=-1)[..., None, None]
    _, failures = torch.linalg.cholesky_ex(gram - tol * trace * identity)
    if not failures.any():
        return identity.expand_as(gram)
    is_finite = gram.isfinite().all(dim=-1, keepdim=True).all(dim=-2, keepdim=True)
    # LAPACK would fail the whole batch for one matrix that is not finite.
    values, vectors = torch.linalg.eigh(torch.where(is_finite, gram, 0.0))
    basis = vectors * (values > tol * values[..., -1:])[..., None, :]
    return torch.where(is_finite, basis @ basis.mT, torch.nan)


def decompose_weight(weight: Tensor, projector: Tensor) -> tuple[Tensor, Tensor]:
    """Split a weight into the part inside the span of the inputs and the part orthogonal to it.

    Args:
        weight: Of a linear layer or a convolution, the outputs first.
        projector: Onto the span, of shape (d, d) or (groups, d, d).

    Returns:
        Both parts, in the shape of the weight and the type of the projector; their sum is the weight.

    Example:
        >>> decompose_weight(torch.tensor([[1.0, 2.0]]), torch.diag(torch.tensor([1.0, 0.0])))
        (tensor([[1., 0.]]), tensor([[0., 2.]]))
    """
    # In two steps, because MPS cannot convert to float64.
    rows = weight.detach().to(projector.device).to(projector.dtype)
    rows = rows.reshape(*projector.shape[:-2], -1, projector.shape[-1])
    inside = rows @ projector
    return inside.reshape(weight.shape), (rows - inside).reshape(weight.shape)


def has_input_span(layer: nn.Module) -> bool:
    """Return whether a layer multiplies its inputs, or patches of them, by a weight matrix."""
    is_convolution = isinstance(layer, _ConvNd) and not isinstance(layer, _ConvTransposeNd)
    # Attention reads the weight of its last layer, and never calls it.
    is_called = not isinstance(layer, NonDynamicallyQuantizableLinear)
    return is_convolution or (is_linear(layer) and is_called)


def layer_dimensions(layer: Any) -> tuple[int, int, int]:
    """Return the groups, the inputs per group and the outputs of a linear layer or a convolution."""
    if is_transposed_linear(layer):
        return 1, len(layer.weight), layer.nf
    # Not from the weight, which a parametrization computes anew at every access.
    if isinstance(layer, _ConvNd):
        num_inputs = layer.in_channels // layer.groups * math.prod(layer.kernel_size)
        return layer.groups, num_inputs, layer.out_channels
    return 1, layer.in_features, layer.out_features


class InputGram:
    """The Gram matrix of all inputs that a layer has seen.

    Args:
        layer: A linear layer or a convolution.
        device: Where to keep it; the CPU in place of MPS, which has no float64.
        fraction: Use only a random fraction of the input vectors, drawn with a fixed seed.

    Attributes:
        gram: Of shape (groups, d, d), float64, with a single group for a linear layer.
        num_rows: Number of inputs, or of patches.
    """

    def __init__(self, layer: nn.Module, device: torch.device, fraction: float = 1.0) -> None:
        self.layer = layer
        self.fraction = fraction
        self.num_rows = 0
        self._generator = torch.Generator().manual_seed(0)
        groups, size, _ = layer_dimensions(layer)
        self.gram = torch.zeros(
            groups, size, size, dtype=torch.float64, device=float64_device(device)
        )

    def add(self, x: Tensor) -> None:
        """Add the inputs of one forward pass."""
        x = x.detach().to(self.gram.device)
        parts: Iterable[Tensor] = [x.reshape(1, -1, x.shape[-1])]
        if isinstance(self.layer, _ConvNd):
            parts = _patches(x, self.layer)
        for part in parts:
            for rows in self._chunks(part):
                wide = rows.to(self.gram.dtype)
                self.gram.baddbmm_(wide.mT, wide)
                self.num_rows += rows.shape[1]

    def _chunks(self, windows: Tensor) -> Iterator[Tensor]:
        """Copy the chosen vectors of a view such as :func:`_patches` yields, in chunks of shape (groups, rows, d)."""
        grid = windows.shape[1 : 1 + windows.ndim // 2]
        chosen = torch.arange(grid.numel())
        if self.fraction < 1:
            chosen = chosen[torch.rand(len(chosen), generator=self._generator) < self.fraction]
        chunk_size = max(1, MAX_ELEMENTS // self.gram.shape[:2].numel())
        for chunk in chosen.to(windows.device).split(chunk_size):
            index: tuple[slice | Tensor, ...] = (slice(None), *torch.unravel_index(chunk, grid))
            yield windows[index].flatten(2)


def _patches(x: Tensor, conv: _ConvNd) -> Iterator[Tensor]:
    """Yield views of the patches of a few samples, of shape (groups, samples, positions…, channels, kernel…)."""
    num_dims = len(conv.kernel_size)
    if x.ndim != num_dims + 2:
        x = x[None]
    mode = "constant" if conv.padding_mode == "zeros" else conv.padding_mode
    each = x[:1].numel()
    for part in x.split(max(1, MAX_ELEMENTS // max(1, each))):
        # The padding that torch itself applies, also for `padding="same"`, which need not be symmetric.
        windows = pad(part, conv._reversed_padding_repeated_twice, mode)
        sizes = zip(conv.kernel_size, conv.stride, conv.dilation, strict=True)
        for dim, (size, stride, dilation) in enumerate(sizes, start=2):
            windows = windows.unfold(dim, dilation * (size - 1) + 1, stride)[..., ::dilation]
        windows = windows.unflatten(1, (conv.groups, -1))
        positions = range(3, 3 + num_dims)
        kernel = range(3 + num_dims, 3 + 2 * num_dims)
        yield windows.permute(1, 0, *positions, 2, *kernel)
