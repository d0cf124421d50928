"""Save and open a distributed checkpoint: a manifest, and one part per rank in the subfolder that it names.

Ranks write into a hidden folder beside the checkpoint. Rank 0 then moves the parts into place and replaces the
manifest, which is the one step that changes what a reader sees.
"""

from __future__ import annotations

import glob
import re
import secrets
import shutil
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from typing import TYPE_CHECKING, Any

from lightning_sgd._run.checkpoint_checks import read_manifest, reject
from lightning_sgd._run.manifest import MANIFEST, PARTS, Manifest
from lightning_sgd._system.files import flush, hidden_name
from lightning_sgd.strategies._base.checkpoints.contents import KEY, Checkpoint, Layout, with_ranks
from lightning_sgd.strategies._base.checkpoints.dcp_parts import METADATA, PartReader, write_part
from lightning_sgd.strategies._base.checkpoints.foreign_objects import with_objects
from lightning_sgd.strategies._base.checkpoints.pieces import Piece, assemble, sharded_places
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose

if TYPE_CHECKING:
    from pathlib import Path

STAGING = ".saving"
SHARE_IT = "`save_distributed_checkpoint=True` needs a file system that all ranks share"


class FolderWriter:
    """Saves one distributed checkpoint. A failure on one rank raises on all, and keeps the previous checkpoint.

    Args:
        exchange: Connects the ranks, which all save together; ``None`` if rank 0 saves alone.
    """

    def __init__(self, path: Path, exchange: Collectives | None, step: int) -> None:
        self.path, self.exchange, self.step = path, exchange, step
        self.rank = 0 if exchange is None else exchange.rank

    def save(self, make_piece: Callable[[], Piece], manifest: Manifest, started: float) -> None:
        """Write this rank's piece, and publish the checkpoint once all are complete.

        Args:
            make_piece: Returns what this rank writes.
            started: When this run began; unfinished checkpoints from before then are removed.
        """
        parts = f"parts-{secrets.token_hex(8)}"
        try:
            parts = self._together(lambda: self._prepare(parts, started))
            self._together(lambda: self._write(parts, make_piece()))
            self._together(lambda: self._publish(replace(manifest, parts=parts)))
        finally:
            if self.rank == 0:
                shutil.rmtree(self._staging(parts), ignore_errors=True)

    def _staging(self, parts: str) -> Path:
        return self.path.with_name(f"{hidden_name(self.path)}.{parts}{STAGING}")

    def _prepare(self, parts: str, started: float) -> str:
        if self.rank == 0:
            own = set(
                self.path.parent.glob(f"{glob.escape(hidden_name(self.path))}.parts-*{STAGING}")
            )
            for leftover in self.path.parent.glob(f".*.parts-*{STAGING}"):
                # Another job may be saving under another name right now.
                with suppress(OSError):
                    files = (leftover, *leftover.rglob("*"))
                    if leftover in own or max(file.stat().st_mtime for file in files) < started:
                        shutil.rmtree(leftover)
            (self._staging(parts) / parts).mkdir(parents=True)
        return parts

    def _write(self, parts: str, piece: Piece) -> None:
        if not re.fullmatch(PARTS, parts) or not (self._staging(parts) / parts).is_dir():
            raise FileNotFoundError(f"The folder that rank 0 created is not visible: {SHARE_IT}.")
        write_part(self._staging(parts) / parts / f"rank-{self.rank}", piece)
        flush(self._staging(parts) / parts / f"rank-{self.rank}")

    def _publish(self, manifest: Manifest) -> None:
        if self.rank:
            return
        path, parts, staging = self.path, manifest.parts, self._staging(manifest.parts)
        for rank in range(manifest.num_parts):
            if not (staging / parts / f"rank-{rank}" / METADATA).is_file():
                raise FileNotFoundError(f"The part of rank {rank} is not visible: {SHARE_IT}.")
        manifest.write(staging)
        for each in (staging / parts, staging / MANIFEST, staging):
            flush(each)
        if path.is_symlink() or path.is_file():  # a link is replaced, not followed
            path.unlink()
        if not path.exists():
            staging.rename(path)
            flush(path.parent)
            return
        (staging / parts).rename(path / parts)
        (staging / MANIFEST).replace(path / MANIFEST)
        flush(path)
        for old in path.iterdir():
            if old.name != parts and re.fullmatch(PARTS, old.name):
                shutil.rmtree(old, ignore_errors=True)

    def _together(self, action: Callable[[], str | None]) -> str:
        """Run an action on every rank, and return the result of rank 0."""
        try:
            result = action() or ""
        except Exception as error:
            self._gather(f"!{type(error).__name__}: {error}")
            raise
        outcomes = self._gather(result)
        for rank, outcome in enumerate(outcomes):
            if outcome.startswith("!"):
                raise RuntimeError(f"{self.path} was not saved: rank {rank} raised {outcome[1:]}")
        return outcomes[0]

    def _gather(self, outcome: str) -> list[str]:
        if self.exchange is None:
            return [outcome]
        self.exchange.meet(Purpose.STATE, self.step)  # names a rank that has died
        return self.exchange.gather_texts(outcome, limit=2000)


class FolderReader:
    """Presents a distributed checkpoint as the content of a single file, with deferred tensors.

    Args:
        weights_only: False allows any object in the part of rank 0, which holds the hyperparameters.
    """

    def __init__(self, path: Path, weights_only: bool | None = None) -> None:
        self.path, self.weights_only = path, weights_only is not False
        self.manifest = read_manifest(path)
        self.layout = Layout(self.manifest.ranks_per_replica, self.manifest.is_sharded)

    def checkpoint(self, only: Iterable[int] | None = None) -> Checkpoint:
        """Read the structure of all replicas, or of the first and ``only`` some; rank 0's stands in for the rest."""
        size, count = self.layout.ranks_per_replica, self.manifest.num_parts
        firsts = range(0, count, size) if only is None else sorted({0, *(i * size for i in only)})
        ranks = [range(first, min(first + size, count)) for first in firsts if first < count]
        replicas = [list(map(self._piece, each)) for each in ranks]
        try:
            assembled = [assemble(pieces) for pieces in replicas]
            common: Checkpoint = dict(assembled[0][0])
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            cause = f"whose parts do not belong together ({error})"
            reject(self.path, cause, "Copy it again, or use an earlier checkpoint.")
        parts = [part for _, of_replica in assembled for part in of_replica]
        if parts[0] is None:  # only weights were saved
            return common
        read = dict(zip(chain(*ranks), (with_objects(x, parts[0]) for x in parts), strict=True))
        parts = [read.get(rank, read[0]) for rank in range(count)]
        places = sharded_places([piece for pieces in replicas for piece in pieces])
        shared = common.pop(KEY)["shared"]
        return with_ranks(common, parts, self.manifest.num_ranks, shared, self.layout, places)

    def _piece(self, rank: int) -> Any:
        reader = PartReader(self.path, self.path / self.manifest.parts / f"rank-{rank}")
        return reader.tree(weights_only=self.weights_only or rank > 0)
