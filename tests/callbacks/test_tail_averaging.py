"""TailAveraging against means in NumPy, torch's averaged models, and the same training without it."""

from __future__ import annotations

import os
import signal
from contextlib import nullcontext
from functools import partial

import numpy as np
import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint, StochasticWeightAveraging, WeightAveraging
from support.callback_training import gloo
from support.older_lightning import IS_OLDER
from support.strategy_training import FORK
from support.training import NUM_BATCHES, Regression, TwoOptimizers, batches, loss_of, trainer
from torch import nn
from torch.optim.swa_utils import update_bn
from torch.utils.data import BatchSampler, DataLoader, SequentialSampler

from lightning_sgd import (
    CommunicationMonitor,
    LocalSGDStrategy,
    NoEffectWarning,
    ResumableDataLoader,
    TailAveraging,
    average_of,
)

pytestmark = [
    pytest.mark.filterwarnings("ignore:The dirpath has changed:UserWarning"),
    pytest.mark.filterwarnings("ignore:Checkpoint directory .* is not empty:UserWarning"),
    # Of resumed trainings, whose loaders keep their position but not in every test.
    pytest.mark.filterwarnings("ignore:You're resuming from a checkpoint that ended before"),
]


def sgd(params):
    return torch.optim.SGD(params, lr=0.1, momentum=0.9)


def flat(module):
    return torch.cat([param.detach().flatten() for param in module.parameters()])


def flat_average(checkpoint):
    return torch.cat([value.flatten() for value in average_of(checkpoint).values()])


class Evaluated(Regression):
    """Writes down with which weights it is evaluated."""

    def __init__(self, make=sgd, **settings):
        super().__init__(make, **settings)
        self.evaluated, self.at_the_end = [], []

    def validation_step(self, batch, batch_idx):
        self.evaluated.append(flat(self))

    def on_validation_epoch_end(self):
        self.at_the_end.append(flat(self))

    test_step = validation_step

    def predict_step(self, batch, batch_idx):
        self.evaluated.append(flat(self))
        return batch_idx


class Path(Callback):
    """Keeps the weights after every optimizer step."""

    def __init__(self):
        self.points = []

    def on_train_batch_end(self, trainer, pl_module, *_):
        if trainer.global_step > len(self.points):
            self.points.append(flat(pl_module).clone())


def fit(folder, *callbacks, module=None, data=batches, resume=None, **settings):
    """Train; returns the module, the path of the weights and the trainer."""
    module, path = module or Evaluated(), Path()
    running = trainer(folder, callbacks=[*callbacks, path], **settings)
    running.fit(module, data(), batches(), ckpt_path=resume)
    return module, path.points, running


def test_a_monitor_that_counts_steps_is_not_asked_for_their_number(tmp_path):
    tail = TailAveraging(start=0.5)
    fit(tmp_path, CommunicationMonitor(), tail)
    assert tail.num_averaged == NUM_BATCHES


@pytest.mark.parametrize("settings", [{}, {"accumulate_grad_batches": 3}], ids=["", "accumulated"])
@pytest.mark.parametrize(("start", "every"), [(0, 1), (2, 1), (0.5, 1), (3, 2)])
@pytest.mark.oracle
def test_it_is_the_mean_of_the_tail(tmp_path, start, every, settings):
    callback = TailAveraging(start, every, keep_average=False)
    module, points, running = fit(tmp_path, callback, precision="64-true", **settings)
    first = int(start * len(points)) if isinstance(start, float) else start
    expected = np.mean([point.numpy() for point in points[first + every - 1 :: every]], axis=0)
    running.save_checkpoint(tmp_path / "end.ckpt")
    np.testing.assert_allclose(
        flat_average(tmp_path / "end.ckpt"), expected, rtol=1e-14, atol=1e-16
    )
    # After the training the module is as it was trained, and a test takes the average.
    assert torch.equal(flat(module), points[-1])
    running.test(module, batches(), verbose=False)
    np.testing.assert_allclose(module.evaluated[-1], expected, rtol=1e-14, atol=1e-16)
    assert torch.equal(flat(module), points[-1])


def test_a_share_of_a_training_with_several_steps_in_each_batch(tmp_path):
    # Lightning counts two steps for each batch here, and knows the number of batches only.
    class Batches(Callback):
        def __init__(self):
            self.points = []

        def on_train_batch_end(self, trainer, pl_module, *_):
            self.points.append(flat(pl_module))

    path, average = Batches(), TailAveraging(0.5)
    module = TwoOptimizers(sgd)
    trainer(tmp_path, callbacks=[path, average], max_epochs=2).fit(module, batches())
    assert average.num_averaged == NUM_BATCHES
    with average.in_place(module):
        torch.testing.assert_close(flat(module), torch.stack(path.points[NUM_BATCHES:]).mean(0))


