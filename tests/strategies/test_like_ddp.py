"""Optimizers, checkpoints and broadcasts that work under DDP."""

from __future__ import annotations

import argparse
import copy
import datetime as dt
import zipfile
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from zoneinfo import ZoneInfo

import numpy as np
import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import LambdaCallback
from lightning.pytorch.strategies import DDPStrategy
from support.habits import Plain, fit
from support.replica_training import EXACT, flat, network, on_ranks
from support.training import loss_of
from support.user_code import TakingTurns

from lightning_sgd import (
    ByzantineStrategy,
    ElasticLocalSGDStrategy,
    GossipPGAStrategy,
    HogwildStrategy,
    LocalSGDStrategy,
    OverlapLocalSGDStrategy,
    ShardedStepStrategy,
    StochasticSignStrategy,
    export_checkpoint,
)

pytestmark = pytest.mark.ranks

LOCAL = partial(LocalSGDStrategy, period=3)
HOGWILD = partial(HogwildStrategy, lockstep=True)
MEAN = partial(ByzantineStrategy, "mean")
ELASTIC = partial(ElasticLocalSGDStrategy, period=2, num_replicas=1)
STRATEGIES = [
    partial(LOCAL, compression="int4"),
    OverlapLocalSGDStrategy,
    GossipPGAStrategy,
    ELASTIC,
    ShardedStepStrategy,
    MEAN,
    StochasticSignStrategy,
    HOGWILD,
]
FEW_VOTERS = pytest.mark.filterwarnings("ignore::lightning_sgd.OutsideIntendedUseWarning")


class With(Plain):
    def __init__(self, make=partial(torch.optim.SGD, lr=0.1)):  # noqa: B008  # immutable
        super().__init__()
        self.make = make

    def configure_optimizers(self):
        return self.make(self.parameters())


def saver(file, epoch=0):
    def save(trainer, _):
        if trainer.current_epoch == epoch:
            trainer.save_checkpoint(file)

    return LambdaCallback(on_train_epoch_end=save)


# Optimizers.


class Replaces(With):
    """From the second epoch on, trains the last layer only."""

    def on_train_epoch_end(self):
        self.make = lambda _: torch.optim.SGD(self.net[-1].parameters(), lr=0.05)
        if self.current_epoch == 0:
            self.trainer.optimizers = [self.configure_optimizers()]


@FEW_VOTERS
def test_a_replaced_optimizer_takes_over_and_resumes_before_its_first_step(tmp_path):
    class Saves(Replaces):
        def on_train_epoch_end(self):
            super().on_train_epoch_end()
            saver(tmp_path / "a.ckpt").on_train_epoch_end(self.trainer, self)

    def work(rank):
        for strategy in STRATEGIES:
            train = partial(fit, tmp_path, rank, strategy, max_epochs=3)
            whole, resumed = train(Saves()), Replaces()
            assert whole.global_step == whole.strategy.replicas[0].num_steps == 6
            resumed.make = lambda _, net=resumed.net: torch.optim.SGD(net[-1].parameters(), lr=0.05)
            train(resumed, resume=tmp_path / "a.ckpt")
            assert torch.equal(flat(resumed), flat(whole.model)), strategy

    on_ranks(tmp_path, 2, work)


def test_hogwild_follows_another_number_of_optimizers(tmp_path):
    class Splits(With):
        def __init__(self, splits):
            super().__init__()
            self.automatic_optimization, self.splits = False, splits

        def training_step(self, batch, batch_idx):
            self.zero_grad()
            self.manual_backward(loss_of(self.net, batch))
            for optimizer in self.trainer.strategy._lightning_optimizers:
                optimizer.step()

        def on_train_epoch_end(self):
            if self.splits and self.current_epoch == 0:
                self.trainer.optimizers = [self.make(x.parameters()) for x in self.net[::2]]

    def work(rank):
        return [flat(fit(tmp_path, rank, HOGWILD, Splits(x)).model) for x in (True, False)]

    torch.testing.assert_close(*on_ranks(tmp_path, 2, work)[0], **EXACT)


