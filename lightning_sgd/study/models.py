"""The networks of the workloads, and their learning rate schedule."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise

import torch
from lightning.pytorch import LightningModule
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import expect, expect_whole

NUM_PIXELS = 28 * 28
NUM_CLASSES = 10
NUM_BYTES = 256


class Classifier(LightningModule):
    """Minimize the cross-entropy of ``net``, and log loss and accuracy on validation and test data."""

    def __init__(self, net: nn.Module, loss_scale: float = 1.0) -> None:
        super().__init__()
        self.net = net
        self.loss_scale = loss_scale

    def forward(self, inputs: Tensor) -> Tensor:
        """Return logits, with the classes in the last dimension."""
        logits: Tensor = self.net(inputs)
        return logits

    def training_step(self, batch: Sequence[Tensor]) -> Tensor:
        """Return the loss."""
        inputs, labels = batch
        logits = self(inputs)
        loss = cross_entropy(logits.flatten(0, -2), labels.flatten())
        return loss if self.loss_scale == 1 else self.loss_scale * loss

    def validation_step(self, batch: Sequence[Tensor]) -> None:
        """Log ``val/loss`` and ``val/accuracy``, in percent."""
        self._evaluate("val", *batch)

    def test_step(self, batch: Sequence[Tensor]) -> None:
        """Log ``test/loss`` and ``test/accuracy``, in percent."""
        self._evaluate("test", *batch)

    def _evaluate(self, stage: str, inputs: Tensor, labels: Tensor) -> None:
        logits = self(inputs).flatten(0, -2)
        labels = labels.flatten()
        metrics = {
            f"{stage}/loss": cross_entropy(logits, labels),
            f"{stage}/accuracy": 100 * (logits.argmax(-1) == labels).float().mean(),
        }
        self.log_dict(metrics, batch_size=len(labels), sync_dist=True)


@check_arguments
class MLP(Classifier):
    """A ReLU network for 28×28 images of ten classes.

    Args:
        hidden_sizes: Width of each hidden layer.
        loss_scale: Factor on the training loss.
    """

    def __init__(self, hidden_sizes: Sequence[int] = (256,), loss_scale: float = 1.0) -> None:
        sizes = [NUM_PIXELS, *hidden_sizes]
        hidden = (layer for a, b in pairwise(sizes) for layer in (nn.Linear(a, b), nn.ReLU()))
        net = nn.Sequential(nn.Flatten(), *hidden, nn.Linear(sizes[-1], NUM_CLASSES))
        super().__init__(net, loss_scale)


class _NormalizedMLP(Classifier):
    """Three batch-normalized hidden layers of 64 units, as in the paper on the low-rank bias but smaller."""

    def __init__(self) -> None:
        hidden = (
            layer
            for a, b in pairwise((NUM_PIXELS, 64, 64, 64))
            for layer in (nn.Linear(a, b, bias=False), nn.BatchNorm1d(b), nn.ReLU())
        )
        super().__init__(nn.Sequential(nn.Flatten(), *hidden, nn.Linear(64, NUM_CLASSES)))


@check_arguments
class CNN(Classifier):
    """Two strided convolutions and a hidden linear layer, each batch-normalized, for 28×28 images of ten classes.

    Args:
        width: Channels of the first convolution. The second has twice as many, and the linear layer eight times.
    """

    def __init__(self, width: int = 16) -> None:
        net = nn.Sequential(
            *(nn.Conv2d(1, width, 6, 3, 1, bias=False), nn.BatchNorm2d(width), nn.ReLU()),
            *(nn.Conv2d(width, 2 * width, 3, 2, bias=False), nn.BatchNorm2d(2 * width), nn.ReLU()),
            nn.Flatten(),
            *(nn.Linear(32 * width, 8 * width, bias=False), nn.BatchNorm1d(8 * width), nn.ReLU()),
            nn.Linear(8 * width, NUM_CLASSES),
        )
        super().__init__(net)


@check_arguments
class LanguageModel(Classifier):
    """A pre-norm causal transformer that predicts the next byte.

    Args:
        width: Size of the embeddings, a multiple of the four heads.
        num_layers: Number of transformer layers.
        max_length: Longest input.
    """

    def __init__(self, width: int = 64, num_layers: int = 2, max_length: int = 32) -> None:
        super().__init__(_Transformer(width, num_layers, max_length))


class _Transformer(nn.Module):
    def __init__(self, width: int, num_layers: int, max_length: int) -> None:
        super().__init__()
        self.embed = nn.Embedding(NUM_BYTES, width)
        self.positions = nn.Parameter(torch.randn(max_length, width))
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(width, 4, 4 * width, 0.0, batch_first=True, norm_first=True)
            for _ in range(num_layers)
        )
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, NUM_BYTES))

    def forward(self, tokens: Tensor) -> Tensor:
        length = tokens.shape[1]
        mask = nn.Transformer.generate_square_subsequent_mask(length, tokens.device)
        hidden = self.embed(tokens) + self.positions[:length]
        for layer in self.layers:
            hidden = layer(hidden, mask, is_causal=True)
        logits: Tensor = self.head(hidden)
        return logits


class WarmupCosine(LambdaLR):
    """Raise the learning rate linearly, then decay it to zero along a cosine, at every step.

    Args:
        num_steps: Length of the schedule; keep it equal to ``trainer.max_steps``.
        warmup: Fraction of the steps that warm up.
    """

    interval = "step"

    def __init__(self, optimizer: Optimizer, num_steps: int, warmup: float = 0.05) -> None:
        expect_whole(num_steps, 1, "num_steps", "Use trainer.max_steps.")
        expect(0 <= warmup < 1, "warmup", "in [0, 1)", warmup, "It is a fraction of the steps.")
        rising = int(warmup * num_steps)

        def factor(step: int) -> float:
            if step < rising:
                return (step + 1) / rising
            if step > num_steps:
                raise ValueError(
                    f"WarmupCosine ended after num_steps={num_steps}, but training continues. "
                    "Set it to trainer.max_steps."
                )
            return (1 + math.cos(math.pi * (step - rising) / (num_steps - rising))) / 2

        super().__init__(optimizer, factor)
