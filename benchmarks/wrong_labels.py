"""HardSampleMonitor on Fashion-MNIST: average precision beside cleanlab, overhead, and what it finds as published.

The comparison needs ``pip install cleanlab``; ``--parts overhead published`` runs without it.

    python benchmarks/wrong_labels.py --output docs/results
"""

from __future__ import annotations

import argparse
import gc
import logging
import shutil
import time
import warnings
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from importlib.util import find_spec
from itertools import combinations
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from threading import Semaphore
from typing import Any

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from sklearn.metrics import average_precision_score
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import HardSampleMonitor
from lightning_sgd._system.terminal import speak_to_any_terminal
from lightning_sgd.study.idx import DEBIAN_FOLDER, read_split
from lightning_sgd.study.models import CNN, WarmupCosine

NOISE, NUM_EPOCHS, NUM_FOLDS, BATCH_SIZE, LR = 0.2, 4, 5, 128, 0.01
NUM_NOISY, STEPS_PER_TURN = 20_000, 10
CLASSES = [
    "T-shirt",
    "trouser",
    "pullover",
    "dress",
    "coat",
    "sandal",
    "shirt",
    "sneaker",
    "bag",
    "ankle boot",
]


class Images(TensorDataset):
    """Images and labels, with class names as in torchvision."""

    classes = CLASSES


class Model(CNN):
    """The CNN of the studies, with AdamW and a complete schedule."""

    def configure_optimizers(self) -> Any:
        """Warm up, then decay along a cosine."""
        optimizer = torch.optim.AdamW(self.parameters(), LR)
        schedule = WarmupCosine(optimizer, int(self.trainer.estimated_stepping_batches))
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


class Turns(Callback):
    """Let runs in several threads take turns, so that all see the same load, and time the epoch of this one."""

    def __init__(self, own: Semaphore, following: Semaphore) -> None:
        self.own, self.following, self.seconds = own, following, 0.0

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Start the clock."""
        self.seconds = -time.thread_time()

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int
    ) -> None:
        """Wait for the other runs."""
        if batch_idx % STEPS_PER_TURN == 0:
            self.following.release()
            if not self.own.acquire(timeout=600):
                raise RuntimeError("Another run has failed.")

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Stop the clock, after the hooks of earlier callbacks."""
        self.seconds += time.thread_time()


def make_trainer(folder: str, num_epochs: int, *callbacks: Callback) -> Trainer:
    """Return a quiet trainer."""
    return Trainer(
        max_epochs=num_epochs,
        accelerator="cpu",
        default_root_dir=folder,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=list(callbacks),
    )


def fit(
    data: Images, seed: int, folder: str, *callbacks: Callback, num_epochs: int = NUM_EPOCHS
) -> Model:
    """Train a new model on shuffled batches."""
    torch.manual_seed(seed)
    model = Model()
    loader = DataLoader(data, BATCH_SIZE, shuffle=True)
    make_trainer(folder, num_epochs, *callbacks).fit(model, loader)
    return model.eval()


def monitor_scores(data: Images, seed: int, folder: str, save_figure: bool = False) -> Tensor:
    """Train once with the monitor."""
    monitor = HardSampleMonitor(save_figure=save_figure)
    fit(data, seed, folder, monitor)
    return monitor.scores


def cleanlab_scores(data: Images, seed: int, folder: str) -> Tensor:
    """Rank by cleanlab's default label quality, from out-of-sample probabilities."""
    images, labels = data.tensors
    folds = torch.randperm(len(labels), generator=torch.Generator().manual_seed(seed)) % NUM_FOLDS
    probabilities = torch.empty(len(labels), len(CLASSES))
    for fold in range(NUM_FOLDS):
        model = fit(Images(*data[folds != fold]), seed, folder)
        with torch.no_grad():
            probabilities[folds == fold] = model(images[folds == fold]).softmax(1)
    quality = import_module("cleanlab.rank").get_label_quality_scores(
        labels.numpy(), probabilities.numpy()
    )
    return -torch.from_numpy(quality)


def precision(data: Images, num_seeds: int, folder: str) -> list[str]:
    """Replace a fifth of the labels by other classes at random, and rank the samples."""
    version = import_module("cleanlab").__version__
    methods = {
        "`HardSampleMonitor`, one run": monitor_scores,
        f"cleanlab {version}, five folds": cleanlab_scores,
    }
    found: dict[str, list[tuple[float, float, float]]] = defaultdict(list)
    images, labels = (each[:NUM_NOISY] for each in data.tensors)
    for seed in range(num_seeds):
        generator = torch.Generator().manual_seed(seed)
        wrong = torch.rand(len(labels), generator=generator) < NOISE
        shifts = wrong * torch.randint(1, len(CLASSES), labels.shape, generator=generator)
        for name, method in methods.items():
            begin = time.process_time()
            scores = method(Images(images, (labels + shifts) % len(CLASSES)), seed, folder)
            seconds = time.process_time() - begin
            hits = float(wrong[scores.topk(int(wrong.sum())).indices].float().mean())
            found[name].append((average_precision_score(wrong, scores), hits, seconds))
    lines = [
        "| method | average precision | range | precision at the number of wrong labels | total CPU s |",
        "|---" * 5 + "|",
    ]
    for name, runs in found.items():
        means, hit_rates, times = zip(*runs, strict=True)
        spread = f"{min(means):.3f} to {max(means):.3f}"
        lines.append(
            f"| {name} | {fmean(means):.3f} | {spread} | {fmean(hit_rates):.3f} | {fmean(times):.0f} |"
        )
    return lines


