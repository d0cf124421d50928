"""Measure the extra memory of saving and loading a checkpoint, as one file and as a folder. Requires Linux and glibc.

python -m benchmarks.checkpoint_memory --output docs/results/checkpoint_memory.md
"""

from __future__ import annotations

import ctypes
import gc
import json
import os
import sys
import tempfile
from pathlib import Path
from textwrap import fill
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")

import torch
import torch.distributed.checkpoint  # so that its import is not measured
from lightning.pytorch import Callback, LightningModule, Trainer
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from benchmarks._shared import argument_parser, command, publish, silence, table_head
from lightning_sgd import LocalSGDStrategy
from lightning_sgd._system.processes import START_METHOD

DEPTH, SAVED_AT = 16, 3
M_MMAP_THRESHOLD = -3
FORMATS = {"single file": (1, False), "folder": (1, True), "folder, FSDP2 on 2 ranks": (2, True)}
"""Ranks per replica, and whether the checkpoint is distributed."""


class MLP(LightningModule):
    """Square layers, trained with Adam."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.net = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(DEPTH)))

    def training_step(self, batch: torch.Tensor) -> torch.Tensor:
        """Return the mean square of the output."""
        loss: torch.Tensor = self.net(batch).square().mean()
        return loss

    def validation_step(self, batch: torch.Tensor) -> None:
        """Run the model."""
        self.net(batch)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Return Adam."""
        return torch.optim.Adam(self.parameters())


class ShardedMLP(MLP):
    """The same under FSDP2."""

    def configure_model(self) -> None:
        """Shard each layer."""
        assert self.device_mesh is not None
        for part in (*self.net, self.net):
            fully_shard(part, mesh=self.device_mesh["data_parallel"])


def resident(name: str) -> int:
    """Return ``VmRSS``, the resident bytes, or ``VmHWM``, their peak."""
    lines = Path("/proc/self/status").read_text(encoding="utf-8").splitlines()
    return 1024 * next(int(line.split()[1]) for line in lines if line.startswith(name))


def reset_peak() -> None:
    """Restart ``VmHWM`` from the current size."""
    gc.collect()  # or garbage inherited from earlier runs would count as a peak
    Path("/proc/self/clear_refs").write_text("5", encoding="utf-8")


class Watched(LocalSGDStrategy):
    """Restarts the peak when loading begins, after the model has been built and sharded."""

    def load_checkpoint(self, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Load as usual."""
        reset_peak()
        return super().load_checkpoint(*args, **kwargs)


class Measure(Callback):
    """Saves between two rounds, and writes each rank's extra bytes for saving or loading."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def on_train_start(self, trainer: Trainer, *_: Any) -> None:
        """Record the peak above what stays."""
        if trainer.ckpt_path is not None:
            self._record(trainer, "load", resident("VmRSS"))

    def on_train_batch_end(self, trainer: Trainer, *_: Any) -> None:
        """Save during training."""
        self._save(trainer, "save")

    def on_validation_end(self, trainer: Trainer, *_: Any) -> None:
        """Save while the mean model is in place, as ``ModelCheckpoint`` does."""
        self._save(trainer, "validation")

    def _save(self, trainer: Trainer, what: str) -> None:
        if trainer.global_step == SAVED_AT and trainer.ckpt_path is None:
            reset_peak()
            before = resident("VmRSS")
            trainer.save_checkpoint(self.folder / "saved.ckpt")
            self._record(trainer, what, before)

    def _record(self, trainer: Trainer, what: str, base: int) -> None:
        file = self.folder / f"{what}.{trainer.global_rank}"
        file.write_text(json.dumps(resident("VmHWM") - base), encoding="utf-8")


def measure(width: int, num_ranks: int, num_shards: int, is_folder: bool) -> list[int]:
    """Return the largest extra bytes of any rank for each column of the table."""
    extra = []
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        path = folder / "saved.ckpt"
        for resume, devices in (
            (None, num_ranks),
            (path, num_ranks),
            (path, num_ranks - num_shards),
        ):
            strategy = Watched(
                period=2,
                ranks_per_replica=num_shards,
                save_distributed_checkpoint=is_folder,
                start_method=START_METHOD,
            )
            trainer = Trainer(
                accelerator="cpu",
                devices=devices,
                strategy=strategy,
                max_steps=SAVED_AT + (resume is not None),
                val_check_interval=SAVED_AT,
                limit_val_batches=1,
                callbacks=[Measure(folder)],
                barebones=True,
            )
            module = (MLP if num_shards == 1 else ShardedMLP)(width)
            data = DataLoader(torch.randn(64, width))  # type: ignore[arg-type,var-annotated]  # a tensor is a data set
            trainer.fit(module, data, data, ckpt_path=resume)
            for what in ["load"] if resume else ["save", "validation"]:
                files = (folder / f"{what}.{rank}" for rank in range(devices))
                extra.append(max(json.loads(file.read_bytes()) for file in files))
    return extra


def main() -> None:
    """Measure, and print the page."""
    parser = argument_parser(__doc__, output="FILE")
    parser.add_argument("--width", type=int, default=362)
    parser.add_argument("--num-ranks", type=int, nargs="+", default=[2, 8])
    args = parser.parse_args()
    silence()
    # Freed tensors then return to the system, and cannot hide later allocations.
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 2**16)
    model = 4 * DEPTH * args.width * (args.width + 1)
    rows = [
        table_head(
            "format",
            "ranks",
            "own state, MB",
            "save",
            "save in validation",
            "resume",
            "resume with one replica fewer",
        )
    ]
    for name, (num_shards, is_folder) in FORMATS.items():
        for num_ranks in (each for each in args.num_ranks if each > num_shards):
            own = 3 * model / num_shards
            extra = measure(args.width, num_ranks, num_shards, is_folder)
            # Resident memory would count the mapped files of a save; see strategy_memory.py.
            shown = [f"{each / own:.2f}" for each in extra]
            cells = " | ".join(shown if is_folder else ["–", "–", *shown[2:]])
            rows.append(f"| {name} | {num_ranks} | {own / 1e6:.0f} | {cells} |")
            print(rows[-1], file=sys.stderr)
    conditions = (
        "Peak resident memory above that of training, on the rank where it is largest, as a multiple of the rank's "
        f"own state: its weights and Adam's two moments. LocalSGDStrategy, a model of {model / 1e6:.0f} MB in "
        f"{DEPTH} layers, saved between two rounds. Resident memory includes the mapped pages of a single file, "
        f"which the system can reclaim; `benchmarks/strategy_memory.py` measures saving one. One run each."
    )
    publish(args.output, command(), "\n".join(rows), fill(conditions, 120))


if __name__ == "__main__":
    main()
