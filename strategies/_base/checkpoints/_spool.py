"""Keep what rank 0 gathers for a checkpoint in mapped files, whose pages the system can reclaim."""

from __future__ import annotations

import mmap
import shutil
import tempfile
from collections.abc import Iterable
from contextlib import suppress
from typing import IO, TYPE_CHECKING, Any

import torch
from torch import Tensor

from lightning_sgd._system.files import temporary_beside
from lightning_sgd._system.memory import available_bytes
from lightning_sgd._tensors.devices import copy_as_bytes
from lightning_sgd.strategies._base.checkpoints.deferred import Deferred
from lightning_sgd.strategies._base.checkpoints.trees import Place, map_leaves
from lightning_sgd.strategies._comm.objects import from_file

if TYPE_CHECKING:
    from pathlib import Path

ALIGNMENT = 64


class Spool:
    """Temporary files beside a checkpoint; the system's temporary folder may be in memory."""

    def __init__(self, checkpoint: Path) -> None:
        self.checkpoint = checkpoint
        self._files: list[Path] = []

    def is_worthwhile(self, num_bytes: int, num_copies: int) -> bool:
        """Return false if temporary copies of a file of this size would fit in memory, but not on the disk."""
        try:
            self.checkpoint.parent.mkdir(parents=True, exist_ok=True)
            free = shutil.disk_usage(self.checkpoint.parent).free
        except OSError:  # writing will raise it, once the other ranks have sent their parts
            return True
        temporary = num_copies * num_bytes
        return free >= num_bytes + temporary or (available_bytes() or temporary) < temporary

    def read(self, frames: Iterable[memoryview], limit: int) -> Any:
        """Write the bytes of another rank to a file, check them, and map their tensors."""
        self._files.append(file := temporary_beside(self.checkpoint))
        try:
            with file.open("x+b") as stream:
                stream.writelines(frames)
                can_map = _map(stream) is not None
            return from_file(file, limit, mmap=can_map)
        finally:
            self.close()  # now, so that a killed run leaves at most one behind

    def store(self, tree: Any) -> Any:
        """Replace deferred tensors, and those on a device, by mapped ones, one at a time; tied ones stay tied."""
        places: dict[int, tuple[int, torch.Size, torch.dtype]] = {}
        # One file for all of them, because a process can have only some ten thousand mappings.
        with tempfile.TemporaryFile(dir=self.checkpoint.parent) as stream:

            def write(_: Place, leaf: Any) -> Any:
                if id(leaf) not in places and _is_stored(leaf):
                    value = leaf.read() if isinstance(leaf, Deferred) else leaf.cpu()
                    places[id(leaf)] = stream.tell(), value.shape, value.dtype
                    stream.write(copy_as_bytes(value.detach()).numpy().data)
                    stream.write(bytes(-stream.tell() % ALIGNMENT))
                return leaf

            map_leaves(write, tree)
            stream.seek(0)
            content = _map(stream) or bytearray(stream.read())
        stored = {
            key: torch.frombuffer(content, dtype=dtype, count=shape.numel(), offset=at).view(shape)
            for key, (at, shape, dtype) in places.items()
        }
        return map_leaves(lambda _, leaf: stored.get(id(leaf), leaf), tree)

    def close(self) -> None:
        """Remove the files; on Windows, only those that are no longer mapped."""
        for file in self._files:
            with suppress(OSError):
                file.unlink()


def _is_stored(leaf: Any) -> bool:
    is_plain = type(leaf) is Tensor and leaf.layout == torch.strided and not leaf.requires_grad
    is_on_device = is_plain and not (leaf.is_cpu or leaf.is_meta)
    return (is_on_device or isinstance(leaf, Deferred)) and leaf.shape.numel() > 0


def _map(stream: IO[bytes]) -> mmap.mmap | None:
    """Map a file privately, unless it is empty or the file system cannot."""
    stream.flush()
    try:
        return mmap.mmap(stream.fileno(), 0, access=mmap.ACCESS_COPY)
    except (OSError, ValueError):
        return None
