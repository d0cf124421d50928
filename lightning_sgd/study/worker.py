"""Train, validate and test one run of a study: ``python -m lightning_sgd.study.worker FOLDER``."""

from __future__ import annotations

import json
import os
import sys
import traceback
import warnings
from pathlib import Path
from typing import Any

import torch
import yaml
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import ModelCheckpoint

from lightning_sgd._lightning.cli import subcommand_parser
from lightning_sgd._lightning.namespaces import is_instance, is_overridden
from lightning_sgd._system.files import write_text
from lightning_sgd.cli.errors import UsageError
from lightning_sgd.cli.training import CommandLine
from lightning_sgd.study.inputs import UsedFiles
from lightning_sgd.study.recorder import Recorder
from lightning_sgd.study.runs import CONFIG, INPUTS, RESULT, TASK


class Worker(CommandLine):
    """``fit`` with a :class:`Recorder`, followed by an evaluation of the final weights."""

    def __init__(self, folder: Path, validation_metric: str, study_started: float) -> None:
        self.folder = folder
        self.used_files = UsedFiles(folder, study_started)
        self.recorder = Recorder(folder / "unfinished.json", validation_metric)
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "LightningCLI's args parameter")
            super().__init__(["fit", "--config", str(folder / CONFIG), *_own_files(folder)])

    def instantiate_trainer(self, **kwargs: Any) -> Trainer:
        """Add the recorder, and keep checkpoints apart from those of other runs."""
        trainer = super().instantiate_trainer(**kwargs)
        # First, so that what other callbacks do for validation is not timed.
        trainer.callbacks.insert(0, self.recorder)  # type: ignore[attr-defined]  # set by a connector
        for callback in trainer.checkpoint_callbacks:
            if is_instance(callback, ModelCheckpoint):
                callback.dirpath = str(self.folder / "checkpoints")
        return trainer

    def before_fit(self) -> None:
        """Check before training that the run can be evaluated."""
        for step in ("validation_step", "test_step"):
            if not is_overridden(step, self.model):
                raise UsageError(
                    f"a study needs a {step}, and {type(self.model).__name__} has none"
                )

    def fit(self, **arguments: Any) -> None:
        """Train. An error that follows a divergence is a result, which tuning must be able to pass over."""
        try:
            self.trainer.fit(**arguments)
        except (ValueError, ArithmeticError, RuntimeError):
            if self.trainer.world_size > 1 or not self.recorder.has_diverged(self.model):
                raise
            traceback.print_exc()
            self.recorder.on_train_end(self.trainer, self.model)
            self.recorder.teardown(self.trainer, self.model, "fit")

    def after_fit(self) -> None:
        """Evaluate, and mark the run as finished."""
        trainer = self.trainer
        arguments = {"datamodule": self.datamodule, "verbose": False}
        if torch.distributed.is_available() and torch.distributed.is_initialized():
            trainer.strategy.barrier()  # rank 0 has written the record
        record = self.recorder.read()
        if not record["curve"] or record["curve"][-1][0] != record["steps"]:
            self._keep_log("validate")
            trainer.validate(self.model, **arguments)
        self._keep_log("test")
        trainer.test(self.model, **arguments)
        if trainer.is_global_zero:
            config = yaml.safe_load(subcommand_parser(self, "fit").dump(self.config.fit))
            write_text(self.folder / INPUTS, json.dumps(self.used_files.describe(config), indent=1))
            self.recorder.file.replace(self.folder / RESULT)


def _own_files(folder: Path) -> list[str]:
    """Return the options that make a run log to its folder, whatever the config says."""
    arguments = {"save_dir": str(folder), "name": "logs", "version": ""}
    logger = {"class_path": "lightning.pytorch.loggers.CSVLogger", "init_args": arguments}
    return [
        f"--trainer.logger={json.dumps(logger)}",
        f"--trainer.default_root_dir={folder}",
        "--trainer.enable_progress_bar=false",
    ]


def main(folder: Path) -> None:
    """Run the task in a folder."""
    task = json.loads((folder / TASK).read_text(encoding="utf-8"))
    # So that the config finds the user's modules and data, as in `fit`.
    os.chdir(task.pop("directory"))
    sys.path.append(str(Path.cwd()))
    # Arithmetic on subnormal optimizer states would dominate the timings on a CPU.
    torch.set_flush_denormal(True)
    try:
        Worker(folder, **task)
    except UsageError as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
