"""Give an unpickled plug-in, and each of its parts, the attributes that were added after the release that made it.

darts and ``save_hyperparameters`` pickle callbacks, and unpickling does not call ``__init__``. Rows are never deleted.
An attribute that changes its type or shape gets a new name, so that a row can convert the old one. One that only
changes its name is listed in ``RENAMED``. Private names appear as strings, since they are the keys of stored data.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial, partialmethod
from operator import attrgetter, methodcaller
from typing import Any, TypeAlias

import torch
from lightning.pytorch.strategies import DDPStrategy
from torch import nn

from lightning_sgd._lightning.namespaces import matching
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._run.reporter import HasFindings, Reporter, ResultStore
from lightning_sgd._run.worker_results import WorkerResults
from lightning_sgd.callbacks._monitoring._guard import Guard
from lightning_sgd.callbacks._monitoring.budget import TimeBudget
from lightning_sgd.callbacks._monitoring.collected import Collected
from lightning_sgd.callbacks._monitoring.gradient_collector import GradientCollector, KeptBatches
from lightning_sgd.callbacks._monitoring.gradient_monitor import GradientMonitor
from lightning_sgd.callbacks._monitoring.monitor import Monitor
from lightning_sgd.callbacks._monitoring.recorders._batch_sources import Successive, padded_sums
from lightning_sgd.callbacks._monitoring.recorders.gradient_norms import GradientNorms
from lightning_sgd.callbacks._monitoring.recorders.gradient_window import GradientWindow
from lightning_sgd.callbacks._monitoring.recorders.noise_recorder import NoiseRecorder
from lightning_sgd.callbacks._monitoring.schedule import Schedule
from lightning_sgd.callbacks._renamed_keys import RenamedKeys
from lightning_sgd.callbacks.batch_size_doubling.batch_size_doubling import BatchSizeDoubling
from lightning_sgd.callbacks.byzantine_monitor import ByzantineMonitor
from lightning_sgd.callbacks.communication_monitor.communication_monitor import CommunicationMonitor
from lightning_sgd.callbacks.hard_sample_monitor.hard_sample_monitor import HardSampleMonitor
from lightning_sgd.callbacks.hard_sample_monitor.table import SampleTable
from lightning_sgd.callbacks.priority_sampling.priority_sampling import PrioritySampling
from lightning_sgd.callbacks.rank_monitor.bound import BoundTracker
from lightning_sgd.callbacks.rank_monitor.collapse import CollapseJudge
from lightning_sgd.callbacks.rank_monitor.dead_units import DeadUnitJudge
from lightning_sgd.callbacks.rank_monitor.feature_monitor import FeatureMonitor
from lightning_sgd.callbacks.rank_monitor.features import FeatureTracker
from lightning_sgd.callbacks.rank_monitor.observer import FeatureObserver
from lightning_sgd.callbacks.rank_monitor.rank_monitor import RankMonitor
from lightning_sgd.callbacks.rank_monitor.structure import Structure
from lightning_sgd.callbacks.rank_monitor.verdict import Check, Streak, Verdict
from lightning_sgd.callbacks.skip_bad_steps.skip_bad_steps import SkipBadSteps
from lightning_sgd.callbacks.skip_bad_steps.skips import StepLog
from lightning_sgd.callbacks.tail_averaging._own_average import OwnAverage
from lightning_sgd.callbacks.tail_averaging.averaged_weights import AveragedWeights
from lightning_sgd.callbacks.tail_averaging.batch_statistics import AverageStatistics
from lightning_sgd.callbacks.tail_averaging.module_weights import ModuleWeights
from lightning_sgd.callbacks.tail_averaging.tail_averaging import LoopPatches, TailAveraging
from lightning_sgd.callbacks.tail_index_monitor import TailIndexMonitor
from lightning_sgd.callbacks.weight_rescaling.weight_rescaling import WeightRescaling
from lightning_sgd.functional.distributed.flat_buffers import FlatBuffers
from lightning_sgd.functional.distributed.local_sgd import PeriodSchedule
from lightning_sgd.functional.distributed.outer_optimizer import OuterOptimizer
from lightning_sgd.functional.distributed.traffic import PeakBytes
from lightning_sgd.functional.noise.spikes import NormHistory
from lightning_sgd.functional.robust.rejections import RejectionTally
from lightning_sgd.functional.sampling.relative_losses import RunningLoss
from lightning_sgd.strategies import (
    ElasticLocalSGDStrategy,
    GossipPGAStrategy,
    LocalSGDStrategy,
    OverlapLocalSGDStrategy,
)
from lightning_sgd.strategies._averaging.buffer_means import BufferMeans
from lightning_sgd.strategies._averaging.choices import longest_period
from lightning_sgd.strategies._averaging.codecs import Exact, ExactMean
from lightning_sgd.strategies._averaging.compensation import Compensation
from lightning_sgd.strategies._averaging.mean_model import MeanModel
from lightning_sgd.strategies._averaging.parameter_averaging import ParameterAveragingStrategy
from lightning_sgd.strategies._averaging.round import Round
from lightning_sgd.strategies._averaging.round_settings import RoundSettings
from lightning_sgd.strategies._averaging.rounds import Rounds
from lightning_sgd.strategies._averaging.scaled_step import ScaledStep
from lightning_sgd.strategies._averaging.shortening_meter import ShorteningMeter
from lightning_sgd.strategies._averaging.updates import Exchange
from lightning_sgd.strategies._checkpoints.kept_exchanges import KeptExchanges
from lightning_sgd.strategies._checkpoints.saved_weights import SavedWeights
from lightning_sgd.strategies._comm.in_flight import Pending
from lightning_sgd.strategies._core.averaged_model import ModelAverage
from lightning_sgd.strategies._core.evaluation import Evaluation
from lightning_sgd.strategies._core.payload import Payload
from lightning_sgd.strategies._core.rank_checkpoints import RankCheckpoints
from lightning_sgd.strategies._core.traffic_log import PauseTraffic, TrafficLog
from lightning_sgd.strategies._core.unwrapped import UnwrappedStrategy
from lightning_sgd.strategies._guards.reload_history import History, LineChecksums, Sampler
from lightning_sgd.strategies._guards.reload_watch import ReloadWatch
from lightning_sgd.strategies._stopping.failed_loaders import FailedLoaders
from lightning_sgd.strategies._stopping.grace_period import GracePeriod
from lightning_sgd.strategies._weights.buffers import FollowedBuffers
from lightning_sgd.strategies._weights.parameters import OptimizerParameters, SteppedBy
from lightning_sgd.strategies.byzantine.byzantine import ByzantineStrategy
from lightning_sgd.strategies.byzantine.dropped_gradients import DroppedGradients
from lightning_sgd.strategies.byzantine.fault_log import FaultLog
from lightning_sgd.strategies.byzantine.rule_choice import RuleChoice
from lightning_sgd.strategies.overlap_local_sgd.delayed_rounds import DelayedRound
from lightning_sgd.strategies.stochastic_sign.compressors import DPSign
from lightning_sgd.strategies.stochastic_sign.privacy_ledger import PrivacyLedger

Default: TypeAlias = Callable[[Any], object] | bool | float | str | None
"""A constant, or a function of the unpickled object. The rows above it have been applied."""


def _take(self: object, name: str, default: object) -> Any:
    """Remove and return an attribute that a later release has replaced."""
    return vars(self).pop(name, default)


def _module_weights(old: Any) -> ModuleWeights:
    weights = vars(old)["_weights"]
    held = ModuleWeights(weights, getattr(old, "_statistics", AverageStatistics()))
    held.step = _take(old, "_last_step", 0)
    held.samples = _take(old, "_last_weights", {})
    held.last_iterate = _take(old, "_last_iterate", {})
    weights.has_diverged = _take(old, "_has_diverged", False)
    return held


def _fixed_source(old: Any) -> Callable[[object], bool]:
    """Begin new sums, as any ``fit`` does. These releases never chose extra passes in place of a source."""
    NoiseRecorder.__init__(old, old.num_coordinates, old.by_layer, old.seed, never)
    return never


def _recorder(old: Any) -> object:
    """Keep a recorder of the steps. The other sources were a placeholder, or nothing."""
    source = _take(old, "_source", None) or _take(old, "recorder", None)
    if source is not None and not isinstance(source, Collected):
        return source
    make = attrgetter("_make_collected")(old)
    return make(getattr(source, "reason", None))


def _gradient_norms(old: Any) -> GradientNorms:
    """Move the norms out of the window, which used to keep them."""
    norms = GradientNorms()
    if (window := old.recorder) is None:
        return norms
    moved = {
        name: _take(window, name, None)
        for name in ("histories", "_steps", "_squares", "_is_sliced")
    }
    counts = {name: getattr(window, name) for name in ("stride", "num_steps", "num_recorded")}
    _assign(norms, {name: x for name, x in (moved | counts).items() if x is not None})
    _assign(window, {"_staged": {}, "_stepped": {}})  # their entries had the norms too
    return norms


def _feature_monitor(old: Any) -> FeatureMonitor:
    """Keep the tracker. The other attributes were set anew by each ``fit``."""
    steps = "_first_step", "_steps_per_batch", "_validated_at", "_tries_next_batch"
    for name in (*steps, "_has_named_unseen", "_timers", "_early_stops"):
        _take(old, name, None)
    return FeatureMonitor(_take(old, "_features", None))


def _structure(old: Any) -> Structure:
    names = "last_layers", "unseen_last_layer", "data_layers"
    return Structure.from_state_dict({name: _take(old, f"_{name}", None) for name in names})


def _reporter(old: Any) -> Reporter:
    """Keep the findings and the state from the ranks. The other attributes were set anew by each ``fit``."""
    reporter = Reporter(old)
    for name in ("_finding_store", "_result_store"):
        reporter.store = _take(old, name, reporter.store)
    _take(old, "_worker_results", None)  # its file was that of the process that pickled it
    _take(old, "_has_cleaned_up", None)
    for name in ("_own_keys", "_is_running", "_early_warnings", "_continued_findings"):
        _take(old, name, None)
    return reporter


def _schedule(old: Any) -> Schedule:
    """Collect the attributes that a monitor kept beside its time budget."""
    schedule = Schedule(None, None, None)
    names = {
        "schedule": "budget",
        "size": "size",
        "unit": "unit",
        "_has_default_interval": "has_default_interval",
        "_interval": "interval",
        "_is_final": "is_final",
        "_is_interrupted": "is_interrupted",
        "_last_count": "last_count",
        "_last_kind": "last_kind",
        "_measured_at": "measured_at",
        "_run_length": "run_length",
        "_clock_start": "_clock_start",
        "_decided_at": "_decided_at",
        "_seconds_before": "_seconds_before",
    }
    stored = names.keys() & vars(old).keys()
    _assign(schedule, {names[name]: _take(old, name, None) for name in stored})
    return schedule


def _measurements(old: Any) -> dict[str, dict[int, float]]:
    """Convert pairs of step and value."""
    return {key: dict(pairs) for key, pairs in _take(old, "_logged", {}).items()}


def never(_: object) -> bool:
    """Return ``False``. A migrated monitor holds this function, and so do its own pickles."""
    return False


def _longest_period(old: Any) -> float:
    return longest_period(old.schedule, old.fragments)


def _unmeasured_anchor(old: Any) -> bool:
    """Keep the anchor's constant factor. The same releases had an outer SGD for the delayed average: remove it."""
    if old.outer_optimizer == "delayed_average":
        old.make_outer = None
    return False


