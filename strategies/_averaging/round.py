"""One round, in which the replicas average a fragment of their weights."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence, Set
from itertools import chain
from typing import Any

import torch
from torch import Tensor

from lightning_sgd._tensors.devices import to_host
from lightning_sgd.functional.distributed.flat_buffers import FlatBuffers, elements, same_tensors
from lightning_sgd.functional.distributed.outer_optimizer import OuterOptimizer, fragments_of
from lightning_sgd.functional.distributed.quantization import FORMATS
from lightning_sgd.strategies._averaging.codecs import Codec, Exact, Quantized
from lightning_sgd.strategies._averaging.round_settings import RoundSettings
from lightning_sgd.strategies._averaging.shortening_meter import ShorteningMeter
from lightning_sgd.strategies._averaging.updates import Exchange, OuterStep, Replace, Update
from lightning_sgd.strategies._comm.collectives import Purpose
from lightning_sgd.strategies._weights.parameters import OptimizerParameters


class Round:
    """Averages some parameters over the replicas, one fragment at a time. All ranks call its methods together.

    This class finishes a round as soon as it has started it. Those of Overlap-Local-SGD finish it at a later boundary,
    and Elastic Local SGD once all replicas have received the mean.

    Attributes:
        tensors: The trainable parameters that this round averages.
        codec: Turns the weights into their mean.
        update: Continues from the mean.
        origin: The shared weights at which the round began, and the outer optimizer; ``None`` if they are not needed.
        meter: Measures by how much the average shortens the steps, once the compensation has connected it.
    """

    is_delayed = False
    """Whether a mean is used at a later boundary than the one at which its exchange starts."""

    keeps_weights = False
    """Whether the update needs this rank's weights as they were sent."""

    def __init__(self, replica: OptimizerParameters, settings: RoundSettings) -> None:
        self.replica = replica
        self.settings = settings
        self.tensors = replica.tensors
        self.meter = ShorteningMeter(settings.num_fragments)
        self._began_finite: bool | None = None
        make = settings.make_outer
        timing = {"is_delayed": self.is_delayed, "keeps_weights": self.keeps_weights}
        self.origin: OuterOptimizer | None = None
        self.codec: Codec = Exact(replica, settings, **timing)
        if settings.compression is not None and settings.peers is not None:
            wire = FORMATS[settings.compression]
            self.origin = OuterOptimizer(make, settings.num_fragments, alignment=wire.alignment)
            self.codec = Quantized(replica, settings, wire, self.origin, **timing)
        elif make is not None or self.is_delayed or settings.is_elastic:
            self.origin = OuterOptimizer(make, settings.num_fragments)
        self.codec.follow(self.tensors)
        self.update = self._make_update()

    def _make_update(self) -> Update:
        if self.origin is None:
            return Replace(self.meter)
        # An origin that serves only to recover must give the weights that `Replace` gives.
        is_used = self.origin.make is not None or isinstance(self.codec, Quantized)
        return OuterStep(self.meter, self.origin, keeps_precision=is_used)

    def synchronize(self, fragment: int) -> None:
        """Act at a boundary."""
        self.finish(self.start(fragment, self.buffers(fragment)))

    def start(self, fragment: int, weights: FlatBuffers) -> Exchange:
        """Gather a fragment in its buffers, and start to average it."""
        weights.pack()
        self.update.prepare(weights, fragment, is_finite=self._is_finite)
        self.meter.start(self.replica.num_steps)
        pending = self.codec.start(weights, fragment, is_finite=self._is_finite)
        return Exchange(fragment, self.tensors, weights, pending)

    def finish(self, exchange: Exchange) -> None:
        """Wait for the mean, and continue from it."""
        mean = exchange.pending.get()
        self.update.apply(exchange, mean, is_finite=self._is_finite)

    def buffers(self, fragment: int) -> FlatBuffers:
        """Return buffers for a fragment: those that the evaluation shares, if they fit."""
        parts = self._parts(self.tensors, fragment)
        if same_tensors(parts, self.replica.tensors):
            return self.replica.buffers(self.codec.alignment)
        return FlatBuffers(parts, alignment=self.codec.alignment)

    def _parts(self, tensors: Sequence[Tensor], fragment: int) -> list[Tensor]:
        return fragments_of(tensors, fragment, self.settings.num_fragments)

    @property
    def _is_finite(self) -> bool:
        """Whether the weights are known to be finite; nothing checks the means of a single replica."""
        peers = self.settings.peers
        return bool(self._began_finite) and peers is not None and peers.means_are_finite

    def wait(self) -> None:
        """Wait for the exchanges in the background; the parameters stay as they are."""

    def distances(self) -> list[Tensor | None]:
        """Return each fragment's distance from the origin at its last boundary, if this kind of round measures it."""
        return []

    # Parameters that are frozen, unfrozen or loaded.

    def follow(self, tensors: list[Tensor]) -> None:
        """Average other parameters from now on; origin and error feedback follow them in :meth:`begin_step`."""
        self.wait()
        self.tensors = tensors
        self.codec.follow(tensors)

    @property
    def has_begun(self) -> bool:
        """Whether :meth:`begin_step` has nothing to do."""
        if self.origin is None:
            return True
        is_checked = self._began_finite is not None
        return is_checked and same_tensors(self.tensors, list(self.origin.weights))

    def begin_step(self, may_differ: bool = False) -> None:
        """Let the origin follow the parameters; new ones begin at their values, or their mean if these may differ."""
        origin = self.origin
        if origin is None:
            return
        new = self._relayout(origin)
        if new and may_differ and self.settings.peers is not None:
            flat = FlatBuffers(new)
            flat.pack()
            self.settings.peers.all_reduce_mean(flat, Purpose.ROUND, self.replica.num_steps)
            flat.unpack()
        if new or self._began_finite is None:
            # Also the parameters, which may have gained an infinity since the round of a checkpoint began.
            held = chain(map(elements, self.tensors), *(flat.buffers for flat in origin.flats))
            sums = to_host([x.detach().sum(dtype=torch.float32) for x in held])
            self._began_finite = all(x.isfinite() for x in sums)

    def _relayout(self, origin: OuterOptimizer) -> list[Tensor]:
        """Move all state into buffers for the present parameters, and return the new weights of the origin."""
        before = list(origin.weights)
        if same_tensors(before, self.tensors):
            return []
        places = [origin.places(fragment) for fragment in range(origin.num_fragments)]
        new = origin.include(self.tensors)
        origin.retain(self.tensors)
        for fragment, old in enumerate(places):
            self.codec.relayout(fragment, old)
        self.update.relayout(before)
        return new

    def restart(self, reloaded: Set[Tensor], may_differ: bool) -> None:
        """Begin anew at the present values of some parameters."""
        self.wait()
        origin = self.origin
        tensors = self.tensors
        kept = [tensor for tensor in tensors if tensor not in reloaded]
        if origin is None or not origin.weights or len(kept) == len(tensors):
            return
        # Errors that can stay in their blocks do, so that the others round as without the restart.
        stay = kept and same_tensors(list(origin.weights), tensors)
        feedback = self.codec.feedback
        held = {x: x.residuals for x in feedback if stay and x.alignment == x.wire.alignment}
        for each in held:
            each.residuals = {}
        for chosen in kept, tensors:
            self.follow(chosen)
            self.begin_step(may_differ)
        for fragment, each in enumerate(feedback):
            assert self.settings.peers is not None
            each.residuals = held.get(each, each.residuals)
            each.forget(reloaded, origin.places(fragment), self.settings.peers.rank)

    # Checkpoints.

    def state_dict(self) -> dict[str, Any]:
        """Return what is the same on all ranks: the origin, and the state of the outer optimizer."""
        return {} if self.origin is None else self.origin.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> bool:
        """Restore :meth:`state_dict`, and tell whether all of it could be used."""
        self._began_finite = None
        return self.update.load_state_dict(self.tensors, state)

    def own_states(self) -> list[Any]:
        """Return what this rank keeps between two boundaries; equally many entries in every round."""
        return []

    def load_own_states(self, states: Iterator[Any]) -> None:
        """Take and restore the entries of :meth:`own_states`, after the rest."""
