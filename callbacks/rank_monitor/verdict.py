"""What the observed batches have shown of a collapse, as data that all ranks share.

A collapse is certain once it persists, unless the model is still as it was initialized. Training and validation
batches are compared among themselves, since dropout raises the variation of the former alone.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from enum import Enum
from math import isnan
from typing import Any, NamedTuple

from lightning_sgd.callbacks.rank_monitor.summaries import MIN_ROWS

MIN_DURATION = 10
"""Steps for which a collapse must persist while training continues."""
MAX_DURATION = 100
"""Steps for which all batches are observed, in search of one with different samples."""
PATIENCE = 200
"""Steps after which features count that have never varied: layers may be initialized near zero."""
FINAL_PATIENCE = 20
"""The same at the end of a run."""
FEW_DIMENSIONS = 16
"""No rank from this one on is low, however wide the output."""


class Mode(Enum):
    """The kind of step that ran a batch."""

    TRAINING = "training"
    VALIDATION = "validation"


class Outcome(Enum):
    """What a batch has shown."""

    VARYING = "varying"
    COLLAPSED = "collapsed"
    PARTLY_CONSTANT = (
        "partly_constant"  # an input or output is nearly constant, or is in one head only
    )
    NOISY = "noisy"  # the variation may be that of dropout
    AMBIGUOUS = "ambiguous"  # the variation may be that between positions
    EARLY_STATISTICS = "early_statistics"  # which may be why a validation looks collapsed
    UNSEEN_END = "unseen_end"  # a last layer showed no input
    EQUAL_INPUTS = "equal_inputs"
    NO_FEATURES = "no_features"  # no last layer had a learned input, or showed an output


class Use(Enum):
    """What a training step does with the output of a layer, as its graph shows."""

    LABELS = "labels"  # it scores the units against class labels
    SOFTMAX = "softmax"  # it turns them into probabilities, such as those of clusters or actions
    OTHER = "other"


class OutputRank(NamedTuple):
    """The effective rank (RankMe) of a last layer's output in one batch.

    Attributes:
        module: The name of the layer's module.
        rank: NaN if the output is not finite.
        width: The number of units.
        num_rows: The number of samples, tokens or pixels that were compared.
        has_one_top_unit: Whether the same unit is the largest in all rows.
        use: The value of a :class:`Use`.
    """

    module: str
    rank: float
    width: int
    num_rows: int
    has_one_top_unit: bool
    use: str = Use.OTHER.value

    @property
    def is_one_cluster(self) -> bool:
        """Whether many rows, which have no labels, all give the highest probability to the same unit."""
        return Use(self.use) is Use.SOFTMAX and self.has_one_top_unit and self.num_rows >= MIN_ROWS

    @property
    def is_low(self) -> bool:
        """Whether few of many dimensions are in use; logits need no more, as long as they predict different classes."""
        if isnan(self.rank):
            return False
        if Use(self.use) is Use.LABELS and not self.has_one_top_unit:
            return False
        few = min(self.width / 8, self.num_rows / 4, FEW_DIMENSIONS)
        return self.rank < few or self.is_one_cluster


@dataclass(slots=True)
class Check:
    """The outcome of one batch.

    Attributes:
        step: The optimizer step.
        layer: The layer or output that the outcome is about: of a collapse, the first one that shows it.
        variation: The largest variation at the input of a last layer; of a collapse, that of what has collapsed.
        num_layers: The number of layers that have collapsed, or else of those whose learned input varies.
        is_zero: Whether the input of ``layer`` is zero.
        knows_samples: Whether the dimension of the samples was known in the last layers.
        is_output: Whether ``layer`` names an output.
    """

    outcome: Outcome
    step: int
    layer: str = ""
    variation: float | None = None
    num_layers: int = 0
    is_zero: bool = False
    knows_samples: bool = False
    is_output: bool = False


@dataclass(slots=True)
class Streak:
    """Successive batches of one mode that have shown a collapse.

    Attributes:
        since: The step of the first one.
        has_fallen: Whether the variation is far below an earlier one.
        is_stuck: Whether it counts only after ``PATIENCE`` steps. The variation is far below the limit and has not
            grown since the first batch of the run, or it has fallen in a way that a young model may undo.
        is_confirmed: Whether the collapse was certain while training continued.
        is_total: Whether it reaches all last layers.
        has_mixed_samples: Whether the samples differed in all that they do elsewhere, such as their class.
        uses_running_statistics: Whether these batches were normalized otherwise than those of training.
    """

    since: int
    num_batches: int = 0
    has_fallen: bool = False
    is_stuck: bool = False
    is_confirmed: bool = False
    is_total: bool = True
    has_mixed_samples: bool = True
    uses_running_statistics: bool = False


@dataclass(slots=True)
class Verdict:
    """All that the findings need; it does not grow with the model.

    Attributes:
        checks: The latest informative batch of each mode.
        streaks: The collapses that these batches continue.
        first_collapse: The step at which the first confirmed collapse began.
        ranks: The ranks of the outputs in the latest batch of each mode that had any.
    """

    checks: dict[Mode, Check] = field(default_factory=dict)
    streaks: dict[Mode, Streak] = field(default_factory=dict)
    first_collapse: int | None = None
    ranks: dict[Mode, list[OutputRank]] = field(default_factory=dict)

    @property
    def is_confirmed(self) -> bool:
        """Whether a collapse was certain while training continued, and has not ended."""
        return any(streak.is_confirmed for streak in self.streaks.values())

    @property
    def needs_validation_ranks(self) -> bool:
        """Whether noise may have raised the ranks of the training batches."""
        return self.outcome(Mode.TRAINING) is not Outcome.VARYING

    def outcome(self, mode: Mode) -> Outcome | None:
        """Return what the latest informative batch of a mode has shown."""
        return self.checks[mode].outcome if mode in self.checks else None

    def is_certain(self, mode: Mode, end: int | None) -> bool:
        """Return whether the streak of a mode is a collapse; ``end`` is the last step, once training has ended."""
        streak = self.streaks[mode]
        if streak.is_confirmed:
            return True
        patience = PATIENCE if end is None else FINAL_PATIENCE
        is_stuck = streak.is_stuck and self.checks[mode].step >= patience
        is_abnormal = streak.has_mixed_samples and (streak.has_fallen or is_stuck)
        return is_abnormal and self._persists(mode, end)

    def collapsed_mode(self, end: int | None) -> Mode | None:
        """Return the mode that has shown a certain collapse first, if any has."""
        certain = [mode for mode in self.streaks if self.is_certain(mode, end)]
        return min(certain, key=lambda mode: self.streaks[mode].since, default=None)

    def awaits_training_batch(self, step: int) -> bool:
        """Return whether the training batch after a step may confirm or refute a collapse that is not certain yet."""
        training = self.checks.get(Mode.TRAINING)
        observed_at = -1 if training is None else training.step
        if Mode.VALIDATION in self.streaks and observed_at <= self.checks[Mode.VALIDATION].step:
            return step < self.checks[Mode.VALIDATION].step + MIN_DURATION
        if (streak := self.streaks.get(Mode.TRAINING)) is None:
            return False
        if streak.is_stuck and observed_at < PATIENCE <= step + 1 <= PATIENCE + MIN_DURATION:
            return True
        is_open = observed_at < streak.since + MIN_DURATION or not streak.has_mixed_samples
        return is_open and step < streak.since + MAX_DURATION

    def state_dict(self) -> dict[str, Any]:
        """Return the verdict as numbers and strings."""
        return {
            "checks": {
                mode.value: asdict(check) | {"outcome": check.outcome.value}
                for mode, check in self.checks.items()
            },
            "streaks": {mode.value: asdict(streak) for mode, streak in self.streaks.items()},
            "first_collapse": self.first_collapse,
            "ranks": {mode.value: list(map(list, ranks)) for mode, ranks in self.ranks.items()},
        }

    @classmethod
    def from_state_dict(cls, state_dict: dict[str, Any]) -> Verdict:
        """Restore :meth:`state_dict`."""
        checks = {
            Mode(mode): Check(**check | {"outcome": Outcome(check["outcome"])})
            for mode, check in state_dict["checks"].items()
        }
        streaks = {Mode(mode): Streak(**streak) for mode, streak in state_dict["streaks"].items()}
        ranks = {
            Mode(mode): [OutputRank(*fields) for fields in rows]
            for mode, rows in state_dict.get("ranks", {}).items()
        }
        return cls(checks, streaks, state_dict["first_collapse"], ranks)

    def _persists(self, mode: Mode, end: int | None) -> bool:
        """Return whether a streak has lasted, or no further batch could tell more."""
        streak = self.streaks[mode]
        check = self.checks[mode]
        if check.step >= streak.since + MIN_DURATION:
            return True
        is_final = end is not None and end < check.step + MIN_DURATION
        if mode is Mode.TRAINING:
            # The final model stays as it is. But a batch may have had its features dropped, and two a branch.
            return is_final and streak.is_total and streak.num_batches > 1
        training_varies = self.outcome(Mode.TRAINING) is Outcome.VARYING
        if streak.uses_running_statistics:
            # Statistics that lag for a moment can saturate an output.
            return is_final or not (training_varies or check.is_output)
        return not training_varies
