"""Preserve a run's logs when it is resumed or evaluated."""

from __future__ import annotations

import csv
import locale
from pathlib import Path
from typing import Any

from lightning.fabric.utilities.cloud_io import get_filesystem
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.cli import SaveConfigCallback
from lightning.pytorch.loggers import CSVLogger, Logger

from lightning_sgd._lightning.loops import num_stepped_batches
from lightning_sgd._lightning.modules import logger_prefix
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._run.checks import about_folder, default_folder
from lightning_sgd._run.folders import save_file, tracker_folder

METRICS = "metrics.csv"
CONFIG = "config.yaml"


class ContinueLog(Callback):
    """Carry over the logged metrics when a run resumes from a checkpoint in its own log folder."""

    def __init__(self, trainer: Trainer) -> None:
        self.rows: list[tuple[CSVLogger, list[dict[str, Any]]]] = []
        for logger in trainer.loggers:
            if is_instance(logger, CSVLogger) and _has(logger.log_dir, METRICS):
                path = f"{logger.log_dir}/{METRICS}"
                encoding = locale.getpreferredencoding(False)  # as Lightning has written it
                files = get_filesystem(path)
                with files.open(path, "r", encoding=encoding, newline="", errors="replace") as file:
                    self.rows.append((logger, list(csv.DictReader(file))))

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:  # noqa: ARG002  # as Lightning calls it
        """Replay the metrics logged before the checkpoint."""
        num_done = num_stepped_batches(trainer)
        rows, self.rows = self.rows, []
        if not trainer.is_global_zero or trainer.ckpt_path is None:
            return
        checkpoint = Path(trainer.ckpt_path).resolve()
        for logger, metrics in rows:
            if not checkpoint.is_relative_to(Path(logger.log_dir).resolve()):
                continue  # of another training
            for row in metrics:
                step = row.pop("step", None) or ""
                if step.isdecimal() and int(step) < num_done:
                    values = {key: value for key, value in row.items() if value}
                    logger.experiment.log_metrics(values, int(step))


def log_beside_training(trainer: Trainer, command: str) -> None:
    """Redirect each CSV logger whose folder already has metrics to a subfolder named after the command.

    Lightning's CSV logger empties the folder that it begins to write to.
    """

    def beside(logger: Logger) -> Logger:
        if not is_instance(logger, CSVLogger) or not _has(logger.log_dir, METRICS):
            return logger
        return CSVLogger(logger.log_dir, name=command, prefix=logger_prefix(logger))

    before, trainer.loggers = trainer.loggers, list(map(beside, trainer.loggers))
    if trainer.loggers[:1] != before[:1]:
        # Their folder follows the first logger, and Lightning would complain that it has changed.
        for callback in trainer.checkpoint_callbacks:
            if is_instance(callback, ModelCheckpoint) and callback.dirpath is None:
                callback.dirpath = f"{str(before[0].log_dir).rstrip('/')}/checkpoints"


class SaveSettings(SaveConfigCallback):
    """Save the config in the log folder. Only ``fit`` overwrites an existing one.

    Without a logger, the log folder may be the working directory, whose ``config.yaml`` is usually the user's. The
    config then goes to ``lightning_logs``.
    """

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Save the config."""
        if trainer.logger is None and trainer.default_root_dir == str(Path.cwd()):
            self.config_filename = f"lightning_logs/{CONFIG}"
        # Lightning fails for a logger without a `save_dir`, such as MLflow with a database.
        self.save_to_log_dir = trainer.log_dir is not None
        if stage != "fit" and not self.already_saved:
            folder = trainer.log_dir or ""  # on every rank, because it is broadcast
            names = {CONFIG, self.config_filename}
            is_there = trainer.is_global_zero and any(_has(folder, name) for name in names)
            if trainer.strategy.broadcast(is_there):
                return
        if trainer.is_global_zero:
            Path(self.config_filename).parent.mkdir(exist_ok=True)
        super().setup(trainer, pl_module, stage)

    def save_config(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:  # noqa: ARG002  # as Lightning calls it
        """Keep the config of a tracker's run in its own folder, since the next run replaces that in ``save_dir``."""
        folder = tracker_folder(trainer)
        if folder and (stage == "fit" or not _has(folder, CONFIG)):
            save_file(folder, CONFIG, self.parser.dump(self.config, skip_none=False).encode())


def about_config_folder(trainer: Trainer, command: str) -> str:
    """Return an error message if :class:`SaveSettings` could not write the config, else an empty string."""
    if not trainer.is_global_zero or getattr(trainer, "fast_dev_run", False):
        return ""
    folder = default_folder(trainer)
    if folder is None or (command != "fit" and _has(folder, CONFIG)):
        return ""
    return about_folder("save_dir" if trainer.loggers else "default_root_dir", folder)


def _has(folder: str, name: str) -> bool:
    return bool(get_filesystem(folder).isfile(f"{folder or '.'}/{name}"))
