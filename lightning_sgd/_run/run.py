"""The owner of the status, the findings, the folder and the uploads of one ``fit``."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable
from weakref import WeakValueDictionary

from lightning.pytorch import Trainer
from lightning.pytorch.trainer.states import TrainerFn, TrainerStatus
from lightning.pytorch.utilities import rank_zero_info

from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd._lightning.fit_watcher import FitWatcher
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._run._message import advice_lines, closing_lines, is_verbose, start_line
from lightning_sgd._run.earlier_results import EarlierResults, send_earlier_results
from lightning_sgd._run.failure import print_on_any_rank, within_time
from lightning_sgd._run.finding import Finding, capitalized, full_text, sentences
from lightning_sgd._run.folders import findings_folders, is_remote
from lightning_sgd._run.rank_findings import leave_findings, left_findings
from lightning_sgd._run.record import Record, Status
from lightning_sgd._run.trackers import Tracker, tracker_of
from lightning_sgd._system.run_files import FINDINGS
from lightning_sgd._tensors.distributed import gather_texts

if TYPE_CHECKING:
    from lightning_sgd._run.instances import Instance
    from lightning_sgd._run.observer import StepObserver

# By `id` of the trainer. Only its patches keep a run alive.
_RUNS: WeakValueDictionary[int, Run] = WeakValueDictionary()


@runtime_checkable
class _Plugin(Protocol):
    """What a run asks of a ``Reporter``."""

    def _report_failure(self, trainer: Trainer) -> None: ...


class Run:
    """One ``fit`` on one rank, from the first call of :meth:`of` until the Trainer's last hook.

    Every rank has one, and that of rank 0 prints, stores and uploads.

    Attributes:
        observer: That of the steps, if a plug-in has started one.
        patches: Are removed when training ends.
    """

    def __init__(self, trainer: Trainer) -> None:
        self.observer: StepObserver | None = None
        self.patches = Patches()
        self._trainer = trainer
        self._watcher = FitWatcher(trainer, self)
        self._record = Record()
        self._folders: dict[str, EarlierResults] = {}
        self._rank_folder: Path | None = None
        self._findings_of_rank: dict[str, Sequence[Finding]] = {}
        self._reported_failures: set[str] = set()

    @classmethod
    def of(cls, trainer: Trainer) -> Run:
        """Return the run of the current ``fit``. Outside of one, a new run prints and warns, but stores no record.

        Call it before the training loop begins: a forked or spawned rank has no other way to see an error there.
        """
        if (run := _RUNS.get(id(trainer))) is not None:
            return run
        run = cls(trainer)
        if trainer.state.fn == TrainerFn.FITTING and trainer.state.status == TrainerStatus.RUNNING:
            _RUNS[id(trainer)] = run
            run._watcher.attach()
        return run

    @property
    def has_failed(self) -> bool:
        """Whether an exception is ending the run."""
        return self._record.status in (Status.FAILED, Status.INTERRUPTED)

    # Findings.

    def announce_start(
        self,
        instance: Instance,
        message: str,
        *,
        advice: Sequence[Finding] = (),
        warnings: Sequence[Finding] = (),
        is_custom: bool = False,
    ) -> None:
        """Print the essentials of a start message, and store all of it.

        Args:
            warnings: Those of the first measurement. They are not printed again.
        """
        lines = [start_line(instance.name, message, is_custom=is_custom)]
        for finding in advice:
            lines += advice_lines(finding)
        self._record.set_findings(instance, [*advice, *warnings])
        text = sentences(str(message), capitalized(full_text(advice)))
        self._announce(instance.name, "start", text, lines)

    def announce_end(
        self,
        instance: Instance,
        findings: Sequence[Finding],
        *,
        advice: Sequence[Finding] = (),
        overhead: str = "",
        files: str = "",
    ) -> None:
        """Print the essentials of findings, and store all of them.

        Args:
            advice: Findings of the start message that still hold. They are not printed again.
            overhead: A sentence on the time that measuring took, which is only stored.
            files: Where figures and tables were saved.
        """
        note = sentences(overhead, files)
        self._record.set_findings(instance, [*findings, *advice], note)
        text = sentences(full_text(findings), note)
        self._announce(instance.name, "end", text, closing_lines(instance.name, findings, files))

    def record_warnings(self, instance: Instance, findings: Sequence[Finding]) -> None:
        """Store and upload the findings of a plug-in while the run continues."""
        self._record.set_findings(instance, findings)
        self._store(uploads=True)

    def record_figure(self, key: str, file: str) -> None:
        """Store where a figure is, under a key that begins like the metrics that it belongs to."""
        self._record.figures[key] = file if is_remote(file) else str(Path(file).absolute())
        self._store()

    def record_events(self, events: Sequence[Mapping[str, Any]]) -> None:
        """Store all joins and losses of replicas so far."""
        self._record.events = list(events)
        self._store()

    def record_measurements(self, source: str, values: Mapping[str, float]) -> None:
        """Keep inputs of ``lightning-sgd plan``, which are stored with the next message."""
        self._record.run |= {f"{source}/{key}": x for key, x in values.items() if math.isfinite(x)}

    def _announce(self, name: str, moment: str, text: str, lines: list[str]) -> None:
        if printed := f"{name}: {text}" if is_verbose() else "\n".join(lines):
            rank_zero_info(printed, extra={"moment": moment})
        self._record.plugins[name][moment] = text
        self._store()

    # Findings of single ranks, which cannot communicate after an exception.

    def share_folder(self) -> None:
        """Tell all ranks where to leave their findings, while they can communicate; a collective."""
        folders = self._record_folders() if self._trainer.world_size > 1 else []
        own = str(Path(folders[0]).absolute()) if folders else ""
        shared = gather_texts(self._trainer, own)[0]
        self._rank_folder = Path(shared) if shared else None

    def announce_for_rank(self, name: str, findings: Sequence[Finding]) -> None:
        """Print what only this rank has found, and leave it for rank 0 and the report."""
        print_on_any_rank("\n".join(closing_lines(name, findings)))
        self._findings_of_rank[name] = findings
        if (folder := self._rank_folder) is not None:
            with self.reporting(f"The findings of this rank cannot be written to {folder}"):
                leave_findings(folder, self._trainer.global_rank, self._findings_of_rank)

    def findings_of_other_ranks(self, name: str) -> list[Finding]:
        """Return what they have left for a plug-in so far."""
        return [] if self._rank_folder is None else left_findings(self._rank_folder, name)

    # The folder and the trackers, on rank 0.

    def folder(self, path: str) -> EarlierResults:
        """Return a folder for the files of this run."""
        path = path.rstrip("/") if is_remote(path) else str(Path(path))
        return self._folders.setdefault(path, EarlierResults(path))

    def moved_results(self) -> list[EarlierResults]:
        """Return the folders in which this run has moved an earlier one."""
        return [each for each in self._folders.values() if each.target]

    def upload(self, send: Callable[[Tracker], None]) -> None:
        """Send something to the tracker of each logger, and warn once for each that fails."""
        for logger in self._trainer.loggers:
            with self.reporting(f"{type(logger).__name__} did not take all results"):
                send(tracker_of(logger, self._trainer.global_step))

    def upload_file(self, name: str, content: bytes) -> None:
        """Store a file with the run of each tracker."""
        self.upload(lambda tracker: tracker.add_file(name, content))

    @contextmanager
    def reporting(self, failure: str) -> Iterator[None]:
        """Turn errors in the block into one warning per run, so that a reporting failure never stops training.

        Args:
            failure: Description of what failed. It starts the warning.
        """
        try:
            yield
        except Exception as error:  # loggers and remote file systems raise errors of their own
            if failure not in self._reported_failures:
                self._reported_failures.add(failure)
                reason = " ".join(str(error).split())
                effect = "" if self.has_failed else "; training continues"
                warn_at_user_line(f"{failure}{effect}. {type(error).__name__}: {reason}")

    def _record_folders(self) -> list[str]:
        folders = []
        if self._trainer.is_global_zero:
            with self.reporting("The logger did not name the folder of the run"):
                folders = findings_folders(self._trainer)
        return folders

    def _store(self, *, uploads: bool = False) -> None:
        """Write the record. The first one also goes to the trackers, where it replaces that of an earlier run."""
        record = self._record
        if record.status is Status.PENDING or not (record.plugins and self._trainer.is_global_zero):
            return
        is_first = "started" not in record.run
        if is_first:
            record.begin(self._trainer)
            self.upload(self._note_tracker)
        for folder in self._record_folders():
            with self.reporting(f"{FINDINGS} cannot be written to {folder}"):
                self.folder(folder).save(FINDINGS, record.encode())
        if is_first:
            for earlier in self.moved_results():
                self.upload(partial(send_earlier_results, earlier.target))
        if is_first or uploads:
            self.upload(lambda tracker: tracker.add_summary(record.summary()))
            self.upload(lambda tracker: tracker.add_file(FINDINGS, record.encode()))

    def _note_tracker(self, tracker: Tracker) -> None:
        if tracker.run_name:
            self._record.trackers.append(tracker.run_name)

    # The course of the fit, as its watcher tells it.

    def begin_training(self) -> None:
        """Mark the run as running."""
        if self._record.status is Status.PENDING:
            self._record.status = Status.RUNNING
            self._store()

    def end_training(self) -> None:
        """Mark the run as finished."""
        self._stop_observing()
        if self._record.status is Status.RUNNING:
            self._record.end(self._trainer.global_step)
            self._store(uploads=True)

    def fail(self, error: BaseException) -> None:
        """Note the first error."""
        if not self.has_failed:
            self._record.end(self._trainer.global_step, error)

    def close(self) -> None:
        """Let the plug-ins report after an error, and end the run."""
        try:
            self.end_training()
            if self.has_failed:
                within_time(self._report_failure)
        finally:
            del _RUNS[id(self._trainer)]

    def _stop_observing(self) -> None:
        self.patches.remove()
        self.observer = None

    def _report_failure(self) -> None:
        for plugin in self._plugins():
            # A filter may turn a warning into an error, which must not cost the others their findings.
            with suppress(Warning):
                plugin._report_failure(self._trainer)
        self._store(uploads=True)

    def _plugins(self) -> list[_Plugin]:
        plugins = *self._trainer.callbacks, self._trainer.strategy  # type: ignore[attr-defined]  # set by a connector
        return [each for each in plugins if isinstance(each, _Plugin)]
