"""Monitor the noise scale of gradients, and recommend a batch size."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import astuple, replace
from typing import TYPE_CHECKING, Any, ClassVar, Literal, TypeAlias

from lightning.pytorch import LightningModule, Trainer
from torch import Tensor
from torch.optim import SGD, Adam, AdamW

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import expect
from lightning_sgd._run.finding import Finding, same_data, sentences, with_advice
from lightning_sgd._run.message import MessageLike
from lightning_sgd._run.preflight import ENOUGH_MEASUREMENTS
from lightning_sgd.callbacks._monitoring.collected import Collected
from lightning_sgd.callbacks._monitoring.extra_batches import can_draw
from lightning_sgd.callbacks._monitoring.figures import label_plainly
from lightning_sgd.callbacks._monitoring.gradient_collector import GradientCollector
from lightning_sgd.callbacks._monitoring.gradient_monitor import (
    FREE_SECONDS,
    GradientMonitor,
    Source,
)
from lightning_sgd.callbacks._monitoring.history import TimeSeries
from lightning_sgd.callbacks._monitoring.messages import not_measured
from lightning_sgd.callbacks._monitoring.recorders.example_source import ASSUMPTION, Examples
from lightning_sgd.callbacks._monitoring.recorders.noise_recorder import NoiseRecorder
from lightning_sgd.callbacks._monitoring.zero_gradients import ZeroStreak, has_nonzero_gradient
from lightning_sgd.functional.noise.noise_scale import (
    GradientNoise,
    NoiseScale,
    noise_scale,
    pooled_scale,
    steps_ratio,
    weighted_noise,
)

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

BLUE = "#0072B2"
ORANGE = "#D55E00"
GREY = "#555555"
WINDOW_FACTOR = 3
"""Measurements with ``auto`` are more frequent and less precise, so more of them are pooled."""
NUM_REVIEWED = 100
"""Steps from which the estimates can count against their source."""
_TIGHT = 3.0
"""Largest ratio between the ends of an interval whose estimate supports advice."""
_MARGIN = 10
_MEANING = f"The critical batch size is typically 1 to {_MARGIN} times the noise scale."
_Rule: TypeAlias = Literal["SGD", "Adam"] | None
FREE_PASSES = 4.0
"""Seconds beyond the budget for the extra passes that ``auto`` takes."""
MAX_RECORDED = 16384
"""Coordinates that are kept of a training step's gradient."""


