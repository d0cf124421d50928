"""Find out what a strategy sends: by its own counts, by DDP's wrapper, or not at all."""

from __future__ import annotations

import math
from typing import Any, Protocol

from lightning.pytorch import Trainer
from torch.nn import Parameter
from torch.nn.parallel import DistributedDataParallel

from lightning_sgd._run.protocols import CountsTraffic
from lightning_sgd.functional.distributed.traffic import (
    Traffic,
    all_reduce_traffic,
    broadcast_traffic,
)
from lightning_sgd.strategies._core.payload import Payload


class TrafficSource(Protocol):
    """Count what this rank sends, as far as that is possible.

    Attributes:
        description: What is known and what is not, for the start message.
    """

    description: str

    def read(self) -> Traffic:
        """Return what was sent so far, without steps; NaN for what cannot be known."""

    def after_backward(self) -> None:
        """Count the exchange of a backward pass that has ended."""


class CountedTraffic:
    """Read the counts of a strategy that counts itself."""

    description = "bytes, messages and blocked time as the strategy counts them"

    def __init__(self, strategy: CountsTraffic) -> None:
        self.strategy = strategy

    def read(self) -> Traffic:
        """Return a copy."""
        traffic = self.strategy.traffic
        assert traffic is not None  # see `find_source`
        return Traffic(traffic.num_bytes, traffic.num_messages, traffic.seconds)

    def after_backward(self) -> None:
        """Do nothing: the strategy counts."""


class ReducedGradients:
    """Count what DDP sends: all trained gradients in every backward pass that synchronises, and the buffers before it.

    The reducer is compiled code that reports nothing except to a communication hook, and a hook may change how sums are
    rounded. But the wrapper says in public whether a backward pass synchronises. Of the user's hooks, torch's casts
    and PowerSGD are counted; with any other the bytes are unknown.
    """

    description = "bytes of gradients and buffers, but not messages, which DDP does not report"

    def __init__(self, wrapper: DistributedDataParallel, num_ranks: int) -> None:
        self.wrapper = wrapper
        self.num_ranks = num_ranks
        self.num_bytes = 0.0
        self.payload = Payload(wrapper.module, broadcasts=wrapper.broadcast_buffers)
        self._compressed = _num_compressed(_comm_hook(wrapper)[1])

    def read(self) -> Traffic:
        """Return the bytes alone."""
        gathered = (self.num_ranks - 1) * float(self.payload.sparse_bytes)
        return Traffic(self.num_bytes + gathered, math.nan, math.nan)

    def after_backward(self) -> None:
        """Count what this pass sent."""
        if not self.wrapper.require_backward_grad_sync:
            return
        module = self.wrapper.module
        gradients = {p for p in module.parameters() if p.requires_grad}
        reduced = self._reduced_bytes(list(gradients.difference(self.payload.count(gradients))))
        self.num_bytes += (
            math.nan if reduced is None else all_reduce_traffic(reduced, self.num_ranks)[0]
        )
        if self.wrapper.broadcast_buffers:
            buffers = sum(buffer.nbytes for buffer in module.buffers())
            self.num_bytes += broadcast_traffic(buffers, self.num_ranks)[0]

    def _reduced_bytes(self, gradients: list[Parameter]) -> int | None:
        """Return the size of what this pass all-reduced; ``None`` if that is unknown."""
        hook, state = _comm_hook(self.wrapper)
        if hook in ("fp16_compress_hook", "bf16_compress_hook"):
            return 2 * sum(p.numel() for p in gradients)
        if hook == "powerSGD_hook":
            before, self._compressed = self._compressed, _num_compressed(state)
            if self._compressed > before:  # its first steps are not compressed
                size, *others = {p.element_size() for p in gradients}
                return None if others else size * (self._compressed - before)
        elif hook != "allreduce_hook":
            return None
        return sum(p.nbytes for p in gradients)


def _comm_hook(wrapper: DistributedDataParallel) -> tuple[str | None, Any]:
    """Return the name of torch's communication hook that is in effect, and its state; ``None`` for any other."""
    hooks = getattr(wrapper, "_comm_hooks", None)
    if not hooks:
        return None if hooks is None else "allreduce_hook", None
    hook, state = hooks[0]
    is_known = hook.__module__.startswith("torch.") and not hasattr(hook, "__wrapped__")
    return hook.__name__ if is_known else None, state


def _num_compressed(state: Any) -> int:
    """Return how many elements PowerSGD has all-reduced since it began to compress."""
    return int(getattr(state, "total_numel_after_compression", 0))


class FixedTraffic:
    """Report zero or NaN, always."""

    def __init__(self, value: float, description: str) -> None:
        self.value = value
        self.description = description

    def read(self) -> Traffic:
        """Return the same every time."""
        return Traffic(self.value, self.value, self.value)

    def after_backward(self) -> None:
        """Do nothing."""


def find_source(trainer: Trainer) -> TrafficSource:
    """Return the best source for the strategy of a training that is set up."""
    strategy = trainer.strategy
    if trainer.world_size == 1:
        return FixedTraffic(0.0, "1 rank, nothing to exchange")
    if isinstance(strategy, CountsTraffic) and isinstance(strategy.traffic, Traffic):
        return CountedTraffic(strategy)
    if isinstance(strategy.model, DistributedDataParallel):
        return ReducedGradients(strategy.model, trainer.world_size)
    return FixedTraffic(math.nan, f"{type(strategy).__name__} does not report its traffic")
