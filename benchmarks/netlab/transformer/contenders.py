"""The strategies that are compared, and two references for the time that computation takes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch.distributed as dist
from lightning.pytorch.strategies import DDPStrategy, Strategy
from torch.distributed.algorithms.ddp_comm_hooks import post_localSGD_hook
from torch.distributed.algorithms.model_averaging.hierarchical_model_averager import (
    HierarchicalModelAverager,
)
from torch.nn.parallel import DistributedDataParallel

from benchmarks.netlab.strategies import TIMEOUT, ddp, ours
from lightning_sgd.study._power_sgd import _PowerSGD

from .workload import RANKS_PER_HOST


class Hierarchical(DDPStrategy):
    """Averages gradients inside a host, and all models every ``period`` steps with torch's averager."""

    def __init__(self, period: int) -> None:
        super().__init__(timeout=TIMEOUT)
        self.period = period

    def configure_ddp(self) -> None:
        """Restrict the all-reduce of gradients to the host."""
        super().configure_ddp()
        assert isinstance(self.model, DistributedDataParallel)
        host, _ = dist.new_subgroups(RANKS_PER_HOST)
        state = post_localSGD_hook.PostLocalSGDState(None, host, start_localSGD_iter=0)
        self.model.register_comm_hook(state, post_localSGD_hook.post_localSGD_hook)
        self.averager = HierarchicalModelAverager({self.period: self.world_size})
        self.averager.step = (
            1  # average after steps H, 2H, ... like the others, not after 1, H + 1, ...
        )

    def optimizer_step(self, *args: Any, **kwargs: Any) -> Any:
        """Step, then average if a period has ended."""
        output = super().optimizer_step(*args, **kwargs)
        assert self.model is not None
        self.averager.average_parameters(self.model.parameters())
        return output


@dataclass(frozen=True)
class Contender:
    """A row of the table.

    Attributes:
        label: Its name in the table.
        make: Builds the strategy from the period.
        num_periods: Length of the run; 0 for a reference, which runs one period and is not validated.
    """

    label: str
    make: Callable[[int], Strategy]
    num_periods: int = 3


def _by_host(name: str, **settings: Any) -> Callable[[int], Strategy]:
    settings = {"ranks_per_replica": "node", "initial_weights": "verify", **settings}
    return lambda period: ours(name, **{"period": period, **settings})()


CONTENDERS = {
    "compute": Contender(
        "no communication", _by_host("LocalSGDStrategy", period=None, ranks_per_replica=1), 0
    ),
    "host": Contender("all-reduce inside hosts only", _by_host("LocalSGDStrategy", period=None), 0),
    "local": Contender("Local SGD", _by_host("LocalSGDStrategy")),
    "local_int4": Contender("Local SGD, int4", _by_host("LocalSGDStrategy", compression="int4")),
    "overlap_int4": Contender(
        "Overlap-Local-SGD, int4",
        _by_host("OverlapLocalSGDStrategy", compression="int4"),
    ),
    "hierarchical": Contender("HierarchicalModelAverager", Hierarchical),
    "powersgd": Contender("DDP with PowerSGD, rank 4", lambda _: _PowerSGD()),
    # Its steps take longest, and it needs the fewest.
    "ddp": Contender("DDP", lambda _: ddp(), 2),
}
