"""The base class of all metrics."""

from __future__ import annotations

from abc import ABC
from collections.abc import Callable, Sequence

from torch import Tensor, nn
from torchmetrics import Metric


class FullPrecisionMetric(Metric, ABC):
    """A metric whose states keep their dtype when the module that owns it is converted.

    torchmetrics ignores ``half()`` but not ``to(dtype)``, which Lightning calls for ``precision="bf16-true"``. A count
    in bfloat16 stops growing at 256. ``set_dtype`` still converts the states.
    """

    def _apply(
        self, fn: Callable[[Tensor], Tensor], exclude_state: Sequence[str] = ""
    ) -> nn.Module:
        def keep_dtype(state: Tensor) -> Tensor:
            moved = fn(state)
            return moved if moved.dtype == state.dtype else state.to(moved.device)

        return super()._apply(fn if self._dtype_convert else keep_dtype, exclude_state)
