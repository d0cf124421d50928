"""Lay out start messages and findings for the terminal, which leaves their details out.

Build a start message with ``+`` from strings and :func:`detail`. An f-string or ``str`` gives its full text.

Example:
    >>> message = "measures the loss" + detail(" every 9 steps") + "."
    >>> str(message), start_lines("Monitor", message)
    ('measures the loss every 9 steps.', ['Monitor: measures the loss.'])
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TypeAlias

from lightning_sgd._run.finding import Finding, by_severity, capitalized, sentences
from lightning_sgd._system.terminal import printable

LOGGER = logging.getLogger("lightning_sgd")
"""At level ``DEBUG``, messages are printed in full."""
WIDTH = 118
"""Characters of a line without paths; ``lightning-sgd fit`` indents it by two more."""
_INDENT = " "
"""The first word of every line but the first."""


@dataclass(frozen=True, slots=True)
class Message:
    """A start message, or a part of one.

    Attributes:
        full: What is stored.
        printed: Its shorter form for the terminal.
    """

    full: str
    printed: str

    @classmethod
    def of(cls, text: MessageLike) -> Message:
        """Return a message as it is, and a string as one that is printed whole."""
        return cls(text, text) if isinstance(text, str) else text

    def printable(self) -> Message:
        """Return it without control characters, which the name of a layer or column may have."""
        return Message(printable(self.full), printable(self.printed))

    def __add__(self, other: MessageLike) -> Message:
        other = Message.of(other)
        return Message(self.full + other.full, self.printed + other.printed)

    def __radd__(self, other: str) -> Message:
        return Message.of(other) + self

    def __bool__(self) -> bool:
        return bool(self.full)

    def __str__(self) -> str:
        return self.full


MessageLike: TypeAlias = str | Message


def detail(text: MessageLike, printed: str = "") -> Message:
    """Mark text that is only stored; ``printed`` takes its place in the terminal."""
    return Message(str(text), printed)


def is_verbose() -> bool:
    """Return whether the user has asked for full messages."""
    return LOGGER.isEnabledFor(logging.DEBUG)


def start_lines(name: str, message: MessageLike) -> list[str]:
    """Lay out the printed part of a start message."""
    words = Message.of(message).printed.split()
    if not words:
        return []
    return _wrap_between_sentences([f"{name}:", *words])


def advice_lines(advice: Finding) -> list[str]:
    """Lay out a finding below a start message."""
    text = sentences(capitalized(advice.summary), advice.action or "")
    return _wrap([_INDENT, *text.split()])


def closing_lines(name: str, findings: Sequence[Finding], files: str = "") -> list[str]:
    """Lay out the summary and action of each finding, and then ``files``, which says where results were saved."""
    shown = by_severity(findings)
    lines: list[str] = []
    for finding in shown:
        advice, _, setting = (finding.action or "").partition("\n")
        mark = "warning:" if finding.severity == "warning" else ""
        text = sentences(mark, finding.summary, advice)
        words = [_INDENT, *capitalized(text).split()] if lines else [f"{name}:", *text.split()]
        if files and finding is shown[-1] and not setting:
            words.append(files.strip())
        lines += _wrap_between_sentences(words)
        if setting:
            lines.append(f"{_INDENT} {setting}")
    return lines


def _wrap_between_sentences(words: list[str]) -> list[str]:
    """Wrap words, at the end of a sentence if that gives two lines."""
    lines = _wrap(words)
    if len(lines) == 1:
        return lines
    ends = (place for place, word in enumerate(words, start=1) if word.endswith("."))
    splits = (_wrap(words[:end]) + _wrap([_INDENT, *words[end:]]) for end in ends)
    return next((split for split in splits if len(split) == 2), lines)


def _wrap(words: list[str]) -> list[str]:
    """Fill lines with words. A word such as ``Figure: /a path`` is never broken, and only its label counts."""
    lines = [words[0]]
    for word in words[1:]:
        label, colon, _ = word.partition(": ")
        if len(f"{lines[-1]} {label}{colon}".rstrip()) > WIDTH:
            lines.append(_INDENT)
        lines[-1] += f" {word}"
    return lines
