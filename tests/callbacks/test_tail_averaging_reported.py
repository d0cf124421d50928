"""The weights that TailAveraging evaluates and saves are the ones whose metrics were reported."""

from __future__ import annotations

import logging
import pickle
from contextlib import suppress
from functools import partial

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from support.callback_training import gloo
from support.freezing import LAYERS, Scheduled
from support.strategy_training import FORK, Run, flat, sgd
from support.training import (
    NormalizedRegression,
    Regression,
    TwoOptimizers,
    batches,
    loss_of,
    trainer,
)
from support.waiting import HANG_SECONDS

from lightning_sgd import (
    HogwildStrategy,
    LocalSGDStrategy,
    NoEffectWarning,
    TailAveraging,
    average_of,
)


class Validated(NormalizedRegression):
    def __init__(self, make=sgd):
        super().__init__(make)

    def validation_step(self, batch, batch_idx):
        self.log("val", loss_of(self.net, batch), sync_dist=True)


def loss(module):
    return loss_of(module.eval().net, batches().dataset.tensors).item()


def reported(running):
    return pytest.approx(running.callback_metrics["val"].item(), rel=1e-5)


def recording(points):
    return LambdaCallback(on_train_batch_end=lambda _, module, *__: points.append(flat(module)))


@pytest.mark.ranks
@pytest.mark.filterwarnings("ignore:Using `DistributedSampler`")
def test_after_a_fit_in_other_processes(tmp_path):
    module, average = Validated(), TailAveraging(2)
    running = trainer(tmp_path, strategy=gloo(HANG_SECONDS), devices=2, callbacks=[average])
    running.fit(module, batches(), batches())
    expected = reported(running)
    assert running.validate(module, batches(), verbose=False)[0]["val"] == expected
    assert loss(module) == expected
    running.save_checkpoint(tmp_path / "weights.ckpt", weights_only=True)
    assert loss(Validated.load_from_checkpoint(tmp_path / "weights.ckpt")) == expected
    module.load_state_dict(Validated().state_dict())
    trainer(tmp_path, callbacks=[average]).validate(module, batches(), verbose=False)
    assert loss(Validated()) == reported(module.trainer)


@pytest.mark.parametrize("history", ["fit", "ckpt_path", "interrupted"])
def test_weights_that_are_loaded_after_fit_are_evaluated(tmp_path, caplog, history):
    def interrupt(running, *_):
        if history == "interrupted" and running.global_step == 5:
            raise KeyError

    def validate(**settings):
        return running.validate(module, batches(), verbose=False, **settings)[0]["val"]

    module, average = Validated(), TailAveraging(2)
    running = trainer(tmp_path, callbacks=[average, LambdaCallback(on_train_batch_end=interrupt)])
    with suppress(KeyError):
        running.fit(module, batches(), batches())
    with average.in_place(module):
        averaged = pytest.approx(loss(module), rel=1e-5)
    running.save_checkpoint(file := tmp_path / "full.ckpt")
    if history == "ckpt_path":
        assert validate(ckpt_path=file) == averaged
    module.load_state_dict(Validated().state_dict())
    with caplog.at_level(logging.INFO):
        assert validate() == pytest.approx(loss(Validated()), rel=1e-5)
    assert "weights have changed" in caplog.text
    assert validate(ckpt_path=file) == averaged
    for dtype in (torch.float16, torch.bfloat16):
        module.load_state_dict(torch.load(file)["state_dict"])
        for param in module.parameters():  # as `module.to` does, but without the statistics
            param.data = param.data.to(dtype).float()
        assert validate() == averaged


def test_a_run_that_continues_from_other_weights_starts_a_new_average(tmp_path):
    module, average, points = Validated(), TailAveraging(2), []
    running = trainer(tmp_path, callbacks=[average, recording(points)])
    running.fit(module, batches(), batches())
    module.load_state_dict(Validated().state_dict())
    points.clear()
    running.fit_loop.max_epochs = 3
    running.fit(module, batches(), batches())
    with average.in_place(module):
        torch.testing.assert_close(flat(module), torch.stack(points).mean(0))


@pytest.mark.parametrize(
    "strategy",
    [
        None,
        *(pytest.param(s, marks=pytest.mark.ranks) for s in (LocalSGDStrategy, HogwildStrategy)),
    ],
)
def test_the_module_and_its_checkpoints_have_the_validated_loss(tmp_path, strategy):
    savers = [
        ModelCheckpoint(tmp_path, "weights", save_weights_only=True),
        ModelCheckpoint(tmp_path, "full", monitor="step", mode="max"),
    ]
    settings = {} if strategy is None else {"strategy": strategy(**FORK), "devices": 2}
    running = trainer(
        tmp_path, callbacks=[TailAveraging(2), *savers], enable_checkpointing=True, **settings
    )
    running.fit(module := Validated(), batches(), batches())
    assert loss(module) == reported(running)
    for name in "weights.ckpt", "full.ckpt":
        assert loss(Validated.load_from_checkpoint(tmp_path / name)) == reported(running)


