"""Failing ranks and blocked time where waiting for communication neither blocks nor raises."""

from __future__ import annotations

import os
from copy import deepcopy
from datetime import timedelta
from functools import partial

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import OnExceptionCheckpoint
from support.devices import nccl, stream
from support.devices.cases import case_of, of
from support.devices.training import build, make_module, make_trainer, on_ranks, result_of
from support.waiting import HANG_TIMEOUT, short_timeout, wait_until
from torch.distributed.distributed_c10d import _world

pytestmark = [
    pytest.mark.drill,
    pytest.mark.ranks,
    pytest.mark.needs("cuda"),
    pytest.mark.filterwarnings("ignore::UserWarning"),
]

TWO_RANKS = {"devices": 2, "limit_val_batches": 0}
REPLICAS = {"ranks_per_replica": 2, "trainer": {"devices": 4, "max_epochs": 1}}
STRATEGIES = {
    "LocalSGDStrategy": {"period": 1},
    "OverlapLocalSGDStrategy": {"period": 1},
    "GossipPGAStrategy": {"period": None},
    "ShardedStepStrategy": {},
    "StochasticSignStrategy": {},
    "ByzantineStrategy": {"num_byzantine": 0},
}


def fit(case, folder, *callbacks, timeout=HANG_TIMEOUT):
    trainer = make_trainer(case, folder, True, callbacks, timeout)
    trainer.fit(make_module(case), datamodule=build(case["data"]))
    return trainer.strategy


class FailsInAnExchange(Callback):
    """Rank 1 calls ``happens`` in place of its next operation on the device, when the others have begun theirs."""

    def __init__(self, happens):
        self.happens = happens

    def on_train_batch_start(self, trainer, *_):
        if (trainer.global_rank, trainer.global_step) == (1, 2):
            nccl.Work.__init__ = lambda *_: self.happens()


def raises():
    raise ValueError("out of memory")


def fail(name, happens, folder, timeout, **others):
    # Without the agreement on signals, whose gloo group would notice the failure first.
    settings = STRATEGIES[name] | {"sigterm_every_n_batches": 0, "trainer": TWO_RANKS} | others
    saver = OnExceptionCheckpoint(folder, f"rank{os.environ['RANK']}")
    try:
        fit(case_of(name, settings), folder, FailsInAnExchange(happens), saver, timeout=timeout)
    finally:
        (folder / "ended").touch()


@pytest.mark.needs("simulated")
@pytest.mark.parametrize("name", STRATEGIES)
def test_a_rank_in_an_exchange_names_the_failed_one_and_saves(name, tmp_path):
    waiting, failed = on_ranks(partial(fail, name, raises, tmp_path, HANG_TIMEOUT), 2, tmp_path)
    assert failed.error == "ValueError: out of memory"
    assert waiting.error.startswith("ExchangeError: Rank 0 could not finish the exchange")
    assert "Rank 1 raised ValueError: out of memory" in waiting.error
    weights = torch.load(tmp_path / "rank0.ckpt", map_location="cpu")["state_dict"]
    assert all(tensor.isfinite().all() for tensor in weights.values())


class KeepsVotes(Callback):
    """Copies the widths and weights of the votes before each step, and after a failure."""

    def __init__(self):
        self.states = []

    def on_train_batch_start(self, trainer, *_):
        weights = trainer.strategy._votes[0].weights
        widths = trainer.strategy._widths[0].values
        self.states.append(deepcopy([widths, weights and weights.state_dict()]))

    on_exception = on_train_batch_start


@pytest.mark.needs("simulated")
@pytest.mark.parametrize("weights", ["equal", "coordinate"])
def test_a_failed_vote_changes_nothing_that_is_saved(weights, tmp_path):
    def work():
        settings = {"vote_weights": weights, "sigterm_every_n_batches": 0, "trainer": TWO_RANKS}
        kept = KeepsVotes()
        with pytest.raises((ValueError, RuntimeError), match="out of memory"):
            fit(
                case_of("StochasticSignStrategy", settings),
                tmp_path,
                FailsInAnExchange(raises),
                kept,
            )
        stream.stream.pending.clear()
        torch.testing.assert_close(*kept.states[2:], rtol=0, atol=0)

    assert on_ranks(work, 2, tmp_path)[0].error == ""


@pytest.mark.needs("simulated")
def test_ranks_that_wait_in_the_groups_of_the_mesh_name_the_failed_one(tmp_path):
    work = partial(fail, "LocalSGDStrategy", raises, tmp_path, HANG_TIMEOUT, **REPLICAS)
    errors = [each.error for each in on_ranks(work, 4, tmp_path)]
    assert errors.pop(1) == "ValueError: out of memory"
    assert all("Rank 1 raised ValueError: out of memory" in each for each in errors), errors


