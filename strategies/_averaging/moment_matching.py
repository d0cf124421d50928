"""Exchange the sums of the rows and columns of an optimizer's second moments, and scale them to their means."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from inspect import unwrap
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor
from torch.nn.functional import pad
from torch.optim import Adagrad, Adam, AdamW, NAdam, Optimizer, RAdam, RMSprop

from lightning_sgd._tensors.devices import to_host, upload
from lightning_sgd.functional.distributed.flat_buffers import FlatBuffers
from lightning_sgd.functional.distributed.second_moments import Marginals
from lightning_sgd.strategies._averaging.scaled_step import innermost
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.in_flight import Pending
from lightning_sgd.strategies._comm.replica_groups import Counterparts, ReplicaGroup
from lightning_sgd.strategies._weights.parameters import OptimizerParameters

INTERVAL = 16
"""Fewest steps from one exchange to the next."""

DELAY = 4
"""Fewest steps for which an exchange in the background may travel, behind that of the weights."""

_LARGEST = 1e30  # the sum over the replicas must be finite


def _of_adam(group: Mapping[str, Any]) -> dict[str, float]:
    largest = {"max_exp_avg_sq": group["betas"][1]} if group.get("amsgrad") else {}
    return {"exp_avg_sq": group["betas"][1], **largest}


def _of_rmsprop(group: Mapping[str, Any]) -> dict[str, float]:
    # The centered one subtracts a squared mean, which a scaled moment could fall below.
    return {} if group["centered"] else {"square_avg": group["alpha"]}


SECOND_MOMENTS: Mapping[type[Optimizer], Callable[[Mapping[str, Any]], dict[str, float]]] = {
    Adam: _of_adam,
    AdamW: _of_adam,
    NAdam: _of_adam,
    RAdam: _of_adam,
    RMSprop: _of_rmsprop,
    Adagrad: lambda _: {"sum": 1.0},
}
"""Gives for a parameter group the keys of the second moments in the state, each with its decay per step."""


class Moment(NamedTuple):
    """A second moment of a parameter. Its ``tensor`` is ``None`` before the parameter's first step on this rank."""

    param: Tensor
    tensor: Tensor | None
    step: Tensor
    decay: float


def second_moments(replica: OptimizerParameters) -> list[Moment]:
    """List those of the trainable parameters, equally many on all ranks; none if the optimizer's step is not known."""
    optimizer = innermost(replica.optimizer)
    # By the method: a subclass with a step of its own may keep anything under these keys.
    step = unwrap(type(optimizer).step)
    describe = next((x for kind, x in SECOND_MOMENTS.items() if unwrap(kind.step) is step), None)
    if describe is None:
        return []
    groups = {param: group for group in optimizer.param_groups for param in group["params"]}
    moments = []
    for param in replica.tensors:
        if param in groups and param.numel():
            state = optimizer.state.get(param, {})
            count = torch.as_tensor(state.get("step", 0))
            for key, decay in describe(groups[param]).items():
                moments.append(Moment(param, state.get(key), count, float(decay)))
    return moments


