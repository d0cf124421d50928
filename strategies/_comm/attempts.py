"""Give each attempt of a job its own keys in the store of ``torchrun``, which outlives the ranks."""

import os
from datetime import timedelta
from secrets import token_hex

import torch.distributed as dist
from lightning.fabric.plugins import ClusterEnvironment
from torch.distributed.constants import default_pg_timeout
from torch.distributed.distributed_c10d import PrefixStore, Store

from lightning_sgd.strategies._comm.failures import ExchangeError, poll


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
