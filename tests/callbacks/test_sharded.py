"""The callbacks of the catalogue on weights and gradients that FSDP2 shards, against whole ones in one process.

All trainings are made in one start of two processes; each test reads its part of the results.
"""

from __future__ import annotations

import math
import time
import warnings
from functools import partial
from importlib import import_module
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import Callback
from lightning.pytorch.strategies import DDPStrategy, ModelParallelStrategy
from support import bad_batches
from support.callback_training import stopped_clock
from support.once import once
from support.processes import run_ranks
from support.settings import SETTINGS
from support.sharding import ShardedRegression, fsdp1, network, torchrun
from support.training import Regression, batches, loss_of, trainer
from torch.utils.data import DataLoader, DistributedSampler

import lightning_sgd
from lightning_sgd.catalogue import plugins

FSDP2 = "sharded parameters: FSDP2"
FLAT = "sharded parameters: FSDP1, flat"
ORIG = "sharded parameters: FSDP1, `use_orig_params`"
CALLBACKS = {plugin.name: plugin for plugin in plugins("callback")}
MEASURING = ["RankMonitor", "GradientErrorMonitor", "TeacherAlignmentMonitor"]
"""Those that gather what they measure."""
RECORDING = ["TailIndexMonitor", "CriticalBatchSizeMonitor"]
"""Those that measure the training steps on local shards; their values are checked in test_recorded_ranks.py."""
UNAFFECTED = ["CommunicationMonitor", "ByzantineMonitor", "CurvatureMonitor"]
"""Those that say that there is nothing to measure with this strategy or this optimizer."""
TRAINING = ["BatchSizeDoubling"]
"""Those that change training, and never look at whole parameters."""
REFUSED = [
    "InputSpanMonitor",
    "GaussianityMonitor",
    "TitrationMonitor",
    "TangentKernelMonitor",
    "TrajectoryRegularization",
    "AdversarialTraining",
    "WeightRescaling",
]
EXTRA = {
    "TailIndexMonitor": {"num_batches": 64},  # the defaults, with which `auto` records the steps
    "CriticalBatchSizeMonitor": {"num_batches": 16},
    "RankMonitor": {"min_side": 1, "bound_eps": (0.1, 0.5), "max_overhead": None},
    "GradientErrorMonitor": {"compressor": "topk", "topk_fraction": 0.3, "max_overhead": None},
}
"""Looks at every step whatever they cost, and a compressor that depends on all numbers of a layer."""


EACH_EPOCH = {"every_n_steps": None, "every_n_epochs": 1}
SAMPLING = {
    "stale scores": dict,
    "new scores each epoch": lambda: {"refresh_every_n_epochs": 1},
    "presampling": lambda: {"uniform_mix": 0.3, "selection": lightning_sgd.Presampling(2)},
}
"""Settings of PrioritySampling that take further forward passes."""


def build(name, **settings):
    return getattr(lightning_sgd, name)(**{**SETTINGS[name], **EXTRA.get(name, {}), **settings})


class Keeper(Callback):
    """Keeps what is logged after every batch, and the weights of the end."""

    def __init__(self):
        self.metrics = []

    def on_train_batch_end(self, trainer, pl_module, *args):
        self.metrics.append({key: float(value) for key, value in trainer.callback_metrics.items()})


def sgd(params):
    return torch.optim.SGD(params, lr=0.1, momentum=0.9, weight_decay=0.01)


class Validated(Regression):
    """Validates, which leaves gathered weights behind."""

    def validation_step(self, batch, batch_idx):
        loss_of(self.net, batch)


class ShardedAndValidated(ShardedRegression, Validated):
    pass


