"""The record of a claim, and how its numbers are read from the file of a reproduction."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean, median
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

if TYPE_CHECKING:
    from pathlib import Path

Verdict: TypeAlias = Literal["reproduced", "partly", "not reproduced", "no verdict"]
Statistic: TypeAlias = Callable[[Sequence[float]], float]

NO_NUMBER = (LookupError, ArithmeticError, ValueError, TypeError, AttributeError)
"""What a query raises for a file that is missing, cut off, or of another form."""


class Query:
    """A number in the content of a result file; sums, differences, ratios and multiples are queries, too."""

    def __init__(self, compute: Callable[[Any], float]) -> None:
        self._compute = compute

    def __call__(self, content: object) -> float:
        """Compute the number.

        Raises:
            LookupError: If the file does not hold what it needs, such as that of a quick run.
        """
        return self._compute(content)

    def __add__(self, other: Query) -> Query:
        return Query(lambda content: self(content) + other(content))

    def __sub__(self, other: Query) -> Query:
        return Query(lambda content: self(content) - other(content))

    def __truediv__(self, other: Query) -> Query:
        return Query(lambda content: self(content) / other(content))

    def __rmul__(self, factor: float) -> Query:
        return Query(lambda content: factor * self(content))


def at(*path: str | int) -> Query:
    """Find one number by the keys and indices that lead to it."""
    return Query(lambda content: _numbers(content, path)[0])


def over(statistic: Statistic, *path: str | int, of: str | None = None, **where: Any) -> Query:
    """Reduce the matching records to one number.

    Args:
        path: Keys and indices that lead to the number in a record, or to a list of them, such as one for each seed.
        of: Key of the list of records, if the file holds more than that list.
        where: Values that the fields of a record must have; a tuple lists several.
    """

    def compute(content: Any) -> float:
        return statistic([x for row in _rows(content, of, where) for x in _numbers(row, path)])

    return Query(compute)


def tuned(
    choose: Callable[[Iterable[float]], float],
    statistic: Statistic,
    *path: str | int,
    by: str = "lr",
    **where: Any,
) -> Query:
    """Reduce the matching records to one number as ``over`` does, for the best value of the field ``by``.

    Args:
        choose: ``min`` or ``max``.
        path: Keys and indices that lead to the number in a record.
        by: The field that is tuned.
        where: Values that the other fields must have.
    """

    def compute(content: Any) -> float:
        values = {row[by] for row in _rows(content, None, where)}
        return choose(over(statistic, *path, **(where | {by: x}))(content) for x in values)

    return Query(compute)


def of_study(method: str, field: str = "test", statistic: Statistic = fmean) -> Query:
    """Reduce a field of a method's runs in a study, by default to the mean test metric."""
    return over(statistic, field, of="runs", method=method)


def gain(method: str, control: str, field: str = "test") -> Query:
    """Compute the difference between the means of two methods in a study."""
    return of_study(method, field) - of_study(control, field)


def worst_attack(rule: str) -> Query:
    """Compute the change in accuracy of an aggregation rule under the attack that hurts it most."""

    def compute(study: Any) -> float:
        attacked = {run["method"] for run in study["runs"] if run["method"].startswith(f"{rule}, ")}
        return min(gain(method, rule)(study) for method in attacked)

    return Query(compute)


def speedup(method: str, control: str, unit: str = "steps") -> Query:
    """Compute how many times fewer steps or seconds a method needs to reach a study's target."""
    field = f"{unit}_to_target"
    return of_study(control, field, median) / of_study(method, field, median)


@dataclass(frozen=True, slots=True)
class Quantity:
    """A number that a reproduction found, with the band in which it supports a claim.

    Attributes:
        text: Format string for the number.
        otherwise: What a number outside of the band means.
        is_control: Whether such a number means that a control does as well, which refutes the claim.
    """

    text: str
    query: Query
    low: float = -math.inf
    high: float = math.inf
    otherwise: str = ""
    is_control: bool = False

    @property
    def has_band(self) -> bool:
        """Whether the verdict depends on the number."""
        return math.isfinite(self.low) or math.isfinite(self.high)


@dataclass(frozen=True, slots=True)
class Judgement:
    """The outcome of testing a claim.

    Attributes:
        found: The numbers behind it, in words.
        reason: Why it is not a plain "reproduced".
    """

    verdict: Verdict
    found: str = ""
    reason: str = ""


