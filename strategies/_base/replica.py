"""The parameters of one optimizer on one rank, and the gradients of this rank's workers."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Set
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_sgd._tensors.devices import upload
from lightning_sgd.functional.distributed.flat_buffers import (
    FlatBuffers,
    distance,
    elements,
    same_tensors,
    unique,
)
from lightning_sgd.functional.distributed.flat_gradients import FlatGradients
from lightning_sgd.strategies._base.compensation.scaled_step import ScaledStep
from lightning_sgd.strategies._comm.agreed_rows import AgreedRows, bytes_of
from lightning_sgd.strategies._comm.all_to_all import AllToAll
from lightning_sgd.strategies._comm.collectives import Purpose
from lightning_sgd.strategies._comm.fingerprints import layout, short_hash
from lightning_sgd.strategies._comm.replica_groups import ReplicaGroup


class Replica:
    """The trainable parameters of one optimizer, with step counts.

    The list changes only in :meth:`update`, during a step of that optimizer. Validation and checkpoints therefore see
    the parameters that all other state belongs to, and ``toggle_optimizer`` does not count as freezing.

    Attributes:
        optimizer: The optimizer at this index; one that replaces it takes over the counts.
        num_steps: Optimizer steps so far, including those that a GradScaler skipped.
        num_since: Steps since the ranks last had the same weights.
        is_shared: Whether all ranks have the same weights.
        loss: Loss of the last step, if its closure returned one.
        extra_tensors: Small tensors that are exchanged together with the parameters.
        tensors: The trainable parameters as of the last step, tied ones once.
        on_change: Called with the replica and its previous parameters after these have changed.
        on_update: Called with the replica after all hooks of a step, before its optimizer updates the weights.
        during_update: Contexts that such a listener enters until the optimizer returns.
        on_step: Called with the replica after each step of its optimizer.
        finish_exchange: Waits for an exchange in the background that uses :attr:`flat`.
    """

    def __init__(self, index: int, optimizer: Optimizer) -> None:
        self.index, self.optimizer = index, optimizer
        self.num_steps, self.num_since = 0, 0
        self.is_shared, self.had_gradients = True, False
        self.loss: Tensor | None = None
        self.extra_tensors: list[Tensor] = []
        self._params: list[Tensor] = []
        self._floating: list[Tensor] = []
        self.tensors = [param for param in self.listed if param.requires_grad]
        self.on_change: list[Callable[[Replica, list[Tensor]], None]] = []
        self.on_update: list[Callable[[Replica], None]] = []
        self.during_update = ExitStack()
        self.on_step: list[Callable[[Replica], None]] = []
        self.finish_exchange: Callable[[], None] | None = None
        self._flat: FlatBuffers | None = None
        self._sized: list[Tensor] = []
        self._num_bytes, self._scaled_step = 0, ScaledStep(optimizer)

    @property
    def scaled_step(self) -> ScaledStep:
        """Scales the next update of the present optimizer."""
        if self._scaled_step.optimizer is not self.optimizer:
            self._scaled_step = ScaledStep(self.optimizer)
        return self._scaled_step

    @property
    def listed(self) -> list[Tensor]:
        """The floating-point parameters in the optimizer, frozen ones included."""
        params = [param for group in self.optimizer.param_groups for param in group["params"]]
        if not same_tensors(params, self._params):
            self._params = params
            self._floating = [p for p in unique(params) if p.is_floating_point() or p.is_complex()]
        return list(self._floating)

    def update(self) -> None:
        """Follow parameters that were frozen, unfrozen or added to the optimizer."""
        # Optimizers step whatever has a gradient, even if it was assigned or its parameter frozen since.
        self._change_to([p for p in self.listed if p.requires_grad or p.grad is not None])

    def restart(self, reloaded: Set[Tensor]) -> None:
        """Let the listeners drop their state of some parameters, as if these were frozen and unfrozen."""
        tensors = self.tensors
        self._change_to([tensor for tensor in tensors if tensor not in reloaded])
        self._change_to(tensors)

    def _change_to(self, tensors: list[Tensor]) -> None:
        if not same_tensors(tensors, self.tensors):
            before, self.tensors = self.tensors, tensors
            for listener in self.on_change:
                listener(self, before)

    @property
    def flat(self) -> FlatBuffers:
        """The buffers in which parameters and extra tensors are exchanged; kept, and free when returned."""
        if self.finish_exchange is not None:
            self.finish_exchange()
        tensors = [*self.tensors, *self.extra_tensors]
        if self._flat is None or not self._flat.holds(tensors):
            self._flat = FlatBuffers(tensors)
        return self._flat

    def scratch(self) -> FlatBuffers:
        """Return :attr:`flat` if rounds have allocated it, else buffers that are freed after their use."""
        is_kept = self._flat is not None
        return self.flat if is_kept else FlatBuffers([*self.tensors, *self.extra_tensors])

    @property
    def num_bytes(self) -> int:
        """Size of one exchange."""
        tensors = [*self.tensors, *self.extra_tensors]
        if not same_tensors(tensors, self._sized):
            shapes = [torch.empty_like(elements(x), device="meta") for x in tensors]
            self._sized, self._num_bytes = tensors, FlatBuffers(shapes).num_bytes
        return self._num_bytes

    def step(self) -> None:
        """Count an optimizer step of this rank."""
        self.num_steps += 1
        self.num_since += 1
        self.is_shared = False
        for listener in self.on_step:
            listener(self)

    def share(self) -> None:
        """Record that all ranks have the same weights."""
        self.num_since, self.is_shared = 0, True

    def distance(self, *, is_finite: bool = False) -> Tensor:
        """Return the distance of the parameters from the contents of the buffers."""
        return distance(self.tensors, self.flat.views, is_finite=is_finite)

    def release(self) -> None:
        """Free the buffers until they are needed again."""
        self._flat = None

    def state_dict(self) -> dict[str, Any]:
        """Return the counts, and the positions of the trainable parameters in the optimizer."""
        return {
            "num_steps": self.num_steps,
            "num_since": self.num_since,
            "is_shared": self.is_shared,
            "had_gradients": self.had_gradients,
            "trainable": positions(self.tensors, self.listed),
        }

    def load_state_dict(self, state: dict[str, Any], tensors: list[Tensor] | None = None) -> None:
        """Restore the counts, and the parameters that the saved state belongs to: ``tensors``, or else by position."""
        self.num_steps, self.num_since = state["num_steps"], state["num_since"]
        self.is_shared, self.had_gradients = state["is_shared"], state.get("had_gradients", False)
        # Without the key, the saved state covers frozen parameters too; the next `update` drops them.
        listed = self.listed
        self.tensors = tensors or [listed[i] for i in state.get("trainable", range(len(listed)))]


class GradientReplica(Replica):
    """The parameters of one optimizer, and the gradients of this rank's workers as rows of a matrix.

    Args:
        inside: The ranks of this replica, if it has several. Each exchanges one slice of consecutive shards.

    Attributes:
        layout: Hash of names, shapes and types of the parameters.
    """

    def __init__(
        self,
        index: int,
        optimizer: Optimizer,
        num_shards: int,
        names: Mapping[int, str],
        count_buckets: Callable[[int], int] | None = None,
        inside: ReplicaGroup | None = None,
    ) -> None:
        super().__init__(index, optimizer)
        self.num_shards, self.names, self.count_buckets = num_shards, names, count_buckets
        self.inside = inside
        self._is_absent: list[bool] = []  # by row
        self._gradients: FlatGradients | None = None
        self._resolved: list[Tensor] = []
        self.layout = 0
        self._columns: Tensor | None = None

    @property
    def gradients(self) -> FlatGradients:
        """This rank's rows, of the parameters that the optimizer had when the step began."""
        return self.resolve()

    def current(self) -> FlatGradients:
        """Return the rows of this step; until one is packed, they follow the parameters of the optimizer."""
        self.update()
        return self.gradients

    def update(self) -> None:
        """Follow the optimizer, unless a micro-batch of this step has been packed."""
        if self._gradients is None or self._gradients.num_packed == 0:
            super().update()

    def resolve(self) -> FlatGradients:
        """Return the rows, reallocated if the parameters have changed."""
        tensors = self.tensors
        if self._gradients is None or tensors is not self._resolved:
            self._gradients = FlatGradients(tensors, self.num_shards, 1, self.count_buckets)
            self._resolved = tensors
            self._columns = None
            self.layout = layout((self.names.get(id(tensor), "?"), tensor) for tensor in tensors)
        return self._gradients

    @property
    def num_bytes(self) -> int:
        """Size of one gradient."""
        return self.gradients.num_bytes

    def pack(self, factor: float, *, absent: bool) -> None:
        """Copy the gradients, times ``factor``, into the next row; NaN if there is no gradient at all."""
        self._is_absent.append(absent)
        self.current().pack(factor, absent=absent)

    def clear(self) -> None:
        """Start the next step without rows."""
        self._is_absent, gradients = [], self.gradients
        gradients.clear()
        gradients.rows[0, gradients.numel :].zero_()  # it has received what other ranks sent

    @property
    def num_absent(self) -> int:
        """Number of this rank's rows in this step that are no gradients."""
        return sum(self._is_absent)

    def average_inside(self) -> None:
        """Average the packed rows over the ranks of the replica; a row that one of them lacks is absent."""
        if self.inside is None:
            return
        gradients, num_rows = self.gradients, len(self._is_absent)
        same = short_hash(f"{self.layout} {num_rows}".encode())
        flags = self.inside.any_of([*self._is_absent, *gradients.used], self.num_steps, same)
        self._is_absent, gradients.used = flags[:num_rows], flags[num_rows:]
        self.inside.mean_([gradients.rows[:num_rows]], Purpose.GRADIENTS, self.num_steps)

    def own_slice(self, values: Tensor, dim: int = -1) -> Tensor:
        """View the part of the shards that this rank exchanges: all of them if it is a replica by itself."""
        return (
            values
            if self.inside is None
            else values.tensor_split(self.inside.num_ranks, dim)[self.inside.rank]
        )

    def join(self, part: Tensor) -> Tensor:
        """Return the row whose slices the ranks of the replica pass."""
        return (
            part
            if self.inside is None
            else self.inside.join(part, Purpose.GRADIENTS, self.num_steps)
        )

    def release(self) -> None:
        """Free the rows until they are needed again."""
        super().release()
        self._gradients, self._columns = None, None

    def scatter(self, exchange: AllToAll, rows: Tensor) -> tuple[Tensor, list[list[int]]]:
        """Send to each rank its shard of this rank's rows; on a device, :meth:`AllToAll.read` must follow.

        With several buckets, this overwrites the first packed row.

        Args:
            exchange: Connects all ranks, which must call this together.
            rows: Tensor of shape (k, ns) for k workers on this rank, and n shards of length s.

        Returns:
            This rank's shard of the rows of all workers, of shape (nk, s), rank by rank; and for each rank a hash
            of which parameters have a gradient, and the number of its rows that are no gradients.
        """
        parts = self.own_slice(self.gradients.pieces(rows).movedim(2, 0), 0)
        into = None
        if len(rows) == 1 and not parts.is_contiguous():
            # The two buffers trade their roles.
            parts = self.columns.view(parts.shape).copy_(parts)
            into = self.gradients.rows[0].view_as(self.columns)
        parts = parts.contiguous().flatten(2)
        columns, metadata = self.exchange_parts(
            exchange, parts, len(rows), self.num_absent, block=False, into=into
        )
        return columns.flatten(0, 1), metadata

    def exchange_parts(
        self,
        exchange: AllToAll,
        parts: Tensor,
        num_rows: int,
        note: int,
        *,
        block: bool = True,
        into: Tensor | None = None,
    ) -> tuple[Tensor, list[list[int]]]:
        """Send one part of a tensor to each rank.

        Args:
            exchange: Connects all ranks, which must call this together.
            parts: Tensor of shape (n, …), part by part.
            note: A number for all ranks.

        Returns:
            The parts from all ranks for this one, and for each rank a hash of which parameters have a gradient, and its
            note.
        """
        if (columns := into) is None:
            # Reused, because fresh memory of this size would cost as much as copying it.
            columns = self._columns = _like(parts, self._columns)
        metadata = exchange.all_to_all(
            dict(enumerate(parts)),
            dict(enumerate(columns)),
            [short_hash(bytes(self.gradients.used)), note],
            Purpose.GRADIENTS,
            self.num_steps,
            layout=short_hash(f"{self.layout} {num_rows}".encode()),
            block=block,
        )
        return columns, metadata

    def gather_whole(self, exchange: AgreedRows, row: Tensor) -> tuple[Tensor, Tensor, list[int]]:
        """Gather the rows of all ranks on this rank, which has one.

        Args:
            exchange: Connects all ranks, which must call this together.
            row: Tensor of shape (d,).

        Returns:
            Tensor of shape (n, d), NaN for ranks that sent nothing; which parameters have a gradient, of shape (n, p);
            and for each rank the number of its rows that are no gradients.
        """
        notes = torch.tensor([*self.gradients.used, self.num_absent > 0], dtype=torch.uint8)
        content = torch.cat([bytes_of(row), notes])
        # A multiple of the size of any number, so that the rows need no copy to be numbers again.
        padding = content.new_zeros(-len(content) % 8)
        content = torch.cat([content, padding])
        gathered, missing = exchange.agreed_rows(
            content, Purpose.GRADIENTS, self.num_steps, self.layout
        )
        rows = gathered[:, : row.nbytes].view(row.dtype)
        flags = gathered[:, row.nbytes : row.nbytes + len(notes)] != 0
        rows[missing], flags[missing] = torch.nan, False
        return rows.to(row.device), flags[:, :-1], flags[:, -1].int().tolist()

    def gather(self, exchange: AllToAll, shard: Tensor, *, keeps_rows: bool = True) -> Tensor:
        """Put the shards of all ranks, each of shape (s,), together to this rank's slice of a row.

        It overwrites the first packed row, unless it ``keeps_rows`` and there is one bucket.
        """
        whole = self.gradients.rows[0]
        if self.gradients.num_buckets == 1 and not keeps_rows:
            free = whole  # whose views are cached
        else:  # the columns have been combined by now
            free = self.columns if self._columns is None else self._columns
        shards = free.view(-1)[: exchange.num_ranks * len(shard)]
        exchange.all_gather(shard, Purpose.GRADIENTS, self.num_steps, shards)
        if self.gradients.num_buckets == 1:
            return shards
        # One message per rank and a copy cost less than one message per piece.
        by_shard = self.gradients.pieces(whole).transpose(0, 1)
        by_shard.copy_(shards.view(by_shard.shape))
        return whole

    @property
    def columns(self) -> Tensor:
        """Memory for this rank's shard of one row per rank, of shape (n, 1, s)."""
        self._columns = _like(self.gradients.rows[0].view(self.num_shards, 1, -1), self._columns)
        return self._columns

    def used_by(
        self, exchange: AllToAll, metadata: list[list[int]], is_enough: Callable[[int], bool]
    ) -> list[bool]:
        """Decide for each parameter whether it gets a gradient.

        Args:
            exchange: Connects all ranks, which must call this together.
            is_enough: Maps the number of ranks that have a gradient of a parameter to the decision.
        """
        hashes = [used for used, _ in metadata]
        device = self.gradients.rows.device
        return combine_masks(
            exchange, self.gradients.used, hashes, self.num_steps, device, is_enough
        )


