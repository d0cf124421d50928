"""Monitor the noise scale of gradients, and recommend a batch size."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import astuple
from typing import TYPE_CHECKING, Any, ClassVar

from lightning.pytorch import LightningModule, Trainer
from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import expect
from lightning_sgd._run.preflight import ENOUGH_LOOKS
from lightning_sgd._tensors.batches import has_plain_batches, loader_batch_size
from lightning_sgd._tensors.distributed import reduce_max
from lightning_sgd.callbacks._monitoring.gradient_collector import GradientCollector
from lightning_sgd.callbacks._monitoring.history import TimeSeries
from lightning_sgd.callbacks._monitoring.recorders.noise_recorder import NoiseRecorder
from lightning_sgd.callbacks._monitoring.step_monitor import (
    MAX_INTERVAL,
    Source,
    StepMonitor,
)
from lightning_sgd.data.effective_batch import samples_per_step
from lightning_sgd.functional.noise.gradient_sample import GradientSample
from lightning_sgd.functional.noise.noise_scale import (
    GradientNoise,
    NoiseScale,
    gradient_noise,
    noise_scale,
    power_of_two,
    steps_ratio,
    weighted_noise,
)
from lightning_sgd.sampling.priority_loader import PriorityDataLoader

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

BLUE, ORANGE, GREY = "#0072B2", "#D55E00", "#555555"
CLOSE = 3.0  # largest ratio between a noise scale and a batch size that are called close
WINDOW_FACTOR = 3
"""Measurements from training steps are more frequent and less precise, so more of them are pooled."""
UNCERTAIN = ". That is too uncertain to recommend a batch size."
MAX_RECORDED = 16384
"""Coordinates that are kept of a training step's gradient."""


