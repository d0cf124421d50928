"""The parameters of one optimizer, which it steps in slices, one on each rank."""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from itertools import chain
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_sgd._tensors.shards import declare_slice
from lightning_sgd.functional.distributed.flat_buffers import same_tensors
from lightning_sgd.functional.distributed.sharded_step import SliceTable, cut, join, slice_bounds
from lightning_sgd.strategies._comm.all_to_all import AllToAll
from lightning_sgd.strategies._comm.checkpoint_parts import gather_parts
from lightning_sgd.strategies._comm.collectives import Purpose
from lightning_sgd.strategies._comm.objects import UnreadableError
from lightning_sgd.strategies._weights.parameters import OptimizerParameters
from lightning_sgd.strategies.sharded_step.gradient_slices import GradientSlices

State: TypeAlias = dict[str, Any]
StateDict: TypeAlias = dict[str, Any]

NUMBERS = frozenset({"step", "mu", "mu_product", "eta", "second_moment", "max_second_moment"})
"""What the optimizers keep for a whole tensor. Of a parameter without dimensions a state has the same shape."""


def cut_state(state: Mapping[str, Any], shape: torch.Size, rank: int, num_ranks: int) -> State:
    """Return the state of the slice of a rank.

    Args:
        state: State of a whole parameter.
        shape: Its shape.
        rank: The rank.
        num_ranks: Number of slices.
    """

    def own(name: str, value: Any) -> Any:
        is_alike = isinstance(value, Tensor) and value.shape[value.ndim - len(shape) :] == shape
        return cut(value, shape, rank, num_ranks) if is_alike and name not in NUMBERS else value

    return {name: own(name, value) for name, value in state.items()}


