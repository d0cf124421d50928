"""Write a single checkpoint file on rank 0, so that all ranks succeed or fail together."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from lightning.fabric.plugins import CheckpointIO, TorchCheckpointIO

from lightning_sgd._lightning.checkpoints import CheckpointPath
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._run.log import is_remote
from lightning_sgd.strategies._base.checkpoints.contents import Checkpoint
from lightning_sgd.strategies._base.checkpoints.files import written_beside
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.objects import write_to


def is_streamed(io: CheckpointIO, path: object) -> bool:
    """Tell whether a checkpoint goes straight to a local file; a ``CheckpointIO`` serializes it in memory first."""
    return is_instance(io, TorchCheckpointIO, exact=True) and not is_remote(str(path))


def write_file(io: CheckpointIO, content: Checkpoint, path: CheckpointPath, options: Any) -> None:
    """Write a checkpoint; a local file is replaced only once the new one is complete."""
    if options is not None or not is_streamed(io, path):
        io.save_checkpoint(content, path, storage_options=options)
        return
    file = Path(path).expanduser()
    file.parent.mkdir(parents=True, exist_ok=True)
    with written_beside(file) as part, part.open("wb") as stream:
        write_to(stream.write, content)


@contextmanager
def failing_together(
    exchange: Collectives | None, step: int, path: CheckpointPath
) -> Iterator[None]:
    """Raise on every rank if a block, which does not communicate, fails on rank 0. This is a collective."""
    try:
        yield
    except Exception as error:
        if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
            error.strerror = (
                f"{error.strerror}. {path} was not saved, and earlier checkpoints are kept. Saving needs free space "
                "for twice the size of the file, or three times under FSDP2"
            )
        _tell(exchange, step, f"{type(error).__name__}: {error}")
        raise
    if cause := _tell(exchange, step, ""):
        raise OSError(f"Rank 0 could not save the checkpoint. It raised {cause}")


def _tell(exchange: Collectives | None, step: int, cause: str) -> str:
    """Return the cause of rank 0."""
    if exchange is None:
        return cause
    seconds = exchange.traffic.seconds
    is_alike, _ = exchange.meet(Purpose.STATE, step, bool(cause))
    exchange.traffic.seconds = seconds  # waiting for the disk is no communication
    return cause if is_alike else exchange.gather_texts(cause, limit=2000)[0]
