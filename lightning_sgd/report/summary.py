"""Numbers and phrases of a report; nothing here reads files or prints."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from lightning_sgd._system.terminal import printable
from lightning_sgd.report.classes import facts_of
from lightning_sgd.report.series import Series

if TYPE_CHECKING:
    from numpy.typing import ArrayLike, NDArray

LOSS = re.compile(
    r"loss(?:es)?(?![a-z]|_scale)|(?<![a-z])(?:nll|perplexity|ppl|mse|rmse|mae)(?![a-z])"
)
ACCURACY = re.compile(r"acc(?:uracy)?(?![a-z])|(?<![a-z])(?:f1|auroc|auc)(?![a-z])")
MAX_DESCRIPTION = 400
"""Maximum length of a setting's description. Longer ones are truncated."""


@dataclass(frozen=True, slots=True)
class Extreme:
    """A value and the step at which it was logged first."""

    value: float
    step: int


@dataclass(frozen=True, slots=True)
class Summary:
    """One metric in a few numbers.

    Attributes:
        lowest: The smallest value; ``None`` if all are NaN.
        highest: The largest value; ``None`` if all are NaN.
    """

    first: float
    last: float
    lowest: Extreme | None
    highest: Extreme | None


def is_loss(name: str) -> bool:
    """Tell whether lower is better.

    Example:
        >>> is_loss("train/loss"), is_loss("val/accuracy"), is_loss("lossless_share")
        (True, False, False)
    """
    return LOSS.search(name.lower()) is not None


def is_accuracy(name: str) -> bool:
    """Tell whether higher is better.

    Example:
        >>> is_accuracy("val_acc"), is_accuracy("val/loss"), is_accuracy("accepted_share")
        (True, False, False)
    """
    return ACCURACY.search(name.lower()) is not None and not is_loss(name)


def is_test(name: str) -> bool:
    """Tell whether the metric was taken on the test set.

    Example:
        >>> is_test("test/accuracy"), is_test("latest/loss")
        (True, False)
    """
    return name.lower().startswith("test")


def summarise(series: Series) -> Summary:
    """Find first, last and extreme values; NaN never counts as an extreme.

    Example:
        >>> summarise(Series(steps=[1, 2, 3], values=[5.0, 2.0, float("nan")])).lowest
        Extreme(value=2.0, step=2)
    """
    numbers = np.flatnonzero(~np.isnan(series.values))
    lowest = None
    highest = None
    if len(numbers):
        kept = series.values[numbers]
        lowest, highest = (_extreme(series, numbers[at]) for at in (kept.argmin(), kept.argmax()))
    return Summary(float(series.values[0]), float(series.values[-1]), lowest, highest)


def _extreme(series: Series, place: int) -> Extreme:
    return Extreme(float(series.values[place]), int(series.steps[place]))


def moving_average(values: ArrayLike, window: int, places: ArrayLike | None = None) -> list[float]:
    """Average the values around each one, without NaN; at the ends over the values that exist.

    Args:
        values: The values.
        window: How many values to average, an odd number.
        places: Positions to average around; by default all.

    Example:
        >>> moving_average([1.0, 2.0, 6.0], window=3)
        [1.5, 3.0, 4.0]
    """
    numbers = np.asarray(values, dtype=np.float64)
    at = np.arange(len(numbers)) if places is None else np.asarray(places)
    half = window // 2
    with np.errstate(invalid="ignore", over="ignore"):
        return [_mean(numbers[max(0, i - half) : i + half + 1]) for i in at.tolist()]


def _mean(values: NDArray[np.float64]) -> float:
    kept = values[~np.isnan(values)]
    return float(kept.mean()) if len(kept) else math.nan


