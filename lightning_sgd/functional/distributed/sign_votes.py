"""Signs as single bits: packing, counting and majority votes on whole words.

A sign is a boolean, ``True`` for +1. Eight signs make a byte, the first one in its lowest bit. Counts of many votes
are kept as bit-planes: words whose bits are the lowest digits of 64 counts, words for the next digits, and so on. So
votes are counted without unpacking, by the adders of a processor written as operations on words.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd._tensors.devices import chunks, upload


def pack_signs(signs: Tensor) -> Tensor:
    """Pack eight signs into each byte.

    Args:
        signs: Boolean tensor of shape (…, d), ``True`` for +1.

    Returns:
        Bytes of shape (…, ⌈d/8⌉); the bits after the last sign are 0.

    Example:
        >>> signs = torch.tensor([1, 0, 1, 1, 0, 0, 0, 0, 1, 1], dtype=torch.bool)
        >>> pack_signs(signs)
        tensor([13,  3], dtype=torch.uint8)
    """
    _expect_type(signs, torch.bool, "signs", "Write `gradient > 0`.")
    if signs.device.type == "cpu":
        return torch.from_numpy(np.packbits(signs.numpy(), axis=-1, bitorder="little"))
    missing = -signs.shape[-1] % 8
    if missing or signs.storage_offset() % 8 or not signs.is_contiguous():
        signs = torch.nn.functional.pad(signs, (0, missing))  # a copy, which is aligned
    # One product takes the sum of eight bytes, weighted by powers of two, into the highest byte of their word.
    sums = signs.reshape(-1).view(torch.int64) * 0x0102040810204080
    packed = sums.view(torch.uint8)[7::8].clone(memory_format=torch.contiguous_format)
    return packed.view(*signs.shape[:-1], signs.shape[-1] // 8)


def unpack_signs(packed: Tensor, num: int) -> Tensor:
    """Undo :func:`pack_signs`.

    Args:
        packed: Bytes of shape (…, m).
        num: Number of signs [d], at most 8m.

    Returns:
        Boolean tensor of shape (…, d).

    Example:
        >>> unpack_signs(torch.tensor([13, 3], dtype=torch.uint8), 10).int()
        tensor([1, 0, 1, 1, 0, 0, 0, 0, 1, 1], dtype=torch.int32)
    """
    _expect_type(packed, torch.uint8, "packed", "Use the output of `pack_signs`.")
    most = 8 * packed.shape[-1]
    expect(0 <= num <= most, "num", f"between 0 and {most}", num, "A byte holds eight signs.")
    if packed.device.type == "cpu":
        places = np.unpackbits(packed.numpy(), axis=-1, count=num, bitorder="little")
        return torch.from_numpy(places.view(np.bool_))
    words = (
        _table(0, torch.int8, packed.device)
        .view(torch.int64)
        .flatten()
        .index_select(0, packed.flatten().int())
    )
    return words.view(torch.bool).view(*packed.shape[:-1], most)[..., :num]


def write_signs(out: Tensor, packed: Tensor, scale: Tensor | None = None) -> None:
    """Fill a contiguous vector with ±1 or ±``scale`` by packed signs, in one pass.

    Example:
        >>> write_signs(out := torch.empty(3), torch.tensor([5], dtype=torch.uint8), torch.tensor(2.0))
        >>> out
        tensor([ 2., -2.,  2.])
    """
    table = _table(-1, out.dtype, out.device)
    if scale is not None:
        table = table * scale
    num_whole, rest = divmod(len(out), 8)
    for rows, part in chunks(out[: 8 * num_whole].view(-1, 8), packed[:num_whole]):
        torch.index_select(table, 0, part.int(), out=rows)
    if rest:
        out[-rest:] = table.index_select(0, packed[num_whole, None].int())[0, :rest]


@cache
def _table(low: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return for each byte its eight bits, as 1 and ``low``."""
    rows = [[byte >> bit & 1 or low for bit in range(8)] for byte in range(256)]
    return upload(torch.tensor(rows, dtype=dtype, device="cpu"), device)


