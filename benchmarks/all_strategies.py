"""Compare every strategy that runs on GPUs with DDP: time per step, peak device memory, bytes sent.

python -m benchmarks.all_strategies --accelerator cuda --num-ranks 2 --width 4096
"""

from __future__ import annotations

import gc
import logging
import os
import time
import warnings
from functools import partial
from statistics import median
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")

from typing import TYPE_CHECKING

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.strategies import DDPStrategy
from torch.utils.data import DataLoader, TensorDataset

import lightning_sgd
from benchmarks._shared import argument_parser, markdown, publish
from lightning_sgd._run.protocols import CountsTraffic
from lightning_sgd.functional.distributed.traffic import all_reduce_traffic

if TYPE_CHECKING:
    import argparse

WARM_UP, BATCH_SIZE = 10, 64
STRATEGIES: dict[str, Any] = {
    "DDP": DDPStrategy,
    "Local SGD": lightning_sgd.LocalSGDStrategy,
    "Overlap-Local-SGD": lightning_sgd.OverlapLocalSGDStrategy,
    "Gossip-PGA": lightning_sgd.GossipPGAStrategy,
    "sharded step": lightning_sgd.ShardedStepStrategy,
    "stochastic sign": lightning_sgd.StochasticSignStrategy,
    "Byzantine, median": partial(lightning_sgd.ByzantineStrategy, aggregator="median"),
}


class MLP(LightningModule):
    """Four square layers."""

    def __init__(self, width: int) -> None:
        super().__init__()
        layers = [x for _ in range(4) for x in (torch.nn.Linear(width, width), torch.nn.Tanh())]
        self.net = torch.nn.Sequential(*layers)

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        """Return the reconstruction error."""
        return torch.nn.functional.mse_loss(self.net(batch[0]), batch[0])

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Return plain SGD."""
        return torch.optim.SGD(self.parameters(), lr=1e-3)


class Meter(Callback):
    """Measures the steps after the warm-up."""

    def on_train_batch_end(self, trainer: Trainer, module: LightningModule, *_: Any) -> None:
        """Read the clock at both ends, once the device has caught up."""
        if trainer.global_step not in (WARM_UP, trainer.max_steps):
            return
        torch.get_device_module(module.device).synchronize()
        if trainer.global_step == WARM_UP:
            if module.device.type == "cuda":
                torch.cuda.reset_peak_memory_stats()
            self.begin = time.perf_counter()
            return
        seconds = (time.perf_counter() - self.begin) / (trainer.max_steps - WARM_UP)
        sent = all_reduce_traffic(sum(p.nbytes for p in module.parameters()), trainer.world_size)[0]
        if isinstance(trainer.strategy, CountsTraffic) and trainer.strategy.traffic is not None:
            sent = trainer.strategy.traffic.num_bytes / trainer.max_steps
        peak = torch.cuda.max_memory_allocated() if module.device.type == "cuda" else torch.nan
        self.result = seconds, peak, sent


def measure(name: str, args: argparse.Namespace) -> tuple[float, float, float]:
    """Train once; return seconds per step, peak bytes on the device, and bytes sent per step."""
    gc.collect()  # the previous model
    trainer = Trainer(
        accelerator=args.accelerator,
        devices=args.num_ranks,
        strategy=STRATEGIES[name](),
        max_steps=WARM_UP + args.num_steps,
        callbacks=[meter := Meter()],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    x = torch.randn(BATCH_SIZE * args.num_ranks * trainer.max_steps, args.width)
    trainer.fit(MLP(args.width), DataLoader(TensorDataset(x), BATCH_SIZE))
    return meter.result


def main() -> None:
    """Run the strategies in turns, and print a table on rank 0."""
    parser = argument_parser(__doc__)
    parser.add_argument("--accelerator", choices=["cpu", "cuda"], default="cpu")
    parser.add_argument("--num-ranks", type=int, default=2)
    parser.add_argument("--width", type=int, default=256)
    parser.add_argument("--num-steps", type=int, default=48)
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    logging.disable(logging.INFO)
    warnings.simplefilter("ignore", UserWarning)
    rounds = [{name: measure(name, args) for name in STRATEGIES} for _ in range(args.rounds)]
    if torch.distributed.get_rank():
        return
    print(f"{args.num_ranks} ranks on {args.accelerator}, {torch.distributed.get_backend()}\n")
    rows = [["strategy", "ms per step", "time × DDP", "peak MB on the device", "MB sent per step"]]
    for name in STRATEGIES:
        seconds, peak, sent = map(median, zip(*(each[name] for each in rounds), strict=True))
        ratio = median(each[name][0] / each["DDP"][0] for each in rounds)
        sizes = f"{peak / 1e6:.0f}", f"{sent / 1e6:.3g}"
        rows.append([name, f"{1e3 * seconds:.2f}", f"{ratio:.2f}", *sizes])
    publish(None, markdown(rows), device=torch.device(args.accelerator))


if __name__ == "__main__":
    main()
