"""Time how long a rank waits for others in the strategies of Lightning, from outside of them."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
from lightning.pytorch import Trainer
from torch import Tensor, nn

from lightning_sgd._lightning.loops import training_results
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._lightning.signals import SIGTERM_HOOK
from lightning_sgd._tensors.autograd import after_backward_pass
from lightning_sgd.strategies._comm.stopwatch import Stopwatch

WRAPPERS = {"DistributedDataParallel", "FullyShardedDataParallel"}
"""Modules that exchange something before they call the module inside them."""


class Waits:
    """Time the exchanges of a strategy that does not say how long they take.

    They lie between two points that anybody can reach:

    - Before every batch Lightning broadcasts whether to stop, by a method of its loop.
    - DDP broadcasts buffers, and FSDP gathers parameters, when a module is entered. Hooks run before and after that.
    - ``self.log(..., sync_dist=True)`` reduces the value of a step at once, by a method of the results of the loop.
    - At the end of a backward pass DDP and FSDP wait for gradients, in callbacks of the autograd engine. These run in
      the order in which they were queued, and the first gradient queues ours.

    What else a rank waits for counts as its work: FSDP's parameters in the backward pass, and exchanges of the user.

    Attributes:
        place: What the last exchange was for, in words that continue "the exchange of …".
    """

    def __init__(self, trainer: Trainer, attempt: Callable[..., Any]) -> None:
        self._attempt = attempt
        self.place = "initial weights"
        self._watch = Stopwatch.of(trainer.strategy.root_device)
        self._results = training_results(trainer)
        self._patches = Patches()
        self._patches.wrap(trainer.fit_loop.epoch_loop, SIGTERM_HOOK, self._timed_check)
        self._patches.replace(self._results, "log", _uncompiled(self._timed_log))
        self._handles = list(self._hook_entries(trainer.strategy.model))

    @property
    def is_waiting(self) -> bool:
        """Whether this rank is in an exchange."""
        return self._watch.is_running

    def read(self) -> float:
        """Return the seconds for which this rank has waited so far."""
        return self._watch.read()

    def poll(self) -> float:
        """Return :meth:`read` as far as the device has come, without waiting for it."""
        return self._watch.poll()

    def before_backward(self, loss: Tensor) -> None:
        """Prepare to time the wait for gradients at the end of the backward pass of a loss."""
        if loss.requires_grad:
            loss.register_hook(partial(self._attempt, self._queue_start))

    def after_backward(self) -> None:
        """End the wait for gradients."""
        self._watch.stop()

    def remove(self) -> None:
        """Remove all hooks, when no batch follows."""
        while self._handles:
            self._handles.pop().remove()
        self._patches.remove()

    def _start(self, place: str) -> None:
        self.place = place
        self._attempt(self._watch.start)

    def _stop(self, *_: Any) -> None:
        self._attempt(self._watch.stop)

    def _timed_check(self, check_signals: Callable[[], None]) -> None:
        self._start("stop signals")
        try:
            check_signals()
        finally:
            self._stop()

    def _timed_log(self, *args: Any, **kwargs: Any) -> None:
        results = self._results
        # Callbacks before this one may log while the wait for gradients has not been ended.
        is_timed = kwargs.get("sync_dist") and not self.is_waiting
        if is_timed:
            self._start("logged values")
        type(results).log(results, *args, **kwargs)
        if is_timed:
            self._stop()

    def _queue_start(self, _: Tensor) -> None:
        after_backward_pass(lambda: self._start("gradients"))

    def _hook_entries(self, model: nn.Module | None) -> Iterator[Any]:
        def begin(*_: Any) -> None:
            self._start("buffers or parameters")

        begin = _uncompiled(begin)
        end = _uncompiled(self._stop)
        for module in () if model is None else model.modules():
            kinds = {kind.__name__ for kind in type(module).__mro__}
            inside: Any = module.module if kinds & WRAPPERS else module
            if kinds & {*WRAPPERS, "FSDPModule"}:
                # The hooks of FSDP2 are on the module itself: ours come before and after them.
                yield module.register_forward_pre_hook(begin, prepend=True)
                yield inside.register_forward_pre_hook(end)


def _uncompiled(function: Callable[..., None]) -> Any:
    # Without this module nothing is compiled, and its import would take seconds.
    return torch.compiler.disable(function) if "torch._dynamo" in sys.modules else function
