"""Save and open a distributed checkpoint: a manifest, and one part per rank in the subfolder that it names.

Ranks write into a hidden folder beside the checkpoint. Rank 0 then moves the parts into place and replaces the
manifest, which is the one step that changes what a reader sees.

Parts have the format of ``torch.distributed.checkpoint`` (DCP), whose ``save`` and ``load`` unpickle without
restriction. So each rank drives DCP's planner and writer alone, and reading follows the offsets in ``.metadata``.
"""

from __future__ import annotations

import glob
import io
import pickle  # noqa: TID251  # restricted to inert stand-ins by `_MetadataUnpickler`
import re
import secrets
import shutil
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import chain
from pathlib import Path, PureWindowsPath
from typing import IO, Any

import torch
from torch import Tensor, nn

from lightning_sgd._inputs.validation import InputError
from lightning_sgd._run.checkpoint_checks import read_manifest, reject
from lightning_sgd._run.manifest import MANIFEST, PARTS, Manifest
from lightning_sgd._system.files import Archive, Window, flush, hidden_name
from lightning_sgd._tensors.serialization import load_on_cpu
from lightning_sgd.strategies._checkpoints.contents import KEY, Checkpoint, Layout, with_ranks
from lightning_sgd.strategies._checkpoints.foreign_objects import with_objects
from lightning_sgd.strategies._checkpoints.leaves import Deferred, Place, filled, map_leaves
from lightning_sgd.strategies._checkpoints.pieces import Piece, assemble, sharded_places
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.objects import HARMLESS, allowing
from lightning_sgd.strategies._weights.views import view_of

METADATA = ".metadata"
STRUCTURE = "structure"

_ALLOWED = {
    "torch.distributed.checkpoint.metadata": {
        "BytesStorageMetadata",
        "ChunkStorageMetadata",
        "Metadata",
        "MetadataIndex",
        "StorageMeta",
        "TensorProperties",
        "TensorStorageMetadata",
        "_MEM_FORMAT_ENCODING",
    },
    "torch.distributed.checkpoint.filesystem": {"_StorageInfo"},
    "torch.serialization": {"_get_layout"},
    "torch": {"Size", *(name for name, x in vars(torch).items() if isinstance(x, torch.dtype))},
    "pathlib": {"PosixPath", "WindowsPath"},
    "pathlib._local": {"PosixPath", "WindowsPath"},
}

STAGING = ".saving"
SHARE_IT = "`save_distributed_checkpoint=True` needs a file system that all ranks share"


def write_part(folder: Path, tree: Any) -> None:
    """Write each dense tensor as one item, tied ones once, and all else as the item ``structure``."""
    from torch.distributed.checkpoint.default_planner import DefaultSavePlanner
    from torch.distributed.checkpoint.filesystem import FileSystemWriter

    items: dict[str, Any] = {}
    keys: dict[object, str] = {}
    table: dict[Place, tuple[str, torch.Size, torch.dtype]] = {}

    def take(place: Place, leaf: Any) -> Any:
        if type(leaf) not in (Tensor, nn.Parameter) or not _is_bulk(leaf):
            return leaf
        key = keys.setdefault(view_of(leaf), f"{len(keys)}:{_name(place)}")
        items[key] = leaf.detach()
        table[place] = (key, leaf.shape, leaf.dtype)
        return None

    # DCP writes an item that is no tensor by `torch.save`.
    items[STRUCTURE] = {"tree": map_leaves(take, tree), "tensors": table}
    planner = DefaultSavePlanner(flatten_state_dict=False, flatten_sharded_tensors=False)
    writer = FileSystemWriter(folder)
    planner.set_up_planner(items, is_coordinator=True)
    writer.set_up_storage_writer(True)
    plan = writer.prepare_local_plan(planner.create_local_plan())
    plans, metadata = planner.create_global_plan([plan])
    (plan,) = writer.prepare_global_plan(plans)
    writer.finish(metadata, [writer.write_data(planner.finish_plan(plan), planner).wait()])


def _is_bulk(tensor: Tensor) -> bool:
    return tensor.layout == torch.strided and not tensor.is_quantized and tensor.numel() > 1


def _name(place: Place) -> str:
    return ".".join(_name(key) if isinstance(key, tuple) else str(key) for key in place)


