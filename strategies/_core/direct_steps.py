"""See the steps that bypass Lightning's optimizer, as with ``use_pl_optimizer=False`` or SAM's ``second_step``."""

from collections.abc import Callable
from typing import Any

import torch
from lightning.pytorch import Trainer
from torch.optim.optimizer import (
    Optimizer,
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from lightning_sgd._inputs.validation import Words, expect, warn_no_effect
from lightning_sgd.strategies._core.foreign_steps import ForeignSteps, without_compensation
from lightning_sgd.strategies._core.step import Phase, Step
from lightning_sgd.strategies._weights.parameters import OptimizerParameters


class DirectSteps:
    """Counts one step at the end of a batch for parameters that were stepped in it, but not through Lightning.

    An optimizer with the parameter groups of one of the Trainer's gets the phases before the update in torch's global
    hook. Any other gets them late, if one of the Trainer's wraps it or :class:`ForeignSteps` counts its step.
    """

    def __init__(self, step: Step, trainer: Trainer) -> None:
        self._step = step
        self._method = step.method
        self._module = trainer.lightning_module
        self._is_in_batch = False
        self._warnings: set[str] = set()
        self._outer: Optimizer | None = None  # which is updating, and may call others
        self._begun: dict[OptimizerParameters, bool] = {}  # in this batch; true until counted here
        self._others: list[Optimizer] = []  # which have stepped without the phases
        self._is_foreign = False  # whether the step that begins is another optimizer's
        self._foreign = ForeignSteps(self._method, self._module, self._warn)
        step.expect_stale_gradients()
        step.join(Phase.BATCH_START, self._begin_batch)
        step.join(Phase.BEGIN, self._begin_step)
        step.run_scope.enter_context(register_optimizer_step_pre_hook(self._before_update))
        step.run_scope.enter_context(register_optimizer_step_post_hook(self._after_update))
        loop = trainer.fit_loop.epoch_loop
        progress = loop.automatic_optimization.optim_progress.optimizer.step
        step.patches.wrap(progress, "increment_completed", self._end_optimizer_step)
        step.patches.wrap(loop, "on_advance_end", self._end_batch)
        step.patches.wrap(trainer.fit_loop, "on_run_end", self._end_training)
        if (scaler := getattr(trainer.precision_plugin, "scaler", None)) is not None:
            step.patches.wrap(scaler, "step", self._step_scaler)

    def _begin_batch(self) -> None:
        self._is_in_batch = True
        self._begun = {}

    def _begin_step(self, replica: OptimizerParameters) -> None:
        if not self._is_foreign:
            self._foreign.end_inner_loop(replica)
        self._begun[replica] = False

    def _end_optimizer_step(self, original: Callable[[], None]) -> None:
        self.count()  # before `global_step` rises, as in any step
        original()

    def _end_batch(self, original: Callable[..., None], *args: Any) -> None:
        self.count()
        self._is_in_batch = False
        original(*args)

    def _end_training(self, original: Callable[[], None]) -> None:
        self._foreign.warn_of_open_loops()
        original()

    def _step_scaler(self, original: Any, /, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        """See a step even if the scaler skips it, which it may do on one rank only."""
        self._before_update(optimizer)
        output = original(optimizer, *args, **kwargs)
        self._after_update(optimizer)
        return output

    def _before_update(self, optimizer: Optimizer, *_: object) -> None:
        if not self._is_in_batch:
            return
        if torch.compiler.is_compiling():  # anything more would break the user's graph
            self._others.append(optimizer)
        elif (replica := self._owner(optimizer)) is None:
            self._others.append(optimizer)
            self._foreign.before_step(optimizer)
        elif self._outer is not None or self._method.needs_gradients:
            self._others.append(optimizer)
        elif self._begun.get(replica, True):
            if replica not in self._begun:
                self._begin(replica)
            self._step.call(Phase.UPDATE, replica)
            self._outer = optimizer
            replica.diverge()

    def _after_update(self, optimizer: Optimizer, *_: object) -> None:
        if not torch.compiler.is_compiling() and optimizer is self._outer:
            self._outer = None
            self._step.scope.close()

    def _begin(self, replica: OptimizerParameters) -> None:
        self._step.call(Phase.BEGIN, replica)
        self._begun[replica] = True
        replica.loss = None
        self._step.gradients_ready(replica, is_direct=True)
        self._step.before_update(replica)

    def count(self) -> None:
        """Finish the steps of this batch so far; all ranks call this together."""
        if self._outer is not None:  # the user has caught its exception
            self._after_update(self._outer)
        self._is_in_batch = False  # the optimizers of a round are not the user's
        if self._others:
            self._begin_others()
        for replica in filter(self._begun.get, self._method.replicas):
            self._begun[replica] = False
            with self._foreign.counting(replica):
                self._step.after_update(replica)
            self._step.call(Phase.END, replica)
        self._is_in_batch = True

    def _begin_others(self) -> None:
        foreign = []
        for optimizer in dict.fromkeys(self._others):
            if (replica := self._owner(optimizer) or self._wrapper(optimizer)) is None:
                foreign.append(optimizer)
            elif replica not in self._begun:
                self._check_late_step(type(optimizer).__name__)
                self._begin_late(replica)
        self._others = []
        if foreign:
            self._is_foreign = True
            for replica in self._foreign.trained(foreign, self._begun):
                self._begin_late(replica)
            self._is_foreign = False

    def _check_late_step(self, stepped: str) -> None:
        expect(
            not self._method.needs_gradients,
            "optimizer.step",
            f"called through Lightning, since this {type(self._method).__name__} needs the gradient before the update",
            Words(f"a direct step of {stepped}"),
            "Call `step` of what `self.optimizers()` returns; for SAM, configure its base optimizer. Or use "
            "LocalSGDStrategy without `warmup_steps`, `drift_correction=True` and `ranks_per_replica`.",
        )
        if self._method.compensates():
            self._warn(without_compensation(stepped))

    def _begin_late(self, replica: OptimizerParameters) -> None:
        replica.diverge()
        self._step.has_hooks = True
        self._begin(replica)

    def _owner(self, optimizer: Optimizer) -> OptimizerParameters | None:
        groups = set(map(id, optimizer.param_groups))
        replicas = self._method.replicas
        return next((x for x in replicas if groups & set(map(id, x.optimizer.param_groups))), None)

    def _wrapper(self, optimizer: Optimizer) -> OptimizerParameters | None:
        """Find the optimizer that has this one as its base: ``load_state_dict`` replaces the groups that they share."""
        for replica in self._method.replicas:
            attributes = getattr(replica.optimizer, "__dict__", {}).values()
            if any(value is optimizer for value in attributes):
                return replica
        return None

    def _warn(self, message: str) -> None:
        if message not in self._warnings and self._module.global_rank == 0:
            self._warnings.add(message)
            warn_no_effect(message)
