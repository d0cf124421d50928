"""LoRA by hand: a network that knows upright digits learns to read them upside down, with a twentieth of the weights.

Each weight update is a product B·A. As in LoRA+, `param_groups` gives B a larger learning rate. RankMonitor recognizes
the factors by their conventional names and reports how much of its rank each adapter uses.
"""
# ruff: noqa: D102 - the methods are Lightning's

import sys

import torch
from lightning.pytorch import LightningModule, Trainer, seed_everything
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parametrize

from lightning_sgd import DigitsDataModule, RankMonitor, param_groups


class LoRA(nn.Module):
    """Adds a matrix of low rank to a weight; zero at first, so that the network begins as it was."""

    def __init__(self, weight: Tensor, rank: int = 4) -> None:
        super().__init__()
        rows, columns = weight.shape
        self.lora_A = nn.Parameter(torch.randn(rank, columns) / columns**0.5)
        self.lora_B = nn.Parameter(torch.zeros(rows, rank))

    def forward(self, weight: Tensor) -> Tensor:
        return weight + self.lora_B @ self.lora_A


class Reader(LightningModule):
    """Reads digits, upright or upside down."""

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(
            *(nn.Flatten(), nn.Linear(64, 256), nn.ReLU()),
            *(nn.Linear(256, 256), nn.ReLU(), nn.Linear(256, 10)),
        )
        self.upside_down = False

    def adapt(self) -> None:
        """Freeze all weights, and give each matrix a low-rank update."""
        self.requires_grad_(False)
        for layer in self.net:
            if isinstance(layer, nn.Linear):
                parametrize.register_parametrization(layer, "weight", LoRA(layer.weight))
        self.upside_down = True

    def forward(self, images: Tensor) -> Tensor:
        logits: Tensor = self.net(images.flatten(1).flip(1) if self.upside_down else images)
        return logits

    def training_step(self, batch: list[Tensor]) -> Tensor:
        images, labels = batch
        return cross_entropy(self(images), labels)

    def validation_step(self, batch: list[Tensor]) -> None:
        images, labels = batch
        self.log("val/accuracy", (self(images).argmax(1) == labels).float().mean())

    def configure_optimizers(self) -> torch.optim.Optimizer:
        faster = [{"params": r"\.lora_B$", "lr": 1e-2}] if self.upside_down else []
        return torch.optim.AdamW(param_groups(self, faster), lr=1e-3)


def train(model: Reader) -> None:
    """Train for some epochs, and print the accuracy."""
    trainer = Trainer(
        max_epochs=1 if "--quick" in sys.argv else 8,
        accelerator="cpu",
        callbacks=[RankMonitor()],
        logger=False,
        enable_checkpointing=False,
    )
    trainer.fit(model, DigitsDataModule(batch_size=16))
    trained = sum(param.numel() for param in model.parameters() if param.requires_grad)
    accuracy = trainer.callback_metrics["val/accuracy"]
    print(f"{trained} trained weights, accuracy {accuracy:.1%}")


seed_everything(0)
model = Reader()
train(model)
model.adapt()
train(model)
