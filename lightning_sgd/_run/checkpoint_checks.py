"""Explain why a checkpoint cannot be loaded, without reading its tensors twice or running its code."""

from __future__ import annotations

import io
import zipfile
import zlib
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from pickle import Pickler  # noqa: TID251  # only to traverse objects
from pickletools import genops
from types import FunctionType
from typing import IO, TYPE_CHECKING, Any, NoReturn

import torch
from lightning.fabric.utilities.cloud_io import get_filesystem

from lightning_sgd._inputs.spelling import closest
from lightning_sgd._inputs.validation import LIBRARIES, InputError, MissingInputError
from lightning_sgd._run.manifest import MANIFEST, Manifest, is_distributed
from lightning_sgd._system.files import Archive

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule

LEGACY_MAGIC = torch.serialization.MAGIC_NUMBER.to_bytes(10, "little")
"""Marks the format that ``torch.save`` wrote before PyTorch 1.6."""
VERSION_KEY = b"pytorch-lightning_version"
USE_CHECKPOINT = "Pass a file written by `ModelCheckpoint` or `Trainer.save_checkpoint`."


def check_checkpoint(path: str | Path, resumed: LightningModule | None = None) -> None:
    """Raise an ``InputError`` unless a path is a Lightning checkpoint. Reads only its index and metadata.

    Args:
        path: A local path or fsspec URL. HTTP URLs, which ``torch.hub`` downloads and caches, are not checked.
        resumed: The module, if training resumes and therefore needs the optimizer state.
    """
    if is_download(path):
        return
    needs_optimizer = resumed is not None and not _may_add_state(resumed)
    if is_distributed(path):
        if not read_manifest(path).has_optimizer_states and needs_optimizer:
            reject_weights_only(path)
        return
    # Keys appear verbatim in a pickle, so there is no need to unpickle it.
    pickled = _read_metadata(str(path))
    if VERSION_KEY not in pickled:
        remedy = "Load plain weights with `module.load_state_dict(torch.load(file))` instead."
        reject(path, "which is a plain state dict or another object", remedy)
    if needs_optimizer and b"optimizer_states" not in pickled:
        reject_weights_only(path)


def read_manifest(path: str | Path) -> Manifest:
    """Read the manifest of a distributed checkpoint, or raise an ``InputError``."""
    try:
        return Manifest.read(Path(path).expanduser())
    except OSError as error:
        reject(path, f"which cannot be read ({error.strerror or error})", "Check its permissions.")
    except ValueError as error:
        reject(path, f"where {MANIFEST} {error}", _suggest_previous(str(path)))


def reject_weights_only(path: str | Path) -> NoReturn:
    """Raise the error for resuming from a checkpoint that holds only weights."""
    remedy = "Save with `save_weights_only=False`, or start a new run with `load_from_checkpoint`."
    reject(path, "which has no optimizer state to resume from", remedy)


def reject(
    path: str | Path, cause: str, remedy: str, kind: type[InputError] = InputError
) -> NoReturn:
    """Raise an error that names the file, the cause and a remedy."""
    raise kind(f"Expected `ckpt_path` to be a Lightning checkpoint, got {path}, {cause}. {remedy}")


def is_download(path: str | Path) -> bool:
    """Return whether Lightning fetches this path over HTTP."""
    return str(path).lower().startswith(("http://", "https://"))


class LoadedChecksums:
    """A ``map_location`` that notes the storages of a file, so that they can be verified in memory."""

    def __init__(self) -> None:
        self._loaded: list[torch.UntypedStorage] = []

    def __call__(self, storage: torch.UntypedStorage, _location: str) -> torch.UntypedStorage:
        """Note the storage, and leave it on the CPU."""
        self._loaded.append(storage)
        return storage

    def verify(self, path: str | Path, loaded: object = None, used: object = None) -> None:
        """Raise an ``InputError`` if the file is damaged, except in tensors ``loaded`` but not ``used``."""
        unused = set() if loaded is used else Storages(loaded).found - Storages(used).found
        storages = [each for each in self._loaded if each.nbytes()]
        with get_filesystem(path).open(str(path), "rb") as stream:
            if stream.read(2) != b"PK":
                return
            with _reporting_damage(str(path)), _open_archive(stream) as archive:
                records = archive.infolist()
                # `torch.save` writes them in the order in which they are loaded. At any mismatch, all are read.
                data = [r for r in records if "/data/" in r.filename and r.file_size]
                pairs = zip(storages, data, strict=True)
                found = (x.data_ptr() in unused or _crc(x) == record.CRC for x, record in pairs)
                if len(data) == len(storages) and all(found):
                    records = [r for r in records if "/data/" not in r.filename]
                _verify(archive, records)


def _crc(storage: torch.UntypedStorage) -> int:
    return zlib.crc32(torch.empty(0, dtype=torch.uint8, device="cpu").set_(storage).numpy().data)


