"""How Lightning names, finds and assembles checkpoints."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from inspect import getfullargspec, signature
from typing import Any, TypeAlias

from lightning.fabric.plugins import CheckpointIO, TorchCheckpointIO
from lightning.fabric.utilities.cloud_io import _load
from lightning.fabric.utilities.types import _PATH
from lightning.pytorch import Callback, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint, OnExceptionCheckpoint
from lightning.pytorch.plugins import AsyncCheckpointIO
from lightning.pytorch.trainer.states import TrainerFn
from torch import Tensor

from lightning_sgd._lightning.namespaces import is_instance, matching
from lightning_sgd._lightning.patches import Patches, assign, require

CheckpointPath: TypeAlias = _PATH

Dump: TypeAlias = Callable[..., dict[str, Any]]


def wrap_dump_checkpoint(patches: Patches, trainer: Trainer, wrapper: Dump) -> None:
    """Call ``wrapper(original, weights_only)`` to assemble each checkpoint of a trainer."""
    patches.wrap(require(trainer, "_checkpoint_connector"), "dump_checkpoint", wrapper)


def replace_entries_(state: dict[str, Any], values: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Overwrite entries of a ``state_dict``, in their dtypes and on their devices, and return what they held."""
    replaced = {key: state[key] for key in values}
    # Copies, because an asynchronous writer may outlast the next step. Tied weights are copied once.
    likes = {value: state[key] for key, value in values.items()}
    copies = {value: value.to(like, copy=True) for value, like in likes.items()}
    state.update({key: copies[value] for key, value in values.items()})
    return replaced


def dump_checkpoint(trainer: Trainer) -> dict[str, Any]:
    """Assemble a full checkpoint in memory, with all hooks; its tensors are those of the run."""
    checkpoint: dict[str, Any] = require(trainer, "_checkpoint_connector").dump_checkpoint(False)
    return checkpoint


def restore_plugins(trainer: Trainer, checkpoint: dict[str, Any]) -> None:
    """Restore callbacks, precision plug-in, optimizers and schedulers as a resumed run does."""
    connector = require(trainer, "_checkpoint_connector")
    assign(connector, "_loaded_checkpoint", checkpoint)
    try:
        connector.restore_callbacks()
        connector.restore_precision_plugin_state()
        connector.restore_optimizers_and_schedulers()
    finally:
        assign(connector, "_loaded_checkpoint", {})


def space_requeue_versions(patches: Patches, trainer: Trainer, index: int, count: int) -> None:
    """Give one of ``count`` jobs that share a folder every ``count``-th number for its ``hpc_ckpt_<n>.ckpt``."""

    def save_path(original: Callable[[CheckpointPath], str], folder: CheckpointPath) -> str:
        stem, _, number = original(folder).removesuffix(".ckpt").rpartition("_")
        return f"{stem}_{int(number) + (index - int(number)) % count}.ckpt"

    patches.wrap(require(trainer, "_checkpoint_connector"), "hpc_save_path", save_path)


def preemption_path(trainer: Trainer) -> CheckpointPath:
    """Return the file from which a restarted SLURM job resumes: that of ``OnExceptionCheckpoint``, or a new one."""
    for callback in trainer.checkpoint_callbacks:
        if is_instance(callback, OnExceptionCheckpoint):
            return callback.ckpt_path
    return str(require(trainer, "_checkpoint_connector").hpc_save_path(trainer.default_root_dir))


def guard_model_checkpoints(patches: Patches, trainer: Trainer, allows: Callable[[], bool]) -> None:
    """Let each ``ModelCheckpoint`` write and remove files, and note that it did, only if ``allows()``."""

    def save(original: Callable[..., None], *args: Any) -> None:
        if allows():
            original(*args)

    for callback in trainer.checkpoint_callbacks:
        if is_instance(callback, ModelCheckpoint):
            patches.wrap(callback, "_save_topk_checkpoint", save)
            patches.wrap(callback, "_save_last_checkpoint", save)


def save_last_epoch_again(trainer: Trainer) -> None:
    """After training, let each ``ModelCheckpoint`` rewrite its latest files, but none that a metric has selected."""
    for callback in trainer.checkpoint_callbacks:
        if not is_instance(callback, ModelCheckpoint):
            continue
        if not (callback.best_model_path or callback.last_model_path):
            continue  # as in a `fast_dev_run`
        metrics = require(callback, "_monitor_candidates")(trainer)
        metrics["epoch"] -= 1  # the Trainer has counted the last one, whose name the file keeps
        if callback.monitor is None:
            require(callback, "_save_topk_checkpoint")(trainer, metrics)
        require(callback, "_save_last_checkpoint")(trainer, metrics)


def resolve_checkpoint_path(
    trainer: Trainer, entry_point: TrainerFn, given: CheckpointPath | None
) -> CheckpointPath | None:
    """Return the file behind a ``ckpt_path`` such as ``last`` or ``best``."""
    resolve = require(require(trainer, "_checkpoint_connector"), "_parse_ckpt_path")
    path: CheckpointPath | None = resolve(
        entry_point, given, model_provided=True, model_connected=True
    )
    return path


def has_weights_only_argument(trainer: Trainer | None = None) -> bool:
    """Return whether a Trainer takes ``weights_only``, as from Lightning 2.6 on."""
    return "weights_only" in signature(matching(trainer, Trainer).fit).parameters


def default_weights_only(trainer: Trainer | None) -> bool | None:
    """Return what a Trainer means by passing no ``weights_only``: before Lightning 2.6, ``False``."""
    return None if has_weights_only_argument(trainer) else False


def read_checkpoint(
    io: CheckpointIO, path: CheckpointPath, weights_only: bool | None, **options: Any
) -> dict[str, Any]:
    """Call ``io.load_checkpoint``, and honor ``weights_only`` although before Lightning 2.6 it takes none."""
    if is_instance(io, AsyncCheckpointIO, exact=True) and io.checkpoint_io is not None:
        io = io.checkpoint_io
    arguments = getfullargspec(io.load_checkpoint)
    if "weights_only" in (*arguments.args, *arguments.kwonlyargs) or arguments.varkw:
        return io.load_checkpoint(path, weights_only=weights_only, **options)
    if weights_only is False:
        return io.load_checkpoint(path, **options)
    if not is_instance(io, TorchCheckpointIO, exact=True):
        raise TypeError(
            f"Expected {type(io).__name__}.load_checkpoint to take `weights_only`, without which '{path}' could run "
            "code. Add that argument, as Lightning 2.6 does."
        )
    checkpoint: dict[str, Any] = _load(path, options.get("map_location", "cpu"), weights_only=True)
    return checkpoint


def after_writes(io: CheckpointIO, function: Callable[[], None]) -> None:
    """Call a function once all checkpoints so far are written; with ``AsyncCheckpointIO``, in its thread."""
    if is_instance(io, AsyncCheckpointIO) and (executor := require(io, "_executor")) is not None:
        executor.submit(function)
    else:
        function()


def make_state_key(callback: Callback, **settings: Any) -> str:
    """Return the key of a callback's state in checkpoints, which tells instances apart by their settings."""
    return str(require(callback, "_generate_state_key")(**settings))
