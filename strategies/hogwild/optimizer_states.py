"""State of optimizers that processes share: created before the first step, so that all write to the same."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import torch
from torch import Tensor
from torch.optim import SGD, Adagrad, Adam, Optimizer

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd.strategies.hogwild.shared_memory import SharedFile, view_like

if TYPE_CHECKING:
    from pathlib import Path


class InitialStates:
    """The state that optimizers would create in a parameter's first step, reserved in shared memory.

    It starts as zeros, so each rank can adopt it without waiting for the others, and that of a frozen parameter takes
    no memory. ``step`` is shared too: Adam's bias correction must count the gradients of all processes.

    Zeros are wrong for SGD with dampening, which does not dampen the first gradient. There the first rank to step a
    parameter lets the optimizer create the buffer, and then shares it.

    Raises:
        ValueError: If an optimizer is not SGD, Adam, AdamW or Adagrad, or is fused SGD with dampening.
    """

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        for optimizer in optimizers:
            _expect_supported(optimizer)
        self._entries = [
            (optimizer, param, key, like)
            for optimizer in optimizers
            for group in optimizer.param_groups
            for param in group["params"]
            for key, like in _first_state(optimizer, group, param)
            if param.numel() and optimizer.state.get(param, {}).get(key) is None
        ]
        groups = (group for optimizer in optimizers for group in optimizer.param_groups)
        self._dampened = {p for group in groups if group.get("dampening") for p in group["params"]}
        self._reserved: dict[int, torch.UntypedStorage] = {}
        self._adopted: list[Tensor] = []

    @property
    def num_bytes(self) -> int:
        """Size of the state of the parameters that are trainable now."""
        return sum(like.nbytes for _, param, _, like in self._entries if param.requires_grad)

    def share(self, path: Path) -> None:
        """Reserve the state in a file that all ranks open."""
        sizes = [like.nbytes for *_, like in self._entries]
        # The last region has a flag for each entry, and must not be empty.
        self._file = SharedFile(path, [*sizes, len(sizes) + 1])
        *regions, self._is_initialized = self._file.map()
        self._reserved = dict(enumerate(regions))
        self.adopt()

    def adopt(self) -> None:
        """Give the optimizers the state of parameters that have become trainable; call before and after each step."""
        for index in list(self._reserved):
            optimizer, param, key, like = self._entries[index]
            if param in self._dampened:
                created = optimizer.state.get(param, {}).get(key)
                is_due = created is not None or bool(self._is_initialized[index])
            else:
                created, is_due = None, param.requires_grad or param.grad is not None
            if not is_due:
                continue
            self._file.allocate(index)
            optimizer.state[param][key] = state = view_like(like, self._reserved.pop(index))
            self._adopted.append(state)
            if created is not None:
                # `to_dense`: a sparse gradient creates a sparse buffer.
                state.copy_(created.to_dense())
                self._is_initialized[index] = 1

    def detach(self) -> None:
        """Give this rank private copies."""
        for state in self._adopted:
            state.data = state.clone()


def existing_states(optimizers: Sequence[Optimizer]) -> list[Tensor]:
    """List the state that a checkpoint or a constructor has created, in the order of the parameters."""
    return [
        value
        for optimizer in optimizers
        for group in optimizer.param_groups
        for param in group["params"]
        for value in optimizer.state.get(param, {}).values()
        if isinstance(value, Tensor)
    ]


def _expect_supported(optimizer: Optimizer) -> None:
    remedy = "Set `share_optimizer_state` to False to keep a separate state per process."
    expected = "SGD, Adam, AdamW or Adagrad when optimizer state is shared"
    is_known = type(optimizer).__module__.startswith("torch.optim")
    is_known &= isinstance(optimizer, (SGD, Adam, Adagrad))
    expect(is_known, "optimizer", expected, Words(type(optimizer).__name__), remedy)
    # The fused kernel needs the buffers of all parameters or of none, but another rank shares them one by one.
    keys = "fused", "momentum", "dampening"
    is_fused = any(all(map(group.get, keys)) for group in optimizer.param_groups)
    expected = "False for SGD with dampening when optimizer state is shared"
    expect(not is_fused, "fused", expected, True, "Use `foreach=True`.")


def _first_state(
    optimizer: Optimizer, group: dict[str, object], param: Tensor
) -> Iterator[tuple[str, Tensor]]:
    if isinstance(optimizer, Adam):
        yield "step", torch.zeros(())
        names = ["exp_avg", "exp_avg_sq", *["max_exp_avg_sq"] * bool(group["amsgrad"])]
    else:  # Adagrad creates its own in the constructor
        names = ["momentum_buffer"] if isinstance(optimizer, SGD) and group["momentum"] else []
    for name in names:
        yield name, torch.empty_like(param, device="meta")
