"""Runs scripts, each in a process of its own: the reproductions, and the examples.

On Linux they are forked from one that has imported the libraries, because importing takes longer than a short script.
"""

from __future__ import annotations

import gc
import math
import multiprocessing
import os
import runpy
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from importlib import import_module
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any

import torch

from lightning_sgd._system.processes import START_METHOD

PRELOADED = (
    "torch._dynamo",
    "sklearn.datasets",
    "matplotlib.figure",
    "matplotlib.backends.backend_agg",
)
"""Slow imports that most scripts come to; torch makes the first with its first optimizer."""
QUICK_SECONDS = 900
"""Hang guard for an example or a quick run, far above what a slow machine needs."""
HAS_PROCESS_GROUPS = hasattr(os, "killpg")
"""False on Windows, where the ranks of a job that is ended are left to finish or time out."""


@dataclass(frozen=True, slots=True)
class Job:
    """A script to run.

    Attributes:
        arguments: Those of Python: an absolute path, or ``-m`` and a module; then the options.
    """

    name: str
    arguments: Sequence[str]
    log: Path


@dataclass(frozen=True, slots=True)
class Outcome:
    """How a job has ended; ``problem`` is empty if it has ended well."""

    job: Job
    seconds: float
    problem: str


def run_jobs(
    jobs: Sequence[Job], at_a_time: int, max_seconds: float = math.inf
) -> Generator[list[Outcome], None, None]:
    """Run jobs in their order, and yield those that have ended, at least once a second.

    So the caller can draw its progress without a thread, whose locks a fork would copy. Closing the generator ends
    the jobs that still run.
    """
    for module in PRELOADED if jobs and START_METHOD == "fork" else ():
        with suppress(ImportError):  # a script that needs it says so
            import_module(module)
    waiting = list(jobs)
    running: list[_Running] = []
    try:
        while waiting or running:
            while waiting and len(running) < at_a_time:
                with _interrupts_deferred():
                    running.append(_Running(waiting.pop(0)))
            wait([one.process.sentinel for one in running], timeout=1)
            over = [x for x in running if not x.process.is_alive() or x.seconds > max_seconds]
            outcomes = [one.end() for one in over]
            running = [one for one in running if one not in over]
            yield outcomes
    finally:
        for one in running:
            one.end()


@contextmanager
def _interrupts_deferred() -> Iterator[None]:
    """Deliver Ctrl-C after the block: Python discards an exception that is raised in a fork's hooks."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    received: list[int] = []
    handler = signal.signal(signal.SIGINT, lambda number, _: received.append(number))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, handler)
    if received:
        signal.raise_signal(signal.SIGINT)


class _Running:
    """A job that has been started in a scratch folder."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._start = time.monotonic()
        self._scratch = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        job.log.parent.mkdir(parents=True, exist_ok=True)
        job.log.write_bytes(b"")
        context: Any = multiprocessing.get_context(START_METHOD)
        self.process = context.Process(target=_execute, args=(job, self._scratch.name))
        self.process.start()

    @property
    def seconds(self) -> float:
        return time.monotonic() - self._start

    def end(self) -> Outcome:
        """End the process and all ranks that it has started."""
        status = self.process.exitcode
        self.process.kill()
        if HAS_PROCESS_GROUPS and self.process.pid:
            with suppress(
                ProcessLookupError, PermissionError
            ):  # none is left; macOS says the latter
                os.killpg(self.process.pid, signal.SIGKILL)
        self.process.join()
        self._scratch.cleanup()
        if status == 0:
            return Outcome(self._job, self.seconds, "")
        lines = self._job.log.read_text(encoding="utf-8", errors="replace").splitlines()
        reason = "stopped: it took too long" if status is None else f"exit status {status}"
        return Outcome(self._job, self.seconds, "\n".join([*lines[-30:], reason]))


def _execute(job: Job, scratch: str) -> None:
    """Do in this process what Python does with the arguments of the job."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if HAS_PROCESS_GROUPS:
        # A group of its own can be ended with its ranks. And Ctrl-C does not reach it: a training that is
        # interrupted must not go on to write a result.
        os.setsid()
        threading.Thread(target=_end_with_parent, daemon=True).start()
    gc.freeze()  # or every full collection walks through the libraries, and copies their pages
    torch.set_num_threads(1)  # as for the published numbers
    os.environ.update(
        OMP_NUM_THREADS="1", PYTHONIOENCODING="utf-8"
    )  # for ranks that are not forked
    sys.stdout = job.log.open("a", buffering=1, encoding="utf-8")
    sys.stderr = sys.stdout
    for descriptor in (1, 2):
        os.dup2(sys.stdout.fileno(), descriptor)
    os.chdir(scratch)
    first, *rest = job.arguments
    if first == "-m":
        sys.argv = rest
        sys.modules.pop(rest[0], None)  # runpy warns if the parent had imported it
        runpy.run_module(rest[0], run_name="__main__", alter_sys=True)
    else:
        sys.argv = [first, *rest]
        sys.path.insert(0, str(Path(first).parent))
        runpy.run_path(first, run_name="__main__")


def _end_with_parent() -> None:
    """End this group of processes when the command is killed, or its terminal is closed."""
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os.killpg(os.getpid(), signal.SIGKILL)
