"""Finds the runs in a folder, whichever logger wrote them, and reads their metrics."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from glob import escape
from importlib.util import find_spec
from pathlib import Path

from lightning_sgd._run.metric_keys import without_duplicates
from lightning_sgd._system.files import expand_home
from lightning_sgd._system.run_files import EVENTS, FINDINGS, HPARAMS, METRICS
from lightning_sgd._system.terminal import printable
from lightning_sgd.report import mlflow_log
from lightning_sgd.report.config import find_config, read_config, without_secrets
from lightning_sgd.report.csv_log import read_csv
from lightning_sgd.report.files import ReportError, is_within, read_text
from lightning_sgd.report.series import EPOCH, Series, in_order_of_steps
from lightning_sgd.report.wandb_log import find_step, is_metric, read_history

COMPRESSED_METRICS = f"{METRICS}.gz"
LOG_FILES = {
    "csv": f"{METRICS}*",
    "findings": FINDINGS,
    "mlflow": "metrics/**/*",
    "tensorboard": f"{EVENTS}*",
    "wandb": "run-*.wandb",
}
"""By kind of folder, the files that training writes, and a report does not."""


@dataclass(frozen=True, slots=True)
class RunLog:
    """What a logger stored of one run.

    Attributes:
        folder: Has the findings and figures, and gets the report.
        source: The file or folder with the metrics.
        metrics: Sorted by name.
        config_file: The configuration; ``None`` if it was not stored.
        config: Its settings, without their secrets.
    """

    folder: Path
    source: Path
    metrics: Mapping[str, Series]
    config_file: Path | None = None
    config_text: str = ""
    config: Mapping[str, object] = field(default_factory=dict)
    notes: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        """The name of the run's folder."""
        folder = self.source.parent if self.source.suffix == ".wandb" else self.folder
        return printable(folder.resolve().name)


def find_runs(path: Path) -> list[Path]:
    """Find the runs in a folder, newest first.

    Args:
        path: The folder of a run, its ``metrics.csv``, any folder above it, or a database of MLflow.

    Returns:
        Folders of runs, or one file.
    """
    path = expand_home(path)
    try:
        if not path.exists():
            raise ReportError(f"run folder '{path}' does not exist")
        if not path.is_dir() or _kind(path):
            return [path]
        folders = (Path(folder) for folder, _, _ in os.walk(path))  # follows no links
        found = _without_copies({folder: kind for folder in folders if (kind := _kind(folder))})
        if found:
            return sorted(found, key=lambda folder: (-_written(folder), str(folder)))
        # Without a plug-in, a run in a database has at most a folder of checkpoints.
        if mlflow_log.run_name(path):
            return [path]
        if (path / mlflow_log.DATABASE).is_file():
            return [path / mlflow_log.DATABASE]
        raise ReportError(
            f"no {METRICS} in or below '{path}': train with Lightning's CSVLogger; TensorBoard, MLflow and "
            "Weights & Biases runs are also supported"
        )
    except OSError as error:
        raise ReportError(f"'{path}' cannot be read: {error.strerror}") from error


def read_run(run: Path) -> RunLog:
    """Read what was stored of a run."""
    try:
        log = READERS[_kind(run)](run) if run.is_dir() else _read_file(run)
    except FileNotFoundError as error:
        raise ReportError(f"'{error.filename}' does not exist any more") from error
    except OSError as error:
        raise ReportError(f"'{run}' cannot be read: {error.strerror}") from error
    metrics, notes = in_order_of_steps(without_duplicates(log.metrics))
    return replace(log, metrics=metrics, notes=(*log.notes, *notes))


def _without_copies(kinds: Mapping[Path, str]) -> list[Path]:
    """List each run once. A tracker has copies of its findings, and Weights & Biases a second folder."""
    names = {folder.name for folder in kinds}
    copies = set()
    for folder, kind in kinds.items():
        if kind == "findings":
            is_artifact = folder.name == "artifacts" and folder.parent.name in names
            if is_artifact or kinds.get(folder.parent) == "wandb":
                copies.add(folder)
            else:
                copies.update(file.resolve().parent for file in _wandb_logs_of(folder)[-1:])
    return [folder for folder in kinds if copies.isdisjoint((folder, folder.resolve()))]


