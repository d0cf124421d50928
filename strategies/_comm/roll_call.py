"""Check that all ranks enter an unscheduled collective, without a collective in every step."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import TYPE_CHECKING

import torch.distributed as dist

if TYPE_CHECKING:
    from datetime import timedelta

    from torch.distributed.distributed_c10d import Store

POLL_SECONDS = 0.005


class RollCall:
    """Finds the ranks that skip an event, such as freezing a layer, which all must have in the same step.

    A rank without the event never joins the collective that follows it, and the others would hang. So every rank
    writes its progress to the store, which needs no reply, and only ranks with an event read it.

    Args:
        rank: This rank.
        num_ranks: Number of ranks; they must synchronize between construction and the first step.
        store: Store of the process group.
        timeout: How long to wait for a straggler.
    """

    def __init__(self, rank: int, num_ranks: int, store: Store, timeout: timedelta) -> None:
        self.store, self.timeout = store, timeout
        self._keys = [f"lightning_sgd/roll_call/{each}" for each in range(num_ranks)]
        self._key, self._position = self._keys[rank], 0
        self.pass_step()
        store.get(self._key)  # returns once the value of an earlier run has been overwritten

    def pass_step(self) -> None:
        """Report a step without an event."""
        self._position += 2
        # If the store's host is gone, the next exchange reports that, with a diagnosis.
        with suppress(dist.DistError):
            self.store.set(self._key, str(self._position))

    def find_absent(self) -> list[int]:
        """Report a step with an event, and return ranks that passed it without one or did not reach it in time.

        A blocking collective must follow, so that no rank advances while another one is still reading.
        """
        self._position += 2
        waiting = self._position - 1
        self.store.set(self._key, str(waiting))
        deadline = time.monotonic() + self.timeout.total_seconds()
        while True:
            positions = list(enumerate(map(int, self.store.multi_get(self._keys))))
            ahead = [rank for rank, position in positions if position > waiting]
            behind = [rank for rank, position in positions if position < waiting]
            if ahead or not behind or time.monotonic() > deadline:
                return ahead or behind
            time.sleep(POLL_SECONDS)
