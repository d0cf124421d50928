"""Run code at the end of a backward pass."""

from collections.abc import Callable
from typing import Any

import torch


def after_backward_pass(function: Callable[[], object]) -> None:
    """Call a function once the running backward pass has computed all gradients, as DDP does; call this in a hook."""
    engine: Any = torch.autograd.Variable._execution_engine
    engine.queue_callback(function)
