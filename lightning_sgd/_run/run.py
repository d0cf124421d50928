"""The owner of the status, the findings, the folder and the uploads of one ``fit``."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from copy import deepcopy
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable
from weakref import WeakValueDictionary

from lightning.pytorch import Trainer
from lightning.pytorch.trainer.states import TrainerFn, TrainerStatus
from lightning.pytorch.utilities import rank_zero_info

from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd._lightning.bases import TrainerDDPStrategy
from lightning_sgd._lightning.fit_watcher import FitWatcher
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._run.earlier_results import EarlierResults
from lightning_sgd._run.failure import Deadline, print_on_any_rank, sigterm_postponed
from lightning_sgd._run.finding import Finding, capitalized, full_text, sentences
from lightning_sgd._run.folders import findings_folders, is_remote
from lightning_sgd._run.message import (
    Message,
    MessageLike,
    advice_lines,
    closing_lines,
    is_verbose,
    start_lines,
)
from lightning_sgd._run.rank_findings import leave_findings, left_findings
from lightning_sgd._run.record import Record, Status
from lightning_sgd._run.trackers import Tracker
from lightning_sgd._run.uploads import Uploads
from lightning_sgd._system.run_files import FINDINGS
from lightning_sgd._system.terminal import printable
from lightning_sgd._tensors.distributed import gather_texts

if TYPE_CHECKING:
    from lightning_sgd._run.instances import Instance
    from lightning_sgd._run.observer import StepObserver
    from lightning_sgd._run.reporter import Reporter

# By `id` of the trainer. Only its patches keep a run alive.
_RUNS: WeakValueDictionary[int, Run] = WeakValueDictionary()


@runtime_checkable
class _Plugin(Protocol):
    """What a run asks of a plug-in with findings; ``HasFindings`` describes the hooks."""

    _reporter: Reporter

    def _findings_so_far(self, trainer: Trainer) -> list[Finding]: ...

    def _findings_of_rank(self, trainer: Trainer) -> list[Finding]: ...

    def _report_from_checkpoint(self, trainer: Trainer) -> None: ...


class Run:
    """One ``fit`` on one rank, from the first call of :meth:`of` until the Trainer's last hook.

    Every rank has one, and that of rank 0 prints, stores and uploads.

    Attributes:
        has_no_steps: Whether it resumes a run that had finished. Metrics and files are then left as they are.
        observer: That of the steps, if a plug-in has started one.
        patches: Are removed when training ends.
        prepare_training: Is called after a checkpoint has been restored, and before the hooks ``on_train_start``.
        uploads: To be used on rank 0.
    """

    def __init__(self, trainer: Trainer) -> None:
        self.has_no_steps = False
        self.observer: StepObserver | None = None
        self.patches = Patches()
        self.prepare_training: Callable[[Trainer], None] | None = None
        self.uploads = Uploads(trainer, self.reporting)
        self._trainer = trainer
        self._watcher = FitWatcher(trainer, self)
        self._record = Record()
        self._folders: dict[str, EarlierResults] = {}
        self._rank_folder: Path | None = None
        self._findings_of_rank: dict[str, Sequence[Finding]] = {}
        self._reported_failures: set[str] = set()
        self._saved_warnings: dict[str, Any] = {}
        self._deadline: Deadline | None = None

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

    @property
    def saves_files(self) -> bool:
        """Whether plug-ins save their figures and tables; the same on all ranks."""
        return not (self.has_no_steps or getattr(self._trainer, "fast_dev_run", False))

    def has_time(self) -> bool:
        """Return whether findings may load another sample; they hold an exception back only until a deadline."""
        return self._deadline is None or self._deadline.allows_more()

    # Findings.

    def announce_start(
        self,
        instance: Instance,
        message: MessageLike,
        *,
        lines: Sequence[str] = (),
        advice: Sequence[Finding] = (),
        warnings: Sequence[Finding] = (),
    ) -> None:
        """Print the essentials of a start message, and store all of it.

        Args:
            lines: Continue the message, and are printed whole.
            warnings: Those of the first measurement. They are not printed again.
        """
        message = Message.of(message).printable()
        lines = [printable(line) for line in lines]
        printed = start_lines(instance.name, message)
        printed += [f"  {line}" for line in lines]
        for finding in advice:
            printed += advice_lines(finding)
        self._record.plugins[instance.name] = {}  # the trial of a finder may have ended before
        self._record.set_findings(instance, [*advice, *warnings])
        text = sentences(str(message), *lines, capitalized(full_text(advice)))
        self._announce(instance.name, "start", text, printed)
        self._store(uploads=bool(advice))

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
        self._store()

    def record_warnings(self, instance: Instance, findings: Sequence[Finding]) -> None:
        """Store and upload the findings of a plug-in while the run continues."""
        self._record.set_findings(instance, findings)
        self._store(uploads=True)

    def saved_warnings(self, name: str) -> list[Finding]:
        """Return the warnings that a plug-in had when the checkpoint was saved."""
        return [Finding(**fields) for fields in self._saved_warnings.get(name, ())]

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
            # A log file cannot take the lone surrogates of a path that is not UTF-8.
            rank_zero_info(
                printed.encode(errors="backslashreplace").decode(), extra={"moment": moment}
            )
        self._record.plugins[name][moment] = text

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

    # Storing, on rank 0.

    def folder(self, path: str) -> EarlierResults:
        """Return a folder for the files of this run."""
        path = path.rstrip("/") if is_remote(path) else str(Path(path))
        return self._folders.setdefault(path, EarlierResults(path))

    def moved_results(self) -> list[EarlierResults]:
        """Return the folders in which this run has moved an earlier one."""
        return [each for each in self._folders.values() if each.target]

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

    @property
    def _has_record(self) -> bool:
        """Whether this rank has something to store. A run without plug-ins may only use the folder."""
        is_begun = self._record.status is not Status.PENDING
        has_content = bool(self._record.plugins or self._plugins())
        return is_begun and has_content and self._trainer.is_global_zero

    def _store(self, *, uploads: bool = False) -> None:
        """Write the record. The first one also goes to the trackers, where it replaces that of an earlier run."""
        self._write()
        if (uploads or not self.uploads.has_begun) and not self.has_failed:  # else `close` uploads
            self._upload_record()

    def _write(self) -> None:
        if not self._has_record:
            return
        if "started" not in self._record.run:
            self._record.begin(self._trainer)
            self._record.trackers = self.uploads.run_names()
        for folder in self._record_folders():
            with self.reporting(f"{FINDINGS} cannot be written to {folder}"):
                self.folder(folder).save(FINDINGS, self._record.encode())

    def _upload_record(self) -> None:
        if not self._has_record:
            return
        if not self.uploads.has_begun:
            earlier = [each.target for each in self.moved_results()]
            self.uploads.begin(earlier, self.patches, self._before_tracker_ends)
        self.uploads.send_record(self._record)

    def _before_tracker_ends(self, tracker: Tracker) -> None:
        """Send the last record now, if the user ends the tracker's run in one of the last hooks."""
        trainer = self._trainer
        callbacks = [each for each in self._plugins() if not isinstance(each, TrainerDDPStrategy)]
        is_last_hook = self._watcher.is_in("on_train_end")
        if self.has_failed:
            self._report_failure()
        elif is_last_hook and not any(each._reporter.is_running for each in callbacks):
            record = deepcopy(self._record)
            strategy = trainer.strategy
            if isinstance(strategy, _Plugin):  # its closing message follows the module's hook
                strategy._reporter.add_to_record(trainer, record, strategy._findings_so_far)
            record.end(trainer.global_step)
            self.uploads.send_record_to(tracker, record)
        else:
            return  # findings are still to come, and their upload warns
        tracker.is_closed = True

    # The course of the fit, as its watcher tells it.

    def begin_training(self) -> None:
        """Mark the run as running."""
        if self._record.status is Status.PENDING:
            if self.prepare_training is not None:
                self.prepare_training(self._trainer)
            self._record.status = Status.RUNNING
            self._store()

    def end_training(self) -> None:
        """Mark the run as finished. Hooks that read or copy the record follow, and so may an error."""
        if self._record.status is Status.PENDING and self._trainer.global_step > 0:
            self._report_without_steps()
        self._finish()

    def fail(self, error: BaseException) -> None:
        """Mark the run as failed before any hook can block or raise. Uploads would delay the checkpoints."""
        if not self.has_failed:
            self._record.end(self._trainer.global_step, error)
            # Nothing may replace the error, not even a warning that a filter raises.
            with suppress(Exception):
                self._write()

    def close(self) -> None:
        """Let the plug-ins report after an error, and end the run."""
        try:
            self._finish()
            if self.has_failed:
                self._report_failure()
        finally:
            del _RUNS[id(self._trainer)]

    def state_dict(self) -> dict[str, Any]:
        """Return the warnings so far by plug-in, for a ``fit`` that resumes this run after its last step."""
        return self._record.warnings()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        self._saved_warnings = state

    def _finish(self) -> None:
        self.patches.remove()
        self.observer = None
        if self._record.status is Status.RUNNING:
            self._record.end(self._trainer.global_step)
            self._store(uploads=True)

    def _report_without_steps(self) -> None:
        """Make the findings of a finished run again, as Lightning calls no hook of training when it resumes one."""
        self.has_no_steps = True
        for plugin in self._plugins():
            plugin._reporter.report_without_steps(self._trainer, plugin._report_from_checkpoint)
        step = self._trainer.global_step
        folders = self._record_folders()
        if not (folders and all(self._record.repeats(folder, step) for folder in folders)):
            self._record.status = Status.RUNNING

    def _report_failure(self) -> None:
        deadline = Deadline()
        self._deadline = deadline
        with sigterm_postponed():
            if deadline.wait_for(self._trainer.strategy.root_device):
                for plugin in self._plugins():
                    with suppress(Exception):  # as in `fail`
                        plugin._reporter.report_failure(
                            self._trainer, plugin._findings_so_far, plugin._findings_of_rank
                        )
            if deadline.was_missed:
                print_on_any_rank(deadline.describe())
            with suppress(Exception):
                self._upload_record()

    def _plugins(self) -> list[_Plugin]:
        plugins = *self._trainer.callbacks, self._trainer.strategy  # type: ignore[attr-defined]  # set by a connector
        return [each for each in plugins if isinstance(each, _Plugin)]