def test_without_keeping_the_average_is_saved_on_request(tmp_path):
    module, file = Validated(), tmp_path / "weights.ckpt"
    running = trainer(tmp_path, callbacks=[average := TailAveraging(2, keep_average=False)])
    running.fit(module, batches(), batches())
    running.save_checkpoint(file, weights_only=True)
    assert loss(Validated.load_from_checkpoint(file)) == loss(module) != reported(running)
    with average.in_place(module):
        running.save_checkpoint(file, weights_only=True)
    assert loss(Validated.load_from_checkpoint(file)) == reported(running)
    assert pickle.dumps(running)  # as a spawning strategy does


@pytest.mark.parametrize("weights_only", [False, True])
@pytest.mark.parametrize("strategy", [str, LocalSGDStrategy])
def test_a_hook_that_saves_a_submodule_saves_its_average(tmp_path, weights_only, strategy):
    class Renaming(Validated):
        def on_save_checkpoint(self, checkpoint):
            checkpoint["state_dict"] = self.net.state_dict()

    saver = ModelCheckpoint(tmp_path, save_weights_only=weights_only)
    settings = {"strategy": strategy() or "auto", "enable_checkpointing": True, "max_epochs": 1}
    running = trainer(tmp_path, callbacks=[TailAveraging(2), saver], **settings)
    running.fit(Renaming(), batches(), batches())
    (loaded := Validated()).net.load_state_dict(torch.load(saver.best_model_path)["state_dict"])
    assert loss(loaded) == reported(running)


def test_renamed_copies_do_not_pass_for_the_average(tmp_path):
    class Renaming(Validated):
        def on_save_checkpoint(self, checkpoint):
            checkpoint["state_dict"] = {k: x.clone() for k, x in self.net.state_dict().items()}

    callbacks = [TailAveraging(2), ModelCheckpoint(tmp_path, save_weights_only=True)]
    running = trainer(tmp_path, callbacks=callbacks, enable_checkpointing=True, max_epochs=1)
    with pytest.warns(UserWarning, match="no entry `net.0.weight`, so its average is not saved"):
        running.fit(Renaming(), batches(), batches())
    running.save_checkpoint(tmp_path / "full.ckpt")
    with pytest.raises(ValueError, match="with the module's parameter names"):
        average_of(tmp_path / "full.ckpt")


@pytest.mark.ranks
def test_recalibrating_for_a_checkpoint_does_not_write_to_shared_memory(tmp_path):
    class Checking(NormalizedRegression):
        def on_train_epoch_end(self):
            shared = self.net[0].weight.detach()
            before, intact = shared.clone(), []
            with self.net.register_forward_hook(lambda *_: intact.append(shared.equal(before))):
                self.trainer.save_checkpoint(tmp_path / "full.ckpt")
            assert set(intact) == {True}

    strategy = HogwildStrategy(lockstep=True, **FORK)
    Run(tmp_path, strategy, Checking(sgd), data=batches(), callbacks=[TailAveraging(1)])


def test_after_the_module_was_cast(tmp_path):
    module, average = Validated(), TailAveraging(2, batch_norm="average")
    running = trainer(tmp_path, callbacks=[average])
    running.fit(module, batches(), batches())
    expected, last = reported(running), loss(module)
    module.double().float()  # replaces the buffers, as a move between devices does
    assert running.validate(module, batches(), verbose=False)[0]["val"] == expected
    with average.in_place(module):
        running.validate(module.double().float(), batches(), verbose=False)
        assert loss(module) == expected
    assert loss(module) == last
    running.fit_loop.max_epochs = 3
    running.fit(module.train(), batches(), batches())
    assert average.num_averaged == running.global_step - 2


@pytest.mark.parametrize("kind", ["tail", "anytime"])
@pytest.mark.parametrize("frozen", [[0], [0, 2]])
def test_a_layer_that_is_frozen_later_leaves_the_average(tmp_path, kind, frozen):
    module, points = Scheduled({0: [], 10: frozen}), []
    average = TailAveraging(4) if kind == "tail" else TailAveraging(kind=kind)
    trainer(tmp_path, callbacks=[average, recording(points)]).fit(module, batches())
    expected = torch.stack(points[4:]).mean(0)
    for layer in frozen:
        expected[LAYERS[layer]] = points[9][LAYERS[layer]]
    module.freeze(0)  # what happens after training does not matter
    with average.in_place(module):
        torch.testing.assert_close(flat(module), expected)
    assert len(average.state_dict()["names"]) == 4 - 2 * len(frozen)


