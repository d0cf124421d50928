"""Bring results from the process in which Lightning trained to the one that started it."""

from __future__ import annotations

import os
import tempfile
import weakref
from pathlib import Path
from typing import Any
from uuid import uuid4

import torch

from lightning_sgd._system.files import atomic_path


class WorkerResults:
    """The results of a callback whose training ran in another process, as after ``fork`` in a notebook.

    Lightning brings back the weights and the metrics, but no callback. The copy of the callback in the new process
    knows the file from the constructor.
    """

    def __init__(self) -> None:
        self._process = os.getpid()
        self._file = Path(tempfile.gettempdir()) / f"lightning_sgd_{uuid4().hex}.pt"
        # Nobody may ask for the results, which can be as large as the model.
        weakref.finalize(self, _remove, self._file, self._process)

    @property
    def is_in_worker(self) -> bool:
        """Whether this is not the process of the constructor."""
        return os.getpid() != self._process

    def leave(self, state: dict[str, Any]) -> None:
        """Write the results, if this is not the process of the constructor."""
        if self.is_in_worker:
            with atomic_path(self._file) as part:
                part.touch(mode=0o600)  # other users can list the temporary folder
                torch.save(state, part)

    def take(self) -> dict[str, Any] | None:
        """Read the results, once; ``None`` if there are none."""
        state = self.peek() if os.getpid() == self._process else None
        if state is not None:
            self._file.unlink()
        return state

    def peek(self) -> dict[str, Any] | None:
        """Read the results in any process, such as a later worker, and leave them for the others."""
        if not self._file.exists():
            return None
        state: dict[str, Any] = torch.load(self._file, map_location="cpu", weights_only=True)
        return state


def _remove(file: Path, process: int) -> None:
    """Remove the file at the end, but not in a fork of the process."""
    if os.getpid() == process:
        file.unlink(missing_ok=True)
