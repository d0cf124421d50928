"""Print and store the messages and findings of a plug-in, and keep several instances of one class apart."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict
from fnmatch import fnmatchcase
from itertools import takewhile
from typing import Any, ClassVar, TypeAlias

from lightning.pytorch import Trainer
from lightning.pytorch.utilities import rank_zero_info

from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd._run.finding import Finding, by_severity, full_text
from lightning_sgd._run.instances import Instance, numbered_key
from lightning_sgd._run.log import keep_metrics
from lightning_sgd._run.message import MessageLike
from lightning_sgd._run.rank_findings import merged
from lightning_sgd._run.record import Record
from lightning_sgd._run.run import Run
from lightning_sgd._run.worker_results import WorkerResults

FindingsOf: TypeAlias = Callable[[Trainer], Sequence[Finding]]

LOST = Finding(
    severity="warning",
    code="results_lost",
    summary="the results of the ranks have not reached this process.",
    action="Read findings.json in the run's folder. For the next run, free space in the temporary folder, or set "
    "TMPDIR to another one.",
)


class ResultStore:
    """The findings of one plug-in, which return from a forked or spawned rank together with its state.

    Attributes:
        state: What the plug-in has measured or averaged there.
    """

    def __init__(self) -> None:
        self.state = WorkerResults()
        self._findings: tuple[Finding, ...] = ()
        self._sent_findings = WorkerResults()

    def read(self) -> tuple[Finding, ...]:
        """Return the latest findings."""
        if self.state.is_in_worker:
            return self._findings
        if (results := self._sent_findings.take()) is not None:
            self._findings = tuple(Finding(**fields) for fields in results.get("findings", ()))
        self.state.peek()
        is_lost = self._sent_findings.is_lost or self.state.is_lost
        return (LOST, *self._findings) if is_lost else self._findings

    def write(self, trainer: Trainer, findings: Sequence[Finding]) -> None:
        """Replace the findings, here and in the main process of this node."""
        self._findings = by_severity(findings)
        _send_back(trainer, self._sent_findings, {"findings": list(map(asdict, self._findings))})

    def clear(self, trainer: Trainer) -> None:
        """Begin a ``fit`` without findings. The state stays, since an average outlasts a ``fit`` that fails."""
        self.state.is_lost = False
        self.write(trainer, ())

    def leave_state(self, trainer: Trainer, state: dict[str, Any]) -> None:
        """Replace the state that the main process of this node has yet to take."""
        _send_back(trainer, self.state, state)


def _send_back(trainer: Trainer, sent: WorkerResults, results: dict[str, Any]) -> None:
    """Leave results in a rank. Neither there nor in the main process may earlier ones pass for them."""
    sent.discard()
    if trainer.local_rank == 0:
        with Run.of(trainer).reporting("Results cannot be passed to the main process"):
            try:
                sent.leave(results)
            except BaseException:
                sent.withdraw()
                raise


class Reporter:
    """The messages, findings and metric names of one plug-in, which holds it as ``_reporter``.

    It keeps no reference to the plug-in, so that one with a copy of the weights is freed without delay.

    Attributes:
        store: The findings, and the state that returns from a forked or spawned rank.
        is_running: Whether the start message is printed, and the closing one is not.
        early_warnings: Those that were stored when they were found. The closing findings replace them.
        own_keys: The metrics that the plug-in logs in this run; ``None`` while they may be any of its ``metric_keys``.
    """

    def __init__(self, plugin: object) -> None:
        self.store = ResultStore()
        self.is_running = False
        self.early_warnings: Sequence[Finding] = ()
        self.own_keys: frozenset[str] | None = None
        shared_name = plugin._message_name if isinstance(plugin, HasFindings) else ""
        self._class_name = shared_name or type(plugin).__name__
        self._key_patterns = frozenset[str](getattr(plugin, "metric_keys", ()))
        is_ours = type(plugin).__module__.startswith("lightning_sgd.")
        self._is_known_to_report = is_ours or bool(shared_name)
        # Those of the trainer's last `fit`, if this one continues it. They stay if no step is left.
        self._continued_findings: Sequence[Finding] | None = None

    def begin_fit(self, trainer: Trainer) -> None:
        """Forget the last run."""
        Run.of(trainer)  # watches the fit from here on
        is_continued = trainer.global_step > 0 and trainer.ckpt_path is None
        self._continued_findings = self.store.read() if is_continued else None
        self.store.clear(trainer)
        self.own_keys = None
        self.is_running = False
        self.early_warnings = ()

    def announce_start(
        self, trainer: Trainer, message: MessageLike, *, advice: Sequence[Finding] = ()
    ) -> None:
        """Print and store the start message. Its advice stays a finding, unless one with the same code follows."""
        self.is_running = True
        warnings = self.early_warnings
        self.store.write(trainer, [*advice, *warnings])
        instance = self.instance(trainer)
        Run.of(trainer).announce_start(instance, message, advice=advice, warnings=warnings)

    def report(
        self,
        trainer: Trainer,
        findings: Sequence[Finding],
        *,
        overhead: str = "",
        files: str = "",
        closes: bool = True,
    ) -> None:
        """Print and store findings as the closing message.

        Args:
            closes: Whether no findings follow. Otherwise these last beside the later ones.
        """
        earlier = self._lasting_findings() if closes else self.store.read()
        advice = _with_other_codes(earlier, findings)
        self.is_running = not closes
        self.store.write(trainer, [*findings, *advice])
        Run.of(trainer).announce_end(
            self.instance(trainer), findings, advice=advice, overhead=overhead, files=files
        )

    # Findings that cannot wait for the end.

    def warn_now(self, trainer: Trainer, finding: Finding) -> None:
        """Store a warning and issue it on rank 0, unless this run has had one with its code."""
        if trainer.is_global_zero and not self.has_warned_of(finding.code):
            self.store_warnings(trainer, [*self.early_warnings, finding])
            warn_at_user_line(f"{self._class_name} found that {full_text([finding])}")

    def report_now(self, trainer: Trainer, finding: Finding) -> None:
        """Store a finding of any severity, and show it on rank 0."""
        if finding.severity == "warning":
            self.warn_now(trainer, finding)
        elif trainer.is_global_zero:
            self.store_warnings(trainer, [*self.early_warnings, finding])
            rank_zero_info(f"{self._class_name}: {finding.summary}")

    def has_warned_of(self, code: str) -> bool:
        """Return whether this run has had an early warning with this code; known on rank 0."""
        return any(each.code == code for each in self.early_warnings)

    def store_warnings(self, trainer: Trainer, warnings: Sequence[Finding]) -> None:
        """Store all warnings so far on rank 0, for a job that is killed. New wording alone is not written."""
        known = [(each.code, each.values) for each in self.early_warnings]
        if not trainer.is_global_zero or all((x.code, x.values) in known for x in warnings):
            return
        findings = [*self._lasting_findings(), *warnings]
        self.early_warnings = tuple(warnings)
        self.store.write(trainer, findings)
        Run.of(trainer).record_warnings(self.instance(trainer), findings)

    def _lasting_findings(self) -> list[Finding]:
        return [each for each in self.store.read() if each not in self.early_warnings]

    # Runs that do not reach `on_train_end`. The functions are the hooks of :class:`HasFindings`.

    def report_failure(self, trainer: Trainer, so_far: FindingsOf, of_rank: FindingsOf) -> None:
        """Report what was measured before an exception, unless the closing message has done so."""
        if not self.is_running:
            return
        run = Run.of(trainer)
        name = self.instance(trainer).name
        with run.reporting(f"{name} has no closing findings"):
            if trainer.is_global_zero:
                own = [*so_far(trainer), *of_rank(trainer)]
                findings = merged(own + run.findings_of_other_ranks(name))
                if findings := [each for each in findings if _is_worth_telling(trainer, each)]:
                    self.report(trainer, findings)
            elif findings := list(of_rank(trainer)):
                self.store.write(trainer, findings)
                run.announce_for_rank(name, findings)

    def report_without_steps(
        self, trainer: Trainer, from_checkpoint: Callable[[Trainer], None]
    ) -> None:
        """Report on a run that had finished before this ``fit``."""
        with Run.of(trainer).reporting(f"{self.instance(trainer).name} has no closing findings"):
            if self._continued_findings is None:  # on all ranks or on none
                from_checkpoint(trainer)
            elif self._continued_findings:
                self.report(trainer, self._continued_findings)

    def report_restored(self, trainer: Trainer, restored: Sequence[Finding]) -> None:
        """Report on rank 0 what a checkpoint shows, with the warnings that it has saved."""
        saved = Run.of(trainer).saved_warnings(self.instance(trainer).name)
        if findings := [*restored, *_with_other_codes(saved, restored)]:
            self.report(trainer, findings)

    def add_to_record(self, trainer: Trainer, record: Record, so_far: FindingsOf) -> None:
        """Enter what the closing message would say now, on rank 0."""
        instance = self.instance(trainer)
        with Run.of(trainer).reporting(f"{instance.name} has no findings for the trackers"):
            findings = so_far(trainer)
            advice = _with_other_codes(self._lasting_findings(), findings)
            record.set_findings(instance, [*findings, *advice])

    # Several instances.

    def instance(self, trainer: Trainer) -> Instance:
        """Return the names under which the results are stored."""
        earlier = self._earlier_reporters(trainer)
        suffix = f"_{len(earlier) + 1}" if earlier else ""
        is_name_taken = any(each._class_name == self._class_name for each in earlier)
        name = self._class_name + suffix if is_name_taken else self._class_name
        if self._is_known_to_report:
            return Instance(name, suffix)
        keys = sorted(numbered_key(key, suffix) for key in self.own_keys or ())
        return Instance(name, suffix, keys)

    def under_own_keys(
        self, trainer: Trainer, values: Mapping[str, float], *, is_complete: bool = True
    ) -> Mapping[str, float]:
        """Return metrics under the keys of this instance; ``is_complete`` unless later steps will add keys.

        A later instance numbers its keys. It also keeps each plain key that no earlier one logs, such as that of
        another layer.
        """
        if values and is_complete:
            self.own_keys = frozenset(values).union(self.own_keys or ())
        earlier = self._earlier_reporters(trainer)
        if not earlier:
            return values
        suffix = self.instance(trainer).suffix
        renamed = {numbered_key(key, suffix): value for key, value in values.items()}
        for key, value in values.items():
            if not any(each._may_log(key) for each in earlier):
                renamed[key] = value
            elif all(each.own_keys is None for each in earlier):
                keep_metrics(trainer, {key: value})  # EarlyStopping fails without a value
        return renamed

    def _may_log(self, key: str) -> bool:
        if self.own_keys is None:
            return any(fnmatchcase(key, pattern) for pattern in self._key_patterns)
        return key in self.own_keys

    def _earlier_reporters(self, trainer: Trainer) -> list[Reporter]:
        """Return those of the callbacks before this one that have its name or its metrics."""
        callbacks: list[object] = trainer.callbacks  # type: ignore[attr-defined]  # set by a connector
        reporters = [getattr(each, "_reporter", None) for each in callbacks]
        earlier = list(takewhile(lambda each: each is not self, reporters))
        if len(earlier) == len(reporters):  # a strategy
            return []
        return [
            each
            for each in earlier
            if isinstance(each, Reporter)
            and (each._class_name == self._class_name or self._key_patterns & each._key_patterns)
        ]


class HasFindings:
    """The base of strategies and training callbacks with findings, whose constructor creates ``_reporter``.

    It has the defaults of the hooks that a :class:`Run` calls. ``Monitor`` implements them by itself.
    """

    _reporter: Reporter
    _message_name: ClassVar[str] = ""
    """The name in messages, if subclasses share it; otherwise that of the class."""

    @property
    def findings(self) -> tuple[Finding, ...]:
        """What the last ``fit`` has found, most severe first."""
        return self._reporter.store.read()

    def _findings_so_far(self, trainer: Trainer) -> list[Finding]:  # noqa: ARG002  # for subclasses
        """Return on rank 0 what was measured before an exception, without a collective or a pass."""
        return []

    def _findings_of_rank(self, trainer: Trainer) -> list[Finding]:  # noqa: ARG002  # for subclasses
        """Return on each rank what only it had seen before an exception; see ``Run.share_folder``."""
        return []

    def _report_from_checkpoint(self, trainer: Trainer) -> None:
        """Give the closing message of the run that has saved the checkpoint; called on all ranks."""
        if trainer.is_global_zero:
            self._reporter.report_restored(trainer, self._restored_findings(trainer))

    def _restored_findings(self, trainer: Trainer) -> list[Finding]:
        """Return on rank 0 what the restored state shows, although ``on_train_start`` has not been called."""
        return self._findings_so_far(trainer)


def _with_other_codes(earlier: Sequence[Finding], later: Sequence[Finding]) -> list[Finding]:
    codes = {finding.code for finding in later}
    return [each for each in earlier if each.code not in codes]


def _is_worth_telling(trainer: Trainer, finding: Finding) -> bool:
    """Keep the lines above a traceback free of plug-ins that have nothing to say."""
    has_result = trainer.global_step > 0 and finding.code != "not_measured"
    return has_result or finding.severity == "warning"