def _wandb_logs_of(folder: Path) -> list[Path]:
    """Return the logs of the run whose results are in ``<save_dir>/<project>/<id>``, the latest start last."""
    folder = folder.resolve()
    root = folder.parent.parent / "wandb"
    run_id = escape(folder.name)
    files = root.glob(f"*run-*-{run_id}/run-{run_id}.wandb")
    files = (file for file in files if is_within(file, root))
    return sorted(files, key=lambda file: file.parent.name.removeprefix("offline-"))


def _kind(folder: Path) -> str:
    """Return which logger wrote a folder; empty if none that is known."""
    try:
        names = {entry.name for entry in os.scandir(folder)}
    except OSError:
        return ""
    if METRICS in names or COMPRESSED_METRICS in names:
        return "csv"
    if {"meta.yaml", "metrics"} <= names:
        return "mlflow"
    if any(name.startswith(EVENTS) for name in names):
        return "tensorboard"
    if any(name.startswith("run-") and name.endswith(".wandb") for name in names):
        return "wandb"
    return "findings" if FINDINGS in names else ""


def _written(folder: Path) -> float:
    """Return when the metrics of a folder were written last."""
    kind = _kind(folder)
    times = [0.0]
    for file in folder.glob(LOG_FILES.get(kind, "*")):
        with suppress(OSError):
            times.append(file.stat().st_mtime)
    return max(times)


def _read_file(file: Path) -> RunLog:
    """Read a file that the user has named. Unlike one that is found, it may be a link."""
    if file.suffix in mlflow_log.DATABASE_SUFFIXES:
        return _read_newest_in_database(file)
    return _with_config(file.parent, file, *read_csv(file))


def _read_csv_logger(folder: Path) -> RunLog:
    file = folder / METRICS
    if not os.path.lexists(file):
        file = folder / COMPRESSED_METRICS
    return _with_config(folder, file, *read_csv(file, folder))


def _with_config(
    folder: Path, source: Path, metrics: Mapping[str, Series], notes: list[str]
) -> RunLog:
    log = RunLog(folder, source, metrics, notes=tuple(notes))
    return _with_settings(log, find_config(folder))


def _with_settings(log: RunLog, file: Path) -> RunLog:
    try:
        text, config = read_config(file)
    except FileNotFoundError:
        return log
    except ReportError as error:
        return replace(log, notes=(*log.notes, f"skipped: {error}"))
    return replace(log, config_file=file if text else None, config_text=text, config=config)


def _findings_only(folder: Path, problem: str) -> RunLog:
    """Read a run without metrics, which is worth a report only if it has findings."""
    if not (folder / FINDINGS).is_file():
        raise ReportError(problem)
    return _with_config(folder, folder, {}, [printable(problem)])


def _read_tensorboard(folder: Path) -> RunLog:
    if find_spec("tensorboard") is None:
        return _findings_only(
            folder, f"'{folder}' is a TensorBoard run: `pip install tensorboard` to read it"
        )
    from tensorboard.backend.event_processing import event_accumulator

    # A file that is a link or a pipe would be followed by the reader of TensorBoard.
    for file in folder.glob(f"{EVENTS}*"):
        if file.is_symlink() or not file.is_file():
            raise ReportError(f"'{file}' is not a regular file: replace it with a copy")
    sizes = dict.fromkeys(event_accumulator.DEFAULT_SIZE_GUIDANCE, 1)
    sizes |= {event_accumulator.SCALARS: 0, event_accumulator.TENSORS: 0}  # 0 keeps all of them
    try:
        events = event_accumulator.EventAccumulator(str(folder), size_guidance=sizes).Reload()
        series = {
            printable(tag): Series(
                *zip(*((e.step, e.value) for e in events.Scalars(tag)), strict=True)
            )
            for tag in events.Tags()["scalars"]
        }
    except (
        Exception
    ) as error:  # of protobuf and of the reader, for files that are cut or no event files
        raise ReportError(f"'{folder}' contains no readable event files: {error}") from error
    series.pop(EPOCH, None)
    if not series:
        return _findings_only(
            folder, f"'{folder}' contains no metrics: TensorBoard stored no scalars"
        )
    notes = ["read from TensorBoard event files"]
    log = _with_config(folder, folder, dict(sorted(series.items())), notes)
    return log if log.config_file else _with_settings(log, folder / HPARAMS)