@pytest.mark.parametrize(
    ("strategy", "make", "message"),
    [
        (ShardedStepStrategy, torch.optim.Adafactor, "elementwise .* got Adafactor"),
        (LOCAL, torch.optim.LBFGS, "closure once per step .* got LBFGS"),
        (LOCAL, TakingTurns, "got TakingTurns, whose step gave all ranks the same weights"),
        (partial(HOGWILD, share_optimizer_state=True), torch.optim.SGD, "optimizer is replaced"),
    ],
)
def test_a_replacement_is_checked_like_the_first_optimizer(tmp_path, strategy, make, message):
    class Switches(With):
        def on_train_epoch_end(self):
            self.trainer.optimizers = [make(self.parameters())]

    def work(rank):
        with pytest.raises(ValueError, match=message):
            fit(tmp_path, rank, strategy, Switches())

    on_ranks(tmp_path, 2, work)


class WarmsUp(TakingTurns):
    def step(self, closure=None):
        loss = super().step(closure)
        self.param_groups[0]["lr"] = 0.1
        return loss


@pytest.mark.parametrize(
    "strategy",
    [partial(LOCAL, warmup_steps=1), OverlapLocalSGDStrategy, GossipPGAStrategy, HogwildStrategy],
)
def test_an_optimizer_that_shares_its_updates_is_rejected_once_it_moves(tmp_path, strategy):
    def work(rank):
        module = With(partial(WarmsUp, lr=0.0))
        with pytest.raises(ValueError, match=r"got WarmsUp, whose step .* single-device version"):
            fit(tmp_path, rank, strategy, module)
        return module.global_step

    assert on_ranks(tmp_path, 2, work) == [2, 2]  # the second step that moves


class Exchanges(torch.optim.SGD):
    def __init__(self, params, *, gradients):
        super().__init__(params, lr=0.1)
        self.gradients = gradients

    def step(self, closure):
        loss = closure()
        gradients = [param.grad for param in self.param_groups[0]["params"]]
        for tensor in gradients if self.gradients else [loss.detach().clone()]:
            dist.all_reduce(tensor.div_(2))
        super().step()
        return loss


class AveragesACopy(torch.optim.SGD):
    def step(self, closure):
        loss = closure()
        for param in self.param_groups[0]["params"]:
            dist.all_reduce(total := param.grad.clone())
            param.data -= 0.1 * total / 2
        return loss


class OnlyDecays(torch.optim.SGD):
    """Ignores its gradients, as the first step of ADOPT does, and reduces a statistic."""

    def step(self, closure):
        dist.all_reduce((loss := closure()).detach().clone())
        for param in self.param_groups[0]["params"]:
            param.data *= 0.5
        return loss


class Perturbs(Plain):
    """Trains a tensor outside of the module, which each rank initializes by itself."""

    def __init__(self, delta):
        super().__init__()
        self.outside = [delta]

    def training_step(self, batch, batch_idx):
        return loss_of(self.net, (batch[0] + self.outside[0], batch[1]))

    def configure_optimizers(self):
        return torch.optim.SGD(self.outside, lr=0.1)


def test_optimizers_that_communicate_without_harm_equal_ddp(tmp_path):
    every_step = partial(LocalSGDStrategy, period=1)
    cases = [(every_step, partial(Exchanges, gradients=x)) for x in (True, False)]
    cases.append((MEAN, partial(TakingTurns, lr=0.1)))

    def work(rank):
        expected = flat(fit(tmp_path, rank, DDPStrategy, With()).model)
        dist.Backend.register_backend("custom", dist.ProcessGroupGloo, devices="cpu")
        dist.new_group(backend="custom")  # for which torch counts no collectives
        for strategy, make in cases:
            found = flat(fit(tmp_path, rank, strategy, With(make)).model)
            torch.testing.assert_close(found, expected, **EXACT)
        with nullcontext() if rank else pytest.warns(UserWarning, match="Unless it averages them"):
            found = flat(fit(tmp_path, rank, LOCAL, With(AveragesACopy)).model)
        torch.testing.assert_close(found, expected, **EXACT)
        found = flat(fit(tmp_path, rank, LOCAL, With(OnlyDecays)).model)
        assert torch.equal(found, flat(network()) / 16)
        for make in torch.nn.Parameter, torch.Tensor.requires_grad_:
            delta = make(torch.full((4,), float(rank), dtype=torch.float64))
            fit(tmp_path, rank, partial(every_step, outer_optimizer="nesterov"), Perturbs(delta))
            dist.all_gather(both := [delta.detach().clone() for _ in range(2)], delta.detach())
            assert torch.equal(*both)
            assert (delta != 0.5).all()
        with nullcontext() if rank else pytest.warns(UserWarning, match="shares only the module's"):
            fit(tmp_path, rank, HOGWILD, Perturbs(delta))

    on_ranks(tmp_path, 2, work)