class Storages(Pickler):
    """Finds the storages, and their addresses, in objects of any class, as ``torch.save`` does."""

    def __init__(self, root: object) -> None:
        super().__init__(io.BytesIO())
        self.storages: dict[int, torch.UntypedStorage] = {}
        self.dump(root)
        self.found = {storage.data_ptr() for storage in self.storages.values()}

    def persistent_id(self, thing: Any) -> int | None:
        if is_storage := torch.is_storage(thing):
            storage: Any = getattr(thing, "_untyped_storage", thing)
            self.storages[id(storage)] = storage
        return 0 if is_storage or isinstance(thing, FunctionType) else None


class _DamagedError(Exception):
    """The cause alone, so that checking a file for a suggestion does not search for another suggestion."""


@contextmanager
def _reporting_damage(path: str) -> Iterator[None]:
    try:
        yield
    except _DamagedError as error:
        reject(path, str(error), _suggest_previous(path))


def _may_add_state(module: LightningModule) -> bool:
    """Return whether a user's ``on_load_checkpoint`` could supply what the file lacks."""
    return type(module).on_load_checkpoint.__module__.partition(".")[0] not in LIBRARIES


def is_legacy_format(file: Path) -> bool:
    """Tell whether a local file has the format from before PyTorch 1.6, which 2.16 rejects under ``weights_only``."""
    try:
        with file.open("rb") as stream:
            return LEGACY_MAGIC in stream.read(32)
    except OSError:
        return False


def _read_metadata(path: str) -> bytes:
    try:
        files = get_filesystem(path)
    except (ImportError, ValueError) as error:
        remedy = "Check the URL, and install the fsspec package for its protocol."
        reject(path, f"which cannot be opened ({error})", remedy)
    try:
        if files.isdir(path):
            if files.exists(f"{path}/{MANIFEST}"):
                reject(
                    path, "which is a remote distributed checkpoint", "Copy it to a local folder."
                )
            if any(Path(path).glob("parts-*")):
                reject(path, f"where {MANIFEST} is missing", _suggest_previous(path))
            newest = _newest(Path(path))
            reject(
                path, "which is a folder", f"Did you mean {newest}?" if newest else USE_CHECKPOINT
            )
        with _reporting_damage(path), files.open(path, "rb") as stream:
            return _read_pickle(path, stream)
    except (FileNotFoundError, NotADirectoryError):
        reject(path, "which does not exist", _suggest_name(Path(path)), MissingInputError)
    except OSError as error:
        reject(path, f"which cannot be read ({error.strerror or error})", "Check its permissions.")


def _read_pickle(path: str, stream: IO[bytes]) -> bytes:
    head = stream.read(32)
    if not head:
        raise _DamagedError("which is empty")
    if head.startswith(b"PK"):
        with _open_archive(stream) as archive:
            metadata = [r for r in archive.infolist() if "/data/" not in r.filename]
            _verify(archive, metadata)
            for record in metadata:
                if record.filename.endswith("/data.pkl"):
                    if not archive.has_checksums:
                        del record.CRC  # makes zipfile skip the comparison
                    return archive.read(record)
    elif LEGACY_MAGIC in head:
        return _read_legacy_pickle(stream)
    reject(path, "which was not written by `torch.save`", USE_CHECKPOINT)


def _read_legacy_pickle(stream: IO[bytes]) -> bytes:
    stream.seek(0)
    try:
        for _ in ("magic number", "protocol", "system", "object"):
            deque(genops(stream), maxlen=0)
    except ValueError as error:
        raise _DamagedError("which is truncated") from error
    size = stream.tell()
    stream.seek(0)
    return stream.read(size)


def _open_archive(stream: IO[bytes]) -> Archive:
    try:
        return Archive(stream)
    except (zipfile.BadZipFile, NotImplementedError, ValueError) as error:
        raise _DamagedError("which is truncated") from error


def _verify(archive: Archive, records: list[zipfile.ZipInfo]) -> None:
    if archive.has_checksums and (name := archive.first_damaged(records)):
        raise _DamagedError(f"where {name} is damaged")


def _suggest_name(path: Path) -> str:
    others = {other.stem: other for other in path.parent.glob("*.ckpt") if other != path}
    near = (others[stem] for stem in closest(path.stem, others, limit=3))
    meant = next(filter(_is_usable, near), None)
    return f"Did you mean {meant}?" if meant else "Check the path."


def _suggest_previous(path: str) -> str:
    if previous := _newest(Path(path).parent, before=Path(path)):
        return f"The previous checkpoint is {previous}."
    return "Copy it again, or use an earlier checkpoint."


def _newest(folder: Path, before: Path | None = None) -> Path | None:
    with suppress(OSError):
        others = (file for file in folder.glob("*.ckpt") if file != before and file.exists())
        times = {file: file.stat().st_mtime for file in others}
        files = [file for file in times if before is None or times[file] <= before.stat().st_mtime]
        return next(filter(_is_usable, sorted(files, key=times.__getitem__, reverse=True)), None)
    return None


def _is_usable(file: Path) -> bool:
    """Return whether a file passes the checks that read no tensors."""
    with suppress(OSError, ValueError, _DamagedError):
        if is_distributed(file):
            return bool(Manifest.read(file))
        if file.is_file():  # opening a pipe would block
            with file.open("rb") as stream:
                return VERSION_KEY in _read_pickle(str(file), stream)
    return False