class PartReader:
    """Reads what :func:`write_part` wrote."""

    def __init__(self, root: Path, folder: Path) -> None:
        self.root = root
        self.folder = folder
        self._items: dict[str, tuple[str, int, int]] = {}
        with self._open(METADATA) as stream:
            for index, info in _MetadataUnpickler(stream).load().state["storage_data"].items():
                name = info.state["relative_path"]
                # Windows paths know both separators, and drives.
                if PureWindowsPath(name).name != name or name == "..":
                    raise _UnsafeError(f"points outside of its folder, to {name[:100]!r}")
                self._items[index.state["fqn"]] = name, info.state["offset"], info.state["length"]

    def tree(self, *, weights_only: bool = True) -> Any:
        """Return the tree, whose dense tensors are :class:`Deferred`."""
        structure = self.load(STRUCTURE, weights_only=weights_only)
        with self._open(METADATA):
            table = structure["tensors"]
            stored = {key: _Stored(self, key, *rest) for key, *rest in table.values()}
            return filled(structure["tree"], {at: stored[key] for at, (key, *_) in table.items()})

    def load(self, key: str, *, weights_only: bool = True) -> Any:
        """Verify the checksums of an item, which ``torch.load`` ignores, and read it."""
        if key not in self._items:
            self.reject(METADATA, "is damaged")
        name, offset, length = self._items[key]
        with self._open(name) as stream:
            window = io.BufferedReader(Window(stream, offset, length))
            with Archive(window) as archive:
                if archive.is_compressed or (archive.has_checksums and archive.first_damaged()):
                    self.reject(name, "is damaged")
            try:
                with allowing(HARMLESS):
                    return load_on_cpu(window, weights_only=weights_only)
            except pickle.UnpicklingError as error:
                window.seek(0)
                names = torch.serialization.get_unsafe_globals_in_checkpoint(window)
                raise _UnsafeError(
                    f"holds {', '.join(names)[:200] or 'an object'} and cannot be loaded safely",
                    "If you trust the checkpoint, allow that with `torch.serialization.add_safe_globals`, or pass "
                    "`weights_only=False`.",
                ) from error

    def reject(
        self, name: str, cause: str, remedy: str = "Copy it again, or use an earlier checkpoint."
    ) -> None:
        """Raise an error about a file of this part."""
        file = (self.folder / name).relative_to(self.root).as_posix()
        reject(self.root, f"where {file} {cause}", remedy)

    @contextmanager
    def _open(self, name: str) -> Iterator[IO[bytes]]:
        try:
            if not (self.folder / name).is_file():  # opening a pipe would block
                self.reject(name, "is missing")
            with (self.folder / name).open("rb") as stream:
                yield stream
        except InputError:
            raise
        except _UnsafeError as error:
            self.reject(name, *error.args)
        except PermissionError:
            self.reject(name, "cannot be read", "Check its permissions.")
        # Damaged bytes raise whatever the parser stumbles over.
        except Exception as error:
            self.reject(name, f"is damaged ({type(error).__name__})")


class _Stored(Deferred):
    def __init__(self, reader: PartReader, key: str, shape: torch.Size, dtype: torch.dtype) -> None:
        self.reader = reader
        self.key = key
        self.shape = shape
        self.dtype = dtype

    def read(self, rows: slice | None = None) -> Tensor:
        tensor: Tensor = self.reader.load(self.key)
        if not isinstance(tensor, Tensor) or tensor.shape != self.shape:
            self.reader.reject(METADATA, "is damaged")
        return tensor if rows is None or rows == slice(0, len(tensor)) else tensor[rows].clone()


class _UnsafeError(Exception):
    """The cause, and possibly a remedy."""


class _Inert:
    """Stands in for every class and function that ``.metadata`` may name, and only keeps its state."""

    def __init__(self, *args: object) -> None:
        pass

    def __setstate__(self, state: Any) -> None:
        self.state = state


class _MetadataUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> type[_Inert]:
        if name not in _ALLOWED.get(module, ()):
            raise _UnsafeError(f"names {module[:100]}.{name[:100]} and cannot be loaded safely")
        return _Inert


