"""Arguments with which the suites build each plug-in: required ones at least, and small ones for a small task."""

from __future__ import annotations

from lightning_sgd import BiasedSGDProblem, LpAttack
from lightning_sgd.catalogue import plugins

PROBLEM = BiasedSGDProblem(m=0.5, L=1.0, G2=0.1)

NO_FIGURE = {"save_figure": False}
"""Drawing takes as long as the training of the suites; `test_csv_logger` does it."""

SETTINGS = {
    "MaSS": {"lr": 0.1},
    "NovoGrad": {"lr": 0.01},
    "MLBFGS": {"lr": 0.02, "history_size": 3, "curvature_every_n_steps": 2},
    "SignProx": {"lr": 0.005, "strength": 0.01, "momentum": 0.9},
    "CurvatureMonitor": {"every_n_steps": 1, "max_overhead": 1.0},
    "RankMonitor": {
        **NO_FIGURE,
        "min_side": 4,
        "every_n_steps": 1,
        "max_overhead": 1.0,
        "log_layers": True,
        "log_bound": True,
    },
    "TailIndexMonitor": {
        **NO_FIGURE,
        "num_batches": 8,
        "every_n_steps": 2,
        "max_overhead": 1.0,
        "log_layers": True,
    },
    "GaussianityMonitor": {
        **NO_FIGURE,
        "num_batches": 20,
        "num_directions": 16,
        # The default rate needs five times as many bootstraps, which take longer than the training.
        "false_alarm_rate": 0.05,
        "num_bootstraps": 39,
        "every_n_steps": 2,
        "max_overhead": 1.0,
        "log_layers": True,
    },
    "CriticalBatchSizeMonitor": {
        **NO_FIGURE,
        "num_batches": 4,
        "every_n_steps": 2,
        "max_overhead": 1.0,
        "log_layers": True,
    },
    "TitrationMonitor": {
        **NO_FIGURE,
        "num_probes": 40,
        "repeats": 2,
        "every_n_steps": 2,
        "max_overhead": 1.0,
    },
    "TangentKernelMonitor": {
        **NO_FIGURE,
        "num_samples": 16,
        "num_products": 4,
        "log_change": True,
        "every_n_steps": 2,
        "max_overhead": 1.0,
    },
    "LocalSGDStrategy": {"period": 3},
    "HogwildStrategy": {"lockstep": True},
    "CommunicationMonitor": {"every_n_steps": 1, "max_overhead": 1.0},
    "DiminishingLR": {"mu": 0.5, "L": 1.0},
    "WarmupCosineLR": {"warmup_steps": 3, "total_steps": 40, "final_fraction": 0.1},
    "BiasedSGDLR": {"problem": PROBLEM, "U0": 1.0, "delta": 0.01, "c": 0.01},
    "GradientErrorMonitor": {
        "compressor": "int8",
        "problem": PROBLEM,
        "every_n_steps": 1,
        "max_overhead": 1.0,
    },
    "TRSGD": {"lr": 0.05, "inner_steps": 3},
    "TRAdam": {"lr": 0.01, "inner_steps": 3},
    "BatchSizeDoubling": {"every_n_steps": 2, "lr": "scale", "critical_batch_size": 100.0},
    "SkipBadSteps": {},
    "TailAveraging": {"start": 2, "num_batches": 2},
    "TrajectoryRegularization": {"inner_steps": 3},
    "InputSpanMonitor": {"max_batches": 3, "every_n_steps": 2, "max_overhead": 1.0},
    "WeightRescaling": {"every_n_steps": 1, "log_layers": True},
    "GossipPGAStrategy": {"period": 3},
    "OverlapLocalSGDStrategy": {"period": 3},
    "ElasticLocalSGDStrategy": {"period": 3, "num_replicas": 1},
    "ShardedStepStrategy": {},
    "StochasticSignStrategy": {"compressor": "sto"},
    "ByzantineStrategy": {"aggregator": "filter"},
    "ByzantineMonitor": {"every_n_steps": 1, "max_overhead": 1.0},
    "PrioritySampling": {"uniform_mix": 0.5, **NO_FIGURE},
    "HardSampleMonitor": {"every_n_steps": 2, "max_overhead": 1.0, **NO_FIGURE},
    "TeacherStudent": {},
    "TeacherStudentData": {},
    "TeacherAlignmentMonitor": {"every_n_steps": 1, "max_overhead": 1.0, **NO_FIGURE},
    "AdversarialTraining": {"attack": LpAttack("linf", 0.1, steps=2), **NO_FIGURE},
    "GrowNet": {"in_features": 4, "loss": "squared_error"},
}
"""By name of the plug-in."""

STORED_SETTINGS = SETTINGS | {
    "GaussianityMonitor": SETTINGS["GaussianityMonitor"]
    | {"false_alarm_rate": 0.01, "num_bootstraps": 199}
}
"""Those with which the files in ``checkpoints/`` were written."""

REFUSED = {
    "torchrun on two nodes": ("HogwildStrategy",),
    "manual optimization, two optimizers": ("ElasticLocalSGDStrategy",),
}
"""By feature, the strategies that refuse it; tests of the feature are about the others."""

LEFT_OUT = {
    "ElasticLocalSGDStrategy": {
        "test_resume_with_two_optimizers": "it rejects a second optimizer",
        "test_the_checkpoint_is_an_ordinary_one": "it saves the last round, not the mean of the ranks",
        "test_model_checkpoint_writes_the_mean_wherever_it_writes": "it saves the last round",
        "test_a_checkpoint_of_another_of_our_strategies_starts_from_the_averaged_model": (
            "it warns first that the two ranks now form one replica"
        ),
        "test_strategies": "a layer that is frozen returns to the last round, not to the mean",
        "test_a_sharded_replica_equals_one_rank": "it has no `ranks_per_replica`",
        "test_lazy_modules_train_on_one_rank": "it rejects lazy modules",
        "test_a_rank_that_runs_out_of_data_is_found_out": "its error does not name the last exchange",
    }
}
"""By strategy whose replicas are separate jobs, the shared tests that do not apply to it, each with the reason.

The shared suites start one job, and so try it as a single replica. Its cases in ``tests/strategies`` run with
``--full-matrix``, apart from those of ``test_conformance.py``.
"""

ONE_GRAPH = [plugin for plugin in plugins("optimizer") if plugin.name != "MLBFGS"]
"""The optimizers that decide nothing by numbers on the host, so that a graph can hold a whole step."""

ORDINARY_ALONE = [
    plugin for plugin in plugins("strategy") if plugin.name != "StochasticSignStrategy"
]
"""The strategies that leave the gradient of a single rank as it is."""