@FEW_VOTERS
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_an_optimizer_of_other_parameters_is_rejected(tmp_path, strategy):
    def work(rank):
        module = With(lambda _: torch.optim.SGD(network().parameters()))
        with pytest.raises(ValueError, match="an optimizer of the module's parameters"):
            fit(tmp_path, rank, strategy, module)

    on_ranks(tmp_path, 2, work)


@pytest.mark.filterwarnings("ignore:.*this fit will run with no optimizer")
def test_a_module_needs_no_optimizer_unless_it_computes_gradients(tmp_path):
    class Counts(With):
        def __init__(self):
            super().__init__(lambda _: None)
            self.automatic_optimization = False
            self.register_buffer("total", torch.zeros(()))

        def training_step(self, batch, batch_idx):
            self.total += 1 + self.global_rank

    def work(rank):
        strategy = partial(LOCAL, buffers="average")
        assert fit(tmp_path, rank, strategy, Counts(), max_epochs=2).model.total == 4 * 1.5
        with pytest.raises(ValueError, match="an optimizer of the module's parameters"):
            fit(tmp_path, rank, LOCAL, With(lambda _: None))

    on_ranks(tmp_path, 2, work)


# Checkpoints.


class Scheduled(Plain):
    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), lr=0.01)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1)]

    def on_train_start(self):
        state = self.trainer.optimizers[0].state_dict()
        gamma = self.trainer.lr_scheduler_configs[0].scheduler.gamma
        self.found = copy.deepcopy((self.net.state_dict(), state, gamma))


def edit(checkpoint):
    checkpoint["state_dict"]["net.4.bias"].fill_(5.0)
    checkpoint["optimizer_states"][0]["param_groups"][0]["lr"] = 0.5
    checkpoint["optimizer_states"][0]["state"][1]["exp_avg"].zero_()
    del checkpoint["optimizer_states"][0]["state"][2]
    checkpoint["lr_schedulers"][0]["gamma"] = 0.7


class EditsWhenLoading(Scheduled):
    on_load_checkpoint = staticmethod(edit)


@FEW_VOTERS
@pytest.mark.parametrize("module", [Scheduled, EditsWhenLoading], ids=["file", "hook"])
def test_edits_reach_every_rank_and_leave_the_rest_its_own(tmp_path, module):
    file, edited = tmp_path / "a.ckpt", tmp_path / "edited.ckpt"

    def work(rank):
        for strategy in STRATEGIES:
            train = partial(fit, tmp_path, rank, strategy)
            train(Scheduled(), callbacks=[saver(file)])
            if rank == 0:
                checkpoint = torch.load(file)
                if module is Scheduled:
                    edit(checkpoint)
                torch.save(checkpoint, edited)
            dist.barrier()
            weights, state, _ = train(Scheduled(), resume=file).model.found
            weights["4.bias"].fill_(5.0)
            state["state"][1]["exp_avg"].zero_()
            del state["state"][2]
            found = train(module(), resume=edited).model.found
            torch.testing.assert_close(
                (found[0], found[1]["state"]), (weights, state["state"]), rtol=0, atol=0
            )
            assert (found[1]["param_groups"][0]["lr"], found[2]) == (0.5, 0.7)

    on_ranks(tmp_path, 2, work)


