"""Record the gradients of training itself: of the micro-batches, or of the ranks, of one optimizer step."""

from __future__ import annotations

import math
from typing import Any, Literal, TypeAlias

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import GradientAccumulationScheduler
from torch import Tensor

from lightning_sgd._inputs.validation import expect
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._tensors.distributed import gather
from lightning_sgd._tensors.samples import batch_size_of
from lightning_sgd.callbacks._monitoring.extra_batches import loss_scale
from lightning_sgd.callbacks._monitoring.messages import UNCOUNTED, Trouble
from lightning_sgd.callbacks._monitoring.recorders.recorder import ModuleIndex
from lightning_sgd.callbacks._monitoring.recorders.taps import Taps
from lightning_sgd.callbacks._monitoring.replicas import ranks_agree
from lightning_sgd.functional.noise.gradient_sample import Columns, GradientSample, wide_dtype

StepSource: TypeAlias = Literal["microbatches", "ranks"]


class StepGradients:
    """Record the gradients of one step while training computes them, and make a sample that all ranks share.

    Lightning's division of the loss and the scale of a GradScaler are undone. Micro-batches that are shorter than
    others of the step are left out, and so are steps whose gradients are not at one point.
    """

    def __init__(self, source: StepSource) -> None:
        self.source = source
        self._hooks: GradientHooks | None = None
        self._factor = 1.0
        self.trouble: Trouble | None = None  # of the last recorded step, if it is known

    def refuse_single_gradients(self, trainer: Trainer) -> None:
        """Raise if there is no second rank, or no second micro-batch."""
        if self.source == "ranks":
            remedy = (
                "Noise is measured by differences between ranks, and there is one rank. On one device use "
                "'microbatches' with accumulate_grad_batches, or 'extra'."
            )
            others = "'extra' or 'microbatches' on a single rank"
            expect(trainer.world_size > 1, "source", others, self.source, remedy)
            return
        changes = any(is_instance(c, GradientAccumulationScheduler) for c in trainer.callbacks)  # type: ignore[attr-defined]  # set by a connector
        num = trainer.accumulate_grad_batches * trainer.world_size
        remedy = "Each step has only one batch. Set accumulate_grad_batches to 2 or more, or use 'extra'."
        others = "'extra' without gradient accumulation"
        expect(changes or num > 1, "source", others, self.source, remedy)

    @staticmethod
    def obstacle(trainer: Trainer, pl_module: LightningModule) -> str | None:
        """Return the reason why nothing can be recorded in this training; ``None`` if there is none."""
        if not pl_module.automatic_optimization:
            return (
                "in manual optimization it is not known which backward passes belong to one step; use source='extra' "
                "with `loss_fn`"
            )
        if any(isinstance(optimizer, torch.optim.LBFGS) for optimizer in trainer.optimizers):
            return (
                "LBFGS takes several gradients at different points in one step; use source='extra'"
            )
        return None

    def can_begin(self, trainer: Trainer, batch_idx: int) -> bool:
        """Return whether a step of several gradients begins with this batch, at the same weights on all ranks."""
        begins = batch_idx % trainer.accumulate_grad_batches == 0
        return begins and self.num_gradients(trainer) > 1 and ranks_agree(trainer)

    def num_gradients(self, trainer: Trainer) -> int:
        """Return the number of gradients of a step, on all ranks together."""
        each = trainer.accumulate_grad_batches if self.source == "microbatches" else 1
        return trainer.world_size * each

    def begin(self, trainer: Trainer, columns: Columns) -> None:
        """Record the gradients of the step that begins now, unless another monitor has asked for that already."""
        if self._hooks is not None and self._hooks.step == trainer.global_step:
            return
        self.abandon()
        self._factor = trainer.accumulate_grad_batches / loss_scale(trainer)
        num_rows = trainer.accumulate_grad_batches
        step = trainer.global_step
        self._hooks = GradientHooks(ModuleIndex(trainer.lightning_module), columns, num_rows, step)

    def begin_batch(self, trainer: Trainer, batch: Any, batch_idx: int) -> None:
        """Expect the backward pass of the next micro-batch, if its step is recorded."""
        if self._hooks is not None:
            size = batch_size_of(batch, trainer.train_dataloader) or -1
            self._hooks.begin_batch(batch_idx % trainer.accumulate_grad_batches, size)

    def set_recording(self, is_on: bool) -> None:
        """Start or stop recording; other callbacks may compute gradients between two backward passes of training."""
        if self._hooks is not None:
            self._hooks.stop()
            self._hooks.is_recording = is_on

    def finish(self, trainer: Trainer) -> tuple[GradientSample | None, float] | None:
        """Gather what all ranks recorded in the step that has ended; a collective, once for all monitors.

        Returns the sample, if two gradients can be compared, and the seconds of recording, to the first caller.
        """
        hooks, self._hooks = self._hooks, None
        if hooks is None:
            return None
        hooks.remove()
        rows = hooks.rows * self._factor
        sizes = torch.tensor(hooks.sizes)
        num_batches = 1
        if self.source == "ranks":
            rows, sizes, num_batches = _mean_of_batches(rows, sizes)
        if hooks.has_moved:
            rows = rows * torch.nan
        # Sizes travel as one more column: a second collective would cost more than these few numbers.
        table = torch.cat([rows, sizes.to(rows)[:, None]], dim=1)
        table = gather_interleaved(table, trainer.world_size)
        rows, sizes = table[:, :-1], table[:, -1]
        size = int(sizes.max())
        layers = hooks.columns.layers
        sample = GradientSample(rows[sizes == size], size * num_batches, layers, hooks.step)
        is_measured = not hooks.has_moved and len(sample.rows) > 1
        sample = sample.finite()
        has_enough = len(sample.rows) > 1
        if size <= 0 and bool((sizes < 0).any()):
            reason = f"{UNCOUNTED}, with source='extra'"
            self.trouble = Trouble(hooks.step, reason, is_permanent=True)
        elif is_measured and not has_enough:
            self.trouble = Trouble(hooks.step, "its gradients are not finite")
        else:
            self.trouble = None
        if size > 0 and has_enough:
            return sample, hooks.seconds
        return None, hooks.seconds

    def abandon(self) -> None:
        """Remove the hooks: the step that began will not be finished."""
        if self._hooks is not None:
            self._hooks.remove()
        self._hooks = None


