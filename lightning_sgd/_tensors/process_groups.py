"""Find the default process group, and the key-value store of a group."""

from __future__ import annotations

import torch.distributed as dist
from torch.distributed.distributed_c10d import Store


def default_group() -> dist.ProcessGroup:
    """Return the group of all ranks."""
    group = dist.group.WORLD
    if group is None:
        raise ValueError("There is no default process group. Call `init_process_group` first.")
    return group


def store_of(group: dist.ProcessGroup) -> Store:
    """Return the store on which a group has connected."""
    # A group that is implemented in Python does not know its store.
    return group.get_group_store() or dist.distributed_c10d._get_process_group_store(group)
