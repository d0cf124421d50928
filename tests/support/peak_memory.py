"""Measure the memory of a rank in copies of the weights. Ranks of a fork server can import this module."""

import ctypes
import gc
import os
from pathlib import Path

import torch
from lightning.pytorch import LightningModule
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from lightning_sgd._tensors import devices
from lightning_sgd.strategies._comm import checkpoint_parts
from support.replica_checkpoints import make_trainer

DEPTH, WIDTH = 24, 362
COPY = 4 * DEPTH * WIDTH * (WIDTH + 1)


class Wide(LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(DEPTH)))

    def training_step(self, batch):
        return self.net(batch).square().mean()

    def validation_step(self, batch):
        self.net(batch)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), fused=True)


class ShardedWide(Wide):
    def configure_model(self):
        for part in (*self.net, self.net):
            fully_shard(part, mesh=self.device_mesh["data_parallel"])


def copies(name):
    lines = Path("/proc/self/status").read_text(encoding="utf-8").splitlines()
    return 1024 * next(int(line.split()[1]) for line in lines if line.startswith(name)) / COPY


def fit_wide(folder, strategy, module=Wide, **settings):
    """Train until between two rounds; chunks and frames are as small beside this model as beside a large one."""
    ctypes.CDLL(None).mallopt(-3, 2**16)  # M_MMAP_THRESHOLD: freed tensors return to the system
    devices.CPU_CHUNK, checkpoint_parts.FRAME_BYTES = 2**15, 2**18
    torch.manual_seed(0)
    run = make_trainer(
        folder,
        int(os.environ["WORLD_SIZE"]),
        strategy,
        max_steps=5,
        val_check_interval=3,
        **settings,
    )
    data = DataLoader(torch.randn(32, WIDTH))
    run.fit(module(), data, data)
    return run


def peaks(folder, warmup, runs, rank):
    """Return the peak of each run, which is a strategy and its number of validation batches."""

    def peak(strategy, num_val_batches):
        gc.collect()
        Path("/proc/self/clear_refs").write_text("5", encoding="utf-8")
        before = copies("RssAnon")
        fit_wide(folder, strategy, limit_val_batches=num_val_batches)
        return copies("VmHWM") - copies("RssFile") - before

    gc.freeze()
    peak(warmup, 1)  # imports and caches
    return {name: peak(*run) for name, run in runs.items()}
