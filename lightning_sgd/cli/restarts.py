"""Keep the earlier run in the folder of a ``fit``, and continue its log if the ``fit`` resumes it."""

from __future__ import annotations

import csv
import io
import json
import locale
import secrets
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from lightning.fabric.utilities.cloud_io import get_filesystem
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.loggers import CSVLogger

from lightning_sgd._lightning.loops import saved_num_stepped_batches
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._run.earlier_results import EarlierResults, numbered_folders
from lightning_sgd._run.folders import (
    FILE_LOGGERS,
    file_names,
    new_file,
    path_of,
    read_file,
    save_file,
    tracker_folder,
)
from lightning_sgd._run.run import Run
from lightning_sgd._system.run_files import (
    EVENTS,
    FINDINGS,
    HPARAMS,
    METRICS,
    RANK_FINDINGS,
    config_number,
)
from lightning_sgd.cli.log_folders import has_same_config

RUN_ID = "run_id.txt"
RUN_ID_KEY = "lightning_sgd_run_id"
"""A checkpoint has the same id as the log that it belongs to."""


class Restarts(Callback):
    """Moves an earlier run to a numbered folder, and takes it back if the checkpoint turns out to be its own.

    Lightning's CSV logger deletes an existing log before the checkpoint is read, so the move cannot wait for that.
    """

    def __init__(self) -> None:
        self._run_id = secrets.token_hex(8)
        self._folders: list[str] = []  # on rank 0
        self._has_resumed = False

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:  # noqa: ARG002  # as Lightning calls it
        """Mark the folders as those of this run. A tracker knows its folder only now."""
        if stage != "fit" or not trainer.is_global_zero:
            return
        folders = [tracker_folder(trainer), *(each.log_dir for each in _file_loggers(trainer))]
        self._folders = list(filter(None, folders))
        for folder in self._folders:
            Run.of(trainer).folder(folder).keep_run([FINDINGS, RUN_ID])
        self._write_id()

    def on_save_checkpoint(
        self,
        trainer: Trainer,  # noqa: ARG002  # as Lightning calls it
        pl_module: LightningModule,  # noqa: ARG002  # as Lightning calls it
        checkpoint: dict[str, Any],
    ) -> None:
        """Add the id. As the state of a callback, it would cause a warning in every other trainer."""
        if self._folders:
            checkpoint[RUN_ID_KEY] = self._run_id

    def on_load_checkpoint(
        self,
        trainer: Trainer,
        pl_module: LightningModule,  # noqa: ARG002  # as Lightning calls it
        checkpoint: dict[str, Any],
    ) -> None:
        """Continue the log and the results of the run that has saved the checkpoint."""
        if self._has_resumed or trainer.state.fn != "fit" or trainer.ckpt_path is None:
            return
        self._has_resumed = True
        run_id = checkpoint.get(RUN_ID_KEY)
        num_steps = saved_num_stepped_batches(checkpoint)
        places = [Run.of(trainer).folder(folder) for folder in self._folders]
        sources = {each: found for each in places if (found := _find_run(each.folder, run_id))}
        if not (sources and num_steps):
            return
        is_whole = _take_over(trainer, sources, num_steps)
        is_latest = all(each.target == sources[each] and not each.has_told for each in sources)
        ends_here = all(_ends_at(source, checkpoint["global_step"]) for source in sources.values())
        # With another logger or other plug-ins, the new run would not write everything again.
        is_restart = any(has_same_config(each.folder, sources[each]) for each in sources)
        # Otherwise the run branches off here, and the earlier one stays with its checkpoints' id.
        if is_restart and is_whole and is_latest and ends_here:
            self._run_id = run_id or self._run_id
            self._write_id()
            for source in sources.values():
                for name in filter(_is_continued, file_names(source)):
                    _remove(path_of(source, name))

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:  # noqa: ARG002  # as Lightning calls it
        """Say where the earlier results are."""
        _settle(trainer)

    def on_exception(self, trainer: Trainer, *_: Any) -> None:
        """Say so also if the run fails earlier."""
        for earlier in Run.of(trainer).moved_results():
            earlier.tell()

    def _write_id(self) -> None:
        for folder in self._folders:
            save_file(folder, RUN_ID, self._run_id.encode())


@contextmanager
def guarding_logs(trainer: Trainer) -> Iterator[None]:
    """Let a ``fit`` move earlier logs after the strategy has named their folders, and before the loggers open them."""
    strategy = trainer.strategy
    with Patches() as patches:
        # Not `wrap`: the trainer is pickled for spawned processes.
        move = partial(_move_logs_after, strategy.setup_environment, trainer)
        patches.replace(strategy, "setup_environment", move)
        yield


