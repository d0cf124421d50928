"""The base of strategies in which every rank trains its own model and models are averaged from time to time."""

from __future__ import annotations

import math
from abc import ABC
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from lightning.pytorch.utilities import rank_zero_info
from torch import Tensor, nn

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd._lightning.loops import skips_backward
from lightning_sgd._planning.round_costs import MIN_REPLICAS
from lightning_sgd._run.finding import Finding
from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd.callbacks._monitoring.batch_norms import batch_norms
from lightning_sgd.functional.distributed.traffic import PeakBytes
from lightning_sgd.strategies._averaging.choices import ScheduledStrategy
from lightning_sgd.strategies._averaging.compensation import Compensation
from lightning_sgd.strategies._averaging.drift_control import NUM_KEPT_COPIES, DriftControl
from lightning_sgd.strategies._averaging.fresh_statistics import FreshStatistics
from lightning_sgd.strategies._averaging.gradient_means import average_gradients, average_inside
from lightning_sgd.strategies._averaging.mean_model import MeanModel
from lightning_sgd.strategies._averaging.moment_matching import MomentMatching
from lightning_sgd.strategies._averaging.observer import Observer
from lightning_sgd.strategies._averaging.optimizer_state import (
    AveragedState,
    MatchedState,
    ResetState,
)
from lightning_sgd.strategies._averaging.round import Round
from lightning_sgd.strategies._averaging.round_settings import Peers, RoundSettings
from lightning_sgd.strategies._averaging.rounds import Rounds
from lightning_sgd.strategies._averaging.scaled_step import ScaledStep
from lightning_sgd.strategies._averaging.shortening_meter import StartSums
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
from lightning_sgd.strategies._core.unwrapped import InitialWeights, StartMethod
from lightning_sgd.strategies._guards.optimizer_checks import MasterWeightCheck, SharedUpdateCheck
from lightning_sgd.strategies._guards.reload_watch import ReloadWatch
from lightning_sgd.strategies._guards.requirements import refuse_outer_on_shards
from lightning_sgd.strategies._weights.agreement import verify_trainable
from lightning_sgd.strategies._weights.buffers import FollowedBuffers
from lightning_sgd.strategies._weights.parameters import OptimizerParameters
from lightning_sgd.strategies._weights.replica_layout import refuse_other_shards

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup

__all__ = ["InitialWeights", "ParameterAveragingStrategy", "StartMethod"]


