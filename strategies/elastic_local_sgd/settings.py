"""A replica's place in the job, what it must have in common with the others, and where it writes."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from lightning.pytorch.callbacks import ModelCheckpoint, OnExceptionCheckpoint
from lightning.pytorch.utilities.combined_loader import CombinedLoader
from lightning.pytorch.utilities.signature_utils import is_param_in_hook_signature
from torch.nn.parameter import is_lazy
from torch.utils.data import DistributedSampler

from lightning_sgd._inputs.validation import Words, expect, expect_whole, is_whole
from lightning_sgd._lightning.modules import rename_logger
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._run.folders import FILE_LOGGERS
from lightning_sgd.strategies._comm.fingerprints import layout
from lightning_sgd.strategies._guards.requirements import RUN_ONE_BATCH
from lightning_sgd.strategies.elastic_local_sgd.addresses import listen_on
from lightning_sgd.strategies.elastic_local_sgd.events import NAME
from lightning_sgd.strategies.elastic_local_sgd.lighthouse import expect_url, import_torchft

if TYPE_CHECKING:
    from lightning.pytorch import Trainer
    from torch.optim import Optimizer

VARIABLES = {
    "lighthouse": "TORCHFT_LIGHTHOUSE",
    "replica_id": "REPLICA_GROUP_ID",
    "num_replicas": "NUM_REPLICA_GROUPS",
}
"""The environment variables that stand in for arguments, as in torchft's launchers."""

HANG_SECONDS = 60.0
"""As the default join timeout of the lighthouse."""

IMPLEMENTATION = ("foreach", "fused", "capturable")
"""Settings of an optimizer that may differ with the hardware."""


@dataclass(frozen=True)
class Membership:
    """The arguments of the strategy that concern the other replicas."""

    lighthouse: str
    replica_id: int
    num_replicas: int
    min_replicas: int
    timeout: timedelta
    exchange_timeout: timedelta
    startup_timeout: timedelta
    address: str | None

    @property
    def hang_seconds(self) -> float:
        """How long a replica may run no batch before it pauses its heartbeats."""
        # The lighthouse drops a hung minority by itself, but forms no quorum while half of its replicas hang.
        needs_pause = 2 * self.min_replicas <= self.num_replicas
        return min(self.timeout.total_seconds() / 4, HANG_SECONDS if needs_pause else math.inf)


def check_membership(given: dict[str, Any]) -> None:
    """Raise if a field of :class:`Membership` is out of range; ``None`` is resolved later."""
    for name, least in (("replica_id", 0), ("num_replicas", 1), ("min_replicas", 1)):
        if given[name] is not None:
            expect_whole(given[name], least, name, "Replicas are numbered from 0.")
    if (total := given["num_replicas"]) is not None:
        index = given["replica_id"] or 0
        least = given["min_replicas"] or 1
        remedy = "Replicas are numbered from 0."
        expect(index < total, "replica_id", f"below `num_replicas`, {total}", index, remedy)
        remedy = "Omit it for a majority."
        expect(least <= total, "min_replicas", f"at most `num_replicas`, {total}", least, remedy)
    if given["lighthouse"] is not None:
        expect_url(given["lighthouse"])
    for name in ("exchange_timeout", "startup_timeout"):
        is_long = isinstance(given[name], timedelta) and given[name] > timedelta(0)
        remedy = "For example, pass datetime.timedelta(seconds=30), or '0:00:30' with its quotes."
        expect(is_long, name, "a timedelta above 0", given[name], remedy)


def resolve_membership(given: dict[str, Any]) -> Membership:
    """Complete the arguments from the environment, and check that this host can join."""
    values = dict(given)
    for name, variable in VARIABLES.items():
        if values[name] is None and (text := os.environ.get(variable)):
            is_count = name != "lighthouse"
            remedy = f"It is the default of `{name}`."
            expect(not is_count or text.isdecimal(), variable, "an integer", text, remedy)
            values[name] = int(text) if is_count else text
    check_membership(values)
    if values["num_replicas"] == 1:
        return Membership(**values | {"lighthouse": "", "replica_id": 0, "min_replicas": 1})
    for name, variable in reversed(VARIABLES.items()):
        remedy = f"Pass it to {NAME}, or set the environment variable {variable}."
        expect(values[name] is not None, name, "set", None, remedy)
    import_torchft()
    if values["address"] is not None:
        _expect_own(values["address"])
    majority = values["num_replicas"] // 2 + 1
    return Membership(**values | {"min_replicas": values["min_replicas"] or majority})


