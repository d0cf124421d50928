"""Train with each contender in turn on one rank; `torchrun` starts this twice on every host."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from lightning.pytorch import Callback, LightningModule, Trainer
from torch.nn.utils import parameters_to_vector

from benchmarks._shared import argument_parser, silence
from benchmarks.netlab.counters import Sent, read
from benchmarks.netlab.network import INTERFACE

from .contenders import CONTENDERS, Contender
from .report import Results
from .workload import NUM_HOSTS, RANKS_PER_HOST, Settings, Transformer


class Meter(Callback):
    """Reads the clock and the interface after every step, and copies the weights of each host after some."""

    def __init__(self, snapshot_steps: range) -> None:
        self.snapshot_steps = snapshot_steps
        self.snapshots: dict[int, torch.Tensor] = {}
        self.seconds: list[float] = []
        self.sent: list[Sent] = []

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Start all clocks together."""
        dist.barrier()
        self.start = time.perf_counter()
        self._read()

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        """Keep the weights for later: a pause for validation would give background exchanges free time."""
        self._read()
        if trainer.local_rank == 0 and trainer.global_step in self.snapshot_steps:
            weights = parameters_to_vector(pl_module.parameters())
            self.snapshots[trainer.global_step] = weights.detach()

    def _read(self) -> None:
        self.seconds.append(time.perf_counter() - self.start)
        self.sent.append(read(INTERFACE))


def measure(contender: Contender, settings: Settings, folder: Path) -> dict[str, Any]:
    """Train, validate, and return the means over all ranks."""
    period, every = settings.period, settings.snapshot_every_n_steps
    num_steps = max(contender.num_periods, 1) * period
    meter = Meter(range(every, contender.num_periods * period + 1, every))
    trainer = Trainer(
        accelerator="cpu",
        devices=RANKS_PER_HOST,
        num_nodes=NUM_HOSTS,
        strategy=contender.make(period),
        max_steps=num_steps,
        barebones=True,
        callbacks=[meter],
    )
    trainer.fit(Transformer(settings))
    # Whole periods from the middle of one, so that the window holds complete exchanges, also in the background.
    first, last = period // 2, num_steps - period // 2
    if not contender.num_periods:
        first, last = period // 4, num_steps - 1
    seconds, sent = _mean(meter.seconds), meter.sent[last] - meter.sent[first]
    num_bytes, payload = _mean([sent.num_bytes, sent.payload])
    losses = validate(meter, settings, folder)
    return {
        "label": contender.label,
        "num_steps": num_steps,
        "seconds_per_step": (seconds[last] - seconds[first]) / (last - first),
        "bytes_per_step": num_bytes / (last - first),
        "payload_per_step": payload / (last - first),
        "curve": [(k, round(seconds[k], 3), round(loss, 5)) for k, loss in losses.items()],
    }


def validate(meter: Meter, settings: Settings, folder: Path) -> dict[int, float]:
    """Return the loss of the mean of the hosts' weights by step. Ranks share the work; files bypass the link."""
    rank, num_ranks = dist.get_rank(), dist.get_world_size()
    dist.barrier()
    for step, weights in meter.snapshots.items():
        torch.save(weights, folder / f"{rank // RANKS_PER_HOST}-{step}.pt")
    dist.barrier()
    model, losses = Transformer(settings), torch.zeros(len(meter.snapshot_steps))
    for index in range(rank, len(losses), num_ranks):
        files = [folder / f"{host}-{meter.snapshot_steps[index]}.pt" for host in range(NUM_HOSTS)]
        losses[index] = model.validation_loss(torch.stack([torch.load(x) for x in files]).mean(0))
    dist.all_reduce(losses)
    return dict(zip(meter.snapshot_steps, losses.tolist(), strict=True))


def _mean(values: list[float]) -> list[float]:
    total = torch.tensor(values, dtype=torch.float64)
    dist.all_reduce(total)
    return (total / dist.get_world_size()).tolist()


def main() -> None:
    """Add each contender to the results as soon as it has ended."""
    parser = argument_parser(__doc__)
    parser.add_argument("--contenders", nargs="+", required=True)
    parser.add_argument("--settings", type=json.loads, required=True)
    parser.add_argument("--target-loss", type=float, required=True)
    parser.add_argument("--folder", type=Path, required=True)
    parser.add_argument("--output", type=Path, required=True)
    args = parser.parse_args()
    silence()
    settings = Settings(**args.settings)
    for name in args.contenders:
        row = measure(CONTENDERS[name], settings, args.folder)
        if dist.get_rank() == 0:
            results = Results(args.output, settings)
            results.rows[name] = row
            results.write(args.target_loss)


if __name__ == "__main__":
    main()
