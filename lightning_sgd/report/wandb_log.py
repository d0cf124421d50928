"""Read the history from a ``run-<id>.wandb`` file, for which the library has no reader of its own.

After a header, the file is a log in LevelDB's format: blocks of 32 KiB with checksummed fragments. Each record is a
protocol buffer, which the library's classes decode.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import IO, TYPE_CHECKING, Any

from lightning_sgd._system.terminal import printable
from lightning_sgd.report.files import MAX_TEXT, open_binary
from lightning_sgd.report.series import EPOCH, Series, is_step

if TYPE_CHECKING:
    from pathlib import Path

HEADER = b":W&B\xe1\xbe\x00"
BLOCK_SIZE = 2**15
FRAGMENT = struct.Struct("<IHB")
"""Checksum, length and kind."""

# The kinds of fragment that end a record.
FULL = 1
LAST = 4

CALLS = "_step"
"""W&B's own step, which counts the calls of ``log`` unless they set it."""
STEP_KEYS = "trainer/global_step", "global_step", "step", CALLS
"""In order of preference."""
QUOTED_NUMBERS = '"NaN"', '"Infinity"', '"-Infinity"'
CUT_OFF = "is cut off, as while the run is open or after it was killed"


def read_history(file: Path) -> tuple[dict[str, Series], list[str]]:
    """Return the logged numbers by Lightning's step, and notes on what cannot be read."""
    name = printable(file.name)
    try:
        from google.protobuf.message import DecodeError
        from wandb.proto.wandb_internal_pb2 import Record
    except ImportError:
        return {}, [f"{name} is a log of Weights & Biases: `pip install wandb` to read it"]
    steps: dict[str, list[int]] = {}
    values: dict[str, list[float]] = {}
    by_calls: set[str] = set()
    notes = []
    with open_binary(file, file.parent) as opened:
        rows = (_numbers(Record.FromString(record).history.item) for record in records(opened))
        try:
            for row in filter(None, rows):
                step_key = find_step(row)
                for key in filter(is_metric, row):
                    steps.setdefault(key, []).append(int(row[step_key]))
                    values.setdefault(key, []).append(row[key])
                    if step_key == CALLS:
                        by_calls.add(key)
        except DecodeError:
            notes.append(f"{name} is damaged: any later values are missing")
        except ValueError as error:
            notes.append(f"{name} {error}: any later values are missing")
    if by_calls:
        notes.append(
            f"`{min(by_calls)}` has no step of the Trainer, and is shown at W&B's own step"
        )
    if not (steps or notes):
        notes.append(f"{name} has no values: W&B writes them late, in blocks")
    return {key: Series(steps[key], values[key]) for key in sorted(steps)}, notes


def find_step(row: Mapping[str, float]) -> str:
    """Return the key of a row's step, or raise a ``ValueError`` that completes a sentence about its file."""
    key = next((key for key in STEP_KEYS if key in row), None)
    if key is None or not is_step(row[key]):
        raise ValueError("has values without a valid step")
    return key


def is_metric(key: str) -> bool:
    """Return whether a key is neither a counter nor one of W&B's own."""
    return key not in (*STEP_KEYS, EPOCH) and not key.startswith("_")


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


def _numbers(items: Iterable[Any]) -> dict[str, float]:
    """Return the numbers among the items of a history record, without the sizes of images and tables."""
    numbers: dict[tuple[str, ...], float] = {}
    media = set()
    for item in items:
        path = tuple(filter(None, [item.key, *item.nested_key]))
        if path[-1:] == ("_type",):
            media.add(path[:-1])
        text = item.value_json
        if not text:
            raise ValueError("has values in an unknown format")
        with suppress(ValueError):  # it is no number
            numbers[path] = float(text.strip('"') if text in QUOTED_NUMBERS else text)
    return {
        printable(".".join(path)): value
        for path, value in numbers.items()
        if path and media.isdisjoint(path[:length] for length in range(len(path)))
    }
