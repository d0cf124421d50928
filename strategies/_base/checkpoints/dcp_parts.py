"""Write one rank's piece with ``torch.distributed.checkpoint`` (DCP), and read it without running its code.

``dcp.save`` and ``dcp.load`` send pickles between ranks and unpickle ``.metadata`` without restriction. Here each rank
drives DCP's planner and writer alone, and reading follows the offsets in ``.metadata`` itself.
"""

from __future__ import annotations

import io
import pickle  # noqa: TID251  # restricted to inert stand-ins by `_MetadataUnpickler`
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path, PureWindowsPath
from typing import IO, Any

import torch
from torch import Tensor, nn

from lightning_sgd._inputs.validation import InputError
from lightning_sgd._run.checkpoint_checks import reject
from lightning_sgd._system.files import Archive, Window
from lightning_sgd.strategies._base.checkpoints.deferred import Deferred
from lightning_sgd.strategies._base.checkpoints.trees import Place, filled, map_leaves
from lightning_sgd.strategies._base.views import view_of
from lightning_sgd.strategies._comm.objects import HARMLESS, allowing

METADATA, STRUCTURE = ".metadata", "structure"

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
        items[key], table[place] = leaf.detach(), (key, leaf.shape, leaf.dtype)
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
        self.root, self.folder = root, folder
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
            window.seek(0)
            try:
                with allowing(HARMLESS):
                    return torch.load(window, map_location="cpu", weights_only=weights_only)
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
        self.reader, self.key, self.shape, self.dtype = reader, key, shape, dtype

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
