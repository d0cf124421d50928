"""RankMonitor on broken and healthy runs: what it measures in the features, what it says, and what that costs.

The small models train on scikit-learn's digits. ``pretrained`` downloads two models, and needs the ``huggingface``
extra and Debian's ``dataset-fashion-mnist``.

    python -m benchmarks.feature_collapse --output docs/results
"""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from functools import partial
from itertools import pairwise, product
from pydoc_data.topics import topics
from statistics import fmean
from typing import Any, NamedTuple

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, StackDataset, TensorDataset

from benchmarks._shared import argument_parser, publish, silence, table_head
from lightning_sgd import RankMonitor
from lightning_sgd.callbacks.rank_monitor.feature_hooks import DATA
from lightning_sgd.study.idx import DEBIAN_FOLDER, read_split

DIGITS = load_digits()
IMAGES, LABELS = torch.tensor(DIGITS.data).float() / 16, torch.tensor(DIGITS.target)
FINDINGS = "Loss", "Rank of the weights", "Feature rank", "Variation", "Dead units", "Finding"
HOOKS = (
    "on_fit_start",
    "on_train_start",
    "on_train_batch_start",
    "on_before_optimizer_step",
    "on_train_batch_end",
    "on_train_epoch_end",
    "on_train_end",
)


def classify(module: Task, x: Tensor, y: Tensor) -> Tensor:
    """Return the cross-entropy."""
    return functional.cross_entropy(module.net(x), y)


class Task(LightningModule):
    """A network that Adam trains on the digits."""

    def __init__(
        self,
        net: nn.Module,
        loss: Callable[[Any, Tensor, Tensor], Tensor] = classify,
        lr: float = 1e-3,
        steps: int = 600,
        batch_size: int = 32,
        warm_up: int = 1,
    ) -> None:
        super().__init__()
        self.net, self.loss, self.lr, self.steps = net, loss, lr, steps
        self.batch_size, self.warm_up = batch_size, warm_up

    def training_step(self, batch: list[Tensor]) -> Tensor:
        """Return the loss."""
        return self.loss(self, *batch)

    def train_dataloader(self) -> DataLoader[Any]:
        """Shuffle the digits."""
        return DataLoader(TensorDataset(IMAGES, LABELS), self.batch_size, shuffle=True)

    def configure_optimizers(self) -> Any:
        """Warm up linearly."""
        optimizer = torch.optim.Adam(self.parameters(), self.lr)
        schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1 / self.warm_up, 1, self.warm_up)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


class Apply(nn.Module):
    """A function as a layer."""

    def __init__(self, function: Callable[[Any], Tensor]) -> None:
        super().__init__()
        self.forward = function


def mlp(*sizes: int, norm: bool = False) -> nn.Sequential:
    """Stack linear layers and ReLUs."""
    layers: list[nn.Module] = []
    for before, after in pairwise(sizes):
        layers += [nn.Linear(before, after), *[nn.BatchNorm1d(after)] * norm, nn.ReLU()]
    return nn.Sequential(*layers[: -1 - norm])


def transformer(norm_first: bool, dropout: float = 0.0, **settings: Any) -> Task:
    """Six layers of width 32, for which each row of an image is a token."""
    block = partial(nn.TransformerEncoderLayer, 32, 2, 64, dropout, batch_first=True)
    blocks = (block(norm_first=norm_first) for _ in range(6))
    tokens, pool = nn.Unflatten(1, (8, 8)), Apply(lambda x: x.mean(1))
    net = nn.Sequential(tokens, nn.Linear(8, 32), *blocks, pool, nn.Linear(32, 10))
    return Task(net, **{"lr": 0.01, "steps": 200} | settings)


def simsiam(stops_gradient: bool) -> Task:
    """Two noisy views, an encoder with batch normalization, and a predictor."""

    def loss(module: Any, x: Tensor, _: Tensor) -> Tensor:
        encoder, predictor = module.net
        first, second = (encoder(x + 0.3 * torch.randn_like(x)) for _ in range(2))
        pairs = (first, second), (second, first)
        targets = ((predictor(a), b.detach() if stops_gradient else b) for a, b in pairs)
        return -torch.stack([functional.cosine_similarity(*each) for each in targets]).mean()

    net = nn.ModuleList([mlp(64, 128, 128, 64, norm=True), mlp(64, 16, 64, norm=True)])
    return Task(net, loss, lr=0.01, steps=1000, batch_size=128)


