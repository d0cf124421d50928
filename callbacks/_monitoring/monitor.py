"""The base of all monitors: schedule, logging, start and end messages, state in checkpoints."""

from __future__ import annotations

import math
import time
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, ClassVar, TypeVar

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import Timer
from lightning.pytorch.utilities import rank_zero_info
from torch.nn.parameter import is_lazy

from lightning_sgd._inputs._errors import is_deliberate
from lightning_sgd._inputs.validation import expect, warn_no_effect
from lightning_sgd._lightning.bases import expect_supported
from lightning_sgd._lightning.checkpoints import make_state_key
from lightning_sgd._lightning.loops import call_hook
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._run._message import MessageLike, detail
from lightning_sgd._run.finding import (
    CUSTOM,
    Finding,
    diverged,
    full_text,
    with_advice,
    with_caveat,
    with_details,
)
from lightning_sgd._run.length import num_training_steps
from lightning_sgd._run.log import keep_metrics, log_metrics, logger_names
from lightning_sgd._run.metric_keys import without_duplicates
from lightning_sgd._run.observer import observe
from lightning_sgd._run.preflight import ENOUGH_MEASUREMENTS
from lightning_sgd._run.random_states import random_states_kept
from lightning_sgd._run.reporter import has_override, report_findings
from lightning_sgd._system.terminal import printable
from lightning_sgd._tensors._rendezvous import meet
from lightning_sgd._tensors.distributed import reduce_max
from lightning_sgd.callbacks._monitoring import messages
from lightning_sgd.callbacks._monitoring.divergence import has_nan_weights
from lightning_sgd.callbacks._monitoring.figures import Logged, draw_logged, publish_if_possible
from lightning_sgd.callbacks._monitoring.guarded_callback import GuardedCallback
from lightning_sgd.callbacks._monitoring.module_state import training_devices
from lightning_sgd.callbacks._monitoring.replicas import averaged_weights
from lightning_sgd.callbacks._monitoring.schedule import CHEAP, NUM_PARTS, Kind, MeasurementSchedule

if TYPE_CHECKING:
    from matplotlib.figure import Figure

T = TypeVar("T")


