"""A user's script: a recurrent language model under a plain LightningCLI, with a clock of its own."""

import json
import os
import time
from pathlib import Path
from typing import Any

import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.cli import LightningCLI
from torch import Tensor, nn

from lightning_sgd.study.data import TextDataModule
from lightning_sgd.study.models import WarmupCosine

SKIPPED = 8
"""Steps that count toward the time of the run, but not toward the step time."""


class Recurrent(LightningModule):
    """Two GRU layers that predict the next byte. Writes ``result.json`` to the Trainer's root folder."""

    def __init__(
        self,
        width: int = 256,
        lr: float = 0.005,
        has_average: bool = False,
        has_bigrams: bool = False,
    ) -> None:
        super().__init__()
        self.embed, self.head = nn.Embedding(256, width), nn.Linear(width, 256)
        self.gru, self.lr = nn.GRU(width, width, 2, batch_first=True), lr
        self.times: list[float] = []
        self.bigrams = nn.Embedding(256**2, width, sparse=True) if has_bigrams else None
        for index, param in enumerate(self.parameters() if has_average else ()):
            self.register_buffer(f"average{index}", param.detach().clone())

    def training_step(self, batch: tuple[Tensor, Tensor]) -> Tensor:
        """Return the cross-entropy."""
        inputs = self.embed(text := batch[0])
        if self.bigrams is not None:
            inputs = inputs + self.bigrams(text + 256 * nn.functional.pad(text[:, :-1], (1, 0)))
        logits = self.head(self.gru(inputs)[0])
        return nn.functional.cross_entropy(logits.flatten(0, 1), batch[1].flatten())

    def configure_optimizers(self) -> Any:
        """Return AdamW, or Adagrad for sparse gradients, and a cosine schedule over the run."""
        kind = torch.optim.AdamW if self.bigrams is None else torch.optim.Adagrad
        optimizer = kind(self.parameters(), self.lr)
        schedule = WarmupCosine(optimizer, self.trainer.max_steps)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    def on_train_batch_start(self, *_: Any) -> None:
        """Read the clock."""
        self.times.append(time.perf_counter())

    def on_train_batch_end(self, *_: Any) -> None:
        """Update the moving average of the weights, if there is one."""
        for average, param in zip(self.buffers(), self.parameters(), strict=False):
            average.lerp_(param.detach(), 0.01)

    @torch.no_grad()
    def on_train_end(self) -> None:
        """Evaluate the final average, whose exchange counts toward the time of the run."""
        seconds = time.perf_counter() - self.times[0]
        if self.global_rank:
            return
        steady = self.times[SKIPPED - 1 :]
        batches = list(TextDataModule().test_dataloader())
        total = sum(len(batch[0]) * float(self.training_step(batch)) for batch in batches)
        result = {
            "steps": self.global_step,
            "seconds": round(seconds, 2),
            "step_ms": round(1e3 * (steady[-1] - steady[0]) / (len(steady) - 1), 1),
            "loss": round(total / sum(len(batch[0]) for batch in batches), 4),
        }
        file = Path(self.trainer.default_root_dir, "result.json")
        file.write_text(json.dumps(result), encoding="utf-8")


if __name__ == "__main__":
    os.sched_setaffinity(0, [sorted(os.sched_getaffinity(0))[int(os.environ.get("RANK", "0"))]])
    LightningCLI(Recurrent, TextDataModule, seed_everything_default=0)
