"""Record which code and data a run has used, and tell later whether they have changed."""

from __future__ import annotations

import hashlib
import json
import os
import site
import sys
import sysconfig
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache
from importlib.metadata import version
from itertools import filterfalse
from pathlib import Path
from typing import Any

from lightning_sgd._inputs.validation import LIBRARIES
from lightning_sgd.cli.class_names import resolve
from lightning_sgd.cli.errors import UsageError

PACKAGES = "lightning-sgd", "lightning", "torch"
"""Their code is known by its version."""
ENTRY_POINT = "_lightning_sgd_command"
MAX_HASHED = 2**28
"""Bytes of a file or a folder whose content is compared. Beyond that, sizes and times of modification are."""
MAX_FILES = 256
MAX_PER_FOLDER = 4
"""Once a process has noted so many files, and so many of one folder, it notes that folder, as for a set of images."""
UNKNOWN = "modified while in use"


class UsedFiles:
    """Notes the files that this process and its forks open from now on. Every rank creates one.

    Args:
        folder: That of the run. It gets the notes, since loader workers cannot return them.
        study_started: When the command began, which may have imported the user's modules long before this run.
    """

    def __init__(self, folder: Path, study_started: float) -> None:
        output = folder.parents[1]
        self._surroundings = _surroundings(output)
        self._started = study_started
        self._file = folder / "opened.jsonl"
        self._descriptor = os.open(self._file, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666)
        self._ignored = (*_installation(), f"{output}{os.sep}", "/proc/", "/sys/", "/dev/")
        self._seen: set[tuple[str, bool]] = set()
        self._num_seen: Counter[Path] = Counter()  # by folder
        sys.addaudithook(self._on_event)

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event != "open" or isinstance(arguments[0], int):
            return
        with suppress(OSError, ValueError):  # the call that follows raises its own error
            is_written = bool(arguments[2] & (os.O_WRONLY | os.O_RDWR))
            self._note(os.path.abspath(os.fsdecode(arguments[0])), is_written)  # noqa: PTH100  # normalizes `..`

    def _note(self, path: str, is_written: bool) -> None:
        if path.startswith(self._ignored) or "__pycache__" in path:
            return
        folder = Path(path).parent
        is_crowded = len(self._seen) >= MAX_FILES and self._num_seen[folder] >= MAX_PER_FOLDER
        if is_crowded and folder not in self._surroundings:
            path = str(folder)
        if (path, is_written) not in self._seen:
            line = json.dumps([path, None if is_written else Path(path).stat().st_mtime])
            self._seen.add((path, is_written))
            self._num_seen[folder] += 1
            os.write(self._descriptor, f"{line}\n".encode())

    def describe(self, config: Mapping[str, Any]) -> dict[str, Any]:
        """Return the state of what was opened, what was imported and what the config names."""
        notes = list(map(json.loads, self._file.read_bytes().splitlines()))
        read = {Path(path): modified for path, modified in reversed(notes) if modified is not None}
        written = {Path(path) for path, modified in notes if modified is None}
        outputs = self._surroundings | {folder for path in written for folder in path.parents}
        observed = filterfalse(_is_scratch, [*read, *_own_modules()])
        paths = {*observed, *_configured_paths(config)} - outputs
        folders = {path for path in paths - written if path.is_dir()}
        files = {_portable(folder): fingerprint(folder) for folder in sorted(folders)}
        for file in sorted(filter(Path.is_file, paths)):
            if not self._is_edited(file, read.get(file)):
                if folders.isdisjoint(file.parents):
                    files[_portable(file)] = fingerprint(file)
            elif file not in written:  # otherwise it is an output of the run
                files[_portable(file)] = UNKNOWN
        with suppress(OSError):  # Windows keeps a file that is open
            self._file.unlink()
        return {"versions": _versions(), "files": files}

    def _is_edited(self, file: Path, when_read: float | None) -> bool:
        modified = file.stat().st_mtime
        if when_read is None:
            return self._started < modified <= time.time()
        return modified != when_read


