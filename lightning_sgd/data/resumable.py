"""A DataLoader whose position within the epoch is part of the checkpoint."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any, TypeVar

import torch
from torch.utils.data import (
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import expect, warn_at_user_line
from lightning_sgd._lightning.loops import (
    calling_trainer,
    count_epoch_as_started,
    reloads_loaders,
    unloaded_state,
)
from lightning_sgd._lightning.position import num_batches_read

T_co = TypeVar("T_co", covariant=True)


@check_arguments
class ResumableDataLoader(DataLoader[T_co]):
    """A DataLoader that resumes mid-epoch at the next batch.

    Lightning saves and restores the position through :meth:`state_dict` and :meth:`load_state_dict`. Completed batches
    are skipped by index, without loading their data. Prefetched batches count only once they have been yielded.

    It is a drop-in replacement for ``DataLoader(dataset, shuffle=True)`` on any number of ranks. The order depends only
    on ``seed`` and the epoch. A custom sampler must implement ``set_epoch``, like
    ``torch.utils.data.DistributedSampler``. All ranks are at the same position, so one rank's state is enough.

    This package's strategies and :class:`~lightning_sgd.RandomStates` do the same for any ``DataLoader``, and also
    follow a change of the batch size or the number of ranks.

    Lightning imposes two limitations. A checkpoint written during a batch, for example on an
    exception, counts that batch as done; save after the batch instead. With ``max_steps``, resuming from an
    ``on_train_epoch_end`` checkpoint counts that epoch twice; save at a step instead.

    Args:
        dataset: A map-style dataset.
        batch_size: Number of samples per batch.
        shuffle: Whether to reshuffle every epoch.
        sampler: Defines the sample order. Mutually exclusive with ``shuffle``.
        *args: Passed on to ``torch.utils.data.DataLoader``.
        seed: Random seed for shuffling. Defaults to the ``seed_everything`` seed, or 0.
        **kwargs: Passed on to ``torch.utils.data.DataLoader``.

    Raises:
        ValueError: If the dataset is iterable-style, or the sampler's order is not determined by the epoch.

    Example:
        >>> loader = ResumableDataLoader(range(6), batch_size=2)
        >>> batches = iter(loader)
        >>> next(batches)
        tensor([0, 1])
        >>> restarted = ResumableDataLoader(range(6), batch_size=2)
        >>> restarted.load_state_dict(loader.state_dict())
        >>> list(restarted)
        [tensor([2, 3]), tensor([4, 5])]
        >>> len(list(restarted)), len(restarted)
        (3, 3)
        >>> shuffled = ResumableDataLoader(range(6), batch_size=6, shuffle=True, seed=1)
        >>> sorted(next(iter(shuffled)).tolist())
        [0, 1, 2, 3, 4, 5]
    """

    def __init__(
        self,
        dataset: Dataset[T_co],
        batch_size: int | None = 1,
        shuffle: bool | None = None,
        sampler: Any = None,
        *args: Any,
        seed: int | None = None,
        **kwargs: Any,
    ) -> None:
        expect(
            not isinstance(dataset, IterableDataset),
            "dataset",
            "a map-style dataset",
            type(dataset).__name__,
            "Implement `__getitem__` and `__len__`, or let the dataset save its own position.",
        )
        if shuffle and sampler is None:
            shuffle = False
            sampler = RepeatableSampler(dataset, seed)
        super().__init__(dataset, batch_size, shuffle, sampler, *args, **kwargs)
        # Read by Lightning, which makes the loader anew on several ranks, with a sampler of its own.
        self.seed = seed
        if seed is not None and isinstance(self.sampler, DistributedSampler):
            self.sampler.seed = seed
        self._sampler = _innermost_sampler(self)
        self._indices = _Remaining(super()._index_sampler)
        self._position = self._here(0)
        self._restored: dict[str, int] | None = None
        self._running = False
        self._is_early = False

    def state_dict(self) -> dict[str, int]:
        """Return the epoch, the number of batches yielded in it, and its length."""
        return dict(self._unloaded() or self._position)

    def load_state_dict(self, state_dict: dict[str, int]) -> None:
        """Let the next iterator continue where ``state_dict`` was taken, if it belongs to that epoch."""
        self._position = dict(state_dict)
        self._restored = self._position

    def __iter__(self) -> Iterator[Any]:  # type: ignore[override]  # torch names its private iterator
        restored, self._restored = self._restored, None
        # Lightning loads a state only when it sets up the data, which `estimated_stepping_batches` does too early.
        trainer = calling_trainer()
        is_early = trainer is not None and not trainer.fit_loop.restarting
        self._is_early |= is_early
        return self._batches(restored, is_early)

    def _batches(self, restored: dict[str, int] | None, is_early: bool) -> Iterator[Any]:
        # Being a generator, this begins at the first `next`. Lightning makes the iterator of a resumed epoch before
        # it calls `set_epoch`, and workers would otherwise prefetch in the order of another epoch.
        if self._running:  # somebody looks through the data in the middle of an epoch
            yield from super().__iter__()
            return
        self._running = True
        if is_early:
            restored = restored or self._unloaded()
            self._is_early = False
        if restored is not None:
            _count_the_epoch()
        try:
            rest = self._indices.rest
            num_done = self._num_done(restored) if rest is None else len(self) - len(rest)
            self._position = self._here(num_done)
            self._indices.skip = num_done
            has_drawn_seed = self._had_workers() or (rest is not None and num_done > 0)
            with torch.random.fork_rng(devices=[], enabled=has_drawn_seed):
                batches = super().__iter__()
            for batch in batches:
                self._position["num_batches"] += 1
                yield batch
        finally:
            self._running = False

    def _unloaded(self) -> dict[str, int] | None:
        """Return the saved position if Lightning has made its iterator without it, and that has not begun."""
        trainer = calling_trainer() if self._is_early else None
        return None if trainer is None else unloaded_state(trainer, self)

    def _had_workers(self) -> bool:
        """Tell whether the run that is resumed had started persistent workers, and so drew no further seed."""
        trainer = calling_trainer() if self.persistent_workers else None
        if trainer is None or not (trainer.training and trainer.ckpt_path and trainer.global_step):
            return False
        return not reloads_loaders(trainer)

    def _here(self, num_batches: int) -> dict[str, int]:
        epoch = getattr(self._sampler, "epoch", 0)
        return {"epoch": epoch, "num_batches": num_batches, "num_batches_in_epoch": len(self)}

    def _num_done(self, restored: dict[str, int] | None) -> int:
        if restored is None or restored["epoch"] != self._here(0)["epoch"]:
            return 0
        # A sequential sampler has no epoch, and the last one may have ended before the loader did.
        trainer = calling_trainer()
        if trainer is not None and trainer.fit_loop.restarting and not num_batches_read(trainer):
            return 0
        if restored["num_batches_in_epoch"] != len(self):
            warn_at_user_line(
                f"The interrupted epoch had {restored['num_batches_in_epoch']} batches and now has {len(self)}, so "
                "some of its samples may be seen twice and others not at all. The next epoch is complete.",
            )
        return restored["num_batches"] if restored["num_batches"] < len(self) else 0

    @property
    def _index_sampler(self) -> _Remaining:
        # torch's iterators read their batches of indices from here.
        return self._indices


def continue_with(loader: ResumableDataLoader[Any], rest: list[Any]) -> None:
    """End the epoch that is about to be read with these batches of indices, whatever position was loaded."""
    loader._indices.rest = rest


class RepeatableSampler(RandomSampler):
    """A random sampler whose order is determined by the seed and the epoch.

    It is a ``RandomSampler``, which Lightning replaces on several ranks, and has the order of a ``DistributedSampler``
    for one process.

    Args:
        seed: Random seed for shuffling. Defaults to the ``seed_everything`` seed, or 0.
    """

    def __init__(self, data_source: Any, seed: int | None) -> None:
        super().__init__(data_source)
        self.seed = int(os.environ.get("PL_GLOBAL_SEED", "0")) if seed is None else seed
        self.epoch = 0

    def __iter__(self) -> Iterator[int]:
        order = torch.Generator().manual_seed(self.seed + self.epoch)
        yield from torch.randperm(len(self), generator=order).tolist()

    def set_epoch(self, epoch: int) -> None:
        """Shuffle for another epoch; Lightning calls this."""
        self.epoch = epoch


class _Remaining:
    """The batches of indices without the first ``skip`` ones, or the ``rest`` in their place, once."""

    rest: list[Any] | None = None

    def __init__(self, indices: Any) -> None:
        self.indices = indices
        self.skip = 0

    def __iter__(self) -> Iterator[Any]:
        # A generator too: torch's iterator over workers asks twice and uses the second answer.
        skip, self.skip = self.skip, 0
        rest, self.rest = self.rest, None
        yield from islice(iter(self.indices), skip, None) if rest is None else rest

    def __len__(self) -> int:
        return len(self.indices)


def _count_the_epoch() -> None:
    """Let Lightning count the epoch that begins, where it resumed from a checkpoint of the last batch of one.

    Lightning counts the epoch of the checkpoint as done then, but not the next as begun. A checkpoint in the middle of
    that one would look as if it had not begun, and resuming from it would repeat the epoch.
    """
    if (trainer := calling_trainer()) is not None:
        count_epoch_as_started(trainer)


def _innermost_sampler(loader: DataLoader[Any]) -> Iterable[Any]:
    sampler: Iterable[Any] = getattr(loader.batch_sampler, "sampler", loader.sampler)
    expect(
        hasattr(sampler, "set_epoch") or isinstance(sampler, SequentialSampler),
        "sampler",
        "one whose order is determined by the epoch",
        type(sampler).__name__,
        "Pass shuffle=True instead, or a sampler with `set_epoch`, such as DistributedSampler.",
    )
    return sampler
