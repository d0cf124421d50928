"""Where the events of ``FitWatcher`` fall among the hooks of real Lightning."""

from contextlib import nullcontext

import pytest
from lightning.pytorch.callbacks import LambdaCallback
from lightning.pytorch.demos.boring_classes import BoringModel
from support.training import trainer

from lightning_sgd._lightning import fit_watcher

HOOKS = "on_train_start", "on_train_end", "on_fit_end", "teardown", "on_exception"
TRAINING = ["begin_training", "on_train_start", "on_train_end", "end_training"]


class Listener:
    def __init__(self, state=None):
        self.events, self.state = [], state or {}

    def __getattr__(self, name):
        return lambda *_, **__: name in self.events or self.events.append(name)

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


def fit(folder, listener, failing=None, checkpoint=None):
    hooks = {hook: getattr(listener, hook) for hook in HOOKS}
    if failing:
        hooks[failing] = lambda *_: 1 / 0
    watching = LambdaCallback(
        setup=lambda run, *_, **__: fit_watcher.FitWatcher(run, listener).attach(),
        on_train_epoch_end=lambda run, _: run.save_checkpoint(folder / "last.ckpt"),
        **hooks,
    )
    settings = {"max_epochs": 1, "limit_train_batches": 1, "limit_val_batches": 0}
    with pytest.raises(ZeroDivisionError) if failing else nullcontext():
        trainer(folder, callbacks=[watching], **settings).fit(BoringModel(), ckpt_path=checkpoint)
    return listener.events


@pytest.mark.parametrize(
    ("failing", "expected"),
    [
        (None, [*TRAINING, "on_fit_end", "teardown", "close"]),
        ("on_train_start", ["begin_training", "fail", "on_exception", "close"]),
        ("on_fit_end", [*TRAINING, "fail", "on_exception", "close"]),
    ],
)
def test_the_events_enclose_the_hooks(tmp_path, failing, expected):
    assert fit(tmp_path, Listener(), failing) == expected


def test_a_forked_rank_closes_without_waiting_for_exception_hooks(tmp_path, monkeypatch):
    monkeypatch.setattr(fit_watcher, "calls_exception_hooks", lambda *_: False)
    assert fit(tmp_path, Listener(), "on_fit_end")[-3:] == ["fail", "close", "on_exception"]


def test_a_finished_run_resumes_with_the_state_and_without_the_hooks_of_training(tmp_path):
    fit(tmp_path, Listener({"a": 1}))
    events = fit(tmp_path, resumed := Listener(), checkpoint=tmp_path / "last.ckpt")
    assert (events, resumed.state) == (
        ["end_training", "on_fit_end", "teardown", "close"],
        {"a": 1},
    )
