"""The model of a training in memory that all ranks share."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import torch
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import BackboneFinetuning
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.optim import SGD, Adagrad, Adam, Optimizer

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._run.length import num_training_epochs
from lightning_sgd.functional.distributed.hogwild import NUM_COUNTS
from lightning_sgd.strategies._comm.collectives import Collectives
from lightning_sgd.strategies.hogwild.shared_memory import (
    Presence,
    SharedFile,
    SharedTensors,
    shared_folder,
    view_like,
)

if TYPE_CHECKING:
    from pathlib import Path

WIDTH = 16
"""Numbers of a rank: 128 bytes, so that no two ranks write to the same line of a processor's cache."""


class Board:
    """A table with a row for each rank, which that rank alone writes.

    Args:
        table: Zeros of shape (P, ``WIDTH``) in shared memory.

    Attributes:
        counts: Updates and delays, for :class:`~lightning_sgd.functional.distributed.hogwild.DelayRecord`.
        nonfinite_steps: For the rank that first applied a non-finite gradient, that step; otherwise 0.
    """

    def __init__(self, table: torch.Tensor) -> None:
        self.counts = table.numpy()[:, :NUM_COUNTS]
        self.nonfinite_steps = table.numpy()[:, -1]

    @staticmethod
    def make_table(num_ranks: int) -> torch.Tensor:
        """Return an empty table."""
        return torch.zeros(num_ranks, WIDTH, dtype=torch.int64)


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
                created = None
                is_due = param.requires_grad or param.grad is not None
            if not is_due:
                continue
            self._file.allocate(index)
            state = view_like(like, self._reserved.pop(index))
            optimizer.state[param][key] = state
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
        names = ["exp_avg", "exp_avg_sq"]
        if group["amsgrad"]:
            names.append("max_exp_avg_sq")
    else:  # Adagrad creates its own in the constructor
        names = ["momentum_buffer"] if isinstance(optimizer, SGD) and group["momentum"] else []
    for name in names:
        yield name, torch.empty_like(param, device="meta")


class SharedModel:
    """Moves a module into shared memory, with the values of rank 0.

    Args:
        exchange: Connects the ranks, which all come here.
    """

    def __init__(
        self,
        exchange: Collectives,
        module: nn.Module,
        optimizers: Sequence[Optimizer],
        *,
        buffers: bool,
    ) -> None:
        named: list[tuple[str, Tensor]] = list(module.named_parameters())
        if buffers:
            refuse_cumulative_averages(module)
            named += module.named_buffers()
        self.names = [name for name, tensor in named if tensor.numel()]
        weights = [tensor for _, tensor in named]
        self._module = module
        self._buffers = dict(module.named_buffers()) if buffers else {}
        states = existing_states(optimizers)
        self.initial_states = InitialStates(optimizers)
        self._parameters = list(module.parameters())
        self._optimizers = optimizers
        self._num_params = count_params(optimizers)
        table = Board.make_table(exchange.num_ranks)
        num_bytes = sum(tensor.nbytes for tensor in [*weights, *states, table])
        with shared_folder(exchange, num_bytes + self.initial_states.num_bytes) as folder:
            self.initial_states.share(folder / "initial")
            self.weights = SharedTensors(exchange, folder / "weights", weights)
            self.states = SharedTensors(exchange, folder / "states", states)
            SharedTensors(exchange, folder / "board", [table])
            self.presence = Presence(exchange, folder)
        self.board = Board(table)

    @property
    def frozen(self) -> set[Tensor]:
        """The frozen parameters, which are never copied out of the shared memory."""
        return {param for param in self._parameters if not param.requires_grad}

    def attach(self) -> None:
        """Let the module show the shared memory."""
        self.weights.attach()

    def detach(self) -> None:
        """Give the module of this rank a copy of its own."""
        self.weights.detach(self.frozen)

    def refuse_replaced(self) -> None:
        """Raise if a callback or the user replaced a parameter's contents: this rank would train it alone."""
        index = self.weights.find_replaced()
        got = Words("" if index is None else f"new storage for {self.names[index]}")
        remedy = (
            "Change parameters in place, as in `param.data.copy_(value)`; `param.data = value` replaces the shared "
            "storage."
        )
        expect(index is None, "model", "in shared memory", got, remedy)
        now = dict(self._module.named_buffers())
        rebound = [name for name, buffer in self._buffers.items() if now.get(name) is not buffer]
        remedy = f"Change {rebound} in place, as in `buffer.copy_(value)`."
        expect(not rebound, "share_buffers", "False if buffers are reassigned", True, remedy)

    def refuse_newcomers(self) -> None:
        """Raise if parameters joined an optimizer whose state is shared: for them each rank would have its own."""
        if count_params(self._optimizers) != self._num_params:
            _refuse_added_parameters()

    def close(self) -> None:
        """Give this rank copies of everything, and let the others know."""
        self.weights.detach(self.frozen)
        self.states.detach()
        self.initial_states.detach()
        self.presence.close()


def _refuse_added_parameters() -> None:
    expected = "False when parameters are added to an optimizer during training"
    remedy = "Pass all parameters to the optimizer from the start; frozen ones are not updated."
    expect(False, "share_optimizer_state", expected, True, remedy)


def refuse_unfreezing(trainer: Trainer, optimizers: Sequence[Optimizer]) -> None:
    """Raise now if ``BackboneFinetuning`` is going to add parameters to an optimizer whose state is shared."""
    callbacks = trainer.callbacks if optimizers else ()  # type: ignore[attr-defined]  # set by a connector
    listed = {
        param for each in optimizers for group in each.param_groups for param in group["params"]
    }
    end = num_training_epochs(trainer)
    for callback in callbacks:
        is_due = is_instance(callback, BackboneFinetuning) and (
            trainer.current_epoch <= callback.unfreeze_backbone_at_epoch < end
        )
        if is_due and not listed.issuperset(
            trainer.lightning_module.get_submodule("backbone").parameters()
        ):
            _refuse_added_parameters()


def count_params(optimizers: Sequence[Optimizer]) -> int:
    """Count the parameters of some optimizers."""
    return sum(len(group["params"]) for each in optimizers for group in each.param_groups)


def refuse_cumulative_averages(module: nn.Module) -> None:
    """Raise if statistics depend on a count of batches, to which several processes add at the same moment."""
    norms = [part for part in module.modules() if isinstance(part, _BatchNorm)]
    cumulative = [type(part).__name__ for part in norms if part.momentum is None]
    expected = "False with cumulative averages of batch normalisation"
    remedy = "Give the layer a `momentum`, such as 0.1."
    expect(not cumulative, "share_buffers", expected, Words(f"True with {cumulative}"), remedy)
