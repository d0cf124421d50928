"""Monitor what the ranks send each other, which of them is late, and how far apart their models are."""

from __future__ import annotations

import math
import socket
import time
from collections.abc import Mapping
from functools import partial
from typing import Any, ClassVar

from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.utilities import rank_zero_info
from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import expect
from lightning_sgd._run.finding import Finding, with_advice, with_details
from lightning_sgd._run.folders import log_folder
from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd._run.metric_keys import under_duplicate_keys
from lightning_sgd._run.preflight import ENOUGH_MEASUREMENTS
from lightning_sgd._run.run import Run
from lightning_sgd._system.terminal import printable
from lightning_sgd._tensors.distributed import gather_numbers, gather_texts
from lightning_sgd._tensors.samples import batch_size_of
from lightning_sgd._tensors.shards import free_gathered_weights
from lightning_sgd.callbacks._monitoring.gradient_collector import holds_whole_model
from lightning_sgd.callbacks._monitoring.monitor import Monitor
from lightning_sgd.callbacks._monitoring.replicas import own_weights
from lightning_sgd.callbacks._monitoring.too_few import describe_too_few
from lightning_sgd.callbacks.communication_monitor.advice import (
    advise,
    gather_times,
    is_plannable,
    mean_times,
    step_time,
)
from lightning_sgd.callbacks.communication_monitor.distance import (
    distance_between_models,
    ranks_with_same_shards,
)
from lightning_sgd.callbacks.communication_monitor.latecomers import Latecomers, describe_late
from lightning_sgd.callbacks.communication_monitor.rank_table import (
    as_traffic,
    mean_row,
    per_step,
    rank_table,
    work_of,
)
from lightning_sgd.callbacks.communication_monitor.standstill import StandstillWatch, watch_progress
from lightning_sgd.callbacks.communication_monitor.traffic_source import (
    CountedTraffic,
    TrafficSource,
    find_source,
)
from lightning_sgd.callbacks.communication_monitor.waits import Waits
from lightning_sgd.functional.distributed.lateness import late_ranks
from lightning_sgd.functional.distributed.traffic import Traffic
from lightning_sgd.strategies._core.step_clock import ENOUGH_STEPS, FIRST_STEPS, StepClock

COUNTS = "bytes_per_step", "messages_per_step", "blocked_seconds_per_step"
"""What strategies of this package log themselves."""
MAX_CURVES = 64
"""Of more ranks only the table has the work of each."""
MAX_HOST_NAME = 255
"""Bytes, as in the domain name system."""


