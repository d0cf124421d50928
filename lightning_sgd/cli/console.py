"""Console filtering: hide routine messages and group plug-in messages into one block."""

from __future__ import annotations

import logging
import re
import warnings
from contextlib import ExitStack
from itertools import product
from multiprocessing.context import get_spawning_popen
from textwrap import indent
from typing import Any

from lightning_sgd._lightning.namespaces import RENAMED
from lightning_sgd._run.message import LOGGER
from lightning_sgd._run.preflight import HEADING
from lightning_sgd._system.terminal import speak_to_any_terminal

END_HEADING = "lightning-sgd, after the last step:"
REPEATED = re.compile(
    r"💡 Tip:"  # other products
    r"|(GPU|TPU) available: False"
    r"|(\[rank: \d+\] )?Seed set to "  # as the config says
    r"|-{20,}\s+distributed_backend="
)
"""Prefixes of the routine messages that Lightning prints in every run."""
LIGHTNINGS_OWN = r".isinstance.treespec, LeafSpec.. is deprecated"
"""A deprecation warning caused by Lightning itself."""
MANY_WORKERS = "The '.*' does not have many workers"
"""Advice that would slow down training on in-memory data."""


class Block(logging.Filter):
    """Drop routine messages, and put those of plug-ins under a common heading."""

    def __init__(self) -> None:
        super().__init__()
        self._heading = ""  # the one above the last line

    def filter(self, record: logging.LogRecord) -> bool:
        """Reformat a record and return whether to show it."""
        text = record.getMessage()
        heading = getattr(record, "heading", None)
        moment = getattr(record, "moment", None)
        if heading:
            self._heading = heading
        elif moment:
            heading = HEADING if moment == "start" else END_HEADING
            above = "" if heading == self._heading else f"{heading}\n"
            record.msg = above + indent(text, "  ")
            record.args = ()
            self._heading = heading
        return REPEATED.match(text) is None


class Console(ExitStack):
    """How a command prints, until the context ends. A spawned rank that unpickles it prints in the same way."""

    def __init__(self, *, is_quiet: bool) -> None:
        super().__init__()
        self._is_quiet = is_quiet
        self._ignored: list[str] = []

    def begin(self) -> None:
        """Suppress non-actionable messages, or else let the plug-ins print theirs in full."""
        if not self._is_quiet:
            self.callback(LOGGER.setLevel, LOGGER.level)
            LOGGER.setLevel(logging.DEBUG)
            return
        block = Block()
        # Both of Lightning's packages print through the logger of the one that was imported last.
        for package, module in product([*RENAMED, *RENAMED.values()], ["rank_zero", "seed"]):
            logger = logging.getLogger(f"{package}.utilities.{module}")
            logger.addFilter(block)
            self.callback(logger.removeFilter, block)
        self.enter_context(warnings.catch_warnings())
        warnings.filterwarnings("ignore", LIGHTNINGS_OWN, FutureWarning)

    def ignore(self, warning: str) -> None:
        """Suppress another warning, unless the command is verbose."""
        if self._is_quiet:
            self._ignored.append(warning)
            warnings.filterwarnings("ignore", warning)

    def __reduce__(self) -> tuple[Any, ...]:
        """Leave the filters of this process behind."""
        return _unpickle, (self._is_quiet, self._ignored, get_spawning_popen() is not None)


def _unpickle(is_quiet: bool, ignored: list[str], is_spawned: bool) -> Console:
    console = Console(is_quiet=is_quiet)
    if is_spawned:
        speak_to_any_terminal()
        console.begin()
        for warning in ignored:
            console.ignore(warning)
    return console
