"""Processes that serve as the ranks of many tests, which saves a fork and its page faults per run.

A job reaches them pickled, with the environment, working directory, warning filters and RNG states that a fork would
inherit. Whenever that could differ from a fork, :func:`call` declines and the caller forks: in a test marked ``drill``,
while a mock is active, anything in ``WATCHED`` is patched or warnings are recorded, or if the job cannot be pickled.
A rank that fails, or leaves a patch or its store behind, is replaced.
"""

from __future__ import annotations

import copyreg
import gc
import io
import os
import random
import signal
import socket
import sys
import time
import traceback
import warnings
from contextlib import ExitStack, contextmanager
from ctypes import c_bool
from dataclasses import dataclass, field
from importlib import import_module
from multiprocessing.connection import Pipe, wait
from types import ModuleType, SimpleNamespace
from unittest import mock

import cloudpickle
import numpy as np
import pytest
import torch
import torch.distributed as dist
import torch.multiprocessing as mp
from lightning.pytorch.utilities import rank_zero_only

from support.waiting import PROCESS_SECONDS

MAX_RANKS = 4
WATCHED = ("lightning_sgd.", "lightning.", "support.", "tests.", "torch.optim.")
WATCHED_ALONE = (
    *("os", "shutil", "socket", "time"),
    *("torch", "torch.cuda", "torch.distributed", "torch.distributed.distributed_c10d"),
)
CACHES = {
    *("__annotations__", "__slotnames__", "__warningregistry__", "_warm_at"),
    *("_backend", "_default_pg_init_method"),  # of torch.distributed
}
"""Attributes that appear or change without being patches."""


_mocks = set()
"""The active patches of ``unittest.mock``, whatever their target."""


def _track_mocks():
    enter, leave = mock._patch.__enter__, mock._patch.__exit__
    mock._patch.__enter__ = lambda patch: (enter(patch), _mocks.add(patch))[0]
    mock._patch.__exit__ = lambda patch, *error: (_mocks.discard(patch), leave(patch, *error))[1]


_track_mocks()


class Namespaces:
    """A snapshot of the attributes of the watched modules and of their classes."""

    def __init__(self):
        names = [x for x in sys.modules if f"{x}.".startswith(WATCHED) or x in WATCHED_ALONE]
        modules = [sys.modules[name] for name in names]
        classes = {
            value
            for module in modules
            for value in vars(module).values()
            if issubclass(type(value), type) and value.__module__ == module.__name__
        }
        self.saved = [(owner, vars(owner), dict(vars(owner))) for owner in (*modules, *classes)]
        self.mocks = set(_mocks)

    def changes(self):
        """The owner and name of each attribute that was set, deleted or mocked since."""
        found = _targets(_mocks - self.mocks)
        for owner, now, saved in self.saved:
            try:
                if now == saved:
                    continue
            except Exception:  # tensors have no truth value
                pass
            for name in now.keys() | saved.keys():
                if (value := now.get(name, self)) is saved.get(name, self):
                    continue
                if name in CACHES or _is_lazy_setup(name, value):
                    saved[name] = value
                else:
                    found.add((id(owner), name))
        return found


def _targets(mocks):
    return {(id(each.target), each.attribute) for each in mocks}


def _is_lazy_setup(name, value):
    """An import of a submodule, or the wrapper that torch puts around ``step`` with the first optimizer of a class."""
    return isinstance(value, ModuleType) or (
        name == "step" and getattr(value, "hooked", None) is True
    )


@dataclass
class Reply:
    """How a job ended on one rank: ``error`` is the traceback, and ``exit_code`` is as if the process had ended."""

    result: object = None
    error: str = ""
    exit_code: int = 0
    is_reusable: bool = False


def dumps(value):
    """Pickle closures too, and keep tensors that share a storage together."""
    with pytest.MonkeyPatch.context() as patch:
        # As after a fork, and unlike a copy, a plug-in reports its findings to the original.
        patch.setattr("lightning_sgd._run.worker_results.get_spawning_popen", object)
        # Shared memory cannot reach a running process, so only real ranks can lose their results.
        patch.setitem(copyreg.dispatch_table, c_bool, lambda flag: (c_bool, (flag.value,)))
        torch.save(value, buffer := io.BytesIO(), pickle_module=cloudpickle, pickle_protocol=5)
    return buffer.getvalue()


