"""Measure the peak memory and step time of capturing per-sample losses, relative to the plain run.

python benchmarks/loss_capture.py --output docs/results/loss_capture.md

Memory is the peak of all tensors during `fit`, weights included, from the profiler's allocation events. Time is the
median CPU time of a step over interleaved runs; the first two steps check the loss, and are listed apart.
"""

from __future__ import annotations

import argparse
import gc
import logging
import time
import warnings
from collections.abc import Callable
from itertools import accumulate
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from torch import Tensor, nn
from torch.nn import functional
from torch.profiler import ProfilerActivity, profile
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import HardSampleMonitor, PrioritySampling
from lightning_sgd._system.terminal import speak_to_any_terminal

BATCH_SIZE, LENGTH, WIDTH, NUM_STEPS = 8, 64, 64, 8
CALLBACKS: dict[str, Callable[[], Callback]] = {
    "plain": Callback,
    "`HardSampleMonitor`": lambda: HardSampleMonitor(save_figure=False),
    "`PrioritySampling`": lambda: PrioritySampling(save_figure=False),
}
# Vocabulary, blocks, how they run, and the loss.
WORKLOADS = {
    "12 blocks": (64, 12, "plain", "torch"),
    "12 blocks, checkpointed": (64, 12, "checkpointed", "torch"),
    "12 blocks, frozen": (64, 12, "frozen", "torch"),
    "12 blocks, a term without a target": (64, 12, "plain", "penalty"),
    "8,192 classes": (8192, 2, "plain", "torch"),
    "8,192 classes, masked by hand": (8192, 2, "plain", "masked"),
    "8,192 classes, selected by a mask": (8192, 2, "plain", "selected"),
}


class Block(nn.Module):
    """A transformer block whose torch calls are all visible to a function mode."""

    def __init__(self) -> None:
        super().__init__()
        self.norm, self.qkv = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH)
        self.mlp = nn.Sequential(
            nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH)
        )

    def forward(self, x: Tensor) -> Tensor:
        """Attend with four heads, and apply the MLP."""
        heads = self.qkv(self.norm(x)).unflatten(2, (3, 4, -1)).permute(2, 0, 3, 1, 4)
        x = x + functional.scaled_dot_product_attention(*heads).transpose(1, 2).flatten(2)
        result: Tensor = x + self.mlp(x)
        return result


class Tagger(LightningModule):
    """Classify each token, and note the CPU time of each step."""

    def __init__(self, num_classes: int, depth: int, mode: str, loss: str) -> None:
        super().__init__()
        self.embedding, self.head = nn.Embedding(64, WIDTH), nn.Linear(WIDTH, num_classes)
        self.blocks = nn.ModuleList(Block() for _ in range(depth))
        for part in (self.embedding, self.blocks):
            part.requires_grad_(mode != "frozen")
        self.mode, self.loss, self.times = mode, loss, list[float]()

    def training_step(self, batch: Any) -> Tensor:
        """Return the mean loss of the labeled tokens."""
        self.times.append(time.process_time())
        tokens, tags = batch
        x, mask = self.embedding(tokens), tags >= 0
        for block in self.blocks:
            x = (
                checkpoint(block, x, use_reentrant=False)
                if self.mode == "checkpointed"
                else block(x)
            )
        if self.loss == "selected":
            return functional.cross_entropy(self.head(x[mask]), tags[mask])
        reduction = "none" if self.loss == "masked" else "mean"
        loss: Tensor = functional.cross_entropy(
            self.head(x).flatten(0, 1), tags.flatten(), reduction=reduction
        )
        if self.loss == "masked":
            loss = loss.sum() / mask.sum()
        if self.loss == "penalty":
            loss = loss + 0.01 * x.square().mean()
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Return SGD, which adds no state to the plain run's memory."""
        return torch.optim.SGD([p for p in self.parameters() if p.requires_grad], lr=0.01)


def fit(workload: tuple[int, int, str, str], callback: Callback) -> list[float]:
    """Train for two epochs, and return the seconds of each step."""
    torch.manual_seed(0)
    tokens, tags = torch.randint(64, (2, BATCH_SIZE * NUM_STEPS // 2, LENGTH))
    tags[:, -8:] = -100
    model = Tagger(*workload)
    with TemporaryDirectory() as folder:
        Trainer(
            accelerator="cpu",
            max_epochs=2,
            callbacks=[callback],
            default_root_dir=folder,
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        ).fit(model, DataLoader(TensorDataset(tokens, tags), BATCH_SIZE))
    return torch.tensor(model.times, dtype=torch.float64).diff().tolist()


def peak_bytes(workload: tuple[int, int, str, str], callback: Callback) -> int:
    """Return the largest sum of the allocations of a run."""
    gc.collect()  # or freeing the previous run would count
    with profile(activities=[ProfilerActivity.CPU], profile_memory=True) as profiler:
        fit(workload, callback)
    events = [x for x in profiler.profiler.kineto_results.events() if x.name() == "[memory]"]
    return int(max(accumulate(x.nbytes() for x in sorted(events, key=lambda x: x.start_ns()))))


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description="Measure the cost of capturing per-sample losses.")
    parser.add_argument("--rounds", type=int, default=3, help="number of interleaved runs")
    parser.add_argument("--output", type=Path, help="also write the table there")
    options = parser.parse_args()
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", message="(?!HardSampleMonitor|PrioritySampling)")
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    names = [f"{name}: memory, step, checked step" for name in list(CALLBACKS)[1:]]
    lines = [f"| transformer | plain: MB, ms | {' | '.join(names)} |", "|---" * 4 + "|"]
    for name, workload in WORKLOADS.items():
        peaks = [peak_bytes(workload, make()) for make in CALLBACKS.values()]
        rounds = [
            [fit(workload, make()) for make in CALLBACKS.values()] for _ in range(options.rounds)
        ]
        steps = [median(x for runs in rounds for x in runs[k][2:]) for k in range(3)]
        checks = [median(runs[k][1] for runs in rounds) for k in range(3)]
        cells = [
            f"{peaks[k] / peaks[0]:.2f}×, {steps[k] / steps[0]:.2f}×, {checks[k] / steps[0]:.1f}×"
            for k in (1, 2)
        ]
        lines.append(
            f"| {name} | {peaks[0] / 1e6:.1f}, {1e3 * steps[0]:.0f} | {' | '.join(cells)} |"
        )
    text = "\n".join(lines) + "\n"
    print(text)
    if options.output:
        options.output.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    speak_to_any_terminal()
    main()
