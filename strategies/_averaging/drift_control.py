"""Decide for each optimizer whether its gradients are corrected for drift, and report the decision."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Set
from enum import Enum
from typing import Any, NamedTuple

import torch
from lightning.pytorch import Trainer
from rich.filesize import decimal
from torch import Tensor

from lightning_sgd._run.finding import Finding, same_data
from lightning_sgd._tensors.devices import spare_bytes
from lightning_sgd.strategies._averaging.drift_correction import DriftCorrection, UserClipping
from lightning_sgd.strategies._averaging.observer import Observer
from lightning_sgd.strategies._averaging.skew_meter import SkewMeter
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.replica_groups import Counterparts
from lightning_sgd.strategies._core.step import Step
from lightning_sgd.strategies._weights.parameters import OptimizerParameters

NUM_KEPT_COPIES = 2
"""Of the parameters, in a correction. Its exchange needs up to as many again."""


class Obstacle(Enum):
    """What rules out the correction. Checkpoints store the values."""

    OUTER = "outer_optimizer"
    SPARSE = "sparse_gradients"
    DIRECT = "direct_steps"
    MEMORY = "memory"


REMEDIES = {
    Obstacle.OUTER: (
        "the correction has not helped with an outer optimizer",
        "Shuffle the data across the ranks, or compare with `drift_correction=True`.",
    ),
    Obstacle.SPARSE: (
        "some gradients are sparse",
        "Shuffle the data across the ranks, or give the sparse embeddings an optimizer of their own.",
    ),
    Obstacle.DIRECT: (
        "the optimizer's steps bypass Lightning",
        "Shuffle the data across the ranks, or call `step` of what `self.optimizers()` returns.",
    ),
    Obstacle.MEMORY: (
        "a rank has too little memory",
        "Shuffle the data across the ranks, or free memory and pass `drift_correction=True`.",
    ),
}
"""The reason and the action of each obstacle."""


class Verdict(NamedTuple):
    """That an optimizer's gradients were found to be skewed; the same on all ranks."""

    step: int
    cosine: float
    obstacle: str | None


