"""The strategies that are compared, one per line of the table."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

from lightning.pytorch.strategies import DDPStrategy, Strategy
from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import (
    PostLocalSGDState,
    post_localSGD_hook,
)

import lightning_sgd

TIMEOUT = timedelta(seconds=60)


def ddp() -> Strategy:
    """Return Lightning's DDP."""
    return DDPStrategy(timeout=TIMEOUT)


def post_local_sgd() -> Strategy:
    """Return Lightning's post-local SGD; on a CPU Lightning drops its hook, and gradients are averaged all the same."""
    state = PostLocalSGDState(process_group=None, subgroup=None, start_localSGD_iter=0)
    return DDPStrategy(
        ddp_comm_state=state,
        ddp_comm_hook=post_localSGD_hook,
        model_averaging_period=4,
        timeout=TIMEOUT,
    )


def ours(name: str, **settings: Any) -> Callable[[], Strategy]:
    """Return a function that builds a strategy of the package."""

    def make() -> Strategy:
        strategy: Strategy = getattr(lightning_sgd, name)(**settings, timeout=TIMEOUT)
        return strategy

    make.__name__ = name
    return make


LINES: dict[str, Callable[[], Strategy]] = {
    "no exchange": ours("LocalSGDStrategy", period=None),
    "DDP": ddp,
    "post-local SGD of Lightning, H = 4": post_local_sgd,
    "Local SGD, H = 1": ours("LocalSGDStrategy", period=1),
    "Local SGD, H = 4": ours("LocalSGDStrategy", period=4),
    "Local SGD, H = 16": ours("LocalSGDStrategy", period=16),
    "Byzantine, filter": ours("ByzantineStrategy", aggregator="filter", num_byzantine=1),
    "stochastic signs": ours("StochasticSignStrategy"),
    "gossip, one peer": ours("GossipPGAStrategy", period=None),
    "gossip, ring": ours("GossipPGAStrategy", topology="ring", period=None),
    "Gossip-PGA, H = 8": ours("GossipPGAStrategy", period=8),
    "Gossip-AGA": ours("GossipPGAStrategy", adaptive=True, period=4),
    "Overlap Local-SGD, H = 2": ours(
        "OverlapLocalSGDStrategy", period=2, outer_optimizer="average"
    ),
    "Overlap Local-SGD, H = 8": ours(
        "OverlapLocalSGDStrategy", period=8, outer_optimizer="average"
    ),
    **{
        f"DiLoCo, H = 32, {what}": ours(name, period=32, outer_optimizer="nesterov", **settings)
        for what, name, settings in (
            ("waiting", "LocalSGDStrategy", {}),
            ("waiting, 4 fragments", "LocalSGDStrategy", {"fragments": 4}),
            ("in the background", "OverlapLocalSGDStrategy", {}),
            ("in the background, 4 fragments", "OverlapLocalSGDStrategy", {"fragments": 4}),
        )
    },
}
ON_REQUEST = ("post-local", "Byzantine", "stochastic", "DiLoCo")
DEFAULT = [label for label in LINES if not label.startswith(ON_REQUEST)]
"""The lines of the published table."""
QUICK = ("DDP", "Local SGD, H = 4")
