r"""Messages of plug-ins: the full text is stored, and the terminal shows the finding and one action.

Build a message with ``+`` from strings, :func:`detail`, :func:`action` and :func:`path`. An f-string makes it a plain
string, which is printed whole. Users never get a :class:`Message`: public functions have :func:`returns_str`.

Example:
    >>> message = "loss 0.3" + detail(" at step 9") + "." + action(" Stop.") + action(" Or wait.")
    >>> print(message, *terminal_lines("Monitor", message), sep="\n")
    loss 0.3 at step 9. Stop. Or wait.
    Monitor: loss 0.3. Stop.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from functools import wraps
from itertools import takewhile
from typing import NamedTuple, ParamSpec

LOGGER = logging.getLogger("lightning_sgd")
"""At level ``DEBUG``, messages are printed in full."""
WIDTH = 118
"""Characters of a line without paths; ``lightning-sgd fit`` indents it by two more."""
_PATH_SPACE = "\0"
_Arguments = ParamSpec("_Arguments")


class _Part(NamedTuple):
    printed: str
    is_action: bool = False
    is_verbatim: bool = False


class Message(str):
    """A string that knows which of its parts are printed."""

    _parts: tuple[_Part, ...] = ()

    def __add__(self, other: str) -> Message:
        return _message(f"{self}{other}", *self._parts, *_parts_of(other))

    def __radd__(self, other: str) -> Message:
        return _message(f"{other}{self}", *_parts_of(other), *self._parts)


_RETURNED: deque[Message] = deque(maxlen=32)
"""The latest results of public functions, whose parts are restored wherever their text comes back."""


def returns_str(function: Callable[_Arguments, str]) -> Callable[_Arguments, str]:
    """Make a function return a plain string in place of a message, since serializers reject subclasses of ``str``."""

    @wraps(function)
    def call(*args: _Arguments.args, **kwargs: _Arguments.kwargs) -> str:
        if not isinstance(result := function(*args, **kwargs), Message):
            return result
        if result:
            _RETURNED.appendleft(result)
        return str(result)

    return call


def detail(text: str, printed: str = "") -> Message:
    """Mark text that is only stored; ``printed`` takes its place in the terminal."""
    return _message(text, _Part(printed))


def action(text: str, printed: str | None = None) -> Message:
    """Mark advice. Only the first advice of a message is printed."""
    return _message(text, _Part(text if printed is None else printed, is_action=bool(text)))


def path(label: str, file: str) -> Message:
    """Return `` label: file``, which is never broken across lines."""
    return detail(f" {label}: {file}", f" {label}:" + f" {file}".replace(" ", _PATH_SPACE))


def verbatim(text: str) -> Message:
    """Mark a line to paste. It is never broken, and nothing is printed after it."""
    return _message(f" `{text}`.", _Part(text, is_verbatim=True))


def is_verbose() -> bool:
    """Return whether the user has asked for full messages."""
    return LOGGER.isEnabledFor(logging.DEBUG)


def terminal_lines(name: str, message: str, is_start: bool = False) -> list[str]:
    """Lay out the printed parts. A start message is cut to one line, above its advice; a finding never loses a word."""
    pasted = [f"  {part.printed}" for part in _parts_of(message) if part.is_verbatim]
    parts = list(takewhile(lambda part: not part.is_verbatim, _parts_of(message)))
    first = next((part for part in parts if part.is_action), None)
    advice = []
    if is_start and first is not None:
        advice = _wrap([" ", *first.printed.split()])
        first = None
    words = "".join(x.printed for x in parts if not x.is_action or x is first).split()
    lines = _wrap([f"{name}:", *words]) if words else []
    if is_start and len(lines) > 1:
        lines = [f"{_wrap([f'{name}:', *words], WIDTH - 3)[0].rstrip(',;:.')}..."]
    elif len(lines) > 1:
        ends = (place for place, word in enumerate(words, start=1) if word.endswith("."))
        splits = (_wrap([f"{name}:", *words[:end]]) + _wrap([" ", *words[end:]]) for end in ends)
        lines = next((split for split in splits if len(split) == 2), lines)
    return [line.replace(_PATH_SPACE, " ") for line in lines + advice] + pasted


def _wrap(words: list[str], width: int = WIDTH) -> list[str]:
    lines, used = [words[0]], len(words[0])
    for word in words[1:]:
        size = 1 + len(word.partition(_PATH_SPACE)[0])
        if used + size > width:
            lines.append(" ")
            used = 1
        lines[-1] += f" {word}"
        used += size
    return lines


def _message(text: str, *parts: _Part) -> Message:
    message = Message(text)
    message._parts = parts
    return message


def _parts_of(text: str) -> tuple[_Part, ...]:
    if isinstance(text, Message):
        return text._parts
    if (known := next((each for each in tuple(_RETURNED) if each in text), None)) is None:
        return (_Part(text),)
    before, _, after = text.partition(known)
    return *_parts_of(before), *known._parts, *_parts_of(after)
