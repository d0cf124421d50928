"""What SkipBadSteps gains against bad batches, and what it costs.

python -m benchmarks.skip_bad_steps faults     # needs Fashion-MNIST
python -m benchmarks.skip_bad_steps overhead
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from statistics import fmean, median
from tempfile import TemporaryDirectory
from threading import Semaphore, Thread
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from lightning.pytorch import Callback, Trainer
from lightning.pytorch.callbacks import SpikeDetection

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
NUM_TIMED = 600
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
    clipping = {"gradient_clip_val": CLIP_VALUE}
    remedies: dict[str, dict[str, Any]] = {
        "No remedy": {},
        "Clipping": clipping,
        "`SkipBadSteps`": {"callbacks": SkipBadSteps()},
        "Both": {"callbacks": SkipBadSteps(), **clipping},
        "`max_norm`": {"callbacks": SkipBadSteps(max_norm=10 * CLIP_VALUE)},
    }
    rows = [["Optimizer", "Bad batches", *remedies]]
    for name, kind in ("SGD", MLP), ("Adam", AdamMLP):
        for planted, (has_outliers, nan_steps) in plants.items():
            scores = []
            for seed in SEEDS:
                run = partial(
                    train, data, seed, has_outliers, nan_steps, kind, default_root_dir=folder
                )
                scores.append([accuracy(run, **each) for each in remedies.values()])
            means = (f"{fmean(column):.1%}" for column in zip(*scores, strict=True))
            rows.append([name, planted, *means])
    return markdown(rows)


class Turns(Callback):
    """Lets Trainers in several threads take one step each in turn, so that all see the same load of the machine."""

    def __init__(self, own: Semaphore, following: Semaphore) -> None:
        self.own = own
        self.following = following
        self.seconds: list[float] = []
        self._began_at: float | None = None

    def on_train_batch_start(self, *_: Any) -> None:
        """Note the time of the last step, and wait for the next turn."""
        if self._began_at is not None:
            self.seconds.append(time.perf_counter() - self._began_at)
            self.following.release()
        self.own.acquire()
        self._began_at = time.perf_counter()

    def on_train_end(self, *_: Any) -> None:
        """Let the next Trainer take its last step."""
        self.following.release()


def overhead(_: Namespace, folder: str) -> str:
    """Time the steps of the small transformer, each against the plain step of the same turn."""
    additions: dict[str, dict[str, Any]] = {
        "Nothing": {},
        "`SkipBadSteps`": {"callbacks": [SkipBadSteps()]},
        "`gradient_clip_val=1.0`": {"gradient_clip_val": 1.0},
        "Lightning's `SpikeDetection`": {"callbacks": [SpikeDetection(atol=1e9)]},
        "Nothing, again": {},
    }
    turns = [Semaphore(index == 0) for index in range(len(additions))]
    clocks = [Turns(own, following) for own, following in pairwise([*turns, turns[0]])]
    threads = []
    for clock, settings in zip(clocks, additions.values(), strict=True):
        torch.manual_seed(0)
        callbacks = [clock, *settings.pop("callbacks", ())]
        trainer = Trainer(
            max_steps=NUM_TIMED, callbacks=callbacks, default_root_dir=folder, **QUIET, **settings
        )
        threads.append(Thread(target=trainer.fit, args=(AdamLanguageModel(), TextDataModule())))
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    rows = [["Added", "Step", "Ratio"]]
    for name, clock in zip(additions, clocks, strict=True):
        ratio = median(np.divide(clock.seconds, clocks[0].seconds))
        rows.append([name, f"{1000 * median(clock.seconds):.2f} ms", f"{ratio:.3f}"])
    return markdown(rows)


def main() -> None:
    """Print one table."""
    parts = {each.__name__: each for each in (faults, overhead)}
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
