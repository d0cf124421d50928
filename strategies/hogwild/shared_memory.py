"""Memory that all processes of a host share, and that the kernel frees with the last of them, however it ends."""

from __future__ import annotations

import mmap
import os
import shutil
import tempfile
import weakref
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import accumulate
from pathlib import Path

import torch
from rich.filesize import decimal
from torch import Tensor

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose

MEMORY = "/dev/shm"  # noqa: S108  # no temporary file: the folder of Linux whose files are in memory


@contextmanager
def shared_folder(exchange: Collectives, num_bytes: int) -> Iterator[Path]:
    """Give all ranks one folder in memory, which is gone after the block; what they have mapped or opened stays.

    Args:
        exchange: Connects the ranks, which all come here.
        num_bytes: How much they will put there.
    """
    place = MEMORY if Path(MEMORY).is_dir() else tempfile.gettempdir()
    free = shutil.disk_usage(place).free
    remedy = "Start the container with a larger `--shm-size`, or remount the folder with a larger `size`."
    expected = f"a folder with {decimal(num_bytes)} of space for shared tensors"
    expect(num_bytes <= free, place, expected, Words(f"{decimal(free)} free"), remedy)
    # Nobody takes room before all have compared it: the texts arrive after all have come here.
    made = tempfile.mkdtemp(prefix="lightning-sgd-", dir=place) if exchange.rank == 0 else ""
    try:
        folder = Path(exchange.gather_texts(made)[0])
        remedy = "All processes must run on one host, and in one container."
        expect(folder.is_dir(), "devices", "processes that share memory", Words("others"), remedy)
        yield folder
        exchange.meet(Purpose.WEIGHTS, 0)  # all have opened what they need
    finally:
        if made:
            shutil.rmtree(made, ignore_errors=True)


class SharedFile:
    """A file in memory that all ranks map, in regions that read as zeros and take no memory until they are allocated.

    Args:
        sizes: Bytes of each region, the same on all ranks.
    """

    def __init__(self, path: Path, sizes: Sequence[int]) -> None:
        self._sizes = sizes
        self._offsets = [0, *accumulate(size + -size % mmap.PAGESIZE for size in sizes)]
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        weakref.finalize(self, os.close, self._descriptor)
        os.ftruncate(self._descriptor, max(1, self._offsets[-1]))

    def allocate(self, index: int) -> None:
        """Back a region with memory, so that a shortage raises an error here instead of SIGBUS at a write."""
        if hasattr(os, "posix_fallocate"):
            os.posix_fallocate(self._descriptor, self._offsets[index], self._sizes[index])

    def write(self, index: int, storage: torch.UntypedStorage) -> None:
        """Fill a region without mapping it."""
        with open(self._descriptor, "r+b", closefd=False) as file:
            file.seek(self._offsets[index])
            file.write(torch.empty(0, dtype=torch.uint8).set_(storage).numpy().data)

    def map(self, *, copy_on_write: bool = False) -> list[torch.UntypedStorage]:
        """Return one storage per region, so that a checkpoint holds each tensor alone."""
        access = mmap.ACCESS_COPY if copy_on_write else mmap.ACCESS_WRITE
        memory = mmap.mmap(self._descriptor, 0, access=access)
        return [
            torch.frombuffer(memory, dtype=torch.uint8, count=size, offset=offset).untyped_storage()
            for size, offset in zip(self._sizes, self._offsets, strict=False)
        ]


