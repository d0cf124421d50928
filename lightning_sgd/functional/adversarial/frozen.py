"""Hold a module still while its inputs are searched."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Literal, TypeAlias

import torch
from torch import Tensor, nn

from lightning_sgd._tensors.devices import torch_generators_kept
from lightning_sgd._tensors.model_calls import ModelCall

Mode: TypeAlias = Literal["eval", "train"]


def module_of(model: Callable[..., Any]) -> nn.Module | None:
    """Find the module behind a function: the module itself, the owner of a method, or an argument that was bound.

    Example:
        >>> layer = nn.Linear(2, 2)
        >>> module_of(layer.forward) is layer, module_of(partial(print, layer)) is layer, module_of(print)
        (True, True, None)
    """
    if isinstance(model, ModelCall):
        return model.module
    bound = model.args if isinstance(model, partial) else ()
    candidates = (model, getattr(model, "__self__", None), *bound)
    return next((each for each in candidates if isinstance(each, nn.Module)), None)


@contextmanager
def frozen(
    module: nn.Module | None, mode: Mode = "eval", device: torch.device | None = None
) -> Iterator[None]:
    """Restore afterwards, also after an exception, what forward passes change, and compute no gradients of parameters.

    Args:
        module: The module; ``None`` restores the random states of torch only.
        mode: ``eval`` evaluates; ``train`` leaves dropout and batch normalisation as they are, and restores buffers.
        device: Of the inputs. Its random state is restored, like those of the CPU and the parameters' devices.
    """
    if module is None:
        module = nn.Module()  # which has nothing to restore
    parts = {part: part.training for part in module.modules()}
    params = [p for p in module.parameters() if p.requires_grad]
    buffers: list[Tensor] = [] if mode == "eval" else list(module.buffers())
    copies = [buffer.clone() for buffer in buffers]
    devices = {p.device for p in params}
    if device is not None:
        devices.add(device)
    # `torch.Generator` of others is not restored, nor are the states of NumPy and Python.
    with torch_generators_kept(devices):
        try:
            # By the attribute: modules of users may override `train` and `eval`.
            for part in parts:
                part.training = part.training and mode == "train"
            for param in params:
                param.requires_grad_(False)
            yield
        finally:
            for part, was_training in parts.items():
                part.training = was_training
            for param in params:
                param.requires_grad_()
            with torch.no_grad():
                for buffer, copy in zip(buffers, copies, strict=True):
                    buffer.copy_(copy)
