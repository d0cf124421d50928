"""Does the `gradient_clip_val` that TailIndexMonitor names help against bad batches, and cost nothing without them?

An MLP on Fashion-MNIST. A bad batch has inputs 20 times too large and random labels.

    python -m benchmarks.gradient_clipping
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor, nn
from torch.utils.data import DataLoader

from benchmarks._shared import argument_parser, publish, silence, table_head, table_row
from lightning_sgd import TailIndexMonitor
from lightning_sgd.study.idx import read_split

NUM_STEPS, BATCH_SIZE, BAD_STEPS = 600, 64, (100, 200, 300, 400, 500)


class MLP(LightningModule):
    """One hidden layer, trained by SGD with momentum and a linear decay."""

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Flatten(), nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10))

    def training_step(self, batch: list[Tensor]) -> Tensor:
        """Return the cross-entropy."""
        return nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def configure_optimizers(self) -> Any:
        """Decay the learning rate to zero."""
        sgd = torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)
        decay = torch.optim.lr_scheduler.LinearLR(sgd, 1.0, 0.0, NUM_STEPS)
        return {"optimizer": sgd, "lr_scheduler": {"scheduler": decay, "interval": "step"}}


def train(
    data: tuple[Tensor, Tensor],
    seed: int,
    has_bad: bool,
    nan_steps: Sequence[int] = (),
    kind: type[MLP] = MLP,
    **settings: Any,
) -> MLP:
    """Train on batches that depend on the seed only. In those of ``nan_steps``, one pixel is NaN."""
    torch.manual_seed(seed)
    module, rows = kind(), torch.randperm(len(data[1]))[: NUM_STEPS * BATCH_SIZE]
    batches: Any = [[data[0][each] / 255, data[1][each]] for each in rows.split(BATCH_SIZE)]
    for step in BAD_STEPS if has_bad else ():
        batches[step] = [20 * batches[step][0], torch.randint(10, (BATCH_SIZE,))]
    for step in nan_steps:
        batches[step][0].view(-1)[0] = torch.nan
    quiet: dict[str, Any] = {
        "logger": False,
        "enable_checkpointing": False,
        "enable_progress_bar": False,
    }
    trainer = Trainer(
        accelerator="cpu", max_epochs=1, enable_model_summary=False, **quiet, **settings
    )
    trainer.fit(module, DataLoader(batches, batch_size=None))
    return module


def main() -> None:
    """Print the table."""
    parser = argument_parser(__doc__, output="FOLDER")
    parser.add_argument(
        "--fashion-mnist", default="/usr/share/datasets/fashion-mnist", metavar="FOLDER"
    )
    args = parser.parse_args()
    torch.set_num_threads(1)
    silence()
    data, (images, labels) = (
        read_split(args.fashion_mnist, "train"),
        read_split(args.fashion_mnist, "t10k"),
    )
    lines = [
        table_head(
            "Bad batches",
            "Seed",
            "Spikes at steps",
            "Named value",
            "Accuracy without clipping",
            "With it",
        )
    ]
    for has_bad in (True, False):
        for seed in range(2):
            monitor = TailIndexMonitor(save_figure=False)
            plain = train(data, seed, has_bad, callbacks=[monitor])
            norms = monitor.gradient_norms[0]
            clipped = train(data, seed, has_bad, gradient_clip_val=norms.clip_value)
            scores = (
                (each.net(images / 255).argmax(1) == labels).float().mean()
                for each in (plain, clipped)
            )
            spikes = ", ".join(map(str, norms.spikes)) or "none"
            cells = (
                has_bad * len(BAD_STEPS),
                seed,
                spikes,
                norms.clip_value,
                *(f"{x:.1%}" for x in scores),
            )
            lines.append(table_row(*cells))
    publish(args.output and args.output / "gradient_clipping.md", "\n".join(lines))


if __name__ == "__main__":
    main()