def _expect_own(address: str) -> None:
    try:
        with listen_on(address) as listener:
            is_own = listener.getsockname()[0] not in ("0.0.0.0", "::")  # noqa: S104  # rejected
    except OSError:
        is_own = False
    remedy = "Omit it to use the address that routes to the lighthouse."
    expect(is_own, "address", "an address of this host", address, remedy)


def check_module(trainer: Trainer, optimizers: list[Optimizer]) -> None:
    """Raise if a replica could not take over the position of another."""
    remedy = "Use one optimizer with several parameter groups, or LocalSGDStrategy."
    count = len(optimizers)
    expect(
        count == 1, "configure_optimizers", f"limited to one optimizer with {NAME}", count, remedy
    )
    lazy = [name for name, x in trainer.lightning_module.named_parameters() if is_lazy(x)]
    expect(not lazy, "model", f"without lazy parameters with {NAME}", lazy[:3], RUN_ONE_BATCH)
    step = trainer.lightning_module.training_step
    expect(
        not is_param_in_hook_signature(step, "dataloader_iter", explicit=True),
        "training_step",
        f"given a batch with {NAME}",
        Words("one that takes an iterator"),
        "Write `training_step(self, batch, batch_idx)`.",
    )


def check_samplers(trainer: Trainer, shards: dict[str, int]) -> None:
    """Raise if a sampler shards the training data among the ranks of this replica only."""
    for loader in CombinedLoader(trainer.train_dataloader).flattened:
        sampler = getattr(getattr(loader, "batch_sampler", None), "sampler", None)
        if sampler is None:
            sampler = getattr(loader, "sampler", None)
        if isinstance(sampler, DistributedSampler):
            got = {"num_replicas": sampler.num_replicas, "rank": sampler.rank}
            remedy = "Let Lightning add it, or pass it `**trainer.distributed_sampler_kwargs`."
            expect(got == shards, "DistributedSampler", f"created with {shards}", got, remedy)


def describe_run(trainer: Trainer, optimizer: Optimizer) -> dict[str, object]:
    """Return the settings outside of the strategy that replicas must share, before a checkpoint changes them."""
    module = trainer.lightning_module
    count = sum(param.numel() for param in module.parameters())
    shapes = layout([*module.named_parameters(), *module.named_buffers()])
    run: dict[str, object] = {
        "model": f"{type(module).__name__} with {count:,} parameters (layout {shapes % 16**8:08x})",
        **describe_object("optimizer", optimizer, optimizer.defaults),
        "accumulate_grad_batches": trainer.accumulate_grad_batches,
        "max_steps": trainer.max_steps,
        "max_epochs": trainer.max_epochs,
        "precision": trainer.precision,
        "gradient_clip_val": trainer.gradient_clip_val,
        # It shuffles the data, whose shards would overlap otherwise.
        "seed_everything": os.environ.get("PL_GLOBAL_SEED"),
    }
    for index, config in enumerate(trainer.lr_scheduler_configs):
        name = f"lr_scheduler{index or ''}"
        run |= describe_object(name, config.scheduler, config.scheduler.state_dict())
    return run


def describe_object(name: str, thing: object, values: Mapping[str, Any]) -> dict[str, object]:
    """Return the class of an optimizer or scheduler, and those of its values that can change a result."""
    return {name: type(thing).__name__} | {
        f"{name}.{key}": value
        for key, value in values.items()
        if _is_plain(value) and not key.startswith("_") and key not in IMPLEMENTATION
    }


def _is_plain(value: object) -> bool:
    if isinstance(value, tuple):
        return all(map(_is_plain, value))
    return isinstance(value, (bool, int, float, str))


def separate_outputs(trainer: Trainer, replica_id: int) -> None:
    """Give this replica its own log folder and checkpoint names, since all may write to one file system."""
    folder = f"replica_{replica_id}"
    suffix = f"-replica{replica_id}"
    for logger in trainer.loggers:
        if is_instance(logger, FILE_LOGGERS) and not logger.name.endswith(folder):
            # A new version for each start: a restarted replica must not overwrite its earlier log.
            version = None if is_whole(logger.version) else str(logger.version)
            rename_logger(logger, "/".join(filter(None, (logger.name, version, folder))))
    for callback in trainer.checkpoint_callbacks:
        if is_instance(callback, OnExceptionCheckpoint):
            callback.filename = callback.filename.removesuffix(suffix) + suffix
        elif is_instance(callback, ModelCheckpoint):
            name = callback.filename or callback.CHECKPOINT_JOIN_CHAR.join(["{epoch}", "{step}"])
            callback.filename = name.removesuffix(suffix) + suffix
            callback.CHECKPOINT_NAME_LAST = (
                callback.CHECKPOINT_NAME_LAST.removesuffix(suffix) + suffix
            )
