"""ShardedStepStrategy on real processes: the steps of whole parameters, an n-th of the state, the bytes of DDP.

All trainings of a number of ranks are made in one start of processes; each test reads its part of the results.
"""

from __future__ import annotations

import logging
from functools import partial

import pytest
import torch
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import OnExceptionCheckpoint
from support.once import once
from support.processes import run_ranks
from support.rank_processes import run_as_torchrun
from support.settings import SETTINGS
from support.sharded_step_training import (
    CLIPPING,
    EXACT,
    FAILED_AT,
    OPTIMIZERS,
    OVERFLOW_AT,
    by_hand,
    everything,
    tensors_of,
    weights,
)
from support.strategy_training import FORK, Run, loader
from support.training import Regression, batches, trainer
from support.waiting import HANG_TIMEOUT

import lightning_sgd
from lightning_sgd.catalogue import plugins
from lightning_sgd.functional.distributed.traffic import all_reduce_traffic

ROUNDED_BY_TORCH = {"NAdam": 1e-6}
"""It keeps a number in float32 that torch reads as float64 from a checkpoint of such parameters."""
CLIPS = {
    "norm": partial(torch.nn.utils.clip_grad_norm_, max_norm=CLIPPING["norm"]),
    "value": partial(torch.nn.utils.clip_grad_value_, clip_value=CLIPPING["value"]),
}


@pytest.fixture(
    scope="module",
    # The oracles need the run on two ranks, so `make test-sample` would only repeat it.
    params=[
        pytest.param(2, marks=pytest.mark.core),
        pytest.param(4, marks=pytest.mark.full_matrix),
    ],
    ids="{} ranks".format,
)
def found(request, tmp_path_factory):
    """What was found, by rank."""
    num_ranks = request.param
    folder = tmp_path_factory.mktemp(f"{num_ranks}_ranks")
    start = partial(everything, folder)
    name = f"sharded_step_{num_ranks}"
    return once(tmp_path_factory, name, lambda: run_ranks(start, num_ranks, folder))


def assert_follows(found, key, module):
    """Equal bits on all ranks, and the weights of the oracle."""
    for of_rank in found:
        for name, expected in weights(module).items():
            ours = of_rank[key]["weights"][name]
            torch.testing.assert_close(ours, expected, **EXACT, msg=f"{key}: {name}")
            assert torch.equal(ours, found[0][key]["weights"][name])


@pytest.mark.ranks
@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.oracle
def test_the_steps_are_those_of_whole_parameters(found, name):
    module, optimizer = by_hand(OPTIMIZERS[name])
    assert_follows(found, name, module)
    # And the state is what the optimizer writes that has never seen a slice.
    expected = tensors_of(optimizer.state_dict())
    assert found[0][name]["state"].keys() == expected.keys()
    for key, value in expected.items():
        torch.testing.assert_close(found[0][name]["state"][key], value, **EXACT, msg=key)
    assert not any(of_rank[name]["state"] for of_rank in found[1:])
    # Also in a checkpoint that is written after the training.
    torch.testing.assert_close(found[0][name]["after"], found[0][name]["state"], rtol=0, atol=0)


@pytest.mark.ranks
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_resume_is_exact_on_as_many_ranks_and_possible_without_us(found, name):
    for of_rank in found:
        resumed, through = (of_rank[key]["weights"] for key in ((name, "resumed"), name))
        rtol = ROUNDED_BY_TORCH.get(name, 0.0)
        torch.testing.assert_close(resumed, through, rtol=rtol, atol=0.0)
    module, _ = by_hand(OPTIMIZERS[name], saved=found[0][name, "resumed"]["saved"])
    assert_follows(found, (name, "resumed"), module)


@pytest.mark.ranks
def test_the_checks_find_norms_of_slices_that_are_taken_for_those_of_layers(found):
    module, _ = by_hand(OPTIMIZERS["NovoGrad"])
    with pytest.raises(AssertionError, match="broken"):
        assert_follows(found, "broken", module)


