"""Collectives that raise instead of returning a mean that would spread a NaN or an infinity."""

import sys
from collections.abc import Callable, Sequence
from itertools import chain

import torch
from torch import Tensor

from lightning_sgd._tensors.devices import to_host
from lightning_sgd.functional.distributed.flat_buffers import FlatBuffers, elements
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose, place
from lightning_sgd.strategies._comm.in_flight import InFlight, PendingMean, PendingSendRecv
from lightning_sgd.strategies._comm.replica_groups import Counterparts


class NonFiniteError(FloatingPointError):
    """An exchange would spread a NaN or an infinity."""


class FiniteMeans(Collectives):
    """Checks each mean before it is unpacked. All ranks have the same mean, so they agree without a message."""

    means_are_finite = True
    _arriving: Sequence[Tensor] = ()
    _sums: Sequence[Tensor] = ()
    _accepted: frozenset[int] = frozenset()  # hashes of counts that all ranks were found to share

    def all_reduce_mean(self, flat: FlatBuffers, purpose: Purpose, step: int) -> None:
        """Replace packed buffers by their mean, and check it."""
        self._arriving = flat.buffers
        super().all_reduce_mean(flat, purpose, step)
        self.check(flat, purpose, step)

    def _wait_mean(self, pending: PendingMean) -> FlatBuffers:
        self._arriving = pending.flat.buffers
        super()._wait_mean(pending)
        self.check(pending.flat, Purpose.ROUND, pending.step)
        return pending.flat

    def wait_finite(self, pending: PendingSendRecv, sent: Sequence[Tensor]) -> bool:
        """Wait for the neighbors, and tell whether all messages are finite; raise if this rank has sent a NaN."""
        buffers = list(chain(sent, *pending.receive.values()))
        self._arriving = buffers
        self.wait_send_recv(pending)
        if self._are_finite(buffers):
            return True
        if any(x.isnan() for x in to_host([x.amax() for x in sent])):
            raise self.error([self.rank], Purpose.GOSSIP, pending.step)
        return False

    def _are_finite(self, buffers: Sequence[Tensor]) -> bool:
        sums = self._sums or to_host([x.sum() for x in buffers])
        self._arriving = ()
        self._sums = ()
        return all(x.isfinite() for x in sums)

    def _wait(self, pending: InFlight, read: Sequence[Tensor] = ()) -> Sequence[Tensor]:
        # Not between replicas, where only a slice may arrive.
        if self._arriving and self._queue is not None and self._parent is None:
            pending.wait()
            self._queue.stopwatch.stop()  # the sums are no waiting time
            # They reach the host in the synchronization that reads the header.
            self._sums = [x.sum().to("cpu", non_blocking=True) for x in self._arriving]
        return super()._wait(pending, read)

    def check(self, flat: FlatBuffers, purpose: Purpose, step: int) -> None:
        """Raise on all ranks if the mean in ``flat`` has a NaN, or an infinity that some rank does not have."""
        if self._are_finite(flat.buffers) or self.peers.num_ranks == 1:
            return
        self.means_are_finite &= flat.exact or purpose != Purpose.ROUND
        # Exact means are of buffers and frozen parameters, which may hold any infinity, and NaNs that all ranks share.
        kinds = [torch.isnan] if flat.exact else [torch.isnan, torch.isinf]
        mean = count(flat.views, kinds)
        if not any(mean) or (key := hash((flat.exact, *mean))) in self._accepted:
            return
        rows = [*self.gather_numbers(count(flat.tensors, kinds)), mean]
        counts = torch.tensor(rows).unflatten(1, (len(kinds), -1))
        counts[:, -1] -= counts[:, -1].amin(dim=0)
        *by_rank, would_spread = counts.flatten(1).any(dim=1).tolist()
        if would_spread:
            raise self.error([i for i, is_bad in enumerate(by_rank) if is_bad], purpose, step)
        self._accepted |= {key}

    def error(self, members: Sequence[int], purpose: Purpose, step: int) -> NonFiniteError:
        """Return the error that names these ranks of the group, each with the other ranks of its replica."""
        size = (self._parent or self).num_ranks // self.num_ranks
        ranks = [str(size * i + offset) for i in members for offset in range(size)]
        noun = "ranks" if len(ranks) > 1 else "rank"
        return NonFiniteError(
            f"The exchange of {place(purpose, step)} would spread a NaN or an infinity from {noun} "
            f"{', '.join(ranks) or 'unknown'}. Check the data and the hardware there, lower the learning "
            "rate or add `SkipBadSteps`, and resume from the last checkpoint, which is kept."
        )


class FiniteCounterparts(FiniteMeans, Counterparts):
    """Checks the means between replicas."""


def has_met_nan(exchange: Collectives | None, weights: Sequence[Tensor]) -> bool:
    """Tell whether one of several replicas is handling a :class:`NonFiniteError`, or has a NaN weight."""
    if not isinstance(exchange, FiniteMeans) or exchange.peers.num_ranks == 1:
        return False
    return isinstance(sys.exc_info()[1], NonFiniteError) or any(count(weights, [torch.isnan]))


def count(tensors: Sequence[Tensor], kinds: Sequence[Callable[[Tensor], Tensor]]) -> list[int]:
    """Count the elements of each kind in each tensor, with one synchronization per device."""
    counts = [kind(elements(tensor)).count_nonzero() for kind in kinds for tensor in tensors]
    return list(map(int, to_host(counts)))
