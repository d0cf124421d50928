"""The rounds in which replicas average their weights: origin, fragments, error feedback and outer step."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Any, NamedTuple, cast

import torch
from lightning.pytorch.utilities import rank_zero_warn
from torch import Tensor, nn

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd._tensors.devices import to_host
from lightning_sgd.functional.distributed.flat_buffers import (
    FlatBuffers,
    elements,
    same_tensors,
    unique,
)
from lightning_sgd.functional.distributed.outer_optimizer import (
    MakeOptimizer,
    OuterOptimizer,
    fragment_of,
)
from lightning_sgd.functional.distributed.quantization import (
    FORMATS,
    Compression,
    ErrorFeedback,
    rotate,
)
from lightning_sgd.strategies._averaging.compensation import ShorteningMeter, StartSums
from lightning_sgd.strategies._averaging.moment_matching import MomentMatching
from lightning_sgd.strategies._averaging.round_means import (
    Mean,
    PackedMean,
    PackedPeers,
    Peers,
    carry_feedback,
    forget_feedback,
    places_of,
)
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._guards.few_bits_check import FewBitsCheck
from lightning_sgd.strategies._guards.requirements import is_elementwise
from lightning_sgd.strategies._weights.parameters import OptimizerParameters, positions


@dataclass(frozen=True, kw_only=True)
class RoundSettings:
    """What all rounds of a rank have in common.

    Attributes:
        peers: Connects the replicas; ``None`` for a single one, whose model is the mean.
        shards: Connects the ranks of this replica, if it is sharded.
        make_outer: Builds the outer optimizer; ``None`` for an average.
        is_elastic: Whether peers are connected only in a round, and need the origin to recover.
        in_background: Whether training continues during an exchange.
        start_sums: Shares the measurements for the compensation of the learning rate; ``None`` on one replica.
        is_measured: Tells whether the compensation needs them.
        module: Names the parameters in warnings; ``None`` on ranks that give none.
        padded: The embeddings with a padding row, whose zeros a round of few bits keeps.
    """

    peers: Peers | None = None
    shards: Collectives | None = None
    make_outer: MakeOptimizer | None = None
    num_fragments: int = 1
    compression: Compression | None = None
    is_elastic: bool = False
    in_background: bool = False
    start_sums: StartSums | None = None
    is_measured: Callable[[], bool] = bool  # which returns False
    module: nn.Module | None = None
    padded: Sequence[Tensor] = ()

    def make_meter(self) -> ShorteningMeter:
        """Create the meter of a round."""
        return ShorteningMeter(self.start_sums, self.is_measured, self.num_fragments)


class Round:
    """Averages some parameters over the replicas, one fragment at a time.

    Attributes:
        tensors: The trainable parameters that this round averages.
        origin: The shared weights at which the round began, and the outer optimizer; ``None`` if they are not needed.
        feedback: The rounding errors of each fragment; empty unless its exchange is compressed.
        meter: Measures by how much a plain average shortens the displacement.
    """

    is_delayed = False
    """Whether a mean is used at the boundary after the one at which its exchange starts."""

    def __init__(self, replica: OptimizerParameters, settings: RoundSettings) -> None:
        self.replica = replica
        self.settings = settings
        self.num_fragments = settings.num_fragments
        peers = settings.peers
        compression = settings.compression
        make = settings.make_outer
        self.feedback: list[ErrorFeedback] = []
        if compression is not None and peers is not None:
            self.feedback = [ErrorFeedback(FORMATS[compression]) for _ in range(self.num_fragments)]
        self._uses_origin = make is not None or bool(self.feedback) or self.is_delayed
        self.origin: OuterOptimizer | None = None
        if self._uses_origin or settings.is_elastic:
            self.origin = OuterOptimizer(make, self.num_fragments)
        self.tensors = replica.tensors
        self.meter = settings.make_meter()
        self._moved: dict[int, Tensor | None] = {}
        self._began_finite: bool | None = None
        self._check: FewBitsCheck | None = None
        if settings.module is not None and any(x.wire.is_rotated for x in self.feedback):
            self._check = FewBitsCheck(settings.module, str(compression))
            self._check.follow(self.tensors)

    @property
    def _is_finite(self) -> bool:
        """Whether the weights are known to be finite; nothing checks the means of a single replica."""
        peers = self.settings.peers
        return bool(self._began_finite) and peers is not None and peers.means_are_finite

    def distances(self) -> list[Tensor | None]:
        """Return each fragment's distance from the origin at its last boundary; ``None`` if it was not measured."""
        return list(self._moved.values())

    def begin_step(self, may_differ: bool = False) -> None:
        """Let the origin follow the parameters; new ones begin at their values, or their mean if these may differ."""
        if self.origin is None:
            return
        before = list(self.origin.weights)
        changed = [] if same_tensors(before, self.tensors) else range(len(self.feedback))
        places = [places_of(before, self.origin.flats[fragment]) for fragment in changed]
        new = self.origin.include(self.tensors)
        self.origin.retain(self.tensors)
        for fragment, old in enumerate(places):
            self._carry_feedback(fragment, old)
        if new and may_differ and self.settings.peers is not None:
            flat = FlatBuffers(new)
            flat.pack()
            self.settings.peers.all_reduce_mean(flat, Purpose.ROUND, self.replica.num_steps)
            flat.unpack()
        if new or self._began_finite is None:
            # Also the parameters, which may have gained an infinity since the round of a checkpoint began.
            held = chain(map(elements, self.tensors), *(flat.buffers for flat in self.origin.flats))
            sums = to_host([x.detach().sum(dtype=torch.float32) for x in held])
            self._began_finite = all(x.isfinite() for x in sums)

    def follow(self, tensors: list[Tensor]) -> None:
        """Average other parameters from now on; origin and error feedback follow them in :meth:`begin_step`."""
        self.wait()
        self.tensors = tensors
        if self._check is not None:
            self._check.follow(tensors)

    def restart(self, reloaded: Set[Tensor], may_differ: bool) -> None:
        """Begin anew at the present values of some parameters."""
        self.wait()
        tensors = self.tensors
        kept = [tensor for tensor in tensors if tensor not in reloaded]
        if self.origin is None or not self.origin.weights or len(kept) == len(tensors):
            return
        # Errors that can stay in their blocks do, so that the others round as without the restart.
        stay = kept and same_tensors(list(self.origin.weights), tensors)
        held = {x: x.residuals for x in self.feedback if stay and x.alignment == x.wire.alignment}
        for each in held:
            each.residuals = {}
        for chosen in kept, tensors:
            self.follow(chosen)
            self.begin_step(may_differ)
        for each, flat in zip(self.feedback, self.origin.flats, strict=False):
            each.residuals = held.get(each, each.residuals)
            peers = self.settings.peers
            forget_feedback(cast("PackedPeers", peers), each, places_of(tensors, flat), reloaded)

    def _carry_feedback(self, fragment: int, before: list[dict[Tensor, int]]) -> None:
        assert self.origin is not None
        peers = cast("PackedPeers", self.settings.peers)
        step = self.replica.num_steps
        after = places_of(self.tensors, self.origin.flats[fragment])
        carry_feedback(peers, self.feedback[fragment], before, after, step)

    def reset_feedback(self) -> None:
        """Drop the rounding errors of the compression."""
        for each in self.feedback:
            each.residuals = {}

    def synchronize(self, fragment: int) -> None:
        """At a boundary: continue on all ranks from the new shared weights of a fragment."""
        self.stage(fragment)()

    def stage(self, fragment: int) -> Callable[[], None]:
        """Average a fragment, and return what commits the mean. Until then, only the error feedback has changed."""
        self.meter.start(self.replica.num_steps)
        flat = self._buffers(fragment)
        flat.pack()
        mean = self._start(flat, fragment)
        mean.wait()

        def commit() -> None:
            if self.origin is None:
                with self.meter.mixing(fragment):
                    flat.unpack()
                self.meter.end_round(self.tensors, fragment)
                return
            with self._measuring(self.tensors, self._parts(self.tensors, fragment), fragment):
                self._move_origin(self.tensors, mean, fragment)
            self.origin.flats[fragment].unpack(flat.tensors)

        return commit

    def wait(self) -> None:
        """Wait for the exchanges in the background; the parameters stay as they are."""

    def _measuring(
        self, tensors: Sequence[Tensor], own: Sequence[Tensor], fragment: int
    ) -> AbstractContextManager[None]:
        if self.origin is None or not self.meter.is_measuring:
            return nullcontext()
        return self.meter.committing(tensors, own, self.origin.fragment(tensors, fragment))

    def _parts(self, tensors: Sequence[Tensor], fragment: int) -> list[Tensor]:
        # Views are made anew each time: user code may have given a parameter another storage.
        count = self.num_fragments
        return [x if count == 1 else fragment_of(x, fragment, count) for x in tensors]

    def _buffers(self, fragment: int) -> FlatBuffers:
        """Return buffers for a fragment: those of the evaluation if they fit."""
        parts = self._parts(self.tensors, fragment)
        is_whole = same_tensors(parts, self.replica.tensors)
        return self.replica.flat if is_whole else FlatBuffers(parts)

    def _start(self, flat: FlatBuffers, fragment: int, keeps: bool = False) -> Mean:
        """Start averaging packed weights, whose place the mean takes unless it ``keeps`` them."""
        peers = self.settings.peers
        step = self.replica.num_steps
        if self.feedback and self.origin is not None:
            peers = cast("PackedPeers", peers)
            feedback = self.feedback[fragment]
            origin = self.origin.flats[fragment]
            if feedback.alignment != feedback.wire.alignment:
                self._carry_feedback(fragment, places_of(self.tensors, origin))
            flags = {"is_delayed": self.is_delayed, "is_finite": self._is_finite, "keeps": keeps}
            shards = self.settings.shards
            on_host = None
            if self._check is not None and fragment == 0:  # which has a part of every parameter
                lr = self.replica.optimizer.param_groups[0].get("lr")
                on_host = self._check.sample(flat, origin, lr), self._check.judge
            padded = (
                positions(self.settings.padded, self.tensors) if feedback.wire.is_rotated else []
            )
            return PackedMean(
                peers,
                feedback,
                flat,
                origin,
                step,
                padded=padded,
                shards=shards,
                on_host=on_host,
                **flags,
            )
        if keeps:
            flat = flat.clone()
        if self.is_delayed and isinstance(peers, Collectives):
            return Mean(flat, partial(peers.wait_mean, peers.all_reduce_mean_async(flat, step)))
        if peers is not None:
            peers.all_reduce_mean(flat, Purpose.ROUND, step)
        return Mean(flat)

    def _move_origin(self, tensors: Sequence[Tensor], mean: Mean, fragment: int) -> None:
        origin = self.origin
        assert origin is not None
        # An origin that the round uses keeps what parameters of 16 bits cannot hold.
        is_rounded = self._uses_origin and any(x.dtype.to_real().itemsize < 4 for x in tensors)
        is_rounded &= not mean.is_offset
        if origin.make is None and not is_rounded and same_tensors(tensors, list(origin.weights)):
            mean.write(origin.flats[fragment])
        else:
            origin.move(tensors, mean.read().views, fragment, is_finite=self._is_finite)

    def state_dict(self) -> dict[str, Any]:
        """Return what is the same on all ranks: the origin, and the state of the outer optimizer."""
        return {} if self.origin is None else self.origin.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> bool:
        """Restore :meth:`state_dict`, and tell whether all of it could be used."""
        self._began_finite = None
        if self.origin is not None:
            return self.origin.load_state_dict(self.tensors, state)
        if state and self.meter.is_measuring:
            # The saved round was measured from its origin.
            origin = OuterOptimizer(None, self.num_fragments)
            origin.load_state_dict(self.tensors, state)
            self.meter.begin(self.tensors)
            for fragment, displacement in self.meter.displacements.items():
                displacement.begin_at(origin.fragment(self.tensors, fragment))
        return True

    def own_states(self) -> list[Any]:
        """Return what this rank keeps between two boundaries; equally many entries in every round."""
        return []

    def load_own_states(self, states: Iterator[Any]) -> None:
        """Take and restore the entries of :meth:`own_states`, after the rest; all ranks call this together."""


