"""Name the ranks that keep the others waiting."""

from __future__ import annotations

from collections.abc import Sequence

from lightning_sgd.functional.distributed.lateness import late_ranks, usual_work
from lightning_sgd.strategies._core.step_clock import milliseconds


class Latecomers:
    """Remember who was late in the last interval: a rank is named in the second one in succession, and once."""

    def __init__(self, hosts: Sequence[str]) -> None:
        self.hosts = hosts
        self._last: set[int] = set()
        self._named: set[int] = set()

    def add(self, work: Sequence[float], seconds: float, num_steps: int) -> str:
        """Add an interval, and return who is late now; empty if nobody new is.

        Args:
            work: By rank, the seconds of the interval in which it did not wait.
            seconds: Length of the interval.
            num_steps: Steps in it.
        """
        late = set(late_ranks(work, seconds))
        new = sorted((late & self._last) - self._named)
        self._last = late
        self._named.update(new)
        return describe_late(new, self.hosts, work, num_steps)


def describe_late(
    late: Sequence[int], hosts: Sequence[str], work: Sequence[float], num_steps: int
) -> str:
    """Say which ranks the others wait for, and how long they work; empty for none.

    Example:
        >>> describe_late([1], ["a", "b"], [0.2, 0.5], 10)
        'rank 1 on host b keeps the others waiting: it works 50 ms per step, most ranks 20 ms'
    """
    if not late:
        return ""
    worst = max(late, key=lambda rank: work[rank])
    named = name_ranks(late, hosts)
    keeps = "keeps" if len(late) == 1 else "keep"
    who = "it works" if len(late) == 1 else "the slowest works"
    own, usual = (milliseconds(x / max(1, num_steps)) for x in (work[worst], usual_work(work)))
    return f"{named} {keeps} the others waiting: {who} {own} per step, most ranks {usual}"


def name_ranks(ranks: Sequence[int], hosts: Sequence[str], most: int = 8) -> str:
    """Name ranks and their hosts; of many ranks the first few.

    Example:
        >>> name_ranks([2], ["a", "a", "b"]), name_ranks([0, 1, 2], ["a", "a", "b"], most=2)
        ('rank 2 on host b', 'ranks 0 on host a, 1 on host a, and 1 more')
    """
    named = [f"{rank} on host {hosts[rank]}" for rank in ranks[:most]]
    more = [f"and {len(ranks) - most} more"] if len(ranks) > most else []
    return f"rank{'s' if len(ranks) > 1 else ''} {', '.join([*named, *more])}"
