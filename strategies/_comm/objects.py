"""Write containers of tensors, numbers and texts as bytes, and read those of another rank without running its code.

The format is that of ``torch.save``, read with ``weights_only=True``, which calls only functions on a list of torch's:
those that make tensors, numbers and plain containers. A general pickle may call any function of this process.
"""

from __future__ import annotations

import argparse
import datetime as dt
import io
import pickle  # noqa: TID251  # only writes
from collections import Counter
from collections.abc import Callable, Iterable
from decimal import Decimal
from pathlib import Path, PosixPath, PurePosixPath, PureWindowsPath, WindowsPath
from pickle import UnpicklingError  # noqa: TID251  # what torch's restricted reader raises
from pickletools import genops
from types import SimpleNamespace
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import jsonargparse
import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils._pytree import tree_leaves

from lightning_sgd._run.checkpoint_checks import Storages
from lightning_sgd._system.files import Archive
from lightning_sgd._tensors.serialization import load_on_cpu

MAX_BROADCAST_BYTES = 2**36
"""Largest container that is broadcast: weights and optimizer state of a model with billions of parameters."""

HARMLESS: list[Any] = [PosixPath, PurePosixPath, WindowsPath, PureWindowsPath]
"""Classes beside torch's own that are read: Lightning and its loggers broadcast paths."""


class UnreadableError(RuntimeError):
    """Bytes of another rank are damaged, or hold an object that could run code."""


def allowing(classes: Iterable[Any]) -> torch.serialization.safe_globals:
    """Let ``weights_only`` read more classes in a block; torch's own context would drop those that the user allows."""
    allowed = torch.serialization.get_safe_globals()
    return torch.serialization.safe_globals([each for each in classes if each not in allowed])


def to_bytes(thing: Any, **options: Any) -> Tensor:
    """Write a container as a vector of bytes, with the ``options`` of ``torch.save``.

    Example:
        >>> from_bytes(to_bytes({"step": 3, "name": "a"}), limit=10_000)
        {'step': 3, 'name': 'a'}
    """
    buffer = io.BytesIO()
    torch.save(thing, buffer, **options)
    # `frombuffer` warns about memory that cannot be written to, hence the view of the buffer itself.
    return torch.frombuffer(buffer.getbuffer(), dtype=torch.uint8)


def write_to(write: Callable[[memoryview], object], thing: Any) -> None:
    """Pass the bytes of ``torch.save`` to a function, whose errors torch would replace by "unexpected pos"."""
    errors: list[Exception] = []

    def attempt(content: memoryview) -> int:
        try:
            if not errors:
                write(memoryview(content).cast("B"))
        except Exception as error:  # raised below
            errors.append(error)
        return len(content)

    torch.save(thing, SimpleNamespace(write=attempt, flush=lambda: None))
    if errors:
        raise errors.pop()


def from_bytes(content: Tensor, limit: int) -> Any:
    """Read what :func:`to_bytes` wrote on another rank.

    Args:
        content: CPU vector of bytes.
        limit: Largest size in memory, in bytes.

    Raises:
        UnreadableError: If the content is damaged, unpacks to more than ``limit`` bytes, or holds other objects than
            tensors, numbers, texts and plain containers.
    """
    return from_file(io.BytesIO(content.numpy().tobytes()), limit)


def from_frames(frames: Iterable[memoryview], limit: int) -> Any:
    """Do what :func:`from_bytes` does with the concatenated frames."""
    stream = io.BytesIO()
    stream.writelines(frames)
    return from_file(stream, limit)


def from_file(file: Path | io.BytesIO, limit: int, *, mmap: bool = False) -> Any:
    """Do what :func:`from_bytes` does with a file, which backs the tensors if it is mapped."""
    try:
        # The reader of torch unpacks compressed records, so that few bytes could fill the memory.
        with Archive(file) as archive:
            size = archive.unpacked_size
            if size > limit:
                raise UnreadableError(f"it unpacks to {size} bytes, above the limit of {limit}")
            # The reader of torch compares no checksums.
            if archive.first_damaged() is not None:
                raise UnreadableError("it is damaged (its checksum is wrong)")
            _refuse_large_allocations(archive)
            if mmap and archive.is_compressed:
                raise UnreadableError("it is compressed")
            records = Counter(record.file_size for record in archive.infolist())
        # torch checks the indices of sparse tensors only on request.
        with allowing(HARMLESS), torch.sparse.check_sparse_tensor_invariants():
            thing = load_on_cpu(file, mmap=mmap)
        # torch maps as many bytes as the pickle claims, whatever the record holds.
        mapped = Storages(thing).storages.values() if mmap else ()
        is_beyond = Counter(x.nbytes() for x in mapped if x.nbytes()) - records
        if is_beyond or any(map(is_expanded, tree_leaves(thing))):
            raise UnreadableError("it holds a tensor that is larger than its content")
        return thing
    except UnreadableError:
        raise
    except UnpicklingError as error:
        raise UnreadableError(_first_refusal(error)) from None
    # Damaged bytes raise whatever the parser stumbles over: KeyError, EOFError, RuntimeError, UnicodeDecodeError.
    except Exception as error:
        raise UnreadableError(f"it is damaged ({type(error).__name__})") from None


