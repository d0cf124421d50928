"""A user's script: trains on several ranks, saves as it goes, goes on after a restart, tests at the end.

With several strategies it does so with one after the other, each in a folder of its own.
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import signal
from datetime import timedelta
from pathlib import Path

import torch
from lightning.pytorch import Callback, Trainer, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint

import lightning_sgd
from lightning_sgd import DigitsClassifier, DigitsDataModule

STEP_SIZES = {"StochasticSignStrategy": 0.001}
"""Where every weight moves by the step size, it has to be smaller than for gradients."""


class Killed(Callback):
    """One rank is killed at one step, the first time that the script runs."""

    def __init__(self, step: int) -> None:
        self.step = step

    def on_train_start(self, trainer: Trainer, *_: object) -> None:
        print(f"resumes at step {trainer.global_step}")  # noqa: T201  # read by the test

    def on_train_batch_start(self, trainer: Trainer, *_: object) -> None:
        first = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") == "0"
        if first and (trainer.global_rank, trainer.global_step) == (1, self.step):
            os.kill(os.getpid(), signal.SIGKILL)


class Model(DigitsClassifier):
    """Says what it is trained with, as scripts do."""

    def __init__(self, lr: float) -> None:
        super().__init__()
        self.lr = lr

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=self.lr, momentum=0.9)


def main() -> None:
    """Train with each strategy."""
    parser = argparse.ArgumentParser()
    parser.add_argument("folder", type=Path)
    parser.add_argument("--strategies", nargs="+", default=["LocalSGDStrategy"])
    parser.add_argument("--settings", type=json.loads, default={}, help="by name of the strategy")
    parser.add_argument("--devices", type=int, default=2)
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--kill-at-step", type=int, default=-1)
    parser.add_argument("--epochs", type=int, nargs="+", default=[2])
    args = parser.parse_args()
    for name in args.strategies:
        train(name, args.folder / name, args)


def train(name: str, folder: Path, args: argparse.Namespace) -> None:
    """Train for two epochs, or what is left of them, then once more, then test."""
    seed_everything(0, verbose=False)
    settings = {**args.settings.get(name, {}), "timeout": timedelta(seconds=300)}
    strategy = getattr(lightning_sgd, name)(**settings)
    checkpoints = ModelCheckpoint(
        folder, "last", every_n_train_steps=5, enable_version_counter=False
    )
    trainer = Trainer(
        accelerator="cpu",
        devices=args.devices,
        num_nodes=args.nodes,
        strategy=strategy,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[checkpoints, Killed(args.kill_at_step)],
    )
    last = folder / "last.ckpt"
    model, data = Model(STEP_SIZES.get(name, 0.1)), DigitsDataModule(batch_size=32)
    for epochs in args.epochs:
        trainer.fit_loop.max_epochs = epochs
        trainer.fit(model, datamodule=data, ckpt_path=last if last.exists() else None)
    torch.save(model.state_dict(), folder / f"weights.{trainer.global_rank}")
    accuracy = trainer.test(model, datamodule=data, verbose=False)[0]["test/accuracy"]
    print(f"{name}, rank {trainer.global_rank} of {trainer.world_size}: accuracy {accuracy:.3f}")  # noqa: T201


if __name__ == "__main__":
    gc.freeze()  # or collections, also those at the exit, search all that was imported
    main()
