"""Rules from names in a string, such as ``nnm+trmean``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from lightning_sgd._inputs.arguments import named_calls
from lightning_sgd._inputs.validation import expect
from lightning_sgd.aggregation._aggregator import Aggregator
from lightning_sgd.aggregation.clipping import CenteredClipping
from lightning_sgd.aggregation.coordinate import CoordinateMedian, MeaMed, Phocas, TrimmedMean
from lightning_sgd.aggregation.geometric import GeometricMedian
from lightning_sgd.aggregation.krum import Bulyan, Krum, MultiKrum
from lightning_sgd.aggregation.mean import Mean
from lightning_sgd.aggregation.nearest import CGE, FABA, MoNNA
from lightning_sgd.aggregation.pre_aggregated import PreAggregated
from lightning_sgd.aggregation.pre_aggregation import ARC, NNM, Bucketing, Clip, PreAggregator
from lightning_sgd.aggregation.spectral import DnC, SpectralFilter
from lightning_sgd.aggregation.subsets import MDA, SMEA

Made = TypeVar("Made")

RULES: dict[str, tuple[Callable[..., Aggregator], dict[str, object]]] = {
    "mean": (Mean, {}),
    "median": (CoordinateMedian, {}),
    "trmean": (TrimmedMean, {}),
    "meamed": (MeaMed, {}),
    "phocas": (Phocas, {}),
    "krum": (Krum, {}),
    "multikrum": (MultiKrum, {}),
    "bulyan": (Bulyan, {}),
    "mda": (MDA, {}),
    "smea": (SMEA, {}),
    "geomed": (GeometricMedian, {}),
    # The settings of byzfl; the authors' code takes four steps and 1e-5.
    "rfa": (GeometricMedian, {"smoothing": 0.1, "num_iterations": 3, "start": "zero"}),
    "cclip": (CenteredClipping, {}),
    "faba": (FABA, {}),
    "monna": (MoNNA, {}),
    "cge": (CGE, {}),
    "filter": (SpectralFilter, {}),
    "caf": (SpectralFilter, {"stop": "agnostic"}),
    "dnc": (DnC, {}),
}
"""Rule and settings of each name."""

STEPS: dict[str, Callable[..., PreAggregator]] = {
    "nnm": NNM,
    "bucketing": Bucketing,
    "clip": Clip,
    "arc": ARC,
}
"""Pre-aggregation of each name."""


def get_aggregator(spec: str | Aggregator, num_byzantine: int) -> Aggregator:
    """Build a rule, with its pre-aggregations, from names joined by ``+``.

    Args:
        spec: For example ``"krum"``, ``"nnm+trmean"`` or ``"bucketing(bucket_size=3)+krum(num_neighbours=5)"``. An
            :class:`Aggregator` is returned unchanged.
        num_byzantine: Maximum number of faulty workers [f].

    Raises:
        ValueError: If a name or setting is unknown, or ``spec`` sets a different ``num_byzantine``.

    Example:
        >>> get_aggregator("nnm+trmean", num_byzantine=2)
        NNM() + TrimmedMean(num_byzantine=2)
    """
    if isinstance(spec, Aggregator):
        same = spec.num_byzantine == num_byzantine
        remedy = "Use the same value in both places."
        expect(
            same,
            "num_byzantine",
            f"{spec.num_byzantine}, as set on the rule",
            num_byzantine,
            remedy,
        )
        return spec
    *steps, last = _calls(spec)
    rule = _rule(spec, *last, num_byzantine)
    return PreAggregated([_step(spec, *step) for step in steps], rule) if steps else rule


def _calls(spec: str) -> list[tuple[str, dict[str, Any]]]:
    try:
        return named_calls(spec)
    except (SyntaxError, ValueError):
        remedy = "Write, for example, nnm+trmean or bucketing(bucket_size=3)+krum."
        raise ValueError(
            f"Expected `aggregator` to be names joined by +, got {spec!r}. {remedy}"
        ) from None


def _rule(spec: str, name: str, settings: dict[str, Any], num_byzantine: int) -> Aggregator:
    remedy = f"Rules: {', '.join(RULES)}. Pre-aggregations: {', '.join(STEPS)}."
    expect(name in RULES, "aggregator", "a chain that ends with a rule", spec, remedy)
    make, defaults = RULES[name]
    named = settings.get("num_byzantine", num_byzantine)
    expected = f"{named}, as set on {name}"
    expect(named == num_byzantine, "num_byzantine", expected, num_byzantine, "Set it only once.")
    return _make(name, make, {**defaults, **settings, "num_byzantine": num_byzantine})


def _step(spec: str, name: str, settings: dict[str, Any]) -> PreAggregator:
    remedy = f"Pre-aggregations: {', '.join(STEPS)}. The rule comes last."
    expect(name in STEPS, "aggregator", "pre-aggregations followed by a rule", spec, remedy)
    return _make(name, STEPS[name], settings)


def _make(name: str, make: Callable[..., Made], settings: dict[str, Any]) -> Made:
    try:
        return make(**settings)
    except TypeError as error:
        # A wrong name of a setting: Python's message says which.
        raise ValueError(
            f"Expected `aggregator` to give {name} valid arguments; {error}."
        ) from None
