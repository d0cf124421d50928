"""Every released name that has moved or was renamed, as ``old: new``. Paths are relative to ``lightning_sgd``.

Private paths are here for pickles. Rows are never deleted. When a target moves again, update the rows that point to it.
"""

from collections.abc import Mapping
from typing import TypeVar

T = TypeVar("T")

MODULES = {
    "_capture.collate_follower": "_capture.batch_rows",
    "_capture.plain_blocks": "_capture.loss_listener",
    "_capture.row_follower": "_capture.transfer",
    "callbacks._monitoring._kept_batches": "callbacks._monitoring.gradient_collector",
    "callbacks._monitoring.worker_results": "_run.worker_results",
    "callbacks.communication_monitor.stopwatch": "strategies._comm.stopwatch",
    "callbacks.hard_sample_monitor.origins": "callbacks._monitoring.origins",
    "callbacks.input_span_monitor": "callbacks.input_span_monitor.input_span_monitor",
    "callbacks.priority_sampling.loss_listener": "_capture.loss_listener",
    "callbacks.priority_sampling.transfer": "_capture.transfer",
    "callbacks.rank_monitor": "callbacks.rank_monitor.rank_monitor",
    "callbacks.tail_averaging.swapped_tensors": "callbacks.tail_averaging.module_weights",
    "callbacks.weight_rescaling.scale_invariance": "callbacks.weight_rescaling.find_layers",
    "callbacks.weight_rescaling.step_settings": "callbacks.weight_rescaling.rescaled_optimizer",
    "cli.plan_model": "_planning.plans",
    "data.tables.csv_syntax": "_inputs.csv_syntax",
    "data.tables.notation": "_inputs.notation",
    "functional.attacks": "functional.robust.attacks",
    "functional.batch_selection": "functional.sampling.batch_selection",
    "functional.biased_sgd": "functional.step_size.biased_sgd",
    "functional.biased_sgd_plan": "functional.step_size.biased_sgd_plan",
    "functional.biased_sgd_sdp": "functional.step_size.biased_sgd_plan",
    "functional.byzantine": "functional.robust.spectral_filter",
    "functional.condition_numbers": "functional.step_size.least_squares",
    "functional.consensus": "functional.distributed.flat_buffers",
    "functional.critical_batch_size": "functional.step_size.least_squares",
    "functional.dyadic_ladder": "functional.noise.dyadic_ladder",
    "functional.flat_buffers": "functional.distributed.flat_buffers",
    "functional.flat_gradients": "functional.distributed.flat_gradients",
    "functional.gaussian_null": "functional.noise.gaussian_null",
    "functional.gaussianity_history": "callbacks.gaussianity_monitor",
    "functional.gaussianity_settings": "functional.noise.gradient_gaussianity",
    "functional.geometric_median": "functional.robust.geometric_median",
    "functional.gossip_pga": "functional.distributed.gossip_pga",
    "functional.gradient_error": "functional.step_size.compression",
    "functional.gradient_gaussianity": "functional.noise.gradient_gaussianity",
    "functional.gradient_sample": "functional.noise.gradient_sample",
    "functional.gradient_sketch": "functional.noise.gradient_sketch",
    "functional.gradient_tail_index": "functional.noise.gradient_tail_index",
    "functional.gram": "functional.spectra.gram",
    "functional.gram_projections": "functional.noise.gram_projections",
    "functional.hogwild": "functional.step_size.diminishing",
    "functional.ladder_fit": "functional.noise.tail_index",
    "functional.lanczos": "functional.spectra.norms",
    "functional.local_sgd": "functional.distributed.local_sgd",
    "functional.mass": "functional.optim.mass",
    "functional.mass_theory": "functional.optim.mass_theory",
    "functional.mixing": "functional.distributed.mixing",
    "functional.momentum_steps": "functional.optim.momentum_steps",
    "functional.noise_scale": "functional.noise.noise_scale",
    "functional.normality_tests": "functional.noise.normality_tests",
    "functional.novograd": "functional.optim.novograd",
    "functional.order_statistics": "functional.robust.order_statistics",
    "functional.overlap_local_sgd": "functional.distributed.overlap_local_sgd",
    "functional.priority_sampling": "functional.sampling.priority_sampling",
    "functional.probes": "functional.optim.kernels",
    "functional.rank_bounds": "functional.spectra.rank_bounds",
    "functional.rank_collapse": "functional.spectra.spectral_stats",
    "functional.rank_history": "callbacks.rank_monitor.history",
    "functional.rank_measures": "functional.spectra.rank_measures",
    "functional.rejections": "functional.robust.rejections",
    "functional.robust_statistics": "functional.robust.robust_statistics",
    "functional.sample_losses": "functional.sampling.sample_losses",
    "functional.sample_scores": "functional.sampling.sample_scores",
    "functional.schatten": "functional.spectra.norms",
    "functional.small_tensors": "functional.optim.kernels",
    "functional.sorting_network": "functional.robust.order_statistics",
    "functional.spectra": "functional.spectra.singular_values",
    "functional.spectral_measures": "functional.spectra.spectral_stats",
    "functional.squared_norms": "functional.optim.kernels",
    "functional.stable_law": "functional.noise.tail_estimators",
    "functional.stacked_rows": "functional.robust.stacked_rows",
    "functional.subset_covariance": "functional.robust.subsets",
    "functional.tail_estimators": "functional.noise.tail_estimators",
    "functional.tail_index": "functional.noise.tail_index",
    "functional.tick_schedule": "callbacks._monitoring.look_schedule",
    "functional.topologies": "functional.distributed.topologies",
    "functional.tra": "functional.optim.tra",
    "functional.traffic": "functional.distributed.traffic",
    "functional.vertex_cover": "functional.robust.subsets",
    "functional.weight_matrices": "functional.spectra.weight_matrices",
    "models.grownet.growth": "models.grownet.phases",
    "models.grownet.settings": "models.grownet.grownet",
    "sampling.batch_rows": "_capture.batch_rows",
    "sampling.collate_follower": "_capture.batch_rows",
    "sampling.index_tracer": "_capture.index_tracer",
    "sampling.loss_graph": "_capture.loss_graph",
    "sampling.loss_recorder": "_capture.loss_recorder",
    "sampling.output_gradients": "_capture.output_gradients",
    "sampling.row_follower": "_capture.transfer",
    "sampling.row_values": "_capture.row_values",
    "strategies._base": "strategies._core",
    "strategies._base._user_clipping": "strategies._averaging.drift_correction",
    "strategies._base.checkpoints": "strategies._checkpoints",
    "strategies._base.checkpoints.export": "strategies._checkpoints.export",
    "strategies._base.checkpoints.rank_checkpoints": "strategies._core.rank_checkpoints",
    "strategies._base.checkpoints.saved_weights": "strategies._checkpoints.saved_weights",
    "strategies._base.compensation": "strategies._averaging",
    "strategies._base.compensation.meter": "strategies._averaging.compensation",
    "strategies._base.compensation.scaled_step": "strategies._averaging.compensation",
    "strategies._base.evaluation": "strategies._core.evaluation",
    "strategies._base.grace_period": "strategies._stopping.grace_period",
    "strategies._base.hook_edits": "strategies._weights.hook_edits",
    "strategies._base.mean_model": "strategies._averaging.mean_model",
    "strategies._base.outer_rounds": "strategies._averaging.rounds",
    "strategies._base.reloads": "strategies._guards",
    "strategies._base.reloads.history": "strategies._guards.reload_history",
    "strategies._base.reloads.sampler": "strategies._guards.reload_history",
    "strategies._base.reloads.watch": "strategies._guards.reload_watch",
    "strategies._base.replica": "strategies._weights.parameters",
    "strategies._base.replica_layout": "strategies._weights.replica_layout",
    "strategies._base.rounds": "strategies._averaging.rounds",
    "strategies._base.traffic_log": "strategies._core.traffic_log",
    "strategies._comm.round_means": "strategies._averaging.round_means",
    "strategies.byzantine.overlap": "strategies.byzantine.bucket_scatter",
    "strategies.elastic_local_sgd.data_position": "strategies.elastic_local_sgd.recovery",
    "strategies.hogwild.board": "strategies.hogwild.shared_model",
    "strategies.hogwild.optimizer_states": "strategies.hogwild.shared_model",
    "strategies.sharded_step.states": "strategies.sharded_step.sliced_replica",
}
"""The old module gets every public name of the new one that it lacks."""

