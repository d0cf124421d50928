"""The gradients of this rank's workers, and their exchange in shards."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_sgd._tensors.devices import upload
from lightning_sgd.functional.distributed.flat_gradients import FlatGradients
from lightning_sgd.strategies._comm.agreed_rows import AgreedRows, bytes_of
from lightning_sgd.strategies._comm.all_to_all import AllToAll
from lightning_sgd.strategies._comm.collectives import Purpose
from lightning_sgd.strategies._comm.fingerprints import layout, short_hash
from lightning_sgd.strategies._comm.replica_groups import ReplicaGroup
from lightning_sgd.strategies._weights.parameters import OptimizerParameters


class GradientReplica(OptimizerParameters):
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
        self.num_shards = num_shards
        self.names = names
        self.count_buckets = count_buckets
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
        self._is_absent = []
        gradients = self.gradients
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
        gradients = self.gradients
        num_rows = len(self._is_absent)
        same = short_hash(f"{self.layout} {num_rows}".encode())
        flags = self.inside.any_of([*self._is_absent, *gradients.used], self.num_steps, same)
        self._is_absent = flags[:num_rows]
        gradients.used = flags[num_rows:]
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
        self._gradients = None
        self._columns = None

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
            columns = _like(parts, self._columns)
            self._columns = columns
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
        rows[missing] = torch.nan
        flags[missing] = False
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


def _like(tensor: Tensor, old: Tensor | None) -> Tensor:
    """Return uninitialised memory of the same shape and type; the old one if it fits."""
    fits = old is not None and old.shape == tensor.shape and old.dtype == tensor.dtype
    return old if old is not None and fits else torch.empty_like(tensor)
