"""The arguments of the averaging strategies, and what those that are ``auto`` become in a new or resumed run."""

from __future__ import annotations

import math
import sys
from abc import ABC
from collections.abc import Iterable, Mapping
from typing import Any, Literal, NamedTuple, TypeAlias

from lightning.pytorch.utilities import rank_zero_warn

from lightning_sgd._inputs.validation import expect, expect_one_of, expect_whole, warn_no_effect
from lightning_sgd._planning.round_costs import MAX_PRODUCT, advised_periods
from lightning_sgd._run.finding import Finding
from lightning_sgd.functional.distributed.local_sgd import PeriodSchedule
from lightning_sgd.functional.distributed.outer_optimizer import (
    MakeOptimizer,
    OuterOptimizerName,
    describe_outer_step,
    due_fragments,
    read_outer_optimizer,
)
from lightning_sgd.functional.distributed.quantization import Compression
from lightning_sgd.strategies._averaging.buffer_means import BufferPolicy
from lightning_sgd.strategies._averaging.optimizer_state import OptimizerStatePolicy
from lightning_sgd.strategies._averaging.scaled_step import RAISE_IT, ScaledStep
from lightning_sgd.strategies._checkpoints.contents import KEY, layout_of
from lightning_sgd.strategies._core.unwrapped import UnwrappedStrategy
from lightning_sgd.strategies._weights.parameters import OptimizerParameters

Auto: TypeAlias = Literal["auto"]


class SavedRun(NamedTuple):
    """The state of the strategy in a checkpoint: that of all ranks, and that of the first."""

    num_replicas: int
    shared: Mapping[str, Any]
    own: Mapping[str, Any]

    @property
    def has_choices(self) -> bool:
        """Whether they were stored, as they are since 0.8.0."""
        return "choices" in self.shared

    @property
    def choices(self) -> Mapping[str, Any]:
        """The stored choices, or the defaults of the releases that stored none."""
        earlier = {
            "lr_compensation": "lr_factors" in self.shared,
            "optimizer_state": "keep",
            "period": 8,
            "drift_correction": "drift_correction" in self.own,
            "measures_anchor": False,
        }
        choices: Mapping[str, Any] = self.shared.get("choices", earlier)
        return choices


def saved_run(checkpoint: Mapping[str, Any]) -> SavedRun | None:
    """Read a well-formed checkpoint; ``None`` if none of our strategies has written it."""
    if (content := checkpoint.get(KEY)) is None:
        return None
    return SavedRun(
        num_replicas=content["num_ranks"] // layout_of(checkpoint).ranks_per_replica,
        shared=content.get("shared", {}),
        own=content["ranks"][0][KEY].get("own", {}),
    )


