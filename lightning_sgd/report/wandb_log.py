"""Read the history from a ``run-<id>.wandb`` file, for which the library has no reader of its own.

After a header, the file is a log in LevelDB's format: blocks of 32 KiB with checksummed fragments. Each record is a
protocol buffer, of which only the logged numbers are decoded.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterator
from contextlib import suppress
from typing import IO, TYPE_CHECKING

from lightning_sgd._system.terminal import printable
from lightning_sgd.report.csv_log import MAX_STEP
from lightning_sgd.report.files import MAX_TEXT, open_binary
from lightning_sgd.report.series import Series

if TYPE_CHECKING:
    from pathlib import Path

HEADER = b":W&B\xe1\xbe\x00"
BLOCK_SIZE = 2**15
FRAGMENT = struct.Struct("<IHB")
"""Checksum, length and kind."""
FULL, LAST = 1, 4
"""The kinds of fragment that end a record."""
# Field numbers in W&B's protocol buffers.
HISTORY = 2  # of a Record
ITEM = 1  # of a HistoryRecord
KEY = 1  # of a HistoryItem, as are the next two
NESTED_KEY = 2
VALUE_JSON = 16
VARINT, BYTES = 0, 2
FIXED_SIZES = {1: 8, 5: 4}
"""By wire type."""
STEP = "trainer/global_step"
QUOTED_NUMBERS = b'"NaN"', b'"Infinity"', b'"-Infinity"'
CUT_OFF = "is cut off, as while the run is open or after it was killed"


def read_history(file: Path) -> tuple[dict[str, Series], list[str]]:
    """Return the logged numbers by Lightning's step, and a note if the rest of the file cannot be read."""
    steps: dict[str, list[int]] = {}
    values: dict[str, list[float]] = {}
    notes = []
    with open_binary(file, file.parent) as opened:
        try:
            for row in filter(None, map(_row, records(opened))):
                step = row.get(STEP, row.get("_step", 0))
                if not abs(step) < MAX_STEP:
                    raise ValueError("has an invalid step")
                for key in row.keys() - {STEP, "epoch"}:
                    if not key.startswith("_"):
                        steps.setdefault(key, []).append(int(step))
                        values.setdefault(key, []).append(row[key])
        except ValueError as error:
            notes.append(f"{printable(file.name)} {error}: any later values are missing")
    if not (steps or notes):
        notes.append(f"{printable(file.name)} has no values: W&B writes them late, in blocks")
    return {key: Series(steps[key], values[key]) for key in sorted(steps)}, notes


def records(file: IO[bytes]) -> Iterator[bytes]:
    """Yield the records of a log, and raise a ``ValueError`` that completes a sentence about it where it is damaged."""
    block = file.read(BLOCK_SIZE)
    if not block.startswith(HEADER):
        raise ValueError("has an unknown format")
    place = len(HEADER)
    record = bytearray()
    while block:
        # The end of a block is padding if no fragment fits there.
        while any(block[place : place + FRAGMENT.size]):
            kind, fragment = _fragment(block, place)
            place += FRAGMENT.size + len(fragment)
            record += fragment
            if len(record) > MAX_TEXT:
                raise ValueError("has a record that is too large")
            if kind in (FULL, LAST):
                yield bytes(record)
                record.clear()
        block = file.read(BLOCK_SIZE)
        place = 0
    if record:
        raise ValueError(CUT_OFF)


def _fragment(block: bytes, place: int) -> tuple[int, bytes]:
    start = place + FRAGMENT.size
    checksum, length, kind = FRAGMENT.unpack(block[place:start].ljust(FRAGMENT.size, b"\0"))
    if start + length > len(block) and len(block) < BLOCK_SIZE:
        raise ValueError(CUT_OFF)
    if zlib.crc32(block[start - 1 : start + length]) != checksum:
        raise ValueError("is damaged")
    return kind, block[start : start + length]


def _row(record: bytes) -> dict[str, float]:
    """Return the numbers of a history record, without the sizes of images and tables."""
    numbers: dict[tuple[bytes, ...], float] = {}
    media = set()
    for history in _values(record, HISTORY):
        for item in _values(history, ITEM):
            fields = list(_strings(item))
            path = tuple(value for number, value in fields if number in (KEY, NESTED_KEY) and value)
            if path[-1:] == (b"_type",):
                media.add(path[:-1])
            if (text := dict(fields).get(VALUE_JSON)) is None:
                raise ValueError("has values in an unknown format")
            with suppress(ValueError):  # it is no number
                numbers[path] = float(text.strip(b'"') if text in QUOTED_NUMBERS else text)
    return {
        printable(b".".join(path).decode(errors="replace")): value
        for path, value in numbers.items()
        if path and media.isdisjoint(path[:length] for length in range(len(path)))
    }


def _values(message: bytes, wanted: int) -> Iterator[bytes]:
    return (value for number, value in _strings(message) if number == wanted)


def _strings(message: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the number and content of each string or message in a protocol buffer."""
    place = 0
    while place < len(message):
        tag, place = _varint(message, place)
        number, wire_type = divmod(tag, 8)
        if wire_type == VARINT:
            _, place = _varint(message, place)
        elif wire_type == BYTES:
            length, place = _varint(message, place)
            yield number, message[place : place + length]
            place += length
        elif wire_type in FIXED_SIZES:
            place += FIXED_SIZES[wire_type]
        else:
            raise ValueError("is damaged")


def _varint(message: bytes, place: int) -> tuple[int, int]:
    value = 0
    for index, byte in enumerate(message[place : place + 10]):
        value |= (byte & 0x7F) << (7 * index)
        if byte < 0x80:
            return value, place + index + 1
    raise ValueError("is damaged")
