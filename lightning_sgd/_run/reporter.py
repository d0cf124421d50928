"""The base of callbacks and strategies that have findings. It keeps several instances of one class apart."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from fnmatch import fnmatchcase
from itertools import takewhile
from typing import Any, ClassVar, cast

from lightning.pytorch import Trainer
from lightning.pytorch.utilities import rank_zero_info

from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd._run._message import MessageLike
from lightning_sgd._run.finding import Finding, by_severity, full_text
from lightning_sgd._run.instances import Instance, numbered_key
from lightning_sgd._run.log import keep_metrics
from lightning_sgd._run.rank_findings import merged
from lightning_sgd._run.record import Record
from lightning_sgd._run.run import Run
from lightning_sgd._run.worker_results import WorkerResults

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
    """A plug-in with a start message and findings. Its constructor creates ``_result_store``."""

    _result_store: ResultStore
    _message_name: ClassVar[str] = ""
    """The name in messages, if subclasses share it; otherwise that of the class."""
    _own_keys: frozenset[str] | None = None
    """The metrics that it logs in this run; ``None`` while they may be any of ``metric_keys``."""
    _is_running = False
    """Whether it has printed its start message, and not yet its closing one."""
    _early_warnings: Sequence[Finding] = ()
    """Those that were stored when they were found. The closing findings replace them."""
    _continued_findings: Sequence[Finding] | None = None
    """Those of the trainer's last ``fit``, if this one continues it. They stay if no step is left."""

    @property
    def findings(self) -> tuple[Finding, ...]:
        """What the last ``fit`` has found, most severe first."""
        if "findings" in vars(self):
            return cast("tuple[Finding, ...]", vars(self)["findings"])
        return self._result_store.read()

    @findings.setter
    def findings(self, value: Any) -> None:
        # A subclass that was written for an earlier release may have an attribute of this name.
        vars(self)["findings"] = value

    def _clear_findings(self, trainer: Trainer) -> None:
        """Forget the last run, when a ``fit`` begins."""
        Run.of(trainer)  # watches the fit from here on
        is_continued = trainer.global_step > 0 and trainer.ckpt_path is None
        self._continued_findings = self._result_store.read() if is_continued else None
        self._result_store.clear(trainer)
        self._own_keys = None
        self._is_running = False
        self._early_warnings = ()

    def _announce_start(
        self,
        trainer: Trainer,
        message: MessageLike,
        *,
        advice: Sequence[Finding] = (),
        is_custom: bool = False,
    ) -> None:
        """Print and store the start message. Its advice stays a finding, unless one with the same code follows."""
        self._is_running = True
        warnings = self._early_warnings
        self._result_store.write(trainer, [*advice, *warnings])
        instance = self._instance(trainer)
        Run.of(trainer).announce_start(
            instance, message, advice=advice, warnings=warnings, is_custom=is_custom
        )

    def _warn_now(self, trainer: Trainer, finding: Finding) -> None:
        """Store a warning and issue it on rank 0, unless this run has had one with its code."""
        if trainer.is_global_zero and not self._has_warned_of(finding.code):
            self._store_warnings(trainer, [*self._early_warnings, finding])
            warn_at_user_line(f"{self._class_name} found that {full_text([finding])}")

    def _report_now(self, trainer: Trainer, finding: Finding) -> None:
        """Store a finding of any severity, and show it on rank 0."""
        if finding.severity == "warning":
            self._warn_now(trainer, finding)
        elif trainer.is_global_zero:
            self._store_warnings(trainer, [*self._early_warnings, finding])
            rank_zero_info(f"{self._class_name}: {finding.summary}")

    def _has_warned_of(self, code: str) -> bool:
        return any(each.code == code for each in self._early_warnings)

    def _store_warnings(self, trainer: Trainer, warnings: Sequence[Finding]) -> None:
        """Store all warnings so far on rank 0, for a job that is killed. New wording alone is not written."""
        known = [(each.code, each.values) for each in self._early_warnings]
        if not trainer.is_global_zero or all((x.code, x.values) in known for x in warnings):
            return
        findings = [*self._lasting_findings(), *warnings]
        self._early_warnings = tuple(warnings)
        self._result_store.write(trainer, findings)
        Run.of(trainer).record_warnings(self._instance(trainer), findings)

    def _lasting_findings(self) -> list[Finding]:
        return [each for each in self._result_store.read() if each not in self._early_warnings]

    def _findings_so_far(self, trainer: Trainer) -> list[Finding]:  # noqa: ARG002  # for subclasses
        """Return on rank 0 what was measured before an exception, without a collective or a pass."""
        return []

    def _findings_of_rank(self, trainer: Trainer) -> list[Finding]:  # noqa: ARG002  # for subclasses
        """Return on each rank what only it had seen before an exception; see ``Run.share_folder``."""
        return []

    def _report_failure(self, trainer: Trainer) -> None:
        """Report what was measured before an exception, unless the closing message has done so."""
        if not self._is_running:
            return
        run = Run.of(trainer)
        name = self._instance(trainer).name
        with run.reporting(f"{name} has no closing findings"):
            if trainer.is_global_zero:
                findings = self._findings_so_far(trainer) + self._findings_of_rank(trainer)
                findings = merged(findings + run.findings_of_other_ranks(name))
                if findings := [each for each in findings if _is_worth_telling(trainer, each)]:
                    report_findings(trainer, self, findings)
            elif findings := self._findings_of_rank(trainer):
                self._result_store.write(trainer, findings)
                run.announce_for_rank(name, findings)

    def _report_without_steps(self, trainer: Trainer) -> None:
        """Report on a run that had finished before this ``fit``."""
        with Run.of(trainer).reporting(f"{self._instance(trainer).name} has no closing findings"):
            if self._continued_findings is None:  # on all ranks or on none
                self._report_from_checkpoint(trainer)
            elif self._continued_findings:
                report_findings(trainer, self, self._continued_findings)

    def _report_from_checkpoint(self, trainer: Trainer) -> None:
        """Give the closing message of the run that has saved the checkpoint; called on all ranks."""
        if trainer.is_global_zero:
            restored = self._restored_findings(trainer)
            saved = Run.of(trainer).saved_warnings(self._instance(trainer).name)
            if findings := [*restored, *_with_other_codes(saved, restored)]:
                report_findings(trainer, self, findings)

    def _restored_findings(self, trainer: Trainer) -> list[Finding]:
        """Return on rank 0 what the restored state shows, although ``on_train_start`` has not been called."""
        return self._findings_so_far(trainer)

    def _add_findings_so_far(self, trainer: Trainer, record: Record) -> None:
        """Enter what the closing message would say now, on rank 0."""
        instance = self._instance(trainer)
        with Run.of(trainer).reporting(f"{instance.name} has no findings for the trackers"):
            findings = self._findings_so_far(trainer)
            advice = _with_other_codes(self._lasting_findings(), findings)
            record.set_findings(instance, [*findings, *advice])

    def _instance(self, trainer: Trainer) -> Instance:
        """Return the names under which its results are stored."""
        earlier = self._earlier_instances(trainer)
        suffix = f"_{len(earlier) + 1}" if earlier else ""
        is_name_taken = any(each._class_name == self._class_name for each in earlier)
        name = self._class_name + suffix if is_name_taken else self._class_name
        return Instance(name, suffix)

    def _under_own_keys(
        self, trainer: Trainer, values: Mapping[str, float], *, is_complete: bool = True
    ) -> Mapping[str, float]:
        """Return metrics under the keys of this instance; ``is_complete`` unless later steps will add keys.

        A later instance numbers its keys. It also keeps each plain key that no earlier one logs, such as that of
        another layer.
        """
        if values and is_complete:
            self._own_keys = frozenset(values).union(self._own_keys or ())
        earlier = self._earlier_instances(trainer)
        if not earlier:
            return values
        suffix = self._instance(trainer).suffix
        renamed = {numbered_key(key, suffix): value for key, value in values.items()}
        for key, value in values.items():
            if not any(each._may_log(key) for each in earlier):
                renamed[key] = value
            elif all(each._own_keys is None for each in earlier):
                keep_metrics(trainer, {key: value})  # EarlyStopping fails without a value
        return renamed

    def _may_log(self, key: str) -> bool:
        if self._own_keys is None:
            return any(fnmatchcase(key, pattern) for pattern in _metric_keys(self))
        return key in self._own_keys

    @property
    def _class_name(self) -> str:
        return self._message_name or type(self).__name__

    def _earlier_instances(self, trainer: Trainer) -> list[Reporter]:
        """Return the callbacks before this one that have its name or its metrics."""
        callbacks: list[object] = trainer.callbacks  # type: ignore[attr-defined]  # set by a connector
        earlier = list(takewhile(lambda each: each is not self, callbacks))
        if len(earlier) == len(callbacks):  # a strategy
            return []
        keys = _metric_keys(self)
        return [
            each
            for each in earlier
            if isinstance(each, Reporter)
            and (each._class_name == self._class_name or keys & _metric_keys(each))
        ]


