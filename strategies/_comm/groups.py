"""Process groups that pass from one strategy to the next, and the store on which they connect.

They end with the default group, as DDP's does. Destroying them after a run would not be safe: a sharded module and
``save_checkpoint`` still use them, and torch names a subgroup after the number of existing groups, so that a successor
would find stale addresses in the store.
"""

from __future__ import annotations

import os
from collections.abc import Hashable, Sequence
from contextlib import suppress
from secrets import token_hex
from threading import Thread
from typing import TYPE_CHECKING, Any, cast
from weakref import WeakValueDictionary

import torch.distributed as dist
from lightning.fabric.plugins import ClusterEnvironment
from torch.distributed.constants import default_pg_timeout
from torch.distributed.distributed_c10d import PrefixStore, Store, _abort_process_group, _world

from lightning_sgd.strategies._comm.failures import ExchangeError, poll

if TYPE_CHECKING:
    from datetime import timedelta

ABORT_SECONDS = 2.0
"""How long to wait for pending communication when a rank fails; the end of its process closes the rest."""

# Weak, because `destroy_process_group` closes only groups that nobody else holds.
_groups: WeakValueDictionary[Hashable, dist.ProcessGroup] = WeakValueDictionary()


def group_for(
    role: Hashable, ranks: Sequence[int], timeout: timedelta | None, backend: str | None = None
) -> dist.ProcessGroup:
    """Return a process group of some global ranks; all ranks ask for their disjoint groups at the same time.

    The group inherits the GPU of the default group, from which NCCL splits it in a collective of all ranks.

    Args:
        role: Tells apart groups of the same ranks that are in use at the same time.
        backend: Default: that of the default group.
    """
    key = (role, tuple(ranks), timeout, backend)
    if not exists(_groups.get(key)):
        is_part = len(ranks) < dist.get_world_size()
        _groups[key] = dist.new_group(
            list(ranks) if is_part else None, timeout, backend, use_local_synchronization=is_part
        )
    return _groups[key]


def exists(group: dist.ProcessGroup | None) -> bool:
    """Tell whether a group has not been destroyed."""
    return group in _world.pg_map


def num_collectives(groups: Sequence[dist.ProcessGroup] = ()) -> int:
    """Count the collectives that this process has started, by default in others' groups; gloo adds messages."""
    total = 0
    for group in groups or {*_world.pg_map} - {*_groups.values()}:
        with suppress(RuntimeError):  # gloo and NCCL count them, but not every backend does
            total += cast("Any", group)._get_sequence_number_for_group()
    return total


def retire_groups() -> None:
    """Give no later strategy the present groups, in which an interrupted run may have left operations pending."""
    _groups.clear()


def close_groups(kept: list[list[object]], *, is_nccl: bool) -> None:
    """Close all groups after a failure; ``kept`` holds the last references to those with pending operations."""
    if not is_nccl:
        with suppress(Exception):
            dist.destroy_process_group()

    def close() -> None:
        if is_nccl:  # whose `destroy_process_group` would wait for pending kernels
            # Not `ProcessGroup.abort`: communicators that are aborted one by one can deadlock each other.
            with suppress(Exception):
                _abort_process_group()
        kept.clear()

    # Closing a group blocks until its pending operations have finished or timed out, hence the thread.
    closing = Thread(target=close, daemon=True)
    closing.start()
    closing.join(ABORT_SECONDS)


def has_launchers_store() -> bool:
    """Tell whether the launcher hosts the store, by the variable that torch reads."""
    return os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"


def connect(environment: ClusterEnvironment, timeout: timedelta | None) -> Store:
    """Connect to the launcher's store, and return this attempt's part of it; a collective."""
    timeout = timeout or default_pg_timeout
    store = dist.TCPStore(environment.main_address, environment.main_port, timeout=timeout)  # type: ignore[attr-defined]  # public, but not in its `__all__`
    return of_this_attempt(store, environment.global_rank(), environment.world_size(), timeout)


def of_this_attempt(store: Store, rank: int, num_ranks: int, timeout: timedelta) -> Store:
    """Return a part of a store that no earlier processes have used; a collective.

    Restart counts cannot name it, since each node has its own. Rank 0 makes up a name. Every other rank draws a ticket
    and waits for the answer to it, which only a rank 0 that is waiting now can give.
    """
    desk = PrefixStore("lightning_sgd/attempts", store)
    if rank:
        name = desk.get(f"answer/{desk.add('tickets', 1)}").decode()
        desk.add(name, 1)
        return PrefixStore(name, store)
    name = token_hex(8)

    def have_all_arrived() -> bool:
        for ticket in range(desk.add("answered", 0), desk.add("tickets", 0)):
            desk.set(f"answer/{ticket + 1}", name)
            desk.add("answered", 1)
        return desk.add(name, 0) >= num_ranks - 1

    if not poll(have_all_arrived, timeout.total_seconds()):
        raise ExchangeError(
            f"Only {desk.add(name, 0) + 1} of {num_ranks} ranks have started within {timeout}. Check the logs of the "
            "others, or raise `timeout`."
        )
    return PrefixStore(name, store)
