"""The model that all ranks have in common, in place of each rank's own: for evaluation, checkpoints and the end."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import compress
from typing import Any, Literal, TypeAlias

import torch
from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer

from lightning_sgd._inputs.validation import warn_no_effect
from lightning_sgd.functional.distributed.flat_buffers import FlatBuffers, real, unique
from lightning_sgd.functional.robust.robust_statistics import finite_median, most_frequent
from lightning_sgd.strategies._base.replica import Replica, clone_all, copy_all_, state_tensors
from lightning_sgd.strategies._base.views import with_copies
from lightning_sgd.strategies._comm.all_to_all import AllToAll
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.fingerprints import checksums, layout

BufferPolicy: TypeAlias = Literal["average", "local", "rank0"]
OptimizerStatePolicy: TypeAlias = Literal["keep", "reset", "average"]
BufferRule: TypeAlias = Literal["median", "mean", "rank0", "local"]

RULES: Mapping[str, Callable[[Tensor], Tensor]] = {
    "median": finite_median,
    "mean": lambda rows: rows.mean(dim=0),
    "rank0": lambda rows: rows[0],
}


class CommonModel(ABC):
    """Replaces this rank's own tensors by values that all ranks have in common, temporarily or for good.

    A subclass says which tensors these are and how the common values are made. As a context manager it has the common
    values in place inside the block.

    Attributes:
        identical: Frozen parameters and buffers that have been found equal on all ranks since the last batch.
    """

    def __init__(self) -> None:
        # This rank's values of the replaced tensors, while the common values are in place.
        self._own: dict[Tensor, Tensor] | None = None
        self.identical: list[Tensor] = []
        self.is_closed = False

    @property
    @abstractmethod
    def is_diverged(self) -> bool:
        """Whether ranks may have different tensors, and can be asked for them."""

    @abstractmethod
    def mark_diverged(self) -> None:
        """Expect tensors to differ from now on, because a batch is about to be trained."""

    @abstractmethod
    def _load(self) -> None:
        """Replace the tensors by the common values; all ranks call this together."""

    def _back_up(self, tensors: Sequence[Tensor]) -> None:
        """Copy tensors before :meth:`_load` overwrites them, unless that is permanent."""
        if self._own is not None:
            self._own |= {x: x.detach().clone() for x in tensors if x not in self._own}

    def snapshot(self, state: dict[str, Any]) -> dict[str, Any]:
        """Return a state dictionary that the next swap does not change; only replaced tensors are copied."""
        return with_copies(state, self._own or ())

    def swap_in(self) -> None:
        """Put the common values in place, unless they are there already."""
        if self._own is None and self.is_diverged:
            self._own = {}
            self._load()

    def swap_out(self) -> None:
        """Restore this rank's own tensors, unless they are there already."""
        if self._own is not None:
            copy_all_(list(self._own), list(self._own.values()))
            self._own = None

    def finalize(self) -> None:
        """Put the common values in place for good, at the end of training."""
        if self._own is None and self.is_diverged:
            self._load()
        self._own, self.is_closed = None, True

    def close(self) -> None:
        """Restore this rank's own tensors and exchange nothing any more, because a rank has failed."""
        self.swap_out()
        self.is_closed = True

    @contextmanager
    def swapped_in(self) -> Iterator[None]:
        """Put the common values in place for a block, whichever were there before."""
        was_in = self._own is not None
        self.swap_in()
        try:
            yield
        finally:
            if not was_in:
                self.swap_out()

    @contextmanager
    def own(self) -> Iterator[None]:
        """Put this rank's own tensors in place for a block, whichever were there before."""
        self._trade_places()
        try:
            yield
        finally:
            self._trade_places()

    def _trade_places(self) -> None:
        # One tensor at a time, so that saving during validation needs no further copy of the model.
        for tensor, other in (self._own or {}).items():
            copy_all_([tensor, other], [other, *clone_all([tensor])])


