"""The rounding errors that one rank keeps from one all-reduce of quantized displacements to the next."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from typing import TypeAlias

import torch
from torch import Tensor

from lightning_sgd._tensors.devices import chunks
from lightning_sgd.functional.distributed.flat_buffers import BLOCK, aligned_starts
from lightning_sgd.functional.distributed.quantization import WireFormat, in_chunks, rotate

Places: TypeAlias = Sequence[Mapping[Tensor, int]]
"""For each buffer its parameters, in order, with their numbers of elements in it."""


class ErrorFeedback:
    """One rank's side of an all-reduce of quantized displacements, with error feedback in both directions.

    Each rank packs its displacement in n rows. Rank i averages the i-th rows of all ranks in float32 or better, and
    packs the result. Every rank decodes the same bytes, so all agree bitwise.

    Args:
        part: An index and a count. This rank sends that one of so many equal slices of the blocks.

    Attributes:
        residuals: Rounding errors by direction and index of the buffer, such as ``sent 0``.
        alignment: That of the residuals, which differs from the format's if they come from another or from 0.5.0.
    """

    def __init__(self, wire: WireFormat, part: tuple[int, int] = (0, 1)) -> None:
        self.wire = wire
        self.part = part
        self.alignment = wire.alignment
        self.residuals: dict[str, Tensor] = {}

    def slice_of(self, num_blocks: int) -> slice:
        """Return this rank's part of a buffer's blocks. All are equally long, so it may reach beyond them."""
        index, count = self.part
        length = -(-num_blocks // count)
        return slice(index * length, (index + 1) * length)

    def encode(
        self,
        index: int,
        weights: Tensor,
        origin: Tensor,
        num_rows: int,
        *,
        is_finite: bool,
        flag: Tensor | None = None,
    ) -> Tensor:
        """Return this rank's slice of the displacement of some blocks, as bytes of shape (n, m, …).

        They hold a NaN if ``flag`` is true, which tells all ranks without a message.
        """
        mine = self.slice_of(len(weights))
        per_row = -(-(mine.stop - mine.start) // num_rows)
        errors = self._residual(f"sent {index}", num_rows * per_row, weights, weights.dtype)
        if flag is not None:
            errors[:1].masked_fill_(flag, torch.nan)
        out = errors.new_empty(len(errors), self.wire.block_bytes, dtype=torch.uint8)
        in_chunks(self.wire.encode, weights[mine], origin[mine], errors, out, is_finite=is_finite)
        return out.view(num_rows, per_row, self.wire.block_bytes)

    def combine(self, index: int, dtype: torch.dtype, rows: Tensor) -> Tensor:
        """Return the packed mean of the rows that this rank has received."""
        out = torch.empty_like(rows[0])
        errors = self._residual(f"returned {index}", len(out), rows, dtype)
        # Fewer at a time, since training may be using the memory of the device meanwhile.
        in_chunks(self.wire.combine, rows, errors, out, num_chunks=2)
        return out

    def _residual(self, key: str, num_blocks: int, like: Tensor, dtype: torch.dtype) -> Tensor:
        residual = self.residuals.get(key)
        if residual is not None and key.replace("sent", "returned") not in self.residuals:
            # After `release_row`, the number of rows may have changed, and with it the padding.
            residual = torch.constant_pad_nd(residual, [0, 0, 0, num_blocks - len(residual)])
        elif residual is None or len(residual) != num_blocks:
            residual = like.new_zeros(num_blocks, BLOCK, dtype=dtype)
        self.residuals[key] = residual.to(like.device, dtype)  # checkpoints are loaded onto the CPU
        return self.residuals[key]

    def release_row(self, rank: int, factor: float = 1.0) -> None:
        """Move the errors of the row that this rank has combined into its own, and multiply those by a factor."""
        for key in [key for key in self.residuals if key.startswith("sent")]:
            sent = self.residuals[key]
            returned = self.residuals.pop("returned" + key[4:], None)
            if returned is not None and rank * len(returned) < len(sent):
                rows = sent.view(-1, *returned.shape)
                rows[rank].add_(returned.to(sent), alpha=len(rows))  # which the mean divides again
            sent.mul_(factor)

    def forget(self, params: Set[Tensor], places: Places, rank: int) -> None:
        """Drop the errors of some parameters."""
        for key, errors in self.residuals.items():
            direction, index = key.split()
            sizes = places[int(index)]
            starts, mine = self._layout(sizes.values())
            first = mine.start * BLOCK
            if direction == "returned":
                first += rank * errors.numel()
            parts = errors.view(-1).tensor_split([max(start - first, 0) for start in starts[1:]])
            for param, part in zip(sizes, parts, strict=True):
                if param in params:
                    part.zero_()

    def relayout(
        self, before: Places, after: Places, rank: int, join: Callable[[Tensor], Tensor]
    ) -> None:
        """Move the errors to other places, with the format's alignment; ``join`` concatenates the slices of all."""
        self.release_row(rank)
        errors: dict[Tensor, Tensor] = {}
        for index, sizes in enumerate(before):
            sent = self.residuals.pop(f"sent {index}", None)
            if sent is None:
                continue
            starts, mine = self._layout(sizes.values())
            device = next(iter(sizes), sent).device
            whole = join(self._rotate_(sent[: mine.stop - mine.start].to(device)).flatten())
            for (param, size), start in zip(sizes.items(), starts, strict=True):
                errors[param] = whole[start:][:size]
        self.residuals = {}
        self.alignment = self.wire.alignment
        for index, sizes in enumerate(after):
            starts, mine = self._layout(sizes.values())
            pairs = zip(sizes, starts, strict=True)
            if kept := [(errors[param], start) for param, start in pairs if param in errors]:
                self.residuals[f"sent {index}"] = self._rotate_(_in_blocks(kept, mine))

    def _layout(self, sizes: Iterable[int]) -> tuple[list[int], slice]:
        """Return the element at which each place begins, and this rank's blocks."""
        *starts, end = aligned_starts(sizes, self.alignment)
        return starts, self.slice_of(-(-end // BLOCK))

    def _rotate_(self, blocks: Tensor) -> Tensor:
        if self.wire.is_rotated:
            for (some,) in chunks(blocks):
                some.copy_(rotate(some))
        return blocks


def _in_blocks(errors: list[tuple[Tensor, int]], mine: slice) -> Tensor:
    """Return a slice of the blocks in which each error begins at its start."""
    like, _ = errors[0]
    blocks = like.new_zeros(mine.stop - mine.start, BLOCK)
    for error, start in errors:
        offset = start - mine.start * BLOCK
        into = blocks.view(-1)[max(offset, 0) :]
        values = error[max(-offset, 0) :]
        into[: len(values)] = values[: len(into)]
    return blocks
