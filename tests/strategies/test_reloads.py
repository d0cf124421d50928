"""After a rollback, training continues as a new run from those weights would; other edits restart nothing."""

from __future__ import annotations

import copy
import pickle
import warnings
from contextlib import nullcontext
from functools import partial
from unittest import mock

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from support.habits import Plain, fit
from support.replica_training import EXACT, Sharded, flat, network, on_ranks
from support.torch_versions import scripted
from torch.nn.functional import normalize

from lightning_sgd import (
    ByzantineStrategy,
    ElasticLocalSGDStrategy,
    GossipPGAStrategy,
    HogwildStrategy,
    LocalSGDStrategy,
    OverlapLocalSGDStrategy,
    ShardedStepStrategy,
    StochasticSignStrategy,
)
from lightning_sgd.strategies._comm.roll_call import RollCall
from lightning_sgd.strategies._core import step as step_module
from lightning_sgd.strategies._guards.reload_history import Sampler

pytestmark = pytest.mark.ranks

DILOCO = partial(LocalSGDStrategy, period=2, outer_optimizer="nesterov", compression="int4")
OVERLAP = partial(OverlapLocalSGDStrategy, period=2, scale_velocity_with_lr=False)
SHARDABLE = [
    DILOCO,
    partial(DILOCO, fragments=2, drift_correction=True),
    partial(OVERLAP, compression="int8"),
    partial(OVERLAP, outer_optimizer="nesterov", fragments=2),
    partial(GossipPGAStrategy, period=None, order="overlap"),
]
OTHERS = [
    partial(ElasticLocalSGDStrategy, period=2, num_replicas=1, outer_optimizer="nesterov"),
    partial(ByzantineStrategy, "mean", worker_momentum=0.9),
    partial(HogwildStrategy, lockstep=True),
    ShardedStepStrategy,
]


def spy(owner, name):
    return mock.patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


class RollsBack(Plain):
    """Diverges in its second epoch, and then returns to its initial weights and optimizer state."""

    def __init__(self, hook=None):
        super().__init__()
        self.hook = hook

    def on_train_start(self):
        self.saved = getattr(self, "saved", None) or copy.deepcopy(self.state_dict())

    def training_step(self, batch, batch_idx):
        factor = 1000 if self.hook and self.current_epoch == 1 else 1
        return factor * super().training_step(batch, batch_idx)

    def roll_back(self, hook, epoch=1):
        if (hook, epoch) == (self.hook, self.current_epoch):
            self.load_state_dict(self.saved)
            self.trainer.optimizers[0].state.clear()

    def on_validation_epoch_end(self):
        self.roll_back("on_validation_epoch_end")

    def on_train_epoch_end(self):
        self.roll_back("on_train_epoch_end")


class ShardedRollsBack(RollsBack):
    configure_model = Sharded.configure_model


class Table(torch.nn.Embedding):
    """Uses only a few of its rows, none of them in the middle."""

    def __init__(self, width):
        rows = torch.linspace(-1, 1, 1000 * width, dtype=torch.float64).view(1000, width)
        super().__init__(1000, width, _weight=rows)

    def forward(self, x):
        return super().forward((5 * x[:, 0]).abs().long())


class TableRollsBack(RollsBack):
    def __init__(self, hook=None, *, has_head=False):
        super().__init__(hook)
        head = self.net[-1].requires_grad_(False)
        head.bias.requires_grad_(has_head)
        self.net = torch.nn.Sequential(Table(head.in_features), head)
        # A frozen base, with longer parameters of another dtype.
        self.base = torch.nn.ParameterList(torch.ones(5, 2000, 2).unbind()).requires_grad_(False)


HOOKS = "on_validation_epoch_end", "on_train_epoch_end"


def at_step(step, action):
    def hook(trainer, module, *_):
        if trainer.global_step == step:
            with torch.no_grad():
                action(module)

    return LambdaCallback(on_train_batch_start=hook)


