"""A console that shows what a user can act on, and the lines of all plug-ins as one block."""

from __future__ import annotations

import logging
import re
import warnings
from collections.abc import Iterator
from contextlib import contextmanager

from lightning.fabric.utilities import seed
from lightning.pytorch.utilities import rank_zero

from lightning_sgd._preflight import HEADING

END_HEADING = "lightning-sgd, after the last step:"
REPEATED = re.compile(
    r"💡 Tip:"  # other products
    r"|(GPU|TPU) available: False"
    r"|(\[rank: \d+\] )?Seed set to "  # as the config says
    r"|-{20,}\s+distributed_backend="  # the number of ranks stands in our own block
)
"""Beginnings of what Lightning says in every run, whatever the user does."""
LIGHTNINGS_OWN = r".isinstance.treespec, LeafSpec.. is deprecated"
"""A warning about code of Lightning."""
MANY_WORKERS = "The '.*' does not have many workers"
"""Advice that slows down a training whose data are in memory."""


class Block(logging.Filter):
    """Drop what is repeated in every run, and shorten what plug-ins say; ``findings.json`` has all of it."""

    def __init__(self) -> None:
        super().__init__()
        self._heading = ""  # the one above the last line

    def filter(self, record: logging.LogRecord) -> bool:
        """Decide on one message."""
        text = record.getMessage()
        heading = HEADING
        if text.startswith(HEADING):
            self._heading = ""
            lines = [line for line in text.splitlines()[1:] if not line.startswith("  ok ")]
        elif hasattr(record, "brief"):
            lines = [f"  {record.brief}"]
            heading = HEADING if record.moment == "start" else END_HEADING  # type: ignore[attr-defined]  # beside it
        else:
            return REPEATED.match(text) is None
        if lines and heading != self._heading:
            self._heading = heading
            lines.insert(0, heading)
        record.msg, record.args = "\n".join(lines), ()
        return bool(lines)


@contextmanager
def quiet_console() -> Iterator[None]:
    """Leave out, within the block, what a user of the command cannot act on."""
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
