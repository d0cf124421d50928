"""HardSampleMonitor: average precision beside cleanlab, its closing message, its cost, and what it finds as published.

Debian's ``dataset-fashion-mnist`` and ``fortunes`` have the data. ``precision`` and ``imbalance`` need cleanlab.

    python -m benchmarks.wrong_labels --output docs/results
"""

from __future__ import annotations

import gc
import re
import shutil
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from itertools import combinations, product
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from threading import Semaphore
from typing import Any

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from sklearn.datasets import load_digits, make_friedman1
from sklearn.metrics import average_precision_score
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from benchmarks._shared import argument_parser, publish, silence, table_head, table_row
from lightning_sgd import HardSampleMonitor
from lightning_sgd._run.finding import full_text
from lightning_sgd.functional.sampling.score_gap import MIN_GAP, score_gap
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
SIMILAR = {
    "T-shirt": "shirt",
    "shirt": "T-shirt",
    "pullover": "coat",
    "coat": "pullover",
    "sneaker": "ankle boot",
    "ankle boot": "sneaker",
}
TOPICS = ("computers", "definitions", "men-women", "politics", "songs-poems", "startrek", "zippy")
NUM_WORDS, MAX_LENGTH = 5000, 64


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


class Small(LightningModule):
    """Any network under Adam, with cross-entropy for integer targets and the squared error otherwise."""

    def __init__(self, *layers: nn.Module, lr: float = 3e-3) -> None:
        super().__init__()
        self.net, self.lr = nn.Sequential(*layers), lr

    def forward(self, inputs: Tensor) -> Any:
        """Return logits or predictions."""
        return self.net(inputs)

    def training_step(self, batch: list[Tensor]) -> Tensor:
        """Return the mean loss."""
        loss = functional.mse_loss if batch[1].is_floating_point() else functional.cross_entropy
        return loss(self(batch[0]), batch[1])

    def configure_optimizers(self) -> Any:
        """Keep the learning rate constant."""
        return torch.optim.Adam(self.parameters(), self.lr, fused=True)


def mlp(num_inputs: int, num_outputs: int) -> Small:
    """Return a network with one hidden layer."""
    return Small(nn.Flatten(), nn.Linear(num_inputs, 128), nn.ReLU(), nn.Linear(128, num_outputs))


def bag_of_words() -> Small:
    """Return a linear classifier on the mean embedding of a text's words."""
    words = nn.EmbeddingBag(NUM_WORDS + 1, 32, padding_idx=0)
    nn.init.normal_(words.weight, std=0.1)
    return Small(words, nn.Linear(32, len(TOPICS)), lr=LR)


def read_fortunes(folder: Path) -> TensorDataset:
    """Return the padded word indices of each text, and the file that it is from as its label."""
    texts = [
        (re.findall(r"[a-z']+|\S", text.lower())[:MAX_LENGTH], label)
        for label, topic in enumerate(TOPICS)
        for text in (folder / topic).read_text(encoding="utf-8").split("\n%\n")
        if text.strip()
    ]
    common = Counter(word for words, _ in texts for word in words).most_common(NUM_WORDS)
    index = {word: place for place, (word, _) in enumerate(common, start=1)}
    rows = [
        [index.get(x, 0) for x in words] + [0] * (MAX_LENGTH - len(words)) for words, _ in texts
    ]
    return TensorDataset(torch.tensor(rows), torch.tensor([label for _, label in texts]))


def corrupted(
    data: TensorDataset, fraction: float, seed: int, similar: bool = False
) -> tuple[TensorDataset, Tensor]:
    """Return the data with some wrong labels, and which these are. A real target becomes that of another sample."""
    inputs, labels = data.tensors
    generator = torch.Generator().manual_seed(seed)
    wrong = torch.rand(len(labels), generator=generator) < fraction
    if similar:
        others = torch.tensor([CLASSES.index(SIMILAR.get(name, name)) for name in CLASSES])[labels]
    elif labels.is_floating_point():
        others = labels[torch.randperm(len(labels), generator=generator)]
    else:
        num = int(labels.max()) + 1
        others = (labels + torch.randint(1, num, labels.shape, generator=generator)) % num
    changed = labels.clone()
    changed[wrong] = others[wrong]
    return TensorDataset(inputs, changed), (changed != labels).view(-1)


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
    data: TensorDataset,
    seed: int,
    folder: str,
    *callbacks: Callback,
    make: Callable[[], LightningModule] = Model,
    num_epochs: int = NUM_EPOCHS,
    shuffle: bool = True,
) -> LightningModule:
    """Train a new model."""
    torch.manual_seed(seed)
    model = make()
    loader = DataLoader(data, BATCH_SIZE, shuffle=shuffle)
    make_trainer(folder, num_epochs, *callbacks).fit(model, loader)
    return model.eval()


