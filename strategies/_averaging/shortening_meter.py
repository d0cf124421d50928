"""Measure in the rounds how much averaging shortens the displacement of a replica."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import TypeAlias

import torch
from torch import Tensor

from lightning_sgd._tensors.devices import to_host
from lightning_sgd.functional.distributed.lr_compensation import products, sample, shortening

WEIGHT = 0.1
"""Of a new ratio in the moving average."""

INTERVAL = 16
"""Rounds from one measurement to the next, if these serve only the closing message."""

StartSums: TypeAlias = Callable[[list[float], int], Callable[[], tuple[list[float], int]]]
"""Starts to sum numbers over all ranks in a step. Its result returns the sums, and the number of replicas."""


class ShorteningMeter:
    """The measurements of one round. Those of an exchange travel with the next, whose commit updates the factor.

    Args:
        start_sums: ``None`` to measure rarely, and to keep the sums on this rank and its device.

    Attributes:
        factor: The moving average of the ratio, which is the same on all ranks.
        sums: This rank's argument of ``shortening``, since it was last sent.
    """

    def __init__(self, start_sums: StartSums | None) -> None:
        self._start_sums = start_sums
        self.reset()

    def reset(self, factor: float = 1.0, next_factor: float = 1.0) -> None:
        """Continue from the given factors, without measurements."""
        self.factor, self.next_factor, self._num_rounds = factor, next_factor, 0
        self._receive: Callable[[], tuple[list[float], int]] | None = None
        self.discard()

    def discard(self) -> None:
        """Drop what this rank has measured and not sent."""
        self.sums: list[Tensor | float] = [0.0, 0.0]
        self.last_mean: list[tuple[torch.dtype, Tensor]] | None = None

    def read(self) -> list[float]:
        """Copy the sums to the host."""
        found = iter(to_host([x for x in self.sums if isinstance(x, Tensor)]))
        return [float(next(found, x) if isinstance(x, Tensor) else x) for x in self.sums]

    @property
    def is_measuring(self) -> bool:
        """Whether the present exchange is measured."""
        return self._start_sums is not None or self._num_rounds % INTERVAL == INTERVAL - 1

    def start(self, step: int) -> None:
        """Send the sums, as an exchange starts; all ranks call this together."""
        self._num_rounds += 1
        if self._start_sums is not None:
            self._receive = self._start_sums(self.read(), step)
            self.discard()

    def wait(self) -> None:
        """Receive the sums, after the exchange that they have traveled with."""
        receive, self._receive = self._receive, None
        if receive is not None:
            sums, num_replicas = receive()
            change = (shortening(sums, num_replicas) or self.factor) - self.factor
            self.next_factor = min(self.factor + WEIGHT * change, math.sqrt(num_replicas))

    @contextmanager
    def committing(
        self, params: Sequence[Tensor], own: Sequence[Tensor], origin: Sequence[Tensor]
    ) -> Iterator[None]:
        """Measure a block that moves the origin to the mean of the replicas' own weights, and update the factor."""
        self.wait()
        with self._measuring(params, own, origin, sample(origin, params)):
            yield
        self.factor = self.next_factor

    @contextmanager
    def averaging(self, params: Sequence[Tensor]) -> Iterator[None]:
        """Measure a block that averages parameters without an origin, from a sample of the previous mean."""
        begin, self.last_mean = self.last_mean, None
        with nullcontext() if begin is None else self._measuring(params, params, params, begin):
            yield
        self._num_rounds += 1
        if self.is_measuring:
            self.last_mean = sample(params, params)

    @contextmanager
    def _measuring(
        self,
        params: Sequence[Tensor],
        own: Sequence[Tensor],
        shared: Sequence[Tensor],
        begins: list[tuple[torch.dtype, Tensor]],
    ) -> Iterator[None]:
        ends = sample(own, params)
        yield
        means = sample(shared, params)
        for (dtype, begin), (_, end), (_, mean) in zip(begins, ends, means, strict=True):
            moved = end - begin.to(dtype)  # the parameters began rounded
            pairs = zip(products(moved, mean - begin), self.sums, strict=True)
            self.sums = [x + (old.to(x) if isinstance(old, Tensor) else old) for x, old in pairs]
