"""Keep measures of weight matrices over time, and describe which of them fell, by how much, and since when."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import compress
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

NORM = "frobenius_norm"
HEADLINES = ("effective_rank", "stable_rank")
DEAD = 1e-6
"""A matrix is dead if its norm is this small relative to its first nonzero norm."""
MAX_NAMED = 20
"""So many dead matrices are named; of more a sentence states the number."""


class Fall(NamedTuple):
    """The fall of one series.

    Attributes:
        half_time: Time from which on at least half of the fall has happened.
    """

    first: float
    last: float
    half_time: int

    @property
    def share(self) -> float:
        """The fall relative to the first value."""
        return 1.0 - self.last / self.first if self.first else 0.0


def find_fall(times: Sequence[int], values: Tensor) -> Fall:
    """Measure how far a series fell, and from when on it is down by half of that.

    Args:
        times: Optimizer steps of the values, ascending.
        values: Shape (times,).

    Example:
        >>> find_fall([0, 10, 20, 30], torch.tensor([8.0, 7.0, 3.0, 2.0]))
        Fall(first=8.0, last=2.0, half_time=20)
    """
    first, last = float(values[0]), float(values[-1])
    before = ((values - last).abs() > abs(first - last) / 2).nonzero()
    index = int(before[-1]) + 1 if len(before) else 0
    return Fall(first, last, times[index])


def mean_over_alive(values: Tensor, alive: Tensor) -> Tensor:
    """Average over the layers that are alive; NaN if none is.

    Args:
        values: Shape (…, layers).
        alive: Shape (layers,), or that of the values.

    Example:
        >>> mean_over_alive(torch.tensor([[1.0, 3.0, 90.0]]), torch.tensor([True, True, False]))
        tensor([2.])
    """
    return torch.where(alive, values, 0.0).sum(dim=-1) / alive.sum(dim=-1)


def describe_falls(
    quantity: str, names: Sequence[str], times: Sequence[int], values: Tensor, alive: Tensor
) -> str:
    r"""Describe the history of one measure of several layers in one line.

    Args:
        quantity: Name of the measure.
        names: Names of the layers.
        times: Optimizer steps of the values.
        values: Shape (times, layers).
        alive: Whether each layer was alive, of the same shape. One that starts at zero comes to life in the first step.

    Example:
        >>> values = torch.tensor([[8.0, 6.0], [4.0, 6.0]])
        >>> print(describe_falls("rank", ["a", "b"], [0, 9], values, values > 0).replace("; ", "\n"))
        rank of 2 matrices went from 7.0 to 5.0 in 9 steps
        largest drop in a, from 8.0 to 4.0, half of it by step 9
    """
    series = Series(quantity, list(times), values, alive)
    parts = []
    if alive[-1].any():
        parts += [describe_mean(series), describe_largest_fall(series, names)]
    if dead := [name for name, lives in zip(names, alive[-1], strict=True) if not lives]:
        more = f" and {len(dead) - MAX_NAMED:,} more" if len(dead) > MAX_NAMED else ""
        parts.append(f"dead: {', '.join(dead[:MAX_NAMED])}{more}")
    return "; ".join(parts)


def describe_largest_fall(series: Series, names: Sequence[str]) -> str:
    """Describe the layer whose measure fell most, among those that are alive; there must be one."""
    _, times, values, alive = series
    falls = {}
    for layer in alive[-1].nonzero()[:, 0].tolist():
        lives = alive[:, layer].tolist()
        own = [time for time, is_alive in zip(times, lives, strict=True) if is_alive]
        falls[names[layer]] = find_fall(own, values[alive[:, layer], layer].double())
    name, most = max(falls.items(), key=lambda item: item[1].share)
    if most.share >= 0.01:
        return f"largest drop in {name}, from {most.first:.1f} to {most.last:.1f}, half of it by step {most.half_time}"
    return "none fell by more than 1 %"


def describe_mean(series: Series) -> str:
    """Describe the mean as it is logged: at each time over the layers that are alive then."""
    quantity, times, values, alive = series
    means = mean_over_alive(values, alive)
    known = alive.any(dim=-1).nonzero()[:, 0].tolist()  # at the start all layers may be zero
    begin, end = (int(alive[index].sum()) for index in (known[0], -1))
    steps = f"in {times[-1] - times[known[0]]} steps"
    first, last = float(means[known[0]]), float(means[-1])
    noun = "matrix" if begin == 1 else "matrices"
    if begin == end:
        return f"{quantity} of {end} {noun} went from {first:.1f} to {last:.1f} {steps}"
    return f"{quantity} went from {first:.1f} in {begin} {noun} to {last:.1f} in {end} {steps}"


class Series(NamedTuple):
    """One measure over time.

    Attributes:
        values: Shape (times, matrices).
        alive: Whether each matrix was alive then, of the same shape.
    """

    quantity: str
    times: list[int]
    values: Tensor
    alive: Tensor


@dataclass(slots=True)
class RankHistory:
    """Measures of several matrices over time, at some of the times only the cheap ones.

    Attributes:
        keys: The measures, ``frobenius_norm`` among them.
        cheap: The measures that are always taken.
        tables: The values, of shape (measures, matrices); NaN for measures that were not taken.
        full: Whether all measures were taken, by time.
    """

    keys: tuple[str, ...]
    cheap: tuple[str, ...]
    times: list[int] = field(default_factory=list)
    tables: list[Tensor] = field(default_factory=list)
    full: list[bool] = field(default_factory=list)

    def add(self, step: int, table: Tensor, full: bool) -> bool:
        """Append a table, and return whether there was one of the same step already.

        A full table then replaces a cheap one, not the other way round.
        """
        again = self.times[-1:] == [step]
        if again and not full:
            return True
        keep = len(self.times) - again
        self.times[keep:] = [step]
        self.tables[keep:] = [table]
        self.full[keep:] = [full]
        return again

    def widen(self, num_matrices: int) -> None:
        """Append columns of zeros for matrices that were not tracked so far."""
        self.tables = [pad(table, (0, num_matrices - table.shape[1])) for table in self.tables]

    def select(self, columns: list[int]) -> RankHistory:
        """Return the history of some of the matrices."""
        return replace(self, tables=[table[:, columns] for table in self.tables])

    def latest(self) -> Tensor | None:
        """Return the last table with all measures."""
        return next(compress(reversed(self.tables), reversed(self.full)), None)

    def alive(self, table: Tensor) -> Tensor:
        """Return which matrices of a table, or of stacked tables, are finite and have not shrunk to nothing."""
        norm = table[..., self.keys.index(NORM), :]
        return norm.isfinite() & (norm > DEAD * self.first_norms())

    def first_norms(self) -> Tensor:
        """Return the first nonzero norm of each matrix, or 0 if it has always been zero."""
        norms = (table[self.keys.index(NORM)] for table in self.tables)
        first = next(norms)
        for later in norms:
            if first.all():
                break
            first = torch.where(first == 0, later, first)
        return first

    def headline(self) -> Series:
        """Return the effective rank over time, or the stable rank where only that was taken more than once.

        Example:
            >>> history = RankHistory(keys=(NORM, "stable_rank", "effective_rank"), cheap=(NORM, "stable_rank"))
            >>> history.add(0, torch.tensor([[1.0], [2.0], [3.0]]), full=True)
            False
            >>> history.headline()
            Series(quantity='effective rank', times=[0], values=tensor([[3.]]), alive=tensor([[True]]))
            >>> history.add(9, torch.tensor([[1.0], [2.0], [torch.nan]]), full=False)
            False
            >>> history.headline().quantity
            'stable rank'
        """
        found = [self._series(key) for key in HEADLINES if key in self.keys]
        found = found or [self._series(self.keys[0])]
        return next((series for series in found if len(series.times) > 1), found[0])

    def _series(self, key: str) -> Series:
        row = self.keys.index(key)
        measurements = [index for index, full in enumerate(self.full) if full or key in self.cheap]
        values = torch.stack([self.tables[index][row] for index in measurements])
        alive = self.alive(torch.stack([self.tables[index] for index in measurements]))
        return Series(
            key.replace("_", " "), [self.times[index] for index in measurements], values, alive
        )

    def describe(self, names: Sequence[str], end: int) -> str:
        """Describe the headline in one line; ``end`` is the step at which training ended."""
        quantity, times, values, alive = self.headline()
        num = int(alive[-1].sum())
        mean = float(mean_over_alive(values[-1], alive[-1]))
        found = f"{quantity} of {num} matrices was {mean:.1f}"
        if len(times) > 1:
            found = describe_falls(quantity, names, times, values, alive)
        if times[-1] < end:
            found += f", as of step {times[-1]} of {end}"
        return found

    def clear(self) -> None:
        """Remove all values."""
        self.load_state_dict({"times": [], "history": [], "full": []})

    def state_dict(self) -> dict[str, Any]:
        """Return everything but the names of the measures."""
        return {"times": list(self.times), "history": list(self.tables), "full": list(self.full)}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        self.times = list(state_dict["times"])
        self.tables = list(state_dict["history"])
        self.full = list(state_dict["full"])
