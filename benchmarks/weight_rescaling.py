"""Time weight rescaling: each time beside a step of fused SGD, and at the default interval as a share of a training.

CPU time of the one thread counts, so that other work on the machine does not; ratios are taken within a round.

    python -m benchmarks.weight_rescaling
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Sequence
from itertools import pairwise
from operator import truediv
from pathlib import Path
from typing import Any

import torch
from lightning.pytorch import Trainer, seed_everything
from rich.table import Table
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from benchmarks._shared import argument_parser, command, publish, silence
from lightning_sgd import DigitsClassifier, DigitsDataModule, WeightRescaling
from lightning_sgd.callbacks.weight_rescaling import rescaled_optimizer
from lightning_sgd.callbacks.weight_rescaling.normalized_layers import NormalizedLayer
from lightning_sgd.callbacks.weight_rescaling.rescaled_optimizer import RescaledOptimizer, Settings

WIDTHS = (64, 64, 64, 64, 64, 128, 128, 128, 128, 256, 256, 256, 256, 512, 512, 512, 512)
"""Channels of the convolutions of ResNet-18, which have eleven million weights."""
HOOKS = ("on_train_start", "on_train_batch_start", "on_train_batch_end", "on_train_epoch_end")


def convolutions(widths: Sequence[int]) -> nn.Sequential:
    """Make convolutions, each with a batch normalisation; they are not run."""
    layers: list[nn.Module] = []
    for num_in, num_out in pairwise(widths):
        layers += [nn.Conv2d(num_in, num_out, 3, bias=False), nn.BatchNorm2d(num_out)]
    return nn.Sequential(*layers)


def compare_with_step(widths: Sequence[int], seconds: float) -> dict[str, tuple[float, float]]:
    """Measure milliseconds, and the ratio to a step of SGD in the same round."""
    net = convolutions(widths)
    for param in net.parameters():
        param.grad = torch.randn_like(param)
    optimizer = torch.optim.SGD(net.parameters(), lr=1e-3, momentum=0.9, fused=True)
    calls: dict[str, Callable[[], object]] = {"SGD momentum, fused": optimizer.step}
    for granularity in ("layer", "filter"):
        settings = Settings("unit", granularity, "keep", lr_compensation=False, weight_decay="off")
        layers = [
            NormalizedLayer(net, ([str(index)], [str(index + 1)]))
            for index in range(0, len(net), 2)
        ]
        for layer in layers:
            layer.target = torch.ones(len(layer.weight) if granularity == "filter" else 1)
        own = RescaledOptimizer(torch.optim.SGD(net.parameters(), lr=1e-3), layers, settings)
        calls[f"rescale each {granularity}"] = own.rescale
    times: dict[str, list[float]] = {name: [] for name in calls}
    end = time.monotonic() + seconds
    while time.monotonic() < end or len(times["SGD momentum, fused"]) < 10:
        for name, call in calls.items():
            begin = time.thread_time()
            call()
            times[name].append(time.thread_time() - begin)
    steps = times["SGD momentum, fused"]
    return {
        name: (1e3 * statistics.median(found), statistics.median(map(truediv, found, steps)))
        for name, found in times.items()
    }


class Digits(DigitsClassifier):
    """Two small convolutions: no network has faster steps, beside which the callback weighs more."""

    def __init__(self) -> None:
        super().__init__(architecture="cnn", batch_norm=True)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """SGD with decay, which has to be taken off in every step."""
        return torch.optim.SGD(self.parameters(), lr=0.05, momentum=0.9, weight_decay=5e-4)


class Images(Digits):
    """Eight convolutions of 32 channels on images of the size of CIFAR-10."""

    def __init__(self) -> None:
        super().__init__()
        layers: list[nn.Module] = []
        for num_in, num_out in pairwise((3, *[32] * 8)):
            conv = nn.Conv2d(num_in, num_out, 3, padding=1, bias=False)
            layers += [conv, nn.BatchNorm2d(num_out), nn.ReLU()]
        self.net = nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(32, 10))


def images() -> DataLoader[Any]:
    """Twenty batches an epoch: real data sets have hundreds, and norms are set once."""
    return DataLoader(TensorDataset(torch.randn(640, 3, 32, 32), torch.arange(640) % 10), 32)


def share_of_training(module: Digits, data: Any, num_epochs: int) -> tuple[float, float]:
    """Measure the part of a training that is spent in the callback at its default interval.

    Returns:
        The share, without the examination of the layers, and the examination in units of a training step.
    """
    callback, spent, once = WeightRescaling(), [0.0], [0.0]

    def timed(function: Callable[..., Any], total: list[float] = spent) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            begin = time.thread_time()
            try:
                return function(*args, **kwargs)
            finally:
                total[0] += time.thread_time() - begin

        return call

    callback._begin = timed(callback._begin, once)  # type: ignore[method-assign]
    for hook in HOOKS:
        setattr(callback, hook, timed(getattr(callback, hook)))
    originals = {
        name: getattr(rescaled_optimizer, name) for name in ("divide_groups", "merge_groups")
    }
    for name, function in originals.items():
        setattr(rescaled_optimizer, name, timed(function))
    trainer = Trainer(
        max_epochs=num_epochs,
        accelerator="cpu",
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[callback],
    )
    begin = time.thread_time()
    trainer.fit(module, data)
    for name, function in originals.items():
        setattr(rescaled_optimizer, name, function)
    training = time.thread_time() - begin - once[0]
    return (spent[0] - once[0]) / training, once[0] / training * trainer.global_step


def main() -> None:
    """Measure and print."""
    parser = argument_parser(__doc__, quick="run a short smoke test")
    parser.add_argument("--markdown", type=Path, metavar="PATH", help="also write the table there")
    options = parser.parse_args()
    torch.set_num_threads(1)
    silence()
    found = compare_with_step((8, 8, 8) if options.quick else WIDTHS, 0.1 if options.quick else 10)
    table = Table("11 M weights in 16 layers", "ms", "ratio")
    for name, (milliseconds, ratio) in found.items():
        table.add_row(name, f"{milliseconds:.2f}", f"{ratio:.2f}")
    seed_everything(0, verbose=False)
    small, _ = share_of_training(
        Digits(), DigitsDataModule(batch_size=16), 1 if options.quick else 15
    )
    usual, examination = share_of_training(Images(), images(), 1 if options.quick else 3)
    text = (
        f"Rescaling every epoch takes {usual:.2%} of the time with eight convolutions on images of 32×32, and "
        f"{small:.2%} with two on images of 8×8. Layer detection on the first batch takes as long as "
        f"{examination:.1f} training steps.\n"
    )
    publish(options.markdown, command(), table, text)


if __name__ == "__main__":
    main()
