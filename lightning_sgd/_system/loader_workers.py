"""Let the workers of a ``DataLoader`` outlive a signal to the whole job, and end with the process that they serve.

A worker that dies of a signal raises an error in its rank, wherever that is. So it starts with the signals blocked, and
handles them once torch has installed its own handlers. Unlike a blocked signal, a handler does not survive ``exec``.
"""

import copy
import inspect
import multiprocessing
import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from threading import Thread
from typing import Any
from weakref import proxy

from torch.utils.data import DataLoader

PARENT_POLL_SECONDS = 0.5
EXIT_SECONDS = 1.0

START_METHODS = ("fork", "spawn") if hasattr(signal, "SIGRTMIN") else ()
"""Not forkserver, whose server dies of the signal and is shared with other code."""

shielded_signals: set[int] = set()
"""The signals that workers which start from now on will outlive."""


def loaders_with_workers(iterable: object) -> Iterator[DataLoader[Any]]:
    """Yield the object and its attributes, if they are such loaders; also from a list, such as a pipeline's stages."""
    for value in (iterable, *getattr(iterable, "__dict__", {}).values()):
        values = value if type(value) is list else [value]
        yield from (x for x in values if isinstance(x, DataLoader) and x.num_workers)


class Process(multiprocessing.Process):
    """A process of the default context, which is shielded if it is a loader's worker."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        _shield(self)


def shielded_context(context: Any) -> Any:
    """Return a copy of a context that shields the workers, which keep their class."""
    shielded = copy.copy(context)
    make = context.Process
    shielded.Process = make if getattr(make, "func", None) is _make else partial(_make, make)
    return shielded


def _make(kind: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    worker = kind(*args, **kwargs)  # some contexts make threads
    return _shield(worker) if isinstance(worker, multiprocessing.process.BaseProcess) else worker


def _shield(process: Any) -> Any:
    with suppress(TypeError, ValueError):  # not every target has a signature
        call = inspect.signature(process._target).bind_partial(*process._args)
        if {"index_queue", "init_fn"} <= call.arguments.keys() and "start" not in vars(process):
            signals = {*shielded_signals, signal.SIGRTMIN}
            call.arguments["init_fn"] = partial(_prepare, signals, call.arguments["init_fn"])
            process._args = call.args
            process.start = partial(_start, process, signals)
    return process


def _start(process: Any, signals: set[int]) -> None:
    del process.start  # spawn pickles the process
    before = signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    try:
        process.start()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
    # Not that of the process, which `multiprocessing` bypasses at exit.
    process._popen.terminate = partial(_terminate, proxy(process._popen))


def _terminate(popen: Any) -> None:
    """End a worker with code 0, as torch expects. A handler in Python cannot tell who has sent a SIGTERM."""
    if popen.poll() is None:
        os.kill(popen.pid, signal.SIGRTMIN)
        if popen.wait(EXIT_SECONDS) is None:  # it hangs in native code
            popen.kill()


def _prepare(signals: set[int], init: Callable[[int], None] | None, worker: int) -> None:
    for number in signals:
        signal.signal(number, lambda number, _: number == signal.SIGRTMIN and os._exit(0))
        signal.siginterrupt(number, number == signal.SIGRTMIN)
        os.register_at_fork(after_in_child=partial(signal.signal, number, signal.SIG_DFL))
    Thread(target=_end_with_parent, daemon=True).start()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, signals)
    if init is not None:
        init(worker)


def _end_with_parent() -> None:
    while os.getppid() == getattr(multiprocessing.parent_process(), "pid", None):
        time.sleep(PARENT_POLL_SECONDS)
    os._exit(0)
