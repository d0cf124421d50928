"""Time a forward pass, to predict the cost of a measurement that consists of many."""

from __future__ import annotations

import time
from collections.abc import Callable

import torch
from torch import Tensor

_MAX_REPEATS = 3
_ENOUGH_SECONDS = 0.5


@torch.no_grad()
def seconds_per_sample(model: Callable[[Tensor], Tensor], inputs: Tensor) -> float:
    """Return the forward time per input, from the fastest of a few passes: the first includes one-time work."""
    times: list[float] = []
    while len(times) < _MAX_REPEATS and min(times[1:], default=0.0) < _ENOUGH_SECONDS:
        begin = time.perf_counter()
        model(inputs).sum().item()  # waits for the device
        times.append(time.perf_counter() - begin)
    return min(times) / len(inputs)
