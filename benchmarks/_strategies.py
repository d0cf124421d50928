"""The strategies whose time, kernels and memory are measured, by the titles of their rows."""

from collections.abc import Callable
from functools import partial

from lightning.pytorch.strategies import Strategy, StrategyRegistry

from lightning_sgd import LocalSGDStrategy, OverlapLocalSGDStrategy, StochasticSignStrategy

NAMES = (
    "local_sgd",
    "local_sgd_int2",
    "overlap_local_sgd",
    "overlap_local_sgd_int2",
    "gossip_pga",
    "byzantine",
    "stochastic_sign",
    "sharded_step",
)
DEFAULTS: dict[str, Callable[[], Strategy]] = {
    f"`{name}`": partial(StrategyRegistry.get, name) for name in NAMES
}
"""The registered names, without arguments."""
VARIANTS: dict[str, Callable[[], Strategy]] = {
    "Local SGD, `int2`, drift corrected": partial(
        LocalSGDStrategy, compression="int2", drift_correction=True
    ),
    "DiLoCo": partial(LocalSGDStrategy, outer_optimizer="nesterov"),
    "Overlap, anchor": partial(OverlapLocalSGDStrategy, outer_optimizer="average"),
    "Stochastic-Sign, error feedback": partial(StochasticSignStrategy, error_feedback=True),
}
"""Settings that change the cost. All other arguments have their defaults."""