def tasks(steps_per_task: int) -> Task:
    """A ReLU network whose classes are permuted at intervals."""

    def loss(module: Task, x: Tensor, y: Tensor) -> Tensor:
        seed = torch.Generator().manual_seed(module.global_step // steps_per_task)
        return classify(module, x, torch.randperm(10, generator=seed)[y])

    return Task(mlp(64, 64, 64, 64, 10), loss, lr=0.03, steps=3000)


def cnn() -> Task:
    """Two convolutions with batch normalization."""
    layers = [nn.Conv2d(1, 16, 3, padding=1), nn.BatchNorm2d(16), nn.ReLU()]
    layers += [nn.Conv2d(16, 32, 3, stride=2), nn.BatchNorm2d(32), nn.ReLU()]
    return Task(
        nn.Sequential(nn.Unflatten(1, (1, 8, 8)), *layers, nn.Flatten(), nn.Linear(288, 10))
    )


def lstm() -> Task:
    """An LSTM over the rows of an image."""
    layers = nn.LSTM(8, 32, batch_first=True), Apply(lambda x: x[0][:, -1]), nn.Linear(32, 10)
    return Task(nn.Sequential(nn.Unflatten(1, (8, 8)), *layers), lr=0.01)


PAIRS: dict[str, Callable[[], Task]] = {
    "Post-norm transformer, no warm-up": partial(transformer, False),
    "Pre-norm transformer": partial(transformer, True),
    "SimSiam without stop-gradient": partial(simsiam, False),
    "SimSiam": partial(simsiam, True),
    "ReLU network, 150 tasks": partial(tasks, 20),
    "ReLU network, one task": partial(tasks, 3000),
}
OTHERS: dict[str, Callable[[], Task]] = {
    "Classifier": lambda: Task(mlp(64, 128, 128, 32, 10), steps=3000),
    "Classifier, batch size 1": lambda: Task(mlp(64, 64, 16, 10), batch_size=1),
    "Binary classifier": lambda: Task(
        mlp(64, 64, 16, 16, 1),
        lambda m, x, y: functional.binary_cross_entropy_with_logits(m.net(x)[:, 0], y % 2.0),
    ),
    "Regression": lambda: Task(
        mlp(64, 64, 16, 16, 1),
        lambda m, x, y: functional.mse_loss(m.net(x)[:, 0], y + 100.0),
        lr=0.01,
        steps=2000,
    ),
    "Autoencoder": lambda: Task(
        mlp(64, 32, 8, 32, 64), lambda m, x, _: functional.mse_loss(m.net(x), x)
    ),
    "CNN": cnn,
    "LSTM": lstm,
    "Post-norm transformer, warm-up": partial(transformer, False, 0.1, lr=1e-3, warm_up=50),
    "Collapsed, but missed: post-norm, dropout 0.1": partial(transformer, False, 0.1),
}


class Losses(Callback):
    """Keeps the losses of the last 20 steps."""

    def __init__(self) -> None:
        self.values: deque[float] = deque(maxlen=20)

    def on_train_batch_end(
        self, trainer: Any, pl_module: Any, outputs: Any, *_: Any, **__: Any
    ) -> None:
        """Note the loss."""
        self.values.append(float(outputs["loss"]))


class Result(NamedTuple):
    """The cells of a row in the table of findings, and in that of times."""

    findings: str
    times: str


def run(module: LightningModule, steps: int, **settings: Any) -> Result:
    """Train with the monitor, and time its hooks, also those within the step."""
    monitor, losses = RankMonitor(save_figure=False, **settings), Losses()
    spent, features = defaultdict[str, float](float), monitor._features

    def timed(name: str, function: Callable[..., object], *args: Any) -> object:
        if name == "end_batch" and features._hooks:
            spent["in the step"] += features._hooks.seconds
        begin, result = time.perf_counter(), function(*args)
        spent[name] += time.perf_counter() - begin
        return result

    for owner, name in *product([monitor], (*HOOKS, "_record_features")), (features, "end_batch"):
        setattr(owner, name, partial(timed, name, getattr(owner, name)))
    quiet: dict[str, Any] = dict.fromkeys(
        ["logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"], False
    )
    trainer = Trainer(
        accelerator="cpu",
        max_steps=steps,
        limit_val_batches=0,
        callbacks=[monitor, losses],
        **quiet,
    )
    timed("fit", trainer.fit, module)
    total = sum(spent[name] for name in (*HOOKS, "in the step"))
    own = sum(
        spent[x] for x in ("on_train_batch_start", "in the step", "end_batch", "_record_features")
    )
    seconds, metrics = spent["fit"] - total, trainer.callback_metrics
    layers = [each for each in features.latest().values() if each.origin > DATA]
    said = monitor.findings[0].summary
    cells = (
        f"{fmean(losses.values):.2f}",
        f"{metrics['rank/effective_rank']:.1f}",
        f"{min(each.feature_rank for each in layers):.1f}".replace("nan", "–"),
        f"{min(each.feature_variation for each in layers):.2g}".replace("nan", "–"),
        f"{max(each.dead_fraction for each in layers):.0%}",
        said.partition(",")[0] if metrics["rank/num_collapsed"] else "–",
    )
    times = f"{seconds:.0f} s | {len(features.times)} | {total / seconds:.1%} | {own / seconds:.1%}"
    return Result(" | ".join(cells), times)


def small(runs: dict[str, Callable[[], Task]], seed: int) -> Iterator[str]:
    """Yield a row for each run. Without a time budget, the measurements are repeatable."""
    yield table_head("Run", *FINDINGS)
    for name, build in runs.items():
        torch.manual_seed(seed)
        module = build()
        yield f"| {name} | {run(module, module.steps, max_overhead=None).findings} |"


def pretrained(seed: int) -> Iterator[str]:
    """Yield the findings and the overhead at the defaults, for Hugging Face's models on real data."""
    import transformers

    from benchmarks.pretrained import workloads

    def texts(module: Any, name: str) -> StackDataset[Any]:
        tokenizer = transformers.AutoTokenizer.from_pretrained(name)
        tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
        lines = [x for text in topics.values() for x in text.splitlines() if len(x.split()) > 3]
        columns = tokenizer(
            lines, padding="max_length", truncation=True, max_length=16, return_tensors="pt"
        )
        labels = columns["input_ids"].where(columns["attention_mask"].bool(), -100)
        if not module.samples[0]["labels"].ndim:
            labels = torch.tensor([int(line.startswith(" ")) for line in lines])
        return StackDataset(**columns, labels=labels)

    def images(_: Any) -> StackDataset[Any]:
        pixels, labels = (each[:4000] for each in read_split(DEBIAN_FOLDER, "train"))
        pixels = functional.interpolate(pixels[:, None] / 255, 64).expand(-1, 3, -1, -1)
        columns: dict[str, Any] = {"pixel_values": pixels, "labels": labels}
        return StackDataset(**columns)

    runs: dict[str, tuple[Any, Any]] = {
        "distilgpt2 with LoRA": (
            workloads.distilgpt2,
            partial(texts, name="distilbert/distilgpt2"),
        ),
        "MiniLM": (workloads.minilm, partial(texts, name="sentence-transformers/all-MiniLM-L6-v2")),
        "ResNet-18": (workloads.resnet18, images),
    }
    results = {}
    for name, (build, data) in runs.items():
        torch.manual_seed(seed)
        module = build()
        module.samples = data(module)
        results[name] = run(module, 400)
    yield table_head("Run", *FINDINGS)
    yield from (f"| {name} | {result.findings} |" for name, result in results.items())
    results = {f"{name}, 400 steps": result for name, result in results.items()}
    results["Small transformer, 1,000 steps"] = run(transformer(True), 1000)
    results["Small MLP, 10,000 steps"] = run(Task(mlp(64, 128, 128, 32, 10)), 10_000)
    yield ""
    yield table_head("Run", "Training", "Measurements", "Overhead", "Of that, features")
    yield from (f"| {name} | {result.times} |" for name, result in results.items())


def main() -> None:
    """Measure and print."""
    parts: dict[str, Callable[[int], Iterator[str]]] = {
        "pairs": partial(small, PAIRS),
        "others": partial(small, OTHERS),
        "pretrained": pretrained,
    }
    parser = argument_parser(__doc__, output="FOLDER")
    parser.add_argument("--parts", nargs="+", choices=list(parts), default=list(parts))
    parser.add_argument("--seed", type=int, default=0, help="seed of weights and batches")
    options = parser.parse_args()
    torch.set_num_threads(1)
    silence()
    for name in options.parts:
        line = f"`python -m benchmarks.feature_collapse --parts {name}`"
        file = options.output and options.output / f"features_{name}.md"
        publish(file, line, "\n".join(parts[name](options.seed)))


if __name__ == "__main__":
    main()
