"""Lightning strategies, one file or folder per method; the arithmetic is in ``functional``.

Importing this package registers the names ``local_sgd``, ``local_sgd_int2``, ``one_shot_averaging``, ``gossip_pga``,
``gossip_pga_compensated``, ``gossip_aga``, ``gossip``, ``overlap_local_sgd``, ``overlap_local_sgd_int2``,
``elastic_local_sgd``, ``hogwild``, ``sharded_step``, ``byzantine`` and ``stochastic_sign``, each also with ``_fork``,
``_notebook`` (the same) and ``_spawn``, and the names of the classes in lower case, which is what the Trainer makes of
``--trainer.strategy=LocalSGDStrategy``.
"""

from typing import Any

from lightning.pytorch.strategies import Strategy

from lightning_sgd._lightning.bases import register_strategy
from lightning_sgd._planning.plans import NAMED_SETTINGS
from lightning_sgd.strategies._checkpoints.export import export_checkpoint
from lightning_sgd.strategies.byzantine.byzantine import ByzantineStrategy
from lightning_sgd.strategies.elastic_local_sgd import ElasticLocalSGDStrategy
from lightning_sgd.strategies.gossip_pga import GossipPGAStrategy
from lightning_sgd.strategies.hogwild.hogwild import HogwildStrategy
from lightning_sgd.strategies.local_sgd import LocalSGDStrategy
from lightning_sgd.strategies.overlap_local_sgd import OverlapLocalSGDStrategy
from lightning_sgd.strategies.sharded_step.sharded_step import ShardedStepStrategy
from lightning_sgd.strategies.stochastic_sign import (
    DPSign,
    ProxSign,
    Sign,
    SignCompressor,
    StochasticSignStrategy,
    StoSign,
)

__all__ = [
    "ByzantineStrategy",
    "DPSign",
    "ElasticLocalSGDStrategy",
    "GossipPGAStrategy",
    "HogwildStrategy",
    "LocalSGDStrategy",
    "OverlapLocalSGDStrategy",
    "ProxSign",
    "ShardedStepStrategy",
    "Sign",
    "SignCompressor",
    "StoSign",
    "StochasticSignStrategy",
    "export_checkpoint",
]


def _register(name: str, strategy: type[Strategy], **settings: Any) -> None:
    """Register a strategy as ``name``, ``<name>_fork``, ``<name>_notebook`` and ``<name>_spawn``.

    The name is in lower case, because the Trainer looks it up in lower case.
    """
    # As Lightning names the variants of DDP.
    methods = {"": "popen", "_fork": "fork", "_notebook": "fork", "_spawn": "spawn"}
    for suffix, method in methods.items():
        description = f"{strategy.__name__} with start_method '{method}'"
        register_strategy(f"{name}{suffix}", strategy, description, **settings, start_method=method)


_register("local_sgd", LocalSGDStrategy)
_register("localsgdstrategy", LocalSGDStrategy)
_register("local_sgd_int2", LocalSGDStrategy, **NAMED_SETTINGS["local_sgd_int2"])
_register("one_shot_averaging", LocalSGDStrategy, period=None, average="tail")
_register("gossip_pga", GossipPGAStrategy)
_register("gossippgastrategy", GossipPGAStrategy)
_register("gossip_pga_compensated", GossipPGAStrategy, lr_compensation=True)
_register("gossip_aga", GossipPGAStrategy, adaptive=True, period=4)
_register("gossip", GossipPGAStrategy, period=None)
_register("overlap_local_sgd", OverlapLocalSGDStrategy)
_register("overlaplocalsgdstrategy", OverlapLocalSGDStrategy)
_register(
    "overlap_local_sgd_int2", OverlapLocalSGDStrategy, **NAMED_SETTINGS["overlap_local_sgd_int2"]
)
_register("elastic_local_sgd", ElasticLocalSGDStrategy)
_register("elasticlocalsgdstrategy", ElasticLocalSGDStrategy)
_register("hogwild", HogwildStrategy)
_register("hogwildstrategy", HogwildStrategy)
_register("sharded_step", ShardedStepStrategy)
_register("shardedstepstrategy", ShardedStepStrategy)
_register("byzantine", ByzantineStrategy)
_register("byzantinestrategy", ByzantineStrategy)
_register("stochastic_sign", StochasticSignStrategy)
_register("stochasticsignstrategy", StochasticSignStrategy)
