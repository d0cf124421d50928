"""Console filtering: hide routine messages and group plug-in messages into one block."""

from __future__ import annotations

import logging
import re
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from textwrap import indent

from lightning.fabric.utilities import seed
from lightning.pytorch.utilities import rank_zero

from lightning_sgd._run.preflight import HEADING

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
        if heading := getattr(record, "heading", None):
            self._heading = heading
        elif moment := getattr(record, "moment", None):
            heading = HEADING if moment == "start" else END_HEADING
            above = "" if heading == self._heading else f"{heading}\n"
            record.msg, record.args, self._heading = above + indent(text, "  "), (), heading
        return REPEATED.match(text) is None


@contextmanager
def quiet_console() -> Iterator[None]:
    """Suppress non-actionable messages within the context."""
    block = Block()
    loggers = [logging.getLogger(module.__name__) for module in (rank_zero, seed)]
    for logger in loggers:
        logger.addFilter(block)
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", LIGHTNINGS_OWN, FutureWarning)
            yield
    finally:
        for logger in loggers:
            logger.removeFilter(block)
