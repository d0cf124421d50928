"""Bring results from the process in which Lightning trained to the one that started it."""

from __future__ import annotations

import os
import tempfile
import weakref
from contextlib import suppress
from ctypes import c_bool
from multiprocessing.context import get_spawning_popen
from multiprocessing.sharedctypes import RawValue
from pathlib import Path
from typing import Any
from uuid import uuid4

import torch

from lightning_sgd._system.files import atomic_path, hidden_name


class WorkerResults:
    """A file in which a forked or spawned rank leaves results, since Lightning brings back no plug-in.

    The rank knows the file from the constructor. It also sets a flag in shared memory, which takes no room on a disk,
    and lets the main process tell a missing file from a ``fit`` that has not happened.

    Attributes:
        is_lost: Whether the latest results could not be read. They then count as an empty dictionary.
    """

    def __init__(self) -> None:
        self.is_lost = False
        self._process = os.getpid()
        self._file = Path(tempfile.gettempdir()) / f"lightning_sgd_{uuid4().hex}.pt"
        self._received: dict[str, Any] | None = None  # until it is taken
        self._is_sent = c_bool()
        with suppress(OSError):  # without shared memory, no rank can be started either
            self._is_sent = RawValue(c_bool)
        # Nobody may ask for the results, which can be as large as the model.
        weakref.finalize(self, _remove, self._file, self._process)

    @property
    def is_in_worker(self) -> bool:
        """Whether this is not the process of the constructor."""
        return os.getpid() != self._process

    def leave(self, results: dict[str, Any]) -> None:
        """Replace the results in a rank. If that raises, the earlier ones stay until :meth:`withdraw`."""
        if self.is_in_worker:
            self._is_sent.value = True
            with atomic_path(self._file) as part:
                part.touch(mode=0o600)  # other users can list the temporary folder
                torch.save(results, part)

    def withdraw(self) -> None:
        """Remove what a rank has left, so that it counts as lost."""
        with suppress(OSError):
            self._file.unlink()

    def peek(self) -> dict[str, Any] | None:
        """Return the results that nobody has taken. The main process removes their file; a later rank leaves it."""
        if not (self._is_sent.value or self._file.exists()):
            return self._received
        try:
            results: dict[str, Any] = torch.load(self._file, map_location="cpu", weights_only=True)
            self.is_lost = False
        except Exception:  # torch has no one type of error for a damaged file
            results = {}
            self.is_lost = True
        if not self.is_in_worker:
            self._received = results
            self._remove_file()
        return results

    def take(self) -> dict[str, Any] | None:
        """Return the results once, in the main process; ``None`` if there are none."""
        if self.is_in_worker:
            return None
        results = self.peek()
        self._received = None
        return results

    def discard(self) -> None:
        """Forget the results in the main process, without reading them."""
        if not self.is_in_worker:
            self._remove_file()
            self._received = None
        self.is_lost = False

    def _remove_file(self) -> None:
        _remove(self._file, self._process)
        self._is_sent.value = False

    def __getstate__(self) -> dict[str, Any]:
        """Let a spawned rank report back. Any other copy gets the unread results, and a file of its own."""
        if get_spawning_popen() is not None:
            return vars(self)
        received = None if self.is_in_worker else self.peek()
        return {"_received": received, "is_lost": self.is_lost}

    def __setstate__(self, state: dict[str, Any]) -> None:
        if "_is_sent" not in state:
            WorkerResults.__init__(self)
            state = {name: state[name] for name in ("_received", "is_lost") if name in state}
        vars(self).update(state)


def _remove(file: Path, process: int) -> None:
    """Remove the file, and the part of a rank that was killed while writing; but not in a fork of the process."""
    if os.getpid() == process:
        with suppress(OSError):
            file.unlink()
            for part in file.parent.glob(f"{hidden_name(file)}.*"):
                part.unlink()
