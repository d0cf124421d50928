"""Start and end messages, metrics and figures of plug-ins, logged and stored beside the metrics of the run."""

from __future__ import annotations

import json
import math
import platform
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict
from datetime import datetime, timezone
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any, Literal
from weakref import WeakKeyDictionary

import torch
from lightning.fabric.utilities.cloud_io import get_filesystem
from lightning.pytorch import Trainer
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger
from lightning.pytorch.utilities import rank_zero_info
from torch.nn.parameter import is_lazy

from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd._lightning.loops import is_accumulating, num_stepped_batches
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._run._message import advice_lines, closing_lines, is_verbose, start_line
from lightning_sgd._run.finding import Finding, by_severity, capitalized, full_text, sentences
from lightning_sgd._run.instances import Instance
from lightning_sgd._system.commands import FINDINGS
from lightning_sgd._system.files import atomic_path
from lightning_sgd._tensors._rendezvous import collective

PACKAGES = "lightning-sgd", "lightning", "torch", "torchmetrics", "numpy"

# Weak, so that a record does not keep a trainer alive; and not an attribute of the trainer, which is pickled for
# `spawn`.
_RECORDS: WeakKeyDictionary[Trainer, dict[str, Any]] = WeakKeyDictionary()
_WARNED: WeakKeyDictionary[Trainer, set[str]] = WeakKeyDictionary()


def announce_start(
    trainer: Trainer,
    instance: Instance,
    message: str,
    *,
    advice: Sequence[Finding] = (),
    is_custom: bool = False,
) -> None:
    """Print the essentials of a start message on rank 0, and store all of it for ``lightning-sgd report``."""
    lines = [start_line(instance.name, message, is_custom=is_custom)]
    for finding in advice:
        lines += advice_lines(finding)
    text = sentences(str(message), capitalized(full_text(advice)))
    _record_findings(trainer, instance, advice, note="")
    _announce(trainer, instance.name, "start", text, lines)


def announce_end(
    trainer: Trainer,
    instance: Instance,
    findings: Sequence[Finding],
    *,
    advice: Sequence[Finding] = (),
    overhead: str = "",
    files: str = "",
) -> None:
    """Print the essentials of findings on rank 0, and store all of them for ``lightning-sgd report``.

    Args:
        advice: Findings of the start message that still hold. They are not printed again.
        overhead: A sentence on the time that measuring took, which is only stored.
        files: Where figures and tables were saved.
    """
    note = sentences(overhead, files)
    text = sentences(full_text(findings), note)
    _record_findings(trainer, instance, [*findings, *advice], note)
    _announce(trainer, instance.name, "end", text, closing_lines(instance.name, findings, files))


def _record_findings(
    trainer: Trainer, instance: Instance, findings: Sequence[Finding], note: str
) -> None:
    record = _record(trainer)
    record["findings"][instance.name] = [asdict(each) for each in by_severity(findings)]
    record["sections"][instance.name] = {"suffix": instance.suffix, "note": note}


def _announce(
    trainer: Trainer, name: str, moment: Literal["start", "end"], text: str, lines: list[str]
) -> None:
    """Print the lines of a message, and store its text if the trainer has a CSV or TensorBoard logger."""
    if printed := f"{name}: {text}" if is_verbose() else "\n".join(lines):
        rank_zero_info(printed, extra={"moment": moment})
    record = _record(trainer)
    record["plugins"].setdefault(name, {})[moment] = text
    record["run"] |= {f"{moment}ed": datetime.now(timezone.utc).isoformat(timespec="seconds")}
    _write(trainer, record)


def log_metrics(trainer: Trainer, values: Mapping[str, float], num_uncounted: int = 0) -> None:
    """Log values that all ranks agree on, now, to the loggers and to ``callback_metrics``.

    Steps follow Lightning's convention: values after the k-th step are logged at k - 1, like that step's loss, and
    values before the first step at 0. ``LightningModule.log`` is bypassed because it would reduce across ranks again
    and drop values that do not fall on ``log_every_n_steps``.

    Args:
        num_uncounted: 1 in the hooks of a batch that stepped, which Lightning counts only after them.
    """
    step = max(0, num_stepped_batches(trainer) + num_uncounted - 1)
    for logger in trainer.loggers:
        with reporting(trainer, f"{type(logger).__name__} failed to log metrics"):
            logger.log_metrics(dict(values), step=step)
    keep_metrics(trainer, values)


def keep_metrics(trainer: Trainer, values: Mapping[str, float]) -> None:
    """Let callbacks such as EarlyStopping and ModelCheckpoint find these values, without logging them."""
    # Tensors, because they compare with functions of torch.
    trainer.callback_metrics.update({key: torch.tensor(value) for key, value in values.items()})


