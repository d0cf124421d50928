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
from lightning_sgd.strategies._averaging.round_means import Mean
from lightning_sgd.strategies._averaging.rounds import Round, RoundSettings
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
        models: The pulled-back models, whose ``mean`` is being computed; empty if they travel compressed.
        lr: The learning rate at the last boundary, and in ``scale`` its ratio to the one before.
        samples: Of the last boundary, for the compensation of the learning rate.
    """

    velocity: FlatBuffers = field(default_factory=lambda: FlatBuffers([]))
    models: FlatBuffers = field(default_factory=lambda: FlatBuffers([]))
    mean: Mean | None = None
    lr: float = 0.0
    scale: float = 1.0
    samples: Samples = field(default_factory=Samples)


class AnchorRound(Round):
    """A round whose origin is the anchor [z]: the mean of the models one round ago, with momentum.

    Args:
        holders: The ranks that hold the same anchor; the first one saves it.
        pullback: Fraction of the way back to the anchor [α].
        momentum: Momentum of the anchor [β].
        scales_with_lr: Whether the velocity stays in proportion to the learning rate.
        may_log: Tells at a boundary whether its distance may be logged before the fragment's next one.
    """

    is_delayed = True
    origin: OuterOptimizer

    def __init__(
        self,
        replica: OptimizerParameters,
        settings: RoundSettings,
        *,
        holders: Collectives,
        pullback: float,
        momentum: float,
        scales_with_lr: bool,
        may_log: Callable[[OptimizerParameters], bool],
    ) -> None:
        super().__init__(replica, settings)
        self.holders = holders
        self.pullback = pullback
        self.momentum = momentum
        self.scales_with_lr = scales_with_lr
        self.may_log = may_log
        self.motions = [Motion() for _ in range(self.num_fragments)]

    def follow(self, tensors: list[Tensor]) -> None:
        """Average other parameters from now on, and measure them anew."""
        super().follow(tensors)
        for motion in self.motions:
            motion.samples = Samples()

    def begin_step(self, may_differ: bool = False) -> None:
        """Let the anchor follow the parameters; new ones have no velocity."""
        before = list(self.origin.weights)
        tensors = self.tensors
        super().begin_step(may_differ)
        if same_tensors(before, tensors):
            return
        for fragment, motion in enumerate(self.motions):
            velocity = FlatBuffers(self.origin.flats[fragment].views)
            copy_matching_(tensors, velocity.views, before, motion.velocity.views)
            motion.velocity = velocity
            if not self.feedback:
                motion.models = self._buffers(fragment)
        if same_tensors(self.motions[0].models.tensors, self.replica.tensors):
            self.replica.finish_exchange = self.wait  # the evaluation uses the same buffers

    def synchronize(self, fragment: int) -> None:
        """Pull the parameters back, and start averaging them."""
        self._move_anchor(fragment)
        motion = self.motions[fragment]
        anchor = self.origin.flats[fragment]
        parts = self._parts(self.tensors, fragment)
        models = FlatBuffers(parts) if self.feedback else motion.models
        models.pack(parts)
        self._measure(motion, models, anchor)
        self._moved[fragment] = None
        if self.may_log(self.replica):
            self._moved[fragment] = flat_distance(models, anchor, is_finite=self._is_finite)
        for model, target in zip(models.buffers, anchor.buffers, strict=True):
            model[:HEADER].zero_()  # the tag of an evaluation must not reach the anchor
            for weights, toward in chunks(model, target):
                pull_back_(weights, toward, self.pullback, is_finite=self._is_finite)
        models.unpack(parts)
        # The learning rate at the start of a round: when it is finished depends on validation and checkpoints.
        lr = float(self.replica.optimizer.param_groups[0]["lr"])
        motion.scale = velocity_scale(lr, motion.lr) if self.scales_with_lr else 1.0
        motion.lr = lr
        motion.mean = self._start(models, fragment)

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
        self.meter.start(self.replica.num_steps)
        ends = self._sample(models)
        targets = self._sample(anchor)
        motion.samples = Samples(
            moved=[end - begin for end, begin in zip(ends, last.pulled, strict=False)],
            pulled=[x.lerp(z, self.pullback) for x, z in zip(ends, targets, strict=True)],
            resting=[x.lerp(z, self.pullback) for x, z in zip(last.mean, targets, strict=False)],
        )

    def _sample(self, flat: FlatBuffers) -> list[Tensor]:
        return [values for _, values in sample(flat.views, self.tensors)]

    def wait(self) -> None:
        """Wait for the pending means, and move the anchor; the parameters stay as they are."""
        self.meter.wait()
        for fragment in range(self.num_fragments):
            self._move_anchor(fragment)

    def _move_anchor(self, fragment: int) -> None:
        motion = self.motions[fragment]
        mean, motion.mean = motion.mean, None
        if mean is None:
            return
        mean.wait()
        origin = self.origin.flats[fragment]
        targets = mean.read()
        if motion.samples.pulled:
            motion.samples.mean = self._sample(targets)
        for buffers in zip(origin.buffers, motion.velocity.buffers, targets.buffers, strict=True):
            for anchor, velocity, target in chunks(*buffers):
                move_anchor_(
                    anchor,
                    velocity,
                    target,
                    self.momentum * motion.scale,
                    is_finite=self._is_finite,
                )

    def own_states(self) -> list[Any]:
        """Return for each fragment the learning rate, and on rank 0 anchor and velocity, which all ranks share."""
        states: list[dict[str, Any]] = []
        has_anchor = bool(self.origin.weights)
        for anchor, motion in zip(self.origin.flats, self.motions, strict=True):
            state: dict[str, Any] = {"lr": motion.lr, "has_anchor": has_anchor}
            if motion.samples.pulled:
                state["samples"] = dict(vars(motion.samples))
            if has_anchor and self.holders.rank == 0:
                state["anchor"] = anchor.buffers
                state["velocity"] = motion.velocity.buffers
            states.append(state)
        return states

    def load_own_states(self, states: Iterator[Any]) -> None:
        """Restore :meth:`own_states`; rank 0 sends anchor and velocity."""
        self.origin.load_state_dict([], {})  # of the trial of a finder
        self.motions = [Motion() for _ in self.motions]
        for fragment, (motion, state) in enumerate(zip(self.motions, states, strict=False)):
            motion.lr = state["lr"]
            if not state["has_anchor"]:
                continue
            self.begin_step()
            flats = {"anchor": self.origin.flats[fragment], "velocity": motion.velocity}
            if "samples" in state:
                motion.samples = Samples.restore(state["samples"], self._sample(flats["anchor"]))
            for key, flat in flats.items():
                if key in state:
                    copy_all_(flat.buffers, state[key])
                self.holders.broadcast(flat, Purpose.STATE, self.replica.num_steps)
            self._began_finite = None
