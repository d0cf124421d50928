"""Atomic writes, and checks of the zip archives that ``torch.save`` writes. Does not import torch."""

from __future__ import annotations

import secrets
import zipfile
import zlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path


@contextmanager
def atomic_path(path: Path) -> Iterator[Path]:
    """Yield a temporary path that replaces ``path`` when the block succeeds.

    Readers never see a partial file, and a full disk leaves the old one. A symlink is replaced, not followed.
    """
    # Random, so that no symlink can be planted there. `tempfile` would ignore the umask and make the file private.
    part = path.with_name(f".{path.name}.{secrets.token_hex(8)}.part")
    try:
        yield part
        part.replace(path)
    finally:
        with suppress(OSError):
            part.unlink()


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
        records = self.infolist() if records is None else records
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
