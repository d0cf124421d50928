"""Time the steady steps of a run, and describe the run for ``lightning-sgd plan``."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from lightning.pytorch import Trainer
from torch.nn.parameter import is_lazy

from lightning_sgd._run.length import num_batches_done
from lightning_sgd._tensors.samples import loader_batch_size
from lightning_sgd._tensors.shards import is_sharded
from lightning_sgd.functional.distributed.traffic import Traffic
from lightning_sgd.strategies._comm.stopwatch import Event, Stopwatch
from lightning_sgd.strategies._core.payload import Payload

FIRST_STEPS = 4
"""These compile kernels and allocate buffers. They are discarded as soon as another one begins."""
ENOUGH_STEPS = 8
"""Timed steps on which a plan may rest."""


class StepTimes(NamedTuple):
    """Means per step, in seconds and bytes."""

    seconds: float
    waiting: float
    compute: float
    num_bytes: float

    @property
    def values(self) -> dict[str, float]:
        """The values of a finding."""
        return {"step_seconds": self.seconds, "waiting_seconds": self.waiting}

    def __str__(self) -> str:
        fraction = min(1.0, self.waiting / self.seconds) if self.seconds else 0.0
        return f"{milliseconds(self.seconds)} per step, {fraction:.0%} of it waiting"


class StepClock:
    """Times each batch until the next one begins, or until a pause for a validation, checkpoint or measurement.

    Args:
        read: Return a copy of this rank's counts, without waiting for the device.

    Attributes:
        traffic: Of the timed batches, with their number of steps.
    """

    def __init__(
        self, trainer: Trainer, read: Callable[[], Traffic], payload: Payload | None
    ) -> None:
        self._trainer = trainer
        self._read = read
        self.payload = payload
        self._begin: tuple[Traffic, int, Event] | None = None
        self._is_warm = False
        self._reset()

    def _reset(self) -> None:
        self.traffic = Traffic()
        self._num_batches = 0
        # Quiet batches send nothing, so their time includes no encoding.
        self._num_quiet = 0
        self._has_quiet_steps = False
        device = self._trainer.strategy.root_device
        self._all = Stopwatch.of(device)
        self._quiet = Stopwatch.of(device)

    def begin_batch(self) -> None:
        """End the previous batch, and time the next."""
        now = self.pause()
        if not self._is_warm and self.traffic.num_steps >= FIRST_STEPS:
            self._is_warm = True
            self._reset()
        self._begin = now

    def pause(self) -> tuple[Traffic, int, Event]:
        """Stop until the next batch begins; return the counts, the step and the time."""
        counts = self._read()
        step = self._trainer.global_step
        end = self._all.mark()
        if self._begin is not None:
            before, first_step, begin = self._begin
            self._begin = None
            new = counts - before
            new.num_steps = int(step > first_step)
            self.traffic += new
            self._num_batches += 1
            self._all.add(begin, end)
            if new.num_bytes == 0:
                self._quiet.add(begin, end)
                self._num_quiet += 1
                self._has_quiet_steps |= bool(new.num_steps)
        return counts, step, end

    def times(self) -> StepTimes:
        """Return the means, which wait for the device."""
        traffic = self.traffic
        seconds = self._all.read()
        compute = seconds - traffic.seconds
        quiet = self._quiet.read()
        if self._has_quiet_steps:
            compute = min(compute, quiet * self._num_batches / self._num_quiet)
        totals = seconds, traffic.seconds, compute, traffic.num_bytes
        return StepTimes(*(total / max(traffic.num_steps, 1) for total in totals))

    def describe_run(self, compute: float, num_ranks: int, num_nodes: int) -> dict[str, float]:
        """Return the inputs of a plan other than its links; 0 for what is not known."""
        trainer = self._trainer
        parameters = [p for p in trainer.lightning_module.parameters() if not is_lazy(p)]
        trainable = [p for p in parameters if p.requires_grad]
        count = sum(p.numel() for p in trainable)
        # Counted, since manual optimization accumulates without the Trainer.
        accumulated = round(self._num_batches / self.traffic.num_steps)
        if trainer.lightning_module.automatic_optimization:
            accumulated = trainer.accumulate_grad_batches
        return {
            "parameters": count,
            "frozen_parameters": sum(p.numel() for p in parameters) - count,
            "element_size": sum(p.numel() * p.element_size() for p in trainable) / max(count, 1),
            "needs_sharding": int(any(map(is_sharded, trainable))),
            "ranks": num_ranks,
            "nodes": num_nodes,
            "step_time": compute * self.traffic.num_steps / self._num_batches,
            "accumulated": accumulated,
            "batch_size": loader_batch_size(trainer.train_dataloader) or 0,
            "batches": num_ranks * num_batches_done(trainer),
        } | (self.payload.describe(FIRST_STEPS + self.traffic.num_steps) if self.payload else {})


def milliseconds(seconds: float) -> str:
    """Write a step time, always in the same unit.

    Example:
        >>> milliseconds(0.004567), milliseconds(7.8881)
        ('4.57 ms', '7888 ms')
    """
    return f"{1e3 * seconds:{'.0f' if seconds >= 0.1 else '.3g'}} ms"
