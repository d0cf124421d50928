"""Folders and uploads under trackers. Stand-ins replace the libraries, which ``make trackers`` tries."""

from __future__ import annotations

import csv
import json
import os
import warnings
from functools import partial
from pathlib import Path
from types import MappingProxyType, SimpleNamespace

import pytest
import torch
from fsspec import filesystem
from lightning.pytorch.callbacks import LambdaCallback
from lightning.pytorch.loggers import CSVLogger, MLFlowLogger, TensorBoardLogger, WandbLogger
from support.training import Regression, batches, trainer
from torch.utils.data import DataLoader, Dataset

from lightning_sgd import HardSampleMonitor, LocalSGDStrategy, RankMonitor
from lightning_sgd._run import shared_scores, trackers
from lightning_sgd.report.sources import find_runs

sgd = partial(torch.optim.SGD, lr=0.05)
rank = partial(RankMonitor, min_side=1, max_overhead=None)


@pytest.fixture(autouse=True)
def quick_figures(monkeypatch):
    from matplotlib.figure import Figure

    monkeypatch.setattr(RankMonitor, "_heat_map", lambda self: Figure(figsize=(1, 2)))


class Quiet:
    name = version = save_dir = experiment = None

    def log_hyperparams(self, params): ...

    def after_save_checkpoint(self, callback): ...

    def finalize(self, status): ...


class Wandb(Quiet, WandbLogger):
    def __init__(self, folder, version="abc", prefix="", disabled=False):
        self.name, self.version, self.save_dir = "project", version, str(folder)
        self._prefix, self.images, self.files = prefix, {}, {}
        files = str(folder / "wandb" / f"offline-run-1-{version}" / "files")
        self.experiment = SimpleNamespace(
            dir=files, disabled=disabled, summary={}, save=self._save, finish=self._finish
        )

    def _finish(self, exit_code=None):
        self.experiment.summary = MappingProxyType(self.experiment.summary)
        self.files = MappingProxyType(self.files)

    def _save(self, path, base_path, policy):
        self.files[str(Path(path).relative_to(base_path))] = Path(path).read_bytes()

    def log_image(self, key, images, step=None):
        self.images[key] = Path(images[0]).read_bytes()

    def log_metrics(self, metrics, step=None): ...


class MLflow(Quiet, MLFlowLogger):
    """With ``store``, it keeps each metric in a file there, as MLflow's file store does."""

    run_id = "run"

    def __init__(self, folder, version="abc", store=None, is_local=False):
        self.name, self.version, self.save_dir = "1", version, str(folder) if is_local else None
        self.tags, self.files, self.keys, self.store = {}, {}, [], store
        self.experiment = SimpleNamespace(
            get_run=lambda run_id: SimpleNamespace(data=SimpleNamespace(tags=dict(self.tags))),
            set_tag=self._set_tag,
            delete_tag=lambda run_id, key: self.tags.pop(key),
            log_artifact=self._log_artifact,
        )

    def _set_tag(self, run_id, key, value):
        self.tags[key] = value

    def _log_artifact(self, run_id, path):
        self.files[Path(path).name] = Path(path).read_bytes()

    def log_metrics(self, metrics, step=None):
        for key in metrics:
            if self.store:
                (self.store / key).parent.mkdir(parents=True, exist_ok=True)
                (self.store / key).write_text("")
            self.keys.append((key, step))


def scores_in(folder):
    """The columns of the table that a tracker may have."""
    with (folder / "hard_samples.csv").open(newline="") as file:
        rows = list(csv.DictReader(file))
    names = [
        x for x in rows[0] if x in {"index", "score", "visits", "original_index", "ranking_score"}
    ]
    lines = [names, *([row[name] for name in names] for row in rows)]
    return "".join(",".join(line) + "\n" for line in lines).encode()


def fit(folder, logger, *callbacks, **settings):
    run = trainer(folder, logger=logger, callbacks=list(callbacks), log_every_n_steps=1, **settings)
    run.fit(Regression(sgd), batches())
    return run


