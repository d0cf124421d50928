"""Send the results of one run to all its trackers, on rank 0. A tracker that fails costs one warning."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING

from lightning_sgd._run.earlier_results import send_earlier_results
from lightning_sgd._run.trackers import Tracker, tracker_of
from lightning_sgd._system.run_files import FINDINGS

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    from lightning.pytorch import Trainer

    from lightning_sgd._lightning.patches import Patches
    from lightning_sgd._run.record import Record


class Uploads:
    """The trackers of a run.

    Args:
        reporting: Turns the errors of a block into one warning, which begins with its argument.
    """

    def __init__(
        self, trainer: Trainer, reporting: Callable[[str], AbstractContextManager[None]]
    ) -> None:
        self.has_begun = False
        self._trainer = trainer
        self._reporting = reporting
        self._trackers: dict[int, Tracker] = {}  # by `id` of the logger

    def run_names(self) -> list[str]:
        """Return the runs of the trackers that a later ``fit`` may share."""
        names = []
        self.send(lambda tracker: names.append(tracker.run_name))
        return list(filter(None, names))

    def begin(
        self, earlier: Iterable[str], patches: Patches, before_end: Callable[[Tracker], None]
    ) -> None:
        """Keep the results that the first record will replace.

        Args:
            earlier: The numbered folders to which they were moved.
            before_end: Is called before the user ends the run of a tracker.
        """
        self.has_begun = True
        self.send(lambda tracker: tracker.watch_end(patches, partial(before_end, tracker)))
        for folder in earlier:
            self.send(partial(send_earlier_results, folder))

    def send(self, upload: Callable[[Tracker], None]) -> None:
        """Make an upload to each tracker that has not failed slowly."""
        for tracker in self._open_trackers():
            if not tracker.is_slow:
                self._send_to(tracker, upload)

    def send_file(self, name: str, content: bytes) -> None:
        """Store a file with the run of each tracker."""
        self.send(lambda tracker: tracker.add_file(name, content))

    def send_record(self, record: Record) -> None:
        """Replace the findings and the status in each tracker."""
        for tracker in self._open_trackers():
            self.send_record_to(tracker, record)

    def send_record_to(self, tracker: Tracker, record: Record) -> None:
        """Replace them in one. Its summary is tried in any case, since files often go to another server."""
        self._send_to(tracker, lambda each: each.add_summary(record.summary()))
        if not tracker.is_slow:
            self._send_to(tracker, lambda each: each.add_file(FINDINGS, record.encode()))

    def _send_to(self, tracker: Tracker, upload: Callable[[Tracker], None]) -> None:
        with self._reporting(f"{type(tracker.logger).__name__} did not take all results"):
            tracker.send(upload)

    def _open_trackers(self) -> list[Tracker]:
        trackers = []
        for logger in self._trainer.loggers:  # a Tuner replaces them for its trials
            if id(logger) not in self._trackers:
                self._trackers[id(logger)] = tracker_of(logger, self._trainer)
            trackers.append(self._trackers[id(logger)])
        return [each for each in trackers if not each.is_closed]