@dataclass(frozen=True, slots=True)
class Claim:
    """A claim of a paper, and the quantities that decide on it.

    Attributes:
        method: Key in the catalogue.
        script: Name of the reproduction.
        quantities: The first with a band is what the paper reports; the others say how far it generalizes.
        untestable: Why the quantities cannot decide on the claim; empty if they can.
    """

    method: str
    text: str
    script: str
    quantities: tuple[Quantity, ...]
    untestable: str = ""

    def judge(self, values: Sequence[float]) -> Judgement:
        """Compare the numbers with their bands.

        All in their bands: reproduced. The first or a control outside: not reproduced. Only others outside: partly.
        """
        pairs = list(zip(self.quantities, values, strict=True))
        # Written so that NaN is outside.
        missed = [x for x, value in pairs if x.has_band and not x.low <= value <= x.high]
        first = next(x for x in self.quantities if x.has_band)
        verdict: Verdict = "reproduced"
        if missed:
            is_refuted = first in missed or any(x.is_control for x in missed)
            verdict = "not reproduced" if is_refuted else "partly"
        found = "; ".join(x.text.format(value) for x, value in pairs).replace("%", " %")
        return Judgement(verdict, found, "; ".join(x.otherwise for x in missed))

    def values(self, folder: Path) -> list[float]:
        """Compute the numbers from the result file in a folder."""
        content = _read(result_file(folder, self.script))
        return [quantity.query(content) for quantity in self.quantities]

    def judge_results(self, folder: Path) -> Judgement:
        """Judge by the files in a folder; without the numbers there is no verdict."""
        try:
            judgement = self.judge(self.values(folder))
        except NO_NUMBER:
            return Judgement("no verdict", reason="the numbers are missing")
        if self.untestable:
            return Judgement("no verdict", judgement.found, self.untestable)
        return judgement


@dataclass(frozen=True, slots=True)
class Expected:
    """A number of a quick run, which is between ``low`` and ``high`` if the code works."""

    text: str
    query: Query
    low: float
    high: float

    @property
    def band(self) -> str:
        """The band in words."""
        return f"{self.low:g} to {self.high:g}"

    def value(self, folder: Path, script: str) -> float:
        """Compute the number from the result of a script; NaN if it is not there."""
        try:
            return self.query(_read(result_file(folder, script)))
        except NO_NUMBER:
            return math.nan

    def holds(self, value: float) -> bool:
        """Tell whether a number is in the band, which NaN is not."""
        return self.low <= value <= self.high


def result_file(folder: Path, script: str) -> Path:
    """Find the numbers that a script has written."""
    for suffix in (".json", ".jsonl", "_quick.json"):
        path = folder / f"{script}{suffix}"
        if path.exists():
            return path
    raise LookupError(f"no result of {script} in {folder}")


def _read(path: Path) -> Any:
    text = path.read_text(encoding="utf-8")
    if path.suffix == ".jsonl":
        return [json.loads(line) for line in text.splitlines()]
    return json.loads(text)


def _rows(content: Any, of: str | None, where: Mapping[str, object]) -> list[Mapping[str, Any]]:
    rows = [_flat(row) for row in (content if of is None else content[of])]
    found: list[Mapping[str, Any]] = [
        row for row in rows if all(_fits(row[key], x) for key, x in where.items())
    ]
    if not found:
        raise LookupError(f"no record with {dict(where)}")
    return found


def _flat(row: Mapping[str, Any]) -> dict[str, Any]:
    """Bring the fields of nested records, such as the setting of a run, up to the others."""
    nested = [value for value in row.values() if isinstance(value, dict)]
    return {key: value for inner in nested for key, value in inner.items()} | dict(row)


def _fits(value: object, wanted: object) -> bool:
    return value in wanted if isinstance(wanted, tuple) else value == wanted


def _numbers(content: Any, path: Iterable[str | int]) -> list[float]:
    for place in path:
        # A run that failed has no losses.
        content = math.inf if content == [] else content[place]
    values = content if isinstance(content, list) else [content]
    # ``None`` is a target that was never reached.
    return [math.inf if value is None else float(value) for value in values]
