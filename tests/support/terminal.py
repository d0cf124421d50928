"""What a plug-in may print."""

from __future__ import annotations

import logging
import re

from lightning.pytorch import Callback

PATH = re.compile(r" (?:[A-Z]:)?[/\\]\S+$")


def check_layout(start, end, num_findings=1):
    """One line at the start and at most two for each finding, of at most 120 characters without a path."""
    assert len(start.splitlines()) == 1, start
    assert len(end.splitlines()) <= 2 * num_findings, end
    for line in (start, *end.splitlines()):
        assert len(PATH.sub("", line)) <= 120, line


class Transcript(Callback):
    """Writes what rank 0 prints to a file, also from another process."""

    def __init__(self, file):
        self.file = file

    def setup(self, trainer, pl_module, stage):
        logger = logging.getLogger("lightning.pytorch.utilities.rank_zero")
        self.level, self.handler = logger.level, logging.FileHandler(self.file, encoding="utf-8")
        logger.setLevel(logging.INFO)
        logger.addHandler(self.handler)

    def teardown(self, trainer, pl_module, stage):
        logger = logging.getLogger("lightning.pytorch.utilities.rank_zero")
        logger.setLevel(self.level)
        logger.removeHandler(self.handler)
        self.handler.close()

    def of(self, name):
        """The messages of one plug-in, with their second lines."""
        return re.findall(rf"^{name}: .*(?:\n  .*)*", self.file.read_text("utf-8"), re.MULTILINE)
