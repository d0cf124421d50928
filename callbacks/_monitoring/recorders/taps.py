"""Hooks that see this rank's own gradients in the backward passes of training."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, TypeAlias, TypeVar

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from lightning_sgd._tensors.shards import is_sharded
from lightning_sgd.callbacks._monitoring.recorders.recorder import ModuleIndex
from lightning_sgd.functional.layers import plain_name

_Result = TypeVar("_Result")
_Keep: TypeAlias = "Callable[[Tensor, Tensor], Callable[[Tensor], None] | None]"


class Taps:
    """Pass gradients to a function before they are accumulated or reduced, which leaves training bitwise identical.

    Attributes:
        is_recording: Whether a backward pass of training is running; other callbacks may compute gradients, too.
        seconds: Time spent in the hooks.
    """

    def __init__(self) -> None:
        self.is_recording = False
        self.seconds = 0.0
        self._handles: list[RemovableHandle] = []
        self._error: Exception | None = None

    def attach(self, index: ModuleIndex, record: Callable[[str, Tensor], None]) -> None:
        """Call ``record`` with the name and the gradient of each trainable parameter."""
        waiting = set(index.trainable())

        def tap(named: Iterable[tuple[str, Tensor]]) -> None:
            for name, param in named:
                if name in waiting and param.requires_grad and not is_sharded(param):
                    waiting.remove(name)
                    hook = partial(self._hook, partial(record, name))
                    self._handles.append(param.register_hook(hook))

        def tap_unit(prefix: str, unit: nn.Module, _: Any) -> None:
            tap((prefix + plain_name(name), param) for name, param in unit.named_parameters())

        tap(index.parameters.items())
        # FSDP2 differentiates other tensors than its shards: those that it puts in their place for the forward pass.
        for prefix, unit in index.fsdp_units.items():
            hook = partial(torch.compiler.disable(tap_unit), prefix)
            self._handles.append(unit.register_forward_pre_hook(hook))

    def attach_output(self, layer: nn.Module, keep: _Keep) -> None:
        """Call ``keep`` with the input and output of a layer, and then its result with the output's gradient."""

        def after_layer(_: nn.Module, args: tuple[Any, ...], output: Any) -> None:
            if torch.compiler.is_compiling():  # adds nothing to the graph, and leaves the layer out
                return
            is_plain = args and type(args[0]) is type(output) is Tensor and not output.is_nested
            if is_plain and output.requires_grad and (record := self._call(keep, args[0], output)):
                self._handles.append(output.register_hook(partial(self._hook, record)))

        # Before the hooks of FSDP2 and of the user, which may free the weights or replace the output.
        self._handles.append(layer.register_forward_hook(after_layer, prepend=True))

    def stop(self) -> None:
        """Stop recording, and raise the error of a hook, which would otherwise have aborted the backward pass."""
        self.is_recording = False
        error, self._error = self._error, None
        if error is not None:
            raise error

    def remove(self) -> None:
        """Remove all hooks."""
        while self._handles:
            self._handles.pop().remove()
        self.is_recording = False

    def _hook(self, record: Callable[[Tensor], None], grad: Tensor | None) -> None:
        if self.is_recording and grad is not None:
            self._call(record, grad.detach())

    def _call(self, function: Callable[..., _Result], *tensors: Tensor) -> _Result | None:
        begin = time.perf_counter()
        try:
            return None if self._error else function(*tensors)
        except Exception as error:
            self._error = error
            return None
        finally:
            self.seconds += time.perf_counter() - begin
