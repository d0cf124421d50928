"""Compare the weights of all ranks by fingerprints, at the start and during training."""

from __future__ import annotations

from collections.abc import Collection, Sequence, Set
from itertools import zip_longest

import torch
from lightning.fabric.utilities.apply_func import move_data_to_device
from lightning.pytorch.utilities import rank_zero_warn
from torch import Tensor
from torch.distributed.utils import _sync_module_states
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd._tensors.shards import is_sharded
from lightning_sgd.functional.distributed.flat_buffers import FlatBuffers
from lightning_sgd.functional.robust.robust_statistics import majority
from lightning_sgd.strategies._comm.agreed_rows import AgreedRows, bytes_of
from lightning_sgd.strategies._comm.all_to_all import UNKNOWN, AllToAll
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.failures import ExchangeError
from lightning_sgd.strategies._comm.fingerprints import (
    fingerprint,
    layout,
    short_hash,
    weights_fingerprint,
)
from lightning_sgd.strategies._comm.objects import broadcast
from lightning_sgd.strategies._weights.buffers import from_bytes
from lightning_sgd.strategies._weights.hook_edits import refuse_sparse
from lightning_sgd.strategies._weights.parameters import copy_all_

MAX_LAYOUT_BYTES = 2**24
"""Largest list of names and shapes that a rank sends when the models differ: 100,000 tensors."""


BUCKET_BYTES = 2**25
"""Size of the buckets in which weights are broadcast."""

_BACKEND_DTYPES = (
    torch.float64,
    torch.float32,
    torch.float16,
    torch.bfloat16,
    torch.int64,
    torch.uint8,
)
"""Common dtypes that gloo and NCCL broadcast; others, such as int16 and float8, are sent as bytes."""


def start_equal(
    exchange: Collectives, module: torch.nn.Module, restored: Set[str] | None, *, verify: bool
) -> None:
    """Give all ranks the same weights, or only ``verify`` that; ``restored`` names those of a resumed run."""
    state = [*module.named_parameters(), *module.named_buffers()]
    verify_equal_layouts(exchange, state)
    if restored is None:
        (verify_equal_weights if verify else broadcast_weights)(exchange, module)
        return
    # Each rank keeps what it has loaded. A frozen base that the checkpoint omits is treated as in a new run.
    verify_trainable(exchange, module, [tensor for _, tensor in state if tensor.requires_grad])
    omitted = {name for name, p in module.named_parameters() if not p.requires_grad} - restored
    if omitted and not verify:
        broadcast_weights(exchange, module, keep=dict(state).keys() - omitted)


def equalize_parameters(exchange: Collectives, module: torch.nn.Module, *, verify: bool) -> None:
    """Give all ranks the same parameters, or only ``verify`` that; buffers stay as they are."""
    if not exchange.differing(list(module.parameters()), 0):
        return
    if verify:
        verify_equal_weights(exchange, module)
    broadcast_weights(exchange, module, keep=[name for name, _ in module.named_buffers()])


def verify_trainable(
    exchange: Collectives | None, module: torch.nn.Module, tensors: Sequence[Tensor]
) -> None:
    """Raise unless all ranks pass the same parameters."""
    if exchange is not None:
        names = {id(param): name for name, param in module.named_parameters()}
        verify_equal_layouts(exchange, [(names.get(id(x), "?"), x) for x in tensors])


def broadcast_weights(
    exchange: Collectives, module: torch.nn.Module, keep: Collection[str] = ()
) -> None:
    """Copy rank 0's parameters and buffers, except those named in ``keep``, to all ranks.

    Tensors that are identical already, such as pretrained weights, are not sent. Shards come from the first replica.
    """
    named = [*module.named_parameters(), *module.named_buffers()]
    differing = set(exchange.differing([tensor for _, tensor in named], 0))
    skipped = {name for name, tensor in named if tensor not in differing}
    skipped.update(keep, getattr(module, "_ddp_params_and_buffers_to_ignore", ()))
    refuse_sparse((tensor for name, tensor in named if name not in skipped), dict(named))
    for name, tensor in named:
        if is_sharded(tensor) and name not in skipped:
            flat = FlatBuffers([tensor])
            flat.pack()
            exchange.peers.broadcast(flat, Purpose.WEIGHTS, 0)
            flat.unpack()
            skipped.add(name)
        elif tensor.dtype not in _BACKEND_DTYPES and name not in skipped:
            exchange.broadcast_(tensor, Purpose.WEIGHTS, 0)
            skipped.add(name)
    _sync_module_states(module, exchange.group, BUCKET_BYTES, 0, skipped)


def verify_equal_weights(exchange: Collectives, module: torch.nn.Module) -> None:
    """Raise if ranks start from different parameters or buffers, by a few bytes each."""
    state = [value for value in module.state_dict().values() if isinstance(value, Tensor)]
    of_shards = torch.tensor(
        exchange.checksums([tensor for tensor in state if is_sharded(tensor)]), dtype=torch.int64
    )
    mine = fingerprint([*(tensor for tensor in state if not is_sharded(tensor)), of_shards])
    prints = exchange.gather_numbers([mine])
    others = [rank for rank, print_ in enumerate(prints) if print_ != prints[0]]
    remedy = (
        "Call `seed_everything` before initializing the model, or set initial_weights='broadcast'."
    )
    got = Words(f"different weights on ranks {others}")
    expect(not others, "initial_weights", "the same on all ranks", got, remedy)


