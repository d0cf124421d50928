"""The dry run of ``lightning-sgd doctor``: two training steps, in which the plug-ins make their own checks."""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
import tempfile
import traceback
import warnings
from collections.abc import Iterable, Iterator
from contextlib import redirect_stdout, suppress
from dataclasses import astuple
from pathlib import Path
from typing import Any

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import Checkpoint, EarlyStopping, ModelSummary, ProgressBar
from lightning.pytorch.cli import SaveConfigCallback
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.strategies import DDPStrategy
from rich.filesize import decimal
from torch.utils._pytree import tree_leaves

from lightning_sgd._lightning.launchers import launch_as_scripts
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._run.preflight import Diagnosis, examine_settings
from lightning_sgd._tensors.shards import local_part
from lightning_sgd.callbacks._monitoring.monitor import Monitor
from lightning_sgd.cli.training import CommandLine, Preview

NUM_STEPS = 2
"""The second step is the first that holds activations and optimizer state together."""
MAX_SECONDS = 900
LEFT_OUT = (Checkpoint, EarlyStopping, ModelSummary, ProgressBar, SaveConfigCallback)
LIBRARIES = {"lightning", "torch", "torchmetrics"}


class _Finished(BaseException):
    """Leaves ``fit`` without the end-of-training hooks, in which a module may overwrite its exported weights."""


class _Probe(Callback):
    """Collects findings, and ends the run."""

    def __init__(self) -> None:
        self.findings: list[Diagnosis] = []

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.findings += [each for each in examine_settings(trainer) if each.level != "ok"]
        for callback in trainer.callbacks:  # type: ignore[attr-defined]  # set by a connector
            if isinstance(callback, Monitor) and (
                reason := callback.idle_reason(trainer, pl_module)
            ):
                self.findings.append(Diagnosis("warning", type(callback).__name__, reason))

    def on_train_batch_end(self, trainer: Trainer, *_: Any) -> None:
        if trainer.global_step >= min(NUM_STEPS, trainer.estimated_stepping_batches):
            self.findings.append(_about_memory(trainer))
            trainer.strategy.barrier()
            raise _Finished


def dry_run(built: CommandLine) -> list[Diagnosis]:
    """Train briefly in this process, without a sanity check, checkpoints or the config's loggers."""
    trainer: Any = built.trainer
    probe = _Probe()
    trainer.callbacks = [*(c for c in trainer.callbacks if not is_instance(c, LEFT_OUT)), probe]
    trainer.num_sanity_val_steps = 0
    with tempfile.TemporaryDirectory() as folder, warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer.loggers = [CSVLogger(folder)]
        logging.disable(logging.INFO)
        try:
            with suppress(_Finished), redirect_stdout(sys.stderr):
                trainer.fit(built.model, datamodule=built.datamodule)
        except (Exception, SystemExit) as error:  # whatever the user's code raises is the finding
            text = f"stopped at the first error{_origin(error)}: {type(error).__name__}: {_one_line(error)}"
            probe.findings.append(Diagnosis("problem", "dry run", text))
        finally:
            logging.disable(logging.NOTSET)
    reported = tuple(finding.text for finding in probe.findings)  # an idle monitor warns too
    return [*(f for f in about_warnings(caught) if not f.text.endswith(reported)), *probe.findings]


def dry_run_on_ranks(*words: str) -> list[Diagnosis]:
    """Make the dry run in a new process, which Lightning may start again for each further rank."""
    with tempfile.TemporaryDirectory() as folder:
        log = Path(folder, "log")
        with log.open("wb") as output:
            command = [sys.executable, "-m", __name__, folder, *words]
            environment = {**os.environ, "PYTHONIOENCODING": "utf-8"}
            try:
                subprocess.run(  # noqa: S603  # this module
                    command,
                    stdout=output,
                    stderr=output,
                    env=environment,
                    timeout=MAX_SECONDS,
                    check=False,
                )
            except subprocess.TimeoutExpired:
                return [Diagnosis("problem", "dry run", f"no result after {MAX_SECONDS} s")]
        if reports := sorted(Path(folder).glob("*.json")):
            return [Diagnosis(*row) for row in json.loads(reports[0].read_bytes())]
        last = _one_line(log.read_text(errors="replace", encoding="utf-8"))[-300:]
    return [Diagnosis("problem", "dry run", f"the process died, possibly out of memory: {last}")]


def about_warnings(caught: Iterable[warnings.WarningMessage]) -> Iterator[Diagnosis]:
    """Turn the warnings of plug-ins and of the user's code into findings, each once."""
    texts = (
        _one_line(each.message)
        for each in caught
        if each.category.__module__.startswith("lightning_sgd")
        or (each.category is UserWarning and not LIBRARIES & set(Path(each.filename).parts))
    )
    return (Diagnosis("warning", "plug-ins", text) for text in dict.fromkeys(texts))


def _origin(error: BaseException) -> str:
    """Name the callback that was running, if any."""
    owners = (frame.f_locals.get("self") for frame, _ in traceback.walk_tb(error.__traceback__))
    return next(
        (f", in {type(each).__name__}" for each in owners if is_instance(each, Callback)), ""
    )


def _one_line(message: object) -> str:
    return " ".join(str(message).split())


def _about_memory(trainer: Trainer) -> Diagnosis:
    parameters = list(trainer.lightning_module.parameters())
    parts = {
        "frozen weights": [p for p in parameters if not p.requires_grad],
        "trainable weights": [p for p in parameters if p.requires_grad],
        "optimizer state": tree_leaves([list(each.state.values()) for each in trainer.optimizers]),
    }
    text = ", ".join(
        f"{decimal(sum(local_part(t).nbytes for t in tensors if torch.is_tensor(t)))} {name}"
        for name, tensors in parts.items()
        if tensors
    )
    device = trainer.strategy.root_device
    if device.type == "cuda":
        text = f"{decimal(torch.cuda.max_memory_allocated(device))} GPU peak, including {text}"
    elif device.type == "cpu" and sys.platform != "win32":
        import resource

        unit = 1 if sys.platform == "darwin" else 1024
        peak = unit * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        text = f"{decimal(peak)} process peak, including {text}"
    return Diagnosis("ok", "memory per rank", text)


def _run_rank(folder: str, *words: str) -> None:
    built = Preview("fit", *words)
    strategy = built.trainer.strategy
    if is_instance(strategy, DDPStrategy):
        # Forked or spawned ranks would not return here with their findings.
        launch_as_scripts(strategy)
    rows = [astuple(finding) for finding in dry_run(built)]
    Path(folder, f"{built.trainer.global_rank}.json").write_text(json.dumps(rows), encoding="utf-8")


if __name__ == "__main__":
    _run_rank(*sys.argv[1:])
