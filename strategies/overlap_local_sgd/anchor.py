"""The anchor towards which the models of all ranks are pulled."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from lightning_sgd._tensors.devices import chunks
from lightning_sgd.functional.distributed.flat_buffers import (
    HEADER,
    FlatBuffers,
    flat_distance,
    same_tensors,
)
from lightning_sgd.functional.distributed.lr_compensation import products, sample
from lightning_sgd.functional.distributed.outer_optimizer import OuterOptimizer
from lightning_sgd.functional.distributed.overlap_local_sgd import (
    move_anchor_,
    pull_back_,
    velocity_scale,
)
from lightning_sgd.strategies._averaging.codecs import Mean
from lightning_sgd.strategies._averaging.round import Round
from lightning_sgd.strategies._averaging.round_settings import RoundSettings
from lightning_sgd.strategies._averaging.shortening_meter import ShorteningMeter
from lightning_sgd.strategies._averaging.updates import Exchange, OuterStep
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._weights.parameters import (
    OptimizerParameters,
    copy_all_,
    copy_matching_,
)


@dataclass
class Samples:
    """Sampled weights of a fragment at one boundary, one vector per dtype and device.

    Attributes:
        moved: What this rank's steps have moved since the last boundary; empty if that was not sampled.
        pulled: This rank's weights after the pullback.
        resting: The mean of the pulled-back models if no rank had moved.
        mean: That mean, once it has arrived.
    """

    moved: list[Tensor] = field(default_factory=list)
    pulled: list[Tensor] = field(default_factory=list)
    resting: list[Tensor] = field(default_factory=list)
    mean: list[Tensor] = field(default_factory=list)

    @classmethod
    def restore(cls, state: Mapping[str, list[Tensor]], like: Sequence[Tensor]) -> Samples:
        """Return saved attributes, on the devices of other samples."""

        def moved_to_devices(saved: list[Tensor]) -> list[Tensor]:
            return [x.to(other.device) for x, other in zip(saved, like, strict=False)]

        return cls(**{name: moved_to_devices(saved) for name, saved in state.items()})


@dataclass
class Motion:
    """How the anchor of one fragment moves.

    Attributes:
        velocity: Its velocity [v].
        lr: The learning rate at the last boundary, and in ``scale`` its ratio to the one before.
        samples: Of the last boundary, for the compensation of the learning rate.
    """

    velocity: FlatBuffers = field(default_factory=lambda: FlatBuffers([]))
    lr: float = 0.0
    scale: float = 1.0
    samples: Samples = field(default_factory=Samples)


class Anchor(OuterStep):
    """Pulls the weights towards their origin, the anchor [z], which follows the mean with momentum.

    Args:
        pullback: Fraction of the way back to the anchor [α].
        momentum: Momentum of the anchor [β].
        scales_with_lr: Whether the velocity stays in proportion to the learning rate.
        may_log: Tells at a boundary whether its distance may be logged before the fragment's next one.

    Attributes:
        distances: Of each fragment from the anchor, before its last pullback; ``None`` if that was not measured.
    """

    def __init__(
        self,
        meter: ShorteningMeter,
        origin: OuterOptimizer,
        replica: OptimizerParameters,
        *,
        pullback: float,
        momentum: float,
        scales_with_lr: bool,
        may_log: Callable[[OptimizerParameters], bool],
    ) -> None:
        super().__init__(meter, origin)
        self.replica = replica
        self.pullback = pullback
        self.momentum = momentum
        self.scales_with_lr = scales_with_lr
        self.may_log = may_log
        self.motions = [Motion() for _ in range(origin.num_fragments)]
        self.distances: dict[int, Tensor | None] = {}

    def prepare(self, weights: FlatBuffers, fragment: int, *, is_finite: bool) -> None:
        """Pull the parameters back."""
        motion = self.motions[fragment]
        anchor = self.origin.flats[fragment]
        self._measure(motion, weights, anchor)
        self.distances[fragment] = None
        if self.may_log(self.replica):
            self.distances[fragment] = flat_distance(weights, anchor, is_finite=is_finite)
        for model, target in zip(weights.buffers, anchor.buffers, strict=True):
            model[:HEADER].zero_()  # the tag of an evaluation must not reach the anchor
            for own, toward in chunks(model, target):
                pull_back_(own, toward, self.pullback, is_finite=is_finite)
        weights.unpack()
        # The learning rate at the start of a round: when it is finished depends on validation and checkpoints.
        lr = float(self.replica.optimizer.param_groups[0]["lr"])
        motion.scale = velocity_scale(lr, motion.lr) if self.scales_with_lr else 1.0
        motion.lr = lr

    def apply(self, exchange: Exchange, mean: Mean, *, is_finite: bool) -> None:
        """Move the anchor; the parameters stay as they are."""
        motion = self.motions[exchange.fragment]
        origin = self.origin.flats[exchange.fragment]
        momentum = self.momentum * motion.scale
        targets = mean.read()
        if motion.samples.pulled:
            motion.samples.mean = self.sample(targets)
        for buffers in zip(origin.buffers, motion.velocity.buffers, targets.buffers, strict=True):
            for anchor, velocity, target in chunks(*buffers):
                move_anchor_(anchor, velocity, target, momentum, is_finite=is_finite)

    def relayout(self, before: list[Tensor]) -> None:
        """Move the velocities; new parameters have none."""
        for anchor, motion in zip(self.origin.flats, self.motions, strict=True):
            velocity = FlatBuffers(anchor.views, alignment=anchor.alignment)
            copy_matching_(list(self.origin.weights), velocity.views, before, motion.velocity.views)
            motion.velocity = velocity

    def _measure(self, motion: Motion, models: FlatBuffers, anchor: FlatBuffers) -> None:
        """Count the round whose mean has arrived, and sample the one that ends, before the pullback."""
        last = motion.samples
        motion.samples = Samples()
        self.meter.update()
        if not self.meter.is_measuring:
            return
        for moved, resting, mean in zip(last.moved, last.resting, last.mean, strict=False):
            # The pullback has left 1 − α of the mean displacement.
            self.meter.add(products(moved, (mean - resting) / (1 - self.pullback)))
        ends = self.sample(models)
        targets = self.sample(anchor)
        motion.samples = Samples(
            moved=[end - begin for end, begin in zip(ends, last.pulled, strict=False)],
            pulled=[x.lerp(z, self.pullback) for x, z in zip(ends, targets, strict=True)],
            resting=[x.lerp(z, self.pullback) for x, z in zip(last.mean, targets, strict=False)],
        )

    def sample(self, flat: FlatBuffers) -> list[Tensor]:
        """Return the elements of a fragment that the meter sees."""
        return [values for _, values in sample(flat.views, list(self.origin.weights))]


class AnchorRound(Round):
    """Each fragment travels for a whole period. Its round may finish earlier, since that moves only the anchor.

    Args:
        holders: The ranks that hold the same anchor; the first one saves it.
        **rule: The arguments of :class:`Anchor`.
    """

    is_delayed = True
    origin: OuterOptimizer
    update: Anchor

    def __init__(
        self,
        replica: OptimizerParameters,
        settings: RoundSettings,
        *,
        holders: Collectives,
        **rule: Any,
    ) -> None:
        self.holders = holders
        self._rule = rule
        self._travelling: dict[int, Exchange] = {}
        self._models: dict[int, FlatBuffers] = {}
        super().__init__(replica, settings)

    def _make_update(self) -> Anchor:
        return Anchor(self.meter, self.origin, self.replica, **self._rule)

    def synchronize(self, fragment: int) -> None:
        """Finish the last round of a fragment, and start its next one."""
        if fragment in self._travelling:
            self.finish(self._travelling.pop(fragment))
        exchange = self.start(fragment, self.buffers(fragment))
        exchange.weights = FlatBuffers([])  # a compressed exchange no longer needs them
        self._travelling[fragment] = exchange

    def buffers(self, fragment: int) -> FlatBuffers:
        """Return new buffers for a compressed exchange, and otherwise those in which the fragment always travels."""
        parts = self._parts(self.tensors, fragment)
        if self.codec.feedback:
            return FlatBuffers(parts, alignment=self.codec.alignment)
        if fragment not in self._models:
            self._models[fragment] = super().buffers(fragment)
            if same_tensors(parts, self.replica.tensors):
                self.replica.finish_exchange = self.wait  # the evaluation uses the same buffers
        self._models[fragment].tensors = parts
        return self._models[fragment]

    def wait(self) -> None:
        """Finish all rounds."""
        self.meter.wait()
        for fragment in sorted(self._travelling):
            self.finish(self._travelling.pop(fragment))

    def distances(self) -> list[Tensor | None]:
        """Return those that the last pullbacks have measured."""
        return list(self.update.distances.values())

    def follow(self, tensors: list[Tensor]) -> None:
        """Average other parameters from now on, and measure them anew."""
        super().follow(tensors)
        self._models = {}
        for motion in self.update.motions:
            motion.samples = Samples()

    def own_states(self) -> list[Any]:
        """Return for each fragment the learning rate, and on rank 0 anchor and velocity, which all ranks share."""
        states: list[dict[str, Any]] = []
        has_anchor = bool(self.origin.weights)
        for anchor, motion in zip(self.origin.flats, self.update.motions, strict=True):
            state: dict[str, Any] = {"lr": motion.lr, "has_anchor": has_anchor}
            if motion.samples.pulled:
                state["samples"] = dict(vars(motion.samples))
            if has_anchor and self.holders.rank == 0:
                state["anchor"] = anchor.to_dense().buffers
                state["velocity"] = motion.velocity.to_dense().buffers
            states.append(state)
        return states

    def load_own_states(self, states: Iterator[Any]) -> None:
        """Restore :meth:`own_states`; rank 0 sends anchor and velocity."""
        self.origin.load_state_dict([], {})  # of the trial of a finder
        self._travelling = {}
        self.update.motions = [Motion() for _ in self.update.motions]
        for fragment, (motion, state) in enumerate(zip(self.update.motions, states, strict=False)):
            motion.lr = state["lr"]
            if not state["has_anchor"]:
                continue
            self.begin_step()
            anchor = self.origin.flats[fragment]
            if "samples" in state:
                motion.samples = Samples.restore(state["samples"], self.update.sample(anchor))
            for key, flat in {"anchor": anchor, "velocity": motion.velocity}.items():
                dense = flat.to_dense()
                if key in state:
                    copy_all_(dense.buffers, state[key])
                self.holders.broadcast(dense, Purpose.STATE, self.replica.num_steps)
                flat.copy_(dense)
            self._began_finite = None
