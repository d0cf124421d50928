"""Hooks that see this rank's own gradients in the backward passes of training."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from lightning_sgd._tensors.shards import is_sharded
from lightning_sgd.callbacks._monitoring.recorders.recorder import ModuleIndex, plain_name


class Taps:
    """Pass gradients to a function before they are accumulated or reduced, which leaves training bitwise identical.

    Attributes:
        is_recording: Whether a backward pass of training is running; other callbacks may compute gradients, too.
        seconds: Time spent in the hooks.
    """

    def __init__(self) -> None:
        self.is_recording, self.seconds = False, 0.0
        self._handles: list[RemovableHandle] = []
        self._error: Exception | None = None

    def attach(self, index: ModuleIndex, record: Callable[[str, Tensor], None]) -> None:
        """Call ``record`` with the name and the gradient of each trainable parameter."""
        waiting = set(index.trainable())

        def tap(named: Iterable[tuple[str, Tensor]]) -> None:
            for name, param in named:
                if name in waiting and param.requires_grad and not is_sharded(param):
                    waiting.remove(name)
                    self._handles.append(param.register_hook(partial(self._hook, record, name)))

        def tap_unit(prefix: str, unit: nn.Module, _: Any) -> None:
            tap((prefix + plain_name(name), param) for name, param in unit.named_parameters())

        tap(index.parameters.items())
        # FSDP2 differentiates other tensors than its shards: those that it puts in their place for the forward pass.
        for prefix, unit in index.fsdp_units.items():
            hook = partial(torch.compiler.disable(tap_unit), prefix)
            self._handles.append(unit.register_forward_pre_hook(hook))

    def stop(self) -> None:
        """Stop recording, and raise the error of a hook, which would otherwise have aborted the backward pass."""
        error, self._error, self.is_recording = self._error, None, False
        if error is not None:
            raise error

    def remove(self) -> None:
        """Remove all hooks."""
        while self._handles:
            self._handles.pop().remove()
        self.is_recording = False

    def _hook(self, record: Callable[[str, Tensor], None], name: str, grad: Tensor | None) -> None:
        if self.is_recording and grad is not None:
            begin = time.perf_counter()
            try:
                record(name, grad.detach())
            except Exception as error:
                self._error, self.is_recording = error, False
            self.seconds += time.perf_counter() - begin
