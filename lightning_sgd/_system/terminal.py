"""Text for terminals of every encoding and width, without the control characters that files may hold."""

from __future__ import annotations

import codecs
import io
import re
import sys
import unicodedata
from collections.abc import Iterator, Mapping
from itertools import groupby
from types import MappingProxyType

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions
from rich.measure import Measurement
from rich.text import Text

HANDLER = "lightning_sgd.spell"

PAIRS = """
…=... –=- —=- −=- ─=- ━=- ‐=- │=| ┃=| •=* ·=* ×=x ‖=|| ≤=<= ≥=>= ≠=!= ≈=~ ∼=~ ≡=== ≪=<< ≫=>> →=-> ←=<- ±=+- ∞=inf ∑=sum
∏=prod ∇=grad ∂=d √=sqrt ∈=in ∝=~ ⪯=<= ℓ=l ⌈=ceil( ⌉=) ⌊=floor( ⌋=) ⟨=< ⟩=> ⊥=perp µ=u ’=' ‘=' “=" ”=" „=" ✓=yes
✗=no ▌=| █=#
"""
SPELLINGS: Mapping[str, str] = MappingProxyType(dict(pair.split("=", 1) for pair in PAIRS.split()))
"""Words and ASCII signs for the signs of formulas, frames and typesetting."""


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


def spell(text: str, encoding: str) -> str:
    r"""Write signs that an encoding does not have with signs that it has.

    Example:
        >>> spell("α₁ ≤ ½ – naïve", "ascii")
        'alpha_1 <= 1/2 - naive'
    """
    return text.encode(encoding, HANDLER).decode(encoding)


def speak_to_any_terminal() -> None:
    """Let the standard output of this process spell the signs that its encoding does not have."""
    stream = sys.stdout
    # A stream of the user's own, for example of a test, stays as it is.
    if not isinstance(stream, io.TextIOWrapper):
        return
    # "surrogateescape", the default on Windows and in the C locale, raises as well unless the encoding is UTF-8.
    is_narrow = (
        stream.errors == "surrogateescape" and codecs.lookup(stream.encoding).name != "utf-8"
    )
    if stream.errors == "strict" or is_narrow:
        stream.reconfigure(errors=HANDLER)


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


def _spelling(error: UnicodeError) -> tuple[str, int]:
    if not isinstance(error, UnicodeEncodeError):
        raise error
    spelt = ""
    signs = error.object[error.start : error.end]
    for mark, run in groupby(signs, _mark):
        text = "".join(_spell_sign(sign, error.encoding) for sign in run)
        spelt += (
            f"{mark}({text})" if mark and len(text) > 1 and not text.isalnum() else f"{mark}{text}"
        )
    return spelt, error.end


def _mark(sign: str) -> str:
    """Return the ASCII mark of a lowered or a raised sign."""
    place = unicodedata.decomposition(sign).partition(" ")[0]
    return {"<sub>": "_", "<super>": "^"}.get(place, "")


def _spell_sign(sign: str, encoding: str) -> str:
    """Choose the first of several spellings that the encoding has."""
    known = SPELLINGS.get(sign)
    if known is not None and _has(encoding, known):
        return known
    name = unicodedata.name(sign, "")
    if name.startswith("GREEK") and " LETTER " in name:
        word = name.partition(" LETTER ")[2].partition(" WITH ")[0].lower()
        return word.capitalize() if "CAPITAL" in name else word
    if unicodedata.combining(sign):
        return {"COMBINING TILDE": "~", "COMBINING CIRCUMFLEX ACCENT": "^"}.get(name, "")
    flat = unicodedata.normalize("NFKD", sign).replace("⁄", "/").replace("−", "-")
    return "".join(letter for letter in flat if _has(encoding, letter)) or "?"


def _has(encoding: str, text: str) -> bool:
    try:
        text.encode(encoding)
    except UnicodeEncodeError:
        return False
    return True


codecs.register_error(HANDLER, _spelling)
