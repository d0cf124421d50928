"""Find where PrioritySampling pays: final accuracy of complete runs of several lengths, on five workloads.

    python -m benchmarks.priority_workloads --output docs/results

Shuffling trains for three lengths on parts of Fashion-MNIST, the other samplers for the shortest. Each run has its own
warm-up and cosine schedule. The learning rate is tuned for each sampler and length on validation data with seed 0, by
factors of 2 until both neighbors lose; three seeds then give the test accuracy. Steps are timed in separate,
interleaved runs, as CPU time of one thread. Finished runs are kept in `--runs`, so an interrupted benchmark resumes.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from statistics import fmean, median, stdev
from typing import Any

import torch
from lightning.pytorch import Trainer, seed_everything
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset, WeightedRandomSampler

from benchmarks._shared import argument_parser, publish, silence
from lightning_sgd import PrioritySampling
from lightning_sgd.study.idx import DEBIAN_FOLDER, read_split
from lightning_sgd.study.models import CNN, Classifier, WarmupCosine
from lightning_sgd.study.summary import as_markdown, first_reached

NUM_TRAIN, NUM_VAL, BATCH_SIZE, NUM_SEEDS = 12_800, 5_000, 128, 3
NUM_TIMED_ROUNDS, NUM_TIMED_STEPS = 9, 64
SHUFFLING = "Shuffling"
PRIORITIES: dict[str, dict[str, Any]] = {
    "PrioritySampling": {},
    "PrioritySampling, β = 0.5": {"beta": 0.5},
}
Split = tuple[Tensor, Tensor]


@dataclass
class Workload:
    """Three splits, the sampling weights of each cheap control, run lengths, a network and a first learning rate."""

    train: Split
    val: Split
    test: Split
    controls: dict[str, Tensor] = field(default_factory=dict)
    lengths: tuple[int, ...] = (400, 640, 1024)
    make_net: Callable[[], nn.Module] = lambda: CNN().net
    lr: float = 0.2


def rare_classes(pool: Split, val: Split, test: Split) -> Workload:
    """Class sizes fall geometrically by 50 : 1; validation and test data are balanced."""
    images, labels = pool
    fractions = 50 ** -(3 * torch.arange(10) % 10 / 9)
    sizes = (NUM_TRAIN * fractions / fractions.sum()).long()
    rows = torch.cat([(labels == c).nonzero()[:size, 0] for c, size in enumerate(sizes)])
    controls = {"Class-balanced": inverse_frequency(labels[rows])}
    return Workload((images[rows], labels[rows]), val, test, controls)


def rare_conditions(
    pool: Split, val: Split, test: Split, size: int, one_in: int, lengths: tuple[int, ...]
) -> Workload:
    """Each of three rotations is rare in training, and has no label; evaluation weights all four equally."""

    def rotated(split: Split, period: int) -> Split:
        images = split[0].clone()
        for turns in (1, 2, 3):
            images[turns::period] = images[turns::period].rot90(turns, (2, 3))
        return images, split[1]

    train = rotated((pool[0][:size], pool[1][:size]), one_in)
    controls = {"Cluster-balanced": inverse_frequency(clusters(train[0]))}
    return Workload(train, rotated(val, 4), rotated(test, 4), controls, lengths, lr=0.4)


def redundant(pool: Split, val: Split, test: Split, num_distinct: int = 5120) -> Workload:
    """Four fifths of the training images are noisy copies of 64 others. Deduplication is told which they are."""
    originals = torch.cat([torch.arange(num_distinct), torch.arange(4 * num_distinct) % 64])
    images = pool[0][originals]
    copies = images[num_distinct:]
    copies.add_(torch.randn_like(copies), alpha=0.02).clamp_(0, 1)
    controls = {"Deduplicated": (torch.arange(len(images)) < num_distinct).float()}
    return Workload((images, pool[1][originals]), val, test, controls, (500, 800, 1280))


def fine_tuning(pool: Split, val: Split, test: Split) -> Workload:
    """The last block of a pretrained ResNet-18 and a new head, on cached features of the images as published."""
    from huggingface_hub import hf_hub_download
    from safetensors.torch import load_file

    weights = load_file(hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors"))
    train, val, test = (
        (torch.cat([frozen_features(weights, part) for part in images.split(500)]), labels)
        for images, labels in ((pool[0][:NUM_TRAIN], pool[1][:NUM_TRAIN]), val, test)
    )
    return Workload(train, val, test, make_net=partial(LastBlock, weights), lr=0.05)


WORKLOADS: dict[str, Callable[[Split, Split, Split], Workload]] = {
    "Rare conditions": partial(
        rare_conditions, size=51_200, one_in=100, lengths=(1000, 1600, 2560)
    ),
    "Rare conditions, small set": partial(
        rare_conditions, size=NUM_TRAIN, one_in=33, lengths=(400, 800, 1600)
    ),
    "Rare classes": rare_classes,
    "Redundant": redundant,
    "Fine-tuning": fine_tuning,
}


def inverse_frequency(groups: Tensor) -> Tensor:
    """Return sampling weights that make all groups equally likely."""
    return 1 / groups.bincount()[groups]


def clusters(images: Tensor, num_clusters: int = 64) -> Tensor:
    """Group images by k-means on their pixels."""
    from sklearn.cluster import KMeans

    return torch.as_tensor(KMeans(num_clusters, random_state=0).fit_predict(images.flatten(1)))


def folded(weights: dict[str, Tensor], conv: str, norm: str) -> tuple[Tensor, Tensor]:
    """Return the weight and bias of a convolution together with its frozen batch normalization."""
    scale = weights[f"{norm}.weight"] * (weights[f"{norm}.running_var"] + 1e-5).rsqrt()
    bias = weights[f"{norm}.bias"] - scale * weights[f"{norm}.running_mean"]
    return weights[f"{conv}.weight"] * scale.view(-1, 1, 1, 1), bias


def frozen_features(weights: dict[str, Tensor], images: Tensor) -> Tensor:
    """Apply ResNet-18 without its last block to images padded to 32×32, which leaves one position of 512 channels."""

    def layer(x: Tensor, conv: str, norm: str, stride: int = 1) -> Tensor:
        weight, bias = folded(weights, conv, norm)
        return functional.conv2d(x, weight, bias, stride, weight.shape[-1] // 2)

    x = (functional.pad(images, (2, 2, 2, 2)).expand(-1, 3, -1, -1) - 0.45) / 0.225
    x = functional.max_pool2d(layer(x, "conv1", "bn1", 2).relu(), 3, 2, 1)
    for name in [f"layer{stage}.{block}" for stage in (1, 2, 3, 4) for block in (0, 1)][:-1]:
        shrinks = f"{name}.downsample.0.weight" in weights
        hidden = layer(x, f"{name}.conv1", f"{name}.bn1", 1 + shrinks).relu()
        skip = layer(x, f"{name}.downsample.0", f"{name}.downsample.1", 2) if shrinks else x
        x = (skip + layer(hidden, f"{name}.conv2", f"{name}.bn2")).relu()
    return x.flatten(1)


class LastBlock(nn.Module):
    """ResNet-18's last block and a new head. At one position, a convolution is a linear layer of its central tap."""

    def __init__(self, weights: dict[str, Tensor]) -> None:
        super().__init__()
        self.first, self.second = nn.Linear(512, 512), nn.Linear(512, 512)
        self.head = nn.Linear(512, 10)
        for index, linear in enumerate((self.first, self.second), 1):
            weight, bias = folded(weights, f"layer4.1.conv{index}", f"layer4.1.bn{index}")
            linear.load_state_dict({"weight": weight[..., 1, 1], "bias": bias})

    def forward(self, features: Tensor) -> Tensor:
        """Return logits."""
        logits: Tensor = self.head((features + self.second(self.first(features).relu())).relu())
        return logits