def _file_loggers(trainer: Trainer) -> list[Any]:
    return [logger for logger in trainer.loggers if is_instance(logger, FILE_LOGGERS)]


def _move_logs_after(setup_environment: Callable[[], None], trainer: Trainer) -> None:
    setup_environment()
    if trainer.state.fn != "fit" or not trainer.is_global_zero:
        return
    for logger in _file_loggers(trainer):
        events = [name for name in file_names(logger.log_dir) if name.startswith(EVENTS)]
        Run.of(trainer).folder(logger.log_dir).keep_run([METRICS, HPARAMS, *events])
    with warnings.catch_warnings():
        # It says that the earlier log will be deleted.
        warnings.filterwarnings("ignore", "Experiment logs directory")
        for logger in _file_loggers(trainer):
            if is_instance(logger, CSVLogger):
                _ = logger.experiment


def _find_run(folder: str, run_id: object) -> str | None:
    """Return the newest numbered folder with a run of this id. Runs of 0.7.0 and of other trainers have none."""
    for candidate in numbered_folders(folder):
        names = file_names(candidate)
        if RUN_ID in names:
            if read_file(candidate, RUN_ID).decode(errors="replace") == run_id:
                return candidate
        elif run_id is None and any(name.startswith((METRICS, EVENTS, FINDINGS)) for name in names):
            return candidate
    return None


def _ends_at(folder: str, step: int) -> bool:
    """Return whether a run has no findings, or none from after a step. A run that was killed may have."""
    if FINDINGS not in file_names(folder):
        return True
    with suppress(ValueError, LookupError, TypeError):
        return bool(json.loads(read_file(folder, FINDINGS))["run"]["step"] <= step)
    return False


def _take_over(trainer: Trainer, sources: Mapping[EarlierResults, str], num_steps: int) -> bool:
    """Copy the results and the log before a step from numbered folders, and return whether that was all of the log."""
    for earlier, source in sources.items():
        _copy_results(source, earlier)
    num_later_rows = 0
    for logger in trainer.loggers:
        if is_instance(logger, CSVLogger):
            earlier = Run.of(trainer).folder(logger.log_dir)
            if earlier in sources:
                num_later_rows += _replay(sources[earlier], logger, num_steps)
    return num_later_rows == 0


def _replay(source: str, logger: CSVLogger, num_steps: int) -> int:
    """Log the rows before a step again, and return the number of the others."""
    if METRICS not in file_names(source):
        return 0
    encoding = locale.getpreferredencoding(False)  # as Lightning has written it
    text = read_file(source, METRICS).decode(encoding, errors="replace")
    num_others = 0
    for row in csv.DictReader(io.StringIO(text, newline="")):
        step = row.pop("step", None) or ""
        if step.isdecimal() and int(step) < num_steps:
            values = {key: value for key, value in row.items() if key and value}
            logger.experiment.log_metrics(values, int(step))
        else:
            num_others += 1
    logger.save()
    return num_others


def _is_continued(name: str) -> bool:
    """Return whether a resumed run takes over a file. It has its own config, and none of its ranks has failed."""
    is_of_rank = name.startswith(RANK_FINDINGS.partition("{")[0])
    return config_number(name) is None and not is_of_rank


def _copy_results(source: str, earlier: EarlierResults) -> None:
    taken = file_names(earlier.folder) | {METRICS}
    names = list(filter(_is_continued, file_names(source) - taken))
    earlier.keep(names)  # so that the resumed run may replace them
    for name in names:
        with new_file(earlier.folder, name) as part:
            get_filesystem(source).get_file(path_of(source, name), str(part))


def _settle(trainer: Trainer) -> None:
    """Remove each numbered folder that has nothing but a copy of the new config, and name the others."""
    for earlier in Run.of(trainer).moved_results():
        names = file_names(earlier.target)
        if earlier.has_told or not all(_is_same_config(earlier, name) for name in names):
            earlier.tell()
        else:
            _remove(earlier.target)
            earlier.target = ""


def _is_same_config(earlier: EarlierResults, name: str) -> bool:
    if config_number(name) is None or name not in file_names(earlier.folder):
        return False
    return read_file(earlier.target, name) == read_file(earlier.folder, name)


def _remove(path: str) -> None:
    with suppress(OSError):  # a bucket has no empty folders, and may not allow deletions
        get_filesystem(path).rm(path, recursive=True)
