"""The averaged model of replicas whose weights differ between rounds: their mean."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Literal, TypeAlias

import torch
from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer

from lightning_sgd._inputs.validation import warn_no_effect
from lightning_sgd._tensors.shards import is_sharded
from lightning_sgd.functional.distributed.buffer_rounds import (
    SMALL_BYTES,
    STATISTICS,
    buffer_periods,
)
from lightning_sgd.functional.distributed.flat_buffers import (
    FlatBuffers,
    copy_elements_,
    elements,
    real,
    unique,
)
from lightning_sgd.functional.distributed.step_time import BYTES_PER_ELEMENT
from lightning_sgd.strategies._averaging.fresh_statistics import FreshStatistics
from lightning_sgd.strategies._averaging.round_means import average_narrow, packed_buckets
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.fingerprints import checksums, short_hash
from lightning_sgd.strategies._comm.finite_means import FiniteMeans
from lightning_sgd.strategies._core.averaged_model import ModelAverage
from lightning_sgd.strategies._weights.buffers import ModuleBuffers
from lightning_sgd.strategies._weights.hook_edits import combine_, discrete_tensors
from lightning_sgd.strategies._weights.parameters import (
    OptimizerParameters,
    clone_all,
    copy_all_,
    state_tensors,
)

BufferPolicy: TypeAlias = Literal["auto", "average", "local", "rank0"]
OptimizerStatePolicy: TypeAlias = Literal["match", "keep", "reset", "average"]


class MeanModel(ModelAverage):
    """The mean of the ranks' models, which also continues training after a round.

    Frozen parameters are not part of the rounds, but user code may change them, as it does an EMA teacher. Ranks
    compare their checksums before each use of the averaged model, and average only those that differ. Likewise, a
    buffer is sent only once it has been seen to differ, so attention masks and frozen batch norm statistics never are.
    Integers and masks have no mean, and are taken from rank 0: masks in every round, integers for the averaged model.
    Under the policy ``auto``, every round takes all buffers but normalization statistics from rank 0.

    Args:
        exchange: Connects the ranks; ``None`` on one rank, whose ``model_to_average`` is the mean.
        model_to_average: Returns this rank's model as it enters the mean; ``None`` for the parameters themselves.

    Attributes:
        statistics: Estimates batch statistics for the averaged model, if those of training do not fit its weights.
    """

    statistics: FreshStatistics | None = None

    def __init__(
        self,
        exchange: Collectives | None,
        optimizers: Sequence[Optimizer],
        parameters: Sequence[Tensor],
        buffers: ModuleBuffers,
        model_to_average: Callable[[OptimizerParameters], Sequence[Tensor] | None],
        buffer_policy: BufferPolicy,
        state_policy: OptimizerStatePolicy,
    ) -> None:
        super().__init__(buffers)
        self.exchange = exchange
        self.replicas = [
            OptimizerParameters(index, optimizer) for index, optimizer in enumerate(optimizers)
        ]
        self.model_to_average = model_to_average
        self.buffer_policy = buffer_policy
        self.state_policy = state_policy
        self._parameters = unique(parameters)
        self._varying_names: set[str] = set()  # of buffers that have differed, and have a mean
        self._buffers_diverged = False
        self._has_trained = False
        self.identical = self._presumed_constant()
        self._has_warned = False

    @property
    def is_diverged(self) -> bool:
        """Whether weights or buffers may differ from the averaged ones."""
        if self.is_closed:
            return False
        if self.statistics is not None and self._has_trained:
            return True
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
        self._buffers_diverged = self._has_buffers
        self._has_trained = True
        if self.exchange is not None:
            self.identical = []

    @property
    def _buffers(self) -> list[Tensor]:
        return unique(list(self._named_buffers().values()))

    @property
    def _varying_buffers(self) -> list[Tensor]:
        named = self._named_buffers()
        return unique([x for name, x in named.items() if name in self._varying_names])

    def _names(self, buffers: Sequence[Tensor]) -> set[str]:
        wanted = set(buffers)
        return {name for name, x in self._named_buffers().items() if x in wanted}

    def _presumed_constant(self) -> list[Tensor]:
        """List the frozen parameters, and the buffers that have not differed yet."""
        changing = set(self._varying_buffers).union(*(replica.tensors for replica in self.replicas))
        return [x for x in (*self._parameters, *self._buffers) if x not in changing]

    def settle(
        self, replica: OptimizerParameters, before: Sequence[Tensor], module: Module
    ) -> None:
        """Average newly frozen parameters one last time, because no later round includes them.

        The buffers of frozen layers are combined with them, or they would jump in the next round.
        """
        assert self.exchange is not None
        trainable = set(replica.tensors)
        step = replica.num_steps
        frozen = [tensor for tensor in before if tensor not in trainable]
        combine_(self.exchange, self.exchange.differing(frozen, step), Purpose.ROUND, step)
        if frozen and self.buffer_policy != "local":
            trained = {tensor for each in self.replicas for tensor in each.tensors}
            layers = [part for part in module.modules() if trained.isdisjoint(part.parameters())]
            buffers = unique([x for layer in layers for x in layer.buffers(recurse=False)])
            others = self._take_discrete(self._differing_in_round(buffers), Purpose.ROUND)
            self._average_buffers(others, Purpose.ROUND)
            self._varying_names -= self._names(buffers)  # until a checksum differs again

    def average(self, replica: OptimizerParameters, *, measure: bool = False) -> Tensor | None:
        """Continue training from the mean of the weights; buffers and optimizer state as the policies say.

        Args:
            measure: Whether to return the distance of this rank's weights from the mean.
        """
        moved = None
        if self.exchange is not None:
            # All ranks exchange weights, buffers and optimizer state in this order.
            flat = replica.flat
            flat.pack()
            self.exchange.peers.all_reduce_mean(flat, Purpose.ROUND, replica.num_steps)
            if measure:
                moved = replica.distance(is_finite=self.exchange.peers.means_are_finite)
            flat.unpack()
            self.average_rest(replica)
        replica.share()
        return moved

    def average_rest(
        self, replica: OptimizerParameters, compression: str | None = None, num_rounds: int = 0
    ) -> None:
        """Continue with buffers and optimizer state as the policies say; large buffers skip compressed rounds."""
        if self.exchange is not None:
            if replica.index == 0 and self.buffer_policy != "local":
                self._end_round_of_buffers(self.exchange, compression, num_rounds)
            self._average_state(self.exchange, replica)

    def _end_round_of_buffers(
        self, exchange: Collectives, compression: str | None, num_rounds: int
    ) -> None:
        self.follow_new_buffers()
        unknown = _without(self._buffers, self._varying_buffers)
        discrete = self._find_discrete(self._differing_in_round(unknown))
        buffers = self._varying_buffers
        if periods := self._periods(buffers, compression):
            # Of those that differ now, since a resumed run knows of no others.
            buffers = exchange.differing(buffers, self._step)
            periods = self._periods(buffers, compression)
        skipped = [x for x in buffers if num_rounds % periods.get(x, 1)]
        # Rank 0's pointer or flag would not fit this rank's queue or table.
        layers = set(map(_layer_of, self._names(skipped)))
        waiting = [x for name, x in self.copied_buffers().items() if _layer_of(name) in layers]
        for buffer in _without(discrete, waiting):
            exchange.broadcast_(buffer, Purpose.ROUND, self._step)
        self._average_buffers(_without(buffers, skipped), Purpose.ROUND)
        self._buffers_diverged = bool(skipped)

    def _large(self, buffers: Sequence[Tensor]) -> dict[Tensor, str]:
        """Name those that are not sent with the normalization statistics."""
        named = {x: k for k, x in self._named_buffers().items() if not k.endswith(STATISTICS)}
        found = {x: named[x] for x in buffers if x in named and not is_sharded(x)}
        return found if sum(x.nbytes for x in found) > SMALL_BYTES else {}

    def _periods(self, buffers: Sequence[Tensor], compression: str | None) -> dict[Tensor, int]:
        """Return the periods above one round that keep the buffers within the bytes of the compressed weights."""
        if compression is None or not (large := self._large(buffers)):
            return {}
        # By layer: the sums and the counts of a codebook are of no use apart.
        layers = {x: _layer_of(name) for x, name in large.items()}
        sizes = Counter[str]()
        for buffer, layer in layers.items():
            sizes[layer] += buffer.nbytes
        count = sum(x.numel() for x in {x for each in self.replicas for x in each.tensors})
        periods = buffer_periods(sizes, BYTES_PER_ELEMENT[compression] * count)
        return {x: periods[layer] for x, layer in layers.items() if periods[layer] > 1}

    def finalize(self) -> None:
        """Leave the mean on all ranks."""
        self.swap_in_finally()
        super().finalize()
        for replica in self.replicas:
            replica.share()

    def swap_in_finally(self) -> None:
        """Put the mean in place, once all ranks have reached the end."""
        if self._own is None and not self.is_closed and not self._weights_differ:
            self._compare_places()
        elif self._own is None and not self.is_closed:
            # As before a validation: this rank's own weights take the memory of their gradients.
            for replica in self.replicas:
                for tensor in replica.tensors:
                    tensor.grad = None
        super().swap_in_finally()

    def _weights(self) -> list[Tensor]:
        return [*self._parameters, *(() if self.buffer_policy == "local" else self._buffers)]

    def _compare_places(self) -> None:
        """Find out a rank that ends with equal weights while others go on, and weights that hooks made differ."""
        if self.exchange is not None:
            self.exchange.peers.expect_same_place(
                self.replicas[0].scratch(), Purpose.CONSENSUS, self._step
            )
            for replica in self.replicas:
                mine = short_hash(str(self.exchange.checksums(replica.tensors)).encode())
                replica.is_shared, _ = self.exchange.meet(Purpose.CONSENSUS, self._step, mine)

    def _load(self) -> None:
        self._load_mean()
        self._load_statistics()

    def _load_statistics(self) -> None:
        """Replace the batch statistics by those of the weights in place, combined as the policy says."""
        if self.statistics is None:
            return
        fresh = self.statistics.estimate(self._weights_hash())
        buffers = list(fresh)
        self._back_up(buffers)
        self._placed = {x: placed for x, placed in self._placed.items() if x not in fresh}
        self.identical = _without(self.identical, buffers)
        copy_all_(buffers, list(fresh.values()))
        if self.exchange is not None and self.buffer_policy != "local":
            self._average_buffers(self.exchange.differing(buffers, self._step), Purpose.CONSENSUS)

    def _weights_hash(self) -> int:
        weights = [x for replica in self.replicas for x in replica.tensors]
        sums = checksums(weights) if self.exchange is None else self.exchange.checksums(weights)
        return short_hash(str(sums).encode())

    def _load_mean(self) -> None:
        for replica in self.replicas:
            if (source := self.model_to_average(replica)) is not None or not replica.is_shared:
                self._load_weights(replica, source)
        if self.exchange is None:
            return
        # After the weights, whose tag detects a rank that is in another exchange.
        compared = self._presumed_constant()
        differing = self.exchange.differing(compared, self._step)
        self.identical = _without(compared, differing)
        varying = {*differing, *self._varying_buffers}
        if tensors := [x for x in unique([*self._parameters, *self._buffers]) if x in varying]:
            self._back_up(tensors)  # now, because they are combined in place
            combine = partial(self._combine_rest, tensors, differing)
            averaged = self.kept.mean(self.exchange, "rest", self._step, tensors, combine)
            self._back_up(tensors, averaged)
            copy_all_(tensors, averaged)

    def _load_weights(self, replica: OptimizerParameters, source: Sequence[Tensor] | None) -> None:
        if source is not None and (reloaded := self._reloaded_since_step()):
            pairs = zip(replica.tensors, source, strict=True)
            source = [x.detach() if x in reloaded else other for x, other in pairs]
        tensors = unique([*replica.tensors, *replica.extra_tensors])
        inputs = [*tensors, *(source or ())]
        average = partial(self._average_weights, replica, source)
        mean = self.kept.mean(self.exchange, replica.index, self._step, inputs, average)
        self._back_up(tensors, mean)
        copy_elements_(tensors, mean)

    def _average_weights(
        self, replica: OptimizerParameters, source: Sequence[Tensor] | None
    ) -> Sequence[Tensor]:
        flat = replica.scratch()
        flat.pack(None if source is None else [*source, *replica.extra_tensors])
        # A source must not hide a NaN in the weights, and a running mean of infinities is NaN.
        for view, own in zip(flat.views, flat.tensors, strict=True) if source else ():
            view.copy_(view.where(elements(own).isfinite(), elements(own).detach()))
        if self.exchange is not None:
            self.exchange.peers.all_reduce_mean(flat, Purpose.CONSENSUS, replica.num_steps)
        return flat.views

    def _combine_rest(self, tensors: Sequence[Tensor], differing: Sequence[Tensor]) -> list[Tensor]:
        """Combine the buffers and frozen parameters that differ in place, and return copies of ``tensors``."""
        assert self.exchange is not None
        buffers = _without(differing, self._parameters)
        if self.buffer_policy != "local":
            self._take_discrete(buffers, Purpose.CONSENSUS)
            self._average_buffers(self._varying_buffers, Purpose.CONSENSUS)
        combine_(self.exchange, _without(differing, buffers), Purpose.CONSENSUS, self._step)
        return clone_all(tensors)

    def _differing_in_round(self, buffers: Sequence[Tensor]) -> list[Tensor]:
        """Return the buffers that differ between ranks, without the integers that stay local in a round."""
        assert self.exchange is not None
        copied = set(self.copied_buffers().values())
        compared = [
            x
            for x in buffers
            if x in copied or real(x).is_floating_point() or x.dtype == torch.bool
        ]
        return self.exchange.differing(compared, self._step)

    def _find_discrete(self, differing: Sequence[Tensor]) -> list[Tensor]:
        """Return the integers and masks, and note that the other buffers vary."""
        assert self.exchange is not None
        discrete = discrete_tensors(self.exchange, differing, self._named_buffers(), self._step)
        self._varying_names |= self._names(_without(differing, discrete))
        return discrete

    def _take_discrete(self, differing: Sequence[Tensor], purpose: Purpose) -> list[Tensor]:
        """Take integers and masks from rank 0; note and return the other buffers."""
        assert self.exchange is not None
        discrete = self._find_discrete(differing)
        for buffer in discrete:
            self.exchange.broadcast_(buffer, purpose, self._step)
        return _without(differing, discrete)

    def _average_buffers(self, buffers: Sequence[Tensor], purpose: Purpose) -> None:
        """Average floating-point buffers, or copy them from rank 0, as the policy says."""
        copied = buffers if self.buffer_policy == "rank0" else [*self.copied_buffers().values()]
        averaged = _without(buffers, copied)
        self._exchange_buffers(averaged, purpose, from_first=False)
        self._exchange_buffers(_without(buffers, averaged), purpose, from_first=True)

    def _exchange_buffers(
        self, buffers: Sequence[Tensor], purpose: Purpose, *, from_first: bool
    ) -> None:
        exchange = self.exchange
        step = self._step
        large = list(self._large(buffers))
        assert exchange is not None
        for flat, dtype in packed_buckets(_without(buffers, large), large):
            if from_first:
                for buffer in flat.buffers:
                    exchange.broadcast_(wire := buffer.to(dtype), purpose, step)
                    buffer.copy_(wire)
            elif dtype == torch.float64:
                exchange.all_reduce_mean(flat, purpose, step)  # which checks it
                flat.unpack()
                continue
            else:
                average_narrow(flat, dtype, exchange.inside, exchange.peers, purpose, step)
            if isinstance(exchange, FiniteMeans):
                exchange.check(flat, purpose, step)
            flat.unpack()

    def _average_state(self, exchange: Collectives, replica: OptimizerParameters) -> None:
        if exchange.peers.num_ranks == 1:
            return
        if self.state_policy == "reset":
            replica.optimizer.state.clear()
        if self.state_policy != "average":
            return
        tensors = state_tensors(replica)
        # A rank may lack the state of a parameter that it has not used yet, or whose first step a GradScaler skipped.
        if not exchange.all_equal(sum(tensor.numel() for tensor in tensors), replica.num_steps):
            if not self._has_warned:
                warn_no_effect(
                    "optimizer_state='average' waits until all ranks have state for the same parameters."
                )
            self._has_warned = True
        elif tensors:
            flat = FlatBuffers(tensors)
            flat.pack()
            exchange.peers.all_reduce_mean(flat, Purpose.STATE, replica.num_steps)
            flat.unpack()


def _layer_of(name: str) -> str:
    return name.rpartition(".")[0]


def _without(tensors: Sequence[Tensor], others: Sequence[Tensor]) -> list[Tensor]:
    excluded = set(others)
    return [tensor for tensor in tensors if tensor not in excluded]