NAMES = {
    "_system.loader_workers:WorkerShield": "strategies._stopping.grace_period:GracePeriod",
    "callbacks._monitoring.recorders.recorder:Collected": (
        "callbacks._monitoring.collected:ExtraPasses"
    ),
    "callbacks._monitoring.recorders.noise_recorder:_Microbatches": (
        "callbacks._monitoring.recorders._batch_sources:Microbatches"
    ),
    "callbacks._monitoring.recorders.noise_recorder:_Ranks": (
        "callbacks._monitoring.recorders._batch_sources:Ranks"
    ),
    "callbacks._monitoring.recorders.noise_recorder:_Successive": (
        "callbacks._monitoring.recorders._batch_sources:Successive"
    ),
    "callbacks.priority_sampling.borrowed:avoid_reentrant_checkpoints": (
        "_capture.loss_listener:avoid_reentrant_checkpoints"
    ),
    "callbacks.rank_monitor.collapse:Summary": "callbacks.rank_monitor.summaries:Summary",
    "callbacks.tail_averaging.tail_averaging:_LoopPatches": "callbacks.tail_averaging.tail_averaging:LoopPatches",
    "functional.flat_buffers:accumulation_dtype": "functional.precision:accumulation_dtype",
    "functional.flat_gradients:layout": "strategies._comm.fingerprints:layout",
    "functional.flat_gradients:short_hash": "strategies._comm.fingerprints:short_hash",
    "functional.gaussianity_history:GaussianityHistory": "_compat.adapters:GaussianityHistory",
    "functional.local_sgd:RunningMean": "functional.optim.averaging:RunningMean",
    "functional.novograd:novograd_coefficients_": "_compat.adapters:novograd_coefficients_",
    "functional.priority_sampling:WEIGHT_NORMS": "_compat.adapters:WEIGHT_NORMS",
    "functional.rank_history:Series": "_compat.adapters:Series",
    "functional.rank_history:describe_falls": "_compat.adapters:describe_falls",
    "functional.rank_history:mean_of_the_living": "callbacks.rank_monitor.history:mean_over_alive",
    "functional.robust_statistics:majority": "_compat.adapters:majority",
    "functional.sampling.token_losses:has_class_targets": "functional.sampling._loss_elements:has_class_targets",
    "functional.schatten:next_direction": "functional.spectra.norms:_next_direction",
    "functional.schatten:start_direction": "functional.spectra.norms:_start_direction",
    "functional.tick_schedule:Rung": "callbacks._monitoring.look_schedule:LookKind",
    "functional.tick_schedule:TickSchedule": "_compat.adapters:TickSchedule",
    "functional.traffic:traffic_table": "_compat.adapters:traffic_table",
    "sampling:Draw": "sampling.draw:Draw",
    "sampling:PriorityDataLoader": "sampling.priority_loader:PriorityDataLoader",
    "sampling:Selection": "sampling.selection:Selection",
    "sampling.loss_recorder:Listening": "_capture.loss_recorder:LossInterceptor",
    "sampling.loss_recorder:priority_mean": "sampling:priority_mean",
    "strategies._base._user_clipping:_UserClipping": "strategies._averaging.drift_correction:UserClipping",
    "strategies._base.outer_rounds:PeakBytes": "functional.distributed.traffic:PeakBytes",
    "strategies._base.replica:Replica": "strategies._weights.parameters:OptimizerParameters",
    # Tensor subclasses that checkpoints may contain.
    "sampling.loss_recorder:Overheard": "_capture.loss_recorder:Tensor",
    "sampling.loss_recorder:TrackedTensor": "_capture.loss_recorder:Tensor",
}
"""Single functions, classes and constants. These take precedence over ``MODULES``."""

