"""A two-layer student that learns from a planted teacher: a problem whose answer is known."""

from __future__ import annotations

from typing import Literal, TypeAlias

import torch
from lightning.pytorch import LightningModule
from torch import Tensor, nn

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import (
    expect,
    expect_one_of,
    expect_whole,
    warn_no_effect,
)
from lightning_sgd.data.hyperparameters import DistinctHyperparameters
from lightning_sgd.data.teacher_student import Batch, TeacherStudentData
from lightning_sgd.functional.teacher_student.initialization import (
    Init,
    initial_students,
    make_teacher,
)
from lightning_sgd.functional.teacher_student.population_loss import (
    Activation,
    abs_population_loss,
    relu_population_loss,
    student_output,
)

Loss: TypeAlias = Literal["population", "sampled"]

SHARED = ("dim", "num_teachers", "separation", "activation", "seed")
"""Arguments from which model and data draw the same teacher."""


@check_arguments
class TeacherStudent(DistinctHyperparameters, LightningModule):
    r"""A two-layer student network that recovers the neurons of a teacher from Gaussian inputs.

    The student is :math:`f(x) = \sum_j \|w_j\|\,\sigma(\langle w_j, x\rangle)` with more neurons than the teacher,
    :math:`f^*(x) = \sum_i \sigma(\langle v_i, x\rangle)`. With σ = ``abs``, a loss of zero means that every student
    points along a teacher or against it, and gradient descent comes there from any start of small loss, however many
    students there are. With ``relu`` a loss of zero allows students opposite to all teachers.

    With ``loss="population"``, the loss is the exact expectation ½·E(f − f*)², so optimizers can be compared without
    sampling noise, and batches only count steps. ``train/loss`` is the loss being minimized. With ``sampled``, the
    exact loss is also logged as ``train/population_loss``. The student neurons are the parameter ``weight`` of shape
    (m, d), and the teacher neurons are the buffer ``teacher``.

    It does not define ``configure_optimizers``. Set LightningCLI's ``optimizer``, or subclass it. Avoid weight decay,
    which shrinks the student neurons below the solution.

    Args:
        dim: Input dimension [d].
        num_teachers: Number of teacher neurons [r], each a unit vector.
        num_students: Number of student neurons [m], at least ``num_teachers``.
        separation: Smallest angle between the lines through two teachers, in radians [Δ].
        loss: ``population`` for the exact expectation, ``sampled`` for the mean over the batch.
        activation: The σ of both networks, ``abs`` as in the paper, or ``relu``.
        init: Student initialization. ``near``: within 0.25 radians of the teachers. ``gaussian``: random
            directions. ``nnls``: random directions with the norms that minimize the ``abs`` loss. ``subspace``: like
            ``nnls``, with directions from the teachers' span as estimated from samples.
        seed: Random seed for the teacher and the student initialization.

    Raises:
        ValueError: If an argument is out of range, or the data module uses a different teacher.

    Example:
        >>> class Trained(TeacherStudent):
        ...     def configure_optimizers(self):
        ...         return torch.optim.SGD(self.parameters(), lr=0.05)
        >>> model = Trained(dim=4, num_students=6)
        >>> model.weight.shape, model(torch.zeros(2, 4))
        (torch.Size([6, 4]), tensor([0., 0.], grad_fn=<MvBackward0>))

    Reference:
        Mo Zhou, Rong Ge, Chi Jin. A Local Convergence Theory for Mildly Over-Parameterized Two-Layer Neural Network.
        COLT 2021.
    """

    teacher: Tensor

    def __init__(
        self,
        dim: int = 10,
        num_teachers: int = 3,
        num_students: int = 12,
        separation: float = 0.5,
        loss: Loss = "population",
        activation: Activation = "abs",
        init: Init = "near",
        seed: int = 0,
    ) -> None:
        super().__init__()
        self.save_hyperparameters()
        expect_one_of(loss, Loss, "loss")
        expect_one_of(activation, Activation, "activation")
        expect_one_of(init, Init, "init")
        remedy = "The student needs at least as many neurons as the teacher."
        expect_whole(num_students, num_teachers, "num_students", remedy)
        self.loss = loss
        self.activation = activation
        generator = torch.Generator().manual_seed(seed)
        teacher = make_teacher(dim, num_teachers, separation, generator)
        students = initial_students(teacher, num_students, init, generator)
        self.weight = nn.Parameter(students.to(torch.get_default_dtype()))
        self.register_buffer("teacher", teacher.to(torch.get_default_dtype()))

    def forward(self, x: Tensor) -> Tensor:
        """Compute the outputs of the student, shape (n,), for inputs of shape (n, d)."""
        return student_output(self.weight, x, self.activation)

    def population_loss(self) -> Tensor:
        """Compute the exact expectation of the loss."""
        exact = abs_population_loss if self.activation == "abs" else relu_population_loss
        return exact(self.weight, self.teacher)

    def setup(self, stage: str) -> None:
        """Check that the data module uses the same teacher."""
        data = getattr(self.trainer, "datamodule", None)
        if stage != "fit" or not isinstance(data, TeacherStudentData):
            return
        if self.loss == "population":
            if data.noise_std:
                warn_no_effect(
                    "`noise_std` has no effect with `loss='population'`, which uses no samples."
                )
            return
        for argument in SHARED:
            ours, theirs = self.hparams[argument], data.hparams[argument]
            remedy = "The model and the data module both derive the teacher from this argument."
            expect(ours == theirs, argument, f"{theirs!r} as in the data module", ours, remedy)

    def training_step(self, batch: Batch) -> Tensor:
        """Compute the loss."""
        if self.loss == "population":
            exact = self.population_loss()
            self.log("train/loss", exact, prog_bar=True, batch_size=1)
            return exact
        x, y = batch
        loss: Tensor = (self(x) - y).square().mean() / 2
        self.log("train/loss", loss, prog_bar=True, batch_size=len(x))
        with torch.no_grad():
            self.log("train/population_loss", self.population_loss(), batch_size=len(x))
        return loss