class ParameterAveragingStrategy(ScheduledStrategy, ABC):
    """Trains one model per replica, without a wrapper; gradients are averaged only inside a replica.

    A subclass says what happens after an optimizer step (:meth:`after_step`), mostly by calling :meth:`synchronize`.
    This class creates the rounds and their observers, the mean of the models, and what each rank needs to resume.
    """

    averaged_model: MeanModel | None
    _has_changed = False  # whether this step has frozen or unfrozen a layer
    _drift: DriftControl | None = None
    _takes_shards = True

    _is_blocking = True
    """Whether a round leaves equal weights, and a period equal buffers."""

    against_sync_batchnorm = "That suffices: the running statistics are averaged by default."

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self._rounds = Rounds([], RoundSettings())
        self._compensation = Compensation(self._rounds)
        self._optimizer_state: Observer | None = None
        self._observers: list[Observer] = []
        self._peak_bytes = PeakBytes()

    def after_step(self, replica: OptimizerParameters) -> None:
        """Average a fragment of the models if its period has ended."""
        if replica.num_steps <= self.warmup_steps:
            replica.share()
        elif (fragment := self._due_fragment(replica)) is not None:
            self.synchronize(replica, fragment)
        self._peak_bytes.end_step(self.traffic)

    def synchronize(self, replica: OptimizerParameters, fragment: int = 0) -> None:
        """Run the round of a fragment, and then its observers; all ranks call this together."""
        self._rounds.synchronize(replica, fragment)
        self._after_round(replica, fragment)

    def _after_round(self, replica: OptimizerParameters, fragment: int = 0) -> None:
        if self._is_blocking and self.fragments == 1:
            replica.share()
        for observer in self._observers:
            observer.after_round(replica)
        if fragment == self.fragments - 1:
            number = self._num_periods(replica)
            for observer in self._observers:
                observer.after_period(replica, number)

    def model_to_average(self, replica: OptimizerParameters) -> Sequence[Tensor] | None:
        """Return this rank's model as it enters the averaged model; ``None`` for the parameters themselves."""
        return None

    @property
    def replicas(self) -> list[OptimizerParameters]:
        """What this rank trains, one per optimizer; empty outside of training."""
        return [] if self.averaged_model is None else self.averaged_model.replicas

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
            self.compression if self._peers else None,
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
            peers=cast("Peers | None", self._peers),
            shards=self._layout.inside if self._layout.is_sharded else None,
            make_outer=self.make_outer,
            num_fragments=self.fragments,
            compression=self.compression,
            module=self._module if self.is_global_zero else None,
            padded=[p for x in tables if x.padding_idx is not None for p in x.parameters()],
        )

    def _make_rounds(self) -> Rounds:
        return Rounds(self.replicas, self._round_settings())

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
        replica.diverge()

    def on_train_start(self) -> None:
        """Say if the period is too long or a further ``fit`` starts the method anew, and write the start message."""
        if self.num_replicas > MIN_REPLICAS and self._compensation.is_reported:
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

    @property
    def _overwrites_weights(self) -> bool:
        return self.num_replicas > 1

    @property
    def _combines_state(self) -> bool:
        """Whether a round does to the optimizer state what it does to the weights."""
        return False

    def begin(self) -> None:
        """Create the rounds and their observers for a new run."""
        super().begin()
        model = self.averaged_model
        assert model is not None
        if self._layout.is_sharded and self.make_outer is not None:
            refuse_outer_on_shards(self.make_outer)
        self._peak_bytes = PeakBytes()
        self._rounds = self._make_rounds()
        self._compensation = Compensation(
            self._rounds,
            self._start_sums,
            num_replicas=self.num_replicas,
            is_on=self._is_measured,
            is_requested="lr_compensation" not in self._automatic,
        )
        self._optimizer_state = self._make_optimizer_state()
        self._drift = self._make_drift_control()
        if self.make_outer is not None and batch_norms(self._module):
            is_averaged = self.buffer_policy in ("auto", "average")
            model.statistics = FreshStatistics(self._trainer, is_averaged=is_averaged)
        buffers = model.buffers if self._is_blocking else None
        parts = self._compensation, buffers, self._optimizer_state, self._drift, model.statistics
        self._observers = [each for each in parts if each is not None]
        step = self._phases
        step.join(Phase.BEFORE_UPDATE, self._follow_origins)
        if self.num_replicas > 1:
            step.join(Phase.UPDATE, self._compensate)
        if len(self.replicas) > 1:
            step.join(Phase.BATCH_START, self._defer_joint_round)
            step.join(Phase.AFTER_TRAINING_STEP, self._run_joint_round)

    @property
    def _statistics(self) -> FreshStatistics | None:
        return None if self.averaged_model is None else self.averaged_model.statistics

    def _make_optimizer_state(self) -> Observer | None:
        peers = self._peers
        if self.exchange is None or peers is None or self.state_policy == "keep":
            return None
        if self.state_policy == "reset":
            return ResetState()
        if self.state_policy == "average":
            return AveragedState(self.exchange)
        matching = partial(
            MomentMatching,
            peers=peers,
            inside=self._layout.inside,
            is_sharded=self._layout.is_sharded,
            is_compressed=self.compression is not None,
            is_delayed=self._rounds.are_delayed,
        )
        return MatchedState(list(map(matching, self.replicas)))

    def take_over(self, replica: OptimizerParameters) -> None:
        """Watch the first steps of an optimizer for master weights, and for updates that it sends to other ranks."""
        name = type(self).__name__
        step = self._phases
        # The start message says why the automatic setting leaves out one of the first optimizers.
        is_announced = "lr_compensation" in self._automatic and not self._reporter.is_running
        warns = self.lr_compensation and not is_announced
        self._compensation.steps[replica] = ScaledStep(replica.optimizer, warns=warns)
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
        for observer in self._observers:
            observer.restart(set(reloaded))
        if differ:
            for replica in self.replicas:
                replica.diverge()

    def teardown(self) -> None:
        """Free the buffers."""
        for observer in self._observers:
            observer.release()
        super().teardown()

    def finalize(self) -> None:
        """Leave the mean on every rank. A run that resumes from it begins a new measurement."""
        super().finalize()
        self._compensation.end_measurements()

    def follow_parameters(self, replica: OptimizerParameters) -> None:
        """Follow frozen and unfrozen layers, and check that all ranks do: rounds need equally long buffers."""
        before = replica.tensors
        replica.update()
        self._has_changed = replica.tensors is not before
        if self._has_changed:
            self._compensation.follow(replica)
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
        return self._compensation.is_measured()

    def _is_measured(self) -> bool:
        """Tell whether optimizers that normalize their steps get a measured factor. Pickles hold this name."""
        return self.lr_compensation and self.num_replicas > 1

    @property
    def _start_sums(self) -> StartSums | None:
        return None if self.exchange is None or self._peers is None else self.exchange.start_sums

    def _compensate(self, replica: OptimizerParameters) -> None:
        if self._compensation.is_measured():
            is_warm = replica.num_steps >= self.warmup_steps
            self._phases.scope.callback(self._compensation.scale(replica, is_warm=is_warm))

    def _introduction(self) -> MessageLike:
        introduction = super()._introduction()
        if isinstance(self._optimizer_state, MatchedState) and self._optimizer_state.has_moments:
            introduction += detail("; second moments are matched")
        return introduction + self._compensation.describe()

    def _opening_advice(self) -> list[Finding]:
        return self._advise_on_compensation(self._compensation.steps.values())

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
        return self._has_local_steps(replica) or self._compensation.steps[replica].normalizes()

    def _has_local_steps(self, replica: OptimizerParameters) -> bool:
        """Tell whether gradients are taken at weights that differ between the replicas."""
        return self._rounds.are_delayed or self.schedule.period(replica.num_steps) != 1

    def _describe_drift(self) -> str:
        return ", with drift correction" if self.has_gradient_state else ""

    def _make_findings(self) -> list[Finding]:
        if self._drift is None:
            return super()._make_findings()
        return super()._make_findings() + self._drift.findings()

    def _wait(self) -> None:
        """Wait for the exchanges in the background."""
        self._rounds.wait()
        for observer in self._observers:
            observer.wait()

    def prepare_train_end(self) -> None:
        """Wait for the exchanges in flight."""
        # A rank that ended earlier would close the connections of the others.
        self._wait()

    # Checkpoints.

    @property
    def _origins_key(self) -> str | None:
        """Where :meth:`shared_state` has the origins of the rounds."""
        return "outer"

    def shared_state(self) -> dict[str, Any]:
        """Return the choices, the origins with their outer optimizers, and what the observers share."""
        state = self._rounds.shared_state(self._origins_key)
        for observer in self._observers:
            state |= observer.shared_state()
        return state | {"choices": self._choices()}

    def load_shared_state(self, state: dict[str, Any]) -> None:
        """Restore :meth:`shared_state`."""
        self._rounds.load_shared_state(state, self._origins_key)
        for observer in self._observers:
            observer.load_shared_state(state)

    def own_state(self) -> dict[str, Any]:
        """Finish pending exchanges, and return this rank's error feedback and the state of its observers."""
        if not self.has_failed_rank:
            self._wait()
        state = self._rounds.own_state()
        for observer in self._observers:
            state |= observer.own_state()
        return state

    def load_own_state(self, state: dict[str, Any]) -> None:
        """Restore :meth:`own_state`."""
        self._rounds.load_own_state(state)
        for observer in self._observers:
            observer.load_own_state(state)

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
        """Continue from the exact mean of the models, since the rounds have no origin."""
        assert self.averaged_model is not None
        exact = RoundSettings(peers=cast("Peers | None", self._peers))
        for replica in self.replicas:
            Round(replica, exact).synchronize(0)
            replica.share()
            for observer in filter(None, [self.averaged_model.buffers, self._optimizer_state]):
                observer.after_period(replica, 0)