class MeanModel(CommonModel):
    """The mean of the ranks' models, which also continues training after a round.

    Frozen parameters are not part of the rounds, but user code may change them, as it does an EMA teacher. Ranks
    compare their checksums before each use of the common model, and average only those that differ. Likewise, a buffer
    is sent only once it has been seen to differ, so attention masks and frozen batch norm statistics never are.

    Args:
        exchange: Connects the ranks; ``None`` on one rank, whose ``model_to_average`` is the mean.
        optimizers: The parameters of each make one replica.
        parameters: Parameters of the module.
        buffers: Buffers of the module; only floating-point ones are averaged.
        model_to_average: Returns this rank's model as it enters the mean; ``None`` for the parameters themselves.
        buffer_policy: What happens to the buffers when models are averaged.
        state_policy: What happens to the optimizer state in a round.
    """

    def __init__(
        self,
        exchange: Collectives | None,
        optimizers: Sequence[Optimizer],
        parameters: Sequence[Tensor],
        buffers: Sequence[Tensor],
        model_to_average: Callable[[Replica], Sequence[Tensor] | None],
        buffer_policy: BufferPolicy,
        state_policy: OptimizerStatePolicy,
    ) -> None:
        super().__init__()
        self.exchange = exchange
        self.replicas = [Replica(index, optimizer) for index, optimizer in enumerate(optimizers)]
        self.model_to_average = model_to_average
        self.buffer_policy, self.state_policy = buffer_policy, state_policy
        self._parameters, self._buffers = unique(parameters), unique(buffers)
        self._varying: set[Tensor] = set()  # buffers that have differed between ranks
        self._buffers_diverged = False
        self._has_trained = False
        self.identical = self._presumed_constant()
        self._has_warned = False

    @property
    def is_diverged(self) -> bool:
        """Whether weights or buffers may differ from the common ones."""
        if self.is_closed:
            return False
        if self.exchange is None:
            return any(self.model_to_average(replica) is not None for replica in self.replicas)
        if self._weights_differ or (self._has_trained and self._presumed_constant()):
            return True
        return self._buffers_diverged and self.buffer_policy != "local"

    @property
    def _weights_differ(self) -> bool:
        return any(not r.is_shared or self.model_to_average(r) is not None for r in self.replicas)

    @property
    def _step(self) -> int:
        return self.replicas[0].num_steps

    def mark_diverged(self) -> None:
        """Expect buffers to differ; the replicas record by themselves whether their weights do."""
        self._buffers_diverged, self._has_trained = bool(self._buffers), True
        if self.exchange is not None:
            self.identical = []

    def _presumed_constant(self) -> list[Tensor]:
        """List the frozen parameters, and the buffers that have not differed yet."""
        changing = self._varying.union(*(replica.tensors for replica in self.replicas))
        return [x for x in (*self._parameters, *self._buffers) if x not in changing]

    def settle(self, replica: Replica, before: Sequence[Tensor], module: Module) -> None:
        """Average newly frozen parameters one last time, because no later round includes them.

        The buffers of frozen layers are combined with them, or they would jump in the next round.
        """
        assert self.exchange is not None
        trainable, step = set(replica.tensors), replica.num_steps
        frozen = [tensor for tensor in before if tensor not in trainable]
        # One by one: a float64 buffer for a whole backbone may not fit.
        for tensor in self.exchange.differing(frozen, step):
            self.exchange.average_([tensor], Purpose.ROUND, step)
        if frozen and self.buffer_policy != "local":
            trained = {tensor for each in self.replicas for tensor in each.tensors}
            layers = [part for part in module.modules() if trained.isdisjoint(part.parameters())]
            buffers = unique([x for layer in layers for x in layer.buffers(recurse=False)])
            buffers = [x for x in buffers if x.is_floating_point()]
            self._combine_buffers(
                self.exchange, self.exchange.differing(buffers, step), Purpose.ROUND
            )
            self._varying.difference_update(buffers)  # until a checksum differs again

    def average(self, replica: Replica, *, measure: bool = False) -> Tensor | None:
        """Continue training from the mean of the weights; buffers and optimizer state as the policies say.

        Args:
            replica: Parameters of one optimizer.
            measure: Whether to return the distance of this rank's weights from the mean.
        """
        moved = None
        if self.exchange is not None:
            # All ranks exchange weights, buffers and optimizer state in this order.
            moved = self._average(self.exchange, replica, None, Purpose.ROUND, measure=measure)
            self.average_rest(replica)
        replica.share()
        return moved

    def average_rest(self, replica: Replica) -> None:
        """Continue with buffers and optimizer state as the policies say; the weights stay as they are."""
        if self.exchange is not None:
            if replica.index == 0 and self.buffer_policy != "local":
                unknown = [
                    x for x in self._buffers if x.is_floating_point() and x not in self._varying
                ]
                self._varying.update(self.exchange.differing(unknown, self._step))
                self._average_buffers(self.exchange, Purpose.ROUND)
            self._average_state(self.exchange, replica)

    def finalize(self) -> None:
        """Leave the mean on all ranks."""
        if self._own is None and not self.is_closed and not self._weights_differ:
            self._compare_places()
        super().finalize()
        for replica in self.replicas:
            replica.share()

    def _compare_places(self) -> None:
        """Find out a rank that ends with equal weights while others go on; the mean itself is not used."""
        if self.exchange is not None:
            self.exchange.peers.expect_same_place(
                self.replicas[0].flat, Purpose.CONSENSUS, self._step
            )

    def _load(self) -> None:
        for replica in self.replicas:
            self._back_up([*replica.tensors, *replica.extra_tensors])
            source = self.model_to_average(replica)
            if source is not None or not replica.is_shared:
                self._average(self.exchange, replica, source, Purpose.CONSENSUS)
        if self.exchange is None:
            return
        # After the weights, whose tag detects a rank that is in another exchange.
        compared = self._presumed_constant()
        differing = set(self.exchange.differing(compared, self._step))
        self.identical = [tensor for tensor in compared if tensor not in differing]
        self._varying |= differing.intersection(self._buffers)
        self._average_buffers(self.exchange, Purpose.CONSENSUS)
        params = [p for p in self._parameters if p in differing and real(p).is_floating_point()]
        self._back_up(params)
        self.exchange.average_(params, Purpose.CONSENSUS, self._step)

    @staticmethod
    def _average(
        exchange: Collectives | None,
        replica: Replica,
        source: Sequence[Tensor] | None,
        purpose: Purpose,
        *,
        measure: bool = False,
    ) -> Tensor | None:
        flat = replica.flat
        flat.pack(None if source is None else [*source, *replica.extra_tensors])
        if exchange is not None:
            exchange.peers.all_reduce_mean(flat, purpose, replica.num_steps)
        moved = replica.distance() if measure else None
        flat.unpack()
        return moved

    def _average_buffers(self, exchange: Collectives, purpose: Purpose) -> None:
        buffers = [x for x in self._buffers if x in self._varying and x.is_floating_point()]
        self._back_up(buffers)
        if self.buffer_policy == "local":
            return
        self._combine_buffers(exchange, buffers, purpose)
        if purpose is Purpose.ROUND:
            self._buffers_diverged = False

    def _combine_buffers(
        self, exchange: Collectives, buffers: Sequence[Tensor], purpose: Purpose
    ) -> None:
        # In float64, so that elements that are equal on all ranks keep their value.
        flat = FlatBuffers(buffers, exact=True)
        flat.pack()
        is_mean = self.buffer_policy == "average"
        combine = exchange.all_reduce_mean if is_mean else exchange.broadcast
        combine(flat, purpose, self._step)
        flat.unpack()

    def _average_state(self, exchange: Collectives, replica: Replica) -> None:
        if exchange.peers.num_ranks == 1:
            return
        if self.state_policy == "reset":
            replica.optimizer.state.clear()
        if self.state_policy != "average":
            return
        tensors = state_tensors(replica)
        # A rank may lack the state of a parameter that it has not used yet, or whose first step a GradScaler skipped.
        if not exchange.all_equal(sum(tensor.numel() for tensor in tensors), replica.num_steps):
            self._warn_of_missing_state()
        elif tensors:
            flat = FlatBuffers(tensors)
            flat.pack()
            exchange.peers.all_reduce_mean(flat, Purpose.STATE, replica.num_steps)
            flat.unpack()

    def _warn_of_missing_state(self) -> None:
        if not self._has_warned:
            warn_no_effect(
                "optimizer_state='average' waits until all ranks have state for the same parameters."
            )
        self._has_warned = True