def monitor_scores(
    data: TensorDataset, seed: int, folder: str, save_figure: bool = False, **recipe: Any
) -> Tensor:
    """Train once with the monitor."""
    monitor = HardSampleMonitor(save_figure=save_figure)
    fit(data, seed, folder, monitor, **recipe)
    return monitor.scores


def cleanlab_scores(data: TensorDataset, seed: int, folder: str, **recipe: Any) -> Tensor:
    """Rank by cleanlab's default label quality, from out-of-sample probabilities."""
    inputs, labels = data.tensors
    folds = torch.randperm(len(labels), generator=torch.Generator().manual_seed(seed)) % NUM_FOLDS
    probabilities = torch.empty(len(labels), int(labels.max()) + 1)
    for fold in range(NUM_FOLDS):
        model = fit(TensorDataset(*data[folds != fold]), seed, folder, **recipe)
        with torch.no_grad():
            probabilities[folds == fold] = model(inputs[folds == fold]).softmax(1)
    quality = import_module("cleanlab.rank").get_label_quality_scores(
        labels.numpy(), probabilities.numpy()
    )
    return -torch.from_numpy(quality)


def precision(data: Images, num_seeds: int, folder: str, texts: Path) -> list[str]:
    """Make a fifth of the labels wrong, and rank the samples."""
    version = import_module("cleanlab").__version__
    methods: dict[str, Callable[..., Tensor]] = {
        "`HardSampleMonitor`, one run": monitor_scores,
        f"cleanlab {version}, five folds": cleanlab_scores,
    }
    images = TensorDataset(*data[:NUM_NOISY])
    tasks = {
        "images, any class": (images, False, Model),
        "images, similar class": (images, True, Model),
        "texts, any class": (read_fortunes(texts), False, bag_of_words),
    }
    found: dict[str, list[tuple[float, float, float]]] = defaultdict(list)
    for (task, (clean, similar, make)), seed in product(tasks.items(), range(num_seeds)):
        noisy, wrong = corrupted(clean, NOISE, seed, similar)
        for name, method in methods.items():
            begin = time.process_time()
            scores = method(noisy, seed, folder, make=make)
            seconds = time.process_time() - begin
            hits = float(wrong[scores.topk(int(wrong.sum())).indices].float().mean())
            found[f"{task} | {name}"].append(
                (average_precision_score(wrong, scores), hits, seconds)
            )
    lines = [
        table_head(
            "errors",
            "method",
            "average precision",
            "range",
            "precision at the number of wrong labels",
            "total CPU s",
        )
    ]
    for name, runs in found.items():
        means, hit_rates, times = zip(*runs, strict=True)
        spread = f"{min(means):.3f} to {max(means):.3f}"
        lines.append(
            f"| {name} | {fmean(means):.3f} | {spread} | {fmean(hit_rates):.3f} | {fmean(times):.1f} |"
        )
    return lines


