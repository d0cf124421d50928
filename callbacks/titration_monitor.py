"""Monitor how the confident predictions of a classifier change as noise is added to its inputs."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, ClassVar, Literal, TypeAlias

import torch
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import Words, expect, expect_one_of, expect_whole
from lightning_sgd._run.finding import Finding, result, with_details
from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd._run.random_states import random_states_kept
from lightning_sgd._tensors.batches import find_continuous_inputs, value_at
from lightning_sgd._tensors.distributed import reduce_sum
from lightning_sgd._tensors.model_calls import ModelCall
from lightning_sgd._tensors.rendezvous import collective
from lightning_sgd._tensors.shards import refuse_sharded_model
from lightning_sgd.callbacks._monitoring.budget import Sizes
from lightning_sgd.callbacks._monitoring.extra_batches import (
    draws_from_all_rows,
    load_samples,
    prepare_batch,
    seed_transforms,
    side_effect_free,
)
from lightning_sgd.callbacks._monitoring.forward_cost import seconds_per_sample
from lightning_sgd.callbacks._monitoring.history import TimeSeries
from lightning_sgd.callbacks._monitoring.messages import not_measured, with_progress
from lightning_sgd.callbacks._monitoring.module_state import training_devices
from lightning_sgd.callbacks._monitoring.monitor import Monitor
from lightning_sgd.callbacks._monitoring.too_few import describe_too_few, with_too_few
from lightning_sgd.functional.classification import expect_layout
from lightning_sgd.functional.evaluation_mode import evaluating
from lightning_sgd.functional.noise.titration import (
    SIGMAS,
    TitrationCurve,
    TitrationSettings,
    input_scale,
    noise_probes,
    noisy_predictions,
)

if TYPE_CHECKING:
    from matplotlib.figure import Figure

ProbeSource: TypeAlias = Literal["validation", "noise"]

_FEWEST_PROBES = 8
_FEWEST_FINAL_PROBES = 32


@check_arguments
class TitrationMonitor(Monitor):
    """Log how the confident predictions of a classifier change as Gaussian noise is added to its inputs.

    Noise of several strengths is added to some validation samples. A prediction counts if it differs from that without
    noise although its probability is above ``gamma``.

    .. list-table::
        :header-rows: 1

        * - key
          - meaning
        * - ``titration/joint/<σ>``
          - fraction of predictions that changed and are confident, at noise of σ standard deviations of the inputs [T]
        * - ``titration/area``
          - mean of ``joint`` over the noise levels: the model's sensitivity to noise
        * - ``titration/concentration``
          - fraction of the top class among confident predictions where noise is at least as strong as the signal [κ];
            NaN if there are none
        * - ``titration/top_class``
          - most frequent class among the confident predictions under strong noise
        * - ``titration/lift``
          - ``concentration`` divided by the frequency of the top class among all predictions under strong noise

    A sample gets the same noise at every measurement, whatever the number of ranks and the training batch size.

    With the defaults, a measurement costs forward passes of 9216 inputs, divided among the ranks. A slow one uses fewer
    samples to stay within ``max_overhead``. Training stays bitwise identical.

    Args:
        sigmas: Noise levels [σ], in standard deviations of the inputs (per channel for images).
        gamma: A prediction is confident if its probability is larger [γ].
        temperature: Divides the logits [τ].
        repeats: Draws of noise per sample [R].
        num_probes: Number of samples.
        probes: Whether the samples are from the validation data, or noise images in their shape, for inputs in
            [0, 1].
        logits_fn: Function of module and inputs that returns logits for each sample, token or pixel; by default
            the module itself.
        batch_size: Inputs per forward pass.
        seed: Random seed for the samples and the noise.
        every_n_steps: Interval in optimizer steps; give this or ``every_n_epochs``.
        every_n_epochs: Interval in epochs; 1 by default.
        max_overhead: Time budget as a fraction of the training time; null measures in full at every interval.
        save_figure: Save a figure to the run's folder and to loggers that support figures. Requires the ``report``
            extra.
        class_dim: Class dimension of per-token or per-pixel logits, 1 or -1; inferred from the shapes by default.

    Raises:
        ValueError: If an argument is out of range, or ``logits_fn`` does not return logits.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> trainer = Trainer(callbacks=[TitrationMonitor(every_n_epochs=5)], logger=False)

    Reference:
        N. Benjamin Erichson, Dane Taylor, Qixuan Wu, Michael W. Mahoney. Noise-Response Analysis of Deep Neural
        Networks Quantifies Robustness and Fingerprints Structural Malware. SDM, 2021.
    """

    metric_keys: ClassVar[tuple[str, ...]] = (
        "titration/joint/*",
        "titration/area",
        "titration/concentration",
        "titration/top_class",
        "titration/lift",
    )
    _has_history = True
    _takes_passes = True

    def __init__(
        self,
        sigmas: Sequence[float] = SIGMAS,
        gamma: float = 0.9,
        temperature: float = 1.0,
        repeats: int = 5,
        num_probes: int = 256,
        probes: ProbeSource = "validation",
        logits_fn: Callable[[LightningModule, Tensor], Tensor] | None = None,
        batch_size: int = 256,
        seed: int = 0,
        every_n_steps: int | None = None,
        every_n_epochs: int | None = None,
        max_overhead: float | None = 0.02,
        save_figure: bool = True,
        class_dim: int | None = None,
    ) -> None:
        super().__init__(
            every_n_steps=every_n_steps, every_n_epochs=every_n_epochs, max_overhead=max_overhead
        )
        expect_layout(class_dim)
        self.class_dim = class_dim
        self.settings = TitrationSettings(
            tuple(sigmas), gamma, temperature, repeats, batch_size, seed
        )
        expect_whole(num_probes, 1, "num_probes", "The default is 256.")
        expect_one_of(probes, ProbeSource, "probes")
        self.num_probes = num_probes
        self.probes = probes
        self.logits_fn = logits_fn
        self.save_figure = save_figure
        self._schedule.budget.sizes = Sizes(
            num_probes, min(num_probes, _FEWEST_PROBES), min(num_probes, _FEWEST_FINAL_PROBES)
        )
        self.reset()

    def reset(self) -> None:
        """Clear the results."""
        self.curve: TitrationCurve | None = None
        self.history = TimeSeries()

    def _identity(self) -> dict[str, Any]:
        """Return the settings of the measurement, and the interval."""
        logits_fn = getattr(self.logits_fn, "__name__", None)
        samples = {"num_probes": self.num_probes, "probes": self.probes, "logits_fn": logits_fn}
        return {**asdict(self.settings), **samples, **super()._identity()}

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Reject sharded parameters: ranks make different numbers of forward passes."""
        super().on_fit_start(trainer, pl_module)
        remedy = "Use a strategy that replicates parameters, such as `ddp`, or `titration_curve` after training."
        refuse_sharded_model(pl_module, "TitrationMonitor", remedy)

    def measure(self, trainer: Trainer, pl_module: LightningModule) -> Mapping[str, float]:
        """Predict the classes of samples with noise, each rank for its part of them."""
        loader = _validation_loader(trainer)
        if loader is None:
            return {}
        with (
            side_effect_free(pl_module, train_mode=True, loader=loader),
            # By itself, so that modes are restored even if copying tensors back fails.
            evaluating(pl_module),
            trainer.precision_plugin.val_step_context(),
        ):
            generator = torch.Generator().manual_seed(self.settings.seed)
            batch = self._load(trainer, loader, generator)
            with self._inferring(self.logits_fn):
                model, probes = self._probes(pl_module, batch, generator)
                if self._schedule.budget.begin is None:
                    self._announce_cost(trainer, model, probes)
            if self._unsupported:
                return {}
            scale = input_scale(probes)
            ranks = (trainer.global_rank, trainer.world_size)
            num = math.ceil(len(probes) * self._schedule.size / self.num_probes)
            found = noisy_predictions(
                model.for_rows(torch.arange(num), len(probes)),
                probes[:num],
                scale,
                self.settings,
                *ranks,
                progress=lambda passes: with_progress(self, passes, len(passes)),
                class_dim=self.class_dim,
            )
        # Rows of other ranks are zero.
        for part in (found.classes, found.confidences):
            reduce_sum(part, trainer.world_size)
        self.curve = found.curve(self.settings)
        values = {
            "area": self.curve.area,
            "concentration": self.curve.concentration,
            "top_class": math.nan if self.curve.top_class is None else self.curve.top_class,
            "lift": self.curve.lift,
        }
        self.history.discard(trainer.global_step)  # the final measurement may repeat a smaller one
        self.history.add(trainer.global_step, values)
        levels = zip(self.curve.sigmas, self.curve.joint, strict=True)
        values |= {f"joint/{sigma:g}": share for sigma, share in levels}
        return {f"titration/{name}": value for name, value in values.items()}

    def _announce_cost(self, trainer: Trainer, model: ModelCall, probes: Tensor) -> None:
        num_noisy = len(self.settings.sigmas) * self.settings.repeats
        rows = torch.arange(min(len(probes), self.settings.batch_size, _FEWEST_FINAL_PROBES))
        seconds = seconds_per_sample(model.for_rows(rows, len(probes)), probes[rows])
        self._expect_cost(trainer, seconds * len(probes) * (1 + num_noisy / trainer.world_size), 0)

    def _load(self, trainer: Trainer, loader: DataLoader[Any], generator: torch.Generator) -> Any:
        """Load the same samples on every rank and at every measurement."""
        seed_transforms(self.settings.seed, training_devices(trainer))
        num_rows = len(loader.dataset)  # type: ignore[arg-type]  # map-style
        rows = torch.randperm(num_rows, generator=generator)[: self.num_probes].tolist()
        with _validating(trainer):  # batch-transfer hooks may augment in training only
            return prepare_batch(load_samples(loader, rows), trainer)

    def _probes(
        self, module: LightningModule, batch: Any, generator: torch.Generator
    ) -> tuple[ModelCall, Tensor]:
        """Return the inputs that get noise, and the model as a function of them."""
        model, inputs = classifier_for(module, batch, self.logits_fn)
        if self.probes == "noise":
            model = model.for_rows(torch.arange(self.num_probes) % len(inputs), len(inputs))
            inputs = noise_probes(self.num_probes, tuple(inputs.shape[1:]), generator).to(inputs)
        return model, inputs

    def _obstacle(self, trainer: Trainer, pl_module: LightningModule) -> str | None:
        """Return the reason why there are no samples; ``None`` if there is none."""
        loader = _validation_loader(trainer)
        remedy = "pass a plain `DataLoader` over a map-style data set to `fit` as `val_dataloaders`"
        if loader is None:
            return f"there is no DataLoader for validation; {remedy}"
        if isinstance(loader.dataset, IterableDataset):
            return f"the validation data set is iterable; {remedy}"
        if not draws_from_all_rows(trainer, loader):
            return f"the validation loader chooses or prepares its samples itself; {remedy}"
        return self._unsupported

    def _describe_start(self, trainer: Trainer, pl_module: LightningModule) -> MessageLike:
        """Return what gets how much noise."""
        what = "validation samples" if self.probes == "validation" else "noise images"
        low, high = min(self.settings.sigmas), max(self.settings.sigmas)
        return f"predictions for {self.num_probes} {what} at most" + detail(
            f", with {self.settings.repeats} draws of noise at each of "
            f"{len(self.settings.sigmas)} levels from {low:g} to {high:g} standard deviations"
        )

    def compute_findings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        """Return the top class under strong noise, and the model's sensitivity to noise."""
        if (curve := self.curve) is None:
            finding = not_measured("no response to noise was measured.")
            return [with_too_few(finding, trainer, self._schedule, 0)]
        step = self.history.times[-1]
        sensitive = f"Noise sensitivity: mean score {curve.area:.3f}, the fraction of confidently changed predictions."
        if math.isnan(curve.area):
            finding = result(f"at step {step} the predictions of the model were not finite.")
        elif math.isnan(curve.low):
            finding = result(
                f"at step {step}, {curve.num_confident} predictions under strong noise are confident, too few to name "
                f"a class. {sensitive}"
            )
        else:
            lift = f"At step {step}, that is {curve.lift:.2f} times its frequency among all predictions."
            finding = result(
                f"under strong noise {curve.concentration:.0%} of the confident predictions are class "
                f"{curve.top_class} (95 % interval {curve.low:.0%} to {curve.high:.0%}).",
                action="Clean models also favor a class: to screen for a backdoor, run `lightning-sgd scan`.",
                details=f"{lift} {sensitive}",
            )
        few = describe_too_few(trainer, self._schedule, len(self.history.times))
        return [with_details(finding, few)]

    def _publish(self, trainer: Trainer) -> str:
        """Publish the figure, if there is something to draw."""
        if not self.save_figure or self.curve is None:
            return ""
        return self._publish_figure(trainer, self.plot, "titration", "titration/curves")

    def plot(self) -> Figure:
        """Plot the curves of the last measurement, and the predicted classes under strong noise.

        Raises:
            ModuleNotFoundError: If matplotlib is not installed.
            RuntimeError: If nothing was measured.
        """
        self._fetch_results()
        if self.curve is None:
            raise RuntimeError("No measurements recorded. Call `plot()` after `Trainer.fit()`.")
        return draw_titration(self.curve)

    def state_dict(self) -> dict[str, Any]:
        """Return what was found, and the state of the schedule."""
        curve = None if self.curve is None else self.curve.state_dict()
        return {**super().state_dict(), "curve": curve, "history": self.history.state_dict()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        super().load_state_dict(state_dict)
        curve = state_dict["curve"]
        self.curve = None if curve is None else TitrationCurve.from_state(curve)
        self.history = TimeSeries.from_state(state_dict["history"])


def classifier_for(
    module: LightningModule,
    batch: Any,
    logits_fn: Callable[[LightningModule, Tensor], Tensor] | None,
) -> tuple[ModelCall, Tensor]:
    """Return the model as a function of the inputs that noise is added to, and those inputs."""
    place = find_continuous_inputs(batch)
    remedy = "Noise cannot be added to token ids or bytes: put `inputs_embeds` or scaled images in the batch."
    got = Words("batches without any")
    expect(place is not None, "val_dataloaders", "batches with floating-point inputs", got, remedy)
    assert place is not None
    model = ModelCall.of(module, batch, place, forward_fn=logits_fn, argument="logits_fn")
    return model, value_at(batch, place)


def draw_titration(curve: TitrationCurve) -> Figure:
    """Draw fractions of predictions over the noise level, and the classes of the confident ones under strong noise."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8.0, 3.2), layout="constrained")
    left, right = figure.subplots(1, 2)
    lines = {
        "changed": (curve.changed, "#999999", "^:"),
        "confident": (curve.confident, "#0072B2", "s--"),
        "changed and confident": (curve.joint, "#D55E00", "o-"),
    }
    for label, (shares, color, style) in lines.items():
        left.plot(curve.sigmas, shares, style, color=color, markersize=4, label=label)
    # Linear below the first level, because a level may be 0.
    positive = [sigma for sigma in curve.sigmas if sigma > 0]
    left.set_xscale("symlog", base=2, linthresh=min(positive, default=1.0))
    left.xaxis.set_major_formatter("{x:g}")
    left.set(xlabel="noise, in standard deviations of the inputs", ylabel="fraction of predictions")
    left.set_ylim(-0.03, 1.03)
    left.set_title("response to noise", loc="left", fontsize="medium")
    left.legend(fontsize="small", loc="upper left")
    colors = [
        "#D55E00" if each == curve.top_class else "#0072B2" for each in range(len(curve.classes))
    ]
    right.bar(range(len(curve.classes)), curve.classes, color=colors)
    right.axhline(1 / len(curve.classes), color="#999999", linewidth=0.8)
    right.set(xlabel="class", ylabel="fraction of confident predictions")
    right.set_title("classes under strong noise (line: uniform)", loc="left", fontsize="medium")
    return figure


@contextmanager
def _validating(trainer: Trainer) -> Iterator[None]:
    stage = trainer.state.stage
    trainer.validating = True
    try:
        yield
    finally:
        trainer.state.stage = stage


def _validation_loader(trainer: Trainer) -> DataLoader[Any] | None:
    """Return the first validation loader, if there is one."""
    if trainer.val_dataloaders is None and trainer.enable_validation:
        # Lightning makes it for the next validation, which may be epochs away, above all after a resume; or before the
        # first step, where it restores the random states, too.
        with random_states_kept(training_devices(trainer)), _validating(trainer), collective():
            trainer.fit_loop.epoch_loop.val_loop.setup_data()
    loaders = trainer.val_dataloaders
    if isinstance(loaders, Mapping):
        loaders = list(loaders.values())
    if isinstance(loaders, Sequence):
        loaders = loaders[0] if loaders else None
    return loaders if isinstance(loaders, DataLoader) else None
