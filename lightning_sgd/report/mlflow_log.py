"""Read a run with MLflow's client, from a file store or an SQLite database. No server is asked."""

from __future__ import annotations

import os
import re
from contextlib import closing, suppress
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple

from lightning_sgd._system.terminal import printable
from lightning_sgd.report.files import ReportError
from lightning_sgd.report.series import EPOCH, Series

DATABASE = "mlflow.db"
DATABASE_SUFFIXES = ".db", ".sqlite", ".sqlite3"
SQLITE = "sqlite:///"
RUN_FOLDER = re.compile("[0-9]+/[0-9a-f]{32}")
"""Matches the IDs of the experiment and the run, after which Lightning and MLflow name its folders."""
STORE_ENTRIES = "meta.yaml", "metrics", "params", "tags", "inputs", "outputs"
"""What the client reads in the folder of a run."""
ENVIRONMENT = {"MLFLOW_ALLOW_FILE_STORE": "true", "MLFLOW_DISABLE_TELEMETRY": "true"}
"""The client has no arguments for these."""


class Stored(NamedTuple):
    """The metrics and parameters of a run, sorted by name."""

    metrics: dict[str, Series]
    parameters: dict[str, str]


def run_name(folder: Path) -> str | None:
    """Return ``<experiment ID>/<run ID>`` if a folder, or the one with these artifacts, is named after them."""
    folder = folder.resolve()
    if folder.name == "artifacts":
        folder = folder.parent
    name = "/".join(folder.parts[-2:])
    return name if RUN_FOLDER.fullmatch(name) else None


def runs_in(database: Path) -> list[str]:
    """Return the names of the runs in a database, newest first.

    The client is not asked, because it adds its tables to any database that lacks them.
    """
    import sqlite3  # some builds of Python lack it

    query = (
        "SELECT experiment_id || '/' || run_uuid FROM runs WHERE lifecycle_stage = 'active' "
        "ORDER BY start_time DESC"
    )
    if not database.is_file():
        raise ReportError(f"'{database}' is not a regular file")
    uri = f"{database.resolve().as_uri()}?mode=ro"
    try:
        with closing(sqlite3.connect(uri, uri=True)) as connection:
            return [
                name for (name,) in connection.execute(query) if RUN_FOLDER.fullmatch(str(name))
            ]
    except sqlite3.Error as error:
        raise ReportError(
            f"'{database}' cannot be read as a database of MLflow: {error}"
        ) from error


def find_database(folder: Path, name: str) -> Path:
    """Return the database that has a run: the one that the environment names, or ``mlflow.db`` above its folder."""
    candidates = [parent / DATABASE for parent in folder.resolve().parents]
    uri = os.environ.get("MLFLOW_TRACKING_URI", "")
    if uri.startswith(SQLITE):
        candidates.insert(0, Path(uri.removeprefix(SQLITE)))
    for database in candidates:
        with suppress(ReportError):
            if name in runs_in(database):
                return database
    raise ReportError(
        f"'{folder}' is a run of MLflow, but no {DATABASE} above it has its metrics: set "
        f"MLFLOW_TRACKING_URI={SQLITE}FILE if they are in another database. A server is not read"
    )


def read_database(database: Path, name: str) -> Stored:
    """Read a run that a database has."""
    return _read(f"{SQLITE}{database.resolve()}", name.rpartition("/")[2], database)


def read_file_store(folder: Path) -> Stored:
    """Read the run that has this folder in a file store."""
    experiment = folder.resolve().parent
    if not (experiment / "meta.yaml").is_file():
        raise ReportError(f"'{folder}' is a run of MLflow outside its store: copy all of `mlruns`")
    # The client would follow a link, and wait for a pipe.
    for file in folder.rglob("*"):
        is_regular = not file.is_symlink() and (file.is_file() or file.is_dir())
        if not is_regular and file.relative_to(folder).parts[0] in STORE_ENTRIES:
            raise ReportError(f"'{file}' is not a regular file: replace it with a copy")
    return _read(experiment.parent.as_uri(), folder.resolve().name, folder)


def _read(uri: str, run_id: str, source: Path) -> Stored:
    from unittest.mock import patch

    with patch.dict(os.environ, ENVIRONMENT):
        try:
            from mlflow import MlflowClient
        except ImportError as error:
            raise ReportError(
                f"'{source}' has a run of MLflow: `pip install mlflow` to read it"
            ) from error
        try:
            client = MlflowClient(uri, registry_uri=uri)
            data = client.get_run(run_id).data
            metrics = {
                printable(key): _series(client.get_metric_history(run_id, key))
                for key in sorted(data.metrics.keys() - {EPOCH})
            }
        except Exception as error:  # of MLflow, SQLAlchemy and PyYAML
            raise ReportError(f"MLflow cannot read '{source}': {printable(error):.500}") from error
    parameters = {printable(key): printable(value) for key, value in sorted(data.params.items())}
    return Stored(metrics, parameters)


def _series(history: list[Any]) -> Series:
    logged = sorted(history, key=attrgetter("timestamp", "step"))
    return Series([each.step for each in logged], [each.value for each in logged])
