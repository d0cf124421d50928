"""The model that all ranks have in common, in place of each rank's own: for evaluation, checkpoints and the end."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from itertools import compress
from typing import Any, Literal, TypeAlias

import torch
from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer

from lightning_sgd._inputs.validation import warn_no_effect
from lightning_sgd.functional.distributed.flat_buffers import FlatBuffers, elements, real, unique
from lightning_sgd.functional.robust.robust_statistics import finite_median, most_frequent
from lightning_sgd.strategies._base.hook_edits import (
    FollowedBuffers,
    add_edit_,
    combine_,
    discrete_tensors,
    is_mask,
    is_unedited,
    refuse_sparse,
)
from lightning_sgd.strategies._base.reloads.watch import ReloadWatch
from lightning_sgd.strategies._base.replica import Replica, clone_all, copy_all_, state_tensors
from lightning_sgd.strategies._base.views import copier, with_copies
from lightning_sgd.strategies._comm.all_to_all import AllToAll
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.fingerprints import checksums, layout, short_hash
from lightning_sgd.strategies._comm.finite_means import FiniteMeans
from lightning_sgd.strategies._comm.roll_call import RollCall

BufferPolicy: TypeAlias = Literal["average", "local", "rank0"]
OptimizerStatePolicy: TypeAlias = Literal["keep", "reset", "average"]
BufferRule: TypeAlias = Literal["median", "mean", "rank0", "local"]

RULES: Mapping[str, Callable[[Tensor], Tensor]] = {
    "median": lambda x: finite_median(x).where(x.isfinite().any(0), x.nanmedian(0).values),
    "mean": lambda rows: rows.mean(dim=0),
    "rank0": lambda rows: rows[0],
}
"""In the median, an entry without any finite value, such as a mask's, keeps its infinity."""