class Changes:
    """Compares finished runs with the present. Each file is read once, when the first run asks for it."""

    def __init__(self) -> None:
        self.started = time.time()
        self._fingerprint = cache(fingerprint)
        self._last_modified = cache(_last_modified)

    def since_record(self, record: Mapping[str, Any]) -> str:
        """Name something that differs from the result of :meth:`UsedFiles.describe`; empty if nothing does."""
        for name, installed in _versions().items():
            if record["versions"].get(name) != installed:
                return f"the version of {name}"
        files: Mapping[str, str] = record["files"]
        return next((name for name in files if self._fingerprint(Path(name)) != files[name]), "")

    def since_time(self, finished: float, config: Mapping[str, Any], output: Path) -> str:
        """Name something in a config that is newer than its run, for the runs of 0.7.0, which have no record."""
        paths = set(_configured_paths(config)) - _surroundings(output)
        return next((_portable(x) for x in sorted(paths) if self._last_modified(x) > finished), "")


def fingerprint(path: Path) -> str:
    """Return a digest of a file, or of all files in a folder; empty if it cannot be read."""
    digest = hashlib.sha256()
    try:
        files = {file: file.stat() for file in _files_in(path)}
        is_small = sum(each.st_size for each in files.values()) <= MAX_HASHED
        for file, status in files.items():
            digest.update(os.fsencode(f"{file.relative_to(path)} {status.st_size} "))
            digest.update(file.read_bytes() if is_small else str(status.st_mtime_ns).encode())
    except OSError:
        return ""
    return digest.hexdigest()[:16]


def _files_in(path: Path) -> list[Path]:
    if not path.is_dir():
        return [path]
    return sorted(x for x in path.rglob("*") if x.is_file() and "__pycache__" not in x.parts)


def _last_modified(path: Path) -> float:
    return max((file.stat().st_mtime for file in _files_in(path)), default=0.0)


def _configured_paths(config: Mapping[str, Any]) -> Iterator[Path]:
    """Yield the source files of the configured classes, and the paths among the settings of model and data."""
    for key, text in _strings(config):
        if key in {"class_path", "model", "data", "optimizer", "lr_scheduler"}:
            yield from _source_files(text)
    # Libraries such as Arrow and HDF5 open their files without Python.
    for _, text in _strings([config.get("model"), config.get("data")]):
        path = os.path.expanduser(text)  # noqa: PTH111  # Path.expanduser may raise
        if os.path.isfile(path) or os.path.isdir(path):  # noqa: PTH112, PTH113  # those of Path may raise
            yield Path(os.path.abspath(path))  # noqa: PTH100  # normalizes `..`


def _strings(value: Any, key: Any = None) -> Iterator[tuple[Any, str]]:
    if isinstance(value, Mapping):
        for inner, each in value.items():
            yield from _strings(each, inner)
    elif isinstance(value, list):
        for each in value:
            yield from _strings(each, key)
    elif isinstance(value, str):
        yield key, value


def _source_files(class_path: str) -> Iterator[Path]:
    """Yield the files of a class and its bases, also those of an installed package."""
    with suppress(UsageError):  # the parser reports that
        for base in getattr(resolve(class_path, ()), "__mro__", ()):
            package = base.__module__.partition(".")[0]
            file = getattr(sys.modules.get(base.__module__), "__file__", None)
            if file and package not in LIBRARIES | sys.stdlib_module_names:
                yield Path(file).absolute()


def _own_modules() -> Iterator[Path]:
    """Yield the files of the imported modules that are not installed."""
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__dict__", {}).get("__file__")  # a lazy module would import more
        if isinstance(file, str) and not file.startswith(_installation()) and name != ENTRY_POINT:
            yield Path(file).absolute()


@cache
def _installation() -> tuple[str, ...]:
    """Return the folders of Python, of its packages and of this package."""
    folders = [sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "scripts")]
    folders += [*site.getsitepackages(), site.getusersitepackages(), str(Path(__file__).parents[1])]
    return tuple(f"{folder}{os.sep}" for folder in folders)


def _is_scratch(path: Path) -> bool:
    """Return whether a path is temporary, as the modules and kernels that torch generates are."""
    return path.is_relative_to(tempfile.gettempdir()) and not path.is_relative_to(Path.cwd())


def _surroundings(output: Path) -> set[Path]:
    """Return the folders that hold much more than data, and change all the time."""
    return {each for path in (output, Path.cwd(), Path.home()) for each in (path, *path.parents)}


def _portable(path: Path) -> str:
    """Name a path relative to the working directory if it is in there, so that a project can be moved."""
    return str(path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path)


@cache
def _versions() -> dict[str, str]:
    return {name: version(name) for name in PACKAGES}