def report_findings(
    trainer: Trainer,
    plugin: Reporter,
    findings: Sequence[Finding],
    *,
    overhead: str = "",
    files: str = "",
    closes: bool = True,
) -> None:
    """Give a plug-in its findings, and print and store them as its closing message.

    Args:
        closes: Whether no findings follow. Otherwise these last beside the later ones.
    """
    earlier = plugin._lasting_findings() if closes else plugin._result_store.read()
    advice = _with_other_codes(earlier, findings)
    plugin._is_running = not closes
    plugin._result_store.write(trainer, [*findings, *advice])
    instance = plugin._instance(trainer)
    Run.of(trainer).announce_end(instance, findings, advice=advice, overhead=overhead, files=files)


def _with_other_codes(earlier: Sequence[Finding], later: Sequence[Finding]) -> list[Finding]:
    codes = {finding.code for finding in later}
    return [each for each in earlier if each.code not in codes]


def _is_worth_telling(trainer: Trainer, finding: Finding) -> bool:
    """Keep the lines above a traceback free of plug-ins that have nothing to say."""
    has_result = trainer.global_step > 0 and finding.code != "not_measured"
    return has_result or finding.severity == "warning"


def has_override(plugin: object, *names: str) -> bool:
    """Return whether the user has replaced one of these methods, in a subclass or on the instance."""
    for name in names:
        # Not `__module__`, which `functools.wraps` copies.
        namespace = getattr(getattr(plugin, name), "__globals__", {})
        if not namespace.get("__name__", "").startswith("lightning_sgd."):
            return True
    return False


def _metric_keys(plugin: Reporter) -> set[str]:
    return set(getattr(plugin, "metric_keys", ()))