def _refuse_large_allocations(archive: Archive) -> None:
    """Refuse calls of ``bytearray``, which is on torch's list: a few bytes of text would fill the memory."""
    for name in archive.namelist():
        if name.endswith(".pkl"):
            # `torch.save` writes the names of what is called by this one instruction.
            for code, called, _ in genops(archive.read(name)):
                is_large = code.name == "GLOBAL" and "bytearray" in str(called)
                if is_large or code.name == "STACK_GLOBAL":
                    raise UnreadableError("it holds a call that could fill the memory")


def is_expanded(leaf: object) -> bool:
    """Tell whether this is a view that repeats its elements. Readers reject it: a copy could fill their memory."""
    return any(x.nbytes > x.untyped_storage().nbytes() for x in _dense_parts(leaf))


def _dense_parts(leaf: object) -> list[Tensor]:
    """Return a dense tensor, or the indices and values of a sparse one."""
    if not isinstance(leaf, Tensor):
        return []
    if leaf.is_sparse:
        return [leaf._indices(), leaf._values()]
    if leaf.layout in (torch.sparse_csr, torch.sparse_bsr):
        return [leaf.crow_indices(), leaf.col_indices(), leaf.values()]
    if leaf.layout in (torch.sparse_csc, torch.sparse_bsc):
        return [leaf.ccol_indices(), leaf.row_indices(), leaf.values()]
    return [leaf]


def tensor_bytes(thing: Any) -> int:
    """Return the size of all tensors in a container."""
    return sum(x.nbytes for leaf in tree_leaves(thing) for x in _dense_parts(leaf))


def _first_refusal(error: Exception) -> str:
    """Shorten the advice of torch, which speaks to somebody who loads a file, to what was refused."""
    text = str(error)
    marks = ("Unsupported global: GLOBAL ", "unsupported GLOBAL ", "Unsupported class ")
    for mark in marks:
        if mark in text:
            return f"it holds {text.partition(mark)[2].split()[0][:100]}"
    return "it holds an object that could run code"


def broadcast(
    thing: Any,
    source: int,
    device: torch.device,
    *,
    group: dist.ProcessGroup | None = None,
    limit: int = MAX_BROADCAST_BYTES,
    write: Callable[[Any], Tensor] | None = None,
) -> Any:
    """Send a container from one rank to all, which get it on the CPU.

    Args:
        group: The ranks; all by default.
        limit: Largest size that is accepted, in bytes.
        write: Turns the container into bytes, in place of :func:`to_bytes`.

    Raises:
        UnreadableError: On a rank that refuses the content.
    """
    is_source = dist.get_rank(group) == source
    content = (write or to_bytes)(thing).to(device) if is_source else torch.empty(0, device=device)
    length = torch.tensor([len(content)], device=device)
    dist.broadcast(length, group_src=source, group=group)
    if not 0 <= int(length) <= limit:
        raise UnreadableError(f"it has {int(length)} bytes, above the limit of {limit}")
    if not is_source:
        content = torch.empty(int(length), dtype=torch.uint8, device=device)
    dist.broadcast(content, group_src=source, group=group)
    return thing if is_source else from_bytes(content.cpu(), limit)


def _array(content: Tensor, is_scalar: bool) -> Any:
    array = np.load(io.BytesIO(content.numpy().tobytes()), allow_pickle=False)
    return array[()] if is_scalar else array


CLASSES: list[Any] = [
    *(dt.date, dt.time, dt.datetime, dt.timedelta, dt.timezone),
    *(argparse.Namespace, jsonargparse.Namespace, SimpleNamespace, ZoneInfo, Decimal, UUID, _array),
]
"""What is read beside tensors, paths and plain containers. Building these runs no code that the sender chooses."""


class _Pickler(pickle.Pickler):
    def reducer_override(self, thing: Any) -> Any:
        if is_expanded(thing):
            return thing.clone().__reduce_ex__(2)
        if isinstance(thing, ZoneInfo):
            return ZoneInfo, (thing.key,)
        if type(thing) is np.ndarray or isinstance(thing, np.generic):
            # NumPy's own pickle calls functions that build arrays of pointers from any bytes.
            np.save(buffer := io.BytesIO(), thing, allow_pickle=False)
            content = torch.frombuffer(buffer.getbuffer(), dtype=torch.uint8)
            return _array, (content, isinstance(thing, np.generic))
        return NotImplemented


def _write(message: list[Any]) -> Tensor:
    """Serialize a message, or put in its place why the other ranks would reject it."""
    try:
        content = to_bytes(message, pickle_module=SimpleNamespace(Pickler=_Pickler, __name__=""))
        if dist.get_world_size() > 1:
            from_bytes(content, MAX_BROADCAST_BYTES)
    except Exception as error:  # whatever the object's own methods raise
        message[:] = [str(error) or type(error).__name__, None]
        return to_bytes(message)
    return content


def broadcast_value(thing: Any, source: int, device: torch.device) -> Any:
    """Send a value from one rank to all. If it cannot be sent safely, all of them raise."""
    with allowing(CLASSES):
        problem, value = broadcast(["", thing], source, device, write=_write)
    if problem:
        raise UnreadableError(
            "Expected the object of `strategy.broadcast` to consist of tensors, NumPy arrays, numbers, strings, paths, "
            f"dates, namespaces and plain containers, but on rank {source}, {problem}. Ranks do not unpickle what a "
            "peer sends. Send its contents, such as `vars(obj)`, or allow its class with "
            "`torch.serialization.add_safe_globals` on all ranks."
        )
    return value
