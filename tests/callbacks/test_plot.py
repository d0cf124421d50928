"""Figures of all monitors after a training, also one in a process that Lightning started."""

from __future__ import annotations

import tempfile

import pytest
from lightning.pytorch import Trainer, seed_everything
from lightning.pytorch.strategies import DDPStrategy
from support.callback_training import Classifier, digits
from support.settings import SETTINGS
from support.waiting import HANG_TIMEOUT

import lightning_sgd
from lightning_sgd.catalogue import plugins

MONITORS = [p.name for p in plugins("callback") if p.name.endswith("Monitor")]


def trained(tmp_path, **settings):
    """One training with all monitors."""
    seed_everything(0)
    # Without a budget, which would make the looks depend on the clock.
    settings_of = {name: {**SETTINGS[name], "max_overhead": None} for name in MONITORS}
    monitors = [getattr(lightning_sgd, name)(**settings_of[name]) for name in MONITORS]
    trainer = Trainer(
        max_steps=6,
        accelerator="cpu",
        devices=1,
        callbacks=monitors,
        default_root_dir=tmp_path,
        enable_progress_bar=False,
        enable_model_summary=False,
        enable_checkpointing=False,
        logger=False,
        **settings,
    )
    trainer.fit(Classifier(), datamodule=digits())
    return monitors


def content(figure):
    """Titles and numbers of points, panel by panel."""
    return [
        (axes.get_title(loc="left"), [len(line.get_xdata()) for line in axes.lines])
        for axes in figure.axes
    ]


@pytest.mark.ranks
def test_every_monitor_plots_the_same_after_a_fit_in_another_process(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    here = [content(monitor.plot()) for monitor in trained(tmp_path)]
    assert all(here)
    ddp = DDPStrategy(start_method="fork", timeout=HANG_TIMEOUT)
    monitors = trained(tmp_path, strategy=ddp)
    there = [content(monitor.plot()) for monitor in monitors]
    for name, one, other in zip(MONITORS, here, there, strict=True):
        assert one == other, name
    assert content(monitors[0].plot()) == there[0], "a second time, too"
    assert not list(tmp_path.glob("lightning_sgd_*")), "left behind"


@pytest.mark.parametrize("name", ["RankMonitor", "ByzantineMonitor"])
def test_before_a_training_there_is_nothing_to_plot(name):
    with pytest.raises(RuntimeError, match=r"Plot after training|No measurements recorded"):
        getattr(lightning_sgd, name)().plot()
