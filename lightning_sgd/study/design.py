"""A study file: which methods to compare on which config, and what to tune."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path
from typing import Any

from lightning_sgd._inputs.spelling import closest
from lightning_sgd._inputs.validation import InputError
from lightning_sgd.study.configs import Config, overridden, read_config, read_mapping
from lightning_sgd.study.idx import DEBIAN_FOLDER

BUILT_IN = Path(__file__).parent / "studies"
IDX_DATA = "lightning_sgd.study.data.IDXDataModule"
STUDY_KEYS: Mapping[str, Any] = {
    "config": str,
    "overrides": dict,
    "methods": dict,
    "validation_metric": str,
    "test_metric": str,
    "mode": str,
    "num_seeds": int,
    "target": (int, float),
    "threshold": (int, float),
    "columns": dict,
}
RESULT_KEYS = (
    *("method", "control", "seed", "run", "settings", "diverged", "validation", "test", "steps"),
    *("seconds", "bytes_per_step", "steps_to_target", "seconds_to_target"),
)
METHOD_KEYS: Mapping[str, Any] = {"overrides": dict, "tune": dict, "control": str, "like": str}
MODES = {
    "min": r"loss|error|perplexity|(?<![a-z])(err|ppl|nll|r?mse|mae|mape|[wc]er|fid)(?![a-z])",
    "max": r"accuracy|precision|recall|reward|(?<![a-z])(acc|f1|auc|auroc|map|m?iou|bleu|r2)(?![a-z])",
}
"""Patterns in the name of a metric that tell its direction."""


@dataclass(frozen=True)
class Method:
    """One row of a study's table.

    Attributes:
        overrides: Dotted keys of the config, and their values.
        tune: Dotted keys, and the values to try; all combinations run.
        like: A method whose overrides and tuned values apply first.
    """

    overrides: Config = field(default_factory=dict)
    tune: dict[str, list[Any]] = field(default_factory=dict)
    control: str | None = None
    like: str | None = None

    @property
    def candidates(self) -> list[Config]:
        """The settings to choose from; a single empty one without tuning."""
        return [dict(zip(self.tune, each, strict=True)) for each in product(*self.tune.values())]


@dataclass(frozen=True)
class Study:
    """The content of a study file; ``docs/studies.md`` describes its keys."""

    name: str
    config: Config
    methods: dict[str, Method]
    validation_metric: str = "val/accuracy"
    test_metric: str = "test/accuracy"
    mode: str = "max"
    num_seeds: int = 3
    target: float | None = None
    threshold: float | None = None
    columns: dict[str, str] = field(default_factory=dict)

    @property
    def sign(self) -> int:
        """The factor that makes higher values of the metric better."""
        return 1 if self.mode == "max" else -1

    @property
    def test_sign(self) -> int:
        """The same for the test metric, which may be an accuracy where validation has a loss."""
        modes = {mode_of(self.validation_metric), mode_of(self.test_metric)}
        return -self.sign if modes == set(MODES) else self.sign

    @property
    def idx_folder(self) -> str | None:
        """The folder of IDX files that the config needs, if any."""
        data = self.config.get("data")
        if not isinstance(data, dict):
            data = {"class_path": data}
        if data.get("class_path") != IDX_DATA:
            return None
        return str((data.get("init_args") or {}).get("folder", DEBIAN_FOLDER))

    def config_of(self, name: str, settings: Mapping[str, Config]) -> Config:
        """Return the config of a method, given the tuned settings by method."""
        method = self.methods[name]
        base = self.config_of(method.like, settings) if method.like else self.config
        return overridden(overridden(base, method.overrides), settings[name])


def mode_of(metric: str) -> str | None:
    """Infer from its name whether a metric is minimized or maximized.

    Example:
        >>> mode_of("val_loss"), mode_of("val/top1_acc"), mode_of("val/score")
        ('min', 'max', None)
    """
    return next((mode for mode, names in MODES.items() if re.search(names, metric.lower())), None)


def built_in() -> dict[str, Path]:
    """Return the files of the built-in studies by name."""
    return {path.stem: path for path in sorted(BUILT_IN.glob("*.yaml"))}


def read_study(path: Path, idx_folder: Path | None = None) -> Study:
    """Read and check a study file; ``idx_folder`` replaces the folder of an ``IDXDataModule``."""
    content = _checked(read_mapping(path, checks_commas=True), STUDY_KEYS, f"'{path}'")
    for key in ("config", "methods"):
        _require(bool(content.get(key)), f"expected the key '{key}' in the study file '{path}'")
    config = read_config(path.parent / content.pop("config"))
    methods = {
        str(name): Method(**_checked(entry, METHOD_KEYS, f"method '{name}' of '{path}'"))
        for name, entry in content.pop("methods").items()
    }
    content.setdefault("mode", mode_of(content.get("validation_metric", "")) or "max")
    study = Study(path.stem, overridden(config, content.pop("overrides", {})), methods, **content)
    _require(study.mode in {"max", "min"}, f"expected 'mode' to be max or min, got {study.mode}")
    _require(study.num_seeds > 0, f"expected 'num_seeds' to be 1 or more, got {study.num_seeds}")
    for title, key in study.columns.items():
        is_free = isinstance(title, str) and isinstance(key, str) and title not in RESULT_KEYS
        _require(
            is_free, f"expected column '{title}' to have a title of its own and a metric's key"
        )
    for name in methods:
        _check_method(name, methods)
    if idx_folder is not None and study.idx_folder is not None:
        study.config.update(overridden(study.config, {"data.folder": str(idx_folder.resolve())}))
    return study


def _check_method(name: str, methods: Mapping[str, Method]) -> None:
    method = methods[name]
    earlier = list(methods)[: list(methods).index(name)]
    for key, values in method.tune.items():
        is_list = isinstance(values, list) and bool(values)
        _require(is_list, f"expected a list of values to tune '{key}' of '{name}', got {values!r}")
        is_distinct = len(set(map(repr, values))) == len(values)
        _require(is_distinct, f"expected distinct values to tune '{key}' of '{name}', got {values}")
    _require(
        "seed_everything" not in {*method.overrides, *method.tune},
        f"the study sets 'seed_everything' for each run: remove it from '{name}', and use 'num_seeds'",
    )
    for key, other in (("control", method.control), ("like", method.like)):
        expected = f"expected '{key}' of '{name}' to name a method above it"
        _require(other is None or other in earlier, f"{expected}, got '{other}'")
    if method.control is not None:
        own = _budget(name, methods)
        theirs = _budget(method.control, methods)
        _require(
            own <= theirs,
            f"'{name}' tries {own} settings, but its control '{method.control}' only {theirs}: "
            "give the control at least the same tuning budget",
        )


def _budget(name: str, methods: Mapping[str, Method]) -> int:
    """Count the settings that were tried for a method, including those of the method that it is like."""
    method = methods[name]
    own = len(method.candidates) if method.tune else 0
    return max(1, own + (_budget(method.like, methods) if method.like else 0))


def _checked(entry: object, types: Mapping[str, Any], where: str) -> Config:
    """Check the keys of a mapping and the types of its values, and drop the empty ones."""
    if entry is None:
        entry = {}
    if not isinstance(entry, dict):
        raise InputError(f"expected keys and values in {where}, got {entry!r}")
    for key, value in entry.items():
        known = ", ".join(closest(key, types, limit=1) or types)
        _require(key in types, f"unknown key '{key}' in {where}: use {known}")
        kind = {str: "text", dict: "keys and values", int: "an integer"}.get(types[key], "a number")
        fits = value is None or (isinstance(value, types[key]) and not isinstance(value, bool))
        _require(fits, f"expected {kind} for '{key}' in {where}, got {value!r}")
    return {key: value for key, value in entry.items() if value is not None}


def _require(condition: bool, message: str) -> None:
    if not condition:
        raise InputError(message)
