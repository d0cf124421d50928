"""A control for strategies that compress."""

from __future__ import annotations

from typing import Literal

from lightning.pytorch.strategies import DDPStrategy
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel


class _PowerSGD(DDPStrategy):
    """DDP with torch's PowerSGD hook at rank 4, which Lightning would register on GPUs only."""

    def __init__(self, start_method: Literal["popen", "fork"] = "popen") -> None:
        # One bucket: the hook chains collectives in callbacks, whose order across buckets can differ between ranks.
        super().__init__(start_method=start_method, bucket_cap_mb=1024)

    def configure_ddp(self) -> None:
        """Compress from the earliest step that error feedback allows."""
        super().configure_ddp()
        assert isinstance(self.model, DistributedDataParallel)
        self.model.register_comm_hook(PowerSGDState(None, 4, start_powerSGD_iter=2), powerSGD_hook)
