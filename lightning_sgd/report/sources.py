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
from lightning_sgd._system.run_files import EVENTS, FINDINGS, HPARAMS, METRICS
from lightning_sgd._system.terminal import printable
from lightning_sgd.report.config import find_config, read_config, without_secrets
from lightning_sgd.report.csv_log import MAX_STEP, read_csv
from lightning_sgd.report.files import ReportError, is_within, read_text
from lightning_sgd.report.series import Series
from lightning_sgd.report.wandb_log import read_history

LOG_FILES = {
    "csv": METRICS,
    "findings": FINDINGS,
    "mlflow": "metrics/**/*",
    "tensorboard": f"{EVENTS}*",
    "wandb": "run-*.wandb",
}
"""By kind of folder, the files that training writes, and a report does not."""
MAX_LINES = 2**27
"""Maximum size of an MLflow metric file, in bytes."""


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
        path: The folder of a run, its ``metrics.csv``, or any folder above it.

    Returns:
        Folders of runs, or the file that was given.
    """
    try:
        if not path.exists():
            raise ReportError(f"run folder '{path}' does not exist")
        if not path.is_dir() or _kind(path):
            return [path]
        folders = (Path(folder) for folder, _, _ in os.walk(path))  # follows no links
        found = _without_copies({folder: kind for folder in folders if (kind := _kind(folder))})
        if not found:
            raise ReportError(
                f"no {METRICS} in or below '{path}': train with Lightning's CSVLogger; TensorBoard, MLflow (file "
                "store) and Weights & Biases runs are also supported"
            )
        return sorted(found, key=lambda folder: (-_written(folder), str(folder)))
    except OSError as error:
        raise ReportError(f"'{path}' cannot be read: {error.strerror}") from error


def read_run(run: Path) -> RunLog:
    """Read what was stored of a run."""
    try:
        log = READERS[_kind(run)](run) if run.is_dir() else _read_csv_logger(run)
        return replace(log, metrics=without_duplicates(log.metrics))
    except FileNotFoundError as error:
        raise ReportError(f"'{error.filename}' does not exist any more") from error
    except OSError as error:
        raise ReportError(f"'{run}' cannot be read: {error.strerror}") from error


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
    if METRICS in names:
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


def _read_csv_logger(run: Path) -> RunLog:
    path = run / METRICS if run.is_dir() else run
    folder = path.parent
    # A file that is named itself may be a link; one that is found may not lead elsewhere.
    metrics, notes = read_csv(path, folder if run.is_dir() else None)
    return _with_config(folder, path, metrics, notes)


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


def _findings_only(folder: Path, problem: str = f"has no {METRICS}") -> RunLog:
    """Read a run without metrics, which is worth a report only if it has findings."""
    if not (folder / FINDINGS).is_file():
        raise ReportError(f"'{folder}' {problem}")
    return _with_config(folder, folder, {}, [f"'{printable(folder)}' {problem}"])


def _read_tensorboard(folder: Path) -> RunLog:
    if find_spec("tensorboard") is None:
        return _findings_only(folder, "is a TensorBoard run: `pip install tensorboard` to read it")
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
    series.pop("epoch", None)
    if not series:
        return _findings_only(folder, "contains no metrics: TensorBoard stored no scalars")
    notes = ["read from TensorBoard event files"]
    log = _with_config(folder, folder, dict(sorted(series.items())), notes)
    return log if log.config_file else _with_settings(log, folder / HPARAMS)


def _read_mlflow(folder: Path) -> RunLog:
    series: dict[str, Series] = {}
    skipped = 0
    root = folder / "metrics"
    for place, _, names in os.walk(root):
        for name in names:
            file = Path(place) / name
            key = printable(file.relative_to(root).as_posix())
            lines = read_text(file, MAX_LINES, folder).splitlines()
            values = [value for line in lines if (value := _mlflow_value(line))]
            skipped += len(lines) - len(values)
            if values and key != "epoch":
                series[key] = Series(*zip(*values, strict=True))
    if not series:
        return _findings_only(folder, "contains no metrics: MLflow stored none")
    notes = ["read from the MLflow file store"]
    if skipped:
        notes.append(f"skipped {skipped:,} lines without a valid value and step")
    parameters = {
        printable(file.name): printable(_one_line(file, folder))
        for file in sorted((folder / "params").glob("*"))
    }
    log = _with_config(folder, folder, dict(sorted(series.items())), notes)
    return log if log.config_file else replace(log, config_text=without_secrets(parameters)[0])


def _mlflow_value(line: str) -> tuple[int, float] | None:
    """Take step and value from a line of time stamp, value and step; ``None`` for another line."""
    try:
        _, value, step = line.split(" ")[:3]
        taken = int(step), float(value)
    except ValueError:
        return None
    return taken if abs(taken[0]) < MAX_STEP else None


def _one_line(file: Path, folder: Path) -> str:
    try:
        return read_text(file, folder=folder)
    except (OSError, ReportError):
        return ""


def _read_results(folder: Path) -> RunLog:
    """Read a folder that has findings, with the metrics that Weights & Biases keeps beside it."""
    if not (files := _wandb_logs_of(folder)):
        return _findings_only(folder)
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
        return _read_wandb_summary(folder)
    return RunLog(uploaded if has_findings else folder, file, metrics, notes=tuple(notes))


def _read_wandb_summary(folder: Path) -> RunLog:
    remedy = "its log has no history; pass both CSVLogger and WandbLogger to the Trainer"
    try:
        found = json.loads(read_text(folder / "files" / "wandb-summary.json", folder=folder))
    except (FileNotFoundError, ValueError, RecursionError) as error:
        raise ReportError(f"'{folder}' is a Weights & Biases run: {remedy}") from error
    found = found if isinstance(found, dict) else {}
    step = found.get("trainer/global_step", found.get("_step", 0))
    # Integers of any length can be compared; the comparison of NaN is false.
    at = int(step) if isinstance(step, (int, float)) and abs(step) < MAX_STEP else None
    series = {
        printable(key): Series([at or 0], [float(value)])
        for key, value in _wandb_values(found)
        if key not in {"epoch", "trainer/global_step"}
    }
    if not series:
        raise ReportError(f"'{folder}' is a Weights & Biases run without summary values: {remedy}")
    notes = [f"only the last values of this Weights & Biases run are shown: {remedy}"]
    if at is None:
        notes.append("the stored step is invalid: using 0")
    return RunLog(folder, folder, dict(sorted(series.items())), notes=tuple(notes))


def _wandb_values(summary: Mapping[str, object]) -> Iterator[tuple[str, float]]:
    for key, value in summary.items():
        is_number = isinstance(value, (int, float)) and not isinstance(value, bool)
        if is_number and not key.startswith("_"):
            # By way of the text: an integer of more than 309 digits is infinite, as it is in a table.
            yield key, float(str(value))
        elif value in ("NaN", "Infinity", "-Infinity"):
            yield key, float(str(value))


READERS: Mapping[str, Callable[[Path], RunLog]] = {
    "csv": _read_csv_logger,
    "": _read_csv_logger,
    "findings": _read_results,
    "mlflow": _read_mlflow,
    "tensorboard": _read_tensorboard,
    "wandb": _read_wandb,
}
