"""The content of ``findings.json``."""

from __future__ import annotations

import json
import platform
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from datetime import datetime, timezone
from enum import Enum
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from typing import TYPE_CHECKING, Any

import torch
from torch.nn.parameter import is_lazy

from lightning_sgd._run.finding import Finding, by_severity, with_verdicts
from lightning_sgd._run.folders import read_file
from lightning_sgd._system.masking import mask_urls
from lightning_sgd._system.run_files import FINDINGS

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

    from lightning_sgd._run.instances import Instance

PACKAGES = "lightning-sgd", "lightning", "torch", "torchmetrics", "numpy"


class Status(Enum):
    """How far a ``fit`` has come."""

    PENDING = "pending"
    """Training has not begun, and the folder still describes the earlier run."""
    RUNNING = "running"
    FINISHED = "finished"
    FAILED = "failed"
    INTERRUPTED = "interrupted"


@dataclass
class Record:
    """What the plug-ins have said in one ``fit``; the fields are those of the file.

    Attributes:
        run: The setting of the run, its times and error, and the inputs of ``lightning-sgd plan``.
        plugins: By name, the text of the ``start`` and ``end`` messages.
        findings: By name, most severe first.
        sections: By name, the ``suffix`` of the instance, and the ``note`` on its overhead and files.
        metric_keys: By name, what the plug-ins have logged whose classes are the user's.
        figures: Files by key.
        trackers: The runs of trackers that have got this record.
        events: Joins and losses of replicas.
    """

    status: Status = Status.PENDING
    versions: dict[str, str] = field(default_factory=dict)
    run: dict[str, Any] = field(default_factory=dict)
    plugins: dict[str, dict[str, str]] = field(default_factory=dict)
    findings: dict[str, tuple[Finding, ...]] = field(default_factory=dict)
    sections: dict[str, dict[str, str]] = field(default_factory=dict)
    metric_keys: dict[str, list[str]] = field(default_factory=dict)
    figures: dict[str, str] = field(default_factory=dict)
    trackers: list[str] = field(default_factory=list)
    events: list[Mapping[str, Any]] = field(default_factory=list)

    def begin(self, trainer: Trainer) -> None:
        """Note the time, and what is trained where."""
        self.versions = installed_versions()
        parameters = [each for each in trainer.lightning_module.parameters() if not is_lazy(each)]
        self.run |= {
            "ranks": trainer.world_size,
            "device": str(trainer.strategy.root_device),
            "precision": str(trainer.precision),
            "parameters": sum(each.numel() for each in parameters if each.requires_grad),
            "frozen_parameters": sum(each.numel() for each in parameters if not each.requires_grad),
            "started": _now(),
        }

    def end(self, step: int, error: BaseException | None = None) -> None:
        """Note how and when the run has ended."""
        self.run |= {"step": step, "ended": _now()}
        if error is None:
            self.status = Status.FINISHED
            return
        self.status = Status.FAILED if isinstance(error, Exception) else Status.INTERRUPTED
        # Only the class: a message may quote data, and this goes to the trackers.
        self.run["error"] = type(error).__name__

    def set_findings(self, instance: Instance, findings: Sequence[Finding], note: str = "") -> None:
        """Replace the findings of a plug-in."""
        self.plugins.setdefault(instance.name, {})
        self.findings[instance.name] = by_severity(findings)
        self.sections[instance.name] = {"suffix": instance.suffix, "note": note}
        if instance.metric_keys:
            self.metric_keys[instance.name] = list(instance.metric_keys)

    def repeats(self, folder: str, step: int) -> bool:
        """Return whether a folder has the record of a run with these plug-ins that has finished at a step."""
        with suppress(OSError, ValueError, LookupError, TypeError, RecursionError):
            stored = json.loads(read_file(folder, FINDINGS))
            is_finished = stored["run"]["status"] == Status.FINISHED.value
            has_plugins = all(name in stored["plugins"] for name in self.plugins)
            return is_finished and has_plugins and stored["run"]["step"] == step
        return False

    def warnings(self) -> dict[str, list[dict[str, Any]]]:
        """Return the warnings of the plug-ins that have any, as plain data."""
        found = {
            name: [asdict(each) for each in findings if each.severity == "warning"]
            for name, findings in self.findings.items()
        }
        text = json.dumps({name: each for name, each in found.items() if each}, default=str)
        return dict(json.loads(text))

    def summary(self) -> dict[str, str | int]:
        """Return the status, the number of warnings, and the findings of each plug-in as text."""
        num_warnings = sum(map(len, self.warnings().values()))
        texts = {name: with_verdicts(found) for name, found in self.findings.items() if found}
        return {"status": self.status.value, "num_warnings": num_warnings, **texts}

    def encode(self) -> bytes:
        """Return the file."""
        content = asdict(self)
        content["run"]["status"] = content.pop("status").value
        for optional in ("trackers", "events", "metric_keys"):
            if not content[optional]:
                del content[optional]
        # The URL of a folder may hold a password.
        text = mask_urls(json.dumps(content, indent=1, ensure_ascii=False) + "\n")
        # A path that is not UTF-8 has lone surrogates, whose escapes are those of JSON.
        return text.encode(errors="backslashreplace")


@cache
def installed_versions() -> dict[str, str]:
    """Return the versions of Python and the main packages, the system and the GPU."""
    found = {"Python": platform.python_version(), "system": platform.platform(terse=True)}
    for name in PACKAGES:
        with suppress(PackageNotFoundError):
            found[name] = version(name)
    if torch.cuda.is_available():
        found["GPU"] = torch.cuda.get_device_name()
    return found


def _now() -> str:
    return datetime.now(timezone.utc).isoformat(timespec="seconds")
