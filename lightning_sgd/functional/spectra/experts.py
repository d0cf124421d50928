"""Mixture-of-experts layers that stack the weights of all experts in one tensor of shape (experts, m, n)."""

from __future__ import annotations

import re
from collections.abc import Sequence

import torch.distributed as dist
from torch import Tensor

from lightning_sgd._tensors.shards import full_tensor, is_sharded, local_part

# An index after the name, as in `experts.3.conv.weight`, means that each expert is a module of its own.
_STACK = re.compile(r"(expert|moe)(?!.*\.\d+\.)", re.IGNORECASE)


def expert_suffixes(name: str, shape: Sequence[int]) -> tuple[str, ...]:
    """Return a suffix per expert if name and shape are those of a stack, and otherwise none.

    Example:
        >>> expert_suffixes("mlp.experts.up_proj", (2, 64, 48)), expert_suffixes("conv.weight", (2, 64, 3))
        (('.expert0', '.expert1'), ())
    """
    is_stack = len(shape) == 3 and _STACK.search(name)
    return tuple(f".expert{index}" for index in range(shape[0])) if is_stack else ()


def as_matrices(name: str, weight: Tensor) -> list[tuple[str, Tensor]]:
    """Return one named matrix per expert, or else the weight with all dimensions but the first flattened."""
    suffixes = expert_suffixes(name, weight.shape)
    experts = [(name + suffix, weight[index]) for index, suffix in enumerate(suffixes)]
    return experts or [(name, weight.flatten(1))]


def read_expert(stack: Tensor, index: int) -> Tensor:
    """Return the matrix of one expert; a collective if the stack is sharded, which sends only that matrix."""
    if not is_sharded(stack):
        return stack[index]
    mesh = stack.device_mesh  # type: ignore[attr-defined]  # a DTensor
    *replicated, last = stack.placements  # type: ignore[attr-defined]  # a DTensor
    if not (last.is_shard(0) and all(each.is_replicate() for each in replicated)):
        return full_tensor(stack)[index]
    dim = mesh.ndim - 1
    local = local_part(stack)
    owner, position = divmod(index, -(-len(stack) // mesh.size(dim)))
    is_own = mesh.get_local_rank(dim) == owner
    matrix = local[position].contiguous() if is_own else local.new_empty(stack.shape[1:])
    dist.broadcast(matrix, group=mesh.get_group(dim), group_src=owner)
    return matrix
