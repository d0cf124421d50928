"""The base class of all metrics."""

from __future__ import annotations

from abc import ABC
from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn
from torchmetrics import Metric

from lightning_sgd.functional.precision import float64_device


class FullPrecisionMetric(Metric, ABC):
    """A metric whose states keep their dtype when the module that owns it is converted.

    torchmetrics ignores ``half()`` but not ``to(dtype)``, which Lightning calls for ``precision="bf16-true"``. A count
    in bfloat16 stops growing at 256. ``set_dtype`` still converts the states. States in float64 stay on the CPU if
    the metric moves to a device without float64.
    """

    def _apply(
        self, fn: Callable[[Tensor], Tensor], exclude_state: Sequence[str] = ""
    ) -> nn.Module:
        def keep_dtype(state: Tensor) -> Tensor:
            if state.dtype == torch.float64:
                target = fn(torch.empty(0, device=state.device)).device
                if (device := float64_device(target)) != target:
                    return state.to(device)
            moved = fn(state)
            return moved if moved.dtype == state.dtype else state.to(moved.device)

        return super()._apply(fn if self._dtype_convert else keep_dtype, exclude_state)
