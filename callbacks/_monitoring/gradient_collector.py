"""Collect several gradients at the same weights, once for all monitors with the same settings."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager, closing, nullcontext
from itertools import islice
from statistics import median_low
from typing import Any, Literal, Protocol, TypeAlias

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor, nn

from lightning_sgd._inputs.validation import expect, expect_one_of, warn_no_effect
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd._tensors.batches import clone_batch, tensors_in
from lightning_sgd._tensors.devices import seed_torch
from lightning_sgd._tensors.distributed import reduce_max
from lightning_sgd._tensors.samples import batch_size_of, has_plain_batches, loader_batch_size
from lightning_sgd._tensors.shards import is_sharded
from lightning_sgd.callbacks._monitoring.extra_batches import (
    LossFunction,
    can_draw,
    draws_from_all_rows,
    extra_batches,
    gradient_of,
    obstacle_to_extra_batches,
    side_effect_free,
)
from lightning_sgd.callbacks._monitoring.messages import UNCOUNTED, Trouble, with_progress
from lightning_sgd.callbacks._monitoring.module_state import snapshot_bytes, training_devices
from lightning_sgd.callbacks._monitoring.recorders.recorder import count_samples, obstacle_in_module
from lightning_sgd.callbacks._monitoring.replicas import averaged_weights, ranks_agree
from lightning_sgd.callbacks._monitoring.schedule import Schedule
from lightning_sgd.callbacks._monitoring.step_gradients import StepGradients, gather_interleaved
from lightning_sgd.functional.layers import plain_name
from lightning_sgd.functional.noise.gradient_sample import (
    Columns,
    Coordinates,
    GradientSample,
    num_reals,
    wide_dtype,
)
from lightning_sgd.functional.noise.gradient_sketch import BLOCK, CountSketch

MAX_BYTES = 2**25

__all__ = ["GradientCollector", "GradientSource", "LossFunction", "holds_whole_model"]

GradientSource: TypeAlias = Literal["extra", "microbatches", "ranks"]

NUM_TIMED = 2
"""Passes per rank that are timed before a sample is sized. The first one may include compilation."""


class KeptBatches:
    """Keep the weights of one step on the host, and copies of the training batches that follow it.

    Earlier batches would not do: the weights have been fitted to them. Checkpoints hold neither.

    Attributes:
        step: Optimizer steps that led to the weights.
        num_seen: Batches since then, equal on all ranks.
        limit: How many batches fitted into 32 MB on all ranks in the last replay, if not all did.
    """

    def __init__(self) -> None:
        self.step = 0
        self.num_seen = 0
        self.num_wanted = 0
        self._num_bytes = 0
        self._batches: list[Any] = []
        self._weights: list[tuple[Tensor, Tensor]] = []
        self._last_index = -1
        self._is_used = False
        self._is_due_soon = False
        self.limit = math.inf

    def add(self, trainer: Trainer, batch: Any, num: int, is_due_soon: bool) -> None:
        """Keep a batch unless there are ``num``; start again after a replay, or to have recent ones for the next."""
        index = trainer.fit_loop.total_batch_idx
        if index == self._last_index:  # another monitor has added it
            return
        has_become_due = is_due_soon and not self._is_due_soon
        self._is_due_soon = is_due_soon
        is_outdated = has_become_due and self.num_seen >= num
        if self._is_used or self.num_seen == 0 or is_outdated:
            self._restart(trainer)
        self._last_index = index
        self.num_seen += 1
        self.num_wanted = num
        if self.num_seen > num:
            return
        self._num_bytes += sum(x.numel() * x.itemsize for x in tensors_in(batch).values())
        if self._num_bytes <= MAX_BYTES:
            self._batches.append(clone_batch(batch))

    def _restart(self, trainer: Trainer) -> None:
        """Drop the batches, and keep the present weights."""
        self._batches = []
        self._weights = []  # frees the old copies before the new ones are made
        self._is_used = False
        self.step = trainer.global_step
        self.num_seen = 0
        self._num_bytes = 0
        params = [p for p in trainer.lightning_module.parameters() if p.requires_grad]
        with _equal_weights(trainer):
            self._weights = [(p, p.detach().to("cpu", copy=True)) for p in params]

    def replay(self, trainer: Trainer) -> Generator[Any, None, None]:
        """Load the weights, which the caller restores, and yield equally many batches on each rank; a collective."""
        # One collective gives both: the maximum of a negative count is its minimum.
        negative_count, num_bytes = reduce_max(trainer, [-len(self._batches), self._num_bytes])
        fewest_batches = -negative_count
        self._is_used = True
        self.limit = fewest_batches if num_bytes > MAX_BYTES else math.inf
        for param, weight in self._weights:
            param.data.copy_(weight)
        yield from map(clone_batch, self._batches[: int(fewest_batches)])


class _Payer(Protocol):
    """What extra passes ask of the monitor that pays for them."""

    @property
    def schedule(self) -> Schedule: ...

    def num_affordable(self, trainer: Trainer, pass_seconds: float) -> int: ...


class GradientCollector:
    """Collect gradients of several batches at the current weights, the same sample on all ranks.

    With the source ``extra``, ranks share the passes over extra batches, which are drawn with a generator seeded from
    ``seed`` and the optimizer step, so that a checkpoint needs no state of it. Where batches cannot be drawn, as from a
    stream, those of training are kept. The other sources record one step, between :meth:`begin_step` and
    :meth:`finish_step`. Only trainable parameters are measured, tied ones once; they are listed anew for each sample.

    Attributes:
        settings: Two collectors with the same settings give the same sample.
        steps: Records the gradients of training; ``None`` with ``extra``.
        first_calls: Seconds of the last collection beyond what its passes usually took, as for compilation.
        trouble: Optimizer step of the last sample and why it holds no two gradients; ``None`` if it does.
        sketch: Whether to keep a sketch, which preserves the norms of whole gradients, instead of some coordinates.
    """

    def __init__(
        self,
        num_gradients: int,
        num_coordinates: int | None,
        batch_size: int | None = None,
        train_mode: bool = True,
        loss_fn: LossFunction | None = None,
        seed: int = 0,
        source: GradientSource = "extra",
        sketch: bool = False,
    ) -> None:
        remedy = "Noise is measured by differences between gradients."
        expect(num_gradients >= 2, "num_gradients", "at least 2", num_gradients, remedy)
        for name, value in (("num_coordinates", num_coordinates), ("batch_size", batch_size)):
            remedy = "Use None for all coordinates, or for the training batch size."
            expect(value is None or value >= 1, name, "at least 1", value, remedy)
        remedy = "The default is 'extra', extra passes."
        expect_one_of(source, GradientSource, "source", remedy)
        self.num_gradients = num_gradients
        self.num_coordinates = num_coordinates
        self.batch_size = batch_size
        self.train_mode = train_mode
        self.loss_fn = loss_fn
        self.seed = seed
        self.source = source
        self.sketch = sketch
        self.settings: dict[str, Any] = dict(vars(self))
        given = {"batch_size": batch_size, "loss_fn": loss_fn, "train_mode": train_mode or False}
        idle = [name for name, value in given.items() if value not in (None, True)]
        if not self.takes_passes and idle:
            warn_no_effect(
                f"`{idle[0]}` has no effect with source='{source}': the gradients are those of training."
            )
        self.steps = None if source == "extra" else StepGradients(source)
        self.kept = KeptBatches()
        self.first_calls = 0.0
        self.trouble: Trouble | None = None
        # These describe the last sample.
        self._sampled_at = -1
        self._num_drawn = 0
        self._pass_seconds = 0.0
        self._last: GradientSample | None = None
        self._columns: tuple[dict[str, int], Columns] | None = None

    @property
    def takes_passes(self) -> bool:
        """Whether gradients come from extra passes between steps, rather than from the steps themselves."""
        return self.source == "extra"

    def shared(self, trainer: Trainer) -> GradientCollector:
        """Return the first collector with the same settings among the callbacks of a Trainer."""
        others = (getattr(callback, "collector", None) for callback in trainer.callbacks)  # type: ignore[attr-defined]  # set by a connector
        mine = self.settings
        same = (c for c in others if isinstance(c, GradientCollector) and c.settings == mine)
        return next(same, self)

    def obstacle(self, trainer: Trainer, pl_module: LightningModule) -> str | None:
        """Return the reason why nothing can be collected in this training; ``None`` if there is none."""
        if not holds_whole_model(trainer):
            return f"{type(trainer.strategy).__name__} shards the gradients; use `ddp`"
        if obstacle := obstacle_in_module(pl_module):
            return obstacle
        if self.trouble is not None and self.trouble.is_permanent:
            return self.trouble.reason
        if self.steps is not None:
            return self.steps.obstacle(trainer, pl_module)
        return obstacle_to_extra_batches(trainer, pl_module, self.loss_fn, can_keep=True)

    def describe(
        self, trainer: Trainer, pl_module: LightningModule, num_passes: int
    ) -> MessageLike:
        """Return what is collected, for the start message."""
        unit = "sketch dimensions" if self.sketch else "coordinates"
        size = f"{self.coordinates(pl_module).num_coordinates} {unit}"
        if self.source == "extra":
            kind = "extra" if can_draw(trainer.train_dataloader) else "repeated training"
            batches = f"{kind} batches"
            return detail(f"up to {num_passes} gradients of {batches}, {size}", batches)
        if self.source == "ranks":
            what = f"the gradients of a step on {trainer.world_size} ranks"
        else:
            what = f"gradients of the {trainer.accumulate_grad_batches} micro-batches of a step"
            if trainer.world_size > 1:
                what += f" on each of {trainer.world_size} ranks"
        return detail(f"{what}, {size}", what)

    def peak_bytes(self, trainer: Trainer, pl_module: LightningModule, num_copies: int) -> int:
        """Estimate the memory per rank besides activations, if the analysis takes ``num_copies`` of the sample."""
        params = [param for param in pl_module.parameters() if param.requires_grad]
        row = wide_dtype(params).itemsize * self.coordinates(pl_module).num_coordinates
        if self.steps is not None:
            return num_copies * row * self.steps.num_gradients(trainer)
        sample = row * self.num_gradients
        sizes = [param.nbytes for param in params]
        collecting = sample + snapshot_bytes(pl_module) + sum(sizes)
        if self.sketch:
            collecting += max(sizes) + sum(sizes) // BLOCK
        return max(collecting, num_copies * sample)

    def reset(self) -> None:
        """Free the last sample, and remove hooks."""
        self._last = None
        self._columns = None
        self.trouble = None
        self.kept = KeptBatches()
        if self.steps is not None:
            self.steps.abandon()

    def sample(
        self, trainer: Trainer, pl_module: LightningModule, monitor: _Payer | None = None
    ) -> GradientSample | None:
        """Return gradients at one point, the same on all ranks; ``None`` where there is an obstacle.

        With ``extra`` these are gradients at the current weights; a second monitor that asks at the same step gets the
        same sample if it is large enough. Otherwise they are those of the step that just ended, if it was recorded.
        """
        if not self.takes_passes:
            is_new = self._last is not None and self._last.step + 1 == trainer.global_step
            return self._last if is_new else None
        if self.obstacle(trainer, pl_module) is not None:
            return None
        is_current = self._last is not None and self._sampled_at == trainer.global_step
        if is_current and monitor is not None:
            is_current = monitor.num_affordable(trainer, self._pass_seconds) <= self._num_drawn
        if self._last is None or not is_current:
            self._last = None  # frees it
            self._last = self._collect(trainer, pl_module, monitor)
        return self._last if len(self._last.rows) > 1 else None

    def _collect(
        self, trainer: Trainer, pl_module: LightningModule, monitor: _Payer | None
    ) -> GradientSample:
        with _equal_weights(trainer):
            table = self._own_gradients(trainer, pl_module, monitor)
        table = gather_interleaved(table, trainer.world_size)  # in the order of the draws
        self._sampled_at = trainer.global_step
        self._num_drawn = len(table)
        step = self.kept.step if self.kept.num_seen else trainer.global_step
        return self._comparable(table, self.coordinates(pl_module), step)

    def coordinates(self, pl_module: LightningModule) -> Columns:
        """Return what is kept of a gradient of the trained parameters."""
        tables = (x for x in pl_module.modules() if isinstance(x, (nn.Embedding, nn.EmbeddingBag)))
        width = self.num_coordinates or 0
        hashed = {x._parameters.get("weight") for x in tables if x.sparse and self.sketch and width}
        sizes = {
            plain_name(name): min(num_reals(param), width) if param in hashed else num_reals(param)
            for name, param in pl_module.named_parameters()
            if param.requires_grad
        }
        if self._columns is None or self._columns[0] != sizes:
            kind = CountSketch if self.sketch else Coordinates
            self._columns = sizes, kind(sizes, self.num_coordinates, self.seed)
        return self._columns[1]

    def begin_step(self, trainer: Trainer, pl_module: LightningModule, batch_idx: int) -> bool:
        """Record the optimizer step that begins now, and return true, if one begins and can be recorded."""
        if self.steps is None or not self.steps.can_begin(trainer, batch_idx):
            return False
        self.steps.begin(trainer, self.coordinates(pl_module))
        return True

    def finish_step(self, trainer: Trainer) -> float:
        """Make the sample of the step that has ended; return the seconds that recording took, to the first caller."""
        if self.steps is None:
            return 0.0
        found = self.steps.finish(trainer)
        if found is None:
            return 0.0
        self._last, seconds = found
        self.trouble = self.steps.trouble if self._last is None else None
        return seconds

    # Gradients of extra batches.

    def _own_gradients(
        self, trainer: Trainer, pl_module: LightningModule, monitor: _Payer | None
    ) -> Tensor:
        """Return a row for each of this rank's batches: its gradient, then its size or -1; NaN without a loss."""
        coordinates = self.coordinates(pl_module)
        loader: Any = trainer.train_dataloader
        is_drawn = can_draw(loader)
        size = self.batch_size or loader_batch_size(loader)
        count = self._sample_counter(trainer, size)
        step = trainer.global_step
        rank = trainer.global_rank
        num_ranks = trainer.world_size
        generator = torch.Generator().manual_seed(_mixed(self.seed, step, 0))
        # For dropout and augmentation.
        seed_torch(_mixed(self.seed, step, rank + 1), training_devices(trainer))
        wide = wide_dtype(param for param in pl_module.parameters() if param.requires_grad)
        num = monitor.schedule.budget.sizes.full if monitor else self.num_gradients
        shape = math.ceil(num / num_ranks), coordinates.num_coordinates + 1
        table = torch.full(shape, math.nan, dtype=wide, device=pl_module.device)

        def fill(row: Tensor, batch: Any) -> float:
            begin = time.perf_counter()
            num_samples = count(batch) or self.batch_size
            gradient = gradient_of(trainer, pl_module, batch, self.loss_fn)
            if gradient is not None:
                row[:-1] = coordinates.of(gradient)
                row[-1] = num_samples or -1
            row[-1].item()  # waits for the device
            return time.perf_counter() - begin

        if is_drawn:
            batches = extra_batches(trainer, loader, size, len(table), generator)
            source = loader
        else:
            batches = self.kept.replay(trainer)
            source = None
        with side_effect_free(pl_module, self.train_mode, source, self.loss_fn), closing(batches):
            passes: Iterator[float] = map(fill, table, batches)
            seconds = list(islice(passes, NUM_TIMED))
            self._pass_seconds = min(seconds, default=0.0)
            if monitor is not None:
                num_affordable = monitor.num_affordable(trainer, self._pass_seconds)
                num_each = math.ceil(num_affordable / num_ranks)
                table = table[:num_each]
                num_left = max(num_each - len(seconds), 0)
                passes = with_progress(monitor, islice(passes, num_left), num_left)
            seconds += passes
        if seconds:
            self.first_calls = max(sum(seconds) - len(seconds) * median_low(seconds), 0.0)
        return table

    def _sample_counter(self, trainer: Trainer, size: int | None) -> Callable[[Any], int | None]:
        """Return a function that counts the samples of a batch, of which ``size`` were asked for."""
        loader: Any = trainer.train_dataloader
        if not can_draw(loader):
            return lambda batch: count_samples(batch, loader)
        if size and size != 1 and draws_from_all_rows(trainer, loader):
            return lambda _: size
        declared = size if has_plain_batches(loader) else None
        return lambda batch: batch_size_of(batch, loader, declared=declared)

    def _comparable(self, table: Tensor, coordinates: Columns, step: int) -> GradientSample:
        """Keep the finite gradients of the most common batch size; note the reason if fewer than two are left."""
        rows, sizes = table[:, :-1], table[:, -1]
        found, counts = sizes[sizes.isfinite()].unique(return_counts=True)
        size = int(found[counts.argmax()]) if len(found) else 0
        is_usable = size > 0 and self.batch_size in (None, size)
        kept = rows[(sizes == size) & is_usable]
        sample = GradientSample(kept, size, coordinates.layers, step).finite()
        if len(sample.rows) > 1:
            self.trouble = None
        elif len(found) == 0:
            self.trouble = Trouble(step, "the steps return no loss")
        elif int(counts.max()) < 2:
            reason = "no two batches have the same number of samples; raise `num_batches`"
            self.trouble = Trouble(step, reason)
        elif is_usable:
            self.trouble = Trouble(step, "its gradients are not finite")
        elif size < 0:
            self.trouble = Trouble(step, UNCOUNTED, is_permanent=True)
        else:
            reason = f"the data loader builds batches of {size}, so `batch_size` cannot be {self.batch_size}; remove it"
            self.trouble = Trouble(step, reason, is_permanent=True)
        return sample


def _equal_weights(trainer: Trainer) -> AbstractContextManager[None]:
    """Swap in the averaged model if the ranks differ, which would otherwise be taken for gradient noise."""
    if ranks_agree(trainer):
        return nullcontext()
    return averaged_weights(trainer)


def holds_whole_model(trainer: Trainer) -> bool:
    """Return whether every rank holds all parameters, so that gradients and models of ranks can be compared."""
    # On one rank FSDP2 and DTensor can be in use, too.
    return not any(map(is_sharded, trainer.lightning_module.parameters())) and (
        trainer.world_size == 1 or is_instance(trainer.strategy, DDPStrategy)
    )


def _mixed(*numbers: int) -> int:
    """Mix several numbers into one seed."""
    seed = 0
    for number in numbers:
        seed = (seed * 1_000_003 + number + 0x9E3779B9) % 2**63
    return seed
