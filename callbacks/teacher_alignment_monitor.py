"""Monitor how the neurons of a layer turn towards those of a reference layer."""

from __future__ import annotations

import math
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

import torch
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.spelling import closest
from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd._run.finding import Finding, diverged, result, with_details
from lightning_sgd._run.message import MessageLike
from lightning_sgd._tensors.distributed import reduce_sum
from lightning_sgd._tensors.shards import free_gathered_weights, full_tensor, refuse_flattened_model
from lightning_sgd.callbacks._monitoring.history import TimeSeries
from lightning_sgd.callbacks._monitoring.messages import not_measured
from lightning_sgd.callbacks._monitoring.monitor import Monitor
from lightning_sgd.callbacks._monitoring.too_few import describe_too_few
from lightning_sgd.functional.layers import is_transposed_linear, plain_name
from lightning_sgd.functional.spectra.weight_matrices import (
    WeightMatrix,
    find_weight_matrices,
    without_frozen,
)
from lightning_sgd.functional.teacher_student.alignment import Alignment, align

if TYPE_CHECKING:
    from matplotlib.figure import Figure

KEY = "teacher_alignment"
MAX_CURVES = 64
"""The figure shows so many students, the first ones."""


@check_arguments
class TeacherAlignmentMonitor(Monitor):
    """Log the angles between the neurons of a layer and those of a reference layer.

    The rows of a weight are the neurons, the *students*; those of the reference are the *teachers*. Each student
    belongs to the teacher at the smallest angle [δ]. The reference is the buffer or parameter ``teacher`` of the
    module, as :class:`~lightning_sgd.TeacherStudent` has it, or a layer in a checkpoint, as in distillation. Where
    there is neither, it is the same layer before the first step: then the angles say how far the neurons have turned.

    .. list-table::
        :header-rows: 1

        * - key
          - meaning
        * - ``teacher_alignment/max_angle``, ``teacher_alignment/mean_angle``
          - largest and mean angle between a student and its teacher, in radians
        * - ``teacher_alignment/covered``
          - fraction of the teachers with a student within ``angle_threshold``
        * - ``teacher_alignment/mass``
          - Σ‖w‖² over the students
        * - ``teacher_alignment/far_mass``
          - Σ‖w‖²δ² over the students: their mass weighted by misalignment
        * - ``teacher_alignment/neuron_error``
          - largest distance between a teacher and the norm-weighted sum of its students; meaningful mainly for
            ``TeacherStudent``, where it falls to 0

    Students with zero norm are skipped. With several ranks, the values of rank 0 are logged.

    Cost: m·r·d multiplications per measurement for m students and r teachers with d inputs.

    Args:
        weights: Name of the weight, such as ``encoder.0.weight``; by default the first one that is trained.
            Convolutions are unfolded, one row per output channel.
        teacher: Name of the reference buffer or parameter in the module. With ``teacher_ckpt``, its name in that
            checkpoint, which defaults to ``weights``.
        teacher_ckpt: Lightning checkpoint or saved ``state_dict`` that holds the reference.
        angle_threshold: Largest angle at which a teacher counts as covered, in radians.
        up_to_sign: Treat opposite directions as equal. Appropriate for the absolute value activation, but not for
            ReLU.
        every_n_steps: Measurement interval in optimizer steps; 100 by default.
        every_n_epochs: Measurement interval in epochs, instead of ``every_n_steps``.
        max_overhead: Time budget, as a fraction of the training time; null measures at every interval.
        save_figure: Save a figure to the run's folder and to loggers that support figures. Requires the ``report``
            extra.

    Raises:
        ValueError: If an argument is out of range, a name is not found, or the two weights differ in input size.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> trainer = Trainer(callbacks=[TeacherAlignmentMonitor(every_n_steps=50)], logger=False)

    Reference:
        Mo Zhou, Rong Ge, Chi Jin. A Local Convergence Theory for Mildly Over-Parameterized Two-Layer Neural Network.
        COLT 2021.
    """

    metric_keys: ClassVar[tuple[str, ...]] = (
        f"{KEY}/max_angle",
        f"{KEY}/mean_angle",
        f"{KEY}/covered",
        f"{KEY}/mass",
        f"{KEY}/far_mass",
        f"{KEY}/neuron_error",
    )
    _has_history = True
    _default_every_n_steps = 100

    def __init__(
        self,
        weights: str | None = None,
        teacher: str | None = None,
        teacher_ckpt: str | None = None,
        angle_threshold: float = 0.1,
        up_to_sign: bool = True,
        every_n_steps: int | None = None,
        every_n_epochs: int | None = None,
        max_overhead: float | None = 0.01,
        save_figure: bool = True,
    ) -> None:
        super().__init__(
            every_n_steps=every_n_steps, every_n_epochs=every_n_epochs, max_overhead=max_overhead
        )
        largest = math.pi / 2 if up_to_sign else math.pi
        expect(
            0 < angle_threshold < largest,
            "angle_threshold",
            f"between 0 and {largest:.4g}",
            angle_threshold,
            "It is an angle in radians; the default is 0.1.",
        )
        self.weights = weights
        self.teacher = teacher
        self.teacher_ckpt = teacher_ckpt
        self.angle_threshold = angle_threshold
        self.up_to_sign = up_to_sign
        self.save_figure = save_figure
        self.reset()

    def reset(self) -> None:
        """Clear the angles and the initial weights."""
        self.angles = TimeSeries()
        self.summary = TimeSeries()
        self._first: Tensor | None = None

    def _identity(self) -> dict[str, Any]:
        """Return what is compared, and the interval."""
        names = {"weights": self.weights, "teacher": self.teacher, "ckpt": self.teacher_ckpt}
        return {**super()._identity(), **names, "up_to_sign": self.up_to_sign}

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Find the layer."""
        super().on_fit_start(trainer, pl_module)
        refuse_flattened_model(pl_module, "TeacherAlignmentMonitor")
        with self._inferring(self.weights, self.teacher, self.teacher_ckpt):
            self._layer = find_layer(pl_module, self.weights)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Read the reference; then take the first measurement."""
        if self._unsupported:
            super().on_train_start(trainer, pl_module)
            return
        free_gathered_weights(pl_module)
        self._reference, self._source = self._read_reference(pl_module)
        inputs = self._layer.shape[1]
        expect(
            self._reference.shape[1] == inputs,
            "teacher",
            f"a layer with {inputs} inputs as `{self._layer.name}`",
            Words(f"{self._source} with {self._reference.shape[1]}"),
            "Compare layers that see the same inputs.",
        )
        super().on_train_start(trainer, pl_module)

    def measure(self, trainer: Trainer, pl_module: LightningModule) -> Mapping[str, float]:
        """Compare the layer with the reference."""
        free_gathered_weights(pl_module)
        found = align(self._layer.read(), self._reference, self.up_to_sign)
        values = dict(zip(self.metric_keys, self._values(found), strict=True))
        if trainer.world_size > 1:
            # Replicas may differ between two averages. The first rank's numbers plus zeros are the first rank's.
            numbers = torch.tensor(list(values.values()), device=trainer.strategy.root_device)
            # Not by a factor of 0, which leaves NaN as it is.
            mine = numbers if trainer.global_rank == 0 else torch.zeros_like(numbers)
            shared = reduce_sum(mine, trainer.world_size)
            values = dict(zip(values, shared.tolist(), strict=True))
        self.summary.add(trainer.global_step, values)
        angles = found.angles[:MAX_CURVES].tolist()
        self.angles.add(trainer.global_step, {str(j): angle for j, angle in enumerate(angles)})
        return values

    def _describe_start(self, trainer: Trainer, pl_module: LightningModule) -> MessageLike:
        """Return what is compared with what."""
        num_students, num_teachers = self._layer.shape[0], len(self._reference)
        return f"angles of the {num_students} neurons of `{self._layer.name}` to the {num_teachers} of {self._source}"

    def compute_findings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        """Return how the largest angle changed, and how many teachers are covered."""
        if not self.summary.times:
            return [not_measured("no measurements were recorded.")]
        angles = self.summary.values[f"{KEY}/max_angle"]
        covered = self.summary.latest()[f"{KEY}/covered"]
        if warnings := self._find_warnings(trainer, pl_module):
            return warnings
        summary = (
            f"the largest angle to {self._source} went from {angles[0]:.3g} to {angles[-1]:.3g} rad at step "
            f"{self.summary.times[-1]}; {100 * covered:.0f}% of its {len(self._reference)} neurons are matched "
            f"within {self.angle_threshold:g} rad."
        )
        few = describe_too_few(trainer, self._schedule, len(angles))
        return [with_details(result(summary), few)]

    def _find_warnings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        if not (self.summary.times and math.isnan(self.summary.latest()[f"{KEY}/max_angle"])):
            return []
        step = self.summary.times[-1]
        summary = f"training diverged: at step {step} the weights of `{self._layer.name}` were not finite."
        return [diverged(summary, action="Try a lower learning rate.", step=step)]

    def _publish(self, trainer: Trainer) -> str:
        """Publish the figure of the angles."""
        if not self.save_figure or not self.angles.times:
            return ""
        return self._publish_figure(trainer, self._draw, KEY, f"{KEY}/angles")

    def plot(self) -> Figure:
        """Draw the angle of every student to its teacher, by optimizer step.

        Raises:
            ModuleNotFoundError: If matplotlib is not installed.
            RuntimeError: If nothing was measured.
        """
        self._fetch_results()
        if not self.angles.times:
            raise RuntimeError("No measurements recorded. Call `plot()` after `Trainer.fit()`.")
        return self._draw()

    def state_dict(self) -> dict[str, Any]:
        """Return what was measured, and the first weights where they are the reference."""
        return {
            **super().state_dict(),
            "angles": self.angles.state_dict(),
            "summary": self.summary.state_dict(),
            "first": self._first,
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        super().load_state_dict(state_dict)
        self.angles = TimeSeries.from_state(state_dict["angles"])
        self.summary = TimeSeries.from_state(state_dict["summary"])
        self._first = state_dict["first"]

    def _values(self, found: Alignment) -> tuple[float, ...]:
        return (
            found.max_angle(),
            found.mean_angle(),
            found.covered(self.angle_threshold),
            found.mass,
            found.far_mass,
            float(found.neuron_errors.max()),
        )

    def _read_reference(self, pl_module: LightningModule) -> tuple[Tensor, str]:
        """Return the teachers, shape (r, d), and what they are called in messages."""
        device = pl_module.device
        if self.teacher_ckpt is not None:
            name = self.teacher or self._layer.name
            is_there = Path(self.teacher_ckpt).is_file()
            remedy = "Check the folder."
            expect(is_there, "teacher_ckpt", "a file", self.teacher_ckpt, remedy)
            saved = torch.load(self.teacher_ckpt, map_location="cpu", weights_only=True)
            tensor = find_tensor(saved.get("state_dict", saved), name)
            return self._swap_layout(tensor).to(device), f"`{name}` in {self.teacher_ckpt}"
        own = {**dict(pl_module.named_parameters()), **dict(pl_module.named_buffers())}
        if self.teacher is not None or "teacher" in own:
            name = self.teacher or "teacher"
            tensor = full_tensor(find_tensor(own, name)).clone()
            owner = pl_module.get_submodule(name.rpartition(".")[0])
            is_transposed = is_transposed_linear(getattr(owner, "_orig_mod", owner))
            return tensor.mT if is_transposed else tensor, f"`{name}`"
        if self._first is None:
            self._first = self._swap_layout(self._layer.read()).to("cpu", copy=True)
        return self._swap_layout(self._first).to(device), "the same layer before training"

    def _swap_layout(self, weight: Tensor) -> Tensor:
        """Convert between one neuron per row and the layout of the layer's parameter, which checkpoints use."""
        return weight.mT if self._layer.is_transposed else weight

    def _draw(self) -> Figure:
        return draw_angles(self.angles, self.angle_threshold)


def find_layer(module: LightningModule, name: str | None) -> WeightMatrix:
    """Find a weight by its name, or the first one that is trained: others may be those of a teacher."""
    found = {matrix.name: matrix for matrix in find_weight_matrices(module, min_side=1)}
    if name is None and found:
        return without_frozen(list(found.values()))[0]
    expect(name in found, "weights", "the name of a weight matrix", name, _nearest(name, found))
    return found[str(name)]


def find_tensor(tensors: Mapping[str, Any], name: str) -> Tensor:
    """Find the reference by its name, and unfold it to one neuron in each row."""
    matrices = {
        plain_name(key): tensor.detach()
        for key, tensor in tensors.items()
        if isinstance(tensor, Tensor) and tensor.ndim >= 2
    }
    expected = "the name of a tensor with two or more dimensions"
    expect(name in matrices, "teacher", expected, name, _nearest(name, matrices))
    return matrices[name].flatten(1)


def _nearest(name: str | None, names: Mapping[str, object]) -> str:
    near = closest(name, names, limit=3, cutoff=0.3) or list(names)[:3]
    return f"Similar ones are {', '.join(near)}." if near else "There is none."


def draw_angles(angles: TimeSeries, threshold: float) -> Figure:
    """Draw one curve per student, from light to dark by its last angle, and the threshold."""
    from matplotlib import colormaps
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7.0, 3.6), layout="constrained")
    axes = figure.subplots()
    # The furthest last, so that its curve is on top.
    curves = sorted(angles.values.values(), key=lambda series: series[-1])
    for place, series in enumerate(curves):
        shade = 0.35 + 0.6 * (place + 1) / len(curves)
        axes.plot(angles.times, series, color=colormaps["Blues"](shade), linewidth=1.2, marker=".")
    axes.axhline(threshold, color="#D55E00", linewidth=1, linestyle="--")
    axes.annotate(
        f"covered below {threshold:g}",
        (1, threshold),
        xycoords=("axes fraction", "data"),
        xytext=(-2, 3),
        textcoords="offset points",
        ha="right",
        color="#D55E00",
    )
    positive = [angle for series in curves for angle in series if angle > 0]
    if positive and min(positive) < 0.1 * threshold:
        axes.set_yscale("log")
    axes.set_title("Angle of each neuron to its teacher [rad]", loc="left", fontsize="medium")
    axes.set_xlabel("optimizer step")
    return figure
