"""The parameters of one optimizer on one rank."""

from __future__ import annotations

from collections.abc import Callable, Sequence, Set
from enum import IntEnum
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_sgd.functional.distributed.flat_buffers import (
    FlatBuffers,
    elements,
    same_tensors,
    unique,
)


class SteppedBy(IntEnum):
    """Whose steps have been counted, in a module that steps optimizers itself. Checkpoints store the numbers."""

    NOBODY = 0
    FOREIGN = 1
    FOREIGN_EXCHANGED = 2
    OWN = 3


class OptimizerParameters:
    """The trainable parameters of one optimizer, with step counts.

    The list changes only in :meth:`update`, during a step of that optimizer. Validation and checkpoints therefore see
    the parameters that all other state belongs to, and ``toggle_optimizer`` does not count as freezing.

    Attributes:
        optimizer: The optimizer at this index; one that replaces it takes over the counts.
        num_steps: Optimizer steps so far, including those that a GradScaler skipped.
        num_since: Steps since the ranks last had the same weights.
        is_shared: Whether all ranks have the same weights.
        loss: Loss of the last step, if its closure returned one.
        extra_tensors: Small tensors that are exchanged together with the parameters.
        tensors: The trainable parameters as of the last step, tied ones once.
        on_change: Called with the replica and its previous parameters after these have changed.
        finish_exchange: Waits for an exchange in the background that uses :attr:`flat`.
    """

    def __init__(self, index: int, optimizer: Optimizer) -> None:
        self.index = index
        self.optimizer = optimizer
        self.num_steps = 0
        self.num_since = 0
        self.is_shared = True
        self.had_gradients = False
        self.stepped_by = SteppedBy.NOBODY
        self.loss: Tensor | None = None
        self.extra_tensors: list[Tensor] = []
        self._params: list[Tensor] = []
        self._floating: list[Tensor] = []
        self.tensors = [param for param in self.listed if param.requires_grad]
        self.on_change: list[Callable[[OptimizerParameters, list[Tensor]], None]] = []
        self.finish_exchange: Callable[[], None] | None = None
        self._flat: FlatBuffers | None = None
        self._sized: list[Tensor] = []
        self._num_bytes = 0

    @property
    def listed(self) -> list[Tensor]:
        """The floating-point parameters in the optimizer, frozen ones included."""
        params = [param for group in self.optimizer.param_groups for param in group["params"]]
        if not same_tensors(params, self._params):
            self._params = params
            self._floating = [p for p in unique(params) if p.is_floating_point() or p.is_complex()]
        return list(self._floating)

    def update(self) -> None:
        """Follow parameters that were frozen, unfrozen or added to the optimizer."""
        # Optimizers step whatever has a gradient, even if it was assigned or its parameter frozen since.
        self._change_to([p for p in self.listed if p.requires_grad or p.grad is not None])

    def restart(self, reloaded: Set[Tensor]) -> None:
        """Let the listeners drop their state of some parameters, as if these were frozen and unfrozen."""
        tensors = self.tensors
        self._change_to([tensor for tensor in tensors if tensor not in reloaded])
        self._change_to(tensors)

    def _change_to(self, tensors: list[Tensor]) -> None:
        if not same_tensors(tensors, self.tensors):
            before, self.tensors = self.tensors, tensors
            for listener in self.on_change:
                listener(self, before)

    def buffers(self, alignment: int | None) -> FlatBuffers:
        """Return the buffers in which parameters and extra tensors are exchanged; kept, and free when returned."""
        if self.finish_exchange is not None:
            self.finish_exchange()
        tensors = [*self.tensors, *self.extra_tensors]
        if self._flat is None or self._flat.alignment != alignment or not self._flat.holds(tensors):
            self._flat = FlatBuffers(tensors, alignment=alignment)
        return self._flat

    @property
    def flat(self) -> FlatBuffers:
        """Dense :meth:`buffers`, in the memory of those that are kept."""
        return self.buffers(None if self._flat is None else self._flat.alignment).dense_scratch()

    def scratch(self) -> FlatBuffers:
        """Return :attr:`flat` if rounds have allocated it, else buffers that are freed after their use."""
        is_kept = self._flat is not None
        return self.flat if is_kept else FlatBuffers([*self.tensors, *self.extra_tensors])

    @property
    def num_bytes(self) -> int:
        """Size of one exchange."""
        tensors = [*self.tensors, *self.extra_tensors]
        if not same_tensors(tensors, self._sized):
            shapes = [torch.empty_like(elements(x), device="meta") for x in tensors]
            self._num_bytes = FlatBuffers(shapes).num_bytes
            self._sized = tensors
        return self._num_bytes

    def step(self) -> None:
        """Count an optimizer step of this rank."""
        self.num_steps += 1
        self.num_since += 1
        self.diverge()

    def diverge(self) -> None:
        """Record that ranks may have different weights."""
        self.is_shared = False

    def share(self) -> None:
        """Record that all ranks have the same weights."""
        self.num_since = 0
        self.is_shared = True

    def release(self) -> None:
        """Free the buffers until they are needed again."""
        self._flat = None

    def state_dict(self) -> dict[str, Any]:
        """Return the counts, and the positions of the trainable parameters in the optimizer."""
        return {
            "num_steps": self.num_steps,
            "num_since": self.num_since,
            "is_shared": self.is_shared,
            "had_gradients": self.had_gradients,
            "stepped_by": int(self.stepped_by),
            "trainable": positions(self.tensors, self.listed),
        }

    def load_state_dict(self, state: dict[str, Any], tensors: list[Tensor] | None = None) -> None:
        """Restore the counts, and the parameters that the saved state belongs to: ``tensors``, or else by position."""
        self.num_steps = state["num_steps"]
        self.num_since = state["num_since"]
        self.is_shared = state["is_shared"]
        self.had_gradients = state.get("had_gradients", False)
        # Before 0.7.0, only a step through Lightning left a trace.
        shown = SteppedBy.OWN if self.had_gradients else SteppedBy.NOBODY
        self.stepped_by = SteppedBy(state.get("stepped_by", shown))
        # Without the key, the saved state covers frozen parameters too; the next `update` drops them.
        listed = self.listed
        self.tensors = tensors or [listed[i] for i in state.get("trainable", range(len(listed)))]