class MomentMatching:
    """Matches the second moments of one optimizer at boundaries of rounds. All ranks call its methods together.

    Args:
        inside: The ranks of this replica; ``None`` if it has one.
        is_compressed: Whether the rounds are, so that the sums travel as bfloat16.
        is_delayed: Whether training continues during the exchange.
    """

    def __init__(
        self,
        replica: OptimizerParameters,
        peers: Collectives,
        inside: ReplicaGroup | None,
        *,
        is_sharded: bool,
        is_compressed: bool,
        is_delayed: bool,
    ) -> None:
        self.replica = replica
        self._peers = peers
        self._inside = inside
        self._is_sharded = is_sharded
        self._is_compressed = is_compressed
        self._is_delayed = is_delayed
        self._started_at = 0
        # Of the pending exchange: each moment's step count as it started, and the changes of the sums.
        self._steps: list[int] = []
        self.changes: Pending[Tensor] = Pending()
        replica.on_change.append(self._drop)

    def at_boundary(self) -> None:
        """Apply an exchange that has had its time, and start one if it is due."""
        num_since = self.replica.num_steps - self._started_at
        if num_since >= DELAY and self._steps:
            self._apply(second_moments(self.replica))
        if num_since < INTERVAL:
            return
        self._started_at = self.replica.num_steps
        if moments := second_moments(self.replica):
            sums = self._start(moments)
            if not self._is_delayed:
                self._apply(moments, sums)

    def _start(self, moments: Sequence[Moment]) -> Tensor:
        """Start the exchange, and return this replica's sums."""
        marginals = self._marginals(moments)
        sums = marginals.sums([each.tensor for each in moments])
        self._steps = _steps_of(moments)
        # A moment grows from zero, and a rank may have used its parameter less often than others, or never.
        grown = [
            1 - each.decay**step if each.decay < 1 else min(step, 1)
            for each, step in zip(moments, self._steps, strict=True)
        ]
        own = torch.cat([sums.nan_to_num(0.0, 0.0).clamp(max=_LARGEST), _like(grown, sums)])
        if self._is_compressed:
            own = own.bfloat16()
        pending = self._start_packed(own) if self._is_compressed else self._start_exact(own)

        def changes(mean: Tensor) -> Tensor:
            # Relative to the rounded values, so that rounding does not hold back a moment that changes slowly.
            sizes = [len(sums), len(moments)]
            own_sums, own_grown = own.to(sums.dtype).split_with_sizes(sizes)
            mean_sums, mean_grown = mean.to(sums.dtype).split_with_sizes(sizes)
            portions = marginals.spread((own_grown / mean_grown).nan_to_num(0.0))
            return portions * mean_sums - own_sums

        self.changes = pending.then(changes)
        return sums

    def _apply(self, moments: Sequence[Moment], sums: Tensor | None = None) -> None:
        changes = self.changes.take()
        steps = self._steps
        self._drop()
        # The optimizer may have been replaced by one of another kind.
        if changes is None or len(moments) != len(steps):
            return
        marginals = self._marginals(moments)
        tensors = [each.tensor for each in moments]
        if sums is None:
            sums = marginals.sums(tensors)
            # What was sent has decayed since. If a count has fallen, the state was reset or loaded.
            remaining = [
                each.decay ** (now - then) if now >= then else 0.0
                for each, now, then in zip(moments, _steps_of(moments), steps, strict=True)
            ]
            changes = changes.to(sums) * marginals.spread(_like(remaining, sums))
        # A mean is at least this large. A moment that user code has lowered meanwhile must not become zero.
        lowest = sums / self._peers.num_ranks
        marginals.match_(tensors, sums, torch.maximum(sums + changes, lowest))

    def _drop(self, *_: object) -> None:
        self.changes.take()
        self._steps = []

    def _marginals(self, moments: Sequence[Moment]) -> Marginals:
        add_shards = self._add_shards if self._is_sharded else None
        return Marginals([each.param for each in moments], add_shards)

    def _add_shards(self, sums: Tensor) -> Tensor:
        if self._inside is None:
            return sums
        self._inside.meet(Purpose.STATE, self.replica.num_steps)
        self._inside.mean_([sums], Purpose.STATE, self.replica.num_steps)
        return sums.mul_(self._inside.num_ranks)

    def _start_exact(self, values: Tensor) -> Pending[Tensor]:
        flat = FlatBuffers([values])
        flat.pack()
        if self._is_delayed:
            return self._peers.start_mean(flat, self.replica.num_steps).then(lambda x: x.views[0])
        self._peers.all_reduce_mean(flat, Purpose.STATE, self.replica.num_steps)
        return Pending(result=flat.views[0])

    def _start_packed(self, values: Tensor) -> Pending[Tensor]:
        """Start to average bfloat16 values in float32. Each rank of a replica sends one slice."""
        peers = cast("Counterparts", self._peers)
        inside = self._inside
        step = self.replica.num_steps
        num_slices = 1 if inside is None else inside.num_ranks
        padded = pad(values, (0, -len(values) % (num_slices * peers.num_ranks)))
        rows = padded.view(num_slices, peers.num_ranks, -1)[0 if inside is None else inside.rank]
        pending = peers.start_packed(rows.clone().view(torch.uint8), _mean_row, Purpose.STATE, step)

        def join(mine: Tensor) -> Tensor:
            mean = upload(mine.flatten(), values.device)
            if inside is not None:
                inside.meet(Purpose.STATE, step)
                mean = inside.join(mean, Purpose.STATE, step)
            return mean.view(torch.bfloat16)[: len(values)]

        return pending.then(join)

    def state_dict(self) -> dict[str, Any]:
        """Return the step of the last exchange, and its result if that has arrived and not been applied."""
        return {
            "started_at": self._started_at,
            "changes": self.changes.result,
            "steps": self._steps,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        self._drop()
        self._started_at = state["started_at"]
        self._steps = list(state["steps"])
        self.changes = Pending(result=state["changes"])


def _steps_of(moments: Sequence[Moment]) -> list[int]:
    return [int(step) for step in to_host([each.step for each in moments])]


def _like(values: Sequence[float], other: Tensor) -> Tensor:
    return upload(torch.tensor(values, dtype=other.dtype, device="cpu"), other.device)


def _mean_row(rows: Tensor) -> Tensor:
    return rows.view(torch.bfloat16).float().mean(dim=0).bfloat16().view(torch.uint8)
