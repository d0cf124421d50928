"""A model fitted with encoding version 1 keeps getting the inputs that it learned with."""

from __future__ import annotations

import pytest
import torch
from support.table_checkpoints import NAMES, batches, frame, source

from lightning_sgd import TableDataModule
from lightning_sgd.data.tables.coding import FeatureCoding
from lightning_sgd.estimators import GrowNetRegressor

# `make oldest` reads them with an earlier Lightning than they were written with.
pytestmark = [
    pytest.mark.core,
    pytest.mark.filterwarnings("ignore:The loaded checkpoint was produced with Lightning"),
]


@pytest.fixture
def folder(root):
    return root / "tests" / "checkpoints" / "tables"


def load(path):
    return torch.load(path, weights_only=True)


@pytest.mark.parametrize("name", NAMES)
def test_predicting_testing_and_resuming_see_identical_batches(name, folder, tmp_path):
    expected, checkpoint = load(folder / "batches.pt")[name], folder / f"{name}.ckpt"
    torch.testing.assert_close(batches(name, tmp_path, checkpoint), expected, rtol=0, atol=0)
    # The version survives saving again.
    data = TableDataModule.load_from_checkpoint(checkpoint, path=source(name, tmp_path, 1))
    data.load_state_dict(data.state_dict())
    assert torch.equal(next(iter(data.predict_dataloader())), expected[1])


def test_a_pickled_estimator_keeps_its_rules(folder):
    columns = load(folder / "frame.ckpt")["TableDataModule"]["coding"]["features"]
    model, X = GrowNetRegressor(), frame().drop(columns="target")
    vars(model).update(_has_names=True, _coding=FeatureCoding(columns), feature_names_in_=X.columns)
    found = model._encode(model._read(X, reset=False))
    assert torch.equal(found, load(folder / "batches.pt")["frame"][0])


@pytest.mark.filterwarnings("ignore:overflow encountered")
def test_version_1_accepts_a_cell_that_overflows():
    state = TableDataModule({"x": range(9), "target": range(9)}).state_dict()
    del state["coding"]["version"]
    data = TableDataModule({"x": [4, 1e45]})
    data.load_state_dict(state)
    assert next(iter(data.predict_dataloader())).isfinite().tolist() == [[True], [False]]


def test_an_encoding_of_a_later_version_is_rejected():
    data = TableDataModule({"x": range(9), "target": range(9)})
    state = data.state_dict()
    state["coding"]["version"] += 1
    with pytest.raises(ValueError, match="Upgrade lightning-sgd"):
        data.load_state_dict(state)
