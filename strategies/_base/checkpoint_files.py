"""Files of checkpoints: replaced as a whole or not at all, and checked before they are read."""

from __future__ import annotations

import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from lightning.fabric.utilities.cloud_io import get_filesystem
from lightning.fabric.utilities.types import _PATH

from lightning_sgd._validation import Words, expect


@contextmanager
def written_beside(path: _PATH) -> Iterator[_PATH]:
    """Give a name beside a local file, which replaces it once it is complete: a full disk leaves the old file."""
    if _is_remote(path):
        yield path
        return
    beside = Path(f"{path}.part")
    try:
        yield beside
        beside.replace(path)
    finally:
        beside.unlink(missing_ok=True)


def refuse_damaged(path: _PATH) -> None:
    """Raise if a local file is cut off, or its checksums are wrong; torch reads it without a look at them."""
    file = Path(path)
    if _is_remote(path) or not file.is_file():
        return
    with file.open("rb") as stream:
        if stream.read(2) != b"PK":  # not in the present format of torch, which is that of zip
            return
    if damage := _find_damage(file):
        others = [other for other in file.parent.glob("*.ckpt") if other != file]
        before = [other for other in others if other.stat().st_mtime <= file.stat().st_mtime]
        latest = max(before, key=lambda other: other.stat().st_mtime, default=None)
        remedy = (
            f"The previous checkpoint is {latest}."
            if latest
            else "There is no other checkpoint in its folder."
        )
        expect(False, "ckpt_path", "an undamaged file", Words(f"{path}, {damage}"), remedy)


def is_there(path: _PATH) -> bool:
    """Return whether a file exists, also on a remote file system."""
    return bool(get_filesystem(path).exists(str(path)))


def _is_remote(path: _PATH) -> bool:
    return "://" in str(path)


def _find_damage(file: Path) -> str:
    try:
        with zipfile.ZipFile(file) as archive:
            wrong = [name for name in archive.namelist() if not _is_intact(archive, name)]
            # torch may be told to write no checksums: then none is right.
            return (
                f"where {wrong[0]} is damaged" if 0 < len(wrong) < len(archive.namelist()) else ""
            )
    except zipfile.BadZipFile:
        return "which is truncated"


def _is_intact(archive: zipfile.ZipFile, name: str) -> bool:
    try:
        with archive.open(name) as record:
            while record.read(2**20):
                pass
    except (zipfile.BadZipFile, OSError):
        return False
    return True
