"""Stand between the loops of ``fit`` and their data loaders, while users still see the loaders themselves."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple, TypeAlias

from lightning.pytorch import Trainer
from lightning.pytorch.loops.fetchers import _PrefetchDataFetcher

from lightning_sgd._lightning.loops import around_iterator_creation
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._lightning.patches import Patches, assign, require


class Source(NamedTuple):
    """A data loader, and its place among those of the training or validation loop."""

    loader: Any
    is_training: bool
    place: int


Reader: TypeAlias = Callable[[Source, Callable[[], Iterator[Any]]], Iterator[Any]]
"""Gets a function that returns a loader's own iterator, and returns the one that the loop uses instead."""


def read_through(trainer: Trainer, patches: Patches, reader: Reader) -> None:
    """Let a function make the iterators of all training and validation loaders."""
    fit_loop = trainer.fit_loop
    val_loop = fit_loop.epoch_loop.val_loop

    def proxies(loop: object) -> list[_Proxy]:
        loaders = enumerate(require(loop, "_combined_loader").flattened)
        return [_Proxy(Source(x, loop is fit_loop, place), reader) for place, x in loaders]

    @contextmanager
    def replaced(loop: object) -> Iterator[None]:
        with Patches() as own:  # the iterator that is made meanwhile keeps the list
            own.replace(require(loop, "_combined_loader"), "_flattened", proxies(loop))
            yield

    def start_validation(original: Callable[[], None]) -> None:
        with replaced(val_loop):
            original()

    around_iterator_creation(trainer, patches, partial(replaced, fit_loop), with_first_batch=False)
    patches.wrap(val_loop, "reset", start_validation)
    # `estimated_stepping_batches` has made the iterator of the first epoch already.
    combined = require(fit_loop, "_combined_loader")
    if combined is not None and (running := require(combined, "_iterator")) is not None:
        assign(running, "iterables", proxies(fit_loop))
        pairs = zip(running.iterables, require(running, "iterators"), strict=False)
        running.iterators = [proxy.continuing(iterator) for proxy, iterator in pairs]


def fetches_next(trainer: Trainer) -> bool:
    """Return whether the loop reads its loader before the next training step, unlike for ``dataloader_iter``."""
    fetcher = require(trainer.fit_loop, "_data_fetcher")
    return is_instance(fetcher, _PrefetchDataFetcher) and not fetcher.done


def fetches_for_validation(trainer: Trainer) -> bool:
    """Return whether the running fetch comes after the start hooks of a validation, and outside of its steps."""
    if not trainer.validating:
        return False
    loop = trainer.fit_loop.epoch_loop.val_loop
    is_starting = isinstance(require(loop, "_combined_loader").flattened[0], _Proxy)
    return not is_starting and is_instance(require(loop, "_data_fetcher"), _PrefetchDataFetcher)


def after_fetches(trainer: Trainer, patches: Patches, function: Callable[[], object]) -> None:
    """Call a function whenever the training loader has returned or raised."""

    def call_last(original: Callable[[], None]) -> None:
        original()
        function()

    patches.wrap(trainer.fit_loop.epoch_loop, "_on_after_fetch", call_last)


def has_stream_ended(trainer: Trainer) -> bool:
    """Return whether the running loop has found the end of data without a length. It reads those one batch ahead."""
    loop = trainer.fit_loop if trainer.training else trainer.fit_loop.epoch_loop.val_loop
    fetcher = require(loop, "_data_fetcher")
    return bool(fetcher.length is None and fetcher.done)


class _Proxy:
    def __init__(self, source: Source, reader: Reader) -> None:
        self._source = source
        self._reader = reader

    def continuing(self, iterator: Iterator[Any]) -> Iterator[Any]:
        return self._reader(self._source, lambda: iterator)

    def __iter__(self) -> Iterator[Any]:
        return self._reader(self._source, partial(iter, self._source.loader))

    def __len__(self) -> int:
        return len(self._source.loader)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # a copy asks for these before it has a source
            raise AttributeError(name)
        return getattr(self._source.loader, name)
