"""The base of both trajectory-regularised optimizers: stages, anchors and the pull towards them."""

from __future__ import annotations

from abc import abstractmethod
from collections import defaultdict
from functools import cached_property
from itertools import chain
from typing import NamedTuple

import torch
from torch import Tensor
from torch.optim.optimizer import StateDict

from lightning_sgd._inputs.validation import (
    expect,
    expect_one_of,
    is_finite_at_least,
    is_whole,
    warn_no_effect,
)
from lightning_sgd._tensors.shards import whole_shape
from lightning_sgd.functional.optim.kernels import Lists, portions
from lightning_sgd.functional.optim.tra import (
    InnerDecay,
    inner_step_size,
    next_position,
    pull_strength,
    regularized_gradients,
)
from lightning_sgd.optimizers._base import (
    GroupwiseOptimizer,
    ParamGroup,
    lr_on,
    refuse_capture,
)
from lightning_sgd.optimizers.anchor_check import AnchorCheck
from lightning_sgd.optimizers.tensors import TensorType, tensors_by_type


class Portion(NamedTuple):
    """The arguments of one kernel call.

    Attributes:
        tensors: Parameters, regularised gradients, and the states in the order of ``state_names``.
        lr: Learning rate at this position in the stage.
        steps: Number of steps of each parameter, this one included.
    """

    tensors: tuple[list[Tensor], ...]
    lr: float | Tensor
    steps: list[int]


