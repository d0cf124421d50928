"""The averaged model of replicas whose weights differ between rounds: their mean."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer

from lightning_sgd.functional.distributed.flat_buffers import copy_elements_, elements, unique
from lightning_sgd.strategies._averaging.buffer_means import BufferMeans, BufferPolicy
from lightning_sgd.strategies._averaging.fresh_statistics import FreshStatistics
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.fingerprints import checksums, short_hash
from lightning_sgd.strategies._core.averaged_model import ModelAverage
from lightning_sgd.strategies._weights.buffers import ModuleBuffers
from lightning_sgd.strategies._weights.hook_edits import combine_
from lightning_sgd.strategies._weights.parameters import (
    OptimizerParameters,
    clone_all,
    copy_all_,
    without,
)


class MeanModel(ModelAverage):
    """The mean of the ranks' models, for validation, checkpoints and the end of training.

    Frozen parameters are not part of the rounds, but user code may change them, as it does an EMA teacher. Ranks
    compare their checksums before each use of the averaged model, and average only those that differ.

    Args:
        exchange: Connects the ranks; ``None`` on one rank, whose ``model_to_average`` is the mean.
        model_to_average: Returns this rank's model as it enters the mean; ``None`` for the parameters themselves.

    Attributes:
        buffers: Combines the buffers.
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
        compression: str | None = None,
    ) -> None:
        super().__init__(buffers)
        self.exchange = exchange
        self.replicas = [
            OptimizerParameters(index, optimizer) for index, optimizer in enumerate(optimizers)
        ]
        self.model_to_average = model_to_average
        self.buffers = BufferMeans(self, buffers, self.replicas, buffer_policy, compression)
        self._parameters = unique(parameters)
        self._has_trained = False
        self.identical = self._presumed_constant()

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
        return self.buffers.may_differ and self.buffers.policy != "local"

    @property
    def _weights_differ(self) -> bool:
        return any(not r.is_shared or self.model_to_average(r) is not None for r in self.replicas)

    @property
    def _step(self) -> int:
        return self.replicas[0].num_steps

    def mark_diverged(self) -> None:
        """Expect buffers to differ; the replicas record by themselves whether their weights do."""
        self.buffers.may_differ = self._has_buffers
        self._has_trained = True
        if self.exchange is not None:
            self.identical = []

    def _presumed_constant(self) -> list[Tensor]:
        """List the frozen parameters, and the buffers that have not differed yet."""
        changing = set(self.buffers.varying).union(*(replica.tensors for replica in self.replicas))
        return [x for x in (*self._parameters, *self.buffers.all) if x not in changing]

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
        if frozen and self.buffers.policy != "local":
            trained = {tensor for each in self.replicas for tensor in each.tensors}
            layers = [part for part in module.modules() if trained.isdisjoint(part.parameters())]
            buffers = unique([x for layer in layers for x in layer.buffers(recurse=False)])
            self.buffers.settle(buffers)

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
        return [*self._parameters, *(() if self.buffers.policy == "local" else self.buffers.all)]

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
        self.identical = without(self.identical, buffers)
        copy_all_(buffers, list(fresh.values()))
        if self.exchange is not None and self.buffers.policy != "local":
            self.buffers.average(self.exchange.differing(buffers, self._step), Purpose.CONSENSUS)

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
        self.identical = without(compared, differing)
        varying = {*differing, *self.buffers.varying}
        if tensors := [x for x in unique([*self._parameters, *self.buffers.all]) if x in varying]:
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
        buffers = without(differing, self._parameters)
        if self.buffers.policy != "local":
            self.buffers.take_discrete(buffers, Purpose.CONSENSUS)
            self.buffers.average(self.buffers.varying, Purpose.CONSENSUS)
        combine_(self.exchange, without(differing, buffers), Purpose.CONSENSUS, self._step)
        return clone_all(tensors)
