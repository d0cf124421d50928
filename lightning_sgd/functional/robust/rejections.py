"""Find which workers a robust rule rejects, and count how often."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

SMALL_WEIGHT = 0.1
"""A worker with less than this fraction of the median weight counts as rejected."""
RARE = 0.1
"""A rule rejects an honest worker now and then, in up to this fraction of the steps."""
FAR = 3.0
"""A worker farther from the result than this multiple of the median distance counts as rejected."""


def rejected(
    num_workers: int,
    dropped: Collection[int],
    weights: Tensor | None,
    distances: Tensor | None,
) -> list[bool] | None:
    """Decide for each worker whether a rule rejected it in a step; ``None`` if that cannot be known.

    A worker is rejected if its row was dropped, or if it has less than a tenth of the median weight. If half of the
    workers have no weight at all, as with Krum, or there are no weights, it is rejected if it is more than three times
    as far from the result as the median worker.

    Args:
        num_workers: Number of workers [N].
        dropped: Numbers of the workers whose rows were dropped.
        weights: Weight of each worker in the result, of shape (N,).
        distances: Distance of each worker from the result, of shape (N,); NaN if its row is not finite.

    Example:
        >>> rejected(4, [], torch.tensor([0.3, 0.4, 0.3, 0.0]), None)
        [False, False, False, True]
        >>> rejected(4, [1], None, torch.tensor([1.0, torch.nan, 1.5, 90.0]))
        [False, True, False, True]
    """
    flags = [worker in dropped for worker in range(num_workers)]
    others = [worker for worker in range(num_workers) if not flags[worker]]
    # Krum gives all weight to one row: a median weight of 0 tells nothing about single workers.
    is_telling = weights is not None and float(weights[others].median()) > 0
    if weights is not None and is_telling:
        suspects = weights < SMALL_WEIGHT * weights[others].median()
    elif distances is not None:
        suspects = distances > FAR * distances[others].nanmedian()
    else:
        return flags if dropped else None
    return [flag or bool(suspect) for flag, suspect in zip(flags, suspects, strict=True)]


def concentrated(counts: Sequence[int], slack: float = 1.0) -> list[int]:
    """List the workers that have too many of all rare events for chance, and three times the mean of the others.

    A worker is compared with those that have fewer, by an exact binomial test, so that two do not hide each other.

    Args:
        counts: Number of events, by worker.
        slack: Factor by which the rate of an honest worker may exceed that of the others.

    Example:
        >>> concentrated([1, 1, 0, 1]), concentrated([0, 0, 4, 0]), concentrated([40, 0, 50, 1])
        ([], [2], [0, 2])
    """
    from scipy.special import betainc

    for count in sorted({count for count in counts if count >= 3}):
        fewer = [other for other in counts if other < count]
        if 2 * len(fewer) >= len(counts) and count * len(fewer) >= 3 * slack * sum(fewer):
            chance = betainc(count, sum(fewer) + 1, slack / (slack + len(fewer)))
            # The test is repeated after each event, and these limits add up to about 2%.
            if len(counts) * chance < 0.02 / (1 + sum(fewer)) ** 3:
                return [worker for worker, own in enumerate(counts) if own >= count]
    return []


def by_rank(values: Sequence[float], num_ranks: int) -> list[float]:
    """Average over the workers of each rank.

    Example:
        >>> by_rank([1.0, 0.0, 1.0, 1.0], num_ranks=2)
        [0.5, 1.0]
    """
    each = len(values) // num_ranks
    return [sum(values[rank * each : (rank + 1) * each]) / each for rank in range(num_ranks)]


def stand_out(counts: Sequence[float], num_steps: float) -> list[int]:
    """List the workers that something happened to more often than chance allows, most often first.

    The number of steps in which it happens to a worker by chance is binomial, with the rate of the median of the other
    workers, or ``RARE`` if that is larger. A worker stands out if as many steps or more have a probability below one
    percent for any of the workers.

    Args:
        counts: Number of steps in which it happened, by worker.
        num_steps: Number of steps.

    Example:
        >>> stand_out([1, 0, 0, 0], 1), stand_out([0, 1, 0, 12], 12)
        ([], [3])
    """
    from scipy.special import betainc

    found = []
    for worker, count in enumerate(counts):
        # A fraction, where only some gradients of a worker count, is rounded down.
        times = int(count + 1e-9)
        others = [other for number, other in enumerate(counts) if number != worker]
        rate = max(RARE, float(torch.tensor(others).median()) / num_steps) if others else 1.0
        # P(X ≥ k) of a binomial X is a regularised incomplete beta function.
        chance = betainc(times, num_steps - times + 1, min(rate, 1.0)) if times else 1.0
        if len(counts) * chance < 0.01:
            found.append(worker)
    return sorted(found, key=lambda worker: -counts[worker])


@dataclass
class RejectionTally:
    """Rejections of each worker, in total and recently.

    Attributes:
        horizon: Number of steps over which the recent share is averaged exponentially.
        num_steps: Number of steps in which rejections could be known.
        counts: Number of rejections, by worker.
        recent: Recent fraction of steps with a rejection, by worker.
    """

    horizon: int
    num_steps: int = 0
    counts: list[float] = field(default_factory=list)
    recent: list[float] = field(default_factory=list)

    def add(self, flags: Sequence[float]) -> None:
        """Add one step; start anew if the number of workers has changed.

        Args:
            flags: For each worker, 1 if it was rejected; a fraction if only some of its gradients were.
        """
        if len(flags) != len(self.counts):
            self.num_steps = 0
            self.counts = [0.0] * len(flags)
            self.recent = [0.0] * len(flags)
        self.num_steps += 1
        # A plain mean until the horizon is reached: from zero the average would start too low.
        share = 1 / min(self.num_steps, self.horizon)
        self.counts = [count + flag for count, flag in zip(self.counts, flags, strict=True)]
        self.recent = [
            old + share * (flag - old) for old, flag in zip(self.recent, flags, strict=True)
        ]

    def outliers(self) -> list[int]:
        """List the workers that were rejected too often for chance, and far more often than the median worker."""
        # In a long training chance excludes small differences, too, and these come from honest workers' own data.
        shares = self.shares()
        certain = stand_out(self.counts, self.num_steps)
        # A mildly skewed shard is rejected in up to a fifth of the steps, and up to four times as often as others.
        return [w for w in certain if _is_much(shares[w], shares, 2 if shares[w] >= 0.3 else 5)]

    def shares(self) -> list[float]:
        """Return the fraction of all steps in which each worker was rejected."""
        return [count / max(self.num_steps, 1) for count in self.counts]

    def suspects(self, share: float) -> list[int]:
        """List the workers that were recently rejected often, and twice as often as the median worker.

        Args:
            share: Smallest fraction of steps.
        """
        if self.num_steps < self.horizon or not self.recent:
            return []
        certain = stand_out([self.horizon * rate for rate in self.recent], self.horizon)
        often = [worker for worker in sorted(certain) if self.recent[worker] >= share]
        return [worker for worker in often if _is_much(self.recent[worker], self.recent)]


def _is_much(share: float, shares: Sequence[float], factor: int = 2) -> bool:
    """Tell whether a fraction of steps is at least ``factor`` times that of the median worker."""
    usual = float(torch.tensor(shares).median())
    # A rule such as Krum rejects most workers in every step; then it has to be all steps.
    return share > usual and share >= min(factor * usual, 1.0)
