"""Decide from the variation between samples whether a model gives the same output for every input.

A batch shows a collapse if its inputs differ, and those of all last layers do not. The collapse is certain once it
persists, unless the model is still as it was initialized. Training and validation batches are compared among
themselves, since dropout raises the variation of the former alone.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from enum import Enum
from typing import Any

from lightning_sgd.callbacks.rank_monitor.summaries import Origin
from lightning_sgd.callbacks.rank_monitor.variation import Observation, Reading

ROUNDING = 1e-12
"""The variation of copies of one row."""
MARGIN = 100
"""The factor by which a variation must differ from a limit, or from an earlier value, to be clearly different."""
GROWTH = 10
"""The factor by which a variation has grown since the first batch if a layer is leaving its initialization."""
MIN_DURATION = 10
"""Steps for which a collapse must persist while training continues."""
PATIENCE = 200
"""Steps after which features count that have never varied: layers may be initialized near zero."""
FINAL_PATIENCE = 20
"""The same at the end of a run."""


class Mode(Enum):
    """The kind of step that ran a batch."""

    TRAINING = "training"
    VALIDATION = "validation"


class Outcome(Enum):
    """What a batch has shown."""

    VARYING = "varying"
    COLLAPSED = "collapsed"
    PARTLY_CONSTANT = "partly_constant"  # a layer has a constant input, but not all last ones
    NOISY = "noisy"  # the variation may be that of dropout
    AMBIGUOUS = "ambiguous"  # the variation may be that between positions
    EARLY_STATISTICS = "early_statistics"  # which may be why a validation looks collapsed
    UNSEEN_END = "unseen_end"  # a last layer showed no input
    EQUAL_INPUTS = "equal_inputs"
    NO_FEATURES = "no_features"  # no last layer had a learned input


@dataclass(slots=True)
class Check:
    """The outcome of one batch.

    Attributes:
        step: The optimizer step.
        layer: The layer that the outcome is about: of a collapse, the first one that shows it.
        variation: The largest variation at the input of a last layer.
        num_layers: The number of layers that have collapsed, or else of those whose learned input varies.
        is_zero: Whether the input of ``layer`` is zero.
        knows_samples: Whether the dimension of the samples was known in the last layers.
    """

    outcome: Outcome
    step: int
    layer: str = ""
    variation: float | None = None
    num_layers: int = 0
    is_zero: bool = False
    knows_samples: bool = False


@dataclass(slots=True)
class Streak:
    """Successive batches of one mode that have shown a collapse.

    Attributes:
        since: The step of the first one.
        has_fallen: Whether the variation is far below an earlier one.
        is_stuck: Whether it is far below the limit, and has not grown since the first batch of the run.
        is_confirmed: Whether the collapse was certain while training continued.
    """

    since: int
    num_batches: int = 0
    has_fallen: bool = False
    is_stuck: bool = False
    is_confirmed: bool = False


@dataclass(slots=True)
class Verdict:
    """All that the findings need; it does not grow with the model.

    Attributes:
        checks: The latest informative batch of each mode.
        streaks: The collapses that these batches continue.
        first_collapse: The step at which the first confirmed collapse began.
    """

    checks: dict[Mode, Check] = field(default_factory=dict)
    streaks: dict[Mode, Streak] = field(default_factory=dict)
    first_collapse: int | None = None

    def is_certain(self, mode: Mode, end: int | None) -> bool:
        """Return whether the streak of a mode is a collapse; ``end`` is the last step, once training has ended."""
        streak = self.streaks[mode]
        step = self.checks[mode].step
        if streak.is_confirmed:
            return True
        persists = not self.awaits_confirmation(mode)
        if end is not None and end < step + MIN_DURATION:
            # The final model stays as it is. But one training batch may have had its features dropped.
            persists = persists or mode is Mode.VALIDATION or streak.num_batches > 1
        patience = PATIENCE if end is None else FINAL_PATIENCE
        return persists and (streak.has_fallen or (streak.is_stuck and step >= patience))

    def collapsed_mode(self, end: int | None) -> Mode | None:
        """Return the mode that has shown a certain collapse first, if any has."""
        certain = [mode for mode in self.streaks if self.is_certain(mode, end)]
        return min(certain, key=lambda mode: self.streaks[mode].since, default=None)

    def awaits_confirmation(self, mode: Mode) -> bool:
        """Return whether the latest batch of a mode has shown a collapse that has not persisted yet."""
        streak = self.streaks.get(mode)
        return streak is not None and self.checks[mode].step < streak.since + MIN_DURATION

    def state_dict(self) -> dict[str, Any]:
        """Return the verdict as numbers and strings."""
        return {
            "checks": {
                mode.value: asdict(check) | {"outcome": check.outcome.value}
                for mode, check in self.checks.items()
            },
            "streaks": {mode.value: asdict(streak) for mode, streak in self.streaks.items()},
            "first_collapse": self.first_collapse,
        }

    @classmethod
    def from_state_dict(cls, state_dict: dict[str, Any]) -> Verdict:
        """Restore :meth:`state_dict`."""
        checks = {
            Mode(mode): Check(**check | {"outcome": Outcome(check["outcome"])})
            for mode, check in state_dict["checks"].items()
        }
        streaks = {Mode(mode): Streak(**streak) for mode, streak in state_dict["streaks"].items()}
        return cls(checks, streaks, state_dict["first_collapse"])


class CollapseJudge:
    """Turn the observations of one rank into a :class:`Verdict`.

    Attributes:
        collapsed_layers: The layers of each streak, in the order of the forward pass.
    """

    def __init__(self) -> None:
        self.verdict = Verdict()
        self.collapsed_layers: dict[Mode, list[str]] = {}
        self._firsts: dict[Mode, dict[str, float]] = {mode: {} for mode in Mode}
        self._peaks: dict[Mode, dict[str, float]] = {mode: {} for mode in Mode}
        # Validation has no autograd graph, so training steps tell these.
        self._last_layers: list[str] = []
        self._unseen_last_layer: str | None = None
        self._data_layers: set[str] = set()

    def note_baseline(self, mode: Mode, variations: dict[str, float]) -> None:
        """Keep the first and the largest variation of each layer."""
        peaks = self._peaks[mode]
        for name, variation in variations.items():
            self._firsts[mode].setdefault(name, variation)
            peaks[name] = max(peaks.get(name, 0.0), variation)

    def add(
        self, mode: Mode, step: int, observation: Observation, *, settled_at: float = 0
    ) -> Outcome:
        """Judge a batch; before step ``settled_at``, it was normalized with statistics that may be far off."""
        readings = observation.readings
        if mode is Mode.TRAINING:
            self._last_layers = observation.last_layers
            self._unseen_last_layer = observation.unseen_last_layer
            self._data_layers = {name for name, x in readings.items() if x.origin is Origin.DATA}
        if not self._has_equal_inputs(observation):
            self.note_baseline(mode, {name: x.variation for name, x in readings.items()})

        check, collapsed = self._check(mode, step, observation)
        if check.outcome is Outcome.COLLAPSED and step < settled_at:
            check.outcome = Outcome.EARLY_STATISTICS
        if self._is_informative(mode, check):
            self.verdict.checks[mode] = check
            if check.outcome is Outcome.COLLAPSED:
                self._extend_streak(mode, step, observation, collapsed)
            else:
                self._end_streak(mode)
        if mode is Mode.VALIDATION and check.outcome is Outcome.VARYING:
            self._end_streak(Mode.TRAINING)
        return check.outcome

    def state_dict(self) -> dict[str, Any]:
        """Return the verdict, and what later batches are compared with."""
        return {
            "verdict": self.verdict.state_dict(),
            "collapsed_layers": {mode.value: list(x) for mode, x in self.collapsed_layers.items()},
            "firsts": {mode.value: dict(x) for mode, x in self._firsts.items()},
            "peaks": {mode.value: dict(x) for mode, x in self._peaks.items()},
            "last_layers": list(self._last_layers),
            "unseen_last_layer": self._unseen_last_layer,
            "data_layers": sorted(self._data_layers),
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        self.verdict = Verdict.from_state_dict(state_dict["verdict"])
        self.collapsed_layers = {
            Mode(mode): list(names) for mode, names in state_dict["collapsed_layers"].items()
        }
        self._firsts = {Mode(mode): dict(x) for mode, x in state_dict["firsts"].items()}
        self._peaks = {Mode(mode): dict(x) for mode, x in state_dict["peaks"].items()}
        self._last_layers = list(state_dict["last_layers"])
        self._unseen_last_layer = state_dict["unseen_last_layer"]
        self._data_layers = set(state_dict["data_layers"])

    def _check(self, mode: Mode, step: int, observation: Observation) -> tuple[Check, list[str]]:
        """Return the outcome of a batch, and the layers that have collapsed in it."""
        readings = observation.readings
        last = {name: readings[name] for name in self._last_layers if name in readings}
        if last.keys() <= self._data_layers:
            return Check(Outcome.NO_FEATURES, step), []
        if self._has_equal_inputs(observation):
            return Check(Outcome.EQUAL_INPUTS, step), []

        collapsed = self._find_collapsed(mode, observation, last)
        if collapsed:
            outcome, layer = Outcome.COLLAPSED, collapsed[0]
        else:
            outcome, layer = self._find_doubt(mode, observation, last)
        learned = [x for name, x in readings.items() if name not in self._data_layers]
        num_varying = sum(not x.is_below(observation.limit) for x in learned)
        check = Check(
            outcome=outcome,
            step=step,
            layer=layer,
            variation=max(x.variation for x in last.values()),
            num_layers=len(collapsed) or num_varying,
            is_zero=layer in readings and readings[layer].is_zero,
            knows_samples=all(x.knows_samples for x in last.values()),
        )
        return check, collapsed

    def _has_equal_inputs(self, observation: Observation) -> bool:
        """Return whether the samples were equal in the batch, or the step made them so before the first layer."""
        if observation.has_equal_samples:
            return True
        readings = observation.readings
        is_constant = all(x.is_below(observation.limit) for x in readings.values())
        return is_constant and next(iter(readings), None) in self._data_layers

    def _find_collapsed(
        self, mode: Mode, observation: Observation, last: dict[str, Reading]
    ) -> list[str]:
        """Return the layers from which on the samples no longer differ, if that reaches all last layers."""
        limit = observation.limit
        if (streak := self.verdict.streaks.get(mode)) and streak.is_confirmed:
            limit *= MARGIN  # so that the verdict does not flicker
        if not all(reading.is_below(limit) for reading in last.values()):
            return []

        names = list(observation.readings)
        collapsed = set(last)
        for name in reversed(names[: max(map(names.index, last))]):
            reading = observation.readings[name]
            if reading.is_below(limit):
                collapsed.add(name)
            elif reading.knows_samples:
                break
        return [name for name in names if name in collapsed and self._can_collapse(name)]

    def _can_collapse(self, name: str) -> bool:
        """Return whether an input is neither data nor, as learned queries are, constant by design."""
        peak = max(peaks.get(name, 0.0) for peaks in self._peaks.values())
        return name not in self._data_layers and peak > ROUNDING

    def _find_doubt(
        self, mode: Mode, observation: Observation, last: dict[str, Reading]
    ) -> tuple[Outcome, str]:
        """Return why a batch without a collapse does not rule one out, and in which layer, or that it does."""
        for name, reading in observation.readings.items():
            if name in self._data_layers:
                continue
            is_weak_end = name in last and reading.variation < MARGIN * observation.limit
            if is_weak_end or self._has_fallen(mode, name, observation):
                return Outcome.PARTLY_CONSTANT, name
        if self._unseen_last_layer is not None:
            return Outcome.UNSEEN_END, self._unseen_last_layer
        for name, reading in last.items():
            if not reading.knows_samples:
                return Outcome.AMBIGUOUS, name
            if reading.is_noisy:
                return Outcome.NOISY, name
        return Outcome.VARYING, max(last, key=lambda name: last[name].variation)

    def _has_fallen(self, mode: Mode, name: str, observation: Observation) -> bool:
        reading = observation.readings[name]
        peak = self._peaks[mode][name]
        is_flat = reading.is_below(observation.limit)
        return is_flat and peak >= max(observation.limit, MARGIN * reading.variation)

    def _is_stuck(self, mode: Mode, name: str, observation: Observation) -> bool:
        first = max(self._firsts[mode][name], ROUNDING)
        variation = observation.readings[name].variation
        return variation < min(observation.limit / MARGIN, first * GROWTH)

    def _is_informative(self, mode: Mode, check: Check) -> bool:
        """Return whether a batch replaces the latest one, which a dropped input or a short batch does not."""
        latest = self.verdict.checks.get(mode)
        if latest is None or latest.variation is None:
            return True
        if check.outcome is Outcome.AMBIGUOUS:
            return not latest.knows_samples
        return check.variation is not None

    def _extend_streak(
        self, mode: Mode, step: int, observation: Observation, collapsed: list[str]
    ) -> None:
        last = [name for name in self._last_layers if name in observation.readings]
        streak = self.verdict.streaks.setdefault(mode, Streak(since=step))
        streak.num_batches += 1
        streak.has_fallen = any(self._has_fallen(mode, name, observation) for name in last)
        streak.is_stuck = all(self._is_stuck(mode, name, observation) for name in last)
        streak.is_confirmed = self.verdict.is_certain(mode, end=None)
        self.collapsed_layers[mode] = collapsed
        if streak.is_confirmed and self.verdict.first_collapse is None:
            self.verdict.first_collapse = streak.since

    def _end_streak(self, mode: Mode) -> None:
        self.verdict.streaks.pop(mode, None)
        self.collapsed_layers.pop(mode, None)
