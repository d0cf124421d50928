"""Trajectory regularisation of any optimizer."""

from __future__ import annotations

from functools import partial
from itertools import chain
from typing import Any

import torch
from lightning.pytorch import LightningModule, Trainer
from rich.filesize import decimal
from torch import Tensor
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import expect, is_finite_at_least
from lightning_sgd._lightning.bases import TrainerCallback, expect_supported
from lightning_sgd._lightning.checkpoints import make_state_key
from lightning_sgd._run.finding import Finding, result
from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd._run.preflight import preflight
from lightning_sgd._run.protocols import refuse_cut_gradients
from lightning_sgd._run.reporter import HasFindings, Reporter
from lightning_sgd.functional.optim.tra import (
    InnerDecay,
    inner_step_size,
    next_position,
    pull_strength,
    regularized_gradients,
)
from lightning_sgd.optimizers.anchor_check import AnchorCheck
from lightning_sgd.optimizers.frozen import drop_stale_gradients, note_applied_gradients
from lightning_sgd.optimizers.overrides import override, restore, scheduled_lrs
from lightning_sgd.optimizers.stages import StagedOptimizer, check_stages
from lightning_sgd.optimizers.tensors import refuse_sharded, refuse_sparse


@check_arguments
class TrajectoryRegularization(HasFindings, TrainerCallback):
    r"""Stabilize small-batch training in stages, each with a proximal pull to its start and a decaying learning rate.

    Applies the method of :class:`~lightning_sgd.TRSGD` to any optimizer. A stage has ``inner_steps`` [S] optimizer
    steps, k = 0, …, S − 1. With the anchor a, the parameters w at the start of the stage, the optimizer gets

    .. math:: g + \frac{2\lambda_w}{\eta}\,(w - a) \quad\text{and}\quad \frac{\eta}{k+1}

    in place of the gradient g and the learning rate η of its schedule; ``lambda_w`` is :math:`\lambda_w`. Schedules and
    monitors see η. A step that a GradScaler skips is not counted; with gradient accumulation a step is an optimizer
    step.

    With ``torch.optim.SGD`` it makes the steps of ``TRSGD``, with one difference: clipping comes after the pull
    and clips it too. Every callback after this one and all loggers of gradients see the gradient with the pull.

    A parameter group may set its own ``lambda_w``. Call :meth:`reset_stage` after replacing weights within a stage.
    Each optimizer has its own stages.

    Cost: one copy of the trainable parameters, and per step three passes over them, except in the first step
    of a stage. The anchors are in the checkpoint, so training resumes exactly at any position.

    Args:
        lambda_w: Strength of the pull per unit of learning rate [λ_w]; by default a tenth of each group's rate,
            before any warm-up.
        inner_steps: Optimizer steps per stage [S].
        inner_lr_decay: ``harmonic`` divides the learning rate by k + 1 within a stage, ``none`` leaves it.
        reset_each_epoch: Start a stage with every epoch, as the authors' code does.

    Raises:
        ValueError: If an argument is out of range, the optimizer is staged already, or parameters are sharded or
            gradients sparse.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> trainer = Trainer(callbacks=[TrajectoryRegularization(inner_steps=10)], logger=False)

    Reference:
        Yikai Zhang, Hui Qu, Chao Chen, Dimitris Metaxas. Taming the Noisy Gradient: Train Deep Neural Networks with
        Small Batch Sizes. IJCAI 2019.
    """

    _message_name = "TrajectoryRegularization"

    def __init__(
        self,
        lambda_w: float | None = None,
        inner_steps: int = 10,
        inner_lr_decay: InnerDecay = "harmonic",
        reset_each_epoch: bool = False,
    ) -> None:
        expect(
            lambda_w is None or is_finite_at_least(lambda_w, 0),
            "lambda_w",
            "a number ≥ 0",
            lambda_w,
            "Omit it to use a tenth of the learning rate.",
        )
        check_stages(inner_steps, inner_lr_decay, lambda_w)
        self.lambda_w = lambda_w
        self.inner_steps = inner_steps
        self.inner_lr_decay: InnerDecay = inner_lr_decay
        self.reset_each_epoch = reset_each_epoch
        self._restored: list[dict[str, Any]] | None = None
        self._loops: list[InnerLoop] = []
        self._handles: list[RemovableHandle] = []
        self._reporter = Reporter(self)

    @property
    def state_key(self) -> str:
        """Tells instances with different settings apart in a checkpoint."""
        return make_state_key(
            self,
            lambda_w=self.lambda_w,
            inner_steps=self.inner_steps,
            inner_lr_decay=self.inner_lr_decay,
            reset_each_epoch=self.reset_each_epoch,
        )

    def reset_stage(self) -> None:
        """Start a new stage at the next step of every optimizer, anchored where the parameters are then."""
        for loop in self._loops:
            loop.restart()

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Discard what an earlier run restored: Lightning restores callbacks after this hook, in a test too."""
        expect_supported(trainer, self)
        self._restored = None

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Refuse staged optimizers, and sharded parameters and gradients."""
        self._reporter.begin_fit(trainer)
        remedy = "Use TRSGD or TRAdam instead, or a strategy such as `ddp`."
        refuse_cut_gradients(trainer, "TrajectoryRegularization", remedy)
        for optimizer in trainer.optimizers:
            if isinstance(optimizer, StagedOptimizer):
                raise ValueError(
                    "Expected the optimizer used with TrajectoryRegularization to be one without stages, got "
                    f"{type(optimizer).__name__}. Remove the callback, or use torch's SGD or Adam."
                )
            for group in optimizer.param_groups:
                refuse_sharded(group["params"], "TrajectoryRegularization", remedy)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Attach an inner loop to every optimizer, restore it, and announce the settings."""
        preflight(trainer, self)
        self._loops = [InnerLoop(optimizer, self.lambda_w) for optimizer in trainer.optimizers]
        self._restore()
        for loop in self._loops:
            before = partial(self._before_step, loop)
            after = partial(self._after_step, loop)
            self._handles += [
                # Hooks of the optimizer: schedules and loggers, which run outside of its step, see the
                # scheduled learning rate.
                loop.optimizer.register_step_pre_hook(before),
                loop.optimizer.register_step_post_hook(after),
            ]
        self._reporter.announce_start(trainer, self._announcement())

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int
    ) -> None:
        """Start a stage with the first batch of an epoch if ``reset_each_epoch``."""
        # Not in `on_train_epoch_start`, which Lightning leaves out after some interruptions.
        if self.reset_each_epoch and batch_idx == 0:
            self.reset_stage()

    def on_before_optimizer_step(
        self, trainer: Trainer, pl_module: LightningModule, optimizer: Optimizer
    ) -> None:
        """Add the pull to the gradients."""
        for loop in self._loops:
            if loop.optimizer is optimizer:
                for group in optimizer.param_groups:
                    refuse_sparse(group["params"], "TrajectoryRegularization")
                drop_stale_gradients(optimizer)
                loop.add_pull()

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Detach from the optimizers, and announce how many stages there were."""
        self._release()
        self._reporter.report(trainer, self._findings_so_far(trainer))

    def _findings_so_far(self, trainer: Trainer) -> list[Finding]:
        steps = sum(loop.num_steps for loop in self._loops)
        stages = sum(loop.number + (loop.position > 0) for loop in self._loops)
        return [result(f"{steps} steps in {stages} stages.")]

    def _restored_findings(self, trainer: Trainer) -> list[Finding]:
        self._loops = [InnerLoop(optimizer, self.lambda_w) for optimizer in trainer.optimizers]
        self._restore()
        return self._findings_so_far(trainer)

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Detach from the optimizers."""
        self._release()

    def state_dict(self) -> dict[str, Any]:
        """Return positions, strengths and anchors."""
        # Restored and not begun yet: a checkpoint written now must pass the state on.
        if self._restored is not None:
            return {"stages": list(self._restored)}
        return {"stages": [loop.state_dict() for loop in self._loops]}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Keep the state until the optimizers exist."""
        self._restored = list(state_dict["stages"])
        if self._handles:  # the state of another replica, during training
            self._restore()

    def _restore(self) -> None:
        for loop, state in zip(self._loops, self._restored or [], strict=False):
            loop.load_state_dict(state)
        self._restored = None

    def __getstate__(self) -> dict[str, Any]:
        """Leave out what belongs to one training: inner loops and hooks."""
        # `ddp_spawn` pickles callbacks; loops and hooks would bring optimizers along.
        return {**self.__dict__, "_loops": [], "_handles": []}

    def _before_step(self, loop: InnerLoop, *_: Any) -> None:
        loop.set_inner_lr(self.inner_lr_decay)

    def _after_step(self, loop: InnerLoop, *_: Any) -> None:
        restore(loop.optimizer)
        note_applied_gradients(loop.optimizer)
        loop.advance(self.inner_steps)

    def _release(self) -> None:
        for loop in self._loops:
            restore(loop.optimizer)
        for handle in self._handles:
            handle.remove()
        self._handles = []

    def _announcement(self) -> MessageLike:
        strengths = dict.fromkeys(f"{s:g}" for loop in self._loops for s in loop.strengths)
        params = [param for loop in self._loops for param in loop.params if param.requires_grad]
        memory = "one copy of the trainable parameters"  # lazy modules have no shapes yet
        if not any(map(is_lazy, params)):
            memory = decimal(sum(p.numel() * p.element_size() for p in params))
        decay = "falling as 1/(k + 1)" if self.inner_lr_decay == "harmonic" else "constant"
        how = f" with a learning rate {decay} and a pull of strength {', '.join(strengths)}"
        return (
            f"stages of {self.inner_steps} optimizer steps"
            + detail(how)
            + f"; {memory} for the anchors."
        )