def check_a_missed_load_is_sent_exactly(train, module, **settings):
    """Only one shard has the spike. Without steps after the load, its values must stay."""

    def load(model):
        model.trainer.optimizers[0].param_groups[0]["lr"] = 0.0
        for param in model.parameters():
            param.fill_(0.25)

    edits = [at_step(1, lambda model: model.net[-1].weight.mul_(1e6)), at_step(2, load)]
    for compression in "int4", "int1":
        strategy = partial(LocalSGDStrategy, period=2, compression=compression, **settings)
        with spy(LocalSGDStrategy, "restart") as restart:
            found = flat(train(strategy, module(), callbacks=edits, max_epochs=4).model)
        assert not restart.called
        torch.testing.assert_close(found, torch.full_like(found, 0.25), **EXACT)


def check_new_weights_need_evidence(train, module, **settings):
    def load(model, *, marks):
        model.trainer.optimizers[0].param_groups[0]["lr"] = 0.0
        model.load_state_dict({k: torch.full_like(x, 0.25) for k, x in model.state_dict().items()})
        if marks:
            model.trainer.strategy.mark_loaded()

    # The replicas differ after step 3, and are equal after the round of step 2.
    for step, marks, restarts in (3, False, True), (2, True, True), (2, False, False):
        edits = [at_step(step, partial(load, marks=marks))]
        with (
            warnings.catch_warnings(record=True) as caught,
            spy(step_module, "rank_zero_info") as info,
        ):
            warnings.simplefilter("always")
            run = train(partial(DILOCO, **settings), module(), callbacks=edits, max_epochs=3)
        assert (flat(run.model) == 0.25).all() == restarts
        assert [f"at step {step}" in x.args[0] for x in info.call_args_list] == [True] * restarts
        num_warnings = sum("mark_loaded" in str(each.message) for each in caught)
        assert num_warnings == (run.is_global_zero and not restarts)


@pytest.mark.parametrize(
    ("num_ranks", "module", "strategies"),
    [
        (2, RollsBack, SHARDABLE + OTHERS),
        (3, RollsBack, SHARDABLE[:3]),
        (4, ShardedRollsBack, [partial(each, ranks_per_replica=2) for each in SHARDABLE]),
        (2, TableRollsBack, SHARDABLE + OTHERS[:2]),
        (2, partial(TableRollsBack, has_head=True), SHARDABLE[:3]),
    ],
    ids=["2 ranks", "3 ranks", "FSDP2", "embedding", "embedding and bias"],
)
def test_a_rollback_leaves_nothing_of_the_diverged_run(
    tmp_path, num_ranks, module, strategies, is_full_matrix
):
    def work(rank):
        for index, strategy in enumerate(strategies):
            train = partial(fit, tmp_path, rank, strategy, num_ranks=num_ranks)
            expected = flat(train(module(), max_epochs=3).model)
            for hook in HOOKS if num_ranks == 2 or is_full_matrix else [HOOKS[index % 2]]:
                if strategy is OTHERS[2] and hook == "on_train_epoch_end":
                    continue  # the other ranks of Hogwild may still be stepping
                found = flat(train(module(hook), max_epochs=5).model)
                assert torch.equal(found, expected), (strategy, hook)
        if module in (RollsBack, ShardedRollsBack):
            size = {"ranks_per_replica": 2} if num_ranks == 4 else {}
            train = partial(fit, tmp_path, rank, num_ranks=num_ranks)
            check_a_missed_load_is_sent_exactly(train, module, **size)
            check_new_weights_need_evidence(train, module, **size)

    on_ranks(tmp_path, num_ranks, work)


