"""The base of strategies that combine the gradients of workers by another rule than their mean."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, cast

import torch
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import GradientAccumulationScheduler
from torch import Tensor

from lightning_sgd._inputs.validation import expect, expect_one_of, warn_no_effect
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd.strategies._comm.all_to_all import AllToAll
from lightning_sgd.strategies._comm.collectives import Purpose
from lightning_sgd.strategies._comm.replica_groups import ReplicaGroup
from lightning_sgd.strategies._equal.equal_replicas import EqualReplicasStrategy
from lightning_sgd.strategies._equal.gradient_replica import GradientReplica
from lightning_sgd.strategies._weights.parameters import OptimizerParameters, copy_all_

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup

Workers: TypeAlias = Literal["rank", "micro_batch", "both"]


class GradientAggregationStrategy(EqualReplicasStrategy, ABC):
    """Trains equal replicas on a combination of the gradients of all workers.

    The module is not wrapped, because DDP averages gradients before they can be compared. Once per optimizer step,
    after the closure and before the precision plugin unscales and clips, every rank sends the i-th shard of its
    gradient to rank i, which combines the shards that it receives and sends the result to all: as many bytes as a ring
    all-reduce. A subclass says how a shard is combined (:meth:`aggregate`).

    With micro-batches as workers, each of the ``accumulate_grad_batches`` gradients is a row of its own.

    Args:
        workers: Whose gradients are combined.
        **settings: Those of the base class.
    """

    against_sync_batchnorm = (
        "It lets a faulty rank reach the others. For small batches, use GroupNorm."
    )
    _statistics_rule = "median"

    def __init__(self, *, workers: Workers, **settings: Any) -> None:
        super().__init__(**settings)
        expect_one_of(workers, Workers, "workers", "The default is 'rank'.")
        self.workers = workers
        self._replicas: list[GradientReplica] = []
        self._num_skipped = 0
        self._num_backwards = 0
        self._scale: float | None = None

    # Hooks of a subclass.

    @abstractmethod
    def aggregate(
        self, replica: GradientReplica, columns: Tensor, absent: list[int]
    ) -> Tensor | None:
        """Combine the rows of all workers in this rank's shard of the columns.

        Args:
            columns: Tensor of shape (N, s) for N workers, rank by rank, without the factor of a GradScaler.
            absent: For each rank, the number of its rows that are no gradients; these are NaN.

        Returns:
            Tensor of shape (s,), or ``None`` on all ranks if no step can be taken.
        """

    def finish_gradient(self, replica: GradientReplica, factor: float) -> float:
        """Change one worker's gradient in the parameters, before it is packed.

        Args:
            factor: Undoes the loss scale, and the division by the number of micro-batches.

        Returns:
            The part of ``factor`` that is still to be applied.
        """
        return factor

    def prepare(self, replica: GradientReplica, rows: Tensor) -> Tensor:
        """Return what this rank sends instead of its gradients, of shape (k, ns) for k workers on this rank."""
        return rows

    def _carry_over(self, replica: OptimizerParameters, before: list[Tensor]) -> None:
        """Rearrange per-parameter state after layers were frozen or unfrozen."""

    def count_buckets(self, shard_size: int) -> int:
        """Return into how many buckets a row with shards of this length is cut."""
        return 1

    def scatter(
        self, replica: GradientReplica, exchange: AllToAll, rows: Tensor
    ) -> tuple[Tensor, list[list[int]]]:
        """Send to each rank its shard of the prepared rows; return this rank's columns and the metadata of all."""
        return replica.scatter(exchange, rows)

    def inspect(self, replica: GradientReplica, rows: Tensor, result: Tensor) -> Tensor:
        """Check, and return, the combination of all shards.

        Args:
            result: Tensor of shape (ns,).
        """
        return result

    def _inspects_rows(self, replica: GradientReplica) -> bool:
        """Tell whether :meth:`inspect` may read the rows in this step."""
        return True

    @property
    def min_users(self) -> int:
        """Number of ranks that must have a gradient of a parameter for it to get one."""
        return 1

    @property
    def is_identity_on_one_rank(self) -> bool:
        """Whether the gradient of a single worker is left as it is."""
        return True

    @property
    def is_alone(self) -> bool:
        """Whether no other worker waits for the gradient of this rank."""
        return super().is_alone and self.workers == "rank"

    @property
    def needs_gradients(self) -> bool:
        return not (self.is_alone and self.is_identity_on_one_rank)

    @property
    def num_shards(self) -> int:
        """Number of parts of the gradient, of which each rank combines one."""
        return self.num_ranks

    # Set-up.

    def _make_peers(self, group: ProcessGroup, inside: ReplicaGroup | None) -> AllToAll:
        return AllToAll(self._timeout, group=group, device=self.root_device)

    @property
    def _peers(self) -> AllToAll | None:
        """What connects the replicas."""
        return None if self.exchange is None else cast("AllToAll", self.exchange.peers)

    def agree(self) -> None:
        """Compare the weights of all ranks, and give those of the majority to the others."""
        if self.can_exchange and self._layout.inside is not None and self._peers is not None:
            # A rank that is still training waits on one of these levels, and not in the group of all ranks.
            self._layout.inside.meet(Purpose.WEIGHTS, self.num_replica_steps)
            self._peers.gather_hashes(0, Purpose.WEIGHTS, self.num_replica_steps)
        super().agree()

    def begin(self) -> None:
        """Create the replicas."""
        is_split = self.workers == "micro_batch" and self.exchange is not None
        remedy = "'micro_batch' requires a single device; with several ranks use 'both'."
        expect(not is_split, "workers", "'rank' or 'both'", self.workers, remedy)
        manual = self.workers != "rank" and not self._module.automatic_optimization
        remedy = "Micro-batch boundaries are unknown under manual optimization."
        expect(not manual, "workers", "'rank'", self.workers, remedy)
        names = {id(param): name for name, param in self._module.named_parameters()}
        self._replicas = [
            GradientReplica(
                index, optimizer, self.num_shards, names, self.count_buckets, self._layout.inside
            )
            for index, optimizer in enumerate(self.optimizers)
        ]
        for replica in self._replicas:
            replica.on_change.append(self._carry_over)
        self._num_skipped = 0
        self._num_backwards = 0
        self._scale = None
        super().begin()

    def on_train_start(self) -> None:
        """Name a choice of workers that changes nothing, and write the start message."""
        if self.workers != "rank" and self.is_global_zero and not accumulates(self._trainer):
            warn_no_effect(
                f"`workers` = '{self.workers}' has no effect with one micro-batch per step: set "
                "`accumulate_grad_batches`."
            )
        super().on_train_start()

    @property
    def replicas(self) -> list[GradientReplica]:
        """What this rank trains, one per optimizer; empty outside of training."""
        return self._replicas

    # Training.

    def _copy_first_buffers(self, *_: object) -> bool:
        """Copy them if rank 0 has supplied the weights, from the first rank whose values are finite."""
        if self.averaged_model is not None and self.initial_weights == "broadcast":
            agreed = self.averaged_model.agree(self.averaged_model.copied_buffers())
            copy_all_(list(agreed), list(agreed.values()))
        return True

    def make_missing_loss(self) -> Tensor:
        """Return a loss without gradients in place of one that a batch does not have, and count it."""
        self._num_skipped += 1
        return super().make_missing_loss()

    @property
    def _moves_gradients(self) -> bool:
        return self.workers != "rank"

    def post_backward(self, closure_loss: Tensor) -> None:
        """Move the gradient of a micro-batch into a row of its own, where micro-batches are workers."""
        super().post_backward(closure_loss)
        self._num_backwards += 1
        if self.workers == "rank":
            return
        (replica,) = self._replicas
        factor = self.finish_gradient(replica, self._accumulation / self._loss_scale())
        replica.pack(factor, absent=self._num_skipped > 0)
        self._num_skipped = 0
        # A layer that was unfrozen after the first micro-batch has no column yet, and must wait for the next step.
        for tensor in replica.listed:
            tensor.grad = None

    @property
    def _accumulation(self) -> int:
        """The number by which Lightning divides the loss."""
        return self._trainer.accumulate_grad_batches

    @torch.no_grad()
    def before_step(self, replica: OptimizerParameters) -> None:
        """Combine the gradients after the closure, and before the precision plugin unscales and clips them."""
        replica = self._replicas[replica.index]
        if self.workers == "rank":
            is_absent = 0 < self._num_backwards == self._num_skipped
            self._num_skipped = 0
            self._num_backwards = 0
            if self.exchange is None and self.is_identity_on_one_rank:
                return
            replica.pack(self.finish_gradient(replica, 1 / self._loss_scale()), absent=is_absent)
        replica.average_inside()
        if replica.tensors:
            rows = self.prepare(replica, replica.gradients.rows[: replica.gradients.num_packed])
            self._unpack(replica, *self._combine(replica, rows))
        elif self._peers is not None:
            self._peers.expect_no_gradients(replica.num_steps)
        replica.clear()
        self._scale = None

    def _combine(self, replica: GradientReplica, rows: Tensor) -> tuple[Tensor | None, list[bool]]:
        if (peers := self._peers) is None:
            return self.aggregate(replica, rows, [replica.num_absent]), replica.gradients.used
        # Order of collectives on all ranks: shards, those of `aggregate`, masks of used parameters if they differ,
        # results, those of `inspect`.
        columns, metadata = self.scatter(replica, peers, rows)
        shard = self.aggregate(replica, columns, [num_absent for _, num_absent in metadata])
        used = replica.used_by(peers, metadata, lambda count: count >= self.min_users)
        if shard is None:
            return None, used
        gathered = replica.gather(peers, shard, keeps_rows=self._inspects_rows(replica))
        return self.inspect(replica, rows, replica.join(gathered)), used

    def _unpack(self, replica: GradientReplica, result: Tensor | None, used: list[bool]) -> None:
        gradients = replica.gradients
        if result is None:  # infinity makes a GradScaler skip the step, on all ranks
            used = [self.has_scaler] * len(used)
            result = torch.full_like(gradients.rows[0], torch.inf)
        factor = self._loss_scale()
        if self.workers != "rank":
            # Lightning divides by the full number of micro-batches, also in an incomplete group.
            factor *= gradients.num_packed / self._accumulation
        gradients.unpack(result, used, factor)

    def _loss_scale(self) -> float:
        """Return the factor of the GradScaler, read once per step: reading waits for the device."""
        if self._scale is None and self.has_scaler:
            self._scale = float(self.precision_plugin.scaler.get_scale())  # type: ignore[attr-defined]  # of MixedPrecision
        return 1.0 if self._scale is None else self._scale


def accumulates(trainer: Trainer) -> bool:
    """Tell whether a step has several micro-batches, now or in a later epoch."""
    callbacks: list[object] = trainer.callbacks  # type: ignore[attr-defined]  # set by a connector
    changes = any(is_instance(each, GradientAccumulationScheduler) for each in callbacks)
    return changes or trainer.accumulate_grad_batches > 1