@pytest.mark.parametrize("kind", [Wandb, MLflow, partial(MLflow, is_local=True)])
def test_each_run_has_its_results_beside_its_checkpoints_and_in_the_tracker(tmp_path, kind):
    runs = []
    for epochs, version in enumerate(["first", "second"], start=1):
        logger = kind(tmp_path, version)
        callbacks = rank(), HardSampleMonitor()
        runs.append(fit(tmp_path, logger, *callbacks, max_epochs=epochs, enable_checkpointing=True))
    for run in runs:
        folder = Path(run.checkpoint_callback.dirpath).parent
        assert json.loads((folder / "findings.json").read_text())["run"]["step"] == run.global_step
        names = "findings.json", "rank_heat_map.png", "rank_heat_map.svg"
        assert run.logger.files.pop("hard_samples.csv") == scores_in(folder)
        assert run.logger.files == {name: (folder / name).read_bytes() for name in names}
    assert not [each for each in tmp_path.iterdir() if each.is_file()]


class Scans(Dataset):
    """Images with a text, each from a file."""

    def __init__(self, folder):
        self.paths = [folder / f'patient,\n"{k}".png' for k in range(4)]
        self.paths[0].touch()

    def __len__(self):
        return len(self.paths)

    def __getitem__(self, index):
        return torch.eye(4) * index, torch.ones(4, 1), self.paths[index].name


class ScanRegression(Regression):
    def training_step(self, batch, batch_idx):
        return super().training_step(batch[:2], batch_idx)


@pytest.mark.parametrize("kind", [Wandb, MLflow])
def test_a_tracker_gets_no_image_text_label_or_path(tmp_path, kind):
    logger = kind(tmp_path)
    run = trainer(tmp_path, logger=logger, callbacks=[HardSampleMonitor()], log_every_n_steps=1)
    run.fit(ScanRegression(sgd), DataLoader(Scans(tmp_path), batch_size=2))
    folder = tmp_path / logger.name / "abc"
    assert (folder / "hard_samples.png").is_file()
    assert all("patient" in (folder / f"hard_samples.{x}").read_text() for x in ("csv", "json"))
    assert logger.files.keys() == {"findings.json", "hard_samples.csv"}
    assert logger.files["hard_samples.csv"] == scores_in(folder)
    assert b"patient" not in logger.files["findings.json"]
    assert not getattr(logger, "images", None)


@pytest.mark.filterwarnings("ignore:Experiment logs directory")
@pytest.mark.parametrize("is_first", [True, False], ids=["alone", "after a CSV logger"])
def test_fits_that_share_a_run_keep_their_scores_and_findings_there(tmp_path, is_first):
    def fit_with(tracker, epochs):
        loggers = [tracker] if is_first else [CSVLogger(tmp_path, version=""), tracker]
        fit(tmp_path, loggers, HardSampleMonitor(), max_epochs=epochs)
        return dict(tracker.files)

    shared = MLflow(tmp_path)
    first = fit_with(shared, epochs=1)
    second = fit_with(shared, epochs=2)
    for name in ("findings.json", "hard_samples.csv"):
        assert second[f"earlier_1_{name}"] == first[name] != second[name]
    assert fit_with(MLflow(tmp_path, "another"), epochs=1).keys() == first.keys()


def test_the_findings_mask_the_password_of_a_folder(tmp_path):
    logger = MLflow(tmp_path)
    logger.save_dir = "memory://me:hunter2@store"
    try:
        fit(tmp_path, logger, rank())
    finally:
        filesystem("memory").rm(logger.save_dir, recursive=True)
    assert b"memory://***@store" in logger.files["findings.json"]
    assert b"hunter2" not in logger.files["findings.json"]


def test_weights_and_biases_has_a_summary_and_images(tmp_path):
    fit(tmp_path, logger := Wandb(tmp_path, prefix="fold1"), monitor := rank())
    summary = dict(logger.experiment.summary)
    assert summary.pop("fold1-findings/status") == "finished"
    assert summary.pop("fold1-findings/num_warnings") == 0
    assert f"[info, {monitor.findings[0].code}]" in summary.pop("fold1-findings/RankMonitor")
    assert not summary
    assert logger.images == {"rank/heat_map": logger.files["rank_heat_map.png"]}


def test_a_disabled_run_of_weights_and_biases_gets_no_files(tmp_path):
    fit(tmp_path, Wandb(tmp_path, disabled=True), rank())
    assert not (tmp_path / "wandb").exists()


