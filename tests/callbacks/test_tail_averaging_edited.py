"""The average beside hooks and users that edit the weights, against means of the recorded weights."""

from __future__ import annotations

import copy

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint, ModelPruning
from lightning.pytorch.tuner import Tuner
from support.final_model import CHANGES, Job
from support.strategy_training import sgd
from support.training import NormalizedRegression, Regression, batches, trainer
from torch import nn

from lightning_sgd import TailAveraging, average_of

pytestmark = pytest.mark.filterwarnings(
    "ignore:(You defined a `validation_step`|Checkpoint directory|You're resuming|Be aware|The dirpath)"
)


class Model(Regression):
    """Records its first weight matrix, pruned or not."""

    def __init__(self):
        super().__init__(sgd)
        self.points, self.seen, self.lr = [], {}, 0.1

    @property
    def weight(self):
        layer = self.net[0]
        return getattr(layer, "weight_orig", layer.weight).detach() * getattr(
            layer, "weight_mask", 1
        )

    def on_train_start(self):
        self.seen["start"] = self.weight

    def on_train_batch_end(self, *_):
        self.points.append(self.weight)

    def validation_step(self, *_):
        self.seen["validated"] = self.weight

    def test_step(self, *_):
        self.seen["tested"] = self.weight

    def average(self):
        return torch.stack(self.points[3:14]).mean(0)


def fit(folder, *callbacks, module=None, resume=None, **settings):
    module, run = module or Model(), trainer(folder, callbacks=list(callbacks), **settings)
    run.fit(module, batches(), batches(), ckpt_path=resume)
    return module, run


def saved(file):
    return torch.load(file)["state_dict"]["net.0.weight"]


def pruning(**settings):
    return ModelPruning(
        "l1_unstructured",
        parameter_names=["weight"],
        amount=0.3,
        use_lottery_ticket_hypothesis=False,
        **settings,
    )


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("keep", [False, True])
@pytest.mark.parametrize("in_validation", [False, True])
def test_an_average_of_a_pruned_model_respects_its_masks(tmp_path, order, keep, in_validation):
    def note_mask(_, module):
        module.seen["mask"] = module.net[0].weight_mask

    callback, saver = (
        TailAveraging(3, keep_average=keep),
        ModelCheckpoint(tmp_path, "last", save_on_train_epoch_end=True),
    )
    callbacks = [callback, pruning(prune_on_train_epoch_end=not in_validation)][::order]
    module, run = fit(
        tmp_path,
        *callbacks,
        LambdaCallback(on_train_epoch_end=note_mask),
        saver,
        enable_checkpointing=True,
    )
    expected, last = (x * module.seen["mask"] for x in (module.average(), module.points[-1]))
    assert 8 < (expected == 0).sum() < 24
    run.test(module, batches(), verbose=False)
    with callback.in_place(module):
        found = [
            module.weight,
            module.seen["tested"],
            average_of(saver.best_model_path)["net.0.weight"],
        ]
    torch.testing.assert_close(found, [expected] * 3)
    torch.testing.assert_close(
        [module.weight, saved(saver.best_model_path)], [expected if keep else last] * 2
    )
    resumed, _ = fit(
        tmp_path, TailAveraging(3, keep_average=keep), resume=saver.best_model_path, max_epochs=3
    )
    assert resumed.seen["start"].equal(last)


@pytest.mark.parametrize("order", [1, -1])
def test_what_a_hook_does_to_the_average_is_shipped_tested_and_trained(tmp_path, order):
    def clamp(trainer, module):
        module.net[0].weight.data.clamp_(-0.1, 0.1)
        for only in (False, True):
            trainer.save_checkpoint(tmp_path / f"{only}.ckpt", weights_only=only)

    callback = TailAveraging(3, keep_average=True)
    module, run = fit(tmp_path, *[callback, LambdaCallback(on_train_end=clamp)][::order])
    expected, found = module.average().clamp(-0.1, 0.1), [module.weight]
    run.save_checkpoint(tmp_path / "after.ckpt")
    for file in tmp_path.glob("*.ckpt"):
        found.append(saved(file))
    run.test(module, batches(), verbose=False, ckpt_path=tmp_path / "after.ckpt")
    fit(tmp_path, callback, module=module)
    torch.testing.assert_close(
        [*found, module.seen["tested"], module.seen["start"]], [expected] * 6
    )


