"""State of optimizers that processes share: created before the first step, so that all write to the same."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import torch
from torch import Tensor
from torch.optim import SGD, Adagrad, Adam, Optimizer

from lightning_sgd._validation import Words, expect
from lightning_sgd.strategies.hogwild.shared_memory import SharedFile, view_like

if TYPE_CHECKING:
    from pathlib import Path


class InitialStates:
    """The state that optimizers would create in a parameter's first step, reserved in shared memory.

    It starts as zeros, so each rank can adopt it without waiting for the others, and that of a frozen parameter takes
    no memory. ``step`` is shared too: Adam's bias correction must count the gradients of all processes.

    Raises:
        ValueError: If an optimizer is not SGD, Adam, AdamW or Adagrad.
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
        self._reserved: dict[int, torch.UntypedStorage] = {}
        self._adopted: list[Tensor] = []

    @property
    def num_bytes(self) -> int:
        """Size of the state of the parameters that are trainable now."""
        return sum(like.nbytes for _, param, _, like in self._entries if param.requires_grad)

    def share(self, path: Path) -> None:
        """Reserve the state in a file that all ranks open."""
        self._file = SharedFile(path, [like.nbytes for *_, like in self._entries])
        self._reserved = dict(enumerate(self._file.map()))
        self.adopt()

    def adopt(self) -> None:
        """Give the optimizers the state of parameters that have become trainable."""
        for index in list(self._reserved):
            optimizer, param, key, like = self._entries[index]
            if param.requires_grad or param.grad is not None:
                self._file.allocate(index)
                optimizer.state[param][key] = state = view_like(like, self._reserved.pop(index))
                self._adopted.append(state)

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
