"""File access for untrusted run folders: limited in size and confined to the folder."""

from __future__ import annotations

import gzip
import os
import stat
import zlib
from typing import IO, TYPE_CHECKING

from rich.filesize import decimal

from lightning_sgd._system.files import atomic_path

if TYPE_CHECKING:
    from pathlib import Path

MAX_TEXT = 2**24
"""Maximum size of a text file, in bytes."""
MAX_FIGURE = 2**25
"""Maximum size of an embedded figure, in bytes."""


class ReportError(ValueError):
    """Raised with a one-line message when a report cannot be created."""


def is_within(file: Path, folder: Path) -> bool:
    """Tell whether a file is in a folder, after all links have been followed.

    Args:
        file: The file; it need not exist.
        folder: The folder.
    """
    try:
        return file.resolve().is_relative_to(folder.resolve())
    except (OSError, RuntimeError):  # a link to itself
        return False


def open_binary(file: Path, folder: Path | None = None) -> IO[bytes]:
    """Open a regular file. Pipes and devices, which could block forever, are rejected.

    Args:
        file: The file.
        folder: If given, reject symlinks that point outside this folder.

    Raises:
        FileNotFoundError: If it is absent.
        ReportError: If the file is rejected or unreadable.
    """
    if folder is not None and not is_within(file, folder):
        raise ReportError(
            f"'{file}' is a symlink that points outside the run folder: replace it with a copy"
        )
    try:
        # Without O_NONBLOCK the opening of a pipe waits for its writer.
        flags = os.O_RDONLY | getattr(os, "O_NONBLOCK", 0) | getattr(os, "O_BINARY", 0)
        if not stat.S_ISREG(file.stat().st_mode):
            raise ReportError(
                f"'{file}' is not a regular file: replace it with a copy of its contents"
            )
        opened = os.fdopen(os.open(file, flags), "rb")
        if stat.S_ISREG(os.fstat(opened.fileno()).st_mode):
            return opened
        opened.close()
        raise ReportError(f"'{file}' was replaced while being opened")
    except FileNotFoundError:
        raise
    except OSError as error:
        raise ReportError(f"'{file}' cannot be read: {error.strerror}") from error


def read_binary(file: Path, limit: int, folder: Path | None = None) -> bytes:
    """Read a whole file, and decompress it if its name ends with ``.gz``.

    Args:
        file: The file.
        limit: Largest size in bytes.
        folder: If given, reject symlinks that point outside this folder.
    """
    with open_binary(file, folder) as opened:
        is_compressed = file.suffix.lower() == ".gz"
        try:
            content = (gzip.GzipFile(fileobj=opened) if is_compressed else opened).read(limit + 1)
        except (OSError, EOFError, zlib.error) as error:
            raise ReportError(f"'{file}' cannot be read: {error}") from error
    if len(content) > limit:
        raise ReportError(f"'{file}' is larger than {decimal(limit)}: too large to be read")
    return content


def read_text(file: Path, limit: int = MAX_TEXT, folder: Path | None = None) -> str:
    """Read a text in UTF-8.

    Args:
        file: The file.
        limit: Largest size in bytes.
        folder: If given, reject symlinks that point outside this folder.
    """
    content = read_binary(file, limit, folder)
    try:
        return content.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise ReportError(f"'{file}' is not UTF-8 text: save it as UTF-8") from error


def write_file(file: Path, content: bytes) -> None:
    """Write a file atomically. An existing symlink is replaced, not followed."""
    try:
        file.parent.mkdir(parents=True, exist_ok=True)  # a run in a database may have no folder
        with atomic_path(file) as part, part.open("xb") as opened:
            opened.write(content)
    except OSError as error:
        raise ReportError(
            f"'{file}' cannot be written: {error.strerror}; copy the run to a writable folder"
        ) from error