def test_training_goes_on_as_without_it(tmp_path):
    settings = {"val_check_interval": 3, "max_epochs": 3}
    _, ours, _ = fit(tmp_path, TailAveraging(0.3), **settings)
    _, expected, _ = fit(tmp_path, **settings)
    assert torch.equal(torch.stack(ours), torch.stack(expected))


def test_validation_sees_the_average_once_there_is_one(tmp_path):
    settings = {"val_check_interval": 2, "limit_val_batches": 1, "num_sanity_val_steps": 0}
    module, points, _ = fit(tmp_path, TailAveraging(4), **settings)
    seen = [2, 4, 6, 9, 11, 13]  # steps before each validation, of 7 an epoch
    for step, weights, at_the_end in zip(seen, module.evaluated, module.at_the_end, strict=True):
        expected = torch.stack(points[4:step]).mean(0) if step > 4 else points[step - 1]
        torch.testing.assert_close(weights, expected)
        assert torch.equal(at_the_end, weights)


def test_an_average_that_never_began_leaves_the_model_alone(tmp_path):
    # Where Lightning's own callback copies the initial weights over those that were trained.
    module, points, running = fit(tmp_path, TailAveraging(1000))
    assert torch.equal(flat(module), points[-1])
    running.validate(module, batches(), verbose=False)
    assert torch.equal(module.evaluated[-1], points[-1])
    running.save_checkpoint(tmp_path / "end.ckpt")
    with pytest.raises(
        ValueError, match="after step 1000, where the average begins, got one of step 14"
    ):
        average_of(tmp_path / "end.ckpt")


class Interrupted(Evaluated):
    """Is interrupted in a validation with the average."""

    def __init__(self, how, folder):
        super().__init__()
        self.how, self.folder = how, folder

    def validation_step(self, batch, batch_idx):
        if self.global_step < NUM_BATCHES or batch_idx:
            return
        if self.how == "error":
            raise RuntimeError("in the validation")
        if self.how == "signal":
            os.kill(os.getpid(), signal.SIGTERM)
        else:
            self.trainer.save_checkpoint(self.folder / "middle.ckpt")


@pytest.mark.parametrize("how", ["error", "signal", "save"])
@pytest.mark.skipif(IS_OLDER, reason="uses `save_on_exception`")
@pytest.mark.parametrize("keeps", ["auto", False])
def test_a_checkpoint_from_the_middle_of_a_validation(tmp_path, how, keeps):
    module, path = Interrupted(how, tmp_path), Path()
    callbacks = [
        average := TailAveraging(3, keep_average=keeps),
        path,
        ModelCheckpoint(tmp_path, "{step}", save_on_exception=True, save_top_k=-1),
    ]
    running = trainer(tmp_path, callbacks=callbacks, enable_checkpointing=True, max_epochs=1)
    # Lightning has exceptions of its own for signals.
    with nullcontext() if how == "save" else pytest.raises((RuntimeError, SystemExit)):
        running.fit(module, batches(), batches())
    file = next(tmp_path.glob("middle.ckpt" if how == "save" else "*.ckpt"))
    saved = torch.load(file, weights_only=True)
    last = saved["callbacks"][average.state_key]["last_iterate"] if keeps else saved["state_dict"]
    assert torch.equal(torch.cat([x.flatten() for x in last.values()]), path.points[-1])
    torch.testing.assert_close(flat_average(file), torch.stack(path.points[3:]).mean(0))
    model = flat_average(file) if keeps else path.points[-1]
    assert torch.equal(torch.cat([x.flatten() for x in saved["state_dict"].values()]), model)
    assert torch.equal(flat(module), model)


def resumable():
    return ResumableDataLoader(batches().dataset, batch_size=8)


