"""The model of a training in memory that all ranks share."""

from __future__ import annotations

from collections.abc import Sequence

from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import BackboneFinetuning
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.optim import Optimizer

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._run.length import num_training_epochs
from lightning_sgd.strategies._comm.collectives import Collectives
from lightning_sgd.strategies.hogwild.board import Board
from lightning_sgd.strategies.hogwild.optimizer_states import InitialStates, existing_states
from lightning_sgd.strategies.hogwild.shared_memory import (
    Presence,
    SharedTensors,
    shared_folder,
)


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
        self._module, self._buffers = module, dict(module.named_buffers()) if buffers else {}
        states, self.initial_states = existing_states(optimizers), InitialStates(optimizers)
        self._parameters = list(module.parameters())
        self._optimizers, self._num_params = optimizers, count_params(optimizers)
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
