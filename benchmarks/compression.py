"""Compare Local SGD with compressed rounds to DDP on Fashion-MNIST: test accuracy and bytes sent.

    apt-get install dataset-fashion-mnist
    python -m benchmarks.compression --data /usr/share/datasets/fashion-mnist --output docs/results

Every run is saved to `compression.json` as it ends. Runs found there are not repeated; delete the file to start over.
Fashion-MNIST is by Han Xiao, Kashif Rasul and Roland Vollgraf (Zalando Research, 2017), under the MIT license.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from datetime import timedelta
from pathlib import Path
from statistics import fmean
from textwrap import fill
from typing import TYPE_CHECKING, Any

os.environ.setdefault("OMP_NUM_THREADS", "1")

import torch
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor, nn

from benchmarks._shared import argument_parser, markdown, publish, silence
from lightning_sgd import LocalSGDStrategy
from lightning_sgd._system.processes import START_METHOD
from lightning_sgd.callbacks.communication_monitor.traffic_source import find_source
from lightning_sgd.functional.distributed.traffic import all_reduce_traffic
from lightning_sgd.study.idx import Split, read_split

if TYPE_CHECKING:
    import argparse

NUM_RANKS, PERIOD, BATCH_SIZE, WIDTH = 4, 32, 64, 256
NUM_HELD_OUT = 5000
LEARNING_RATES = (0.001, 0.003, 0.01, 0.03)
SEEDS = (0, 1, 2)
METHODS = ("DDP", "float32", "bf16", "int8", "int4")
"""DDP, and Local SGD by the format of its messages."""


@dataclass(frozen=True)
class Run:
    """The settings of a run, its accuracies in percent, and the bytes that a rank sends per step."""

    method: str
    lr: float
    seed: int
    num_steps: int
    validation: float
    test: float
    num_bytes: float


@dataclass(frozen=True)
class Images:
    """Images as rows of bytes, and their labels."""

    pixels: Tensor
    labels: Tensor

    @classmethod
    def read(cls, folder: Path, split: Split) -> Images:
        """Read ``train`` or ``t10k``."""
        images, labels = read_split(folder, split)
        return cls(images.flatten(1), labels)

    def __getitem__(self, index: slice | Tensor) -> Images:
        return Images(self.pixels[index], self.labels[index])


class Classifier(LightningModule):
    """An MLP that sees the same global batches on any number of ranks, and writes its traffic to ``file``."""

    def __init__(self, images: Images, lr: float, seed: int, file: Path) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.net = nn.Sequential(nn.Linear(784, WIDTH), nn.ReLU(), nn.Linear(WIDTH, 10))
        self.images, self.lr, self.seed, self.file = images, lr, seed, file

    def forward(self, pixels: Tensor) -> Tensor:
        """Return the logits."""
        logits: Tensor = self.net(pixels / 255)
        return logits

    def train_dataloader(self) -> Iterator[Tensor]:
        """Yield this rank's part of each global batch, as indices."""
        generator, size = torch.Generator().manual_seed(self.seed), NUM_RANKS * BATCH_SIZE
        while True:
            order = torch.randperm(len(self.images.labels), generator=generator)
            for batch in order[: len(order) // size * size].split(size):
                yield batch.chunk(self.trainer.world_size)[self.global_rank]

    def training_step(self, batch: Tensor) -> Tensor:
        """Return the cross-entropy."""
        images = self.images[batch]
        return nn.functional.cross_entropy(self(images.pixels), images.labels)

    def configure_optimizers(self) -> Any:
        """Return AdamW with a cosine decay to zero."""
        optimizer = torch.optim.AdamW(self.parameters(), self.lr, fused=True)
        decay = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.trainer.max_steps)
        return [optimizer], [{"scheduler": decay, "interval": "step"}]

    def on_train_start(self) -> None:
        """Start counting, after the initial broadcast."""
        if self.trainer.world_size > 1:
            self.source = find_source(self.trainer)
            self.before = self.source.read()

    def on_train_end(self) -> None:
        """Pass the count to the main process."""
        if self.trainer.world_size > 1 and self.global_rank == 0:
            sent = (self.source.read() - self.before).num_bytes
            self.file.write_text(str(sent / self.global_step), encoding="utf-8")

    @torch.no_grad()
    def accuracy(self, images: Images) -> float:
        """Return the percentage of correct predictions."""
        return (
            100 * int((self(images.pixels).argmax(1) == images.labels).sum()) / len(images.labels)
        )