def describe(spec: object, *, is_brief: bool = False) -> str:
    """Format a class and its settings on one line, omitting disabled settings (null, false, 0).

    Args:
        spec: ``{"class_path": …, "init_args": …}`` of a config, or a plain value.
        is_brief: Also omit the default values of this package and torch, except for the learning rate.

    Example:
        >>> describe({"class_path": "lightning_sgd.MaSS", "init_args": {"lr": 0.1, "foreach": None}})
        'MaSS(lr=0.1)'
        >>> describe("ddp")
        'ddp'
        >>> describe({"class_path": "lightning_sgd.MaSS", "init_args": {"lr": 0.1, "alpha": 0.05}}, is_brief=True)
        'MaSS(lr=0.1)'
    """
    if not isinstance(spec, Mapping):
        return printable(spec)
    name = str(spec.get("class_path", "")).rpartition(".")[2]
    settings = spec.get("init_args")
    if not isinstance(settings, Mapping):
        settings = {}
    usual = facts_of(str(spec.get("class_path", ""))).defaults if is_brief else {}
    given = [
        f"{printable(key)}={describe(value, is_brief=is_brief)}"
        for key, value in settings.items()
        if value and (key == "lr" or usual.get(key) != str(value))
    ]
    return printable(name) if is_brief and not given else f"{printable(name)}({', '.join(given)})"


def describe_groups(config: Mapping[str, object]) -> str:
    """Describe the parameter groups of a run; empty if all parameters were trained alike.

    Example:
        >>> describe_groups({"param_groups": [{"params": "^head", "lr": 0.1}], "decay_norms_and_biases": False})
        '^head: lr=0.1; norms and biases: weight_decay=0'
    """
    groups = config.get("param_groups")
    parts = []
    for group in groups if isinstance(groups, list) else []:
        if isinstance(group, Mapping):
            patterns = group.get("params")
            if not isinstance(patterns, list):
                patterns = [patterns]
            own = [f"{key}={value}" for key, value in group.items() if key != "params"]
            parts.append(f"{', '.join(map(str, patterns))}: {', '.join(own)}")
    if config.get("decay_norms_and_biases") is False:
        parts.append("norms and biases: weight_decay=0")
    return printable("; ".join(parts))


def describe_run(config: Mapping[str, object], *, is_brief: bool = False) -> dict[str, str]:
    """Describe what was trained and how, as far as the config tells; Lightning's own choices are left out.

    Example:
        >>> describe_run({"model": {"class_path": "my.Net"}, "seed_everything": 1})
        {'model': 'Net()', 'seed': '1'}
    """
    return {name: shortened(text) for name, text in _describe_parts(config, is_brief).items()}


def _describe_parts(config: Mapping[str, object], is_brief: bool = False) -> dict[str, str]:
    trainer = config.get("trainer")
    if not isinstance(trainer, Mapping):
        trainer = {}
    parts = {
        "model": config.get("model"),
        "data": config.get("data"),
        "optimizer": config.get("optimizer"),
        "groups": describe_groups(config) or None,
        "scheduler": config.get("lr_scheduler"),
        "strategy": trainer.get("strategy"),
        "epochs": trainer.get("max_epochs"),
        "seed": config.get("seed_everything"),
    }
    return {
        name: describe(spec, is_brief=is_brief)
        for name, spec in parts.items()
        if spec not in (None, "auto")
    }


def describe_settings(config: Mapping[str, object]) -> dict[str, str]:
    """Describe all settings that may distinguish two runs, those of :func:`describe_run` first.

    Example:
        >>> trainer = {"precision": "16-mixed", "callbacks": [{"class_path": "my.EMA"}]}
        >>> describe_settings({"trainer": trainer, "seed_everything": 1})
        {'seed': '1', 'precision': '16-mixed', 'callbacks': 'EMA()'}
    """
    trainer = config.get("trainer")
    others = dict(trainer) if isinstance(trainer, Mapping) else {}
    for known in ("strategy", "max_epochs", "logger", "default_root_dir"):
        others.pop(known, None)
    described = {
        printable(name): ", ".join(map(describe, spec))
        if isinstance(spec, list)
        else describe(spec)
        for name, spec in others.items()
        if spec is not None
    }
    return {**_describe_parts(config), **described}


def shortened(text: str) -> str:
    """Cut the description of a setting that is too long to show."""
    return text if len(text) <= MAX_DESCRIPTION else f"{text[:MAX_DESCRIPTION]}…"
