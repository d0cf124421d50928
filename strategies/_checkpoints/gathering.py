"""Gather the pieces of all ranks into the content of a single file."""

from __future__ import annotations

import mmap
import shutil
import tempfile
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import IO, TYPE_CHECKING, Any

import torch
from lightning.fabric.utilities.apply_func import move_data_to_device
from lightning.pytorch.utilities import rank_zero_warn
from torch import Tensor

from lightning_sgd._system.files import temporary_beside
from lightning_sgd._system.memory import available_bytes
from lightning_sgd._tensors.devices import copy_as_bytes
from lightning_sgd.strategies._checkpoints.contents import (
    KEY,
    Checkpoint,
    Layout,
    with_all_states,
    with_ranks,
)
from lightning_sgd.strategies._checkpoints.foreign_objects import with_objects
from lightning_sgd.strategies._checkpoints.kept_exchanges import KeptExchanges
from lightning_sgd.strategies._checkpoints.leaves import Deferred, Place, map_leaves
from lightning_sgd.strategies._checkpoints.pieces import (
    COMMON,
    PART,
    Piece,
    assemble,
    sharded_places,
)
from lightning_sgd.strategies._checkpoints.placement import in_memory
from lightning_sgd.strategies._comm.collectives import Collectives
from lightning_sgd.strategies._comm.objects import UnreadableError, from_file, from_frames

if TYPE_CHECKING:
    from pathlib import Path

ALIGNMENT = 64

CPU = torch.device("cpu")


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


def gather_pieces(
    piece: Piece, exchange: Collectives | None, step: int, spool: Spool | None, kept: KeptExchanges
) -> list[Any] | None:
    """Return the pieces of all ranks on rank 0, and ``None`` on the others. This is a collective."""
    if exchange is None:
        return [piece]
    sent = {key: value for key, value in piece.items() if key != COMMON}
    read = from_frames if spool is None else spool.read
    pieces = kept.gather(exchange, sent, step, read)
    if spool is not None and kept.is_open:
        kept.cleanups.callback(spool.close)
    return pieces and [piece, *pieces[1:]]


def gathered(pieces: list[Any], layout: Layout, num_ranks: int, spool: Spool | None) -> Checkpoint:
    """Return the checkpoint, with full tensors.

    Args:
        spool: Holds joined shards and copies from the device; ``None`` keeps them in memory.
    """
    for piece in pieces:
        if isinstance(piece, OSError):
            raise piece
    size = layout.ranks_per_replica
    common: Checkpoint = {}
    shared: Checkpoint = {}
    parts: list[Checkpoint] = []
    good: list[Piece] = []
    for first in range(0, len(pieces), size):
        members = pieces[first : first + size]
        try:
            of_mean, of_ranks = _assemble(members)
        except UnreadableError as error:
            if first == 0 and layout.is_sharded:
                raise RuntimeError(f"The sharded model was not saved: {error}.") from None
            _warn(first, len(members), error)
            if first:
                continue
            members = members[:1]
            of_mean, of_ranks = assemble(members)
        if first == 0:
            common, shared, of_ranks = _on_cpu(of_mean, of_ranks, layout, spool)
        elif layout.is_sharded:
            of_ranks = _joined(of_ranks, spool)
        parts += of_ranks
        good += members
    if pieces[0][PART] is None:
        return common
    parts = [with_objects(part, parts[0]) for part in parts]
    return with_ranks(
        with_all_states(common, parts), parts, num_ranks, shared, layout, sharded_places(good)
    )


def _on_cpu(common: Checkpoint, parts: list[Any], layout: Layout, spool: Spool | None) -> Any:
    """Return the common checkpoint, the shared state and the parts of the first replica, the latter two on the CPU."""
    moved: dict[int, Any] = {}  # the ranks of a replica share objects

    def move(_: Place, leaf: Any) -> Any:
        if id(leaf) not in moved:
            moved[id(leaf)] = (
                leaf if getattr(leaf, "is_meta", False) else move_data_to_device(leaf, CPU)
            )
        return moved[id(leaf)]

    if layout.is_sharded:
        common, parts = _joined((common, parts), spool)
    shared = {} if parts[0] is None else common[KEY]["shared"]
    shared, parts = _joined((shared, parts), spool)
    return common, *map_leaves(move, (shared, parts))


def _joined(tree: Any, spool: Spool | None) -> Any:
    return in_memory(tree if spool is None else spool.store(tree))


def _assemble(members: Sequence[Any]) -> tuple[Any, list[Any]]:
    for member in members:
        if isinstance(member, UnreadableError):
            raise member
    try:
        return assemble(members)
    # A faulty rank may send any plain data.
    except (ValueError, LookupError, TypeError, AttributeError, RuntimeError) as error:
        raise UnreadableError(f"it is malformed ({error})") from None


def _warn(first: int, count: int, error: UnreadableError) -> None:
    who = f"rank {first}" if count == 1 else f"ranks {first or 1} to {first + count - 1}"
    rank_zero_warn(
        f"The state of {who} is not in this checkpoint: {error}. A run resumed from it starts "
        "from the mean of the other ranks. If the object is yours, store tensors, numbers or strings "
        "instead, or allow its class with `torch.serialization.add_safe_globals` on all ranks."
    )