class StagedOptimizer(GroupwiseOptimizer):
    """An optimizer that trains in stages and adds a proximal term to the gradients before :meth:`update`.

    A parameter that gets its first gradient mid-stage is anchored at that point. A group counts only the steps in which
    it has a gradient. The stage number and position are stored in the group, and therefore in checkpoints.
    """

    works_on_slices = True
    suggested_lr = "Try 0.1 for SGD, 1e-3 for Adam."

    @abstractmethod
    def update(self, group: ParamGroup, kind: TensorType, portion: Portion) -> None:
        """Update tensors, or chunks of tensors, that share a device and dtype."""

    def count(self, params: list[Tensor]) -> list[int]:
        """Count this step for each parameter, and return the number of its steps so far."""
        for param in params:
            # A Python number: the bias corrections need its value, and a tensor on a GPU would have to be waited for.
            self.state[param]["step"] = self.state[param].get("step", 0) + 1
        return [self.state[param]["step"] for param in params]

    def add_param_group(self, param_group: ParamGroup) -> None:
        """Add a parameter group, which may override any constructor argument."""
        super().add_param_group(param_group)
        group = self.param_groups[-1]
        if group["lambda_w"] is None:
            # The authors' default, a tenth of the initial learning rate. Fixed here: it must not follow a schedule.
            group["lambda_w"] = 0.1 * float(group["lr"])
        # In the group, hence in checkpoints. The authors count in their training loop, and a resumed run starts a new
        # stage.
        group.setdefault("position", 0)
        group.setdefault("stage", 0)

    def finish_loading(self, loaded: StateDict) -> None:
        """Convert the loaded state to the form that ``step`` expects."""
        super().finish_loading(loaded)
        self._anchor_checks.clear()
        for param in chain.from_iterable(group["params"] for group in self.param_groups):
            state = self.state.get(param, {})
            if "step" in state:
                state["step"] = int(state["step"])  # torch's own optimizers keep a tensor

    def reset_stage(self) -> None:
        """Start a new stage at the next step, anchored at the parameters' values at that time.

        Call this after replacing the weights externally. To match the authors' code, call it at the start of each
        epoch.
        """
        for group in self.param_groups:
            group["position"] = 0
            group["stage"] += 1

    def step_group(self, group: ParamGroup) -> None:
        """Update one parameter group."""
        refuse_capture(type(self).__name__)
        is_checked = group["lambda_w"] and not torch.compiler.is_compiling()
        if is_checked and group["position"]:
            self._anchor_checks[id(group)].before_pull()
        largest = ("max_exp_avg_sq",) if group.get("amsgrad") else ()
        by_type = tensors_by_type(self, group, "anchor", *self.state_names, *largest)
        for kind, (owners, lists) in by_type.items():
            # Before the update: at position 0 the anchor is where the parameters are now.
            self._move_anchors(group, owners, lists)
            lr = lr_on(kind.device, group["lr"])
            counts = self.count(owners)
            for indices, (params, grads, anchors, *states) in portions(lists):
                pulled = _directions(group, params, grads, anchors, lr)
                # The proximal term uses the scheduled learning rate and the update uses the decayed one, so the term
                # fades within a stage.
                inner_lr = inner_step_size(lr, group["position"], group["inner_lr_decay"])
                steps = [counts[index] for index in indices]
                self.update(group, kind, Portion((params, pulled, *states), inner_lr, steps))
        # Where a group is spread over ranks, as by FSDP1 or ZeroRedundancyOptimizer, a rank may have nothing of it.
        is_elsewhere = not any(whole_shape(param).numel() for param in group["params"])
        if by_type or is_elsewhere:
            # A group without gradients has made no step, so its stage does not advance either.
            group["position"] = next_position(group["position"], group["inner_steps"])
            group["stage"] += group["position"] == 0
        if is_checked:
            held = [self.state.get(param, {}).get("anchor") for param in group["params"]]
            self._anchor_checks[id(group)].after_step(group["params"], held)

    @cached_property
    def _anchor_checks(self) -> dict[int, AnchorCheck]:
        """By ``id`` of the group. Created on use, because torch does not pickle an optimizer's attributes."""
        return defaultdict(AnchorCheck)

    def _move_anchors(self, group: ParamGroup, owners: list[Tensor], lists: Lists) -> None:
        """Set the anchors that this stage does not have yet."""
        stage = group["stage"]
        params, _, anchors, *_ = lists
        # A parameter whose first gradient comes within a stage gets its anchor then. In the authors' code it would be
        # pulled towards zeros until the next stage.
        late = [i for i, p in enumerate(owners) if self.state[p].get("stage") != stage]
        if not late:
            return
        torch._foreach_copy_([anchors[i] for i in late], [params[i] for i in late])
        for i in late:
            self.state[owners[i]]["stage"] = stage
            if group.get("reset_momentum"):
                self.state[owners[i]]["momentum_buffer"].zero_()

    def check_group(self, group: ParamGroup) -> None:
        """Validate the settings that TRSGD and TRAdam share."""
        super().check_group(group)
        lambda_w = group["lambda_w"]
        remedy = "Omit it to use a tenth of `lr`."
        fits = lambda_w is None or is_finite_at_least(lambda_w, 0)
        expect(fits, "lambda_w", "a number ≥ 0", lambda_w, remedy)
        check_stages(group["inner_steps"], group["inner_lr_decay"], lambda_w)


def _directions(
    group: ParamGroup,
    params: list[Tensor],
    raw: list[Tensor],
    anchors: list[Tensor],
    lr: float | Tensor,
) -> list[Tensor]:
    # Only the loss is to be maximized: the pull comes after the sign and always points to the anchor.
    grads = list(torch._foreach_neg(raw)) if group["maximize"] else raw
    if not (group["position"] and group["lambda_w"]):
        return grads  # the anchor is where the parameters are
    return regularized_gradients(params, grads, anchors, pull_strength(group["lambda_w"], lr))


def check_stages(inner_steps: int, inner_lr_decay: InnerDecay, lambda_w: float | None) -> None:
    """Validate the stage settings, and warn about those that have no effect.

    Args:
        inner_steps: Number of steps in a stage.
        inner_lr_decay: How the learning rate falls within a stage.
        lambda_w: Strength, or ``None`` for the default.
    """
    is_count = isinstance(inner_steps, int) and is_whole(inner_steps, least=1)
    expect(is_count, "inner_steps", "an integer ≥ 1", inner_steps, "Try 10.")
    expect_one_of(inner_lr_decay, InnerDecay, "inner_lr_decay", "The default is 'harmonic'.")
    if inner_steps == 1 and lambda_w:
        warn_no_effect(
            "`lambda_w` has no effect with `inner_steps=1`: the anchor always equals the weights."
        )
