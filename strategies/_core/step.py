"""The order of an optimizer step, and who takes part in it."""

from collections.abc import Callable
from contextlib import ExitStack
from enum import IntEnum, auto
from itertools import count
from typing import Any

import torch
from lightning.pytorch import Trainer
from lightning.pytorch.utilities import rank_zero_info
from torch import Tensor
from torch.optim import Optimizer

from lightning_sgd._lightning.patches import Patches, require
from lightning_sgd._lightning.plugins import AFTER_CLOSURE_HOOK
from lightning_sgd.optimizers.frozen import drop_stale_gradients, note_applied_gradients
from lightning_sgd.strategies._comm.failures import ExchangeError
from lightning_sgd.strategies._core.method import Family
from lightning_sgd.strategies._guards.gradient_hooks import LocalGradientCheck
from lightning_sgd.strategies._guards.requirements import refuse_second_gradient, replica_of
from lightning_sgd.strategies._weights.parameters import OptimizerParameters


class Phase(IntEnum):
    """Where code can join. From ``BEGIN`` to ``END``, it gets the parameters of the optimizer that steps."""

    BATCH_START = auto()
    AFTER_BACKWARD = auto()
    BEGIN = auto()
    GRADIENTS_READY = auto()
    BEFORE_HOOKS = auto()
    BEFORE_UPDATE = auto()
    UPDATE = auto()
    AFTER_UPDATE = auto()
    END = auto()
    AFTER_TRAINING_STEP = auto()


