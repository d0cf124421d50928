"""Hooks and optimizers that touch the weights while the ranks have different ones."""

from __future__ import annotations

import copy
import warnings
from functools import partial

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback, LearningRateFinder, WeightAveraging
from support.habits import Plain, ScheduleFree, SwapsForValidation, fit
from support.replica_training import flat, on_ranks

from lightning_sgd import (
    ByzantineStrategy,
    ElasticLocalSGDStrategy,
    GossipPGAStrategy,
    HogwildStrategy,
    LocalSGDStrategy,
    OverlapLocalSGDStrategy,
    ShardedStepStrategy,
)

pytestmark = pytest.mark.ranks

LOCAL = partial(LocalSGDStrategy, period=3)
HOGWILD = partial(HogwildStrategy, lockstep=True)


class Centered(Plain):
    def __init__(self, *, in_place):
        super().__init__()
        self.in_place = in_place
        self.register_buffer("center", torch.zeros(4, dtype=torch.float64))

    def training_step(self, batch, batch_idx):
        center = self.center.lerp(batch[0].mean(0), 0.2)
        self.center = self.center.copy_(center) if self.in_place else center
        return super().training_step((batch[0] - center, batch[1]), batch_idx)

    def validation_step(self, batch, batch_idx):
        self.note("center", self.center.clone())


def test_a_reassigned_buffer_is_combined_like_one_that_is_updated_in_place(tmp_path):
    elastic = partial(ElasticLocalSGDStrategy, period=2, num_replicas=1)
    strategies = LOCAL, elastic, ShardedStepStrategy, partial(ByzantineStrategy, "mean"), HOGWILD

    def centers(rank, strategy, in_place):
        module = Centered(in_place=in_place)
        fit(tmp_path, rank, strategy, module)
        return torch.stack([*module.seen["center"], module.center])

    def work(rank):
        return [
            torch.stack([centers(rank, s, in_place) for s in strategies]) for in_place in (1, 0)
        ]

    (expected, first), (_, second) = on_ranks(tmp_path, 2, work)
    assert torch.equal(first, expected)
    assert torch.equal(second, expected)


def test_buffers_that_cannot_be_followed_are_reported(tmp_path):
    class Growing(Centered):
        def training_step(self, batch, batch_idx):
            self.center = torch.zeros(5 + self.global_rank)
            return Plain.training_step(self, batch, batch_idx)

    def work(rank):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            fit(tmp_path, rank, LOCAL, Growing(in_place=False))
        shared = partial(HogwildStrategy, share_buffers=True)
        with pytest.raises(Exception, match=r"Change \['center'\] in place"):
            fit(tmp_path, rank, shared, Centered(in_place=False))
        return sum("`center` is new, or has changed its shape" in str(x.message) for x in caught)

    assert on_ranks(tmp_path, 2, work)[0] == 1


def test_a_lasting_edit_moves_the_weights_of_every_rank(tmp_path):
    class Shifts(Plain):
        def on_train_batch_end(self, *args):
            self.note("before")

        def on_validation_end(self):
            self.net[0].bias.data.add_(1.0)

        def on_train_epoch_end(self):
            self.note("after")

    def work(rank):
        modules = [fit(tmp_path, rank, x, Shifts(), max_epochs=1).model for x in (LOCAL, HOGWILD)]
        return [each.seen["after"][-1] - each.seen["before"][-1] for each in modules]

    expected = Plain()
    for param in expected.parameters():
        param.data.fill_(param is expected.net[0].bias)
    for moves in on_ranks(tmp_path, 2, work):
        torch.testing.assert_close(moves, [flat(expected)] * 2)


