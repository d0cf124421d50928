"""Process groups that pass from one strategy to the next, so that a sweep does not accumulate threads and sockets.

They end with the default group, as DDP's does. Destroying them after a run would not be safe: a sharded module and
``save_checkpoint`` still use them, and torch names a subgroup after the number of existing groups, so that a successor
would find stale addresses in the store.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from contextlib import suppress
from threading import Thread
from typing import TYPE_CHECKING, Any, cast
from weakref import WeakValueDictionary

import torch.distributed as dist
from torch.distributed.distributed_c10d import _abort_process_group, _world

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
            with suppress(Exception):
                _abort_process_group()
        kept.clear()

    # Closing a group blocks until its pending operations have finished or timed out, hence the thread.
    closing = Thread(target=close, daemon=True)
    closing.start()
    closing.join(ABORT_SECONDS)
