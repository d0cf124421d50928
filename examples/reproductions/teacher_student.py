"""Gradient descent on the exact loss of a two-layer student: rate, structure of the neurons, width, and ReLU.

Three experiments, all in float64 and without samples:

- ``plane``: two inputs, three teachers, twenty students, as in the paper's figure;
- ``widths``: ten inputs, with more and more students, of which the theory says that their number does not matter;
- ``controls``: students that begin opposite to teachers that add up to zero, with the absolute value and with ReLU.

    python examples/reproductions/teacher_student.py
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from statistics import fmean
from typing import TYPE_CHECKING, Literal

import torch
from _shared import arguments, markdown, svg_style
from rich.console import Console
from rich.table import Table
from torch import Tensor

from lightning_sgd import TeacherStudent, make_teacher
from lightning_sgd.functional.teacher_student.alignment import align
from lightning_sgd.functional.teacher_student.initialization import initial_students

if TYPE_CHECKING:
    from pathlib import Path

LR = 0.05
ROUNDING = 1e-16
"""At the solution the loss is a rounding error, of either sign."""
WIDTHS = (3, 6, 12, 48, 192)
PLANE_STEPS = (0, 1000, 5000, 20000)
WIDTH_STEPS = (0, 30, 100, 300, 1000, 3000)


@dataclass(frozen=True)
class Look:
    """The students after some steps.

    Attributes:
        experiment: Which of the three.
        name: Width, or activation.
        seed: Of teachers and students.
        step: Steps of gradient descent.
        loss: The exact one.
        gradient: Frobenius norm of its gradient.
        angle: Largest angle of a student to its teacher, up to the sign, in radians.
        signed_angle: The same, where opposite directions are far.
        far_mass: Σ‖w‖²δ².
        neuron_error: Largest distance of a teacher to its average student.
        mass: Σ‖w‖².
    """

    experiment: str
    name: str
    seed: int
    step: int
    loss: float
    gradient: float
    angle: float
    signed_angle: float
    far_mass: float
    neuron_error: float
    mass: float


def descend(
    experiment: str,
    name: str,
    seed: int,
    students: Tensor,
    teacher: Tensor,
    steps: Sequence[int],
    activation: Literal["abs", "relu"] = "abs",
) -> list[Look]:
    """Train a ``TeacherStudent`` with these neurons by gradient descent, and measure it at some steps."""
    model = TeacherStudent(teacher.shape[1], len(teacher), len(students), activation=activation)
    model.double().load_state_dict({"weight": students, "teacher": teacher})
    weight, looks = model.weight, []
    for step in range(steps[-1] + 1):
        value = model.population_loss()
        (gradient,) = torch.autograd.grad(value, weight)
        with torch.no_grad():
            if step in steps:
                found = align(weight, teacher)
                looks.append(
                    Look(
                        experiment,
                        name,
                        seed,
                        step,
                        loss=max(value.item(), ROUNDING),
                        gradient=float(gradient.norm()),
                        angle=found.max_angle(),
                        signed_angle=align(weight, teacher, up_to_sign=False).max_angle(),
                        far_mass=found.far_mass,
                        neuron_error=float(found.neuron_errors.max()),
                        mass=found.mass,
                    )
                )
            weight.sub_(LR * gradient)
    return looks


def plane(seed: int, steps: Sequence[int]) -> list[Look]:
    """Let twenty students learn three teachers in two dimensions."""
    angles = torch.tensor([0.3, 1.3, 2.4], dtype=torch.float64)
    teacher = torch.stack([angles.cos(), angles.sin()], dim=1)
    students = initial_students(teacher, 20, "near", torch.Generator().manual_seed(seed))
    return descend("plane", "20", seed, students, teacher, steps)


def widths(seed: int, steps: Sequence[int]) -> list[Look]:
    """Let more and more students learn the same three teachers in ten dimensions."""
    teacher = make_teacher(10, 3, generator=torch.Generator().manual_seed(seed))
    looks = []
    for width in WIDTHS:
        students = initial_students(teacher, width, "near", torch.Generator().manual_seed(seed))
        looks += descend("widths", str(width), seed, students, teacher, steps)
    return looks


def controls(seed: int, steps: Sequence[int]) -> list[Look]:
    """Begin near the opposites of three teachers at 120 degrees, whose sum is zero."""
    angles = torch.arange(3, dtype=torch.float64) * 2 * math.pi / 3
    teacher = torch.stack([angles.cos(), angles.sin()], dim=1)
    students = -initial_students(teacher, 12, "near", torch.Generator().manual_seed(seed))
    absolute = descend("controls", "absolute value", seed, students, teacher, steps)
    return absolute + descend("controls", "ReLU", seed, students, teacher, steps, "relu")


def table(looks: Sequence[Look], experiment: str, header: str) -> Table:
    """Make one row for each name and step, the last step alone for widths and controls; means over the seeds."""
    columns = {
        "loss": lambda look: look.loss,
        "largest angle": lambda look: look.angle,
        "with sign": lambda look: look.signed_angle,
        "far mass": lambda look: look.far_mass,
        "far mass/√loss": lambda look: look.far_mass / math.sqrt(look.loss),
        "neuron error": lambda look: look.neuron_error,
        "Σ‖w‖²": lambda look: look.mass,
        "‖gradient‖/loss": lambda look: look.gradient / look.loss,
    }
    if experiment != "controls":
        del columns["with sign"]
    result = Table(*([header, "step"]), *columns)
    for column in result.columns:
        column.justify, column.no_wrap = "right", True
    chosen = [look for look in looks if look.experiment == experiment]
    if experiment != "plane":
        chosen = [look for look in chosen if look.step == max(each.step for each in chosen)]
    for name, step in dict.fromkeys((look.name, look.step) for look in chosen):
        seeds = [look for look in chosen if (look.name, look.step) == (name, step)]
        means = (fmean(map(value, seeds)) for value in columns.values())
        result.add_row(name, str(step), *(f"{mean:.3g}" for mean in means))
    return result


def draw(path: Path, looks: Sequence[Look]) -> None:
    """Draw loss and largest angle against the step, one curve per width, with the guaranteed rate 1/t."""
    from matplotlib import colormaps
    from matplotlib import pyplot as plt

    chosen = [look for look in looks if look.experiment == "widths" and look.step > 0]
    steps = sorted({look.step for look in chosen})
    with plt.rc_context(svg_style("teacher_student")):
        figure, (left, right) = plt.subplots(1, 2, figsize=(8, 3.2), layout="constrained")
        for place, width in enumerate(WIDTHS):
            color = colormaps["viridis"](0.9 * place / (len(WIDTHS) - 1))
            for axes, quantity in ((left, "loss"), (right, "angle")):
                means = [
                    fmean(
                        getattr(look, quantity)
                        for look in chosen
                        if (look.name, look.step) == (str(width), step)
                    )
                    for step in steps
                ]
                axes.loglog(steps, means, color=color, marker=".", label=f"{width} students")
        first = left.get_ylim()[1]
        left.loglog(steps, [first * steps[0] / step for step in steps], ":", color="#555555")
        left.text(steps[-1], 1.5 * first * steps[0] / steps[-1], "1/t", color="#555555", ha="right")
        left.set(title="Exact loss", xlabel="step")
        right.set(title="Largest angle to a teacher [rad]", xlabel="step")
        right.legend(frameon=False, fontsize="small")
        figure.savefig(path, metadata={"Date": None})
        plt.close(figure)


def main() -> None:
    """Descend, print the tables, keep numbers and figure."""
    options = arguments(
        "Gradient descent of a two-layer student on its exact loss.",
        "teacher_student",
        quick="a tenth of the steps, no figure",
        seeds=3,
    ).parse_args()
    torch.set_num_threads(1)  # more threads than one only wait for each other at this size
    factor = 10 if options.quick else 1
    looks: list[Look] = []
    for seed in range(options.seeds):
        looks += plane(seed, [step // factor for step in PLANE_STEPS])
        looks += widths(seed, [step // factor for step in WIDTH_STEPS])
        looks += controls(seed, [0, 3000 // factor])
    headers = {"plane": "students", "widths": "students", "controls": "activation"}
    tables = [table(looks, experiment, header) for experiment, header in headers.items()]
    for each in tables:
        Console(width=140).print(each)
    options.output.mkdir(parents=True, exist_ok=True)
    (options.output / "teacher_student.md").write_text(
        "\n".join(markdown(t, 140) for t in tables), encoding="utf-8"
    )
    numbers = json.dumps([asdict(look) for look in looks])
    (options.output / "teacher_student.json").write_text(numbers + "\n", encoding="utf-8")
    if not options.quick:
        draw(options.output / "teacher_student.svg", looks)
    print(f"Written to {options.output}")


if __name__ == "__main__":
    main()
