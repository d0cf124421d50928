"""Time the link and every contender on one rank: ``worker FILE NUM_STEPS``, under `torchrun` on both hosts."""

import json
import os
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.strategies import DDPStrategy, Strategy, StrategyRegistry
from torch._C._distributed_c10d import GradBucket
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.netlab.counters import read
from benchmarks.netlab.network import INTERFACE
from benchmarks.studies.distilgpt2 import WholeModel, sequences
from lightning_sgd import LocalSGDStrategy
from lightning_sgd.study._power_sgd import _PowerSGD
from lightning_sgd.study.models import WarmupCosine

from .report import ALONE, LOCAL_SGD, NUM_HOSTS

BATCH_SIZE, LR = 4, 0.0012
FIRST_STEPS = 4
"""These allocate buffers and include PowerSGD's dense steps, so they count once and not toward the step time."""
BUCKETS: dict[str, Any] = {"bucket_cap_mb": 8, "gradient_as_bucket_view": True}


def _bfloat16_hook(_: None, bucket: GradBucket) -> Future[torch.Tensor]:
    """Average in bfloat16; torch's own hook requires NCCL."""
    gradients = bucket.buffer()
    work = dist.all_reduce(gradients.bfloat16().div_(NUM_HOSTS), async_op=True)
    reduced: Future[list[torch.Tensor]] = work.get_future()
    return reduced.then(lambda future: gradients.copy_(future.value()[0]))


class BFloat16(DDPStrategy):
    """DDP with bfloat16 gradients."""

    def configure_ddp(self) -> None:
        """Wrap the module, and register the hook."""
        super().configure_ddp()
        assert isinstance(self.model, DistributedDataParallel)
        self.model.register_comm_hook(None, _bfloat16_hook)


CONTENDERS: dict[str, Callable[[], Strategy]] = {
    ALONE: partial(LocalSGDStrategy, period=None),
    "DDP": partial(DDPStrategy, **BUCKETS),
    "DDP with bfloat16 gradients": partial(BFloat16, **BUCKETS),
    "DDP with PowerSGD, rank 4": partial(_PowerSGD, rank=4),
    "DDP with PowerSGD, rank 16": partial(_PowerSGD, rank=16),
    LOCAL_SGD: partial(StrategyRegistry.get, "local_sgd_int2"),
}


class Model(WholeModel):
    """The study's model without its shortcuts, with its data and optimizer."""

    def train_dataloader(self) -> DataLoader[Any]:
        """Return batches of tokens and next tokens."""
        dataset = TensorDataset(sequences()[:, :-1], sequences()[:, 1:])
        return DataLoader(dataset, BATCH_SIZE, shuffle=True, drop_last=True)

    def val_dataloader(self) -> DataLoader[Any]:
        """Return the training batches, since only the time of a validation matters."""
        return self.train_dataloader()

    def configure_optimizers(self) -> Any:
        """Return AdamW and the cosine schedule."""
        optimizer = torch.optim.AdamW(self.parameters(), LR, fused=True)
        schedule = WarmupCosine(optimizer, self.trainer.max_steps)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


class Clock(Callback):
    """Reads the wall time, the CPU time and the bytes sent."""

    def __init__(self) -> None:
        self.readings: list[tuple[float, float, int]] = []

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Read after the initial broadcast has arrived."""
        dist.barrier()
        self._read()

    def on_train_batch_end(self, trainer: Trainer, *_: Any) -> None:
        """Read after each step and its exchange."""
        self._read()

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Read after the strategy's final average."""
        self._read()

    def _read(self) -> None:
        self.readings.append((time.perf_counter(), time.process_time(), read(INTERFACE).num_bytes))


class Pauses(Callback):
    """Times the validation, and a checkpoint at its end, where ``ModelCheckpoint`` saves."""

    def __init__(self) -> None:
        self.seconds: dict[str, float] = {}
        self._start = 0.0

    def on_train_batch_end(self, trainer: Trainer, *_: Any) -> None:
        """Start the clock after each step; the strategy averages before the hooks of validation."""
        dist.barrier()
        self._start = time.perf_counter()

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Stop the clock, and save."""
        self._stop("validation")
        with tempfile.TemporaryDirectory() as folder:
            trainer.save_checkpoint(Path(folder, "last.ckpt"))
            self._stop("checkpoint")

    def _stop(self, name: str) -> None:
        dist.barrier()
        now = time.perf_counter()
        self.seconds[name] = round(now - self._start, 2)
        self._start = now


def time_pauses(strategy: Strategy) -> dict[str, float]:
    """Validate one batch and save, one step after Local SGD's first round."""
    pauses = Pauses()
    trainer = _trainer(
        strategy,
        pauses,
        max_steps=FIRST_STEPS + 2,
        val_check_interval=FIRST_STEPS + 1,
        limit_val_batches=1,
    )
    trainer.fit(Model())
    return pauses.seconds


def _trainer(strategy: Strategy, callback: Callback, **limits: Any) -> Trainer:
    return Trainer(
        accelerator="cpu",
        devices=1,
        num_nodes=NUM_HOSTS,
        strategy=strategy,
        gradient_clip_val=1.0,
        callbacks=[callback],
        barebones=True,
        **limits,
    )


def time_steps(strategy: Strategy, num_steps: int) -> dict[str, float]:
    """Train on this rank, and return the means over the ranks."""
    clock = Clock()
    trainer = _trainer(strategy, clock, max_steps=FIRST_STEPS + num_steps, limit_val_batches=0)
    trainer.fit(Model())
    readings = torch.tensor(clock.readings, dtype=torch.float64)
    dist.all_reduce(readings)
    readings /= NUM_HOSTS
    seconds, cpu_seconds, num_bytes = ((readings[-2] - readings[FIRST_STEPS]) / num_steps).tolist()
    total = float(readings[-1, 0] - readings[0, 0])
    return {
        "step_seconds": round(seconds, 4),
        "step_cpu_seconds": round(cpu_seconds, 4),
        "step_bytes": round(num_bytes),
        "fixed_seconds": round(total - seconds * trainer.global_step, 2),
    }


def bandwidth(megabytes: int = 64) -> int:
    """Measure the Mbit/s that the emulated link delivers while both hosts send."""
    sent, received = torch.zeros(2, megabytes * 10**6, dtype=torch.uint8)
    peer = 1 - dist.get_rank()
    arrival = dist.irecv(received, peer)
    assert arrival is not None
    dist.barrier()
    start = time.perf_counter()
    dist.send(sent, peer)
    arrival.wait()
    seconds = time.perf_counter() - start
    dist.barrier()
    return round(8 * megabytes / seconds)


def main(file: Path, num_steps: int) -> None:
    """Write the measurements to a file."""
    torch.set_flush_denormal(True)  # as in the study
    rank = int(os.environ["RANK"])
    os.sched_setaffinity(0, [sorted(os.sched_getaffinity(0))[rank]])
    timings = {name: time_steps(make(), num_steps) for name, make in CONTENDERS.items()}
    pauses = {name: time_pauses(CONTENDERS[name]()) for name in ("DDP", LOCAL_SGD)}
    results = {"mbit_per_second": bandwidth(), "timings": timings, "pauses": pauses}
    if rank == 0:
        file.write_text(json.dumps(results), encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
