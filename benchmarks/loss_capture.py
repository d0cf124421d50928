"""Measure the peak memory and step time of capturing per-sample losses, relative to the plain run.

export MALLOC_ARENA_MAX=1 MALLOC_TRIM_THRESHOLD_=1000000000 MALLOC_MMAP_THRESHOLD_=33554432
python -m benchmarks.loss_capture --output docs/results/loss_capture.md

Without those settings of glibc, page faults change the time of a run with large tensors by up to a third.

Memory is the peak of all tensors during `fit`, weights included, from the profiler's allocation events. Time is the
median CPU time of a step in runs that take turns; the first two steps check the loss, and are listed apart.
"""

from __future__ import annotations

import gc
import logging
import time
import warnings
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import accumulate
from statistics import median
from tempfile import TemporaryDirectory
from threading import Semaphore
from typing import Any

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from torch import Tensor, nn
from torch.nn import functional
from torch.profiler import ProfilerActivity, profile
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset
from transformers import LlamaConfig, LlamaForCausalLM

from benchmarks._shared import argument_parser, publish, table_head
from lightning_sgd import HardSampleMonitor, PrioritySampling

BATCH_SIZE, LENGTH, WIDTH, NUM_STEPS = 8, 64, 64, 16
CALLBACKS: dict[str, Callable[[], Callback]] = {
    "plain": Callback,
    "`HardSampleMonitor`": lambda: HardSampleMonitor(save_figure=False),
    "`PrioritySampling`": lambda: PrioritySampling(save_figure=False),
}
# Vocabulary, blocks, how they run, and the loss.
WORKLOADS = {
    "Llama, 4 layers": (64, 4, "llama", "torch"),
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
    """Classify each token."""

    def __init__(self, num_classes: int, depth: int, mode: str, loss: str) -> None:
        super().__init__()
        self.embedding, self.head = nn.Embedding(64, WIDTH), nn.Linear(WIDTH, num_classes)
        self.blocks = nn.ModuleList(Block() for _ in range(depth))
        for part in (self.embedding, self.blocks):
            part.requires_grad_(mode != "frozen")
        self.mode, self.loss = mode, loss

    def training_step(self, batch: Any) -> Tensor:
        """Return the mean loss of the labeled tokens."""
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


class Llama(LightningModule):
    """Predict the next token with the loss of a Hugging Face model."""

    def __init__(self, num_classes: int, depth: int) -> None:
        super().__init__()
        sizes = {"hidden_size": WIDTH, "intermediate_size": 2 * WIDTH, "num_attention_heads": 4}
        config = LlamaConfig(
            vocab_size=num_classes, num_hidden_layers=depth, use_cache=False, **sizes
        )
        self.net = LlamaForCausalLM(config)

    def training_step(self, batch: Any) -> Tensor:
        """Return the model's own loss."""
        loss: Tensor = self.net(input_ids=batch[0], labels=batch[1]).loss
        return loss

    configure_optimizers = Tagger.configure_optimizers


class Turns(Callback):
    """Let runs in several threads take turns of one step, so that all see the same load, and time the steps."""

    def __init__(self, own: Semaphore, following: Semaphore) -> None:
        self.own, self.following, self.times = own, following, list[float]()

    def on_train_batch_start(self, *_: Any) -> None:
        """Wait for the other runs."""
        self.times.append(time.thread_time())
        self.following.release()
        if not self.own.acquire(timeout=600):
            raise RuntimeError("Another run has failed.")


def fit(workload: tuple[int, int, str, str], *callbacks: Callback) -> None:
    """Train for two epochs."""
    torch.manual_seed(0)
    tokens, tags = torch.randint(64, (2, BATCH_SIZE * NUM_STEPS // 2, LENGTH))
    tags[:, -8:] = -100
    model = Llama(*workload[:2]) if workload[2] == "llama" else Tagger(*workload)
    with TemporaryDirectory() as folder:
        Trainer(
            accelerator="cpu",
            max_epochs=2,
            callbacks=list(callbacks),
            default_root_dir=folder,
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        ).fit(model, DataLoader(TensorDataset(tokens, tags), BATCH_SIZE))


def step_times(workload: tuple[int, int, str, str]) -> list[list[float]]:
    """Return the seconds of each step, for each of the callbacks."""

    def run(make: Callable[[], Callback], turns: Turns) -> list[float]:
        turns.own.acquire()
        fit(workload, make(), turns)
        turns.following.release()
        return torch.tensor(turns.times, dtype=torch.float64).diff().tolist()

    gates = [Semaphore(1), Semaphore(0), Semaphore(0)]
    with ThreadPoolExecutor(3, initializer=torch.set_num_threads, initargs=(1,)) as pool:
        return list(pool.map(run, CALLBACKS.values(), map(Turns, gates, gates[1:] + gates[:1])))


def peak_bytes(workload: tuple[int, int, str, str], callback: Callback) -> int:
    """Return the largest sum of the allocations of a run."""
    gc.collect()  # or freeing the previous run would count
    with profile(activities=[ProfilerActivity.CPU], profile_memory=True) as profiler:
        fit(workload, callback)
    events = [x for x in profiler.profiler.kineto_results.events() if x.name() == "[memory]"]
    return int(max(accumulate(x.nbytes() for x in sorted(events, key=lambda x: x.start_ns()))))


def main() -> None:
    """Measure and print."""
    parser = argument_parser(__doc__, output="FILE")
    parser.add_argument("--rounds", type=int, default=3, help="number of runs per callback")
    parser.add_argument("--only", default="", help="a part of the names of the workloads")
    options = parser.parse_args()
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", message="(?!HardSampleMonitor|PrioritySampling)")
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    names = [f"{name}: memory, step, checked step" for name in list(CALLBACKS)[1:]]
    lines = [table_head("transformer", "plain: MB, ms", *names)]
    for name, workload in WORKLOADS.items():
        if options.only not in name:
            continue
        peaks = [peak_bytes(workload, make()) for make in CALLBACKS.values()]
        rounds = [step_times(workload) for _ in range(options.rounds)]
        steps = [median(x for runs in rounds for x in runs[k][2:]) for k in range(3)]
        checks = [median(runs[k][1] for runs in rounds) for k in range(3)]
        cells = [
            f"{peaks[k] / peaks[0]:.2f}×, {steps[k] / steps[0]:.2f}×, {checks[k] / steps[0]:.1f}×"
            for k in (1, 2)
        ]
        lines.append(
            f"| {name} | {peaks[0] / 1e6:.1f}, {1e3 * steps[0]:.0f} | {' | '.join(cells)} |"
        )
    publish(options.output, "\n".join(lines))


if __name__ == "__main__":
    main()
