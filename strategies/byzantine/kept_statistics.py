"""Undo what a batch that is not finite does to the running statistics of batch normalization."""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.parameter import is_lazy

from lightning_sgd._tensors.devices import foreach_copy_
from lightning_sgd.functional.distributed.flat_gradients import are_finite


class KeptStatistics:
    """A copy of this rank's running statistics after the last step that left them finite.

    One NaN would stay in them for the rest of the run, although its gradient is dropped.
    """

    def __init__(self, module: torch.nn.Module) -> None:
        self._norms = [part for part in module.modules() if isinstance(part, _NormBase)]
        self._kept: list[Tensor] = []
        self.update(is_suspect=False)

    @torch.no_grad()
    def update(self, *, is_suspect: bool) -> None:
        """Copy the statistics, or restore them if they are not finite. Only a suspect step waits for the device."""
        statistics = [
            values
            for norm in self._norms
            for values in (norm.running_mean, norm.running_var)
            if values is not None and not is_lazy(values)
        ]
        if len(statistics) != len(self._kept):  # at first, and once lazy layers have their sizes
            self._kept = [values.clone() for values in statistics]
        elif is_suspect and not are_finite(statistics):
            foreach_copy_(statistics, self._kept)
        else:
            foreach_copy_(self._kept, statistics)
