"""Train on Fashion-MNIST as one replica, or as all ranks under torchrun."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from lightning.pytorch import Callback, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import Strategy

from benchmarks._shared import argument_parser
from lightning_sgd import LocalSGDStrategy
from lightning_sgd.study.data import IDXDataModule
from lightning_sgd.study.models import CNN

from .lab import PROCESSES, Journal
from .probes import Probe
from .training import Workload, digest, elastic, trainer_for

if TYPE_CHECKING:
    import argparse

NUM_REPLICAS, PERIOD, STEP_SECONDS = 3, 16, 0.05


def train(args: argparse.Namespace, replica: int, data: IDXDataModule) -> None:
    """Train, and note the test accuracy in the journal."""
    journal = Journal(args.folder, replica)
    model = Workload(CNN(), 3e-3, args.num_steps)
    callbacks: list[Callback] = [Probe(journal, STEP_SECONDS)]
    strategy: Strategy
    if args.lighthouse:
        strategy = elastic(args.lighthouse, replica, NUM_REPLICAS, period=PERIOD)
        settings = {}
    else:
        size = str(NUM_REPLICAS)
        os.environ.update(
            RANK=str(replica), LOCAL_RANK=str(replica), WORLD_SIZE=size, LOCAL_WORLD_SIZE=size
        )
        strategy = LocalSGDStrategy(PERIOD, optimizer_state="keep")
        callbacks.append(
            ModelCheckpoint(
                args.folder, "last", every_n_train_steps=PERIOD, enable_version_counter=False
            )
        )
        settings = {"devices": NUM_REPLICAS, "enable_checkpointing": True}
    trainer = trainer_for(strategy, args.num_steps, callbacks, **settings)
    last = args.folder / "last.ckpt"
    trainer.fit(model, data, ckpt_path=last if last.exists() else None)
    journal.write("trained")
    model.eval()
    with torch.no_grad():
        correct = sum(int((model(x).argmax(1) == y).sum()) for x, y in data.test_dataloader())
    accuracy = 100 * correct / len(data.test_set)
    journal.write("end", step=trainer.global_step, weights=digest(model), accuracy=accuracy)


def fork_ranks(args: argparse.Namespace, data: IDXDataModule) -> None:
    """Run all ranks, and exit at once if one fails, so that torchrun restarts this process.

    Hosts would import in parallel. Importing once per rank on a few shared cores would overstate a restart.
    """
    ranks = [PROCESSES.Process(target=train, args=(args, k, data)) for k in range(NUM_REPLICAS)]
    for rank in ranks:
        rank.start()
    while {rank.exitcode for rank in ranks} != {0}:
        if any(rank.exitcode for rank in ranks):
            for rank in ranks:
                rank.kill()
            os._exit(1)
        time.sleep(0.05)


def main() -> None:
    """Read the options and the data, and train."""
    parser = argument_parser(__doc__)
    parser.add_argument("--folder", type=Path, required=True)
    parser.add_argument("--num-steps", type=int, required=True)
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--lighthouse", help="without one, this runs under torchrun")
    parser.add_argument("--replica", type=int)
    args = parser.parse_args()
    seed_everything(args.seed)
    data = IDXDataModule(batch_size=64)
    if args.lighthouse:
        train(args, args.replica, data)
    else:
        fork_ranks(args, data)


if __name__ == "__main__":
    main()