class Monitor(GuardedCallback):
    """Measure training at intervals, without changing it.

    A subclass measures in :meth:`measure`, reports in ``_describe_start`` and ``_make_findings``, and clears
    its results in :meth:`reset`. All ranks measure together: before the first step, at intervals as far as
    ``max_overhead`` allows, and always at the end. A default interval is shortened to a quarter of a short run.

    An expensive measurement can shrink in two ways: through :meth:`measure_cheaply`, or by setting
    ``self.schedule.sizes`` and processing only ``self.size`` units in :meth:`measure`. If training stops right after
    such a measurement, :meth:`measure` is called again at the same step, and should replace its result.

    ``full_every`` counts the intervals between full measurements, if there is a cheap one. Without an interval and
    without ``default_every_n_steps``, it measures after every epoch.
    """

    metric_keys: ClassVar[tuple[str, ...]] = ()
    """Keys of the values that it logs; ``*`` stands for a name that depends on the training, such as a layer's."""
    has_history: ClassVar[bool] = False
    """Whether it keeps what :meth:`plot` draws itself; otherwise the values are kept that it logs."""
    measures_weights: ClassVar[bool] = True
    """Whether the final measurement needs the model that training returns, such as the average of Local SGD."""
    takes_passes: bool = False
    """Whether it runs the module on extra batches, and so needs to observe the real steps."""
    _described: Sequence[Finding] = ()
    """The findings whose text an override has asked for."""
    _is_interrupted = False
    """Whether an exception has ended the run, so that other ranks may be gone."""

    def __init__(
        self,
        every_n_steps: int | None,
        every_n_epochs: int | None,
        max_overhead: float | None,
        full_every: int = 1,
        default_every_n_steps: int | None = None,
    ) -> None:
        expect(
            every_n_steps is None or every_n_epochs is None,
            "every_n_epochs",
            "unset when `every_n_steps` is set",
            every_n_epochs,
            "Choose one interval.",
        )
        self._has_default_interval = every_n_steps is None and every_n_epochs is None
        if self._has_default_interval:
            every_n_steps = default_every_n_steps
        self._interval = [every_n_steps, every_n_epochs]
        if every_n_steps is None:
            self.unit = "epoch"
            every = 1 if every_n_epochs is None else every_n_epochs
        else:
            self.unit = "step"
            every = every_n_steps
        self.schedule = MeasurementSchedule(every, max_overhead, full_every)
        self.size = 1  # of the measurement in progress, or else of the last one
        self._run_length = math.inf  # in optimizer steps
        self._decided_at = 0  # optimizer step
        self._measured_at: int | None = None
        self._is_final = False
        self._num_bytes = 0.0
        self._last_count: int | None = None
        self._last_kind: Kind | None = None
        self._last_keys: set[str] = set()
        self._last_values: dict[str, float] = {}
        self._seconds_before = 0.0  # training time until the clock started, less measurements since
        self._clock_start: float | None = None
        self._restored = False
        self._preprocessing: set[str] = set()  # shared with the observer
        self._unsupported: str | None = None  # why this run cannot be measured
        self._warning = ""  # the reason that the user was given for an idle monitor
        self._has_spoken = False  # whether its one line at the start is printed
        self._is_waiting = False  # for the first step, whose hooks prepare batch and module
        self._logged: Logged = {}
        super().__init__()

    # For subclasses.

    @abstractmethod
    def measure(self, trainer: Trainer, pl_module: LightningModule) -> Mapping[str, float]:
        """Measure, on every rank, and return the values to log by key, equal on all ranks."""

    def measure_cheaply(self, trainer: Trainer, pl_module: LightningModule) -> Mapping[str, float]:
        """Measure only what takes a fraction of the time; called where ``self.schedule.has_cheap_measurement``."""
        raise NotImplementedError  # not abstract: most monitors have none

    def _describe_start(self, trainer: Trainer, pl_module: LightningModule) -> MessageLike:
        """Return what is going to be measured, with its details marked."""
        raise NotImplementedError  # not abstract: a user's subclass overrides `describe_start`

    def _make_findings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        """Return at least one finding; called on all ranks."""
        raise NotImplementedError  # not abstract: a user's subclass overrides `describe_end`

    def _find_warnings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        """Return the warnings that cannot wait for the end; called after each measurement, on rank 0 alone."""
        return []

    def describe_start(self, trainer: Trainer, pl_module: LightningModule) -> str:
        """Return what is going to be measured, to begin the start message."""
        return printable(self._describe_start(trainer, pl_module))

    def describe_end(self, trainer: Trainer, pl_module: LightningModule) -> str:
        """Return the full text of the findings. What an override returns is printed whole."""
        return self._describe_for_override(self._make_findings(trainer, pl_module))

    def can_measure(self, trainer: Trainer, pl_module: LightningModule) -> bool:
        """Return whether a measurement could give a result now, the same on all ranks; if not, it is skipped."""
        return self.obstacle(trainer, pl_module) is None

    def obstacle(self, trainer: Trainer, pl_module: LightningModule) -> str | None:
        """Return why nothing can be measured, with a remedy, to follow "because"; ``None`` if something can."""
        return self._unsupported

    @contextmanager
    def inferring(self, *arguments: object) -> Iterator[None]:
        """Make the block's rejection of the module or its data an :meth:`obstacle`, unless an argument is set."""
        try:
            yield
        except (ValueError, RuntimeError) as error:
            if not is_deliberate(error) or any(each is not None for each in arguments):
                raise
            self._unsupported = messages.describe_rejection(error)

    def idle_reason(self, trainer: Trainer, pl_module: LightningModule) -> str:
        """Return why this run has nothing to measure, once training has started; empty if it has."""
        if obstacle := self.obstacle(trainer, pl_module):
            return messages.describe_obstacle(obstacle)
        return ""

    def expect_cost(
        self, trainer: Trainer, seconds: float, num_bytes: float, step_seconds: float = 0.0
    ) -> int:
        """Size and announce the first measurement, and return ``self.size``; later ones are left as they are.

        Call it on all ranks from :meth:`measure`, before most of the work: for example after timing one unit.
        ``seconds`` and ``num_bytes`` are those of a measurement of full size on this rank; unknown values are 0.
        """
        schedule = self.schedule
        if schedule.begin is not None:
            return self.size
        costs = reduce_max(trainer, [seconds, num_bytes, step_seconds])
        schedule.full_cost, self._num_bytes, step_seconds = costs
        run_seconds = step_seconds * self._run_length if math.isfinite(self._run_length) else 0.0
        if self._is_final:
            self.size = schedule.final_size(run_seconds)
        else:
            self.size = schedule.first_size(run_seconds)
        seconds = schedule.cost_of(self.size)
        if seconds >= messages.NOTICEABLE_SECONDS or self._num_bytes >= messages.NOTICEABLE_BYTES:
            cost = messages.describe_cost(seconds, self._num_bytes)
            rank_zero_info(f"{type(self).__name__}: expect {cost} for the first measurement.")
            self._has_spoken = True
        return self.size

    def progress(self, items: Iterable[T], total: int, unit: str = "batches") -> Iterator[T]:
        """Wrap a loop over ``total`` items, to print its progress if it takes seconds."""
        return messages.with_progress(items, total, type(self).__name__, unit)

    def is_due(self, trainer: Trainer, ahead: int = 0) -> bool:
        """Return whether a measurement is due at the end of a batch, ``ahead`` optimizer steps from now."""
        step = trainer.global_step + ahead
        if self.unit == "step" and self.schedule.is_due(step):
            return True
        if not self._is_short(trainer) or step >= self._run_length:
            return False
        quarter = NUM_PARTS * step // self._run_length
        last_quarter = NUM_PARTS * self._decided_at // self._run_length
        return quarter > last_quarter

    def publish(self, trainer: Trainer) -> str:
        """Save a figure or a table at the end, and return the sentence that says where; called on all ranks."""
        return ""

    def conclude(self, trainer: Trainer, pl_module: LightningModule) -> str:
        """Save the figure or table, and return the whole end message; called on all ranks."""
        findings, files = self._conclude(trainer, pl_module)
        return self._describe_for_override(findings) + self._describe_overhead() + files

    def take_first_calls(self) -> float:
        """Return the seconds of the last measurement that were one-time work, such as compilation."""
        return 0.0

    def reset(self) -> None:
        """Clear what was measured; called before every fit that does not resume this monitor from a checkpoint."""

    def identity(self) -> dict[str, Any]:
        """Return the settings that tell two instances apart in a checkpoint, whose keys depend on their order too."""
        return {"interval": self._interval}

    def plot(self) -> Figure:
        """Draw the values that the last fit logged, by optimizer step.

        Raises:
            ModuleNotFoundError: If matplotlib is not installed.
            RuntimeError: If nothing was measured.
        """
        self.fetch_results()
        if not self._logged:
            raise RuntimeError("No measurements recorded. Call `plot()` after `Trainer.fit()`.")
        return draw_logged(without_duplicates(self._logged))

    # Hooks of Lightning.

    @property
    def state_key(self) -> str:
        """The name of this instance in a checkpoint."""
        return make_state_key(self, **self.identity())

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Expect a checkpoint after this hook, for this stage only: ``trainer.test`` restores callbacks, too."""
        expect_supported(trainer, self)
        self._restored = False
        self._clock_start = None

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Clear an earlier fit, unless this one resumes from a checkpoint."""
        self._clear_findings(trainer)
        self._is_interrupted = False
        self._is_final = False
        self._result_store.leave_state(trainer, {})
        if not self._restored:
            self._forget()
        self._unsupported = None
        self._warning = ""
        self._has_spoken = False
        if self.takes_passes:
            self._preprocessing = observe(trainer, self._preprocessing).preprocessing

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Make the first measurement, unless the run is resumed, and print the start message."""
        self._run_length = num_training_steps(trainer)
        self._decided_at = trainer.global_step
        # After resuming, the next measurement may be far away, and EarlyStopping fails without a value.
        keep_metrics(trainer, self._under_own_keys(trainer, self._last_values))
        self._clock_start = time.perf_counter()
        hooks = "on_train_start", "on_train_epoch_start", "on_train_batch_start"
        is_first = self.takes_passes and self._last_count is None
        self._is_waiting = is_first and any(map(observe(trainer).user_hooks, hooks))
        if self._is_waiting:
            self._before_step(trainer, self._start, trainer, pl_module)
        else:
            self._start(trainer, pl_module)

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, *args: Any, **kwargs: Any
    ) -> None:
        """Measure if it is due, after the last batch of an optimizer step."""
        if self.is_due(trainer):
            # Lightning counts this batch only after this hook.
            self._measure_if_affordable(trainer, pl_module, num_uncounted=1)

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Measure if it is due."""
        if self.unit == "epoch" and self.schedule.is_due(self._count(trainer)):
            self._measure_if_affordable(trainer, pl_module)

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Leave what was measured to the process that started this one, where Lightning forked."""
        if trainer.local_rank == 0:
            self._result_store.leave_state(trainer, self.results())

    def fetch_results(self) -> None:
        """Take over what was measured in a process that Lightning has started."""
        results = self._result_store.state.take()
        if results:
            self.load_results(results)
        elif results is not None:  # that fit has failed, or its results are lost
            self._forget()
        self._result_store.read()

    def results(self) -> dict[str, Any]:
        """Return what :meth:`plot` needs, as tensors, numbers, texts, lists and dictionaries."""
        return {"state": self.state_dict(), "logged": self._logged}

    def load_results(self, results: dict[str, Any]) -> None:
        """Restore :meth:`results`."""
        self.load_state_dict(results["state"])
        self._logged = results["logged"]

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Measure the final model, and print the end message."""
        self._measure_if_affordable(trainer, pl_module, last=True)
        self._seconds_before = self._seconds()
        self._clock_start = None
        if has_override(self, "conclude"):
            report_findings(trainer, self, self._call_override(self.conclude, trainer, pl_module))
            return
        findings, files = self._conclude(trainer, pl_module)
        report_findings(trainer, self, findings, overhead=self._describe_overhead(), files=files)

    def state_dict(self) -> dict[str, Any]:
        """Return what the next measurement depends on."""
        state: dict[str, Any] = {
            "last_count": self._last_count,
            "last_rung": self._last_kind,
            "measured_at": self._measured_at,
            "measured_size": self.size,
            "seconds": self._seconds(),
            "schedule": self.schedule.state_dict(),
            "last_values": dict(self._last_values),
        }
        if self._preprocessing:
            state["preprocessing"] = sorted(self._preprocessing)
        return state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._restored = True
        self._last_count = state_dict["last_count"]
        self._last_kind = state_dict["last_rung"]
        step = self._last_count if self.unit == "step" else None
        self._measured_at = state_dict.get("measured_at", step)
        self.size = state_dict.get("measured_size", self.schedule.sizes.full)
        self._seconds_before = state_dict["seconds"]
        self.schedule.load_state_dict(state_dict["schedule"])
        self._last_values = dict(state_dict.get("last_values", {}))
        self._preprocessing = set(state_dict.get("preprocessing", ()))

    # For messages.

    def steps_between_measurements(self, trainer: Trainer) -> float:
        """Return the interval in optimizer steps."""
        steps = self._interval_in_steps(trainer)
        if not self._has_default_interval:
            return steps
        length = num_training_steps(trainer)
        if not math.isfinite(length):
            return steps
        quarter = max(length // NUM_PARTS, 1)
        return min(steps, quarter)

    def too_few(
        self,
        trainer: Trainer,
        num_measurements: int,
        enough: int = ENOUGH_MEASUREMENTS,
        at: str = "",
    ) -> str:
        """Return a sentence on why there were so few measurements, and what to change; empty if there were enough.

        ``at`` are words that follow "measurements", if only some of them count.
        """
        if num_measurements >= enough:
            return ""
        if num_measurements == 0:
            problem = f"There was no measurement{at}"
        elif num_measurements == 1:
            problem = f"One measurement{at} is too few to show a trend"
        else:
            problem = f"{num_measurements} measurements{at} are too few to show a trend"
        num_steps = self._num_steps_watched(trainer)
        length = "1 step" if num_steps == 1 else f"{num_steps} steps"
        reason, settings = self._why_too_few(trainer, enough)
        remedy = f"; set {settings}" if settings else ""
        return f" {problem}: the run had {length}{reason}{remedy}."

    def _with_too_few(
        self,
        finding: Finding,
        trainer: Trainer,
        num_measurements: int,
        enough: int = ENOUGH_MEASUREMENTS,
    ) -> Finding:
        """Add :meth:`too_few` to a finding, and make its remedy the action if there is no other."""
        few = self.too_few(trainer, num_measurements, enough)
        if finding.action or not few:
            return with_details(finding, few)
        reason, settings = self._why_too_few(trainer, enough)
        if not (reason or settings):
            return with_caveat(finding, few)
        remedy = f"set {settings}" if settings else "train for longer"
        return with_advice(with_details(finding, few), f"For more measurements, {remedy}.")

    def _why_too_few(self, trainer: Trainer, enough: int) -> tuple[str, str]:
        """Return words that follow the length of the run, and the settings that give enough measurements, if any."""
        steps = self._num_steps_watched(trainer)
        if steps < enough or self._is_interrupted:
            return "", ""
        reason = ""
        settings = []
        # An interval in epochs may be longer than the run, too.
        done = steps if self.unit == "step" else self._count(trainer)
        if self.schedule.every * enough > done and not self._is_short(trainer):
            reason = f", with a measurement {self._describe_interval(trainer)}"
            settings.append(f"`every_n_steps` to {steps // enough}")
        overhead = self.schedule.overhead_for(enough, self._seconds_before)
        if overhead is not None:
            if overhead > 1:
                return f"{reason}, which took less time than {enough} measurements", ""
            # Round up to one significant digit.
            unit = 10.0 ** math.floor(math.log10(overhead))
            rounded = math.ceil(overhead / unit) * unit
            settings.append(f"`max_overhead` to {rounded:g}")
        return reason, " and ".join(settings)

    def _conclude(self, trainer: Trainer, pl_module: LightningModule) -> tuple[list[Finding], str]:
        """Save the figure or table, and return the findings and the sentence that says where it is."""
        obstacle = None if self._last_values else self.obstacle(trainer, pl_module)
        if obstacle:
            was_warned = self._warning == messages.describe_obstacle(obstacle)
            return [messages.idle_finding(obstacle, was_warned)], ""
        return self._closing_findings(trainer, pl_module), self.publish(trainer)

    def _findings_so_far(self, trainer: Trainer) -> list[Finding]:
        """Leave out a user's ``describe_end``, which may communicate."""
        self._is_interrupted = True
        if self._guard.cause:
            return []
        module = trainer.lightning_module
        try:
            findings = self._interpret_so_far(trainer, module)
        except NotImplementedError:  # a user's monitor has only `describe_end`
            findings = []
        is_known = any(each.code == "diverged" for each in findings)
        if is_known or not (self.measures_weights and has_nan_weights(module)):
            return findings
        # The measurements are older than the divergence, so that only their warnings hold.
        step = trainer.global_step
        finding = diverged(f"training diverged by step {step}: weights are NaN.", step=step)
        return [finding, *(each for each in findings if each.severity == "warning")]

    def _report_from_checkpoint(self, trainer: Trainer) -> None:
        """Repeat the final measurement, which has followed the last checkpoint."""
        call_hook(trainer, self, "on_train_start")
        call_hook(trainer, self, "on_train_end")

    def _interpret_so_far(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        """Return the findings after an exception; a monitor whose ``_make_findings`` communicates overrides this."""
        if not self._last_values:
            return []
        return self._make_findings(trainer, pl_module)

    def _warn_of_findings(self, trainer: Trainer, pl_module: LightningModule) -> None:
        # After the final measurement, the closing message follows.
        if trainer.is_global_zero and not self._is_final:
            for finding in self._find_warnings(trainer, pl_module):
                self._warn_now(trainer, finding)

    def _closing_findings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        if has_override(self, "describe_end", "too_few"):
            return self._call_override(self.describe_end, trainer, pl_module)
        return self._make_findings(trainer, pl_module)

    def _call_override(self, describe: Callable[..., str], *args: object) -> list[Finding]:
        """Return the text of a user's method as a finding, and those that it has described through ``super()``."""
        self._described = []
        custom = Finding(severity="info", code=CUSTOM, summary=str(describe(*args)))
        return [custom, *(each for each in self._described if each.code != CUSTOM)]

    def _describe_for_override(self, findings: Sequence[Finding]) -> str:
        # They are kept instead of made again, which may load samples or time the network.
        self._described = findings
        return full_text(findings)

    def _has_custom_start(self) -> bool:
        return has_override(self, "describe_start")

    def _publish_figure(
        self,
        trainer: Trainer,
        draw: Callable[[], Figure],
        stem: str,
        key: str,
        word: str = "figure",
    ) -> str:
        suffix = self._instance(trainer).suffix
        return publish_if_possible(trainer, draw, stem, key, word, suffix=suffix)

    def _num_steps_watched(self, trainer: Trainer) -> int:
        if self.unit == "step" and self.schedule.begin is not None:
            return trainer.global_step - self.schedule.begin
        return trainer.global_step

    def _describe_overhead(self) -> str:
        if not self._last_keys:
            return ""
        return messages.describe_overhead(self.schedule, self._seconds_before)

    def _describe_interval(self, trainer: Trainer) -> str:
        if self._is_short(trainer):
            return "every quarter of the run"
        every = self.schedule.every
        return f"every {self.unit}" if every == 1 else f"every {every} {self.unit}s"

    # Mechanism.

    def _forget(self) -> None:
        self.schedule.reset()
        self._last_count = None
        self._last_kind = None
        self._measured_at = None
        self._seconds_before = 0.0
        self._logged = {}
        self._last_values = {}
        self._preprocessing = set()
        self.reset()

    def _start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Make the first measurement, unless there is one, and say what is measured, or warn that nothing is."""
        self._is_waiting = False
        if self._last_count is None:
            self._measure_if_affordable(trainer, pl_module)
        idle_reason = self.idle_reason(trainer, pl_module)
        # Lazy modules only delay the measurements.
        self._warning = "" if any(map(is_lazy, pl_module.parameters())) else idle_reason
        is_custom = not idle_reason and self._has_custom_start()
        sentence = idle_reason or self._start_sentence(trainer, pl_module, is_custom=is_custom)
        if self._warning or (self._has_spoken and not is_custom):
            sentence = detail(sentence)
        self._has_spoken = True
        self._announce_start(trainer, sentence, is_custom=is_custom)
        if not self._warning:
            return
        # An idle monitor leaves its keys to a later instance.
        self._own_keys = frozenset(self._last_values)
        if trainer.is_global_zero:
            warn_no_effect(f"{type(self).__name__} is idle: {self._warning}")

    def _start_sentence(
        self, trainer: Trainer, pl_module: LightningModule, *, is_custom: bool
    ) -> MessageLike:
        """Say what is measured, how often and at what cost, and where the values go."""
        how = f", {self._describe_interval(trainer)}"
        cost = messages.describe_cost(self.schedule.full_cost, self._num_bytes)
        if cost:
            how += f", {cost} per full measurement"
        where = f"; values go to {logger_names(trainer)}"
        if is_custom:
            what: MessageLike = self.describe_start(trainer, pl_module).removesuffix(".")
        else:
            what = self._describe_start(trainer, pl_module)
        return what + detail(how + where) + "."

    def _interval_in_steps(self, trainer: Trainer) -> float:
        if self.unit == "step":
            return self.schedule.every
        batches = self.schedule.every * trainer.num_training_batches
        return batches * len(trainer.optimizers) / trainer.accumulate_grad_batches

    def _is_short(self, trainer: Trainer) -> bool:
        """Return whether the default interval is longer than a quarter of the run."""
        return (
            self._has_default_interval
            and NUM_PARTS * self._interval_in_steps(trainer) > self._run_length
        )

    def _count(self, trainer: Trainer) -> int:
        """Return the number of optimizer steps or epochs that are done."""
        if self.unit == "step":
            return trainer.global_step
        return int(trainer.fit_loop.epoch_progress.current.processed)  # type: ignore[attr-defined]  # typed as its base

    def _seconds(self) -> float:
        """Return the training time so far, without measurements, by the clock of this rank."""
        if self._clock_start is None:
            return self._seconds_before
        return self._seconds_before + time.perf_counter() - self._clock_start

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
        preparation, are charged at ``count`` steps or epochs.
        """
        if count is None:
            count = self._count(trainer)
        step = trainer.global_step
        self._decided_at = step
        self._is_final = last or step >= self._run_length
        seconds, progress = self._agreed_progress(trainer)
        if self._is_final:
            progress = 1.0
        choice = self.schedule.choose(count, seconds, progress)
        if choice is None or self._is_waiting:
            return
        is_repeat = step == self._measured_at
        adds_nothing = is_repeat and not (last and self._was_partial())
        if adds_nothing or not self.can_measure(trainer, pl_module):
            self.schedule.skip(count)
            self._last_count = count
            return

        kind, self.size = choice
        begin = time.perf_counter() - spent
        values = self._measure_in_isolation(trainer, pl_module, kind)
        if is_repeat and self._last_kind == CHEAP:
            # The cheap values of this step are in the log already.
            values = {key: value for key, value in values.items() if key not in self._last_keys}
        self._log(trainer, values, num_uncounted)
        self._charge(trainer, kind, count, time.perf_counter() - begin)
        self._measured_at = step
        self._last_count = count
        self._last_kind = kind
        self._warn_of_findings(trainer, pl_module)

    def _measure_in_isolation(
        self, trainer: Trainer, pl_module: LightningModule, kind: Kind
    ) -> Mapping[str, float]:
        """Measure without gradients, and restore the RNG states and this rank's weights afterwards."""
        # The last batch's hooks still see each rank's own weights.
        needs_average = self._is_final and self.measures_weights
        meet()  # the user's model may communicate, too
        with (
            random_states_kept(training_devices(trainer)),
            torch.no_grad(),
            averaged_weights(trainer) if needs_average else nullcontext(),
        ):
            if kind == CHEAP:
                return self.measure_cheaply(trainer, pl_module)
            return self.measure(trainer, pl_module)

    def _was_partial(self) -> bool:
        """Return whether the last measurement was too small to stand as the final one."""
        sizes = self.schedule.sizes
        return self._last_kind == CHEAP or self.size < min(sizes.final, sizes.full)

    def _log(self, trainer: Trainer, values: Mapping[str, float], num_uncounted: int) -> None:
        is_complete = self.measures_weights or trainer.global_step > 0
        renamed = self._under_own_keys(trainer, values, is_complete=is_complete)
        log_metrics(trainer, renamed, num_uncounted)
        self._last_keys = set(values)
        self._last_values.update({key: float(value) for key, value in values.items()})
        if not self.has_history:
            for key, value in values.items():
                self._logged.setdefault(key, []).append([trainer.global_step, value])

    def _charge(self, trainer: Trainer, kind: Kind, count: int, seconds: float) -> None:
        self._seconds_before -= seconds
        is_first = self.schedule.begin is None
        first_calls = self.take_first_calls()
        once = min(first_calls, seconds) if is_first else 0.0
        # The slowest rank counts: all schedules must stay equal, or one rank would measure without the others.
        cost, once = reduce_max(trainer, [seconds - once, once])
        self.schedule.record(kind, count, cost, once, self.size)

    def _agreed_progress(self, trainer: Trainer) -> tuple[float, float]:
        """Return the training time and the completed fraction of the run (0 if unknown), equal on all ranks."""
        if not self.schedule.needs_time:
            return 0.0, 0.0
        # One collective gives both: the maximum of the negative times is the shortest time.
        own = [-self._seconds(), _fraction_of_max_time(trainer)]
        negative_seconds, progress_in_time = reduce_max(trainer, own)
        progress_in_steps = trainer.global_step / max(self._run_length, 1)
        return -negative_seconds, max(progress_in_time, progress_in_steps)


def _fraction_of_max_time(trainer: Trainer) -> float:
    """Return the elapsed fraction of ``max_time``; 0 without one, or if ``min_steps`` prolongs the run beyond it."""
    for callback in trainer.callbacks:  # type: ignore[attr-defined]  # set by a connector
        if not is_instance(callback, Timer):
            continue
        left = callback.time_remaining()
        if left is not None and left > 0:
            elapsed = callback.time_elapsed()
            return elapsed / (elapsed + left)
    return 0.0
