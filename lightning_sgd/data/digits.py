"""Handwritten digits: real data that needs no download."""

from __future__ import annotations

from functools import cache
from typing import Any, Literal, TypeAlias

import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, DistributedSampler

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import expect, expect_one_of, warn_no_effect
from lightning_sgd.data.resumable import ResumableDataLoader
from lightning_sgd.data.resumable_module import ResumableDataModule
from lightning_sgd.functional.partition import partition_by_label

Batch: TypeAlias = tuple[Tensor, Tensor] | dict[str, Tensor]
NUM_SAMPLES = 1797
NUM_CLASSES = 10

BatchFormat: TypeAlias = Literal["tuple", "dict"]


class ImagesInMemory(ResumableDataModule):
    """Dataloaders for three data sets that a subclass makes in ``setup``."""

    train_set: DigitsDataset
    val_set: DigitsDataset
    test_set: DigitsDataset
    batch_size: int
    seed: int
    partition_skew: float | None
    batch_format: BatchFormat = "tuple"
    num_workers: int = 0

    def train_dataloader(self) -> ResumableDataLoader[Batch]:
        """Return the training dataloader, shuffled deterministically per epoch."""
        dataset = self.train_set
        num_ranks, rank = self._ranks()
        if self.partition_skew is not None:
            dataset = self._own_part(num_ranks, rank)
            num_ranks = 1
            rank = 0
        # Lightning leaves a DistributedSampler alone and tells it the number of the epoch.
        sampler: DistributedSampler[int] = DistributedSampler(
            dataset, num_replicas=num_ranks, rank=rank, seed=self.seed
        )
        loader = ResumableDataLoader(dataset, sampler=sampler, **self._loader_settings())
        return self._resumed(loader)

    def val_dataloader(self) -> DataLoader[Batch]:
        """Return the validation dataloader."""
        return DataLoader(self.val_set, **self._loader_settings())

    def test_dataloader(self) -> DataLoader[Batch]:
        """Return the test dataloader."""
        return DataLoader(self.test_set, **self._loader_settings())

    def predict_dataloader(self) -> DataLoader[Batch]:
        """Return the test dataloader for prediction."""
        return self.test_dataloader()

    def _own_part(self, num_ranks: int, rank: int) -> DigitsDataset:
        assert self.partition_skew is not None
        if num_ranks == 1:
            warn_no_effect("`partition_skew` has no effect on one rank, which owns all data.")
        generator = torch.Generator().manual_seed(self.seed)
        labels = self.train_set.labels
        own = partition_by_label(labels, num_ranks, self.partition_skew, generator)[rank]
        return DigitsDataset(self.train_set.images[own], labels[own], self.batch_format)

    def _loader_settings(self) -> dict[str, Any]:
        return {
            "batch_size": self.batch_size,
            "num_workers": self.num_workers,
            "collate_fn": _as_it_is,
            # An own generator, because every iterator draws a seed for its workers.
            "generator": torch.Generator(),
        }