def _exact_codec(old: Any) -> Exact:
    """Return the codec of a single replica, since no other could be pickled after its ``fit``."""
    return Exact(old.replica, old.settings, keeps_weights=old.keeps_weights)


def _buffer_means(old: Any) -> BufferMeans:
    policy = _take(old, "buffer_policy", "average")
    return BufferMeans(old, vars(old)["_named_buffers"], old.replicas, policy)


def _compensation(old: Any) -> Compensation:
    if not isinstance(vars(old)["_rounds"], Rounds):  # an empty list, before 0.5.0
        _assign(old, {"_rounds": Rounds([], RoundSettings())})
    compensation = Compensation(vars(old)["_rounds"])
    compensation.steps = _take(old, "_scaled_steps", {})
    return compensation


def _observers(old: Any) -> list[object]:
    """List those that have a state on a single replica."""
    statistics = getattr(old.averaged_model, "statistics", None)
    return [] if statistics is None else [statistics]


def _samplers(old: Any) -> list[Sampler]:
    stored = vars(old)
    seen = {key: number for number, key in enumerate(stored["_history"].seen)}
    stored["_history"] = History(seen=seen)  # its other fields judged edits by their size
    made = _take(old, "_made", None)
    return [Sampler(() if made is None else made.params)]


DEFAULTS: dict[type, dict[str, Default]] = {
    HasFindings: {"_reporter": _reporter},
    ResultStore: {"state": lambda _: WorkerResults(), "_sent_findings": lambda _: WorkerResults()},
    # Callbacks and their parts.
    AveragedWeights: {"has_diverged": False},
    BatchSizeDoubling: {"_is_counted": False},
    BoundTracker: {"_counters": lambda _: []},
    ByzantineMonitor: {"_zeros": lambda old: RejectionTally(old.horizon)},
    Check: {"is_output": False},
    CollapseJudge: {
        "structure": _structure,
        "known_outputs": lambda _: {},
        "_always_shared": lambda _: {},
    },
    CommunicationMonitor: {"_batch_sizes": lambda _: [], "_step_clock": None, "_stopped_at": None},
    FeatureObserver: {"_hooks": None},
    FeatureTracker: {
        "num_collapsed": 0,
        "observer": lambda _: FeatureObserver(),
        "_collapse": lambda _: CollapseJudge(),
        "_dead_units": lambda _: DeadUnitJudge(),
        "_unmixed": None,
    },
    GradientCollector: {"_sampled_at": -1, "kept": lambda _: KeptBatches()},
    GradientMonitor: {"_recorder": _recorder},
    GradientWindow: {"_began_at": 0},
    Guard: {
        "has_cleaned_up": False,
        "is_set_up": False,
        "position": "",
        "rendezvous": None,
        "_last_step": -1,
        "_num_calls": lambda _: Counter(),
        "_user_modules": lambda _: set(),
    },
    HardSampleMonitor: {"_loss_history": lambda _: {}},
    Monitor: {
        "_guard": Guard,
        "_has_spoken": False,
        "_measurements": _measurements,
        "_reporter": _reporter,
        "_schedule": _schedule,
        "_warning": "",
    },
    NoiseRecorder: {"_can_draw": _fixed_source, "_waiting": lambda _: []},
    NormHistory: {"peaks": lambda _: {}},
    PrioritySampling: {"_automatic": lambda _: []},
    RankMonitor: {
        "measure_features": True,
        "_feature_monitor": _feature_monitor,
    },
    RunningLoss: {"last_index": None, "lowest": None},
    SampleTable: {
        "contributions": lambda _: torch.zeros(0, 0, device="cpu"),
        "failures": lambda _: {},
        "has_classes": False,
        "last_sound": -1,
        "relative_sums": lambda _: torch.zeros(0, device="cpu"),
        "running": lambda _: RunningLoss(),
    },
    Streak: {"is_total": True, "has_mixed_samples": True, "uses_running_statistics": False},
    Successive: {"_moving_sums": lambda old: padded_sums(_take(old, "_recent", torch.zeros(0)))},
    Verdict: {"ranks": lambda _: {}},
    TailAveraging: {
        "keep_average": False,
        "_keeps": attrgetter("keep_average"),
        "_loop_patches": lambda _: LoopPatches(),
        "_module_weights": _module_weights,
        "_own_average": lambda _: OwnAverage(),
        "_renamed_keys": lambda _: RenamedKeys(),
    },
    SkipBadSteps: {"max_norm": None, "_spikes": lambda _: StepLog()},
    TailIndexMonitor: {"_norms": _gradient_norms},
    WeightRescaling: {"_renamed_keys": lambda _: RenamedKeys()},
    # Strategies and their parts.
    ByzantineStrategy: {
        "faults": lambda old: FaultLog(old.rule.num_byzantine),
        "_drop_warnings": lambda old: DroppedGradients(old.faults),
        "_arguments": lambda old: RuleChoice(old.rule, None),
        "_choice": attrgetter("_arguments"),
    },
    DelayedRound: {
        "travelling": None,
        "_is_measured": lambda old: getattr(old.travelling, "is_measured", True),
    },
    DPSign: {"ledger": lambda _: PrivacyLedger()},
    DroppedGradients: {
        "_faults": lambda old: FaultLog(vars(old)["_num_byzantine"]),
        "_warned": lambda _: set(),
    },
    ElasticLocalSGDStrategy: {
        "lr_compensation": False,
        "_longest_period": _longest_period,
        "_resumed_from": None,
    },
    ModelAverage: {"kept": lambda _: KeptExchanges()},
    Evaluation: {"_validation": None, "counts": lambda _: PauseTraffic()},
    Exchange: {"pending": lambda old: Pending(result=_take(old, "mean", None))},
    FlatBuffers: {"alignment": None, "_padding": lambda _: []},
    FollowedBuffers: {"by_kind": False},
    GossipPGAStrategy: {"lr_compensation": False},
    GracePeriod: {"_early_signals": None, "_patches": lambda _: Patches()},
    LocalSGDStrategy: {"lr_compensation": False, "_longest_period": _longest_period},
    MeanModel: {"buffers": _buffer_means},
    OptimizerParameters: {"stepped_by": SteppedBy.NOBODY},
    OuterOptimizer: {"alignment": None},
    OverlapLocalSGDStrategy: {
        "schedule": lambda old: PeriodSchedule(old.period),
        "_longest_period": _longest_period,
        "_measures_anchor": _unmeasured_anchor,
    },
    ParameterAveragingStrategy: {
        "_automatic": lambda _: set(),
        "_peak_bytes": lambda _: PeakBytes(),
        "_rounds": lambda _: Rounds([], RoundSettings()),
        "_compensation": _compensation,
        "_observers": _observers,
        "_optimizer_state": None,
    },
    RankCheckpoints: {"_resumed_at": None, "_unedited": lambda _: {}},
    ReloadWatch: {
        "marked": lambda _: [],
        "_checksums": lambda _: LineChecksums(),
        "_had_load": False,
        "_is_alone": True,
        "_is_new_batch": False,
        "_removers": lambda _: [],
        "_samplers": _samplers,
        "_trace": lambda _: [],
        "_warns_after": torch.inf,
        "_witness": lambda _: [],
    },
    Round: {"codec": _exact_codec, "update": methodcaller("_make_update")},
    Rounds: {
        "all": lambda old: [*vars(old)["_own"], *filter(None, [vars(old)["_joint"]])],
        "has_origin": lambda old: any(each.origin is not None for each in old),
        "are_delayed": lambda old: any(each.is_delayed for each in old),
    },
    SavedWeights: {"replacements": lambda _: {}, "swapped_out": lambda _: {}},
    Sampler: {"addresses": None},
    ScaledStep: {"failure": "", "_lrs": lambda _: {}, "_warns": True},
    ShorteningMeter: {
        "displacements": lambda _: {},
        "_is_needed": lambda _: bool,
        "num_fragments": 1,
        "_sent": lambda _: Pending(),
    },
    TrafficLog: {"payload": lambda _: Payload(nn.Module()), "pauses": lambda _: PauseTraffic()},
    UnwrappedStrategy: {
        "_base_class": lambda old: matching(old.accelerator, DDPStrategy),
        "_grace_period": lambda _: GracePeriod(),
        "_loaders": lambda _: FailedLoaders(),
    },
}
"""By class; subclasses get the rows of their bases first."""