class Scheduled(Classifier):
    """Nesterov SGD with weight decay and a schedule that ends with the run."""

    def __init__(self, net: nn.Module, lr: float) -> None:
        super().__init__(net)
        self.lr, self.seconds = lr, 0.0

    def on_train_start(self) -> None:
        """Start the clock."""
        self.seconds -= time.process_time()

    def on_train_end(self) -> None:
        """Stop the clock."""
        self.seconds += time.process_time()

    def configure_optimizers(self) -> Any:
        """Return the optimizer and its schedule."""
        sgd = torch.optim.SGD(
            self.parameters(), self.lr, 0.9, weight_decay=5e-4, nesterov=True, fused=True
        )
        schedule = WarmupCosine(sgd, self.trainer.max_steps)
        return [sgd], [{"scheduler": schedule, "interval": "step"}]

    @torch.no_grad()
    def accuracy(self, split: Split) -> float:
        """Return the accuracy in percent."""
        predicted = torch.cat([self.eval()(part).argmax(1) for part in split[0].split(500)])
        return round(100 * float((predicted == split[1]).float().mean()), 2)


def fit(
    workload: Workload, sampler: str, steps: int, lr: float, seed: int, warmup_epochs: int = 1
) -> Scheduled:
    """Train once."""
    seed_everything(seed, verbose=False)
    module, data = Scheduled(workload.make_net(), lr), TensorDataset(*workload.train)
    order: dict[str, Any] = {"shuffle": True}
    if (weights := workload.controls.get(sampler)) is not None:
        is_subset = bool((weights == 0).any())  # shuffled, not drawn with replacement
        num_samples = int(weights.count_nonzero())
        order = {"sampler": WeightedRandomSampler(weights.tolist(), num_samples, not is_subset)}
    settings = {"seed": seed, "warmup_epochs": warmup_epochs, **PRIORITIES.get(sampler, {})}
    priority = PrioritySampling(draw_every_n_batches=8, save_figure=False, **settings)
    trainer = Trainer(
        accelerator="cpu",
        max_steps=steps,
        callbacks=[priority] if sampler in PRIORITIES else [],
        limit_val_batches=0,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    try:
        trainer.fit(module, DataLoader(data, BATCH_SIZE, **order))
    except (ValueError, ArithmeticError, RuntimeError):
        if all(param.isfinite().all() for param in module.parameters()):
            raise
    return module


def relative_step_times(workload: Workload, samplers: list[str]) -> dict[str, float]:
    """Return the median ratio to shuffling over interleaved runs, in which every step is drawn by priority."""
    rounds = [
        {each: fit(workload, each, NUM_TIMED_STEPS, 0.01, seed, 0).seconds for each in samplers}
        for seed in range(NUM_TIMED_ROUNDS)
    ]
    return {each: median(times[each] / times[SHUFFLING] for times in rounds) for each in samplers}


class Runs:
    """The runs of one workload. Each is trained once, and appended to a file."""

    def __init__(self, name: str, workload: Workload, file: Path) -> None:
        self.name, self.workload, self.file = name, workload, file
        lines = file.read_text(encoding="utf-8").splitlines() if file.exists() else []
        self.rows = [row for row in map(json.loads, lines) if row["workload"] == name]

    def get(self, sampler: str, steps: int, lr: float, seed: int = 0) -> dict[str, Any]:
        """Return the result of a run."""
        key = {"workload": self.name, "sampler": sampler, "steps": steps, "lr": lr, "seed": seed}
        row: dict[str, Any] | None = next((r for r in self.rows if key.items() <= r.items()), None)
        if row is None:
            module, workload = fit(self.workload, sampler, steps, lr, seed), self.workload
            row = key | {
                "val": module.accuracy(workload.val),
                "test": module.accuracy(workload.test),
            }
            self.rows.append(row)
            with self.file.open("a", encoding="utf-8") as stream:
                print(json.dumps(row), file=stream)
        return row

    def tune(self, sampler: str, steps: int, lr: float) -> float:
        """Climb from a learning rate to one whose half and double are no better on validation data."""
        best = max((lr, lr / 2, lr * 2), key=lambda each: self.get(sampler, steps, each)["val"])
        return lr if best == lr else self.tune(sampler, steps, best)


def compare(runs: Runs) -> Iterator[list[str]]:
    """Yield a row per sampler and length, with the speed-up over the shuffled run of equal final accuracy."""
    lengths, others = runs.workload.lengths, [*PRIORITIES, *runs.workload.controls]
    lr = runs.workload.lr
    curve: list[tuple[float, float, float]] = []
    costs = relative_step_times(runs.workload, [SHUFFLING, *others])
    for sampler, steps in [*((SHUFFLING, n) for n in lengths), *((s, lengths[0]) for s in others)]:
        best = runs.tune(sampler, steps, lr)
        tests = [runs.get(sampler, steps, best, seed)["test"] for seed in range(NUM_SEEDS)]
        speedups = ["", ""]
        if sampler == SHUFFLING:
            lr = lr if curve else best
            curve.append((math.log(steps), 0.0, fmean(tests)))
        else:
            reached = first_reached(curve, fmean(tests), sign=1)
            bound = "over " if reached is None else "under " if fmean(tests) < curve[0][2] else ""
            ratio = (lengths[-1] if reached is None else math.exp(reached[0])) / steps
            speedups = [f"{bound}{each:.2f}×" for each in (ratio, ratio / costs[sampler])]
        accuracy = f"{fmean(tests):.2f} ± {stdev(tests):.2f}"
        yield [runs.name, sampler, str(steps), f"{best:g}", accuracy, *speedups]


def main() -> None:
    """Run the workloads, and print the table."""
    parser = argument_parser(__doc__, output="FOLDER")
    parser.add_argument("--data", default=DEBIAN_FOLDER, help="folder of Fashion-MNIST")
    parser.add_argument("--only", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--runs", type=Path, default=Path("runs/priority_workloads.jsonl"))
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    silence()
    options.runs.parent.mkdir(parents=True, exist_ok=True)
    (images, labels), test = (
        (pixels.unsqueeze(1) / 255, classes)
        for pixels, classes in (read_split(options.data, "train"), read_split(options.data, "t10k"))
    )
    pool, val = (images[:-NUM_VAL], labels[:-NUM_VAL]), (images[-NUM_VAL:], labels[-NUM_VAL:])
    table = [["Data", "Sampler", "Steps", "Tuned lr", "Test accuracy", "In steps", "In seconds"]]
    for name in options.only:
        torch.manual_seed(0)
        rows = list(compare(Runs(name, WORKLOADS[name](pool, val, test), options.runs)))
        print(as_markdown([table[0], *rows]), flush=True)
        table += rows
    publish(options.output and options.output / "priority_workloads.md", as_markdown(table))


if __name__ == "__main__":
    main()