def overhead(data: Images, num_seeds: int, folder: str) -> list[str]:
    """Time one epoch without a further callback, with one that does nothing, and with the monitor."""
    part = Images(*(each[:NUM_NOISY] for each in data.tensors))

    def run(seed: int, callbacks: list[Callback], turns: Turns) -> float:
        turns.own.acquire()
        fit(part, seed, folder, *callbacks, turns, num_epochs=1)
        turns.following.release()
        return turns.seconds

    lines = [
        "| seed | CPU ms per step | with an empty callback | with the monitor |",
        "|---" * 4 + "|",
    ]
    for seed in range(num_seeds):
        gates = [Semaphore(1), Semaphore(0), Semaphore(0)]
        turns = map(Turns, gates, gates[1:] + gates[:1])
        callbacks = [[], [Callback()], [HardSampleMonitor(save_figure=False)]]
        gc.disable()  # a full collection would be charged to one run
        with ThreadPoolExecutor(3) as pool:
            alone, empty, ours = pool.map(run, [seed] * 3, callbacks, turns)
        gc.enable()
        step = 1e3 * alone * BATCH_SIZE / len(part)
        lines.append(
            f"| {seed} | {step:.1f} | {empty / alone - 1:+.1%} | {ours / alone - 1:+.1%} |"
        )
    return lines


def published(data: Images, num_seeds: int, folder: str) -> list[str]:
    """Rank the unchanged training set; the figure is that of the first seed."""
    tops = [
        monitor_scores(data, seed, folder, seed == 0).topk(100).indices.tolist()
        for seed in range(num_seeds)
    ]
    shared = [len(set(one) & set(other)) for one, other in combinations(tops, 2)]
    return [
        "| seed | the ten hardest indices |",
        "|---|---|",
        *(f"| {seed} | {', '.join(map(str, top[:10]))} |" for seed, top in enumerate(tops)),
        "",
        f"Any two seeds share at least {min(shared, default=100)} of their 100 hardest samples.",
    ]


class Timer(Callback):
    """Time the ``on_train_end`` hooks between two instances."""

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Read the clock."""
        self.ended = time.perf_counter()


class Regression(LightningModule):
    """A linear model of one feature."""

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Linear(1, 1)

    def training_step(self, batch: list[Tensor]) -> Tensor:
        """Return the mean squared error."""
        return functional.mse_loss(self.net(batch[0]), batch[1])

    def configure_optimizers(self) -> Any:
        """Plain SGD."""
        return torch.optim.SGD(self.parameters(), LR)


def large(_data: Images, _num_seeds: int, folder: str) -> list[str]:
    """Time the end of a run in which every sample has a score."""
    lines = ["| samples | end of the run, s | files, MB |", "|---" * 3 + "|"]
    for size in (10**5, 10**6, 10**7):
        samples = TensorDataset(*torch.randn(2, size, 1))
        batches = torch.arange(size).split(10**5)
        timers = Timer(), Timer()
        make_trainer(folder, 1, timers[0], HardSampleMonitor(), timers[1]).fit(
            Regression(), DataLoader(samples, None, sampler=batches)
        )
        megabytes = sum(x.stat().st_size for x in Path(folder).glob("hard_samples.*")) / 1e6
        lines.append(f"| {size:,} | {timers[1].ended - timers[0].ended:.1f} | {megabytes:.0f} |")
    return lines


def main() -> None:
    """Measure and print."""
    parts = {part.__name__: part for part in (precision, overhead, published, large)}
    parser = argparse.ArgumentParser(description="Find wrong labels in Fashion-MNIST.")
    parser.add_argument("--data", default=DEBIAN_FOLDER, help="the folder of Fashion-MNIST")
    parser.add_argument("--parts", nargs="+", choices=list(parts), default=list(parts))
    parser.add_argument("--seeds", type=int, default=3, help="number of seeds")
    parser.add_argument(
        "--output", type=Path, metavar="FOLDER", help="also write the results there"
    )
    options = parser.parse_args()
    if "precision" in options.parts and find_spec("cleanlab") is None:
        parser.error(
            "cleanlab is not installed: run `pip install cleanlab`, or pass `--parts overhead published`"
        )
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    images, labels = read_split(options.data, "train")
    data = Images(images[:, None] / 255, labels)
    for name in options.parts:
        with TemporaryDirectory() as folder:
            text = "\n".join(parts[name](data, options.seeds, folder)) + "\n"
            print(text, flush=True)
            if options.output:
                (options.output / f"wrong_labels_{name}.md").write_text(text, encoding="utf-8")
                for figure in Path(folder).glob("*.png"):
                    shutil.copy(figure, options.output / f"wrong_labels_{name}.png")


if __name__ == "__main__":
    speak_to_any_terminal()
    main()
