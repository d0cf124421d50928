"""Average gradients as DDP does: inside a replica, and between the replicas during the warm-up."""

from __future__ import annotations

import torch

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd._tensors.devices import upload
from lightning_sgd.functional.distributed.flat_buffers import FlatBuffers
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.finite_means import NonFiniteError, count
from lightning_sgd.strategies._comm.replica_groups import ReplicaGroup
from lightning_sgd.strategies._core.step import Phase, Step
from lightning_sgd.strategies._weights.parameters import OptimizerParameters


@torch.no_grad()
def average_inside(inside: ReplicaGroup, replica: OptimizerParameters) -> None:
    """Average the gradients of a replica's ranks, as DDP does with ``find_unused_parameters``."""
    params = replica.tensors
    step = replica.num_steps
    remedy = "Set sparse=False in the embedding, or ranks_per_replica=1."
    dense = not any(p.grad is not None and p.grad.is_sparse for p in params)
    expect(dense, "gradients", "dense inside a replica", Words("a sparse one"), remedy)
    used = inside.any_of([param.grad is not None for param in params], step)
    for param, is_used in zip(params, used, strict=True):
        if is_used and param.grad is None:
            param.grad = torch.zeros_like(param)
    inside.mean_([p.grad for p in params if p.grad is not None], Purpose.GRADIENTS, step)


@torch.no_grad()
def average_gradients(exchange: Collectives, replica: OptimizerParameters, step: Step) -> None:
    """Average the gradients of all replicas, as DDP does, during the warm-up.

    A missing gradient counts as zero, unless it is missing on all ranks; then it stays missing.
    """
    params = replica.tensors
    if not params:
        return
    remedy = "Set sparse=False in the embedding, or warmup_steps=0."
    dense = not any(p.grad is not None and p.grad.is_sparse for p in params)
    expect(dense, "gradients", "dense during the warm-up", Words("a sparse one"), remedy)
    used = upload(torch.tensor([float(p.grad is not None) for p in params]), params[0].device)
    gradients = [torch.zeros_like(p) if p.grad is None else p.grad for p in params]
    flat = FlatBuffers([*gradients, used])
    flat.pack()
    try:
        exchange.all_reduce_mean(flat, Purpose.GRADIENTS, replica.num_steps)
    except NonFiniteError as error:  # a GradScaler or a hook may still discard these gradients
        replica.flat.pack()

        def undo_unless_finite(_: object, cause: Exception = error) -> bool:
            kept = replica.flat
            if count(kept.tensors, [torch.isfinite]) != count(kept.views, [torch.isfinite]):
                kept.unpack()
                raise cause
            return True

        step.join(Phase.AFTER_UPDATE, undo_unless_finite, replica)
    flat.unpack()
    if any(p.grad is None for p in params):
        for param, gradient, share in zip(params, gradients, used.tolist(), strict=True):
            param.grad = gradient if share else None