class _Measured(NamedTuple):
    """A meter, the parameters that it measures, and the optimizers that hold them."""

    meter: ShorteningMeter
    tensors: list[Tensor]
    replicas: Sequence[OptimizerParameters]

    @property
    def listed(self) -> list[Tensor]:
        """All parameters of these optimizers."""
        return unique([x for replica in self.replicas for x in replica.listed])


class Rounds:
    """The rounds and matchings of second moments of a rank, one of each per optimizer.

    A parameter belongs to one round. Those that several optimizers hold have a joint one, which is due whenever one of
    theirs is. It waits for the end of the batch, so that it follows the steps of all of them.

    Args:
        kind: The class of the rounds; ``None`` for a method that averages by itself.

    Attributes:
        matchings: Empty unless the strategy has added them.
        is_in_batch: Whether :meth:`synchronize_joint` will be called at the end of the batch.
        has_origin: Whether the rounds keep the weights at which they began, as :class:`Round` has decided.
    """

    def __init__(
        self,
        replicas: Sequence[OptimizerParameters],
        settings: RoundSettings,
        kind: Callable[[OptimizerParameters, RoundSettings], Round] | None = Round,
    ) -> None:
        self.replicas = replicas
        self.settings = settings
        self.is_in_batch = False
        self._own: list[Round] = []
        self._joint: Round | None = None
        self._is_split = False  # until the first step, as in checkpoints without a joint round
        self._due: dict[OptimizerParameters, int] = {}  # fragments of the joint round
        if kind is not None:
            self._own = [kind(replica, settings) for replica in replicas]
            if len(replicas) > 1:
                self._joint = kind(replicas[0], settings)
                self._joint.tensors = []
            for replica in replicas:
                replica.on_change.append(self._assign)
        self._bare_meters: list[ShorteningMeter] = []  # of a method that averages by itself
        if kind is None:
            self._bare_meters = [settings.make_meter() for _ in replicas]
        self.matchings: list[MomentMatching] = []
        self.has_origin = any(each.origin is not None for each in self._own)

    def __iter__(self) -> Iterator[Round]:
        yield from self._own
        if self._joint is not None and self._joint.tensors:
            yield self._joint

    def __getitem__(self, index: int) -> Round:
        return self._own[index]

    @property
    def are_delayed(self) -> bool:
        """Whether means are used one boundary after their exchange has started."""
        return any(each.is_delayed for each in self._own)

    def _assign(self, *_: object) -> None:
        """Give each trainable parameter to its round."""
        wanted = {each: each.replica.tensors for each in self._own}
        if self._joint is not None:
            counts = Counter(chain(*wanted.values()) if self._is_split else ())
            wanted = {each: [x for x in held if counts[x] < 2] for each, held in wanted.items()}
            wanted[self._joint] = [x for x, count in counts.items() if count > 1]
        for each, tensors in wanted.items():
            if not same_tensors(tensors, each.tensors):
                each.follow(tensors)

    def has_joint(self, replica: OptimizerParameters) -> bool:
        """Tell whether the joint round has some of an optimizer's parameters."""
        return len(self._own[replica.index].tensors) < len(replica.tensors)

    @property
    def _measured(self) -> list[_Measured]:
        """One for each optimizer, and last that of the joint round if it has parameters."""
        if self._bare_meters:
            pairs = zip(self._bare_meters, self.replicas, strict=True)
            return [_Measured(meter, replica.tensors, [replica]) for meter, replica in pairs]
        return [
            _Measured(x.meter, x.tensors, self.replicas if x is self._joint else [x.replica])
            for x in self
        ]

    def _measured_for(self, replica: OptimizerParameters) -> _Measured:
        """Return that of an optimizer's own round, or of the joint one if that has all of its parameters."""
        measured = self._measured
        own = measured[replica.index]
        return measured[-1] if replica.tensors and not own.tensors else own

    @property
    def meters(self) -> list[ShorteningMeter]:
        """Those of all rounds; without rounds, one for each optimizer."""
        return [each.meter for each in self._measured]

    def meter_of(self, replica: OptimizerParameters) -> ShorteningMeter:
        """Return the meter that has the factor of an optimizer."""
        return self._measured_for(replica).meter

    def begin_measurement(self, replica: OptimizerParameters) -> None:
        """Begin to measure an optimizer's steps from weights that are equal on all replicas, if no origin does."""
        if not self.has_origin:
            measured = self._measured_for(replica)
            measured.meter.begin(measured.tensors)

    def restrict_measurements(self, replica: OptimizerParameters) -> None:
        """Leave layers that an optimizer has frozen or unfrozen out of the measurement of the present round."""
        for each in self._measured:
            if replica.is_shared and replica in each.replicas:
                each.meter.displacements = {}  # the update begins a new one
            each.meter.restrict(set(each.tensors), each.listed)

    @contextmanager
    def measuring(self, replica: OptimizerParameters, *, is_global: bool) -> Iterator[None]:
        """Measure a block in which a strategy mixes an optimizer's parameters by itself, or averages them globally."""
        meter, tensors, _ = self._measured_for(replica)
        if is_global:
            meter.start(replica.num_steps)
        with ExitStack() as measurements:
            for each in self.meters:  # optimizers may share parameters
                measurements.enter_context(each.mixing())
            yield
        if is_global:
            meter.end_round(tensors)

    @property
    def have_begun(self) -> bool:
        """Whether :meth:`begin_step` has nothing to do."""
        return self._is_split and all(
            each._began_finite is not None and same_tensors(each.tensors, list(each.origin.weights))
            for each in (*self._own, self._joint)
            if each is not None and each.origin is not None
        )

    def without_origin(self, replica: OptimizerParameters) -> list[Tensor]:
        """Return the parameters that lack the origin that their round needs."""
        mine = (x for x in self if x.replica is replica or x is self._joint)
        pairs = [(each.tensors, each.origin.weights) for each in mine if each.origin is not None]
        return [x for a, b in pairs if not same_tensors(a, list(b)) for x in a if x not in b]

    def begin_step(self, replica: OptimizerParameters, *, may_differ: bool = False) -> None:
        """Let the origins follow the parameters, before each step after the warm-up."""
        if not self._is_split:
            self._is_split = True
            self._assign()
        for each in self._own:
            if each.replica is replica or (each.origin is not None and each.origin.weights):
                # A checkpoint of plain averages, written between two of them, has other weights for every rank.
                blocks = not (each.is_delayed or self.settings.is_elastic)
                each.begin_step(may_differ or (blocks and not each.replica.is_shared))
        if self._joint is not None:
            self._joint.begin_step(may_differ or not all(each.is_shared for each in self.replicas))

    def restart(self, reloaded: Set[Tensor], may_differ: bool) -> None:
        """Begin anew at the present values of some parameters; all ranks call this together."""
        for each in self:
            each.restart(reloaded, may_differ)
        for replica in self.replicas:
            replica.restart(reloaded)

    def synchronize(self, replica: OptimizerParameters, fragment: int) -> None:
        """Act at a boundary of an optimizer; all ranks call this together."""
        if not self._own:
            return
        self._own[replica.index].synchronize(fragment)
        if self.has_joint(replica):
            if replica in self._due:  # a batch may have any number of steps
                self.synchronize_joint()
            self._due[replica] = fragment
            if not self.is_in_batch:
                self.synchronize_joint()

    @property
    def is_joint_due(self) -> bool:
        """Whether the joint round is waiting for the end of the batch."""
        return bool(self._due)

    def synchronize_joint(self) -> None:
        """Run the joint round if it is due; all ranks call this together."""
        due, self._due = self._due, {}
        for fragment in sorted(set(due.values())):
            assert self._joint is not None
            self._joint.synchronize(fragment)

    def match_moments(self, replica: OptimizerParameters) -> None:
        """Match an optimizer's second moments at a boundary, if that is due; all ranks call this together."""
        if self.matchings:
            self.matchings[replica.index].at_boundary()

    def wait(self) -> None:
        """Wait for the exchanges in the background."""
        for each in self:
            each.wait()
        for matching in self.matchings:
            matching.wait()

    def origin_of(self, tensors: Sequence[Tensor]) -> list[Tensor] | None:
        """Return the shared weights of parameters, or their values if they have none; ``None`` before any step."""
        origins = [each.origin for each in self if each.origin is not None and each.origin.weights]
        owners = {tensor: origin for origin in origins for tensor in origin.weights}
        if owners.keys().isdisjoint(tensors):
            return None
        return [owners.get(tensor, origins[0]).whole([tensor])[0] for tensor in tensors]

    def shared_state(self, key: str | None) -> dict[str, Any]:
        """Return the factors on the learning rates, and under a key, if any, the origins and outer optimizers."""
        state: dict[str, Any] = {} if key is None else {key: [each.state_dict() for each in self]}
        if self.settings.is_measured():
            state["lr_factors"] = [[meter.factor, meter.next_factor] for meter in self.meters]
        return state | ({"has_joint_round": True} if self._joint in list(self) else {})

    def load_shared_state(self, state: Mapping[str, Any], key: str | None) -> None:
        """Restore :meth:`shared_state`, and warn if the outer optimizers start from zero."""
        self._is_split = state.get("has_joint_round", False)
        self._assign()
        factors = iter(state.get("lr_factors", ()))
        for meter in self.meters:
            meter.reset(*next(factors, ()))
        for each, saved in zip(self, state.get(key or "", []), strict=False):
            if not each.load_state_dict(saved):
                rank_zero_warn(
                    "The checkpoint was saved with another outer optimizer or number of fragments: momentum starts "
                    "from zero."
                )

    def own_state(self, key: str | None = None) -> dict[str, Any]:
        """Return this rank's error feedback and measurements, and under a key what its rounds keep."""
        state: dict[str, Any] = {}
        if key is not None:
            state[key] = [entry for each in self for entry in each.own_states()]
        if self.settings.compression is not None:
            state["residuals"] = [dict(x.residuals) for each in self for x in each.feedback]
            state["alignments"] = [x.alignment for each in self for x in each.feedback]
            if FORMATS[self.settings.compression].is_rotated:
                state["is_rotated"] = True
        if self.settings.is_measured():
            state["lr_sums"] = [meter.read() for meter in self.meters]
            state["lr_samples"] = [
                saved for each in self._measured for saved in each.meter.saved_samples(each.listed)
            ]
        if self.matchings:
            state["second_moments"] = [each.state_dict() for each in self.matchings]
        return state

    def load_own_state(self, state: Mapping[str, Any], key: str | None = None) -> None:
        """Restore :meth:`own_state`; all ranks call this together."""
        entries = iter(state.get(key or "", ()))
        for each in self:
            each.load_own_states(entries)
        feedback = [x for each in self for x in each.feedback]
        saved = state.get("residuals", [])
        if len(saved) == len(feedback):  # else of other fragments
            alignments = iter(state.get("alignments", ()))
            for errors, residuals in zip(feedback, saved, strict=True):
                errors.alignment = next(alignments, 1)
                is_same = errors.wire.is_rotated == state.get("is_rotated", False)
                errors.residuals = {
                    k: x.clone() if is_same else rotate(x) for k, x in residuals.items()
                }
        sums = state.get("lr_sums", ())
        for meter, (own, with_mean, *old) in zip(self.meters, sums, strict=False):
            # The quantizers of 0.5.0 were biased, and it measured their gain.
            gain = min(max(old[1] / old[0], 0.5), 1.0) if old and old[0] else 1.0
            meter.sums = [gain**2 * own, with_mean]
        samples = iter(() if self.has_origin else state.get("lr_samples", ()))
        for measured in self._measured:
            measured.meter.load_samples(samples, measured.listed)
        for matching, pending in zip(self.matchings, state.get("second_moments", ()), strict=False):
            matching.load_state_dict(pending)


def refuse_on_shards(make: MakeOptimizer | None) -> None:
    """Raise unless the outer optimizer gives the same result on shards as on full tensors."""
    if make is not None:
        optimizer = make([torch.zeros(1, requires_grad=True)])
        remedy = "It sees only this rank's shards. Use 'nesterov', 'adam' or another of torch's elementwise optimizers."
        got = Words(type(optimizer).__name__)
        expect(is_elementwise(optimizer), "outer_optimizer", "elementwise under FSDP2", got, remedy)
