"""The base of strategies in which every rank trains its own model and models are averaged from time to time."""

from __future__ import annotations

import math
import sys
from abc import ABC
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from lightning.pytorch.utilities import rank_zero_info, rank_zero_warn
from torch import Tensor, nn

from lightning_sgd._inputs.validation import (
    Words,
    expect,
    expect_one_of,
    expect_whole,
    warn_no_effect,
)
from lightning_sgd._lightning.loops import skips_backward
from lightning_sgd._planning.round_costs import MAX_PRODUCT, MIN_REPLICAS, advised_periods
from lightning_sgd._run.finding import Finding
from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd.callbacks._monitoring.batch_norms import batch_norms
from lightning_sgd.functional.distributed.local_sgd import PeriodSchedule
from lightning_sgd.functional.distributed.outer_optimizer import (
    MakeOptimizer,
    OuterOptimizerName,
    describe_outer_step,
    due_fragments,
    read_outer_optimizer,
)
from lightning_sgd.functional.distributed.quantization import Compression
from lightning_sgd.functional.distributed.traffic import PeakBytes
from lightning_sgd.strategies._averaging.choices import Auto, SavedRun, saved_run
from lightning_sgd.strategies._averaging.compensation import RAISE_IT, ScaledStep
from lightning_sgd.strategies._averaging.drift_control import NUM_KEPT_COPIES, DriftControl
from lightning_sgd.strategies._averaging.fresh_statistics import FreshStatistics
from lightning_sgd.strategies._averaging.gradient_means import average_gradients, average_inside
from lightning_sgd.strategies._averaging.mean_model import (
    BufferPolicy,
    MeanModel,
    OptimizerStatePolicy,
)
from lightning_sgd.strategies._averaging.moment_matching import MomentMatching, second_moments
from lightning_sgd.strategies._averaging.rounds import Rounds, RoundSettings, refuse_on_shards
from lightning_sgd.strategies._checkpoints import contents
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.fingerprints import short_hash
from lightning_sgd.strategies._comm.finite_means import FiniteCounterparts
from lightning_sgd.strategies._comm.replica_groups import (
    Counterparts,
    ReplicaGroup,
    side_connection,
)
from lightning_sgd.strategies._core.step import Phase
from lightning_sgd.strategies._core.unwrapped import InitialWeights, StartMethod, UnwrappedStrategy
from lightning_sgd.strategies._guards.optimizer_checks import MasterWeightCheck, SharedUpdateCheck
from lightning_sgd.strategies._guards.reload_watch import ReloadWatch
from lightning_sgd.strategies._weights.agreement import verify_trainable
from lightning_sgd.strategies._weights.buffers import FollowedBuffers
from lightning_sgd.strategies._weights.parameters import OptimizerParameters
from lightning_sgd.strategies._weights.replica_layout import refuse_other_shards

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup

__all__ = ["InitialWeights", "ParameterAveragingStrategy", "StartMethod"]


