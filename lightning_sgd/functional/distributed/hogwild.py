r"""Updates of one parameter vector by several processes without a lock: filters, delays, and the whole recursion.

The t-th update starts from parameters :math:`\hat w_t` that miss some entries of the last τ updates, and writes one of
the :math:`d_t` filters :math:`S_t` into which the support of its gradient is split:

.. math::
    w_{t+1} = w_t - u_t, \qquad u_t = \eta_t\, d_t\, S_t \nabla f(\hat w_t; \xi_t), \qquad
    \hat w_t = w_t + \sum_{j=t-\tau}^{t-1} (1 - \Sigma_{t,j})\, u_j .

The paper writes :math:`\hat w_t` as :math:`w_{t-\tau}` minus the entries of later updates that are visible (where the
mask :math:`\Sigma_{t,j}` is 1). Adding those that are not to :math:`w_t` gives the same vector, and leaves plain SGD to
the last bit where nothing is missing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from lightning_sgd._inputs.validation import expect, expect_whole, is_finite_at_least, is_whole

NUM_COUNTS = 3
"""Columns of the table in which processes count updates and delays."""


def check_update_filter(update_filter: int | float | None) -> None:
    """Raise unless this is a number of filters, a share, or ``None`` for whole gradients."""
    is_share = isinstance(update_filter, float) and 0 < update_filter < 1
    remedy = "4 updates one of 4 partitions, 0.25 a quarter of the coordinates; both are rescaled to stay unbiased."
    fits = update_filter is None or is_share or is_whole(update_filter, 1)
    expected = "an integer number of filters or a fraction in (0, 1)"
    expect(fits, "update_filter", expected, update_filter, remedy)


def assign_filters(
    num_entries: int, num_filters: int, generator: torch.Generator | None = None
) -> Tensor:
    """Split a support at random into filters whose sizes differ by one at most.

    Args:
        num_entries: Size of the support.
        num_filters: Number of filters [D]; as many as there are entries, if these are fewer.
        generator: Source of randomness.

    Returns:
        The number of the filter of each entry, of shape (num_entries,).

    Example:
        >>> torch.bincount(assign_filters(7, 3)).tolist()
        [3, 2, 2]
    """
    order = torch.randperm(num_entries, generator=generator)
    return order % max(min(num_filters, num_entries), 1)


@torch.no_grad()
def filter_gradients(
    gradients: Sequence[Tensor],
    update_filter: int | float,
    generator: torch.Generator | None = None,
) -> None:
    """Keep a random part of the non-zero entries of a gradient, in place, scaled up so that its mean stays.

    Args:
        gradients: Parts of one gradient; sparse ones must be coalesced.
        update_filter: Number of filters into which the support is split [D], of which one is kept; or the fraction of
            entries that are kept [v].
        generator: Source of randomness.

    Example:
        >>> gradient = torch.tensor([1.0, 0.0, 2.0])
        >>> filter_gradients([gradient], 2, torch.Generator().manual_seed(0))
        >>> gradient
        tensor([0., 0., 4.])
    """
    parts = [part.values() if part.is_sparse else part for part in gradients]
    supports = [part != 0 for part in parts]
    sizes = [int(support.sum()) for support in supports]
    total = sum(sizes)
    if total == 0:
        return
    if isinstance(update_filter, float) and update_filter < 1:
        num_kept = max(round(update_filter * total), 1)
        is_kept = torch.randperm(total, generator=generator) < num_kept
        factor = total / num_kept
    else:
        num_filters = min(int(update_filter), total)
        chosen = torch.randint(num_filters, (), generator=generator)
        is_kept = assign_filters(total, num_filters, generator) == chosen
        factor = num_filters
    for part, support, kept in zip(parts, supports, is_kept.split(sizes), strict=True):
        part[support] *= factor * kept.to(part.device, part.dtype)


def hogwild_simulate(
    gradient: Callable[[Tensor, int], Tensor],
    w0: Tensor,
    num_updates: int,
    step_size: Callable[[int], float],
    *,
    max_delay: int = 0,
    visible: float = 0.5,
    update_filter: int | float | None = None,
    generator: torch.Generator | None = None,
) -> Iterator[Tensor]:
    """Simulate lock-free updates in one process: the recursion of the paper, with random delays.

    Args:
        gradient: Maps the parameters that were read, and the number of the update, to a stochastic gradient.
        w0: Parameters in the beginning.
        num_updates: Number of updates.
        step_size: Maps the number of the update [t] to its learning rate [η].
        max_delay: Number of last updates of which a read may miss entries [τ].
        visible: Probability that an entry of one of these is there nevertheless; 0 reads what was there τ updates ago.
        update_filter: Which part of each gradient is written, see :func:`filter_gradients`; ``None`` for all of it.
        generator: Source of randomness for delays and filters.

    Yields:
        The parameters after each update, a tensor that the next update changes.

    Raises:
        ValueError: If an argument is out of range.

    Example:
        >>> for w in hogwild_simulate(lambda w, t: w, torch.ones(1), 3, lambda t: 0.5, max_delay=1, visible=0.0):
        ...     print(w.item())
        0.5
        0.0
        -0.25
    """
    expect_whole(max_delay, 0, "max_delay", "0 is SGD without delay.")
    is_share = is_finite_at_least(visible, 0) and visible <= 1
    expect(is_share, "visible", "in [0, 1]", visible, "It is a probability; the default is 0.5.")
    check_update_filter(update_filter)
    w = w0.detach().clone()
    last = w.new_zeros(
        max_delay, *w.shape
    )  # the updates that a read may miss; zero before the first
    for t in range(num_updates):
        read = w
        if max_delay:
            is_missing = torch.rand(last.shape, generator=generator) >= visible
            read = w + (last * is_missing).sum(dim=0)
        g = gradient(read, t).detach()
        if update_filter is not None:
            g = g.clone()
            filter_gradients([g], update_filter, generator)
        if max_delay:
            last[t % max_delay] = step_size(t) * g
        w.add_(g, alpha=-step_size(t))  # as torch's SGD rounds
        yield w


class DelayRecord:
    """Counts the updates of all processes, and how many each of them missed [τ].

    Args:
        table: Integer array of shape (P, ``NUM_COUNTS``) in memory that all P processes share. Each writes its own row
            alone, so that no count is lost: updates, the sum of their delays, and the largest one.
        rank: Row of this process.

    Example:
        >>> import numpy as np
        >>> table = np.zeros((2, NUM_COUNTS), np.int64)
        >>> mine, other = DelayRecord(table, 0), DelayRecord(table, 1)
        >>> mine.read(), other.read(), other.write(), mine.write()
        (None, None, None, None)
        >>> mine.mean, mine.largest
        (0.5, 1)
    """

    def __init__(self, table: Any, rank: int) -> None:
        self.table = table
        self.rank = rank
        self._seen = 0
        self._has_written = True
        self._last = (0, 0)

    def read(self) -> None:
        """Record that parameters are read, unless they were since the last update: accumulated gradients count once."""
        if self._has_written:
            self._seen = self._num_of_others()
            self._has_written = False

    def write(self) -> None:
        """Count an update of this process, and the updates of the others since it has read the parameters."""
        delay = self._num_of_others() - self._seen
        own = self.table[self.rank]
        own[1] += delay
        own[2] = max(own[2], delay)
        own[0] += 1
        self._has_written = True

    def _num_of_others(self) -> int:
        return int(self.table[:, 0].sum() - self.table[self.rank, 0])

    @property
    def mean(self) -> float:
        """The mean delay of all updates of all processes; 0 before the first."""
        num_updates, total = self._totals()
        return total / max(num_updates, 1)

    @property
    def largest(self) -> int:
        """The largest delay of any process."""
        return int(self.table[:, 2].max())

    def mean_since_last_call(self) -> float:
        """Return the mean delay of the updates since this was called last."""
        before, self._last = self._last, self._totals()
        num_updates, total = (now - then for now, then in zip(self._last, before, strict=True))
        return total / max(num_updates, 1)

    def _totals(self) -> tuple[int, int]:
        return int(self.table[:, 0].sum()), int(self.table[:, 1].sum())
