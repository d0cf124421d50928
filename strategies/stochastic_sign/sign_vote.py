"""The vote on the signs of one optimizer's gradient, of which every rank counts one shard."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal, TypeAlias

import torch
from torch import Tensor

from lightning_sgd._tensors.devices import block_size
from lightning_sgd.functional.distributed.sign_votes import (
    as_words,
    count_planes,
    counts,
    decide,
    pack_signs,
    unpack_signs,
)
from lightning_sgd.functional.distributed.stochastic_sign import mean_magnitude, subtract_signs_
from lightning_sgd.strategies._comm.all_to_all import AllToAll
from lightning_sgd.strategies._comm.collectives import Purpose

Ties: TypeAlias = Literal["random", "previous"]

WORD = 64
"""Signs in a word; shards are made of whole words."""

BLOCK = 2**18
"""Coordinates at a time on a CPU, so that their noise stays in the cache."""


class SignVote:
    """Packs the signs of this rank's workers, and decides about its shard of the coordinates.

    With error feedback the outcome is not the majority: what the signs of one step leave out of the mean vote is added
    in the next.

    Args:
        rank: This rank.
        num_ranks: Number of ranks [n].
        ties: What counts where votes are equal: a coin, or the outcome of the last vote.
        error_feedback: Whether to keep what a step leaves out.

    Attributes:
        numel: Number of coordinates [d].
    """

    def __init__(self, rank: int, num_ranks: int, ties: Ties, *, error_feedback: bool) -> None:
        self.rank, self.num_ranks, self.ties = rank, num_ranks, ties
        self.error_feedback = error_feedback
        self.numel = 0
        self._tied: tuple[Tensor, int] | None = None  # packed, and how many of the bits count
        self._memory: Tensor | None = None  # of this rank's shard, of shape (s,)
        self._loaded: Tensor | None = None  # of all coordinates, until the shards are known

    @property
    def num_words(self) -> int:
        """Words in a shard."""
        return max(1, -(-self.numel // (WORD * self.num_ranks)))

    @property
    def shard_size(self) -> int:
        """Coordinates in a shard, padding included [s]."""
        return WORD * self.num_words

    @property
    def num_own(self) -> int:
        """Coordinates in this rank's shard without the padding."""
        return min(max(self.numel - self.rank * self.shard_size, 0), self.shard_size)

    @property
    def remembers(self) -> bool:
        """Whether the next vote depends on this one."""
        return self.error_feedback or self.ties == "previous"

    @property
    def tied(self) -> float:
        """Fraction of this rank's coordinates in which the last vote was a tie; waits for the device."""
        if self._tied is None:
            return 0.0
        packed, num = self._tied
        found = (unpack_signs(packed[b], c.stop - c.start).sum() for c, b in _blocks(packed, num))
        return int(sum(found)) / max(1, num)

    # What is kept from step to step.

    def fit(self, numel: int, exchange: AllToAll | None, step: int) -> None:
        """Divide so many coordinates; if their number changes, as when layers are unfrozen, all ranks come here."""
        if numel == self.numel and self._loaded is None:
            return
        whole = self._loaded if self._loaded is not None else self.whole_memory(exchange, step)
        self.numel, self._loaded, self._memory = numel, None, None
        # Outcomes are bytes and residuals numbers: a checkpoint may be of the other setting.
        is_own = whole is not None and whole.is_floating_point() == self.error_feedback
        if whole is not None and is_own and self.remembers:
            begin = self.rank * self.shard_size
            part = whole[begin : min(begin + self.num_own, numel)]
            self._memory = whole.new_zeros(self.shard_size)
            self._memory[: len(part)] = part

    def whole_memory(self, exchange: AllToAll | None, step: int) -> Tensor | None:
        """Gather what is kept of all coordinates, of shape (d,); all ranks must call this together."""
        if self._loaded is not None or self._memory is None:
            return self._loaded
        if exchange is None:
            return self._memory[: self.numel].clone()
        return exchange.all_gather(self._memory, Purpose.STATE, step).flatten()[: self.numel]

    def load_memory(self, whole: Tensor) -> None:
        """Continue from :meth:`whole_memory`, on any number of ranks."""
        self._loaded = whole

    # One step.

    def draw(self, rows: Tensor, num_rows: int, draw: Callable[[Tensor], Tensor]) -> Tensor:
        """Draw and pack signs, and add up those of this rank's workers.

        Args:
            rows: Gradients of shape (k, d), without those that are left out.
            num_rows: Number of workers, with them: it decides how many digits are sent.
            draw: Maps some coordinates of one gradient to signs.

        Returns:
            Digits of the counts, as words of shape (digits, n · words of a shard).
        """
        planes = torch.zeros(
            (num_rows.bit_length(), self.num_ranks * self.num_words),
            dtype=torch.int64,
            device=rows.device,
        )
        if not len(rows):
            return planes
        for coordinates, _ in _blocks(rows, self.numel):
            packed = [as_words(pack_signs(draw(row[coordinates]))) for row in rows]
            first = coordinates.start // WORD
            for plane, digit in zip(planes, count_planes([packed]), strict=False):
                plane[first : first + len(digit)] = digit
        return planes

    def decide(
        self,
        digits: Sequence[Sequence[Tensor]],
        num_votes: int,
        unused: Tensor | None,
        generator: torch.Generator,
    ) -> Tensor:
        """Count the votes for this rank's shard.

        Args:
            digits: For each power of two, words from all ranks that hold digits of this weight.
            num_votes: Number of workers that voted.
            unused: Which coordinates of the shard have no gradient on any rank, of shape (s,), if there are any.
            generator: Source of the coins.

        Returns:
            Bytes for all ranks: the packed signs, and with error feedback their scale.
        """
        planes = count_planes(digits)
        won, tied = decide(planes, num_votes)
        self._tied = (tied.view(torch.uint8), self.num_own) if num_votes % 2 == 0 else None
        if self.error_feedback:
            return self._feed_back(planes, num_votes, unused)
        if num_votes % 2 == 0:
            won |= tied & self._tie_breakers(won, generator)
        if self.ties == "previous":
            self._memory = won.new_empty(self.shard_size, dtype=torch.uint8)
            _unpack_into(self._memory, won.view(torch.uint8))
        return won.view(torch.uint8)

    def _tie_breakers(self, like: Tensor, generator: torch.Generator) -> Tensor:
        if self.ties == "previous" and self._memory is not None:
            blocks = _blocks(like, self.shard_size)
            return as_words(torch.cat([pack_signs(self._memory[c].bool()) for c, _ in blocks]))
        coins = torch.empty(like.nbytes, dtype=torch.uint8, device=like.device)
        return coins.random_(0, 256, generator=generator).view(torch.int64)

    def _feed_back(self, planes: list[Tensor], num_votes: int, unused: Tensor | None) -> Tensor:
        own = self.num_own
        if self._memory is None:
            self._memory = torch.zeros(
                self.shard_size, dtype=torch.float32, device=planes[0].device
            )
        memory = self._memory[:own]
        # Where nobody takes a step, nothing is left out.
        used = None if unused is None else ~unused[:own]
        for coordinates, packed in _blocks(memory, own):
            digits = [plane.view(torch.uint8)[packed] for plane in planes]
            part = memory[coordinates]
            mean = counts(digits, len(part)).float().mul_(2 / num_votes).sub_(1)
            part += mean if used is None else mean.where(used[coordinates], 0.0)
        scale = mean_magnitude(memory, used)
        signs = memory.new_zeros(self.shard_size // 8, dtype=torch.uint8)
        for coordinates, packed in _blocks(memory, own):
            mask = None if used is None else used[coordinates]
            signs[packed] = pack_signs(subtract_signs_(memory[coordinates], scale, mask))
        return torch.cat([signs, scale.view(1).view(torch.uint8)])

    def decode(self, outcome: Tensor, result: Tensor) -> Tensor:
        """Write the step direction into ``result``, of shape (d,), from the bytes of all ranks, of shape (n, bytes)."""
        num_bytes = self.shard_size // 8
        _unpack_into(result, outcome[:, :num_bytes].reshape(-1))
        result.mul_(2).sub_(1)
        if self.error_feedback:
            scales = outcome[:, num_bytes:].contiguous().view(torch.float32)[:, 0]
            for part, scale in zip(result.split(self.shard_size), scales, strict=False):
                part.mul_(scale)
        return result

    def state_dict(self, exchange: AllToAll | None, step: int) -> dict[str, Any]:
        """Return what the next vote depends on, of all coordinates; all ranks must call this together."""
        whole = self.whole_memory(exchange, step) if self.remembers else None
        return {} if whole is None else {"memory": whole}


def _blocks(like: Tensor, num: int) -> Iterator[tuple[slice, slice]]:
    """Yield blocks of ``num`` coordinates for the device of a tensor, and the bytes of their packed signs."""
    size = block_size(like, 1, BLOCK)
    for begin in range(0, num, size):
        end = min(begin + size, num)
        yield slice(begin, end), slice(begin // 8, -(-end // 8))


def _unpack_into(out: Tensor, signs: Tensor) -> None:
    for coordinates, packed in _blocks(out, len(out)):
        part = out[coordinates]
        part.copy_(unpack_signs(signs[packed], len(part)))