@pytest.mark.needs("simulated")
def test_a_stalled_rank_is_named_before_the_watchdog_ends_the_process(tmp_path):
    stalls = partial(wait_until, (tmp_path / "ended").exists)
    timeout = timedelta(seconds=short_timeout())
    waiting, _ = on_ranks(partial(fail, "LocalSGDStrategy", stalls, tmp_path, timeout), 2, tmp_path)
    assert waiting.error.startswith("ExchangeError")
    assert "Rank 1 does not answer" in waiting.error


class RaisesOrStalls(Callback):
    """After a step that has started a mean on rank 0 alone, rank 0 raises; rank 1 stalls until that has ended."""

    def __init__(self, folder):
        self.ended = folder / "ended"

    def on_train_batch_start(self, trainer, *_):
        # Not in the first step, in which the ranks compare their weights.
        if (trainer.global_rank, trainer.global_step) == (1, 1):
            wait_until(self.ended.exists)
            os._exit(0)

    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step == 2:
            raises()


def fail_with_a_pending_mean(folder):
    destroyed = []
    nccl.Group.shutdown = destroyed.append  # which would wait for the whole timeout
    case = case_of("OverlapLocalSGDStrategy", {"period": 1, "trainer": TWO_RANKS})
    with pytest.raises(ValueError, match="out of memory"):
        fit(case, folder, RaisesOrStalls(folder))
    (folder / "ended").touch()
    return len(destroyed), torch.distributed.is_initialized()


@pytest.mark.needs("simulated")
def test_a_failing_rank_aborts_instead_of_waiting_for_pending_operations(tmp_path):
    failed, _ = on_ranks(partial(fail_with_a_pending_mean, tmp_path), 2, tmp_path)
    assert (failed.error, failed.result) == ("", (0, False))


class Computes(Callback):
    """Every batch takes a second on the device's clock."""

    def on_train_batch_start(self, trainer, *_):
        if trainer.global_step == 0:
            stream.stream.advance(block=True)
            self.before = stream.stream.seconds - trainer.strategy.traffic.seconds

    def on_after_backward(self, *_):
        stream.stream.seconds += 1

    def on_train_batch_end(self, trainer, *_):
        stream.stream.advance(block=True)
        self.communicated = stream.stream.seconds - self.before - trainer.global_step
        self.reported = trainer.strategy.traffic.seconds


def blocked_seconds(case, folder):
    fit(case, folder, clock := Computes())
    return clock.reported, clock.communicated


@pytest.mark.needs("simulated")
@pytest.mark.parametrize("name", STRATEGIES)
def test_blocked_time_is_that_of_the_device(name, tmp_path):
    case = case_of(name, STRATEGIES[name] | {"trainer": TWO_RANKS | {"max_epochs": 1}})
    reported, communicated = result_of(partial(blocked_seconds, case, tmp_path), case, tmp_path)
    assert communicated > 2 * nccl.SECONDS
    assert reported == pytest.approx(communicated)


def count_communicators(case, folder):
    strategy = fit(case, folder)  # alive while its groups are counted
    backends = list(map(torch.distributed.get_backend, _world.pg_map))
    return sum(each != "gloo" for each in backends), strategy.num_replicas


SHARDED = {"model": of("support.devices.training.ShardedClassifier", hidden_sizes=[8])}


@pytest.mark.parametrize(
    ("name", "settings", "expected"),
    [
        ("LocalSGDStrategy", REPLICAS, 3),  # the default group, and the two of the mesh
        ("OverlapLocalSGDStrategy", REPLICAS | {"config": SHARDED}, 3),
        ("ByzantineStrategy", REPLICAS, 3),
        ("ElasticLocalSGDStrategy", {"num_replicas": 1, "trainer": TWO_RANKS}, 3),
        ("ElasticLocalSGDStrategy", {"num_replicas": 1, "trainer": {"devices": 1}}, 1),
        ("OverlapLocalSGDStrategy", {"trainer": TWO_RANKS}, 2),
        ("LocalSGDStrategy", {"compression": "int8", "trainer": TWO_RANKS}, 1),
    ],
)
def test_communicators_per_gpu(name, settings, expected, tmp_path):
    case = case_of(name, STRATEGIES.get(name, {}) | settings)
    counts = result_of(partial(count_communicators, case, tmp_path), case, tmp_path)
    assert counts == (expected, settings.get("num_replicas", 2))


@pytest.mark.parametrize("name", ["GossipPGAStrategy", "StochasticSignStrategy"])
def test_gloo_is_rejected_for_messages_between_gpus(name, tmp_path):
    case = case_of(name, {"process_group_backend": "gloo"})
    for outcome in on_ranks(partial(fit, case, tmp_path), 2, tmp_path):
        assert outcome.error.startswith("ValueError: Expected `process_group_backend`")
        assert "Omit it to use NCCL" in outcome.error