class InnerLoop:
    """The current stage of one optimizer: position, and anchors of its parameters.

    Args:
        lambda_w: Strength for groups without their own ``lambda_w``; ``None`` for a tenth of their learning rate.
    """

    def __init__(self, optimizer: Optimizer, lambda_w: float | None) -> None:
        self.optimizer = optimizer
        self.position = 0
        self.number = 0
        self.num_steps = 0
        self.lambda_w = lambda_w
        self.strengths: list[float] = []
        self.anchors: list[Tensor | None] = []
        self.anchored_in: list[int] = []  # the number of the stage at whose start each was set
        self._check = AnchorCheck()
        self._adopt_new_groups()

    @property
    def params(self) -> list[Tensor]:
        """The parameters of all groups, in order."""
        return list(chain.from_iterable(g["params"] for g in self.optimizer.param_groups))

    @torch.no_grad()
    def add_pull(self) -> None:
        """Set the anchors that this stage does not have yet, and add the pull towards them to the gradients."""
        self._adopt_new_groups()
        self._move_anchors()
        # Anchors are where the parameters are, so there is no pull.
        if self.position == 0:
            return
        self._check.before_pull()
        anchors = iter(self.anchors)
        lrs = scheduled_lrs(self.optimizer)
        for group, lambda_w, lr in zip(
            self.optimizer.param_groups, self.strengths, lrs, strict=True
        ):
            rows = [
                (param, param.grad, anchor)
                # The parameters go first: `zip` must not take an anchor from the next group.
                for param, anchor in zip(group["params"], anchors, strict=False)
                if param.grad is not None and anchor is not None
            ]
            if rows and lambda_w:
                own, grads, targets = (list(column) for column in zip(*rows, strict=True))
                pulled = regularized_gradients(own, grads, targets, pull_strength(lambda_w, lr))
                # Into `p.grad`, unlike TRSGD: that is where any optimizer looks for gradients.
                torch._foreach_copy_(grads, pulled)

    def set_inner_lr(self, inner_lr_decay: InnerDecay) -> None:
        """Set the learning rates of this position, until :func:`restore`."""
        lrs = (group["lr"] for group in self.optimizer.param_groups)
        settings = [{"lr": inner_step_size(lr, self.position, inner_lr_decay)} for lr in lrs]
        override(self.optimizer, settings)

    def advance(self, inner_steps: int) -> None:
        """Count an optimizer step."""
        self.num_steps += 1
        self.position = next_position(self.position, inner_steps)
        self.number += self.position == 0
        if any(self.strengths):
            self._check.after_step(self.params, self.anchors)

    def restart(self) -> None:
        """Start a new stage at the next step."""
        self.position = 0
        self.number += 1

    def state_dict(self) -> dict[str, Any]:
        """Return everything that the next step depends on."""
        return {
            "position": self.position,
            "number": self.number,
            "num_steps": self.num_steps,
            "strengths": list(self.strengths),
            "anchors": list(self.anchors),
            "anchored_in": list(self.anchored_in),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the stage; anchors are copied to the device and type of the parameters."""
        self.position = state["position"]
        self.number = state["number"]
        self.num_steps = state["num_steps"]
        self.strengths = list(state["strengths"])
        self.anchored_in = list(state["anchored_in"])
        self._check = AnchorCheck()
        self.anchors = [
            None if anchor is None else anchor.to(param.device, param.dtype, copy=True)
            for anchor, param in zip(state["anchors"], self.params, strict=True)
        ]

    def _adopt_new_groups(self) -> None:
        """Include groups that were added to the optimizer later, as when layers are unfrozen."""
        new = self.optimizer.param_groups[len(self.strengths) :]
        self.strengths += [_strength(group, self.lambda_w) for group in new]
        num_new = len(self.params) - len(self.anchors)
        self.anchors += [None] * num_new
        self.anchored_in += [-1] * num_new

    def _move_anchors(self) -> None:
        for index, param in enumerate(self.params):
            if self.position == 0 and not param.requires_grad:
                self.anchors[index] = None
                self.anchored_in[index] = -1
            # A parameter whose first gradient comes within a stage gets its anchor then, as in TRSGD.
            if param.grad is None or self.anchored_in[index] == self.number:
                continue
            anchor = self.anchors[index]
            self.anchors[index] = (
                param.detach().clone() if anchor is None else anchor.copy_(param.detach())
            )
            self.anchored_in[index] = self.number


def _strength(group: dict[str, Any], lambda_w: float | None) -> float:
    own = group.get("lambda_w", lambda_w)
    if own is not None:
        return float(own)
    # A warm-up has lowered `lr` by the time that training starts. torch's schedulers keep the base rate in
    # `initial_lr`; only that of OneCycleLR is the learning rate of the first step.
    base = group.get("max_lr", group.get("initial_lr", group["lr"]))
    return 0.1 * float(base)
