"""The data of the workloads: Fashion-MNIST, and text as bytes."""

from __future__ import annotations

import gzip
import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from torch import Tensor
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import InputError, expect, expect_whole, is_finite_at_least
from lightning_sgd.aggregation import LabelFlip
from lightning_sgd.data.digits import Batch, DigitsDataset, ImagesInMemory
from lightning_sgd.data.resumable import ResumableDataLoader
from lightning_sgd.data.resumable_module import ResumableDataModule
from lightning_sgd.study.idx import DEBIAN_FOLDER, read_split

NUM_FOLDS = 20
"""One of this many text samples validates, and another tests."""
REFERENCE = Path(__file__).with_name("workloads") / "python_reference.txt.gz"


@check_arguments
class IDXDataModule(ImagesInMemory):
    """Fashion-MNIST, or any images in MNIST's four IDX files, as batches ``(images, labels)``.

    Images have shape (n, 1, height, width) and values in [0, 1]. The last ``num_val`` training images are held out for
    validation. The global seed at construction decides the order of the others and their partition.

    Args:
        folder: Folder of the files, which may be gzipped.
        batch_size: Training samples per batch and rank.
        num_val: Number of validation samples.
        partition_skew: Give each rank a fixed partition, of which this fraction is assigned by label.
        dirichlet_alpha: Divide each class among the workers in proportions drawn from a Dirichlet distribution of this
            concentration; smaller is less IID. Each accumulated batch of each rank is a worker, and samples with
            replacement.
    """

    def __init__(
        self,
        folder: str = DEBIAN_FOLDER,
        batch_size: int = 128,
        num_val: int = 5000,
        partition_skew: float | None = None,
        dirichlet_alpha: float | None = None,
    ) -> None:
        super().__init__()
        expect_whole(batch_size, 1, "batch_size", "It is a number of samples.")
        is_fraction = partition_skew is None or 0 <= partition_skew <= 1
        expect(is_fraction, "partition_skew", "in [0, 1]", partition_skew, "0 is IID.")
        if dirichlet_alpha is not None:
            fits = is_finite_at_least(dirichlet_alpha, 0) and dirichlet_alpha > 0
            expect(fits, "dirichlet_alpha", "a number above 0", dirichlet_alpha, "Try 0.1.")
            expected = "None with `dirichlet_alpha`"
            expect(partition_skew is None, "partition_skew", expected, partition_skew, "Remove it.")
        self.batch_size = batch_size
        self.partition_skew = partition_skew
        self._alpha = dirichlet_alpha
        self.seed = torch.initial_seed() % 2**32
        # Here and not in `setup`: forked ranks then share one copy.
        images, labels = read_split(folder, "train")
        test_images, test_labels = read_split(folder, "t10k")
        expected = f"from 1 to {len(labels) - 1}"
        expect(0 < num_val < len(labels), "num_val", expected, num_val, "Leave some for training.")
        pixels = images.unsqueeze(1).float().div_(255)
        self.train_set = DigitsDataset(pixels[:-num_val], labels[:-num_val])
        self.val_set = DigitsDataset(pixels[-num_val:], labels[-num_val:])
        self.test_set = DigitsDataset(test_images.unsqueeze(1) / 255, test_labels)

    def train_dataloader(self) -> ResumableDataLoader[Batch]:
        """Return the training dataloader, whose order depends only on the seed and the epoch."""
        if self._alpha is None:
            return super().train_dataloader()
        per_rank = 1 if self.trainer is None else self.trainer.accumulate_grad_batches
        shape = per_rank, self.batch_size
        sampler = _DirichletSampler(self.train_set, *self._ranks(), self.seed, self._alpha, shape)
        settings = self._loader_settings()
        return self._resumed(ResumableDataLoader(self.train_set, sampler=sampler, **settings))

    def val_dataloader(self) -> DataLoader[Any]:
        """Return the validation dataloader."""
        return DataLoader(self.val_set, **self._loader_settings() | {"batch_size": 500})

    def test_dataloader(self) -> DataLoader[Any]:
        """Return the test dataloader."""
        return DataLoader(self.test_set, **self._loader_settings() | {"batch_size": 500})


