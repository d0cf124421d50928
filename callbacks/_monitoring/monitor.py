"""The base of all monitors."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from copy import deepcopy
from typing import TYPE_CHECKING, Any, ClassVar

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.utilities import rank_zero_info
from torch import Tensor
from torch.nn.parameter import is_lazy

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.errors import is_deliberate
from lightning_sgd._inputs.validation import warn_no_effect
from lightning_sgd._lightning.bases import TrainerCallback, expect_supported
from lightning_sgd._lightning.checkpoints import make_state_key
from lightning_sgd._lightning.loops import call_hook
from lightning_sgd._run.finding import Finding, diverged
from lightning_sgd._run.log import keep_metrics, log_metrics, logger_names
from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd._run.metric_keys import without_duplicates
from lightning_sgd._run.observer import observe
from lightning_sgd._run.random_states import random_states_kept
from lightning_sgd._run.reporter import Reporter
from lightning_sgd._tensors.distributed import reduce_max
from lightning_sgd._tensors.no_collectives import NoCollectives
from lightning_sgd._tensors.rendezvous import meet
from lightning_sgd.callbacks._monitoring import messages
from lightning_sgd.callbacks._monitoring._guard import Guard, guard_hooks
from lightning_sgd.callbacks._monitoring._returned import as_numbers, expect_findings
from lightning_sgd.callbacks._monitoring.budget import CHEAP, Kind
from lightning_sgd.callbacks._monitoring.divergence import has_nan_weights
from lightning_sgd.callbacks._monitoring.figures import draw_measurements, publish_if_possible
from lightning_sgd.callbacks._monitoring.layer_names import name_first
from lightning_sgd.callbacks._monitoring.module_state import training_devices
from lightning_sgd.callbacks._monitoring.replicas import averaged_weights
from lightning_sgd.callbacks._monitoring.schedule import Schedule

if TYPE_CHECKING:
    from matplotlib.figure import Figure


@guard_hooks
@check_arguments
class Monitor(TrainerCallback, ABC):
    """Base class for callbacks that measure training at intervals and report findings.

    A subclass implements :meth:`measure`, and may implement :meth:`compute_findings`. It is measured before the first
    step, at each interval as far as ``max_overhead`` allows, and at the end. The values go to the loggers, to
    ``trainer.callback_metrics`` and into checkpoints. The findings are printed, stored for the HTML report, and sent
    to the trackers.

    Args:
        every_n_steps: Interval in optimizer steps.
        every_n_epochs: Interval in epochs, instead of ``every_n_steps``. By default, it measures after every epoch,
            or after every quarter of a run that has fewer than four.
        max_overhead: Time budget as a fraction of the training time. The first and the final measurement are made
            even if they exceed it. Null measures at every interval.

    Raises:
        ValueError: If both intervals are set, or an argument is out of range.

    Example:
        >>> class LearningRateMonitor(Monitor):
        ...     def measure(self, trainer, pl_module):
        ...         return {"optimizer/lr": trainer.optimizers[0].param_groups[0]["lr"]}
        >>> trainer = Trainer(callbacks=[LearningRateMonitor(every_n_steps=10)], logger=False)
    """

    metric_keys: ClassVar[tuple[str, ...]] = ()
    """Keys of the values that it logs; ``*`` stands for a name that depends on the training, such as a layer's."""

    _default_every_n_steps: ClassVar[int | None] = None
    _has_history: ClassVar[bool] = False
    """Whether it keeps what :meth:`plot` draws itself, instead of ``measurements``."""
    _saves_measurements: ClassVar[bool] = True
    """Whether checkpoints hold ``measurements``, which a monitor with a state of its own does not need."""
    _measures_weights: ClassVar[bool] = True
    """Whether the final measurement needs the model that training returns, such as the average of Local SGD."""
    _takes_passes: bool = False
    """Whether it runs the module on extra batches, and so needs to observe the real steps."""
    _state_key: str | None = None
    """Is set when training starts, because Lightning asks for it in every hook."""

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if cls.__module__.startswith("lightning_sgd."):  # a user's hooks stay as they are written
            guard_hooks(cls)

    def __init__(
        self,
        *,
        every_n_steps: int | None = None,
        every_n_epochs: int | None = None,
        max_overhead: float | None = 0.01,
    ) -> None:
        self._schedule = Schedule(
            every_n_steps, every_n_epochs, max_overhead, self._default_every_n_steps
        )
        self._guard = Guard(self)
        self._reporter = Reporter(self)
        self._measurements: dict[str, dict[int, float]] = {}
        self._num_bytes = 0.0
        self._last_keys: set[str] = set()
        self._last_values: dict[str, float] = {}
        self._restored = False
        self._preprocessing: set[str] = set()  # shared with the observer
        self._unsupported: str | None = None  # why this run cannot be measured
        self._warning = ""  # the reason that the user was given for an idle monitor
        self._has_spoken = False  # whether its start message is printed
        self._is_waiting = False  # for the first step, whose hooks prepare batch and module

    @abstractmethod
    def measure(self, trainer: Trainer, pl_module: LightningModule) -> Mapping[str, float | Tensor]:
        """Return the values to log by key, as numbers or tensors with one element.

        It runs on all ranks at the same step, so it may communicate; the loggers get the values of rank 0. Gradient
        computation is disabled, and the RNG states are restored afterwards. It should not change the module.
        """

    def compute_findings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        """Return what the measurements show; by default, their last values.

        It runs on all ranks when training ends. After an exception, it runs on rank 0 alone, and cannot communicate.
        """
        return [messages.last_values_finding(self._last_values)]

    def reset(self) -> None:
        """Clear the state of a subclass; called before every ``fit`` that does not resume from a checkpoint."""

    @property
    def measurements(self) -> Mapping[str, Mapping[int, float]]:
        """What :meth:`measure` has returned on this rank, by key and then by optimizer step.

        It is empty in the built-in monitors that keep a history of their own for :meth:`plot`.
        """
        self._fetch_results()
        return self._measurements

    @property
    def findings(self) -> tuple[Finding, ...]:
        """What the last ``fit`` has found, most severe first."""
        return self._reporter.store.read()

    def plot(self) -> Figure:
        """Draw the values that the last fit logged, by optimizer step.

        Raises:
            ModuleNotFoundError: If matplotlib is not installed.
            RuntimeError: If nothing was measured.
        """
        if not self.measurements:
            raise RuntimeError("No measurements recorded. Call `plot()` after `Trainer.fit()`.")
        return draw_measurements(without_duplicates(self.measurements))

    # For the startup checks and `lightning-sgd doctor`.

    def idle_reason(self, trainer: Trainer, pl_module: LightningModule) -> str:
        """Return why this run has nothing to measure, once training has started; empty if it has."""
        if obstacle := self._obstacle(trainer, pl_module):
            return messages.describe_obstacle(obstacle)
        return ""

    def steps_between_measurements(self, trainer: Trainer) -> float:
        """Return the interval in optimizer steps."""
        return self._schedule.steps_between_measurements(trainer)

    # Hooks of Lightning.

    @property
    def state_key(self) -> str:
        """The name of this instance in a checkpoint."""
        if not hasattr(self, "_reporter"):  # the Trainer's constructor asks for the key first
            name = type(self).__name__
            raise RuntimeError(
                f"{name} is not initialized. Call `super().__init__()` in its constructor."
            )
        return self._state_key or make_state_key(self, **self._identity())

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Expect a checkpoint after this hook, for this stage only: ``trainer.test`` restores callbacks, too."""
        expect_supported(trainer, self)
        self._restored = False
        self._state_key = None
        self._schedule.begin_stage()

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Clear an earlier fit, unless this one resumes from a checkpoint."""
        self._reporter.begin_fit(trainer)
        self._reporter.store.leave_state(trainer, {})
        self._schedule.begin_stage()
        if not self._restored:
            self._forget()
        self._unsupported = None
        self._warning = ""
        self._has_spoken = False
        if self._takes_passes:
            self._preprocessing = observe(trainer, self._preprocessing).preprocessing

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Make the first measurement, unless the run is resumed, and print the start message."""
        # After resuming, the next measurement may be far away, and EarlyStopping fails without a value.
        keep_metrics(trainer, self._reporter.under_own_keys(trainer, self._last_values))
        self._state_key = make_state_key(self, **self._identity())
        self._schedule.start(trainer)
        hooks = "on_train_start", "on_train_epoch_start", "on_train_batch_start"
        is_first = self._takes_passes and self._schedule.last_count is None
        self._is_waiting = is_first and any(map(observe(trainer).user_hooks, hooks))
        if self._is_waiting:
            self._guard.call_before_step(trainer, self._begin_measuring, trainer, pl_module)
        else:
            self._begin_measuring(trainer, pl_module)

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, *args: Any, **kwargs: Any
    ) -> None:
        """Measure if it is due, after the last batch of an optimizer step."""
        if self._is_due(trainer):
            # Lightning counts this batch only after this hook.
            self._measure_if_affordable(trainer, pl_module, num_uncounted=1)

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Measure if it is due."""
        if self._schedule.is_due_after_epoch(trainer):
            self._measure_if_affordable(trainer, pl_module)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Measure the final model, and print the end message."""
        self._measure_if_affordable(trainer, pl_module, last=True)
        self._schedule.stop()
        findings, files = self._final_results(trainer, pl_module)
        expect_findings(self, findings)
        overhead = ""
        if self._last_keys and self._hook_seconds is not None:
            overhead = messages.describe_overhead(self._schedule, self._hook_seconds)
        self._reporter.report(trainer, findings, overhead=overhead, files=files)

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Leave what was measured to the process that started this one, where Lightning forked."""
        if trainer.local_rank == 0:
            self._reporter.store.leave_state(trainer, self._results())

    def state_dict(self) -> dict[str, Any]:
        """Return the measurements, and what the next one depends on."""
        state = {**self._schedule.state_dict(), "last_values": dict(self._last_values)}
        if self._preprocessing:
            state["preprocessing"] = sorted(self._preprocessing)
        if self._saves_measurements and self._measurements:
            state["measurements"] = deepcopy(self._measurements)
        return state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        self._restored = True
        self._schedule.load_state_dict(state_dict)
        self._last_values = dict(state_dict.get("last_values", {}))
        self._preprocessing = set(state_dict.get("preprocessing", ()))
        if self._saves_measurements:
            self._measurements = deepcopy(state_dict.get("measurements", {}))

    # Hooks for the monitors of this package.

    def _measure_cheaply(self, trainer: Trainer, pl_module: LightningModule) -> Mapping[str, float]:
        """Measure only what takes a fraction of the time; called if the budget ``has_cheap_measurement``."""
        raise NotImplementedError  # not abstract: most monitors have none

    def _obstacle(self, trainer: Trainer, pl_module: LightningModule) -> str | None:
        """Return why nothing can be measured, with a remedy, to follow "because"; ``None`` if something can."""
        return self._unsupported

    def _can_measure(self, trainer: Trainer, pl_module: LightningModule) -> bool:
        """Return whether a measurement could give a result now, the same on all ranks; if not, it is skipped."""
        return self._obstacle(trainer, pl_module) is None

    def _is_due(self, trainer: Trainer, ahead: int = 0) -> bool:
        """Return whether a measurement is due at the end of a batch, ``ahead`` optimizer steps from now."""
        return self._schedule.is_due(trainer, ahead)

    def _describe_start(self, trainer: Trainer, pl_module: LightningModule) -> MessageLike:
        """Return what is going to be measured, with its details marked."""
        if not self._last_values:
            return "measures during training"
        return f"measures {name_first(list(self._last_values))}"

    def _find_warnings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        """Return the warnings that cannot wait for the end; called after each measurement, on rank 0 alone."""
        return []

    def _interpret_so_far(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        """Return the findings after an exception; a monitor whose final findings communicate overrides this."""
        if not self._last_values:
            return []
        return self.compute_findings(trainer, pl_module)

    def _final_results(
        self, trainer: Trainer, pl_module: LightningModule
    ) -> tuple[list[Finding], str]:
        """Return the findings, and what :meth:`_publish` says."""
        obstacle = None if self._last_values else self._obstacle(trainer, pl_module)
        if obstacle:
            was_warned = self._warning == messages.describe_obstacle(obstacle)
            return [messages.idle_finding(obstacle, was_warned)], ""
        return self.compute_findings(trainer, pl_module), self._publish(trainer)

    def _publish(self, trainer: Trainer) -> str:
        """Save a figure or a table at the end, and return the sentence that says where; called on all ranks."""
        return ""

    @property
    def _hook_seconds(self) -> float | None:
        """The time that following the steps has taken besides the measurements; ``None`` if it is not timed."""
        return 0.0

    def _take_first_calls(self) -> float:
        """Return the seconds of the last measurement that were one-time work, such as compilation."""
        return 0.0

    def _identity(self) -> dict[str, Any]:
        """Return the settings that tell two instances apart in a checkpoint, whose keys depend on their order too."""
        return {"interval": self._schedule.interval}

    def _results(self) -> dict[str, Any]:
        """Return what :meth:`plot` needs, as tensors, numbers, strings, lists and dictionaries."""
        return {"state": self.state_dict(), "logged": self._measurements}

    def _load_results(self, results: dict[str, Any]) -> None:
        """Restore :meth:`_results`."""
        self.load_state_dict(results["state"])
        # An earlier release has pickled pairs of step and value.
        self._measurements = {key: dict(by_step) for key, by_step in results["logged"].items()}

    def _after_stop(self, trainer: Trainer, hook: str) -> None:
        """Clean up and report, in place of a hook that follows an internal error."""
        if not self._guard.has_cleaned_up:
            self._guard.has_cleaned_up = True
            error = RuntimeError(self._guard.cause)
            with suppress(Exception):  # the state may be inconsistent, and the cause is reported
                self.on_exception(trainer, trainer.lightning_module, error)
        if hook == "on_train_end":
            self._reporter.report(trainer, [messages.internal_error(str(self._guard.cause))])

    # Helpers for the monitors of this package.

    @contextmanager
    def _inferring(self, *arguments: object) -> Iterator[None]:
        """Make the block's rejection of the module or its data an obstacle, unless an argument is set."""
        try:
            yield
        except (ValueError, RuntimeError) as error:
            if not is_deliberate(error) or any(each is not None for each in arguments):
                raise
            self._unsupported = messages.describe_rejection(error)

    def _expect_cost(
        self, trainer: Trainer, seconds: float, num_bytes: float, step_seconds: float = 0.0
    ) -> None:
        """Size and announce the first measurement; later ones are left as they are.

        Call it on all ranks from :meth:`measure`, before most of the work: for example after timing one unit.
        ``seconds`` and ``num_bytes`` are those of a measurement of full size on this rank; unknown values are 0.
        """
        schedule = self._schedule
        if schedule.budget.begin is not None:
            return
        costs = reduce_max(trainer, [seconds, num_bytes, step_seconds])
        seconds, self._num_bytes, step_seconds = costs
        schedule.size_first(seconds, step_seconds)
        seconds = schedule.budget.cost_of(schedule.size)
        if seconds >= messages.NOTICEABLE_SECONDS or self._num_bytes >= messages.NOTICEABLE_BYTES:
            cost = messages.describe_cost(seconds, self._num_bytes)
            rank_zero_info(f"{type(self).__name__}: expect {cost} for the first measurement.")
            self._has_spoken = True

    def _publish_figure(
        self,
        trainer: Trainer,
        draw: Callable[[], Figure],
        stem: str,
        key: str,
        word: str = "figure",
    ) -> str:
        suffix = self._reporter.instance(trainer).suffix
        return publish_if_possible(trainer, draw, stem, key, word, suffix=suffix)

    def _fetch_results(self) -> None:
        """Take over what was measured in a process that Lightning has started."""
        results = self._reporter.store.state.take()
        if results:
            self._load_results(results)
        elif results is not None:  # that fit has failed, or its results are lost
            self._forget()
        self._reporter.store.read()

    # Hooks of the run, which `HasFindings` describes.

    def _findings_so_far(self, trainer: Trainer) -> list[Finding]:
        self._schedule.is_interrupted = True
        if self._guard.cause:
            return []
        module = trainer.lightning_module
        # A subclass that communicates would wait for ranks that may be gone.
        alone = NoCollectives("`compute_findings` cannot communicate after an exception.")
        with alone if trainer.world_size > 1 else nullcontext():
            findings = self._interpret_so_far(trainer, module)
        is_known = any(each.code == "diverged" for each in findings)
        if is_known or not (self._measures_weights and has_nan_weights(module)):
            return findings
        # The measurements are older than the divergence, so that only their warnings hold.
        step = trainer.global_step
        finding = diverged(f"training diverged by step {step}: weights are NaN.", step=step)
        return [finding, *(each for each in findings if each.severity == "warning")]

    def _findings_of_rank(self, trainer: Trainer) -> list[Finding]:
        return []

    def _report_from_checkpoint(self, trainer: Trainer) -> None:
        """Repeat the final measurement, which has followed the last checkpoint."""
        call_hook(trainer, self, "on_train_start")
        call_hook(trainer, self, "on_train_end")

    # Mechanism.

    def _forget(self) -> None:
        self._schedule.reset()
        self._measurements = {}
        self._last_values = {}
        self._preprocessing = set()
        self.reset()

    def _begin_measuring(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Make the first measurement, unless there is one, and say what is measured, or warn that nothing is."""
        self._is_waiting = False
        if self._schedule.last_count is None:
            self._measure_if_affordable(trainer, pl_module)
        idle_reason = self.idle_reason(trainer, pl_module)
        # Lazy modules only delay the measurements.
        self._warning = "" if any(map(is_lazy, pl_module.parameters())) else idle_reason
        sentence = idle_reason or self._start_sentence(trainer, pl_module)
        if self._warning or self._has_spoken:
            sentence = detail(sentence)
        self._has_spoken = True
        self._reporter.announce_start(trainer, sentence)
        if not self._warning:
            return
        # An idle monitor leaves its keys to a later instance.
        self._reporter.own_keys = frozenset(self._last_values)
        if trainer.is_global_zero:
            warn_no_effect(f"{type(self).__name__} is idle: {self._warning}")

    def _start_sentence(self, trainer: Trainer, pl_module: LightningModule) -> MessageLike:
        """Say what is measured, how often and at what cost, and where the values go."""
        how = f", {messages.describe_interval(trainer, self._schedule)}"
        cost = messages.describe_cost(self._schedule.budget.full_cost, self._num_bytes)
        if cost:
            how += f", {cost} per full measurement"
        where = f"; values go to {logger_names(trainer)}"
        return self._describe_start(trainer, pl_module) + detail(how + where) + "."

    def _measure_if_affordable(
        self,
        trainer: Trainer,
        pl_module: LightningModule,
        num_uncounted: int = 0,
        last: bool = False,
        count: int | None = None,
        spent: float = 0.0,
    ) -> None:
        """Let the schedule choose a measurement, then make it, log its values and charge its time.

        ``num_uncounted`` batches have stepped that Lightning has not counted yet. The time, and ``spent`` seconds of
        preparation, are charged at ``count`` steps or epochs. If training stops right after a cheap or a shrunk
        measurement, :meth:`measure` is called again at the same step, and should replace its result.
        """
        schedule = self._schedule
        if count is None:
            count = schedule.count(trainer)
        choice = schedule.choose(trainer, count, is_last=last)
        if choice is None or self._is_waiting:
            return
        is_redundant = schedule.is_redundant(trainer, is_last=last)
        if is_redundant or not self._can_measure(trainer, pl_module):
            schedule.skip(count)
            return

        kind, schedule.size = choice
        begin = time.perf_counter() - spent
        values = self._measure_in_isolation(trainer, pl_module, kind)
        if trainer.global_step == schedule.measured_at and schedule.last_kind == CHEAP:
            # The cheap values of this step are in the log already.
            values = {key: value for key, value in values.items() if key not in self._last_keys}
        self._log_measurement(trainer, values, num_uncounted)
        seconds = time.perf_counter() - begin
        schedule.record(trainer, kind, count, seconds, self._take_first_calls())
        self._warn_of_findings(trainer, pl_module)

    def _measure_in_isolation(
        self, trainer: Trainer, pl_module: LightningModule, kind: Kind
    ) -> Mapping[str, float]:
        """Measure without gradients, and restore the RNG states and this rank's weights afterwards."""
        # The last batch's hooks still see each rank's own weights.
        needs_average = self._schedule.is_final and self._measures_weights
        meet()  # the user's model may communicate, too
        with (
            random_states_kept(training_devices(trainer)),
            torch.no_grad(),
            averaged_weights(trainer) if needs_average else nullcontext(),
        ):
            if kind == CHEAP:
                return self._measure_cheaply(trainer, pl_module)
            return as_numbers(self, self.measure(trainer, pl_module))

    def _log_measurement(
        self, trainer: Trainer, values: Mapping[str, float], num_uncounted: int
    ) -> None:
        is_complete = self._measures_weights or trainer.global_step > 0
        renamed = self._reporter.under_own_keys(trainer, values, is_complete=is_complete)
        log_metrics(trainer, renamed, num_uncounted)
        self._last_keys = set(values)
        self._last_values.update({key: float(value) for key, value in values.items()})
        if not self._has_history:
            for key, value in values.items():
                self._measurements.setdefault(key, {})[trainer.global_step] = float(value)

    def _warn_of_findings(self, trainer: Trainer, pl_module: LightningModule) -> None:
        # After the final measurement, the closing message follows.
        if trainer.is_global_zero and not self._schedule.is_final:
            for finding in self._find_warnings(trainer, pl_module):
                self._reporter.warn_now(trainer, finding)