def loads(data):
    return torch.load(io.BytesIO(data), weights_only=False)


class Rank:
    """A forked process that runs one job after the other. ``multiprocessing`` does not list it as a child."""

    def __init__(self):
        self.connection, theirs = Pipe()
        self.pid = os.fork()
        if not self.pid:
            try:
                self.connection.close()
                _serve(theirs)
            finally:
                os._exit(0)
        theirs.close()

    def end(self):
        """Kill the process, and return its exit code."""
        os.kill(self.pid, signal.SIGKILL)
        self.connection.close()
        pool.ranks.remove(self)
        return os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])

    def receive(self):
        try:
            reply = loads(self.connection.recv_bytes())
        except (EOFError, OSError):
            return Reply(exit_code=self.end() or 1)
        if not reply.is_reusable:
            self.end()
        return reply


@dataclass
class Pool:
    """The ranks of this test process, and its state when they were forked."""

    ranks: list = field(default_factory=list)
    namespaces: Namespaces | None = None
    num_modules: int = 0
    show_warning: object = None
    is_open: bool = False
    was_patched: bool = False
    shared: list = field(default_factory=list)  # see `on_every_rank`


pool = Pool()


def _forget_ranks():
    """Two processes must not talk to one rank."""
    while pool.ranks:
        pool.ranks.pop().connection.close()


os.register_at_fork(after_in_child=_forget_ranks)


def _serve(connection):
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    while True:
        try:
            job = loads(connection.recv_bytes())
        except EOFError:
            return
        except Exception:  # it names a module that only the test process has
            connection.send(False)
            continue
        connection.send(True)
        if (rank := connection.recv()) is None:
            continue
        reply = Reply()
        try:
            reply.result = job.run(rank)
            if dist.is_initialized():
                dist.destroy_process_group()
            reply.is_reusable = not pool.namespaces.changes() and _clear_sharding_caches()
        except BaseException as error:
            is_exit = isinstance(error, SystemExit) and isinstance(error.code, int)
            reply.error, reply.exit_code = traceback.format_exc(), error.code if is_exit else 1
        sys.stdout.flush()
        sys.stderr.flush()
        content = dumps(reply)
        if not reply.is_reusable:
            connection.send_bytes(content)
            return
        del job, reply
        for number, handler in handlers.items():
            signal.signal(number, handler)
        gc.collect()  # frees the port of the store, on which the test's next run may listen
        connection.send_bytes(content)


def _clear_sharding_caches():
    """They name process groups. Return whether that was possible; older releases of torch cannot."""
    if "torch.distributed.tensor" not in sys.modules:
        return True
    debug = import_module("torch.distributed.tensor.debug")
    if clear := getattr(debug, "_clear_sharding_prop_cache", None):
        clear()
    return clear is not None


class Job:
    """A function of the rank, and the state of this process that a fork would inherit."""

    def __init__(self, function):
        self.function, self.contexts = function, [make for make, _ in pool.shared]
        self.environment, self.folder = dict(os.environ), os.getcwd()  # noqa: PTH109 - for `os.chdir`
        self.filters, self.dtype = list(warnings.filters), torch.get_default_dtype()
        self.rank_zero, self.num_threads = rank_zero_only.rank, torch.get_num_threads()
        self.is_deterministic = torch.are_deterministic_algorithms_enabled()
        self.states = torch.get_rng_state(), np.random.get_state(), random.getstate()  # noqa: NPY002 - a fork inherits it

    def run(self, rank):
        os.environ.clear()
        os.environ.update(self.environment)
        os.chdir(self.folder)
        torch.set_default_dtype(self.dtype)
        torch.set_num_threads(self.num_threads)
        torch._C._set_deterministic_algorithms(self.is_deterministic)
        rank_zero_only.rank = self.rank_zero
        setters = torch.set_rng_state, np.random.set_state, random.setstate
        for set_state, state in zip(setters, self.states, strict=True):
            set_state(state)
        with warnings.catch_warnings(), ExitStack() as stack:
            warnings.filters[:] = self.filters
            for make in self.contexts:
                stack.enter_context(make())
            return self.function(rank)


