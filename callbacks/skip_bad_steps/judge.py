"""Judge the gradient of each step, alike on all ranks that take it together."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from functools import partial

import torch
from lightning.pytorch import Trainer
from torch import Tensor
from torch.optim import Optimizer

from lightning_sgd._run.protocols import SkipsSteps, StepGroup
from lightning_sgd._tensors.distributed import reduce_mean
from lightning_sgd._tensors.shards import local_part, slice_of
from lightning_sgd.callbacks._monitoring.recorders.gradient_norms import squared_norm
from lightning_sgd.callbacks._monitoring.recorders.recorder import inverse_loss_scale, trained_by
from lightning_sgd.callbacks.skip_bad_steps.skips import BadStep, Cause
from lightning_sgd.callbacks.skip_bad_steps.updates import active_scaler, parameters_of
from lightning_sgd.functional.layers import plain_name
from lightning_sgd.functional.noise.bad_steps import StepHistory
from lightning_sgd.functional.precision import MIN_LOSS_SCALE


class Judge:
    """Measures the gradients of one ``fit``. A healthy step takes one number from the device.

    Attributes:
        losses: Those of the backward passes since the last batch with a step.
    """

    def __init__(self, trainer: Trainer, max_norm: float | None) -> None:
        self._trainer = trainer
        self._max_norm = max_norm
        self._strategy = trainer.strategy if isinstance(trainer.strategy, SkipsSteps) else None
        self._all_ranks = StepGroup(range(trainer.world_size), partial(_mean, trainer.world_size))
        self._unclipped: dict[Optimizer, Tensor] = {}
        self.losses: list[Tensor] = []

    def group_of(self, optimizer: Optimizer) -> StepGroup:
        """Return the ranks that take the present step together."""
        return self._all_ranks if self._strategy is None else self._strategy.step_group(optimizer)

    @torch.no_grad()
    def read_unclipped(self) -> None:
        """Measure after a backward pass of manual optimization, where the module clips before it calls the step."""
        for optimizer in self._trainer.optimizers:
            if trained_by(optimizer):  # not if another one is toggled
                self._unclipped[optimizer] = self._square(parameters_of(optimizer), num_ranks=1)

    @torch.no_grad()
    def judge(
        self, optimizer: Optimizer, listed: list[Tensor], history: StepHistory
    ) -> BadStep | None:
        """Describe the present step if it is bad or a spike; a collective of its group.

        ``listed`` are the optimizer's parameters before the step, in whose place a strategy may have put slices.
        """
        group = self.group_of(optimizer)
        params = parameters_of(optimizer)
        square = self._square(params, len(group.ranks))
        unclipped = self._unclipped.pop(optimizer, None)
        if unclipped is not None and group.is_trusted and any(x.grad is not None for x in params):
            square = torch.maximum(square, unclipped)
        norm = math.sqrt(group.average(square[None])[0])
        if not math.isfinite(norm) and self._is_overflow(group):
            return None
        explain = partial(self._explain, params, listed, group)
        if not history.judge(norm, self._max_norm):
            ratio = history.find_spike(norm)
            return None if ratio is None else explain(Cause.SPIKE, ratio)
        if self._max_norm and math.isfinite(norm):
            return explain(Cause.MAX_NORM, norm / self._max_norm)
        return explain(Cause.GRADIENT, None)

    def _square(self, params: list[Tensor], num_ranks: int) -> Tensor:
        """Return the number whose mean over the ranks is the squared norm of the unscaled gradient."""
        parts = squared_norm(params, self._trainer.strategy.root_device)
        is_sliced = num_ranks > 1 and any(map(slice_of, params))
        terms = []
        for groups, part in parts.items():
            num_shards = num_ranks if is_sliced else math.prod(each.size() for each in groups)
            terms.append(part if num_shards == 1 else num_shards * part)
        square = sum(terms[1:], terms[0])
        if active_scaler(self._trainer) is None:
            return square
        return square * inverse_loss_scale(self._trainer) ** 2

    def _is_overflow(self, group: StepGroup) -> bool:
        """Return whether a lower loss scale may make the gradient finite."""
        if (scaler := active_scaler(self._trainer)) is None:
            return False
        return not self._ranks_without_finite_loss(group) and scaler.get_scale() >= MIN_LOSS_SCALE

    def _ranks_without_finite_loss(self, group: StepGroup) -> list[int]:
        if not group.is_trusted:
            return []
        device = self._trainer.strategy.root_device
        flags = torch.zeros(len(group.ranks), dtype=torch.float32, device=device)
        own = flags[group.ranks.index(self._trainer.global_rank)]
        for loss in self.losses:
            own += local_part(loss).isfinite().all().logical_not().to(device)
        return [rank for rank, x in zip(group.ranks, group.average(flags), strict=True) if x]

    def _explain(
        self,
        params: list[Tensor],
        listed: list[Tensor],
        group: StepGroup,
        cause: Cause,
        ratio: float | None,
    ) -> BadStep:
        ranks = self._ranks_without_finite_loss(group)
        squares = torch.stack([self._square([param], len(group.ranks)) for param in params])
        means = group.average(squares)
        by_layer = self._by_layer(listed, means) if len(listed) == len(params) else {}
        if ratio is not None:
            layer = max(by_layer, key=by_layer.__getitem__, default=None)
        else:
            cause = Cause.LOSS if ranks else cause
            # The backward pass carries a NaN to the earlier layers, so the last one is nearest to its origin.
            layer = next((x for x in reversed(by_layer) if not math.isfinite(by_layer[x])), None)
        return BadStep(
            step=self._trainer.global_step,
            cause=cause,
            ranks=ranks or list(group.ranks),
            layer=layer,
            ratio=ratio,
        )

    def _by_layer(self, params: Sequence[Tensor], squares: Sequence[float]) -> dict[str, float]:
        """Add up the squares of each layer's parameters, in the order of the module."""
        by_param = dict(zip(params, squares, strict=True))
        by_layer: dict[str, float] = defaultdict(float)
        for name, param in self._trainer.lightning_module.named_parameters():
            if param in by_param:
                layer = plain_name(name).rpartition(".")[0]
                by_layer[layer or name] += by_param[param]
        return by_layer


def _mean(num_ranks: int, values: Tensor) -> list[float]:
    return (values if num_ranks == 1 else reduce_mean(values, num_ranks)).tolist()