@check_arguments
class CriticalBatchSizeMonitor(GradientMonitor):
    r"""Log the gradient noise scale, a lower estimate of the critical batch size, and recommend a batch size.

    Several gradients :math:`g_i` of b samples each are taken at the current weights. Products of two of them have the
    mean :math:`\|G\|^2`, their squares :math:`\|G\|^2 + \mathrm{Tr}(\Sigma)/b`.

    .. list-table::
        :header-rows: 1

        * - key
          - meaning
        * - ``critical_batch_size/noise_scale``
          - :math:`\mathrm{Tr}(\Sigma)/\|G\|^2` in samples, pooled over ``window`` measurements; infinite if the
            mean gradient cannot be told from zero
        * - ``critical_batch_size/low``, ``critical_batch_size/high``
          - the noise scale minus and plus two standard errors
        * - ``critical_batch_size/noise_trace``
          - Tr(Σ) at this measurement
        * - ``critical_batch_size/gradient_sq``
          - ‖G‖² at this measurement
        * - ``critical_batch_size/noise_scale/<parameter>``
          - noise scale of one parameter, with ``log_layers``

    The gradients are those of whole batches, of the real loss and all trainable parameters. The noise scale is a lower
    estimate of the critical batch size, above which a larger batch saves few steps: sweeps gave 1 to 10 times its
    value. The closing message recommends a batch size, and gives the effect on the steps and the learning rate.

    Cost: by default, small parts of the gradients of training are copied. Extra passes take up to ``num_batches``
    forward and backward passes per measurement, split over the ranks; to fit ``max_overhead``, a measurement shrinks
    to as few as 2 gradients, and the final one to 8. Those that ``auto`` takes may exceed the budget by 4 s in all.
    Training stays bitwise identical.

    Args:
        num_batches: Extra batches per full measurement [m].
        batch_size: Samples per gradient [b]; by default that of training. With a loader that builds its own batches,
            their size, if it cannot be inferred.
        num_coordinates: About how many numbers to keep of a batch's gradient; null keeps all. A number is capped at
            16,384 with ``auto``, unless that takes extra passes.
        train_mode: Run dropout and batch norm in training mode rather than evaluation mode.
        loss_fn: Function of module and batch that returns the loss; by default what ``training_step`` returns, with
            logging switched off. Extra passes need it in manual optimization.
        log_layers: Also log ``critical_batch_size/noise_scale/<parameter>``.
        window: Number of recent measurements to pool; ``auto`` pools three times as many. With the default
            interval, only those from the second half of the steps so far
            count. Freezing or unfreezing layers restarts the window.
        seed: Random seed for batches and sketches.
        every_n_steps: Interval in optimizer steps; by default a 60th of the run, between 4 and 100. With an explicit
            source, 100 or a quarter of the run.
        every_n_epochs: Interval in epochs, instead of ``every_n_steps``.
        max_overhead: Time budget as a fraction of the training time. The first and the final measurement are made
            even if they exceed it. Null measures in full at every interval.
        save_figure: Save a figure to the run's folder and to loggers that support figures. Requires the
            ``report`` extra.
        source: Where the gradients come from. ``auto`` follows the training steps, through their ranks, micro-batches
            or succession. If none of these is valid, it takes extra passes, or else per-example gradients, which assume
            independent rows. It means ``extra`` if ``num_batches``, ``batch_size``, ``train_mode`` or
            ``loss_fn`` differs from its default. ``extra`` are passes over extra batches; ``microbatches`` and
            ``ranks`` are the gradients of one step per measurement.

    Raises:
        ValueError: If an argument is out of range, or the source has one gradient only.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> trainer = Trainer(callbacks=[CriticalBatchSizeMonitor()], logger=False)

    Reference:
        Prateek Jain, Sham M. Kakade, Rahul Kidambi, Praneeth Netrapalli, Aaron Sidford. Parallelizing Stochastic
        Gradient Descent for Least Squares Regression. JMLR 18, 2018. For networks: Sam McCandlish, Jared Kaplan,
        Dario Amodei, OpenAI Dota Team. An Empirical Model of Large-Batch Training. arXiv 1812.06162, 2018.
    """

    metric_keys: ClassVar[tuple[str, ...]] = (
        "critical_batch_size/noise_scale",
        "critical_batch_size/low",
        "critical_batch_size/high",
        "critical_batch_size/noise_trace",
        "critical_batch_size/gradient_sq",
        "critical_batch_size/noise_scale/*",
    )
    _figure_stem = "critical_batch_size"
    _figure_key = "critical_batch_size/figure"
    _headline = "noise_scale"
    min_final_gradients = 8
    _default_every_n_steps = 100
    _pools_passes = True
    _recorder: NoiseRecorder | Collected
    _rule: _Rule = None
    _has_gradient = False  # whether the last measurement was zero although `grad` was not
    # The step of the last measurement, if its ranks did not differ.
    _same_data_at: int | None = None

    def __init__(
        self,
        num_batches: int = 16,
        batch_size: int | None = None,
        num_coordinates: int | None = 65536,
        train_mode: bool = True,
        loss_fn: Callable[[LightningModule, Any], Tensor] | None = None,
        log_layers: bool = False,
        window: int = 10,
        seed: int = 0,
        every_n_steps: int | None = None,
        every_n_epochs: int | None = None,
        max_overhead: float | None = 0.02,
        save_figure: bool = True,
        source: Source = "auto",
    ) -> None:
        wants_passes = (num_batches, batch_size, train_mode, loss_fn) != (16, None, True, None)
        chosen = self._choose_source(source, wants_passes=wants_passes)
        self._num_recorded = num_coordinates and min(num_coordinates, MAX_RECORDED)
        remedy = "Noise is measured by differences between gradients; the default is 16."
        expect(num_batches >= 2, "num_batches", "at least 2", num_batches, remedy)
        expect(window >= 1, "window", "at least 1", window, "The default is 10.")
        collector = GradientCollector(
            num_batches, num_coordinates, batch_size, train_mode, loss_fn, seed, chosen, sketch=True
        )
        self.window = window
        super().__init__(
            collector, every_n_steps, every_n_epochs, max_overhead, log_layers, save_figure
        )

    @property
    def noise_scale(self) -> NoiseScale | None:
        """The noise scale over the last measurements; ``None`` before the first one."""
        return self._scale_of("") if self._looks.get("") else None

    def _make_recorder(self) -> NoiseRecorder:
        """Create the sums over training steps."""
        return NoiseRecorder(
            self._num_recorded, self.log_layers, self.collector.seed, self._can_draw
        )

    def _more_gradients(self) -> str:
        """Return what to change for a narrower interval."""
        remedy = super()._more_gradients()
        if not self._recorder.is_auto:
            return remedy
        return f"use a larger batch or {remedy}" if remedy else "use a larger batch"

    def reset(self) -> None:
        """Clear the results."""
        super().reset()
        self.batch_of_step: int | None = None
        self._same_data_at = None
        self._trainable: list[str] = []
        self._looks: dict[str, list[GradientNoise]] = {}  # by parameter; "" for all of them

    def _identity(self) -> dict[str, Any]:
        """Return the settings of the sample, the window and the interval."""
        settings = super()._identity()
        interval = settings.pop("interval")
        return {**settings, "window": self.window, "interval": interval}

    def measure(self, trainer: Trainer, pl_module: LightningModule) -> Mapping[str, float]:
        """Collect gradients, and measure their noise and signal."""
        kinds = {type(optimizer) for optimizer in trainer.optimizers}
        if kinds == {SGD}:
            self._rule = "SGD"
        elif kinds <= {Adam, AdamW}:
            self._rule = "Adam"
        else:
            self._rule = None
        estimate = self._recorder.estimate_noise(trainer, self._schedule.is_final)
        if estimate is None:
            return {}
        step = estimate.step
        self._same_data_at = step if estimate.has_same_data else None
        if estimate.has_same_data:
            return {}
        self.batch_of_step = estimate.batch_size
        self._advance_window(step, estimate.basis)
        values = self._record(step, estimate.noises)
        # The coordinates that were recorded may miss a very sparse gradient.
        is_zero = estimate.noises[""].trace == estimate.noises[""].gradient_sq == 0
        self._has_gradient = is_zero and has_nonzero_gradient(pl_module)
        # Not in the first steps of training, where the noise scale is small but soon grows.
        is_late = step >= NUM_REVIEWED and len(self._looks[""]) >= 3 and not self._schedule.is_final
        is_small = is_late and self._scale_of("").high < estimate.batch_size
        if self._recorder.review(trainer, weighted_noise(self._looks[""]), is_small):
            return values
        self._looks.clear()
        self.history.discard(step)
        return {}

    def _describe_sample(self, trainer: Trainer, pl_module: LightningModule) -> MessageLike:
        """Return how many gradients are collected."""
        return "noise scale from " + self._recorder.describe(trainer)

    def compute_findings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        """Return the batch size to use, or that all ranks read the same data."""
        return self._find_same_data() or super().compute_findings(trainer, pl_module)

    def _interpret_so_far(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        return self._find_same_data() or super()._interpret_so_far(trainer, pl_module)

    def _find_same_data(self) -> list[Finding]:
        return [] if self._same_data_at is None else [same_data(self._same_data_at)]

    def _interpret_history(self) -> list[Finding]:
        """Return the batch size that follows from the noise scale."""
        if (streak := self._zero_streak()).is_lasting(is_final=True):
            return [streak.finding()]
        if (scale := self.noise_scale) is None:  # its source was rejected, and no other followed
            return [
                not_measured("no valid noise scale.", action="Use `accumulate_grad_batches=2`.")
            ]
        times = self.times[-len(self._looks[""]) :]
        size = self.batch_of_step
        found = describe_noise_scale(scale)
        if self._is_per_example:
            found += ASSUMPTION

        # The noise scale of the initial weights is far below that of later steps.
        if times[0] == 0 and len(times) < ENOUGH_MEASUREMENTS:
            finding = _inconclusive(f"too early to recommend a batch size: {found}.")
        elif size is None:
            finding = _inconclusive(f"the batch size is unknown: {found}.", _MEANING)
        else:
            finding = judge_batch_size(scale, size, self._rule, found)
            if math.isinf(scale.high) or _advised(scale, size) is None:
                finding = with_advice(
                    finding, f"For a narrower interval, {self._more_gradients()}."
                )

        when = (
            f"at step {times[-1]}" if len(times) == 1 else f"over steps {times[0]} to {times[-1]}"
        )
        details = sentences(f"It was measured {when}.", finding.details)
        values = {
            "noise_scale": scale.value,
            "low": scale.low,
            "high": scale.high,
            "batch_size": size,
            "step": times[-1],
            **finding.values,
        }
        return [replace(finding, details=details, values=values)]

    def plot(self) -> Figure:
        """Draw the noise scale over time, and the cost of a batch size in steps and in samples.

        Raises:
            ModuleNotFoundError: If matplotlib is not installed.
        """
        self._fetch_results()
        return draw_batch_sizes(self.times, self.values, self.batch_of_step)

    def state_dict(self) -> dict[str, Any]:
        """Return the results, and the state of the schedule."""
        looks = {name: [list(astuple(look)) for look in of] for name, of in self._looks.items()}
        return {
            **super().state_dict(),
            **self.history.state_dict(),
            "looks": looks,
            "trainable": list(self._trainable),
            "batch_of_step": self.batch_of_step,
            "same_data_at": self._same_data_at,
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        super().load_state_dict(state_dict)
        looks = state_dict["looks"].items()
        self._looks = {name: [GradientNoise(*look) for look in of] for name, of in looks}
        self.history = TimeSeries.from_state(state_dict)
        self._trainable = list(state_dict.get("trainable", ()))
        self.batch_of_step = state_dict["batch_of_step"]
        self._same_data_at = state_dict.get("same_data_at")

    def _zero_streak(self) -> ZeroStreak:
        streak = ZeroStreak()
        if self.times and not self._has_gradient:
            series = self.times, self.values["noise_trace"], self.values["gradient_sq"]
            for step, trace, gradient_sq in zip(*series, strict=True):
                streak.add(step, is_zero=trace == gradient_sq == 0)
        return streak

    def _find_warnings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        is_zero = bool(self.times) and self.values["noise_trace"][-1] == 0
        if is_zero and (streak := self._zero_streak()).is_lasting(is_final=False):
            return [streak.finding()]
        return self._find_same_data() or super()._find_warnings(trainer, pl_module)

    def _plan(self, trainer: Trainer) -> None:
        """Allow a few seconds beyond the budget, so that a fast model gets all its points."""
        super()._plan(trainer)
        schedule = self._schedule
        schedule.free_seconds = 0.0
        schedule.spread_seconds = 0.0
        if self._recorder.is_auto and self._recorder.takes_passes:
            schedule.spread_seconds = FREE_PASSES  # only the second half of the run is pooled
        elif self._recorder.is_auto:
            schedule.free_seconds = FREE_SECONDS

    @property
    def _is_per_example(self) -> bool:
        return self._trainable[:1] == [Examples.name]

    def _can_draw(self, trainer: Trainer) -> bool:
        obstacle = self.collector.obstacle(trainer, trainer.lightning_module)
        return obstacle is None and can_draw(trainer.train_dataloader)

    def _has_result(self) -> bool:
        return self.noise_scale is not None or self._same_data_at is not None

    def _advance_window(self, step: int, trainable: list[str]) -> None:
        """Drop the estimates that should not be pooled with those of this step."""
        is_repeat = self.history.discard(step)
        if self._trainable not in ([], trainable):
            self._looks.clear()
        self._trainable = trainable
        window = self.window * (WINDOW_FACTOR if self._recorder.is_auto else 1)
        oldest = step // 2 if self._schedule.has_default_interval else 0
        num_kept = min(sum(time >= oldest for time in self.times), window - 1)
        for estimates in self._looks.values():
            if is_repeat:
                del estimates[-1:]
            del estimates[: max(len(estimates) - num_kept, 0)]

    def _record(self, step: int, noises: Mapping[str, GradientNoise]) -> dict[str, float]:
        for name, noise in noises.items():
            self._looks.setdefault(name, []).append(noise)
        scales = {name: self._scale_of(name) for name in noises}
        scale = scales.pop("")
        values = {
            "noise_scale": scale.value,
            "low": scale.low,
            "high": scale.high,
            "noise_trace": noises[""].trace,
            "gradient_sq": noises[""].gradient_sq,
        }
        self.history.add(step, values)
        values |= {f"noise_scale/{name}": each.value for name, each in scales.items()}
        return {f"critical_batch_size/{name}": value for name, value in values.items()}

    def _scale_of(self, name: str) -> NoiseScale:
        """Return the noise scale of the last measurements, of one parameter or of all."""
        looks = self._looks[name]
        return pooled_scale(looks) if self._recorder.is_auto else noise_scale(weighted_noise(looks))


def describe_noise_scale(scale: NoiseScale) -> str:
    """Return the noise scale with its interval, or its lower bound alone."""
    if not math.isinf(scale.high):
        return (
            f"noise scale {scale.value:.3g} samples (between {scale.low:.3g} and {scale.high:.3g})"
        )
    if scale.low > 0:
        return f"noise scale at least {scale.low:.3g} samples"
    return "noise scale with an unbounded confidence interval"


def judge_batch_size(scale: NoiseScale, batch_size: int, rule: _Rule, found: str) -> Finding:
    """Return which batch size the noise scale supports.

    Args:
        scale: The noise scale over the last measurements.
        batch_size: Samples of a step.
        rule: The optimizer whose rule for the learning rate is named.
        found: The noise scale in words.

    Example:
        >>> judge_batch_size(NoiseScale(956.0, 142.0, math.inf), 32, "Adam", "at least 142").action
        'Batch size 128 would take about 0.39 times the steps, at 2 times the learning rate.'
    """
    if (advised := _advised(scale, batch_size)) is None:
        return _judge_one_side(scale, batch_size, found)
    other, critical = advised
    if other == batch_size:
        summary = f"the batch size of {batch_size} is fine: {found}."
        return Finding(severity="ok", code="batch_size_fits", summary=summary, details=_MEANING)

    is_larger = other > batch_size
    steps = steps_ratio(critical, batch_size, other)
    action = f"Batch size {other} would take about {steps:.2g} times the steps"
    details = _MEANING
    lr_factor = None
    if rule == "SGD":
        lr_factor = 1 / steps
        bound = "up to " if is_larger else ""
        action += f", at {bound}{lr_factor:.2g} times the learning rate"
    elif rule == "Adam":
        lr_factor = math.sqrt(other / batch_size)
        action += f", at {lr_factor:.2g} times the learning rate"
        details += " The learning rate follows the square-root rule for Adam."
    if is_larger:
        code = "larger_batch"
        verdict = f"a batch above {batch_size} saves steps"
    else:
        code = "smaller_batch"
        verdict = f"a batch below {batch_size} saves samples"
    return Finding(
        severity="info",
        code=code,
        summary=f"{verdict}: {found}.",
        action=f"{action}.",
        details=details,
        values={"advised_batch_size": other, "steps_factor": steps, "lr_factor": lr_factor},
    )


def _judge_one_side(scale: NoiseScale, batch_size: int, found: str) -> Finding:
    """Return what one end of a wide interval rules out."""
    if batch_size <= 2 * scale.low:  # the tolerance within which no larger batch is advised either
        saved = 1 - steps_ratio(scale.low, batch_size, batch_size / 2) / 2
        return Finding(
            severity="info",
            code="batch_size_not_too_large",
            summary=f"the batch size of {batch_size} is not too large: {found}.",
            details=f"Half of it would save at most {saved:.0%} of the samples. {_MEANING}",
        )
    if batch_size >= (critical := _MARGIN * scale.high) > 0:
        saved = 1 - steps_ratio(critical, batch_size, 2 * batch_size)
        return Finding(
            severity="info",
            code="batch_size_not_too_small",
            summary=f"the batch size of {batch_size} is not too small: {found}.",
            details=f"Twice as much would save at most {saved:.0%} of the steps. {_MEANING}",
        )
    return _inconclusive(f"too uncertain to recommend a batch size: {found}.")


def _inconclusive(summary: str, details: str = "") -> Finding:
    return Finding(
        severity="info", code="batch_size_inconclusive", summary=summary, details=details
    )


def _advised(scale: NoiseScale, batch_size: int) -> tuple[int, float] | None:
    """Return the batch size to use, and the critical one assumed for its cost; ``None`` if the interval is too wide."""
    is_tight = scale.high <= _TIGHT * scale.low
    supported = scale.value if is_tight else scale.low
    if scale.low > batch_size and supported >= 2 * batch_size:
        return batch_size * 2 ** int(math.log2(supported / batch_size)), supported
    if (largest := _MARGIN * max(scale.high, 0.1)) <= batch_size / 2:
        return batch_size // 2 ** int(math.log2(batch_size / largest)), largest
    fits = (is_tight or scale.high < 2 * batch_size) and batch_size < 2 * _MARGIN * scale.low
    return (batch_size, supported) if fits else None


def draw_batch_sizes(
    times: Sequence[int], values: Mapping[str, Sequence[float]], batch_size: int | None
) -> Figure:
    """Draw two panels: the noise scale over steps, and the cost of a batch size in steps and in samples.

    Args:
        times: Optimizer steps of the measurements.
        values: ``noise_scale``, ``low`` and ``high``, one number for each of ``times``.
        batch_size: Samples of a step; ``None`` where that is not known.
    """
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8.0, 3.2), layout="constrained")
    left, right = figure.subplots(1, 2)
    found = [value for value in values.get("noise_scale", ()) if 0 < value < math.inf]
    if found:
        _draw_times(left, times, values, max(found))
        if (
            0
            < (last := values["low" if math.isinf(values["high"][-1]) else "noise_scale"][-1])
            < math.inf
        ):
            _draw_price(right, last, batch_size)
    if batch_size is not None:
        left.axhline(batch_size, color=GREY, linestyle=":", label="batch size")
    left.set(xlabel="optimizer step", ylabel="samples", yscale="log", title="noise scale")
    label_plainly(left.yaxis)
    if left.lines:
        left.legend(fontsize="small", loc="upper right")
    return figure


