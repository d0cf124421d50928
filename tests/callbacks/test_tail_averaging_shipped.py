"""The average that leaves a run, against means of the recorded weights and against runs without the callback."""

from __future__ import annotations

import copy
import sys
from collections import OrderedDict
from functools import partial
from pathlib import Path

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from support.callback_training import gloo
from support.strategy_training import FORK, flat, sgd
from support.training import NormalizedRegression, Regression, batches, loss_of, trainer
from support.waiting import HANG_SECONDS
from torch import nn
from torch.optim.swa_utils import update_bn
from torch.utils.data import DataLoader, IterableDataset

import lightning_sgd
from lightning_sgd import (
    HogwildStrategy,
    LocalSGDStrategy,
    OutsideIntendedUseWarning,
    ShardedStepStrategy,
    TailAveraging,
    average_of,
)
from lightning_sgd.catalogue import plugins
from lightning_sgd.functional.optim import averaging

pytestmark = pytest.mark.filterwarnings("ignore:You defined a `validation_step`")


class Model(Regression):
    def __init__(self):
        super().__init__(sgd)
        self.points, self.seen = [], {}

    def on_train_batch_end(self, *_):
        self.points.append(flat(self.net))

    def validation_step(self, batch, batch_idx):
        self.seen["validated"] = flat(self.net)

    def test_step(self, batch, batch_idx):
        self.seen["tested"] = flat(self.net)

    def on_train_end(self):
        self.seen["train end"] = flat(self.net)

    def on_fit_end(self):
        self.seen["fit end"] = flat(self.net)


def fit(folder, *callbacks, module=None, resume=None, **settings):
    module, run = module or Model(), trainer(folder, callbacks=list(callbacks), **settings)
    run.fit(module, batches(), batches(), ckpt_path=resume)
    return module, run


def mean(points):
    return torch.stack(points).mean(0)


def saved_weights(file):
    return torch.cat([x.flatten() for x in torch.load(file)["state_dict"].values()])


# The average stays in the module.


def test_the_module_its_hooks_and_later_checkpoints_get_the_average(tmp_path, caplog):
    module, run = fit(tmp_path, TailAveraging(keep_average=True, use_for=["validate"]))
    for weights_only in (False, True):
        run.save_checkpoint(tmp_path / f"{weights_only}.ckpt", weights_only=weights_only)
    found = [flat(module), *module.seen.values(), *map(saved_weights, tmp_path.glob("*.ckpt"))]
    torch.testing.assert_close(found, 6 * [mean(module.points[7:])])
    assert "average of 7 iterates, kept in the module and its checkpoints" in caplog.text
    run.test(module, batches(), verbose=False)
    assert module.seen["tested"].equal(module.points[-1])
    assert flat(module).equal(found[0])


@pytest.mark.skipif(sys.platform == "win32", reason="the file holds a PosixPath")
@pytest.mark.stored
def test_a_callback_that_a_release_has_pickled_knows_both_weights(tmp_path):
    file = Path(__file__).parents[1] / "checkpoints/75334aee/pickled_callback/tail_averaging.pt"
    saved, module = torch.load(file, weights_only=False), Model()
    module.load_state_dict(saved["state_dict"])
    run = trainer(
        tmp_path, callbacks=[copy.deepcopy(saved["callback"])]
    )  # has use_for=["validate"]
    run.test(module, batches(), verbose=False)
    run.validate(module, batches(), verbose=False)
    assert module.seen["tested"].equal(saved["points"][-1])
    torch.testing.assert_close(module.seen["validated"], mean(saved["points"][7:]))


def test_the_kept_average_has_its_batch_statistics(tmp_path):
    module = NormalizedRegression(sgd)
    trainer(tmp_path, callbacks=[TailAveraging(keep_average=True)]).fit(module, batches())
    expected = copy.deepcopy(module.net)
    update_bn(batches(), expected)
    torch.testing.assert_close(module.net[1].running_mean, expected[1].running_mean)


