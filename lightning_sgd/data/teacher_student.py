"""Fresh Gaussian inputs in every batch, labeled by a two-layer teacher."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset, DistributedSampler

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import (
    expect,
    expect_one_of,
    expect_whole,
    is_finite_at_least,
)
from lightning_sgd.data.resumable import ResumableDataLoader
from lightning_sgd.data.resumable_module import ResumableDataModule
from lightning_sgd.functional.teacher_student.initialization import make_teacher
from lightning_sgd.functional.teacher_student.population_loss import Activation, teacher_output

Batch = tuple[Tensor, Tensor]


@check_arguments
class TeacherStudentData(ResumableDataModule):
    """Gaussian inputs x, and the outputs Σ_i σ(⟨v_i, x⟩) of a planted two-layer network.

    A batch is ``(x, y)`` with shapes (n, d) and (n,). As the theory assumes, no sample is repeated across batches,
    epochs or ranks. A batch depends only on ``seed`` and its index, so a resumed run continues with the next one.

    The teacher is determined by ``dim``, ``num_teachers``, ``separation`` and ``seed``, and matches that of a
    :class:`~lightning_sgd.TeacherStudent` with the same arguments.

    Args:
        dim: Input dimension [d].
        num_teachers: Number of teacher neurons [r], each a unit vector.
        separation: Minimum angle between the lines spanned by two teacher neurons, in radians [Δ].
        activation: The σ of the teacher: ``abs`` as in the paper, or ``relu``.
        batch_size: Samples per batch and rank.
        num_batches: Batches per epoch and rank.
        noise_std: Standard deviation of Gaussian noise on y.
        seed: Random seed for the teacher, inputs and noise.

    Raises:
        ValueError: If an argument is out of range.

    Example:
        >>> data = TeacherStudentData(dim=4, batch_size=8)
        >>> x, y = next(iter(data.train_dataloader()))
        >>> x.shape, torch.allclose(y, (x @ data.teacher.T).abs().sum(dim=1))
        (torch.Size([8, 4]), True)
    """

    def __init__(
        self,
        dim: int = 10,
        num_teachers: int = 3,
        separation: float = 0.5,
        activation: Activation = "abs",
        batch_size: int = 4096,
        num_batches: int = 100,
        noise_std: float = 0.0,
        seed: int = 0,
    ) -> None:
        super().__init__()
        self.save_hyperparameters()
        expect_one_of(activation, Activation, "activation")
        expect_whole(batch_size, 1, "batch_size", "The default is 4096.")
        expect_whole(num_batches, 1, "num_batches", "The default is 100.")
        remedy = "Use 0 for no noise."
        expect(is_finite_at_least(noise_std, 0), "noise_std", "at least 0", noise_std, remedy)
        generator = torch.Generator().manual_seed(seed)
        teacher = make_teacher(dim, num_teachers, separation, generator)
        self.teacher = teacher.to(torch.get_default_dtype())
        self.batches = FreshBatches(self.teacher, activation, batch_size, noise_std, seed)
        self.num_batches = num_batches
        self.noise_std = noise_std

    def train_dataloader(self) -> ResumableDataLoader[Batch]:
        """Return a dataloader that draws fresh samples for every batch."""
        sampler = BatchNumbers(self.batches, self.num_batches, *self._ranks())
        # An own generator, because every iterator draws a seed for its workers.
        loader = ResumableDataLoader(
            self.batches, batch_size=None, sampler=sampler, generator=torch.Generator()
        )
        return self._resumed(loader)


class FreshBatches(Dataset[Batch]):
    """A dataset of batches, each generated from its index.

    Args:
        teacher: Shape (r, d).
        seed: Random seed, combined with the batch index.
    """

    def __init__(
        self, teacher: Tensor, activation: Activation, batch_size: int, noise_std: float, seed: int
    ) -> None:
        self.teacher = teacher
        self.activation = activation
        self.batch_size = batch_size
        self.noise_std = noise_std
        self.seed = seed

    def __len__(self) -> int:
        return 2**32  # numbers of batches are never used up

    def __getitem__(self, number: int) -> Batch:
        # NumPy's generator, which takes both numbers: torch's uses 32 bits of a seed, too few for seed and number.
        random = np.random.default_rng([self.seed % 2**63, number])
        x = self._normal(random, self.batch_size, self.teacher.shape[1])
        y = teacher_output(self.teacher, x, self.activation)
        if self.noise_std:
            y += self.noise_std * self._normal(random, self.batch_size)
        return x, y

    def _normal(self, random: np.random.Generator, *shape: int) -> Tensor:
        return torch.from_numpy(random.standard_normal(shape)).to(self.teacher.dtype)


class BatchNumbers(DistributedSampler[Batch]):
    """A sampler of batch indices that are unique across ranks and epochs.

    It subclasses ``DistributedSampler`` so that Lightning keeps it and calls ``set_epoch``.

    Args:
        num_batches: Batches per epoch and rank.
    """

    def __init__(self, dataset: FreshBatches, num_batches: int, num_ranks: int, rank: int) -> None:
        super().__init__(dataset, num_replicas=num_ranks, rank=rank)
        self.num_batches = num_batches

    def __len__(self) -> int:
        return self.num_batches

    def __iter__(self) -> Iterator[int]:  # type: ignore[override]  # torch names the type of the samples
        first = self.epoch * self.num_batches
        for number in range(first, first + self.num_batches):
            yield number * self.num_replicas + self.rank
