"""The rules by which ranks end with one model, against values computed by hand and plain PyTorch loops."""

from __future__ import annotations

import logging
import warnings
from functools import partial
from unittest import mock

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from support.final_model import CHANGES, DTYPES, Job
from support.habits import Plain, fit
from support.rank_processes import run_as_torchrun
from support.replica_training import EXACT, batches, flat, network, on_ranks
from support.training import loss_of
from support.waiting import HANG_TIMEOUT

from lightning_sgd import (
    ByzantineStrategy,
    ElasticLocalSGDStrategy,
    GossipPGAStrategy,
    LocalSGDStrategy,
    OverlapLocalSGDStrategy,
    ShardedStepStrategy,
)

pytestmark = pytest.mark.ranks

LOCAL = partial(LocalSGDStrategy, period=3)
DILOCO = partial(LocalSGDStrategy, period=2, outer_optimizer="nesterov")
ELASTIC = partial(ElasticLocalSGDStrategy, period=3, num_replicas=1)
MEAN = partial(ByzantineStrategy, "mean", buffers="mean")


def rank_values(rank):
    """Buffers of every dtype, a mask, and an integer that float64 would round."""
    values = [torch.tensor([[2, 8, 0], [4, 4, 0], [6, 4, 0]][rank]).to(x) for x in DTYPES]
    mask = torch.tensor([[1.0, 0, 1], [0, 1, 1], [0, 1, 0]])[rank]
    return [*values, mask, torch.tensor([2**62 + 1 + rank] * 3)]


class Buffered(Plain):
    """Registers its buffers only in training if it is ``late``."""

    def __init__(self, late):
        super().__init__()
        if not late:
            self.fill(0)

    def fill(self, rank):
        for index, value in enumerate(rank_values(rank)):
            self.register_buffer(f"buffer{index}", value)

    def on_train_batch_start(self, *_):
        self.fill(self.global_rank)


@pytest.mark.parametrize("late", [False, True])
def test_buffers_of_every_dtype_follow_their_rule(tmp_path, late):
    def work(rank):
        averaging = (partial(x, buffers="average") for x in (LOCAL, ELASTIC))
        strategies = *averaging, MEAN, LOCAL, ELASTIC, ByzantineStrategy
        runs = [fit(tmp_path, rank, x, Buffered(late), 3) for x in strategies]
        return [[x.tolist() for x in run.model.buffers()] for run in runs]

    def expected(integers, booleans, mask):
        means = (
            torch.tensor([4, 16 / 3, 0], dtype=torch.float64).to(x).tolist() for x in DTYPES[:7]
        )
        return [*means, *[integers] * 5, booleans, mask, [2**62 + 1] * 3]

    of_rank_0 = expected([2, 8, 0], [1, 1, 0], [1, 0, 1])
    most_frequent = expected([2, 4, 0], [1, 1, 0], [0, 1, 1])
    for runs in on_ranks(tmp_path, 3, work):
        assert runs[:3] == [of_rank_0, of_rank_0, most_frequent]
        assert runs[3:] == 3 * [[x.tolist() for x in rank_values(0)]]


def test_a_buffer_that_only_one_rank_registers_stays_local(tmp_path):
    class Lonely(Plain):
        def on_train_epoch_end(self):
            if self.global_rank == 0:
                self.register_buffer("mine", torch.ones(2))

    def work(rank):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            for strategy in LOCAL, MEAN:
                fit(tmp_path, rank, strategy, Lonely())
        return sum("`mine` is new" in str(each.message) for each in caught)

    assert on_ranks(tmp_path, 2, work) == [2, 0]


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_pruning_removes_as_many_weights_as_on_one_device(tmp_path):
    def make(strategy, pruning):
        return strategy(timeout=HANG_TIMEOUT), [pruning]

    def work(rank):
        counts = []
        for index, strategy in enumerate(
            [LOCAL, DILOCO, ELASTIC, GossipPGAStrategy, OverlapLocalSGDStrategy]
        ):
            job = Job(
                tmp_path / str(index), rank, 2, partial(make, strategy), CHANGES["ModelPruning"]
            )
            job.start().fit()
            weights = job.module.backbone[0].weight, job.module.adapter.weight
            counts.append(sum(int((x == 0).sum()) for x in weights))
        return counts

    assert on_ranks(tmp_path, 2, work) == [[24 + 18 + 14] * 5] * 2  # a quarter of 96, 72 and 54


