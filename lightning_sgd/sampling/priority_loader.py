"""A DataLoader over a priority sampler, made from the DataLoader that a user has."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

from lightning_sgd._capture.batch_rows import REMEDIES, REORDERED, BatchRows, FollowedCollate
from lightning_sgd._inputs.validation import Words, expect, warn_at_user_line
from lightning_sgd._run.random_states import random_states_kept
from lightning_sgd._tensors.samples import worker_settings
from lightning_sgd.sampling.priority_sampler import PriorityBatchSampler, PrioritySampler

KEPT = (
    "num_workers",
    "collate_fn",
    "pin_memory",
    "timeout",
    "worker_init_fn",
    "multiprocessing_context",
    "generator",
    "prefetch_factor",
    "persistent_workers",
)
_OWN_LOADER = (
    "Pass `fit` a plain DataLoader(loader.dataset, batch_size, collate_fn=loader.collate_fn)."
)


class PriorityDataLoader(DataLoader[Any]):
    """Load the batches that a sampler draws, and draw each exactly once, with any number of workers.

    With each batch comes which of the drawn samples its rows belong to, whatever the ``collate_fn`` does; that is kept
    in :attr:`arrived`, and the batch is handed out as it is.

    A second iteration while an epoch runs, as monitors need it, returns the data in their order, and draws nothing.

    Args:
        dataset: The data that the sampler draws from.
        sampler: Draws the batches.
        reads_batches: Index the data set with the list of a batch's indices, as with a ``BatchSampler`` as ``sampler``.
        **kwargs: Passed on to ``torch.utils.data.DataLoader``.
    """

    def __init__(
        self, dataset: Any, sampler: PrioritySampler, reads_batches: bool = False, **kwargs: Any
    ) -> None:
        self.reads_batches = reads_batches
        super().__init__(dataset, batch_size=sampler.batch_size, sampler=sampler, **kwargs)
        self._batches = PriorityBatchSampler(sampler)
        self.arrived: deque[BatchRows] = deque()
        """The rows of each batch that was handed out and not looked up yet, in the order of the draws."""
        self.has_failed = False
        """Whether this epoch's iterator has raised."""
        self._running_epoch: int | None = None
        self._warned = False
        self._problems: Counter[str] = Counter()  # of all batches; empty for those without one
        self._kept_order: set[bool] = set()  # of the batches that could be traced

    @property
    def priorities(self) -> PrioritySampler:
        """The sampler."""
        return self._batches.sampler

    def __len__(self) -> int:
        """The number of batches of an epoch."""
        return len(self._batches)

    def __iter__(self) -> Iterator[Any]:  # type: ignore[override]  # torch names its private iterator
        # A generator: Lightning makes the iterator of a resumed epoch before it calls `set_epoch`, and workers would
        # prefetch in the order of another epoch.
        epoch = self.priorities.epoch
        if self._running_epoch == epoch:
            yield from self.without_priorities()
            return
        self._running_epoch = epoch
        self.has_failed = False
        self.arrived.clear()
        try:
            for followed in super().__iter__():
                self._note(followed.rows)
                yield followed.batch
        except Exception:
            self.has_failed = True
            raise
        finally:
            if self._running_epoch == epoch:
                self._running_epoch = None

    def without_priorities(self, shuffle: bool = False) -> DataLoader[Any]:
        """Return a plain loader over the same data; it uses the global generator only to shuffle."""
        dataset: Any = self.dataset
        order = RandomSampler(dataset) if shuffle else SequentialSampler(dataset)
        generator = None if shuffle else torch.Generator()
        if self.reads_batches:
            batches = BatchSampler(order, self.priorities.batch_size, drop_last=False)
            return self.over(batches, self.collate_fn, generator=generator)
        settings = {"collate_fn": self.collate_fn, "generator": generator, **worker_settings(self)}
        return DataLoader(dataset, self.batch_size, sampler=order, **settings)

    def over(
        self, batches: Iterable[list[int]], collate_fn: Callable[[Any], Any], **settings: Any
    ) -> DataLoader[Any]:
        """Return a plain loader that reads these batches of indices as this one would."""
        if self.reads_batches:
            settings |= {"sampler": batches, "batch_size": None}
        else:
            settings |= {"batch_sampler": batches}
        defaults = {"generator": torch.Generator(), **worker_settings(self)}
        return DataLoader(self.dataset, collate_fn=collate_fn, **defaults | settings)

    def followed_collate(self) -> FollowedCollate:
        """Return the ``collate_fn``, extended to tell the samples of the rows."""
        return FollowedCollate(self.collate_fn, self.reads_batches)

    def state_dict(self) -> dict[str, int]:
        """Return the number of the epoch; the owner of the sampler keeps its state."""
        return {"epoch": self.priorities.epoch}

    def load_state_dict(self, state_dict: dict[str, int]) -> None:
        """Do nothing: the position belongs to the sampler."""

    @property
    def _auto_collation(self) -> bool:
        return not self.reads_batches

    @property
    def _index_sampler(self) -> PriorityBatchSampler:
        # torch's iterators read their batches of indices from here.
        return self._batches

    def _get_iterator(self) -> Any:
        # torch's iterators keep the function that they find here; the attribute stays the user's.
        users = self.collate_fn
        self.collate_fn = self.followed_collate()
        try:
            return super()._get_iterator()
        finally:
            self.collate_fn = users

    def _note(self, rows: BatchRows) -> None:
        self._problems[rows.problem] += 1
        # A few equal samples must not end a run whose batches can be traced otherwise.
        if rows.problem != REORDERED or self._problems[REORDERED] > self._problems[""]:
            check_rows(rows)
        elif self._problems[REORDERED] == 1:
            warn_at_user_line(
                f"PrioritySampling neither weights nor scores a batch, because `collate_fn` makes {REORDERED}; "
                f"{REMEDIES[REORDERED]}."
            )
        if rows.is_known and rows.num_items > 2:
            self._kept_order.add(rows.order is None)
        # The samples of a single batch may be indistinguishable, as by equal labels.
        is_assumed = not (rows.is_known or rows.problem)
        if is_assumed and self._kept_order != {True} and not self._warned:
            self._warned = True
            warn_at_user_line(
                "PrioritySampling cannot tell whether `collate_fn` keeps the order of its samples, and assumes that it "
                "does. If it sorts, drops or mixes them, pass `fit` a DataLoader with a `collate_fn` that does not."
            )
        self.arrived.append(rows)