class CommonModel(ABC):
    """Replaces this rank's own tensors by values that all ranks have in common, temporarily or for good.

    A subclass says which tensors these are and how the common values are made.

    Attributes:
        identical: Frozen parameters and buffers that have been found equal on all ranks since the last batch.
        roll_call: Finds out whether all ranks have edited their weights, or have a new buffer.
        reloads: Finds out whether they have loaded other weights.
        combined_shapes: Of the tensors in which hooks have swapped in values that differed between ranks.
    """

    exchange: Collectives | None

    def __init__(self, buffers: Callable[[], Mapping[str, Tensor]]) -> None:
        self._named_buffers, self._has_buffers = buffers, bool(buffers())
        self.combines_weights = True  # that hooks have edited on all ranks
        self.adopts_buffers = True
        # This rank's values of the replaced tensors, while the common values are in place.
        self._own: dict[Tensor, Tensor] | None = None
        self._placed: dict[Tensor, Tensor] = {}  # the common values, to recognize edits of hooks
        # Checksums from before the hooks, and this rank's edited values while they are combined.
        self._unedited: list[int] | None = None
        self._edited: dict[Tensor, Tensor] | None = None
        self.roll_call: RollCall | None = None
        self.reloads: ReloadWatch | None = None
        self.combined_shapes: set[torch.Size] = set()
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

    @abstractmethod
    def _weights(self) -> list[Tensor]:
        """List the tensors that are averaged if hooks edit them on all ranks."""

    @property
    @abstractmethod
    def _step(self) -> int:
        """Optimizer steps so far."""

    def follow_new_buffers(self) -> None:
        """Combine the buffers that were registered since the last call too; all ranks call this together."""
        buffers, exchange = self._named_buffers, self.exchange
        if self.is_closed or exchange is None or not isinstance(buffers, FollowedBuffers):
            return
        if buffers.adopt(exchange, self.roll_call if self.adopts_buffers else None, self._step):
            self._has_buffers = True
            self.mark_diverged()

    def _back_up(self, tensors: Sequence[Tensor], common: Sequence[Tensor] = ()) -> None:
        """Copy tensors before :meth:`_load` overwrites them with ``common``, unless that is permanent."""
        if self._own is not None:
            self._own |= {x: x.detach().clone() for x in tensors if x not in self._own}
            self._placed.update(zip(tensors, common, strict=False))

    def snapshot(self, state: dict[str, Any]) -> dict[str, Any]:
        """Return a state dictionary that the next swap does not change; only replaced tensors are copied."""
        return with_copies(state, [*(self._own or ()), *(self._edited or ())])

    def copier(self) -> Callable[[Any], Any]:
        """Return a function that copies a value if the next swap would change it."""
        return copier([*(self._own or ()), *(self._edited or ())])

    def swap_in(self) -> None:
        """Put the common values in place, unless they are there already."""
        if self._own is None and self.is_diverged:
            self._own, self._placed = {}, {}
            self._load()
            self._placed |= {x: x.detach().clone() for x in self._own if x not in self._placed}
            if self.reloads is not None:
                self.reloads.note_common()

    def swap_in_finally(self) -> None:
        """Put the values in place that :meth:`finalize` will keep; a checkpoint can still save this rank's own."""
        self.swap_in()
        self._own = self._own or {}

    def find_reloaded(self, *, keeps_edits: bool = True) -> set[Tensor]:
        """Return the tensors that hooks on all ranks have loaded over the common model; a collective."""
        if self.reloads is None or not self._own:
            return set()
        if not (found := self.reloads.over_common(keeps_edits=keeps_edits)):
            return set()
        others = [x for x in self._own if not x.requires_grad]  # such as batch statistics
        return {*found, *(x for x in others if not is_unedited(x, self._placed[x]).all())}

    def _reloaded_since_step(self) -> set[Tensor]:
        """Return the parameters whose origin or average is outdated until the next step; a collective."""
        return set(() if self.reloads is None else self.reloads.peek())

    def swap_out(self, *, keeps_edits: bool = False, reloaded: Set[Tensor] = frozenset()) -> None:
        """Restore this rank's own tensors, possibly with the edits of hooks; ``reloaded`` ones stay as they are."""
        self.restore_edits()
        for tensor, own in (self._own or {}).items():
            if tensor in reloaded:
                continue
            if keeps_edits:
                add_edit_(own, tensor, self._placed[tensor])
            copy_all_([tensor], [own])
        self._own, self._placed, self._unedited = None, {}, None

    def watch_edits(self) -> None:
        """Note the checksums of the model; :meth:`combine_edits` acts from now until the next :meth:`swap_out`."""
        is_watched = self.combines_weights and self.roll_call is not None
        self._unedited = checksums(self._weights()) if is_watched else []

    def combine_edits(self) -> None:
        """Restore a common model after hooks have swapped in each rank's own, such as its EMA; a collective."""
        if self._unedited is not None and self._edited is None and not self.is_closed:
            self._edited = self._combine_edits()
            self.combined_shapes.update(tensor.shape for tensor in self._edited)

    def _combine_edits(self) -> dict[Tensor, Tensor]:
        """Combine the edited tensors, and return their previous values."""
        if self.exchange is None or self.roll_call is None or not self.combines_weights:
            return {}
        weights = self._weights()
        if checksums(weights) == self._unedited:
            self.roll_call.pass_step()
            return {}
        if self.roll_call.find_absent():  # what only some ranks do stays with them, as under DDP
            return {}
        edited = {x: x.detach().clone() for x in self.exchange.differing(weights, self._step)}
        combine_(self.exchange, list(edited), Purpose.CONSENSUS, self._step)
        return edited

    def restore_edits(self) -> None:
        """Undo :meth:`combine_edits`, so that hooks swap out what they swapped in."""
        edited, self._edited = self._edited or {}, None
        copy_all_(list(edited), list(edited.values()))

    @contextmanager
    def edits_combined(self) -> Iterator[None]:
        """Combine the edits for a block, unless they are combined already."""
        was_combined = self._edited is not None
        self.combine_edits()
        try:
            yield
        finally:
            if not was_combined:
                self.restore_edits()

    def finalize(self) -> None:
        """Put the common values in place for good, at the end of training."""
        if self._own is None and self.is_diverged:
            self._load()
        self.follow_new_buffers()
        self.combine_edits()
        if self.reloads is not None:
            self.reloads.keep_common()
        self._own, self._placed, self._edited, self.is_closed = None, {}, None, True
        self._unedited = None

    def close(self) -> None:
        """Restore this rank's own tensors and exchange nothing any more, because a rank has failed."""
        self.swap_out()
        self.is_closed = True

    @contextmanager
    def swapped_in(self, *, keeps_edits: bool = False) -> Iterator[None]:
        """Put the common values in place for a block, whichever were there before."""
        if self._own is not None or not self.is_diverged:
            yield
            return
        self.swap_in()
        try:
            yield
            self.swap_out(keeps_edits=keeps_edits)
        finally:
            self.swap_out()

    @contextmanager
    def own(
        self, *, keeps_edits: bool = False, reloaded: Set[Tensor] = frozenset()
    ) -> Iterator[None]:
        """Put this rank's own tensors in place for a block, whichever were there before."""
        kept = self._own
        if kept and keeps_edits:
            placed = self._placed
            edited = [x for x in kept if not is_unedited(x, placed[x]).all()]
            edits = {x: add_edit_(kept[x].clone(), x, placed[x]) for x in edited}
            self._own = {x: own for x, own in (kept | edits).items() if x not in reloaded}
        self._trade_places()
        try:
            yield
        finally:
            self._trade_places()
            self._own = kept

    def _trade_places(self) -> None:
        # One tensor at a time, so that saving during validation needs no further copy of the model.
        for tensor, other in (self._own or {}).items():
            copy_all_([tensor, other], [other, *clone_all([tensor])])