def fill():
    """Start the ranks that are missing. Call this between tests, so that they inherit nothing from one."""
    # What the test process has imported since, each rank would have to import again.
    has_imported = len(sys.modules) > pool.num_modules + 100
    if pool.ranks and (has_imported or (pool.was_patched and pool.namespaces.changes())):
        close()
    pool.was_patched = False
    if not pool.ranks:
        pool.namespaces, pool.num_modules = Namespaces(), len(sys.modules)
    pool.show_warning = warnings._showwarnmsg_impl
    while len(pool.ranks) < MAX_RANKS:
        pool.ranks.append(Rank())


def close():
    for rank in list(pool.ranks):
        rank.end()


@contextmanager
def serving():
    """Let :func:`call`, and Lightning's launcher with ``start_method="fork"``, use the ranks meanwhile."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(pool, "is_open", True)
        patch.setattr(mp, "start_processes", _launch)
        yield


@contextmanager
def on_every_rank(make_context):
    """Enter ``make_context()``, such as a mock, here and in the persistent ranks; forked ranks inherit it anyway."""
    before = set(_mocks)
    with make_context():
        pool.shared.append((make_context, _targets(_mocks - before)))
        try:
            yield
        finally:
            pool.shared.pop()


def call(function, num_ranks, *, end_on_error=True):
    """Return a :class:`Reply` per rank for ``function(rank)``, or ``None`` if the caller has to fork.

    Args:
        function: The job.
        num_ranks: Number of processes.
        end_on_error: Whether the first failure ends the other ranks, whose replies are then missing.
    """
    ranks = pool.ranks[:num_ranks]
    if not pool.is_open or len(ranks) < num_ranks or not _hand_over(function, ranks):
        return None
    running = {rank.connection: (index, rank) for index, rank in enumerate(ranks)}
    replies, deadline = {}, time.monotonic() + PROCESS_SECONDS
    try:
        for connection, (index, _) in running.items():
            connection.send(index)
        while running and not (end_on_error and any(x.exit_code for x in replies.values())):
            ready = wait(running, deadline - time.monotonic())
            assert ready, f"{len(running)} ranks were not done after {PROCESS_SECONDS} s"
            index, rank = running.pop(ready[0])
            replies[index] = rank.receive()
    finally:
        for _, rank in running.values():
            rank.end()
    if _is_port_taken():  # the next run would find stale addresses in that store, and might hang
        close()
    return dict(sorted(replies.items()))


def _is_port_taken():
    """Lightning leaves ``MASTER_PORT`` set, so all runs of a test use one port."""
    try:
        socket.create_server(("127.0.0.1", int(os.environ.get("MASTER_PORT", "0")))).close()
    except OSError:
        return True
    return False


def _hand_over(function, ranks):
    if warnings._showwarnmsg_impl is not pool.show_warning:  # the test records warnings
        return False
    if pool.namespaces.changes().difference(*(changes for _, changes in pool.shared)):
        pool.was_patched = True
        return False
    try:
        with warnings.catch_warnings():
            job = Job(function)
            warnings.simplefilter("error")  # torch warns about the hooks that it drops
            data = dumps(job)
    except Exception:
        return False
    for rank in ranks:
        rank.connection.send_bytes(data)
    if all([rank.connection.recv() for rank in ranks]):  # noqa: C419  # every answer must be read
        return True
    for rank in ranks:
        rank.connection.send(None)
    return False


def raise_failure(replies):
    """Raise what ``torch.multiprocessing`` raises if a rank has failed."""
    for index, reply in replies.items():
        if reply.exit_code and reply.error:
            message = f"Process {index} terminated with the following error:\n{reply.error}"
            raise mp.ProcessRaisedException(message, index, 0)
        if reply.exit_code:
            message = f"process {index} terminated with exit code {reply.exit_code}"
            raise mp.ProcessExitedException(message, index, 0, reply.exit_code)


def _launch(function, args=(), nprocs=1, *, _fork=mp.start_processes, **settings):
    """Stand in for ``start_processes``. Lightning's last argument is the queue for the results of rank 0."""
    is_lightning = getattr(function, "__name__", "") == "_wrapping_function"
    if is_lightning and settings["start_method"] == "fork":
        *arguments, queue = args

        def work(rank):
            results = []
            function(rank, *arguments, SimpleNamespace(put=results.append))
            return results

        if replies := call(work, nprocs):
            raise_failure(replies)
            queue.get = replies[0].result.pop
            return SimpleNamespace(processes=[], join=lambda: True)
    return _fork(function, args, nprocs, **settings)
