"""Check that a run has its data loader and can write its logs and checkpoints."""

from __future__ import annotations

import os
import secrets
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING

from lightning.fabric.plugins import TorchCheckpointIO
from lightning.fabric.utilities.cloud_io import get_filesystem
from lightning.fabric.utilities.exceptions import MisconfigurationException
from lightning.pytorch.callbacks import ModelCheckpoint, OnExceptionCheckpoint
from lightning.pytorch.plugins import AsyncCheckpointIO
from lightning.pytorch.trainer.states import TrainerFn
from lightning.pytorch.utilities import rank_zero_info

from lightning_sgd._inputs.validation import InputError, Words, expect
from lightning_sgd._lightning.loops import data_source
from lightning_sgd._lightning.namespaces import is_instance, matching
from lightning_sgd._run.folders import FILE_LOGGERS, is_remote
from lightning_sgd._tensors.distributed import gather_texts

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


def check_data_loader(trainer: Trainer) -> None:
    """Raise if the running entry point of the Trainer has no data loader."""
    entry_point = trainer.state.fn or TrainerFn.FITTING
    limit = {
        TrainerFn.FITTING: trainer.limit_train_batches,
        TrainerFn.VALIDATING: trainer.limit_val_batches,
        TrainerFn.TESTING: trainer.limit_test_batches,
        TrainerFn.PREDICTING: trainer.limit_predict_batches,
    }[entry_point]
    source = data_source(trainer, entry_point)
    if limit != 0 and not source.is_defined():
        message = about_missing_loader(source.name, source.instance)
        raise matching(trainer, MisconfigurationException)(message)


def about_missing_loader(hook: str, owner: object) -> str:
    """Return the error message for a module or data module that does not implement ``hook``."""
    return (
        f"Expected `{hook}` to be implemented, got {type(owner).__name__} without it. "
        "Add the method, or pass a data module that has it."
    )


def check_folders(trainer: Trainer) -> None:
    """Raise on every rank if rank 0 cannot write logs or checkpoints. This is a collective."""
    problem = about_folders(trainer, is_fit=trainer.state.fn == TrainerFn.FITTING)
    if problem := gather_texts(trainer, problem)[0]:
        raise InputError(problem)
    is_distributed = getattr(trainer.strategy, "save_distributed_checkpoint", False)
    if is_distributed and trainer.state.fn == TrainerFn.FITTING:
        _check_shared_folders(trainer)


def expect_distributed_target(io: object, path: str | Path = "") -> None:
    """Raise unless a distributed checkpoint can be written with this plug-in, and to this path."""
    flag = "with `save_distributed_checkpoint=True`"
    remedy = "Remove the plug-in, or save single files."
    got = Words(type(io).__name__)
    expect(
        is_instance(io, TorchCheckpointIO, exact=True),
        "CheckpointIO",
        f"the default {flag}",
        got,
        remedy,
    )
    remedy = "Use a file system that all ranks have mounted, or save single files."
    expect(not is_remote(str(path)), "dirpath", f"a local path {flag}", str(path), remedy)


def _check_shared_folders(trainer: Trainer) -> None:
    """Raise on every rank unless all see the checkpoint folders of rank 0."""
    expect_distributed_target(trainer.strategy.checkpoint_io)
    # Only rank 0 asks its loggers, which may create a run when asked for their folder.
    mine = list(_checkpoint_folders(trainer)) if trainer.is_global_zero else []
    for folder in gather_texts(trainer, "\0".join(mine))[0].split("\0"):
        expect_distributed_target(trainer.strategy.checkpoint_io, folder)
        if not folder or trainer.world_size == 1 or getattr(trainer, "fast_dev_run", False):
            continue
        with ExitStack() as stack:
            probe = ""
            if trainer.is_global_zero:
                parent = _nearest_existing(folder)
                probe = stack.enter_context(tempfile.TemporaryDirectory(prefix=".", dir=parent))
            probe = gather_texts(trainer, probe)[0]
            blind = gather_texts(trainer, "" if os.access(probe, os.W_OK) else "blind")
        if any(blind):
            raise InputError(
                f"Expected `dirpath` to be shared by all ranks with `save_distributed_checkpoint=True`, got {folder}, "
                f"where rank {blind.index('blind')} cannot write to a folder of rank 0. Use a shared file system, or "
                "save single files."
            )


def about_folders(trainer: Trainer, *, is_fit: bool) -> str:
    """Return an error message if this rank cannot write a folder that it needs, else an empty string."""
    if not trainer.is_global_zero or getattr(trainer, "fast_dev_run", False):
        return ""
    try:
        logs = [each.log_dir for each in trainer.loggers if is_instance(each, FILE_LOGGERS)]
    except OSError as error:  # a logger lists its folder to choose a version
        return _unwritable("save_dir", error.filename, error)
    folders = dict.fromkeys(logs, "save_dir")
    if is_fit:
        folders |= dict.fromkeys(_checkpoint_folders(trainer), "dirpath")
    return next(filter(None, map(about_folder, folders.values(), folders)), "")


def default_folder(trainer: Trainer) -> str | None:
    """Return ``trainer.log_dir`` without its broadcast."""
    if trainer.logger is None:
        return trainer.default_root_dir
    is_versioned = is_instance(trainer.logger, FILE_LOGGERS)
    return trainer.logger.log_dir if is_versioned else trainer.logger.save_dir


def about_folder(argument: str, folder: str) -> str:
    """Return an error message if no file can be written in a folder, else an empty string."""
    try:
        # Permissions alone miss read-only mounts, quotas and full disks.
        (_probe_remote if is_remote(folder) else _probe_local)(folder)
    except Exception as error:  # remote file systems raise errors of their own
        return _unwritable(argument, folder, error)
    return ""


def _unwritable(argument: str, folder: str, error: Exception) -> str:
    cause = getattr(error, "strerror", None) or " ".join(str(error).split())
    return (
        f"Expected `{argument}` to be writable, got the folder {folder} ({cause}). "
        "Check its permissions and free space, or choose another folder."
    )


def _checkpoint_folders(trainer: Trainer) -> Iterator[str]:
    # A custom plug-in may not write to the file system at all.
    if not is_instance(
        trainer.strategy.checkpoint_io, (TorchCheckpointIO, AsyncCheckpointIO), exact=True
    ):
        return
    for callback in trainer.checkpoint_callbacks:
        if is_instance(callback, OnExceptionCheckpoint):
            yield str(callback.dirpath)
        elif is_instance(callback, ModelCheckpoint) and (callback.save_top_k or callback.save_last):
            root = default_folder(trainer) or trainer.default_root_dir
            yield str(callback.dirpath or f"{root.rstrip('/')}/checkpoints")


def _nearest_existing(folder: str) -> Path:
    # Create no folder: an empty `version_0` would make the next run `version_1`.
    path = Path(folder).expanduser().absolute()
    return next(each for each in (path, *path.parents) if os.path.lexists(each))


def _probe_local(folder: str) -> None:
    with tempfile.TemporaryFile(dir=_nearest_existing(folder)) as file:
        file.write(b"0")


def _probe_remote(folder: str) -> None:
    files = get_filesystem(folder)
    probe = f"{folder.rstrip('/')}/.{secrets.token_hex(8)}.part"
    files.makedirs(folder, exist_ok=True)
    files.pipe_file(probe, b"0")
    try:
        files.rm_file(probe)
    except OSError:  # a bucket may allow writes but not deletions
        rank_zero_info(f"lightning-sgd could not delete its probe file, {probe}.")
