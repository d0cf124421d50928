"""Sample a rank's weights, and tell whether its whole model has returned to earlier ones."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lightning_sgd._tensors.shards import local_part
from lightning_sgd.functional.distributed.flat_buffers import elements

WIDTH = 32
"""Elements that are sampled of each parameter."""

LINE_LENGTH = 2**16
"""The most elements of a parameter that enter the checksum."""

MAX_REMEMBERED = 2**15
"""Hashes of samples that are kept; a step adds one."""


class Sample(NamedTuple):
    """For each device and dtype the elements, then the checksums; and their places in a matrix."""

    parts: list[Tensor]
    columns: Tensor

    def matrix(self, parts: Sequence[Tensor]) -> Tensor:
        """Arrange the parts, once on the CPU, in one row of bits per parameter and a last one for the checksum."""
        zeros = torch.zeros(WIDTH, dtype=torch.float64, device="cpu")
        half = len(parts) // 2
        joined = torch.cat([*parts[:half], sum(parts[half:], zeros), zeros])
        return (joined[self.columns] + 0.0).view(torch.int64)  # −0 must have the hash of 0


class Sampler:
    """Copies the elements in the middle of each parameter, with three kernels per device and dtype.

    Training may never touch the middle of an embedding. So a sample ends with a checksum of one line of each parameter,
    along its longest dimension. Checkpoints hold hashes of samples, so this format must stay.
    """

    def __init__(self, params: Iterable[Tensor]) -> None:
        kept = [x for x in params if (x.is_floating_point() or x.is_complex()) and x.itemsize > 1]
        self.params = sorted(kept, key=lambda x: (x.is_cpu, str(x.dtype)))
        self.addresses: list[int] | None = None

    @torch.no_grad()
    def take(self) -> Sample:
        """Return a sample on the devices."""
        if (addresses := _addresses(self.params)) != self.addresses:
            self.addresses = addresses
            tensors = list(map(_readable, self.params))
            groups = [list(each) for _, each in groupby(tensors, lambda x: (x.device, x.dtype))]
            self._views = [list(map(_middle, group)) for group in groups]
            self._lines = list(map(_lines, groups))
            # Short rows repeat their elements, and empty ones point to a final zero.
            lengths = torch.tensor([min(WIDTH, x.numel()) for x in tensors]).long()[:, None]
            columns = lengths.cumsum(0) - lengths + torch.arange(WIDTH) % lengths.clamp(min=1)
            checksum = lengths.sum() + torch.arange(WIDTH)[None]
            self._columns = torch.cat([columns.where(lengths > 0, lengths.sum() + WIDTH), checksum])
        words = (torch.cat(each).view(torch.int32).view(-1, WIDTH) for each in self._lines)
        sums = [x.sum(0, dtype=torch.int32) for x in words]
        return Sample([*map(torch.cat, self._views), *sums], self._columns)


class LineChecksums:
    """Sums the bits of one line of a parameter, with one kernel."""

    _addresses: list[int] | None = None

    def of(self, params: list[Tensor]) -> list[Tensor]:
        if (addresses := _addresses(params)) != self._addresses:
            self._addresses = addresses
            lines = (_line(_readable(x)) for x in params)
            self._lines = [x.view(getattr(torch, f"int{8 * x.itemsize}")) for x in lines]
        return [x.sum() for x in self._lines]


def _addresses(params: list[Tensor]) -> list[int]:
    with suppress(RuntimeError, ValueError):
        if all(addresses := list(map(Tensor.data_ptr, params))):
            return addresses
    return list(map(_address, params))


def _address(param: Tensor) -> int:
    """Return 0 for a parameter that is lazy, sparse, quantized, empty or freed."""
    x = local_part(param)
    try:
        return x.untyped_storage().data_ptr() and x.data_ptr()
    except (RuntimeError, ValueError):  # it has no storage
        return 0


def _readable(param: Tensor) -> Tensor:
    if _address(param):
        return elements(param).detach()
    return torch.empty(0, dtype=param.dtype, device="cpu" if param.is_meta else param.device)


def _middle(x: Tensor) -> Tensor:
    length = min(WIDTH, x.numel())
    start = int(x.storage_offset()) + (x.numel() - length) // 2 * all(x.stride())
    return x.as_strided((length,), (1,), start)


def _line(x: Tensor) -> Tensor:
    length, stride = max(zip(x.shape, x.stride(), strict=True), default=(1, 1))
    return x.as_strided((length,), (stride,))[:: -(-length // LINE_LENGTH) or 1]


def _lines(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return a line of each, and the zeros that complete a last row of 32-bit words."""
    lines = [_line(x) for x in tensors if x.numel() > WIDTH]
    return [*lines, tensors[0].new_zeros(2 * WIDTH - sum(map(len, lines)) % (2 * WIDTH))]