@pytest.mark.parametrize("how", ["same trainer", "checkpoint", "other settings"])
@pytest.mark.filterwarnings("ignore:Be aware that when using `ckpt_path`")
def test_training_continues_from_the_last_iterate(tmp_path, how):
    alone, _ = fit(tmp_path, max_epochs=3)
    module, run = fit(tmp_path, TailAveraging(3, keep_average=True))
    if how == "same trainer":
        run.fit_loop.max_epochs = 3
        run.fit(module, batches(), batches())
        # Lightning makes a new optimizer, so the control must be interrupted too.
        alone, run = fit(tmp_path)
        run.fit_loop.max_epochs = 3
        run.fit(alone, batches(), batches())
    else:
        run.save_checkpoint(file := tmp_path / "end.ckpt")
        callback = TailAveraging(3 if how == "checkpoint" else 14, keep_average=True)
        module, _ = fit(tmp_path, callback, resume=file, max_epochs=3)
    assert module.points[-1].equal(alone.points[-1])
    first = 14 if how == "other settings" else 3
    torch.testing.assert_close(flat(module), mean(alone.points[first:]))


class SavesInValidation(Callback):
    def on_validation_batch_end(self, trainer, *_):
        trainer.save_checkpoint(f"{trainer.default_root_dir}/inside{trainer.global_step}.ckpt")


@pytest.mark.filterwarnings("ignore:(Checkpoint directory|The dirpath|Be aware|You're resuming)")
@pytest.mark.parametrize("name", ["step=14.ckpt", "inside14.ckpt"])
def test_a_checkpoint_of_the_run_holds_the_validated_model_and_resumes(tmp_path, name):
    saving = ModelCheckpoint(tmp_path, "{step}", save_top_k=-1), SavesInValidation()
    settings = {"max_epochs": 3, "enable_checkpointing": True}
    whole, _ = fit(tmp_path, TailAveraging(3, keep_average=True), *saving, **settings)
    assert whole.points[-1].equal(fit(tmp_path, max_epochs=3)[0].points[-1])
    torch.testing.assert_close(saved_weights(tmp_path / name), mean(whole.points[3:14]))
    callback = TailAveraging(3, keep_average=True)
    resumed, _ = fit(tmp_path, callback, resume=tmp_path / name, max_epochs=3)
    assert resumed.points[-1].equal(whole.points[-1])
    assert flat(resumed).equal(flat(whole))


def test_weights_that_the_user_loads_win_over_the_last_iterate(tmp_path):
    module, run = fit(tmp_path, callback := TailAveraging(keep_average=True))
    module.load_state_dict(Model().state_dict())
    run.save_checkpoint(tmp_path / "end.ckpt")
    assert "last_iterate" not in torch.load(tmp_path / "end.ckpt")["callbacks"][callback.state_key]
    fit(tmp_path, callback, module=module)
    assert module.points[-1].equal(module.points[13])


def test_only_the_average_in_use_can_be_kept(tmp_path):
    with pytest.raises(ValueError, match="Expected `keep_average` to be on the only average"):
        fit(tmp_path, TailAveraging(), TailAveraging(2, use_for=(), keep_average=True))


@pytest.mark.parametrize("use_for", [(), ["test", "predict"]])
def test_the_last_weights_stay_if_they_were_validated(tmp_path, use_for):
    module, _ = fit(tmp_path, TailAveraging(use_for=use_for))
    assert flat(module).equal(module.points[-1])


def test_two_averages_in_use_are_both_evaluated(tmp_path):
    averages = TailAveraging(2, use_for=["validate"]), TailAveraging(9, use_for=["test"])
    module, run = fit(tmp_path, *averages)
    run.test(module, batches(), verbose=False)
    torch.testing.assert_close(module.seen["validated"], mean(module.points[2:]))
    torch.testing.assert_close(module.seen["tested"], mean(module.points[9:]))


@pytest.mark.parametrize("order", [1, -1])
def test_an_unused_average_continues_beside_a_kept_one(tmp_path, order):
    averages = [TailAveraging(2), TailAveraging(4, use_for=())]
    module, run = fit(tmp_path, *averages[::order])
    run.fit_loop.max_epochs = 3
    run.fit(module, batches(), batches())
    with averages[1].in_place(module):
        torch.testing.assert_close(flat(module), mean(module.points[4:]))


