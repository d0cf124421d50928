"""Turn a checkpoint of several ranks into an ordinary Lightning checkpoint, or a safetensors file."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NoReturn

import torch
from lightning.fabric.plugins import TorchCheckpointIO
from lightning.pytorch.utilities import rank_zero_warn
from torch import Tensor

from lightning_sgd._inputs.validation import InputError, Words, expect, expect_switch
from lightning_sgd._run.checkpoint_checks import check_checkpoint
from lightning_sgd._run.folders import is_remote
from lightning_sgd._run.manifest import is_distributed
from lightning_sgd._system.files import atomic_path
from lightning_sgd.strategies._checkpoints.contents import (
    STATES_OF_RANK_ZERO,
    can_average_optimizers,
    mean_model,
    refuse_malformed,
)
from lightning_sgd.strategies._checkpoints.edits import with_edits
from lightning_sgd.strategies._checkpoints.files import load_verified
from lightning_sgd.strategies._checkpoints.folders import FolderReader
from lightning_sgd.strategies._checkpoints.placement import in_memory

SUFFIX = ".safetensors"


def export_checkpoint(
    checkpoint: str | Path,
    file: str | Path,
    *,
    optimizer_states: bool = True,
    weights_only: bool = True,
) -> None:
    """Write the mean model of a distributed checkpoint as an ordinary Lightning checkpoint.

    The file holds full tensors and no per-rank state, so ``load_from_checkpoint`` and any strategy can read it. This
    runs in one process, needs memory for what it writes, and by default executes no code from the checkpoint.

    Args:
        checkpoint: A folder saved with ``save_distributed_checkpoint=True``, or a single checkpoint file.
        file: The local file to write. An existing one is replaced atomically. If its name ends in ``.safetensors``,
            it gets only the ``state_dict``, in that format.
        optimizer_states: Include the mean of the optimizer states, which resuming needs. State that is not known to
            be linear is that of rank 0.
        weights_only: As in ``torch.load``: false reads any object, and so runs the code of the checkpoint.

    Raises:
        ValueError: If the checkpoint is missing, damaged or unsafe, or ``file`` is a URL, a folder or the checkpoint.

    Example:
        In the program that serves the model::

            export_checkpoint("checkpoints/last.ckpt", "model.ckpt")
            model = MyModule.load_from_checkpoint("model.ckpt")
    """
    expect_switch(optimizer_states, "optimizer_states")
    expect_switch(weights_only, "weights_only")
    remedy = "Export to a local file, and upload that."
    expect(not is_remote(str(file)), "file", "a local path", str(file), remedy)
    target = Path(file).expanduser()
    is_new = not target.is_dir() and target.resolve() != Path(checkpoint).expanduser().resolve()
    remedy = "Choose another name, such as model.ckpt."
    expect(is_new, "file", "neither a folder nor the checkpoint itself", str(file), remedy)
    is_safetensors = target.suffix.lower() == SUFFIX
    if is_safetensors:
        expect_safetensors()
    without = ["optimizer_states"] if is_safetensors or not optimizer_states else []
    content = read_mean_model(checkpoint, without=without, weights_only=weights_only)
    target.parent.mkdir(parents=True, exist_ok=True)
    if is_safetensors:
        write_safetensors(content["state_dict"], target)
    else:
        with atomic_path(target) as part, part.open("wb") as stream:
            torch.save(content, stream)


def read_mean_model(
    path: str | Path, *, without: Collection[str] = (), weights_only: bool = True
) -> dict[str, Any]:
    """Return the ordinary checkpoint of the mean model, without reading some of its top-level entries."""
    check_checkpoint(path)
    if is_distributed(path):
        saved = FolderReader(Path(path).expanduser(), weights_only).checkpoint()
    else:
        saved = load_verified(TorchCheckpointIO(), path, weights_only)
    refuse_malformed(saved)
    if "optimizer_states" not in without and not can_average_optimizers(saved):
        rank_zero_warn(f"The exported checkpoint has {STATES_OF_RANK_ZERO}.")
    mean = mean_model(saved)
    if "optimizer_states" not in without:
        mean, _ = with_edits(saved, mean)
    kept = {key: value for key, value in mean.items() if key not in without}
    content: dict[str, Any] = in_memory(kept)
    return content


def read_entries(path: str | Path, *keys: str, weights_only: bool = True) -> dict[str, Any]:
    """Return some top-level entries of a local checkpoint, such as its hyperparameters, and read no other tensors."""
    local = Path(path).expanduser()
    if is_distributed(path):
        saved = FolderReader(local, weights_only).checkpoint(only=())
        content: dict[str, Any] = in_memory({key: saved[key] for key in keys if key in saved})
        return content
    try:
        saved = torch.load(local, map_location="cpu", weights_only=weights_only, mmap=True)
    except RuntimeError:  # the legacy format, or a file system without mmap
        saved = torch.load(local, map_location="cpu", weights_only=weights_only)
    return {key: saved[key] for key in keys if key in saved}


def expect_safetensors() -> None:
    """Raise unless the library is installed."""
    remedy = "Run `pip install safetensors`, or export to a name such as model.ckpt."
    is_installed = find_spec("safetensors") is not None
    expect(is_installed, "safetensors", f"installed for a {SUFFIX} file", Words("none"), remedy)


def write_safetensors(state_dict: Mapping[str, Any], file: Path) -> None:
    """Write a state dictionary atomically. Raises an ``OSError`` if the file cannot be written."""
    from safetensors import SafetensorError
    from safetensors.torch import save_file

    tensors = _without_sharing(state_dict)
    with atomic_path(file) as part:
        # The library makes its file private, which would lock out the user that serves the model.
        part.touch()
        mode = part.stat().st_mode
        try:
            save_file(tensors, part, metadata={"format": "pt"})
        except KeyError as error:  # from the library's table of dtypes
            _reject(f"the dtype {error}")
        except SafetensorError as error:
            raise OSError(str(error)) from error
        part.chmod(mode)


def _without_sharing(state_dict: Mapping[str, Any]) -> dict[str, Tensor]:
    """Copy tied weights, which the format cannot share, so that ``load_state_dict`` finds every name."""
    tensors = {}
    storages = set()
    for name, value in state_dict.items():
        is_dense = isinstance(value, Tensor) and value.layout == torch.strided
        if not is_dense:
            _reject(f"an entry '{name}' that is no dense tensor")
        storage = value.untyped_storage().data_ptr()
        tensors[name] = (value.clone() if storage in storages else value).contiguous()
        storages.add(storage)
    return tensors


def _reject(got: str) -> NoReturn:
    raise InputError(
        f"Expected a `state_dict` that a {SUFFIX} file can hold, got {got}. Export to a name such as model.ckpt."
    )
