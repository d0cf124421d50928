"""Let the unpickler find a class that has moved or was renamed since a release pickled its objects."""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import module_from_spec
from types import ModuleType, SimpleNamespace
from typing import Any

from torch import Tensor

from lightning_sgd._inputs.cells import Cells
from lightning_sgd._inputs.csv_syntax import Layout
from lightning_sgd._inputs.notation import Parsed
from lightning_sgd._migration.added_attributes import never
from lightning_sgd._run.reporter import ResultStore
from lightning_sgd._run.worker_results import WorkerResults
from lightning_sgd.callbacks._monitoring.budget import Sizes, TimeBudget
from lightning_sgd.callbacks._monitoring.collected import ExtraPasses
from lightning_sgd.callbacks._monitoring.gradient_collector import KeptBatches
from lightning_sgd.callbacks._monitoring.norm_findings import ClippingSettings
from lightning_sgd.callbacks._monitoring.recorders._batch_sources import (
    Microbatches,
    Ranks,
    Successive,
)
from lightning_sgd.callbacks.rank_monitor.layers import Layer
from lightning_sgd.callbacks.rank_monitor.summaries import Summary
from lightning_sgd.callbacks.rank_monitor.verdict import Check, Mode, Outcome, Streak, Verdict
from lightning_sgd.callbacks.skip_bad_steps.skips import StepLog
from lightning_sgd.callbacks.tail_averaging.module_weights import SwappedTensors
from lightning_sgd.callbacks.tail_averaging.tail_averaging import LoopPatches
from lightning_sgd.functional.distributed.traffic import PeakBytes
from lightning_sgd.strategies._averaging.codecs import ExactMean
from lightning_sgd.strategies._averaging.drift_correction import UserClipping
from lightning_sgd.strategies._averaging.mean_model import MeanModel
from lightning_sgd.strategies._averaging.round import Round
from lightning_sgd.strategies._averaging.round_settings import RoundSettings
from lightning_sgd.strategies._averaging.rounds import Rounds
from lightning_sgd.strategies._averaging.scaled_step import Kind, ScaledStep
from lightning_sgd.strategies._averaging.shortening_meter import ShorteningMeter
from lightning_sgd.strategies._averaging.updates import Exchange
from lightning_sgd.strategies._checkpoints.saved_weights import SavedWeights
from lightning_sgd.strategies._core.evaluation import Evaluation
from lightning_sgd.strategies._core.rank_checkpoints import RankCheckpoints
from lightning_sgd.strategies._core.traffic_log import TrafficLog
from lightning_sgd.strategies._guards.reload_history import History, Sampler
from lightning_sgd.strategies._guards.reload_watch import ReloadWatch
from lightning_sgd.strategies._stopping.grace_period import GracePeriod
from lightning_sgd.strategies._weights.buffers import FollowedBuffers
from lightning_sgd.strategies._weights.parameters import OptimizerParameters
from lightning_sgd.strategies._weights.replica_layout import ReplicaLayout


class _ArrowCells(Cells):
    """Repacks the cells that were pickled as an Arrow array."""

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(vars(Cells.of(state["strings"].to_pylist())))
        self.__class__ = Cells  # type: ignore[assignment]  # the next pickle names the current class


class _Clipping:
    """Drops the field that said whether spikes were skipped."""

    def __new__(cls, *fields: Any) -> Any:
        return ClippingSettings(*fields[:4])