class MeanModel(CommonModel):
    """The mean of the ranks' models, which also continues training after a round.

    Frozen parameters are not part of the rounds, but user code may change them, as it does an EMA teacher. Ranks
    compare their checksums before each use of the common model, and average only those that differ. Likewise, a buffer
    is sent only once it has been seen to differ, so attention masks and frozen batch norm statistics never are.
    Integers and masks have no mean, and are taken from rank 0: masks in every round, integers for the common model.

    Args:
        exchange: Connects the ranks; ``None`` on one rank, whose ``model_to_average`` is the mean.
        model_to_average: Returns this rank's model as it enters the mean; ``None`` for the parameters themselves.
    """

    def __init__(
        self,
        exchange: Collectives | None,
        optimizers: Sequence[Optimizer],
        parameters: Sequence[Tensor],
        buffers: Callable[[], Mapping[str, Tensor]],
        model_to_average: Callable[[Replica], Sequence[Tensor] | None],
        buffer_policy: BufferPolicy,
        state_policy: OptimizerStatePolicy,
    ) -> None:
        super().__init__(buffers)
        self.exchange = exchange
        self.replicas = [Replica(index, optimizer) for index, optimizer in enumerate(optimizers)]
        self.model_to_average = model_to_average
        self.buffer_policy, self.state_policy = buffer_policy, state_policy
        self._parameters = unique(parameters)
        self._varying_names: set[str] = set()  # of buffers that have differed, and have a mean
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
        self._buffers_diverged, self._has_trained = self._has_buffers, True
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

    def settle(self, replica: Replica, before: Sequence[Tensor], module: Module) -> None:
        """Average newly frozen parameters one last time, because no later round includes them.

        The buffers of frozen layers are combined with them, or they would jump in the next round.
        """
        assert self.exchange is not None
        trainable, step = set(replica.tensors), replica.num_steps
        frozen = [tensor for tensor in before if tensor not in trainable]
        combine_(self.exchange, self.exchange.differing(frozen, step), Purpose.ROUND, step)
        if frozen and self.buffer_policy != "local":
            trained = {tensor for each in self.replicas for tensor in each.tensors}
            layers = [part for part in module.modules() if trained.isdisjoint(part.parameters())]
            buffers = unique([x for layer in layers for x in layer.buffers(recurse=False)])
            self._average_buffers(self._compare_in_round(buffers), Purpose.ROUND)
            self._varying_names -= self._names(buffers)  # until a checksum differs again

    def average(self, replica: Replica, *, measure: bool = False) -> Tensor | None:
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

    def average_rest(self, replica: Replica) -> None:
        """Continue with buffers and optimizer state as the policies say; the weights stay as they are."""
        if self.exchange is not None:
            if replica.index == 0 and self.buffer_policy != "local":
                self.follow_new_buffers()
                self._compare_in_round(_without(self._buffers, self._varying_buffers))
                self._average_buffers(self._varying_buffers, Purpose.ROUND)
                self._buffers_diverged = False
            self._average_state(self.exchange, replica)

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
        for replica in self.replicas:
            if (source := self.model_to_average(replica)) is None and replica.is_shared:
                continue
            if source is not None and (reloaded := self._reloaded_since_step()):
                pairs = zip(replica.tensors, source, strict=True)
                source = [x.detach() if x in reloaded else other for x, other in pairs]
            flat = replica.scratch()
            self._back_up(flat.tensors, flat.views)
            flat.pack(None if source is None else [*source, *replica.extra_tensors])
            # A source must not hide a NaN in the weights, and a running mean of infinities is NaN.
            for view, own in zip(flat.views, flat.tensors, strict=True) if source else ():
                view.copy_(view.where(elements(own).isfinite(), elements(own).detach()))
            if self.exchange is not None:
                self.exchange.peers.all_reduce_mean(flat, Purpose.CONSENSUS, replica.num_steps)
            flat.unpack()
        if self.exchange is None:
            return
        # After the weights, whose tag detects a rank that is in another exchange.
        compared = self._presumed_constant()
        differing = self.exchange.differing(compared, self._step)
        self.identical = _without(compared, differing)
        self._back_up([*differing, *self._varying_buffers])
        buffers = _without(differing, self._parameters)
        if self.buffer_policy != "local":
            self._take_discrete(buffers, Purpose.CONSENSUS)
            self._average_buffers(self._varying_buffers, Purpose.CONSENSUS)
        combine_(self.exchange, _without(differing, buffers), Purpose.CONSENSUS, self._step)

    def _compare_in_round(self, buffers: Sequence[Tensor]) -> list[Tensor]:
        """Take masks that differ from rank 0, and return the buffers that must be averaged; integers stay local."""
        assert self.exchange is not None
        compared = [x for x in buffers if real(x).is_floating_point() or x.dtype == torch.bool]
        return self._take_discrete(self.exchange.differing(compared, self._step), Purpose.ROUND)

    def _take_discrete(self, differing: Sequence[Tensor], purpose: Purpose) -> list[Tensor]:
        """Take integers and masks from rank 0; note and return the other buffers."""
        assert self.exchange is not None
        discrete = discrete_tensors(self.exchange, differing, self._named_buffers(), self._step)
        for buffer in discrete:
            self.exchange.broadcast_(buffer, purpose, self._step)
        others = _without(differing, discrete)
        self._varying_names |= self._names(others)
        return others

    def _average_buffers(self, buffers: Sequence[Tensor], purpose: Purpose) -> None:
        assert self.exchange is not None
        # In float64, so that elements that are equal on all ranks keep their value.
        flat = FlatBuffers(buffers, exact=True)
        flat.pack()
        if self.buffer_policy == "average":
            self.exchange.all_reduce_mean(flat, purpose, self._step)
        else:
            self.exchange.broadcast(flat, purpose, self._step)
            if isinstance(self.exchange, FiniteMeans):
                self.exchange.check(flat, purpose, self._step)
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