def train(method: str, lr: float, seed: int, num_steps: int, data: Sequence[Images]) -> Run:
    """Train on the first of ``data``, and evaluate on the other two."""
    cluster: dict[str, Any] = {"devices": 1}
    if method != "DDP":
        settings: dict[str, Any] = {} if method == "float32" else {"compression": method}
        strategy = LocalSGDStrategy(
            PERIOD,
            outer_optimizer="nesterov",
            optimizer_state="keep",  # as in DiLoCo's paper
            drift_correction=False,
            sigterm_every_n_batches=0,
            start_method=START_METHOD,
            timeout=timedelta(minutes=2),
            **settings,
        )
        cluster = {"devices": NUM_RANKS, "strategy": strategy}
    with tempfile.TemporaryDirectory() as folder:
        model = Classifier(data[0], lr, seed, Path(folder) / "bytes")
        Trainer(accelerator="cpu", max_steps=num_steps, barebones=True, **cluster).fit(model)
        if method == "DDP":
            sent, _ = all_reduce_traffic(sum(p.nbytes for p in model.parameters()), NUM_RANKS)
        else:
            sent = float(model.file.read_text(encoding="utf-8"))
    return Run(method, lr, seed, num_steps, model.accuracy(data[1]), model.accuracy(data[2]), sent)


def measure(args: argparse.Namespace) -> dict[str, list[Run]]:
    """Tune DDP and uncompressed Local SGD on the first seed, and return the runs of all seeds by method."""
    images = Images.read(args.data, "train")
    data = images[:-NUM_HELD_OUT], images[-NUM_HELD_OUT:], Images.read(args.data, "t10k")
    file = args.output / "compression.json"
    saved = json.loads(file.read_text(encoding="utf-8")) if file.exists() else []
    runs = {(x["method"], x["lr"], x["seed"], x["num_steps"]): Run(**x) for x in saved}

    def run(method: str, lr: float, seed: int) -> Run:
        key = method, lr, seed, args.num_steps
        if key not in runs:
            runs[key] = train(*key, data)
            print(runs[key], flush=True)
            lines = ",\n".join(json.dumps(asdict(each)) for each in runs.values())
            file.write_text(f"[\n{lines}\n]\n", encoding="utf-8")
        return runs[key]

    def tuned(method: str) -> float:
        tried = [run(method, lr, SEEDS[0]) for lr in LEARNING_RATES]
        return max(tried, key=lambda each: each.validation).lr

    lrs = {"DDP": tuned("DDP")} | dict.fromkeys(METHODS[1:], tuned("float32"))
    methods = dict.fromkeys([*METHODS[:2], *args.formats])
    return {method: [run(method, lrs[method], seed) for seed in SEEDS] for method in methods}


def as_page(runs: dict[str, list[Run]], num_steps: int) -> str:
    """Write the table and the conditions of the measurement."""
    titles = ["method", "learning rate", "test accuracy, %", "by seed", "points above DDP"]
    titles += ["kB sent per step and rank", "× fewer than float32", "× fewer than DDP"]
    lines = [titles]
    accuracy = {method: fmean(run.test for run in each) for method, each in runs.items()}
    sent = {method: fmean(run.num_bytes for run in each) for method, each in runs.items()}
    for method, each in runs.items():
        is_ddp = method == "DDP"
        lines.append(
            [
                *(method if is_ddp else f"Local SGD, {method}", f"{each[0].lr:g}"),
                *(f"{accuracy[method]:.2f}", ", ".join(f"{run.test:.2f}" for run in each)),
                *(f"{accuracy[method] - accuracy['DDP']:+.2f}", f"{sent[method] / 1e3:.2f}"),
                "–" if is_ddp else f"{sent['float32'] / sent[method]:.2f}",
                f"{sent['DDP'] / sent[method]:.0f}",
            ]
        )
    conditions = (
        f"Fashion-MNIST (Xiao, Rasul and Vollgraf, Zalando Research, 2017), a 784–{WIDTH}–10 MLP, {num_steps} steps of "
        f"AdamW with cosine decay, mean of {len(SEEDS)} seeds. Local SGD: {NUM_RANKS} gloo "
        f"ranks with batches of {BATCH_SIZE}, period {PERIOD}, outer Nesterov with its defaults; bytes are the "
        "strategy's own count. DDP: one process on the same global batches; its bytes are computed for a ring "
        f"all-reduce. DDP and float32 each chose a learning rate from {', '.join(map(str, LEARNING_RATES))} with the "
        f"first seed, on {NUM_HELD_OUT} held-out training images. The compressed runs use that of float32."
    )
    table = markdown(lines)
    return f"{table}\n\n{fill(conditions, 120, break_on_hyphens=False)}\n"


def main() -> None:
    """Measure, and write the page."""
    parser = argument_parser(__doc__, output=Path("runs/compression"))
    default = Path("/usr/share/datasets/fashion-mnist")
    parser.add_argument("--data", type=Path, default=default, help="folder of the four .gz files")
    parser.add_argument("--formats", nargs="*", default=METHODS[2:], choices=METHODS[2:])
    parser.add_argument("--num-steps", type=int, default=50 * PERIOD)
    args = parser.parse_args()
    if not (args.data / "train-images-idx3-ubyte.gz").exists():
        sys.exit(f"No Fashion-MNIST in {args.data}: install dataset-fashion-mnist, or pass --data.")
    silence()
    args.output.mkdir(parents=True, exist_ok=True)
    publish(args.output / "compression.md", as_page(measure(args), args.num_steps))


if __name__ == "__main__":
    main()
