"""The per-plug-in sections of the HTML report, and the metrics that belong to each."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase

import numpy as np

from lightning_sgd._run.finding import capitalized
from lightning_sgd._run.instances import numbered_key
from lightning_sgd.catalogue import CATALOGUE, Plugin
from lightning_sgd.report.classes import facts_of
from lightning_sgd.report.findings import Findings
from lightning_sgd.report.series import Series


@dataclass(frozen=True, slots=True)
class Panel:
    """Curves that belong in one chart.

    Attributes:
        main: Name of the highlighted curve, or empty if there is none.
        curves: Curves by name, with the common prefix removed for layers and ranks.
        error: Half width of a band around the main curve, if known.
    """

    title: str
    main: str
    curves: Mapping[str, Series]
    error: Series | None = None


@dataclass(frozen=True, slots=True)
class Section:
    """One plug-in.

    Attributes:
        plugin: Name of its class, numbered if an earlier instance has that name.
        suffix: Of its files and metrics.
    """

    plugin: str
    start: str = ""
    end: str = ""
    metrics: Mapping[str, Series] = field(default_factory=dict)
    figures: Mapping[str, str] = field(default_factory=dict)
    suffix: str = ""

    @property
    def class_name(self) -> str:
        """The name without the number of the instance."""
        return self.plugin.removesuffix(self.suffix)

    @property
    def title(self) -> str:
        """The name in words."""
        return in_words(self.plugin)

    @property
    def purpose(self) -> str:
        """The first sentence of its docstring. Empty for third-party classes."""
        return facts_of(f"lightning_sgd.{self.class_name}").purpose


def in_words(name: str) -> str:
    """Turn a class name into a heading.

    Example:
        >>> in_words("TailIndexMonitor"), in_words("LocalSGDStrategy")
        ('Tail index monitor', 'Local SGD strategy')
    """
    words = re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z0-9]+", name)
    lower = [word if word.isupper() and len(word) > 1 else word.lower() for word in words]
    return capitalized(" ".join(lower))


def sections(metrics: Mapping[str, Series], findings: Findings) -> list[Section]:
    """Make one section for each plug-in with a message, or, without messages, for each monitor with metrics."""
    known = _plugins()
    said = findings.plugins
    figures = findings.figures
    names = list(said) or [name for name, plugin in known.items() if plugin.kind == "callback"]
    found = []
    for name in names:
        suffix = findings.sections.get(name, {}).get("suffix", "")
        if not re.fullmatch(r"_[0-9]{1,9}", suffix):  # it becomes part of a file name
            suffix = ""
        # What this package does not know owns the metrics and figures that begin with its name.
        patterns = [f"{name}/*"]
        if plugin := known.get(name.removesuffix(suffix)):
            patterns = [
                numbered_key(key, suffix) for key in facts_of(plugin.class_path).metric_keys
            ]
        listed = set(findings.metric_keys.get(name, ()))
        section = Section(
            name,
            capitalized(said.get(name, {}).get("start", "")),
            capitalized(said.get(name, {}).get("end", "")),
            {key: x for key, x in metrics.items() if key in listed or _belongs(key, patterns)},
            {key: file for key, file in figures.items() if _family(key) in _families(patterns)},
            suffix,
        )
        if section.start or section.end or section.metrics:
            found.append(section)
    return found


def panels(metrics: Mapping[str, Series]) -> list[Panel]:
    """Sort metrics into groups of one chart each.

    ``a/b`` is the main curve among ``a/b/c`` for all ``c``, and ``a/b_error`` the width of a band around it. Without a
    chart are metrics that never change.

    Example:
        >>> from lightning_sgd.report.series import Series
        >>> value = Series([0, 1], [1.0, 2.0])
        >>> [(p.title, list(p.curves)) for p in panels({"a/b": value, "a/b/x": value, "a/c": value})]
        [('a/b', ['a/b', 'x']), ('a/c', ['a/c'])]
    """
    groups: dict[str, dict[str, Series]] = {}
    for key, series in metrics.items():
        if constant(series) is None:
            groups.setdefault("/".join(key.split("/")[:2]), {})[key] = series
    errors = {name for name in groups if name.endswith("_error") and name[:-6] in groups}
    return [
        Panel(
            title,
            title if title in group else "",
            {key.removeprefix(f"{title}/"): series for key, series in group.items()},
            groups.get(f"{title}_error", {}).get(f"{title}_error"),
        )
        for title, group in groups.items()
        if title not in errors
    ]


def constant(series: Series) -> float | None:
    """Find the value of a metric that was constant, or logged once; NaN if it never was a number.

    Example:
        >>> from lightning_sgd.report.series import Series
        >>> constant(Series([0, 1], [3.0, 3.0])), constant(Series([0, 1], [3.0, 4.0]))
        (3.0, None)
    """
    finite = series.values[np.isfinite(series.values)]
    if not len(finite):
        return math.nan
    return float(finite[0]) if finite.min() == finite.max() else None


def others(metrics: Mapping[str, Series], taken: Iterable[Section]) -> dict[str, Series]:
    """List the metrics that are in no section."""
    gone = {key for section in taken for key in section.metrics}
    return {key: series for key, series in metrics.items() if key not in gone}


def _plugins() -> dict[str, Plugin]:
    return {plugin.name: plugin for method in CATALOGUE for plugin in method.plugins}


def _belongs(key: str, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(key, pattern) for pattern in patterns)


def _family(key: str) -> str:
    return key.partition("/")[0]


def _families(patterns: Sequence[str]) -> set[str]:
    return {_family(pattern) for pattern in patterns}
