"""The callback that measures a run of a study."""

from __future__ import annotations

import json
import math
import time
from typing import TYPE_CHECKING, Any

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from torch import Tensor

from lightning_sgd._system.files import write_text
from lightning_sgd.callbacks.communication_monitor.traffic_source import TrafficSource, find_source

if TYPE_CHECKING:
    from pathlib import Path


class Recorder(Callback):
    """Record the validation curve, the training time without validation, the traffic and the last metrics.

    The record lives in a file, because ranks may be processes whose state never reaches the caller.
    """

    def __init__(self, file: Path, metric: str) -> None:
        self.file = file
        self.metric = metric
        self.curve: list[tuple[int, float, float | None]] = []
        self.seconds = 0.0
        self.resumed_at = 0.0
        self.initial_bytes = 0.0
        self.source: TrafficSource | None = None
        self.sent = math.nan
        self.loss = torch.zeros(())

    def read(self) -> dict[str, Any]:
        """Return the record."""
        record: dict[str, Any] = json.loads(self.file.read_text(encoding="utf-8"))
        return record

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Start counting, after the initial broadcast."""
        if trainer.world_size > 1:
            self.source = find_source(trainer)
            self.initial_bytes = self.source.read().num_bytes
        self.resumed_at = _now(pl_module.device)

    def on_before_backward(
        self, trainer: Trainer, pl_module: LightningModule, loss: Tensor
    ) -> None:
        """Keep the loss, without waiting for the device."""
        self.loss = loss.detach()

    def has_diverged(self, module: LightningModule) -> bool:
        """Return whether the last loss or a weight is not finite."""
        tensors = [self.loss, *(p for p in module.parameters() if p.requires_grad)]
        return not all(tensor.isfinite().all() for tensor in tensors)

    def on_after_backward(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Count what DDP sent."""
        if self.source is not None:
            self.source.after_backward()

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Stop the clock."""
        if _is_training(trainer):
            self.seconds += _now(pl_module.device) - self.resumed_at

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Add a point to the curve, and end a run that has diverged."""
        if trainer.state.fn != "fit":
            self._update(trainer)
        elif _is_training(trainer):
            self.curve.append(
                (trainer.global_step, self.seconds, _metrics(trainer).get(self.metric))
            )
            # Several ranks would have to agree first.
            if trainer.world_size == 1 and self.has_diverged(pl_module):
                trainer.should_stop = True
            self.resumed_at = _now(pl_module.device)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Stop counting."""
        self.seconds += _now(pl_module.device) - self.resumed_at
        self.sent = self.source.read().num_bytes - self.initial_bytes if self.source else math.nan

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Write the record, after the other callbacks have logged their last metrics."""
        if stage != "fit":
            return
        record = {
            "steps": trainer.global_step,
            "seconds": self.seconds,
            "bytes": _finite(self.sent),
            "diverged": self.has_diverged(pl_module),
            "curve": self.curve,
            "metrics": _metrics(trainer),
        }
        self._write(trainer, record)

    def on_test_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Add the test metrics. They may reuse the keys of validation, whose values are kept apart."""
        if trainer.is_global_zero:
            record = self.read()
            self._write(trainer, record | {"before_test": record["metrics"]})
        self._update(trainer)

    def _update(self, trainer: Trainer) -> None:
        metrics = _metrics(trainer)  # on every rank, because reading may reduce them
        if trainer.is_global_zero:
            record = self.read()
            self._write(trainer, record | {"metrics": record["metrics"] | metrics})

    def _write(self, trainer: Trainer, record: dict[str, Any]) -> None:
        if trainer.is_global_zero:
            write_text(self.file, json.dumps(record))


def _is_training(trainer: Trainer) -> bool:
    return trainer.state.fn == "fit" and not trainer.sanity_checking


def _now(device: torch.device) -> float:
    """Return CPU time on a CPU, which other runs disturb less, and wall time on an accelerator."""
    if device.type == "cpu":
        return time.process_time()
    torch.accelerator.synchronize(device)
    return time.perf_counter()


def _metrics(trainer: Trainer) -> dict[str, float | None]:
    return {key: _finite(float(value)) for key, value in trainer.callback_metrics.items()}


def _finite(value: float) -> float | None:
    return value if math.isfinite(value) else None