def _read_mlflow_files(folder: Path) -> RunLog:
    try:
        return _from_mlflow(folder, folder, mlflow_log.read_file_store(folder))
    except ReportError as error:
        return _findings_only(folder, str(error))


def _read_mlflow_database(folder: Path, name: str) -> RunLog:
    try:
        database = mlflow_log.find_database(folder, name)
        return _from_mlflow(folder, database, mlflow_log.read_database(database, name))
    except ReportError as error:
        return _findings_only(folder, str(error))


def _read_newest_in_database(database: Path) -> RunLog:
    names = mlflow_log.runs_in(database)
    if not names:
        raise ReportError(f"'{database}' contains no runs")
    folder = database.parent / names[0]
    if not is_within(folder, database.parent):
        raise ReportError(f"'{folder}' is a symlink: replace it with a copy")
    log = _from_mlflow(folder, database, mlflow_log.read_database(database, names[0]))
    if len(names) == 1:
        return log
    note = f"showing the newest of {len(names)} runs; pass a folder <experiment ID>/<run ID> to select another"
    return replace(log, notes=(*log.notes, note))


def _from_mlflow(folder: Path, source: Path, stored: mlflow_log.Stored) -> RunLog:
    if not stored.metrics:
        raise ReportError(f"'{folder}' contains no metrics: MLflow stored none")
    log = _with_config(folder, source, stored.metrics, [])
    if log.config_file:
        return log
    return replace(log, config_text=without_secrets(stored.parameters)[0])


def _read_results(folder: Path) -> RunLog:
    """Read the folder of a run whose metrics a tracker keeps elsewhere."""
    files = _wandb_logs_of(folder)
    if not files and (name := mlflow_log.run_name(folder)):
        return _read_mlflow_database(folder, name)
    if not files:
        return _findings_only(folder, f"'{folder}' has no {METRICS}")
    metrics, notes = read_history(files[-1])
    if len(files) > 1:
        notes.append(f"the run was started {len(files)} times: the metrics are those of the last")
    return _with_config(folder, files[-1], metrics, notes)


def _read_wandb(folder: Path) -> RunLog:
    file = min(folder.glob(LOG_FILES["wandb"]))
    metrics, notes = read_history(file)
    uploaded = folder / "files"
    has_findings = (uploaded / FINDINGS).is_file() and is_within(uploaded, folder)
    if not (metrics or has_findings):
        return _read_wandb_summary(folder, notes[0])
    return RunLog(uploaded if has_findings else folder, file, metrics, notes=tuple(notes))


def _read_wandb_summary(folder: Path, cause: str) -> RunLog:
    """Read the last values of a run whose log gives none."""
    try:
        found = json.loads(read_text(folder / "files" / "wandb-summary.json", folder=folder))
        values = dict(_wandb_values(found if isinstance(found, dict) else {}))
        step = int(values[find_step(values)])
    except (FileNotFoundError, ValueError, RecursionError):
        values = {}
    names = sorted(filter(is_metric, values))
    if not names:
        raise ReportError(f"'{folder}' has no metrics that can be read. {cause}")
    series = {printable(name): Series([step], [values[name]]) for name in names}
    return RunLog(folder, folder, series, notes=(f"only the last values are shown. {cause}",))


def _wandb_values(summary: Mapping[str, object]) -> Iterator[tuple[str, float]]:
    for key, value in summary.items():
        is_number = isinstance(value, (int, float)) and not isinstance(value, bool)
        if is_number or value in ("NaN", "Infinity", "-Infinity"):
            # By way of the text: an integer of more than 309 digits is infinite, as it is in a table.
            yield key, float(str(value))


READERS: Mapping[str, Callable[[Path], RunLog]] = {
    "csv": _read_csv_logger,
    "": _read_results,
    "findings": _read_results,
    "mlflow": _read_mlflow_files,
    "tensorboard": _read_tensorboard,
    "wandb": _read_wandb,
}