@check_arguments
class CommunicationMonitor(Monitor):
    r"""Log communication volume, waiting time and consensus distance, and report stragglers and hangs.

    Means over the ranks and over the steps since the last measurement:

    .. list-table::
        :header-rows: 1

        * - key
          - meaning
        * - ``comm/bytes_per_step``, ``comm/messages_per_step``
          - bytes and messages sent per rank and step
        * - ``comm/blocked_seconds_per_step``
          - seconds in which a rank waited for an exchange
        * - ``comm/blocked_share``
          - fraction of the training time spent waiting for communication
        * - ``comm/work_seconds_per_step/rank_*``
          - seconds per step that the rank spent working; logged for up to 64 ranks
        * - ``comm/consensus_distance``
          - :math:`\sqrt{\frac1n \sum_i \|x_i - \bar x\|^2}` over the n models

    A step is a batch, or an accumulated group of batches, that ends with an update, regardless of the number of
    optimizers. This package's strategies log the first three keys themselves, every ``log_every_n_steps``. With other
    strategies the monitor times the waits, using CUDA events on a GPU. For DDP it also reports the bytes of gradients
    and buffers, as torch's 16-bit and PowerSGD hooks compress them. Unavailable values are NaN.

    **Advice.** The closing message gives the step time and the fraction of it spent waiting. After DDP it names the
    ``strategy:`` to try, or says that DDP is fine; after a strategy of this package, it estimates DDP's step time. For
    that it times messages of up to 17 MB at the end of training, and stores what ``lightning-sgd plan`` needs.

    **Stragglers.** Under DDP or FSDP all ranks have the same step time, because they wait for the slowest. A rank is
    reported, with its host, if its own work exceeds that of most ranks by both 10% of the time and 0.1 s in two
    consecutive intervals.

    **Hangs.** When no batch begins or ends for ``hang_seconds``, one line in the log says where each rank is, which
    exchange was its last one, and which rank gives no answer. Training is not ended: that is left to the time limit of
    the process group.

    The five keys that are not per rank are also logged under the prefix ``communication/``.

    Cost: under a millisecond per step, a gather of four numbers per measurement. The distance takes an all-reduce and a
    temporary float64 copy of the trainable parameters, and is skipped when that would exceed
    ``max_overhead``. What the monitor itself sends is not counted. Training stays bitwise identical.

    Args:
        every_n_steps: Optimizer steps between measurements; 50 by default.
        every_n_epochs: Epochs between measurements, instead of ``every_n_steps``.
        distance_every_n_looks: Compute the consensus distance at every n-th measurement, starting with the first; 0
            disables it. It is zero right after an average, so choose an interval coprime to the period.
        max_overhead: Largest fraction of training time spent measuring; the interval is stretched to fit; null
            never stretches it.
        save_table: Save a table, one row per rank, as ``communication.md`` in the log folder at the end.
        hang_seconds: Report where every rank is after this many seconds without progress; null disables this. Set
            it above the duration of the longest validation batch, checkpoint or compilation.

    Raises:
        ValueError: If an argument is out of range, or both intervals are given.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> trainer = Trainer(callbacks=[CommunicationMonitor(every_n_steps=25)], logger=False)
    """

    metric_keys: ClassVar[tuple[str, ...]] = (
        "comm/bytes_per_step",
        "comm/messages_per_step",
        "comm/blocked_seconds_per_step",
        "comm/blocked_share",
        "comm/work_seconds_per_step/rank_*",
        "comm/consensus_distance",
        "communication/bytes_per_step",
        "communication/messages_per_step",
        "communication/blocked_seconds_per_step",
        "communication/blocked_share",
        "communication/consensus_distance",
    )
    _measures_weights = False
    _default_every_n_steps = 50
    _saves_measurements = False

    def __init__(
        self,
        every_n_steps: int | None = None,
        every_n_epochs: int | None = None,
        distance_every_n_looks: int = 1,
        max_overhead: float | None = 0.01,
        save_table: bool = True,
        hang_seconds: float | None = 300.0,
    ) -> None:
        super().__init__(
            every_n_steps=every_n_steps, every_n_epochs=every_n_epochs, max_overhead=max_overhead
        )
        expect(
            distance_every_n_looks >= 0,
            "distance_every_n_looks",
            "at least 0",
            distance_every_n_looks,
            "Use 0 to skip the consensus distance.",
        )
        is_time = hang_seconds is None or hang_seconds > 0
        expect(
            is_time, "hang_seconds", "above 0", hang_seconds, "Use null to disable hang reports."
        )
        self.distance_every_n_looks = distance_every_n_looks
        self.save_table = save_table
        self.hang_seconds = hang_seconds
        self._schedule.budget.has_cheap_measurement = True
        self._schedule.budget.is_cheap_free = True
        self.source: TrafficSource | None = None
        self.hosts: list[str] = []
        self._latecomers = Latecomers([])
        self._waits: Waits | None = None
        self._watch: StandstillWatch | None = None
        self._step_clock: StepClock | None = None  # unless the strategy has one
        self.reset()

    def reset(self) -> None:
        """Clear all counts."""
        self.ranks: list[list[float]] = []  # by rank: bytes, messages, seconds blocked, seconds
        self.num_looks = 0
        self.num_steps = 0
        self.distance = math.nan
        self.largest_distance = math.nan
        self._carried = [0.0] * 4
        self._mark = Traffic()
        self._clock = 0.0
        self._stopped_at: float | None = None  # during a measurement
        self._steps_at_look = 0  # optimizer steps at the last measurement
        self._new_steps = 0  # batches with a step since then
        self._last_step = 0  # optimizer steps so far
        self._batch_sizes: list[int] = []  # of the first batches; 0 if unknown

    def _identity(self) -> dict[str, Any]:
        """Return the intervals of the measurements and of the consensus distance."""
        return {**super()._identity(), "distance_every_n_looks": self.distance_every_n_looks}

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Find the source of the counts; then measure for the first time."""
        self.source = find_source(trainer)
        if trainer.world_size > 1 and not isinstance(self.source, CountedTraffic):
            self._waits = Waits(trainer, self._guard.attempt)
            payload = getattr(self.source, "payload", None)
            self._step_clock = StepClock(trainer, partial(self._read, waits=False), payload)
        self._mark = self._read()
        self._clock = time.perf_counter()
        self._last_step = trainer.global_step
        if not self._restored:
            self._steps_at_look = trainer.global_step
        # After an interruption between two measurements, as if all optimizers stepped equally often. Lightning's own
        # count of batches is one too low in checkpoints that are written at the end of a batch.
        missed = trainer.global_step - self._steps_at_look
        self._new_steps = math.ceil(missed / max(1, len(trainer.optimizers)))
        if len(self.ranks) != trainer.world_size:
            self.ranks = [[0.0] * 4 for _ in range(trainer.world_size)]
        super().on_train_start(trainer, pl_module)
        # After the base class has made sure that all ranks have this callback.
        name = socket.gethostname().encode()[:MAX_HOST_NAME].decode(errors="replace")
        self.hosts = [printable(host) for host in gather_texts(trainer, name)]
        self._latecomers = Latecomers(self.hosts)
        if trainer.world_size > 1 and self.hang_seconds is not None:
            self._watch = watch_progress(
                trainer, self.hosts, self.hang_seconds, self._waits, lambda: self.num_steps
            )

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, batch: Any, *args: Any, **kwargs: Any
    ) -> None:
        """Time the batch."""
        if self._step_clock is not None:
            self._step_clock.begin_batch()
        if len(self._batch_sizes) < 2:  # a resumed run may start with an incomplete one
            self._batch_sizes.append(batch_size_of(batch, trainer.train_dataloader) or 0)

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Leave the validation out of the step time."""
        self._pause_clock(trainer)

    def on_before_backward(
        self, trainer: Trainer, pl_module: LightningModule, loss: Tensor
    ) -> None:
        """Prepare to time the wait for gradients."""
        if self._waits is not None:
            self._waits.before_backward(loss)

    def on_after_backward(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Count, where the strategy does not."""
        if self._waits is not None:
            self._waits.after_backward()
        if self.source is not None:
            self.source.after_backward()

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, *args: Any, **kwargs: Any
    ) -> None:
        """Count a batch that ended with a step, however many optimizers made it; measure, if it is time to."""
        self._new_steps += trainer.global_step > self._last_step
        self._last_step = trainer.global_step
        super().on_train_batch_end(trainer, pl_module, *args, **kwargs)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Measure once more, and let go of the training."""
        super().on_train_end(trainer, pl_module)
        self._let_go()

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Let go of the training."""
        self._let_go()

    def _let_go(self) -> None:
        if self._step_clock and self._step_clock.payload:
            self._step_clock.payload.remove()
        waits, self._waits = self._waits, None
        watch, self._watch = self._watch, None
        self._step_clock = None
        if waits is not None:
            waits.remove()
        if watch is not None:
            watch.end()

    def _measure_cheaply(self, trainer: Trainer, pl_module: LightningModule) -> Mapping[str, float]:
        """Gather the traffic and waiting time of all ranks."""
        return self._to_log(trainer, self._traffic_of_all(trainer))

    def measure(self, trainer: Trainer, pl_module: LightningModule) -> Mapping[str, float]:
        """Gather the traffic and waiting time of all ranks, and the consensus distance when it is due."""
        values = self._traffic_of_all(trainer)
        every = self.distance_every_n_looks
        free_gathered_weights(pl_module)
        is_comparable = holds_whole_model(trainer) or ranks_with_same_shards(pl_module) is not None
        if every and self.num_looks % every == 0 and is_comparable:
            with own_weights(trainer):
                self.distance = distance_between_models(trainer, pl_module)
            known = [x for x in (self.distance, self.largest_distance) if not math.isnan(x)]
            self.largest_distance = max(known, default=math.nan)
            values["consensus_distance"] = self.distance
        self.num_looks += 1
        return self._to_log(trainer, values)

    def _to_log(self, trainer: Trainer, values: Mapping[str, float]) -> dict[str, float]:
        duplicates = under_duplicate_keys({f"comm/{name}": x for name, x in values.items()})
        left_to_strategy = COUNTS if self._strategy_logs(trainer) else ()
        own = {f"comm/{name}": x for name, x in values.items() if name not in left_to_strategy}
        return own | duplicates

    def _describe_start(self, trainer: Trainer, pl_module: LightningModule) -> MessageLike:
        """Return what is counted, and by whom."""
        assert self.source is not None
        every = self.distance_every_n_looks
        interval = "every measurement" if every == 1 else f"every {every} measurements"
        distance = f"the distance between models at {interval}" if every else "no distance"
        if every and not holds_whole_model(trainer):
            distance = "no distance, because the model is sharded"
        waits = "" if self._waits is None else "how long each rank works and waits, "
        counted = self.source.description
        return detail(f"{waits}{counted}, {distance}", waits.removesuffix(", ") or counted)

    def idle_reason(self, trainer: Trainer, pl_module: LightningModule) -> str:
        """Return that a single rank has no traffic."""
        return "" if trainer.world_size > 1 else "one rank does not communicate; raise `devices`."

    def compute_findings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        """Return the step time, what to do about it, and how far apart the models were."""
        clock = self._pause_clock(trainer)
        if self._new_steps:
            # Where the last measurement was not affordable: counts need none, and cost a gather of four numbers.
            self._traffic_of_all(trainer)
        traffic = self._describe_traffic()
        finding = Finding(severity="info", code="step_time", summary=traffic)
        work, seconds = work_of(self.ranks)
        num_timed, times = (0, []) if clock is None else gather_times(trainer, clock)
        if num_timed:
            finding = step_time(mean_times(times))
            # The totals include checkpoints, for which ranks wait without counting it.
            work = [num_timed * (each.seconds - each.waiting) for each in times]
            seconds = num_timed * mean_times(times).seconds
        measured = finding
        if clock is not None and num_timed >= ENOUGH_STEPS:
            finding = advise(trainer, clock, times, max(self._batch_sizes, default=0))
        elif clock is not None and is_plannable(trainer):
            advice = f"For advice, run at least {FIRST_STEPS + ENOUGH_STEPS} steps."
            finding = with_advice(finding, advice)
        if late := late_ranks(work, seconds):  # another strategy would wait for it, too
            finding = Finding(
                severity="warning",
                code="stragglers",
                summary=f"{describe_late(late, self.hosts, work, num_timed or self.num_steps)}.",
                action="Check the straggler's data loading and the load on its host.",
                details=measured.summary,
                values={"ranks": late, "hosts": [self.hosts[rank] for rank in late]},
            )
        if num_timed:
            finding = with_details(finding, traffic)
        return [with_details(finding, self._describe_distance(trainer))]

    def _interpret_so_far(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        """Return the traffic up to the last measurement. Step times and advice take collectives."""
        if not self.num_steps:
            return []
        finding = Finding(severity="info", code="step_time", summary=self._describe_traffic())
        return [with_details(finding, self._describe_distance(trainer))]

    def _describe_traffic(self) -> str:
        means = per_step(*as_traffic(mean_row(self.ranks), self.num_steps))
        parts = [
            f"{_known(means['bytes_per_step'], 1e-3)} kB",
            f"{_known(means['messages_per_step'])} messages sent",
            f"{_known(means['blocked_seconds_per_step'], 1e3)} ms blocked",
        ]
        return (
            f"{self.num_steps} steps, per rank and step {', '.join(parts)} "
            f"({_known(means['blocked_share'], 100)} % of the time)."
        )

    def _describe_distance(self, trainer: Trainer) -> str:
        if math.isnan(self.distance):
            return ""
        every = self.distance_every_n_looks
        num = -(-self.num_looks // every) if every else 0
        if trainer.world_size > 1 and num < ENOUGH_MEASUREMENTS:
            # Before the first step all models are equal.
            return describe_too_few(
                trainer, self._schedule, num, at=" of the distance between models"
            )
        return f"The consensus distance was at most {self.largest_distance:.4g}, finally {self.distance:.4g}."

    def _publish(self, trainer: Trainer) -> str:
        """Save the table."""
        run = Run.of(trainer)
        if not (self.save_table and run.saves_files):
            return ""
        folder = log_folder(trainer)
        if not trainer.is_global_zero:
            return ""
        said = " No table: see the warning."
        name = f"communication{self._reporter.instance(trainer).suffix}.md"
        with run.reporting(f"{name} cannot be written to {folder}"):
            table = f"{self.table()}\n".encode()
            run.uploads.send_file(name, table)
            said = f" Table: {run.folder(folder).save(name, table)}"
        return said  # noqa: RET504  # the block before may end early

    def table(self) -> str:
        """Return a Markdown table of each rank's traffic and waiting time up to the last measurement."""
        hosts = self.hosts or ["not known"] * len(self.ranks)
        return rank_table([as_traffic(row, self.num_steps) for row in self.ranks], hosts)

    def state_dict(self) -> dict[str, Any]:
        """Return what was sent and waited so far, and the state of the schedule."""
        pending = self._pending()
        if self._step_clock is not None:  # a checkpoint follows
            self._step_clock.pause()
        return {
            **super().state_dict(),
            "ranks": [list(row) for row in self.ranks],
            "num_looks": self.num_looks,
            "num_steps": self.num_steps,
            "distance": self.distance,
            "largest_distance": self.largest_distance,
            "pending": pending[:2],
            "steps_at_look": self._steps_at_look,
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`; since the last measurement, all ranks are taken to have sent what rank 0 had."""
        super().load_state_dict(state_dict)
        self.source = None
        self._mark = Traffic()
        self.ranks = [list(row) for row in state_dict["ranks"]]
        self.num_looks = state_dict["num_looks"]
        self.num_steps = state_dict["num_steps"]
        self.distance = state_dict["distance"]
        self.largest_distance = state_dict["largest_distance"]
        # Bytes and messages only: both times before the interruption are left out, so that their ratio stays right.
        self._carried = [*state_dict["pending"], 0.0, 0.0]
        self._steps_at_look = state_dict["steps_at_look"]

    def _strategy_logs(self, trainer: Trainer) -> bool:
        every: int = trainer.log_every_n_steps  # type: ignore[attr-defined]  # set by a connector
        return every > 0 and isinstance(self.source, CountedTraffic)

    def _traffic_of_all(self, trainer: Trainer) -> dict[str, float]:
        assert self.source is not None
        steps, self._new_steps = self._new_steps, 0
        gathered = gather_numbers(trainer, self._pending())
        self.ranks = [
            [total + part for total, part in zip(totals, parts, strict=True)]
            for totals, parts in zip(self.ranks, gathered, strict=True)
        ]
        self.num_steps += steps
        self._carried = [0.0] * 4
        self._steps_at_look = trainer.global_step
        # Both at once, or a rank would seem to wait for longer than there is time.
        self._mark = self._read()
        self._clock = self._now()
        if not steps:
            return {}
        work, seconds = work_of(gathered)
        if late := self._latecomers.add(work, seconds, steps):
            # No warning, which ends a training where warnings are errors.
            rank_zero_info(
                f"{late[0].upper()}{late[1:]}.\n  Check its data loading, its callbacks, its clock rates, "
                "and what else runs on its host."
            )
        own = work if len(work) <= MAX_CURVES else []
        return {
            **per_step(*as_traffic(mean_row(gathered), steps)),
            **{f"work_seconds_per_step/rank_{rank}": x / steps for rank, x in enumerate(own)},
        }

    def _measure_if_affordable(self, trainer: Trainer, *args: Any, **kwargs: Any) -> None:
        """Stop the clocks meanwhile: on a slow link, the monitor's own collectives would pass for work."""
        self._pause_clock(trainer)
        begin = time.perf_counter()
        self._stopped_at = begin
        try:
            super()._measure_if_affordable(trainer, *args, **kwargs)
        finally:
            self._stopped_at = None
            self._clock += time.perf_counter() - begin

    def _now(self) -> float:
        return time.perf_counter() if self._stopped_at is None else self._stopped_at

    def _pause_clock(self, trainer: Trainer) -> StepClock | None:
        """Stop timing steps until the next batch, and return the clock."""
        if self._waits is not None:
            self._waits.read()  # the wait of the last batch may still be queued on the device
        if clock := self._step_clock or getattr(trainer.strategy, "step_clock", None):
            clock.pause()
        return clock

    def _read(self, *, waits: bool = True) -> Traffic:
        """Return the counts of this rank since the start, with its waits where the strategy does not count them."""
        assert self.source is not None
        traffic = self.source.read()
        if self._waits is not None:
            traffic.seconds = self._waits.read() if waits else self._waits.poll()
        return traffic

    def _pending(self) -> list[float]:
        """Return bytes, messages, seconds blocked and seconds of this rank since the last measurement."""
        if self.source is None:
            return self._carried
        new = self._read() - self._mark
        seconds = self._now() - self._clock
        counts = (new.num_bytes, new.num_messages, new.seconds, seconds)
        return [old + count for old, count in zip(self._carried, counts, strict=True)]


def _known(value: float, scale: float = 1.0) -> str:
    return "an unknown number of" if math.isnan(value) else f"{scale * value:.4g}"