@check_arguments
class DigitsDataModule(ImagesInMemory):
    """The 1797 handwritten digits of scikit-learn, 8×8 pixels in [0, 1], ten classes.

    A batch is ``(images, labels)`` or ``{"image": images, "label": labels}``, with float32 images of shape (n, 1, 8, 8)
    and int64 labels of shape (n,). Samples not used for validation or testing form the training set (1000 by default).
    The split depends only on ``seed``, and the order on ``seed`` and the epoch. Neither uses the global RNG. A resumed
    run continues with the next batch.

    Every rank has the same number of batches. Training data is reshuffled across ranks each epoch, unless
    ``partition_skew`` gives each rank a fixed partition, as in federated learning. Prediction uses the test images.

    Args:
        batch_size: Samples per batch and rank.
        num_val: Number of validation samples.
        num_test: Number of test samples.
        seed: Random seed for the split, label noise, partitioning and shuffling.
        label_noise: Fraction of training labels to replace with a uniformly drawn wrong label.
        partition_skew: Give each rank a fixed partition, of which this fraction is assigned by label: 0.0 is IID
            and 1.0 is fully sorted by label. By default, all ranks draw from the full training set.
        batch_format: Whether a batch is a tuple or a dictionary.
        num_workers: Number of dataloader worker processes. 0 is fastest for this dataset.

    Raises:
        ValueError: If an argument is out of range.
        ImportError: If scikit-learn is missing.

    Example:
        >>> data = DigitsDataModule(batch_size=32)
        >>> data.setup("fit")
        >>> images, labels = next(iter(data.train_dataloader()))
        >>> images.shape, labels.dtype
        (torch.Size([32, 1, 8, 8]), torch.int64)
        >>> len(data.train_set), len(data.val_set), len(data.test_set)
        (1000, 297, 500)
    """

    def __init__(
        self,
        batch_size: int = 64,
        num_val: int = 297,
        num_test: int = 500,
        seed: int = 0,
        label_noise: float = 0.0,
        partition_skew: float | None = None,
        batch_format: BatchFormat = "tuple",
        num_workers: int = 0,
    ) -> None:
        super().__init__()
        self.save_hyperparameters()
        self.batch_size = batch_size
        self.num_val = num_val
        self.num_test = num_test
        self.seed = seed
        self.label_noise = label_noise
        self.partition_skew = partition_skew
        self.batch_format = batch_format
        self.num_workers = num_workers
        self._validate()

    def setup(self, stage: str) -> None:
        """Load and split the data."""
        super().setup(stage)
        generator = torch.Generator().manual_seed(self.seed)
        images, labels = _load_digits()
        order = torch.randperm(NUM_SAMPLES, generator=generator)
        num_train = NUM_SAMPLES - self.num_val - self.num_test
        train, val, test = order.tensor_split([num_train, num_train + self.num_val])
        noisy = _with_noise(labels[train], self.label_noise, generator)
        self.train_set = DigitsDataset(images[train], noisy, self.batch_format)
        self.val_set = DigitsDataset(images[val], labels[val], self.batch_format)
        self.test_set = DigitsDataset(images[test], labels[test], self.batch_format)

    def _validate(self) -> None:
        for argument in ("batch_size", "num_val", "num_test"):
            value = getattr(self, argument)
            expect(value >= 1, argument, "at least 1", value, "It is a number of samples.")
        expect(
            self.num_val + self.num_test < NUM_SAMPLES,
            "num_val + num_test",
            f"less than the {NUM_SAMPLES} samples in the dataset",
            self.num_val + self.num_test,
            "Leave some for training.",
        )
        expect(self.num_workers >= 0, "num_workers", "at least 0", self.num_workers, "Try 0.")
        fractions = {"label_noise": self.label_noise, "partition_skew": self.partition_skew}
        for argument, fraction in fractions.items():
            expect(
                fraction is None or 0.0 <= fraction <= 1.0,
                argument,
                "in [0, 1]",
                fraction,
                "It is a fraction of the training samples.",
            )
        expect_one_of(self.batch_format, BatchFormat, "batch_format")


class DigitsDataset(Dataset[Batch]):
    """Images and labels; a list of indices gives a whole batch, several times faster than stacking samples.

    Args:
        images: Images of shape (n, 1, 8, 8).
        labels: Labels of shape (n,).
    """

    def __init__(self, images: Tensor, labels: Tensor, batch_format: str = "tuple") -> None:
        self.images = images
        self.labels = labels
        self.batch_format = batch_format

    def __len__(self) -> int:
        return len(self.labels)

    def __getitem__(self, index: int | list[int]) -> Batch:
        image, label = self.images[index], self.labels[index]
        return (image, label) if self.batch_format == "tuple" else {"image": image, "label": label}

    __getitems__ = __getitem__  # torch's name for the way to a whole batch


def _as_it_is(batch: Batch) -> Batch:
    return batch


@cache
def _load_digits() -> tuple[Tensor, Tensor]:
    try:
        from sklearn.datasets import load_digits
    except ImportError as error:
        raise ImportError(
            "DigitsDataModule needs scikit-learn: pip install 'lightning-sgd[examples]'."
        ) from error
    digits = load_digits()
    images = torch.as_tensor(digits.images, dtype=torch.float32).unsqueeze(1) / 16
    return images, torch.as_tensor(digits.target, dtype=torch.int64)


def _with_noise(labels: Tensor, fraction: float, generator: torch.Generator) -> Tensor:
    wrong = torch.randperm(len(labels), generator=generator)[: round(fraction * len(labels))]
    shift = torch.randint(1, NUM_CLASSES, (len(wrong),), generator=generator)
    noisy = labels.clone()
    noisy[wrong] = (labels[wrong] + shift) % NUM_CLASSES
    return noisy
