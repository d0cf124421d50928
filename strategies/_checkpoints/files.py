"""Write checkpoint files atomically, and load them so that all ranks succeed or fail together."""

from __future__ import annotations

import glob
import shutil
import zipfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from lightning.fabric.plugins import CheckpointIO, TorchCheckpointIO
from lightning.fabric.utilities.cloud_io import get_filesystem
from lightning.pytorch.plugins import AsyncCheckpointIO
from lightning.pytorch.trainer.states import TrainerFn
from torch import Tensor

from lightning_sgd._inputs.validation import InputError, MissingInputError
from lightning_sgd._lightning.checkpoints import CheckpointPath, read_checkpoint
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._run.checkpoint_checks import LoadedChecksums, check_checkpoint, is_download
from lightning_sgd._run.folders import is_remote
from lightning_sgd._run.manifest import is_distributed
from lightning_sgd._system.files import Archive, atomic_path, hidden_name
from lightning_sgd._tensors.distributed import gather_texts, reduce_max, reduce_sum
from lightning_sgd.strategies._checkpoints.leaves import Readers

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

LOADED = "loaded"
AVERAGING = "averaging"
NO_CHECKPOINT = "none"
BUCKET = 2**23  # elements of a mean that are on the device at a time


@contextmanager
def written_beside(path: CheckpointPath) -> Iterator[Path]:
    """Yield a temporary path that replaces a local file once it is complete."""
    file = Path(path)
    with atomic_path(file) as part:
        yield part
        if is_distributed(file) and not file.is_symlink():  # no rename replaces a folder
            shutil.rmtree(file)


def remove_leftovers(file: Path) -> None:
    """Remove the temporary files of a run that was killed while it saved."""
    with suppress(OSError):
        for leftover in file.parent.glob(f"{glob.escape(hidden_name(file))}.*.part"):
            leftover.unlink(missing_ok=True)


def is_there(path: CheckpointPath) -> bool:
    """Return whether a file exists, also on a remote file system."""
    return bool(get_filesystem(path).exists(str(path)))


def load_verified(
    io: CheckpointIO,
    path: CheckpointPath,
    weights_only: bool | None,
    select: Callable[[Any], Any] = lambda checkpoint: checkpoint,
) -> Any:
    """Load a file, by ``mmap`` if possible, and verify what ``select`` returns of it: torch ignores checksums."""
    torch.cuda.empty_cache()
    if is_download(path):
        # By default, Lightning would run the code in a downloaded checkpoint.
        return select(read_checkpoint(io, path, weights_only is not False))
    checksums = LoadedChecksums()
    if not _is_torch_format(io):
        if Path(path).is_file():
            checksums.verify(path)
        return select(read_checkpoint(io, path, weights_only))
    try:
        if can_map(io, path):
            file = Path(path).expanduser()
            loaded = torch.load(file, checksums, weights_only=weights_only, mmap=True)  # type: ignore[arg-type]  # storages are untyped
        else:
            loaded = read_checkpoint(io, path, weights_only, map_location=checksums)
    except (RuntimeError, OSError):
        checksums.verify(path)  # names the damaged record, if that is the cause
        raise
    checksums.verify(path, loaded, used := select(loaded))
    return used


def can_map(io: CheckpointIO, path: CheckpointPath) -> bool:
    """Tell whether :func:`load_verified` returns tensors that the file backs."""
    if not _is_torch_format(io) or is_remote(str(path)):
        return False
    try:
        with Archive(Path(path).expanduser()) as archive:
            return not archive.is_compressed
    except (OSError, zipfile.BadZipFile, NotImplementedError, ValueError):
        return False


def load_on_all_ranks(
    trainer: Trainer, path: CheckpointPath, load: Callable[[Readers], dict[str, Any]]
) -> dict[str, Any]:
    """Load the Trainer's checkpoint, and raise on every rank if any cannot. This is a collective."""
    io = trainer.strategy.checkpoint_io
    is_alone = True

    def add_up(total: Tensor) -> Tensor:
        nonlocal is_alone
        is_alone = False  # a rank that has failed answers the next line with its error
        agree_on_loading(trainer, f"{AVERAGING} {len(total)}")
        for part in total.split(BUCKET):
            part.copy_(reduce_sum(part.to(trainer.strategy.root_device), trainer.world_size))
        is_alone = True
        return total

    try:
        if _is_torch_format(io) or is_distributed(path):
            is_fit = trainer.state.fn == TrainerFn.FITTING
            check_checkpoint(path, trainer.lightning_module if is_fit else None)
        checkpoint = load(Readers(trainer.global_rank, trainer.world_size, add_up))
    except Exception as error:
        if is_alone:  # else all ranks are raising already
            agree_on_loading(trainer, f"{type(error).__name__}: {error}")
        raise
    agree_on_loading(trainer, LOADED)
    return checkpoint


def agree_on_loading(trainer: Trainer, outcome: str = NO_CHECKPOINT) -> None:
    """Raise on every rank unless all have the same outcome. Each rank calls this at least once per run."""
    mine = zlib.crc32(outcome.encode(errors="replace"))
    if sum(reduce_max(trainer, [mine, -mine])) == 0:  # the largest is the smallest
        return
    outcomes = gather_texts(trainer, outcome[:10_000])
    for rank, each in enumerate(outcomes):
        if each.partition(" ")[0] not in (LOADED, AVERAGING, NO_CHECKPOINT):
            name, _, message = each.partition(": ")
            kind = MissingInputError if name == MissingInputError.__name__ else InputError
            raise kind(f"{message or name} (On rank {rank}; every rank must be able to read it.)")
    # Each rank resolves "last" on its own file system.
    got = "different checkpoints"
    if NO_CHECKPOINT in outcomes:
        got = f"no checkpoint on rank {outcomes.index(NO_CHECKPOINT)}"
    remedy = "Use a shared file system, or copy the file to every node."
    raise InputError(f"Expected `ckpt_path` to be found by every rank, got {got}. {remedy}")


def _is_torch_format(io: CheckpointIO) -> bool:
    inner = io.checkpoint_io if is_instance(io, AsyncCheckpointIO, exact=True) else io
    return is_instance(inner, TorchCheckpointIO, exact=True)