def positions(tensors: Sequence[Tensor], among: Sequence[Tensor]) -> list[int]:
    """Return the indices at which ``among`` holds one of ``tensors``."""
    wanted = set(tensors)
    return [index for index, tensor in enumerate(among) if tensor in wanted]


def without(tensors: Sequence[Tensor], others: Sequence[Tensor]) -> list[Tensor]:
    """Return the tensors that are not among the others."""
    excluded = set(others)
    return [tensor for tensor in tensors if tensor not in excluded]


def state_tensors(replica: OptimizerParameters) -> list[Tensor]:
    """List the optimizer state that can be averaged: floating-point tensors of the shape of their parameter."""
    return [
        value
        for param in replica.tensors
        for key, value in sorted(replica.optimizer.state.get(param, {}).items())
        if isinstance(value, Tensor) and value.is_floating_point() and value.shape == param.shape
    ]


def clone_all(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Clone each tensor without its graph."""
    return [tensor.detach().clone() for tensor in tensors]


@torch.no_grad()
def copy_all_(tensors: Sequence[Tensor], values: Sequence[Tensor]) -> None:
    """Copy values into tensors, in place."""
    for tensor, value in zip(tensors, values, strict=True):
        tensor.copy_(value)


def copy_matching_(
    params: Sequence[Tensor],
    states: Sequence[Tensor],
    old_params: Sequence[Tensor],
    old_states: Sequence[Tensor],
) -> None:
    """Copy the state of each parameter that is in both lists from ``old_states`` into ``states``."""
    known = dict(zip(old_params, old_states, strict=True))
    for param, state in zip(params, states, strict=True):
        if param in known:
            state.copy_(known[param])