def combine_masks(
    exchange: AllToAll,
    mine: list[bool],
    hashes: Sequence[int],
    step: int,
    device: torch.device,
    is_enough: Callable[[int], bool],
) -> list[bool]:
    """Decide for each parameter whether it gets a gradient, the same on all ranks.

    Args:
        exchange: Connects all ranks, which must call this together.
        is_enough: Maps the number of ranks that have a gradient of a parameter to the decision.
    """
    # In nearly all steps the hashes are equal, and no mask is exchanged.
    if len(set(hashes)) == 1:
        return mine
    masks = upload(torch.tensor(mine, dtype=torch.uint8), device)
    counts = exchange.all_gather(masks, Purpose.GRADIENTS, step).sum(dim=0)
    return [is_enough(count) for count in counts.tolist()]


def positions(tensors: Sequence[Tensor], among: Sequence[Tensor]) -> list[int]:
    """Return the indices at which ``among`` holds one of ``tensors``."""
    wanted = set(tensors)
    return [index for index, tensor in enumerate(among) if tensor in wanted]


def state_tensors(replica: Replica) -> list[Tensor]:
    """List the optimizer state that can be averaged: floating-point tensors of the shape of their parameter."""
    return [
        value
        for param in replica.tensors
        for key, value in sorted(replica.optimizer.state.get(param, {}).items())
        if isinstance(value, Tensor) and value.is_floating_point() and value.shape == param.shape
    ]


def clone_all(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Clone each tensor without its graph."""
    return [tensor.detach().clone() for tensor in tensors]


@torch.no_grad()
def copy_all_(tensors: Sequence[Tensor], values: Sequence[Tensor]) -> None:
    """Copy values into tensors, in place."""
    for tensor, value in zip(tensors, values, strict=True):
        tensor.copy_(value)


def copy_matching_(
    params: Sequence[Tensor],
    states: Sequence[Tensor],
    old_params: Sequence[Tensor],
    old_states: Sequence[Tensor],
) -> None:
    """Copy the state of each parameter that is in both lists from ``old_states`` into ``states``."""
    known = dict(zip(old_params, old_states, strict=True))
    for param, state in zip(params, states, strict=True):
        if param in known:
            state.copy_(known[param])


def _like(tensor: Tensor, old: Tensor | None) -> Tensor:
    """Return uninitialised memory of the same shape and type; the old one if it fits."""
    fits = old is not None and old.shape == tensor.shape and old.dtype == tensor.dtype
    return old if old is not None and fits else torch.empty_like(tensor)