@pytest.mark.parametrize("by_checkpoint", [True, False])
def test_a_finished_training_is_extended_exactly(tmp_path, by_checkpoint):
    # 14 of 28 steps: half of the longer training begins where the shorter one ends. Without momentum, which Lightning
    # forgets between two trainings with one Trainer.
    def module():
        return Evaluated(partial(torch.optim.SGD, lr=0.1))

    settings = {"data": resumable, "max_epochs": 4}
    whole, points, running = fit(tmp_path, TailAveraging(), module=module(), **settings)
    running.save_checkpoint(tmp_path / "whole.ckpt")
    settings["max_epochs"] = 2
    ours, _, running = fit(tmp_path, TailAveraging(), module=module(), **settings)
    running.save_checkpoint(tmp_path / "half.ckpt")
    torch.testing.assert_close(
        flat_average(tmp_path / "half.ckpt"), torch.stack(points[7:14]).mean(0)
    )
    if by_checkpoint:
        settings |= {"max_epochs": 4, "resume": tmp_path / "half.ckpt"}
        ours, _, running = fit(tmp_path, TailAveraging(), module=module(), **settings)
    else:
        running.fit_loop.max_epochs = 4
        running.fit(ours, resumable(), batches())
    running.save_checkpoint(tmp_path / "end.ckpt")
    assert torch.equal(flat(ours), flat(whole))
    averages = (flat_average(tmp_path / f"{name}.ckpt") for name in ("end", "whole"))
    assert torch.equal(*averages)


def test_an_average_that_has_begun_goes_on_in_a_longer_training(tmp_path):
    _, _, running = fit(tmp_path, TailAveraging(5), data=resumable)
    running.save_checkpoint(tmp_path / "a.ckpt")
    settings = {"data": resumable, "max_epochs": 3, "resume": tmp_path / "a.ckpt"}
    _, points, running = fit(tmp_path, TailAveraging(5), **settings)
    running.save_checkpoint(tmp_path / "b.ckpt")
    expected = (9 * flat_average(tmp_path / "a.ckpt") + sum(points)) / 16
    torch.testing.assert_close(flat_average(tmp_path / "b.ckpt"), expected)


class Normalized(Evaluated):
    """With batch normalisation, and an input that is far from normal."""

    def __init__(self):
        super().__init__()
        with torch.random.fork_rng():
            torch.manual_seed(0)
            self.net = nn.Sequential(
                nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Dropout(), nn.Linear(8, 1)
            )
        self.statistics = []

    def validation_step(self, batch, batch_idx):
        if not batch_idx:
            norm = self.net[1]
            self.statistics.append(torch.stack([norm.running_mean, norm.running_var]))


def ordered():
    """A loader whose batches nobody may draw otherwise."""
    data = batches().dataset
    return DataLoader(data, batch_sampler=Ordered(SequentialSampler(data), 8, False))


class Ordered(BatchSampler):
    pass


def test_statistics_are_those_that_torch_finds_for_the_average(tmp_path):
    average = TailAveraging(5, keep_average=False)
    module, _, running = fit(tmp_path, average, module=Normalized(), data=ordered)
    running.save_checkpoint(tmp_path / "end.ckpt")
    trained = {name: x.clone() for name, x in module.state_dict().items()}
    found = average_of(tmp_path / "end.ckpt")
    expected = Normalized()
    expected.load_state_dict(found)
    expected.net[3].p = 0.0  # torch leaves dropout on
    update_bn(((x,) for x, _ in ordered()), expected.net)
    for name in ("net.1.running_mean", "net.1.running_var"):
        torch.testing.assert_close(found[name], expected.state_dict()[name])
        assert not torch.equal(found[name], trained[name])
    torch.testing.assert_close(module.statistics[-1][0], found["net.1.running_mean"])
    assert trained["net.1.num_batches_tracked"] == 2 * NUM_BATCHES


class Statistics(Callback):
    """Keeps the statistics after every step."""

    def __init__(self):
        self.seen = []

    def on_train_batch_end(self, trainer, pl_module, *_):
        norm = pl_module.net[1]
        self.seen.append(torch.stack([norm.running_mean, norm.running_var]))


@pytest.mark.parametrize("policy", ["average", "keep"])
def test_statistics_of_training(tmp_path, policy):
    statistics, module = Statistics(), Normalized()
    fit(tmp_path, TailAveraging(5, batch_norm=policy), statistics, module=module)
    expected = (
        torch.stack(statistics.seen[5:]).mean(0) if policy == "average" else statistics.seen[-1]
    )
    torch.testing.assert_close(module.statistics[-1], expected)


class Unfreezes(Evaluated):
    """Trains the first layer from the second epoch on; its last layer is tied to another name."""

    def __init__(self):
        super().__init__()
        self.tied = self.net[2]
        self.net[0].requires_grad_(False)

    def on_train_epoch_start(self):
        self.net[0].requires_grad_(self.current_epoch > 0)


