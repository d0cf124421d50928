"""Decide which runs a study still needs. A run's folder is named by its config, so studies share equal runs."""

from __future__ import annotations

import hashlib
import json
import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from lightning_sgd.study.configs import Config, overridden
from lightning_sgd.study.design import Study

if TYPE_CHECKING:
    from pathlib import Path

    from lightning_sgd.study.inputs import Changes

# Files in the folder of a run: two for the worker, and the one that marks it as finished.
CONFIG = "run.yaml"
TASK = "task.json"
RESULT = "result.json"

INPUTS = "inputs.json"
"""The state of the code and the data that a finished run has used."""


@dataclass(frozen=True)
class Run:
    """One training run, which may not have happened yet.

    Attributes:
        label: Study, method, settings and seed.
        settings: The values of the tuned keys.
        curve_metric: The metric to record at every validation.
        change: The code or data that has changed since it finished; empty if none has.
    """

    label: str
    settings: Config
    config: Config
    folder: Path
    curve_metric: str
    change: str = ""

    @property
    def is_done(self) -> bool:
        """Whether the run has finished, on the present code and data, with the curve that this study needs."""
        if self.change or not (self.folder / RESULT).exists():
            return False
        task = json.loads((self.folder / TASK).read_text(encoding="utf-8"))
        return bool(task["validation_metric"] == self.curve_metric)

    def read(self) -> dict[str, Any]:
        """Return what :class:`~lightning_sgd.study.recorder.Recorder` wrote."""
        result: dict[str, Any] = json.loads((self.folder / RESULT).read_text(encoding="utf-8"))
        return result

    def metric(self, key: str) -> float:
        """Return the last value of a metric; NaN if it is not finite or was never logged."""
        return _number(self.read()["metrics"].get(key))

    def before_test(self) -> dict[str, float | None]:
        """Return the metrics as they were before any test data was seen."""
        record = self.read()
        # Older records have one set of metrics, in which the test may have overwritten the validation's.
        metrics: dict[str, float | None] = record.get("before_test", record["metrics"])
        if "before_test" not in record and not self.may_mix_stages and self.curve_metric in metrics:
            metrics[self.curve_metric] = record["curve"][-1][2]
        return metrics

    @property
    def may_mix_stages(self) -> bool:
        """Whether this is an older record whose curve lacks the final validation."""
        record = self.read()
        return "before_test" not in record and all(x[0] != record["steps"] for x in record["curve"])

    @property
    def validation(self) -> float:
        """The validation metric of the final weights; NaN if it is not finite."""
        return _number(self.before_test().get(self.curve_metric))


def _number(value: float | None) -> float:
    return math.nan if value is None else float(value)


@dataclass
class Progress:
    """The runs of a study that are known so far, by method.

    Attributes:
        trials: One run per candidate setting, with the first seed.
        finals: One run per seed with the best setting, once all trials have finished.
    """

    trials: dict[str, list[Run]] = field(default_factory=dict)
    finals: dict[str, list[Run]] = field(default_factory=dict)

    @property
    def runs(self) -> list[Run]:
        """All of them."""
        return [run for runs in (*self.trials.values(), *self.finals.values()) for run in runs]


def progress_of(study: Study, output: Path, changes: Changes) -> Progress:
    """Tune each method as far as the finished runs allow. Only validation data decides."""
    progress = Progress()
    chosen: dict[str, Config] = {}

    def run(name: str, settings: Config, seed: int) -> Run:
        config = study.config_of(name, {**chosen, name: settings})
        config = overridden(config, {"seed_everything": seed})
        label = ", ".join(filter(None, [name, describe(settings), f"seed {seed}"]))
        folder = output / "runs" / run_name(config)
        change = _find_change(folder, config, changes)
        return Run(
            f"{study.name}: {label}", settings, config, folder, study.validation_metric, change
        )

    def score(trial: Run) -> float:
        value = trial.validation
        return -math.inf if math.isnan(value) or trial.read()["diverged"] else study.sign * value

    for name, method in study.methods.items():
        if method.like is not None and method.like not in chosen:
            continue
        trials = [run(name, each, 0) for each in method.candidates]
        progress.trials[name] = trials
        if all(trial.is_done for trial in trials):
            chosen[name] = max(trials, key=score).settings
            progress.finals[name] = [run(name, chosen[name], i) for i in range(study.num_seeds)]
    return progress


def _find_change(folder: Path, config: Config, changes: Changes) -> str:
    if not (folder / RESULT).exists():
        return ""
    if not (folder / INPUTS).exists():
        return changes.since_time((folder / RESULT).stat().st_mtime, config, folder.parents[1])
    # A file that keeps changing must not make one command train forever.
    if json.loads((folder / TASK).read_bytes())["study_started"] == changes.started:
        return ""
    return changes.since_record(json.loads((folder / INPUTS).read_bytes()))


def run_name(config: Config) -> str:
    """Name a run by a hash of its config."""
    return hashlib.sha256(json.dumps(config, sort_keys=True, default=str).encode()).hexdigest()[:16]


def describe(settings: Config) -> str:
    """Name settings by the last part of their keys."""
    return ", ".join(f"{key.rpartition('.')[2]} {value}" for key, value in settings.items())
