"""A replica of the drill, whose weights show which steps were committed."""

from __future__ import annotations

import gc
import math
import random
import time
from datetime import timedelta
from typing import Any

import torch
from lightning.pytorch import LightningModule, seed_everything
from lightning.pytorch.strategies import SingleDeviceStrategy
from torch import Tensor, nn
from torch.utils.data import DataLoader

from lightning_sgd.strategies.elastic_local_sgd.prefetch import LARGE_BYTES

from .drill_schedule import FROM_INSIDE, NUM_REPLICAS, PERIOD, Settings, schedule
from .lab import PROCESSES, Lab, wait_until
from .training import digest, elastic, trainer_for

PENDING, ACTIVE, OVER = range(3)
JITTER = 0.1


class Board:
    """What the supervisor and the replicas share, without locks, which a killed process would keep."""

    def __init__(self, settings: Settings) -> None:
        self.settings, self.faults = settings, schedule(settings)
        self.phases = PROCESSES.RawArray("i", len(self.faults))
        self.is_ready = PROCESSES.RawArray("i", NUM_REPLICAS)
        self.positions = PROCESSES.RawArray("i", NUM_REPLICAS)  # global steps
        self.num_computed = PROCESSES.RawArray("i", NUM_REPLICAS)  # by all processes of a replica

    def mark(self, lab: Lab, index: int, phase: int) -> None:
        """Note that a fault begins or ends."""
        kind = "fault" if phase == ACTIVE else "repair"
        lab.journal.write(kind, index=index, replica=self.faults[index].victim)
        self.phases[index] = phase


class Regression(LightningModule):
    """A small network that learns a sine."""

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(4, 16), nn.Tanh(), nn.Linear(16, 4))

    def training_step(self, batch: Tensor) -> Tensor:
        """Return the mean squared error."""
        return nn.functional.mse_loss(self.net(batch), batch.sin())

    def configure_optimizers(self) -> Any:
        """Return SGD with momentum, so that a recovery has optimizer state to send."""
        return torch.optim.SGD(self.net.parameters(), 0.1, momentum=0.5)


class Witness(Regression):
    """Adds a ledger: a parameter in which every computed step raises an element of its own from 0 to 1."""

    def __init__(self, lab: Lab, replica: int, board: Board) -> None:
        super().__init__()
        self.lab, self.replica, self.board = lab, replica, board
        # With room for steps that are computed again, and large enough for recoveries to run in the background.
        num_slots = max(2 * board.settings.max_steps, LARGE_BYTES // (4 * NUM_REPLICAS) + 1)
        self.ledger = nn.Parameter(torch.zeros(NUM_REPLICAS, num_slots))

    def configure_optimizers(self) -> Any:
        """Add plain SGD for the ledger."""
        optimizer = super().configure_optimizers()
        optimizer.add_param_group({"params": [self.ledger], "lr": 1.0, "momentum": 0.0})
        return optimizer

    def on_train_start(self) -> None:
        """Start together, so that a slow start is not an unplanned late join."""
        board = self.board
        board.is_ready[self.replica] = True
        late = {fault.victim for fault in board.faults if fault.kind == "late join"}
        punctual = set(range(NUM_REPLICAS)) - late
        wait_until(lambda: all(board.is_ready[each] for each in punctual), "the other replicas")

    def training_step(self, batch: Tensor) -> Tensor:
        """Note the step, take its time, and suffer the faults that are due."""
        board, settings, step = self.board, self.board.settings, self.global_step
        slot = board.num_computed[self.replica]
        board.num_computed[self.replica] += 1
        self.lab.journal.write("step", step=step, slot=slot)
        jitter = random.Random(f"{settings.seed} {self.replica} {step}").uniform(-JITTER, JITTER)
        time.sleep(settings.round_seconds / PERIOD * (1 + jitter))
        loss = super().training_step(batch) - self.ledger[self.replica, slot]
        for index, fault in enumerate(board.faults):
            is_own = fault.victim == self.replica and fault.kind in FROM_INSIDE
            if is_own and board.phases[index] == PENDING and fault.begin <= step + 1:
                board.mark(self.lab, index, ACTIVE)
                if fault.kind == "hang":
                    time.sleep(settings.join_timeout + 1.1 * settings.round_seconds)
                else:
                    loss = loss * math.nan
                board.mark(self.lab, index, OVER)
                break
        board.positions[self.replica] = step + 1
        return loss


def _batches(num_batches: int, seed: int) -> Any:
    return torch.randn(num_batches, 32, 4, generator=torch.Generator().manual_seed(seed))


def warm_up() -> None:
    """Import what training imports lazily, or every forked replica would."""
    import torchft.coordination  # noqa: F401

    torch.set_num_threads(1)
    trainer_for(SingleDeviceStrategy(), 1, []).fit(Regression(), DataLoader(_batches(1, 0), None))
    gc.freeze()  # a collection in a child would copy every page


def train(lab: Lab, replica: int, board: Board) -> None:
    """Train, and note the final weights in the journal."""
    settings = board.settings
    seed_everything(settings.seed)
    model, held_out = Witness(lab, replica, board), _batches(8, NUM_REPLICAS)
    initial_loss = Regression.training_step(model, held_out).item()
    strategy = elastic(
        lab.lighthouse,
        replica,
        NUM_REPLICAS,
        period=PERIOD,
        exchange_timeout=timedelta(seconds=settings.exchange_timeout),
        startup_timeout=timedelta(seconds=10),  # late joins expire it
    )
    trainer = trainer_for(
        strategy, settings.max_steps, [], log_every_n_steps=PERIOD, default_root_dir=lab.folder
    )
    trainer.fit(model, DataLoader(_batches(settings.max_steps, replica), None))
    lab.journal.write(
        "end",
        step=trainer.global_step,
        weights=digest(model),
        is_finite=all(param.isfinite().all() for param in model.parameters()),
        # An average over at most all replicas leaves a step at least this share.
        committed=[row.nonzero().flatten().tolist() for row in model.ledger > 0.99 / NUM_REPLICAS],
        loss_ratio=Regression.training_step(model, held_out).item() / initial_loss,
        metrics={key: float(value) for key, value in trainer.callback_metrics.items()},
    )