@pytest.mark.filterwarnings("ignore:The checkpoint was saved on 2 ranks")
def test_edits_reach_another_number_of_ranks_and_an_export(tmp_path):
    file, strategy = tmp_path / "a.ckpt", partial(LOCAL, outer_optimizer="nesterov")
    on_ranks(
        tmp_path,
        2,
        lambda r: fit(tmp_path, r, strategy, Scheduled(), callbacks=[saver(file)]) and None,
    )
    with zipfile.ZipFile(file) as archive:
        assert (archive.comment, archive.testzip()) == (b"lightning_sgd", None)
    edit(checkpoint := torch.load(file))
    torch.save(checkpoint, file)

    def work(rank):
        module = fit(tmp_path, rank, strategy, Scheduled(), 3, resume=file, max_steps=3).model
        return module.found[1]["param_groups"][0]["lr"], module.found[2], module.net[4].bias.item()

    # One step of Adam moves by at most about its rate; from the old origin, the outer step would overshoot.
    assert on_ranks(tmp_path, 3, work) == [(0.5, 0.7, pytest.approx(5.0, abs=0.8))] * 3
    export_checkpoint(file, tmp_path / "mean.ckpt")
    assert torch.load(tmp_path / "mean.ckpt")["optimizer_states"][0]["param_groups"][0]["lr"] == 0.5


def test_a_file_without_hashes_warns_if_it_has_been_saved_again(tmp_path):
    file = tmp_path / "a.ckpt"

    def work(rank):
        fit(tmp_path, rank, LOCAL, Scheduled(), callbacks=[saver(file)])
        if rank == 0:
            edit(checkpoint := torch.load(file))
            del checkpoint["lightning_sgd"]["digests"]
            torch.save(checkpoint, file)
        dist.barrier()
        with nullcontext() if rank else pytest.warns(match="edited .* delete the entry"):
            fit(tmp_path, rank, LOCAL, Scheduled(), resume=file)

    on_ranks(tmp_path, 2, work)


class Experts(Scheduled):
    def __init__(self):
        super().__init__()
        self.experts = torch.nn.ModuleList(network(3) for _ in range(2))

    def training_step(self, batch, batch_idx):
        return loss_of(self.experts[self.global_rank % 3 > 0], batch)


@pytest.mark.filterwarnings("ignore:The checkpoint was saved on 3 ranks")
@pytest.mark.parametrize("is_folder", [False, True])
def test_state_that_rank_0_lacks_is_the_mean_of_the_ranks_that_have_it(tmp_path, is_folder):
    file, strategy = tmp_path / "a.ckpt", partial(LOCAL, save_distributed_checkpoint=is_folder)

    def first(rank):
        run = fit(tmp_path, rank, strategy, Experts(), 3, callbacks=[saver(file)], max_epochs=1)
        return run.optimizers[0].state_dict()["state"]

    def second(rank):
        return fit(tmp_path, rank, strategy, Experts(), 4, resume=file).model.found[1]["state"]

    own, *others = on_ranks(tmp_path, 3, first)
    means = {
        i: {k: (x + others[1][i][k]) / 2 for k, x in each.items()} for i, each in others[0].items()
    }
    assert own.keys().isdisjoint(means)
    for found in on_ranks(tmp_path, 4, second):
        torch.testing.assert_close(found, own | means)


class Sparse(With):
    """Has a sparse buffer, and saves sparse and expanded tensors of its own."""

    def __init__(self, changes=False):
        super().__init__()
        self.register_buffer("adjacency", torch.eye(4, dtype=torch.float64).to_sparse())
        self.changes, self.counts = changes, None

    def training_step(self, batch, batch_idx):
        if self.changes:
            self.adjacency.mul_(1 + self.global_rank)
        return loss_of(self.net, ((self.adjacency @ batch[0].T).T.contiguous(), batch[1]))

    def on_save_checkpoint(self, checkpoint):
        counts = torch.eye(3) * (1 + self.global_rank)
        checkpoint["counts"] = [counts.to_sparse(), counts.to_sparse_csr(), counts.expand(2, 3, 3)]

    def on_load_checkpoint(self, checkpoint):
        self.counts = checkpoint["counts"]


