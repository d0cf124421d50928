"""Text for terminals of every encoding and width, without the control characters that files may hold."""

from __future__ import annotations

import io
import re
import sys
import unicodedata
from collections.abc import Iterator
from contextlib import suppress

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions
from rich.measure import Measurement
from rich.text import Text


def printable(text: object) -> str:
    r"""Remove what a terminal would obey instead of showing: escape codes, other control signs, changed directions.

    Example:
        >>> printable("loss\x1b[2J\u202e\n")
        'loss[2J '
    """
    kept = []
    for sign in str(text):
        category = unicodedata.category(sign)
        if sign.isspace():
            kept.append(" ")
        elif category == "Cs":
            kept.append("?")
        elif category not in {"Cc", "Cf"}:
            kept.append(sign)
    return "".join(kept)


def speak_to_any_terminal() -> None:
    """Let the standard output escape the characters that its encoding lacks, as the standard error does."""
    if isinstance(sys.stdout, io.TextIOWrapper):  # a notebook has a stream of its own
        # Python sets the handler and then asks for the position, which a file that has since
        # been redirected to a pipe no longer has.
        with suppress(OSError):
            sys.stdout.reconfigure(errors="backslashreplace")


def console() -> Console:
    """Make a console for the standard output."""
    speak_to_any_terminal()
    return Console()


class Name:
    """A name in a table, which is broken after a dot, a slash or an underscore if it is too long for its column."""

    def __init__(self, name: str) -> None:
        self.name = printable(name)
        self._parts = re.findall(r"[^./_]*[./_]+|[^./_]+", self.name)

    def __rich_measure__(self, console: Console, options: ConsoleOptions) -> Measurement:
        """Return the widths of the longest part and of the name."""
        widths = [cell_len(part) for part in self._parts] or [0]
        return Measurement(max(widths), sum(widths)).with_maximum(options.max_width)

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[Text]:
        """Fill lines with parts."""
        lines = [""]
        for part in self._parts:
            if lines[-1] and cell_len(lines[-1] + part) > options.max_width:
                lines.append("")
            lines[-1] += part
        for line in lines:
            yield Text(line, overflow="fold")
