"""Save the config of a run without replacing another, and preserve its logs when it is evaluated."""

from __future__ import annotations

import locale
from collections.abc import Collection
from pathlib import Path
from typing import Any

from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.cli import SaveConfigCallback
from lightning.pytorch.loggers import CSVLogger, Logger
from lightning.pytorch.utilities import rank_zero_info

from lightning_sgd._lightning.modules import logger_prefix
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._run.checks import about_folder, default_folder
from lightning_sgd._run.folders import (
    FILE_LOGGERS,
    file_names,
    log_folder,
    path_of,
    read_file,
    save_file,
)
from lightning_sgd._run.run import Run
from lightning_sgd._system.run_files import CONFIG, METRICS, NUMBERED_CONFIG, config_number

HEADER = b"# lightning.pytorch=="
"""How LightningCLI begins a config that it saves."""


def log_beside_training(trainer: Trainer, command: str) -> None:
    """Redirect each CSV logger whose folder already has metrics to a subfolder named after the command.

    Lightning's CSV logger empties the folder that it begins to write to.
    """

    def beside(logger: Logger) -> Logger:
        if not is_instance(logger, CSVLogger) or METRICS not in file_names(logger.log_dir):
            return logger
        return CSVLogger(logger.log_dir, name=command, prefix=logger_prefix(logger))

    before, trainer.loggers = trainer.loggers, list(map(beside, trainer.loggers))
    if trainer.loggers[:1] != before[:1]:
        # Their folder follows the first logger, and Lightning would complain that it has changed.
        for callback in trainer.checkpoint_callbacks:
            if is_instance(callback, ModelCheckpoint) and callback.dirpath is None:
                callback.dirpath = f"{str(before[0].log_dir).rstrip('/')}/checkpoints"


class SaveSettings(SaveConfigCallback):
    """Save the config in the run's folder. ``fit`` moves an earlier run's away, and other commands leave it there.

    Args:
        inputs: The config files of this command, which stay as they are.
    """

    def __init__(self, *args: Any, inputs: Collection[Path], **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.inputs = inputs

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:  # noqa: ARG002  # as Lightning calls it
        """Save the config."""
        folder = log_folder(trainer)
        if self.already_saved or not trainer.is_global_zero:
            return
        self.already_saved = True
        if stage != "fit" and _configs_in(folder):
            return
        if Path(folder).resolve() == Path.cwd() and not is_instance(trainer.logger, FILE_LOGGERS):
            folder = "lightning_logs"  # the working directory is the user's
        if stage == "fit" or not _configs_in(folder):
            self._save(trainer, folder)

    def _save(self, trainer: Trainer, folder: str) -> None:
        existing = _configs_in(folder)
        text = self.parser.dump(self.config, skip_none=False)
        content = text.encode(locale.getpreferredencoding(False))  # as the parser reads it
        reserved = [name for name in existing if self._belongs_to_user(folder, name)]
        earlier = Run.of(trainer).folder(folder)
        earlier.keep(existing.keys() - reserved)
        if not reserved:
            save_file(folder, CONFIG, content)
            return
        last = max(reserved, key=existing.__getitem__)
        if earlier.target:  # it may be that of the earlier run
            save_file(earlier.target, last, read_file(folder, last))
        if read_file(folder, last) != content:
            path = save_file(folder, NUMBERED_CONFIG.format(number=existing[last] + 1), content)
            rank_zero_info(f"Left {path_of(folder, last)} as it is, and saved the config as {path}")

    def _belongs_to_user(self, folder: str, name: str) -> bool:
        is_input = Path(path_of(folder, name)).resolve() in self.inputs
        return is_input or not read_file(folder, name).startswith(HEADER)


def has_same_config(folder: str, other: str) -> bool:
    """Return whether the runs in two folders have saved a config, and the same one."""
    config = _read_config(folder)
    return bool(config) and config == _read_config(other)


def _read_config(folder: str) -> bytes:
    numbers = _configs_in(folder)
    return read_file(folder, max(numbers, key=numbers.__getitem__)) if numbers else b""


def _configs_in(folder: str) -> dict[str, int]:
    """Return the names of the configs in a folder, with their numbers."""
    numbers = {name: config_number(name) for name in file_names(folder)}
    return {name: number for name, number in numbers.items() if number is not None}


def about_config_folder(trainer: Trainer, command: str) -> str:
    """Return an error message if :class:`SaveSettings` could not write the config, else an empty string."""
    if not trainer.is_global_zero or getattr(trainer, "fast_dev_run", False):
        return ""
    folder = default_folder(trainer)
    if folder is None or (command != "fit" and CONFIG in file_names(folder)):
        return ""
    return about_folder("save_dir" if trainer.loggers else "default_root_dir", folder)
