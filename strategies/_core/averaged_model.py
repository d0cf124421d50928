"""The averaged model, in place of each rank's own: for evaluation, checkpoints and the end of training."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence, Set
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from lightning_sgd.strategies._checkpoints.kept_exchanges import KeptExchanges
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.fingerprints import checksums
from lightning_sgd.strategies._comm.roll_call import RollCall
from lightning_sgd.strategies._guards.reload_watch import ReloadWatch
from lightning_sgd.strategies._weights.buffers import (
    FollowedBuffers,
    ModuleBuffers,
    from_bytes,
    to_bytes,
)
from lightning_sgd.strategies._weights.hook_edits import (
    add_edit_,
    combine_,
    is_unedited,
    refuse_sparse,
)
from lightning_sgd.strategies._weights.parameters import clone_all, copy_all_
from lightning_sgd.strategies._weights.views import copier, with_copies


class ModelAverage(ABC):
    """Replaces this rank's own tensors by those of the averaged model, temporarily or for good.

    A subclass says which tensors these are and how the averaged values are made.

    Attributes:
        identical: Frozen parameters and buffers that have been found equal on all ranks since the last batch.
        roll_call: Finds out whether all ranks have edited their weights, or have a new buffer.
        reloads: Finds out whether they have loaded other weights.
        kept: Has the means of an earlier use at this step.
        combined_shapes: Of the tensors in which hooks have swapped in values that differed between ranks.
    """

    exchange: Collectives | None

    def __init__(self, buffers: ModuleBuffers) -> None:
        self._named_buffers = buffers
        self._has_buffers = bool(buffers())
        self.combines_weights = True  # that hooks have edited on all ranks
        self.adopts_buffers = True
        # This rank's values of the replaced tensors, while the averaged values are in place.
        self._own: dict[Tensor, Tensor] | None = None
        self._placed: dict[Tensor, Tensor] = {}  # the averaged values, to recognize edits of hooks
        # Checksums from before the hooks, and this rank's edited values while they are combined.
        self._unedited: list[int] | None = None
        self._edited: dict[Tensor, Tensor] | None = None
        self.roll_call: RollCall | None = None
        self.reloads: ReloadWatch | None = None
        self.kept = KeptExchanges()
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
        """Replace the tensors by the averaged values; all ranks call this together."""

    @abstractmethod
    def _weights(self) -> list[Tensor]:
        """List the tensors that are averaged if hooks edit them on all ranks."""

    @property
    @abstractmethod
    def _step(self) -> int:
        """Optimizer steps so far."""

    def follow_new_buffers(self) -> None:
        """Combine the buffers that were registered since the last call too; all ranks call this together."""
        buffers = self._named_buffers
        exchange = self.exchange
        if self.is_closed or exchange is None or not isinstance(buffers, FollowedBuffers):
            return
        if buffers.adopt(exchange, self.roll_call if self.adopts_buffers else None, self._step):
            self._has_buffers = True
            self.mark_diverged()

    def copied_buffers(self) -> dict[str, Tensor]:
        """Return the buffers that come from one rank, by name."""
        return self._named_buffers.copied() if self._has_buffers else {}

    def copy_buffers(self) -> None:
        """Continue training with rank 0's values of these buffers; a collective if there are any."""
        if self.exchange is None or not (copied := self.copied_buffers()):
            return
        if differing := self.exchange.differing(list(copied.values()), self._step):
            refuse_sparse(differing, copied)
            content = to_bytes(differing)
            self.exchange.broadcast_(content, Purpose.STATE, self._step)
            copy_all_(differing, from_bytes(content, differing))

    def _back_up(self, tensors: Sequence[Tensor], averaged: Sequence[Tensor] = ()) -> None:
        """Copy tensors before :meth:`_load` overwrites them with ``averaged``, unless that is permanent."""
        if self._own is not None:
            self._own |= {x: x.detach().clone() for x in tensors if x not in self._own}
            self._placed.update(zip(tensors, averaged, strict=False))

    def snapshot(self, state: dict[str, Any]) -> dict[str, Any]:
        """Return a state dictionary that the next swap does not change; only replaced tensors are copied."""
        return with_copies(state, [*(self._own or ()), *(self._edited or ())])

    def copier(self) -> Callable[[Any], Any]:
        """Return a function that copies a value if the next swap would change it."""
        return copier([*(self._own or ()), *(self._edited or ())])

    def swap_in(self) -> None:
        """Put the averaged values in place, unless they are there already."""
        if self._own is None and self.is_diverged:
            self._own = {}
            self._placed = {}
            if self.reloads is not None:
                self.reloads.note("own")
            self._load()
            self._placed |= {x: x.detach().clone() for x in self._own if x not in self._placed}
            if self.reloads is not None:
                self.reloads.note("common")  # the key of the averaged model in checkpoints

    def swap_in_finally(self) -> None:
        """Put the values in place that :meth:`finalize` will keep; a checkpoint can still save this rank's own."""
        self.swap_in()
        self._own = self._own or {}

    def find_reloaded(self) -> set[Tensor]:
        """Return the tensors that hooks on all ranks have loaded over the averaged model; a collective."""
        if not self._own or not (found := self._loaded_weights()):
            return set()
        others = [x for x in self._own if not x.requires_grad]  # such as batch statistics
        return {*found, *(x for x in others if not is_unedited(x, self._placed[x]).all())}

    def _loaded_weights(self) -> list[Tensor]:
        if self.reloads is not None:
            return self.reloads.over_averaged()
        # The ranks have equal weights, so only buffers that were edited along with these are at stake.
        weights = self._weights() if self._unedited else []
        rows = zip(weights, checksums(weights), self._unedited or (), strict=False)
        return [x for x, now, before in rows if x.requires_grad and now != before]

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
        self._own = None
        self._placed = {}
        self._unedited = None

    def watch_edits(self) -> None:
        """Note the checksums of the model; :meth:`combine_edits` acts from now until the next :meth:`swap_out`."""
        is_watched = self.combines_weights and self.roll_call is not None
        is_watched |= self.reloads is None and bool(self._own)
        self._unedited = checksums(self._weights()) if is_watched else []

    def combine_edits(self) -> None:
        """Restore an averaged model after hooks have swapped in each rank's own, such as its EMA; a collective."""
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
        copied = self.copied_buffers().values()
        combine_(self.exchange, list(edited), Purpose.CONSENSUS, self._step, copied=copied)
        return edited

    def restore_edits(self) -> None:
        """Undo :meth:`combine_edits`, so that hooks swap out what they swapped in."""
        edited = self._edited or {}
        self._edited = None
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
        """Put the averaged values in place for good, at the end of training."""
        if self._own is None and self.is_diverged:
            self._load()
        self.follow_new_buffers()
        self.combine_edits()
        self._own = None
        self._placed = {}
        self._edited = None
        self.is_closed = True
        self._unedited = None

    def close(self) -> None:
        """Restore this rank's own tensors and exchange nothing any more, because a rank has failed."""
        self.swap_out()
        self.is_closed = True

    @contextmanager
    def swapped_in(self, *, keeps_edits: bool = False) -> Iterator[None]:
        """Put the averaged values in place for a block, whichever were there before."""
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
