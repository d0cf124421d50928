"""Check that all ranks enter an unscheduled collective, without a collective in every step."""

import json
from contextlib import suppress
from datetime import timedelta

import torch.distributed as dist
from torch.distributed.distributed_c10d import PrefixStore, Store

from lightning_sgd.strategies._comm.failures import MAX_NAMED, poll


class RollCall:
    """Finds the ranks that skip an event, such as freezing a layer, which all must have in the same step.

    A rank without the event never joins the collective that follows it, and the others would hang. So every rank
    writes its progress to the store, which needs no reply. The first rank with an event reads it for all.

    Args:
        num_ranks: Number of ranks; they must synchronize between construction and the first step.
    """

    def __init__(self, rank: int, num_ranks: int, store: Store, timeout: timedelta) -> None:
        # The store outlives a run; all ranks have had as many before this one.
        run = store.add(f"lightning_sgd/roll_call/runs/{rank}", 1)
        self.store = PrefixStore(f"lightning_sgd/roll_call/{run}", store)
        self.timeout = timeout
        self._keys = list(map(str, range(num_ranks)))
        self._key = self._keys[rank]
        self._position = 0
        self.pass_step()

    def pass_step(self, *, is_quiet: bool = False) -> None:
        """Report a step without an event; a quiet one is only counted, right before another one that is reported."""
        self._position += 2
        # If the store's host is gone, the next exchange reports that, with a diagnosis.
        with suppress(dist.DistError):
            if not is_quiet:
                self.store.set(self._key, str(self._position))

    def find_absent(self) -> list[int]:
        """Report a step with an event; return the first few ranks that passed it without one or did not reach it."""
        self._position += 2
        waiting = self._position - 1
        result = f"absent/{self._position}"
        self.store.set(self._key, str(waiting))
        arrival = self.store.add(f"arrivals/{self._position}", 1)

        def has_result(*, is_late: bool = False) -> bool:
            if is_late or arrival in (1, len(self._keys)):
                positions = list(enumerate(map(int, self.store.multi_get(self._keys))))
                ahead = [rank for rank, position in positions if position > waiting]
                behind = [rank for rank, position in positions if position < waiting]
                if ahead or not behind or is_late:  # the first result counts
                    self.store.compare_set(result, "", json.dumps((ahead or behind)[:MAX_NAMED]))
            return self.store.check([result])

        if not poll(has_result, self.timeout.total_seconds()):
            has_result(is_late=True)
        return list(json.loads(self.store.get(result)))
