"""Keep and exchange the control variates that correct a replica's gradients, and clip after them."""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Set
from functools import partial
from itertools import compress
from typing import Any, NamedTuple

import torch
from lightning.pytorch import Trainer
from lightning.pytorch.utilities import GradClipAlgorithmType
from torch import Tensor

from lightning_sgd._inputs.validation import Words, expect, warn_at_user_line
from lightning_sgd.functional.distributed.drift_correction import (
    correct_,
    mean_gradient_,
    mean_of_parts,
    new_correction,
    pack_gradient,
)
from lightning_sgd.functional.distributed.flat_buffers import HEADER, FlatBuffers
from lightning_sgd.optimizers.versions import Version
from lightning_sgd.strategies._comm.collectives import Purpose
from lightning_sgd.strategies._comm.in_flight import Pending
from lightning_sgd.strategies._comm.replica_groups import Counterparts
from lightning_sgd.strategies._core.step import Phase, Step
from lightning_sgd.strategies._guards.gradient_hooks import user_hooks
from lightning_sgd.strategies._weights.parameters import (
    OptimizerParameters,
    copy_matching_,
    positions,
)


class _Exchanged(NamedTuple):
    """For each buffer this rank's packed gradient and the mean, and for each parameter whether any rank has used it."""

    own: list[Tensor]
    means: list[Tensor]
    used: list[int]


