"""A trainer of the package `pytorch_lightning` is refused at setup, in one sentence."""

from __future__ import annotations

import pytest
from lightning_utilities.core import rank_zero
from support.settings import SETTINGS

import lightning_sgd
from lightning_sgd.catalogue import plugins

CALLBACKS = [plugin.name for plugin in plugins("callback")]


@pytest.mark.parametrize("name", CALLBACKS)
def test_a_trainer_of_the_other_package_is_refused(name):
    class Trainer:
        __module__ = "pytorch_lightning.trainer.trainer"

    callback = getattr(lightning_sgd, name)(**SETTINGS.get(name, {}))
    with pytest.raises(TypeError, match=f"Expected the trainer of {name} to be a") as caught:
        callback.setup(Trainer(), None, "fit")
    assert str(caught.value).endswith(
        "Import all Lightning classes, including `LightningModule`, from `lightning.pytorch`."
    )


def test_the_trainer_of_the_other_package_is_recognised(tmp_path, monkeypatch):
    # Its import redirects what both packages log; later tests read the logger of `lightning.pytorch`.
    monkeypatch.setattr(rank_zero, "log", rank_zero.log)
    other = pytest.importorskip("pytorch_lightning")
    trainer = other.Trainer(default_root_dir=tmp_path, accelerator="cpu", logger=False)
    with pytest.raises(TypeError, match=r"got a `pytorch_lightning\.Trainer`"):
        lightning_sgd.RankMonitor().setup(trainer, None, "fit")
