"""Points, overhead and error of the monitors in one long run on real data, beside ``source="extra"``.

Overhead is the CPU time in a monitor's hooks, figures included, divided by that of training. The reference takes 64 new
batches at each of 8 snapshots from the second half of the run. The tail index is the mean over that half, and the noise
scale is the last estimate, which pools it.
"""

from __future__ import annotations

import statistics
import tempfile
import time
from collections.abc import Iterator
from itertools import islice
from pydoc_data.topics import topics
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import torch
import transformers
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.profilers import SimpleProfiler
from torch import Tensor
from torch.utils.data import StackDataset

from benchmarks._shared import table_head
from benchmarks.pretrained.measure import QUIET
from lightning_sgd import CriticalBatchSizeMonitor, RankMonitor, TailIndexMonitor
from lightning_sgd._run.finding import full_text
from lightning_sgd.functional.noise.gradient_sample import Coordinates, GradientSample
from lightning_sgd.functional.noise.gradient_tail_index import gradient_tail_index
from lightning_sgd.study.idx import read_split

if TYPE_CHECKING:
    from pathlib import Path

    from benchmarks.pretrained.workloads import FineTune

NUM_STEPS, NUM_REFERENCES, NUM_BATCHES = 1000, 8, 64


def real_samples(module: FineTune, fashion_mnist: Path) -> dict[str, Any]:
    """Return Python's language reference or Fashion-MNIST in the shapes of the random inputs."""
    first = module.samples[0]
    if "pixel_values" in first:
        images, labels = (each[:16000] for each in read_split(fashion_mnist, "train"))
        shape = first["pixel_values"].shape
        images = torch.nn.functional.interpolate(images[:, None] / 255, shape[1:])
        return {"pixel_values": images.expand(-1, *shape), "labels": labels}
    tokenizer = transformers.AutoTokenizer.from_pretrained("distilbert/distilgpt2")
    text = " ".join(" ".join(topics.values()).split())
    tokens, length = torch.tensor(tokenizer(text, verbose=False)["input_ids"]), len(first["labels"])
    rows = tokens.unfold(0, length, length)
    return {"input_ids": rows, "labels": rows}


class Snapshots(Callback):
    """Copy the trainable weights at equal distances in the second half of the run."""

    def __init__(self) -> None:
        self.weights: list[list[Tensor]] = []

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        """Copy in the middle of each stretch."""
        stretch, step = NUM_STEPS // (2 * NUM_REFERENCES), trainer.global_step - NUM_STEPS // 2
        if step > 0 and step % stretch == stretch // 2:
            self.weights.append(
                [p.detach().clone() for p in pl_module.parameters() if p.requires_grad]
            )


def reference(module: FineTune, snapshots: list[list[Tensor]]) -> tuple[float, float]:
    """Return the mean tail index and the pooled noise scale, of whole gradients, from new batches at each snapshot."""
    params = [p for p in module.train().parameters() if p.requires_grad]
    coordinates = Coordinates({str(i): p.numel() for i, p in enumerate(params)}, 131072, seed=2)
    indices, trace, signal = [], 0.0, 0.0
    for weights in snapshots:
        for param, weight in zip(params, weights, strict=True):
            param.data.copy_(weight)
        rows, totals, squares = [], [torch.zeros_like(p) for p in params], 0.0
        for batch in islice(module.train_dataloader(), NUM_BATCHES):
            gradient = torch.autograd.grad(module(**batch).loss, params)
            rows.append(coordinates.of(gradient))
            for total, part in zip(totals, gradient, strict=True):
                total.add_(part)
                squares += float(part.flatten() @ part.flatten())
        pairs = sum(float(total.square().sum()) for total in totals) - squares
        signal += (product := pairs / (NUM_BATCHES * (NUM_BATCHES - 1)))
        trace += module.batch_size * (squares / NUM_BATCHES - product)
        sample = GradientSample(torch.stack(rows), module.batch_size, {}, 0)
        indices.append(gradient_tail_index(sample, torch.Generator(), sparse=True).coordinate.alpha)
    return statistics.mean(indices), trace / signal


def overhead(module: FineTune, fashion_mnist: Path) -> Iterator[str]:
    """Yield the table of the monitors at their defaults, timed inside their hooks."""
    module.samples = StackDataset(**real_samples(module, fashion_mnist))
    rank, snapshots, profiler = RankMonitor(), Snapshots(), SimpleProfiler()
    # The seed tells the two monitors of a kind apart in checkpoints.
    sources: tuple[dict[str, Any], ...] = {"source": "auto"}, {"source": "extra", "seed": 1}
    monitors = [
        kind(**each) for each in sources for kind in (TailIndexMonitor, CriticalBatchSizeMonitor)
    ]
    # CPU time of the one thread, for the profiler and the budgets alike: other processes then matter less.
    with tempfile.TemporaryDirectory() as folder, patch("time.perf_counter", time.process_time):
        settings = {"logger": CSVLogger(folder), "profiler": profiler, **QUIET}
        start = time.perf_counter()
        Trainer(max_steps=NUM_STEPS, callbacks=[rank, *monitors, snapshots], **settings).fit(module)
        total = time.perf_counter() - start

    def seconds(monitor: Any) -> float:
        hooks, recorder = profiler.recorded_durations, getattr(monitor, "recorder", None)
        in_callback = sum(sum(hooks[hook]) for hook in hooks if monitor.state_key in hook)
        return float(in_callback + (recorder.hook_seconds if recorder else 0.0))

    training = total - sum(map(seconds, [rank, *monitors]))
    for monitor in monitors:
        print(full_text(monitor.findings))
    index, scale = reference(module, snapshots.weights)
    yield table_head(
        f"{NUM_STEPS} steps, {training:.0f} s",
        "`source`",
        "Points",
        "Overhead",
        "Estimate",
        "Reference",
        "Error",
    )
    for monitor in monitors:
        source = "extra" if monitor.recorder is None else "auto"
        if isinstance(monitor, TailIndexMonitor):
            pairs = zip(monitor.times, monitor.values["coordinate"], strict=True)
            found = statistics.mean(alpha for step, alpha in pairs if step > NUM_STEPS // 2)
            result = f"{found:.2f} | {index:.2f} | {found - index:+.2f}"
        else:
            found, low, high = (monitor.values[key][-1] for key in ("noise_scale", "low", "high"))
            result = f"{found:.0f} ({low:.0f} to {high:.0f}) | {scale:.0f} | {found / scale:.2f}×"
        cost = f"{len(monitor.times)} | {seconds(monitor) / training:.1%}"
        yield f"| {type(monitor).__name__} | {source} | {cost} | {result} |"
    yield f"| RankMonitor | | {rank._schedule.budget.num_later + 1} | {seconds(rank) / training:.1%} | | | |"
