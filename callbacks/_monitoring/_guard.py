"""Turn an error in a monitor's own code into one warning, and stop that monitor on all ranks."""

from __future__ import annotations

import dis
import sys
import traceback
from collections.abc import Callable
from typing import Any, TypeVar

import torch
import torch.distributed as dist

from lightning_sgd._inputs.validation import warn_no_effect
from lightning_sgd._system.terminal import printable
from lightning_sgd._tensors.distributed import _BEFORE_COLLECTIVE

T = TypeVar("T")

_LIBRARIES = {"lightning_sgd", "torch", "lightning", "pytorch_lightning", "lightning_fabric"}
_LIBRARIES |= {"lightning_utilities", "numpy", "scipy", "matplotlib", *sys.stdlib_module_names}
_FOREIGN = "torch.distributed.distributed_c10d", "lightning_sgd.strategies.", "torch.utils.data."
_PASSES = "_call_impl", "_gradient_at_scale"
"""Modules and functions in which a collective, the user's data pipeline or the user's model has failed."""
_INSPECTION = {f"__{x}__" for x in "len iter bool eq hash repr getattr getattribute".split()}  # noqa: SIM905  # one line


class _PeerStoppedError(Exception):
    """Unwinds a hook whose next collective another rank will not join."""


class Guard:
    """Run the code of one monitor during one ``fit``.

    A rank may fail between two collectives. So the ranks meet in the process group's store before each collective of
    guarded code, and a rank that fails leaves its cause at the next meeting. That cannot be confused with a
    collective of training, and does not wait for the device.

    Attributes:
        cause: The error after which the monitor has stopped; ``None`` while it runs.
        is_active: Whether guarded code is running.
        is_measuring: Whether other ranks may be in a collective that no meeting precedes, as of SyncBatchNorm.
    """

    def __init__(self, name: str = "", rank: int = 0, num_ranks: int = 1) -> None:
        self.cause: str | None = None
        self.is_active = self.is_measuring = False
        self._name, self._rank, self._num_ranks, self._round = name, rank, num_ranks, 0
        number = _store().add(f"lightning_sgd/guards/{rank}", 1) if num_ranks > 1 else 0
        self._prefix = f"lightning_sgd/guard{number}"

    def call(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T | None:
        """Return the function's result, or ``None`` if the monitor has stopped; also for hooks on tensors.

        Errors of the user's code, of collectives, and those that this package raises on purpose propagate.
        """
        if self.is_active:
            return function(*args, **kwargs)
        if self.cause is not None:
            return None
        self.is_active, token = True, _BEFORE_COLLECTIVE.set(self._meet)
        try:
            return function(*args, **kwargs)
        except _PeerStoppedError as error:
            self.cause = printable(error)
        except Exception as error:
            if not _is_internal(error):
                raise
            frame, line = list(traceback.walk_tb(error.__traceback__))[-1]
            self.cause = f"{error!r:.300} in {frame.f_globals.get('__name__')}, line {line}"
            if self._num_ranks > 1:
                _store().set(f"{self._prefix}/cause", f"{self.cause} on rank {self._rank}")
                key = self._arrive()
                # Time out, rather than answer a peer with a collective of training.
                if self.is_measuring:
                    _store().wait([key])
        finally:
            self.is_active = self.is_measuring = False
            _BEFORE_COLLECTIVE.reset(token)
        if self._rank == 0:
            warn_no_effect(
                f"{self._name} has stopped after an internal error, and training continues: {self.cause}. "
                "Please report this."
            )
        return None

    def _meet(self) -> None:
        if self._num_ranks > 1 and (cause := _store().get(self._arrive())):
            raise _PeerStoppedError(cause.decode(errors="replace"))

    def _arrive(self) -> str:
        """Return the key under which the last rank to arrive stores the cause, or an empty string."""
        store, cause = _store(), f"{self._prefix}/cause"
        old, key = (f"{self._prefix}/{self._round + each}" for each in (0, 1))
        self._round += 1
        if store.add(f"{key}/count", 1) == self._num_ranks:
            store.set(key, store.get(cause) if store.check([cause]) else "")
            store.delete_key(old)
            store.delete_key(f"{old}/count")
        return key


def is_deliberate(error: BaseException) -> bool:
    """Return whether a ``raise`` statement of this package created the error, as for a wrong argument."""
    last = error.__traceback__
    while last is not None and last.tb_next is not None:
        last = last.tb_next
    if last is None or not last.tb_frame.f_globals.get("__name__", "").startswith("lightning_sgd."):
        return False
    return last.tb_frame.f_code.co_code[last.tb_lasti] == dis.opmap["RAISE_VARARGS"]


def _is_internal(error: Exception) -> bool:
    if isinstance(error, torch.OutOfMemoryError):  # training needs less
        return True
    if isinstance(error, (Warning, dist.DistError)) or is_deliberate(error):
        return False
    for frame, _ in traceback.walk_tb(error.__traceback__):
        module, function = frame.f_globals.get("__name__", ""), frame.f_code.co_name
        if module.startswith(_FOREIGN) or function in _PASSES:
            return False
        if module.partition(".")[0] not in _LIBRARIES:
            return function in _INSPECTION
    return True


def _store() -> Any:
    # Not `get_group_store`, which a process group that is implemented in Python lacks.
    return dist.distributed_c10d._get_default_store()
