"""Keep the collectives of a monitor matched while any rank may stop that monitor at any point.

Ranks wait for each other only in collectives of the process group, which notices a dead peer. Two rules apply.

*Meetings.* An all-reduce of a flag precedes each collective, and ends each hook that had one. A rank that fails in such
a hook raises the next flag. A rank that fails elsewhere cannot know when the next flag comes, so the first meeting of a
hook is decided in the store, by one compare-and-set per rank. If the failed rank is first, the others read its cause
and stop. Otherwise it reads the hook in which they wait, and raises the flag when it gets there.

*Leases.* The all-reduces of every training step need no meeting, since one meeting reserves them for many steps. Until
the lease expires, a rank that has nothing to send, or has stopped, sends NaN. No result is used before another meeting.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_sgd._inputs.errors import foreign_code
from lightning_sgd._tensors.process_groups import default_group, store_of

LEASE_LENGTH = 100
"""Recorded steps."""
_CAUSE_BYTES = 1024
_WAITING = "waiting in "
_CHECKSUM = 0x5EED5

ACTIVE: ContextVar[Rendezvous | None] = ContextVar("rendezvous", default=None)
"""Of the monitor whose hook is running, if there are several ranks."""


class PeerStopped(BaseException):
    """Unwinds a hook whose next collective another rank will not join; no ``except Exception`` may hold it up."""


class Rendezvous:
    """The meetings and the lease of one monitor during one ``fit``.

    Attributes:
        awaited_in: The position at which the other ranks wait for this one, which has stopped.
    """

    def __init__(self, rank: int, device: torch.device) -> None:
        self.awaited_in: str | None = None
        self._rank = rank
        self._device = device
        self._position = ""
        self._cause = ""
        self._prefix = f"lightning_sgd/guard{_store().add(f'lightning_sgd/guards/{rank}', 1)}"
        self._num_rounds = 0
        self._num_steps = 0
        self._has_met = False
        self._is_leased = False
        self._lease: list[tuple[Any, ...]] = []
        self._leased_steps = range(0)

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the process groups."""
        return vars(self) | {"_lease": []}

    def enter(self, position: str, ends_step: bool) -> None:
        """Begin a hook, whose ``position`` is unique and equal on all ranks."""
        self._position = position
        self._has_met = False
        self._num_steps += ends_step
        self._is_leased = ends_step and self._num_steps in self._leased_steps

    @foreign_code
    def leave(self) -> None:
        """End a hook, with the collectives that other ranks still expect in it."""
        self._honor_lease()
        if self._has_met or self.awaited_in == self._position:
            self._has_met = False
            self.awaited_in = None
            self._exchange_flag()

    @foreign_code
    def meet(self) -> None:
        """Return when all ranks are about to make the same collective, or raise :class:`PeerStopped`."""
        self._honor_lease()
        if not self._has_met:
            if not (found := self._propose(_WAITING + self._position)).startswith(_WAITING):
                raise PeerStopped(found)
            self._exchange_flag()
            if self._rank == 0:
                _store().delete_key(self._key)
            self._has_met = True
            self._num_rounds += 1
        else:
            self._exchange_flag()

    def stop(self, cause: str) -> None:
        """Tell the other ranks, by their next meeting, that this one has failed."""
        self._cause = f"{cause} on rank {self._rank}"
        if not self._has_met:
            with suppress(RuntimeError, ValueError):  # without a store, no peer is left to tell
                if (found := self._propose(self._cause)).startswith(_WAITING):
                    self.awaited_in = found.removeprefix(_WAITING)

    def reserve(self, parts: Sequence[tuple[Tensor, Any]], every: int) -> None:
        """Take this step's all-reduces from the lease, or meet for a new one."""
        lease = [(x.shape, x.dtype, x.device, group) for x, group in parts]
        if not (self._is_leased and lease == self._lease and every == self._leased_steps.step):
            self.meet()
            self._lease = lease
            first = self._num_steps
            self._leased_steps = range(first, first + LEASE_LENGTH * every, every)
        self._is_leased = False

    @property
    def _key(self) -> str:
        return f"{self._prefix}/{self._num_rounds}"

    def _propose(self, outcome: str) -> str:
        """Return the first proposal of any rank for the next meeting."""
        return str(_store().compare_set(self._key, "", outcome).decode(errors="replace"))

    def _honor_lease(self) -> None:
        if self._is_leased:
            self._is_leased = False
            for shape, dtype, device, group in self._lease:
                unknown = torch.full(shape, torch.nan, dtype=dtype, device=device)
                dist.all_reduce(unknown, group=group)

    def _exchange_flag(self) -> None:
        own = self._rank if self._cause else -1
        flag = torch.tensor([own, _CHECKSUM, -_CHECKSUM], device=self._device)
        dist.all_reduce(flag, op=dist.ReduceOp.MAX)
        failed, *checksum = flag.tolist()
        if checksum != [_CHECKSUM, -_CHECKSUM]:
            raise RuntimeError(
                "A monitor cannot continue, because another rank is in a collective of the model or of training. "
                f"{self._cause or 'Check the logs of the other ranks'}."
            )
        if failed >= 0:
            content = self._cause.encode(errors="replace")[:_CAUSE_BYTES].ljust(_CAUSE_BYTES)
            message = torch.tensor(list(content), dtype=torch.uint8, device=self._device)
            dist.broadcast(message, failed)
            self._has_met = False
            raise PeerStopped(bytes(message.tolist()).decode(errors="replace").rstrip())


def meet() -> None:
    """In a monitor, make sure that no rank has stopped; call it on all ranks before code that may communicate."""
    if (rendezvous := ACTIVE.get()) is not None:
        rendezvous.meet()


@contextmanager
def collective() -> Iterator[None]:
    """Surround a collective that every rank makes, possibly each with its own group. Its errors end the run."""
    meet()
    token = ACTIVE.set(None)
    try:
        with foreign_code:
            yield
    finally:
        ACTIVE.reset(token)


def reduce_step(parts: Sequence[tuple[Tensor, dist.ProcessGroup | None]], every: int) -> None:
    """Sum floating-point tensors in place over their groups, in ``on_train_batch_end`` of one step in ``every``.

    Repeated calls with the same shapes neither use the store nor wait for the device.
    """
    if parts and (rendezvous := ACTIVE.get()) is not None:
        rendezvous.reserve(parts, every)
    with foreign_code:
        for tensor, group in parts:
            dist.all_reduce(tensor, group=group)


def _store() -> Any:
    return store_of(default_group())