@pytest.mark.filterwarnings("ignore:Be aware that when using `ckpt_path`")
@pytest.mark.parametrize("hook", HOOKS)
def test_a_checkpoint_right_after_a_rollback_resumes_exactly(tmp_path, hook):
    is_late = hook == "on_train_epoch_end"
    strategies = [partial(DILOCO, period=3), partial(LocalSGDStrategy, period=3), OVERLAP]

    def work(rank):
        for index, strategy in enumerate([*strategies, ShardedStepStrategy]):
            folder, train = tmp_path / str(index), partial(fit, tmp_path, rank, strategy)
            saver = ModelCheckpoint(
                folder, "{epoch}", save_top_k=-1, save_on_train_epoch_end=is_late
            )
            whole = train(
                RollsBack(hook), max_epochs=4, callbacks=[saver], enable_checkpointing=True
            )
            saved = torch.load(folder / "epoch=1.ckpt")["state_dict"]
            torch.testing.assert_close(saved, whole.model.saved, rtol=0, atol=0)
            resumed = train(RollsBack(), max_epochs=4, resume=folder / "epoch=1.ckpt")
            assert torch.equal(flat(resumed.model), flat(whole.model)), strategy

    on_ranks(tmp_path, 2, work)


@pytest.mark.filterwarnings("ignore::lightning_sgd.OutsideIntendedUseWarning")
@pytest.mark.parametrize("settings", [{}, {"error_feedback": True}, {"ties": "previous"}])
def test_votes_after_a_rollback_do_not_depend_on_the_diverged_steps(tmp_path, settings):
    class WithoutSpike(RollsBack):  # a new run would draw other signs
        training_step = Plain.training_step

    def work(rank):
        train = partial(fit, tmp_path, rank, partial(StochasticSignStrategy, **settings))
        runs = [train(x("on_train_epoch_end"), max_epochs=5) for x in (RollsBack, WithoutSpike)]
        assert torch.equal(*(flat(each.model) for each in runs))

    on_ranks(tmp_path, 2, work)


def test_batch_statistics_that_a_validation_loads_keep_no_offset(tmp_path):
    class Normalized(RollsBack):
        def __init__(self):
            super().__init__("on_validation_epoch_end")
            self.net.insert(1, torch.nn.BatchNorm1d(41, dtype=torch.float64))

        def on_train_epoch_end(self):
            self.found = copy.deepcopy(self.state_dict())

    def work(rank):
        for strategy in partial(DILOCO, period=3), partial(ByzantineStrategy, "mean"), *OTHERS:
            module = fit(tmp_path, rank, strategy, Normalized(), max_epochs=2).model
            torch.testing.assert_close(module.found, module.saved, rtol=0, atol=0)

    on_ranks(tmp_path, 2, work)


def test_an_embedding_may_return_by_one_step(tmp_path):
    class Undoes(TableRollsBack):
        def on_train_batch_start(self, batch, batch_idx):
            if self.global_step == 3:
                self.load_state_dict(self.saved)
                self.trainer.optimizers[0].param_groups[0]["lr"] = 0.0
            elif self.global_step == 2:
                self.saved = copy.deepcopy(self.state_dict())

    def work(rank):
        module = fit(tmp_path, rank, partial(DILOCO, period=1), Undoes("spike"), max_epochs=3).model
        torch.testing.assert_close(module.state_dict(), module.saved, rtol=0, atol=0)

    on_ranks(tmp_path, 2, work)


def test_a_rollback_after_the_last_step_is_the_final_model(tmp_path):
    tail = partial(LocalSGDStrategy, period=None, average="tail")
    strategies = [partial(OVERLAP, eval_model="anchor"), tail, OTHERS[0]]

    def work(rank):
        for strategy in strategies:
            module = fit(tmp_path, rank, strategy, RollsBack("on_train_epoch_end")).model
            assert torch.equal(flat(module), flat(network())), strategy

    on_ranks(tmp_path, 2, work)