@check_arguments
class CriticalBatchSizeMonitor(StepMonitor):
    r"""Log the gradient noise scale, an estimate of the critical batch size, and recommend a batch size.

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

    Far below the noise scale, doubling the batch size nearly halves the number of steps; far above it, doubling saves
    nothing. The closing message compares the effective batch size with the noise scale, recommends the nearest power of
    two, and gives the effect on steps, samples and the learning rate. A figure shows the same.

    Cost: by default, hooks that copy small parts of the gradients of training. Extra passes take up to ``num_batches``
    forward and backward passes per measurement, split over the ranks; to fit ``max_overhead``, a measurement shrinks
    to as few as 2 gradients, and the final one to 8. Training stays bitwise identical.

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
        window: Number of recent measurements to pool; ``auto`` pools three times as many, unless it
            takes extra passes. With the default interval, only those from the second half of the steps so far
            count. Freezing or unfreezing layers restarts the window.
        seed: Random seed for batches and sketches.
        every_n_steps: Interval in optimizer steps; by default a 60th of the run, between 4 and 100. With an explicit
            source or extra passes, 100 or a quarter of the run.
        every_n_epochs: Interval in epochs, instead of ``every_n_steps``.
        max_overhead: Time budget as a fraction of the training time. The first and the final measurement are made
            even if they exceed it. Null measures in full at every interval.
        save_figure: Save a figure to the log directory and to loggers that support figures. Requires the
            ``report`` extra.
        source: Where the gradients come from. ``auto`` follows the training steps, through their ranks, micro-batches,
            examples or succession, and takes extra passes if none of these is valid or if ``num_batches``,
            ``batch_size``, ``train_mode`` or ``loss_fn`` differs from its default. ``extra`` are passes over extra
            batches; ``microbatches`` and ``ranks`` are the gradients of one step per measurement.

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
    figure_stem, figure_key = "critical_batch_size", "critical_batch_size/figure"
    headline = "noise_scale"
    min_final_gradients, collector_interval = 8, 100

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
        chosen = self.choose_source(source, wants_passes=wants_passes)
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
        looks = self._looks.get("")
        return noise_scale(weighted_noise(looks)) if looks else None

    def make_recorder(self) -> NoiseRecorder:
        """Create the sums over training steps."""
        return NoiseRecorder(self._num_recorded, self.log_layers, self.collector.seed)

    def reset(self) -> None:
        """Clear the results."""
        super().reset()
        self.batch_of_step: int | None = None
        self._trainable: list[str] = []
        self._looks: dict[str, list[GradientNoise]] = {}  # by parameter; "" for all of them

    def identity(self) -> dict[str, Any]:
        """Return the settings of the sample, the window and the interval."""
        settings = super().identity()
        interval = settings.pop("interval")
        return {**settings, "window": self.window, "interval": interval}

    def look(self, trainer: Trainer, pl_module: LightningModule) -> Mapping[str, float]:
        """Collect gradients, and measure their noise and signal."""
        if isinstance(self.recorder, NoiseRecorder):
            return self._look_at_steps(trainer, self.recorder)
        sample = self.collector.sample(trainer, pl_module, budget=self)
        if sample is None or len(sample.rows) < 2:
            return {}
        self.batch_of_step = self._batch_of_step(trainer, sample)
        parts = {"": slice(None), **(sample.layers if self.log_layers else {})}
        noises = {
            name: gradient_noise(sample.rows[:, part], sample.batch_size)
            for name, part in parts.items()
        }
        self._advance_window(sample.step, list(sample.layers), self.window)
        return self._record(sample.step, noises)

    def describe_sample(self, trainer: Trainer, pl_module: LightningModule) -> str:
        """Return how many gradients are collected."""
        return f"noise scale from {super().describe_sample(trainer, pl_module)}"

    def describe_findings(self) -> str:
        """Return the noise scale, and the batch size that follows from it."""
        scale = self.noise_scale
        assert scale is not None  # there is a measurement
        times = self.times[-len(self._looks[""]) :]
        found = describe_noise_scale(scale, times)
        # The noise scale of the initial weights is far below that of later steps.
        if times[0] == 0 and len(times) < ENOUGH_LOOKS:
            return f"{found}."
        advice = recommend_batch_size(scale, self.batch_of_step)
        if self.batch_of_step is not None and scale.low > self.batch_of_step:
            advice += describe_trend(self.times, self.values["noise_scale"], self.batch_of_step)
        if math.isinf(scale.high) or advice == UNCERTAIN:
            aim = "an upper bound" if math.isinf(scale.high) else "a narrower interval"
            advice += f" For {aim}, {self.more_gradients()}."
        return f"{found}{advice}"

    def plot(self) -> Figure:
        """Draw the noise scale over time, and the cost of a batch size in steps and in samples.

        Raises:
            ModuleNotFoundError: If matplotlib is not installed.
        """
        self.fetch_results()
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
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        super().load_state_dict(state_dict)
        looks = state_dict["looks"].items()
        self._looks = {name: [GradientNoise(*look) for look in of] for name, of in looks}
        self.history = TimeSeries.from_state(state_dict)
        self._trainable = list(state_dict.get("trainable", ()))
        self.batch_of_step = state_dict["batch_of_step"]

    def _look_at_steps(self, trainer: Trainer, recorder: NoiseRecorder) -> dict[str, float]:
        """Take what was recorded since the last measurement, and space the next recorded steps to fit the budget."""
        noises, step = recorder.take(trainer), trainer.global_step
        cost = self.recording_seconds / max(recorder.num_recorded, 1)
        step_seconds = (self._seconds() - self.recording_seconds) / max(recorder.num_steps, 1)
        size, ratio = reduce_max(trainer, [recorder.batch_size, cost / max(step_seconds, 1e-9)])
        recorder.batch_size = 0
        if (budget := self.schedule.max_overhead) is not None:
            stride = min(ratio / (budget / 3), self.steps_between_looks(trainer), MAX_INTERVAL)
            recorder.stride = max(math.ceil(stride), 1)
        if not noises:
            return {}
        self.batch_of_step = samples_per_step(trainer, int(size))
        self._advance_window(
            step, [str(recorder.source), *recorder.names], WINDOW_FACTOR * self.window
        )
        values = self._record(step, noises)
        recorder.review(self._looks[""], self.batch_of_step)
        return values

    def _advance_window(self, step: int, trainable: list[str], window: int) -> None:
        """Drop the estimates that should not be pooled with those of this step."""
        is_repeat = self.history.discard(step)
        if self._trainable not in ([], trainable):
            self._looks.clear()
        self._trainable = trainable
        oldest = step // 2 if self._has_default_interval else 0
        num_kept = min(sum(time >= oldest for time in self.times), window - 1)
        for estimates in self._looks.values():
            if is_repeat:
                del estimates[-1:]
            del estimates[: max(len(estimates) - num_kept, 0)]

    def _record(self, step: int, noises: Mapping[str, GradientNoise]) -> dict[str, float]:
        scales = {name: self._windowed(name, noise) for name, noise in noises.items()}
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

    def _windowed(self, name: str, noise: GradientNoise) -> NoiseScale:
        """Return the noise scale of the last measurements, this one included, of one parameter or of all."""
        looks = self._looks.setdefault(name, [])
        looks.append(noise)
        return noise_scale(weighted_noise(looks))

    def _batch_of_step(self, trainer: Trainer, sample: GradientSample) -> int:
        """Return the samples of an optimizer step, from the size of the batches that were measured."""
        size, loader = sample.batch_size, trainer.train_dataloader
        declared = loader_batch_size(loader) or 1
        is_collated = has_plain_batches(loader) or isinstance(loader, PriorityDataLoader)
        # Extra batches may have a size of their own, and the batches of a step may be incomplete.
        if is_collated and (self.collector.batch_size or (declared > 1 and not self.takes_passes)):
            return samples_per_step(trainer, declared)
        if self.collector.source == "ranks":  # a gradient is the mean over a rank's micro-batches
            return samples_per_step(trainer, size) // trainer.accumulate_grad_batches
        return samples_per_step(trainer, size)


def describe_noise_scale(scale: NoiseScale, times: Sequence[int]) -> str:
    """Return the noise scale with its interval, and the optimizer steps at which it was measured."""
    when = f"at step {times[-1]}" if len(times) == 1 else f"over steps {times[0]} to {times[-1]}"
    if math.isinf(scale.high):
        value = "" if not math.isfinite(scale.value) else f" {scale.value:.3g} samples,"
        certain = (
            f"at least {scale.low:.3g}"
            if scale.low > 0
            else "with an unbounded confidence interval"
        )
        return f"noise scale{value} {when}, {certain}"
    return f"noise scale {scale.value:.3g} samples (between {scale.low:.3g} and {scale.high:.3g}) {when}"


def describe_trend(times: Sequence[int], scales: Sequence[float], batch_size: int) -> str:
    """Return from which step on the noise scale has stayed above the batch size, as the last one must be.

    Example:
        >>> describe_trend([10, 20, 30, 40], [9.0, 3.0, 12.0, 20.0], batch_size=8)
        ' A larger batch pays from step 30 on, where the noise scale passed 8.'
    """
    below = [index for index, scale in enumerate(scales[:-1]) if not scale > batch_size]
    if not below:
        return f" A larger batch pays from the first measurement on, at step {times[0]}."
    return f" A larger batch pays from step {times[below[-1] + 1]} on, where the noise scale passed {batch_size}."


def recommend_batch_size(scale: NoiseScale, batch_size: int | None) -> str:
    """Return whether another batch size would be more efficient, and which; continues :func:`describe_noise_scale`.

    Args:
        scale: The noise scale over the last measurements.
        batch_size: Samples of a step; ``None`` where that is not known.

    Example:
        >>> recommend_batch_size(NoiseScale(100.0, 80.0, 130.0), batch_size=100).split(":")[0]
        ', close to the batch size of 100, which is a good compromise'
        >>> recommend_batch_size(NoiseScale(math.nan, 0.0, math.inf), batch_size=100)
        '. That is too uncertain to recommend a batch size.'
    """
    if batch_size is None:
        return ". Batch sizes up to about that value are efficient."
    is_inside = scale.low <= batch_size <= scale.high
    is_close = 1 / CLOSE <= scale.value / batch_size <= CLOSE and math.isfinite(scale.high)
    if math.isnan(scale.value) or (is_inside and not is_close):
        return UNCERTAIN
    if is_inside:
        doubled = _price(scale, batch_size, 2 * batch_size, "twice the batch")
        return f", close to the batch size of {batch_size}, which is a good compromise: {doubled}."
    if batch_size < scale.low:
        wanted = scale.low if math.isinf(scale.value) else scale.value
        best = max(power_of_two(wanted), 2 * batch_size)
        price = _price(scale, batch_size, best, f"batch size {best}")
        return f", above the batch size of {batch_size}: consider a larger batch. {price.capitalize()}."
    best = min(power_of_two(scale.value), max(batch_size // 2, 1))
    price = _price(scale, batch_size, best, f"batch size {best}")
    return (
        f", below the batch size of {batch_size}: consider a smaller batch. {price.capitalize()}."
    )


def _price(scale: NoiseScale, batch_size: int, other: int, name: str) -> str:
    steps = steps_ratio(scale.low if math.isinf(scale.value) else scale.value, batch_size, other)
    return (
        f"{name} would take {steps:.2g} times the steps and {steps * other / batch_size:.2g} times the samples, at a "
        f"learning rate up to {1 / steps:.2g} times the current one"
    )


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
        _draw_price(right, found[-1], batch_size)
    if batch_size is not None:
        left.axhline(batch_size, color=GREY, linestyle=":", label="batch size")
    left.set(xlabel="optimizer step", ylabel="samples", yscale="log", title="noise scale")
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
    axes.axvline(scale, color=BLUE, linewidth=0.8, linestyle="--")
    if batch_size is not None:
        axes.axvline(batch_size, color=GREY, linestyle=":")
    axes.set(
        xlabel="batch size", ylabel="relative to the minimum", title="cost at the final noise scale"
    )
    axes.legend(fontsize="small", loc="upper center")
