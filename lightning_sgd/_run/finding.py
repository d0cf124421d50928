"""What a plug-in has found in a run, as data, and its full text."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from lightning_sgd._system.terminal import printable

SEVERITIES = "warning", "info", "ok"
"""The most severe first."""


@dataclass(frozen=True, kw_only=True)
class Finding:
    """One result of a callback or strategy, as data.

    After ``fit``, a plug-in's attribute ``findings`` has its findings, most severe first. Scripts can rely on
    ``severity``, ``code`` and ``values``. The wording of ``summary``, ``action`` and ``details`` may change.
    These three lose their control characters, so that they are safe to print.

    Args:
        severity: ``"warning"`` if the run has a problem, ``"ok"`` if a check that could have failed found nothing, and
            ``"info"`` for a measurement without a judgment, or an inconclusive one.
        code: The kind of finding, such as ``"feature_collapse"``.
        summary: The verdict in plain words, followed by the main numbers.
        action: What to do; a warning always has one. A second line is a setting to paste.
        details: Further numbers and limits, which the terminal leaves out.
        values: Numbers, strings and lists of them, by name. A number that is not finite becomes ``None``.

    Raises:
        ValueError: If the severity is unknown, or a warning has no action.

    Example:
        >>> finding = Finding(severity="ok", code="light_tails", summary="no heavy tails.", values={"alpha": 1.98})
        >>> finding.severity, finding.values["alpha"]
        ('ok', 1.98)
    """

    severity: Literal["ok", "info", "warning"]
    code: str
    summary: str
    action: str | None = None
    details: str = ""
    values: Mapping[str, Any] = field(default_factory=dict, hash=False)

    def __post_init__(self) -> None:
        if self.severity not in SEVERITIES:
            raise ValueError(
                f"Expected `severity` to be one of {SEVERITIES}, got {self.severity!r}. "
                "Use 'info' for a measurement without a judgment."
            )
        if self.severity == "warning" and not self.action:
            raise ValueError(
                f"Expected the `action` of a warning to say what to do, got {self.action!r}. "
                "Give one, or use the severity 'info'."
            )
        values = {str(name): _plain(value) for name, value in self.values.items()}
        object.__setattr__(self, "values", values)
        self._remove_control_characters()

    def _remove_control_characters(self) -> None:
        """Make the texts safe to print: they quote the names of layers and hosts."""
        object.__setattr__(self, "summary", printable(self.summary))
        object.__setattr__(self, "details", printable(self.details))
        if self.action is not None:
            lines = map(printable, self.action.split("\n", 1))
            object.__setattr__(self, "action", "\n".join(lines))


def result(summary: str, *, action: str | None = None, details: str = "") -> Finding:
    """Return a measurement without a judgment, for a plug-in that has no codes of its own."""
    return Finding(severity="info", code="result", summary=summary, action=action, details=details)


def diverged(
    summary: str,
    *,
    action: str = "Check the data for NaN, add `SkipBadSteps`, or try a lower learning rate.",
    details: str = "",
    **values: object,
) -> Finding:
    """Return the warning that weights, gradients or outputs are no longer finite."""
    return Finding(
        severity="warning",
        code="diverged",
        summary=summary,
        action=action,
        details=details,
        values=values,
    )


def same_data(step: int) -> Finding:
    """Return the warning that all ranks have computed the same gradients."""
    return Finding(
        severity="warning",
        code="same_data",
        summary=f"all ranks had the same gradients at step {step}, so they read the same data, and all devices but "
        "one are wasted.",
        action="Give each rank its own part of the data. Lightning does not split an IterableDataset, nor any data "
        "with `use_distributed_sampler=False`.",
        values={"step": step},
    )


def with_caveat(finding: Finding, text: str) -> Finding:
    """Append sentences to the summary, so that the terminal shows them."""
    return replace(finding, summary=sentences(finding.summary, text))


def with_details(finding: Finding, *texts: str) -> Finding:
    """Append sentences to the details."""
    return replace(finding, details=sentences(finding.details, *texts))


def with_advice(finding: Finding, text: str) -> Finding:
    """Make advice the action of a finding, or a detail if it has an action already."""
    if finding.action or not text:
        return with_details(finding, text)
    return replace(finding, action=text.strip())


def by_severity(findings: Iterable[Finding]) -> tuple[Finding, ...]:
    """Sort the most severe findings first, and keep the order of equally severe ones."""
    return tuple(sorted(findings, key=lambda finding: SEVERITIES.index(finding.severity)))


def full_text(findings: Sequence[Finding]) -> str:
    """Return the summaries, details and actions as one paragraph.

    Example:
        >>> full_text([result("9 steps."), diverged("training diverged.", action="Stop.", details="It took 1 s.")])
        'training diverged. It took 1 s. Stop. 9 steps.'
    """
    texts = [
        sentences(finding.summary, finding.details, inline_action(finding))
        for finding in by_severity(findings)
    ]
    return sentences(*texts[:1], *map(capitalized, texts[1:]))


def with_verdicts(findings: Sequence[Finding]) -> str:
    """Return the severity, code, summary and action of each finding as one paragraph.

    Example:
        >>> with_verdicts([diverged("training diverged.", action="Stop.", details="It took 1 s.")])
        '[warning, diverged] Training diverged. Stop.'
    """
    texts = (
        sentences(f"[{x.severity}, {x.code}]", capitalized(x.summary), inline_action(x))
        for x in findings
    )
    return sentences(*texts)


def inline_action(finding: Finding) -> str:
    """Return the action as one line, with the setting to paste in backticks."""
    advice, _, setting = (finding.action or "").partition("\n")
    return f"{advice} `{setting}`." if setting else advice


def sentences(*texts: str) -> str:
    """Join those texts that are not empty."""
    return " ".join(text.strip() for text in texts if text)


def capitalized(text: str) -> str:
    """Capitalize the first letter, and leave the others as they are."""
    return text[:1].upper() + text[1:]


def _plain(value: object) -> object:
    """Return a value as it comes back from JSON, which has no tuples, NaN or infinity."""
    if isinstance(value, (list, tuple)):
        return [_plain(each) for each in value]
    if hasattr(value, "tolist"):  # a user's setting may be a NumPy scalar or a tensor
        return _plain(value.tolist())
    if isinstance(value, float) and not math.isfinite(value):
        return None
    return value