@pytest.mark.ranks
@pytest.mark.parametrize("name", ["Adam", "MaSS", "NovoGrad", "MLBFGS"])
@pytest.mark.oracle
def test_every_rank_has_its_share_of_the_state(found, name):
    _, optimizer = by_hand(OPTIMIZERS[name])
    rows = [x for s in optimizer.state.values() for x in s.values() if torch.is_tensor(x)]
    whole = sum(x.numel() for x in rows if x.ndim)
    held = [of_rank[name]["elements"] for of_rank in found]
    # Slices are rounded up, and the parameter without dimensions has a slice, too.
    slack = sum(x.shape[0] if x.ndim > 2 else 1 for x in rows) * 20
    assert max(held) <= whole / len(found) + slack
    assert whole <= sum(held) <= whole + slack


@pytest.mark.ranks
def test_no_gradient_is_left_after_the_exchange(found):
    assert all(of_rank[name]["gradients"] == 0 for of_rank in found for name in OPTIMIZERS)


@pytest.mark.ranks
def test_between_steps_the_optimizer_has_the_parameters_of_the_module(found):
    assert all(of_rank[name]["listed"] for of_rank in found for name in OPTIMIZERS)


@pytest.mark.ranks
def test_the_optimizer_is_freed_with_the_trainer(found):
    """Otherwise the weights, its state and the process groups would stay until the process ends."""
    keys = [key for name in OPTIMIZERS for key in (name, (name, "resumed"))]
    assert not [key for of_rank in found for key in keys if not of_rank[key]["is_freed"]]


