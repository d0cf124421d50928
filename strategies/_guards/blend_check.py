"""Warn if averaging blends the unrelated rows of a codebook or a queue."""

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence

import torch
from lightning.pytorch.utilities import rank_zero_only, rank_zero_warn
from torch import Tensor

from lightning_sgd._tensors.devices import sample_about, to_host
from lightning_sgd._tensors.shards import is_sharded
from lightning_sgd.functional.distributed.buffer_rounds import is_blend
from lightning_sgd.functional.distributed.flat_buffers import elements

# A running mean of centered values is noise, which only its name tells from unrelated codes.
_AVERAGES = frozenset({"running", "moving", "mean", "average", "avg", "ema"})


class BlendCheck:
    """Samples each matrix on rank 0 at its 1st, 2nd, 4th, … average, until it has warned."""

    remedy = (
        'Pass `buffers="rank0"` to rely on rank 0 as DDP does, or `"local"` for per-rank state.'
    )

    def __init__(self, buffers: Callable[[], Mapping[str, Tensor]]) -> None:
        self._buffers, self._counts = buffers, Counter[str]()
        self._own: dict[str, Tensor] = {}
        self._is_done = getattr(rank_zero_only, "rank", 0) != 0

    def sample(self, buffers: Collection[Tensor]) -> None:
        """Note this rank's values, before they are averaged."""
        wanted = {x for x in buffers if x.is_floating_point() and x.squeeze().ndim > 1}
        for name, x in self._buffers().items() if wanted and not self._is_done else ():
            if x in wanted and _AVERAGES.isdisjoint(name.rpartition(".")[2].split("_")):
                self._counts[name] += 1
                if self._counts[name].bit_count() == 1:
                    self._own[name] = _sample(x)

    def compare(self, params: Sequence[Tensor]) -> None:
        """Compare them with their mean, which is in place now."""
        own, self._own, named = self._own, {}, self._buffers() if self._own else {}
        samples = to_host([torch.stack([x, _sample(named[name])]) for name, x in own.items()])
        names = [name for name, pair in zip(own, samples, strict=True) if is_blend(*pair)]
        if names := [x for x in names if not any(_follows(named[x], each) for each in params)]:
            self._is_done = True
            rank_zero_warn(
                f"Averaging blends unrelated values of the replicas in the buffers `{'`, `'.join(names[:4])}`: their "
                f"mean is much shorter. That harms a codebook or a queue. {self.remedy}"
            )


def _sample(tensor: Tensor) -> Tensor:
    return sample_about(elements(tensor), 2**14).to(torch.float32, copy=True)


def _follows(buffer: Tensor, param: Tensor) -> bool:
    """Tell a moving average of weights that began at zero, whose first steps are mostly noise."""
    if not param.requires_grad or is_sharded(param) or elements(param).shape != buffer.shape:
        return False
    x, y = to_host([_sample(buffer), _sample(param)])
    return bool(x @ y > 0.3 * x.norm() * y.norm())
