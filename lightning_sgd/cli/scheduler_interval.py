"""The key ``lr_scheduler.interval``, which says whether Lightning steps the scheduler per step or per epoch.

jsonargparse accepts no key of ours beside ``class_path``. So it parses ``interval`` as one more of the scheduler's
``init_args``, and checks, merges and overrides it like those. The key moves there on reading, and back on writing.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial, update_wrapper
from pathlib import Path
from typing import Any, Literal

import jsonargparse
import yaml
from jsonargparse import ArgumentParser, Namespace
from torch.optim.lr_scheduler import LRScheduler

from lightning_sgd._lightning.patches import Patches
from lightning_sgd.cli.class_names import resolve

INTERVAL = "interval"


def add_interval_argument(
    parser: ArgumentParser, cls: object, nested_key: str | None = None
) -> None:
    """Add ``--interval`` to the parser of a class's arguments, if the class is a scheduler."""
    if _needs_interval(cls):
        parser.add_argument(
            f"--{nested_key}.{INTERVAL}" if nested_key else f"--{INTERVAL}",
            type=Literal["step", "epoch"] | None,
            default=argparse.SUPPRESS,
            help=(
                "Step the scheduler after every optimizer step, or after every epoch. The default is `step` for "
                "OneCycleLR, CyclicLR and the schedulers of lightning-sgd, and `epoch` for torch's others. In a "
                "config, write it beside `class_path`."
            ),
        )


def accept_interval(parser: ArgumentParser, key: str) -> None:
    """Let the option of a scheduler read and write ``interval`` beside ``class_path``."""
    # Its class is private in jsonargparse.
    action: Any = {each.dest: each for each in parser._actions}[key]
    # Not `wrap`, which would keep the callback that saves the config from being pickled.
    patches = Patches()
    patches.replace(action, "_check_type", _around(action._check_type, partial(_read, key)))
    patches.replace(action, "serialize", _around(action.serialize, _write))


def pop_interval(scheduler: Namespace | None) -> str | None:
    """Remove ``interval`` from the parsed settings of a scheduler and return it, unless the constructor takes it."""
    if not scheduler or not _needs_interval(_class_of(scheduler)):
        return None
    interval: str | None = scheduler.get("init_args", {}).pop(INTERVAL, None)
    return interval


def put_interval(scheduler: Namespace, interval: str) -> None:
    """Add ``interval`` to the parsed settings of a scheduler. They have no ``class_path`` if the CLI fixes it."""
    scheduler[f"init_args.{INTERVAL}" if "class_path" in scheduler else INTERVAL] = interval


def _class_of(scheduler: Namespace) -> object:
    return resolve(scheduler["class_path"], ())


@cache
def _needs_interval(cls: object) -> bool:
    """Return whether a class is a scheduler whose constructor has no argument of that name."""
    if not (isinstance(cls, type) and issubclass(cls, LRScheduler)):
        return False
    if cls is LRScheduler:  # jsonargparse tries the base class if the user has named none
        return False
    names = ArgumentParser().add_class_arguments(cls, fail_untyped=False, skip={"optimizer"})
    return INTERVAL not in names


def _around(method: Callable[..., Any], wrapper: Callable[..., Any]) -> Callable[..., Any]:
    # jsonargparse chooses the keyword arguments by the signature.
    return update_wrapper(partial(wrapper, method), method)


def _read(key: str, check: Callable[..., Any], value: object, **kwargs: Any) -> Any:
    settings = _as_mapping(value)
    init_args = settings.get("init_args") or {}
    if not isinstance(init_args, dict):  # left to the parser's error
        return check(value, **kwargs)
    is_given = INTERVAL in settings or INTERVAL in init_args
    # Without either of these keys, jsonargparse already takes all keys for `init_args`.
    if INTERVAL in settings and ("class_path" in settings or "init_args" in settings):
        interval = settings.pop(INTERVAL)
        # A study's overrides go to `init_args`, and take precedence.
        value = settings | {"init_args": {INTERVAL: interval} | init_args}

    before = (kwargs.get("cfg") or {}).get(key)
    had_own = isinstance(before, Namespace) and not _needs_interval(_class_of(before))
    scheduler = check(value, **kwargs)
    if had_own and not is_given and scheduler and _needs_interval(_class_of(scheduler)):
        # jsonargparse would carry over what was meant for the constructor of the earlier class.
        scheduler[f"init_args.{INTERVAL}"] = None
    return scheduler


def _as_mapping(value: object) -> dict[str, Any]:
    """Return a copy of a mapping, which may be given as inline YAML or as a file; empty for any other value."""
    if isinstance(value, str):
        text = value
        with suppress(OSError, ValueError):  # inline YAML may be too long for a file name
            if Path(value).is_file():  # not a pipe, which can be read only once
                text = Path(value).read_text(encoding="utf-8")
        with suppress(yaml.YAMLError, ValueError):  # left to the parser
            value = jsonargparse.get_loader("yaml")(text)
    if isinstance(value, Namespace):
        value = value.as_dict()
    return dict(value) if isinstance(value, dict) else {}


def _write(serialize: Callable[..., Any], value: object, **kwargs: Any) -> Any:
    settings = serialize(value, **kwargs)
    if interval := pop_interval(settings):
        settings[INTERVAL] = interval
    return settings
