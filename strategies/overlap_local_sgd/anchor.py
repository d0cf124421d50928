"""The anchor towards which the models of all ranks are pulled."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from lightning_sgd._tensors.devices import chunks
from lightning_sgd.functional.distributed.flat_buffers import (
    HEADER,
    FlatBuffers,
    distance,
    same_tensors,
)
from lightning_sgd.functional.distributed.outer_optimizer import fragment_of
from lightning_sgd.functional.distributed.overlap_local_sgd import (
    move_anchor_,
    pull_back_,
    velocity_scale,
)
from lightning_sgd.strategies._base.replica import Replica, copy_matching_
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.round_means import ExactMean


class Anchor:
    """The anchor of a fragment of one replica: the mean of the models one round ago, and the one being computed.

    Args:
        holders: The ranks that hold the same anchor; the first one saves it.
        pullback: Fraction of the way back to the anchor [α].
        momentum: Momentum of the anchor [β].
        scales_with_lr: Whether the velocity stays in proportion to the learning rate.

    Attributes:
        anchor: The anchor [z]; ``None`` before the first step.
        velocity: Its velocity [v].
        in_flight: The pulled-back models, whose mean is being computed.
        moved: Distance of the model from the anchor at the last boundary.
    """

    def __init__(
        self,
        mean: ExactMean,
        holders: Collectives,
        replica: Replica,
        fragment: tuple[int, int],
        pullback: float,
        momentum: float,
        *,
        scales_with_lr: bool,
    ) -> None:
        self.mean, self.holders, self.replica, self.fragment = mean, holders, replica, fragment
        self.pullback, self.momentum, self.scales_with_lr = pullback, momentum, scales_with_lr
        self.anchor: FlatBuffers | None = None
        self.velocity = self.in_flight = FlatBuffers([])
        self.moved: Tensor | None = None
        self._lr, self._scale = 0.0, 1.0
        self._is_pending = False
        self._owners: list[Tensor] = []  # the parameters of which the buffers hold a part
        if fragment[1] == 1:  # one buffer serves the rounds and the evaluation
            replica.finish_exchange = self.finish_round

    def initialize(self) -> None:
        """Let the anchor of parameters that have none yet start from their present values."""
        owners = self.replica.tensors
        if self.anchor is not None and same_tensors(owners, self._owners):
            return
        self.finish_round()
        self.mean.reset()
        old = (self.anchor, self.velocity) if self.anchor is not None else ()
        parts = self._parts()
        self.anchor, self.velocity = FlatBuffers(parts), FlatBuffers(parts)
        self.in_flight = self.replica.flat if self.fragment[1] == 1 else FlatBuffers(parts)
        self.anchor.pack()
        for before, after in zip(old, (self.anchor, self.velocity), strict=False):
            copy_matching_(owners, after.views, self._owners, before.views)
        self._owners = list(owners)

    def _parts(self) -> list[Tensor]:
        # Views made anew each time: user code may have given a parameter another storage.
        index, num_fragments = self.fragment
        return [fragment_of(tensor, index, num_fragments) for tensor in self.replica.tensors]

    def start_round(self) -> None:
        """At a boundary: pull the parameters back, and start averaging them."""
        self.initialize()
        self.finish_round()
        assert self.anchor is not None
        parts = self._parts()
        self.moved = distance(parts, self.anchor.views)
        self.in_flight.pack(parts)
        for model, anchor in zip(self.in_flight.buffers, self.anchor.buffers, strict=True):
            model[:HEADER].zero_()  # the tag of an evaluation must not reach the anchor
            for weights, target in chunks(model, anchor):
                pull_back_(weights, target, self.pullback)
        self.in_flight.unpack(parts)
        self._update_scale()
        self.mean.start(self.in_flight, self.anchor.views, self.replica.num_steps)
        self._is_pending = True

    def finish_round(self) -> None:
        """Wait for the pending mean, if there is one, and move the anchor; the parameters stay as they are."""
        if not self._is_pending or self.anchor is None:
            return
        self._is_pending = False
        self.mean.finish()
        parts = (self.anchor.buffers, self.velocity.buffers, self.in_flight.buffers)
        for buffers in zip(*parts, strict=True):
            for anchor, velocity, mean in chunks(*buffers):
                move_anchor_(anchor, velocity, mean, self.momentum * self._scale)

    def _update_scale(self) -> None:
        # The step size at the start of a round: when it is finished depends on validation and checkpoints.
        lr = float(self.replica.optimizer.param_groups[0]["lr"])
        self._scale = velocity_scale(lr, self._lr) if self.scales_with_lr else 1.0
        self._lr = lr

    def state_dict(self) -> dict[str, Any]:
        """Return the learning rate, and on rank 0 anchor and velocity, which are the same on all ranks."""
        has_anchor = self.anchor is not None
        state: dict[str, Any] = {"lr": self._lr, "has_anchor": has_anchor}
        if self.anchor is not None and self.holders.rank == 0:
            state |= {"anchor": self.anchor.buffers, "velocity": self.velocity.buffers}
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`; all ranks must call this together, because rank 0 sends anchor and velocity."""
        self._lr = state["lr"]
        if not state["has_anchor"]:
            self.anchor = None
            return
        self.initialize()
        assert self.anchor is not None
        for key, flat in (("anchor", self.anchor), ("velocity", self.velocity)):
            if key in state:
                fill_(flat, state[key])
            self.holders.broadcast(flat, Purpose.STATE, self.replica.num_steps)


@torch.no_grad()
def fill_(flat: FlatBuffers, buffers: Sequence[Tensor]) -> None:
    """Copy buffers of a checkpoint into those of the same sizes."""
    for buffer, saved in zip(flat.buffers, buffers, strict=True):
        buffer.copy_(saved)
