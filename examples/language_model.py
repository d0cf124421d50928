"""A small transformer that learns this repository's licence letter by letter, from batches as Hugging Face makes them.

Shows `param_groups`, and two callbacks that need no change of the module: PrioritySampling draws hard lines more often,
RankMonitor watches the weights.
"""
# ruff: noqa: D102 - the methods are Lightning's

import sys
from pathlib import Path

import torch
from lightning.pytorch import LightningModule, Trainer, seed_everything
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

from lightning_sgd import PrioritySampling, RankMonitor, param_groups

LENGTH, WIDTH = 64, 64
LINES = (Path(__file__).parents[1] / "LICENSE").read_text(encoding="utf-8").splitlines()
LETTERS = sorted({letter for line in LINES for letter in line})


def encode(line: str) -> dict[str, Tensor]:
    """One sample: tokens, a mask for the padding, and labels, which are -100 where nothing is to be learned."""
    known = [LETTERS.index(letter) for letter in line[:LENGTH]]
    padding = LENGTH - len(known)
    return {
        "input_ids": torch.tensor(known + [0] * padding),
        "attention_mask": torch.tensor([1] * len(known) + [0] * padding),
        "labels": torch.tensor(known + [-100] * padding),
    }


class LanguageModel(LightningModule):
    """Two layers of attention; the loss is computed as in the causal models of Hugging Face."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(len(LETTERS), WIDTH)
        self.positions = nn.Parameter(0.02 * torch.randn(LENGTH, WIDTH))
        layer = nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, dropout=0.0, batch_first=True)
        self.encoder = nn.TransformerEncoder(layer, 2)
        self.head = nn.Linear(WIDTH, len(LETTERS))

    def forward(self, input_ids: Tensor, attention_mask: Tensor) -> Tensor:
        later = torch.ones(LENGTH, LENGTH, dtype=torch.bool, device=self.device).triu(1)
        hidden = self.embed(input_ids) + self.positions
        hidden = self.encoder(hidden, mask=later, src_key_padding_mask=attention_mask == 0)
        logits: Tensor = self.head(hidden)
        return logits

    def training_step(self, batch: dict[str, Tensor]) -> Tensor:
        logits = self(batch["input_ids"], batch["attention_mask"])
        shifted, following = logits[:, :-1].contiguous(), batch["labels"][:, 1:].contiguous()
        loss = cross_entropy(shifted.view(-1, len(LETTERS)), following.view(-1))
        self.log("train/loss", loss, on_step=False, on_epoch=True, prog_bar=True)
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        groups = param_groups(
            self, [{"params": "^embed|^positions", "lr": 1e-2}], decay_norms_and_biases=False
        )
        return torch.optim.AdamW(groups, lr=3e-3, weight_decay=0.1)


seed_everything(0)
samples = [encode(line) for line in LINES if len(line) > 1]
trainer = Trainer(
    max_epochs=2 if "--quick" in sys.argv else 15,
    accelerator="cpu",
    callbacks=[PrioritySampling(), RankMonitor()],
    logger=False,
    enable_checkpointing=False,
)
trainer.fit(LanguageModel(), DataLoader(samples, batch_size=16, shuffle=True))  # type: ignore[arg-type]  # any list
print(
    f"loss {trainer.callback_metrics['train/loss']:.2f}, at random {torch.tensor(len(LETTERS)).log():.2f}"
)
