"""State that is not plain data, not finite, or not linear."""

from __future__ import annotations

import warnings
from functools import partial
from pickle import UnpicklingError

import numpy as np
import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback
from support.habits import Plain, SchedulesWithNumPy, fit
from support.replica_training import flat, on_ranks
from support.settings import SETTINGS

import lightning_sgd
from lightning_sgd import (
    GossipPGAStrategy,
    LocalSGDStrategy,
    OverlapLocalSGDStrategy,
    export_checkpoint,
)
from lightning_sgd.catalogue import plugins
from lightning_sgd.cli import main

pytestmark = pytest.mark.ranks

FORMATS = pytest.mark.parametrize("is_folder", [False, True], ids=["file", "folder"])


def local(is_folder):
    return partial(LocalSGDStrategy, period=3, save_distributed_checkpoint=is_folder)


def save_after_an_epoch(path, rank, strategy, module, **settings):
    saver = LambdaCallback(on_train_epoch_end=lambda trainer, _: trainer.save_checkpoint(path))
    fit(path.parent, rank, strategy, module, max_epochs=1, callbacks=[saver], **settings)


@FORMATS
def test_a_numpy_learning_rate_resumes_exactly_and_is_exported(tmp_path, is_folder):
    path, file = tmp_path / "saved.ckpt", tmp_path / "model.ckpt"

    def work(rank):
        save_after_an_epoch(path, rank, local(is_folder), SchedulesWithNumPy())
        train = partial(fit, tmp_path, rank, local(is_folder))
        return [flat(train(SchedulesWithNumPy(), resume=each).model) for each in (path, None)]

    assert all(torch.equal(*pair) for pair in on_ranks(tmp_path, 2, work))
    with pytest.raises((ValueError, UnpicklingError), match="weights_only"):
        export_checkpoint(path, file)
    main(["export", str(path), str(file), "--no-weights-only"])
    (state,) = torch.load(file, weights_only=False)["optimizer_states"]
    assert state["param_groups"][0]["lr"] == 0.1 * np.cos(0.5)


def test_objects_that_will_not_resume_are_reported_when_they_are_saved(tmp_path):
    class Keeps(Plain):
        def on_save_checkpoint(self, checkpoint):
            checkpoint["kept"] = self.kept[self.global_rank]

    def save(rank, *kept):
        module = Keeps()
        module.kept = kept
        save_after_an_epoch(tmp_path / "saved.ckpt", rank, local(True), module)

    def work(rank):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            save(rank, np.zeros(2), np.ones(2))
        with pytest.raises(ValueError, match=r"an object at \('kept',\) on rank 1 only"):
            save(rank, None, np.ones(2))
        return [str(each.message) for each in caught]

    assert any("('kept',) differs between ranks" in x for x in on_ranks(tmp_path, 2, work)[0])


class Masked(Plain):
    """Has a parameter and a buffer whose first entry is constant."""

    def __init__(self, constant):
        super().__init__()
        self.scores = torch.nn.Parameter(torch.tensor([constant, 1.0, 2.0], dtype=torch.float64))
        self.register_buffer("counts", torch.tensor([constant, 0.0]))

    def training_step(self, batch, batch_idx):
        self.counts[1] += self.global_rank
        return super().training_step(batch, batch_idx) * self.scores.logsumexp(0)


def test_a_constant_infinite_entry_trains_like_a_very_low_one(tmp_path):
    strategies = [
        partial(getattr(lightning_sgd, x.name), **SETTINGS[x.name]) for x in plugins("strategy")
    ]
    strategies += [
        partial(LocalSGDStrategy, period=2, compression="int8", outer_optimizer="nesterov"),
        partial(LocalSGDStrategy, period=None, average="tail"),
        partial(OverlapLocalSGDStrategy, period=1, pullback=0.6),
        partial(OverlapLocalSGDStrategy, period=1, outer_optimizer="adam"),
        partial(GossipPGAStrategy, order="overlap", wire_dtype="bfloat16"),
    ]

    def work(rank):
        warnings.filterwarnings("ignore", "A validation uses")
        for strategy in strategies:
            ours, low = (fit(tmp_path, rank, strategy, Masked(x)).model for x in (-np.inf, -1024.0))
            assert ours.scores[0] == ours.counts[0] == -np.inf, strategy
            torch.testing.assert_close(flat(ours)[1:], flat(low)[1:], msg=str(strategy))

    on_ranks(tmp_path, 2, work)


@FORMATS
def test_only_linear_optimizer_state_is_averaged(tmp_path, is_folder):
    class Optimized(Plain):
        def configure_optimizers(self):
            return self.kind(self.parameters())

    def make(kind):
        module = Optimized()
        module.kind = kind
        return module

    def work(rank):
        states = []
        for kind in torch.optim.Adam, torch.optim.Adamax:  # whose state holds a running maximum
            module = make(kind)
            save_after_an_epoch(tmp_path / kind.__name__, rank, local(is_folder), module)
            states.append(module.trainer.optimizers[0].state_dict()["state"])
        return states

    def resume(rank):
        with pytest.warns(UserWarning, match="optimizer states of rank 0, which are not known"):
            run = fit(
                tmp_path,
                0,
                local(False),
                make(torch.optim.Adamax),
                1,
                resume=tmp_path / "Adamax",
                max_epochs=1,
            )
        return run.optimizers[0].state_dict()["state"]

    def exported(name):
        export_checkpoint(tmp_path / name, tmp_path / "model.ckpt")
        return torch.load(tmp_path / "model.ckpt")["optimizer_states"][0]["state"]

    (adam, adamax), (other, _) = on_ranks(tmp_path, 2, work)
    mean = (adam[0]["exp_avg"] + other[0]["exp_avg"]) / 2
    torch.testing.assert_close(exported("Adam")[0]["exp_avg"], mean)
    with pytest.warns(UserWarning, match="optimizer states of rank 0, which are not known"):
        torch.testing.assert_close(exported("Adamax"), adamax, rtol=0, atol=0)
    torch.testing.assert_close(on_ranks(tmp_path, 1, resume)[0], adamax, rtol=0, atol=0)