class AgreedBuffers(CommonModel):
    """Buffers on which all ranks agree, beside weights that are equal anyway.

    Args:
        exchange: Connects the ranks; ``None`` on one rank, where nothing happens.
        rule: How floating-point buffers are combined; of integers and masks the most frequent value is taken.
    """

    exchange: AllToAll | None

    def __init__(
        self,
        exchange: AllToAll | None,
        buffers: Callable[[], Mapping[str, Tensor]],
        rule: BufferRule,
        step: Callable[[], int],
        parameters: Sequence[Tensor],
    ) -> None:
        super().__init__(buffers)
        self.exchange, self.rule, self.step, self.parameters = exchange, rule, step, parameters
        self.buffers, self._is_diverged, self.combines_weights = buffers, False, False

    @property
    def is_diverged(self) -> bool:
        """Whether buffers may differ."""
        return self._is_diverged and self.exchange is not None and not self.is_closed

    def mark_diverged(self) -> None:
        """Expect buffers to differ, if there are any that are combined."""
        self._is_diverged = self._has_buffers and self.rule != "local"
        self.identical = []

    def _load(self) -> None:
        buffers = list(self.buffers().values())
        agreed = self.agree(buffers)
        self.identical = [buffer for buffer in buffers if buffer not in agreed]
        self._back_up(list(agreed), list(agreed.values()))
        copy_all_(list(agreed), list(agreed.values()))

    def _weights(self) -> list[Tensor]:
        return list(self.parameters)

    @property
    def _step(self) -> int:
        return self.step()

    def _combine_edits(self) -> dict[Tensor, Tensor]:
        agreed = self.agree(list(self.buffers().values())) if self.is_diverged else {}
        edited = {buffer: buffer.clone() for buffer in agreed}
        copy_all_(list(agreed), list(agreed.values()))
        return edited | super()._combine_edits()

    def agree(self, tensors: Sequence[Tensor]) -> dict[Tensor, Tensor]:
        """Return the combined value of each tensor that differs between ranks; the others are not sent."""
        if not tensors or self.exchange is None or self.rule == "local":
            return {}
        mine = torch.tensor(checksums(tensors), device=tensors[0].device)
        rows = self._gather(self.exchange, mine, tensors)
        differing = list(compress(tensors, (rows != rows[0]).any(dim=0).tolist()))
        refuse_sparse(differing, self.buffers())
        agreed = clone_all(differing)
        views = list(map(real, agreed))
        self._combine([x for x in views if x.is_floating_point()], torch.float64)
        self._combine([x for x in views if not x.is_floating_point()], torch.int64)
        return dict(zip(differing, agreed, strict=True))

    def _combine(self, tensors: Sequence[Tensor], dtype: torch.dtype) -> None:
        if not tensors or self.exchange is None:
            return
        mine = torch.cat([tensor.reshape(-1).to(dtype) for tensor in tensors])
        parts = self._gather(self.exchange, mine, tensors).split([x.numel() for x in tensors], 1)
        for tensor, rows in zip(tensors, parts, strict=True):
            is_discrete = not dtype.is_floating_point or is_mask(rows)
            rule = most_frequent if is_discrete and self.rule != "rank0" else RULES[self.rule]
            tensor.copy_(rule(rows).view(tensor.shape))

    def _gather(self, exchange: AllToAll, mine: Tensor, tensors: Sequence[Tensor]) -> Tensor:
        same = layout(("", tensor) for tensor in tensors)
        return exchange.gather_rows(mine, Purpose.CONSENSUS, self.step(), same)


def _without(tensors: Sequence[Tensor], others: Sequence[Tensor]) -> list[Tensor]:
    excluded = set(others)
    return [tensor for tensor in tensors if tensor not in excluded]