class Snapshots(HardSampleMonitor):
    """Keep the scores and the finding that a run would have ended with after each epoch."""

    def __init__(self) -> None:
        super().__init__(save_figure=False)
        self.kept: list[tuple[Tensor, str]] = []

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Take a snapshot."""
        self.measure(trainer, pl_module)
        self.kept.append(
            (self.ranking_scores, full_text(self.compute_findings(trainer, pl_module)))
        )


def findings(data: Images, num_seeds: int, folder: str, texts: Path) -> list[str]:
    """Count how often the message asks to check labels, with seeds and models that its rule was not chosen on."""
    pixels, digits = map(torch.tensor, load_digits(return_X_y=True))
    x, y = (torch.tensor(each).float() for each in make_friedman1(3000, noise=1, random_state=1))
    friedman = TensorDataset((x - x.mean()) / x.std(), ((y - y.mean()) / y.std())[:, None])
    tasks: dict[str, tuple[TensorDataset, Callable[[], Small]]] = {
        "digits": (TensorDataset(pixels.float() / 16, digits), partial(mlp, 64, 10)),
        "Fashion-MNIST": (TensorDataset(*data[-6000:]), partial(mlp, 784, 10)),
        "texts": (read_fortunes(texts), bag_of_words),
        "regression": (friedman, partial(mlp, 10, 1)),
    }
    lines = [
        table_head(
            "data",
            "wrong",
            "average precision after 1, 3, 12 epochs",
            "a group stands out after 3, 12 epochs",
        )
    ]
    for (task, (clean, make)), fraction in product(tasks.items(), (0, 0.02, 0.1, 0.3)):
        precisions, counts = defaultdict(list), Counter[int]()
        for seed in range(1, num_seeds + 1):
            (noisy, wrong), monitor = corrupted(clean, fraction, seed), Snapshots()
            fit(noisy, seed, folder, monitor, make=make, num_epochs=12)
            for epoch, (scores, said) in enumerate(monitor.kept, start=1):
                precisions[epoch].append(average_precision_score(wrong, scores))
                counts[epoch] += "stands out" in said
        found = ", ".join(f"{fmean(precisions[x]):.2f}" for x in (1, 3, 12)) if fraction else "–"
        said = ", ".join(f"{counts[x]}/{num_seeds}" for x in (3, 12))
        lines.append(f"| {task} | {fraction:.0%} | {found} | {said} |")
    return lines


class Gaussian(Small):
    """Predicts a mean and a log-variance, so that the loss can be negative."""

    def training_step(self, batch: list[Tensor]) -> Tensor:
        """Return the negative log-likelihood, without its constant."""
        outputs: Tensor = self(batch[0])
        mean, log_variance = outputs.chunk(2, dim=1)
        return ((mean - batch[1]).square() / log_variance.exp() + log_variance).mean() / 2


def regression(_data: Images, num_seeds: int, folder: str) -> list[str]:
    """Rank by the mean loss and by the relative one, after twenty epochs on Friedman's first problem."""
    x, y = (torch.tensor(each).float() for each in make_friedman1(3000, noise=1, random_state=1))
    inputs, standardized = (x - x.mean()) / x.std(), (y - y.mean()) / y.std()
    tasks: dict[str, tuple[Tensor, Callable[[], Small]]] = {
        "squared error, standardized targets": (standardized, partial(mlp, 10, 1)),
        "squared error, targets around 14": (y, partial(mlp, 10, 1)),
        "Gaussian likelihood, below zero": (standardized, lambda: Gaussian(mlp(10, 2).net)),
    }
    orders = {"scattered, shuffled": (0.02, 0.1), "in one stretch, not shuffled": (0.1,)}
    settings = [(order, fraction) for order, fractions in orders.items() for fraction in fractions]
    lines = [table_head("loss", "wrong targets", "mean loss", "relative loss")]
    for (task, (targets, make)), (order, fraction) in product(tasks.items(), settings):
        precisions = defaultdict(list)
        for seed in range(1, num_seeds + 1):
            noisy, wrong = corrupted(TensorDataset(inputs, targets[:, None]), fraction, seed)
            shuffle = order == "scattered, shuffled"
            if not shuffle:
                rows = wrong.int().argsort().roll(len(wrong) // 2)
                noisy = TensorDataset(*noisy[rows])
                wrong = wrong[rows]
            monitor = HardSampleMonitor(save_figure=False)
            fit(noisy, seed, folder, monitor, make=make, num_epochs=20, shuffle=shuffle)
            for name, scores in (("mean", monitor.scores), ("relative", monitor.ranking_scores)):
                precisions[name].append(average_precision_score(wrong, scores))
        found = (f"{fmean(each):.2f}" for each in precisions.values())
        lines.append(table_row(task, f"{fraction:.0%}, {order}", *found))
    return lines


def imbalance(data: Images, num_seeds: int, folder: str) -> list[str]:
    """Thin out classes, then rank the samples and count the findings after twelve epochs."""
    images, labels = data[-30_000:]
    chances = torch.rand(len(labels), generator=torch.Generator().manual_seed(0))
    coats = labels == CLASSES.index("coat")
    kinds = {
        "one class of 1%": (chances < torch.where(coats, 0.1, 1.0), labels),
        "long tail": (chances < 0.65**labels, labels),
        "two classes, 97% and 3%": (chances < torch.where(coats, 0.3, 1.0), coats.long()),
    }
    lines = [
        table_head(
            "classes",
            "wrong",
            "average precision",
            "of cleanlab",
            "gap in all scores",
            "group stands out",
            "hard class",
        )
    ]
    for (kind, (is_kept, classes)), fraction in product(kinds.items(), (0, 0.02, 0.1)):
        clean = TensorDataset(images[is_kept][:4000], classes[is_kept][:4000])
        recipe: Any = {"make": partial(mlp, 784, int(classes.max()) + 1), "num_epochs": 12}
        precisions, findings = [], []
        for seed in range(1, num_seeds + 1):
            (noisy, wrong), monitor = corrupted(clean, fraction, seed), Snapshots()
            fit(noisy, seed, folder, monitor, **recipe)
            scores, said = monitor.kept[-1]
            findings.append(
                [score_gap(scores) > MIN_GAP, "stands out" in said, "as a whole" in said]
            )
            if fraction:
                both = scores, cleanlab_scores(noisy, seed, folder, **recipe)
                precisions.append([average_precision_score(wrong, each) for each in both])
        cells = [f"{fmean(each):.2f}" for each in zip(*precisions, strict=True)] or ["–", "–"]
        cells += [f"{sum(each)}/{num_seeds}" for each in zip(*findings, strict=True)]
        lines.append(f"| {kind} | {fraction:.0%} | {' | '.join(cells)} |")
    return lines


def overhead(data: Images, num_seeds: int, folder: str) -> list[str]:
    """Time one epoch without a further callback, with one that does nothing, and with the monitor."""
    part = Images(*(each[:NUM_NOISY] for each in data.tensors))

    def run(seed: int, callbacks: list[Callback], turns: Turns) -> float:
        turns.own.acquire()
        fit(part, seed, folder, *callbacks, turns, num_epochs=1)
        turns.following.release()
        return turns.seconds

    lines = [table_head("seed", "CPU ms per step", "with an empty callback", "with the monitor")]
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
        table_head("seed", "the ten hardest indices"),
        *(f"| {seed} | {', '.join(map(str, top[:10]))} |" for seed, top in enumerate(tops)),
        "",
        f"Any two seeds share at least {min(shared, default=100)} of their 100 hardest samples.",
    ]