def sliced_tensors(state: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return what the state of a slice has for each of its elements, on the CPU."""
    return {
        # Contiguous: of a view the whole memory behind it would be sent.
        name: value.detach().cpu().contiguous()
        for name, value in state.items()
        if isinstance(value, Tensor) and value.ndim
    }


def join_states(
    saved: StateDict, parts: Sequence[dict[int, State]], optimizer: Optimizer
) -> StateDict:
    """Replace the states of slices by those of whole parameters.

    Args:
        saved: ``state_dict`` of the optimizer on this rank.
        parts: For each rank the tensors of its slices, by number of the parameter; they are removed, to free memory.
        optimizer: Has the parameters.
    """
    params = listed_params(optimizer)
    states = dict(saved["state"])
    for index, own in parts[0].items():
        whole = {
            name: join([part[index].pop(name) for part in parts], params[index].shape)
            for name in list(own)
        }
        states[index] = {**states[index], **whole}
    return {**saved, "state": states}


def listed_params(optimizer: Optimizer) -> list[Tensor]:
    """List the parameters in the order in which torch numbers them in a saved state."""
    return list(chain.from_iterable(group["params"] for group in optimizer.param_groups))


class WeightViews(NamedTuple):
    """Views of the parameters at some addresses: this rank's slices, and all parts; ``None`` unless contiguous."""

    addresses: list[int]
    own: list[Tensor] | None = None
    parts: list[Tensor] | None = None


class SlicedReplica(OptimizerParameters):
    """The parameters of one optimizer, of which it steps one slice on each rank.

    Between steps the optimizer lists the parameters of the module: schedulers, callbacks and users look for them there.
    In a step it lists slices of them, each a parameter with one dimension, and makes and finds the states of slices.
    Between steps these states are under the parameters.

    Attributes:
        has_slices: Whether the optimizer lists slices at the moment.
    """

    def __init__(
        self, index: int, optimizer: Optimizer, exchange: AllToAll, names: Mapping[int, str]
    ) -> None:
        super().__init__(index, optimizer)
        self.exchange = exchange
        self.names = names
        self.has_slices = False
        self._is_gathered = False
        self._trained: list[Tensor] = []
        self._slices: dict[Tensor, Tensor] = {}  # by parameter
        self._gradients = GradientSlices([], exchange, names)
        self._views = WeightViews([])
        self._listed: list[list[Tensor]] | None = None  # the parameters of each group in a step
        # States that are known to be those of slices; others come from a checkpoint, a constructor or the user.
        self._sliced_states: dict[Tensor, State] = {}
        self._stand_in: Tensor | None = None

    @property
    def trained(self) -> list[Tensor]:
        """The parameters that can have a gradient, the same on all ranks."""
        trained = [tensor for tensor in self.listed if tensor.requires_grad]
        if not same_tensors(trained, self._trained):
            self._trained = trained
            self._views = WeightViews([])
            self._gradients = GradientSlices(trained, self.exchange, self.names)
            self._slices = {tensor: self._slice(tensor) for tensor in trained}
        return self._trained

    def _slice(self, param: Tensor) -> Tensor:
        """Return memory for the slice of a parameter; that of before, by which optimizers know it."""
        if param in self._slices:
            return self._slices[param]
        begin, end = slice_bounds(param.numel(), self.exchange.rank, self.exchange.num_ranks)
        made = torch.nn.Parameter(param.new_empty(end - begin))
        declare_slice(made, param.shape, self)
        return made

    @property
    def num_bytes(self) -> int:
        """Size of one gradient."""
        return sum(tensor.numel() for tensor in self.trained) * self._gradients.dtype.itemsize

    @property
    def _table(self) -> SliceTable:
        return self._gradients.table

    def _views_of_weights(self) -> WeightViews:
        """Return the views, made anew if user code has given a parameter another storage."""
        addresses = [x.data_ptr() for x in self._trained if x.is_contiguous()]
        if len(addresses) < len(self._trained):
            self._views = WeightViews([])
        elif addresses != self._views.addresses:
            weights = [x.detach() for x in self._trained]
            table = self._table
            self._views = WeightViews(
                addresses, table.slices_of(weights, self.exchange.rank), table.parts_of(weights)
            )
        return self._views

    def release(self) -> None:
        """Drop the views, which would keep the memory of the weights on a device."""
        super().release()
        self._views = WeightViews([])

    # A step.

    @torch.no_grad()
    def begin_step(self, kept: Set[Tensor], *, has_scaler: bool) -> None:
        """Average the gradients over the ranks, free all but those ``kept``, and let the optimizer step its slices."""
        if self._has_nothing_to_train():
            return
        row, used = self._gradients.reduce_scatter(set(self.listed) - kept, self.num_steps)
        views = self._table.views(row, self.exchange.rank)
        gradients = [view if is_used else None for view, is_used in zip(views, used, strict=True)]
        self._hand_over(gradients, has_scaler=has_scaler)

    def gather_gradients(self, *, is_averaged: bool = False) -> None:
        """Begin a step with the full mean gradient in the module, as DDP does; :meth:`cut_gradients` continues it."""
        if self._has_nothing_to_train():
            return
        for param in set(self.listed).difference(self._trained):
            param.grad = None
        if not is_averaged:
            self._gradients.all_reduce(self.num_steps)
        self._is_gathered = True

    @torch.no_grad()
    def cut_gradients(self, *, has_scaler: bool) -> None:
        """Let the optimizer step this rank's slices of the gathered gradients, which hooks may have edited."""
        if self._is_gathered:
            full = {param: param.grad for param in self._trained if param.grad is not None}
            pieces = self._table.slices_of(list(full.values()), self.exchange.rank)
            found = dict(zip(full, pieces, strict=True))
            self._hand_over(list(map(found.get, self._trained)), has_scaler=has_scaler)

    def _has_nothing_to_train(self) -> bool:
        """Return whether everything is frozen; if so, check that all ranks agree and begin an empty step."""
        if self.trained and self._table.row_size:
            return False
        self.exchange.expect_no_gradients(self.num_steps)
        self.list_slices()
        return True

    def _hand_over(self, gradients: list[Tensor | None], *, has_scaler: bool) -> None:
        """Give the optimizer this rank's slices, with their gradients."""
        if has_scaler:
            filled = [x for x in gradients if x is not None and x.numel()]
            largest = torch.nn.utils.get_total_norm(filled, torch.inf)
            if self.add_up((~largest.cpu().isfinite())[None].int()).item():
                self._hold_back()
                return
        slices = list(self._slices.values())
        # From the parameters in every step: a callback may have changed them.
        own = self._views_of_weights().own or self._table.slices_of(
            self._trained, self.exchange.rank
        )
        torch._foreach_copy_(slices, own)
        for piece, x in zip(slices, gradients, strict=True):
            # An optimizer skips `None`, but decays weights and moves momentum for a gradient of zeros.
            piece.grad = x if x is None or x.dtype == piece.dtype else x.to(piece.dtype)
        self.list_slices()

    @torch.no_grad()
    def finish_step(self) -> None:
        """Gather the slices of all ranks in the parameters, which are then bitwise identical on all ranks."""
        if self.has_slices and self._table.row_size:
            row = self._table.row_of(list(self._slices.values()))
            # Whole before it is copied: if a rank fails, no parameter is half of the last step and half of this one.
            rows = self.exchange.all_gather(row, Purpose.WEIGHTS, self.num_steps)
            self._table.unpack(rows, self._trained, parts=self._views_of_weights().parts)
        self.list_parameters()

    def _hold_back(self) -> None:
        """Let a GradScaler find an infinite gradient on every rank, so that all skip the step."""
        if self._stand_in is None:
            # A slice would not do: it may be empty.
            self._stand_in = torch.nn.Parameter(
                self._trained[0].new_zeros(1, dtype=self._gradients.dtype)
            )
        self._stand_in.grad = torch.full_like(self._stand_in, torch.inf)
        groups = self.optimizer.param_groups
        self._listed = [group["params"] for group in groups]
        for index, group in enumerate(groups):
            group["params"] = [] if index else [self._stand_in]

    def add_up(self, values: Tensor) -> Tensor:
        """Add up a short vector over the ranks, which all have it on the CPU or all on their device."""
        return self.exchange.all_reduce_sum(values, Purpose.GRADIENTS, self.num_steps)

    # What the optimizer lists.

    @property
    def is_in_step(self) -> bool:
        """Whether the gradients have been averaged, and the optimizer has not finished its step."""
        return self._is_gathered or self._listed is not None

    def list_slices(self) -> None:
        """Let the optimizer list slices in the place of the parameters, with the states of these."""
        states = self.optimizer.state
        groups = self.optimizer.param_groups
        for param, piece in self._slices.items():
            if param in states:
                state = states.pop(param)
                is_cut = state is self._sliced_states.get(param)
                states[piece] = state if is_cut else self._cut(state, param)
        self._listed = [group["params"] for group in groups]
        for group in groups:
            group["params"] = [self._slices.get(param, param) for param in group["params"]]
        self.has_slices = True

    def list_parameters(self) -> None:
        """Let the optimizer list the parameters of the module, unless it does."""
        self._is_gathered = False
        if self._listed is None:
            return
        states = self.optimizer.state
        groups = self.optimizer.param_groups
        # A group that was added in the step has its own parameters.
        for group, params in zip(groups, self._listed, strict=False):
            group["params"] = params
        for param, piece in self._slices.items():
            piece.grad = None
            if piece in states:
                states[param] = states.pop(piece)
                self._sliced_states[param] = states[param]
        if self._stand_in is not None:
            states.pop(self._stand_in, None)
        self._listed = None
        self.has_slices = False

    # Checkpoints.

    def _cut(self, state: State, param: Tensor) -> State:
        # Any tensor could be a stack of scalars, so the slices of a scalar are known by their length.
        piece = self._slices.get(param) if param in self._sliced_states and not param.ndim else None
        if piece is not None and any(
            x.shape == piece.shape for x in sliced_tensors(state).values()
        ):
            return state
        return cut_state(state, param.shape, self.exchange.rank, self.exchange.num_ranks)

    def whole_state_dict(self) -> StateDict:
        """Return the optimizer's state as it is without slices, on rank 0; all ranks must call this together."""
        states = self.optimizer.state
        for param in {*self.trained, *self._sliced_states}.intersection(states):
            if states[param] is not self._sliced_states.get(param):  # the user has loaded it
                states[param] = self._cut(states[param], param)
                self._sliced_states[param] = states[param]
        saved = self.optimizer.state_dict()
        part = {
            index: sliced_tensors(states[param])
            for index, param in enumerate(listed_params(self.optimizer))
            if param in states and states[param] is self._sliced_states.get(param)
        }
        parts = gather_parts(self.exchange, part, self.num_steps)
        if parts is None:
            return {**saved, "state": {}}
        for refusal in parts:
            if isinstance(refusal, UnreadableError):
                raise refusal
        return join_states(saved, parts, self.optimizer)

    def cut_state_dict(self, saved: StateDict) -> StateDict:
        """Return what of a whole saved state belongs to the slices of this rank."""
        trained = set(map(id, self.trained))
        numbers = chain.from_iterable(group["params"] for group in saved["param_groups"])
        states = dict(saved["state"])
        # torch has its own error for another number of parameters.
        for number, param in zip(numbers, listed_params(self.optimizer), strict=False):
            if number in states and id(param) in trained:
                states[number] = self._cut(states[number], param)
        return {**saved, "state": states}
