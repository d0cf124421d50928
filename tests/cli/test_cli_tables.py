"""From a file with a table to a file with predictions, without a line of Python."""

from __future__ import annotations

import csv

import numpy as np
import pytest
import torch
from lightning.pytorch import Trainer
from sklearn.datasets import load_iris

from lightning_sgd import GrowNet, TableDataModule
from lightning_sgd.cli.tables import PredictionFile

CONFIG = """
seed_everything: 0
model:
  class_path: lightning_sgd.models.grownet.GrowNet
  init_args: {num_learners: 2, num_learner_epochs: 8}
data:
  class_path: lightning_sgd.TableDataModule
  init_args: {path: "sklearn:iris", batch_size: 32}
trainer:
  {max_epochs: -1, accelerator: cpu, devices: 1, log_every_n_steps: 1, logger: false,
   enable_progress_bar: false, enable_model_summary: false, num_sanity_val_steps: 0}
"""


def write(path, columns):
    with path.open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(columns)
        writer.writerows(zip(*columns.values(), strict=True))


@pytest.fixture
def houses(tmp_path):
    """Prices that follow from size and town, and a part of them without prices."""
    random = np.random.default_rng(0)
    size, town = random.uniform(30, 150, 240).round(), random.choice(["Bonn", "Ulm"], 240)
    price = 3000 * size + 90_000 * (town == "Bonn")
    columns = {"id": [f"h{n}" for n in range(240)], "town": town, "size": size}
    write(tmp_path / "houses.csv", {**columns, "price": price})
    write(tmp_path / "new.csv", {name: column[:30] for name, column in columns.items()})
    (tmp_path / "grownet.yaml").write_text(CONFIG)
    return price


def read(path):
    with path.open(newline="") as file:
        return list(csv.DictReader(file))


def test_a_table_becomes_a_model_and_predictions(command, houses, tmp_path):
    options = ["--data.target", "price", "--data.ignore", "[id]"]
    command("fit", "--config", "grownet.yaml", "--data.path", "houses.csv", *options)
    (saved,) = tmp_path.glob("checkpoints/*.ckpt")
    options += ["--ckpt_path", saved, "--data.path", "new.csv"]
    command("predict", "--config", "grownet.yaml", *options)
    rows = read(tmp_path / "predictions.csv")
    assert [row["id"] for row in rows] == [f"h{n}" for n in range(30)]
    assert list(rows[0]) == ["id", "price"]
    # In the units of the table, and far better than the mean.
    error = np.array([float(row["price"]) for row in rows]) - houses[:30]
    assert np.abs(error).mean() < 0.5 * np.abs(houses - houses.mean()).mean()


def test_classes_are_predicted_by_name(command, complaint, houses, tmp_path):
    command("fit", "--config", "grownet.yaml")
    (saved,) = tmp_path.glob("checkpoints/*.ckpt")
    words = ["--config", "grownet.yaml", "--ckpt_path", saved, "--predictions", "iris.csv"]
    command("predict", *words)
    rows, iris = read(tmp_path / "iris.csv"), load_iris()
    names = iris.target_names[iris.target]
    assert np.mean([row["target"] for row in rows] == names) > 0.9
    for row in rows[::30]:
        chances = {name: float(row[f"target={name}"]) for name in iris.target_names}
        assert sum(chances.values()) == pytest.approx(1, abs=1e-5)
        assert max(chances, key=chances.get) == row["target"]
    assert "No such file exists" in complaint("predict", *words, "--data.path", "none.csv")


def test_mistakes_are_told_in_one_line(complaint, houses):
    fit = ["fit", "--config", "grownet.yaml", "--data.path"]
    assert "Did you mean 'price'?" in complaint(*fit, "houses.csv", "--data.target", "prise")
    assert "No such file exists" in complaint(*fit, "house.csv")
    assert "add '--ckpt_path FILE'" in complaint("predict", "--config", "grownet.yaml")


@pytest.mark.filterwarnings("ignore:Checkpoint directory")
def test_an_option_goes_before_the_setting_of_a_checkpoint(command, houses, tmp_path):
    command("fit", "--config", "grownet.yaml")
    (saved,) = tmp_path.glob("checkpoints/*.ckpt")
    command("fit", "--config", "grownet.yaml", "--ckpt_path", saved, "--model.num_learners", "3")
    latest = max(tmp_path.glob("checkpoints/*.ckpt"))
    assert GrowNet.load_from_checkpoint(latest).num_learners == 3
    assert torch.load(latest)["grownet"]["phase"][0] == 2  # the third stage was trained


def test_text_is_never_written_as_a_formula(tmp_path):
    formulas, harmless = ["=1+1", "+A1", "-2+3", "@SUM(A1)", "\t=1"], ["-5", "a=b", "-"]
    columns = {"=id": formulas + harmless, "key": np.arange(8) / 7, "x": range(8)}
    data = TableDataModule({**columns, "target": ["=a", "b"] * 4}, ignore=["=id", "key"])
    writer = PredictionFile(str(tmp_path / "out.csv"), data)
    writer.outputs = [-torch.ones(8)]
    (tmp_path / "out.csv").write_text("of another table")
    with pytest.warns(UserWarning, match="14 cells .* formulas"):
        writer.on_predict_end(Trainer(accelerator="cpu", logger=False), None)
    assert (tmp_path / "earlier_1" / "out.csv").read_text() == "of another table"
    rows = read(tmp_path / "out.csv")
    assert [row["'=id"] for row in rows] == [f"'{cell}" for cell in formulas] + harmless
    assert {row["target"] for row in rows} == {"'=a"}
    assert [float(row["key"]) for row in rows] == columns["key"].tolist()