class DriftControl(Observer):
    """The corrections of a rank, and the measurements that turn them on. All ranks call its methods together.

    Args:
        step: Runs the phases in which the user's clipping is deferred.
        is_forced: Whether to correct from the start, instead of measuring.
        is_delayed: Whether a correction is used one round after its exchange has started.
        has_outer: Whether an outer optimizer takes the place of the average.
        make_peers: Connects the replicas for the exchange of corrections; a collective.
        can_drift: Tells whether different data would change the mean of an optimizer's steps now.
        announce: Called with each finding when it is made.

    Attributes:
        corrections: By the index of their optimizer, those that are on.
    """

    def __init__(
        self,
        replicas: Sequence[OptimizerParameters],
        exchange: Collectives,
        step: Step,
        trainer: Trainer,
        *,
        warmup_steps: int,
        is_forced: bool,
        is_delayed: bool,
        has_outer: bool,
        make_peers: Callable[[], Counterparts],
        can_drift: Callable[[OptimizerParameters], bool],
        announce: Callable[[Finding], None],
    ) -> None:
        self._step = step
        self._trainer = trainer
        self._exchange = exchange
        self._replicas = replicas
        self._warmup_steps = warmup_steps
        self._is_forced = is_forced
        self._is_delayed = is_delayed
        self._has_outer = has_outer
        self._make_peers = make_peers
        self._can_drift = can_drift
        self._announce = announce
        self.corrections: dict[int, DriftCorrection] = {}
        self._clipping: UserClipping | None = None
        self._meters: dict[int, SkewMeter] = {}
        self._verdicts: dict[int, Verdict] = {}
        self._seen: list[set[Obstacle]] = [set() for _ in self._replicas]  # by this rank
        self._equal_at: int | None = None
        for replica in self._replicas:
            if is_forced:
                self._turn_on(replica)
            else:
                self._meters[replica.index] = SkewMeter(replica, self._exchange)

    def _turn_on(self, replica: OptimizerParameters) -> None:
        self.corrections[replica.index] = DriftCorrection(
            self._make_peers(), replica, is_delayed=self._is_delayed, is_forced=self._is_forced
        )
        if self._clipping is None:
            self._clipping = UserClipping(
                self._step, self._trainer, self.corrections, self._warmup_steps
            )

    def before_step(self, replica: OptimizerParameters) -> None:
        """Correct or measure the gradients of a step after the warm-up."""
        if (correction := self.corrections.get(replica.index)) is not None:
            assert self._clipping is not None
            # The gradients of a direct step may be unscaled already, or not computed yet.
            if not (self._step.is_direct or self._step.is_skipped(replica)):
                correction.apply(self._trainer, self._clipping.limit)
        elif self._is_measured(replica):
            self._meters[replica.index].record(
                getattr(self._trainer.precision_plugin, "scaler", None),
                is_skipped=self._step.is_skipped(replica),
            )
            if self._step.is_direct:
                self._seen[replica.index].add(Obstacle.DIRECT)
            if any(x.grad is not None and x.grad.layout != torch.strided for x in replica.tensors):
                self._seen[replica.index].add(Obstacle.SPARSE)

    def after_period(self, replica: OptimizerParameters, number: int) -> None:
        """Exchange the corrections or the measurements."""
        if (correction := self.corrections.get(replica.index)) is not None:
            correction.update()
        elif self._is_measured(replica) and self._meters[replica.index].at_boundary():
            test = self._meters[replica.index].test
            if test.is_skewed and self._can_drift(replica):
                self._decide(replica, test.cosine)
            elif self._equal_at is None and self._are_all_equal():
                self._equal_at = replica.num_steps
                self._announce(same_data(replica.num_steps))

    def _is_measured(self, replica: OptimizerParameters) -> bool:
        return not self._is_forced and replica.index not in self._verdicts

    def _are_all_equal(self) -> bool:
        # One optimizer's gradients may be equal by design, as those of a temperature after an all-gather are.
        return all(each.test.is_equal for each in self._meters.values())

    def _decide(self, replica: OptimizerParameters, cosine: float) -> None:
        seen = self._seen[replica.index]
        if self._has_outer:
            seen.add(Obstacle.OUTER)
        if not self._has_memory(replica):
            seen.add(Obstacle.MEMORY)
        self._exchange.meet(Purpose.STATE, replica.num_steps)
        flags = self._exchange.anywhere([each in seen for each in Obstacle], replica.num_steps)
        found = [each.value for each, flag in zip(Obstacle, flags, strict=True) if flag]
        self._accept(replica, Verdict(replica.num_steps, cosine, found[0] if found else None))
        self._announce(self._finding(replica))

    def _has_memory(self, replica: OptimizerParameters) -> bool:
        device = replica.tensors[0].device if replica.tensors else torch.device("cpu")
        num_sharing = self._trainer.num_devices if device.type == "cpu" else 1
        spare = spare_bytes(device)
        return spare is None or 2 * NUM_KEPT_COPIES * replica.num_bytes * num_sharing <= spare

    def _accept(self, replica: OptimizerParameters, verdict: Verdict) -> None:
        self._verdicts[replica.index] = verdict
        if verdict.obstacle is None:
            self._turn_on(replica)

    def wait(self) -> None:
        """Wait for the exchanges in the background."""
        for meter in self._meters.values():
            meter.wait()
        for correction in self.corrections.values():
            correction.pending.wait()

    def restart(self, reloaded: Set[Tensor]) -> None:
        """Let the corrections of some parameters start from zero."""
        for correction in self.corrections.values():
            correction.restart(reloaded)

    def findings(self) -> list[Finding]:
        """Return what the measurements have found; verdicts also from before this run was resumed."""
        findings = [self._finding(self._replicas[index]) for index in self._verdicts]
        return findings if self._equal_at is None else [*findings, same_data(self._equal_at)]

    def _finding(self, replica: OptimizerParameters) -> Finding:
        step, cosine, obstacle = self._verdicts[replica.index]
        memory = NUM_KEPT_COPIES * replica.num_bytes
        which = f" of optimizer {replica.index}" if len(self._replicas) > 1 else ""
        values = {"step": step, "cosine": cosine, "optimizer": replica.index}
        details = (
            f"The deviations of their gradients from the mean persisted, with a cosine of {cosine:.2f} at step {step}. "
            "On IID data it is near 0."
        )
        if obstacle is None:
            return Finding(
                severity="info",
                code="skewed_data",
                summary=f"the ranks hold different data, so the drift{which} is corrected from step {step} on. That "
                f"adds half a byte per parameter to each round, and {decimal(memory)} to each rank's memory.",
                details=details,
                values=values | {"memory_bytes": memory},
            )
        reason, action = REMEDIES[Obstacle(obstacle)]
        return Finding(
            severity="warning",
            code="uncorrected_drift",
            summary=f"the ranks hold different data, and the drift{which} is not corrected, because {reason}.",
            action=action,
            details=details,
            values=values | {"obstacle": obstacle},
        )

    def shared_state(self) -> dict[str, Any]:
        """Return the verdicts, which also hold on another number of ranks."""
        verdicts = [self._verdicts.get(replica.index) for replica in self._replicas]
        return {"skew": [None if each is None else each._asdict() for each in verdicts]}

    def load_shared_state(self, state: Mapping[str, Any]) -> None:
        """Restore :meth:`shared_state`; after the trial of a learning rate finder, that takes a verdict back."""
        if self._is_forced:
            return
        self.wait()
        self.corrections.clear()
        self._verdicts = {}
        for replica, saved in zip(self._replicas, state.get("skew", ()), strict=False):
            if saved is not None:
                self._accept(replica, Verdict(**saved))

    def own_state(self) -> dict[str, Any]:
        """Return for each optimizer its correction and its measurement; those that it lacks are empty."""
        indices = range(len(self._replicas))
        corrections = [_state_of(self.corrections.get(index)) for index in indices]
        return {
            "drift_correction": corrections,
            "skew_meters": [_state_of(self._meters.get(index)) for index in indices],
            "obstacles": [sorted(each.value for each in seen) for seen in self._seen],
        }

    def load_own_state(self, state: Mapping[str, Any]) -> None:
        """Restore :meth:`own_state`, after :meth:`load_shared_state`."""
        for index, saved in enumerate(state.get("drift_correction", ())):
            if index in self.corrections:
                self.corrections[index].load_state_dict(saved)
        for index, saved in enumerate(state.get("skew_meters", ())):
            if saved and index in self._meters:
                self._meters[index].load_state_dict(saved)
        for index, values in enumerate(state.get("obstacles", ())):
            self._seen[index] = set(map(Obstacle, values))


def _state_of(part: DriftCorrection | SkewMeter | None) -> dict[str, Any]:
    return {} if part is None else part.state_dict()