class ScheduledStrategy(UnwrappedStrategy, ABC):
    """Checks and describes when and how models are averaged, and decides what the arguments leave open.

    Args:
        buffers: What happens to buffers when models are averaged.
        optimizer_state: What happens to each rank's optimizer state in a round.
        lr_compensation: Whether to lengthen normalized steps by as much as averaging shortens them.
        drift_correction: Whether to correct each gradient by its replica's deviation from the mean.
        **settings: Those of the base class.

    Attributes:
        state_policy: The ``optimizer_state`` of this run; :meth:`choose` decides it if the argument is ``auto``.
        lr_compensation: Likewise.
        drift_correction: Likewise; it stays ``auto`` in a run that decides by measurement.
    """

    compression: Compression | None = None
    make_outer: MakeOptimizer | None = None
    drift_correction: bool | Auto = False
    period: int | dict[int, int] | None = None
    schedule = PeriodSchedule(None)
    warmup_steps = 0
    fragments = 1

    def __init__(
        self,
        *,
        buffers: BufferPolicy,
        optimizer_state: OptimizerStatePolicy | Auto,
        lr_compensation: bool | Auto = False,
        drift_correction: bool | Auto = False,
        **settings: Any,
    ) -> None:
        super().__init__(**settings)
        expect_one_of(buffers, BufferPolicy, "buffers", "The default is 'auto'.")
        remedy = "The default is 'auto'."
        expect_one_of(optimizer_state, OptimizerStatePolicy | Auto, "optimizer_state", remedy)
        switches = {"lr_compensation": lr_compensation, "drift_correction": drift_correction}
        remedy = "Write True and False without quotes."
        for name, value in switches.items():
            is_valid = isinstance(value, bool) or value == "auto"
            expect(is_valid, name, "True, False or 'auto'", value, remedy)
        given = {"optimizer_state": optimizer_state, **switches}
        self._automatic = {name for name, value in given.items() if value == "auto"}
        self.buffer_policy = buffers
        self.state_policy: OptimizerStatePolicy = (
            "keep" if optimizer_state == "auto" else optimizer_state
        )
        self.lr_compensation = lr_compensation is True
        self.drift_correction = drift_correction is True

    def _set_rounds(
        self,
        period: int | dict[int, int] | None,
        outer: OuterOptimizerName | MakeOptimizer,
        outer_lr: float | None,
        fragments: int,
        compression: Compression | None,
    ) -> None:
        self.make_outer = read_outer_optimizer(outer, outer_lr)
        if self.make_outer is not None and self.lr_compensation:
            self.lr_compensation = False
            warn_no_effect(
                "`lr_compensation` has no effect with an outer optimizer, which does not reduce the effective "
                "learning rate."
            )
        if outer_lr is not None and outer not in ("nesterov", "adam"):
            warn_no_effect("`outer_lr` applies only to 'nesterov' and 'adam'; remove it.")
        expect_whole(fragments, 1, "fragments", "The default is 1.")
        self.outer_lr = outer_lr
        self.fragments = fragments
        self.compression = compression
        self._set_period(period)
        if compression is not None:
            remedy = "Omit it to send 32 bits per weight."
            expect_one_of(compression, Compression, "compression", remedy)
        if period is None:
            expected = "'average' without a period"
            remedy = "Set a period, such as 8."
            expect(self.make_outer is None, "outer_optimizer", expected, outer, remedy)
            remedy = "Only rounds are compressed, not the final average. Set a period, such as 32."
            expect(compression is None, "compression", "null without a period", compression, remedy)
        remedy = "Raise the period, or lower the number of fragments."
        fits = fragments == 1 or (isinstance(period, int) and fragments <= period)
        expect(fits, "fragments", "1, or at most `period` if that is constant", fragments, remedy)
        self._choose_for_rounds({})

    def _set_period(self, period: int | dict[int, int] | None) -> None:
        self.period = period
        self.schedule = PeriodSchedule(period)
        self._longest_period = longest_period(self.schedule, self.fragments)

    def _due_fragment(self, replica: OptimizerParameters) -> int | None:
        """Return the fragment whose period has ended with this step, if any."""
        if self.fragments == 1:
            return 0 if self.schedule.is_due(replica.num_steps, replica.num_since) else None
        step = replica.num_steps - self.warmup_steps
        period = self.schedule.table[0]
        return next(iter(due_fragments(step, period or 1, self.fragments)), None)

    def _num_periods(self, replica: OptimizerParameters) -> int:
        """Count the periods since the warm-up, as if all had the present length."""
        period = self.schedule.period(replica.num_steps) or 1
        return (replica.num_steps - self.warmup_steps) // period

    def _describe_exchange(self) -> str:
        parts = f" in {self.fragments} fragments" if self.fragments > 1 else ""
        return parts if self.compression is None else f"{parts} as {self.compression}"

    def _describe_rounds(self) -> str:
        table = self.schedule.table.items()
        (_, first), *later = table
        every = "step" if first == 1 else f"{first} steps"
        if later:
            every = ", ".join(f"{h} steps from step {k}" for k, h in table)
        outer = "" if self.make_outer is None else f", then {describe_outer_step(self.make_outer)}"
        return f"averaged every {every}{self._describe_exchange()}{outer}"

    def _expect_period(self) -> None:
        """Reject what acts at the end of a period, if there is none."""
        if self.period is not None:
            return
        remedy = "It acts when all models are averaged. Set a period, such as 4."
        for name in "drift_correction", "lr_compensation":
            expect(not getattr(self, name), name, "false without a period", True, remedy)
        is_matched = self.state_policy == "match"
        expect(not is_matched, "optimizer_state", "'keep' without a period", "match", remedy)

    def _warn_of_long_period(self) -> None:
        count = self.num_replicas
        period = self.schedule.period(sys.maxsize)
        advised, longest = advised_periods(count)
        if period and period > longest:
            rank_zero_warn(
                f"A period of {period} is long for {count} replicas: our study ends at a product of {MAX_PRODUCT}, "
                f"and the loss grew with the period. Pass `period={advised}` to {type(self).__name__}, or "
                "form fewer replicas, as with `ranks_per_replica='node'`."
            )

    # Arguments that are `auto`.

    def choose(self, checkpoint: Mapping[str, Any] | None) -> None:
        """Keep the choices of a run of this strategy that is resumed, and otherwise make new ones."""
        saved = None if checkpoint is None else saved_run(checkpoint)
        is_continued = saved is not None and self._continues(saved)
        self._choose(saved if is_continued else None)

    def _continues(self, saved: SavedRun) -> bool:
        # Earlier releases left no trace of the compensation on a single replica.
        is_known = saved.has_choices or saved.num_replicas > 1 or self.num_replicas == 1
        return is_known and self._has_written(saved)

    def _has_written(self, saved: SavedRun) -> bool:
        return saved.own.keys() >= set(self.own_keys)

    def _choose(self, saved: SavedRun | None) -> None:
        self._choose_for_rounds({} if saved is None else saved.choices)

    def _choose_for_rounds(self, choices: Mapping[str, Any]) -> None:
        """Turn on what acts at the end of a period, where that is possible and no earlier choice stands."""
        has_rounds = self.period is not None
        if "optimizer_state" in self._automatic:
            self.state_policy = choices.get("optimizer_state", "match" if has_rounds else "keep")
        if "lr_compensation" in self._automatic:
            is_possible = has_rounds and self.make_outer is None
            self.lr_compensation = is_possible and choices.get("lr_compensation", True)
        if "drift_correction" in self._automatic:
            self.drift_correction = has_rounds and choices.get("drift_correction", "auto")

    def _choices(self) -> dict[str, Any]:
        """Return what :meth:`choose` reads from a checkpoint."""
        return {
            "lr_compensation": self.lr_compensation,
            "optimizer_state": self.state_policy,
            "drift_correction": self.drift_correction,
        }

    def _advise_on_compensation(self, steps: Iterable[ScaledStep]) -> list[Finding]:
        """Say why the automatic setting does not compensate an optimizer that may need it."""
        if "lr_compensation" not in self._automatic or self.num_replicas == 1:
            return []
        for scaled in steps:
            if (scaled.normalizes() and not self.lr_compensation) or scaled.failure:
                reason, action = self._why_uncompensated(scaled)
                name = type(scaled.optimizer).__name__
                # No warning, since the learning rate may have been tuned for this strategy.
                finding = Finding(
                    severity="info",
                    code="shortened_steps",
                    summary=f"the learning rate of {name} is not compensated for averaging, because {reason}.",
                    action=action,
                )
                return [finding]
        return []

    def _why_uncompensated(self, scaled: ScaledStep) -> tuple[str, str | None]:
        """Return the reason, and the remedy if there is one."""
        if self.make_outer is not None:
            return "the outer optimizer sets the length of the steps", None
        if scaled.failure:
            return scaled.failure, RAISE_IT
        if self.period is None:
            return "the factor is measured at the end of a period", "Set a `period` to turn it on."
        return "the checkpoint was trained without it", "Pass `lr_compensation=True` to turn it on."


def longest_period(schedule: PeriodSchedule, fragments: int) -> float:
    """Return the most steps between two rounds."""
    return max(period or math.inf for period in schedule.table.values()) / fragments


def describe_warm_up(num_steps: int) -> str:
    """Describe the warm-up, at the beginning of the start message.

    Example:
        >>> describe_warm_up(5) + "averaged every step", describe_warm_up(0)
        ('exchanged as gradients for 5 steps, then averaged every step', '')
    """
    return f"exchanged as gradients for {num_steps} steps, then " if num_steps else ""
