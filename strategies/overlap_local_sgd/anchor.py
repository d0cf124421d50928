"""The anchor towards which the models of all ranks are pulled."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from lightning_sgd._tensors.devices import chunks
from lightning_sgd.functional.distributed.flat_buffers import (
    HEADER,
    FlatBuffers,
    flat_distance,
    same_tensors,
)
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
class Motion:
    """How the anchor of one fragment moves.

    Attributes:
        velocity: Its velocity [v].
        models: The pulled-back models, whose ``mean`` is being computed; empty if they travel compressed.
        lr: The learning rate at the last boundary, and in ``scale`` its ratio to the one before.
    """

    velocity: FlatBuffers = field(default_factory=lambda: FlatBuffers([]))
    models: FlatBuffers = field(default_factory=lambda: FlatBuffers([]))
    mean: Mean | None = None
    lr: float = 0.0
    scale: float = 1.0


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
        self.holders, self.pullback, self.momentum = holders, pullback, momentum
        self.scales_with_lr, self.may_log = scales_with_lr, may_log
        self.motions = [Motion() for _ in range(self.num_fragments)]

    def begin_step(self, may_differ: bool = False) -> None:
        """Let the anchor follow the parameters; new ones have no velocity."""
        before, tensors = list(self.origin.weights), self.tensors
        super().begin_step(may_differ)
        if same_tensors(before, tensors):
            return
        for fragment, motion in enumerate(self.motions):
            velocity = FlatBuffers(self.origin.flats[fragment].views)
            copy_matching_(tensors, velocity.views, before, motion.velocity.views)
            motion.velocity = velocity
            motion.models = motion.models if self.feedback else self._buffers(fragment)
        if same_tensors(self.motions[0].models.tensors, self.replica.tensors):
            self.replica.finish_exchange = self.wait  # the evaluation uses the same buffers

    def synchronize(self, fragment: int) -> None:
        """Pull the parameters back, and start averaging them."""
        self._move_anchor(fragment)
        motion, anchor = self.motions[fragment], self.origin.flats[fragment]
        parts = self._parts(self.tensors, fragment)
        models = FlatBuffers(parts) if self.feedback else motion.models
        models.pack(parts)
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
        motion.lr, motion.mean = lr, self._start(models, fragment)
        if not self.settings.in_background:
            self.wait()

    def wait(self) -> None:
        """Wait for the pending means, and move the anchor; the parameters stay as they are."""
        for fragment in range(self.num_fragments):
            self._move_anchor(fragment)

    def _move_anchor(self, fragment: int) -> None:
        motion = self.motions[fragment]
        mean, motion.mean = motion.mean, None
        if mean is None:
            return
        mean.wait()
        flats = self.origin.flats[fragment], motion.velocity, mean.read()
        for buffers in zip(*(flat.buffers for flat in flats), strict=True):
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
            states.append({"lr": motion.lr, "has_anchor": has_anchor})
            if has_anchor and self.holders.rank == 0:
                states[-1] |= {"anchor": anchor.buffers, "velocity": motion.velocity.buffers}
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
            for key, flat in flats.items():
                if key in state:
                    copy_all_(flat.buffers, state[key])
                self.holders.broadcast(flat, Purpose.STATE, self.replica.num_steps)
            self._began_finite = None
