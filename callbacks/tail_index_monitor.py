"""Monitor how heavy-tailed the noise of the gradients is."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar

import torch
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import expect
from lightning_sgd._run.finding import Finding, with_advice, with_details
from lightning_sgd._run.message import MessageLike
from lightning_sgd._tensors.distributed import gather_texts
from lightning_sgd.callbacks._monitoring.collected import Collected
from lightning_sgd.callbacks._monitoring.divergence import has_diverged
from lightning_sgd.callbacks._monitoring.figures import label_plainly
from lightning_sgd.callbacks._monitoring.gradient_collector import GradientCollector
from lightning_sgd.callbacks._monitoring.gradient_monitor import GradientMonitor, Source
from lightning_sgd.callbacks._monitoring.history import TimeSeries
from lightning_sgd.callbacks._monitoring.norm_findings import ClippingSettings, divergence_finding
from lightning_sgd.callbacks._monitoring.recorders.gradient_norms import GradientNorms
from lightning_sgd.callbacks._monitoring.recorders.gradient_window import GradientWindow
from lightning_sgd.callbacks._monitoring.recorders.recorder import Follower
from lightning_sgd.functional.noise.gradient_sample import GradientSample
from lightning_sgd.functional.noise.gradient_tail_index import (
    gradient_tail_index,
    successive_tail_index,
)
from lightning_sgd.functional.noise.spikes import NormHistory
from lightning_sgd.functional.noise.tail_index import SIGMAS

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

CURVES = {
    "coordinate": ("by coordinate", "#0072B2", "o-"),
    "pooled": ("pooled, as in the paper", "#D55E00", "s--"),
    "pooled_shuffled": ("pooled, shuffled", "#555555", "^:"),
}
"""By quantity: its label, colour and line in the figure."""
NEARLY_GAUSSIAN = 1.8
"""Tails count as heavy below this index."""
MODERATE = 1.5
"""Tails are at most moderately heavy from this index on."""
MAX_PENDING = 512
"""Gradient norms that may wait on the device for a measurement."""
MAX_INDEX = 3.0
"""A larger estimate is no tail index: noise in few coordinates can give any number."""
MANY_ZEROS = 0.1
"""The end message mentions zero entries from this fraction on."""
MAX_RECORDED = 1024
"""Coordinates that are kept of a training step's gradient."""


