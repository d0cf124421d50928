"""Joins and losses of replicas, as the rows of a table."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timezone
from typing import ClassVar

from lightning_sgd.report.findings import Event

KINDS = ("joined", "lost", "recovered", "rejected")
MAX_WORD = 32
"""Maximum number of characters in a short cell."""
MAX_SENTENCE = 500
"""Maximum number of characters in the details."""


@dataclass(frozen=True, slots=True)
class EventTable:
    """The latest events of a run.

    Attributes:
        rows: One cell per heading, oldest event first.
        caption: Counts of all events by kind, and how many are shown.
    """

    title: ClassVar = "Joins and losses"
    headings: ClassVar = ("Time (UTC)", "Step", "Replica", "Event", "Details")

    rows: list[tuple[str, ...]]
    caption: str


def event_table(events: Sequence[Event], limit: int) -> EventTable:
    """Format the last ``limit`` events.

    Example:
        >>> lost = Event("2026-01-02T04:04:05.6+01:00", 8, 0, "lost")
        >>> table = event_table([Event(kind="joined"), lost], limit=1)
        >>> table.rows
        [('2026-01-02 03:04:05', '8', '0', 'lost', '–')]
        >>> table.caption
        '1 joined, 1 lost. Showing the last 1 of 2.'
    """
    counts = Counter(event.kind if event.kind in KINDS else "other" for event in events)
    caption = ", ".join(f"{counts[kind]:,} {kind}" for kind in (*KINDS, "other") if counts[kind])
    if len(events) > limit:
        caption += f". Showing the last {limit:,} of {len(events):,}"
    return EventTable([_row(event) for event in events[-limit:]], f"{caption}.")


def _row(event: Event) -> tuple[str, ...]:
    words = (_in_utc(event.time), event.step, event.replica, event.kind)
    return (*(_cell(word, MAX_WORD) for word in words), _cell(event.text, MAX_SENTENCE))


def _cell(value: str | int | None, limit: int) -> str:
    text = "" if value is None else str(value)
    return f"{text[: limit - 1]}…" if len(text) > limit else text or "–"


def _in_utc(text: str) -> str:
    """Format an ISO 8601 time to the second; other text stays as it is."""
    try:
        # Python 3.10 reads neither "Z" nor every length of a fraction.
        time = datetime.fromisoformat(re.sub(r"\.\d+", "", text).replace("Z", "+00:00"))
        return f"{time.astimezone(timezone.utc) if time.tzinfo else time:%Y-%m-%d %H:%M:%S}"
    except (ValueError, OverflowError):
        return text
