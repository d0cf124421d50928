"""Where the report looks for a run of MLflow, with a stand-in for the client. ``make trackers`` tries the real one."""

import os
import sqlite3
import sys
from contextlib import closing
from types import SimpleNamespace

import pytest

from lightning_sgd.report import ReportError, report
from lightning_sgd.report.series import Series
from lightning_sgd.report.sources import find_runs, read_run

OLD, NEW = "a" * 32, "b" * 32
LOSS = {"val/loss": Series([0, 5], [2.5, 1.5])}


@pytest.fixture(autouse=True)
def asked(monkeypatch):
    """The URI and the ID of each run that the client is asked for."""
    asked = []

    class Client:
        def __init__(self, uri, registry_uri):
            assert os.environ["MLFLOW_DISABLE_TELEMETRY"] == "true"
            self.uri = uri

        def get_run(self, run_id):
            asked.append((self.uri, run_id))
            metrics = {"epoch": 0, "val/loss": 1.5}
            params = {"token": "secret", "lr": "0.1"}
            return SimpleNamespace(data=SimpleNamespace(metrics=metrics, params=params))

        def get_metric_history(self, run_id, key):
            rows = (1701, 5, 1.5), (1700, 0, 2.5)  # a database keeps no order
            return [SimpleNamespace(timestamp=t, step=s, value=v) for t, s, v in rows]

    monkeypatch.setitem(sys.modules, "mlflow", SimpleNamespace(MlflowClient=Client))
    monkeypatch.delenv("MLFLOW_TRACKING_URI", raising=False)
    return asked


def make_database(file, runs=(OLD, NEW)):
    with closing(sqlite3.connect(file)) as connection, connection:
        connection.execute(
            "CREATE TABLE runs (experiment_id, run_uuid, lifecycle_stage, start_time)"
        )
        rows = [(1, run, "active", time) for time, run in enumerate(runs)]
        connection.executemany("INSERT INTO runs VALUES (?, ?, ?, ?)", rows)
    return f"sqlite:///{file}"


def make_folder(folder, has_findings=True):
    (folder / "checkpoints").mkdir(parents=True)
    if has_findings:
        (folder / "findings.json").write_text('{"plugins": {"Monitor": {"end": "all is well."}}}')
    return folder


@pytest.mark.parametrize("has_findings", [True, False])
def test_the_database_above_a_run_is_read(tmp_path, asked, has_findings):
    uri = make_database(tmp_path / "mlflow.db")
    folder = make_folder(tmp_path / "runs" / "1" / OLD, has_findings)
    make_database(tmp_path / "runs" / "mlflow.db", [NEW])
    log = read_run(*find_runs(folder))
    assert (log.metrics, log.notes, log.config_text) == (LOSS, (), "lr: '0.1'\ntoken: '***'\n")
    assert asked == [(uri, OLD)]
    assert "MLFLOW_ALLOW_FILE_STORE" not in os.environ


@pytest.mark.parametrize("given", ["", "mlflow.db"])
def test_a_database_gives_its_newest_run(tmp_path, asked, capsys, given):
    uri = make_database(tmp_path / "mlflow.db", [OLD, NEW, "../../elsewhere"])
    report(tmp_path / given)
    assert asked == [(uri, NEW)]
    assert "the newest of 2 runs" in capsys.readouterr().out
    assert (tmp_path / "1" / NEW / "report.html").is_file()


def test_the_environment_may_name_a_database_but_no_server(tmp_path, asked, capsys, monkeypatch):
    folder = make_folder(tmp_path / "1" / OLD)
    monkeypatch.setenv("MLFLOW_TRACKING_URI", "http://tracker.invalid")
    report(folder)
    printed = capsys.readouterr().out
    assert "set MLFLOW_TRACKING_URI=sqlite:///FILE" in printed
    assert "was logged" not in printed
    assert asked == []
    monkeypatch.setenv("MLFLOW_TRACKING_URI", make_database(tmp_path / "other.db"))
    assert read_run(folder).metrics == LOSS


def test_the_client_gets_no_database_of_another_program(tmp_path, asked):
    sqlite3.connect(tmp_path / "study.db").close()
    with pytest.raises(ReportError, match="as a database of MLflow: no such table"):
        report(tmp_path / "study.db")
    assert asked == []


@pytest.fixture
def stored(tmp_path):
    """The folder of a run in a file store."""
    run = tmp_path / "mlruns" / "1" / OLD
    (run / "metrics").mkdir(parents=True)
    (run / "meta.yaml").touch()
    (run.parent / "meta.yaml").touch()
    return run


def test_a_file_store_is_read(tmp_path, stored, asked):
    assert find_runs(tmp_path) == [stored]
    assert read_run(stored).metrics == LOSS
    assert asked == [((tmp_path / "mlruns").as_uri(), OLD)]


def test_the_client_gets_no_link_and_no_run_outside_its_store(tmp_path, stored, asked):
    (stored / "metrics" / "loss").symlink_to(tmp_path / "private")
    with pytest.raises(ReportError, match="is not a regular file"):
        read_run(stored)
    (stored.parent / "meta.yaml").unlink()
    with pytest.raises(ReportError, match="outside its store"):
        read_run(stored)
    assert asked == []


def test_without_mlflow(stored, monkeypatch):
    monkeypatch.setitem(sys.modules, "mlflow", None)
    with pytest.raises(ReportError, match="`pip install mlflow` to read it"):
        report(stored)