class ParameterAveragingStrategy(UnwrappedStrategy, ABC):
    """Trains one model per replica, without a wrapper; gradients are averaged only inside a replica.

    A subclass says what happens after an optimizer step (:meth:`after_step`), mostly by calling :meth:`average`. This
    class owns the mean of the models, with buffers and optimizer state, and what each rank needs to resume.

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

    averaged_model: MeanModel | None
    compression: Compression | None = None
    make_outer: MakeOptimizer | None = None
    drift_correction: bool | Auto = False
    period: int | dict[int, int] | None = None
    _has_changed = False  # whether this step has frozen or unfrozen a layer
    _drift: DriftControl | None = None
    warmup_steps = 0
    fragments = 1
    _takes_shards = True

    against_sync_batchnorm = "That suffices: the running statistics are averaged by default."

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
        self._rounds = Rounds([], RoundSettings())
        self._peak_bytes = PeakBytes()
        self._scaled_steps: dict[OptimizerParameters, ScaledStep] = {}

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

    def model_to_average(self, replica: OptimizerParameters) -> Sequence[Tensor] | None:
        """Return this rank's model as it enters the averaged model; ``None`` for the parameters themselves."""
        return None

    @property
    def replicas(self) -> list[OptimizerParameters]:
        """What this rank trains, one per optimizer; empty outside of training."""
        return [] if self.averaged_model is None else self.averaged_model.replicas

    def average(self, replica: OptimizerParameters, *, measure: bool = False) -> Tensor | None:
        """Continue on all ranks from the mean of their weights."""
        assert self.averaged_model is not None
        return self.averaged_model.average(replica, measure=measure)

    def describe_alone(self) -> MessageLike:
        """Say nothing: the mean of one model is that model."""
        return ""

    def make_averaged_model(self) -> MeanModel:
        """Create the mean of the models, and with it the replicas."""
        return MeanModel(
            self.exchange,
            self.optimizers,
            list(self._module.parameters()),
            FollowedBuffers(self._module, by_kind=self.buffer_policy == "auto"),
            self.model_to_average,
            self.buffer_policy,
            self.state_policy,
        )

    @property
    def _needs_peers(self) -> bool:
        return super()._needs_peers or self.compression is not None

    def _make_peers(self, group: ProcessGroup, inside: ReplicaGroup | None) -> Counterparts:
        return FiniteCounterparts(
            self._timeout,
            group=group,
            inside=inside,
            is_sharded=self._layout.is_sharded,
            in_background=self.in_background,
            device=self.root_device,
        )

    @property
    def _peers(self) -> Collectives | None:
        """What connects the replicas; ``None`` if there is only one."""
        return None if self.exchange is None or self.num_replicas == 1 else self.exchange.peers

    def _round_settings(self) -> RoundSettings:
        tables = (
            x for x in self._module.modules() if isinstance(x, nn.Embedding | nn.EmbeddingBag)
        )
        return RoundSettings(
            peers=self._peers,
            shards=self._layout.inside if self._layout.is_sharded else None,
            make_outer=self.make_outer,
            num_fragments=self.fragments,
            compression=self.compression,
            in_background=self.in_background,
            start_sums=self.exchange.start_sums if self.exchange and self._peers else None,
            is_measured=self._is_measured,
            module=self._module if self.is_global_zero else None,
            padded=[p for x in tables if x.padding_idx is not None for p in x.parameters()],
        )

    def _make_rounds(self) -> Rounds:
        """Create the rounds of this rank; by default only their measurements."""
        return Rounds(self.replicas, self._round_settings(), None)

    def _distance_metric(self, key: str, parts: Collection[Tensor | None]) -> dict[str, float]:
        """Combine norms into that of the replica, if all were measured; its ranks call this together."""
        norms = [float(part) for part in parts if part is not None]
        if not parts or len(norms) < len(parts):
            return {}
        norm = math.hypot(*norms)
        if self._layout.inside is not None and self._layout.is_sharded:
            norm = math.sqrt(self._layout.inside.add_up(norm**2, self.num_replica_steps))
        return {key: norm}

    @property
    def replaces_all_reduce(self) -> bool:
        if self._layout.inside is not None and not self._layout.is_sharded:
            return True
        return self.num_replicas > 1 and any(r.num_steps < self.warmup_steps for r in self.replicas)

    @property
    def needs_gradients(self) -> bool:
        is_forced = self.drift_correction is True and self._drift is not None
        return self.replaces_all_reduce or is_forced

    def _defer_joint_round(self) -> None:
        self._rounds.is_in_batch = True

    def _run_joint_round(self) -> None:
        """Average the parameters that several optimizers hold, after all steps of the batch."""
        self._rounds.is_in_batch = False
        if self._rounds.is_joint_due:
            self._phases.run_late_round(self._rounds.synchronize_joint)
            self._peak_bytes.end_step(self.traffic)

    def before_step(self, replica: OptimizerParameters) -> None:
        """Average the gradients inside the replica, unless FSDP2 has; during the warm-up, also between replicas.

        After the warm-up, measure their skew, or correct them for it.
        """
        self._peak_bytes.begin_step(self.traffic)
        if self._layout.inside is not None and not self._layout.is_sharded:
            average_inside(self._layout.inside, replica)
        if self._is_warming_up(replica):
            assert self._peers is not None
            average_gradients(self._peers, replica, self._phases)
            assert self.averaged_model is not None
            self.averaged_model.copy_buffers()
        elif self._drift is not None:
            self._drift.before_step(replica)

    def _is_warming_up(self, replica: OptimizerParameters) -> bool:
        return replica.num_steps < self.warmup_steps and self._peers is not None

    def _stepping_together(self, replica: OptimizerParameters) -> Collectives | None:
        return self.exchange if self._is_warming_up(replica) else self._layout.inside

    @property
    def _needs_equal_start(self) -> bool:
        """Whether the method assumes equal initial weights; plain averaging does not."""
        return self._rounds.has_origin or self.warmup_steps > 0 or self._replica_size > 1

    def is_empty_step(self, replica: OptimizerParameters) -> bool:
        """Tell whether no rank has a gradient, unless training never had any; only ranks without one wait."""
        if skips_backward(self._trainer):
            return True
        has_gradients = any(param.grad is not None for param in replica.listed)
        replica.had_gradients |= has_gradients
        is_empty = replica.had_gradients and not has_gradients
        if self.averaged_model is None or (roll_call := self.averaged_model.roll_call) is None:
            return is_empty and self.exchange is None
        if not is_empty:
            roll_call.pass_step(is_quiet=True)
        return is_empty and not roll_call.find_absent()

    def after_empty_step(self, replica: OptimizerParameters) -> None:
        """Expect different weights, since such a step follows the loading of each rank's own average."""
        replica.is_shared = False

    def on_train_start(self) -> None:
        """Say if the period is too long or a further ``fit`` starts the method anew, and write the start message."""
        if self.num_replicas > MIN_REPLICAS and self._reports_factor():
            self._warn_of_long_period()
        trainer = self._trainer
        has_outer = self.make_outer is not None
        if (
            has_outer
            and trainer.global_step
            and not trainer.ckpt_path
            and not self.num_replica_steps
        ):
            rank_zero_info(
                f"{type(self).__name__}: a further `fit` resets the outer optimizer, like the inner one. Pass "
                "`ckpt_path` to resume exactly."
            )
        if self._statistics is not None:
            self._statistics.attach()
        super().on_train_start()

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        """Show the batch to the estimate of the batch statistics."""
        super().on_train_batch_start(batch, batch_idx)
        if self._statistics is not None:
            self._statistics.note_batch(batch)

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

    @property
    def _overwrites_weights(self) -> bool:
        return self.num_replicas > 1

    @property
    def _combines_state(self) -> bool:
        """Whether a round does to the optimizer state what it does to the weights."""
        return False

    def begin(self) -> None:
        """Reset everything for a new run."""
        super().begin()
        if self._layout.is_sharded:
            refuse_on_shards(self.make_outer)
        self._rounds = self._make_rounds()
        self._peak_bytes = PeakBytes()
        if self.state_policy == "match" and self._peers is not None:
            self._rounds.matchings = [self._make_matching(x, self._peers) for x in self.replicas]
        self._scaled_steps = {}
        self._drift = self._make_drift_control()
        if self.make_outer is not None and batch_norms(self._module):
            assert self.averaged_model is not None
            is_averaged = self.buffer_policy in ("auto", "average")
            self.averaged_model.statistics = FreshStatistics(self._trainer, is_averaged=is_averaged)
        step = self._phases
        step.join(Phase.BEFORE_UPDATE, self._follow_origins)
        if self.num_replicas > 1:
            # A checkpoint may be of more replicas.
            self._largest_factor = math.sqrt(self.num_replicas)
            step.join(Phase.UPDATE, self._compensate)
        if len(self.replicas) > 1:
            step.join(Phase.BATCH_START, self._defer_joint_round)
            step.join(Phase.AFTER_TRAINING_STEP, self._run_joint_round)

    @property
    def _statistics(self) -> FreshStatistics | None:
        return None if self.averaged_model is None else self.averaged_model.statistics

    def _make_matching(self, replica: OptimizerParameters, peers: Collectives) -> MomentMatching:
        return MomentMatching(
            replica,
            peers,
            self._layout.inside,
            is_sharded=self._layout.is_sharded,
            is_compressed=self.compression is not None,
            is_delayed=self._rounds.are_delayed,
        )

    def take_over(self, replica: OptimizerParameters) -> None:
        """Watch the first steps of an optimizer for master weights, and for updates that it sends to other ranks."""
        name = type(self).__name__
        step = self._phases
        # The start message says why the automatic setting leaves out one of the first optimizers.
        is_announced = "lr_compensation" in self._automatic and not self._reporter.is_running
        warns = self.lr_compensation and not is_announced
        self._scaled_steps[replica] = ScaledStep(replica.optimizer, warns=warns)
        if self._overwrites_weights and self.is_global_zero:
            copies = MasterWeightCheck(name, combines_state=self._combines_state)
            step.join(Phase.AFTER_UPDATE, copies.compare, replica)
        if self.exchange is not None and self.num_replicas > 1:
            updates = SharedUpdateCheck(name, self.exchange, step.scope, self.warmup_steps)
            step.join(Phase.UPDATE, updates.watch, replica)
            step.join(Phase.AFTER_UPDATE, updates.compare, replica)

    @property
    def _has_state(self) -> bool:
        """Whether a single replica keeps something that belongs to its earlier weights."""
        return self._rounds.has_origin

    def make_reload_watch(self) -> ReloadWatch | None:
        """Watch the weights, unless a single replica trains as it would without this strategy."""
        assert self.averaged_model is not None
        if self.num_replicas == 1 and not self._has_state:
            return None
        ranks = self.exchange, self.averaged_model.roll_call
        first = self.warmup_steps if self._distorts_edits else math.inf
        return ReloadWatch(self._module, self.replicas, *ranks, warns_after=first)

    @property
    def _distorts_edits(self) -> bool:
        """Whether an edit of all replicas leads to other weights than it has written."""
        return self.make_outer is not None or self._rounds.are_delayed

    @property
    def has_gradient_state(self) -> bool:
        return self._drift is not None and bool(self._drift.corrections)

    def uses_earlier_weights(self, replica: OptimizerParameters) -> bool:
        """Tell whether this step ends a round that has an origin or a drift correction."""
        has_state = self._rounds.has_origin or self.has_gradient_state
        return has_state and self._due_fragment(replica) is not None

    def restart(self, reloaded: list[Tensor]) -> None:
        """Start the rounds anew from the reloaded weights, or from their mean if the ranks have loaded their own."""
        exchange = self.exchange
        differ = exchange is not None and bool(exchange.differing(reloaded, self.num_replica_steps))
        self._rounds.restart(set(reloaded), differ and not self._rounds.settings.is_elastic)
        if self._drift is not None:
            self._drift.restart(set(reloaded))
        for replica in self.replicas:
            replica.is_shared &= not differ

    def teardown(self) -> None:
        """Free the buffers."""
        for meter in self._rounds.meters:
            for displacement in meter.displacements.values():
                displacement.release()
        if self._statistics is not None:
            self._statistics.release()
        super().teardown()

    def finalize(self) -> None:
        """Leave the mean on every rank. A run that resumes from it begins a new measurement."""
        super().finalize()
        for meter in self._rounds.meters:
            meter.displacements = {}

    def follow_parameters(self, replica: OptimizerParameters) -> None:
        """Follow frozen and unfrozen layers, and check that all ranks do: rounds need equally long buffers."""
        before = replica.tensors
        replica.update()
        self._has_changed = replica.tensors is not before
        if self._has_changed:
            self._rounds.restrict_measurements(replica)
        if self._layout.is_sharded and replica.tensors is not before:
            refuse_other_shards(self._module, self._layout.mesh, type(self).__name__)
        if self.averaged_model is None or (roll_call := self.averaged_model.roll_call) is None:
            return
        if replica.tensors is before:
            roll_call.pass_step()
            return
        absent = roll_call.find_absent()
        got = Words(
            f"a change on rank {self.global_rank} after step {replica.num_steps}, but none on ranks {absent}"
        )
        remedy = "Freeze and unfreeze layers on all ranks in the same step."
        expect(not absent, "requires_grad", "the same on all ranks", got, remedy)
        verify_trainable(self.exchange, self._module, replica.tensors)
        self.averaged_model.settle(replica, before, self._module)

    def _follow_origins(self, replica: OptimizerParameters) -> None:
        if replica.num_steps >= self.warmup_steps and not self._rounds.have_begun:
            self._begin_origins(replica, self._rounds.without_origin(replica))

    def _begin_origins(self, replica: OptimizerParameters, new: list[Tensor]) -> None:
        """Give all ranks the same origin, also of parameters that each has initialized or perturbed by itself."""
        is_equal = not (self._has_changed or self._phases.has_hooks)
        is_equal = not new or (is_equal and {*self._module.parameters()}.issuperset(new))
        if not is_equal and self.exchange is not None and self._peers is not None:
            mine = short_hash(str(self.exchange.checksums(new)).encode())
            is_equal, _ = self.exchange.meet(Purpose.STATE, replica.num_steps, mine)
        self._rounds.begin_step(replica, may_differ=not is_equal)

    # Compensation of the learning rate.

    def compensates(self) -> bool:
        """Tell whether any optimizer's steps are scaled."""
        return self._is_measured()

    @property
    def _uses_measured_factor(self) -> bool:
        return self.lr_compensation and self.num_replicas > 1

    def _is_measured(self) -> bool:
        """Tell whether an optimizer needs the factor. Under SGD, nothing is sampled or sent for it."""
        steps = self._scaled_steps.values()
        return self._uses_measured_factor and any(each.normalizes() for each in steps)

    def _lr_factor(self, replica: OptimizerParameters) -> float:
        return min(self._rounds.meter_of(replica).factor, self._largest_factor)

    def _compensate(self, replica: OptimizerParameters) -> None:
        if not self._is_measured():
            return
        if replica.is_shared and replica.num_steps >= self.warmup_steps:
            self._rounds.begin_measurement(replica)
        scaled = self._scaled_steps[replica]
        self._phases.scope.callback(scaled.scale(self._lr_factor(replica), scaled.kinds()))

    def _reports_factor(self) -> bool:
        """Tell whether the factor is applied, or was asked for."""
        is_requested = self._uses_measured_factor and "lr_compensation" not in self._automatic
        return is_requested or self._is_measured()

    def _describe_compensation(self) -> str:
        if not self._reports_factor():
            return ""
        decisions = dict.fromkeys(each.describe() for each in self._scaled_steps.values())
        return f". The learning rate is {', '.join(decisions)}"

    def _introduction(self) -> MessageLike:
        introduction = super()._introduction()
        if any(second_moments(each.replica) for each in self._rounds.matchings):
            introduction += detail("; second moments are matched")
        return introduction + self._describe_compensation()

    def _opening_advice(self) -> list[Finding]:
        """Say why the automatic setting does not compensate an optimizer that may need it; a collective."""
        if "lr_compensation" not in self._automatic or self.num_replicas == 1:
            return []
        for scaled in self._scaled_steps.values():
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

    def _compensation_metrics(self) -> dict[str, float]:
        if not self._reports_factor():
            return {}
        factors = [self._lr_factor(x) for x in self.replicas if self._scaled_steps[x].normalizes()]
        return {"comm/lr_factor": max(factors, default=1.0)}

    # Correction of the drift.

    def _make_drift_control(self) -> DriftControl | None:
        if not self.drift_correction or self._peers is None:
            return None
        assert self.exchange is not None
        make_peers = partial(
            side_connection,
            self.exchange,
            is_sharded=self._layout.is_sharded,
            in_background=self.in_background and self._rounds.are_delayed,
            device=self.root_device,
        )
        return DriftControl(
            self.replicas,
            self.exchange,
            self._phases,
            self._trainer,
            warmup_steps=self.warmup_steps,
            is_forced=self.drift_correction is True,
            is_delayed=self._rounds.are_delayed,
            has_outer=self.make_outer is not None,
            make_peers=make_peers,
            can_drift=self._can_drift,
            announce=partial(self._reporter.report_now, self._trainer),
        )

    def _can_drift(self, replica: OptimizerParameters) -> bool:
        """Tell whether skew matters: the mean of single steps that are linear in the gradient is DDP's step."""
        return self._has_local_steps(replica) or self._scaled_steps[replica].normalizes()

    def _has_local_steps(self, replica: OptimizerParameters) -> bool:
        """Tell whether gradients are taken at weights that differ between the replicas."""
        return self._rounds.are_delayed or self.schedule.period(replica.num_steps) != 1

    def _end_period(self, replica: OptimizerParameters) -> None:
        if self._drift is not None:
            self._drift.at_boundary(replica)

    def _describe_drift(self) -> str:
        return ", with drift correction" if self.has_gradient_state else ""

    def _make_findings(self) -> list[Finding]:
        if self._drift is None:
            return super()._make_findings()
        return super()._make_findings() + self._drift.findings()

    def _wait(self) -> None:
        """Wait for the exchanges in the background."""
        self._rounds.wait()
        if self._drift is not None:
            self._drift.wait()

    def prepare_train_end(self) -> None:
        """Wait for the exchanges in flight."""
        # A rank that ended earlier would close the connections of the others.
        self._wait()

    # Checkpoints.

    def _shared_state(self, key: str | None) -> dict[str, Any]:
        """Return the choices, and the shared state of the rounds with their origins under a key."""
        drift = {} if self._drift is None else self._drift.shared_state()
        return self._rounds.shared_state(key) | drift | {"choices": self._choices()}

    def _load_shared_state(self, state: Mapping[str, Any], key: str | None) -> None:
        self._rounds.load_shared_state(state, key)
        if self._drift is not None:
            self._drift.load_shared_state(state)

    def _own_state(self, key: str | None = None) -> dict[str, Any]:
        """Finish pending exchanges, and return this rank's state of the rounds and of the correction."""
        if not self.has_failed_rank:
            self._wait()
        drift = {} if self._drift is None else self._drift.own_state()
        state = self._rounds.own_state(key) | drift
        if self._statistics is not None:
            state["batch_statistics"] = self._statistics.state_dict()
        return state

    def _load_own_state(self, state: Mapping[str, Any], key: str | None = None) -> None:
        self._rounds.load_own_state(state, key)
        if self._drift is not None:
            self._drift.load_own_state(state)
        if self._statistics is not None and "batch_statistics" in state:
            self._statistics.load_state_dict(state["batch_statistics"])

    @property
    def _saved_copies(self) -> tuple[int, int]:
        num_vectors = NUM_KEPT_COPIES if self.drift_correction is True else 0
        return self.num_replicas, num_vectors * self.num_replicas

    def average_over_ranks(
        self, state: Mapping[str, Any], exchange: Collectives
    ) -> Mapping[str, Any]:
        """Combine the tensors of a state dictionary over the ranks."""
        copied = {} if self.averaged_model is None else self.averaged_model.copied_buffers()
        step = self.num_replica_steps
        names = sorted(name for name, x in state.items() if isinstance(x, Tensor))

        def combine() -> list[Tensor]:
            mean = contents.mean_over_ranks(state, exchange, step, copied)
            return [mean[name] for name in names]

        inputs = [state[name] for name in names]
        means = self.kept.mean(exchange, ("saved", *names), step, inputs, combine)
        return {**state, **dict(zip(names, means, strict=True))}

    def start_from_average(self) -> None:
        """Start every rank from the mean."""
        for replica in self.replicas:
            replica.share()

    def start_without_state(self) -> None:
        """Average the weights, since the rounds have no origin."""
        for replica in self.replicas:
            self.average(replica)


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