@FEW_VOTERS
@pytest.mark.filterwarnings("ignore:Sparse (CSR|invariant)")
@pytest.mark.parametrize(
    "strategy", [*STRATEGIES, partial(LOCAL, save_distributed_checkpoint=True)]
)
def test_sparse_tensors_are_saved_and_a_constant_sparse_buffer_works(tmp_path, strategy):
    def work(rank):
        train = partial(fit, tmp_path, rank, strategy)
        whole = train(Sparse(), callbacks=[saver(tmp_path / "a.ckpt")]).model
        resumed = train(Sparse(), resume=tmp_path / "a.ckpt").model
        assert torch.equal(flat(resumed), flat(whole))
        assert torch.equal(flat(whole), flat(train(With()).model))
        assert all((x.to_dense() == torch.eye(3) * (1 + rank)).all() for x in resumed.counts)
        with pytest.raises(ValueError, match=r"`adjacency` to be .* `to_dense"):
            train(Sparse(changes=True))

    on_ranks(tmp_path, 2, work)


@pytest.mark.filterwarnings("ignore:(The checkpoint was saved on|Sparse invariant)")
@pytest.mark.parametrize("is_folder", [False, True])
def test_sparse_momentum_resumes_on_any_number_of_ranks(tmp_path, is_folder):
    class Embeds(Plain):
        def __init__(self):
            super().__init__()
            self.net = torch.nn.Embedding.from_pretrained(
                torch.ones(9, 1).double(), False, sparse=True
            )

        def training_step(self, batch, batch_idx):
            return self.net(batch[0][:, 0].abs().long()).square().mean()

    file, strategy = tmp_path / "a.ckpt", partial(LOCAL, save_distributed_checkpoint=is_folder)

    def train(rank, num_ranks=2, **settings):
        return flat(fit(tmp_path, rank, strategy, Embeds(), num_ranks, **settings).model)

    whole = on_ranks(tmp_path, 2, partial(train, callbacks=[saver(file)]))
    torch.testing.assert_close(
        on_ranks(tmp_path, 2, partial(train, resume=file)), whole, rtol=0, atol=0
    )
    # Equal shares of the same global batches.
    torch.testing.assert_close(
        on_ranks(tmp_path, 3, partial(train, num_ranks=3, resume=file))[0],
        whole[0],
        rtol=0,
        atol=0.01,
    )


# Broadcast.


class Custom:
    pass


def test_broadcast_carries_common_values_and_names_a_remedy_for_others(tmp_path):
    arrays = [
        np.arange(6.0).reshape(2, 3).T,
        np.array(["a", "bc"]),
        np.zeros(0, np.int8),
        np.array(2.0),
    ]
    values = [
        np.float32(0.1),
        np.bool_(True),
        np.str_("a"),
        np.datetime64("2020-01-02"),
        Path("a/b"),
    ]
    values += [dt.date(2020, 1, 2), dt.time(3), dt.timedelta(4), {np.int64(1): {2}}]
    values += [dt.datetime(2020, 1, 2, tzinfo=zone) for zone in (dt.timezone.utc, ZoneInfo("UTC"))]
    values += [argparse.Namespace(lr=np.float64(0.1)), SimpleNamespace(a=Path("c"))]

    def check(trainer, _):
        send = trainer.strategy.broadcast
        with torch.serialization.safe_globals([argparse.Namespace]):
            got_arrays, got = send((arrays, values) if trainer.global_rank == 1 else None, src=1)
            assert argparse.Namespace in torch.serialization.get_safe_globals()
        assert (got, list(map(type, got))) == (values, list(map(type, values)))
        for found, expected in zip(got_arrays, arrays, strict=True):
            np.testing.assert_array_equal(found, expected, strict=True)
            assert (type(found), found.flags.writeable) == (np.ndarray, True)
        assert send(torch.ones(1).expand(4)).equal(torch.ones(4))
        for other in Custom(), np.array([Custom()]), lambda: None:
            with pytest.raises(
                RuntimeError, match=r"on rank 0, .* `vars\(obj\)`, .*add_safe_globals"
            ):
                send(other)
        with torch.serialization.safe_globals([Custom]):
            assert isinstance(send(Custom()), Custom)

    callbacks = [LambdaCallback(on_train_start=check)]
    on_ranks(
        tmp_path, 2, lambda rank: fit(tmp_path, rank, LOCAL, Plain(), callbacks=callbacks) and None
    )