def test_layers_that_are_unfrozen_later_and_tied_weights(tmp_path):
    module, points, running = fit(tmp_path, TailAveraging(0), module=Unfreezes())
    running.save_checkpoint(tmp_path / "end.ckpt")
    found = average_of(tmp_path / "end.ckpt")
    assert torch.equal(found["tied.weight"], found["net.2.weight"])
    module.load_state_dict(found)
    # For the steps before, the first value after a step stands in for the one before it.
    points = torch.stack(points)
    size = module.net[0].weight.numel() + module.net[0].bias.numel()
    points[:NUM_BATCHES, :size] = points[NUM_BATCHES, :size]
    torch.testing.assert_close(flat(module), points.mean(0))


def test_another_module_is_tested_as_it_is(tmp_path):
    _, _, running = fit(tmp_path, TailAveraging(0))
    other = Evaluated()
    weights = flat(other)
    running.test(other, batches(), verbose=False)
    assert torch.equal(other.evaluated[-1], weights)


def test_a_checkpoint_is_evaluated_with_its_average(tmp_path):
    _, _, running = fit(tmp_path, TailAveraging(9, keep_average=False))
    running.save_checkpoint(tmp_path / "with.ckpt")
    running.save_checkpoint(tmp_path / "without.ckpt", weights_only=True)
    later = trainer(tmp_path, callbacks=[TailAveraging(2)])  # other settings than in training
    module = Evaluated()
    with pytest.warns(UserWarning, match="callbacks used to create the checkpoint"):
        later.predict(module, batches(), ckpt_path=tmp_path / "with.ckpt")
    assert torch.equal(module.evaluated[-1], flat_average(tmp_path / "with.ckpt"))
    saved = torch.load(tmp_path / "without.ckpt", weights_only=True)["state_dict"]
    later.test(module, batches(), ckpt_path=tmp_path / "without.ckpt", verbose=False)
    assert torch.equal(module.evaluated[-1], torch.cat([x.flatten() for x in saved.values()]))


def test_the_average_can_be_put_in_place_for_a_block(tmp_path):
    callback = TailAveraging(9, use_for=())
    module, points, _ = fit(tmp_path, callback)
    assert torch.equal(module.evaluated[-1], points[-1])
    with callback.in_place(module):
        torch.testing.assert_close(flat(module), torch.stack(points[9:]).mean(0))
    assert torch.equal(flat(module), points[-1])


def test_two_averages_of_one_training(tmp_path):
    other = TailAveraging(0, kind="ema", decay=0.5, use_for=())
    _, points, running = fit(tmp_path, TailAveraging(9), other)
    running.save_checkpoint(tmp_path / "end.ckpt")
    with pytest.raises(ValueError, match=r"Expected `key` to be given .*, got 2 averages"):
        average_of(tmp_path / "end.ckpt")
    expected = points[0]
    for point in points[1:]:
        expected = (expected + point) / 2
    found = average_of(tmp_path / "end.ckpt", other.state_key)
    torch.testing.assert_close(torch.cat([x.flatten() for x in found.values()]), expected)


@pytest.mark.ranks
def test_averages_of_ranks_that_train_alone(tmp_path):
    # Each rank averages its own path; what is evaluated is the mean of both.
    class Save(Callback):
        def on_validation_epoch_end(self, trainer, pl_module):
            torch.save(flat(pl_module), tmp_path / f"seen.{trainer.global_rank}")

        def on_train_batch_end(self, trainer, pl_module, *_):
            torch.save(flat(pl_module), tmp_path / f"{trainer.global_step}.{trainer.global_rank}")
            if trainer.global_step == 4:
                trainer.save_checkpoint(tmp_path / "middle.ckpt")

    module = Evaluated()
    running = trainer(
        tmp_path,
        strategy=LocalSGDStrategy(period=3, **FORK),
        devices=2,
        max_steps=4,
        max_epochs=1,
        val_check_interval=4,
        limit_train_batches=4,
        callbacks=[TailAveraging(1), Save()],
    )
    running.fit(module, batches(), batches())
    points = [torch.load(tmp_path / f"{k}.{rank}") for k in (2, 3, 4) for rank in (0, 1)]
    assert not torch.equal(points[0], points[1])
    expected = torch.stack(points).mean(0)
    for rank in (0, 1):
        torch.testing.assert_close(torch.load(tmp_path / f"seen.{rank}"), expected)
    torch.testing.assert_close(flat_average(tmp_path / "middle.ckpt"), expected)
    later = trainer(tmp_path, callbacks=[TailAveraging(1)])
    later.test(module, batches(), ckpt_path=tmp_path / "middle.ckpt", verbose=False)
    torch.testing.assert_close(module.evaluated[-1], expected)