def test_the_tags_of_mlflow_follow_a_warning_and_a_failure(tmp_path):
    logger, seen = MLflow(tmp_path), []

    def spoil(trainer, module, *_):
        seen.append((logger.tags["findings.status"], logger.tags["findings.num_warnings"]))
        module.net[0].weight.data[0, 0] = torch.nan
        if trainer.global_step == 2:
            raise FloatingPointError

    callbacks = rank(every_n_steps=1), LambdaCallback(on_train_batch_end=spoil)
    with pytest.warns(UserWarning, match="diverged"), pytest.raises(FloatingPointError):
        fit(tmp_path, logger, *callbacks)
    assert seen == [("running", "0"), ("running", "1")]
    assert logger.tags["findings.status"] == "failed"
    assert logger.tags["findings.RankMonitor"].startswith("[warning, diverged] Training diverged")


def test_tensorboard_has_text_and_the_pixels_of_the_file(tmp_path):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    monitor = HardSampleMonitor()
    fit(tmp_path, TensorBoardLogger(tmp_path, name="", version=""), rank(), monitor)
    events = EventAccumulator(str(tmp_path)).Reload()
    (image,) = events.Images("rank/heat_map")
    assert (image.width, image.height) == (150, 300)

    def text(tag):
        lines = events.Tensors(f"{tag}/text_summary")[-1].tensor_proto.string_val[0].splitlines()
        assert all(line.startswith(b"    ") for line in lines), "Markdown would be rendered"
        return [line.decode().strip() for line in lines]

    assert "status: finished" in text("findings")
    assert f"HardSampleMonitor: [info, {monitor.findings[0].code}]" in " ".join(text("findings"))
    assert text("hard_samples.csv") == scores_in(tmp_path).decode().splitlines()[:65]


def test_a_csv_logger_keeps_its_findings_beside_a_tracker(tmp_path):
    fit(tmp_path, [Wandb(tmp_path), CSVLogger(tmp_path, name="csv", version="")], rank())
    findings = (tmp_path / "project" / "abc" / "findings.json").read_bytes()
    assert (tmp_path / "csv" / "findings.json").read_bytes() == findings


def test_a_logger_without_a_version_keeps_its_save_dir(tmp_path):
    fit(tmp_path, Wandb(tmp_path, version=None), rank())
    assert (tmp_path / "rank_heat_map.png").is_file()


def test_failed_uploads_warn_once_and_leave_the_files(tmp_path):
    def refuse(*_):
        raise ConnectionError("no network")

    logger = MLflow(tmp_path)
    logger.experiment.log_artifact = refuse
    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("always", ".*did not take")
        fit(tmp_path, logger, rank(), rank(every_n_steps=3), HardSampleMonitor())
    assert [str(each.message) for each in caught] == [
        "MLflow did not take all results; training continues. ConnectionError: no network"
    ]
    assert logger.tags["findings.status"] == "finished"
    assert (tmp_path / "1" / "abc" / "hard_samples.csv").is_file()


@pytest.mark.parametrize("chosen", [None, "7"])
def test_a_tracker_that_has_failed_slowly_gets_no_more_files(tmp_path, monkeypatch, chosen):
    monkeypatch.setattr(trackers, "SLOW_SECONDS", 0)
    monkeypatch.delenv(variable := "MLFLOW_HTTP_REQUEST_MAX_RETRIES", raising=False)
    if chosen:
        monkeypatch.setenv(variable, chosen)
    retries = []

    def refuse(*_):
        retries.append(os.environ[variable])
        raise ConnectionError("no network")

    slow, other = MLflow(tmp_path), Wandb(tmp_path)
    slow.experiment.log_artifact = refuse
    with pytest.warns(UserWarning, match="further files stay in the run's folder.*no network"):
        fit(tmp_path, [slow, other], rank(), HardSampleMonitor())
    assert (retries, os.environ.get(variable)) == ([chosen or "3"], chosen)
    assert slow.tags["findings.status"] == "finished"
    assert {"hard_samples.csv", "rank_heat_map.png"} <= other.files.keys()


@pytest.mark.parametrize(("kind", "prefix"), [(Wandb, "findings/"), (MLflow, "findings.")])
@pytest.mark.parametrize("hook", ["on_fit_start", "on_train_batch_start"])
def test_a_new_fit_removes_the_findings_of_an_earlier_one(tmp_path, kind, prefix, hook):
    logger = kind(tmp_path)
    shown = logger.tags if kind is MLflow else logger.experiment.summary
    shown[f"{prefix}reviewer"] = "me"
    fit(tmp_path, logger, rank(), HardSampleMonitor())
    assert f"{prefix}RankMonitor" in shown
    with pytest.raises(ZeroDivisionError):
        fit(tmp_path, logger, HardSampleMonitor(), LambdaCallback(**{hook: lambda *_: 1 / 0}))
    expected = {"reviewer": "me", "status": "failed", "num_warnings": "0"}
    assert {key.removeprefix(prefix): str(value) for key, value in shown.items()} == expected


