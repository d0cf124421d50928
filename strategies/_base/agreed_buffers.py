"""The common model of replicas whose weights are equal: only their buffers need to be combined."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import compress
from typing import Literal, TypeAlias

import torch
from torch import Tensor

from lightning_sgd.functional.distributed.flat_buffers import real
from lightning_sgd.functional.robust.robust_statistics import finite_median, most_frequent
from lightning_sgd.strategies._base.common_model import CommonModel
from lightning_sgd.strategies._base.hook_edits import is_mask, refuse_sparse
from lightning_sgd.strategies._base.replica import clone_all, copy_all_
from lightning_sgd.strategies._comm.all_to_all import AllToAll
from lightning_sgd.strategies._comm.collectives import Purpose
from lightning_sgd.strategies._comm.fingerprints import checksums, layout

BufferRule: TypeAlias = Literal["median", "mean", "rank0", "local"]

RULES: Mapping[str, Callable[[Tensor], Tensor]] = {
    "median": lambda x: finite_median(x).where(x.isfinite().any(0), x.nanmedian(0).values),
    "mean": lambda rows: rows.mean(dim=0),
    "rank0": lambda rows: rows[0],
}
"""In the median, an entry without any finite value, such as a mask's, keeps its infinity."""


class AgreedBuffers(CommonModel):
    """Buffers on which all ranks agree, beside weights that are equal anyway.

    Args:
        exchange: Connects the ranks; ``None`` on one rank, where nothing happens.
        rule: How floating-point buffers are combined; of integers and masks the most frequent value is taken.
    """

    exchange: AllToAll | None

    def __init__(
        self,
        exchange: AllToAll | None,
        buffers: Callable[[], Mapping[str, Tensor]],
        rule: BufferRule,
        step: Callable[[], int],
        parameters: Sequence[Tensor],
    ) -> None:
        super().__init__(buffers)
        self.exchange, self.rule, self.step, self.parameters = exchange, rule, step, parameters
        self.buffers, self._is_diverged, self.combines_weights = buffers, False, False

    @property
    def is_diverged(self) -> bool:
        """Whether buffers may differ."""
        return self._is_diverged and self.exchange is not None and not self.is_closed

    def mark_diverged(self) -> None:
        """Expect buffers to differ, if there are any that are combined."""
        self._is_diverged = self._has_buffers and self.rule != "local"
        self.identical = []

    def _load(self) -> None:
        buffers = list(self.buffers().values())
        agreed = self.agree(buffers)
        self.identical = [buffer for buffer in buffers if buffer not in agreed]
        self._back_up(list(agreed), list(agreed.values()))
        copy_all_(list(agreed), list(agreed.values()))

    def _weights(self) -> list[Tensor]:
        return list(self.parameters)

    @property
    def _step(self) -> int:
        return self.step()

    def _combine_edits(self) -> dict[Tensor, Tensor]:
        agreed = self.agree(list(self.buffers().values())) if self.is_diverged else {}
        edited = {buffer: buffer.clone() for buffer in agreed}
        copy_all_(list(agreed), list(agreed.values()))
        return edited | super()._combine_edits()

    def agree(self, tensors: Sequence[Tensor]) -> dict[Tensor, Tensor]:
        """Return the combined value of each tensor that differs between ranks; the others are not sent."""
        if not tensors or self.exchange is None or self.rule == "local":
            return {}
        mine = torch.tensor(checksums(tensors), device=tensors[0].device)
        rows = self._gather(self.exchange, mine, tensors)
        differing = list(compress(tensors, (rows != rows[0]).any(dim=0).tolist()))
        refuse_sparse(differing, self.buffers())
        agreed = clone_all(differing)
        views = list(map(real, agreed))
        self._combine([x for x in views if x.is_floating_point()], torch.float64)
        self._combine([x for x in views if not x.is_floating_point()], torch.int64)
        return dict(zip(differing, agreed, strict=True))

    def _combine(self, tensors: Sequence[Tensor], dtype: torch.dtype) -> None:
        if not tensors or self.exchange is None:
            return
        mine = torch.cat([tensor.reshape(-1).to(dtype) for tensor in tensors])
        parts = self._gather(self.exchange, mine, tensors).split([x.numel() for x in tensors], 1)
        for tensor, rows in zip(tensors, parts, strict=True):
            is_discrete = not dtype.is_floating_point or is_mask(rows)
            rule = most_frequent if is_discrete and self.rule != "rank0" else RULES[self.rule]
            tensor.copy_(rule(rows).view(tensor.shape))

    def _gather(self, exchange: AllToAll, mine: Tensor, tensors: Sequence[Tensor]) -> Tensor:
        same = layout(("", tensor) for tensor in tensors)
        return exchange.gather_rows(mine, Purpose.CONSENSUS, self.step(), same)
