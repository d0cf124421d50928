"""Every callback, at its defaults, in a module with the habits of real code and a Trainer with all defaults on."""

from __future__ import annotations

import functools
import tempfile
import warnings
from pathlib import Path

import pytest
import torch
from PIL import Image
from support import callback_habits as habits
from support.watching import assert_equal

import lightning_sgd

REQUIRED = {
    "AdversarialTraining": {"attack": lightning_sgd.LpAttack("linf", 0.1, steps=1, bounds=None)}
}
IDLE = {"CurvatureMonitor", "ByzantineMonitor", "CommunicationMonitor"}
"""These need another optimizer or strategy."""
IDLE_WITH = {
    "plain": IDLE,
    "wrapping": {*IDLE, "HardSampleMonitor", "TangentKernelMonitor"},
    "graphs": {*IDLE, "TangentKernelMonitor"},
    "stream": {*IDLE, "TangentKernelMonitor", "InputSpanMonitor", "HardSampleMonitor"},
}
TOO_SHORT = {("GaussianityMonitor", "stream"): "takes 20 or more batches of a stream"}
"""By callback and loader, why this run ends before the first measurement."""
REJECTED = {
    ("AdversarialTraining", "graphs"): "Pad the samples",
    ("PrioritySampling", "wrapping"): "a plain DataLoader",
    ("PrioritySampling", "graphs"): "Subset",
    ("PrioritySampling", "stream"): "map-style",
}
"""Callbacks that change training do not stand by idly; by callback and loader, the remedy in their error."""


def fit(folder, loader, *callbacks):
    """Return the Trainer, the calls of a bystander's hook, and the warnings."""
    calls = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        bystander = habits.Bystander(calls.append)
        run = habits.fit(folder, *callbacks, bystander, loader=habits.LOADERS[loader])
    return run, calls, {str(each.message) for each in caught}


@functools.cache
def alone(loader):
    with tempfile.TemporaryDirectory() as folder:
        return fit(folder, loader)


@pytest.fixture(autouse=True)
def _without_figures(monkeypatch):
    def save_one_pixel(figure, file, **_):
        Image.new("RGB", (1, 1)).save(file, "png")

    monkeypatch.setattr("matplotlib.figure.Figure.savefig", save_one_pixel)


@pytest.mark.parametrize("loader", habits.LOADERS)
def test_a_good_guest(plugin, loader, tmp_path, caplog):
    callback = getattr(lightning_sgd, plugin.name)(**REQUIRED.get(plugin.name, {}))
    if remedy := REJECTED.get((plugin.name, loader)):
        with pytest.raises(ValueError, match=remedy):
            fit(tmp_path, loader, callback)
        return
    with caplog.at_level("INFO"):
        run, calls, said = fit(tmp_path, loader, callback)
    usual, usual_calls, usually_said = alone(loader)
    module = run.lightning_module
    assert run.state.finished
    assert calls == usual_calls
    assert vars(module).keys() == vars(usual.lightning_module).keys()
    assert {type(value) for value in run.callback_metrics.values()} == {torch.Tensor}
    assert "on_train_batch_start" not in vars(run.strategy)
    saved = Path(run.checkpoint_callback.best_model_path)
    assert torch.load(saved, weights_only=True)["hyper_parameters"] == {"width": 16, "lr": 0.1}
    (center,) = (each for each in run.callbacks if isinstance(each, habits.Center))
    assert center.num_batches == len(calls)
    if not plugin.name.endswith("Monitor"):
        return
    assert_equal(module.state_dict(), usual.lightning_module.state_dict(), "the weights")
    for key, value in usual.callback_metrics.items():
        assert torch.equal(run.callback_metrics[key], value), key
    assert "resum" not in caplog.text
    is_idle = plugin.name in IDLE_WITH[loader]
    new = [text.partition(":")[0] for text in said - usually_said]
    assert new == [f"{plugin.name} is idle"] * is_idle
    if reason := TOO_SHORT.get((plugin.name, loader)):
        assert reason in caplog.text
    else:
        assert is_idle or run.callback_metrics.keys() > usual.callback_metrics.keys()
    if plugin.name == "CriticalBatchSizeMonitor" and not is_idle:
        assert callback.batch_of_step == habits.BATCH_SIZE