@pytest.mark.parametrize("strategy", [str, LocalSGDStrategy])
@pytest.mark.parametrize("is_edited", [False, True])
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_a_resume_continues_from_the_last_iterate_or_from_edits(tmp_path, is_edited, strategy):
    saver = ModelCheckpoint(tmp_path)
    settings = {"enable_checkpointing": True, "strategy": strategy() or "auto"}
    first, _ = fit(tmp_path, TailAveraging(2), saver, **settings)
    if is_edited:
        checkpoint = torch.load(saver.best_model_path)
        checkpoint["state_dict"] = {k: 2 * x for k, x in checkpoint["state_dict"].items()}
        torch.save(checkpoint, saver.best_model_path)
    expected = 2 * flat(first) if is_edited else first.points[-1]
    for resuming in strategy() or "auto", "auto":
        settings = {"resume": saver.best_model_path, "max_epochs": 3, "strategy": resuming}
        fit(tmp_path, TailAveraging(2), Writes(), **settings)
        assert torch.load(tmp_path / "start0").equal(expected)


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_a_checkpoint_without_buffers_resumes_from_the_last_iterate(tmp_path):
    class OnlyParameters(NormalizedRegression):
        strict_loading = False

        def on_train_batch_end(self, *_):
            self.last = flat(self)

        def on_save_checkpoint(self, checkpoint):
            state = checkpoint["state_dict"]
            checkpoint["state_dict"] = {name: state[name] for name, _ in self.named_parameters()}

    saver = ModelCheckpoint(tmp_path)
    first = OnlyParameters(sgd)
    run = trainer(tmp_path, callbacks=[TailAveraging(2), saver], enable_checkpointing=True)
    run.fit(first, batches())
    run = trainer(tmp_path, callbacks=[TailAveraging(2), Writes()], max_epochs=3)
    run.fit(OnlyParameters(sgd), batches(), ckpt_path=saver.best_model_path)
    assert torch.load(tmp_path / "start0").equal(first.last)


class Writes(Callback):
    """Saves in the workers, after the average was left in the module."""

    def on_train_start(self, trainer, pl_module):
        torch.save(flat(pl_module), f"{trainer.default_root_dir}/start{trainer.global_rank}")

    def on_fit_end(self, trainer, pl_module):
        trainer.save_checkpoint(f"{trainer.default_root_dir}/end.ckpt")


@pytest.mark.parametrize("hook", ["on_validation_epoch_end", "on_validation_end", "on_train_end"])
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_under_a_strategy_each_hook_saves_the_average_and_the_last_iterate(tmp_path, hook):
    file = tmp_path / "saved.ckpt"
    saver = LambdaCallback(**{hook: lambda run, _: run.save_checkpoint(file)})
    module, _ = fit(tmp_path, TailAveraging(2), saver, strategy=LocalSGDStrategy(period=7))
    torch.testing.assert_close(saved_weights(file), mean(module.points[2:]))
    fit(tmp_path, Writes(), resume=file, max_epochs=3, strategy=LocalSGDStrategy(period=7))
    assert torch.load(tmp_path / "start0").equal(module.points[-1])


@pytest.mark.ranks
@pytest.mark.parametrize(
    "strategy",
    [
        partial(gloo, HANG_SECONDS),
        partial(LocalSGDStrategy, period=3, **FORK),
        partial(ShardedStepStrategy, **FORK),
        partial(HogwildStrategy, lockstep=True, **FORK),
    ],
    ids=["ddp", "local_sgd", "sharded_step", "hogwild"],
)
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_forked_ranks_ship_the_average_and_continue_from_the_last_iterate(tmp_path, strategy):
    def run(callback, **settings):
        return fit(tmp_path, callback, Writes(), devices=2, strategy=strategy(), **settings)[0]

    plain = run(default := TailAveraging(2, keep_average=False))
    last = flat(plain)
    kept = run(callback := TailAveraging(2))
    with default.in_place(plain):
        torch.testing.assert_close(
            [flat(kept), saved_weights(tmp_path / "end.ckpt")], 2 * [flat(plain)]
        )
    assert not torch.allclose(flat(kept), last)
    file = (tmp_path / "end.ckpt").rename(tmp_path / "kept.ckpt")
    for again, settings in (callback, {"module": kept}), (TailAveraging(2), {"resume": file}):
        run(again, max_epochs=3, **settings)
        starts = [torch.load(tmp_path / f"start{rank}") for rank in range(2)]
        torch.testing.assert_close(starts, 2 * [last])


