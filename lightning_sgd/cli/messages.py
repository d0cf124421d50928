"""Reduce jsonargparse and constructor errors to one helpful line.

jsonargparse's wording may change between versions. If no pattern matches, the first informative line is used.
"""

from __future__ import annotations

import re
import traceback
from collections.abc import Sequence
from typing import TYPE_CHECKING

from lightning.fabric.utilities.exceptions import MisconfigurationException

from lightning_sgd._inputs.validation import LIBRARIES
from lightning_sgd._lightning.namespaces import is_instance

if TYPE_CHECKING:
    from lightning_sgd.cli.settings import Setting

KEY = re.compile(r'Parser key "([^"]+)":\s*')
CLASS_PROBLEM = re.compile(r"Problem with given class_path '(?:[^']+\.)?([^'.]+)':\s*(.+)")
NO_SUBCLASS = re.compile(r"Import path.* does not correspond to a subclass of (\w+)")
REQUIRED = re.compile(r"the following arguments are required: (.+)")
EXPECTED = re.compile(r"Expected an? (?:<class '([^']+)'>|typing\.Literal\[(.+)\])")
GIVEN = re.compile(r"(?:Given|Got) value: (.+)")
EMPTY = re.compile(r"[\s-]*(Does not validate|Subtypes:|Errors:|Expected a path|Given value|$)")
ALIASES = re.compile(r"(argument --[\w.]+)(?:/--[\w.]+(?::\w+)*)+")
HOUSE_FORM = re.compile(r"Expected `[^`]+` to ")
LISTED = re.compile(rf"^\s*- ({HOUSE_FORM.pattern}.+)$", re.MULTILINE)
_NO_FUNCTION = re.compile(r"expects a function or a callable class: (.+?)\.* Got value")
CHECKED_PACKAGES = ("torch.optim.", "lightning.")


def one_line(message: str, settings: Sequence[Setting], command: str) -> str:
    r"""Reduce a jsonargparse error to one line.

    Example:
        >>> one_line('Parser key "seed":\n  Expected a <class \'int\'>. Got value: x', [], "fit")
        "invalid value 'x' for 'seed': expected int"
        >>> one_line("argument --optimizer/--optimizer:keep: expected one argument", [], "fit")
        'argument --optimizer: expected one argument'
    """
    for setting in settings:
        if setting.path[-1] == "init_args" and setting.value:  # jsonargparse fails inside of itself
            return f"invalid value '{setting.value}' for {setting}: expected lines 'name: value'"
    keys = list(KEY.finditer(message))
    if keys:
        option = keys[-1][1].removeprefix(f"{command}.")
        detail = message[keys[-1].end() :]  # of nested messages only the innermost tells the cause
    else:
        option = ""
        detail = message
    return (
        _missing_arguments(detail, option, command)
        or _refused_value(detail, option, settings)
        or _first_telling_line(detail, option)
    )


def _missing_arguments(message: str, option: str, command: str) -> str | None:
    required = REQUIRED.search(message)
    if required is None:
        return None
    prefix = f"{option}." if option else ""
    names = [f"'--{prefix}{name.removeprefix(f'{command}.')}'" for name in required[1].split(", ")]
    problem = CLASS_PROBLEM.search(message)
    needed_by = f"{problem[1]} needs" if problem else f"`lightning-sgd {command}` needs"
    return f"{needed_by} {' and '.join(names)}"


def _refused_value(message: str, option: str, settings: Sequence[Setting]) -> str | None:
    given = GIVEN.search(message)
    if given is None:
        return None
    place = _place(option, given[1], settings)
    # What follows the value is about the other types of an outer union.
    if base := NO_SUBCLASS.search(message, endpos=given.start()):
        return f"invalid value '{given[1]}' for {place}: not a subclass of {base[1]}"
    if cause := _NO_FUNCTION.search(message):
        return f"invalid value '{given[1]}' for {place}: {cause[1]}"
    expected = [text for found in EXPECTED.findall(message[: given.start()]) for text in found]
    wanted = dict.fromkeys(text.replace("NoneType", "null") for text in expected if text)
    if not set(wanted) - {"null"}:
        return None
    return f"invalid value '{given[1]}' for {place}: expected {' or '.join(wanted)}"


def told_by_constructor(error: BaseException) -> str | None:
    """Return a constructor's validation message if a traceback would add nothing.

    This applies to checks in this package, Lightning and ``torch.optim``. Errors in user code return ``None``.
    """
    # Where a value may be of several types, jsonargparse lists what each of them says, and keeps one as the cause.
    while not (listed := LISTED.search(str(error))) and not HOUSE_FORM.match(str(error)):
        if error.__cause__ is None:
            break
        error = error.__cause__
    if listed:
        return listed[1]
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    origin = frames[-1].f_globals.get("__name__", "") if frames else ""
    checked = isinstance(error, (TypeError, ValueError)) and origin.startswith(CHECKED_PACKAGES)
    if checked or HOUSE_FORM.match(str(error)) or is_instance(error, MisconfigurationException):
        return " ".join(str(error).split())
    return None


def passed_user_code(error: BaseException) -> bool:
    """Return whether the traceback passes through user code, in which case it is worth showing."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    modules = [str(frame.f_globals.get("__name__")) for frame in frames]
    return any(module.partition(".")[0] not in LIBRARIES for module in modules)


def _place(option: str, value: str, settings: Sequence[Setting]) -> str:
    """Name the setting that holds ``value``, by its full name if it can be found."""
    last = option.rpartition(".")[2]
    for setting in settings:
        if setting.path[-1] == last and str(setting.value) == value:
            return str(setting)
    return f"'{option}'"


def _first_telling_line(message: str, option: str) -> str:
    lines = message.splitlines()
    # A line that ends with a colon only announces the next one.
    telling = next(
        (line.strip(" -") for line in lines if not EMPTY.match(line) and line[-1:] != ":"), ""
    )
    # Since version 4.54 an option is named with all its spellings.
    telling = ALIASES.sub(r"\1", telling) or "these settings are not valid"
    return f"'{option}': {telling}" if option else telling
