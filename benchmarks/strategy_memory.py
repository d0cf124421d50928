"""Measure the peak memory of rank 0 in training and in saving one file, beside DDP. Requires Linux and glibc.

python -m benchmarks.strategy_memory --output docs/results/strategy_memory.md
"""

from __future__ import annotations

import ctypes
import gc
import multiprocessing
import os
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from textwrap import fill
from threading import Event, Thread
from typing import Any, NamedTuple

os.environ.setdefault("OMP_NUM_THREADS", "1")

import torch
import torch._dynamo  # optimizers import it, which is not to be measured
from lightning.fabric.plugins.environments.lightning import find_free_network_port
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.strategies import DDPStrategy
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from benchmarks._shared import argument_parser, command, publish, silence, table_head
from benchmarks._strategies import DEFAULTS, VARIANTS
from benchmarks.checkpoint_memory import M_MMAP_THRESHOLD, reset_peak, resident
from lightning_sgd import ByzantineStrategy, LocalSGDStrategy
from lightning_sgd._system.processes import START_METHOD

DEPTH = 12
NUM_STEPS = 21
"""The second moments have been matched by then, and every strategy is between two rounds."""
STRATEGIES: dict[str, Callable[[], Any]] = {
    "DDP": DDPStrategy,
    **DEFAULTS,
    **VARIANTS,
    "Byzantine, `cclip`": partial(ByzantineStrategy, "cclip"),
    "Local SGD, FSDP2": partial(LocalSGDStrategy, ranks_per_replica=2),
}


class Peaks(NamedTuple):
    """Anonymous memory of rank 0 in copies of the weights, and the time of the slowest save."""

    training: float
    saving: float
    seconds: float


class MLP(LightningModule):
    """Square layers, trained with fused AdamW."""

    def __init__(self, width: int, is_sharded: bool) -> None:
        super().__init__()
        self.net = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(DEPTH)))
        self.is_sharded = is_sharded

    def configure_model(self) -> None:
        """Shard each layer."""
        for part in (*self.net, self.net) if self.is_sharded else ():
            assert self.device_mesh is not None
            fully_shard(part, mesh=self.device_mesh["data_parallel"])

    def training_step(self, batch: torch.Tensor) -> torch.Tensor:
        """Return the mean square of the output."""
        loss: torch.Tensor = self.net(batch).square().mean()
        return loss

    def validation_step(self, batch: torch.Tensor) -> None:
        """Run the model."""
        self.net(batch)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Return AdamW."""
        return torch.optim.AdamW(self.parameters(), fused=True)


class Measure(Callback):
    """Saves between two rounds, and keeps the peaks of training and of saving apart."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.training = 0
        self.saving = 0
        self.seconds = 0.0

    def on_train_batch_end(self, trainer: Trainer, *_: Any) -> None:
        """Save while there are gradients."""
        if trainer.global_step == NUM_STEPS:
            # Only before the first save, whose mapped files would count toward the peak.
            self.training = resident("VmHWM") - resident("RssFile")
            self.save(trainer)

    def on_validation_end(self, trainer: Trainer, *_: Any) -> None:
        """Save while the mean model is in place, as ``ModelCheckpoint`` does."""
        if trainer.global_step == NUM_STEPS:
            self.save(trainer)

    def save(self, trainer: Trainer) -> None:
        """Save under a thread that polls: the system's peak would count the mapped files too."""
        is_done = Event()

        def poll() -> None:
            while trainer.is_global_zero and not is_done.wait(0.001):
                self.saving = max(self.saving, resident("RssAnon"))

        (thread := Thread(target=poll)).start()
        begin = time.perf_counter()
        trainer.save_checkpoint(self.path)
        self.seconds = max(self.seconds, time.perf_counter() - begin)
        is_done.set()
        thread.join()


def run_rank(rank: int, name: str, width: int, path: Path, results: Any) -> None:
    """Train, validate and save."""
    os.environ["LOCAL_RANK"] = str(rank)
    reset_peak()
    base, peaks = resident("RssAnon"), Measure(path)
    trainer = Trainer(
        accelerator="cpu",
        devices=int(os.environ["WORLD_SIZE"]),
        strategy=STRATEGIES[name](),
        max_steps=NUM_STEPS,
        val_check_interval=NUM_STEPS // 3,
        check_val_every_n_epoch=None,
        limit_val_batches=1,
        callbacks=[peaks],
        barebones=True,
    )
    torch.manual_seed(0)
    data = DataLoader(torch.randn(64, width))  # type: ignore[arg-type,var-annotated]  # a tensor is a data set
    trainer.fit(MLP(width, is_sharded="FSDP2" in name), data, data)
    peaks.save(trainer)
    if rank == 0:
        copy = 4 * DEPTH * width * (width + 1)
        training, saving = (peaks.training - base) / copy, (peaks.saving - base) / copy
        results.put(Peaks(training, saving, peaks.seconds))


def measure(name: str, num_ranks: int, width: int) -> Peaks:
    """Run a strategy in new processes."""
    context: Any = multiprocessing.get_context(START_METHOD)
    results = context.SimpleQueue()
    os.environ.update(WORLD_SIZE=str(num_ranks), MASTER_PORT=str(find_free_network_port()))
    with tempfile.TemporaryDirectory() as folder:
        args = name, width, Path(folder, "saved.ckpt"), results
        ranks = [context.Process(target=run_rank, args=(r, *args)) for r in range(num_ranks)]
        for process in ranks:
            process.start()
        for process in ranks:
            process.join()
    if any(process.exitcode for process in ranks):
        raise RuntimeError(f"{name} failed on {num_ranks} ranks.")
    peaks: Peaks = results.get()
    print(name, num_ranks, peaks, file=sys.stderr)
    return peaks


def main() -> None:
    """Measure, and print the page."""
    parser = argument_parser(__doc__, output="FILE")
    parser.add_argument("--width", type=int, default=768)
    parser.add_argument("--num-ranks", type=int, default=4)
    parser.add_argument("--only", default="", help="a part of the rows to measure beside DDP")
    args = parser.parse_args()
    silence()
    # Freed tensors then return to the system, and cannot hide later allocations.
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 2**16)
    gc.freeze()  # or every rank's collections would copy the pages of the imported modules
    names = [name for name in STRATEGIES if name == "DDP" or args.only in name]
    found = {name: measure(name, args.num_ranks, args.width) for name in names}
    ddp = found["DDP"]
    rows = [table_head("strategy", "training", "above DDP", "saving", "time to save")]
    for name, peaks in found.items():
        above = peaks.training - ddp.training, peaks.saving - peaks.training
        cells = " | ".join(f"{round(each, 1) + 0.0:+.1f}" for each in above)
        ratio = peaks.seconds / ddp.seconds
        rows.append(f"| {name} | {peaks.training:.1f} | {cells} | {ratio:.1f}× |")
    conditions = (
        f"Peak anonymous memory of rank 0 of {args.num_ranks} gloo ranks, in copies of the weights: "
        f"{4e-6 * DEPTH * args.width**2:.0f} MB in {DEPTH} layers, with fused AdamW. Weights, gradients and moments "
        f"take 4 copies, and DDP's buckets 1. Each run takes {NUM_STEPS} steps and three validations. "
        "*Saving* is the peak above that of training, polled every millisecond, of three single-file checkpoints: "
        "between two rounds, in validation and after `fit`. Its time is a multiple of DDP's, whose file holds one "
        "replica. FSDP2 shards over 2 ranks. One run each."
    )
    publish(args.output, command(), "\n".join(rows), fill(conditions, 120))


if __name__ == "__main__":
    main()
