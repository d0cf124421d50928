"""One-time costs, paid in the test process so that every forked rank does not pay them again."""

from __future__ import annotations

import abc
import ctypes
import platform
import tempfile
import warnings
from functools import cache
from importlib import import_module

import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.utilities.seed import isolate_rng

from lightning_sgd import RandomStates
from lightning_sgd._run.record import installed_versions
from support.callback_training import Classifier, digits
from support.training import Regression, batches, loss_of, network, trainer

_warm_at = None


def warm_up_training():
    """Import what training imports lazily, and fill its caches.

    That includes the caches of ``isinstance``, which Python clears whenever an import registers a virtual subclass.
    """
    global _warm_at
    if _warm_at == abc.get_cache_token():
        return
    import_module("torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook")
    import_module("torch.distributed.tensor.debug")
    installed_versions()
    with tempfile.TemporaryDirectory() as folder, isolate_rng(), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        trainer(folder).fit(Regression(torch.optim.SGD), batches())
        for resume in (None, "last"):
            run = trainer(
                folder,
                max_epochs=2 if resume else 1,
                limit_train_batches=2,
                limit_val_batches=1,
                logger=CSVLogger(folder),
                enable_checkpointing=True,
                callbacks=[ModelCheckpoint(folder, save_last=True), RandomStates()],
            )
            run.fit(Classifier(), datamodule=digits(), ckpt_path=resume)
    _warm_at = abc.get_cache_token()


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
