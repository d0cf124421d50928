"""Start and end messages, metrics and figures of plug-ins, logged and stored beside the metrics of the run."""

from __future__ import annotations

import json
import math
import platform
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict
from datetime import datetime, timezone
from functools import cache, partial
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any, Literal
from weakref import WeakKeyDictionary, WeakSet

import torch
from lightning.pytorch import Trainer
from lightning.pytorch.loggers import MLFlowLogger
from lightning.pytorch.utilities import rank_zero_info
from torch.nn.parameter import is_lazy

from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd._lightning.loops import is_accumulating, num_stepped_batches
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._run._message import advice_lines, closing_lines, is_verbose, start_line
from lightning_sgd._run.earlier_results import all_earlier_results, disown_results, save_result
from lightning_sgd._run.finding import (
    Finding,
    by_severity,
    capitalized,
    full_text,
    sentences,
    with_verdicts,
)
from lightning_sgd._run.folders import (
    file_names,
    findings_folders,
    is_remote,
    path_of,
    read_file,
)
from lightning_sgd._run.instances import Instance
from lightning_sgd._run.mlflow_keys import log_to_mlflow
from lightning_sgd._run.shared_scores import send_scores
from lightning_sgd._run.trackers import Tracker, tracker_of
from lightning_sgd._system.masking import mask_urls
from lightning_sgd._system.run_files import FINDINGS, SCORES

PACKAGES = "lightning-sgd", "lightning", "torch", "torchmetrics", "numpy"

# Weak, so that a record does not keep a trainer alive; and not an attribute of the trainer, which is pickled for
# `spawn`.
_RECORDS: WeakKeyDictionary[Trainer, dict[str, Any]] = WeakKeyDictionary()
_WARNED: WeakKeyDictionary[Trainer, set[str]] = WeakKeyDictionary()
_ENDED: WeakSet[Trainer] = WeakSet()


def announce_start(
    trainer: Trainer,
    instance: Instance,
    message: str,
    *,
    advice: Sequence[Finding] = (),
    warnings: Sequence[Finding] = (),
    is_custom: bool = False,
) -> None:
    """Print the essentials of a start message on rank 0, and store all of it for ``lightning-sgd report``.

    Args:
        warnings: Those of the first measurement. They are not printed again.
    """
    lines = [start_line(instance.name, message, is_custom=is_custom)]
    for finding in advice:
        lines += advice_lines(finding)
    text = sentences(str(message), capitalized(full_text(advice)))
    record = _record(trainer)
    is_first = record["run"].get("status") != "running"
    if is_first:
        _begin_run(trainer, record)
    _record_findings(trainer, instance, [*advice, *warnings], note="")
    _announce(trainer, instance.name, "start", text, lines)
    if is_first:
        _upload_earlier_results(trainer)
        _upload_record(trainer, record)


def begin_fit(trainer: Trainer) -> None:
    """Leave the files of a ``fit`` that has ended to that one. Further calls in the new ``fit`` have no effect."""
    if trainer in _ENDED:
        _ENDED.remove(trainer)
        disown_results(trainer)
        _record(trainer)["figures"].clear()


def _begin_run(trainer: Trainer, record: dict[str, Any]) -> None:
    """Mark the run as running, and remove what an earlier ``fit`` has said of its end."""
    begin_fit(trainer)
    record["run"]["status"] = "running"
    for key in ("ended", "step", "error"):
        record["run"].pop(key, None)
    for messages in record["plugins"].values():
        messages.pop("end", None)
    if trainer.is_global_zero:
        upload(trainer, partial(_note_tracker, record))


def _note_tracker(record: dict[str, Any], tracker: Tracker) -> None:
    if tracker.run_name and tracker.run_name not in record.setdefault("trackers", []):
        record["trackers"].append(tracker.run_name)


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


def record_warnings(trainer: Trainer, instance: Instance, findings: Sequence[Finding]) -> None:
    """Store and upload the findings of a plug-in while the run continues."""
    record = _record(trainer)
    record["plugins"].setdefault(instance.name, {})
    _record_findings(trainer, instance, findings, note="")
    _write(trainer, record)
    if record["run"].get("status") == "running":  # else the start message follows
        _upload_record(trainer, record)


