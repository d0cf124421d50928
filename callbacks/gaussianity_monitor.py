"""Monitor whether the noise of the gradients is Gaussian."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar

import torch
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import expect
from lightning_sgd._run.finding import Finding, full_text, result, with_advice, with_details
from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd.callbacks._monitoring.gradient_collector import GradientCollector, GradientSource
from lightning_sgd.callbacks._monitoring.gradient_monitor import GradientMonitor
from lightning_sgd.callbacks._monitoring.history import TimeSeries
from lightning_sgd.functional.noise.gaussian_null import TestName
from lightning_sgd.functional.noise.gradient_gaussianity import (
    MIN_GRADIENTS,
    GaussianityResult,
    GaussianitySettings,
    gradient_gaussianity,
)
from lightning_sgd.functional.noise.normality_tests import MAX_SAMPLES

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

VERDICTS = {
    "Gaussian": "gradient noise is consistent with a Gaussian",
    "not Gaussian": "gradient noise is not Gaussian",
    "Gaussian on random directions only": "gradient noise is Gaussian along random directions, but not by coordinate",
    "undecided": "there is no gradient noise to test",
}
"""The beginning of the end message, by verdict."""
CURVES = {
    "random": ("on random directions", "#0072B2", "o-", ""),
    "coordinate": ("by coordinate", "#D55E00", "s--", "coordinate_"),
}
"""By family of directions: its label, colour and line in the figure, and the prefix of its quantities."""


@check_arguments
class GaussianityMonitor(GradientMonitor):
    r"""Test gradient noise for normality along random directions and coordinates, against a Gaussian baseline.

    Gradients :math:`g_i` of several batches are taken at the current weights. Their noise
    :math:`u_i = g_i - \bar g` is projected on random directions v, and :math:`\langle u_1, v\rangle, …,
    \langle u_M, v\rangle` are tested for normality; the noise is Gaussian if all projections are. Tests on several
    directions depend on each other, so the fraction of rejected directions is calibrated by Gaussian noise of the same
    covariance.

    .. list-table::
        :header-rows: 1

        * - key
          - meaning
        * - ``gaussianity/rejected``
          - fraction of random directions rejected at ``level``
        * - ``gaussianity/expected``
          - mean of that fraction for Gaussian noise
        * - ``gaussianity/limit``
          - the fraction that Gaussian noise exceeds with probability ``false_alarm_rate`` / 2
        * - ``gaussianity/p_value``
          - calibrated p-value of the fraction
        * - ``gaussianity/coordinate_rejected``, ``…_expected``, ``…_limit``, ``…_p_value``
          - the same for single coordinates; a random projection sums over all coordinates, and can appear Gaussian
            even if they are not
        * - ``gaussianity/statistic``
          - mean of the test statistic over random directions
        * - ``gaussianity/expected_statistic``
          - baseline of the statistic: its mean for Gaussian noise at the same sample size
        * - ``gaussianity/rejected_anderson_darling``
          - fraction rejected by the Anderson-Darling test
        * - ``gaussianity/norm_kurtosis``
          - variability of the noise norm, as the excess kurtosis of random projections
        * - ``gaussianity/effective_dimension``
          - effective number of dimensions of the noise
        * - ``gaussianity/rejected/<parameter>``
          - fraction of rejected random directions of one parameter, with ``log_layers``

    The closing message gives the verdict and its evidence. A figure shows a QQ plot.

    Cost: up to ``num_batches`` forward and backward passes per measurement, split over the ranks. To fit
    ``max_overhead``, a measurement shrinks to as few as 20 gradients, and the final one to 60. The tests take
    about three seconds on one CPU core.
    Training stays bitwise identical.

    Args:
        num_batches: Gradients per full measurement [M], 20 to 5000.
        batch_size: Samples per gradient [b]; defaults to the training batch size. The verdict applies only to this
            size.
        num_directions: Number of random directions to test, and of coordinates [R].
        test: Test on one direction: ``"shapiro_wilk"``, ``"anderson_darling"`` or ``"jarque_bera"``.
        level: Significance level of the test on each direction.
        false_alarm_rate: Probability that one measurement reports Gaussian noise as non-Gaussian.
        num_bootstraps: Samples of Gaussian noise for the calibration [B].
        num_coordinates: About how many coordinates to keep, spread over all parameters; null for all.
        train_mode: Run dropout and batch norm in training mode rather than evaluation mode.
        loss_fn: Function of module and batch that returns the loss; by default what ``training_step`` returns, with
            logging switched off. Manual optimization needs it.
        log_layers: Also log ``gaussianity/rejected/<parameter>``.
        seed: Random seed for batches, coordinates and directions.
        every_n_steps: Interval in optimizer steps; by default 500, or a quarter of the run if that is shorter.
        every_n_epochs: Interval in epochs, instead of ``every_n_steps``.
        max_overhead: Time budget as a fraction of the training time. The first and the final measurement are made
            even if they exceed it. Null measures in full at every interval.
        save_figure: Save a figure to the run's folder and to loggers that support figures. Requires the
            ``report`` extra.
        source: Where the gradients come from: ``extra`` are passes over extra batches; ``microbatches`` are the
            ``accumulate_grad_batches`` gradients of one step on all ranks, ``ranks`` the gradient of each rank in one
            step. The last two need no extra pass, but a step must have 20 gradients or more.

    Raises:
        ValueError: If an argument is out of range, or the source has one gradient only.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> trainer = Trainer(callbacks=[GaussianityMonitor(every_n_steps=100)], logger=False)

    Reference:
        Abhishek Panigrahi, Raghav Somani, Navin Goyal, Praneeth Netrapalli. Non-Gaussianity of Stochastic Gradient
        Noise. NeurIPS workshop Science meets Engineering of Deep Learning, 2019.
    """

    metric_keys: ClassVar[tuple[str, ...]] = (
        "gaussianity/rejected",
        "gaussianity/expected",
        "gaussianity/limit",
        "gaussianity/p_value",
        "gaussianity/coordinate_rejected",
        "gaussianity/coordinate_expected",
        "gaussianity/coordinate_limit",
        "gaussianity/coordinate_p_value",
        "gaussianity/statistic",
        "gaussianity/expected_statistic",
        "gaussianity/rejected_anderson_darling",
        "gaussianity/norm_kurtosis",
        "gaussianity/effective_dimension",
        "gaussianity/rejected/*",
    )
    _figure_stem = "gaussianity"
    _figure_key = "gaussianity/quantiles"
    _headline = "rejected"
    min_gradients = MIN_GRADIENTS
    min_final_gradients = 3 * MIN_GRADIENTS

    history: GaussianityHistory

    def __init__(
        self,
        num_batches: int = 256,
        batch_size: int | None = None,
        num_directions: int = 256,
        test: TestName = "shapiro_wilk",
        level: float = 0.05,
        false_alarm_rate: float = 0.01,
        num_bootstraps: int = 199,
        num_coordinates: int | None = 131072,
        train_mode: bool = True,
        loss_fn: Callable[[LightningModule, Any], Tensor] | None = None,
        log_layers: bool = False,
        seed: int = 0,
        every_n_steps: int | None = None,
        every_n_epochs: int | None = None,
        max_overhead: float | None = 0.02,
        save_figure: bool = True,
        source: GradientSource = "extra",
    ) -> None:
        between = f"between {MIN_GRADIENTS} and {MAX_SAMPLES}"
        remedy = "The tests lack power below this range, and their p-values are invalid above it; the default is 256."
        enough = MIN_GRADIENTS <= num_batches <= MAX_SAMPLES
        expect(enough, "num_batches", between, num_batches, remedy)
        self.settings = GaussianitySettings(
            num_directions, test, level, false_alarm_rate, num_bootstraps
        )
        collector = GradientCollector(
            num_batches, num_coordinates, batch_size, train_mode, loss_fn, seed, source
        )
        self.seed = seed
        super().__init__(
            collector, every_n_steps, every_n_epochs, max_overhead, log_layers, save_figure
        )

    def reset(self) -> None:
        """Clear the results."""
        super().reset()
        self.history = GaussianityHistory()

    def _identity(self) -> dict[str, Any]:
        """Return the settings of sample and tests, and the interval."""
        settings = super()._identity()
        interval = settings.pop("interval")
        return {**settings, **asdict(self.settings), "interval": interval}

    def measure(self, trainer: Trainer, pl_module: LightningModule) -> Mapping[str, float]:
        """Collect gradients, and test their noise."""
        sample = self.collector.sample(trainer, pl_module, monitor=self)
        if sample is None or len(sample.rows) < MIN_GRADIENTS:
            return {}
        generator = torch.Generator().manual_seed(self.seed)
        layers = sample.layers if self.log_layers else None
        rows = sample.rows[:MAX_SAMPLES]  # ranks may have rounded their number up
        found = gradient_gaussianity(rows, generator, self.settings, layers)
        self.history.discard(sample.step)
        self.history.record(sample.step, found, sample.batch_size)
        self.history.sparse_fraction = sample.sparse_fraction
        named = {f"rejected/{name}": share for name, share in found.layers.items()}
        return {f"gaussianity/{name}": value for name, value in (found.values | named).items()}

    def _obstacle(self, trainer: Trainer, pl_module: LightningModule) -> str | None:
        """Return the reason why nothing can be tested; ``None`` if there is none."""
        steps = None if self._unsupported else self.collector.steps
        if steps is not None and (num := steps.num_gradients(trainer)) < MIN_GRADIENTS:
            return (
                f"a step has {num} gradients and the tests need {MIN_GRADIENTS}; use source='extra'"
            )
        return super()._obstacle(trainer, pl_module)

    def _describe_sample(self, trainer: Trainer, pl_module: LightningModule) -> MessageLike:
        """Return how many gradients are collected, and how many directions tested."""
        tests = self.settings.num_directions
        num = min(tests, self.collector.coordinates(pl_module).num_coordinates)
        collected = self._recorder.describe(trainer)
        tested = detail(f", {tests} random directions and {num} coordinates tested")
        return detail("", "tests ") + collected + tested

    def _interpret_history(self) -> list[Finding]:
        """Return the verdict with its reason, and since when it holds."""
        finding = self.history._finding(self.settings)
        if self.history.verdicts[-1] == "not Gaussian":
            finding = with_advice(finding, "TailIndexMonitor shows whether it is heavy-tailed.")
        elif self._schedule.size < self._schedule.budget.sizes.full:
            finding = with_details(finding, f"The test used {self._schedule.size} gradients.")
            finding = with_advice(finding, f"For more power, {self._more_gradients()}.")
        return [finding]

    def plot(self) -> Figure:
        """Draw a QQ plot of the last measurement, and the fraction of rejected directions over time.

        Raises:
            ModuleNotFoundError: If matplotlib is not installed.
        """
        self._fetch_results()
        return draw_gaussianity(self.history, self.settings.level)

    def state_dict(self) -> dict[str, Any]:
        """Return the results, and the state of the schedule."""
        return {**super().state_dict(), "history": self.history.state_dict()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        super().load_state_dict(state_dict)
        self.history = GaussianityHistory(**copy.deepcopy(state_dict["history"]))


@dataclass
class GaussianityHistory(TimeSeries):
    """Results of tests at several moments, and their summary in words; all of it goes into a checkpoint.

    Attributes:
        verdicts: The verdict at each of ``times``.
        quantiles: By family of directions, mean order statistics at the last time.
        tested: Batch size, and number of directions of each family, at the last time.
        sparse_fraction: Fraction of the coordinates that were zero in most batches, at the last time.
    """

    verdicts: list[str] = field(default_factory=list)
    quantiles: dict[str, list[float]] = field(default_factory=dict)
    tested: dict[str, int] = field(default_factory=dict)
    sparse_fraction: float = 0.0

    def discard(self, step: int) -> bool:
        """Remove the last result if it is of this step, and return whether it was."""
        if is_removed := super().discard(step):
            self.verdicts.pop()
        return is_removed

    def record(self, step: int, found: GaussianityResult, batch_size: int) -> None:
        """Append a result on gradients of ``batch_size`` samples, unless there is one of this step already."""
        if not self.add(step, found.values):
            return
        self.verdicts.append(found.verdict)
        self.quantiles = {
            "random": list(found.random_quantiles),
            "coordinate": list(found.coordinate_quantiles),
        }
        self.tested = {
            "batch_size": batch_size,
            "random": found.random.num_directions,
            "coordinate": found.coordinate.num_directions,
        }

    def describe(self, settings: GaussianitySettings) -> str:
        """Return the last verdict with its reason, and when noise was not Gaussian."""
        return full_text([self._finding(settings)])

    def _finding(self, settings: GaussianitySettings) -> Finding:
        verdict = VERDICTS[self.verdicts[-1]]
        when = f"step {self.times[-1]}, batch size {self.tested['batch_size']}"
        if math.isnan(self.values["rejected"][-1]):
            return result(f"{verdict}.", details=f"The test was at {when}.{self._past()}")
        random = self._share("random", "random directions", "")
        single = self._share("coordinate", "coordinates", "coordinate_")
        details = f"At {when}, normality is rejected at the {settings.level:.2g} level for {random} and {single}."
        if self.sparse_fraction > settings.level:
            details += (
                f" Gradients are sparse: {self.sparse_fraction:.0%} of the coordinates are zero in most batches, "
                "which alone fails the test by coordinate."
            )
            if self.verdicts[-1] == "Gaussian on random directions only":
                verdict += " (sparse gradients)"
        return result(f"{verdict}.", details=details + self._past())

    def _share(self, family: str, what: str, prefix: str) -> str:
        names = (f"{prefix}{name}" for name in ("rejected", "limit", "p_value"))
        rejected, limit, p_value = (self.values[name][-1] for name in names)
        if math.isnan(rejected):
            return f"no {what} (they have no noise)"
        return (
            f"{rejected:.0%} of {self.tested[family]} {what} (Gaussian noise: at most {limit:.0%}, "
            f"p = {p_value:.2g})"
        )

    def _past(self) -> str:
        """Return at how many measurements random directions were not Gaussian, if there were several."""
        if len(self.times) < 2:
            return ""
        pairs = zip(self.times, self.verdicts, strict=True)
        steps = [time for time, verdict in pairs if verdict == "not Gaussian"]
        first = f", first at step {steps[0]}" if steps else ""
        return f" Not Gaussian on random directions at {len(steps)} of {len(self.times)} measurements{first}."


def draw_gaussianity(history: GaussianityHistory, level: float) -> Figure:
    """Draw two panels: a QQ plot, and shares over steps with the limits that Gaussian noise keeps."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8.0, 3.2), layout="constrained")
    left, right = figure.subplots(1, 2)
    for family, (name, color, line, prefix) in CURVES.items():
        _draw_quantiles(left, history.quantiles.get(family, ()), name, color, line[0])
        for quantity, style in (("rejected", line), ("limit", ":")):
            series = history.values.get(f"{prefix}{quantity}", [])
            right.plot(history.times[: len(series)], series, style, color=color, markersize=3)
    left.axline((0, 0), slope=1, color="#999999", linewidth=0.8)
    left.set(
        xlabel="normal quantile", ylabel="mean quantile of the noise", title="last measurement"
    )
    right.axhline(level, color="#999999", linewidth=0.8)
    right.set(xlabel="optimizer step", ylabel="fraction of directions rejected", ylim=(-0.03, 1.03))
    right.set_title("dotted: limit for Gaussian noise")
    left.legend(fontsize="small", loc="upper left")
    return figure


def _draw_quantiles(
    axes: Axes, quantiles: Sequence[float], name: str, color: str, marker: str
) -> None:
    num = len(quantiles)
    places = (torch.arange(1, num + 1, dtype=torch.float64) - 0.375) / (num + 0.25)
    scores = torch.special.ndtri(places).tolist()
    axes.plot(scores, quantiles, marker, color=color, markersize=3, label=name)
