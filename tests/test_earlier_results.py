"""Plug-ins keep the results of an earlier ``fit`` in their folder, and never leave half a file."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path

import pytest
import torch
from lightning.pytorch.loggers import CSVLogger
from matplotlib.figure import Figure
from support.training import NUM_BATCHES, Regression, batches, trainer

from lightning_sgd import HardSampleMonitor, RankMonitor
from lightning_sgd.callbacks.hard_sample_monitor import outputs
from lightning_sgd.report import report

sgd = partial(torch.optim.SGD, lr=0.05)


def visits(folder):
    return torch.load(folder / "hard_samples.pt")["visits"].unique().tolist()


@pytest.mark.parametrize("is_shared", ["logger", "trainer"])
def test_each_fit_keeps_its_scores_findings_and_figures(tmp_path, monkeypatch, is_shared):
    monkeypatch.setattr(RankMonitor, "_heat_map", lambda self: Figure(figsize=(1, 1)))
    logger = CSVLogger(tmp_path, name="", version="")
    run = None
    files = []
    for epochs in (1, 3):
        if run is None or is_shared == "logger":
            callbacks = [HardSampleMonitor(), RankMonitor(min_side=1, max_overhead=None)]
            run = trainer(tmp_path, logger=logger, callbacks=callbacks, log_every_n_steps=1)
        run.fit_loop.max_epochs = epochs
        run.fit(Regression(sgd), batches())
        files.append({x.name: x.read_bytes() for x in tmp_path.glob("[fhr]*.*")})
    (earlier,) = tmp_path.glob("earlier*")
    assert {file.name: file.read_bytes() for file in earlier.iterdir()} == files[0]
    assert json.loads(files[1]["findings.json"])["run"]["step"] == 3 * NUM_BATCHES
    report(earlier)
    assert "Figures missing" not in (earlier / "report.html").read_text()


def test_without_a_logger_a_file_is_moved_when_its_successor_is_whole(tmp_path, monkeypatch):
    def fit(epochs):
        run = trainer(tmp_path, callbacks=[HardSampleMonitor()], max_epochs=epochs)
        run.fit(Regression(sgd), batches())

    fit(1)
    fit(2)
    assert (visits(tmp_path / "earlier_1"), visits(tmp_path)) == ([1], [2])
    table = (tmp_path / "hard_samples.csv").read_bytes()

    def fill_the_disk(*_):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(outputs, "_cells", fill_the_disk)  # after the header
    with pytest.warns(UserWarning, match="No space left"):
        fit(3)
    assert (tmp_path / "hard_samples.csv").read_bytes() == table
    assert not list(Path(tmp_path).glob(".*"))