class SharedTensors:
    """Tensors whose contents lie in memory that all ranks share; views of one storage stay views of one storage.

    Args:
        exchange: Connects the ranks, which all come here with tensors of the same layout.
        tensors: Tensors on the CPU; all ranks get the values of rank 0.
    """

    def __init__(self, exchange: Collectives, path: Path, tensors: Sequence[Tensor]) -> None:
        self.tensors = [tensor for tensor in tensors if tensor.numel()]
        self._groups = _by_storage(self.tensors)
        sizes = [group[0].untyped_storage().nbytes() for group in self._groups]
        self._file = SharedFile(path, sizes)
        if exchange.rank == 0:
            for index, group in enumerate(self._groups):
                self._file.write(index, group[0].untyped_storage())
        exchange.meet(Purpose.WEIGHTS, 0)
        self.attach()

    def attach(self) -> None:
        """Point the tensors at the shared memory."""
        for group, storage in zip(self._groups, self._file.map(), strict=True):
            _move(group, storage)
        self._pointers = [tensor.untyped_storage().data_ptr() for tensor in self.tensors]
        self.is_attached = True

    def detach(self, frozen: Collection[Tensor] = frozenset()) -> None:
        """Give this rank private tensors; ``frozen`` ones are copied only if it writes to them."""
        self.is_attached = False
        for group, storage in zip(self._groups, self._file.map(copy_on_write=True), strict=True):
            is_frozen = all(tensor in frozen for tensor in group)
            _move(group, storage if is_frozen else storage.clone())

    def publish(self) -> None:
        """Write the changes to this rank's private tensors to the shared memory."""
        for group, storage in zip(self._groups, self._file.map(), strict=True):
            for tensor in group:
                if not torch.equal(shared := view_like(tensor, storage), tensor):
                    shared.copy_(tensor.detach())

    def find_replaced(self) -> int | None:
        """Return the index of a tensor whose contents were replaced instead of changed in place, if there is one."""
        if not self.is_attached:
            return None
        for index, (tensor, pointer) in enumerate(zip(self.tensors, self._pointers, strict=True)):
            if tensor.untyped_storage().data_ptr() != pointer:
                return index
        return None


class Presence:
    """Finds ranks that have ended, by locks that the kernel releases with their process.

    Args:
        exchange: Connects the ranks, which all come here.
    """

    def __init__(self, exchange: Collectives, folder: Path) -> None:
        self.rank, self.num_ranks = exchange.rank, exchange.num_ranks
        self._file: int | None = os.open(folder / "presence", os.O_RDWR | os.O_CREAT, 0o600)
        self._lock(self.rank, is_own=True)
        exchange.meet(Purpose.WEIGHTS, 0)

    def find_lost(self) -> list[int]:
        """Return the ranks that have ended or given up."""
        return [rank for rank in range(self.num_ranks) if rank != self.rank and self._lock(rank)]

    def close(self) -> None:
        """Let the others know that this rank takes part no more."""
        if self._file is not None:
            os.close(self._file)
        self._file = None

    def _lock(self, rank: int, *, is_own: bool = False) -> bool:
        """Lock the byte of a rank, and return whether that was possible."""
        import fcntl  # not on Windows, where this package can be imported too

        # A lock of another rank is shared: all that look for a lost rank get it.
        kind = fcntl.LOCK_EX if is_own else fcntl.LOCK_SH
        if self._file is not None:
            with suppress(OSError):
                fcntl.lockf(self._file, kind | fcntl.LOCK_NB, 1, rank)
                return True
        return False


def view_like(tensor: Tensor, storage: torch.UntypedStorage) -> Tensor:
    """Return a CPU tensor on ``storage`` with the type and layout of ``tensor``."""
    layout = tensor.storage_offset(), tensor.size(), tensor.stride()
    return torch.empty(0, dtype=tensor.dtype).set_(storage, *layout)


def _move(tensors: Sequence[Tensor], storage: torch.UntypedStorage) -> None:
    for tensor in tensors:
        # Through `data`, which optimizers and autograd do not notice: the parameter stays the same object.
        tensor.data = view_like(tensor, storage)


def _by_storage(tensors: Sequence[Tensor]) -> list[list[Tensor]]:
    """Group the tensors that are views of the same storage."""
    groups: dict[int, list[Tensor]] = {}
    for tensor in tensors:
        groups.setdefault(tensor.untyped_storage().data_ptr(), []).append(tensor)
    return list(groups.values())
