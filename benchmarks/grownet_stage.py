"""Time a GrowNet stage in the Trainer and in a plain loop.

The arithmetic is a plain loop over the same layers: one pass of the earlier learners over all rows, the steps of the
new learner, and the corrective steps; without loader, hooks or logging. It runs after each stage of the Trainer, so
that both meet the same machine. CPU seconds of one thread, without validation.

    python -m benchmarks.grownet_stage
"""

from __future__ import annotations

import copy
import time
from collections.abc import Callable
from typing import Any

import torch
from lightning.pytorch import Callback, Trainer
from rich.table import Table
from sklearn.datasets import make_friedman1
from torch import Tensor, nn
from torch.nn.functional import mse_loss

from benchmarks._shared import argument_parser, publish
from lightning_sgd import GrowNet
from lightning_sgd.estimators import GrowNetRegressor

SIZES = ((2000, 10, 64), (100_000, 30, 2048))
"""Rows, columns, and rows of a batch."""
NUM_LEARNERS = 20
SPANS = ((0, 5), (5, 10), (10, 20), (0, 20))


def time_arithmetic(model: GrowNet, x: Tensor, y: Tensor, batch_size: int) -> float:
    """Repeat the last stage of a model on a copy, and return its seconds."""
    net, number = copy.deepcopy(model.ensemble).requires_grad_(True), model.num_fitted - 1

    def descend(trained: nn.Module, loss: Callable[[Tensor], Tensor], num_epochs: int) -> None:
        optimizer = torch.optim.Adam(trained.train().parameters(), fused=True)
        for _ in range(num_epochs):
            for rows in torch.randperm(len(x)).split(batch_size):
                optimizer.zero_grad()
                loss(rows).backward()
                optimizer.step()

    def of_learner(rows: Tensor) -> Tensor:
        _, output = net.learn(number, x[rows], None if features is None else features[rows])
        return mse_loss(output, residuals[rows])

    start = time.process_time()
    net.eval()
    with torch.no_grad():
        scores, parts = zip(*(net.partial(part, number) for part in x.split(4096)), strict=True)
        residuals, features = y - torch.cat(scores), torch.cat(parts) if number else None
    descend(net.learners[-1], of_learner, model.plan.num_learner_epochs)
    descend(net, lambda rows: mse_loss(net(x[rows]), y[rows]), model.plan.num_corrective(number))
    return time.process_time() - start


class StageTimes(Callback):
    """Time every stage, and after it its arithmetic."""

    def __init__(self, batch_size: int) -> None:
        self.batch_size = batch_size
        self.ours: list[float] = []
        self.least: list[float] = []

    def on_train_start(self, trainer: Trainer, pl_module: Any) -> None:
        """Start the clock."""
        self.start = time.process_time()

    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        """Read the clock if a stage ends."""
        if pl_module.plan.at(trainer.current_epoch).is_last:
            self.ours.append(time.process_time() - self.start)
            x, y = trainer.train_dataloader.dataset.tensors
            self.least.append(time_arithmetic(pl_module, x, y[:, None], self.batch_size))
            self.start = time.process_time()


def main() -> None:
    """Compare on a small and on a large table."""
    parser = argument_parser(__doc__, output="FILE")
    args = parser.parse_args()
    torch.set_num_threads(1)
    table = Table("table", "batch", "stages", "seconds", "plain loop", "ratio")
    for num_rows, num_columns, batch_size in SIZES:
        times = StageTimes(batch_size)
        GrowNetRegressor(
            num_learners=NUM_LEARNERS,
            batch_size=batch_size,
            early_stopping=False,
            accelerator="cpu",
            trainer_settings={"callbacks": [times]},
            random_state=0,
        ).fit(*make_friedman1(num_rows, num_columns, noise=1.0, random_state=0))
        for first, last in SPANS:
            ours, least = sum(times.ours[first:last]), sum(times.least[first:last])
            names = f"{num_rows:,} × {num_columns}", str(batch_size), f"{first + 1} to {last}"
            table.add_row(*names, *(f"{value:.2f}" for value in (ours, least, ours / least)))
    publish(args.output, table)


if __name__ == "__main__":
    main()
