"""The folder of a run under each kind of logger, and the files in it."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path, PurePosixPath
from tempfile import TemporaryDirectory

from lightning.fabric.utilities.cloud_io import get_filesystem
from lightning.pytorch import Trainer
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger

from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._system.files import atomic_path
from lightning_sgd._tensors.rendezvous import collective

FILE_LOGGERS = CSVLogger, TensorBoardLogger
"""The loggers whose ``log_dir`` belongs to one run."""


def log_folder(trainer: Trainer) -> str:
    """Return, on rank 0, the folder or URL for the figures and tables of this run. This is a collective."""
    with collective():  # Lightning broadcasts `log_dir` from rank 0
        folder = trainer.log_dir
    # A subclass of the Trainer may have its own `log_dir`.
    is_shared = trainer.logger is not None and folder == trainer.logger.save_dir
    own = tracker_folder(trainer) if is_shared and trainer.is_global_zero else None
    return str(own or folder or trainer.default_root_dir)


def tracker_folder(trainer: Trainer) -> str | None:
    """Return the parent of Lightning's ``checkpoints``, if the first logger has one ``save_dir`` for all its runs.

    Call it on rank 0: the other ranks do not know the version.
    """
    logger = trainer.logger
    if logger is None or is_instance(logger, FILE_LOGGERS) or logger.version in (None, ""):
        return None
    root = trainer.default_root_dir if logger.save_dir is None else logger.save_dir
    version = logger.version if isinstance(logger.version, str) else f"version_{logger.version}"
    return os.path.join(root, str(logger.name), version)  # noqa: PTH118  # it may be a URL


def findings_folders(trainer: Trainer) -> list[str]:
    """Return, on rank 0, the folders that get ``findings.json``. They are local, as ``report`` reads no others."""
    loggers = [logger for logger in trainer.loggers if is_instance(logger, FILE_LOGGERS)]
    # Lightning takes one of the two by itself; a report prefers the first.
    loggers.sort(key=lambda logger: not is_instance(logger, CSVLogger))
    folders = [tracker_folder(trainer), *(logger.log_dir for logger in loggers[:1])]
    return [folder for folder in folders if folder and not is_remote(folder)]


@contextmanager
def new_file(folder: str, name: str) -> Iterator[Path]:
    """Yield a temporary local path, which becomes the file if the block succeeds. The folder is created if needed."""
    if is_remote(folder):
        with TemporaryDirectory() as scratch:
            part = Path(scratch, name)
            yield part
            files = get_filesystem(folder)
            files.makedirs(folder, exist_ok=True)
            files.put_file(str(part), path_of(folder, name))
    else:
        file = Path(path_of(folder, name))
        file.parent.mkdir(parents=True, exist_ok=True)
        with atomic_path(file) as part:
            yield part


def save_file(folder: str, name: str, content: bytes) -> str:
    """Write a file atomically, in place of an existing one, and return its path."""
    with new_file(folder, name) as part:
        part.write_bytes(content)
    return path_of(folder, name)


def read_file(folder: str, name: str) -> bytes:
    """Return the content of a file."""
    content: bytes = get_filesystem(folder).cat_file(path_of(folder, name))
    return content


def file_names(folder: str) -> set[str]:
    """Return the names of the files in a folder, which need not exist."""
    if not is_remote(folder):
        return {file.name for file in Path(folder).expanduser().glob("*") if file.is_file()}
    files = get_filesystem(folder)
    entries = files.ls(folder, detail=True) if files.isdir(folder) else []
    return {PurePosixPath(entry["name"]).name for entry in entries if entry["type"] == "file"}


def path_of(folder: str, name: str) -> str:
    """Join a name to a URL, or to a folder whose ``~`` is expanded as the loggers do."""
    if is_remote(folder):
        return f"{folder.rstrip('/')}/{name}"
    return str(Path(folder).expanduser() / name)


def is_remote(folder: str) -> bool:
    """Return whether a folder is the URL of a file system, such as ``s3://bucket/run``."""
    return "://" in folder
