"""Measure the overhead of CommunicationMonitor's straggler detection per DDP step, on two ranks.

Half a percent of a long step is lost in the noise. So the layers are tiny, and the difference is given in milliseconds:
hooks and reports do not grow with the size of layers. Trainings with and without the monitor take turns.

    python benchmarks/communication_monitor.py
"""

from __future__ import annotations

import argparse
import gc
import logging
import tempfile
import time
import warnings
from pathlib import Path
from statistics import median, quantiles

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from torch import Tensor, nn

from lightning_sgd import CommunicationMonitor
from lightning_sgd._system.processes import START_METHOD
from lightning_sgd._system.terminal import speak_to_any_terminal

WARM_UP, STEPS = 50, 200
GOAL = 0.005


class Timed(LightningModule):
    """Ten tiny layers; keeps the milliseconds of a step in a buffer, which comes back from rank 0."""

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(*(nn.Linear(8, 8) for _ in range(10)))
        self.milliseconds = nn.Buffer(torch.zeros(()))

    def training_step(self, batch: Tensor, batch_idx: int) -> Tensor:
        """Read the clock, and compute a loss."""
        if batch_idx == WARM_UP:
            self.start = time.perf_counter()
        elif batch_idx == WARM_UP + STEPS:
            self.milliseconds.fill_(1e3 * (time.perf_counter() - self.start) / STEPS)
        return nn.functional.mse_loss(self.net(batch), batch)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Take plain SGD."""
        return torch.optim.SGD(self.parameters(), lr=0.01)


def time_step(folder: str, *callbacks: Callback) -> float:
    """Train, and return the milliseconds of a step."""
    module = Timed()
    module.configure_optimizers()  # its imports, once for all ranks
    gc.freeze()  # a full collection in a forked rank takes as long as all steps
    Trainer(
        default_root_dir=folder,
        accelerator="cpu",
        devices=2,
        strategy=f"ddp_{START_METHOD}",
        max_epochs=1,
        callbacks=list(callbacks),
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(module, torch.randn(WARM_UP + STEPS + 1, 4, 8))
    return float(module.milliseconds)


def main() -> None:
    """Measure in turns."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=21, help="timing rounds (default: 21)")
    parser.add_argument("--output", type=Path, metavar="FILE", help="save the table as Markdown")
    args = parser.parse_args()
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    for name in ("lightning.pytorch", "lightning.fabric"):
        logging.getLogger(name).setLevel(logging.ERROR)
    plain, added = [], []
    for _ in range(args.rounds):
        monitor = CommunicationMonitor(
            every_n_steps=50, distance_every_n_looks=0, max_overhead=None
        )
        with tempfile.TemporaryDirectory() as folder:
            plain.append(time_step(folder))
            added.append(time_step(folder, monitor) - plain[-1])
    low, middle, high = quantiles(added)
    text = (
        f"| ms per step of DDP | ms added | quartiles | below {GOAL:.1%} of steps from |\n|---|---|---|---|\n"
        f"| {median(plain):.2f} | {middle:.2f} | {low:.2f} to {high:.2f} | {middle / GOAL:.0f} ms |\n"
    )
    print(text)
    if args.output:
        args.output.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    speak_to_any_terminal()
    main()
