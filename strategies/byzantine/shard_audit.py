"""Audit shards: a second rank combines one shard again, and all ranks decide if the two differ."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TypeAlias

from lightning.pytorch.utilities import rank_zero_warn
from torch import Tensor

from lightning_sgd.functional.robust.robust_statistics import majority
from lightning_sgd.strategies._comm.all_to_all import AllToAll
from lightning_sgd.strategies._comm.collectives import Purpose
from lightning_sgd.strategies._comm.fingerprints import fingerprint


def pair(number: int, num_ranks: int) -> tuple[int, int]:
    """Return the owner of the audited shard, and the auditor; in n(n − 1) audits every rank audits every other once.

    Args:
        number: Number of the audit, from 0.
        num_ranks: Number of ranks [n].

    Example:
        >>> [pair(number, 3) for number in range(6)]
        [(0, 1), (1, 2), (2, 0), (0, 2), (1, 0), (2, 1)]
    """
    owner = number % num_ranks
    distance = 1 + number // num_ranks % (num_ranks - 1)
    auditor = (owner + distance) % num_ranks
    return owner, auditor


Recompute: TypeAlias = Callable[[int, Tensor], Tensor]
"""Maps the number of a shard, and that shard of all rows, of shape (N, s), to their combination."""


class ShardAudit:
    """Compares one shard of the result with what a second rank, and if they differ all ranks, compute for it.

    Attributes:
        num_wrong: For each rank, how often it returned something else than the majority.
    """

    def __init__(self, exchange: AllToAll) -> None:
        self.exchange = exchange
        self.num_wrong = [0] * exchange.num_ranks

    def __call__(
        self,
        number: int,
        rows: Tensor,
        result: Tensor,
        recompute: Recompute,
        step: int,
        num_buckets: int = 1,
    ) -> Tensor:
        """Audit a result, correct it in place, and return it; all ranks call this together.

        Args:
            number: Number of the audit, from 0.
            rows: What this rank sent, of shape (k, ns).
            result: Combination of all shards, of shape (ns,).
            recompute: Combines one shard of all rows.
            step: Optimizer steps so far.
            num_buckets: Number of buckets of a row, each with one piece of every shard.
        """
        n = self.exchange.num_ranks
        owner, auditor = pair(number, n)
        mine = rows.view(len(rows), num_buckets, n, -1)[:, :, owner].flatten(1).contiguous()
        shard = result.view(num_buckets, n, -1)[:, owner]
        again = partial(recompute, owner)
        is_right = self._recompute(mine, shard, auditor, again, step)
        metadata = self.exchange.all_to_all({}, {}, [is_right], Purpose.AUDIT, step)
        # All ranks read the same number, so either all or none come to the exchanges of the decision.
        if not metadata[auditor][0]:
            self._decide(mine, shard, (owner, auditor), again, step)
        return result

    def _recompute(
        self,
        mine: Tensor,
        shard: Tensor,
        auditor: int,
        again: Callable[[Tensor], Tensor],
        step: int,
    ) -> bool:
        if self.exchange.rank != auditor:
            self.exchange.all_to_all({auditor: mine}, {}, [], Purpose.AUDIT, step)
            return True
        columns = mine.new_empty((self.exchange.num_ranks, *mine.shape))
        receive = dict(enumerate(columns))
        self.exchange.all_to_all({auditor: mine}, receive, [], Purpose.AUDIT, step)
        # By bits: the same operations on the same rows give the same result, and a tolerance would leave room for a
        # liar.
        return _hash(again(columns.flatten(0, 1))) == _hash(shard)

    def _decide(
        self,
        mine: Tensor,
        shard: Tensor,
        pair_of_ranks: tuple[int, int],
        again: Callable[[Tensor], Tensor],
        step: int,
    ) -> None:
        owner, auditor = (self.exchange.ranks[each] for each in pair_of_ranks)
        computed_here = again(self.exchange.all_gather(mine, Purpose.AUDIT, step).flatten(0, 1))
        ours = [_hash(computed_here), _hash(shard)]
        metadata = self.exchange.all_to_all({}, {}, ours, Purpose.AUDIT, step)
        truth = majority([computed for computed, _ in metadata])
        if truth is None:
            rank_zero_warn(
                f"Ranks {owner} and {auditor} disagree on a gradient shard after step {step}, and so do the "
                "others: their hardware or libraries do not give bitwise identical results. Set audit_every=0."
            )
            return
        # The owner is right if what the ranks received from it is what most of them have computed.
        if majority([received for _, received in metadata]) == truth:
            wrong, right = auditor, owner
            what = "audit result"
        else:
            wrong, right = owner, auditor
            what = "gradient shard"
        self.num_wrong[self.exchange.ranks.index(wrong)] += 1
        rank_zero_warn(
            f"Rank {wrong} returned a wrong {what} after step {step}, detected by rank {right}; it was corrected. "
            "exchange='gathered' needs no audits."
        )
        # A rank whose own result is not that of the majority keeps what it received.
        if ours[0] == truth:
            shard.copy_(computed_here.view(shard.shape))


def _hash(tensor: Tensor) -> int:
    return fingerprint([tensor.flatten()])