def test_freezing_after_the_last_step_keeps_the_average(tmp_path):
    def freeze(running, module, *_):
        module.requires_grad_(running.global_step < running.max_steps)

    module, average, points = Validated(), TailAveraging(2), []
    callbacks = [LambdaCallback(on_train_batch_end=freeze), average, recording(points)]
    running = trainer(tmp_path, callbacks=callbacks, max_steps=6)
    running.fit(module, batches(), batches())
    module.freeze()
    running.validate(module, batches(), verbose=False)
    with average.in_place(module):
        torch.testing.assert_close(flat(module), torch.stack(points[2:]).mean(0))
        assert loss(module) == reported(running)


def test_networks_that_are_frozen_in_turns_are_both_averaged(tmp_path):
    class Alternating(TwoOptimizers):
        def training_step(self, batch, batch_idx):
            for optimizer, layer in zip(self.optimizers(), self.net[::2], strict=True):
                self.requires_grad_(False)
                layer.requires_grad_(True)
                self.manual_backward(loss_of(self.net, batch))
                optimizer.step()
                optimizer.zero_grad()

    module, average, points = Alternating(sgd), TailAveraging(0), []
    trainer(tmp_path, callbacks=[average, recording(points)]).fit(module, batches())
    with average.in_place(module):
        torch.testing.assert_close(flat(module), torch.stack(points).mean(0))


def test_statistics_that_training_does_not_update_are_kept(tmp_path):
    module, average = NormalizedRegression(sgd), TailAveraging(2)
    module.net[1].momentum, module.unused = 0.0, torch.nn.BatchNorm1d(8)
    variances = [norm.running_var.fill_(3) for norm in (module.net[1], module.unused)]
    trainer(tmp_path, callbacks=[average]).fit(module, batches())
    with average.in_place(module):
        assert torch.cat(variances).tolist() == [3] * 16


@pytest.mark.parametrize(
    ("kind", "lr", "said"),
    [("tail", torch.inf, "warning: training diverged"), ("ema", 0.1, "99% of it the first one")],
)
def test_the_closing_message_names_a_useless_average(tmp_path, caplog, kind, lr, said):
    module = NormalizedRegression(partial(torch.optim.SGD, lr=lr))
    with caplog.at_level(logging.INFO):
        trainer(tmp_path, callbacks=[TailAveraging(0, kind=kind)]).fit(module, batches())
    assert said in " ".join(caplog.text.split())


def test_in_place_warns_without_an_average():
    with (
        pytest.warns(NoEffectWarning, match="has not started"),
        TailAveraging().in_place(Validated()),
    ):
        pass


@pytest.mark.parametrize("frozen", [{0: [], 4: [0, 2], 9: [0]}, {0: [2], 7: [0]}])
def test_the_average_resumes_exactly_across_freezing(tmp_path, frozen):
    def fit(name, epochs, resume=None):
        running = trainer(tmp_path, callbacks=[TailAveraging(1, 2)], max_epochs=epochs)
        running.fit(Scheduled(frozen), batches(), ckpt_path=resume)
        running.save_checkpoint(tmp_path / name)
        return tmp_path / name

    whole, resumed = fit("whole", 2), fit("resumed", 2, fit("half", 1))
    torch.testing.assert_close(average_of(resumed), average_of(whole), rtol=0, atol=0)


def test_a_full_checkpoint_saved_inside_in_place_holds_the_average(tmp_path):
    average, module = TailAveraging(keep_average=False), Regression(sgd)
    running = trainer(tmp_path, callbacks=[average])
    running.fit(module, batches())
    running.save_checkpoint(tmp_path / "last.ckpt")
    with average.in_place(module):
        running.save_checkpoint(tmp_path / "average.ckpt")
    saved = torch.load(tmp_path / "average.ckpt")["state_dict"]
    torch.testing.assert_close(saved, average_of(tmp_path / "last.ckpt"), rtol=0, atol=0)
    assert not saved["net.0.weight"].equal(module.net[0].weight)


def test_average_of_names_the_remedy_for_a_checkpoint_with_other_objects(tmp_path):
    torch.save({"optimizer": torch.optim.Adam}, tmp_path / "last.ckpt")
    with pytest.raises(pickle.UnpicklingError, match=r"average_of\(torch\.load"):
        average_of(tmp_path / "last.ckpt")
