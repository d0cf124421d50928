"""Tables that encoding version 1 types differently from later versions.

Run with commit 995614d on the path, this script wrote ``checkpoints/tables``.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

import pandas as pd
import torch
from lightning.pytorch import LightningModule, Trainer

from lightning_sgd import TableDataModule


def lines(header, row, last=""):
    return "\n".join([header, *map(row, range(30)), last])


FILES = {
    "commas": lines(
        ",fee,age,count,town,Unnamed: 0,target",
        lambda n: f"{n},${n % 3},{n % 4 or '-'},1_{n:03},{['Ulm', 'n.a.'][n % 2]},{n},{n}",
        "30,$30,1,1,Total,435,435",
    ),
    "semicolons": lines(
        "income;area;rate;target",
        lambda n: f"{['950', '1.200'][n % 2]};{n or '1.200'}{',5' * (n > 0)};{n % 3},5E-05;{n % 2}",
    ),
    "now_an_error": lines("income;target", lambda n: f"1.{n:03};{n % 3} €"),
}
NAMES = [*FILES, "frame", "parquet"]


def frame():
    columns = {
        "digits": [str(n) for n in range(30)],
        "country": ["NA", "DE", None] * 10,
        "day": pd.date_range("2024-01-01", periods=30, unit="ns"),
        "kind": pd.Categorical([1, 2, 5] * 10),
        "target": range(30),
    }
    return pd.DataFrame(columns, index=[n * n for n in range(30)])


def source(name, folder, num_rows=None):
    """Return a whole table or its first rows."""
    if name == "frame":
        return frame().iloc[:num_rows]
    if name == "parquet":
        frame().iloc[:num_rows].to_parquet(folder / "t.parquet", index=True)
        return folder / "t.parquet"
    header, *rows = FILES[name].splitlines()
    (folder / "t.csv").write_text("\n".join([header, *rows[:num_rows]]), encoding="utf-8")
    return folder / "t.csv"


class Recorder(LightningModule):
    """Record every batch, which is all that any model's predictions depend on."""

    def __init__(self):
        super().__init__()
        self.weight, self.batches = torch.nn.Parameter(torch.zeros(())), []

    def training_step(self, batch):
        self.batches.append(batch)
        return self.weight.square()

    validation_step = test_step = predict_step = training_step

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())


def quiet_trainer(max_epochs):
    off = ["logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"]
    return Trainer(accelerator="cpu", max_epochs=max_epochs, **dict.fromkeys(off, False))


def batches(name, folder, checkpoint):
    """Predict the table and its first row alone, test, and resume."""
    model = Recorder()
    for command, num_rows in (("predict", None), ("predict", 1), ("test", None), ("fit", None)):
        data = TableDataModule(source(name, folder, num_rows))
        run = getattr(quiet_trainer(2), command)
        run(model, datamodule=data, ckpt_path=checkpoint, weights_only=True)
    return model.batches


if __name__ == "__main__":
    output, expected = Path(sys.argv[1]), {}
    with tempfile.TemporaryDirectory() as scratch:
        for each in NAMES:
            first, table = quiet_trainer(1), TableDataModule(source(each, Path(scratch)))
            table.hparams.pop("path", None)
            first.fit(Recorder(), datamodule=table)
            first.save_checkpoint(output / f"{each}.ckpt")
            expected[each] = batches(each, Path(scratch), output / f"{each}.ckpt")
    torch.save(expected, output / "batches.pt")
