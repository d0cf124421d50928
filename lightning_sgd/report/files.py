"""File access for untrusted run folders: limited in size and confined to the folder."""

from __future__ import annotations

import codecs
import os
import stat
from contextlib import suppress
from typing import IO, TYPE_CHECKING

from lightning_sgd._system.files import atomic_path

if TYPE_CHECKING:
    from pathlib import Path

MAX_TEXT = 2**24
"""Maximum size of a text file, in bytes."""
MAX_FIGURE = 2**25
"""Maximum size of an embedded figure, in bytes."""
SAMPLE = 2**20
"""Number of leading bytes used to detect the encoding."""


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
    """Read a whole file.

    Args:
        file: The file.
        limit: Largest size in bytes.
        folder: If given, reject symlinks that point outside this folder.
    """
    with open_binary(file, folder) as opened:
        content = opened.read(limit + 1)
    if len(content) > limit:
        raise ReportError(f"'{file}' is larger than {limit // 1024:,} KiB: too large to be read")
    return content


def read_text(file: Path, limit: int = MAX_TEXT, folder: Path | None = None) -> str:
    """Read a text in UTF-8, UTF-16 with a byte-order mark, or cp1252.

    Args:
        file: The file.
        limit: Largest size in bytes.
        folder: If given, reject symlinks that point outside this folder.
    """
    content = read_binary(file, limit, folder)
    try:
        return content.decode(encoding_of(content, file))
    except UnicodeDecodeError as error:
        raise not_text(file) from error


def encoding_of(sample: bytes, file: Path) -> str:
    """Find the encoding of a text by its first bytes.

    Args:
        sample: The leading bytes. The last character may be truncated.
        file: Where they come from, for the message.

    Example:
        >>> from pathlib import Path
        >>> [encoding_of("é".encode(name), Path("x")) for name in ("utf-8", "utf-16", "cp1252")]
        ['utf-8-sig', 'utf-16', 'cp1252']
    """
    if sample.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "utf-16"
    if b"\0" in sample:
        raise not_text(file)
    for encoding in ("utf-8-sig", "cp1252"):
        with suppress(UnicodeDecodeError):
            codecs.getincrementaldecoder(encoding)().decode(sample, final=len(sample) < SAMPLE)
            return encoding
    raise not_text(file)


def not_text(file: Path) -> ReportError:
    """Make the error for a file that holds no text."""
    return ReportError(f"'{file}' is not UTF-8, UTF-16 or cp1252 text: save it as UTF-8")


def write_file(file: Path, content: bytes) -> None:
    """Write a file atomically. An existing symlink is replaced, not followed."""
    try:
        with atomic_path(file) as part, part.open("xb") as opened:
            opened.write(content)
    except OSError as error:
        raise ReportError(
            f"'{file}' cannot be written: {error.strerror}; copy the run to a writable folder"
        ) from error
