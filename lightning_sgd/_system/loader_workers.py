"""Let the workers of a ``DataLoader`` outlive a signal to the whole job, and end with the process that they serve."""

from __future__ import annotations

import multiprocessing
import os
import signal
import sys
from collections.abc import Iterator
from multiprocessing.context import BaseContext
from multiprocessing.process import BaseProcess
from threading import Thread
from typing import Any
from weakref import ref

from torch.utils.data import DataLoader

PARENT_POLL_SECONDS = 0.5


class WorkerShield:
    """Sets the ``multiprocessing_context`` of loaders until :meth:`remove`; all else about their workers stays.

    A worker that dies of a signal raises an error in its rank, wherever that is. The signals are blocked before the
    worker exists, so it is safe while it starts, and so are its threads and the programs that it runs.
    """

    def __init__(self) -> None:
        self._loaders: list[ref[DataLoader[Any]]] = []  # a reloaded loader must be freed

    def add(self, iterable: object, signals: set[int]) -> bool:
        """Shield a loader, or those that it wraps. Return false if that is not possible for some workers."""
        is_possible = True
        for loader in _loaders(iterable):
            original = loader.multiprocessing_context
            if not loader.num_workers or isinstance(original, _Context):
                continue
            method = (original or multiprocessing).get_start_method()
            is_possible &= method in _WORKERS
            if method in _WORKERS:
                loader.multiprocessing_context = _Context(original, method, signals)
                self._loaders.append(ref(loader))
        return is_possible

    def remove(self) -> None:
        """Give the loaders their own contexts back."""
        while self._loaders:
            loader = self._loaders.pop()()
            if loader is not None and isinstance(
                context := loader.multiprocessing_context, _Context
            ):
                loader.multiprocessing_context = context.original if loader.num_workers else None


def _loaders(iterable: object) -> Iterator[DataLoader[Any]]:
    """Yield the object and its attributes, if they are loaders; also from a list, such as the stages of a pipeline."""
    for value in (iterable, *getattr(iterable, "__dict__", {}).values()):
        yield from (
            x for x in (value if type(value) is list else [value]) if isinstance(x, DataLoader)
        )


class _Context(BaseContext):
    def __init__(self, original: BaseContext | None, method: str, signals: set[int]) -> None:
        self.original, self.method, self.signals = original, method, signals

    def get_start_method(self, allow_none: bool = False) -> str:  # noqa: ARG002  # as in the base
        return self.method

    def Process(self, **settings: Any) -> BaseProcess:  # noqa: N802  # as in every context
        worker = _WORKERS[self.method](**settings)
        worker.signals = self.signals
        return worker


class _Worker(BaseProcess):
    signals: set[int]

    def start(self) -> None:
        before = signal.pthread_sigmask(signal.SIG_BLOCK, self.signals)
        try:
            super().start()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)

    def run(self) -> None:
        Thread(target=_end_with_parent, daemon=True).start()
        super().run()


def _end_with_parent() -> None:
    """Exit on the parent's SIGTERM, by which torch and ``multiprocessing`` end a worker, or when the parent is gone."""
    parent = getattr(multiprocessing.parent_process(), "pid", None)
    while os.getppid() == parent:
        received = signal.sigtimedwait([signal.SIGTERM], PARENT_POLL_SECONDS)
        if received is not None and received.si_pid == parent:
            break
    os._exit(0)


# Not forkserver, whose server dies of the signal and is shared with other code. Only Linux tells who sent a signal.
_WORKERS: dict[str | None, type[_Worker]] = {}
if sys.platform == "linux":

    class _ForkedWorker(_Worker, multiprocessing.context.ForkProcess):
        pass

    class _SpawnedWorker(_Worker, multiprocessing.context.SpawnProcess):
        pass

    _WORKERS = {"fork": _ForkedWorker, "spawn": _SpawnedWorker}
