"""What a strategy reports about its communication: start message, metrics and end message."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import cycle

from lightning.pytorch import Trainer
from rich.filesize import decimal
from torch.nn import Module
from torch.nn.parameter import is_lazy

from lightning_sgd._lightning.loops import num_stepped_batches
from lightning_sgd._run.finding import Finding
from lightning_sgd._run.log import log_metrics, logger_names
from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd._run.run import Run
from lightning_sgd.functional.distributed.traffic import (
    Traffic,
    all_reduce_traffic,
    broadcast_traffic,
)
from lightning_sgd.strategies._comm.collectives import Collectives
from lightning_sgd.strategies._core.method import Family
from lightning_sgd.strategies._core.payload import Payload
from lightning_sgd.strategies._core.step_clock import ENOUGH_STEPS, StepClock
from lightning_sgd.strategies._weights.parameters import OptimizerParameters


@dataclass
class PauseTraffic:
    """The bytes of validations and checkpoints, on one rank.

    Attributes:
        validation: Sent for validations, and as many received.
        checkpoints: Likewise for checkpoints, also those that are saved during a validation.
        gathered: Received on top of these, as the parts of other replicas.
    """

    validation: float = 0.0
    checkpoints: float = 0.0
    gathered: float = 0.0

    @contextmanager
    def validating(self, exchange: Collectives | None) -> Iterator[None]:
        """Count a block as validation."""
        before = _sent(exchange) - self.checkpoints
        yield
        self.validation += _sent(exchange) - self.checkpoints - before

    @contextmanager
    def saving(self, exchange: Collectives | None) -> Iterator[None]:
        """Count a block as part of a checkpoint."""
        sent = _sent(exchange)
        gathered = _gathered(exchange)
        yield
        self.checkpoints += _sent(exchange) - sent
        self.gathered += _gathered(exchange) - gathered


def _sent(exchange: Collectives | None) -> float:
    return 0 if exchange is None else exchange.traffic.num_bytes


def _gathered(exchange: Collectives | None) -> float:
    return 0 if exchange is None else exchange.gathered_bytes


class TrafficLog:
    """Reports on one run of a method."""

    def __init__(
        self, method: Family, trainer: Trainer, is_sharded: bool, pauses: PauseTraffic
    ) -> None:
        self.pauses = pauses
        self.method = method
        self.trainer = trainer
        self.is_sharded = is_sharded
        exchange = method.exchange
        self.exchange = exchange
        self.size = exchange.inside.num_ranks if exchange and exchange.inside else 1  # of a replica
        self._logged = Traffic()
        self.payload = Payload(Module())
        self._last_batch = -1
        self._resumed_at: list[int] = []  # steps of each optimizer before this run
        self._gradient_bytes = 0  # of all steps of this run, to compare with DDP

    def start(self) -> StepClock:
        """Observe the module, and return a new clock."""
        if (clock := self.method.step_clock) and clock.payload:  # of a finder's trial
            clock.payload.remove()
        self.payload = Payload(self.trainer.lightning_module)
        return StepClock(self.trainer, self.counts, self.payload)

    def introduction(self, how: MessageLike) -> MessageLike:
        """Return the start message around the method's description, and count from here."""
        method = self.method
        exchange = self.exchange
        self._resumed_at = [replica.num_steps for replica in method.replicas]
        self._gradient_bytes = 0
        if any(is_lazy(tensor) for replica in method.replicas for tensor in replica.tensors):
            size = "a number of bytes, known after the first batch,"
        else:
            size = decimal(sum(replica.num_bytes for replica in method.replicas))
        if exchange is None:
            what = "1 rank, nothing to exchange" + detail(f", {size} of {method.exchanged}")
            return what + (how and ", " + how)
        ranks = f"{exchange.num_ranks} ranks"
        count = exchange.num_ranks // self.size
        if self.size > 1:
            noun = "replicas" if count > 1 else "replica"
            ranks += f" in {count} {noun} of {self.size}"
            if self.is_sharded:
                ranks += ", sharded"
        logs = detail(f"; logs {method.logs} ({logger_names(self.trainer)})")
        what = detail(f"{size} of {method.exchanged} each, ", f"{method.exchanged} " if how else "")
        return f"{ranks}, " + what + (how or "no other replica to exchange with") + logs

    def after_step(self, replica: OptimizerParameters) -> None:
        """Count an optimizer step, and log the traffic if that is due."""
        self._gradient_bytes += replica.num_bytes
        for param in self.payload.count(replica.tensors) if self.payload.sparse else ():
            self._gradient_bytes -= param.numel() * max(4, param.itemsize)
        trainer = self.trainer
        traffic = self.method.traffic or Traffic()
        batch = num_stepped_batches(trainer)
        # In manual optimization several optimizers may step in one batch, which counts once.
        if batch == self._last_batch:
            return
        self._last_batch = batch
        traffic.num_steps += 1
        if self._steps_until_log() != 0:
            return
        rates = (traffic - self._logged).per_step()
        values = {f"comm/{name}": rate for name, rate in rates.items()} | self.method.own_metrics()
        self._logged = traffic - Traffic()
        log_metrics(trainer, values, num_uncounted=1)

    def may_log_within(self, num_steps: int, replica: OptimizerParameters) -> bool:
        """Tell whether metrics may be logged after the step that an optimizer has just taken, or one of its next."""
        if (left := self._steps_until_log()) is None:
            return False
        # Its steps can be foreseen only if it takes one whenever Lightning counts one.
        is_regular = replica.num_steps == num_stepped_batches(self.trainer) + 1
        return left <= num_steps or not (
            is_regular and self.trainer.lightning_module.automatic_optimization
        )

    def _steps_until_log(self) -> int | None:
        every: int = self.trainer.log_every_n_steps  # type: ignore[attr-defined]  # set by a connector
        # Lightning's steps, also after a resume or a recovery.
        return -(num_stepped_batches(self.trainer) + 1) % every if every else None

    def counts(self) -> Traffic:
        """Return a copy of this rank's traffic."""
        if self.exchange is not None:
            self.exchange.count_passed_waits()
        return (self.method.traffic or Traffic()) - Traffic()

    def record(self, num_replicas: int) -> None:
        """Store the inputs of ``lightning-sgd plan``, with a lower bound of the bandwidth."""
        method = self.method
        clock = self.method.step_clock
        trainer = self.trainer
        if clock is None or clock.traffic.num_steps < ENOUGH_STEPS:
            return
        times = clock.times()
        num_ranks = trainer.world_size
        num_nodes = trainer.num_nodes
        if method.replicas_are_jobs:
            num_ranks = num_replicas * num_ranks
            num_nodes = num_replicas
        run = clock.describe_run(times.compute, num_ranks, num_nodes)
        if seconds := times.seconds if method.overlaps_exchanges else times.waiting:
            run["min_bandwidth"] = 8 * self.size * times.num_bytes / seconds
        Run.of(trainer).record_measurements("strategy", run)

    def pace(self) -> str:
        """Return the step time and the fraction waited, to follow the number of steps."""
        clock = self.method.step_clock
        return f" at {clock.times()}" if clock is not None and clock.traffic.num_steps else ""

    def finding(self) -> Finding:
        """Return the steps, their time, and the bytes of the whole run beside DDP's."""
        steps = ", ".join(str(replica.num_steps) for replica in self.method.replicas)
        if self.exchange is None:
            summary = f"{steps} steps, nothing to exchange."
            return Finding(
                severity="info", code="traffic", summary=summary, values={"bytes_sent": 0}
            )
        traffic = self.exchange.traffic
        resumed_at = cycle(self._resumed_at)  # the number of optimizers may have changed
        new = [r.num_steps - old for r, old in zip(self.method.replicas, resumed_at, strict=False)]
        if any(self._resumed_at):
            steps += f" steps, {', '.join(map(str, new))} of them in this run"
        else:
            steps += " steps"
        buffers = traffic.num_steps * self.payload.buffer_bytes
        # Per rank, and between replicas: DDP's ring crosses the link of a replica once in each direction.
        gradients, _ = all_reduce_traffic(self._gradient_bytes, self.exchange.num_ranks)
        gradients += (self.exchange.num_ranks - 1) * float(self.payload.sparse_bytes)
        gradients += broadcast_traffic(buffers, self.exchange.num_ranks)[0]
        where = "" if self.size == 1 else " to other replicas"
        if not self.is_sharded:
            gradients /= self.size
        pauses = self.pauses
        sent = traffic.num_bytes
        training = sent - pauses.validation - pauses.checkpoints
        saving = pauses.checkpoints + pauses.gathered
        moved = f"{_total(sent)} sent"
        if pauses.gathered:
            moved += f", {_total(sent + pauses.gathered)} received"
        return Finding(
            severity="info",
            code="traffic",
            summary=f"{steps}{self.pace()}; {moved} ({_total(gradients)} with DDP).",
            action=self._cheaper_saves() if saving > training + pauses.validation else None,
            details=(
                f"Rank 0 sent that{where} in {traffic.num_messages} messages, and waited {traffic.seconds:.2f} s for "
                f"the other ranks. In each direction, training took {_total(training)} and validation "
                f"{_total(pauses.validation)}. For checkpoints, it sent {_total(pauses.checkpoints)} and received "
                f"{_total(saving)}, besides what is written to storage. DDP would all-reduce the gradients in every "
                "step, and send nothing for a checkpoint."
            ),
            values={
                "bytes_sent": sent,
                "bytes_received": sent + pauses.gathered,
                "training_bytes": training,
                "validation_bytes": pauses.validation,
                "checkpoint_bytes_sent": pauses.checkpoints,
                "checkpoint_bytes_received": saving,
                "ddp_bytes": gradients,
            },
        )

    def _cheaper_saves(self) -> str:
        """Name the remedies for checkpoints that take more bytes than the rest of the run."""
        action = "Saving dominates: save less often"
        if not self.pauses.gathered:
            return f"{action}."
        if not self.method.could_distribute_checkpoints:
            return f"{action}, or the best model with `save_weights_only`."
        return f"{action}, the best model with `save_weights_only`, or distributed checkpoints."


def _total(num_bytes: float) -> str:
    return decimal(round(num_bytes))
