"""One-time costs, paid in the test process so that every forked rank does not pay them again."""

from __future__ import annotations

import tempfile
from functools import cache
from importlib import import_module

import torch

from lightning_sgd import _run_log
from support.training import Regression, batches, loss_of, network, trainer

LAZY_IMPORTS = (
    "sklearn.datasets",
    "torch.distributed.algorithms.ddp_comm_hooks",
)


@cache
def warm_up_training():
    """Import what training imports lazily, and fill its caches."""
    for name in LAZY_IMPORTS:
        import_module(name)
    _run_log._versions()
    with tempfile.TemporaryDirectory() as folder, torch.random.fork_rng():
        trainer(folder).fit(Regression(torch.optim.SGD), batches())


@cache
def warm_up_compiler():
    """The first ``torch.compile`` of a process takes seconds, even with the eager backend."""
    with torch.random.fork_rng():
        loss_of(torch.compile(network(), backend="eager"), next(iter(batches())))
    torch.compiler.reset()