@pytest.mark.ranks
def test_bytes_are_those_of_data_parallelism(found):
    n, sizes = len(found), (1, 3, 4 * 999, 999, 999, 1)
    # By hand: a slice of each trained parameter to each rank, in both exchanges, and five numbers for the check.
    width = sum(-(-size // n) for size in sizes)
    sent = found[0]["wide"]["bytes"]
    assert sent == (n - 1) * (2 * 8 * width + 5 * 8)
    assert sent <= 1.02 * all_reduce_traffic(8 * sum(sizes), n)[0]


@pytest.mark.ranks
@pytest.mark.parametrize("algorithm", CLIPPING)
def test_clipping_is_that_of_the_whole_gradient(found, algorithm):
    module, _ = by_hand(OPTIMIZERS["SGD"], clip=CLIPS[algorithm])
    assert_follows(found, algorithm, module)
    plain, _ = by_hand(OPTIMIZERS["SGD"])
    assert not torch.allclose(plain.scale, module.scale)
    assert not found[0][algorithm]["patched"]


@pytest.mark.ranks
@pytest.mark.parametrize("name", ["Adam", "AdamW"])
def test_an_overflow_in_the_slices_of_one_rank_skips_the_step_on_all(found, name):
    module, _ = by_hand(OPTIMIZERS[name], skip=OVERFLOW_AT)
    assert_follows(found, (name, "overflow"), module)


@pytest.mark.ranks
def test_a_rank_without_a_loss_counts_as_one_with_a_gradient_of_zeros(found):
    module, _ = by_hand(OPTIMIZERS["SGD"], missing=len(found))
    assert_follows(found, "missing", module)


@pytest.mark.ranks
def test_manual_optimization_clips_within_the_step_and_survives_errors(found):
    module, _ = by_hand(OPTIMIZERS["SGD"], clip=CLIPS["norm"], skip=FAILED_AT)
    early, middle = found[0]["manual"]["said"]
    assert early == (
        "Expected `clip_gradients` to be called in an optimizer step, got a call before it. Gradients are averaged in "
        "the step: clip in `on_before_optimizer_step`, or unset `full_gradients`."
    )
    assert middle == "in the middle of a step"
    assert_follows(found, "manual", module)


class NormOfLayers(torch.optim.Adam):
    """Could need more than Adam does."""

    def step(self, closure=None):
        return super().step(closure)


class Renamed(torch.optim.Adam):
    """Makes the steps of Adam."""


class Elementwise(NormOfLayers):
    """Says that it does not."""

    works_on_slices = True


@pytest.mark.parametrize(
    ("make", "name"), [(torch.optim.Adafactor, "Adafactor"), (NormOfLayers, "NormOfLayers")]
)
def test_optimizers_that_need_whole_layers_are_refused_by_name(tmp_path, make, name):
    message = f"only need sums over elements, got {name}. Use `ddp`, or set `works_on_slices"
    with pytest.raises(ValueError, match=message):
        trainer(tmp_path, strategy="sharded_step").fit(Regression(make), batches())


@pytest.mark.parametrize("make", [Elementwise, Renamed])
def test_subclasses_that_treat_every_element_alone_are_served(tmp_path, make):
    run = trainer(tmp_path, strategy="sharded_step", max_steps=1)
    run.fit(Regression(make), batches())
    assert run.global_step == 1


def test_complex_parameters_are_refused(tmp_path):
    module = Regression(torch.optim.SGD)
    module.phase = torch.nn.Parameter(torch.zeros(2, dtype=torch.complex64))
    with pytest.raises(ValueError, match=r"of real parameters, got complex ones. Optimize `torch"):
        trainer(tmp_path, strategy="sharded_step").fit(module, batches())


LOOKING_FOR_LAYERS = {"GradientErrorMonitor", "TrajectoryRegularization"}


@pytest.mark.ranks
@pytest.mark.parametrize(
    "plugin",
    [plugin for plugin in plugins("callback") if plugin.name in LOOKING_FOR_LAYERS],
    ids=lambda plugin: plugin.name,
)
@pytest.mark.compatible("strategy: `ShardedStepStrategy`", "refused")
def test_callbacks_that_look_for_gradients_of_layers_are_refused(tmp_path, plugin):
    name = plugin.name
    message = f"keeps full gradients for {name}, got ShardedStepStrategy, which shards them"
    callback = getattr(lightning_sgd, name)(**SETTINGS[name])
    with pytest.raises(Exception, match=message):
        Run(tmp_path, lightning_sgd.ShardedStepStrategy(**FORK), callbacks=[callback])


@pytest.mark.parametrize("name", ["sharded_step", "sharded_step_fork", "shardedstepstrategy"])
def test_the_trainer_finds_it_by_name(name):
    found = Trainer(strategy=name, accelerator="cpu", devices=2, logger=False).strategy
    assert isinstance(found, lightning_sgd.ShardedStepStrategy)


class Failing(Regression):
    """Fails on the last rank."""

    def training_step(self, batch, batch_idx):
        if (self.global_rank, self.global_step) == (1, 4):
            raise ValueError("the data are gone")
        return super().training_step(batch, batch_idx)


@pytest.mark.drill
@pytest.mark.ranks
@pytest.mark.filterwarnings("ignore:.*was called without a model:UserWarning")
@pytest.mark.filterwarnings("ignore:.*there is no last checkpoint available:UserWarning")
def test_a_checkpoint_of_a_failure_says_that_it_has_no_state_of_the_optimizer(tmp_path):
    def work(rank):
        strategy = lightning_sgd.ShardedStepStrategy(timeout=HANG_TIMEOUT)
        saving = OnExceptionCheckpoint(tmp_path)
        settings = {"enable_checkpointing": True, "use_distributed_sampler": False}
        run = trainer(tmp_path, devices=2, strategy=strategy, callbacks=[saving], **settings)
        log = logging.FileHandler(tmp_path / f"{rank}.txt")
        logging.getLogger("lightning.pytorch").addHandler(log)
        run.fit(Failing(OPTIMIZERS["Adam"]), loader(2))

    outcomes = run_as_torchrun(work, 2, tmp_path)
    assert "Rank 1 raised ValueError: the data are gone" in outcomes[0].error
    assert "not in this checkpoint: some shards are on ranks" in (tmp_path / "0.txt").read_text()
    saved = torch.load(tmp_path / "on_exception.ckpt", weights_only=True)
    assert saved["optimizer_states"][0]["state"] == {}
    assert saved["global_step"] == 4
    optimizer = OPTIMIZERS["Adam"](Regression(None).parameters())
    optimizer.load_state_dict(saved["optimizer_states"][0])


@pytest.mark.ranks
def test_the_curvature_monitor_sees_the_curvature_of_whole_blocks(tmp_path):
    metrics = []
    for num_ranks in (1, 2):
        run = Run(
            tmp_path / str(num_ranks),
            lightning_sgd.ShardedStepStrategy(**FORK),
            Regression(OPTIMIZERS["MLBFGS"]),
            ranks=num_ranks,
            callbacks=[lightning_sgd.CurvatureMonitor(every_n_steps=1, max_overhead=None)],
        )
        metrics.append(run.ranks[0]["metrics"])
    alone, together = metrics
    assert set(lightning_sgd.CurvatureMonitor.metric_keys) == alone[-1].keys()
    for expected, found in zip(alone, together, strict=True):
        assert found == pytest.approx(expected, rel=1e-3, nan_ok=True)
