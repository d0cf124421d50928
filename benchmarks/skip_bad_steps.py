"""What SkipBadSteps gains against bad batches, what it skips in healthy runs, and what it costs.

python -m benchmarks.skip_bad_steps faults     # needs Fashion-MNIST
python -m benchmarks.skip_bad_steps healthy    # needs the `huggingface` extra
python -m benchmarks.skip_bad_steps overhead
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from functools import partial
from statistics import fmean, median
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from lightning.pytorch import Callback, Trainer
from lightning.pytorch.callbacks import LambdaCallback, SpikeDetection

from benchmarks._shared import argument_parser, markdown, publish, silence
from benchmarks.gradient_clipping import MLP, NUM_STEPS, train
from lightning_sgd import SkipBadSteps
from lightning_sgd.study.data import TextDataModule
from lightning_sgd.study.idx import read_split
from lightning_sgd.study.models import LanguageModel

if TYPE_CHECKING:
    from argparse import Namespace

NAN_STEPS = 150, 350, 550
SEEDS = range(3)
CLIP_VALUE = 2.0
"""About what TailIndexMonitor names for this model."""
QUIET: dict[str, Any] = {
    "accelerator": "cpu",
    "logger": False,
    "enable_checkpointing": False,
    "enable_progress_bar": False,
    "enable_model_summary": False,
    "limit_val_batches": 0,
}


class AdamMLP(MLP):
    """The same network, trained by Adam."""

    def configure_optimizers(self) -> Any:
        """Decay the learning rate to zero."""
        adam = torch.optim.Adam(self.parameters(), lr=3e-3)
        decay = torch.optim.lr_scheduler.LinearLR(adam, 1.0, 0.0, NUM_STEPS)
        return {"optimizer": adam, "lr_scheduler": {"scheduler": decay, "interval": "step"}}


class AdamLanguageModel(LanguageModel):
    """The small transformer of the studies."""

    def configure_optimizers(self) -> Any:
        """Keep the learning rate constant."""
        return torch.optim.AdamW(self.parameters())


def num_skipped(callback: SkipBadSteps) -> int:
    """Return the count of the last run."""
    return int(callback.findings[0].values.get("num_skipped", 0))


def faults(options: Namespace, folder: str) -> str:
    """Compare the remedies on runs with planted outliers and NaNs."""
    data = read_split(options.fashion_mnist, "train")
    images, labels = read_split(options.fashion_mnist, "t10k")

    def accuracy(run: Callable[..., MLP], **settings: Any) -> float:
        with torch.no_grad():
            logits = run(**settings).net(images / 255)
        return float((logits.argmax(1) == labels).float().mean())

    plants = {
        "None": (False, ()),
        "5 outliers": (True, ()),
        "5 outliers, 3 NaNs": (True, NAN_STEPS),
    }
    rows = [
        ["Optimizer", "Bad batches", "No remedy", "Clipping", "`SkipBadSteps`", "Skipped steps"]
    ]
    for name, kind in ("SGD", MLP), ("Adam", AdamMLP):
        for planted, (has_outliers, nan_steps) in plants.items():
            scores = []
            counts = []
            for seed in SEEDS:
                run = partial(
                    train, data, seed, has_outliers, nan_steps, kind, default_root_dir=folder
                )
                callback = SkipBadSteps()
                remedies: list[dict[str, Any]] = [
                    {},
                    {"gradient_clip_val": CLIP_VALUE},
                    {"callbacks": [callback]},
                ]
                scores.append([accuracy(run, **each) for each in remedies])
                counts.append(str(num_skipped(callback)))
            means = (f"{fmean(column):.1%}" for column in zip(*scores, strict=True))
            rows.append([name, planted, *means, ", ".join(counts)])
    return markdown(rows)


def healthy(_: Namespace, folder: str) -> str:
    """Count the skips in runs without a planted fault."""
    from benchmarks._architectures import ARCHITECTURES

    rows: list[list[object]] = [["Architecture", "Steps", "Skipped steps, by seed"]]
    for name, make in ARCHITECTURES.items():
        counts = []
        for seed in SEEDS:
            torch.manual_seed(seed)
            task = make()
            callback = SkipBadSteps()
            trainer = Trainer(
                max_epochs=task.epochs, callbacks=[callback], default_root_dir=folder, **QUIET
            )
            trainer.fit(task)
            counts.append(str(num_skipped(callback)))
        rows.append([name, trainer.global_step, ", ".join(counts)])
    return markdown(rows)


def step_seconds(folder: str, callbacks: list[Callback], **settings: Any) -> float:
    """Return the time from one step of the small transformer to the next, as the lower quartile of a short run."""
    times: list[float] = []
    clock = LambdaCallback(on_train_batch_start=lambda *_: times.append(time.perf_counter()))
    torch.manual_seed(0)
    trainer = Trainer(
        max_steps=30, callbacks=[clock, *callbacks], default_root_dir=folder, **QUIET, **settings
    )
    trainer.fit(AdamLanguageModel(), datamodule=TextDataModule())
    # Spikes are looked for from step 16 on.
    return float(np.quantile(np.diff(times)[16:], 0.25))


def overhead(_: Namespace, folder: str) -> str:
    """Time short runs in turns of random order, and compare each with the plain run of its turn."""
    run = partial(step_seconds, folder)
    runs: dict[str, Callable[[], float]] = {
        "Nothing": lambda: run([]),
        "Nothing, again": lambda: run([]),
        "`SkipBadSteps`": lambda: run([SkipBadSteps()]),
        "`gradient_clip_val=1.0`": lambda: run([], gradient_clip_val=1.0),
        "Lightning's `SpikeDetection`": lambda: run([SpikeDetection(atol=1e9)]),
    }
    order = random.Random(0)
    turns = [
        {name: runs[name]() for name in order.sample(list(runs), len(runs))} for _ in range(60)
    ]
    rows = [["Added", "Step", "Ratio"]]
    for name in runs:
        seconds = median(turn[name] for turn in turns)
        ratio = median(turn[name] / turn["Nothing"] for turn in turns)
        rows.append([name, f"{1000 * seconds:.2f} ms", f"{ratio:.3f}"])
    return markdown(rows)


def main() -> None:
    """Print one table."""
    parts = {each.__name__: each for each in (faults, healthy, overhead)}
    parser = argument_parser(__doc__, output="FOLDER")
    parser.add_argument("part", choices=parts, nargs="?", default="overhead")
    parser.add_argument(
        "--fashion-mnist", default="/usr/share/datasets/fashion-mnist", metavar="FOLDER"
    )
    options = parser.parse_args()
    torch.set_num_threads(1)
    silence()
    with TemporaryDirectory() as folder:
        table = parts[options.part](options, folder)
    publish(options.output and options.output / f"skip_bad_steps_{options.part}.md", table)


if __name__ == "__main__":
    main()