def record_outcome(trainer: Trainer, error: BaseException | None) -> None:
    """Store how the run has ended, and upload its findings; nothing if no plug-in has started."""
    record = _RECORDS.get(trainer)
    if record is None or record["run"].get("status") != "running":
        return
    _ENDED.add(trainer)
    record["run"] |= {"status": "finished", "step": trainer.global_step, "ended": _now()}
    if error is not None:
        # Only the class: a message may quote data, and this goes to the trackers.
        status = "failed" if isinstance(error, Exception) else "interrupted"
        record["run"] |= {"status": status, "error": type(error).__name__}
    _write(trainer, record)
    _upload_record(trainer, record)


def _record_findings(
    trainer: Trainer, instance: Instance, findings: Sequence[Finding], note: str
) -> None:
    record = _record(trainer)
    record["findings"][instance.name] = [asdict(each) for each in by_severity(findings)]
    record["sections"][instance.name] = {"suffix": instance.suffix, "note": note}


def _announce(
    trainer: Trainer, name: str, moment: Literal["start", "end"], text: str, lines: list[str]
) -> None:
    """Print the lines of a message, and store its text if the run has a folder."""
    if printed := f"{name}: {text}" if is_verbose() else "\n".join(lines):
        rank_zero_info(printed, extra={"moment": moment})
    record = _record(trainer)
    record["plugins"].setdefault(name, {})[moment] = text
    record["run"] |= {f"{moment}ed": _now()}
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
            if is_instance(logger, MLFlowLogger):
                log_to_mlflow(logger, values, step)
            else:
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
            effect = "" if trainer.interrupted else "; training continues"
            warn_at_user_line(f"{failure}{effect}. {type(error).__name__}: {reason}")


def publish_file(trainer: Trainer, folder: str, name: str, content: bytes) -> str:
    """Hand a file to the trackers, save it, and return its path; to be called on rank 0."""
    upload(trainer, lambda tracker: tracker.add_file(name, content))
    return save_result(trainer, folder, name, content)


def upload(trainer: Trainer, send: Callable[[Tracker], None]) -> None:
    """Send something to the tracker of each logger, and warn once for each that fails; to be called on rank 0."""
    for logger in trainer.loggers:
        with reporting(trainer, f"{type(logger).__name__} did not take all results"):
            send(tracker_of(logger, trainer.global_step))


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


def record_folders(trainer: Trainer) -> list[str]:
    """Return the folders to which this rank writes ``findings.json``."""
    folders = []
    if trainer.is_global_zero:
        with reporting(trainer, "The logger did not name the folder of the run"):
            folders = findings_folders(trainer)
    return folders


def _write(trainer: Trainer, record: dict[str, Any]) -> None:
    for folder in record_folders(trainer):
        with reporting(trainer, f"{FINDINGS} cannot be written to {folder}"):
            save_result(trainer, folder, FINDINGS, _encoded(record))


def _upload_record(trainer: Trainer, record: dict[str, Any]) -> None:
    if not trainer.is_global_zero:
        return
    findings = {
        name: [Finding(**fields) for fields in entries]
        for name, entries in record["findings"].items()
    }
    severities = [each.severity for entries in findings.values() for each in entries]
    summary = {"status": record["run"]["status"], "num_warnings": severities.count("warning")}
    summary |= {name: with_verdicts(entries) for name, entries in findings.items() if entries}
    upload(trainer, lambda tracker: tracker.add_summary(summary))
    upload(trainer, lambda tracker: tracker.add_file(FINDINGS, _encoded(record)))


def _upload_earlier_results(trainer: Trainer) -> None:
    """Give a tracker the findings and scores of an earlier ``fit`` in its run again, under names of their own."""
    for earlier in all_earlier_results(trainer):
        upload(trainer, partial(_send_earlier_results, earlier.target))


def _send_earlier_results(folder: str, tracker: Tracker) -> None:
    names = file_names(folder)
    if not tracker.run_name or FINDINGS not in names:
        return
    findings = read_file(folder, FINDINGS)
    # The folder of a CSV logger may have held another run of the tracker.
    if tracker.run_name not in json.loads(findings).get("trackers", ()):
        return
    prefix = Path(folder).name
    tracker.add_file(f"{prefix}_{FINDINGS}", findings)
    for name in filter(SCORES.fullmatch, names):
        send_scores(path_of(folder, name), f"{prefix}_{Path(name).stem}", tracker)


def _encoded(record: Mapping[str, Any]) -> bytes:
    # The URL of a folder may hold a password.
    return mask_urls(json.dumps(record, indent=1, ensure_ascii=False) + "\n").encode()


def _now() -> str:
    return datetime.now(timezone.utc).isoformat(timespec="seconds")
