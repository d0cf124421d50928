"""Write a single checkpoint file on rank 0, so that all ranks succeed or fail together."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from zipfile import BadZipFile, ZipFile

from lightning.fabric.plugins import CheckpointIO, TorchCheckpointIO
from lightning.pytorch.utilities import rank_zero_warn
from rich.filesize import decimal
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from lightning_sgd._lightning.checkpoints import CheckpointPath
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._run.folders import is_remote
from lightning_sgd._system.memory import available_bytes
from lightning_sgd.strategies._checkpoints.contents import Checkpoint
from lightning_sgd.strategies._checkpoints.files import written_beside
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.objects import write_to

UNEDITED = b"lightning_sgd"
"""The comment of the ZIP file, which ``torch.save`` drops when a user saves an edited checkpoint."""

COPIES = 2
"""Rank 0 holds the gathered tensors, and Lightning serializes them in memory before it writes."""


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
        last = b""

        def write(frame: memoryview) -> None:  # without seeking, which some mounts cannot
            nonlocal last
            stream.writelines([last, frame[:-2]])
            last = bytes(frame[-2:])

        write_to(write, content)
        # The last two bytes of a ZIP file are the length of its comment.
        stream.write(len(UNEDITED).to_bytes(2, "little") + UNEDITED)


def is_unedited(path: CheckpointPath) -> bool:
    """Tell whether a file is known to be as :func:`write_file` wrote it, without reading its tensors."""
    with suppress(OSError), Path(path).expanduser().open("rb") as stream:
        stream.seek(-len(UNEDITED), os.SEEK_END)
        return stream.read() == UNEDITED
    return False


def is_saved_again(path: CheckpointPath) -> bool:
    """Tell whether ``torch.save`` was given the path, after which it names the records; Lightning gives it none."""
    with suppress(OSError, BadZipFile), ZipFile(Path(path).expanduser()) as archive:
        return "archive/data.pkl" not in archive.namelist()
    return False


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


def warn_unless_it_fits(
    module: nn.Module, optimizers: Sequence[Optimizer], num_copies: int, num_vectors: int
) -> None:
    """Estimate the size of a single file before the optimizers have any state, and warn if it is too large.

    Args:
        num_copies: Number of replicas that have weights and optimizer states of their own.
        num_vectors: Further copies of the trainable parameters in the state of the strategy, over all ranks.
    """
    size = _bytes([*module.parameters(), *module.buffers()])
    for group in (group for optimizer in optimizers for group in optimizer.param_groups):
        num_moments = 2 if "betas" in group else int(bool(group.get("momentum", True)))
        trainable = _bytes(param for param in group["params"] if param.requires_grad)
        size += trainable * (num_copies + max(num_copies, 1) * num_moments + num_vectors)
    available = available_bytes()
    if available is not None and COPIES * size > available:
        rank_zero_warn(
            "Saving to a URL or with a custom or asynchronous `CheckpointIO` gathers the state of all ranks in the "
            f"memory of rank 0: about {decimal(COPIES * size)} or more, but {decimal(available)} are "
            "available. Save to a local path with the default `CheckpointIO`, which streams the file."
        )


def _bytes(tensors: Iterable[Tensor]) -> int:
    # By `numel`, which counts all shards of a DTensor.
    return sum(x.numel() * x.element_size() for x in tensors if not is_lazy(x))
