r"""Averages of the iterates of a run.

With w_t after step t, and n iterates so far, the mean is kept as

    w̄ ← w̄ + (w_t − w̄)/n,

which never grows, unlike a sum. The exponential average replaces 1/n by 1 − β, from the second iterate on.

The mean of the last half needs to know where the training ends. The ``anytime`` mean does not: it keeps the mean of the
last complete window, which ends at a power of two, and that of the iterates since. Together they are the iterates after
2^(k−1) for 2^k ≤ n < 2^(k+1), between the last half and the last three quarters of all.

Beyond 65,536 updates the average is accumulated in blocks, because single updates would be lost to rounding.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import compress
from typing import Any, Literal, TypeAlias

import torch
from torch import Tensor

from lightning_sgd._tensors.shards import copy_into, local_part
from lightning_sgd.functional.optim.kernels import converted
from lightning_sgd.functional.precision import accumulation_dtype

AverageKind: TypeAlias = Literal["tail", "anytime", "ema"]


BLOCK = 2**16
"""From this number of models on they are averaged in blocks: float32 loses a change by less than 10⁻⁷ of a weight, and
with it every single model of a long training."""


class RunningMean:
    """Running mean of models, in float32 or better.

    Memory: one copy of the model, and one more from 65,536 models on. An entry that is infinite from the start, as in
    a mask, stays so.

    Args:
        tensors: Parameters of the model; their present values are not included.

    Example:
        >>> weight = torch.zeros(1)
        >>> mean = RunningMean([weight])
        >>> for value in 1.0, 2.0, 6.0:
        ...     mean.update([weight.fill_(value)])
        >>> mean.values
        [tensor([3.])]
    """

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self.count = 0
        self._values = [
            torch.zeros_like(tensor, dtype=accumulation_dtype(tensor.dtype), requires_grad=False)
            for tensor in tensors
        ]
        self._block: RunningMean | None = None
        self._has_infinity = _find_infinities(tensors)

    @property
    def values(self) -> list[Tensor]:
        """The mean, which later updates may change in place."""
        if self._block is None or not self._block.count:
            return self._values
        share = self._block.count / self.count
        return _lerp(self._values, self._block._values, share)

    @torch.no_grad()
    def update(self, tensors: Sequence[Tensor], weight: float | None = None) -> None:
        """Update the mean by one more model, of the same shapes.

        Args:
            tensors: Parameters of the model.
            weight: Weight of this model; by default that of a plain mean. The first model is taken over as it is.
        """
        self.count += 1
        if not self._values:
            return
        if weight is None and self.count > BLOCK:
            self._block = self._block or RunningMean(self._values)
            self._block.update(tensors)
            if self._block.count == BLOCK:
                self.merge()
            return
        share = 1 / self.count if weight is None or self.count == 1 else weight
        # Not a sum, which grows and loses digits; weight one takes the first model over exactly.
        _lerp_(self._values, tensors, share, self._has_infinity)

    @torch.no_grad()
    def merge(self) -> None:
        """Include a block that is not complete."""
        if self._block is not None and self._block.count:
            share = self._block.count / self.count
            _lerp_(self._values, self._block._values, share, self._has_infinity)
            self._block.reset()

    def reset(self) -> None:
        """Begin without a model, in the same memory."""
        self.count = 0
        for value in self._values:
            value.zero_()
        if self._block is not None:
            self._block.reset()

    def extend(self, tensors: Sequence[Tensor]) -> None:
        """Include further parameters, whose values now stand for those in all earlier models."""
        self.merge()
        self._values += [x.detach().to(accumulation_dtype(x.dtype), copy=True) for x in tensors]
        self._has_infinity += _find_infinities(tensors)
        self._block = None

    def carry_over(self, before: Sequence[Tensor], after: Sequence[Tensor]) -> None:
        """Switch from the parameters ``before`` to those ``after``; new ones start as in :meth:`extend`."""
        known = set(before)
        new = [tensor for tensor in after if tensor not in known]
        self.extend(new)
        places = {tensor: place for place, tensor in enumerate([*before, *new])}
        self._values = [self._values[places[tensor]] for tensor in after]
        self._has_infinity = [self._has_infinity[places[tensor]] for tensor in after]

    def is_finite(self) -> bool:
        """Tell whether the mean is finite, apart from infinities in tensors that had some from the start."""
        pairs = zip(self.values, self._has_infinity, strict=True)
        return all((x.eq(x) if has_infinity else x.isfinite()).all() for x, has_infinity in pairs)

    def state_dict(self) -> dict[str, Any]:
        """Return the mean and the number of models."""
        # So that a run that resumes from a checkpoint has the same blocks as the one that wrote it.
        self.merge()
        return {"count": self.count, "values": self._values}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        self.reset()
        self.count = state["count"]
        for value, saved in zip(self._values, state["values"], strict=True):
            copy_into(value, saved)


class IterateAverage:
    """Average of the iterates of a run, of one kind.

    Args:
        tensors: Parameters of the model; their present values are not included.
        kind: ``tail`` is the mean of all updates, ``anytime`` that of a window which grows with them, ``ema`` the
            exponential average.
        decay: Share that the exponential average keeps in an update [β].

    Example:
        >>> weight = torch.zeros(1)
        >>> average = IterateAverage([weight], "anytime")
        >>> for value in 1.0, 2.0, 3.0, 4.0, 5.0:
        ...     average.update([weight.fill_(value)])
        >>> average.values()  # of 3, 4 and 5
        [tensor([4.])]
    """

    def __init__(
        self, tensors: Sequence[Tensor], kind: AverageKind = "tail", decay: float = 0.999
    ) -> None:
        self.kind = kind
        self.decay = decay
        self.num_updates = 0
        self.parts = [RunningMean(tensors) for _ in range(2 if kind == "anytime" else 1)]
        """The running means that make up the average, the newest last."""

    def update(self, tensors: Sequence[Tensor]) -> None:
        """Include one more iterate."""
        self.num_updates += 1
        self.parts[-1].update(tensors, 1 - self.decay if self.kind == "ema" else None)
        if self.kind == "anytime" and self.num_updates & (self.num_updates - 1) == 0:
            # At a power of two the newest window is complete, and the memory of the one before it starts the next.
            oldest, newest = self.parts
            oldest.reset()
            self.parts = [newest, oldest]

    def extend(self, tensors: Sequence[Tensor]) -> None:
        """Include further parameters, as of unfrozen layers; their values now stand for all earlier iterates."""
        for part in self.parts:
            part.extend(tensors)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the number of updates and the running means."""
        self.num_updates = state["num_updates"]
        for part, saved in zip(self.parts, state["parts"], strict=True):
            part.load_state_dict(saved)

    def values(self) -> list[Tensor]:
        """Return the average, which later updates may change in place."""
        return combine([(part.count, part.values) for part in self.parts])


