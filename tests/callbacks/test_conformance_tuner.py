"""Every callback stands aside during Lightning's searches, and then trains as if there had been none."""

from __future__ import annotations

import pytest
import torch
from lightning.pytorch.callbacks import BatchSizeFinder, LearningRateFinder
from lightning.pytorch.tuner import Tuner
from support.callback_training import Classifier, Training, digits

from lightning_sgd.catalogue import plugins


@pytest.fixture(autouse=True)
def _no_garbage_collection(monkeypatch):
    """The batch size search collects after every trial, which takes longer than the training."""
    monkeypatch.setattr("gc.collect", lambda: 0)


def training(folder, *callbacks):
    run = Training(folder, module=Classifier(dropout=0.0), limit_train_batches=2)
    run.trainer.callbacks = list(callbacks)
    return run


def search(run):
    tuner = Tuner(run.trainer)
    found = tuner.lr_find(run.module, datamodule=digits(), num_training=2, update_attr=False)
    size = tuner.scale_batch_size(run.module, datamodule=digits(), max_trials=1, steps_per_trial=1)
    return found.results, size


def assert_same(ours, expected):
    torch.testing.assert_close(
        ours.module.state_dict(), expected.module.state_dict(), rtol=0, atol=0
    )
    assert ours.record.keys == expected.record.keys


def test_tuner(subject, tmp_path):
    ours, expected = training(tmp_path, subject.make()), training(tmp_path)
    assert search(ours) == search(expected)
    expected.trainer.callbacks = [subject.make()]
    assert_same(ours.run(), expected.run())


@pytest.mark.parametrize(
    "plugin",
    [
        # Only PrioritySampling is already patched in when a finder starts.
        pytest.param(
            each,
            id=each.name,
            marks=() if each.name == "PrioritySampling" else pytest.mark.full_matrix,
        )
        for each in plugins("callback")
    ],
)
@pytest.mark.parametrize("searched", ["lr", "batch_size"])
def test_finder_callbacks(subject, tmp_path, searched):
    if searched == "lr":
        finder = LearningRateFinder(num_training_steps=2, update_attr=False)
    else:
        finder = BatchSizeFinder(steps_per_trial=1, init_val=32, max_trials=2)
    data = digits()
    ours = training(tmp_path, finder, subject.make()).run(data=data)
    assert_same(ours, training(tmp_path, subject.make()).run(data=data))