def test_a_rollback_before_the_update_drops_the_outer_momentum(tmp_path):
    class InStep(RollsBack):
        def on_before_optimizer_step(self, optimizer):
            if self.global_step == 5:
                self.load_state_dict(self.saved)
                optimizer.state.clear()
                optimizer.zero_grad()

    def work(rank):
        found = fit(tmp_path, rank, DILOCO, InStep("spike"), max_epochs=5)
        assert torch.equal(flat(found.model), flat(fit(tmp_path, rank, DILOCO, Plain()).model))
        # State that enters the gradient is dropped before the hooks, even if there are some, here on one rank only.
        idle = [LambdaCallback(on_before_optimizer_step=lambda *_: None)] * (rank == 0)
        for strategy in SHARDABLE[1], OTHERS[1]:
            train = partial(fit, tmp_path, rank, strategy, callbacks=idle)
            found = train(RollsBack("on_train_epoch_end"), max_epochs=4)
            with spy(Sampler, "take") as take:
                expected = train(Plain(), limit_val_batches=0)
            assert torch.equal(flat(found.model), flat(expected.model)), strategy
            assert take.call_count <= expected.global_step + 4  # those of the start and the end

    on_ranks(tmp_path, 2, work)


def restore_all_but_the_first_element(module):
    for param, initial in zip(module.parameters(), network().parameters(), strict=True):
        param.data.view(-1)[1:] = initial.data.view(-1)[1:]
    module.net[-1].bias.data.zero_()
    for layer in module.net[2], module.net[-1]:  # whose short vectors are sampled whole
        layer.weight.data.view(-1)[0] = layer.bias.data[0] = 0.0


HABITS = {
    "clamp": lambda module: [x.data.clamp_(-0.05, 0.05) for x in module.parameters()],
    "decay": lambda module: [x.data.mul_(0.99) for x in module.parameters()],
    "prune": lambda module: [x.data.mul_(x.abs() > 0.2) for x in module.parameters()],
    "normalize": lambda module: module.net[0].weight.data.copy_(normalize(module.net[0].weight)),
    "noise": lambda module: [x.data.add_(0.01 * torch.randn_like(x)) for x in module.parameters()],
    "restore a layer": lambda module: module.net[2].load_state_dict(network()[2].state_dict()),
    "restore": restore_all_but_the_first_element,
}


class Extragradient(Plain):
    """Takes a trial step with each of two optimizers, and then the real ones from the weights before."""

    automatic_optimization = False

    def configure_optimizers(self):
        return [torch.optim.SGD(x.parameters(), lr=0.1) for x in (self.net[0], self.net[1:])]

    def training_step(self, batch, batch_idx):
        before = copy.deepcopy(self.state_dict())
        for _ in range(2):
            self.zero_grad()
            self.manual_backward(super().training_step(batch, batch_idx))
            self.load_state_dict(before)
            for optimizer in self.optimizers():
                optimizer.step()


class WithSpare(Plain):
    """Has a layer that the loss does not use, a scripted one, and frozen weights that cannot be sampled."""

    def __init__(self):
        super().__init__()
        self.spare, self.freed = network()[2], network()[0].requires_grad_(False)
        self.scripted = scripted(torch.nn.Tanh())
        with torch.inference_mode():
            self.teacher = network().requires_grad_(False)

    def on_train_epoch_end(self):
        self.freed.weight.data = torch.empty(0)
        content = pickle.dumps(self.net)
        assert b"lightning_sgd" not in content
        pickle.loads(content).load_state_dict(self.net.state_dict())


def check_a_restart_leaves_other_parameters_alone(train):
    marks = at_step(3, lambda x: x.trainer.strategy.mark_loaded(x.spare.parameters()))
    signs = partial(StochasticSignStrategy, error_feedback=True)
    for strategy in *SHARDABLE, OTHERS[1], signs:
        with spy(strategy.func, "restart") as restart:
            runs = [train(strategy, WithSpare(), callbacks=x, max_epochs=4) for x in ([marks], [])]
        assert [len(call.args[1]) for call in restart.call_args_list] == [2]
        torch.testing.assert_close(*(flat(each.model.net) for each in runs), **EXACT)
        assert not runs[0].model.net._load_state_dict_pre_hooks


def check_extragradient_restarts_nothing(train):
    for strategy in partial(DILOCO, period=4), OVERLAP, OTHERS[1]:
        with spy(strategy.func, "restart") as restart:
            train(strategy, Extragradient(), max_epochs=3)
        assert not restart.called, strategy


