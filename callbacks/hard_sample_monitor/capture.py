"""Pair the per-sample losses of each training step with the dataset indices of its batch."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sized
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, NamedTuple

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.utilities.signature_utils import is_param_in_hook_signature
from torch import Tensor, nn
from torch.utils.data import DataLoader, IterableDataset, RandomSampler, SequentialSampler

from lightning_sgd._capture import torch_internals as internals
from lightning_sgd._capture.batch_rows import REMEDIES
from lightning_sgd._capture.collate_order import Collate
from lightning_sgd._capture.index_tracer import TracedBatch, tracing
from lightning_sgd._capture.loss_checks import Problem
from lightning_sgd._capture.loss_listener import LossListener
from lightning_sgd._capture.loss_recorder import OTHER_CLASSES
from lightning_sgd._capture.step_scores import StepScores
from lightning_sgd._capture.transfer import BatchTransfer, around_transfer, has_transfer_hooks
from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd._lightning.loops import around_iterator_creation
from lightning_sgd._lightning.modules import is_compiled
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._run.random_states import random_states_kept
from lightning_sgd.callbacks._monitoring.generators import generators_kept
from lightning_sgd.callbacks._monitoring.module_state import module_state_kept
from lightning_sgd.sampling.priority_loader import own_methods
from lightning_sgd.sampling.sum_tree import Indices

NO_INDICES = (
    "its indices were not seen; a loader that was started before `fit`, as by a look at a batch of its persistent "
    "workers, is not supported"
)
_REPLACED = "it has taken the place of the batch that the loader has drawn"
_NO_INTEGERS = "the loader does not draw batches of integer indices, which is not supported"
_OWN_MEANS = (
    "HardSampleMonitor scores each sample by the mean of its own elements, because the loss is scaled by an untraced "
    "number that changes with the batch. The scores leave out that number. To define them yourself, return "
    "`lightning_sgd.priority_mean(losses)`, with one loss per sample."
)
_MAX_LEFT_OUT = 0.5
"""Largest fraction of the loss without which scores are still given, with a warning."""
_NEGLIGIBLE = 0.01
"""Fraction of the loss that the scores may leave out without a warning."""


class Visits(NamedTuple):
    """The rows of a batch: indices on the host, and the rest on the device. -1 stands for no class."""

    indices: Indices
    losses: Tensor
    labels: Tensor
    predictions: Tensor
    contributions: Tensor | None = None


def capture_obstacle(trainer: Trainer) -> str | None:
    """Return why losses cannot be traced to dataset indices, with a remedy that needs no change to module or loader."""
    loader = trainer.train_dataloader
    if not isinstance(loader, DataLoader):
        return f"a {type(loader).__name__} has no sample indices; only a single DataLoader is supported"
    if isinstance(loader.dataset, IterableDataset) or not isinstance(loader.dataset, Sized):
        return f"a {type(loader.dataset).__name__} has no sample indices; only map-style data sets are supported"
    if names := own_methods(type(loader)):
        return f"{type(loader).__name__} overrides `{min(names)}` and may reorder its batches, which is not supported"
    if not loader.in_order:
        return "the loader has `in_order=False`, which is not supported"
    if is_param_in_hook_signature(
        trainer.lightning_module.training_step, "dataloader_iter", explicit=True
    ):
        return "`training_step` takes `dataloader_iter` instead of a batch, which is not supported"
    if is_compiled(trainer.lightning_module):
        return (
            "`training_step` is compiled, and observing it would change its kernels; check the labels in a run "
            "without `torch.compile`, or compile only the model"
        )
    sampler = getattr(loader.batch_sampler, "sampler", None)
    num_replicas = (trainer.distributed_sampler_kwargs or {}).get("num_replicas", 1)
    takes_all = (
        type(sampler) in (RandomSampler, SequentialSampler)
        or getattr(sampler, "num_replicas", 0) == 1
    )
    if takes_all and min(num_replicas, trainer.world_size) > 1:
        return "each rank may have a data set of its own; check the labels on one device"
    return internals.capture_obstacle()


@contextmanager
def _collate_state_kept(collate: Collate) -> Iterator[None]:
    """Restore the attributes of a ``collate_fn``, and the generators that it draws from."""
    no_module: Any = nn.Module()
    owner = getattr(collate, "__self__", collate)
    with (
        random_states_kept([]),
        module_state_kept(no_module, datamodule=owner),
        generators_kept(owner, collate),
    ):
        yield


class LossCapture:
    """Observe the training steps of one ``fit``. Only the checks of the loss wait for the device.

    Attributes:
        visits: By number of the batch, what was captured since the owner last emptied it.
        corrections: Likewise, the corrections of all losses before a batch, as in ``LossFactors``.
        problem: Why a batch could not be scored, with a remedy; empty if all were.
        left_out: What the scores leave out, if anything.
        assumed_order: Whether the rows of a batch could not be traced through ``collate_fn``.
    """

    def __init__(self, trainer: Trainer, module: LightningModule) -> None:
        self.visits: dict[int, Visits] = {}
        self.problem = ""
        self.left_out = ""
        self.assumed_order = False
        self.corrections: dict[int, dict[int | None, float]] = {}
        self._trainer = trainer
        self.listener = LossListener(module, None)
        self._has_own_means = False
        self._has_warned_of_term = False
        self._transfer = BatchTransfer("HardSampleMonitor") if has_transfer_hooks(trainer) else None
        # Two, because Lightning fetches one batch ahead from a loader without a length.
        self._loaded: deque[TracedBatch] = deque(maxlen=2)
        self._prepared: dict[int, TracedBatch] = {}  # by number of the batch
        self._current: TracedBatch | None = None
        self._found: StepScores | None = None
        self._patches = Patches()
        around_iterator_creation(trainer, self._patches, self._trace_loader)
        around_transfer(trainer, self._patches, self._before_transfer, self._after_transfer)
        self._patches.wrap(trainer.strategy, "training_step", self._step)

    def begin_batch(self) -> None:
        """Look up the samples of the batch that is about to be trained on."""
        traced = self._prepared.get(self._trainer.fit_loop.total_batch_idx)
        self._prepared.clear()
        self._current = None
        self._found = None
        if traced is None or traced.indices is None:
            has_keys = any(each.indices is None for each in self._loaded)
            unseen = _REPLACED if self._loaded else NO_INDICES
            self.problem = _NO_INTEGERS if has_keys else unseen
        elif traced.rows.problem:
            rows = traced.rows.problem
            self.problem = f"`collate_fn` makes {rows}. That is not supported; {REMEDIES[rows]}"
        elif len(traced.rows):
            self._current = traced
            self.assumed_order |= not traced.rows.is_known

    def end_batch(self) -> None:
        """Keep the losses of the batch."""
        indices = self._indices()
        found = self._found
        self._current = None
        self._found = None
        if indices is None or found is None or found.scores is None:
            return
        losses = found.scores
        labels, predictions = found.classified or (None, None)
        if predictions is None:
            predictions = torch.full_like(losses, -1, dtype=torch.int64)
        if labels is None:
            labels = (
                torch.full_like(predictions, OTHER_CLASSES) if found.has_classes else predictions
            )
        visits = Visits(indices, losses, labels, predictions, found.contributions)
        self.visits[self._trainer.fit_loop.total_batch_idx] = visits

    def pending_losses(self) -> dict[int, tuple[Indices, Tensor]]:
        """Return indices and losses by batch, of ``visits`` and of a batch that an exception has cut short."""
        pending = {number: (each.indices, each.losses) for number, each in self.visits.items()}
        losses = self.listener.take_failures() if self._found is None else self._found.scores
        if losses is not None and (indices := self._indices()) is not None:
            pending[self._trainer.fit_loop.total_batch_idx] = indices, losses
        return pending

    def _indices(self) -> Indices | None:
        """Return the samples of the current batch in the order of its rows."""
        traced = self._current
        if traced is None or traced.indices is None:
            return None
        order = traced.rows.order
        return traced.indices if order is None else traced.indices[list(order)]

    def close(self) -> None:
        """Remove the patches."""
        self._patches.remove()
        if self._transfer is not None:
            self._transfer.end()

    def _trace_loader(self) -> AbstractContextManager[None]:
        loader: Any = self._trainer.train_dataloader
        if capture_obstacle(self._trainer):
            return nullcontext()
        return tracing(loader, self._loaded.appendleft, _collate_state_kept)

    def _before_transfer(self, batch: Any, converted: Any) -> None:
        traced = next((each for each in self._loaded if each.batch is batch), None)
        if traced is not None and traced.indices is not None and self._trainer.training:
            rows = traced.rows.for_draw(len(traced.indices))
            # Lightning has not counted this batch yet. One that another plug-in loads during a step thus gets the
            # next number, and is replaced.
            number = self._trainer.fit_loop.total_batch_idx + 1
            self._prepared[number] = TracedBatch(None, traced.indices, rows)
            if self._transfer is not None:
                self._transfer.begin(converted, rows)

    def _after_transfer(self, batch: Any) -> None:
        assert self._transfer is not None
        self._transfer.end(batch)
        if (rows := self._transfer.take()) is not None:
            number = self._trainer.fit_loop.total_batch_idx + 1
            self._prepared[number] = self._prepared[number]._replace(rows=rows)

    def _step(self, original: Callable[..., Any], batch: Any, *others: Any) -> Any:
        # An optimizer may evaluate its closure again, after it has fitted this batch.
        if self._current is None or self._found is not None:
            return original(batch, *others)
        found, output = self.listener.run(lambda x: original(x, *others), batch, self._current.rows)
        self._found = found
        if found.corrections:
            self.corrections[self._trainer.fit_loop.total_batch_idx] = found.corrections
        if found.is_own_mean and not self._has_own_means:
            self._has_own_means = True
            warn_at_user_line(_OWN_MEANS)
        if found.error is not None:
            found.scores = None
            self.problem = f"of an internal error, {found.error!r:.300}; please report this"
        elif found.problem and (found.scores is None or found.fraction > _MAX_LEFT_OUT):
            found.scores = None
            self.problem = f"its loss {found.problem.explanation}"
        elif found.problem and not self._has_warned_of_term:
            self._note_left_out(found.problem, found.fraction)
        return output

    def _note_left_out(self, problem: Problem, fraction: float) -> None:
        if fraction >= _NEGLIGIBLE:
            self._has_warned_of_term = True
            self.left_out = f"{fraction:.1%} of the loss"
            warn_at_user_line(
                f"HardSampleMonitor's scores leave out {self.left_out}, because a term {problem.explanation}."
            )
            return
        self.left_out = f"less than {_NEGLIGIBLE:.0%} of the loss"
        # Only a check measures the fraction, which grows as the rest of the loss falls.
        if (self._trainer.fit_loop.total_batch_idx + 1).bit_count() == 1:
            self.listener.checks.forget()
