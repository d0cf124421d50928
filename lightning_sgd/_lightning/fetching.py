"""Stand between the loops of ``fit`` and their data loaders, while users still see the loaders themselves."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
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


def read_training_through(trainer: Trainer, patches: Patches, reader: Reader) -> None:
    """Let a function make the iterators of the training loaders; several such functions nest."""
    loop = trainer.fit_loop
    replaced = partial(_replaced, loop, reader, is_training=True)
    around_iterator_creation(trainer, patches, replaced, with_first_batch=False)
    # `estimated_stepping_batches` has made the iterator of the first epoch already.
    combined = require(loop, "_combined_loader")
    if combined is not None and (running := require(combined, "_iterator")) is not None:
        assign(running, "iterables", _proxies(running.iterables, reader, is_training=True))
        pairs = zip(running.iterables, require(running, "iterators"), strict=False)
        running.iterators = [proxy.continuing(iterator) for proxy, iterator in pairs]


def read_through(trainer: Trainer, patches: Patches, reader: Reader) -> None:
    """Let a function make the iterators of all training and validation loaders."""
    loop = trainer.fit_loop.epoch_loop.val_loop

    def start_validation(original: Callable[[], None]) -> None:
        with _replaced(loop, reader, is_training=False):
            original()

    read_training_through(trainer, patches, reader)
    patches.wrap(loop, "reset", start_validation)


@contextmanager
def _replaced(loop: object, reader: Reader, *, is_training: bool) -> Iterator[None]:
    combined = require(loop, "_combined_loader")
    with Patches() as own:  # the iterator that is made meanwhile keeps the list
        own.replace(
            combined, "_flattened", _proxies(combined.flattened, reader, is_training=is_training)
        )
        yield


def _proxies(loaders: Iterable[Any], reader: Reader, *, is_training: bool) -> list[_Proxy]:
    return [
        _Proxy(loader, Source(unwrapped(loader), is_training, place), reader)
        for place, loader in enumerate(loaders)
    ]


def unwrapped(loader: Any) -> Any:
    """Return the loader itself, also while a reader stands in for it."""
    return loader.source.loader if isinstance(loader, _Proxy) else loader


def steps_read_batches(trainer: Trainer) -> bool:
    """Return whether ``training_step`` takes a ``dataloader_iter``."""
    return not is_instance(require(trainer.fit_loop, "_data_fetcher"), _PrefetchDataFetcher)


def fetches_next(trainer: Trainer) -> bool:
    """Return whether the loop reads its loader before the next training step, unlike for ``dataloader_iter``."""
    return not steps_read_batches(trainer) and not require(trainer.fit_loop, "_data_fetcher").done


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
    """Stands in for a loader, or for the proxy of another reader."""

    def __init__(self, inner: Any, source: Source, reader: Reader) -> None:
        self.source = source
        self._inner = inner
        self._reader = reader

    def continuing(self, iterator: Iterator[Any]) -> Iterator[Any]:
        return self._reader(self.source, lambda: iterator)

    def __iter__(self) -> Iterator[Any]:
        return self._reader(self.source, partial(iter, self._inner))

    def __len__(self) -> int:
        return len(self.source.loader)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # a copy asks for these before it has a source
            raise AttributeError(name)
        return getattr(self.source.loader, name)