@pytest.mark.filterwarnings("ignore::lightning_sgd.OutsideIntendedUseWarning")
def test_edits_in_every_step_train_as_if_nothing_watched_them(tmp_path):
    def work(rank):
        check_extragradient_restarts_nothing(partial(fit, tmp_path, rank))
        check_a_restart_leaves_other_parameters_alone(partial(fit, tmp_path, rank))
        for name, edit in HABITS.items():
            habit = LambdaCallback(
                on_train_batch_start=lambda _, module, *a, edit=edit: edit(module)
            )
            train = partial(fit, tmp_path, rank, DILOCO, callbacks=[habit], max_epochs=6)
            with spy(RollCall, "find_absent") as waits:
                found = train(Plain())
            with mock.patch.object(LocalSGDStrategy, "make_reload_watch", return_value=None):
                expected = train(Plain())
            assert torch.equal(flat(found.model), flat(expected.model)), name
            # The same steps again, whose weights are all known.
            (module := found.model).load_state_dict(Plain().state_dict())
            assert torch.equal(flat(train(module).model), flat(expected.model)), name
            assert not waits.called, name

    on_ranks(tmp_path, 2, work)


def test_a_load_on_one_rank_only_makes_no_rank_wait(tmp_path):
    class Alone(RollsBack):
        def roll_back(self, hook, epoch=1):
            if self.global_rank == 0:
                super().roll_back(hook, epoch)

    def work(rank):
        marks = at_step(1, lambda x: rank or x.trainer.strategy.mark_loaded())
        with nullcontext() if rank else pytest.warns(UserWarning, match=r"ranks \[1\] did not"):
            run = fit(tmp_path, rank, DILOCO, Plain(), callbacks=[marks])
        with pytest.raises(ValueError, match="`params` to be parameters of the module"):
            run.strategy.mark_loaded(run.model.state_dict())
        return [flat(fit(tmp_path, rank, DILOCO, Alone(x), max_epochs=3).model) for x in HOOKS]

    torch.testing.assert_close(*on_ranks(tmp_path, 2, work), rtol=0, atol=0)


class Converts(Plain):
    """Trains in float32, saves unusual tensors, and loads weights under any prefix."""

    def __init__(self):
        super().__init__()
        self.float()

    def training_step(self, batch, batch_idx):
        return super().training_step([x.float() for x in batch], batch_idx)

    def get_extra_state(self):
        pairs = torch.ones(3, dtype=torch.cfloat).conj()
        return [torch.ones(1, 3)[:, 1], torch.ones(0, 3)[:, 1], pairs, pairs.clone().conj().imag]

    def set_extra_state(self, state):
        torch.testing.assert_close(state, self.get_extra_state())

    def on_load_checkpoint(self, checkpoint):
        state = checkpoint["state_dict"]
        for key in [key for key in state if "net" in key]:
            state[key.removeprefix("old.")] = state.pop(key).double()


def test_neither_the_final_average_nor_a_converted_checkpoint_is_a_load(tmp_path):
    strategy, file, other = partial(DILOCO, period=3), tmp_path / "a.ckpt", tmp_path / "b.ckpt"
    saver = LambdaCallback(on_train_epoch_end=lambda trainer, _: trainer.save_checkpoint(other))

    def work(rank):
        train = partial(fit, tmp_path, rank, strategy)
        train(Converts(), callbacks=[saver]).save_checkpoint(file)
        state = (checkpoint := torch.load(other))["state_dict"]
        for key in [key for key in state if "net" in key]:
            state[f"old.{key}"] = state.pop(key).double()
        if rank == 0:
            torch.save(checkpoint, tmp_path / "c.ckpt")
        torch.distributed.barrier()
        with mock.patch.object(LocalSGDStrategy, "restart") as restart:
            runs = [
                train(Converts(), resume=x, max_epochs=3) for x in (file, tmp_path / "c.ckpt", None)
            ]
        assert torch.equal(*(flat(each.model) for each in runs[1:]))
        return restart.call_count

    assert on_ranks(tmp_path, 2, work) == [0, 0]