def fit(folder, name, num_ranks, **settings):
    """What a callback logs, and the weights, after two epochs."""
    keeper, subject = Keeper(), build(name, **settings)
    sampler = DistributedSampler(batches().dataset, num_ranks, rank(), shuffle=False)
    own_sampler = name == "PrioritySampling"  # it replaces that of the loader
    data = DataLoader(batches().dataset, 8 // num_ranks, sampler=None if own_sampler else sampler)
    strategy = "auto"
    if num_ranks > 1:
        strategy = ModelParallelStrategy(data_parallel_size=num_ranks, tensor_parallel_size=1)
    module = (ShardedAndValidated if num_ranks > 1 else Validated)(sgd)
    training = trainer(
        folder,
        devices=num_ranks,
        strategy=strategy,
        callbacks=[subject, keeper],
        use_distributed_sampler=own_sampler,
    )
    with mock.patch.object(time, "perf_counter", stopped_clock):  # no look is too expensive
        training.fit(module, data, batches())
    return {
        "metrics": keeper.metrics,
        "weights": {name: whole(p.detach()) for name, p in module.named_parameters()},
    }


def whole(tensor):
    return (tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor).clone()


def rank():
    return dist.get_rank() if dist.is_initialized() else 0


def refusal(function):
    """The sentence with which something is refused."""
    try:
        function()
    except ValueError as error:
        return str(error)
    return "not refused"


def everything(folder, rank):
    found = {}
    with warnings.catch_warnings(), torchrun(rank, 2):
        warnings.simplefilter("ignore")
        for name in CALLBACKS:
            if name in REFUSED:
                found[name] = refusal(partial(fit, folder, name, 2))
            elif name == "PrioritySampling":
                for way, settings in SAMPLING.items():
                    found[name, way] = fit(folder, name, 2, **settings())
            else:
                found[name] = fit(folder, name, 2)
            if name == "RankMonitor":
                found[name, "epochs"] = fit(folder, name, 2, **EACH_EPOCH)
            if name in RECORDING:
                found[name, "extra"] = refusal(partial(fit, folder, name, 2, source="extra"))
        found |= with_bad_batches(folder, rank)
        # Lightning's FSDPStrategy needs a GPU; the wrapper inside of it does not.
        for use_orig_params in (False, True):
            wrapped = Regression(sgd)
            wrapped.net = fsdp1(network(), use_orig_params)
            for name in (*MEASURING, *RECORDING, *REFUSED, "TailAveraging", "SkipBadSteps"):
                found[name, use_orig_params] = refused_by_hook(name, wrapped)
    return found


def with_bad_batches(folder, rank):
    """Runs with a NaN on rank 1, and those without that step. ``test_skipping_ranks.py`` has many more."""
    kinds = {
        "fsdp2": (partial(ModelParallelStrategy, 2, 1), bad_batches.Sharded),
        "ddp": (DDPStrategy, bad_batches.Classifier),
        "local_sgd": (partial(lightning_sgd.LocalSGDStrategy, period=4), bad_batches.Classifier),
    }
    found = {}
    for name, (strategy, module) in kinds.items():
        run = partial(bad_batches.fit_rank, folder / name, rank, module=module)
        found["nan", name] = run(strategy(), {1: {22: bad_batches.NAN}})
        found["clean", name] = run(strategy(), {}, dropped={22}, skips=False)
    return found


def refused_by_hook(name, module):
    """What a callback says when the training of a module begins."""
    of_trainer = trainer(None, callbacks=[subject := build(name)])
    of_trainer.strategy._lightning_module = module
    of_trainer.strategy.optimizers = [sgd(module.parameters())]
    return refusal(partial(subject.on_fit_start, of_trainer, module))


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    """What two ranks found; the trainings of all tests of this file are made once."""
    folder = tmp_path_factory.mktemp("two")
    return once(tmp_path_factory, "sharded_callbacks", lambda: start(folder))


def start(folder):
    """Make all trainings; what was found, by rank."""
    with warnings.catch_warnings():
        # Slow, so once before the fork and not in each process. torch uses what it has deprecated.
        warnings.simplefilter("ignore")
        for module in ("checkpoint.state_dict", "fsdp", "tensor"):
            import_module(f"torch.distributed.{module}")
    return run_ranks(partial(everything, folder), 2, folder)


def chosen(names):
    """Parametrize a test by some of the callbacks."""
    return pytest.mark.parametrize("plugin", [CALLBACKS[name] for name in names], ids=names)


def assert_close(ours, expected):
    torch.testing.assert_close(ours, expected, rtol=2e-4, atol=2e-5, equal_nan=True)


def test_every_callback_is_tried():
    others = "PrioritySampling", "HardSampleMonitor", "SkipBadSteps"
    assert {*MEASURING, *RECORDING, *UNAFFECTED, *REFUSED, *TRAINING, *others} == set(CALLBACKS) - {
        "TailAveraging"  # has a file of its own
    }


@pytest.mark.ranks
@pytest.mark.compatible(FSDP2)
@chosen([*MEASURING, "HardSampleMonitor"])
def test_sharded_weights_and_gradients_are_measured_as_whole_ones(found, plugin, tmp_path):
    expected = fit(tmp_path, plugin.name, 1)
    for of_rank in found:
        assert_same_training(of_rank[plugin.name], expected)


@pytest.mark.ranks
def test_weights_are_measured_while_they_are_gathered_for_a_validation(found, tmp_path):
    expected = fit(tmp_path, "RankMonitor", 1, **EACH_EPOCH)
    for of_rank in found:
        assert_same_training(of_rank["RankMonitor", "epochs"], expected)


@pytest.mark.ranks
@pytest.mark.compatible(FSDP2)
@chosen(RECORDING)
def test_training_steps_are_measured_but_extra_passes_are_refused(found, plugin, tmp_path):
    expected = fit(tmp_path, plugin.name, 1)
    for of_rank in found:
        assert plugin.metric_keys[0] in of_rank[plugin.name]["metrics"][-1]
        assert_close(of_rank[plugin.name]["weights"], expected["weights"])
        assert "such as `ddp`" in of_rank[plugin.name, "extra"]


def assert_same_training(ours, expected):
    assert expected["metrics"][-1]
    assert len(ours["metrics"]) == len(expected["metrics"])
    for mine, theirs in zip(ours["metrics"], expected["metrics"], strict=True):
        assert_close(without_features(mine), without_features(theirs))
    assert_close(ours["weights"], expected["weights"])


def without_features(metrics):
    """They are those of rank 0's half of the batch."""
    of_features = "rank/feature", "rank/dead", "rank/output"
    return {key: x for key, x in metrics.items() if not key.startswith(of_features)}


@pytest.mark.ranks
def test_the_features_of_a_sharded_model_are_those_of_the_first_rank(found):
    with torch.no_grad():
        expected = lightning_sgd.RankMe()(Regression(sgd).net[:2](batches().dataset[0:8:2][0]))
    for of_rank in found:
        rank = of_rank["RankMonitor"]["metrics"][0]["rank/feature_rank/net.2.weight"]
        assert rank == pytest.approx(float(expected), rel=1e-5)


@pytest.mark.ranks
@pytest.mark.compatible(FSDP2)
@chosen(UNAFFECTED)
def test_what_cannot_be_known_is_not_logged(found, plugin):
    for of_rank in found:
        for values in of_rank[plugin.name]["metrics"]:
            prefixes = "comm", "byzantine", "ml_bfgs"
            about = {key: value for key, value in values.items() if key.startswith(prefixes)}
            known = {key for key, value in about.items() if not math.isnan(value)}
            assert all("/blocked_" in key or "/work_" in key for key in known), values


@pytest.mark.ranks
@pytest.mark.compatible(FSDP2)
@chosen(TRAINING)
def test_training_is_changed_as_with_whole_parameters(found, plugin, tmp_path):
    for of_rank in found:
        assert_same_training(of_rank[plugin.name], fit(tmp_path, plugin.name, 1))


@pytest.mark.ranks
@pytest.mark.compatible(FSDP2)
@chosen(["SkipBadSteps"])
@pytest.mark.parametrize("strategy", ["fsdp2", "ddp", "local_sgd"])
def test_a_nan_on_one_rank_is_survived_and_named(found, plugin, strategy):
    for of_rank in found:
        ours, clean = of_rank["nan", strategy], of_rank["clean", strategy]
        values = ours["findings"][0]["values"]
        assert (values["steps"], values["ranks"], values["layers"]) == ([22], [[1]], ["net.3"])
        assert ours["logged"] == 1
        if strategy == "local_sgd":  # whose other replica has used its batch
            loss = bad_batches.held_out_loss(ours)
            assert loss == pytest.approx(bad_batches.held_out_loss(clean), rel=0.03)
        else:
            bad_batches.assert_identical(ours["state"], clean["state"])


@pytest.mark.ranks
@pytest.mark.compatible(FSDP2)
@chosen(["PrioritySampling"])
@pytest.mark.parametrize("way", SAMPLING)
def test_priority_sampling_trains_as_with_whole_parameters(found, plugin, tmp_path, way):
    expected = fit(tmp_path, plugin.name, 1, **SAMPLING[way]())
    for of_rank in found:
        assert_close(of_rank[plugin.name, way]["weights"], expected["weights"])


@pytest.mark.ranks
@pytest.mark.compatible(FSDP2, "refused")
@chosen(REFUSED)
def test_what_needs_whole_gradients_is_refused_with_a_remedy(found, plugin):
    for of_rank in found:
        message = of_rank[plugin.name]
        assert message.startswith("Expected ")
        assert plugin.name in message
        assert "such as `ddp`" in message


@pytest.mark.ranks
@chosen([*MEASURING, *RECORDING, *REFUSED, "TailAveraging", "SkipBadSteps"])
@pytest.mark.parametrize(
    "use_orig_params",
    [
        pytest.param(False, marks=pytest.mark.compatible(FLAT, "refused")),
        pytest.param(True, marks=pytest.mark.compatible(ORIG, "refused")),
    ],
)
def test_flattened_layers_are_refused_with_a_remedy(found, plugin, use_orig_params):
    for of_rank in found:
        message = of_rank[plugin.name, use_orig_params]
        assert message.startswith("Expected ")
        assert plugin.name in message
        assert "such as `ddp`" in message