def check_rows(rows: BatchRows) -> None:
    """Reject a batch whose rows do not belong to one sample each."""
    if not rows.problem:
        return
    remedy = f"Pass `fit` a DataLoader with another `collate_fn`, and {REMEDIES[rows.problem]}."
    expected = "one that builds each row from a single sample"
    if rows.problem == REORDERED:
        expected = "one whose rows can be assigned to samples"
    expect(False, "collate_fn", expected, Words(rows.problem), remedy)


def with_priorities(
    loader: object, make_sampler: Callable[[Any, int, bool], PrioritySampler], num_ranks: int = 1
) -> PriorityDataLoader:
    """Make the same loader with another sampler.

    Args:
        loader: The loader of the user; one that has a priority sampler already keeps it.
        make_sampler: Called with data set, batch size and whether to drop an incomplete batch.
        num_ranks: Number of ranks that share the data.
    """
    checked = _checked(loader)
    if isinstance(checked, PriorityDataLoader):
        return checked
    reads_batches = checked.batch_sampler is None
    batches: Any = checked.sampler if reads_batches else checked.batch_sampler
    expect(
        isinstance(batches, BatchSampler) and type(batches).__iter__ is BatchSampler.__iter__,
        "sampler" if reads_batches else "batch_sampler",
        "a torch.utils.data.BatchSampler, because priority sampling composes the batches",
        type(batches).__name__,
        _OWN_LOADER,
    )
    sampler = batches.sampler
    if not isinstance(sampler, PrioritySampler):
        _check_sampler(sampler, checked.dataset, num_ranks)
        sampler = make_sampler(checked.dataset, batches.batch_size, batches.drop_last)
    kept = {name: getattr(checked, name) for name in KEPT}
    return PriorityDataLoader(checked.dataset, sampler, reads_batches, **kept)


def _checked(loader: object) -> DataLoader[Any]:
    if not isinstance(loader, DataLoader):
        raise ValueError(
            f"Expected `train_dataloader` to be one DataLoader for priority sampling, got {type(loader).__name__}. "
            "Pass `fit` a DataLoader over the data set that it wraps, or over a ConcatDataset of several."
        )
    expect(
        not isinstance(loader.dataset, IterableDataset),
        "dataset",
        "a map-style data set",
        type(loader.dataset).__name__,
        "Priority sampling needs random access: if the samples fit in memory, pass a DataLoader over `list(dataset)` "
        "to `fit`.",
    )
    expect(
        not own_methods(type(loader)),
        "train_dataloader",
        "a DataLoader that does not override `__iter__` or `__len__`",
        type(loader).__name__,
        f"Priority sampling replaces the iterator, and resumes in mid-epoch by itself. {_OWN_LOADER} "
        "Move what the loader does to its batches to `on_before_batch_transfer`, in a subclass of the module.",
    )
    expect(
        getattr(loader, "in_order", True),
        "in_order",
        "true",
        False,
        f"Batches must arrive in the order in which they were drawn. {_OWN_LOADER}",
    )
    return loader


def own_methods(loader_class: type) -> set[str]:
    """Name the methods by which a class of the user makes its batches, and which would be lost."""
    names = ("__iter__", "__len__", "_get_iterator")
    own = [
        cls for cls in loader_class.__mro__ if issubclass(cls, DataLoader) and cls is not DataLoader
    ]
    # The position of a ResumableDataLoader is kept by the sampler instead.
    users = [cls for cls in own if not cls.__module__.startswith("lightning_sgd.")]
    return {name for name in names for cls in users if name in vars(cls)}


def _is_permutation(sampler: Any, num: int) -> bool:
    with random_states_kept([]):
        indices = list(islice(sampler, num + 1))
    are_integers = all(isinstance(each, (int, np.integer)) for each in indices)
    return are_integers and np.array_equal(np.sort(indices), np.arange(num))


def _check_sampler(sampler: object, dataset: Any, num_ranks: int) -> None:
    if isinstance(sampler, BatchSampler):
        raise ValueError(
            "Expected `batch_size` to be None with a BatchSampler as `sampler`, got a loader that stacks its batches. "
            "Pass `fit` a DataLoader(loader.dataset, sampler=loader.sampler, batch_size=None)."
        )
    takes_all = isinstance(sampler, (DistributedSampler, SequentialSampler)) or (
        isinstance(sampler, RandomSampler)
        and not sampler.replacement
        and sampler.num_samples == len(dataset)
    )
    expect(
        takes_all or _is_permutation(sampler, len(dataset)),
        "sampler",
        "one that takes every sample once per epoch",
        type(sampler).__name__,
        "Priority sampling replaces the sampler. To keep its choice of samples, pass `fit` a DataLoader over "
        "torch.utils.data.Subset(loader.dataset, list(loader.sampler)).",
    )
    if isinstance(sampler, DistributedSampler):
        expect(
            sampler.num_replicas == num_ranks,
            "num_replicas",
            f"the number of ranks, {num_ranks}",
            sampler.num_replicas,
            "All ranks must hold the same data set; priority sampling splits the batches among them.",
        )
