"""The strings that select an averaging strategy in ``Trainer(strategy=...)``."""

import pytest
from lightning.pytorch import Trainer

from lightning_sgd import GossipPGAStrategy, LocalSGDStrategy, OverlapLocalSGDStrategy

FOR_ADAM = {"lr_compensation": True, "state_policy": "match"}
INT2 = {"period": 4, "compression": "int2", **FOR_ADAM}
DELAYED = {"period": 2, "outer_optimizer": "delayed_average", **FOR_ADAM}
SUFFIXES = {"": "popen", "_fork": "fork", "_notebook": "fork", "_spawn": "spawn"}


@pytest.mark.parametrize(
    ("names", "kind", "expected"),
    [
        ("local_sgd Local_SGD localsgdstrategy LocalSGDStrategy", LocalSGDStrategy, FOR_ADAM),
        ("local_sgd_int2", LocalSGDStrategy, INT2),
        ("one_shot_averaging", LocalSGDStrategy, {"period": None, "average_of": "tail"}),
        ("overlap_local_sgd Overlap_Local_SGD OverlapLocalSGDStrategy", OverlapLocalSGDStrategy, DELAYED),
        ("overlap_local_sgd_int2", OverlapLocalSGDStrategy, DELAYED | INT2 | {"fragments": 4}),
        ("gossip_pga GossipPGAStrategy", GossipPGAStrategy, {"period": 6, "adaptive": False, **FOR_ADAM}),
        ("gossip_pga_compensated", GossipPGAStrategy, {"period": 6, "lr_compensation": True}),
        ("Gossip_AGA", GossipPGAStrategy, {"period": 4, "adaptive": True}),
        ("gossip", GossipPGAStrategy, {"period": None, "adaptive": False, "lr_compensation": False}),
    ],
)  # fmt: skip
@pytest.mark.parametrize("suffix", SUFFIXES)
def test_strategy_strings(names, kind, expected, suffix):
    for name in names.split():
        built = Trainer(strategy=name + suffix, accelerator="cpu", devices=2, logger=False).strategy
        assert isinstance(built, kind)
        assert (expected | {"_start_method": SUFFIXES[suffix]}).items() <= vars(built).items()
