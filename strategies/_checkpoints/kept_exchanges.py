"""Let the validation and the checkpoints of one step share their exchanges."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lightning_sgd.strategies._checkpoints.leaves import Place, completed, map_leaves
from lightning_sgd.strategies._comm.checkpoint_parts import Reader, gather_parts
from lightning_sgd.strategies._comm.collectives import Collectives
from lightning_sgd.strategies._comm.fingerprints import checksums

UNCHANGED = "lightning_sgd: as in the last save"


class _Mean(NamedTuple):
    values: Sequence[Tensor]
    checksums: list[int]
    """Of the inputs and the values, whose buffers a round may reuse."""


class KeptExchanges:
    """Keeps means and gathered parts from one use to the next, until training goes on.

    Checksums decide what is still valid, so whatever a hook has changed in between is exchanged again.

    Attributes:
        is_open: Whether anything is kept. Outside of training, nothing would release it.
        cleanups: Run by :meth:`release`, once the parts are dropped.
    """

    def __init__(self) -> None:
        self.is_open = False
        self.cleanups = ExitStack()
        self._means: dict[Hashable, _Mean] = {}
        self._parts: list[Any] | None = None  # of the other ranks, on rank 0
        # These outlast a release, which the ranks need not reach together.
        self._steps: dict[Hashable, int] = {}
        self._sent: dict[Place, object] = {}

    def release(self) -> None:
        """Free the means and the parts."""
        self._means.clear()
        self._parts = None
        self.cleanups.close()

    def close(self) -> None:
        """Free everything, and keep nothing any more."""
        self.is_open = False
        self.release()
        self._steps.clear()
        self._sent.clear()

    def mean(
        self,
        exchange: Collectives | None,
        key: Hashable,
        step: int,
        inputs: Sequence[Tensor],
        compute: Callable[[], Sequence[Tensor]],
    ) -> Sequence[Tensor]:
        """Return what ``compute`` returned at this step if no rank's inputs have changed since, or else call it.

        All ranks call this together. The caller must not change the result.
        """
        if exchange is None or not self.is_open:
            return compute()
        before = checksums(inputs)
        if self._steps.get(key) == step:
            kept = self._means.get(key)
            is_stale = kept is None or kept.checksums != before + checksums(kept.values)
            del kept  # or it would take memory beside the new one
            if not exchange.anywhere([is_stale], step)[0]:
                return self._means[key].values
        self._means.pop(key, None)
        values = compute()
        self._steps[key] = step
        self._means[key] = _Mean(values, before + checksums(values))
        return values

    def gather(self, exchange: Collectives, part: Any, step: int, read: Reader) -> list[Any] | None:
        """Do what :func:`gather_parts` does, but send no tensor that rank 0 still has."""
        earlier, self._parts = self._parts, None
        is_kept = exchange.anywhere([earlier is not None], step)[0]
        if exchange.rank:
            sent = self._sent if is_kept else {}
            self._sent = _digests(part)
            unchanged = {place for place, digest in self._sent.items() if digest == sent.get(place)}
            part = map_leaves(lambda place, x: UNCHANGED if place in unchanged else x, part)
        parts = gather_parts(exchange, part, step, read)
        if parts is None:
            return None
        received = parts[1:]
        if earlier is not None:
            pairs = zip(received, earlier, strict=True)
            received = [completed(new, old, UNCHANGED) for new, old in pairs]
        if self.is_open and not any(isinstance(each, Exception) for each in received):
            self._parts = received
        return [part, *received]


def _digests(part: Any) -> dict[Place, object]:
    """Identify the contents of each ordinary tensor."""
    tensors: dict[Place, Tensor] = {}

    def note(place: Place, leaf: Any) -> Any:
        is_dense = type(leaf) is Tensor and leaf.layout == torch.strided
        if is_dense and not (leaf.is_nested or leaf.is_quantized or leaf.is_meta):
            tensors[place] = leaf
        return leaf

    map_leaves(note, part)
    sums = checksums(list(tensors.values()))
    pairs = zip(tensors.items(), sums, strict=True)
    return {place: (x.shape, x.dtype, checksum) for (place, x), checksum in pairs}
