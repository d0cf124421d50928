"""Find which workers a robust rule rejects, and count how often."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from statistics import median

import torch
from torch import Tensor

from lightning_sgd.functional.robust.stacked_rows import squared_distances

SMALL_WEIGHT = 0.1
"""A worker with less than this fraction of the median weight counts as rejected."""
RARE = 0.1
"""A rule rejects an honest worker now and then, in up to this fraction of the steps."""
FAR = 3.0
"""A worker farther from the result than this multiple of the median distance counts as rejected."""
HUGE = 100.0
"""A gradient with more than this multiple of the norm of most others is huge."""
DEVIATIONS = {"far from": 0.03, "opposed to": 0.2}
"""The kinds of :func:`deviations`, and the fractions of steps in which a mildly skewed shard has them."""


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


def deviations(gram: Tensor, norms: Sequence[float], kept: list[int]) -> dict[str, list[float]]:
    """Flag the gradients that are far from the others, and those that oppose others which agree.

    Distances between workers are used, since an outlier pulls the mean towards itself.

    Args:
        gram: Inner products of the rows, of shape (N, N) or larger, whatever was subtracted from them.
        norms: Norm of each row.
        kept: At least three finite rows to compare.
    """
    n = len(kept)
    lengths = torch.tensor(norms, dtype=gram.dtype)[kept]
    squares = squared_distances(gram[kept][:, kept]).fill_diagonal_(torch.nan)
    typical = squares.nanmedian(dim=1).values
    cosines = (lengths[:, None] ** 2 + lengths**2 - squares) / (2 * lengths[:, None] * lengths)
    own = cosines.nan_to_num(0, 0, 0).sum(dim=1)
    others = (own.sum() - 2 * own) / ((n - 1) * (n - 2))
    flags = gram.new_zeros(2, len(norms))
    flags[0, kept] = (typical > 2**2 * typical.median()).to(flags)
    flags[1, kept] = ((own / (n - 1) < -0.1) & (others > 0.1)).to(flags)
    return dict(zip(DEVIATIONS, flags.tolist(), strict=True))


def find_huge(norms: Sequence[float], state: list[float], beta: float) -> list[int]:
    """List the rows that are far longer than most others, and ten times as long as most ever were.

    Once a model fits its data, an ordinary hard batch meets the first condition alone.

    Args:
        norms: Norm of each row; NaN if it is not usable.
        state: Updated in place, and empty at first: the largest usual norm so far, then the last norm of each row.
        beta: Worker momentum, whose remainder of an earlier gradient is no new one.
    """
    state += [0.0] * (len(norms) + 1 - len(state))
    usable = {row: norm for row, norm in enumerate(norms) if not math.isnan(norm)}
    if len(usable) < 2:
        return []
    usual = sorted(usable.values())[min(len(usable) // 2, len(usable) - 2)]
    state[0] = max(state[0], usual)
    found = []
    for row, norm in usable.items():
        if norm - 1.001 * beta * state[row + 1] > max(HUGE * usual, 10 * state[0]) > 0:
            found.append(row)
        state[row + 1] = norm
    return found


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


def stand_out(counts: Sequence[float], num_steps: float, usual: float = RARE) -> list[int]:
    """List the workers that something happened to more often than chance allows, most often first.

    The number of steps in which it happens to a worker by chance is binomial, with the rate of the median of the other
    workers, or ``usual`` if that is larger. A worker stands out if as many steps or more have a probability below one
    percent for any of the workers.

    Args:
        counts: Number of steps in which it happened, by worker.
        num_steps: Number of steps.
        usual: Rate that is nothing unusual.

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
        rate = max(usual, float(torch.tensor(others).median()) / num_steps) if others else 1.0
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
        num_measured: Number of steps in which distances from the result were measured.
        nearer: By worker, the fraction of the others that were nearer to the result, added up over these steps.
    """

    horizon: int
    num_steps: int = 0
    counts: list[float] = field(default_factory=list)
    recent: list[float] = field(default_factory=list)
    num_measured: int = 0
    nearer: list[float] = field(default_factory=list)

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

    def add_distances(self, distances: Sequence[float]) -> None:
        """Compare how far the workers are from the result; start anew if their number has changed.

        One step tells nothing, as some worker always is the farthest.

        Args:
            distances: By worker; NaN for a gradient that is not finite.
        """
        if len(distances) != len(self.nearer):
            self.num_measured = 0
            self.nearer = [0.0] * len(distances)
        self.num_measured += 1
        far = [math.inf if math.isnan(distance) else distance for distance in distances]
        others = max(len(far) - 1, 1)
        for worker, own in enumerate(far):
            nearer = sum((other < own) + (other == own) / 2 for other in far) - 0.5
            self.nearer[worker] += nearer / others

    def far_away(self) -> dict[int, float]:
        """Return the workers that were too far from the result for chance, with the mean share that was nearer.

        Were all workers alike, each order of them would be as likely. The share has a mean of 1/2 then, and its mean
        over the steps is nearly normal. A worker is too far if its mean has a probability below one percent for any.
        """
        num = len(self.nearer)
        if num < 2 or not self.num_measured:
            return {}
        deviation = math.sqrt((num + 1) / (12 * (num - 1) * self.num_measured))
        means = [total / self.num_measured for total in self.nearer]
        chances = [math.erfc((mean - 0.5) / deviation / math.sqrt(2)) / 2 for mean in means]
        return {worker: means[worker] for worker in range(num) if num * chances[worker] < 0.01}

    def outliers(self) -> list[int]:
        """List the workers that were rejected too often for chance, and far more often than the median worker."""
        # In a long training chance excludes small differences, too, and these come from honest workers' own data.
        shares = self.shares()
        certain = stand_out(self.counts, self.num_steps)
        # A mildly skewed shard is rejected in up to a fifth of the steps, and up to four times as often as others.
        return [w for w in certain if _is_much(shares[w], shares, 2 if shares[w] >= 0.3 else 5)]

    def frequent(self, usual: float, beta: float) -> list[int]:
        """List the workers that were flagged more often than ``usual`` and chance allow, and four times the others.

        Under worker momentum ``beta``, one gradient shows in about 1/(1 − β) steps, which count as one.
        """
        counts = self.counts
        certain = stand_out([(1 - beta) * x for x in counts], (1 - beta) * self.num_steps, usual)
        return [w for w in certain if counts[w] >= 4 * median(counts[:w] + counts[w + 1 :])]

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
