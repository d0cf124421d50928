"""Refuse before training what strategies without a wrapper cannot be combined with."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import timedelta
from inspect import signature, unwrap
from typing import TypeVar

import torch
import torch.distributed as dist
from lightning.pytorch.strategies import DDPStrategy
from torch.nn import Parameter, SyncBatchNorm
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.parameter import is_lazy

from lightning_sgd._inputs.validation import Words, expect, expect_whole, warn_no_effect
from lightning_sgd._lightning.plugins import syncs_batchnorm
from lightning_sgd.functional.distributed.outer_optimizer import MakeOptimizer
from lightning_sgd.strategies._weights.parameters import OptimizerParameters

ReplicaT = TypeVar("ReplicaT", bound=OptimizerParameters)

# By name: importing them takes longer than importing this package.
WRAPPERS = ("FullyShardedDataParallel", "DistributedDataParallel", "DeepSpeedEngine")
OPTIMIZERS = ("PostLocalSGDOptimizer", "ZeroRedundancyOptimizer", "DistributedOptimizer")

ELEMENTWISE = (
    torch.optim.SGD,
    torch.optim.Adam,
    torch.optim.AdamW,
    torch.optim.NAdam,
    torch.optim.RAdam,
    torch.optim.Adamax,
    torch.optim.Adagrad,
    torch.optim.Adadelta,
    torch.optim.RMSprop,
    torch.optim.Rprop,
    torch.optim.ASGD,
)
"""Optimizers of torch that treat every element alone."""

ONE_GRADIENT = (
    "Ranks that evaluate it a different number of times would hang. Use an optimizer such as SGD or Adam, or "
    "DDPStrategy."
)

RUN_ONE_BATCH = "Run one batch through the module in its constructor, under `torch.no_grad()`."

_REMEDIES = {
    "find_unused_parameters skip_all_reduce_unused_params": "Remove it: unused parameters need no flag.",
    "broadcast_buffers forward_sync_buffers": (
        "Remove it. Where the strategy offers it, `buffers='local'` replaces False."
    ),
    "init_sync": "Remove it: only initial weights that differ between ranks are sent.",
    "accelerator parallel_devices device_ids output_device": "Set the Trainer's `accelerator` and `devices` instead.",
    "cluster_environment checkpoint_io precision_plugin": "Pass it in the Trainer's `plugins` instead.",
    "mixed_precision": "Set the Trainer's `precision` instead.",
    "ddp_comm_hook ddp_comm_state ddp_comm_wrapper": "Remove it, and set `compression` where the strategy offers it.",
    "model_averaging_period": "Use the `period` of LocalSGDStrategy instead.",
    "process_group process_group_backend device_mesh": "Remove it: the strategy creates its process groups.",
}
DDP_ARGUMENTS = dict.fromkeys(
    signature(torch.nn.parallel.DistributedDataParallel).parameters,
    "Remove it: it configures DistributedDataParallel, which this strategy does not use.",
) | {name: remedy for names, remedy in _REMEDIES.items() for name in names.split()}


def expect_waiting_times(timeout: timedelta, sigterm_every_n_batches: int | None) -> None:
    """Raise unless the timeout is positive, and the interval a non-negative integer or ``None``."""
    remedy = "For example, pass datetime.timedelta(minutes=30), or '0:30:00' with its quotes."
    is_long = isinstance(timeout, timedelta) and timeout > timedelta(0)
    expect(is_long, "timeout", "a timedelta above 0", timeout, remedy)
    remedy = "Use 1 to keep the ranks within two steps, or 0 to let each stop alone."
    if sigterm_every_n_batches is not None:
        expect_whole(sigterm_every_n_batches, 0, "sigterm_every_n_batches", remedy)


def refuse_sync_batchnorm(strategy: DDPStrategy, module: torch.nn.Module, why: str) -> None:
    """Raise if layers would exchange their batch statistics."""
    norms = [part for part in module.modules() if isinstance(part, _BatchNorm)]
    expected = f"False with {type(strategy).__name__}"
    remedy = f"Remove it from the Trainer. {why}"
    expect(not (norms and syncs_batchnorm(strategy)), "sync_batchnorm", expected, True, remedy)
    is_local = not any(isinstance(norm, SyncBatchNorm) for norm in norms)
    remedy = f"Remove `convert_sync_batchnorm`, or use plain batch norm layers. {why}"
    expect(is_local, "sync_batchnorm", expected, Words("SyncBatchNorm layers"), remedy)


def refuse_unsupported(strategy: DDPStrategy, takes_shards: bool) -> None:
    """Raise if module, optimizers or trainer communicate by themselves, or steps take several gradients."""
    name = type(strategy).__name__
    module = strategy.lightning_module
    assert module is not None
    wrapped = _named(module.modules(), WRAPPERS)
    remedy = f"{name} needs every rank to hold the whole module, unwrapped."
    expect(not wrapped, "model", "a plain module", wrapped, remedy)
    lazy = [key for key, tensor in _named_tensors(module) if is_lazy(tensor)]
    expected = "without lazy parameters when training on several ranks"
    expect(not lazy or strategy.world_size == 1, "model", expected, lazy[:3], RUN_ONE_BATCH)
    sharded = _named(module.parameters(), ("DTensor",))
    remedy = (
        f"{remedy} LocalSGDStrategy, OverlapLocalSGDStrategy and GossipPGAStrategy support FSDP2."
    )
    expect(takes_shards or not sharded, "model", "made of plain tensors", sharded[:3], remedy)
    is_scaled = getattr(strategy.precision_plugin, "scaler", None) is not None
    remedy = "Use 'bf16-mixed': each rank would check only its own shards for overflows."
    expect(
        not (sharded and is_scaled),
        "precision",
        "without a GradScaler under FSDP2",
        "16-mixed",
        remedy,
    )
    distributed = _named(strategy.optimizers, OPTIMIZERS)
    remedy = "Return the wrapped optimizer; the strategy handles communication."
    expect(
        not distributed, "configure_optimizers", "limited to plain optimizers", distributed, remedy
    )
    # A line search evaluates the closure as often as the data of a rank demand.
    repeated = [o for o in strategy.optimizers if isinstance(o, torch.optim.LBFGS)]
    got = Words(", ".join(type(optimizer).__name__ for optimizer in repeated))
    expected = f"limited to optimizers that evaluate their closure once per step with {name}"
    expect(not repeated, "configure_optimizers", expected, got, ONE_GRADIENT)


def refuse_unattached(strategy: DDPStrategy, *, has_gradients: bool = True) -> None:
    """Raise if the module is being trained, but the optimizers hold only foreign parameters without gradients."""
    assert strategy.lightning_module is not None
    params = set(strategy.lightning_module.parameters())
    held = (x for each in strategy.optimizers for g in each.param_groups for x in g["params"])
    is_used = any(x in params or x.grad is not None or not isinstance(x, Parameter) for x in held)
    expected = f"an optimizer of the module's parameters with {type(strategy).__name__}"
    remedy = "Create it in `configure_optimizers`: `configure_model` may replace the parameters, as `fully_shard` does."
    is_attached = is_used or all(
        x.grad is None if has_gradients else not x.requires_grad for x in params
    )
    expect(is_attached, "configure_optimizers", expected, Words("none that holds one"), remedy)


def replica_of(optimizer: torch.optim.Optimizer, replicas: Sequence[ReplicaT]) -> ReplicaT:
    """Return the replica of an optimizer, or raise if the trainer does not know it."""
    found = [replica for replica in replicas if replica.optimizer is optimizer]
    if not found:
        expected = "in `trainer.optimizers` when the batch starts"
        remedy = "Assign that list in a hook such as `on_train_epoch_start`."
        got = Words(f"another {type(optimizer).__name__}")
        expect(bool(found), "optimizer", expected, got, remedy)
    return found[0]


def refuse_second_gradient(optimizer: torch.optim.Optimizer) -> None:
    """Raise in an optimizer step that evaluates its closure once more."""
    got = Words(f"a second call of the closure by {type(optimizer).__name__}")
    expected = "limited to optimizers with one gradient per step"
    expect(False, "configure_optimizers", expected, got, ONE_GRADIENT)


def warn_of_unseen_steps(replicas: Sequence[OptimizerParameters], name: str) -> None:
    """Warn at the end of a run of weights that were updated without the ``step`` of any torch optimizer."""
    is_idle = not any(replica.num_steps for replica in replicas)
    for replica in replicas:
        has_moved = replica.optimizer.state or (is_idle and not replica.is_shared)
        if replica.num_steps == 0 and has_moved:
            warn_no_effect(
                f"{name} saw no step of optimizer {replica.index}. Call `step` of what `self.optimizers()` returns."
            )


def refuse_gloo_on_devices(strategy: DDPStrategy) -> None:
    """Raise if gloo would have to send tensors of a GPU from one rank to another, which crashes the process."""
    if strategy.num_nodes * strategy.num_processes > 1 and strategy.root_device.type != "cpu":
        backend = dist.get_backend() if dist.is_initialized() else strategy.process_group_backend
        expected = f"a backend that sends {strategy.root_device.type} tensors with {type(strategy).__name__}"
        remedy = "Omit it to use NCCL, or use LocalSGDStrategy, which works with gloo."
        expect(backend != "gloo", "process_group_backend", expected, backend, remedy)


def is_elementwise(optimizer: torch.optim.Optimizer) -> bool:
    """Tell whether an optimizer takes the step of one of ``ELEMENTWISE``."""
    # By the method: a subclass of Adam that has one of its own may take norms of layers. torch wraps it in others.
    return unwrap(type(optimizer).step) in {unwrap(each.step) for each in ELEMENTWISE}


def _named_tensors(module: torch.nn.Module) -> Iterable[tuple[str, torch.Tensor]]:
    yield from module.named_parameters()
    yield from module.named_buffers()


def _named(things: Iterable[object], names: Sequence[str]) -> list[str]:
    return [type(thing).__name__ for thing in things if type(thing).__name__ in names]


def refuse_outer_on_shards(make: MakeOptimizer) -> None:
    """Raise unless an outer optimizer gives the same result on shards as on full tensors."""
    optimizer = make([torch.zeros(1, requires_grad=True)])
    remedy = "It sees only this rank's shards. Use 'nesterov', 'adam' or another of torch's elementwise optimizers."
    got = Words(type(optimizer).__name__)
    expect(is_elementwise(optimizer), "outer_optimizer", "elementwise under FSDP2", got, remedy)