@torch.no_grad()
def combine(parts: Sequence[tuple[int, Sequence[Tensor]]]) -> list[Tensor]:
    """Return the mean over several groups of models.

    Args:
        parts: Of each group the number of models and their mean.

    Example:
        >>> combine([(1, [torch.tensor([4.0])]), (3, [torch.tensor([8.0])]), (0, [torch.zeros(1)])])
        [tensor([7.])]
    """
    parts = [part for part in parts if part[0]] or list(parts[:1])
    total = parts[0][0]
    mean = list(parts[0][1])
    for count, values in parts[1:]:
        total += count
        mean = _lerp(mean, values, count / total)
    return mean


def _find_infinities(tensors: Sequence[Tensor]) -> list[bool]:
    """Tell which local shards have an infinite entry, with one synchronization."""
    found = [local_part(tensor.detach()).isinf().any() for tensor in tensors]
    return torch.stack([each.to(found[0].device) for each in found]).tolist() if found else []


@torch.no_grad()
def _lerp_(
    means: Sequence[Tensor], tensors: Sequence[Tensor], weight: float, has_infinity: Sequence[bool]
) -> None:
    """Interpolate in place; on local shards, since a foreach operation cannot mix ``DTensor`` with plain tensors."""
    means = list(map(local_part, means))
    tensors = list(map(local_part, tensors))
    for mean, tensor in compress(zip(means, tensors, strict=True), has_infinity):
        wide = tensor.to(mean.dtype)  # `lerp` subtracts, which turns equal infinities into NaN
        mean.copy_(wide if weight == 1 else mean.where(mean == wide, mean.lerp(wide, weight)))
    if any(is_finite := [not each for each in has_infinity]):  # foreach rejects empty lists
        finite = (list(compress(each, is_finite)) for each in (means, tensors))
        for own, wides in converted(*finite):
            torch._foreach_lerp_(own, wides, weight)


def _lerp(means: Sequence[Tensor], tensors: Sequence[Tensor], weight: float) -> list[Tensor]:
    result = [mean.clone() for mean in means]
    _lerp_(result, tensors, weight, [True] * len(result))  # too rare to be worth a synchronization
    return result