RENAMED: dict[type, dict[str, str]] = {
    TimeBudget: {
        "glance_cost": "cheap_cost",
        "has_cheap_look": "has_cheap_measurement",
        "is_cheap_look_free": "is_cheap_free",
        "look_cost": "full_cost",
        "spent_on_glances": "spent_on_cheap",
    },
    ExactMean: {"_flat": "flat"},
    Exchange: {"begun": "weights"},
    Monitor: {"takes_passes": "_takes_passes"},
    ShorteningMeter: {"_num_fragments": "num_fragments"},
    UnwrappedStrategy: {"common_model": "averaged_model"},
}
"""By class, the present name of each attribute that pickles hold under another one."""


def complete_old_pickles() -> None:
    """Let the classes of the tables apply them whenever they are unpickled."""
    for cls in DEFAULTS.keys() | RENAMED.keys():
        cls.__setstate__ = partialmethod(_set_state, cls)  # type: ignore[attr-defined]  # `object` has none


def _set_state(self: Any, cls: type[Any], state: Any) -> None:
    if cls in RENAMED:
        state = _renamed(state, RENAMED[cls])
    # A base has rows too, or a user's mixin restores the state.
    getattr(super(cls, self), "__setstate__", partial(_assign, self))(state)
    for name, default in DEFAULTS.get(cls, {}).items():
        # The value of the class may not fit this object's arguments.
        is_set = name in vars(self) if hasattr(self, "__dict__") else hasattr(self, name)
        if not is_set:
            setattr(self, name, default(self) if callable(default) else default)


def _renamed(state: Any, new_names: dict[str, str]) -> Any:
    if isinstance(state, tuple):  # the attributes and the slots
        return tuple(_renamed(part, new_names) for part in state)
    if isinstance(state, dict):
        return {new_names.get(name, name): value for name, value in state.items()}
    return state


def _assign(self: object, state: Any) -> None:
    attributes, slots = state if isinstance(state, tuple) else (state, {})
    if attributes:
        vars(self).update(attributes)
    for name, value in slots.items():
        setattr(self, name, value)