def test_a_finder_leaves_no_trace_in_the_training_after_it(tmp_path):
    strategies = [
        partial(LOCAL, outer_optimizer="nesterov"),
        partial(GossipPGAStrategy, order="overlap"),
        OverlapLocalSGDStrategy,
        partial(OverlapLocalSGDStrategy, outer_optimizer="nesterov"),
    ]

    def work(rank):
        for strategy in strategies:
            finder = LearningRateFinder(0.01, 0.1, num_training_steps=3, update_attr=False)
            runs = [fit(tmp_path, rank, strategy, Plain(), callbacks=x) for x in ([finder], [])]
            assert torch.equal(*(flat(run.model) for run in runs)), strategy

    on_ranks(tmp_path, 2, work)


class KeepsWeightsElsewhere(Plain):
    def on_save_checkpoint(self, checkpoint):
        checkpoint["parts"] = {"net": copy.deepcopy(self.net.state_dict())}

    def on_load_checkpoint(self, checkpoint):
        checkpoint["state_dict"] = {f"net.{k}": x for k, x in checkpoint["parts"]["net"].items()}


@pytest.mark.parametrize("hook", ["on_train_epoch_end", "on_train_end"])
def test_hooks_save_the_common_model_and_the_run_resumes_exactly(tmp_path, hook):
    file = tmp_path / "saved.ckpt"

    def work(rank):
        for strategy in LOCAL, partial(GossipPGAStrategy, period=4, order="overlap"):
            train = partial(fit, tmp_path, rank, strategy)
            saver = LambdaCallback(**{hook: lambda trainer, _: trainer.save_checkpoint(file)})
            short = train(KeepsWeightsElsewhere(), max_epochs=1, callbacks=[saver]).model
            torch.testing.assert_close(torch.load(file)["parts"]["net"], short.net.state_dict())
            resumed = train(KeepsWeightsElsewhere(), resume=file).model
            assert torch.equal(flat(resumed), flat(train(Plain()).model))

    on_ranks(tmp_path, 2, work)


class MasterSGD(torch.optim.Optimizer):
    def __init__(self, params):
        super().__init__(params, {"lr": 0.1})

    def step(self, closure):
        loss = closure()
        for param in self.param_groups[0]["params"]:
            master = self.state[param].setdefault("master", param.detach().clone())
            param.data.copy_(master.sub_(param.grad, alpha=self.defaults["lr"]))
        return loss


class WithMasters(Plain):
    def configure_optimizers(self):
        return MasterSGD(self.parameters())


def test_master_weights_are_reported_unless_they_are_averaged(tmp_path):
    reported = [LOCAL, OverlapLocalSGDStrategy, GossipPGAStrategy]
    reported += [partial(HOGWILD, share_optimizer_state=False)]
    averaged = partial(LOCAL, optimizer_state="average")

    class WithoutMasters(Plain):
        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    def work(rank):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            for strategy in reported:
                fit(tmp_path, rank, strategy, WithMasters(), max_steps=3)
        # Warnings are errors again.
        fit(tmp_path, rank, LOCAL, ScheduleFree())
        runs = [fit(tmp_path, rank, averaged, x()) for x in (WithMasters, WithoutMasters)]
        torch.testing.assert_close(*(flat(run.model) for run in runs))
        return sum("MasterSGD keeps master copies" in str(each.message) for each in caught)

    assert on_ranks(tmp_path, 2, work) == [len(reported), 0]


class SavesItsState(SwapsForValidation):
    def state_dict(self):
        return {"shadow": self.shadow}


def test_saving_warns_once_if_a_callback_keeps_the_average_of_each_rank(tmp_path):
    cases = [(LOCAL, SavesItsState), (LOCAL, WeightAveraging), (ShardedStepStrategy, SavesItsState)]

    def num_warnings(rank, index, strategy, callback):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            settings = {"callbacks": [callback()], "enable_checkpointing": True}
            fit(tmp_path / str(index), rank, strategy, Plain(), **settings)
        return sum("the state of rank 0" in str(each.message) for each in caught)

    def work(rank):
        return [num_warnings(rank, index, *case) for index, case in enumerate(cases)]

    assert on_ranks(tmp_path, 2, work) == [[1, 0, 0], [0, 0, 0]]
