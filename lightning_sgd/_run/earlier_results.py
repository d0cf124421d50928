"""Move the results of an earlier run to a numbered folder, instead of overwriting them. All of it runs on rank 0."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path, PurePath
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from lightning.fabric.utilities.cloud_io import get_filesystem
from lightning.pytorch.utilities import rank_zero_info

from lightning_sgd._run.folders import file_names, is_remote, new_file, path_of, read_file
from lightning_sgd._system.run_files import FINDINGS, RESULTS

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

PREFIX = "earlier_"


class EarlierResults:
    """What a new run has moved out of its way in one folder.

    Attributes:
        target: The numbered folder; empty while nothing has been moved.
        has_told: Whether the user has been told about it.
    """

    def __init__(self, folder: str) -> None:
        self.folder = folder
        self.target = ""
        self.has_told = False
        self._own_names: set[str] = set()

    def keep(self, names: Collection[str]) -> None:
        """Move these files, unless the new run has written them. From now on, their names belong to it."""
        for name in self._earlier(names):
            self.target = self.target or new_numbered_folder(self.folder)
            _move(path_of(self.folder, name), path_of(self.target, name))
        self._own_names.update(names)

    def keep_run(self, names: Collection[str]) -> None:
        """Move these files and, if there are any, the figures and tables of their run."""
        self.keep([*names, *self._results()] if self._earlier(names) else names)

    def tell(self) -> None:
        """Say once where the files are."""
        if self.target and not self.has_told:
            self.has_told = True
            rank_zero_info(f"Moved the results of an earlier run to {self.target}")

    def _earlier(self, names: Collection[str]) -> list[str]:
        unclaimed = set(names) - self._own_names
        return sorted(unclaimed & file_names(self.folder)) if unclaimed else []

    def _results(self) -> list[str]:
        names = list(filter(RESULTS.fullmatch, file_names(self.folder)))
        # Without a readable list, a figure is moved when it is about to be overwritten.
        with suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
            figures = json.loads(read_file(self.folder, FINDINGS))["figures"].values()
            names += [PurePath(file).stem + kind for file in figures for kind in (".png", ".svg")]
        return names


# Not an attribute of the trainer, which is pickled for `spawn`.
_BY_TRAINER: WeakKeyDictionary[Trainer, dict[str, EarlierResults]] = WeakKeyDictionary()


def earlier_results(trainer: Trainer, folder: str) -> EarlierResults:
    """Return what the current ``fit`` has moved in a folder."""
    folder = folder.rstrip("/") if is_remote(folder) else str(Path(folder))
    return _BY_TRAINER.setdefault(trainer, {}).setdefault(folder, EarlierResults(folder))


def all_earlier_results(trainer: Trainer) -> list[EarlierResults]:
    """Return the folders in which the current ``fit`` has moved something."""
    return [each for each in _BY_TRAINER.get(trainer, {}).values() if each.target]


def disown_results(trainer: Trainer) -> None:
    """From now on, treat the files that this trainer has written as those of an earlier run."""
    _BY_TRAINER.pop(trainer, None)


@contextmanager
def new_result(trainer: Trainer, folder: str, name: str) -> Iterator[Path]:
    """Yield a temporary path, which becomes a file of this run. Only then is that of an earlier run moved."""
    earlier = earlier_results(trainer, folder)
    with new_file(folder, name) as part:
        yield part
        if name == FINDINGS:  # nothing else lists the figures
            earlier.keep_run([name])
        else:
            earlier.keep([name])
    earlier.tell()


def save_result(trainer: Trainer, folder: str, name: str, content: bytes) -> str:
    """Write a file of this run, and return its path."""
    with new_result(trainer, folder, name) as part:
        part.write_bytes(content)
    return path_of(folder, name)


def numbered_folders(folder: str) -> list[str]:
    """Return the numbered folders in a folder, the newest first."""
    numbers = sorted(_numbers(folder), reverse=True)
    return [path_of(folder, f"{PREFIX}{number}") for number in numbers]


def new_numbered_folder(folder: str) -> str:
    """Create the next numbered folder."""
    number = max(_numbers(folder), default=0)
    while True:
        number += 1
        target = path_of(folder, f"{PREFIX}{number}")
        with suppress(FileExistsError):  # another job was faster
            get_filesystem(folder).makedirs(target, exist_ok=is_remote(folder))
            return target


def _numbers(folder: str) -> list[int]:
    paths = get_filesystem(folder).ls(folder, detail=False)
    matches = (re.fullmatch(rf"{PREFIX}([1-9]\d*)", PurePath(path).name) for path in paths)
    return [int(match[1]) for match in matches if match]


def _move(source: str, target: str) -> None:
    if not is_remote(source):
        with suppress(FileNotFoundError):  # another job was faster
            Path(source).rename(target)
        return
    files = get_filesystem(source)
    files.cp_file(source, target)
    with suppress(PermissionError):  # a bucket may allow writes but not deletions
        files.rm_file(source)