MOVED: dict[str, object] = {
    "_compat.pickles._never": never,
    "_run.reporter.FindingStore": ResultStore,
    "_system.loader_workers.WorkerShield": GracePeriod,
    "callbacks._monitoring._kept_batches.KeptBatches": KeptBatches,
    "callbacks._monitoring.look_schedule.LookSchedule": TimeBudget,
    "callbacks._monitoring.look_schedule.Sizes": Sizes,
    "callbacks._monitoring.norm_findings.Clipping": _Clipping,
    "callbacks._monitoring.recorders.noise_recorder._Microbatches": Microbatches,
    "callbacks._monitoring.recorders.noise_recorder._Ranks": Ranks,
    "callbacks._monitoring.recorders.noise_recorder._Successive": Successive,
    "callbacks._monitoring.recorders.recorder.Collected": ExtraPasses,
    "callbacks._monitoring.worker_results.WorkerResults": WorkerResults,
    "callbacks.rank_monitor.collapse.Check": Check,
    "callbacks.rank_monitor.collapse.Mode": Mode,
    "callbacks.rank_monitor.collapse.Outcome": Outcome,
    "callbacks.rank_monitor.collapse.Streak": Streak,
    "callbacks.rank_monitor.collapse.Summary": Summary,
    "callbacks.rank_monitor.collapse.Verdict": Verdict,
    "callbacks.rank_monitor.feature_hooks.Layer": Layer,
    "callbacks.skip_bad_steps.skips.SkipLog": StepLog,
    "callbacks.tail_averaging.swapped_tensors.SwappedTensors": SwappedTensors,
    "callbacks.tail_averaging.tail_averaging._LoopPatches": LoopPatches,
    "data.tables.cells.PackedCells": Cells,
    "data.tables.csv_arrow.ArrowCells": _ArrowCells,
    "data.tables.csv_syntax.Layout": Layout,
    "data.tables.notation.Parsed": Parsed,
    "strategies._averaging.compensation.Kind": Kind,
    "strategies._averaging.compensation.ScaledStep": ScaledStep,
    "strategies._averaging.compensation.ShorteningMeter": ShorteningMeter,
    "strategies._averaging.round_means.Mean": ExactMean,
    "strategies._averaging.rounds.Round": Round,
    "strategies._averaging.rounds.RoundSettings": RoundSettings,
    "strategies._base._user_clipping.UserClipping": UserClipping,
    "strategies._base._user_clipping._UserClipping": UserClipping,
    "strategies._base.checkpoints.rank_checkpoints.RankCheckpoints": RankCheckpoints,
    "strategies._base.checkpoints.saved_weights.SavedWeights": SavedWeights,
    "strategies._base.compensation.meter.ShorteningMeter": ShorteningMeter,
    "strategies._base.compensation.scaled_step.ScaledStep": ScaledStep,
    "strategies._base.evaluation.Evaluation": Evaluation,
    "strategies._base.grace_period.GracePeriod": GracePeriod,
    "strategies._base.hook_edits.FollowedBuffers": FollowedBuffers,
    "strategies._base.mean_model.MeanModel": MeanModel,
    "strategies._base.outer_rounds.PeakBytes": PeakBytes,
    "strategies._base.reloads.history.History": History,
    "strategies._base.reloads.sampler.Sampler": Sampler,
    "strategies._base.reloads.watch.ReloadWatch": ReloadWatch,
    "strategies._base.replica.Replica": OptimizerParameters,
    "strategies._base.replica_layout.ReplicaLayout": ReplicaLayout,
    "strategies._base.rounds.Round": Round,
    "strategies._base.rounds.RoundSettings": RoundSettings,
    "strategies._base.rounds.Rounds": Rounds,
    "strategies._base.traffic_log.TrafficLog": TrafficLog,
    "strategies._comm.round_means.Mean": ExactMean,
    "strategies._guards.blend_check.BlendCheck": SimpleNamespace,  # nothing reads it any more
    "strategies._weights.hook_edits.FollowedBuffers": FollowedBuffers,
    "strategies.overlap_local_sgd.delayed_rounds.Travelling": Exchange,
    "strategies.stochastic_sign.zeroed_entries.ZeroedEntries": SimpleNamespace,  # likewise unread
    # PrioritySampling could leave these subclasses in the checkpoints of 0.1.0.
    "sampling.loss_recorder.Overheard": Tensor,
    "sampling.loss_recorder.TrackedTensor": Tensor,
}
"""By the path that pickles hold, relative to ``lightning_sgd``. Programs must not import from these paths."""


MOVED_MODULES = {
    "_run._message": "_run.message",
    "_tensors._rendezvous": "_tensors.rendezvous",
    "callbacks._monitoring.recorders._example_source": "callbacks._monitoring.recorders.example_source",
    "callbacks._training._renamed_keys": "callbacks._renamed_keys",
    "functional.noise._example_blocks": "functional.noise.example_blocks",
    "functional.sampling._batch_factors": "functional.sampling.batch_factors",
    "functional.sampling._loss_elements": "functional.sampling.loss_elements",
    "functional.sampling._relative_losses": "functional.sampling.relative_losses",
    "optimizers._anchor_check": "optimizers.anchor_check",
    "optimizers._stages": "optimizers.stages",
    "optimizers._tensors": "optimizers.tensors",
    "optimizers._versions": "optimizers.versions",
}
"""Likewise, the modules that have moved with all their classes."""


def register_moved_classes() -> None:
    """Put each class of the tables where the unpickler looks for it."""
    for path, new_path in MOVED_MODULES.items():
        name = f"lightning_sgd.{path}"
        _import_or_create(name.rpartition(".")[0])
        sys.modules[name] = import_module(f"lightning_sgd.{new_path}")
    for path, target in MOVED.items():
        module, _, name = f"lightning_sgd.{path}".rpartition(".")
        setattr(_import_or_create(module), name, target)


def _import_or_create(name: str) -> ModuleType:
    """Return the module of this name, or an empty one if it no longer exists."""
    try:
        return import_module(name)
    except ModuleNotFoundError:
        # An unpickler that makes the first import of this package also looks for the parents.
        _import_or_create(name.rpartition(".")[0])
        sys.modules[name] = module_from_spec(ModuleSpec(name, loader=None))
        return sys.modules[name]
