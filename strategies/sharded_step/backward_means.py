"""Average gradients at the end of the backward pass, as DDP does, for user code that runs before the step."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from lightning_sgd._tensors.autograd import after_backward_pass
from lightning_sgd.functional.distributed.flat_buffers import same_tensors, unique
from lightning_sgd.strategies._comm.all_to_all import AllToAll
from lightning_sgd.strategies._comm.collectives import Purpose
from lightning_sgd.strategies._comm.fingerprints import checksums, short_hash
from lightning_sgd.strategies.sharded_step.gradient_slices import GradientSlices
from lightning_sgd.strategies.sharded_step.sliced_replica import SlicedReplica


class BackwardMeans:
    """Averages the gradients of all optimizers, since a backward pass does not say whose they are.

    Ranks may make different numbers of backward passes. Before each mean they tell each other who has reached the
    step, and those take part in the means of the others.

    Args:
        is_overridden: Whether the module has a ``backward`` of its own, which may read gradients before it returns.

    Attributes:
        are_equal: Whether all ranks have the same gradients in this step. They differ after a pass that was not
            averaged, or after edits that differ between the ranks.
    """

    def __init__(
        self,
        replicas: Sequence[SlicedReplica],
        exchange: AllToAll,
        names: Mapping[int, str],
        *,
        is_overridden: bool,
    ) -> None:
        self._replicas = replicas
        self._exchange = exchange
        self._names = names
        self._is_overridden = is_overridden
        self._is_blocked = False
        self.are_equal = False
        self._slices = GradientSlices([], exchange, names)

    @contextmanager
    def blocked(self) -> Iterator[None]:
        """Leave the gradients local, as DDP's ``no_sync`` does."""
        was_blocked = self._is_blocked
        self._is_blocked = True
        try:
            yield
        finally:
            self._is_blocked = was_blocked

    def backward(
        self, original: Callable[..., None], loss: Tensor, *args: Any, **kwargs: Any
    ) -> None:
        """Run the precision plugin's backward pass, and average the gradients."""
        if self._is_overridden and loss.requires_grad:
            with loss.register_hook(lambda _: after_backward_pass(self._after_backward)):
                original(loss, *args, **kwargs)
        else:
            original(loss, *args, **kwargs)
            self._after_backward()

    @torch.compiler.disable  # type: ignore[untyped-decorator]  # torch has no annotations here
    def _after_backward(self) -> None:
        if not self._is_blocked:
            self._meet(is_stepping=False, checksum=0)
            self._average()

    def begin_step(self, replica: SlicedReplica) -> None:
        """Wait until all ranks step, and compare their gradients; this must be the first collective of a step."""
        while True:
            said = self._meet(is_stepping=True, checksum=_checksum(replica.trained))
            if all(is_stepping for is_stepping, _ in said):
                break
            self._average()
        self.are_equal = len({checksum for _, checksum in said}) == 1

    @property
    def _step(self) -> int:
        return sum(replica.num_steps for replica in self._replicas)

    def _meet(self, *, is_stepping: bool, checksum: int) -> list[list[int]]:
        numbers = [int(is_stepping), checksum]
        return self._exchange.all_to_all({}, {}, numbers, Purpose.GRADIENTS, self._step)

    def _average(self) -> None:
        listed = [x for replica in self._replicas for x in replica.listed]
        params = unique([x for x in listed if x.requires_grad and not is_lazy(x)])
        if not same_tensors(params, self._slices.params):
            self._slices = GradientSlices(params, self._exchange, self._names)
        if self._slices.table.row_size:
            self._slices.all_reduce(self._step)


def _checksum(params: Sequence[Tensor]) -> int:
    used = [param.grad is not None for param in params]
    sums = checksums([param.grad for param in params if param.grad is not None])
    return short_hash(f"{used} {sums}".encode())
