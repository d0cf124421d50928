"""Base class for schedulers that count optimizer steps."""

from __future__ import annotations

from abc import abstractmethod
from typing import Any
from weakref import ref

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from lightning_sgd._inputs.validation import expect, warn_outside_intended_use
from lightning_sgd.optimizers.overrides import restore


class PlannedLR(LRScheduler):
    """A scheduler that plans one number per optimizer step, from which the groups get their learning rates.

    By default the optimizer's ``lr`` only determines the ratios between parameter groups: the group with the largest
    value gets the planned rate. External factors, such as those of a second scheduler in ``ChainedScheduler``, are
    preserved.

    Subclasses compute the next learning rate in :meth:`plan` and reset their state in :meth:`begin`.

    Lightning steps a scheduler once per epoch by default. If the first call is overdue, the scheduler warns and steps
    itself from then on. If later calls are missed, it catches up at the next one.

    Args:
        optimizer: The optimizer.
        num_steps_per_call: Optimizer steps between two calls of :meth:`step`.
        last_epoch: Index of the last scheduler step, as in ``torch.optim.lr_scheduler``.

    Attributes:
        interval: How often :meth:`step` is to be called: after every optimizer step. ``lightning-sgd`` reads it.
    """

    interval = "step"

    def __init__(self, optimizer: Optimizer, num_steps_per_call: int, last_epoch: int) -> None:
        expect(
            num_steps_per_call >= 1,
            "num_steps_per_call",
            "at least 1",
            num_steps_per_call,
            "Use 1 if the scheduler is called after every optimizer step.",
        )
        self.num_steps_per_call = num_steps_per_call
        self._factors = [1.0] * len(optimizer.param_groups)
        # Set before torch's constructor, which makes the first call of `step` itself.
        self._num_steps_since_call = 0
        self._num_calls_due = 1
        self._has_told = False
        self._was_called = False
        self._calls_itself = False
        self._num_beginnings = 0
        super().__init__(optimizer, last_epoch)
        _StepHooks(self, optimizer)

    @property
    def _is_due(self) -> bool:
        return self._num_steps_since_call >= self.num_steps_per_call

    @property
    def _is_forgotten(self) -> bool:
        # `SequentialLR` lets its first schedule begin twice, and the others jump to 0 when their turn comes. They must
        # not move on by themselves, because nobody tells them when it is over.
        is_alone = self._num_beginnings == 1 and self.last_epoch >= 0
        return self._is_due and is_alone and not (self._was_called or self._calls_itself)

    def _begin_to_call_itself(self) -> None:
        self._calls_itself = True
        warn_outside_intended_use(
            f"{type(self).__name__} was not called within {self._num_steps_since_call + 1} optimizer steps and "
            "will step itself from now on. Set `interval: step` in the scheduler config, as `ParamGroupsMixin` "
            "does in a LightningCLI, or set `num_steps_per_call` if it is called less often."
        )
        self._move_on()

    def step(self, epoch: int | None = None) -> None:
        """Advance the schedule, catching up on any missed calls.

        Args:
            epoch: If given, the scheduler step to jump to.
        """
        if self._is_initial:
            self._num_beginnings += 1
        elif epoch is not None:
            self._was_called = True
        else:
            if self._calls_itself and not self._is_due:
                return
            self._was_called = True
            self._num_calls_due = max(self._num_steps_since_call // self.num_steps_per_call, 1)
            # torch's `step` adds the last of the calls that are due.
            self.last_epoch += self._num_calls_due - 1
            if self._num_calls_due > 1 and not self._has_told:
                self._has_told = True
                warn_outside_intended_use(
                    f"{type(self).__name__} was called once after {self._num_steps_since_call} optimizer steps "
                    f"instead of {self.num_steps_per_call}. It has caught up, but the learning rate was constant "
                    "in between. Set `interval: step` in the scheduler config, or set `num_steps_per_call`."
                )
        self._move_on(epoch)

    def _move_on(self, epoch: int | None = None) -> None:
        self._num_steps_since_call = 0
        super().step(epoch)
        self._num_calls_due = 1

    def state_dict(self) -> dict[str, Any]:
        """Return the scheduler's settings, position and call counters."""
        passing = {"_num_calls_due", "_has_told", "_num_beginnings", "_was_called"}
        # Left out where they are what a new schedule has: then the state is that of earlier versions.
        passing |= {
            key for key in ("_num_steps_since_call", "_calls_itself") if not getattr(self, key)
        }
        return {key: value for key, value in super().state_dict().items() if key not in passing}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`, also in a schedule that has run on, as it does in a trial of the Tuner."""
        super().load_state_dict({"_num_steps_since_call": 0, "_calls_itself": False} | state_dict)

    @abstractmethod
    def plan(self) -> float:
        """Return the next learning rate. ``last_epoch`` is the number of :meth:`step` calls so far."""

    def begin(self) -> None:
        """Prepare for the first call, or for a jump to ``last_epoch``."""

    def get_lr(self) -> list[float | Tensor]:
        """Return the learning rate of each parameter group."""
        self._adopt_new_groups()
        if self._is_initial:
            self.begin()
            self._factors = [1.0] * len(self.base_lrs)
            if self.last_epoch > 0:
                # Resumed through `last_epoch`: the groups hold the last planned rate, not an external factor.
                return self._shared_out(self.plan())
        # What stands in a group and not in our own record, somebody else has multiplied.
        # `_is_initial` and `_last_lr` are torch's own names for "in the constructor" and "what I set last".
        ours = self.base_lrs if self._is_initial else self._last_lr
        groups = self.optimizer.param_groups
        self._factors = [
            factor * _ratio(float(group["lr"]), float(lr))
            for factor, group, lr in zip(self._factors, groups, ours, strict=True)
        ]
        return self._shared_out(self.plan())

    def _get_closed_form_lr(self) -> list[float | Tensor]:
        """Jump to ``last_epoch``. ``SequentialLR`` calls this when it switches schedulers."""
        self._num_steps_since_call = 0
        self._adopt_new_groups()
        self.begin()
        self._factors = [1.0] * len(self.base_lrs)
        return self._shared_out(self.plan())

    def _adopt_new_groups(self) -> None:
        """Include groups that were added to the optimizer later, as fine-tuning callbacks do."""
        for group in self.optimizer.param_groups[len(self.base_lrs) :]:
            # The key is torch's: schedulers that are built later read it, too.
            self.base_lrs.append(group.setdefault("initial_lr", float(group["lr"])))
            self._factors.append(1.0)
            if not self._is_initial:
                self._last_lr.append(group["lr"])

    def _plan_again(self) -> None:
        """Replace the present learning rates after the plan has changed."""
        groups = self.optimizer.param_groups
        # Otherwise the optimizer's state is still to be loaded, or the next call has a factor to find.
        if [float(group["lr"]) for group in groups] != [float(lr) for lr in self._last_lr]:
            return
        self._last_lr = self._shared_out(self.plan())
        for index, group in enumerate(groups):
            if isinstance(group["lr"], Tensor):
                self._last_lr[index] = group["lr"].fill_(self._last_lr[index]).clone()
            else:
                group["lr"] = self._last_lr[index]

    def _scales(self) -> list[float]:
        """Return the learning rate of each group for a plan of 1."""
        base_lrs = [float(lr) for lr in self.base_lrs]
        largest = max(base_lrs)
        return [lr / largest if largest > 0 else 1.0 for lr in base_lrs]

    def _shared_out(self, planned: float) -> list[float | Tensor]:
        pairs = zip(self._scales(), self._factors, strict=True)
        return [planned * scale * factor for scale, factor in pairs]


class _StepHooks:
    """Count the steps of an optimizer for a schedule, and step the schedule if nothing else does."""

    def __init__(self, schedule: PlannedLR, optimizer: Optimizer) -> None:
        # Weakly, because the optimizer may live longer than a schedule that was replaced.
        self._schedule = ref(schedule)
        optimizer.register_step_pre_hook(self._before_step)
        self._handle = optimizer.register_step_post_hook(self._after_step)

    def _before_step(self, *_: Any) -> None:
        schedule = self._schedule()
        if schedule is None:
            return
        if schedule._is_forgotten:
            schedule._begin_to_call_itself()
        if schedule._calls_itself:
            # As the last hook, after those that take back their changes to the groups.
            hooks: Any = self._handle.hooks_dict_ref()
            hooks.move_to_end(self._handle.id)

    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        schedule = self._schedule()
        if schedule is None:
            return
        schedule._num_steps_since_call += 1
        if schedule._calls_itself and schedule._is_due:
            restore(optimizer)  # a strategy's factor for this step would pass for a lasting one
            schedule._move_on()


def _ratio(now: float, before: float) -> float:
    # No factor can be inferred from a learning rate of zero.
    return now / before if before > 0 else 1.0
