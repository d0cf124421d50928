"""Sample the weights around each step, and let the ranks agree on what they have reloaded."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from lightning_sgd._tensors.shards import is_sharded
from lightning_sgd.functional.distributed.flat_buffers import unique
from lightning_sgd.functional.distributed.weight_samples import is_same
from lightning_sgd.strategies._base.reloads.history import Edit, History
from lightning_sgd.strategies._base.reloads.sampler import Sampler
from lightning_sgd.strategies._comm.fingerprints import fingerprint

if TYPE_CHECKING:
    from lightning_sgd.strategies._base.replica import Replica
    from lightning_sgd.strategies._comm.collectives import Collectives
    from lightning_sgd.strategies._comm.roll_call import RollCall

MAX_UNREAD = 256
"""Samples that may wait on a device."""

_SEEN: WeakKeyDictionary[nn.Module, dict[int, None]] = WeakKeyDictionary()
"""The hashes of each module's samples, since a further ``fit`` may return to those of an earlier one."""


class ReloadWatch:
    """Samples the weights after each optimizer step and before the next one, and compares the two.

    On a device, the samples are read only if the version counters show a write, or when :meth:`take` must wait.

    Args:
        exchange: Connects the ranks that decide together; ``None`` if this one decides alone.
        can_compare: Whether these are all that train. If not, unknown weights must be far from the present ones.
    """

    def __init__(
        self,
        module: nn.Module,
        replicas: Sequence[Replica],
        exchange: Collectives | None,
        roll_call: RollCall | None,
        *,
        can_compare: bool,
    ) -> None:
        self._module, self._replicas, self._can_compare = module, replicas, can_compare
        self._exchange, self._roll_call = exchange, roll_call
        self._history = History(seen=_SEEN.setdefault(module, {}))
        self._made: Sampler | None = None
        self._stamp: object = None
        self._was_written = self._is_written = False  # before the last step, and since
        self._unread: list[tuple[bool, list[Tensor]]] = []
        # The sample of the common model while it is in place, and the one before it.
        self._placed: Tensor | None = None
        self._own: Tensor | None = None
        for replica in replicas:
            replica.on_change.append(self._follow)

    @property
    def _sampler(self) -> Sampler:
        if self._made is None:  # not before lazy modules have run
            # FSDP2 may be showing gathered copies in place of the shards that the optimizers hold.
            held = [x for replica in self._replicas for x in replica.listed]
            others = [] if any(map(is_sharded, held)) else self._module.parameters()
            self._made = Sampler(unique([*others, *held]))
        return self._made

    @property
    def _trained(self) -> list[Tensor]:
        return unique([x for replica in self._replicas for x in replica.tensors])

    def _follow(self, replica: Replica, _: list[Tensor]) -> None:
        if self._made is not None and not set(self._made.params).issuperset(replica.tensors):
            self._made, self._unread, self._history = None, [], History(seen=self._history.seen)

    # Training.

    def sample(self, *, has_stepped: bool = False) -> None:
        """Sample this rank's own weights: after a step and its round, or after user code has run."""
        sample, stamp = self._sampler.take()
        self._unread.append((has_stepped, sample))
        is_written, self._stamp, self._placed = stamp != self._stamp, stamp, None
        # A write in every step must not make the host wait in every step.
        is_new = is_written and not (has_stepped or self._was_written)
        if has_stepped:
            self._was_written, self._is_written = self._is_written, False
        else:
            self._is_written |= is_written
        if is_new or len(self._unread) >= MAX_UNREAD or all(part.is_cpu for part in sample):
            self._read()

    def take(self, *, waits: bool = False) -> list[Tensor]:
        """Return the trainable parameters that all ranks have reloaded since the last call; a collective.

        Args:
            waits: Whether to read the samples that are still on a device. If not, a roll call must follow.
        """
        if waits:
            self._read()
        edit, self._history.edit = self._history.edit, None
        return self._agree(edit, is_quiet=not waits)

    def _read(self) -> None:
        unread, self._unread = self._unread, []
        samples = self._sampler.read([sample for _, sample in unread]) if unread else []
        for (has_stepped, _), new in zip(unread, samples, strict=True):
            if has_stepped:
                self._history.add_step(new)
            else:
                self._history.add_edit(new, self._sampler, self._trained)

    def _agree(self, edit: Edit | None, *, is_quiet: bool = False) -> list[Tensor]:
        exchange, roll_call, step = self._exchange, self._roll_call, self._replicas[0].num_steps
        if edit is None or not (edit.is_certain or edit.is_far or self._can_compare):
            if roll_call is not None:
                roll_call.pass_step(is_quiet=is_quiet)
            return []
        if roll_call is not None and roll_call.find_absent():
            return []  # what only some ranks do stays with them, as under DDP
        count = len(edit.changed)
        flags = [*edit.changed, *edit.rewritten, *[False] * count, not edit.is_certain]
        if exchange is not None:
            flags[2 * count : -1] = [not x for x in exchange.peers.equal(edit.hashes, step)]
            flags = exchange.anywhere(flags, step)
        changed, rewritten, differs = torch.tensor(flags[:-1], dtype=torch.bool, device="cpu").view(
            3, count
        )
        if flags[-1]:
            changed = changed & ~differs & (rewritten & ~differs).any()
        trained = self._trained
        found = set(compress(self._sampler.params, changed.tolist()))
        # The sample of an embedding may miss all rows that have changed.
        return trained if 2 * len(found) > len(trained) else [x for x in trained if x in found]

    # Validation and checkpoints. These leave the decision to `take`, since hooks may undo their edit.

    def peek(self) -> list[Tensor]:
        """Return what :meth:`take` would for the present weights; a collective."""
        now = self._now()
        return self._agree(self._history.edit or self._classify(self._history.last, now))

    def note_common(self) -> None:
        """Sample the common model, which has been put in place."""
        self._placed, self._own = self._now(), self._history.last
        self._history.remember(fingerprint([self._placed]))

    def over_common(self, *, keeps_edits: bool) -> list[Tensor]:
        """Return the parameters that hooks on all ranks have loaded over the common model; a collective.

        Args:
            keeps_edits: Whether the other edits will be added to this rank's own weights, where they are no news.
        """
        now = self._now()
        found = self._agree(self._classify(self._placed, now))
        if self._own is not None and self._placed is not None:
            is_found = self._sampler.mask(found)
            is_added = ~torch.cat([is_found, is_found.any()[None]])[:, None] & keeps_edits
            self._history.last = self._own + (now - self._placed).nan_to_num() * is_added
        return found

    def keep_common(self) -> None:
        """Note that the common model stays in place for good, which is no edit."""
        if self._placed is not None:
            self._history.last = self._placed

    def release(self) -> None:
        """Let go of the ranks, and of the views, which would keep the memory of the weights on a device."""
        self._exchange = self._roll_call = None
        if self._made is not None:
            self._made.release()

    def _now(self) -> Tensor:
        self._read()
        return self._sampler.read([self._sampler.take()[0]])[0]

    def _classify(self, old: Tensor | None, new: Tensor) -> Edit | None:
        if old is None:
            return None
        return self._history.classify(old, new, self._sampler, self._trained)[0]

    def state_dict(self) -> dict[str, Any]:
        """Return the history."""
        self._read()
        return self._history.state_dict()

    def load_state_dict(self, state: dict[str, Any] | None, edited: Sequence[Tensor]) -> None:
        """Restore :meth:`state_dict`, if the checkpoint has one for this rank.

        Args:
            edited: Parameters whose entries in the checkpoint have been edited.
        """
        history = History.from_state_dict(state) if state else History()
        if history.last is not None and len(history.last) != len(self._sampler.params) + 1:
            history = History()
        self._history, _SEEN[self._module] = history, history.seen
        self._unread, self._stamp, self._was_written = [], None, False
        if not edited:
            return
        now, changed = self._now(), self._sampler.mask(edited)
        if history.last is not None:  # a hook may only have put the trained weights back in place
            differs = ~is_same(history.last, now).all(1)
            changed &= differs[:-1] if differs[:-1].any() else differs[-1]
        if changed.any():
            history.last, flags = now, changed.tolist()
            history.edit = Edit(flags, flags, [0] * len(flags), is_certain=True)
