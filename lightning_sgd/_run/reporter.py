"""The base of callbacks and strategies that have findings. It keeps several instances of one class apart."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from fnmatch import fnmatchcase
from itertools import takewhile
from multiprocessing.context import get_spawning_popen
from typing import Any, ClassVar, cast

from lightning.pytorch import Trainer

from lightning_sgd._run.finding import Finding, by_severity
from lightning_sgd._run.instances import Instance, numbered_key
from lightning_sgd._run.log import announce_end, announce_start, keep_metrics, reporting
from lightning_sgd._run.worker_results import WorkerResults


class FindingStore:
    """The findings of one plug-in, also if it trained in a process that Lightning has started."""

    def __init__(self) -> None:
        self._findings: tuple[Finding, ...] = ()
        self._worker_results = WorkerResults()

    def read(self) -> tuple[Finding, ...]:
        """Return the latest findings."""
        if (results := self._worker_results.take()) is not None:
            self._findings = tuple(Finding(**fields) for fields in results["findings"])
        return self._findings

    def write(self, trainer: Trainer, findings: Sequence[Finding]) -> None:
        """Replace the findings, here and in the main process of this node."""
        self._findings = by_severity(findings)
        with reporting(trainer, "Findings cannot be passed to the main process"):
            self._worker_results.take()  # of an earlier fit, if nobody has read them
            if trainer.local_rank == 0:
                self._worker_results.leave({"findings": list(map(asdict, self._findings))})

    def __getstate__(self) -> dict[str, Any]:
        """Let a spawned worker report back. Any other copy is a plug-in of its own."""
        if get_spawning_popen() is not None:
            return vars(self)
        return {"_findings": self.read()}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self._findings = state["_findings"]
        self._worker_results = state.get("_worker_results") or WorkerResults()


class Reporter:
    """A plug-in with a start message and findings. Its constructor creates ``_finding_store``."""

    _finding_store: FindingStore
    _message_name: ClassVar[str] = ""
    """The name in messages, if subclasses share it; otherwise that of the class."""
    _own_keys: frozenset[str] | None = None
    """The metrics that it logs in this run; ``None`` while they may be any of ``metric_keys``."""

    @property
    def findings(self) -> tuple[Finding, ...]:
        """What the last ``fit`` has found, most severe first."""
        if "findings" in vars(self):
            return cast("tuple[Finding, ...]", vars(self)["findings"])
        return self._finding_store.read()

    @findings.setter
    def findings(self, value: Any) -> None:
        # A subclass that was written for an earlier release may have an attribute of this name.
        vars(self)["findings"] = value

    def _clear_findings(self, trainer: Trainer) -> None:
        """Forget the last run, when a ``fit`` begins."""
        self._finding_store.write(trainer, ())
        self._own_keys = None

    def _announce_start(
        self,
        trainer: Trainer,
        message: str,
        *,
        advice: Sequence[Finding] = (),
        is_custom: bool = False,
    ) -> None:
        """Print and store the start message. Its advice stays a finding, unless one with the same code follows."""
        self._finding_store.write(trainer, advice)
        instance = self._instance(trainer)
        announce_start(trainer, instance, message, advice=advice, is_custom=is_custom)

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
) -> None:
    """Give a plug-in its findings, and print and store them as its closing message."""
    codes = {finding.code for finding in findings}
    advice = [each for each in plugin._finding_store.read() if each.code not in codes]
    plugin._finding_store.write(trainer, [*findings, *advice])
    instance = plugin._instance(trainer)
    announce_end(trainer, instance, findings, advice=advice, overhead=overhead, files=files)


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