class Step:
    """Runs the phases around each update.

    Not in hooks of the optimizer: a GradScaler may skip it on one rank only, and all must communicate equally often.
    The phases stay eager inside a compiled ``training_step`` or optimizer.

    Attributes:
        scope: Contexts that last until Lightning's next part has returned: the closure, the hooks, or the update.
        run_scope: Contexts that last until the run ends.
        patches: Of the precision plugin and the loops, for as long.
        has_hooks: Whether user code on any rank may write the weights between the closure and ``BEFORE_UPDATE``.
        is_updating: Whether an update or its round has begun to change the weights, and has not finished.
        is_direct: Whether the present step bypasses Lightning's optimizer.
        judge: Tells whether ``SkipBadSteps`` leaves out the present update; ``None`` without that callback.
    """

    is_direct = False
    judge: Callable[[Optimizer], bool] | None = None
    _hooks: Callable[[Any, Optimizer], None] | None = None  # Lightning's, without the phases
    _has_run_hooks = False

    def __init__(self, method: Family) -> None:
        self.method = method
        self.patches = Patches()
        self.scope = ExitStack()
        self.run_scope = ExitStack()
        self.detach()

    def detach(self) -> None:
        """End a run."""
        self.scope.close()
        self.run_scope.close()
        self._joined: dict[Phase, dict[Any, Callable[..., object]]] = {x: {} for x in Phase}
        self._trainer: Trainer | None = None
        self._hooks = None
        self.judge = None
        self.local_gradients: LocalGradientCheck | None = None
        self.has_hooks = False
        self.is_updating = False
        self._is_judged = False
        self._has_restarted = False

    def attach(self, trainer: Trainer) -> None:
        """Begin a run, or continue it with other optimizers."""
        self._trainer = trainer
        self.run_scope.close()
        self.run_scope.enter_context(self.patches)
        self._hooks = require(trainer.precision_plugin, AFTER_CLOSURE_HOOK)
        self.patches.wrap(trainer.precision_plugin, AFTER_CLOSURE_HOOK, self._run_hooks)
        for phase, joined in self._joined.items():
            self._joined[phase] = {key: x for key, x in joined.items() if key[1] is None}

    def join(
        self, phase: Phase, function: Callable[..., object], only: OptimizerParameters | None = None
    ) -> None:
        """Call a function in a phase until it returns ``True``. It replaces an earlier one of the same name."""
        self._joined[phase][function.__qualname__, only] = function

    @torch.compiler.disable  # type: ignore[untyped-decorator]  # torch has no annotations here
    def call(self, phase: Phase, *replica: OptimizerParameters) -> None:
        """Call those who take part in a phase, in the order in which they have joined."""
        for key, function in list(self._joined[phase].items()):
            if key[1] in (None, *replica) and function(*replica) is True:
                del self._joined[phase][key]

    def expect_stale_gradients(self) -> None:
        """Keep frozen parameters from moving, where Lightning does not set all gradients to ``None`` before a step."""
        self.join(Phase.GRADIENTS_READY, lambda replica: drop_stale_gradients(replica.optimizer))
        self.join(Phase.END, lambda replica: note_applied_gradients(replica.optimizer))

    def run(
        self, replica: OptimizerParameters, closure: Callable[[], Any], update: Callable[..., Any]
    ) -> Any:
        """Take a step. Lightning's ``update`` calls what it is given, then the hooks, and then the optimizer."""
        num_calls = count()
        counts = True

        def until_hooks() -> Any:
            nonlocal counts
            if next(num_calls):
                self.scope.close()
                if self.method.exchange is not None:
                    refuse_second_gradient(replica.optimizer)
            with self.scope:
                if self.local_gradients is not None:
                    self.scope.enter_context(self.local_gradients.during_closure())
                loss = closure()
            replica.loss = loss.detach() if isinstance(loss, Tensor) else None
            counts = self.gradients_ready(replica)  # the method's `before_step`
            self.call(Phase.BEFORE_HOOKS, replica)
            return loss

        self.call(Phase.BEGIN, replica)
        with self.scope:
            output = update(until_hooks)  # `_run_hooks` follows it, with BEFORE_UPDATE and UPDATE
        self.after_update(replica, counts=counts)  # the method's `after_step`
        self.call(Phase.END, replica)
        return output

    @torch.compiler.disable  # type: ignore[untyped-decorator]  # torch has no annotations here
    def gradients_ready(self, replica: OptimizerParameters, *, is_direct: bool = False) -> bool:
        """Let the method process the gradients, and tell whether the step counts."""
        method = self.method
        loads = self.method.reloads
        self._is_judged = False
        self.is_direct = is_direct
        self._has_run_hooks = False
        self.call(Phase.GRADIENTS_READY, replica)
        # Hooks may still restore perturbed weights, but state that enters the gradient cannot wait for them.
        if loads is not None and (
            not self.has_hooks or (method.has_gradient_state and loads.peek(is_in_step=True))
        ):
            self._is_judged = True
            self._restart(loads.before_update(replica, is_quiet=True))
        counts = is_direct or not method.is_empty_step(replica)
        method.follow_parameters(replica)
        if self.local_gradients is not None:
            self.local_gradients.before_step(replica.tensors)
        if counts:
            method.before_step(replica)
        return counts

    def is_skipped(self, replica: OptimizerParameters) -> bool:
        """Tell whether the update is left out. The first call in a step is a collective of the strategy's group."""
        return self.judge is not None and self.judge(replica.optimizer)

    def run_hooks_early(self, optimizer: Optimizer) -> None:
        """Call ``on_before_optimizer_step`` and clip now, from the method's ``before_step``, instead of after it."""
        assert self._hooks is not None
        assert self._trainer is not None
        self._has_run_hooks = True
        with torch.enable_grad():
            self._hooks(self._trainer.lightning_module, optimizer)

    def _run_hooks(self, original: Callable[..., None], model: Any, optimizer: Optimizer) -> None:
        with self.scope:
            if not self._has_run_hooks:
                original(model, optimizer)
        self.before_update(replica := replica_of(optimizer, self.method.replicas))
        self.call(Phase.UPDATE, replica)

    @torch.compiler.disable  # type: ignore[untyped-decorator]  # torch has no annotations here
    def before_update(self, replica: OptimizerParameters) -> None:
        """Act on the weights from which the optimizer steps, which no hook changes any more."""
        self.call(Phase.BEFORE_UPDATE, replica)
        if self.method.reloads is not None and not self._is_judged:
            self._restart(self.method.reloads.before_update(replica, is_quiet=False))
        self.is_updating = True
        self._is_judged = True

    @torch.compiler.disable  # type: ignore[untyped-decorator]  # torch has no annotations here
    def after_update(self, replica: OptimizerParameters, *, counts: bool = True) -> None:
        """Count the step, and let the method communicate."""
        method = self.method
        loads = self.method.reloads
        if counts:
            replica.step()
            self.call(Phase.AFTER_UPDATE, replica)
            try:
                if loads is not None and method.uses_earlier_weights(replica):
                    self._restart(loads.before_round(samples=False))
                method.after_step(replica)
            except ExchangeError:  # raised before a result is written
                self.is_updating = method.steps_slices
                raise
        else:
            method.after_empty_step(replica)
        self.is_updating = False
        if loads is not None:
            loads.after_step()
        if self.local_gradients is not None and not method.replaces_all_reduce:
            self.local_gradients = None

    def run_late_round(self, synchronize: Callable[[], None]) -> None:
        """Run a round that has waited for the other steps of the batch, and so follows user code."""
        if (loads := self.method.reloads) is not None:
            self._restart(loads.before_round(samples=True))
        synchronize()
        if loads is not None:
            loads.after_step()

    def _restart(self, loaded: list[Tensor]) -> None:
        if not loaded:
            return
        if self._trainer is not None and not self._has_restarted:
            rank_zero_info(
                f"{type(self.method).__name__}: restarting at step {self._trainer.global_step} from loaded weights, "
                f"for {len(loaded)} of the parameters. Later restarts are not announced."
            )
        self._has_restarted = True
        self.method.restart(loaded)
