"""Scale the learning rates of an optimizer while it updates the weights, unseen by hooks, schedulers and loggers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_sgd._inputs.validation import warn_no_effect
from lightning_sgd.strategies._base.compensation.probe import ProbeError, Step, probe


class ScaledStep:
    """Scales the steps of one optimizer."""

    def __init__(self, optimizer: Optimizer) -> None:
        self.optimizer = optimizer
        self._kinds: list[Step] = []
        self._replaced: list[tuple[dict[str, Any], str, Any, Any]] = []
        self._lrs: dict[tuple[int, torch.device], Tensor] = {}

    def kinds(self, *, warns: bool = True) -> list[Step]:
        """Return the kind of step of each parameter group, probed whenever their number has changed."""
        if len(self._kinds) != (num_groups := len(self.optimizer.param_groups)):
            try:
                self._kinds = probe(self.optimizer)
            except ProbeError as error:
                self._kinds = [Step.PROPORTIONAL] * num_groups
                if warns:
                    warn_no_effect(
                        f"`lr_compensation` has no effect on {type(self.optimizer).__name__}, because {error}. If it "
                        "normalizes its step as Adam does, raise its learning rate by up to the square root of the "
                        "number of replicas."
                    )
        return self._kinds

    def normalizes(self, *, warns: bool = True) -> bool:
        """Tell whether any parameter group normalizes its step."""
        return any(kind != Step.PROPORTIONAL for kind in self.kinds(warns=warns))

    def describe(self) -> str:
        """Say what the probe has decided."""
        name, kinds = type(self.optimizer).__name__, self.kinds()
        if not self.normalizes():
            return f"not compensated for {name}"
        count = len(kinds) - kinds.count(Step.PROPORTIONAL)
        return f"compensated for {name}" + f" in {count} of {len(kinds)} groups" * (
            count < len(kinds)
        )

    def scale(self, factor: float, kinds: Sequence[Step] | None = None) -> None:
        """Scale all groups until :meth:`restore`; given their kinds, only normalized steps, and not their decay."""
        self.restore()
        groups = self.optimizer.param_groups
        for index, kind in enumerate(kinds or [Step.NORMALIZED] * len(groups)):
            group = groups[index]
            values = {} if kind == Step.PROPORTIONAL else {"lr": group["lr"] * factor}
            if isinstance(lr := values.get("lr"), Tensor) and not lr.requires_grad:
                # At one address, for CUDA graphs. Not in the user's tensor, which groups may share.
                values["lr"] = self._lrs.setdefault((index, lr.device), lr).copy_(lr)
            if kind in (Step.NORMALIZED_WITH_DECAY, Step.NORMALIZED_WITH_TENSOR_DECAY):
                values["weight_decay"] = group["weight_decay"] / factor
            if kind == Step.NORMALIZED_WITH_TENSOR_DECAY:  # each new float would be compiled anew
                values["weight_decay"] = torch.as_tensor(values["weight_decay"])
            self._replaced += [(group, key, group[key], x) for key, x in values.items()]
            group.update(values)

    def restore(self) -> None:
        """Put the user's values back, unless a hook of the optimizer has set others since."""
        for group, key, old, new in self._replaced:
            if group[key] is new:
                group[key] = old
        self._replaced = []
