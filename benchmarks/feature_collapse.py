"""RankMonitor at its defaults on collapsed and healthy runs: what it says, and what that costs.

The small models need the ``huggingface`` extra. ``pretrained`` also downloads two models, and needs Debian's
``dataset-fashion-mnist``.

    python -m benchmarks.feature_collapse --output docs/results
"""

from __future__ import annotations

import time
import warnings
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count
from pydoc_data.topics import topics
from statistics import fmean
from typing import Any, NamedTuple

import torch
import transformers
from lightning.pytorch import Callback, LightningModule, Trainer
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import StackDataset

from benchmarks import _representations as runs
from benchmarks._architectures import ARCHITECTURES, IMAGES, LABELS, Task, bert, detr, mlp
from benchmarks._representations import PIXELS
from benchmarks._shared import argument_parser, publish, silence, table_head, table_row
from benchmarks.pretrained import workloads
from lightning_sgd import RankMonitor
from lightning_sgd.study.idx import DEBIAN_FOLDER, read_split

HOOKS = (
    "on_fit_start",
    "on_train_start",
    "on_train_batch_start",
    "on_before_optimizer_step",
    "on_train_batch_end",
    "on_validation_batch_start",
    "on_validation_batch_end",
    "on_validation_epoch_end",
    "on_train_epoch_end",
    "on_train_end",
)
TIMES = "Time", "Overhead", "Of that, features"
WORDS = {
    "feature_collapse": "**collapsed**",
    "dead_units": "**dead units**",
    "dead_matrices": "**dead matrices**",
    "diverged": "**diverged**",
    "dimensional_collapse": "low rank",
    "no_collapse": "ok",
    "collapse_inconclusive": "inconclusive",
}


def classify(net: nn.Module, x: Tensor, labels: Tensor) -> Tensor:
    """Return the cross-entropy."""
    return functional.cross_entropy(net(x), labels)


class Apply(nn.Module):
    """A function as a layer."""

    def __init__(self, function: Callable[[Any], Tensor]) -> None:
        super().__init__()
        self.forward = function


def transformer(*, norm_first: bool = False, dropout: float = 0.0) -> Task:
    """Six layers of width 32 without a warm-up, for which each row of an image is a token."""
    block = partial(nn.TransformerEncoderLayer, 32, 2, 64, dropout, batch_first=True)
    blocks = (block(norm_first=norm_first) for _ in range(6))
    net = nn.Sequential(nn.Linear(8, 32), *blocks, Apply(lambda x: x.mean(1)), nn.Linear(32, 10))
    return Task(net, classify, [IMAGES[:, 0], LABELS], epochs=5, lr=0.02)


def cnn(activation: Callable[[], nn.Module], lr: float) -> Task:
    """Four convolutions without normalization."""
    layers: list[nn.Module] = []
    for channels in (1, 16, 16, 16):
        layers += [nn.Conv2d(channels, 16, 3, padding=1), activation()]
    net = nn.Sequential(*layers, nn.Flatten(), nn.Linear(16 * 64, 10))
    return Task(net, classify, [IMAGES, LABELS], epochs=10, lr=lr)


