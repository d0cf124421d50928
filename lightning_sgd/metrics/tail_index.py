"""The tail index of a stream of samples, over batches and ranks, as a torchmetrics ``Metric``."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Literal, TypeAlias

import torch
from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import expect, expect_one_of
from lightning_sgd.functional.noise.dyadic_ladder import (
    LadderSums,
    coordinate_sums,
    pack_nonzero,
    pooled_sums,
)
from lightning_sgd.functional.noise.tail_index import TailIndexResult, tail_index_of
from lightning_sgd.metrics._scalar_metric import ScalarMetric

TailIndexMode: TypeAlias = Literal["pooled", "coordinate"]


@check_arguments
class TailIndex(ScalarMetric):
    r"""Tail index of all samples since the last reset: 2 for Gaussian samples, lower for heavier tails.

    The index is :func:`~lightning_sgd.dyadic_tail_index` of all updates as one sequence; it does not depend on how the
    sequence is divided into updates. The state is a few hundred numbers, and the samples that do not fill a block yet.
    Each rank has a sequence of its own; their sums are added.

    Exact zeros are removed from each sequence first, so that sparse gradients, as of embeddings, do not bias the index.

    Args:
        mode: ``"pooled"`` treats all values as one sequence, which assumes that they are independent and equally
            scaled. ``"coordinate"`` takes updates of shape (samples, coordinates), treats each column as a sequence and
            averages 1/α over the columns.
        levels: Number of doublings [J]. A block has 2^J samples. Defaults to 8 in pooled mode and 2 in coordinate
            mode.
        **kwargs: Additional keyword arguments for ``torchmetrics.Metric``.

    Raises:
        ValueError: If an argument is out of range.

    Example:
        >>> metric = TailIndex()
        >>> for seed in range(10):
        ...     metric.update(torch.randn(20_000, generator=torch.Generator().manual_seed(seed)))
        >>> round(metric.compute().item(), 1)
        2.0
        >>> metric.result().verdict
        'finite variance'

    Reference:
        Şimşekli et al., https://arxiv.org/abs/1901.06053
    """

    is_differentiable = False
    higher_is_better = None
    full_state_update = False
    plot_lower_bound = 0.0

    rest: Tensor | list[Tensor]  # one tensor once ranks are combined

    def __init__(
        self,
        mode: TailIndexMode = "pooled",
        levels: int | None = None,
        **kwargs: Any,
    ) -> None:
        super().__init__(**kwargs)
        expect_one_of(mode, TailIndexMode, "mode")
        self.mode = mode
        # A fixed number, unlike in the function: the length of the sequence is not known in advance.
        self.levels = {"pooled": 8, "coordinate": 2}[mode] if levels is None else levels
        remedy = "A block has 2^levels samples."
        expect(1 <= self.levels <= 30, "levels", "between 1 and 30", levels, remedy)
        for name, value in vars(LadderSums.empty(self.levels)).items():
            self.add_state(name, value, dist_reduce_fx="sum")
        self.add_state("rest", [], dist_reduce_fx="cat")

    @check_arguments
    def update(self, samples: Tensor) -> None:
        """Add samples at the end of the sequence.

        Args:
            samples: Any shape in pooled mode. In coordinate mode, shape (samples, coordinates) with a fixed number
                of coordinates.
        """
        sums, rest = self._ladder(self._after_rest(samples))
        zeros = (samples == 0).sum().to(sums.num_zeros.device)
        sums = replace(sums, num_samples=sums.num_samples + zeros, num_zeros=sums.num_zeros + zeros)
        self._set(self._sums() + sums)
        self.rest = [rest.clone()] if len(rest) else []  # a view would keep all samples

    def result(self) -> TailIndexResult:
        """Return index, standard error, profile and verdict for the samples that this rank has seen."""
        if not len(self.rest):
            return tail_index_of(self._sums())
        # After ranks were combined, their remaining samples together may fill blocks.
        rest = self.rest if isinstance(self.rest, Tensor) else torch.cat(self.rest)
        sums = self._sums()
        zero_fraction = float(sums.num_zeros / (sums.num_samples + int(rest.count_nonzero())))
        return replace(tail_index_of(sums + self._ladder(rest)[0]), zero_fraction=zero_fraction)

    def compute(self) -> Tensor:
        """Compute the index; NaN before the first block is complete."""
        return torch.tensor(self.result().alpha, device=self.device)

    def _after_rest(self, samples: Tensor) -> Tensor:
        samples = samples.detach()
        if self.mode == "pooled":
            samples = samples.flatten()
        else:
            remedy = "Pass one gradient per row."
            shape = tuple(samples.shape)
            expect(samples.ndim == 2, "samples", "of shape (samples, coordinates)", shape, remedy)
        # In front of the new samples, so that it does not matter how a sequence is cut into updates.
        return torch.cat([*(rest.to(samples) for rest in self.rest), samples])

    def _ladder(self, samples: Tensor) -> tuple[LadderSums, Tensor]:
        """Sum over the complete blocks of nonzero samples, and return the remaining ones."""
        if self.mode == "pooled":
            return pooled_sums(samples if samples.all() else samples[samples != 0], self.levels)
        blocks, rest = pack_nonzero(samples, 1 << self.levels)
        sums, _ = coordinate_sums(blocks, self.levels, weighted=True)
        padding = sums.num_zeros
        return replace(sums, num_samples=sums.num_samples - padding, num_zeros=0 * padding), rest

    def _sums(self) -> LadderSums:
        return LadderSums(*(getattr(self, name) for name in LadderSums.__dataclass_fields__))

    def _set(self, sums: LadderSums) -> None:
        for name, value in vars(sums).items():
            setattr(self, name, value)
