"""Diagnose a run that Lightning could not start.

Diagnosing after the failure costs a valid run nothing, and cannot reject what Lightning accepts, such as ``last``, a
registry name or the folder of a sharded checkpoint.
"""

from __future__ import annotations

import re
import traceback
from typing import TYPE_CHECKING, NoReturn

from lightning.fabric.plugins import TorchCheckpointIO
from lightning.pytorch.trainer.states import TrainerFn
from torch.multiprocessing.spawn import ProcessRaisedException

from lightning_sgd._inputs.validation import InputError
from lightning_sgd._lightning.checkpoints import read_checkpoint, resolve_checkpoint_path
from lightning_sgd._lightning.cli import config_value
from lightning_sgd._run.checkpoint_checks import check_checkpoint, reject, reject_weights_only
from lightning_sgd._run.checks import about_missing_loader

if TYPE_CHECKING:
    from lightning.pytorch.cli import LightningCLI

RAISED = re.compile(r"^(?:\w+\.)*(\w+)(?:: |$)(.*)", re.MULTILINE | re.DOTALL)
EXPLAINED = {"InputError", "MissingInputError", "QuorumTimeoutError"}
NO_LOADER = re.compile(r"`(\w+_dataloader)` (?:must|to) be implemented")
SELF_EXPLANATORY = re.compile(
    r"`\.\w+\(ckpt_path=|No `\w+\(\)` method defined|An invalid dataloader"
)
READING = re.compile(r'torch_io\.py", line \d+, in load_checkpoint|in _pl_migrate_checkpoint')
UNSAFE_CLASS = re.compile(r"GLOBAL (\S+)")
TRUST = "If you trust the file, pass '--weights_only false', which needs Lightning 2.6."


def diagnose(error: Exception, cli: LightningCLI) -> None:
    """Raise an ``InputError`` if the checkpoint, a folder or a missing hook caused ``error``."""
    # The error of a forked or spawned rank arrives only as the text of its traceback.
    is_text = isinstance(error, ProcessRaisedException)
    trace = str(error) if is_text else "".join(traceback.format_exception(error, chain=False))
    _, _, last_traceback = trace.rpartition("Traceback (most recent call last):")
    raised = RAISED.search(last_traceback)
    if raised is None:
        return
    kind = raised[1]
    message = " ".join(raised[2].split())
    if kind in EXPLAINED or SELF_EXPLANATORY.match(message):
        raise InputError(message) from error
    hook = NO_LOADER.search(message)
    if hook:
        owner = cli.model if cli.datamodule is None else cli.datamodule
        raise InputError(about_missing_loader(hook[1], owner)) from error
    if READING.search(trace):
        path = _resolved_path(cli)
        check_checkpoint(path)
        reject_unreadable(path, f"{kind}: {message}")
    if "checkpoint contains only the model" in message:
        reject_weights_only(_resolved_path(cli))
    if "in load_model_state_dict" in trace and message.startswith("Error(s) in loading"):
        remedy = "Use the model and settings that it was trained with."
        reject(_resolved_path(cli), f"which does not match the model ({message[:400]})", remedy)


def reject_unreadable(path: str, cause: str) -> NoReturn:
    """Raise an ``InputError`` for a checkpoint that has the right format but fails to load."""
    if unsafe := UNSAFE_CLASS.search(cause):
        reject(path, f"which holds {unsafe[1]} and cannot be loaded safely", TRUST)
    remedy = "Check the path, or use an earlier checkpoint."
    reject(path, f"which cannot be loaded ({cause.partition('. ')[0][:200]})", remedy)


def reject_unsafe_download(url: str) -> None:
    """Download a checkpoint into torch's cache, from which Lightning takes it, and raise if it could run code."""
    try:
        read_checkpoint(TorchCheckpointIO(), url, weights_only=True)
    except Exception as error:  # the type depends on the byte at which torch gives up
        reject_unreadable(url, " ".join(str(error).split()))


def _resolved_path(cli: LightningCLI) -> str:
    """Return the file behind a name such as ``last``, even if only a forked rank has resolved it."""
    given = config_value(cli, "ckpt_path")
    command = TrainerFn(cli.subcommand)
    return str(cli.trainer.ckpt_path or resolve_checkpoint_path(cli.trainer, command, given))