def _draw_times(
    axes: Axes, times: Sequence[int], values: Mapping[str, Sequence[float]], largest: float
) -> None:
    low, high = ([min(max(v, 0.1), 100 * largest) for v in values[key]] for key in ("low", "high"))
    axes.fill_between(list(times), low, high, color=BLUE, alpha=0.15, label="two standard errors")
    shown = [value if 0 < value < math.inf else math.nan for value in values["noise_scale"]]
    axes.plot(times, shown, "o-", color=BLUE, markersize=3)


def _draw_price(axes: Axes, scale: float, batch_size: int | None) -> None:
    sizes = [scale * 2 ** (k / 4) for k in range(-20, 21)]
    axes.loglog(sizes, [1 + scale / size for size in sizes], color=BLUE, label="steps")
    axes.loglog(sizes, [1 + size / scale for size in sizes], color=ORANGE, label="samples")
    label_plainly(axes.xaxis, axes.yaxis)
    axes.axvline(scale, color=BLUE, linewidth=0.8, linestyle="--")
    if batch_size is not None:
        axes.axvline(batch_size, color=GREY, linestyle=":")
    axes.set(
        xlabel="batch size", ylabel="relative to the minimum", title="cost at the final noise scale"
    )
    axes.legend(fontsize="small", loc="upper center")
