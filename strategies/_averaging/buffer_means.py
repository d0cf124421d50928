"""Combine a module's buffers over the ranks: after each period, and for the averaged model."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, Literal, TypeAlias

import torch
from torch import Tensor

from lightning_sgd._tensors.shards import is_sharded
from lightning_sgd.functional.distributed.buffer_rounds import (
    SMALL_BYTES,
    STATISTICS,
    buffer_periods,
)
from lightning_sgd.functional.distributed.flat_buffers import HEADER, FlatBuffers, real, unique
from lightning_sgd.functional.distributed.step_time import BYTES_PER_ELEMENT
from lightning_sgd.strategies._averaging.observer import Observer
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.finite_means import FiniteMeans
from lightning_sgd.strategies._comm.replica_groups import Slices, buckets
from lightning_sgd.strategies._core.averaged_model import ModelAverage
from lightning_sgd.strategies._weights.buffers import ModuleBuffers
from lightning_sgd.strategies._weights.hook_edits import discrete_tensors
from lightning_sgd.strategies._weights.parameters import OptimizerParameters, without

BufferPolicy: TypeAlias = Literal["auto", "average", "local", "rank0"]


class BufferMeans(Observer):
    """Averages buffers, or copies them from rank 0, as a policy says. All ranks call its methods together.

    A buffer is sent only once it has been seen to differ, so attention masks and frozen batch norm statistics never
    are. Integers and masks have no mean, and are taken from rank 0: masks in every round, integers for the averaged
    model. Under the policy ``auto``, every round takes all buffers but normalization statistics from rank 0.

    Args:
        model: Connects the ranks, and follows the buffers that are registered later.
        compression: That of the weights, whose bytes the large buffers must not exceed.

    Attributes:
        may_differ: Whether ranks may have different buffers.
    """

    def __init__(
        self,
        model: ModelAverage,
        named: ModuleBuffers,
        replicas: Sequence[OptimizerParameters],
        policy: BufferPolicy,
        compression: str | None = None,
    ) -> None:
        self.policy = policy
        self.may_differ = False
        self._model = model
        self._named = named
        self._replicas = replicas
        self._compression = compression
        self._varying_names: set[str] = set()

    @property
    def all(self) -> list[Tensor]:
        """The buffers that the ranks combine."""
        return unique(list(self._named().values()))

    @property
    def varying(self) -> list[Tensor]:
        """Those that have differed, and have a mean."""
        return unique([x for name, x in self._named().items() if name in self._varying_names])

    def names(self, buffers: Sequence[Tensor]) -> set[str]:
        """Return the names of some buffers."""
        wanted = set(buffers)
        return {name for name, x in self._named().items() if x in wanted}

    @property
    def _exchange(self) -> Collectives:
        assert self._model.exchange is not None
        return self._model.exchange

    @property
    def _step(self) -> int:
        return self._replicas[0].num_steps

    def after_period(self, replica: OptimizerParameters, number: int) -> None:
        """Continue with combined buffers, after a period of the first optimizer; large ones skip compressed rounds."""
        if replica.index or self._model.exchange is None or self.policy == "local":
            return
        self._model.follow_new_buffers()
        self.may_differ = bool(self._named()) and self._combine(number)

    def _combine(self, number: int) -> bool:
        """Combine the buffers that are due, and tell whether any was skipped."""
        exchange = self._exchange
        discrete = self._find_discrete(self._differing_in_round(without(self.all, self.varying)))
        buffers = self.varying
        if periods := self.periods(buffers):
            # Of those that differ now, since a resumed run knows of no others.
            buffers = exchange.differing(buffers, self._step)
            periods = self.periods(buffers)
        skipped = [x for x in buffers if number % periods.get(x, 1)]
        # Rank 0's pointer or flag would not fit this rank's queue or table.
        layers = set(map(_layer_of, self.names(skipped)))
        copied = self._model.copied_buffers()
        waiting = [x for name, x in copied.items() if _layer_of(name) in layers]
        for buffer in without(discrete, waiting):
            exchange.broadcast_(buffer, Purpose.ROUND, self._step)
        self.average(without(buffers, skipped), Purpose.ROUND)
        return bool(skipped)

    def settle(self, buffers: Sequence[Tensor]) -> None:
        """Combine the buffers of frozen layers, and send them no more until a checksum differs again."""
        others = self.take_discrete(self._differing_in_round(buffers), Purpose.ROUND)
        self.average(others, Purpose.ROUND)
        self._varying_names -= self.names(buffers)

    def large(self, buffers: Sequence[Tensor]) -> dict[Tensor, str]:
        """Name those that are not sent with the normalization statistics."""
        named = {x: k for k, x in self._named().items() if not k.endswith(STATISTICS)}
        found = {x: named[x] for x in buffers if x in named and not is_sharded(x)}
        return found if sum(x.nbytes for x in found) > SMALL_BYTES else {}

    def periods(self, buffers: Sequence[Tensor]) -> dict[Tensor, int]:
        """Return the periods above one round that keep the buffers within the bytes of the compressed weights."""
        if self._compression is None or not (large := self.large(buffers)):
            return {}
        # By layer: the sums and the counts of a codebook are of no use apart.
        layers = {x: _layer_of(name) for x, name in large.items()}
        sizes = Counter[str]()
        for buffer, layer in layers.items():
            sizes[layer] += buffer.nbytes
        count = sum(x.numel() for x in {x for each in self._replicas for x in each.tensors})
        periods = buffer_periods(sizes, BYTES_PER_ELEMENT[self._compression] * count)
        return {x: periods[layer] for x, layer in layers.items() if periods[layer] > 1}

    def _differing_in_round(self, buffers: Sequence[Tensor]) -> list[Tensor]:
        """Return the buffers that differ between ranks, without the integers that stay local in a round."""
        copied = set(self._model.copied_buffers().values())
        compared = [
            x
            for x in buffers
            if x in copied or real(x).is_floating_point() or x.dtype == torch.bool
        ]
        return self._exchange.differing(compared, self._step)

    def _find_discrete(self, differing: Sequence[Tensor]) -> list[Tensor]:
        """Return the integers and masks, and note that the other buffers vary."""
        discrete = discrete_tensors(self._exchange, differing, self._named(), self._step)
        self._varying_names |= self.names(without(differing, discrete))
        return discrete

    def take_discrete(self, differing: Sequence[Tensor], purpose: Purpose) -> list[Tensor]:
        """Take integers and masks from rank 0; note and return the other buffers."""
        discrete = self._find_discrete(differing)
        for buffer in discrete:
            self._exchange.broadcast_(buffer, purpose, self._step)
        return without(differing, discrete)

    def average(self, buffers: Sequence[Tensor], purpose: Purpose) -> None:
        """Average floating-point buffers, or copy them from rank 0, as the policy says."""
        copied = buffers if self.policy == "rank0" else [*self._model.copied_buffers().values()]
        averaged = without(buffers, copied)
        self._send(averaged, purpose, from_first=False)
        self._send(without(buffers, averaged), purpose, from_first=True)

    def _send(self, buffers: Sequence[Tensor], purpose: Purpose, *, from_first: bool) -> None:
        exchange = self._exchange
        peers = exchange.peers
        step = self._step
        large = list(self.large(buffers))
        for flat, dtype in packed_buckets(without(buffers, large), large):
            if from_first:
                for buffer in flat.buffers:
                    exchange.broadcast_(wire := buffer.to(dtype), purpose, step)
                    buffer.copy_(wire)
            elif dtype == torch.float64:
                exchange.all_reduce_mean(flat, purpose, step)  # which checks it
                flat.unpack()
                continue
            else:
                average_narrow(flat, dtype, exchange.inside, peers, purpose, step)
            if isinstance(exchange, FiniteMeans):
                exchange.check(flat, purpose, step)
            flat.unpack()


def _layer_of(name: str) -> str:
    return name.rpartition(".")[0]


def packed_buckets(
    small: Sequence[Tensor], large: Sequence[Tensor]
) -> Iterator[tuple[FlatBuffers, torch.dtype]]:
    """Pack tensors in float64, in which a mean keeps equal elements; each bucket comes with the dtype to send."""
    groups = [(list(small), torch.float64)] if small else []
    for dtype in dict.fromkeys(x.dtype for x in large):
        same = [x.detach() for x in large if x.dtype == dtype]
        groups += [(bucket, dtype.to_real()) for bucket in buckets(same)]
    for tensors, dtype in groups:
        (flat := FlatBuffers(tensors, exact=True)).pack()
        yield flat, dtype


def average_narrow(
    flat: FlatBuffers, dtype: torch.dtype, inside: Any, peers: Any, purpose: Purpose, step: int
) -> None:
    """Average float64 buffers over all ranks. Replicas send ``dtype``, but the sum is taken in float64."""

    def combine(rows: Tensor) -> Tensor:
        return rows.view(dtype).double().mean(dim=0).to(dtype).view(torch.uint8)

    if inside is not None:
        inside.all_reduce_mean(flat, purpose, step)
    for buffer in flat.buffers:
        part = Slices(inside).wire(buffer)[HEADER:]
        rows = torch.nn.functional.pad(part, (0, -len(part) % peers.num_ranks)).to(dtype)
        rows = rows.view(peers.num_ranks, -1).view(torch.uint8)
        mean = peers.reduce_rows(rows, combine, purpose, step).view(dtype).flatten()
        Slices(inside).put(mean[: len(part)].double(), buffer, purpose, step)