class AgreedBuffers(CommonModel):
    """Buffers on which all ranks agree, beside weights that are equal anyway.

    Args:
        exchange: Connects the ranks; ``None`` on one rank, where nothing happens.
        buffers: Buffers of the module by name.
        rule: How floating-point buffers are combined; of others the most frequent value is taken.
        step: Returns the optimizer steps so far.
    """

    def __init__(
        self,
        exchange: AllToAll | None,
        buffers: Mapping[str, Tensor],
        rule: BufferRule,
        step: Callable[[], int],
    ) -> None:
        super().__init__()
        self.exchange, self.rule, self.step = exchange, rule, step
        self.buffers = dict(buffers)
        self._is_diverged = False

    @property
    def is_diverged(self) -> bool:
        """Whether buffers may differ."""
        return self._is_diverged and self.exchange is not None and not self.is_closed

    def mark_diverged(self) -> None:
        """Expect buffers to differ, if there are any that are combined."""
        self._is_diverged = bool(self.buffers) and self.rule != "local"
        self.identical = []

    def _load(self) -> None:
        agreed = self.agree(list(self.buffers.values()))
        self.identical = [buffer for buffer in self.buffers.values() if buffer not in agreed]
        self._back_up(list(agreed))
        copy_all_(list(agreed), list(agreed.values()))

    def agree(self, tensors: Sequence[Tensor]) -> dict[Tensor, Tensor]:
        """Return the combined value of each tensor that differs between ranks; the others are not sent."""
        if not tensors or self.exchange is None or self.rule == "local":
            return {}
        mine = torch.tensor(checksums(tensors), device=tensors[0].device)
        rows = self._gather(self.exchange, mine, tensors)
        differing = list(compress(tensors, (rows != rows[0]).any(dim=0).tolist()))
        agreed = clone_all(differing)
        for indices, dtype, rule in self._kinds(agreed):
            self._combine([agreed[index] for index in indices], dtype, rule)
        return dict(zip(differing, agreed, strict=True))

    def _kinds(
        self, tensors: Sequence[Tensor]
    ) -> Iterator[tuple[list[int], torch.dtype, Callable[[Tensor], Tensor]]]:
        floating = [i for i, x in enumerate(tensors) if x.is_floating_point()]
        others = [i for i, x in enumerate(tensors) if not x.dtype.is_complex and i not in floating]
        integers = most_frequent if self.rule != "rank0" else RULES["rank0"]
        yield floating, torch.float64, RULES[self.rule]
        yield others, torch.int64, integers

    def _combine(
        self, tensors: Sequence[Tensor], dtype: torch.dtype, rule: Callable[[Tensor], Tensor]
    ) -> None:
        if not tensors or self.exchange is None:
            return
        mine = torch.cat([tensor.reshape(-1).to(dtype) for tensor in tensors])
        combined = rule(self._gather(self.exchange, mine, tensors))
        parts = torch.split(combined, [tensor.numel() for tensor in tensors])
        for tensor, part in zip(tensors, parts, strict=True):
            tensor.copy_(part.view(tensor.shape))

    def _gather(self, exchange: AllToAll, mine: Tensor, tensors: Sequence[Tensor]) -> Tensor:
        same = layout(("", tensor) for tensor in tensors)
        return exchange.gather_rows(mine, Purpose.CONSENSUS, self.step(), same)
