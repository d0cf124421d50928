"""Group tensors by device and dtype, initialize their state and reject unsupported ones."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from operator import eq
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim.optimizer import Optimizer

from lightning_sgd._tensors.shards import is_flattened, is_sharded
from lightning_sgd.functional.optim.kernels import Lists
from lightning_sgd.optimizers._shards import local_gradients, local_parts


class TensorType(NamedTuple):
    """Device, type and alignment that the tensors of one list have in common.

    Attributes:
        aligned: Whether parameter, gradient and states share their strides. Fused kernels walk through memory and
            silently pair the wrong elements otherwise.
        grad_dtype: The dtype of the gradients, which ``Tensor.grad_dtype`` can make differ from ``dtype``.
    """

    device: torch.device
    dtype: torch.dtype
    grad_dtype: torch.dtype
    aligned: bool


def refuse_complex(params: Iterable[Tensor], name: str) -> None:
    """Reject complex parameters."""
    for param in params:
        if param.is_complex():
            raise ValueError(
                f"Expected `params` of {name} to be real, got {param.dtype}. "
                "Optimize `torch.view_as_real(parameter)` instead."
            )


def refuse_sharded(params: Iterable[Tensor], name: str, remedy: str) -> None:
    """Reject sharded parameters: a ``DTensor``, or part of an FSDP1 flat parameter."""
    for param in params:
        if is_sharded(param):
            raise ValueError(
                f"Expected `params` of {name} to be unsharded tensors, got a {type(param).__name__}. {remedy}"
            )
    refuse_flattened(params, name, remedy)


def refuse_flattened(params: Iterable[Tensor], name: str, remedy: str) -> None:
    """Reject parameters flattened by FSDP1, for update rules that need per-layer norms."""
    if any(map(is_flattened, params)):
        raise ValueError(
            f"Expected `params` of {name} to be per-layer tensors, got shards that FullyShardedDataParallel or "
            f"DeepSpeed has flattened. {remedy}"
        )


def refuse_sparse(params: Iterable[Tensor], name: str) -> None:
    """Reject sparse gradients."""
    if any(
        (grad := param.grad) is not None and grad.layout is not torch.strided for param in params
    ):
        raise ValueError(
            f"Expected gradients to be dense for {name}, got a sparse one. "
            "Use `sparse=False` in the embedding, or torch.optim.SparseAdam for it."
        )


def tensors_by_type(
    optimizer: Optimizer, group: dict[str, Any], *state_names: str
) -> dict[TensorType, tuple[list[Tensor], Lists]]:
    """Collect parameters with a gradient, their gradients and states, in lists that one kernel can take.

    States that do not exist yet are made, filled with zeros. Of sharded tensors the lists have the local parts, which
    share their memory.

    Args:
        optimizer: The owner of the states.
        group: One of its parameter groups.
        *state_names: Keys of per-parameter state tensors of the parameter's shape and dtype.

    Returns:
        For each type the parameters, which are the keys of the states, and the lists (params, grads, states of the
        first name, …).
    """
    params = [param for param in group["params"] if param.grad is not None]
    states = [optimizer.state[param] for param in params]
    for name in state_names:
        for param, state in zip(params, states, strict=True):
            if name not in state:
                # The parameter's strides, too: fused kernels need them equal.
                state[name] = torch.zeros_like(param, memory_format=torch.preserve_format)
            elif state[name].dtype != param.dtype or state[name].device != param.device:
                # ``module.to(…)`` converts parameters in place and knows nothing of the optimizer.
                state[name] = state[name].to(param.device, param.dtype)
    parts = (local_parts([state[name] for state in states]) for name in state_names)
    return _by_type(params, (local_parts(params), local_gradients(params), *parts))


def _by_type(owners: list[Tensor], lists: Lists) -> dict[TensorType, tuple[list[Tensor], Lists]]:
    """Split parallel lists by type; a single type, the usual case, needs no sorting tensor by tensor."""
    params, grads = lists[:2]
    # Compared one by one: thousands of tuples at a time would wake the garbage collector.
    aligned = all(
        all(map(eq, map(Tensor.stride, params), map(Tensor.stride, tensors)))
        for tensors in lists[1:]
    )
    types = {(p.device, p.dtype, grad.dtype) for p, grad in zip(params, grads, strict=True)}
    # Empty lists come here, too, and must give no type at all.
    if aligned and len(types) == 1:
        return {TensorType(*types.pop(), aligned=True): (owners, lists)}
    rows: dict[TensorType, list[tuple[Tensor, ...]]] = {}
    for owner, *row in zip(owners, *lists, strict=True):
        aligned = len({tensor.stride() for tensor in row}) == 1
        kind = TensorType(row[0].device, row[0].dtype, row[1].dtype, aligned)
        rows.setdefault(kind, []).append((owner, *row))
    by_type = {}
    for kind, found in rows.items():
        own, *sorted_lists = map(list, zip(*found, strict=True))
        by_type[kind] = own, tuple(sorted_lists)
    return by_type


def scalar_states(optimizer: Optimizer, params: list[Tensor], name: str) -> list[Tensor]:
    """Return one number per parameter, in single precision at least; zero where it does not exist yet."""
    states = [optimizer.state[param] for param in params]
    for param, state in zip(params, states, strict=True):
        if name not in state:
            state[name] = torch.zeros((), dtype=scalar_dtype(param), device=param.device)
    return [state[name] for state in states]


def scalar_buffer(optimizer: Optimizer, params: list[Tensor], name: str) -> Tensor:
    """Return :func:`scalar_states` as one tensor, of which the states are views: to change it is to change them.

    States that are not yet, or no longer, neighbours in memory are moved.
    """
    values = scalar_states(optimizer, params, name)
    # torch knows of a view which tensor it is a part of, under a private name; a view that was replaced has another
    # base.
    buffer = values[0]._base
    dtype = scalar_dtype(params[0])
    device = params[0].device
    if (
        # In a compiled step places in memory are not known, and the copy costs next to nothing.
        not torch.compiler.is_compiling()
        and buffer is not None
        and buffer.shape == (len(values),)
        and (buffer.dtype, buffer.device) == (dtype, device)
        and all(v._base is buffer and v.storage_offset() == i for i, v in enumerate(values))
    ):
        return buffer
    # Converted where ``module.to(…)`` has converted the parameters.
    buffer = torch.stack([value.to(device, dtype) for value in values])
    for param, value in zip(params, buffer.unbind(), strict=True):
        optimizer.state[param][name] = value
    return buffer


def scalar_dtype(param: Tensor) -> torch.dtype:
    """Return the dtype of a parameter's scalar state: its own dtype, but at least float32.

    Example:
        >>> scalar_dtype(torch.zeros(1, dtype=torch.bfloat16))
        torch.float32
    """
    return torch.promote_types(param.dtype, torch.float32)


def restore_scalar_states(optimizer: Optimizer, state_dict: Mapping[str, Any], *names: str) -> None:
    """Restore the precision of scalar state, which ``Optimizer.load_state_dict`` casts to the parameter's dtype."""
    for param, name, saved in _saved_states(optimizer, state_dict, names):
        # As numbers of Python, too: tools that convert checkpoints write some numbers so.
        number = torch.as_tensor(saved)
        optimizer.state[param][name] = number.to(param.device, scalar_dtype(param)).clone()


def restore_wide_states(optimizer: Optimizer, state_dict: Mapping[str, Any], *names: str) -> None:
    """Undo the same for states that have a type of their own, whatever the type of the parameter."""
    for param, name, saved in _saved_states(optimizer, state_dict, names):
        if optimizer.state[param][name].dtype != saved.dtype:
            optimizer.state[param][name] = saved.to(param.device, copy=True)


def _saved_states(
    optimizer: Optimizer, state_dict: Mapping[str, Any], names: Iterable[str]
) -> Iterator[tuple[Tensor, str, Any]]:
    saved_ids = chain.from_iterable(group["params"] for group in state_dict["param_groups"])
    params = chain.from_iterable(group["params"] for group in optimizer.param_groups)
    for saved_id, param in zip(saved_ids, params, strict=True):
        saved = state_dict["state"].get(saved_id, {})
        for name in set(names) & set(saved):
            yield param, name, saved[name]