class Timer(Callback):
    """Time the ``on_train_end`` hooks between two instances."""

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Read the clock."""
        self.ended = time.perf_counter()


def large(_data: Images, _num_seeds: int, folder: str) -> list[str]:
    """Time the end of a run in which every sample has a score, and pandas on the same sorted table."""
    lines = [table_head("samples", "end of the run, s", "files, MB", "pandas, s", "ratio")]
    for size in (10**5, 10**6, 10**7):
        samples = TensorDataset(*torch.randn(2, size, 1))
        batches = torch.arange(size).split(10**5)
        timers = Timer(), Timer()
        make_trainer(folder, 1, timers[0], HardSampleMonitor(), timers[1]).fit(
            Small(nn.Linear(1, 1)), DataLoader(samples, None, sampler=batches)
        )
        megabytes = sum(x.stat().st_size for x in Path(folder).glob("hard_samples.*")) / 1e6
        columns = torch.load(Path(folder) / "hard_samples.pt")
        frame = import_module("pandas").DataFrame({name: x.numpy() for name, x in columns.items()})
        begin = time.perf_counter()
        frame = frame.sort_values("score", ascending=False, kind="stable")
        frame.to_csv(Path(folder) / "pandas.csv", float_format="%.7g")
        ours, peer = timers[1].ended - timers[0].ended, time.perf_counter() - begin
        lines.append(
            f"| {size:,} | {ours:.1f} | {megabytes:.0f} | {peer:.1f} | {ours / peer:.2f}× |"
        )
    return lines


def main() -> None:
    """Measure and print."""
    parts: dict[str, Callable[..., list[str]]] = {
        part.__name__: part
        for part in (precision, findings, regression, imbalance, overhead, published, large)
    }
    parser = argument_parser(__doc__, output="FOLDER")
    parser.add_argument("--data", default=DEBIAN_FOLDER, help="the folder of Fashion-MNIST")
    parser.add_argument(
        "--texts", type=Path, default="/usr/share/games/fortunes", help="the folder of fortunes"
    )
    parser.add_argument("--parts", nargs="+", choices=list(parts), default=list(parts))
    parser.add_argument("--seeds", type=int, default=3, help="number of seeds")
    options = parser.parse_args()
    if {"precision", "imbalance"} & {*options.parts} and find_spec("cleanlab") is None:
        parser.error(
            "cleanlab is not installed: run `pip install cleanlab`, or leave out `precision` and `imbalance`"
        )
    for name in {"precision", "findings"}.intersection(options.parts):
        if not (options.texts / TOPICS[0]).exists():
            parser.error(f"`{name}` needs texts: run `apt-get install fortunes`, or pass `--texts`")
        parts[name] = partial(parts[name], texts=options.texts)
    torch.set_num_threads(1)
    silence()
    images, labels = read_split(options.data, "train")
    data = Images(images[:, None] / 255, labels)
    for name in options.parts:
        with TemporaryDirectory() as folder:
            text = "\n".join(parts[name](data, options.seeds, folder))
            publish(options.output and options.output / f"wrong_labels_{name}.md", text)
            if options.output:
                for figure in Path(folder).glob("*.png"):
                    shutil.copy(figure, options.output / f"wrong_labels_{name}.png")


if __name__ == "__main__":
    main()