def test_a_replaced_state_dict_is_combined_by_name_in_any_order(tmp_path):
    """That of ``ModelPruning`` depends on the process's hash seed, which forked ranks share."""

    def replace(trainer, module, checkpoint):
        entries = list(module.state_dict().items())[:: 1 - 2 * trainer.global_rank]
        checkpoint["state_dict"] = {name: x + trainer.global_rank for name, x in entries}

    def work(rank):
        callbacks = [LambdaCallback(on_save_checkpoint=replace)]
        run = fit(tmp_path, rank, LOCAL, Plain(), callbacks=callbacks)
        run.save_checkpoint(tmp_path / "last.ckpt")
        return {name: x + 0.5 for name, x in run.model.state_dict().items()}

    expected, _ = on_ranks(tmp_path, 2, work)
    torch.testing.assert_close(torch.load(tmp_path / "last.ckpt")["state_dict"], expected)


def test_a_hook_after_the_last_round_leaves_the_mean(tmp_path):
    class Shifted(Plain):
        def on_train_epoch_end(self):
            self.net[0].bias.data.fill_(self.global_rank)

    def work(rank):
        return fit(tmp_path, rank, partial(LOCAL, period=2), Shifted()).model.net[0].bias.tolist()

    assert on_ranks(tmp_path, 2, work) == [[0.5] * 41] * 2


@pytest.mark.parametrize("hook", ["on_train_start", "on_train_batch_start"])
def test_late_initialization_starts_from_rank_0(tmp_path, hook):
    def initialize(trainer, module, *_):
        if trainer.global_step == 0:
            module.net[0].bias.data.fill_(1 + trainer.global_rank)

    def work(rank):
        settings = {"callbacks": [LambdaCallback(**{hook: initialize})], "max_steps": 1}
        with mock.patch.object(torch.optim.SGD, "step", lambda _, closure: closure()):
            runs = [fit(tmp_path, rank, x, Plain(), **settings) for x in (MEAN, DILOCO, LOCAL)]
        with pytest.raises(ValueError, match="`initial_weights` to be the same"):
            fit(tmp_path, rank, partial(MEAN, initial_weights="verify"), Plain(), **settings)
        return [run.model.net[0].bias[0].item() for run in runs]

    assert on_ranks(tmp_path, 2, work) == [[1, 1, 1.5]] * 2  # a plain mean needs no equal start


class Pausing(Plain):
    """Has no gradients in its second epoch."""

    def training_step(self, batch, batch_idx):
        if self.current_epoch == 1:
            return torch.zeros((), requires_grad=True)
        return super().training_step(batch, batch_idx)


def test_steps_without_gradients_start_no_round(tmp_path):
    class WithoutGradients(Plain):
        def training_step(self, batch, batch_idx):
            self.net[0].bias.data.add_(self.global_rank)
            self.note("bias", self.net[0].bias[0].item())
            return torch.zeros((), requires_grad=True)

    def work(rank):
        overlap = partial(OverlapLocalSGDStrategy, outer_optimizer="nesterov")
        for strategy in DILOCO, overlap, OverlapLocalSGDStrategy:
            runs = [fit(tmp_path, rank, strategy, Pausing(), max_epochs=x) for x in (1, 2)]
            assert torch.equal(*(flat(run.model) for run in runs))
        seen = fit(tmp_path, rank, partial(LOCAL, period=2), WithoutGradients()).model.seen["bias"]
        return [x - network()[0].bias[0].item() for x in seen]

    first, second = on_ranks(tmp_path, 2, work)
    assert first + second == pytest.approx([0, 0, 1, 1, 1, 2, 2, 3])