class FolderWriter:
    """Saves one distributed checkpoint. A failure on one rank raises on all, and keeps the previous checkpoint.

    Args:
        exchange: Connects the ranks, which all save together; ``None`` if rank 0 saves alone.
    """

    def __init__(self, path: Path, exchange: Collectives | None, step: int) -> None:
        self.path = path
        self.exchange = exchange
        self.step = step
        self.rank = 0 if exchange is None else exchange.rank

    def save(self, make_piece: Callable[[], Piece], manifest: Manifest, started: float) -> None:
        """Write this rank's piece, and publish the checkpoint once all are complete.

        Args:
            make_piece: Returns what this rank writes.
            started: When this run began; unfinished checkpoints from before then are removed.
        """
        parts = f"parts-{secrets.token_hex(8)}"
        try:
            parts = self._together(lambda: self._prepare(parts, started))
            self._together(lambda: self._write(parts, make_piece()))
            self._together(lambda: self._publish(replace(manifest, parts=parts)))
        finally:
            if self.rank == 0:
                shutil.rmtree(self._staging(parts), ignore_errors=True)

    def _staging(self, parts: str) -> Path:
        return self.path.with_name(f"{hidden_name(self.path)}.{parts}{STAGING}")

    def _prepare(self, parts: str, started: float) -> str:
        if self.rank == 0:
            own = set(
                self.path.parent.glob(f"{glob.escape(hidden_name(self.path))}.parts-*{STAGING}")
            )
            for leftover in self.path.parent.glob(f".*.parts-*{STAGING}"):
                # Another job may be saving under another name right now.
                with suppress(OSError):
                    files = (leftover, *leftover.rglob("*"))
                    if leftover in own or max(file.stat().st_mtime for file in files) < started:
                        shutil.rmtree(leftover)
            (self._staging(parts) / parts).mkdir(parents=True)
        return parts

    def _write(self, parts: str, piece: Piece) -> None:
        if not re.fullmatch(PARTS, parts) or not (self._staging(parts) / parts).is_dir():
            raise FileNotFoundError(f"The folder that rank 0 created is not visible: {SHARE_IT}.")
        write_part(self._staging(parts) / parts / f"rank-{self.rank}", piece)
        flush(self._staging(parts) / parts / f"rank-{self.rank}")

    def _publish(self, manifest: Manifest) -> None:
        if self.rank:
            return
        path = self.path
        parts = manifest.parts
        staging = self._staging(manifest.parts)
        for rank in range(manifest.num_parts):
            if not (staging / parts / f"rank-{rank}" / METADATA).is_file():
                raise FileNotFoundError(f"The part of rank {rank} is not visible: {SHARE_IT}.")
        manifest.write(staging)
        for each in (staging / parts, staging / MANIFEST, staging):
            flush(each)
        if path.is_symlink() or path.is_file():  # a link is replaced, not followed
            path.unlink()
        if not path.exists():
            staging.rename(path)
            flush(path.parent)
            return
        (staging / parts).rename(path / parts)
        (staging / MANIFEST).replace(path / MANIFEST)
        flush(path)
        for old in path.iterdir():
            if old.name != parts and re.fullmatch(PARTS, old.name):
                shutil.rmtree(old, ignore_errors=True)

    def _together(self, action: Callable[[], str | None]) -> str:
        """Run an action on every rank, and return the result of rank 0."""
        try:
            result = action() or ""
        except Exception as error:
            self._gather(f"!{type(error).__name__}: {error}")
            raise
        outcomes = self._gather(result)
        for rank, outcome in enumerate(outcomes):
            if outcome.startswith("!"):
                raise RuntimeError(f"{self.path} was not saved: rank {rank} raised {outcome[1:]}")
        return outcomes[0]

    def _gather(self, outcome: str) -> list[str]:
        if self.exchange is None:
            return [outcome]
        self.exchange.meet(Purpose.STATE, self.step)  # names a rank that has died
        return self.exchange.gather_texts(outcome, limit=2000)


class FolderReader:
    """Presents a distributed checkpoint as the content of a single file, with deferred tensors.

    Args:
        weights_only: False allows any object in the part of rank 0, which holds the hyperparameters.
    """

    def __init__(self, path: Path, weights_only: bool | None = None) -> None:
        self.path = path
        self.weights_only = weights_only is not False
        self.manifest = read_manifest(path)
        self.layout = Layout(self.manifest.ranks_per_replica, self.manifest.is_sharded)

    def checkpoint(self, only: Iterable[int] | None = None) -> Checkpoint:
        """Read the structure of all replicas, or of the first and ``only`` some; rank 0's stands in for the rest."""
        size = self.layout.ranks_per_replica
        count = self.manifest.num_parts
        firsts = range(0, count, size) if only is None else sorted({0, *(i * size for i in only)})
        ranks = [range(first, min(first + size, count)) for first in firsts if first < count]
        replicas = [list(map(self._piece, each)) for each in ranks]
        try:
            assembled = [assemble(pieces) for pieces in replicas]
            common: Checkpoint = dict(assembled[0][0])
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            cause = f"whose parts do not belong together ({error})"
            reject(self.path, cause, "Copy it again, or use an earlier checkpoint.")
        parts = [part for _, of_replica in assembled for part in of_replica]
        if parts[0] is None:  # only weights were saved
            return common
        read = dict(zip(chain(*ranks), (with_objects(x, parts[0]) for x in parts), strict=True))
        parts = [read.get(rank, read[0]) for rank in range(count)]
        places = sharded_places([piece for pieces in replicas for piece in pieces])
        shared = common.pop(KEY)["shared"]
        return with_ranks(common, parts, self.manifest.num_ranks, shared, self.layout, places)

    def _piece(self, rank: int) -> Any:
        reader = PartReader(self.path, self.path / self.manifest.parts / f"rank-{rank}")
        return reader.tree(weights_only=self.weights_only or rank > 0)
