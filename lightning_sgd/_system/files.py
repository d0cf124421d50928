"""Atomic writes, and checks of the zip archives that ``torch.save`` writes. Does not import torch."""

from __future__ import annotations

import io
import os
import secrets
import zipfile
import zlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any


def hidden_name(path: Path) -> str:
    """Return how the temporary names of a path begin.

    Lightning takes every name with ``ckpt_`` for a SLURM requeue checkpoint, and its digits for the version.
    """
    return f".{path.name.replace('ckpt_', 'ckpt-')}"


def temporary_beside(path: Path) -> Path:
    """Return a new hidden name in the folder of a path."""
    # Random, so that no symlink can be planted there. `tempfile` would ignore the umask and make the file private.
    return path.with_name(f"{hidden_name(path)}.{secrets.token_hex(8)}.part")


def expand_home(path: str | Path) -> Path:
    """Expand a leading ``~``."""
    return Path(os.path.expanduser(path))  # noqa: PTH111  # pathlib raises for a file named ~old.csv


@contextmanager
def atomic_path(path: Path) -> Iterator[Path]:
    """Yield a temporary path that replaces ``path`` when the block succeeds.

    Readers never see a partial file, and a full disk leaves the old one. A symlink is replaced, not followed.
    """
    part = temporary_beside(path)
    try:
        yield part
        part.replace(path)
    finally:
        with suppress(OSError):
            part.unlink()


def write_text(path: Path, text: str) -> None:
    """Write a text atomically, in UTF-8."""
    with atomic_path(path) as part:
        part.write_text(text, encoding="utf-8")


def flush(path: Path) -> None:
    """Ask the system to write a file, or the entries of a folder, to disk."""
    with suppress(OSError):  # Windows and some network file systems cannot
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


class Window(io.RawIOBase):
    """A range of a stream, as a stream of its own.

    Example:
        >>> Window(io.BytesIO(b"abcdef"), 2, 3).read()
        b'cde'
    """

    def __init__(self, stream: IO[bytes], offset: int, length: int) -> None:
        self._stream = stream
        self._offset = offset
        self._length = length
        self._position = 0

    def readable(self) -> bool:
        """Return true."""
        return True

    def seekable(self) -> bool:
        """Return true."""
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Move within the range."""
        self._position = max(0, offset + (0, self._position, self._length)[whence])
        return self._position

    def readinto(self, buffer: Any) -> int:
        """Read at most one MiB, and not beyond the range."""
        self._stream.seek(self._offset + self._position)
        content = self._stream.read(max(0, min(len(buffer), self._length - self._position, 2**20)))
        buffer[: len(content)] = content
        self._position += len(content)
        return len(content)


class Archive(zipfile.ZipFile):
    """A ``torch.save`` file, with the checks that ``torch.load`` omits. Opening it reads only the index."""

    @property
    def unpacked_size(self) -> int:
        """Bytes that loading allocates, which compression can make far larger than the file."""
        return sum(record.file_size for record in self.infolist())

    @property
    def is_compressed(self) -> bool:
        """Whether any record is compressed, which ``torch.save`` never does."""
        return any(record.compress_type != zipfile.ZIP_STORED for record in self.infolist())

    @property
    def has_checksums(self) -> bool:
        """False if the file was saved with ``torch.serialization.set_crc32_options(False)``."""
        return any(record.CRC for record in self.infolist())

    def first_damaged(self, records: Iterable[zipfile.ZipInfo] | None = None) -> str | None:
        """Read the given records, by default all, and return the name of the first with a wrong checksum."""
        if records is None:
            records = self.infolist()
        return next((each.filename for each in records if not self._is_intact(each)), None)

    def _is_intact(self, record: zipfile.ZipInfo) -> bool:
        try:
            with self.open(record) as stream:
                while stream.read(2**20):
                    pass
        # A damaged header may claim encryption or an unknown compression, which are RuntimeErrors.
        except (zipfile.BadZipFile, zlib.error, OSError, EOFError, RuntimeError, ValueError):
            return False
        return True