class DriftCorrection:
    """The corrections of one optimizer's gradients. They are zero until the first exchange has arrived.

    Args:
        is_delayed: Whether an exchange travels during the next round.
        is_forced: Whether the user has asked for it. A sparse gradient is then an error, and otherwise left as it is.

    Attributes:
        pending: The last exchange, until the next boundary applies it.
    """

    def __init__(
        self,
        peers: Counterparts,
        replica: OptimizerParameters,
        *,
        is_delayed: bool,
        is_forced: bool,
    ) -> None:
        self.peers = peers
        self.replica = replica
        self._is_delayed = is_delayed
        self._is_forced = is_forced
        self.pending: Pending[_Exchanged] = Pending()
        self._reset()

    def _reset(self) -> None:
        self._corrections = FlatBuffers([])
        self._totals = FlatBuffers([])
        self._num_summed = torch.zeros(())  # steps of this round with finite gradients
        self._used: set[Tensor] = set()  # in this round, by this replica
        self._active: set[Tensor] = set()  # used in the last round, by any replica

    def _follow(self) -> None:
        """Allocate for the trainable parameters; those that were just unfrozen start from zero."""
        if not self._totals.holds(tensors := self.replica.tensors):
            self.pending.take()  # which has the layout of the earlier parameters
            self._corrections = _carried_over(self._corrections, tensors)
            self._totals = _carried_over(self._totals, tensors)

    def restart(self, reloaded: Set[Tensor]) -> None:
        """Let some parameters start from zero."""
        self.pending.take()  # which may have gradients at the earlier weights
        if reloaded >= set(self.replica.tensors):
            self._reset()
        for flat in self._corrections, self._totals:
            for index in positions(list(reloaded), flat.tensors):
                flat.views[index].zero_()

    def apply(self, trainer: Trainer, clipping: tuple[float, str] | None = None) -> None:
        """Correct a step's gradients before they are unscaled, and clipped by the Trainer or as ``clipping`` says."""
        self._follow()
        params = self.replica.tensors
        sparse = {x for x in params if x.grad is not None and x.grad.layout != torch.strided}
        is_accepted = not (sparse and self._is_forced)
        remedy = "Set sparse=False in the embedding, or omit `drift_correction`."
        got = Words("a sparse one")
        expect(is_accepted, "gradients", "dense with drift correction", got, remedy)
        used = [param for param in params if param.grad is not None and param not in sparse]
        if not used:  # a skipped batch
            return
        self._used.update(used)
        gradients = []
        indices = []
        for index, param in enumerate(params):
            if param.grad is None and param in self._active:
                param.grad = torch.zeros_like(param)  # or the corrections would not sum to zero
            if param.grad is not None and param not in sparse:
                gradients.append(param.grad)
                indices.append(index)
        scale = torch.ones((), device=gradients[0].device)
        if (scaler := getattr(trainer.precision_plugin, "scaler", None)) is not None:
            scale = scaler.scale(scale)  # `get_scale` would wait for the device
        threshold, algorithm = clipping or (
            trainer.gradient_clip_val,
            trainer.gradient_clip_algorithm,
        )
        is_finite = correct_(
            gradients,
            [self._corrections.views[index] for index in indices],
            [self._totals.views[index] for index in indices],
            scale,
            **{"max_value" if algorithm == "value" else "max_norm": threshold or None},
        )
        self._num_summed = self._num_summed + is_finite

    def update(self) -> None:
        """End a round: exchange the mean gradients, and derive new corrections. All ranks call this together."""
        if not self.replica.tensors:
            return
        self._follow()
        # Before the corrections change, since the totals include them.
        gradients = self._take_mean_gradients()
        self._commit()
        self._start(gradients)
        if not self._is_delayed:
            self._commit()

    def _take_mean_gradients(self) -> list[Tensor]:
        """Pack this rank's slice of each buffer, and begin new totals."""
        packed = []
        for total, correction in zip(self._totals.buffers, self._corrections.buffers, strict=True):
            mean = mean_gradient_(total, correction, self._num_summed.to(total.device))
            mine = self.peers.slices.wire(mean)[HEADER:]
            packed.append(pack_gradient(mine, self.peers.num_ranks))
            total.zero_()
        self._num_summed = torch.zeros(())
        return packed

    def _start(self, gradients: list[Tensor]) -> None:
        peers = self.peers
        step = self.replica.num_steps
        means = []
        for packed, total in zip(gradients, self._totals.buffers, strict=True):
            combine = partial(mean_of_parts, dtype=total.dtype)
            means.append(peers.start_packed(packed.clone(), combine, Purpose.GRADIENTS, step))
        used = [param in self._used for param in self.replica.tensors]
        is_used = peers.start_numbers(torch.tensor(used, dtype=torch.uint8), step)
        self._used = set()
        self.pending = Pending(
            lambda: _Exchanged(gradients, [each.get() for each in means], is_used.get())
        )

    def _commit(self) -> None:
        """Replace the corrections by those of the last exchange, if there is one."""
        if (arrived := self.pending.take()) is None:
            return
        slices = self.peers.slices
        buffers = self._corrections.buffers
        for own, mean, correction in zip(arrived.own, arrived.means, buffers, strict=True):
            new = new_correction(own, mean, correction)[: slices.length(correction)]
            slices.put(new, correction, Purpose.GRADIENTS, self.replica.num_steps)
        self._active = set(compress(self.replica.tensors, arrived.used))
        for correction, is_active in zip(self._corrections.views, arrived.used, strict=True):
            if not is_active:
                correction.zero_()

    def state_dict(self) -> dict[str, Any]:
        """Return the state. Ranks of an unsharded replica have equal buffers, and each stores one slice."""
        buffers = [*self._corrections.buffers, *self._totals.buffers]
        params = self.replica.tensors
        arrived = self.pending.result
        return {
            "slices": [self.peers.slices.wire(buffer) for buffer in buffers],
            "num_summed": self._num_summed,
            "used": positions(list(self._used), params),
            "active": positions(list(self._active), params),
            "arrived": None if arrived is None else arrived._asdict(),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore :meth:`state_dict`, or start from zero if it is empty. All ranks call this together."""
        self.pending.take()
        self._reset()
        if not state.get("slices"):
            return
        self._follow()
        buffers = [*self._corrections.buffers, *self._totals.buffers]
        for buffer, saved in zip(buffers, state["slices"], strict=True):
            self.peers.slices.put(saved[HEADER:], buffer, Purpose.STATE, self.replica.num_steps)
        self._num_summed = state["num_summed"]
        self._used = {self.replica.tensors[index] for index in state["used"]}
        self._active = {self.replica.tensors[index] for index in state["active"]}
        if self._is_delayed and (arrived := state.get("arrived")) is not None:
            self.pending = Pending(result=_Exchanged(**arrived))


def _carried_over(old: FlatBuffers, tensors: list[Tensor]) -> FlatBuffers:
    new = FlatBuffers(tensors)
    copy_matching_(new.tensors, new.views, old.tensors, old.views)
    return new


class UserClipping:
    """Defers ``clip_gradients`` calls between backward pass and step, and warns of other edits there.

    Corrections of gradients that are clipped already only balance the clipped gradients, which leaves the drift.

    Args:
        corrected: The indices of the optimizers whose gradients are corrected, which may change.

    Attributes:
        limit: The threshold and algorithm that this step applies after the correction, if any.
    """

    limit: tuple[float, GradClipAlgorithmType] | None = None

    def __init__(
        self, step: Step, trainer: Trainer, corrected: Container[int], warmup_steps: int
    ) -> None:
        hooks = user_hooks(trainer, ["on_after_backward", "optimizer_step"])
        if trainer.lightning_module.automatic_optimization and not hooks:
            return  # no user code runs between the backward pass and the step
        self._step = step
        self._corrected = corrected
        self._warmup_steps = warmup_steps
        self._plugin = trainer.precision_plugin
        self._warns = trainer.is_global_zero
        # By replica, from a backward pass to the step.
        self._versions: dict[OptimizerParameters, dict[Tensor, Version]] = {}
        self._deferred: dict[OptimizerParameters, partial[None]] = {}
        step.join(Phase.GRADIENTS_READY, self._take)
        step.join(Phase.BEFORE_HOOKS, self._apply)
        step.patches.wrap(self._plugin, "pre_backward", self._before_backward)
        step.patches.wrap(self._plugin, "post_backward", self._after_backward)
        if getattr(self._plugin, "scaler", None) is None:  # else it clips scaled gradients
            step.patches.wrap(self._plugin, "clip_gradients", self._clip)

    def _take(self, replica: OptimizerParameters) -> None:
        versions = self._versions.pop(replica, {})
        if self._warns and any(
            x.grad is not None and not v.matches(x.grad) for x, v in versions.items()
        ):
            self._warns = False
            warn_at_user_line(
                "Gradients are modified before the drift correction is added. If that is clipping, it cancels the "
                "correction: clip with `self.clip_gradients`, or in `on_before_optimizer_step`."
            )
        clip = self._deferred.pop(replica, None)
        self.limit = None if clip is None else clip.args[1:]
        if self._step.is_direct:  # which is not corrected, and has no later phase
            self._apply(replica)

    def _apply(self, replica: OptimizerParameters) -> None:
        if self.limit is not None:
            self._plugin.clip_gradients(replica.optimizer, *self.limit)

    def _before_backward(self, original: Callable[..., Any], *args: Any) -> Any:
        # What is clipped before it is complete cannot wait for the correction.
        while self._deferred:
            self._deferred.popitem()[1]()
        return original(*args)

    def _after_backward(self, original: Callable[..., Any], *args: Any) -> Any:
        for replica in self._step.method.replicas:
            if replica.index in self._corrected and replica.num_steps >= self._warmup_steps:
                self._versions[replica] = {
                    x: Version(x.grad) for x in replica.tensors if x.grad is not None
                }
        return original(*args)  # calls `on_after_backward`

    def _clip(
        self,
        original: Callable[..., None],
        optimizer: Any,
        clip_val: float = 0.0,
        gradient_clip_algorithm: GradClipAlgorithmType = GradClipAlgorithmType.NORM,
    ) -> None:
        clip = partial(original, optimizer, clip_val, gradient_clip_algorithm)
        inner = getattr(optimizer, "optimizer", None)  # of a LightningOptimizer
        replica = next((x for x in self._versions if x.optimizer in (optimizer, inner)), None)
        if replica is None or replica in self._deferred or clip_val <= 0:
            clip()
        else:
            self._deferred[replica] = clip