def verify_equal_layouts(exchange: Collectives, named: Sequence[tuple[str, Tensor]]) -> None:
    """Raise if ranks have tensors of other names, shapes, types or order, whose elements would be mixed up."""
    prints = exchange.gather_numbers([layout(named)])
    others = [rank for rank, print_ in enumerate(prints) if print_ != prints[0]]
    if not others:
        return
    mine = "\n".join(f"{name} {tuple(tensor.shape)} {tensor.dtype}" for name, tensor in named)
    layouts = [text.split("\n") for text in exchange.gather_texts(mine, MAX_LAYOUT_BYTES)]
    pairs = zip_longest(layouts[0], layouts[others[0]], fillvalue="nothing")
    # None where the texts are cut before the first difference, or a rank lied about its hash.
    here, there = next(((a, b) for a, b in pairs if a != b), ("the same", "something else"))
    remedy = "Use the same settings, order and precision, and freeze the same layers on every rank."
    got = Words(f"a mismatch on ranks {others}: {there} on rank {others[0]}, {here} on rank 0")
    expect(False, "model", "identical in structure on all ranks", got, remedy)


def agree_on_weights(
    exchange: AllToAll,
    module: torch.nn.Module,
    optimizers: Sequence[Optimizer],
    step: int,
) -> list[int]:
    """Compare the weights of all ranks, and give those of the majority to the others.

    Args:
        exchange: Connects all ranks, which must call this together.

    Returns:
        Ranks that had other weights than the majority.

    Raises:
        ExchangeError: If no weights have a majority.
    """
    prints = exchange.gather_hashes(weights_fingerprint(module), Purpose.WEIGHTS, step)
    usual = majority(prints)
    diverged = [rank for rank, number in enumerate(prints) if number not in (usual, UNKNOWN)]
    advice = _advice(exchange, optimizers, step) if usual is None or diverged else ""
    if usual is None:
        raise ExchangeError(
            f"The ranks have different weights after step {step}, and no majority agrees. Resume from the last "
            f"checkpoint. {advice}"
        )
    if diverged:
        rank_zero_warn(
            f"Ranks {diverged} diverged from the majority after step {step} and were reset to its weights. {advice}"
        )
        if isinstance(exchange, AgreedRows):
            _copy_usual(exchange, module, optimizers, step)
        else:
            _copy_from(exchange, prints.index(usual), module, optimizers)
    return diverged


def _advice(exchange: AllToAll, optimizers: Sequence[Optimizer], step: int) -> str:
    """Name the likely cause of different weights; all ranks call this together."""
    rates = [float(group.get("lr") or 0) for each in optimizers for group in each.param_groups]
    prints = exchange.gather_hashes(short_hash(str(rates).encode()), Purpose.WEIGHTS, step)
    if len(set(prints) - {UNKNOWN}) > 1:
        return (
            "The ranks have different learning rates: log the metric that a scheduler monitors with `sync_dist=True`, "
            "and set the same rate on all ranks."
        )
    return (
        "Check for hooks that change weights on some ranks only, for steps of an optimizer that is not the Trainer's, "
        "and the memory, hardware and library versions."
    )


def _copy_from(
    exchange: AllToAll,
    source: int,
    module: torch.nn.Module,
    optimizers: Sequence[Optimizer],
) -> None:
    params = [param.detach() for param in module.parameters()]
    mine = {"params": params, "optimizers": [optimizer.state_dict() for optimizer in optimizers]}
    cpu = torch.device("cpu")
    # Not on the default group, where a collective of a metric may still be pending.
    theirs = broadcast(move_data_to_device(mine, cpu), source, cpu, group=exchange.objects)
    if exchange.rank == source:
        return
    copy_all_(params, theirs["params"])
    for optimizer, state in zip(optimizers, theirs["optimizers"], strict=True):
        optimizer.load_state_dict(state)


def _copy_usual(
    exchange: AgreedRows, module: torch.nn.Module, optimizers: Sequence[Optimizer], step: int
) -> None:
    """Take over the weights and optimizer states that most ranks have, where no single rank is trusted."""
    states = [
        optimizer.state_dict()["state"] for optimizer in optimizers
    ]  # holds the tensors themselves
    leaves = [leaf for leaf in tree_leaves(states) if isinstance(leaf, Tensor)]
    tensors = [param.detach() for param in module.parameters()] + leaves
    same = layout(("", tensor) for tensor in tensors)
    rows = exchange.gather_rows(
        torch.cat(list(map(bytes_of, tensors))), Purpose.WEIGHTS, step, same
    )
    prints = [fingerprint([row]) for row in rows]
    usual = majority(prints)
    if usual is None:
        raise ExchangeError(
            f"The optimizers of the ranks have different states after step {step}, and no majority agrees. Resume "
            "from the last checkpoint."
        )
    copy_all_(tensors, from_bytes(rows[prints.index(usual)], tensors))
