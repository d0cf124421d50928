"""Classification tasks with different numbers of classes and input shapes, all made from Fashion-MNIST."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

Data = tuple[Tensor, Tensor]
BASE = "10 classes"


class Task(NamedTuple):
    """A function of Fashion-MNIST's images and labels, and the sizes of its result."""

    make: Callable[[Tensor, Tensor], Data]
    num_classes: int = 10
    channels: int = 1
    side: int = 28


def _first_five(images: Tensor, labels: Tensor) -> Data:
    return images[labels < 5], labels[labels < 5]


def _rotated(num_angles: int, images: Tensor, labels: Tensor) -> Data:
    """Rotate each image by one of several angles; a class is a garment at an angle."""
    turns = torch.arange(len(labels)) % num_angles
    angles = 2 * math.pi * turns / num_angles
    cos, sin, zero = angles.cos(), angles.sin(), torch.zeros_like(angles)
    matrices = torch.stack([cos, -sin, zero, sin, cos, zero], 1).view(-1, 2, 3)
    grid = functional.affine_grid(matrices, list(images.shape), align_corners=True)
    return functional.grid_sample(images, grid, align_corners=True), labels + 10 * turns


def _colored(images: Tensor, labels: Tensor) -> Data:
    """Paint each garment in a random bright color, on a dark background of smoothly varying colors."""
    generator = torch.Generator().manual_seed(len(labels))
    colors = 0.5 + 0.5 * torch.rand(len(labels), 3, 1, 1, generator=generator)
    backgrounds = 0.5 * torch.rand(len(labels), 3, 3, 3, generator=generator)
    resize = partial(functional.interpolate, size=32, mode="bilinear")
    return resize(backgrounds).lerp_(colors, resize(images)), labels


def _mosaics(images: Tensor, labels: Tensor) -> Data:
    """Tile four shrunk images into one, whose class has the classes of the first three as its digits."""
    tiles = functional.avg_pool2d(images, 2)
    a, b, c, d = (tiles.roll(shift, 0) for shift in (0, 101, 202, 303))
    labels = 100 * labels + 10 * labels.roll(101) + labels.roll(202)
    return torch.cat([torch.cat([a, b], 3), torch.cat([c, d], 3)], 2), labels


TASKS = {
    BASE: Task(lambda images, labels: (images, labels)),
    "5 classes": Task(_first_five, 5),
    "20 classes": Task(partial(_rotated, 2), 20),
    "50 classes": Task(partial(_rotated, 5), 50),
    "3 × 32 × 32": Task(_colored, channels=3, side=32),
    "1,000 classes": Task(_mosaics, 1000),
}