class GradientHooks(Taps):
    """Record what each backward pass of one optimizer step adds to ``.grad``, one row per micro-batch.

    Attributes:
        rows: Shape (num_rows, s); NaN where there was no backward pass.
        sizes: Samples of each micro-batch; 0 where there was none, -1 where they cannot be counted.
        has_moved: Whether weights changed between the backward passes, as LBFGS or SAM change them.
    """

    def __init__(self, index: ModuleIndex, columns: Columns, num_rows: int, step: int) -> None:
        super().__init__()
        self.columns = columns
        self.step = step
        self.sizes = [0] * num_rows
        params = list(index.trainable().values())
        shape = (num_rows, columns.num_coordinates)
        wide = wide_dtype(params)
        self.rows = torch.full(shape, math.nan, dtype=wide, device=params[0].device)
        self._row = 0
        self._is_empty = True
        self.has_moved = False
        pairs = enumerate(zip(columns.layers, params, strict=True))
        self._params = {name: (number, p, p._version) for number, (name, p) in pairs}
        self.attach(index, self._record)

    def begin_batch(self, number: int, size: int) -> None:
        """Expect the backward pass of the micro-batch ``number`` of the step, which has ``size`` samples."""
        self._row = number
        self.sizes[number] = size
        self._is_empty = True

    def _record(self, name: str, gradient: Tensor) -> None:
        number, param, version = self._params[name]
        self.has_moved |= param._version != version
        row = self.rows[self._row]
        if self._is_empty:
            row.zero_()  # a parameter that the loss does not use has no gradient
            self._is_empty = False
        # Added, because a pass in several pieces, as with activation checkpointing, calls this hook several times.
        row[self.columns.layers[name]] += self.columns.part(number, gradient).to(row.device)


def gather_interleaved(rows: Tensor, num_ranks: int) -> Tensor:
    """Gather as many rows from every rank: the first of each rank, then the second of each rank, and so on."""
    return gather(rows, num_ranks).transpose(0, 1).flatten(0, 1)


def _mean_of_batches(rows: Tensor, sizes: Tensor) -> tuple[Tensor, Tensor, int]:
    """Return the mean row (NaN if sizes differ), the size of one micro-batch, and the number of micro-batches."""
    num_batches = int((sizes != 0).sum())
    is_even = bool((sizes[:num_batches] == sizes[0]).all())
    mean = rows[:num_batches].mean(dim=0, keepdim=True)
    return mean if is_even else mean * torch.nan, sizes[:1], num_batches