MEMBERS = {
    "callbacks._monitoring.look_schedule:LookSchedule": {
        "can_glance": "has_cheap_look",
        "glances_between": "alternates",
    },
    "callbacks._monitoring.monitor:Monitor": {"announce": "describe_start", "glance": "cheap_look"},
    "callbacks.gaussianity_monitor:GaussianityHistory": {"in_words": "describe", "note": "record"},
    "strategies._averaging.parameter_averaging:ParameterAveragingStrategy": {
        "candidate": "model_to_average",
        "consensus": "common_model",
    },
    "strategies._core.unwrapped:UnwrappedStrategy": {
        "go_apart": "mark_diverged",
        "in_common": "average_over_ranks",
        "own_part": "rank_state",
        "settle": "finalize",
        "start_alike": "start_from_common",
    },
    "strategies:ByzantineStrategy": {
        "drill": "simulated_attack",
        "leaves_gradients_alone": "is_identity_on_one_rank",
        "measures_distances": "_measures_distances",
        "shared_buffers": "common_model",
    },
}
"""Methods, properties and attributes of a class and its subclasses. Either name can be called or overridden."""

METRIC_KEYS = {
    "communication/bytes_per_step": "comm/bytes_per_step",
    "communication/messages_per_step": "comm/messages_per_step",
    "communication/blocked_seconds_per_step": "comm/blocked_seconds_per_step",
    "communication/blocked_share": "comm/blocked_share",
    "communication/consensus_distance": "comm/consensus_distance",
}
"""The plug-in that logged the old key logs both. Reports and plots show one."""


def under_old_keys(metrics: Mapping[str, T]) -> dict[str, T]:
    """Return the metrics that have an old key, under that key."""
    return {old: metrics[new] for old, new in METRIC_KEYS.items() if new in metrics}


def without_duplicates(metrics: Mapping[str, T]) -> dict[str, T]:
    """Drop each old key whose new key is present too."""
    return {key: value for key, value in metrics.items() if METRIC_KEYS.get(key) not in metrics}