# A module with an average of its own.


class Shadowed(Model):
    """Keeps a second network, which ``update`` changes after each step."""

    def __init__(self, update):
        super().__init__()
        self.other, self.update = copy.deepcopy(self.net), update

    @torch.no_grad()
    def on_train_batch_end(self, *_):
        for pair in zip(self.other.parameters(), self.net.parameters(), strict=True):
            self.update(*pair)


class Swapping(Model):
    """Hides its average in a list, as ``torch_ema`` does."""

    def on_train_start(self):
        self.shadow = [x.detach().clone() for x in self.parameters()]

    def on_validation_start(self):
        for place, param in enumerate(self.parameters() if self.global_step else ()):
            param.data, self.shadow[place] = self.shadow[place], param.data

    on_validation_end = on_validation_start


class InTurns(Shadowed):
    """Trains two networks that began equal, the second from the second step on."""

    def training_step(self, batch, batch_idx):
        return loss_of(self.other if batch_idx % 2 else self.net, batch)


@pytest.mark.parametrize(
    ("module", "evidence"),
    [
        (
            partial(Shadowed, lambda x, w: x.lerp_(w, 0.1)),
            "`other.0.weight` follows `net.0.weight`",
        ),
        (partial(Shadowed, lambda x, w: x.lerp_(w, 1e-4)), "follows"),
        (Swapping, "a hook swaps other weights in"),
    ],
)
def test_an_average_of_the_module_is_named_once(tmp_path, module, evidence):
    with pytest.warns(OutsideIntendedUseWarning, match=f"{evidence}.* TailAveraging") as caught:
        fit(tmp_path, TailAveraging(0), module=module())
    assert sum(each.category is OutsideIntendedUseWarning for each in caught) == 1
    fit(tmp_path, TailAveraging(0, use_for=()), module=module())


@pytest.mark.parametrize(
    "module",
    [
        pytest.param(partial(Shadowed, lambda *_: None), id="frozen reference"),
        pytest.param(partial(Shadowed, lambda x, _: x.normal_()), id="queue"),
        pytest.param(partial(Shadowed, torch.Tensor.copy_), id="copy"),
        pytest.param(partial(InTurns, lambda *_: None), id="trained in turns"),
    ],
)
def test_other_tensors_of_the_same_shapes_are_no_average(tmp_path, module):
    torch.manual_seed(0)
    fit(tmp_path, TailAveraging(0), module=module())  # a warning would be an error


# Renamed weights.


class Renamed(Model):
    def __init__(self, part, convert=lambda x: x):
        super().__init__()
        self.net, self.convert = nn.Sequential(OrderedDict({part: self.net})), convert

    def on_load_checkpoint(self, checkpoint):
        values = map(self.convert, checkpoint["state_dict"].values())
        checkpoint["state_dict"] = dict(zip(self.state_dict(), values, strict=True))


@pytest.mark.parametrize("keep", [False, True])
@pytest.mark.parametrize(
    "module", [partial(Renamed, "_orig_mod", torch.clone), partial(Renamed, "a")]
)
def test_the_average_resumes_under_other_names(tmp_path, module, keep):
    alone, _ = fit(tmp_path, max_epochs=3)
    fit(tmp_path, TailAveraging(3, keep_average=keep))[1].save_checkpoint(
        file := tmp_path / "a.ckpt"
    )
    resumed, run = fit(tmp_path, TailAveraging(3), module=module(), resume=file, max_epochs=3)
    torch.testing.assert_close(resumed.seen["validated"], mean(alone.points[3:]))
    run.test(resumed, batches(), ckpt_path=file, verbose=False)
    torch.testing.assert_close(resumed.seen["tested"], mean(alone.points[3:14]))


