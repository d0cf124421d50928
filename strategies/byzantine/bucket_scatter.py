"""Send the shards of a gradient bucket by bucket while the backward pass runs.

Nobody can know during a backward pass that a gradient is final: another pass may add to it, or a callback change it.
So what leaves early is a copy. Before the optimizer step it is compared bitwise with the row that would have been
sent without overlap, and buckets that differ are sent again. The result never depends on when a bucket left.

Messages from one rank to another, whatever gradients it has and in whatever order they arrive: one piece of each
bucket, in a fixed order; the metadata, which name the buckets that have changed; the pieces of those.

There are up to 16 buckets, and the last layers go first. A rank disables overlap, with a warning, after resending in
more than two steps plus 10% of all steps. It also defers sending if it lacks a loss or an expected gradient, or
simulates an attack on its own gradient.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TypeAlias

import numpy as np
import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd.functional.distributed.flat_buffers import real
from lightning_sgd.functional.robust.stacked_rows import all_finite
from lightning_sgd.strategies._comm.all_to_all import AllToAll
from lightning_sgd.strategies._comm.collectives import Purpose
from lightning_sgd.strategies._comm.fingerprints import short_hash
from lightning_sgd.strategies._comm.in_flight import InFlight
from lightning_sgd.strategies._equal.gradient_replica import GradientReplica

PIECE = 2**16
"""Numbers in a message, about: shorter ones cost more work than their overlap saves."""

MAX_BUCKETS = 16
"""The last bucket cannot overlap, and more than these would gain little. Each takes one bit of the metadata."""

FREE_REPEATS = 2
"""Steps in which a rank may always send buckets again."""
REPEATED_FRACTION = 0.1
"""Once it has done so in this fraction of the steps besides, it sends nothing early any more."""

Prepare: TypeAlias = Callable[[Tensor, int], None]
"""Turns a bucket of the gradient, given with the position of its first number, in place into what is sent."""


def count_buckets(shard_size: int) -> int:
    """Return the number of buckets for shards of a length.

    Example:
        >>> [count_buckets(size) for size in (1000, 250_000, 10**9)]
        [1, 4, 16]
    """
    return max(1, min(MAX_BUCKETS, round(shard_size / PIECE)))


class BucketScatter:
    """Does what ``GradientReplica.scatter`` does for one row on the CPU, and begins during the backward pass.

    Args:
        replica: With the parameters that it has now; others need another object.
        exchange: Connects all ranks, which must all call :meth:`finish`; :meth:`watch` is the choice of each.

    Attributes:
        order: The buckets in the order in which they are sent.
    """

    def __init__(self, replica: GradientReplica, exchange: AllToAll) -> None:
        self.replica = replica
        self.exchange = exchange
        gradients = replica.gradients
        self.gradients = gradients
        row = torch.zeros_like(gradients.rows[0])
        self._views = gradients.views(row)
        self._sent = gradients.pieces(row)
        self._columns = replica.columns.view(gradients.num_shards, gradients.num_buckets, -1)
        self._members = gradients.tensors_by_bucket()
        # Gradients tend to arrive in the reverse order of the module, which groups of an optimizer need not keep.
        places = {key: place for place, key in enumerate(replica.names)}
        first = [
            min((places.get(id(gradients.tensors[index]), 0) for index in members), default=0)
            for members in self._members
        ]
        self.order = sorted(range(len(first)), key=lambda bucket: (-first[bucket], -bucket))
        self._layout = short_hash(f"{replica.layout} {len(first)} buckets".encode())
        self._pending: list[InFlight] = []
        self._hooks: list[RemovableHandle] = []
        self._awaited: set[int] = set()
        self._ever_used: set[int] = set()
        self._num_sent = 0
        self._num_steps = 0
        self._num_repeats = 0
        self._sends_early = True

    def watch(self, loss: Tensor, prepare: Prepare | None) -> None:
        """Receive from now on, and send during the backward pass of a loss; with ``None``, only in :meth:`finish`."""
        if self._pending:
            return
        self._receive_all()
        if prepare is not None and self._sends_early and loss.requires_grad:
            # Not at once: callbacks may make backward passes of their own before that of the loss.
            self._hooks.append(loss.register_hook(partial(self._hook_parameters, prepare)))

    def _hook_parameters(self, prepare: Prepare, _: Tensor) -> None:
        if len(self._hooks) > 1:  # a second pass from the same loss
            return
        self._awaited = set()
        for index, tensor in enumerate(self.gradients.tensors):
            # A parameter that is never used would hold back its bucket, and all later ones, in every step.
            is_expected = self._num_steps == 0 or index in self._ever_used
            if is_expected and tensor.requires_grad and tensor.is_leaf:
                self._awaited.add(index)
                hook = partial(self._on_gradient, prepare, index)
                self._hooks.append(tensor.register_post_accumulate_grad_hook(hook))
            else:
                self._views[index].zero_()

    @torch.no_grad()
    def _on_gradient(self, prepare: Prepare, index: int, tensor: Tensor) -> None:
        # Only the first gradient is copied: by the second, its place may be on its way.
        if index not in self._awaited or tensor.grad is None or tensor.grad.is_sparse:
            return
        self._views[index].copy_(real(tensor.grad))
        self._awaited.remove(index)
        for bucket in self.order[self._num_sent :]:
            if not self._awaited.isdisjoint(self._members[bucket]):
                break
            pieces = self._sent[bucket]
            prepare(pieces.view(-1), bucket * pieces.numel())
            self._post(bucket, dict(enumerate(pieces)), {})
            self._num_sent += 1

    def finish(self, rows: Tensor) -> tuple[Tensor, list[list[int]]]:
        """Send what the others lack of the final row, of shape (1, ns); return what ``scatter`` returns."""
        self.unhook()
        if not self._pending:
            self._receive_all()
        pieces = self.gradients.pieces(rows[0])
        step = self.replica.num_steps
        early, late = self.order[: self._num_sent], self.order[self._num_sent :]
        for bucket in late:
            self._post(bucket, dict(enumerate(pieces[bucket])), {})
        changed = [bucket for bucket in early if not _same_bits(pieces[bucket], self._sent[bucket])]
        self._columns[self.exchange.rank] = pieces[:, self.exchange.rank]
        # The lowest bit says whether the row is no gradient, the others which buckets come again.
        note = self.replica.num_absent + sum(2 << bucket for bucket in changed)
        numbers = [short_hash(bytes(self.gradients.used)), note]
        # Before pieces are waited for: those of a rank in another exchange would never come.
        metadata = self.exchange.all_to_all(
            {}, {}, numbers, Purpose.GRADIENTS, step, layout=self._layout
        )
        self._wait()
        # Between pairs of ranks: what one rank claims changes nothing that two others expect of each other.
        for bucket in self.order:
            senders = [rank for rank, (_, said) in enumerate(metadata) if said & (2 << bucket)]
            if senders:
                send = dict(enumerate(pieces[bucket])) if bucket in changed else {}
                self._post(bucket, send, {rank: self._columns[rank, bucket] for rank in senders})
        self._wait()
        self._num_sent = 0
        self._ever_used.update(index for index, used in enumerate(self.gradients.used) if used)
        # An overflow changes what a worker with momentum sends, but passes: a GradScaler begins with several.
        self._count_step(is_repeated=bool(changed) and all_finite(rows))
        return self._columns.flatten(1), [[used, said & 1] for used, said in metadata]

    def discard(self) -> None:
        """Complete the messages of a step that has begun, if any, without a use for them."""
        if self._pending:
            self.finish(self._sent.view(1, -1))

    def unhook(self) -> None:
        """Leave no hook on the parameters."""
        while self._hooks:
            self._hooks.pop().remove()

    def _receive_all(self) -> None:
        # gloo sends nothing before the receiver has asked for it, and a request would queue behind this rank's pieces.
        for bucket in self.order:
            self._post(bucket, {}, dict(enumerate(self._columns[:, bucket])))

    def _post(self, bucket: int, send: dict[int, Tensor], receive: dict[int, Tensor]) -> None:
        step = self.replica.num_steps
        self._pending.append(
            self.exchange.start_part(send, receive, Purpose.GRADIENTS, step, self._layout, bucket)
        )

    def _wait(self) -> None:
        pending, self._pending = self._pending, []
        self.exchange.wait_parts(pending, Purpose.GRADIENTS, self.replica.num_steps)

    def _count_step(self, *, is_repeated: bool) -> None:
        self._num_steps += 1
        if not is_repeated:
            return
        self._num_repeats += 1
        if self._num_repeats > FREE_REPEATS + REPEATED_FRACTION * self._num_steps:
            self._sends_early = False
            warn_at_user_line(
                f"In {self._num_repeats} of {self._num_steps} steps, gradients of rank {self.exchange.rank} changed "
                "after they had been sent, and were sent again. From now on this rank sends after the backward pass; "
                "results are the same. Where a callback or a second backward pass changes gradients, set overlap=False."
            )


def _same_bits(first: Tensor, second: Tensor) -> bool:
    # As integers, because NaN differs from itself and −0 equals 0. NumPy compares several times as fast as torch.
    return np.array_equal(first.view(torch.int32).numpy(), second.view(torch.int32).numpy())


class OverlappedAggregation:
    """Lets a :class:`BucketScatter` watch the last backward pass of each optimizer step.

    Args:
        is_wanted: Whether anything leaves early. Shards consist of the same columns in any case.
    """

    def __init__(self, exchange: AllToAll, *, is_wanted: bool) -> None:
        self.exchange = exchange
        self.is_wanted = is_wanted
        self._buckets: BucketScatter | None = None
        self.is_stepping = False

    @contextmanager
    def step(self) -> Iterator[None]:
        """Mark an optimizer step, whose closure makes the last backward pass of those that are accumulated."""
        self.is_stepping = True
        try:
            yield
        finally:
            self.is_stepping = False
            if self._buckets is not None:
                self._buckets.unhook()

    def buckets_of(self, replica: GradientReplica) -> BucketScatter | None:
        """Return the buckets of the parameters that the optimizer has now; ``None`` without overlap."""
        gradients = replica.current()
        if self._buckets is not None and self._buckets.gradients is not gradients:
            self._buckets.discard()
            self._buckets = None
        if self._buckets is None and self.is_wanted and gradients.num_buckets > 1:
            self._buckets = BucketScatter(replica, self.exchange)
        return self._buckets
