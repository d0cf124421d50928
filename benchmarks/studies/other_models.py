"""Five small models that are no transformers, and the synthetic data of two of them."""

from collections.abc import Sequence
from typing import Any

import torch
from lightning.pytorch import LightningDataModule, LightningModule
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d, mse_loss
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd.study.models import NUM_BYTES, NUM_CLASSES, Classifier

NUM_IDS, NUM_FEATURES, NUM_TARGETS = 2000, 64, 16
NOISE = 0.3
"""Standard deviation of the noise in the synthetic targets. Its square is the lowest possible loss."""


class SmallImages(Classifier):
    """A classifier of downscaled images."""

    def forward(self, inputs: Tensor) -> Tensor:
        """Classify Fashion-MNIST at 14 × 14 standardized pixels."""
        return super().forward((avg_pool2d(inputs, 2) - 0.29) / 0.33)


class CNN(SmallImages):
    """Three batch-normalized convolutions and a linear layer."""

    def __init__(self) -> None:
        net = nn.Sequential()
        for inputs, outputs, stride in (1, 12, 1), (12, 24, 2), (24, 48, 2):
            convolution = nn.Conv2d(inputs, outputs, 3, stride, padding=1, bias=False)
            net.extend([convolution, nn.BatchNorm2d(outputs), nn.ReLU()])
        super().__init__(net.extend([nn.Flatten(), nn.Linear(48 * 4 * 4, NUM_CLASSES)]))


class MLP(SmallImages):
    """Two hidden layers of 128 units."""

    def __init__(self) -> None:
        hidden = nn.Linear(14 * 14, 128), nn.ReLU(), nn.Linear(128, 128), nn.ReLU()
        super().__init__(nn.Sequential(nn.Flatten(), *hidden, nn.Linear(128, NUM_CLASSES)))


class LSTM(Classifier):
    """One recurrent layer that predicts the next byte."""

    def __init__(self) -> None:
        super().__init__(nn.Linear(96, NUM_BYTES))
        self.embed, self.lstm = nn.Embedding(NUM_BYTES, 32), nn.LSTM(32, 96, batch_first=True)

    def forward(self, inputs: Tensor) -> Tensor:
        """Return logits for each position."""
        return super().forward(self.lstm(self.embed(inputs))[0])


class _Regressor(LightningModule):
    def training_step(self, batch: Sequence[Tensor]) -> Tensor:
        return mse_loss(self(batch[0]), batch[1])

    def validation_step(self, batch: Sequence[Tensor]) -> None:
        self.log("val/loss", mse_loss(self(batch[0]), batch[1]), sync_dist=True)

    def test_step(self, batch: Sequence[Tensor]) -> None:
        self.log("test/loss", mse_loss(self(batch[0]), batch[1]), sync_dist=True)


class Factorization(_Regressor):
    """Two embedding tables with dense gradients, of whose rows a batch uses few."""

    def __init__(self) -> None:
        super().__init__()
        self.users, self.items = (
            nn.Embedding.from_pretrained(0.1 * torch.randn(NUM_IDS, 16), freeze=False)
            for _ in range(2)
        )

    def forward(self, pairs: Tensor) -> Tensor:
        """Predict the rating of each pair of a user and an item."""
        return torch.sum(self.users(pairs[:, 0]) * self.items(pairs[:, 1]), dim=1)


class Regression(_Regressor):
    """One linear layer."""

    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(NUM_FEATURES, NUM_TARGETS)

    def forward(self, inputs: Tensor) -> Tensor:
        """Predict the targets."""
        outputs: Tensor = self.linear(inputs)
        return outputs


class _Rows(TensorDataset):
    __getitems__ = TensorDataset.__getitem__  # one lookup for a whole batch


class _Synthetic(LightningDataModule):
    """The same data for every seed. Lightning distributes the samples, and the seed decides their order."""

    def __init__(
        self,
        inputs: Tensor,
        clean: Tensor,
        num_held_out: int,
        generator: torch.Generator,
        batch_size: int = 64,
    ) -> None:
        super().__init__()
        self.batch_size = batch_size
        targets = clean + NOISE * torch.randn(clean.shape, generator=generator)
        ends = num_held_out, 2 * num_held_out
        self.val_set, self.test_set, self.train_set = map(
            _Rows, inputs.tensor_split(ends), targets.tensor_split(ends)
        )

    def train_dataloader(self) -> DataLoader[Any]:
        return DataLoader(
            self.train_set, self.batch_size, shuffle=True, drop_last=True, collate_fn=tuple
        )

    def val_dataloader(self) -> DataLoader[Any]:
        return DataLoader(self.val_set, 1250, collate_fn=tuple)

    def test_dataloader(self) -> DataLoader[Any]:
        return DataLoader(self.test_set, 1250, collate_fn=tuple)


class Ratings(_Synthetic):
    """Noisy entries of a matrix of rank 4, whose users and items occur with Zipf's frequencies."""

    def __init__(self, batch_size: int = 64) -> None:
        generator = torch.Generator().manual_seed(0)
        users, items = torch.randn(2, NUM_IDS, 4, generator=generator)
        frequencies = 1 / (10 + torch.randperm(NUM_IDS, generator=generator))
        pairs = frequencies.multinomial(240_000, replacement=True, generator=generator).view(-1, 2)
        ratings = (users[pairs[:, 0]] * items[pairs[:, 1]]).sum(1) / 2
        super().__init__(pairs, ratings, 10_000, generator, batch_size)


class LinearTargets(_Synthetic):
    """A noisy linear function of Gaussian features."""

    def __init__(self) -> None:
        generator = torch.Generator().manual_seed(0)
        inputs = torch.randn(35_000, NUM_FEATURES, generator=generator)
        weights = torch.randn(NUM_FEATURES, NUM_TARGETS, generator=generator) / NUM_FEATURES**0.5
        super().__init__(inputs, inputs @ weights, 5000, generator)