@dataclass
class History:
    """What a rank knows of its weights.

    Attributes:
        seen: The hashes of all samples, numbered in the order in which they first occurred.
        offset: Keeps them valid when further parameters are sampled.
        previous: The hash of the weights from which the last batch took its first step.
        recent: Samples of that ``batch``, of the last ``step``, and of the ``own`` and ``common`` weights after it.
        has_returned: Whether the model has returned, and no step has acted on that yet.
        is_back: Whether it had returned when the last validation ended; hooks may still undo that.
        loaded: Names of the parameters that ``load_state_dict`` has written since the last step.
    """

    seen: dict[int, int] = field(default_factory=dict)
    offset: int = 0
    previous: int | None = None
    recent: dict[str, Tensor] = field(default_factory=dict)
    has_returned: bool = False
    is_back: bool = False
    loaded: list[str] = field(default_factory=list)

    def remember(self, key: int) -> None:
        """Note the hash of weights to which the rank may return."""
        self.seen.setdefault(key, next(reversed(self.seen.values()), 0) + 1)
        if len(self.seen) > MAX_REMEMBERED:
            del self.seen[next(iter(self.seen), key)]

    def add_step(self, key: int, trace: list[Tensor], *, is_new_batch: bool) -> None:
        """Add the weights from which a step starts."""
        is_return = self.is_return(key, trace, is_new_batch=is_new_batch)
        self.has_returned = self.has_returned or is_return
        self.is_back = False
        if is_new_batch or is_return:
            self.previous = key
        self.remember(key)

    def is_return(self, key: int, trace: list[Tensor], *, is_new_batch: bool) -> bool:
        """Tell whether user code has put back weights from before the last batch.

        Args:
            key: The hash of the present weights.
            trace: Checksums of one parameter: before and after the last step, at the start of a batch and at its
                backward pass if these have followed, and now.
            is_new_batch: Whether this batch has not stepped yet.
        """
        before, after, *between, now = map(int, trace) if len(trace) > 2 else (0, 0, 0)
        if self.previous not in self.seen or before != after == now:
            return False  # steps of fixed size may lead to known weights by themselves
        if key == self.previous:
            # The step was undone. Extragradient does so after it has taken a gradient there, and a mask in every step.
            is_trial = len(between) > 1 and now not in between
            return is_new_batch and now != after and not is_trial and len(self.seen) > 1
        # A run that repeats its steps after a rollback meets known weights too, but later ones.
        return self.seen[key] < self.seen[self.previous] if key in self.seen else self.is_back

    def state_dict(self) -> dict[str, Any]:
        """Return the attributes as plain data."""
        seen = torch.tensor(list(self.seen), dtype=torch.int64, device="cpu")
        return {key: copy(x) for key, x in vars(self).items()} | {"seen": seen}

    @classmethod
    def from_state_dict(cls, state: dict[str, Any]) -> History:
        """Restore any part of :meth:`state_dict`, or the state of 0.5.0."""
        if "last" in state:
            own = {} if state["last"] is None else {"own": state["last"].view(torch.int64)}
            is_certain = bool(state["edit"]) and state["edit"][3]
            state = state | {"recent": own, "has_returned": is_certain}
        seen = {key: i for i, key in enumerate(state["seen"].tolist() if state else ())}
        return cls(
            **{key: copy(state[key]) for key in vars(cls()) if key in state} | {"seen": seen}
        )