def test_an_average_that_cannot_be_followed_restarts_with_a_warning(tmp_path):
    fit(tmp_path, TailAveraging(3))[1].save_checkpoint(file := tmp_path / "a.ckpt")
    module = Renamed("a", torch.clone)
    with pytest.warns(UserWarning, match="TailAveraging discards .* no `net.0.weight`"):
        fit(tmp_path, TailAveraging(3), module=module, resume=file, max_epochs=3)
    torch.testing.assert_close(module.seen["validated"], mean(module.points))


def test_average_of_reads_a_checkpoint_whose_keys_lost_the_mark_of_compilation(tmp_path):
    module, run = fit(tmp_path, TailAveraging(3), module=Renamed("_orig_mod"))
    run.save_checkpoint(tmp_path / "a.ckpt")
    saved = torch.load(tmp_path / "a.ckpt")
    saved["state_dict"] = {k.replace("._orig_mod", ""): x for k, x in saved["state_dict"].items()}
    (plain := Model()).load_state_dict(average_of(saved))
    torch.testing.assert_close(flat(plain), mean(module.points[3:]))


def test_a_failing_exception_hook_leaves_the_error_of_the_run(tmp_path, caplog, monkeypatch):
    module, callback = Model(), TailAveraging()
    module.training_step = lambda *_: {}["the cause"]
    monkeypatch.setattr(callback._module_weights, "note", lambda *_, **__: 1 / 0)
    with pytest.raises(KeyError, match="the cause"):
        fit(tmp_path, callback, module=module)
    assert "TailAveraging could not clean up" in caplog.text


@pytest.mark.parametrize("name", [x.name for x in plugins() if x.kind in ("callback", "strategy")])
def test_no_exception_hook_raises(name):
    cls = getattr(lightning_sgd, name)
    others = () if name.endswith("Strategy") else (None, None)
    # Without its attributes, a hook that does anything fails.
    cls.on_exception(object.__new__(cls), *others, KeyError())


# Defaults.


class Stream(IterableDataset):
    def __iter__(self):
        return iter(batches().dataset)


def test_the_defaults_average_a_run_of_unknown_length(tmp_path):
    def run(num_epochs, resume=None, data=None):
        running = trainer(tmp_path, callbacks=[TailAveraging()], max_epochs=num_epochs)
        running.fit(module := Model(), data or DataLoader(Stream(), 8), batches(), ckpt_path=resume)
        running.save_checkpoint(tmp_path / f"{num_epochs}.ckpt")
        return module

    whole = run(3)
    torch.testing.assert_close(whole.seen["validated"], mean(whole.points[8:]))  # 16 ≤ 21 < 32
    run(2)
    for data in (None, batches()):  # the window continues even if the length becomes known
        assert run(3, tmp_path / "2.ckpt", data).seen["validated"].equal(whole.seen["validated"])


@pytest.mark.parametrize("kind", ["tail", "anytime", "ema"])
def test_a_constant_infinite_entry_stays_infinite(tmp_path, caplog, monkeypatch, kind):
    class Masked(Model):
        def __init__(self):
            super().__init__()
            self.net.mask = nn.Parameter(torch.tensor([-torch.inf, 0.5, 0.0]))

        def training_step(self, batch, batch_idx):
            return loss_of(self.net, batch) + self.net.mask.softmax(0)[1]

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    monkeypatch.setattr(averaging, "BLOCK", 4)
    callback = TailAveraging(
        kind=kind, keep_average=True, **{"decay": 0.5} if kind == "ema" else {}
    )
    module, _ = fit(tmp_path, callback, module=Masked())
    tail = module.points[4 if kind == "anytime" else 7 :]
    weights = 0.5 ** torch.tensor([6, 6, 5, 4, 3, 2, 1])
    expected = (weights[:, None] * torch.stack(tail)).sum(0) if kind == "ema" else mean(tail)
    torch.testing.assert_close(flat(module.net), expected)
    assert module.net.mask[0] == -torch.inf
    assert "diverged" not in caplog.text
