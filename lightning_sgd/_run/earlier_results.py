"""Move the results of an earlier run to a numbered folder, instead of overwriting them. All of it runs on rank 0."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path, PurePath
from typing import TYPE_CHECKING

from lightning.fabric.utilities.cloud_io import get_filesystem
from lightning.pytorch.utilities import rank_zero_info

from lightning_sgd._run.folders import file_names, is_remote, new_file, path_of, read_file
from lightning_sgd._run.shared_scores import send_scores
from lightning_sgd._system.run_files import FINDINGS, RESULTS, SCORES
from lightning_sgd._system.terminal import printable

if TYPE_CHECKING:
    from lightning_sgd._run.trackers import Tracker

PREFIX = "earlier_"


class EarlierResults:
    """A folder that a new run writes to, and what it has moved out of its way there.

    Attributes:
        target: The numbered folder; empty while nothing has been moved.
        has_told: Whether the user has been told about it.
    """

    def __init__(self, folder: str) -> None:
        self.folder = folder
        self.target = ""
        self.has_told = False
        self._own_names: set[str] = set()

    @contextmanager
    def new_file(self, name: str) -> Iterator[Path]:
        """Yield a temporary path, which becomes a file of this run. Only then is that of an earlier run moved."""
        with new_file(self.folder, name) as part:
            yield part
            if name == FINDINGS:  # nothing else lists the figures
                self.keep_run([name])
            else:
                self.keep([name])
        self.tell()

    def save(self, name: str, content: bytes) -> str:
        """Write a file of this run, and return its path."""
        with self.new_file(name) as part:
            part.write_bytes(content)
        return path_of(self.folder, name)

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
            rank_zero_info(f"Moved the results of an earlier run to {printable(self.target)}")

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


def send_earlier_results(folder: str, tracker: Tracker) -> None:
    """Give a tracker the findings and scores in a numbered folder again, under new names, if they are of its run."""
    names = file_names(folder)
    if not tracker.run_name or FINDINGS not in names:
        return
    findings = read_file(folder, FINDINGS)
    # The folder of a CSV logger may have held another run of the tracker.
    if tracker.run_name not in json.loads(findings).get("trackers", ()):
        return
    prefix = Path(folder).name
    tracker.add_file(f"{prefix}_{FINDINGS}", findings)
    for name in filter(SCORES.fullmatch, names):
        send_scores(path_of(folder, name), f"{prefix}_{Path(name).stem}", tracker)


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
