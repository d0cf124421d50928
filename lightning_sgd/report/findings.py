"""Reads ``findings.json``, in which plug-ins store what they found; anything in it may be malformed."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import TYPE_CHECKING, Any

from lightning_sgd._run.finding import SEVERITIES, Finding, result
from lightning_sgd._run.rank_findings import merged, rank_files
from lightning_sgd._system.run_files import FINDINGS
from lightning_sgd._system.terminal import printable
from lightning_sgd.report.files import ReportError, read_text, write_file

if TYPE_CHECKING:
    from pathlib import Path


@dataclass(frozen=True, slots=True)
class Event:
    """A change among the replicas of an elastic run. Missing or malformed fields are empty.

    Attributes:
        time: In ISO 8601 format.
        kind: ``joined``, ``lost``, ``recovered`` or ``rejected``.
    """

    time: str = ""
    step: int | None = None
    replica: int | None = None
    kind: str = ""
    text: str = ""


@dataclass(frozen=True, slots=True)
class Entry:
    """A finding in a report.

    Attributes:
        note: On the overhead and files of the plug-in, with its first finding.
        has_severity: False for a closing message that was stored only as text.
    """

    plugin: str
    finding: Finding
    note: str = ""
    has_severity: bool = True


@dataclass(frozen=True, slots=True)
class Findings:
    """The plug-in messages and environment of a run.

    Attributes:
        run: Ranks, device, precision, start, end and status.
        plugins: Start and end message by name of the class.
        figures: File by key.
        events: Joins and losses of replicas, oldest first.
        findings: By name, as in ``plugins``. Runs of 0.6.0 and earlier have none.
        sections: By name, the ``suffix`` of the instance, and the ``note`` on its overhead and files.
        metric_keys: By name, what the plug-ins have logged whose classes are the user's.
    """

    versions: Mapping[str, str] = field(default_factory=dict)
    run: Mapping[str, str] = field(default_factory=dict)
    plugins: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    figures: Mapping[str, str] = field(default_factory=dict)
    events: Sequence[Event] = ()
    findings: Mapping[str, Sequence[Finding]] = field(default_factory=dict)
    sections: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    metric_keys: Mapping[str, Sequence[str]] = field(default_factory=dict)

    def describe_unfinished(self) -> str:
        """Say how the run has ended, unless it has finished or that is unknown."""
        # Runs of 0.6.0 and earlier have no status, and an end only after a closing message.
        is_open = "started" in self.run and "ended" not in self.run
        status = self.run.get("status", "running" if is_open else "")
        if status == "running":
            return "The run has not finished: it is still running, or it was killed."
        if status not in ("failed", "interrupted"):
            return ""
        how = "failed with" if status == "failed" else "was interrupted by"
        when = f" at step {self.run['step']}" if "step" in self.run else ""
        who = "it" if self.run.get("ranks", "1") == "1" else "rank 0"  # another may be the cause
        error = self.run.get("error", "an exception")
        return f"The run has not finished: {who} {how} {error}{when}."

    def in_order(self) -> list[Entry]:
        """Return the findings of all plug-ins, most severe first."""
        entries = []
        for name, messages in self.plugins.items():
            note = self.sections.get(name, {}).get("note", "")
            for finding in self.findings.get(name, ()):
                entries.append(Entry(name, finding, note))
                note = ""
            if not self.findings.get(name) and messages.get("end"):
                entries.append(Entry(name, result(messages["end"]), has_severity=False))
        return sorted(entries, key=lambda entry: SEVERITIES.index(entry.finding.severity))


def read_findings(folder: Path) -> Findings:
    """Read the messages of plug-ins beside the metrics; empty if there are none that can be read."""
    known = _read_file(folder / FINDINGS)
    plugins = dict(known.plugins)
    findings = dict(known.findings)
    for file in rank_files(folder):
        for name, entries in _read_file(file).findings.items():
            plugins.setdefault(name, {})
            findings[name] = merged([*findings.get(name, ()), *entries])
    return replace(known, plugins=plugins, findings=findings)


def damaged_files(folder: Path) -> list[Path]:
    """Return the files of findings from which nothing can be read. A rank without findings writes none."""
    main = folder / FINDINGS
    damaged = [main] if main.is_file() and _read_file(main) == Findings() else []
    damaged += [file for file in rank_files(folder) if not any(_read_file(file).findings.values())]
    return damaged


def _read_file(file: Path) -> Findings:
    try:
        found = json.loads(read_text(file, folder=file.parent))
    except ReportError:  # it is a ValueError too
        raise
    # A number of more than 4,300 digits is a plain ValueError, no JSONDecodeError.
    except (FileNotFoundError, ValueError, RecursionError):
        return Findings()
    return Findings(
        versions=_texts(_get(found, "versions")),
        run=_texts(_get(found, "run")),
        plugins={printable(k): _texts(v) for k, v in _items(_get(found, "plugins"))},
        figures=_texts(_get(found, "figures")),
        events=_events(_get(found, "events")),
        findings={printable(k): _findings(v) for k, v in _items(_get(found, "findings"))},
        sections={printable(k): _texts(v) for k, v in _items(_get(found, "sections"))},
        metric_keys={printable(k): _keys(v) for k, v in _items(_get(found, "metric_keys"))},
    )


def add_finding(folder: Path, name: str, sentence: str, figures: Mapping[str, str]) -> Findings:
    """Add a post-training finding to a run, replacing any earlier one with the same name.

    Args:
        folder: Folder of the run.
        name: Name of the command or plug-in that produced it.
        sentence: What was found.
        figures: File by key; the keys begin with the name and a slash.
    """
    known = read_findings(folder)
    plugins = {**known.plugins, name: {"end": sentence}}
    others = {key: file for key, file in known.figures.items() if not key.startswith(f"{name}/")}
    findings = replace(known, plugins=plugins, figures={**others, **figures})
    optional = "events", "metric_keys"
    content = {key: x for key, x in asdict(findings).items() if x or key not in optional}
    text = json.dumps(content, indent=1, ensure_ascii=False) + "\n"
    write_file(folder / FINDINGS, text.encode())
    return findings


def _findings(entries: Any) -> tuple[Finding, ...]:
    """Read the findings of a plug-in. If one is malformed there are none, so that its whole message is shown."""
    try:
        return tuple(map(_finding, entries))
    except (KeyError, TypeError, ValueError):
        return ()


def _finding(entry: Any) -> Finding:
    texts = _texts(entry)
    action = None
    if "action" in texts:  # its second line is a setting
        action = "\n".join(map(printable, str(entry["action"]).split("\n", 1)))
    values = {
        printable(name): list(map(_scalar, value)) if isinstance(value, list) else _scalar(value)
        for name, value in _items(_get(entry, "values"))
    }
    return Finding(
        severity=entry["severity"],
        code=texts["code"],
        summary=texts["summary"],
        action=action,
        details=texts.get("details", ""),
        values=values,
    )


def _scalar(value: Any) -> str | float | None:
    if isinstance(value, str):
        return printable(value)
    return value if isinstance(value, (int, float)) else None


def _keys(entries: Any) -> list[str]:
    if not isinstance(entries, list):
        return []
    return [printable(entry) for entry in entries if isinstance(entry, str)]


def _events(entries: Any) -> tuple[Event, ...]:
    """Read the entries that say what happened, and drop the rest."""
    events = (_event(entry) for entry in entries) if isinstance(entries, list) else ()
    return tuple(event for event in events if event.kind or event.text)


def _event(entry: Any) -> Event:
    texts = _texts(entry)
    step, replica = (_count(texts.get(key, "")) for key in ("step", "replica"))
    return Event(texts.get("time", ""), step, replica, texts.get("kind", ""), texts.get("text", ""))


def _count(text: str) -> int | None:
    match = re.fullmatch(r"([0-9]{1,18})(\.0)?", text)
    return int(match[1]) if match else None


def _get(tree: Any, key: str) -> Any:
    return tree.get(key) if isinstance(tree, dict) else None


def _items(tree: Any) -> list[tuple[str, Any]]:
    return list(tree.items()) if isinstance(tree, dict) else []


def _texts(tree: Any) -> dict[str, str]:
    """Convert the scalar entries to printable strings and drop the rest."""
    return {
        printable(key): printable(value)
        for key, value in _items(tree)
        if isinstance(value, (str, int, float))
    }