@pytest.mark.parametrize("change", ["adapter merged", "parametrization removed"])
def test_the_average_is_not_swapped_into_an_exported_model(tmp_path, change, caplog):
    average = TailAveraging(5, keep_average=False)
    job = Job(tmp_path, 0, 1, lambda other: ("auto", [average, other]), CHANGES[change])
    job.start().fit()
    exported = job.module.behavior()
    job.trainer.validate(job.module, job.loaders[1], verbose=False)
    torch.testing.assert_close(job.module.validated, exported)
    assert "To evaluate the average, pass `ckpt_path`" in caplog.text


@pytest.mark.parametrize("edit", ["none", "cast", "one element", "frozen weight"])
@pytest.mark.parametrize("tunes", [False, True])
def test_a_later_fit_continues_from_the_last_iterate_only_if_nothing_changed(tmp_path, edit, tunes):
    module, callback = Model(), TailAveraging(3, keep_average=True)
    module.table, module.frozen = (
        nn.Parameter(torch.zeros(4096)),
        nn.Parameter(torch.zeros(2), False),
    )
    _, run = fit(tmp_path, callback, module=module)
    {
        "none": lambda: None,
        "cast": lambda: module.double().float(),
        "one element": lambda: module.table.data[1].fill_(5),  # between the sampled ones
        "frozen weight": lambda: module.frozen.data.fill_(5),
    }[edit]()
    left, last = copy.deepcopy(module.state_dict()), module.points[-1]
    if tunes:
        Tuner(run).lr_find(module, batches(), batches(), num_training=2, update_attr=False)
        torch.testing.assert_close(module.state_dict(), left, rtol=0, atol=0)
    run.fit_loop.max_epochs = 3
    run.fit(module, batches(), batches())
    is_edited = edit not in ("none", "cast")
    assert module.seen["start"].equal(left["net.0.weight"] if is_edited else last)
    assert module.table[1] == left["table"][1]
    assert callback.num_averaged == (7 if is_edited else 18)


def interrupt(trainer, *_):
    if trainer.global_step == 14:
        raise KeyError


@pytest.mark.parametrize("weights_only", [False, True])
def test_an_exception_leaves_and_saves_the_average(tmp_path, weights_only):
    saver = ModelCheckpoint(
        tmp_path, "last", save_on_exception=True, every_n_epochs=9, save_weights_only=weights_only
    )
    callbacks = (
        TailAveraging(3, keep_average=True),
        LambdaCallback(on_train_batch_start=interrupt),
        saver,
    )
    with pytest.raises(KeyError):
        fit(
            tmp_path,
            *callbacks,
            module=(module := Model()),
            max_epochs=3,
            enable_checkpointing=True,
        )
    torch.testing.assert_close(
        [module.weight, saved(tmp_path / "last.ckpt")], [module.average()] * 2
    )
    if not weights_only:
        resumed, _ = fit(tmp_path, TailAveraging(3), resume=tmp_path / "last.ckpt", max_epochs=3)
        assert resumed.seen["start"].equal(module.points[-1])


def test_an_exception_says_that_the_batch_statistics_are_old(tmp_path, caplog):
    callbacks = [
        TailAveraging(3, keep_average=True),
        LambdaCallback(on_train_batch_start=interrupt),
    ]
    with pytest.raises(KeyError):
        trainer(tmp_path, callbacks=callbacks, max_epochs=3).fit(
            NormalizedRegression(sgd), batches()
        )
    assert "batch statistics were not recomputed" in caplog.text
