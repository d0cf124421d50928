"""Monitor which workers a robust rule rejects."""

from __future__ import annotations

import math
import socket
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from statistics import median_low
from typing import Any, ClassVar

from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.utilities import rank_zero_warn
from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import expect
from lightning_sgd._run.finding import Finding, capitalized, sentences, with_caveat
from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd._run.protocols import ReportsAggregation, StepReport
from lightning_sgd._system.terminal import printable
from lightning_sgd._tensors.distributed import gather_texts
from lightning_sgd._tensors.rendezvous import meet
from lightning_sgd.callbacks._monitoring.messages import not_measured
from lightning_sgd.callbacks._monitoring.monitor import Monitor
from lightning_sgd.functional.robust.rejections import RejectionTally, by_rank, rejected

ENOUGH_STEPS = 20
"""With fewer steps that show what became of each gradient, the end message clears no worker."""
NEGLIGIBLE = 1e-6
"""A norm of this fraction of the median counts as zero: under worker momentum, earlier gradients fade slowly."""

ADVICE = "Check the data and hardware of the workers named."


@check_arguments
class ByzantineMonitor(Monitor):
    """Log how ``ByzantineStrategy`` weights each worker's gradient, and name workers that stand out.

    Workers are the ranks, ``rank_0`` and so on, or the micro-batches of one device, ``micro_batch_0`` and so on.

    .. list-table::
        :header-rows: 1

        * - key
          - meaning
        * - ``byzantine/weight/<worker>``
          - weight of the worker in the last aggregate; NaN for rules without weights
        * - ``byzantine/distance/<worker>``
          - distance of the worker's gradient from the aggregate
        * - ``byzantine/rejected/<worker>``
          - fraction of the last ``horizon`` steps in which the worker was rejected
        * - ``byzantine/num_rejected``
          - number of workers rejected in the last step

    A worker counts as rejected if its gradient was dropped for being non-finite or far too large, or got less than a
    tenth of the median weight. For rules without weights, and rules such as Krum that give most workers zero weight,
    the criterion is a distance above three times the median; then only measured steps count.

    The closing message names workers that were rejected significantly more often than by chance, and far more often
    than the median worker. Whatever the rule rejects, it also names those that the strategy has found faulty, and
    those whose gradients are often zero.

    A rank that was rejected in ``alarm_share`` of the last ``horizon`` steps, and at least twice as often as the median
    rank, is named once in a warning, with its host. So is one whose gradients are often zero, which is checked
    every ``horizon`` steps. Other strategies report nothing, and NaN is logged.

    Cost: distances take one pass over the gradients per measurement, and an exchange of n numbers; the rest costs
    nothing. Training stays bitwise identical.

    Args:
        every_n_steps: Optimizer steps between measurements; 50 by default.
        every_n_epochs: Epochs between measurements, instead of ``every_n_steps``.
        alarm_share: Fraction of rejected steps at which a rank is reported; null disables the monitor's warnings.
        horizon: Number of recent steps over which rejections are counted.
        max_overhead: Largest fraction of training time spent measuring; the interval is stretched to fit; null
            never stretches it.

    Raises:
        ValueError: If an argument is out of range, or both intervals are given.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> trainer = Trainer(callbacks=[ByzantineMonitor(alarm_share=0.3)], logger=False)
    """

    metric_keys: ClassVar[tuple[str, ...]] = (
        "byzantine/weight/*",
        "byzantine/distance/*",
        "byzantine/rejected/*",
        "byzantine/num_rejected",
    )
    _measures_weights = False
    _default_every_n_steps = 50
    _saves_measurements = False

    def __init__(
        self,
        every_n_steps: int | None = None,
        every_n_epochs: int | None = None,
        alarm_share: float | None = 0.5,
        horizon: int = 50,
        max_overhead: float | None = 0.01,
    ) -> None:
        super().__init__(
            every_n_steps=every_n_steps, every_n_epochs=every_n_epochs, max_overhead=max_overhead
        )
        fits = alarm_share is None or 0 < alarm_share <= 1
        expect(fits, "alarm_share", "in (0, 1]", alarm_share, "Use null to disable the warning.")
        expect(horizon >= 1, "horizon", "at least 1", horizon, "50 is the default.")
        self.alarm_share = alarm_share
        self.horizon = horizon
        self.hosts: list[str] = []
        self._unit = "rank"
        self.reset()

    def reset(self) -> None:
        """Clear all counts."""
        self.tally = RejectionTally(self.horizon)
        self._zeros = RejectionTally(self.horizon)
        self.named: list[int] = []
        self._last: list[float] = []
        self._seen: dict[int, int] = {}  # by optimizer, the last step that was counted

    def _identity(self) -> dict[str, Any]:
        """Return interval, alarm and horizon."""
        alarm = {"alarm_share": self.alarm_share, "horizon": self.horizon}
        return {**super()._identity(), **alarm}

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Gather the names of the hosts; then measure for the first time."""
        size = trainer.world_size // _num_replicas(trainer)
        device = trainer.strategy.root_device
        place = socket.gethostname()
        if size == 1 and device.type != "cpu":
            place += f" ({device})"
        self.hosts = list(map(printable, gather_texts(trainer, place)[::size]))
        if size > 1:
            self._unit = "replica"
        elif trainer.world_size > 1:
            self._unit = "rank"
        else:
            self._unit = "micro_batch"
        super().on_train_start(trainer, pl_module)

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int
    ) -> None:
        """Request distances in a step that is followed by a measurement."""
        strategy = trainer.strategy
        is_due = self._schedule.budget.is_due(self._schedule.count(trainer) + 1)
        wanted = self._is_due(trainer, ahead=1) or (is_due and trainer.is_last_batch)
        # Never withdrawn here: another monitor may have requested them for the same step.
        if wanted and isinstance(strategy, ReportsAggregation):
            meet()  # the strategy then makes one more collective
            strategy.request_distances(True)

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, *args: Any, **kwargs: Any
    ) -> None:
        """Count the workers that the rule rejected; measure, if it is time to."""
        self._count_rejections(trainer)
        super().on_train_batch_end(trainer, pl_module, *args, **kwargs)
        if isinstance(trainer.strategy, ReportsAggregation):
            trainer.strategy.request_distances(False)

    def _after_stop(self, trainer: Trainer, hook: str) -> None:
        """Withdraw the request for distances when the other ranks do."""
        if hook == "on_train_batch_end" and isinstance(trainer.strategy, ReportsAggregation):
            trainer.strategy.request_distances(False)
        super()._after_stop(trainer, hook)

    def _count_rejections(self, trainer: Trainer) -> None:
        for index, report in enumerate(_reports(trainer)):
            if report.step is None or self._seen.get(index) == report.step:
                continue  # a batch without a step
            self._seen[index] = report.step
            flags = rejected(report.num_workers, report.dropped, report.weights, report.distances)
            if flags is not None:
                self._last = by_rank([float(flag) for flag in flags], _num_units(trainer, report))
                self.tally.add(self._last)
            self._count_zeros(trainer, report)
            self._raise_alarm(trainer)

    def _count_zeros(self, trainer: Trainer, report: StepReport) -> None:
        """Count gradients of zero beside others, which the strategy takes for ordinary ones."""
        norms = {
            w: x for w, x in enumerate(report.norms) if math.isfinite(x) and w not in report.absent
        }
        if any(norms.values()):
            limit = NEGLIGIBLE * median_low(norms.values())
            flags = [float(norms.get(w, math.inf) <= limit) for w in range(report.num_workers)]
            self._zeros.add(by_rank(flags, _num_units(trainer, report)))

    def _sending_zeros(self) -> dict[int, str]:
        """Return the workers with mostly zeros, in the run or recently, unless all have many."""
        zeros = self._zeros
        if zeros.num_steps < ENOUGH_STEPS:
            return {}
        periods = {"recent steps": zeros.recent, f"{zeros.num_steps} steps": zeros.shares()}
        return {
            worker: f"sent a zero gradient in {_percent(share)} of {period}"
            for period, shares in periods.items()
            for worker, share in enumerate(shares)
            if share >= max(0.5, 4 * min(shares))
        }

    def _has_mostly_zeros(self) -> bool:
        """Return whether so many workers send zeros that the sound ones are those that stand out."""
        return 2 * len(self._sending_zeros()) >= len(self._zeros.counts) > 0

    def _raise_alarm(self, trainer: Trainer) -> None:
        if self.alarm_share is None:
            return
        rejections = {
            worker: f"was rejected in {_percent(self.tally.recent[worker])} of the last {self.horizon} steps"
            for worker in self.tally.suspects(self.alarm_share)
        }
        zeros = {} if self._zeros.num_steps % self.horizon else self._sending_zeros()
        found = rejections | zeros
        if found and self._has_mostly_zeros():
            found = zeros
        new = sorted(found.keys() - self.named)
        # A resumed run has named them before.
        if new or (found and not self._reporter.early_warnings):
            self._reporter.store_warnings(trainer, [self._name_faulty(found)])
        for worker in new:
            self.named.append(worker)
            advice = "Check its data, its memory and its hardware."
            rank_zero_warn(f"{self._name(worker)} {found[worker]}. {advice}")

    def measure(self, trainer: Trainer, pl_module: LightningModule) -> Mapping[str, float]:
        """Read the report of the strategy on its last step."""
        report = next((r for r in _reports(trainer) if r.step is not None), None)
        units = _num_units(trainer, report)
        weights = _of_units(None if report is None else report.weights, units)
        values: dict[str, float] = {"num_rejected": sum(self._last) if self._last else math.nan}
        per_unit = {
            "weight": [weight * _per_unit(report, units) for weight in weights],
            "distance": _of_units(None if report is None else report.distances, units),
            "rejected": self.tally.recent or [math.nan] * units,
        }
        for name, numbers in per_unit.items():
            for worker, number in enumerate(numbers):
                values[f"{name}/{self._unit}_{worker}"] = number
        return {f"byzantine/{name}": value for name, value in values.items()}

    def idle_reason(self, trainer: Trainer, pl_module: LightningModule) -> str:
        """Return that the strategy reports no aggregation, if it does not."""
        if isinstance(trainer.strategy, ReportsAggregation):
            return ""
        return f"nothing to measure with {type(trainer.strategy).__name__}; use ByzantineStrategy."

    def _describe_start(self, trainer: Trainer, pl_module: LightningModule) -> MessageLike:
        """Describe what is measured."""
        alarm = ""
        if self.alarm_share is not None:
            alarm = (
                f", naming those rejected in {_percent(self.alarm_share)} of {self.horizon} steps"
            )
        unit = self._unit.replace("_", "-")
        return f"weight, distance and rejections of each {unit}" + detail(alarm)

    def compute_findings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        """Return which workers stand out, and why."""
        tally = self.tally
        shares = self.tally.shares()
        zeros = self._sending_zeros()
        if self._has_mostly_zeros():
            return [self._name_faulty(zeros)]
        strategy = trainer.strategy
        if not ((shares or zeros) and isinstance(strategy, ReportsAggregation)):
            return [not_measured("no step showed whether a worker was rejected.")]
        said = {w: f"sent gradients that were {x}" for w, x in strategy.faults.suspects().items()}
        for worker in tally.outliers():
            share = _percent(shares[worker])
            said[worker] = f"was rejected in {share} of steps ({tally.num_steps} steps measured)"
        said |= zeros
        return [self._name_faulty(said) if said else self._clear_workers(shares)]

    def _name_faulty(self, evidence: dict[int, str]) -> Finding:
        """Give the evidence on the first worker in the summary, which only names the next few."""
        first, *others = evidence
        named = [self._name(worker) for worker in others[:3]]
        if len(others) > 3:
            named.append(f"{len(others) - 3} more")
        also = f", and also {', '.join(named)}" if others else ""
        details = (f"{capitalized(self._name(worker))} {evidence[worker]}." for worker in others)
        verdict = "workers look faulty" if others else "a worker looks faulty"
        return Finding(
            severity="warning",
            code="faulty_workers",
            summary=f"{verdict}: {self._name(first)} {evidence[first]}{also}.",
            action=ADVICE,
            details=sentences(*details),
            values={"workers": sorted(evidence)},
        )

    def _clear_workers(self, shares: list[float]) -> Finding:
        """Say that no worker stands out, if enough of them were compared often enough."""
        if len(shares) < 3:
            summary = "distances cannot single out a worker among fewer than three."
            return Finding(severity="info", code="workers_inconclusive", summary=summary)
        num_compared = self._zeros.num_steps
        if num_compared < ENOUGH_STEPS:
            summary = "the workers cannot be judged."
            finding = Finding(severity="info", code="workers_inconclusive", summary=summary)
            why = f"It could compare {num_compared} of the steps, too few to show a difference."
            return with_caveat(finding, why)
        summary = f"no worker stands out in the {num_compared} steps compared"
        if any(shares):
            summary += f"; none was rejected in more than {_percent(max(shares))}"
        return Finding(
            severity="ok",
            code="no_faulty_worker",
            summary=f"{summary}.",
            values={"num_workers": len(shares), "num_steps": num_compared},
        )

    def _name(self, worker: int) -> str:
        if self._unit == "micro_batch":
            return f"micro-batch {worker}"
        return f"{self._unit} {worker} on host {self.hosts[worker]}"

    def state_dict(self) -> dict[str, Any]:
        """Return the counts, and the state of the schedule."""
        state = {**super().state_dict(), "tally": asdict(self.tally), "named": list(self.named)}
        if self._zeros.num_steps:
            state["zeros"] = asdict(self._zeros)
        return state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        super().load_state_dict(state_dict)
        self.tally = _load_tally(state_dict["tally"])
        self.named = list(state_dict["named"])
        self._zeros = _load_tally(state_dict.get("zeros", {"horizon": self.horizon}))


def _load_tally(state: Mapping[str, Any]) -> RejectionTally:
    """Leave out the distances that were compared up to 0.8.0, and that the strategy's records replace."""
    return RejectionTally(**{k: x for k, x in state.items() if k not in ("num_measured", "nearer")})


def _reports(trainer: Trainer) -> Sequence[StepReport]:
    """Return the reports of the last step, by optimizer; none if the strategy makes none."""
    strategy = trainer.strategy
    return strategy.reports if isinstance(strategy, ReportsAggregation) else ()


def _num_units(trainer: Trainer, report: StepReport | None) -> int:
    """Return the number of replicas, or of micro-batches on one device."""
    if trainer.world_size == 1 and report is not None:
        return report.num_workers
    return _num_replicas(trainer)


def _num_replicas(trainer: Trainer) -> int:
    number: int = getattr(trainer.strategy, "num_replicas", trainer.world_size)
    return number


def _per_unit(report: StepReport | None, num_units: int) -> float:
    return 1.0 if report is None else report.num_workers / num_units


def _of_units(values: Tensor | None, num_units: int) -> list[float]:
    return [math.nan] * num_units if values is None else by_rank(values.tolist(), num_units)


def _percent(share: float) -> str:
    return f"{100 * share:.0f} %"
