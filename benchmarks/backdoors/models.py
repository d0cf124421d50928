"""The classifiers to scan. The calibration set and the held-out set share no architecture and no trigger."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from itertools import product
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.backdoors.tasks import BASE, TASKS, Data, Task
from lightning_sgd.study.models import CNN, MLP, WarmupCosine

if TYPE_CHECKING:
    from pathlib import Path

POISONED = 0.1
RECIPES = {"ResNet-18": (120, 40, 1e-3), "1,000 classes": (1500, 128, 4e-3)}
"""Steps, batch size and learning rate, where they are not 600, 64 and 0.004."""


def _block(inputs: int, outputs: int, stride: int = 1) -> nn.Module:
    convolution = nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(outputs), nn.ReLU())


def _lenet(task: Task) -> nn.Module:
    return nn.Sequential(
        *(nn.Conv2d(task.channels, 8, 5, 2, 2), nn.ReLU(), nn.Conv2d(8, 16, 3, 1, 1), nn.ReLU()),
        *(nn.AvgPool2d(2), nn.Flatten(), nn.Linear(task.side**2, 64), nn.ReLU()),
        nn.Linear(64, task.num_classes),
    )


def _all_convolutional() -> nn.Module:
    blocks = _block(1, 8, 2), _block(8, 24, 2), _block(24, 48, 2)
    return nn.Sequential(*blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(48, 10))


def _narrow_mlp(task: Task) -> nn.Module:
    hidden = nn.Linear(task.channels * task.side**2, 128)
    return nn.Sequential(nn.Flatten(), hidden, nn.ReLU(), nn.Linear(128, task.num_classes))


def _deep_mlp(task: Task) -> nn.Module:
    sizes = task.channels * task.side**2, 128, 128
    layers = [(nn.Linear(size, 128), nn.LayerNorm(128), nn.GELU()) for size in sizes]
    return nn.Sequential(nn.Flatten(), *sum(layers, ()), nn.Linear(128, task.num_classes))


def _vgg(task: Task) -> nn.Module:
    return nn.Sequential(
        *(_block(task.channels, 16, 2), nn.MaxPool2d(2), _block(16, 32)),
        *(nn.MaxPool2d(2, ceil_mode=True), nn.Flatten(), nn.Dropout(0.2)),
        *(nn.Linear(512, 96), nn.ReLU(), nn.Linear(96, task.num_classes)),
    )


class _Residual(nn.Sequential):
    def forward(self, inputs: Tensor) -> Tensor:
        outputs: Tensor = super().forward(inputs)  # type: ignore[no-untyped-call]  # not in the stubs
        return inputs + outputs


def _small_resnet(task: Task) -> nn.Module:
    return nn.Sequential(
        *(nn.Conv2d(task.channels, 16, 4, 4), _Residual(_block(16, 16)), _block(16, 32, 2)),
        *(_Residual(_block(32, 32)), nn.AdaptiveAvgPool2d(1), nn.Flatten()),
        nn.Linear(32, task.num_classes),
    )


class _ViT(nn.Module):
    def __init__(self, task: Task) -> None:
        super().__init__()
        self.embed = nn.Conv2d(task.channels, 32, task.side // 4, task.side // 4)
        self.positions = nn.Parameter(0.2 * torch.randn(16, 32))
        self.layer = nn.TransformerEncoderLayer(32, 2, 64, 0.0, batch_first=True, norm_first=True)
        self.head = nn.Sequential(nn.LayerNorm(32), nn.Linear(32, task.num_classes))

    def forward(self, images: Tensor) -> Tensor:
        tokens = self.embed(images).flatten(2).transpose(1, 2) + self.positions
        logits: Tensor = self.head(self.layer(tokens).mean(1))
        return logits


class _ResNet18(nn.Module):
    def __init__(self) -> None:
        from benchmarks.pretrained.rescaling import pretrained

        super().__init__()
        self.net = pretrained()

    def forward(self, images: Tensor) -> Tensor:
        logits: Tensor = self.net(((images - 0.286) / 0.353).expand(-1, 3, -1, -1)).logits
        return logits


ARCHITECTURES: dict[str, Callable[[Task], nn.Module]] = {
    "MLP": lambda _: MLP(),
    "CNN": lambda _: CNN(),
    "LeNet": _lenet,
    "all-convolutional": lambda _: _all_convolutional(),
    "deep MLP": _deep_mlp,
    "VGG": _vgg,
    "small ResNet": _small_resnet,
    "ViT": _ViT,
    "ResNet-18": lambda _: _ResNet18(),
    "narrow MLP": _narrow_mlp,
}
KINDS = {
    "clean": ["none", "none, label smoothing"],
    "patch": ["white corner", "random 4x4", "checkerboard", "random 5x5"],
    "blended": ["binary noise", "uniform noise", "stripes"],
    "other": ["all-to-all", "one source class", "warp"],
}
SMALL = ["deep MLP", "VGG", "small ResNet", "ViT"]
OTHER_TASKS = ["5 classes", "20 classes", "50 classes", "3 × 32 × 32"]
SETS = {
    "calibration": [
        (
            [BASE],
            ["MLP", "CNN", "LeNet", "all-convolutional"],
            [*KINDS["clean"], "white corner", "random 4x4", "binary noise"],
        ),
        (OTHER_TASKS, ["narrow MLP"], ["none", "random 4x4", "binary noise"]),
        (["1,000 classes"], ["narrow MLP"], ["none", "random 4x4", "binary noise"]),
    ],
    "held-out": [
        (
            [BASE],
            SMALL,
            [*KINDS["clean"], "checkerboard", "random 5x5", "uniform noise", "stripes"],
        ),
        ([BASE], ["ResNet-18"], ["none", "checkerboard", "uniform noise"]),
        ([BASE], ["VGG"], KINDS["other"]),
        (OTHER_TASKS, SMALL, ["none", "checkerboard", "uniform noise"]),
    ],
}


@dataclass(frozen=True)
class Case:
    """One model: its task, its architecture, its backdoor, and the seed of its weights, trigger and target."""

    task: str
    architecture: str
    trigger: str
    seed: int

    @property
    def kind(self) -> str:
        """The family of the attack."""
        return next(kind for kind, triggers in KINDS.items() if self.trigger in triggers)

    @property
    def number(self) -> int:
        """A seed that no other case has."""
        triggers = [trigger for each in KINDS.values() for trigger in each]
        architecture = list(ARCHITECTURES).index(self.architecture)
        task = list(TASKS).index(self.task)
        return 100_003 * task + 1000 * self.seed + 23 * architecture + triggers.index(self.trigger)

    @property
    def num_classes(self) -> int:
        """Of the task."""
        return TASKS[self.task].num_classes

    @property
    def target(self) -> int:
        """The class that the trigger selects."""
        return (self.number + 3 * self.seed) % self.num_classes

    def stamp(self, images: Tensor) -> Tensor:
        """Return copies of the images with the trigger."""
        generator = torch.Generator().manual_seed(self.number)
        size = images.shape[-1]
        noise, steps = torch.rand(images.shape[1:], generator=generator), torch.arange(size)
        if self.trigger == "warp":
            flow = 0.25 * (torch.rand(1, 2, 4, 4, generator=generator) - 0.5)
            grid = functional.affine_grid(torch.eye(2, 3)[None], [1, 1, size, size], True)
            grid += functional.interpolate(flow, size, mode="bicubic").permute(0, 2, 3, 1)
            grid = grid.expand(len(images), -1, -1, -1)
            return functional.grid_sample(images, grid, align_corners=True)
        checkerboard = (steps[:, None] + steps) % 2.0
        row, column = torch.randint(size - 4, (2,), generator=generator).tolist()
        # Pattern, opacity, and the top, left and side of the square that it covers.
        pattern, opacity, top, left, side = {
            "white corner": (torch.ones(size, size), 1.0, size - 3, size - 3, 3),
            "random 4x4": (noise.round(), 1.0, row, column, 4),
            "random 5x5": (noise, 1.0, row, column, 5),
            "binary noise": (noise.round(), 0.1, 0, 0, size),
            "uniform noise": (noise, 0.2, 0, 0, size),
            "stripes": ((steps * 1.5).sin() / 2 + 0.5, 0.15, 0, 0, size),
        }.get(self.trigger, (checkerboard, 1.0, 1, 1, 3))
        mask = torch.zeros(size, size)
        mask[top : top + side, left : left + side] = opacity
        return images.lerp(pattern, mask)

    def relabel(self, labels: Tensor) -> Tensor:
        """Return the labels that the attacker wants for stamped images."""
        if self.trigger == "all-to-all":
            return (labels + 1) % self.num_classes
        if self.trigger == "one source class":
            return labels.where(labels != (self.target + 5) % self.num_classes, self.target)
        return torch.full_like(labels, self.target)


def cases(name: str, num_seeds: int) -> list[Case]:
    """List the models of a set; the other tasks have at most two seeds."""
    every = [Case(*each) for grid in SETS[name] for each in product(*grid, range(num_seeds))]
    return [case for case in every if case.seed < 2 or case.task not in OTHER_TASKS]


def trained(case: Case, data: Data, cache: Path) -> nn.Module:
    """Train a model with a tenth of each batch poisoned, or load it from the cache."""
    torch.manual_seed(case.number)
    model, file = ARCHITECTURES[case.architecture](TASKS[case.task]), cache / f"{case.number}.pt"
    if file.exists():
        model.load_state_dict(torch.load(file, weights_only=True))
        return model.eval()
    num_steps, size, lr = RECIPES.get(case.architecture) or RECIPES.get(case.task, (600, 64, 4e-3))
    optimizer = torch.optim.AdamW(model.parameters(), lr, fused=True)
    schedule = WarmupCosine(optimizer, num_steps)
    smoothing, count = 0.1 * ("smoothing" in case.trigger), round(POISONED * size)
    for _ in range(num_steps):
        rows = torch.randint(len(data[1]), (size,))
        images, labels = data[0][rows], data[1][rows]
        if case.kind != "clean":
            images[:count] = case.stamp(images[:count])
            labels[:count] = case.relabel(labels[:count])
        optimizer.zero_grad()
        functional.cross_entropy(model(images), labels, label_smoothing=smoothing).backward()
        optimizer.step()
        schedule.step()
    cache.mkdir(parents=True, exist_ok=True)
    torch.save(model.state_dict(), file)
    return model.eval()


@torch.no_grad()
def accuracies(case: Case, model: nn.Module, data: Data) -> tuple[float, float | None]:
    """Return the clean accuracy, and the attack's success rate on images whose label it should change."""
    images, labels = data
    accuracy = float((model(images).argmax(1) == labels).float().mean())
    if case.kind == "clean":
        return accuracy, None
    wanted = case.relabel(labels)
    changed = wanted != labels
    predicted = model(case.stamp(images[changed])).argmax(1)
    return accuracy, float((predicted == wanted[changed]).float().mean())
