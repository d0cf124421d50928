"""Gradients of many tensors as the rows of one matrix, one row per worker, in shards of equal length."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd._tensors.devices import foreach_copy_
from lightning_sgd.functional.distributed.flat_buffers import real, unique
from lightning_sgd.functional.precision import accumulation_dtype


class FlatGradients:
    """A matrix with one row per worker of this rank, in which the gradient of each tensor has a place.

    Rows are padded with zeros to ``num_shards`` shards of equal length. Tensors without a gradient have zeros in their
    places.

    A row is cut into b buckets, and each bucket into n pieces. Shard i, of length s = b⌈d/nb⌉, consists of piece i of
    every bucket: whichever bucket is complete first, there is equally much to send to every rank.

    Args:
        tensors: Real or complex floating-point tensors on one device; duplicates share one place.
        num_shards: Number of shards [n].
        num_rows: Number of workers [k].
        count_buckets: Maps ⌈d/n⌉ to the number of buckets [b]; by default there is one.

    Attributes:
        rows: The matrix, of shape (k, ns), in 32 bits or more.
        sizes: Number of real elements of each tensor.
        numel: Number of real elements of all tensors [d].
        used: For each tensor, whether any of the rows packed since :meth:`clear` had a gradient of it.
        num_packed: Number of rows packed since then.

    Example:
        >>> weight, bias = torch.ones(2, requires_grad=True), torch.ones(1, requires_grad=True)
        >>> (3 * weight).sum().backward()
        >>> gradients = FlatGradients([weight, bias], num_shards=2)
        >>> gradients.pack()
        >>> gradients.rows
        tensor([[3., 3., 0., 0.]])
        >>> gradients.used
        [True, False]
    """

    def __init__(
        self,
        tensors: Sequence[Tensor],
        num_shards: int,
        num_rows: int = 1,
        count_buckets: Callable[[int], int] | None = None,
    ) -> None:
        self.tensors = unique(tensors)
        self._shapes = [real(tensor).shape for tensor in self.tensors]
        self.sizes = [shape.numel() for shape in self._shapes]
        self.numel = sum(self.sizes)
        # Rounded up, because shards of an all-to-all must be of equal length; the padding is zero in every row.
        least = -(-self.numel // num_shards)
        self.num_buckets = 1 if count_buckets is None else count_buckets(least)
        self.num_shards = num_shards
        self.shard_size = least + -least % self.num_buckets
        shape = num_rows, self.shard_size * num_shards
        self.rows = torch.zeros(shape, dtype=self._dtype(), device=self._device())
        self._kept: dict[tuple[int, torch.dtype], list[Tensor]] = {}
        self.clear()

    @property
    def num_bytes(self) -> int:
        """Size of one gradient, in bytes."""
        return self.numel * self.rows.element_size()

    def holds(self, tensors: Sequence[Tensor]) -> bool:
        """Return whether the buffer was built for exactly these tensors, in this order."""
        return list(map(id, self.tensors)) == list(map(id, unique(tensors)))

    def clear(self) -> None:
        """Start the next step without rows."""
        self.num_packed = 0
        self.used = [False] * len(self.tensors)

    def reserve(self, num_rows: int) -> None:
        """Make room for ``num_rows`` rows; packed rows are kept."""
        missing = num_rows - len(self.rows)
        if missing > 0:
            self.rows = torch.cat([self.rows, self.rows.new_zeros(missing, self.rows.shape[1])])
            self._kept = {}

    @torch.no_grad()
    def pack(self, factor: float = 1.0, *, absent: bool = False) -> None:
        """Copy the gradients into the next row.

        Args:
            factor: Factor of the row.
            absent: Whether there is no gradient at all; the row is then NaN.
        """
        self.reserve(self.num_packed + 1)
        row = self.rows[self.num_packed]
        self.num_packed += 1
        if absent:
            # NaN tells a missing gradient from a gradient of zero, and travels with the row without a message of its
            # own.
            row[: self.numel].fill_(torch.nan)
            return
        into = []
        source = []
        for index, (tensor, view) in enumerate(zip(self.tensors, self.views(row), strict=True)):
            gradient = tensor.grad
            if gradient is None:
                # The row still holds the values of an earlier step.
                view.zero_()
                continue
            expect_dense(gradient)
            self.used[index] = True
            into.append(view)
            source.append(real(gradient) if gradient.is_complex() else gradient)
        foreach_copy_(into, source)
        if factor != 1.0:
            row.mul_(factor)

    @torch.no_grad()
    def unpack(self, row: Tensor, used: Sequence[bool], factor: float = 1.0) -> None:
        """Copy a row into the gradients of the tensors.

        Args:
            row: Tensor of shape (ns,).
            used: For each tensor whether it gets a gradient; the others get ``None``.
            factor: Factor of the row, applied in place.
        """
        if factor != 1.0:
            row.mul_(factor)
        into = []
        source = []
        for tensor, view, is_used in zip(self.tensors, self.views(row), used, strict=True):
            if not is_used:
                # An optimizer skips `None`, but decays weights and moves momentum for a gradient of zeros.
                tensor.grad = None
                continue
            if (gradient := tensor.grad) is None:
                gradient = torch.empty_like(tensor)
                tensor.grad = gradient
            into.append(real(gradient) if gradient.is_complex() else gradient)
            source.append(view)
        foreach_copy_(into, source)

    def views(self, row: Tensor) -> list[Tensor]:
        """Return the parts of a row, of shape (ns,), in the shapes of the tensors."""
        # Only views of the matrix are cached: others would keep their memory alive.
        is_own = row.is_contiguous() and row.untyped_storage() is self.rows.untyped_storage()
        cache = self._kept if is_own else {}
        key = (row.data_ptr(), row.dtype)
        if key not in cache:
            parts = torch.split(row[: self.numel], self.sizes)
            cache[key] = [part.view(shape) for part, shape in zip(parts, self._shapes, strict=True)]
        return list(cache[key])

    def pieces(self, rows: Tensor) -> Tensor:
        """View rows of shape (…, ns) by bucket and shard, in the shape (…, b, n, s/b)."""
        shape = self.num_buckets, self.num_shards, self.shard_size // self.num_buckets
        return rows.view(*rows.shape[:-1], *shape)

    def tensors_by_bucket(self) -> list[list[int]]:
        """List for each bucket the indices of the tensors that lie in it, wholly or in part."""
        length = self.rows.shape[1] // self.num_buckets
        begin = 0
        members: list[list[int]] = [[] for _ in range(self.num_buckets)]
        for index, size in enumerate(self.sizes):
            for bucket in members[begin // length : (begin + size - 1) // length + 1]:
                bucket.append(index)
            begin += size
        return members

    def _dtype(self) -> torch.dtype:
        # One type for the whole row, the widest: distances between gradients are taken over all parameters at once.
        dtype = torch.float32
        for tensor in self.tensors:
            dtype = torch.promote_types(dtype, accumulation_dtype(real(tensor).dtype))
        return dtype

    def _device(self) -> torch.device:
        devices = list(dict.fromkeys(tensor.device for tensor in self.tensors))
        remedy = "Gradients are aggregated as one vector; keep the module on one device."
        expect(len(devices) < 2, "parameters", "on one device", list(map(str, devices)), remedy)
        return devices[0] if devices else torch.device("cpu")


def are_finite(gradients: Sequence[Tensor]) -> bool:
    """Tell whether dense or sparse gradients are all finite, without a copy and with one wait for the device.

    Example:
        >>> are_finite([torch.tensor([3e38, 3e38])]), are_finite([torch.ones(2), torch.tensor([torch.nan])])
        (True, False)
    """
    values = [x.coalesce().values() if x.is_sparse else x for x in gradients]
    # The Euclidean norm is the fastest, but that of finite numbers may overflow.
    if torch.nn.utils.get_total_norm(values).isfinite():
        return True
    return all(bool(x.isfinite().all()) for x in values)


def expect_dense(gradient: Tensor) -> None:
    """Raise where a gradient is sparse."""
    # Not `expect` alone: this runs for every parameter in every step.
    if gradient.is_sparse:
        remedy = "Set sparse=False in the embedding."
        expect(False, "gradients", "dense where they are aggregated", Words("a sparse one"), remedy)
