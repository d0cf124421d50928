"""How much memory this process can still take."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

_CGROUPS = (
    ("memory.max", "memory.stat", "anon"),
    ("memory/memory.limit_in_bytes", "memory/memory.stat", "total_rss"),
)
"""For versions 2 and 1: the limit, the statistics, and the entry for memory that cannot be reclaimed."""


def available_bytes(root: Path = Path("/")) -> int | None:
    """Return the available memory of the machine, or of the container if that is less; ``None`` except on Linux."""
    found = []
    with suppress(OSError, LookupError, ValueError):
        found.append(1024 * _entry(root / "proc/meminfo", "MemAvailable:"))
    cgroup = root / "sys/fs/cgroup"
    for limit, statistics, used in _CGROUPS:
        with suppress(OSError, LookupError, ValueError):  # without a limit, the file says "max"
            total = int((cgroup / limit).read_text(encoding="utf-8"))
            found.append(total - _entry(cgroup / statistics, used))
    return min(found, default=None)


def _entry(file: Path, name: str) -> int:
    lines = map(str.split, file.read_text(encoding="utf-8").splitlines())
    return int({words[0]: words[1] for words in lines}[name])
