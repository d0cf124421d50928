"""The vote on the signs of one optimizer's gradient, of which every rank counts one shard."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import repeat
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
    write_signs,
)
from lightning_sgd.functional.distributed.stochastic_sign import (
    mean_magnitude,
    subtract_signs_,
    vote_feedback,
)
from lightning_sgd.strategies._comm.all_to_all import AllToAll
from lightning_sgd.strategies._comm.collectives import Purpose
from lightning_sgd.strategies.stochastic_sign.vote_weights import VoteWeights

Ties: TypeAlias = Literal["random", "previous"]
FeedbackRule: TypeAlias = Literal["scaled", "vote"]

Margins: TypeAlias = Callable[[slice, int], Tensor]
"""Maps a block of a shard and a divisor to the sums of its votes, divided by that."""

WORD = 64
"""Signs in a word; shards are made of whole words."""

BLOCK = 2**18
"""Coordinates at a time on a CPU, so that their noise stays in the cache."""


class SignVote:
    """Packs the signs of this rank's workers, and decides about its shard of the coordinates.

    With error feedback the outcome is not the majority: what the signs of one step leave out of the mean vote is added
    in the next.

    Args:
        num_ranks: Number of ranks [n].
        ties: What counts where votes are equal: a coin, or the outcome of the last vote.
        feedback_rule: What a step takes from the residual: its ``scaled`` signs, or one ``vote``.
        weights: Of the ranks' votes, if they are not equal.

    Attributes:
        numel: Number of coordinates [d].
    """

    def __init__(
        self,
        rank: int,
        num_ranks: int,
        ties: Ties,
        *,
        error_feedback: bool,
        feedback_rule: FeedbackRule = "scaled",
        weights: VoteWeights | None = None,
    ) -> None:
        self.rank = rank
        self.num_ranks = num_ranks
        self.ties = ties
        self.error_feedback = error_feedback
        self.feedback_rule = feedback_rule
        self.weights = weights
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
    def is_scaled(self) -> bool:
        """Whether the outcome has a scale besides its signs."""
        return self.error_feedback and self.feedback_rule == "scaled"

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
        self.numel = numel
        self._loaded = None
        self._memory = None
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

    def forget(self, spans: list[slice]) -> None:
        """Drop the residual of some coordinates. The last outcome, which only breaks ties, goes with all of them."""
        if not self.error_feedback:
            numel = self.numel if self._loaded is None else len(self._loaded)
            if sum(x.stop - x.start for x in spans) == numel:
                self._loaded = None
                self._memory = None
            return
        for memory, begin in (self._loaded, 0), (self._memory, self.rank * self.shard_size):
            for span in spans:
                if memory is not None:
                    memory[max(span.start - begin, 0) : max(span.stop - begin, 0)].zero_()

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

    def find_zeros(self, rows: Tensor) -> Tensor:
        """Pack which coordinates are zero in all rows, of shape (k, d), into the words of all shards."""
        zeros = rows.new_full((self.num_ranks * self.num_words,), -1, dtype=torch.int64)
        for row in rows:
            zeros &= self.draw(row[None], 1, torch.logical_not)[0]
        return zeros

    def decide(
        self,
        digits: Sequence[Sequence[Tensor]],
        num_votes: int,
        unused: Tensor | None,
        generator: torch.Generator,
        has_voted: Sequence[bool] = (),
    ) -> Tensor:
        """Count the votes for this rank's shard.

        Args:
            digits: For each power of two, words from all ranks that hold digits of this weight.
            num_votes: Number of workers that voted.
            unused: Which coordinates of the shard have no gradient on any rank, of shape (s,), if there are any.
            generator: Source of the coins.
            has_voted: For each rank whether it has voted; required with weights.

        Returns:
            Bytes for all ranks: the packed signs, their scale if they have one, and what the weights depend on.
        """
        if self.weights is None:
            planes = count_planes(digits)
            won, tied = decide(planes, num_votes)
            ties = tied if num_votes % 2 == 0 else None
            margins = partial(_counted_margins, planes, num_votes)
            return self._conclude(won, ties, margins, num_votes, unused, generator)
        votes = torch.stack(list(digits[0])).view(torch.uint8)
        sums = self.weights.margins(votes, has_voted)
        won, tied = as_words(pack_signs(sums > 0)), as_words(pack_signs(sums == 0))
        outcome = self._conclude(
            won, tied, lambda block, divisor: sums[block] / divisor, num_votes, unused, generator
        )
        return torch.cat([outcome, self.weights.compare(votes, outcome, self.num_own, unused)])

    def _conclude(
        self,
        won: Tensor,
        tied: Tensor | None,
        margins: Margins,
        num_votes: int,
        unused: Tensor | None,
        generator: torch.Generator,
    ) -> Tensor:
        self._tied = None if tied is None else (tied.view(torch.uint8), self.num_own)
        if self.error_feedback:
            return self._feed_back(margins, num_votes, unused, won.device)
        if tied is not None:
            won |= tied & self._tie_breakers(won, generator)
        if self.ties == "previous":
            self._memory = None  # before the next is allocated
            self._memory = unpack_signs(won.view(torch.uint8), self.shard_size).view(torch.uint8)
        return won.view(torch.uint8)

    def _tie_breakers(self, like: Tensor, generator: torch.Generator) -> Tensor:
        if self.ties == "previous" and self._memory is not None:
            blocks = _blocks(like, self.shard_size)
            return as_words(torch.cat([pack_signs(self._memory[c].bool()) for c, _ in blocks]))
        coins = torch.empty(like.nbytes, dtype=torch.uint8, device=like.device)
        return coins.random_(0, 256, generator=generator).view(torch.int64)

    def _feed_back(
        self, margins: Margins, num_votes: int, unused: Tensor | None, device: torch.device
    ) -> Tensor:
        own = self.num_own
        if self._memory is None:
            self._memory = torch.zeros(self.shard_size, dtype=torch.float32, device=device)
        memory = self._memory[:own]
        # Where nobody takes a step, nothing is left out.
        used = None if unused is None else ~unused[:own]
        signs = memory.new_zeros(self.shard_size // 8, dtype=torch.uint8)
        if not self.is_scaled:
            for coordinates, packed in _blocks(memory, own):
                mask = None if used is None else used[coordinates]
                sent = vote_feedback(memory[coordinates], margins(coordinates, 1), mask)
                signs[packed] = pack_signs(sent)
            return signs
        for coordinates, _ in _blocks(memory, own):
            part = memory[coordinates]
            mean = margins(coordinates, num_votes)
            part += mean if used is None else mean.where(used[coordinates], 0.0)
        scale = mean_magnitude(memory, used)
        for coordinates, packed in _blocks(memory, own):
            mask = None if used is None else used[coordinates]
            signs[packed] = pack_signs(subtract_signs_(memory[coordinates], scale, mask))
        return torch.cat([signs, scale.view(1).view(torch.uint8)])

    def decode(self, outcome: Tensor, result: Tensor, is_zero: Tensor | None = None) -> Tensor:
        """Write the step direction into ``result``, of shape (d,), from the bytes of all ranks, of shape (n, bytes).

        The entries of ``is_zero`` get no step. Call it once per vote: it also updates the weights per worker.
        """
        num_bytes = self.shard_size // 8
        scales: Iterable[Tensor | None] = repeat(None)
        if self.is_scaled:
            scales = outcome[:, num_bytes : num_bytes + 4].contiguous().view(torch.float32)[:, 0]
        for part, signs, scale in zip(result.split(self.shard_size), outcome, scales, strict=False):
            write_signs(part, signs, scale)
        if is_zero is not None:
            result.masked_fill_(is_zero[: len(result)], 0)
        if self.weights is not None:
            self.weights.finish(outcome)
        return result

    def state_dict(self, exchange: AllToAll | None, step: int) -> dict[str, Any]:
        """Return what the next vote depends on, of all coordinates; all ranks must call this together."""
        whole = self.whole_memory(exchange, step) if self.remembers else None
        return {} if whole is None else {self._memory_key: whole}

    def load_state_dict(self, state: dict[str, Any], device: torch.device) -> None:
        """Continue from :meth:`state_dict`, on any number of ranks."""
        if self._memory_key in state:
            self.load_memory(state[self._memory_key].to(device))

    @property
    def _memory_key(self) -> str:
        # The residuals of the two rules have different units, so neither may load the other's.
        return "margins" if self.error_feedback and not self.is_scaled else "memory"


def _counted_margins(planes: list[Tensor], num_votes: int, block: slice, divisor: int) -> Tensor:
    digits = [plane.view(torch.uint8)[block.start // 8 : -(-block.stop // 8)] for plane in planes]
    positive = counts(
        digits, block.stop - block.start, dtype=torch.uint8 if len(digits) <= 8 else torch.int32
    )
    return (positive * torch.tensor(2 / divisor, dtype=torch.float32)).sub_(num_votes / divisor)


def _blocks(like: Tensor, num: int) -> Iterator[tuple[slice, slice]]:
    """Yield blocks of ``num`` coordinates for the device of a tensor, and the bytes of their packed signs."""
    size = block_size(like, 1, BLOCK)
    for begin in range(0, num, size):
        end = min(begin + size, num)
        yield slice(begin, end), slice(begin // 8, -(-end // 8))