def changing_tasks() -> Task:
    """A ReLU network whose classes are permuted every 20 batches."""

    def loss(net: nn.Module, x: Tensor, labels: Tensor) -> Tensor:
        generator = torch.Generator().manual_seed(next(batches) // 20)
        return classify(net, x, torch.randperm(10, generator=generator)[labels])

    batches = count()
    return Task(mlp(64, 64, 64, 64, 10), loss, [PIXELS, LABELS], epochs=30, lr=0.03)


def regression() -> Task:
    """Targets around 100, for which the last features rightly vary little."""

    def loss(net: nn.Module, x: Tensor, labels: Tensor) -> Tensor:
        return functional.mse_loss(net(x)[:, 0], labels + 100.0)

    return Task(mlp(64, 64, 16, 16, 1), loss, [PIXELS, LABELS], epochs=35, lr=0.01)


def long_bert() -> Task:
    """A run in which the first and the final measurement weigh less."""
    task = bert()
    task.epochs *= 10
    return task


RUNS: dict[str, dict[str, Callable[[], Task]]] = {
    "collapsed": {
        "Post-norm transformer": transformer,
        "Post-norm transformer, dropout 0.1": partial(transformer, dropout=0.1),
        "BERT, learning rate 0.03": partial(bert, lr=0.03),
        "DETR, learning rate 0.03": partial(detr, lr=0.03),
        "CNN with tanh": partial(cnn, nn.Tanh, lr=0.3),
        "CNN with ReLU": partial(cnn, nn.ReLU, lr=0.1),
        "Siamese network without negatives": partial(runs.siamese, lr=0.05),
        "ReLU network on changing tasks": changing_tasks,
        "Cloned policy, unscaled inputs": partial(runs.cloned_policy, scale=16.0, lr=0.03),
        "Actor and critic, unscaled inputs": partial(runs.actor_critic, scale=16.0, lr=0.03),
        "Two towers, one with unscaled inputs": partial(runs.two_towers, scale=255.0),
    },
    "partly collapsed": {
        "Siamese network at a fifth of that rate": partial(runs.siamese, lr=0.01),
        "SimSiam without stop-gradient": partial(runs.simsiam, stops_gradient=False),
        "VICReg without the covariance term": partial(runs.vicreg, decorrelates=False),
        "DINO without centering": partial(runs.dino, centers=False),
    },
    "healthy": {
        "SimSiam": partial(runs.simsiam, stops_gradient=True),
        "SimCLR": runs.simclr,
        "Supervised contrastive, three classes": runs.supervised_contrastive,
        "VICReg": partial(runs.vicreg, decorrelates=True),
        "DINO": partial(runs.dino, centers=True),
        "Two towers": runs.two_towers,
        "VQ-VAE": runs.vq_vae,
        "Cloned policy": runs.cloned_policy,
        "Actor and critic": runs.actor_critic,
        "Policy gradient": runs.policy_gradient,
        "Pre-norm transformer, dropout 0.1": partial(transformer, norm_first=True, dropout=0.1),
        "Regression around 100": regression,
        **ARCHITECTURES,
        "BERT, ten times as long": long_bert,
    },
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
    """One run; ``seconds`` are those of training without the monitor, and the overheads are fractions of them."""

    loss: float
    verdict: str
    output_rank: str
    seconds: float
    overhead: float
    overhead_of_features: float

    def times(self) -> tuple[str, str, str]:
        """Return the last cells of a row."""
        return f"{self.seconds:.0f} s", f"{self.overhead:.1%}", f"{self.overhead_of_features:.1%}"


def lowest_output_rank(trainer: Trainer) -> str:
    """Return the logged rank and width of the output that uses the smallest fraction of its dimensions."""
    metrics = trainer.callback_metrics
    pairs = [
        (float(rank), int(metrics[key.replace("output_rank", "output_width")]))
        for key, rank in metrics.items()
        if key.startswith("rank/output_rank/")
    ]
    rank, width = min(pairs, key=lambda pair: pair[0] / pair[1])
    return f"{rank:.1f} of {width:,}"


def run(module: LightningModule, **settings: Any) -> Result:
    """Train with the monitor, and time its hooks, also those within the steps."""
    monitor = RankMonitor(save_figure=False)
    losses = Losses()
    observing = monitor._feature_monitor.tracker.observer.seconds
    other_seconds = 0.0

    def timed(hook: Callable[..., None], *args: Any) -> None:
        nonlocal other_seconds
        begin = time.perf_counter() - sum(observing.values())
        hook(*args)
        other_seconds += time.perf_counter() - sum(observing.values()) - begin

    for name in HOOKS:
        setattr(monitor, name, partial(timed, getattr(monitor, name)))
    quiet: dict[str, Any] = dict.fromkeys(
        ["logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"], False
    )
    trainer = Trainer(accelerator="cpu", callbacks=[monitor, losses], **quiet, **settings)
    begin = time.perf_counter()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer.fit(module)
    own_seconds = other_seconds + sum(observing.values())
    seconds = time.perf_counter() - begin - own_seconds
    verdict = next(WORDS[each.code] for each in monitor.findings if each.code in WORDS)
    if "RankMonitor found" in str([each.message for each in caught]) and "**" not in verdict:
        verdict = f"**warned**, then {verdict}"
    overheads = own_seconds / seconds, sum(observing.values()) / seconds
    return Result(fmean(losses.values), verdict, lowest_output_rank(trainer), seconds, *overheads)


def final_variation(task: Task) -> str:
    """Measure, without the monitor, how much the outputs of the task's networks vary between 32 samples, at least."""

    def keep(_module: nn.Module, _args: object, output: Any) -> None:
        x = getattr(output, "logits", output)
        if isinstance(x, Tensor) and len(x) == 32:
            x = x.detach().double()
            variations.append((x - x.mean(0)).square().sum() / x.square().sum().clamp_min(1e-300))

    variations: list[Tensor] = []
    for network in task.net if isinstance(task.net, nn.ModuleList) else [task.net]:
        network.register_forward_hook(keep)
    task.eval().validation_step(list(task.samples[:32]))
    return f"{min(variations):.1g}"


def small(seed: int) -> Iterator[str]:
    """Yield a row for each run, which trains once with a validation after each epoch and once without."""
    titles = "Loss", "Variation", "Output rank", "With validation", "Without", *TIMES
    yield table_head("Run", "Truth", *titles)
    run(bert(), max_steps=2)  # the first run imports modules
    for truth, builders in RUNS.items():
        for name, build in builders.items():
            torch.manual_seed(seed)
            task = build()
            without = run(task, max_epochs=task.epochs, limit_val_batches=0)
            torch.manual_seed(seed)
            task = build()
            result = run(task, max_epochs=task.epochs)
            numbers = f"{result.loss:.2f}", final_variation(task), result.output_rank
            yield table_row(name, truth, *numbers, result.verdict, without.verdict, *result.times())


def _texts(name: str, module: Any) -> StackDataset[Any]:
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


def _images(_: Any) -> StackDataset[Any]:
    pixels, labels = (each[:4000] for each in read_split(DEBIAN_FOLDER, "train"))
    pixels = functional.interpolate(pixels[:, None] / 255, 64).expand(-1, 3, -1, -1)
    columns: dict[str, Any] = {"pixel_values": pixels, "labels": labels}
    return StackDataset(**columns)


def pretrained(seed: int) -> Iterator[str]:
    """Yield a row for each of Hugging Face's models on real data, with a validation every 100 of 400 steps."""
    models: dict[str, tuple[Any, Any]] = {
        "distilgpt2 with LoRA": (workloads.distilgpt2, partial(_texts, "distilbert/distilgpt2")),
        "MiniLM": (workloads.minilm, partial(_texts, "sentence-transformers/all-MiniLM-L6-v2")),
        "ResNet-18": (workloads.resnet18, _images),
    }
    validation = {"val_check_interval": 100, "check_val_every_n_epoch": None}
    yield table_head("Run", "Loss", "Output rank", "Finding", *TIMES)
    for name, (build, data) in models.items():
        torch.manual_seed(seed)
        module = build()
        module.samples = data(module)
        result = run(module, max_steps=400, limit_val_batches=2, **validation)
        numbers = f"{result.loss:.2f}", result.output_rank
        yield table_row(name, *numbers, result.verdict, *result.times())


def main() -> None:
    """Measure and print."""
    parts = {"small": small, "pretrained": pretrained}
    parser = argument_parser(__doc__, output="FOLDER")
    parser.add_argument("--parts", nargs="+", choices=list(parts), default=list(parts))
    parser.add_argument("--seed", type=int, default=0, help="seed of weights and batches")
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # collapsed runs would spend their time on subnormal numbers
    silence()
    for name in options.parts:
        line = f"`python -m benchmarks.feature_collapse --parts {name}`"
        file = options.output and options.output / f"features_{name}.md"
        publish(file, line, "\n".join(parts[name](options.seed)))


if __name__ == "__main__":
    main()
