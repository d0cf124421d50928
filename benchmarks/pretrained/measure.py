"""Measure one run in fresh processes, with the kernel's counters of memory and bytes (Linux only)."""

from __future__ import annotations

import ctypes
import os
import re
import tempfile
import time
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch.multiprocessing as mp
from lightning.fabric.plugins.environments.lightning import find_free_network_port
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.utilities import rank_zero_only
from torch.multiprocessing.spawn import start_processes

from benchmarks.checkpoint_memory import M_MMAP_THRESHOLD, reset_peak, resident
from lightning_sgd import NoEffectWarning
from lightning_sgd._system.processes import START_METHOD

WARM_UP = 2
QUIET: dict[str, Any] = {
    "accelerator": "cpu",
    "num_sanity_val_steps": 0,
    "limit_val_batches": 1,
    "enable_checkpointing": False,
    "enable_progress_bar": False,
    "enable_model_summary": False,
}


@dataclass(frozen=True)
class Cost:
    """What a run cost its most expensive rank."""

    step_seconds: float
    run_seconds: float
    peak_bytes: float
    sent_bytes: float
    checkpoint_bytes: float


def _counter(file: str, name: str) -> int:
    return int(
        re.findall(rf"{name}:\s*(\d+)", Path("/proc/self", file).read_text(encoding="utf-8"))[0]
    )


class Meter(Callback):
    """Read the clock and the bytes written, sockets included, before each batch; save one checkpoint in mid-run."""

    def __init__(self, checkpoint: Path) -> None:
        self.checkpoint = checkpoint
        self.readings: list[tuple[float, int]] = []
        self.peak_before_saving = 0.0

    def on_train_start(self, trainer: Any, pl_module: LightningModule) -> None:
        """Reject a monitor that would only look cheap because it measures nothing."""
        for monitor in (each for each in trainer.callbacks if hasattr(each, "idle_reason")):
            if reason := monitor.idle_reason(trainer, pl_module):
                raise ValueError(reason)

    def on_train_batch_start(self, *_: Any) -> None:
        """Take a reading."""
        self.readings.append((time.perf_counter(), _counter("io", "wchar")))

    def on_train_batch_end(self, trainer: Trainer, *_: Any) -> None:
        """Save after the last reading, while replicas still differ."""
        if trainer.global_step == trainer.max_steps:
            self.peak_before_saving = resident("VmHWM")
            trainer.save_checkpoint(self.checkpoint)
            reset_peak()  # saving takes a copy of the model, which would hide smaller peaks


def measure(
    module: LightningModule, configure: Callable[[], dict[str, Any]], num_ranks: int, num_steps: int
) -> Cost | str:
    """Return the cost of a run with the Trainer arguments of ``configure``, or why the plug-in does not apply."""
    results, port = mp.get_context(START_METHOD).SimpleQueue(), str(find_free_network_port())

    def run_rank(rank: int, folder: str) -> None:
        # As under torchrun: Lightning's own fork launcher would clone the model, and hide smaller peaks.
        os.environ.update(LOCAL_RANK=str(rank), MASTER_ADDR="127.0.0.1", MASTER_PORT=port)
        rank_zero_only.rank = rank  # type: ignore[attr-defined]  # set by Lightning on import
        warnings.simplefilter("error", NoEffectWarning)
        # Large tensors then return to the system when they are freed, so that the peak is repeatable.
        ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 2**20)
        try:
            results.put(_fit(module, Path(folder), num_steps, devices=num_ranks, **configure()))
        except (ValueError, NoEffectWarning) as error:
            results.put(str(error))

    with tempfile.TemporaryDirectory() as folder:
        start_processes(run_rank, (folder,), num_ranks, start_method=START_METHOD)
    by_rank = [results.get() for _ in range(num_ranks)]
    if isinstance(by_rank[0], str):
        return by_rank[0]
    return Cost(*map(max, zip(*by_rank, strict=True)))


def _fit(module: LightningModule, folder: Path, num_steps: int, **settings: Any) -> list[float]:
    meter = Meter(folder / "run.ckpt")
    trainer = Trainer(
        default_root_dir=folder,
        max_steps=WARM_UP + num_steps + 1,
        logger=False,
        callbacks=[*settings.pop("callbacks", ()), meter],
        **settings,
        **QUIET,
    )
    start = time.perf_counter()
    trainer.fit(module)
    total = time.perf_counter() - start
    timed = meter.readings[WARM_UP:]
    seconds, sent = ((b - a) / (len(timed) - 1) for a, b in zip(timed[0], timed[-1], strict=True))
    peak = max(meter.peak_before_saving, resident("VmHWM"))
    return [seconds, total, peak, sent, meter.checkpoint.stat().st_size]
