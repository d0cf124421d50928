"""A model and a data module may have hyperparameters of the same name."""

from __future__ import annotations

from itertools import product
from pathlib import Path

import pytest
import yaml
from lightning.pytorch import LightningDataModule, LightningModule
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.loggers.utilities import _log_hyperparams
from support.training import trainer

from lightning_sgd import DigitsDataModule, GrowNet, TableDataModule
from lightning_sgd.data.teacher_student import TeacherStudentData
from lightning_sgd.models.teacher_student import TeacherStudent


class OwnModel(LightningModule):
    def __init__(self, seed, is_logged=True):
        super().__init__()
        self.save_hyperparameters(logger=is_logged)


class OwnData(LightningDataModule):
    def __init__(self, seed):
        super().__init__()
        self.save_hyperparameters()


MODELS = [lambda seed: GrowNet(4, "squared_error", seed=seed), TeacherStudent, OwnModel]
DATA = [
    lambda seed: TableDataModule("sklearn:iris", seed=seed),
    DigitsDataModule,
    TeacherStudentData,
]


def logged(tmp_path, model, data):
    """Log as the start of a run does."""
    run = trainer(tmp_path, logger=CSVLogger(tmp_path))
    run.strategy.connect(model)
    run._data_connector.attach_data(model, datamodule=data)
    _log_hyperparams(run)
    return yaml.safe_load(Path(run.logger.log_dir, "hparams.yaml").read_text())


@pytest.mark.parametrize(("model", "data"), list(product(MODELS, DATA)))
def test_both_values_are_logged(tmp_path, model, data):
    data = data(seed=2)
    found = logged(tmp_path, model(seed=1), data)
    assert (found["seed"], found["data/seed"], data.hparams["seed"]) == (1, 2, 2)


@pytest.mark.parametrize("model", MODELS[:-1])
def test_the_data_module_of_a_user_keeps_its_name(tmp_path, model):
    found = logged(tmp_path, model(seed=1), OwnData(seed=2))
    assert (found["model/seed"], found["seed"]) == (1, 2)


@pytest.mark.parametrize("settings", [{"seed": 2}, {"seed": 1, "is_logged": False}])
def test_without_a_clash_the_names_stay(tmp_path, settings):
    found = logged(tmp_path, OwnModel(**settings), DigitsDataModule(seed=2))
    assert found["seed"] == 2
    assert "data/seed" not in found