def majority_vote(votes: Tensor, ties: Tensor | None = None) -> Tensor:
    r"""Compute the element-wise majority vote of packed signs.

    Cost: about 5n operations on words of 64 signs, for n voters.

    Args:
        votes: Packed signs of shape (n, m), a row for each voter.
        ties: Packed signs of shape (m,) that break ties; required if n is even.

    Returns:
        Packed signs of shape (m,).

    Raises:
        ValueError: If the votes are not packed, or ``ties`` is missing.

    Example:
        >>> votes = pack_signs(torch.tensor([[1, 1, 0], [1, 0, 0], [0, 1, 0]], dtype=torch.bool))
        >>> unpack_signs(majority_vote(votes), 3).int()
        tensor([1, 1, 0], dtype=torch.int32)
    """
    _expect_type(votes, torch.uint8, "votes", "Pack them with `pack_signs`.")
    expect(
        votes.ndim == 2 and len(votes) > 0, "votes", "of shape (n, m)", votes.shape, "Stack them."
    )
    known = ties is not None or len(votes) % 2 == 1
    remedy = "An even number of voters can tie; pass random signs to break ties without bias."
    expect(known, "ties", "packed signs", None, remedy)
    count = count_planes([list(as_words(votes))])
    won, tied = decide(count, len(votes))
    if ties is not None:
        won |= tied & as_words(ties)
    return won.view(torch.uint8)[: votes.shape[1]]


def as_words(packed: Tensor) -> Tensor:
    """View bytes of shape (…, m) as words of 64 signs, of shape (…, ⌈m/8⌉); copied if m is no multiple of 8."""
    missing = -packed.shape[-1] % 8
    if missing:
        packed = torch.nn.functional.pad(packed, (0, missing))
    return packed.contiguous().view(torch.int64)


def count_planes(digits: Sequence[Sequence[Tensor]]) -> list[Tensor]:
    """Add up binary numbers in every place at once.

    Args:
        digits: For each power of two, from the lowest, words of shape (w,) that hold digits of this weight.

    Returns:
        The digits of the sum, words of shape (w,) for each power of two.

    Example:
        >>> one, none = torch.tensor([-1]), torch.tensor([0])
        >>> [int(plane) for plane in count_planes([[one, none, one]])]
        [0, -1]
    """
    columns = [list(column) for column in digits]
    planes: list[Tensor] = []
    for weight, column in enumerate(columns):
        # `columns` grows while it is walked: carries belong to the next power of two.
        while len(column) > 1:
            total, carry = _add(column.pop(), column.pop(), column.pop() if column else None)
            column.append(total)
            if weight + 1 == len(columns):
                columns.append([])
            columns[weight + 1].append(carry)
        planes += column
    return planes


def _add(a: Tensor, b: Tensor, c: Tensor | None) -> tuple[Tensor, Tensor]:
    """Add up to three digits in every place: the digit of the sum, and the carry."""
    half, carry = a ^ b, a & b
    if c is None:
        return half, carry
    carry |= half & c
    half ^= c
    return half, carry


class Decision(NamedTuple):
    """The outcome of a vote, in words of 64 places.

    Attributes:
        won: Where more than half of the votes are +1.
        tied: Where exactly half of them are.
    """

    won: Tensor
    tied: Tensor


def decide(planes: Sequence[Tensor], num_votes: int) -> Decision:
    """Compare the counts of votes for +1, see :func:`count_planes`, with half of the number of votes."""
    half = num_votes // 2
    won = torch.zeros_like(planes[0])
    equal = torch.full_like(planes[0], -1)
    # Digit by digit from the highest: the first one in which they differ decides.
    for weight in reversed(range(max(len(planes), half.bit_length()))):
        plane = planes[weight] if weight < len(planes) else torch.zeros_like(won)
        if half >> weight & 1:
            equal &= plane
        else:
            won |= equal & plane
            equal &= ~plane
    return Decision(won, equal if num_votes % 2 == 0 else torch.zeros_like(equal))


def counts(planes: Sequence[Tensor], num: int, *, dtype: torch.dtype = torch.int32) -> Tensor:
    """Return the counts of the first ``num`` places as numbers, of shape (num,)."""
    total = unpack_signs(planes[0].view(torch.uint8), num).view(torch.uint8).to(dtype)
    for weight, plane in enumerate(planes[1:], 1):
        total.add_(unpack_signs(plane.view(torch.uint8), num).view(torch.uint8), alpha=2**weight)
    return total


def _expect_type(tensor: object, dtype: torch.dtype, name: str, remedy: str) -> None:
    got = tensor.dtype if isinstance(tensor, Tensor) else tensor
    words = {torch.bool: "a boolean tensor", torch.uint8: "a uint8 tensor"}[dtype]
    expect(got == dtype, name, words, Words(str(got)), remedy)
    assert isinstance(tensor, Tensor)
    expect(tensor.ndim > 0, name, "at least one-dimensional", tensor, "Add a dimension.")