@pytest.mark.ranks
@pytest.mark.parametrize("strategy", ["auto", LocalSGDStrategy(**FORK)])
@pytest.mark.filterwarnings("ignore:.*every rank starts from the mean:UserWarning")
def test_averages_of_ranks_go_on_with_another_number_of_ranks(tmp_path, strategy):
    class Save(Callback):
        def on_train_batch_end(self, trainer, pl_module, *_):
            name = f"{trainer.world_size}.{trainer.global_step}.{trainer.global_rank}"
            torch.save(flat(pl_module), tmp_path / name)
            trainer.save_checkpoint(tmp_path / f"{trainer.world_size}.ckpt")

    two = trainer(
        tmp_path,
        strategy=LocalSGDStrategy(period=5, **FORK),
        devices=2,
        max_steps=3,
        callbacks=[TailAveraging(1), Save()],
    )
    two.fit(Evaluated(), batches(), batches())
    one = trainer(tmp_path, strategy=strategy, max_steps=5, callbacks=[TailAveraging(1), Save()])
    one.fit(Evaluated(), batches(), batches(), ckpt_path=tmp_path / "2.ckpt")
    points = [
        (torch.load(tmp_path / f"2.{k}.0") + torch.load(tmp_path / f"2.{k}.1")) / 2 for k in (2, 3)
    ]
    points += [torch.load(tmp_path / f"1.{k}.0") for k in (4, 5)]
    torch.testing.assert_close(flat_average(tmp_path / "1.ckpt"), torch.stack(points).mean(0))


@pytest.mark.ranks
def test_a_training_in_other_processes_brings_its_average_back(tmp_path):
    # As in a notebook: Lightning brings back the weights alone.
    module = Evaluated()
    average = TailAveraging(2, keep_average=False)
    running = trainer(tmp_path, strategy=gloo(20), devices=2, callbacks=[average])
    running.fit(module, batches(), batches())
    weights = flat(module)
    later = trainer(tmp_path, callbacks=running.callbacks[:1])
    later.test(module, batches(), verbose=False)
    assert running.callbacks[0].num_averaged > 0
    assert not torch.equal(module.evaluated[-1], weights)
    assert torch.equal(flat(module), weights)


@pytest.mark.parametrize(
    ("callbacks", "message"),
    [
        (lambda: [TailAveraging(), TailAveraging(3)], "`use_for` to be different for each average"),
        (lambda: [TailAveraging(), WeightAveraging()], "both WeightAveraging and TailAveraging"),
        (lambda: [TailAveraging(), StochasticWeightAveraging(0.1)], "both StochasticWeightAv"),
    ],
)
def test_other_averages_in_place_are_refused(tmp_path, callbacks, message):
    with pytest.raises(ValueError, match=message):
        fit(tmp_path, *callbacks())


def test_a_share_of_unknown_length_is_refused(tmp_path):
    with pytest.raises(ValueError, match=r"Expected `start` to be a step where .* got 0\.8"):
        fit(tmp_path, TailAveraging(0.8), max_epochs=-1)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"start": 1.5}, r"Expected `start` to be a step or a fraction in \[0, 1\), got 1.5"),
        ({"every_n_steps": 0}, "Expected `every_n_steps` to be at least 1"),
        ({"decay": 1.0}, r"Expected `decay` to be in \(0, 1\)"),
        ({"use_for": ["fit"]}, "Expected `use_for` to be one of validate, test, predict"),
    ],
)
def test_bad_settings_are_refused_in_one_sentence(settings, message):
    with pytest.raises(ValueError, match=message):
        TailAveraging(**settings)


@pytest.mark.parametrize(
    "settings",
    [{"decay": 0.9}, {"kind": "anytime", "start": 5}, {"batch_norm": "keep", "num_batches": 5}],
)
def test_settings_without_effect_are_named(settings):
    with pytest.warns(NoEffectWarning, match="has no effect with"):
        TailAveraging(**settings)


def test_a_checkpoint_without_an_average_is_refused():
    with pytest.raises(ValueError, match="Expected `checkpoint` to be one with an average"):
        average_of({"state_dict": {}})


def test_the_loss_of_the_average_is_lower_on_a_plateau(tmp_path):
    # What it is for: at a constant step the last weights wander about the minimum.
    module, *_ = fit(tmp_path, callback := TailAveraging(keep_average=False), max_epochs=60)
    everything = batches().dataset.tensors
    with torch.no_grad():
        last = loss_of(module.net, everything)
        with callback.in_place(module):
            assert loss_of(module.net, everything) < last
