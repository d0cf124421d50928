"""How the mean of a round takes effect: it replaces the weights, or moves their origin."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from lightning_sgd.functional.distributed.flat_buffers import FlatBuffers, same_tensors
from lightning_sgd.functional.distributed.outer_optimizer import OuterOptimizer
from lightning_sgd.strategies._averaging.codecs import Mean
from lightning_sgd.strategies._averaging.shortening_meter import ShorteningMeter
from lightning_sgd.strategies._comm.in_flight import Pending


@dataclass
class Exchange:
    """A fragment whose mean is being computed.

    Attributes:
        tensors: The parameters of which it is a part.
        weights: The buffers in which this rank has packed it; the codec may have overwritten them.
    """

    fragment: int
    tensors: list[Tensor]
    weights: FlatBuffers
    pending: Pending[Mean]


class Update(ABC):
    """Continues from the mean of a round, and shows the meter by how much that has shortened the steps."""

    def __init__(self, meter: ShorteningMeter) -> None:
        self.meter = meter

    def prepare(self, weights: FlatBuffers, fragment: int, *, is_finite: bool) -> None:  # noqa: B027  # an optional hook
        """Act on the packed weights before they are sent."""

    @abstractmethod
    def apply(self, exchange: Exchange, mean: Mean, *, is_finite: bool) -> None:
        """Let a mean take effect."""

    def relayout(self, before: list[Tensor]) -> None:  # noqa: B027  # an optional hook
        """Follow the origin, which has held other parameters until now."""

    @abstractmethod
    def load_state_dict(self, tensors: list[Tensor], state: Mapping[str, Any]) -> bool:
        """Restore the state of an origin, and tell whether all of it could be used."""


class Replace(Update):
    """The mean replaces the weights. It keeps no copy of them, so plain Local SGD has the memory of DDP."""

    def apply(self, exchange: Exchange, mean: Mean, *, is_finite: bool) -> None:
        with self.meter.mixing(exchange.fragment):
            mean.read().unpack()
        self.meter.end_round(exchange.tensors, exchange.fragment)

    def load_state_dict(self, tensors: list[Tensor], state: Mapping[str, Any]) -> bool:
        if state and self.meter.is_measuring:  # the saved round was measured from its origin
            origin = OuterOptimizer(None, self.meter.num_fragments)
            origin.load_state_dict(tensors, state)
            self.meter.begin(tensors)
            for fragment, displacement in self.meter.displacements.items():
                displacement.begin_at(origin.fragment(tensors, fragment))
        return True


class OuterStep(Update):
    """The origin moves to the mean, or by a step of its optimizer, and the weights continue from it.

    Args:
        keeps_precision: Whether the origin keeps what parameters of 16 bits cannot hold.
    """

    def __init__(
        self, meter: ShorteningMeter, origin: OuterOptimizer, *, keeps_precision: bool = True
    ) -> None:
        super().__init__(meter)
        self.origin = origin
        self._keeps_precision = keeps_precision

    def apply(self, exchange: Exchange, mean: Mean, *, is_finite: bool) -> None:
        parts = exchange.weights.tensors
        self._move_origin(exchange, parts, mean, is_finite=is_finite)
        self.origin.flats[exchange.fragment].unpack(parts)

    def _move_origin(
        self, exchange: Exchange, own: Sequence[Tensor], mean: Mean, *, is_finite: bool
    ) -> None:
        """Take the step, given this rank's term of the mean."""
        origin = self.origin
        tensors = exchange.tensors
        fragment = exchange.fragment
        has_16_bits = any(x.dtype.to_real().itemsize < 4 for x in tensors)
        is_rounded = has_16_bits and self._keeps_precision and not mean.is_offset
        is_whole = same_tensors(tensors, list(origin.weights))
        with self.meter.moving(origin, tensors, own, fragment):
            if origin.make is None and is_whole and not is_rounded:
                mean.write(origin.flats[fragment])
            else:
                origin.move(tensors, mean.read().views, fragment, is_finite=is_finite)

    def load_state_dict(self, tensors: list[Tensor], state: Mapping[str, Any]) -> bool:
        return self.origin.load_state_dict(tensors, state)