@pytest.mark.parametrize("hook", ["on_train_end", "on_fit_end"])
def test_a_module_that_finishes_its_run_of_weights_and_biases_leaves_all_findings(tmp_path, hook):
    logger, module = Wandb(tmp_path), Regression(sgd)
    setattr(module, hook, lambda: logger.experiment.finish(exit_code=0))
    settings = {"strategy": LocalSGDStrategy(), "log_every_n_steps": 1}
    trainer(tmp_path, logger=logger, callbacks=[rank()], **settings).fit(module, batches())
    summary = logger.experiment.summary
    assert isinstance(summary, MappingProxyType), "the run is finished"
    assert summary["findings/status"] == "finished"
    assert {"findings/RankMonitor", "findings/LocalSGDStrategy"} <= summary.keys()
    uploaded = json.loads(logger.files["findings.json"])
    stored = json.loads((tmp_path / "project/abc/findings.json").read_text())
    assert uploaded["findings"] == stored["findings"]


def test_weights_and_biases_gets_a_failure_before_a_callback_finishes_it(tmp_path):
    logger = Wandb(tmp_path)
    failing = LambdaCallback(
        on_train_epoch_end=lambda *_: 1 / 0, on_exception=lambda *_: logger.experiment.finish()
    )
    with pytest.raises(ZeroDivisionError):
        fit(tmp_path, logger, failing, rank())
    assert logger.experiment.summary["findings/status"] == "failed"
    assert "findings/RankMonitor" in logger.experiment.summary


def test_weights_and_biases_is_not_told_of_an_end_before_the_findings(tmp_path):
    logger = Wandb(tmp_path)
    early = LambdaCallback(on_train_end=lambda *_: logger.experiment.finish())
    with pytest.warns(UserWarning, match="did not take all results"):
        fit(tmp_path, logger, early, rank())
    assert logger.experiment.summary["findings/status"] == "running"


def test_a_figure_that_cannot_be_saved_is_uploaded_in_both_formats(tmp_path):
    (tmp_path / "1" / "abc" / "rank_heat_map.png").mkdir(parents=True)
    logger = MLflow(tmp_path)
    with pytest.warns(UserWarning, match="rank_heat_map.svg cannot be written"):
        fit(tmp_path, logger, rank())
    assert {"rank_heat_map.png", "rank_heat_map.svg"} <= logger.files.keys()


def test_of_a_huge_table_the_first_rows_are_uploaded(tmp_path, monkeypatch):
    monkeypatch.setattr(shared_scores, "MAX_UPLOAD", 100)
    fit(tmp_path, logger := MLflow(tmp_path), HardSampleMonitor())
    rows = logger.files["hard_samples_first_rows.csv"].splitlines()
    assert 2 < len(rows) < 10
    assert rows == scores_in(tmp_path / "1/abc").splitlines()[: len(rows)]
    assert "hard_samples.csv" not in logger.files


@pytest.mark.parametrize("is_local", [True, False], ids=["local", "server"])
def test_only_a_file_store_gets_other_names_and_only_for_layers(tmp_path, is_local):
    database = MLflow(tmp_path)
    files = MLflow(tmp_path, store=tmp_path / "metrics", is_local=is_local)
    run = fit(tmp_path, [database, files], rank(log_layers=True, save_figure=False))
    assert {key for key, _ in database.keys} == set(run.callback_metrics)
    assert len(database.keys) == len(set(database.keys))
    # The keys of outputs have no mean that would be in their way.
    expected = [
        (key if "/output_" in key else key.replace("/net.", ".net."), step)
        for key, step in database.keys
    ]
    assert sorted(files.keys) == sorted(expected) != sorted(database.keys)


def test_the_report_takes_no_artifact_for_another_run(tmp_path):
    fit(tmp_path, MLflow(tmp_path), rank(save_figure=False))
    artifacts = tmp_path / "mlruns" / "1" / "abc" / "artifacts"
    artifacts.mkdir(parents=True)
    (artifacts / "findings.json").write_text("{}")
    assert find_runs(tmp_path) == [tmp_path / "1" / "abc"]
    assert find_runs(tmp_path / "mlruns") == [artifacts]