@check_arguments
class TailIndexMonitor(GradientMonitor):
    r"""Log the tail index of gradient noise, and checks of whether that number can be trusted.

    The gradients of the last 64 steps are compared, or those of extra batches. If their noise were symmetric α-stable,
    sums of :math:`K_1` independent entries would be :math:`K_1^{1/\alpha}` times as large as single ones. α = 2 is
    Gaussian; a smaller α has heavier tails. An estimate outside of (0, 3] is logged as NaN.

    .. list-table::
        :header-rows: 1

        * - key
          - meaning
        * - ``tail_index/coordinate``
          - index of each coordinate over batches, 1/α averaged over coordinates: the index of the noise
        * - ``tail_index/coordinate_error``
          - standard error of the index
        * - ``tail_index/pooled``
          - index as in the paper, of all coordinates of all batches as one sequence. Coordinates differ in scale and
            depend on each other, so that it is between 1 and 1.5 for Gaussian noise, too
        * - ``tail_index/pooled_shuffled``
          - the same with entries in random order. A gap to ``pooled`` shows dependence; a value below ``coordinate``
            shows unequal scales
        * - ``tail_index/zero_fraction``
          - fraction of entries that are exactly zero, as in embeddings and dead units
        * - ``tail_index/coordinate/<parameter>``
          - index of one parameter, with ``log_layers``

    A coordinate's index is estimated from the batches in which its gradient is nonzero, so sparse gradients, as of
    embeddings, do not bias it. They do bias the pooled indices. ``findings`` says whether the tails are heavy.
    The attribute ``verdict`` classifies only the stability profile, which a figure shows: as ``stable``, even if α is
    nearly 2, as ``finite variance`` or as ``undecided``.

    With every source, it also follows the gradient norm before clipping. The closing message lists its spikes, names a
    value for ``gradient_clip_val``, says if most steps were clipped, and gives the step since which gradients have been
    zero or not finite. An epoch's short last batch is named if it spikes, and is left out of the index.

    Cost: one read of the gradient per step, or fewer to fit ``max_overhead``. Extra passes take up to
    ``num_batches`` forward and backward passes per measurement, split over the ranks; to fit ``max_overhead``, a
    measurement shrinks to as few as 4 gradients, and the final one to 16. Training stays bitwise identical.

    Args:
        num_batches: Extra batches per full measurement [M].
        batch_size: Samples per gradient [b]; by default that of training.
        num_coordinates: About how many coordinates to keep, spread over all parameters; null for all. A number
            is capped at 1,024 for successive steps.
        train_mode: Run dropout and batch norm in training mode rather than evaluation mode.
        loss_fn: Function of module and batch that returns the loss; by default what ``training_step`` returns, with
            logging switched off. Extra passes need it in manual optimization.
        log_layers: Also log ``tail_index/coordinate/<parameter>``.
        seed: Random seed for batches and coordinates.
        every_n_steps: Interval in optimizer steps; by default a 60th of the run, between 4 and 100. With an explicit
            source or extra passes, 500 or a quarter of the run.
        every_n_epochs: Interval in epochs, instead of ``every_n_steps``.
        max_overhead: Time budget as a fraction of the training time. The first and the final measurement are made
            even if they exceed it. Null measures in full at every interval.
        save_figure: Save a figure to the run's folder and to loggers that support figures. Requires the
            ``report`` extra.
        source: Where the gradients come from. ``auto`` takes those of successive steps, or extra passes if
            ``num_batches``, ``batch_size``, ``train_mode`` or ``loss_fn`` differs from its default. ``extra`` are
            passes over extra batches; ``microbatches`` and ``ranks`` are the gradients of one step, which must have at
            least 4.

    Raises:
        ValueError: If an argument is out of range, or the source has one gradient only.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> trainer = Trainer(callbacks=[TailIndexMonitor(every_n_steps=100)], logger=False)

    Reference:
        Umut Şimşekli, Levent Sagun, Mert Gürbüzbalaban. A Tail-Index Analysis of Stochastic Gradient Noise in Deep
        Neural Networks. ICML, 2019.
    """

    metric_keys: ClassVar[tuple[str, ...]] = (
        "tail_index/coordinate",
        "tail_index/coordinate_error",
        "tail_index/pooled",
        "tail_index/pooled_shuffled",
        "tail_index/zero_fraction",
        "tail_index/coordinate/*",
    )
    _figure_stem = "tail_index"
    _figure_key = "tail_index/profile"
    _headline = "pooled"
    min_gradients = 4
    min_final_gradients = 16
    num_sample_copies = 12
    _clipping = ClippingSettings()
    _recorder: GradientWindow | Collected

    def __init__(
        self,
        num_batches: int = 64,
        batch_size: int | None = None,
        num_coordinates: int | None = 131072,
        train_mode: bool = True,
        loss_fn: Callable[[LightningModule, Any], Tensor] | None = None,
        log_layers: bool = False,
        seed: int = 0,
        every_n_steps: int | None = None,
        every_n_epochs: int | None = None,
        max_overhead: float | None = 0.02,
        save_figure: bool = True,
        source: Source = "auto",
    ) -> None:
        # These arguments apply only to extra passes.
        wants_passes = (
            num_batches != 64 or batch_size is not None or not train_mode or loss_fn is not None
        )
        chosen = self._choose_source(source, wants_passes=wants_passes)
        self._num_recorded = None if num_coordinates is None else min(num_coordinates, MAX_RECORDED)
        remedy = "Noise is measured by differences between gradients; the default is 64."
        expect(num_batches >= 2, "num_batches", "at least 2", num_batches, remedy)
        collector = GradientCollector(
            num_batches, num_coordinates, batch_size, train_mode, loss_fn, seed, chosen
        )
        self.seed = seed
        super().__init__(
            collector, every_n_steps, every_n_epochs, max_overhead, log_layers, save_figure
        )

    @property
    def gradient_norms(self) -> dict[int, NormHistory]:
        """By index of the optimizer, the ``spikes`` and the ``clip_value``."""
        return self._norms.histories

    def _make_recorder(self) -> GradientWindow:
        """Create the window of successive gradients."""
        return GradientWindow(self._num_recorded, self.seed)

    def reset(self) -> None:
        """Clear the results."""
        super().reset()
        self._norms = GradientNorms()
        self.profiles: dict[str, list[float]] = {}
        self.verdict: str = "undecided"

    def measure(self, trainer: Trainer, pl_module: LightningModule) -> Mapping[str, float]:
        """Collect gradients, and estimate the tail index of their noise."""
        self._norms.update(trainer)
        found = self._analyze(self._recorder.sample(trainer, self._schedule.is_final))
        if self._recorder.is_successive:  # only rank 0 has the sample
            found = json.loads(gather_texts(trainer, json.dumps(found))[0])
        if not found:
            return {}
        self.history.discard(found["step"])
        self.history.add(found["step"], found["values"])
        self.profiles = found["profiles"]
        self.verdict = found["verdict"]
        return _metrics(found["values"], found["layers"])

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, *args: Any, **kwargs: Any
    ) -> None:
        """Measure if it is due, and read the norms if measurements are rare."""
        super().on_train_batch_end(trainer, pl_module, *args, **kwargs)
        if self._norms.num_pending >= MAX_PENDING:
            self._norms.update(trainer)
            self._pace(trainer)
            self._warn_of_findings(trainer, pl_module)

    def _final_results(
        self, trainer: Trainer, pl_module: LightningModule
    ) -> tuple[list[Finding], str]:
        """Include the steps since the last measurement."""
        self._norms.update(trainer)
        findings, files = super()._final_results(trainer, pl_module)
        return self._with_norms(findings, trainer), files

    def _describe_sample(self, trainer: Trainer, pl_module: LightningModule) -> MessageLike:
        """Name the source."""
        return "tail index from " + self._recorder.describe(trainer)

    def _interpret_history(self) -> list[Finding]:
        """Return how heavy the tails are, and what each optimizer's norms say about clipping."""
        findings = self._judge_norms()
        if self._has_stalled(is_final=True):  # zeros have no tails
            return findings
        tails = self._judge_tails()
        if tails.code == "heavy_tails" and self._clipping.is_possible:
            for precaution in self._precautions(findings):
                tails = with_advice(tails, precaution)
        if self._norms.num_recorded < self._norms.num_steps:
            tails = with_details(tails, "Some steps were not read; `max_overhead=None` reads all.")
        return [tails, *findings]

    def _precautions(self, findings: list[Finding]) -> list[str]:
        """Return the advice on clipping for the optimizers that have no finding of their own."""
        judged = {each.values["optimizer"] for each in findings}
        precautions = [
            self._clipping.precaution(norms, self._of(index))
            for index, norms in sorted(self.gradient_norms.items())
            if index not in judged
        ]
        if not findings and not any(precautions):
            return ["If the loss spikes, set `gradient_clip_val`."]
        return list(dict.fromkeys(precautions))  # each one once, in their order

    def _judge_norms(self) -> list[Finding]:
        findings = []
        for index, norms in sorted(self.gradient_norms.items()):
            if index in self._norms.zeros and self._norms.zeros[index].is_lasting(is_final=True):
                findings.append(self._zero_finding(index))
            findings += self._clipping.judge(
                norms, self._norms.short_batches, index, self._of(index)
            )
        return findings

    def _with_norms(self, findings: list[Finding], trainer: Trainer) -> list[Finding]:
        """Add the warnings of the norms to the findings of a run without a tail index."""
        if self.times or any(each.code == "diverged" for each in findings):
            return findings
        self._clipping = ClippingSettings.of(trainer)
        return findings + [each for each in self._judge_norms() if each.severity == "warning"]

    def _of(self, index: int) -> str:
        return f" of optimizer {index}" if len(self.gradient_norms) > 1 else ""

    def _has_stalled(self, *, is_final: bool) -> bool:
        """Return whether the gradients of all optimizers stay zero; a discriminator alone may start late."""
        streaks = self._norms.zeros.values()
        return bool(streaks) and all(each.is_lasting(is_final=is_final) for each in streaks)

    def _zero_finding(self, index: int) -> Finding:
        streaks = self._norms.zeros
        return streaks[index].finding(self._of(index), spacing=len(streaks), optimizer=index)

    def _find_warnings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        if self._has_stalled(is_final=False):
            return [self._zero_finding(min(self._norms.zeros))]
        return super()._find_warnings(trainer, pl_module)

    def compute_findings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        """Return what was found, given how the run clips."""
        self._clipping = ClippingSettings.of(trainer)
        return super().compute_findings(trainer, pl_module)

    def _find_divergence(self, trainer: Trainer, *, is_local: bool) -> Finding | None:
        """Say since when the gradient norm is not finite, if that is known."""
        failed = [each for each in self.gradient_norms.values() if each.failed_at is not None]
        if failed and has_diverged(trainer.lightning_module, is_local=is_local):
            first = min(failed, key=lambda norms: norms.failed_at or 0)
            return divergence_finding(first, len(trainer.optimizers))
        return super()._find_divergence(trainer, is_local=is_local)

    def _interpret_so_far(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        """Include the steps since the last measurement, which lead up to the exception."""
        self._norms.update_alone(trainer)
        return self._with_norms(super()._interpret_so_far(trainer, pl_module), trainer)

    def _judge_tails(self) -> Finding:
        last = self.history.latest()
        alpha = last["coordinate"]
        error = last["coordinate_error"]
        verdict, code = self._interpret(alpha, error)
        details = f"It was measured at step {self.times[-1]}."
        zeros = last["zero_fraction"]
        if zeros >= MANY_ZEROS:
            details += f" Gradients are sparse ({zeros:.0%} zeros),"
            details += " which biases `tail_index/pooled*` but not this index."
        finding = Finding(
            severity="ok" if code == "light_tails" else "info",
            code=code,
            summary=f"{verdict}: {describe_index(alpha, error)} (Gaussian: 2, Cauchy: 1).",
            details=details,
            values={"alpha": _index_or_nan(alpha), "standard_error": error, "step": self.times[-1]},
        )
        if code == "tails_inconclusive":
            return with_advice(finding, f"For more gradients, {self._more_gradients()}.")
        if code == "moderate_tails":
            return with_details(finding, f"For a smaller error, {self._more_gradients()}.")
        return finding

    def _interpret(self, alpha: float, error: float) -> tuple[str, str]:
        """Return the verdict that follows from the printed estimate, in words and as a code."""
        is_below_two = alpha + SIGMAS * error < 2
        lowest = alpha - 2 * error
        seems_heavy = 0 < alpha < NEARLY_GAUSSIAN
        if lowest >= NEARLY_GAUSSIAN:
            tails = "has nearly Gaussian tails" if is_below_two else "shows no heavy tails"
            return f"gradient noise {tails}", "light_tails"
        if seems_heavy and is_below_two:
            if self.verdict == "stable":
                return "gradient noise has heavy, α-stable tails", "heavy_tails"
            return "gradient noise has heavier tails than a Gaussian", "heavy_tails"
        if lowest >= MODERATE:
            kind = "slightly heavy tails" if is_below_two else "at most moderately heavy tails"
            return f"gradient noise has {kind}", "moderate_tails"
        if seems_heavy:
            return "gradient noise may have heavy tails", "tails_inconclusive"
        return "the tail index is inconclusive", "tails_inconclusive"

    def plot(self) -> Figure:
        """Draw the index over time, and the stability profiles of the last measurement.

        Raises:
            ModuleNotFoundError: If matplotlib is not installed.
        """
        self._fetch_results()
        curves = {name: self.values.get(name, []) for name in CURVES}
        return draw_tail_index(self.times, curves, self.profiles)

    def state_dict(self) -> dict[str, Any]:
        """Return the results, and the state of the schedule."""
        state = super().state_dict()
        # Releases have kept the norms with the window.
        key = "recorder" if "recorder" in state else "norms"
        state[key] = state.get(key, {}) | self._norms.state_dict()
        return {
            **state,
            **self.history.state_dict(),
            "profiles": {name: list(profile) for name, profile in self.profiles.items()},
            "verdict": self.verdict,
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        super().load_state_dict(state_dict)
        self._norms = GradientNorms()
        norms = state_dict.get("recorder") or state_dict.get("norms")
        if norms:
            self._norms.load_state_dict(norms)
        self.history = TimeSeries.from_state(state_dict)
        self.profiles = {name: list(profile) for name, profile in state_dict["profiles"].items()}
        self.verdict = state_dict["verdict"]

    def _followers(self) -> list[Follower]:
        if self._unsupported:
            return [self._recorder]
        return [self._recorder, self._norms]

    def _analyze(self, sample: GradientSample | None) -> dict[str, Any]:
        """Return the indices of a sample as plain data, which can be sent to other ranks."""
        if sample is None:
            return {}
        generator = torch.Generator().manual_seed(self.seed)
        found = gradient_tail_index(sample, generator, self.log_layers, sparse=True)
        values = {
            "coordinate": found.coordinate.alpha,
            "coordinate_error": found.coordinate.standard_error,
            "pooled": found.pooled.alpha,
            "pooled_shuffled": found.pooled_shuffled,
            "zero_fraction": found.coordinate.zero_fraction,
        }
        if self._recorder.is_successive:
            alpha, error = successive_tail_index(sample.rows, generator)
            values["coordinate"] = alpha
            values["coordinate_error"] = error
        profiles = {
            "coordinate": list(found.coordinate.profile),
            "pooled": list(found.pooled_profile.profile),
        }
        return {
            "step": sample.step,
            "values": values,
            "layers": found.layers,
            "profiles": profiles,
            "verdict": found.coordinate.verdict,
        }


def _metrics(values: Mapping[str, float], layers: Mapping[str, float]) -> dict[str, float]:
    """Return the values to log, with NaN for the estimates that are no tail index."""
    metrics = dict(values)
    for name in ("coordinate", "pooled", "pooled_shuffled"):
        metrics[name] = _index_or_nan(values[name])
    for layer, alpha in layers.items():
        metrics[f"coordinate/{layer}"] = _index_or_nan(alpha)
    if math.isnan(metrics["coordinate"]):
        metrics["coordinate_error"] = math.nan
    return {f"tail_index/{name}": value for name, value in metrics.items()}


def _index_or_nan(alpha: float) -> float:
    return alpha if 0 < alpha <= MAX_INDEX else math.nan


def describe_index(alpha: float, error: float = math.nan) -> str:
    """Write an estimate as an index if it is one: no stable law has an index outside of (0, 2].

    Example:
        >>> describe_index(1.5, 0.04), describe_index(1.5), describe_index(-2.57)
        ('α = 1.50 ± 0.04', 'α = 1.50', 'no index (no stable law)')
        >>> describe_index(2.09, 0.05), describe_index(math.nan)
        ('α = 2.09 ± 0.05', 'no index (too few gradients)')
        >>> describe_index(2.3, 0.05), describe_index(2.3)
        ('α > 2', 'α > 2')
    """
    if math.isnan(alpha):
        return "no index (too few gradients)"
    if alpha <= 0:  # sums are smaller than their terms, which therefore depend on each other
        return "no index (no stable law)"
    width = 0.0 if math.isnan(error) else error
    if alpha - 2 * width > 2:
        return "α > 2"
    if alpha > MAX_INDEX:
        return "no index (too few gradients)"
    return f"α = {alpha:.2f} ± {error:.2f}" if width else f"α = {alpha:.2f}"


def draw_tail_index(
    times: Sequence[int],
    values: Mapping[str, Sequence[float]],
    profiles: Mapping[str, Sequence[float]],
) -> Figure:
    """Draw two panels: index over steps, and local index over the length of sums.

    Args:
        times: Optimizer steps of the measurements.
        values: By quantity, one number for each time.
        profiles: By quantity, the local indices between sums of 1, 2, 4, … samples.
    """
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8.0, 3.2), layout="constrained")
    left, right = figure.subplots(1, 2, sharey=True)
    for key, series in values.items():
        name, color, line = CURVES[key]
        left.plot(times, series, line, color=color, label=name, markersize=3)
    for key, profile in profiles.items():
        name, color, line = CURVES[key]
        right.plot([2**j for j in range(len(profile))], profile, line, color=color, label=name)
    left.set(xlabel="optimizer step", ylabel="tail index α", ylim=(0, 3))
    right.set(xlabel="samples per sum", title="final stability profile")
    # An empty logarithmic axis cannot be drawn.
    if any(math.isfinite(each) for profile in profiles.values() for each in profile):
        right.set(xscale="log")
        label_plainly(right.xaxis)
    for axes in (left, right):
        _mark_gaussian(axes)
    left.legend(fontsize="small", loc="lower left")
    return figure


def _mark_gaussian(axes: Axes) -> None:
    axes.axhline(2.0, color="#999999", linewidth=0.8)
    axes.text(0.99, 2.03, "Gaussian", transform=axes.get_yaxis_transform(), ha="right", fontsize=7)