def is_log_due(trainer: Trainer) -> bool:
    """Decide as Lightning does whether to log after this batch: once per batch that steps, however many optimizers."""
    every: int = trainer.log_every_n_steps  # type: ignore[attr-defined]  # set by a connector
    num_stepped = num_stepped_batches(trainer) + 1
    return bool(every and not is_accumulating(trainer) and num_stepped % every == 0)


def logger_names(trainer: Trainer) -> str:
    """Name the loggers, for a sentence that says where values go."""
    return ", ".join(type(logger).__name__ for logger in trainer.loggers) or "no logger"


@contextmanager
def reporting(trainer: Trainer, failure: str) -> Iterator[None]:
    """Turn errors in the block into one warning per run, so that a reporting failure never stops training.

    Args:
        failure: Description of what failed. It starts the warning.
    """
    try:
        yield
    except Exception as error:  # loggers and remote file systems raise errors of their own
        warned = _WARNED.setdefault(trainer, set())
        if failure not in warned:
            warned.add(failure)
            reason = " ".join(str(error).split())
            warn_at_user_line(f"{failure}; training continues. {type(error).__name__}: {reason}")


def log_folder(trainer: Trainer) -> str:
    """Return the log directory or URL of this run. This is a collective: call it on all ranks."""
    with collective():  # Lightning broadcasts `log_dir` from rank 0
        return str(trainer.log_dir or trainer.default_root_dir)


def save_file(folder: str, name: str, content: bytes) -> str:
    """Write a file atomically, creating its directory if needed, and return its path."""
    if is_remote(folder):
        files, path = get_filesystem(folder), f"{folder.rstrip('/')}/{name}"
        files.makedirs(folder, exist_ok=True)
        files.pipe_file(path, content)
        return path
    local = Path(folder)
    local.mkdir(parents=True, exist_ok=True)
    with atomic_path(local / name) as part:
        part.write_bytes(content)
    return str(local / name)


def is_remote(folder: str) -> bool:
    """Return whether a folder is the URL of a file system, such as ``s3://bucket/run``."""
    return "://" in folder


def record_figure(trainer: Trainer, key: str, file: str) -> None:
    """Store where a figure is; to be called on rank 0.

    Args:
        key: Name of the figure in a logger, which begins like the metrics that it belongs to.
    """
    record = _record(trainer)
    record["figures"][key] = file if is_remote(file) else str(Path(file).absolute())
    _write(trainer, record)


def record_events(trainer: Trainer, events: Sequence[Mapping[str, Any]]) -> None:
    """Store all joins and losses of replicas so far, for ``lightning-sgd report``."""
    record = _record(trainer)
    record["events"] = list(events)
    _write(trainer, record)


def record_measurements(trainer: Trainer, source: str, values: Mapping[str, float]) -> None:
    """Keep inputs of ``lightning-sgd plan``, which are stored with the next message."""
    known = {f"{source}/{key}": x for key, x in values.items() if math.isfinite(x)}
    _record(trainer)["run"] |= known


def _record(trainer: Trainer) -> dict[str, Any]:
    """Return the record of this trainer; what another one left in the folder is no longer true."""
    if trainer not in _RECORDS:
        _RECORDS[trainer] = {
            "versions": dict(_versions()),
            "run": {
                "ranks": trainer.world_size,
                "device": str(trainer.strategy.root_device),
                "precision": str(trainer.precision),
                "parameters": _num_parameters(trainer.lightning_module, trainable=True),
                "frozen_parameters": _num_parameters(trainer.lightning_module, trainable=False),
            },
            "plugins": {},
            "findings": {},
            "sections": {},
            "figures": {},
        }
    return _RECORDS[trainer]


def _num_parameters(module: torch.nn.Module | None, *, trainable: bool) -> int:
    parameters = () if module is None else module.parameters()
    return sum(p.numel() for p in parameters if p.requires_grad == trainable and not is_lazy(p))


@cache
def _versions() -> dict[str, str]:
    found = {"Python": platform.python_version(), "system": platform.platform(terse=True)}
    for name in PACKAGES:
        with suppress(PackageNotFoundError):
            found[name] = version(name)
    if torch.cuda.is_available():
        found["GPU"] = torch.cuda.get_device_name()
    return found


def _write(trainer: Trainer, record: dict[str, Any]) -> None:
    # Lightning takes one of the two by itself; a report prefers the first.
    loggers = [
        logger for logger in trainer.loggers if is_instance(logger, (CSVLogger, TensorBoardLogger))
    ]
    loggers.sort(key=lambda logger: not is_instance(logger, CSVLogger))
    if not (loggers and trainer.is_global_zero):
        return
    folder = loggers[0].log_dir
    if is_remote(folder):  # the report reads local files
        return
    with reporting(trainer, f"{FINDINGS} cannot be written to {folder}"):
        text = json.dumps(record, indent=1, ensure_ascii=False) + "\n"
        save_file(folder, FINDINGS, text.encode())
