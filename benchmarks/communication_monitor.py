"""Measure the overhead of CommunicationMonitor's straggler detection per DDP step, on two ranks.

Half a percent of a long step is lost in the noise. So the layers are tiny, and the difference is given in milliseconds:
hooks and reports do not grow with the size of layers. Trainings with and without the monitor take turns.

    python -m benchmarks.communication_monitor
"""

from __future__ import annotations

import gc
import tempfile
import time
from statistics import median, quantiles

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from torch import Tensor, nn

from benchmarks._shared import argument_parser, markdown, publish, silence
from lightning_sgd import CommunicationMonitor
from lightning_sgd._system.processes import START_METHOD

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
    parser = argument_parser(__doc__, output="FILE")
    parser.add_argument("--rounds", type=int, default=21, help="timing rounds (default: 21)")
    args = parser.parse_args()
    torch.set_num_threads(1)
    silence()
    plain, added = [], []
    for _ in range(args.rounds):
        monitor = CommunicationMonitor(
            every_n_steps=50, distance_every_n_looks=0, max_overhead=None
        )
        with tempfile.TemporaryDirectory() as folder:
            plain.append(time_step(folder))
            added.append(time_step(folder, monitor) - plain[-1])
    low, middle, high = quantiles(added)
    titles = "ms per step of DDP", "ms added", "quartiles", f"below {GOAL:.1%} of steps from"
    times = f"{median(plain):.2f}", f"{middle:.2f}", f"{low:.2f} to {high:.2f}"
    publish(args.output, markdown([titles, [*times, f"{middle / GOAL:.0f} ms"]]))


if __name__ == "__main__":
    main()