def diloco_by_hand(resets_momentum):
    """Four epochs of one round each, without an inner momentum."""
    shared = network()
    outer = torch.optim.SGD(shared.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    for epoch in range(4):
        if resets_momentum and epoch == 2:
            outer.state.clear()
        outer.zero_grad()
        for rank in range(2):
            (net := network()).load_state_dict(shared.state_dict())
            inner = torch.optim.SGD(net.parameters(), lr=0.1)
            for batch in batches(rank, 2)[:2]:
                inner.zero_grad()
                loss_of(net, batch).backward()
                inner.step()
            for param, own in zip(shared.parameters(), net.parameters(), strict=True):
                param.grad = (param - own).detach() / 2 + (0 if param.grad is None else param.grad)
        outer.step()
    return flat(shared)


def test_a_second_fit_differs_from_a_resume_by_the_outer_momentum(tmp_path):
    class WithoutMomentum(Plain):
        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    def work(rank):
        run = fit(tmp_path, rank, DILOCO, WithoutMomentum())
        run.save_checkpoint(file := tmp_path / "two.ckpt")
        run.fit_loop.max_epochs = 4
        with mock.patch.object(logging.Logger, "info") as info:
            resumed = fit(tmp_path, rank, DILOCO, WithoutMomentum(), resume=file, max_epochs=4)
            run.fit(run.model, run.train_dataloader, run.val_dataloaders)
        return (
            flat(run.model),
            flat(resumed.model),
            str(info.mock_calls).count("resets the outer optimizer"),
        )

    (second, resumed, num_messages), _ = on_ranks(tmp_path, 2, work)
    torch.testing.assert_close(
        [second, resumed], [diloco_by_hand(x) for x in (True, False)], **EXACT
    )
    assert (second - resumed).abs().max() > 0.01
    assert num_messages == 1


@pytest.mark.parametrize(("cause", "advice"), [("rate", "`sync_dist=True`"), ("bit", "hardware")])
def test_different_weights_name_their_cause(tmp_path, cause, advice):
    def disturb(trainer, module):
        if cause == "rate":
            trainer.optimizers[0].param_groups[0]["lr"] /= 1 + trainer.global_rank
        else:
            module.net[0].bias.data.add_(trainer.global_rank)

    def work(rank):
        fit(tmp_path, rank, MEAN, Plain(), callbacks=[LambdaCallback(on_train_epoch_end=disturb)])

    for outcome in run_as_torchrun(work, 2, tmp_path):
        assert [x for x in ("`sync_dist=True`", "hardware") if x in outcome.error] == [advice]


@pytest.mark.drill
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize(
    "strategy",
    [LOCAL, ELASTIC, partial(MEAN, robust_metrics=True), ShardedStepStrategy],
    ids=range(4),
)
def test_a_failing_rank_saves_without_asking_the_others(tmp_path, strategy):
    """``ModelCheckpoint`` calls ``reduce_boolean_decision``, which rank 1 would never answer."""

    def fail(trainer, *_):
        if (trainer.global_rank, trainer.global_step) == (0, 1):
            for name in "all_reduce", "all_gather", "all_gather_into_tensor":
                setattr(torch.distributed, name, lambda *_, **__: (tmp_path / "asked").touch())
            raise KeyError("the cause")

    def work(rank):
        saver = ModelCheckpoint(tmp_path, "failed", save_last=True, save_on_exception=True)
        callbacks = [LambdaCallback(on_train_batch_start=fail), saver]
        fit(tmp_path, rank, strategy, Plain(), callbacks=callbacks, enable_checkpointing=True)

    outcomes = run_as_torchrun(work, 2, tmp_path)
    assert outcomes[0].error == "KeyError: 'the cause'"
    assert not (tmp_path / "asked").exists()
    assert torch.load(tmp_path / "last.ckpt")["global_step"] == 1
