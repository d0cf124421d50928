"""Count the bytes of a whole run, with validation and checkpoints, on the loopback interface. Requires Linux.

python -m benchmarks.whole_run --output docs/results/whole_run.md
"""

from __future__ import annotations

import os
import tempfile
from textwrap import fill

os.environ.setdefault("OMP_NUM_THREADS", "1")

import torch
from lightning.pytorch import LightningModule, Trainer, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

import lightning_sgd  # noqa: F401  # registers the names
from benchmarks._shared import argument_parser, command, markdown, publish, silence
from benchmarks.netlab.counters import read

BATCH_SIZE, NUM_EPOCHS = 4, 3
STRATEGIES = "local_sgd", "local_sgd_int2", "overlap_local_sgd_int2"
SAVES = "none", "last", "best and last"


class MLP(LightningModule):
    """Four square layers, trained with AdamW."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.net = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(4)))

    def training_step(self, batch: torch.Tensor) -> torch.Tensor:
        """Return the error of reconstructing the input."""
        return torch.nn.functional.mse_loss(self.net(batch), batch)

    def validation_step(self, batch: torch.Tensor) -> None:
        """Log that error."""
        self.log("val/loss", self.training_step(batch), sync_dist=True)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Return AdamW."""
        return torch.optim.AdamW(self.parameters())


def count(strategy: str, saves: str, width: int, num_ranks: int, num_steps: int) -> int:
    """Return the bytes that all ranks send in a run whose epochs have so many steps."""
    seed_everything(0, verbose=False)
    data = torch.randn(num_steps * BATCH_SIZE * num_ranks, width)
    train = DataLoader(data, BATCH_SIZE, shuffle=True)  # type: ignore[arg-type,var-annotated]  # rows are samples
    validation = DataLoader(data[:64], BATCH_SIZE)  # type: ignore[arg-type,var-annotated]  # as above
    with tempfile.TemporaryDirectory() as folder:
        # Every epoch counts as the best so far, which is the most that a run can save.
        both = ModelCheckpoint(folder, monitor="val/loss", save_top_k=-1, save_last=True)
        trainer = Trainer(
            accelerator="cpu",
            devices=num_ranks,
            strategy=f"{strategy}_fork",
            max_epochs=NUM_EPOCHS,
            callbacks=[both] if saves == "best and last" else [],
            enable_checkpointing=saves != "none",
            default_root_dir=folder,
            logger=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        )
        before = read("lo")
        trainer.fit(MLP(width), train, validation)
        return (read("lo") - before).payload


def main() -> None:
    """Print the table."""
    parser = argument_parser(__doc__, output="FILE", quick="--width 16 --num-ranks 2 --steps 8")
    parser.add_argument("--width", type=int, default=256)
    parser.add_argument("--num-ranks", type=int, default=4)
    parser.add_argument("--steps", type=int, nargs="+", default=[200, 203], help="per epoch")
    parser.add_argument("--strategies", nargs="+", default=STRATEGIES)
    args = parser.parse_args()
    silence()
    rows: list[list[object]] = [["steps per epoch", "strategy", *SAVES]]
    for num_steps in args.steps:
        sizes = args.width, args.num_ranks, num_steps
        ddp = count("ddp", "best and last", *sizes)
        rows.append([num_steps, "`ddp`", "", "", f"{ddp / 1e6:.0f} MB"])
        for strategy in args.strategies:
            counts = [count(strategy, saves, *sizes) for saves in SAVES]
            cells = [f"{each / 1e6:.0f} MB, {ddp / each:.1f}×" for each in counts]
            rows.append([num_steps, f"`{strategy}`", *cells])
    num_parameters = sum(p.numel() for p in MLP(args.width).parameters())
    method = (
        f"Bytes that {args.num_ranks} ranks send in {NUM_EPOCHS} epochs, and how many times fewer than under DDP, by "
        f"the checkpoints that follow each epoch's validation. The model has {num_parameters:,} parameters, and is "
        "trained with AdamW. The kernel counts the bytes on the loopback interface, from the launch to the exit and "
        f"without headers. Writing the files is not included. {command()}"
    )
    publish(args.output, markdown(rows), fill(method, 120))


if __name__ == "__main__":
    main()
