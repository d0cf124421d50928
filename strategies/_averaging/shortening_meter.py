"""Measure by how much the average of a round shortens the steps of the replicas."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence, Set
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, TypeAlias

from torch import Tensor

from lightning_sgd._tensors.devices import to_host
from lightning_sgd.functional.distributed.lr_compensation import products, sample, shortening
from lightning_sgd.functional.distributed.outer_optimizer import OuterOptimizer
from lightning_sgd.strategies._averaging.displacement import SampledDisplacement
from lightning_sgd.strategies._comm.in_flight import Pending

WEIGHT = 0.1
"""Of a new ratio in the moving average."""

StartSums: TypeAlias = Callable[[list[float], int], Pending[tuple[list[float], int]]]
"""Starts to sum numbers over all ranks in a step. The result has the sums, and the number of replicas."""


class ShorteningMeter:
    """The measurements of one round. Those of an exchange travel with the next, whose commit updates the factor.

    Attributes:
        factor: The moving average of the ratio, which is the same on all ranks.
        sums: This rank's argument of ``shortening``, since it was last sent.
        displacements: By fragment, those of the present round, if that has no origin and is measured.
    """

    def __init__(self, num_fragments: int = 1) -> None:
        self.num_fragments = num_fragments
        self.connect(None, bool)
        self.reset()

    def connect(self, start_sums: StartSums | None, is_needed: Callable[[], bool]) -> None:
        """Measure if there are other replicas, whenever a function says so that is the same on all ranks."""
        self._start_sums = start_sums
        self._is_needed = is_needed

    def reset(self) -> None:
        """Begin at a factor of one, without measurements."""
        self.set_factors(1.0)
        self._sent: Pending[tuple[list[float], int]] = Pending()
        self.discard()

    def set_factors(self, factor: float, next_factor: float = 1.0) -> None:
        """Continue from a factor, and from the one that the sums that have arrived lead to."""
        self.factor = factor
        self.next_factor = next_factor

    def discard(self) -> None:
        """Drop what this rank has measured and not sent."""
        self.sums: list[Tensor | float] = [0.0, 0.0]
        self.displacements: dict[int, SampledDisplacement] = {}

    def read(self) -> list[float]:
        """Copy the sums to the host."""
        found = iter(to_host([x for x in self.sums if isinstance(x, Tensor)]))
        return [float(next(found, x) if isinstance(x, Tensor) else x) for x in self.sums]

    @property
    def is_measuring(self) -> bool:
        """Whether exchanges are measured."""
        return self._start_sums is not None and self._is_needed()

    def start(self, step: int) -> None:
        """Send the sums, as an exchange starts; all ranks call this together."""
        if self._start_sums is not None and self.is_measuring:
            self._sent = self._start_sums(self.read(), step)
            self.sums = [0.0, 0.0]

    def wait(self) -> None:
        """Receive the sums, after the exchange that they have traveled with."""
        if (arrived := self._sent.take()) is not None:
            sums, num_replicas = arrived
            change = (shortening(sums, num_replicas) or self.factor) - self.factor
            self.next_factor = min(self.factor + WEIGHT * change, math.sqrt(num_replicas))

    def update(self) -> None:
        """Let the sums that were sent take effect."""
        self.wait()
        self.factor = self.next_factor

    def add(self, terms: Tensor) -> None:
        """Count the ``products`` of a displacement."""
        pairs = zip(terms, self.sums, strict=True)
        self.sums = [x + (old.to(x) if isinstance(old, Tensor) else old) for x, old in pairs]

    @contextmanager
    def moving(
        self, origin: OuterOptimizer, params: Sequence[Tensor], own: Sequence[Tensor], fragment: int
    ) -> Iterator[None]:
        """Measure a block that moves the origin to the mean of the replicas' own weights, and update the factor."""
        if not self.is_measuring:
            yield
            return
        self.update()
        shared = origin.fragment(params, fragment)
        begins = sample(shared, params)
        ends = sample(own, params)
        yield
        means = sample(shared, params)
        for (dtype, begin), (_, end), (_, mean) in zip(begins, ends, means, strict=True):
            moved = end - begin.to(dtype)  # the parameters began rounded
            self.add(products(moved, mean - begin))

    # Rounds without an origin.

    def begin(self, params: Sequence[Tensor]) -> None:
        """Begin to measure parameters that are equal on all replicas, unless a measurement is under way."""
        if not self.displacements:
            for fragment in range(self.num_fragments):
                self._begin_round(params, fragment)

    def _begin_round(self, params: Sequence[Tensor], fragment: int) -> None:
        if self.is_measuring:
            self.displacements[fragment] = SampledDisplacement(params, fragment, self.num_fragments)

    def mixing(self, fragment: int = 0) -> AbstractContextManager[None]:
        """Leave out of this rank's displacement what a block adds from other replicas."""
        displacement = self.displacements.get(fragment)
        return nullcontext() if displacement is None else displacement.mixing()

    def end_round(self, params: Sequence[Tensor], fragment: int = 0) -> None:
        """Measure a round after its global average, update the factor, and begin the next."""
        self.update()
        if (displacement := self.displacements.pop(fragment, None)) is not None:
            for terms in displacement.products():
                self.add(terms)
        self._begin_round(params, fragment)

    def restrict(self, kept: Set[Tensor], listed: Sequence[Tensor]) -> None:
        """Leave other parameters out of the present round, or drop it if the optimizer no longer lists them."""
        self.displacements = {k: x for k, x in self.displacements.items() if x.is_among(listed)}
        for displacement in self.displacements.values():
            displacement.restrict(kept)

    def saved_samples(self, listed: Sequence[Tensor]) -> list[dict[str, Any] | None]:
        """Return the state of each fragment's displacement, for parameters that are among ``listed``."""
        displacements = map(self.displacements.get, range(self.num_fragments))
        return [None if x is None else x.state_dict(listed) for x in displacements]

    def load_samples(self, states: Iterator[Any], listed: Sequence[Tensor]) -> None:
        """Take and restore the entries of :meth:`saved_samples`."""
        count = self.num_fragments
        for fragment, state in zip(range(count), states, strict=False):
            if state and (restored := SampledDisplacement.restore(state, listed, fragment, count)):
                self.displacements[fragment] = restored
