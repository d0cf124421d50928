"""A control for strategies that compress."""

from __future__ import annotations

from functools import partial
from typing import Literal

from lightning.pytorch.strategies import DDPStrategy
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel


class _PowerSGD(DDPStrategy):
    """DDP with torch's PowerSGD hook, which Lightning would register on GPUs only."""

    def __init__(
        self,
        start_method: Literal["popen", "fork"] = "popen",
        *,
        rank: int = 4,
        dense_steps: int = 2,
    ) -> None:
        # One bucket: the hook chains collectives in callbacks, whose order across buckets can differ between ranks.
        super().__init__(start_method=start_method, bucket_cap_mb=1024)
        self._state = partial(PowerSGDState, None, rank, start_powerSGD_iter=dense_steps)

    def configure_ddp(self) -> None:
        """Wrap the module, and register the hook."""
        super().configure_ddp()
        assert isinstance(self.model, DistributedDataParallel)
        self.model.register_comm_hook(self._state(), powerSGD_hook)
