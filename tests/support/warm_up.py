"""One-time costs, paid in the test process so that every forked rank does not pay them again."""

from __future__ import annotations

import ctypes
import platform
import tempfile
from functools import cache
from importlib import import_module

import torch

from lightning_sgd import DigitsDataModule, _run_log
from support.training import Regression, batches, loss_of, network, trainer


@cache
def warm_up_training():
    """Import what training imports lazily, and fill its caches."""
    import_module("torch.distributed.algorithms.ddp_comm_hooks")
    DigitsDataModule().setup("fit")
    _run_log._versions()
    with tempfile.TemporaryDirectory() as folder, torch.random.fork_rng():
        trainer(folder).fit(Regression(torch.optim.SGD), batches())


def release_free_memory():
    """A fork takes time in proportion to resident memory, and glibc keeps what earlier tests have freed."""
    if platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).malloc_trim(0)


@cache
def warm_up_compiler():
    """The first ``torch.compile`` of a process takes seconds, even with the eager backend."""
    with torch.random.fork_rng():
        loss_of(torch.compile(network(), backend="eager"), next(iter(batches())))
    torch.compiler.reset()
