"""The results of a finished study, as plain data and as a table."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Sequence
from itertools import pairwise
from statistics import fmean, median, stdev
from typing import Any, TypeAlias

from lightning_sgd.study.design import Study
from lightning_sgd.study.runs import Progress, Run, describe

Row: TypeAlias = dict[str, Any]
Point: TypeAlias = Sequence[Any]
"""Steps, seconds and the validation metric, which is None if it is not finite."""


def first_reached(curve: Sequence[Point], target: float, sign: int) -> tuple[float, float] | None:
    """Return the steps and seconds at which a curve first reaches a target, interpolating between validations.

    Example:
        >>> first_reached([(100, 1.0, 80.0), (200, 3.0, 90.0)], 85.0, sign=1)
        (150.0, 2.0)
    """
    for before, (steps, seconds, value) in pairwise([(0, 0.0, None), *curve]):
        if value is not None and sign * value >= sign * target:
            excess = 0.0 if before[2] is None else (value - target) / (value - before[2])
            return steps - excess * (steps - before[0]), seconds - excess * (seconds - before[1])
    return None


def results_of(study: Study, progress: Progress) -> dict[str, list[Row]]:
    """Return a row per method and seed, and a row without test results per tuning trial."""
    runs = [
        {"method": name, "control": study.methods[name].control, "seed": seed, **_row(study, run)}
        for name, finals in progress.finals.items()
        for seed, run in enumerate(finals)
    ]
    trials = [
        {
            "method": name,
            "settings": run.settings,
            "validation": _rounded(run.validation),
        }
        for name, each in progress.trials.items()
        for run in each
        if study.methods[name].tune
    ]
    return {"runs": runs, "trials": trials}


def _row(study: Study, run: Run) -> Row:
    record = run.read()
    numbers = {
        "validation": run.validation,
        "test": run.metric(study.test_metric),
        "steps": record["steps"],
        "seconds": record["seconds"],
        **{title: run.metric(key) for title, key in study.columns.items()},
    }
    if record["bytes"] is not None:
        numbers["bytes_per_step"] = record["bytes"] / record["steps"]
    if study.target is not None:
        reached = first_reached(record["curve"], study.target, study.sign)
        numbers["steps_to_target"], numbers["seconds_to_target"] = reached or (math.inf, math.inf)
    rounded = {key: _rounded(value) for key, value in numbers.items()}
    return {
        "run": run.folder.name,
        "settings": run.settings,
        "diverged": record["diverged"],
        **rounded,
    }


def _rounded(value: float) -> float | None:
    return float(f"{value:.5g}") if math.isfinite(value) else None


def as_json(results: dict[str, list[Row]]) -> str:
    """Write one row per line."""
    parts = (
        f'"{key}": [\n' + ",\n".join(json.dumps(row, default=str) for row in rows) + "\n]"
        for key, rows in results.items()
    )
    return "{" + ",\n".join(parts) + "}\n"


def values(runs: Sequence[Row], method: str, key: str, missing: float = math.nan) -> list[float]:
    """Return one field of a method's runs, by seed."""
    found = (row.get(key) for row in runs if row["method"] == method)
    return [missing if value is None else value for value in found]


def table_of(study: Study, runs: Sequence[Row]) -> list[list[str]]:
    """Return the header and a row per method, without the columns that are empty throughout."""
    rows = [_cells(study, runs, name) for name in study.methods]
    titles = [title for title in rows[0] if any(row[title] for row in rows)]
    return [titles, *([row[title] for title in titles] for row in rows)]


def _cells(study: Study, runs: Sequence[Row], name: str) -> dict[str, str]:
    control = study.methods[name].control
    own = [row for row in runs if row["method"] == name]
    test = values(runs, name, "test")
    num_diverged = sum(row["diverged"] for row in own)
    heading = study.test_metric
    if "test" not in heading.lower():
        heading += " (test)"
    result = _spread(test)
    if num_diverged:
        result += f" ({num_diverged} diverged)"
    cells = {
        "Method": name,
        "Tuned": _tuned(study, runs, name),
        heading: result,
        "Against control": "",
    }
    if control is not None:
        theirs = fmean(values(runs, control, "test"))
        cells["Against control"] = f"{fmean(test) - theirs:+.{_decimals(theirs)}f} ({control})"
    if study.target is not None:
        for title, key, digits in (
            (f"Steps to {study.target:g}", "steps_to_target", 0),
            (f"Seconds to {study.target:g}", "seconds_to_target", 1),
        ):
            middle = median(values(runs, name, key, math.inf))
            cells[title] = f"{middle:.{digits}f}" if math.isfinite(middle) else "not reached"
    cells["kB per step and rank"] = _kilobytes(fmean(values(runs, name, "bytes_per_step")))
    for title in study.columns:
        found = values(runs, name, title)
        cells[title] = "" if all(map(math.isnan, found)) else _spread(found)
    return cells


def _kilobytes(num_bytes: float) -> str:
    if math.isnan(num_bytes):
        return ""
    kilobytes = num_bytes / 1e3
    return f"{kilobytes:.{_decimals(kilobytes) - 1}f}"


def _tuned(study: Study, runs: Sequence[Row], name: str) -> str:
    """Name the chosen settings, and say if a better one may lie outside the values that were tried."""
    method = study.methods[name]
    if method.like is not None and not method.tune:
        return f"as {method.like}" if _tuned(study, runs, method.like) else ""
    settings = next(row["settings"] for row in runs if row["method"] == name)
    at_edge = any(
        len(tried) > 1
        and all(isinstance(value, int | float) and not isinstance(value, bool) for value in tried)
        and settings[key] in {min(tried), max(tried)}
        for key, tried in method.tune.items()
    )
    return describe(settings) + (" (edge of grid)" if at_edge else "")


def _decimals(value: float) -> int:
    """Return the decimals for about four significant digits, and at least two."""
    is_plain = math.isfinite(value) and value != 0
    return min(8, max(2, 3 - math.floor(math.log10(abs(value))))) if is_plain else 2


def _spread(numbers: Sequence[float]) -> str:
    if any(map(math.isnan, numbers)):
        return "not finite"
    mean = fmean(numbers)
    digits = _decimals(mean)
    return f"{mean:.{digits}f}" + (f" ± {stdev(numbers):.{digits}f}" if len(numbers) > 1 else "")


def as_markdown(table: Sequence[Sequence[str]]) -> str:
    """Write a table whose cells stay plain text."""
    header, *rows = ([_escaped(cell) for cell in row] for row in table)
    return "".join(f"| {' | '.join(row)} |\n" for row in (header, ["---"] * len(header), *rows))


def _escaped(text: str) -> str:
    return re.sub(r"[\\|<>*`\[\]&$~]|\b_|_\b", r"\\\g<0>", " ".join(text.split()))


def beyond_threshold(study: Study, runs: Sequence[Row]) -> list[str]:
    """Name the methods with a run that diverged or whose test metric is worse than the study's threshold."""
    if study.threshold is None:
        return []
    bad = (
        row["method"]
        for row in runs
        if row["diverged"]
        or row["test"] is None
        or study.test_sign * row["test"] < study.test_sign * study.threshold
    )
    return list(dict.fromkeys(bad))