class _DirichletSampler(DistributedSampler[int]):
    """Yields a batch of each of this rank's workers in turn; ``shape`` is (workers per rank, batch size)."""

    def __init__(
        self,
        dataset: DigitsDataset,
        num_ranks: int,
        rank: int,
        seed: int,
        alpha: float,
        shape: tuple[int, int],
    ) -> None:
        super().__init__(dataset, num_ranks, rank, seed=seed)
        per_rank, self._batch_size = shape
        alphas = [alpha] * (num_ranks * per_rank)
        labels = dataset.labels
        by_class = np.random.default_rng(seed).dirichlet(alphas, int(labels.max()) + 1)
        # A small concentration may leave a worker nothing but zeros.
        weights = torch.from_numpy(by_class.T).clamp(min=1e-300)
        self._weights = weights.split(per_rank)[rank][:, labels]
        # Whole steps, so that a worker keeps its position in the next epoch.
        self.num_samples = max(1, self.num_samples // math.prod(shape)) * math.prod(shape)

    def __iter__(self) -> Iterator[int]:
        generator = torch.Generator().manual_seed(hash((self.seed, self.epoch, self.rank)) % 2**32)
        num = self.num_samples // len(self._weights)
        drawn = torch.multinomial(self._weights, num, replacement=True, generator=generator)
        return iter(drawn.unflatten(1, (-1, self._batch_size)).transpose(0, 1).flatten().tolist())


class FlipLastWorker(Callback):
    """Simulate a poisoned worker: flip the labels of the last accumulated batch of each step."""

    def on_train_batch_start(
        self,
        trainer: Trainer,
        pl_module: LightningModule,  # noqa: ARG002  # the signature is Lightning's
        batch: tuple[Tensor, Tensor],
        batch_idx: int,
    ) -> None:
        """Change the labels in place; the batch is a copy."""
        if (batch_idx + 1) % trainer.accumulate_grad_batches == 0:
            batch[1].copy_(LabelFlip(num_classes=10)(batch[1]))


@check_arguments
class TextDataModule(ResumableDataModule):
    """A text in non-overlapping pieces, as batches ``(bytes, next_bytes)`` of shape (n, ``length``).

    Of every 20 pieces, one is held out for validation and one for testing. The global seed at construction decides the
    order of the others.

    Args:
        path: A text file, read as bytes. By default, the language reference of Python 3.11.7.
        batch_size: Training samples per batch and rank.
        length: Bytes per sample.
    """

    def __init__(self, path: str | None = None, batch_size: int = 16, length: int = 32) -> None:
        super().__init__()
        expect_whole(batch_size, 1, "batch_size", "It is a number of samples.")
        expect_whole(length, 1, "length", "It is a number of bytes.")
        self.batch_size = batch_size
        self.seed = torch.initial_seed() % 2**32
        text = _read_text(path)
        least = NUM_FOLDS * (length + 1)
        if len(text) < least:
            raise InputError(f"Expected {least} bytes or more in '{path}', got {len(text)}.")
        tokens = torch.frombuffer(bytearray(text), dtype=torch.uint8).long()
        pieces = tokens.unfold(0, length + 1, length + 1)
        fold = torch.arange(len(pieces)) % NUM_FOLDS
        self.train_set, self.val_set, self.test_set = (
            TensorDataset(pieces[rows, :-1], pieces[rows, 1:])
            for rows in (fold > 1, fold == 0, fold == 1)
        )

    def train_dataloader(self) -> ResumableDataLoader[tuple[Tensor, ...]]:
        """Return the training dataloader, shuffled deterministically per epoch."""
        sampler: DistributedSampler[int] = DistributedSampler(
            self.train_set, *self._ranks(), seed=self.seed
        )
        loader = ResumableDataLoader(
            self.train_set, self.batch_size, sampler=sampler, generator=torch.Generator()
        )
        return self._resumed(loader)

    def val_dataloader(self) -> DataLoader[tuple[Tensor, ...]]:
        """Return the validation dataloader."""
        return DataLoader(self.val_set, 64, generator=torch.Generator())

    def test_dataloader(self) -> DataLoader[tuple[Tensor, ...]]:
        """Return the test dataloader."""
        return DataLoader(self.test_set, 64, generator=torch.Generator())


def read_reference() -> bytes:
    """Return the language reference of Python 3.11.7, without repeated paragraphs, which would leak into a test set.

    The package has its own copy, because the text in ``pydoc_data`` changes with every release of Python.
    """
    return gzip.decompress(REFERENCE.read_bytes())


def _read_text(path: str | None) -> bytes:
    if path is None:
        return read_reference()
    try:
        return Path(path).expanduser().read_bytes()
    except OSError as error:
        raise InputError(f"Cannot read the text '{path}' ({error.strerror}).") from error
