"""Real processes that the Trainer takes for those of ``torchrun``: each handles its own failure, as on a cluster."""

from __future__ import annotations

import multiprocessing
import os
import signal
import socket
import time
import traceback
from collections import deque
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial

import torch

from support.persistent_ranks import call
from support.waiting import PROCESS_SECONDS


@dataclass
class Outcome:
    """How the process of one rank ended.

    Attributes:
        error: Type and message of the exception that it ended with; empty if none.
        seconds: Time until then.
        result: What the function returned.
        exit_code: Of the process; negative for a signal.
    """

    error: str
    seconds: float
    result: object
    exit_code: int


def run_as_torchrun(
    function, num_ranks, folder, *, seconds=PROCESS_SECONDS, meanwhile=None, start_method="fork"
):
    """Call ``function(rank)`` in processes with the environment of ``torchrun``; the outcome of every rank.

    Args:
        function: Trains.
        num_ranks: Number of processes.
        folder: For what they return.
        seconds: Processes that take longer are killed, and the test sees it in the exit code.
        meanwhile: Called with the processes, to disturb them.
        start_method: ``spawn`` where this process has initialized CUDA.
    """
    with reserved_port() as port:
        work = partial(_work, function, num_ranks=num_ranks, port=port, folder=folder)
        is_undisturbed = (meanwhile, seconds, start_method) == (None, PROCESS_SECONDS, "fork")
        if is_undisturbed and (replies := call(work, num_ranks, end_on_error=False)):
            return [_outcome(folder, rank, reply.exit_code) for rank, reply in replies.items()]
        context = multiprocessing.get_context(start_method)
        ready = context.Barrier(num_ranks)
        processes = [
            context.Process(target=_process, args=(work, rank, ready), daemon=True)
            for rank in range(num_ranks)
        ]
        begin = time.monotonic()
        for process in processes:
            process.start()
        if meanwhile is not None:
            meanwhile(processes)
        for process in processes:
            process.join(max(0.0, begin + seconds - time.monotonic()))
            if process.is_alive():
                os.kill(process.pid, signal.SIGKILL)
                process.join()
    return [_outcome(folder, rank, process.exitcode) for rank, process in enumerate(processes)]


def _outcome(folder, rank, exit_code):
    file = folder / f"outcome.{rank}"
    saved = torch.load(file, weights_only=False) if file.exists() else ("", float("nan"), None)
    return Outcome(*saved, exit_code)


def _process(work, rank, ready):
    ready.wait()  # or slow forks would count against the short timeout of a drill
    work(rank)
    os._exit(0)


def _work(function, rank, num_ranks, port, folder):
    os.environ |= {
        "RANK": str(rank),
        "LOCAL_RANK": str(rank),
        "GROUP_RANK": "0",
        "WORLD_SIZE": str(num_ranks),
        "LOCAL_WORLD_SIZE": str(num_ranks),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(port),
        "TORCHELASTIC_RUN_ID": "test",
        "TORCHELASTIC_RESTART_COUNT": "0",
        "TORCHELASTIC_MAX_RESTARTS": "0",
    }
    begin, error, result = time.monotonic(), "", None
    try:
        result = function(rank)
    except BaseException as failure:
        traceback.print_exc()
        error = f"{type(failure).__name__}: {failure}"
    torch.save((error, time.monotonic() - begin, result), folder / f"outcome.{rank}")
    if error:
        os._exit(1)  # without waiting for the threads of gloo, as a crash does


@contextmanager
def reserved_port():
    """A port that the kernel gives to no other connection, but on which a ``TCPStore`` can listen."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        yield holder.getsockname()[1]


_reservations = deque()


def reserve_port():
    """Stand in for Lightning's search, whose free port another connection may take before rank 0 listens on it."""
    _reservations.append(ExitStack())
    if len(_reservations) > 8:
        _reservations.popleft().close()
    return _reservations[-1].enter_context(reserved_port())
