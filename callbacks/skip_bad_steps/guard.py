"""Follow the steps of one ``fit``, and undo what the bad ones have done before their update."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from lightning.pytorch import Trainer
from torch import Tensor
from torch.optim import Optimizer

from lightning_sgd._run.protocols import SkipsSteps
from lightning_sgd._run.run import Run
from lightning_sgd._tensors.process_groups import default_group, store_of
from lightning_sgd.callbacks.skip_bad_steps.judge import Judge
from lightning_sgd.callbacks.skip_bad_steps.kept import KeptBatches, KeptBuffers
from lightning_sgd.callbacks.skip_bad_steps.skips import BadStep, Cause, StepLog
from lightning_sgd.callbacks.skip_bad_steps.updates import (
    parameters_of,
    reject_direct_step,
    step_unless_bad,
)
from lightning_sgd.functional.noise.bad_steps import StepHistory

MAX_SAVED = 5
"""Skipped steps of a replica whose batches are saved; so are those of as many spikes."""


class StepGuard:
    """Judges each step once, and records the bad ones and the spikes.

    Args:
        histories: By the index of the optimizer. They are updated in place, like ``log`` and ``spikes``.
        folder: For the batches of bad steps.

    Attributes:
        last_skip: The last bad step of the present batch.
    """

    def __init__(
        self,
        trainer: Trainer,
        histories: dict[int, StepHistory],
        log: StepLog,
        spikes: StepLog,
        max_norm: float | None,
        folder: str,
    ) -> None:
        self.folder = folder
        self.judge = Judge(trainer, max_norm)
        self.last_skip: BadStep | None = None
        self._trainer = trainer
        self._run = Run.of(trainer)
        self._histories = histories
        self._log = log
        self._spikes = spikes
        self._buffers = KeptBuffers(trainer.lightning_module)
        self._batches: KeptBatches | None = None
        self._began_at: int | None = None
        self._listed: list[Tensor] | None = None  # the parameters of the step in progress
        self._is_bad: bool | None = None
        # Kept from now on, because a failure closes the process group.
        has_replicas = trainer.world_size > 1 and isinstance(trainer.strategy, SkipsSteps)
        self._store = store_of(default_group()) if has_replicas else None
        self._post()

    def _post(self) -> None:
        if self._store is not None and not self._trainer.is_global_zero:
            self._log.post(self._store, self._trainer.global_rank)

    def fetch(self) -> None:
        """Read on rank 0 which steps the other replicas have skipped so far."""
        if self._store is not None and self._trainer.is_global_zero:
            with self._run.reporting("The steps that other ranks have skipped cannot be read"):
                self._log.fetch(self._store, self._trainer.world_size)

    def begin_batch(self, batch: Any, batch_idx: int) -> None:
        """Keep the batch, and the buffers if it is the first of a step."""
        self.last_skip = None
        step = self._trainer.global_step
        if step != self._began_at:
            self._began_at = step
            if batch_idx == 0:  # layers may have been replaced, and batches may have another size
                self._buffers = KeptBuffers(self._trainer.lightning_module)
                self._batches = None
            self._buffers.keep()
            self.judge.losses.clear()
            if self._batches is not None:
                self._batches.clear()
        if batch is not None:  # as with `dataloader_iter`
            with self._run.reporting("SkipBadSteps cannot copy a batch, and will not save it"):
                if self._batches is None:
                    self._batches = KeptBatches(batch)
                self._batches.add(batch, batch_idx)

    def step(
        self,
        original: Callable[..., Any],
        optimizer: Optimizer,
        model: Any,
        closure: Callable[[], Any],
        **kwargs: Any,
    ) -> Any:
        """Take the place of the precision plugin's ``optimizer_step``."""
        self._listed = parameters_of(optimizer)
        self._is_bad = None
        step = partial(original, optimizer, model=model, **kwargs)
        try:
            return step_unless_bad(self._trainer, step, optimizer, closure, self.is_bad)
        finally:
            self._listed = None

    def before_any_step(self, optimizer: Optimizer, *_: object) -> None:
        """Reject an update that would not be judged."""
        if self._listed is None and not torch.compiler.is_compiling():
            reject_direct_step(self._trainer, optimizer)

    @torch.compiler.disable  # type: ignore[untyped-decorator]  # torch has no annotations here
    def is_bad(self, optimizer: Optimizer) -> bool:
        """Return the verdict on the present or last step. The first call makes it, and is a collective."""
        if self._is_bad is None and self._listed is not None:
            history = self._histories.setdefault(self._index_of(optimizer), StepHistory())
            bad_step = self.judge.judge(optimizer, self._listed, history)
            self._is_bad = bad_step is not None and bad_step.cause is not Cause.SPIKE
            if bad_step is not None:
                self._record(bad_step, self.judge.group_of(optimizer).ranks[0])
        return bool(self._is_bad)

    def _index_of(self, optimizer: Optimizer) -> int:
        found = (i for i, each in enumerate(self._trainer.optimizers) if each is optimizer)
        return next(found, 0)

    def _record(self, bad_step: BadStep, first_rank: int) -> None:
        log = self._log if self._is_bad else self._spikes
        count = log.add(bad_step, first_rank)
        rank = self._trainer.global_rank
        if self._is_bad:
            self.last_skip = bad_step
            self._buffers.restore()  # now, since a round may average them before the batch ends
            if rank == first_rank:
                self._post()
        if (
            count <= MAX_SAVED
            and rank in bad_step.ranks
            and self._batches
            and self._run.saves_files
        ):
            name = f"step_{bad_step.step}_rank_{rank}.pt"
            with (
                self._run.reporting(f"The batch of a bad step cannot be saved in {self.folder}"),
                self._run.folder(self.folder).new_file(name) as file,
            ):
                torch.save(self._batches.on_cpu(), file)
