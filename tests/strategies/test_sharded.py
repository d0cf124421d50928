"""Every strategy of the catalogue with a sharded model."""

from __future__ import annotations

import warnings
from functools import partial

import pytest
from support.processes import run_ranks
from support.replica_training import Sharded, assert_same_run, train
from support.sharding import torchrun
from support.strategy_training import sgd
from support.training import Regression, batches, trainer

from lightning_sgd.catalogue import plugins


def refusal(make, folder, rank):
    """What a training says in a process group of one rank, which suffices: what part it has makes no difference."""
    with warnings.catch_warnings(), torchrun(rank, 1):
        warnings.simplefilter("ignore")  # torch uses what it has deprecated
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.fsdp import fully_shard

        module = Regression(sgd)
        fully_shard(module.net, mesh=init_device_mesh("cpu", (1,)))
        try:
            trainer(folder, strategy=make(start_method="popen")).fit(module, batches())
        except ValueError as error:
            return str(error)
    return "not refused"


def strategies(*, averaging):
    names = (
        "ElasticLocalSGDStrategy",
        "GossipPGAStrategy",
        "LocalSGDStrategy",
        "OverlapLocalSGDStrategy",
    )
    chosen = [each for each in plugins("strategy") if (each.name in names) == averaging]
    return pytest.mark.parametrize("plugin", chosen, ids=lambda each: each.name)


@pytest.mark.ranks
@pytest.mark.compatible("sharded parameters: FSDP2", "refused")
@strategies(averaging=False)
def test_sharded_parameters_are_refused(plugin, make, tmp_path):
    (said,) = run_ranks(partial(refusal, make, tmp_path), 1, tmp_path)
    assert said.startswith("Expected `model` to be made of plain tensors, got ['DTensor', ")
    assert "needs every rank to hold the whole module, unwrapped." in said


@pytest.mark.ranks
@strategies(averaging=True)
def test_shards_on_a_mesh_of_the_user_are_refused(plugin, make, tmp_path):
    (said,) = run_ranks(partial(refusal, make, tmp_path), 1, tmp_path)
    assert said.startswith("Expected `model` to be sharded along dimension 0 over the ranks of one")
    assert 'mesh=self.device_mesh["data_parallel"])` in `configure_model`' in said


@pytest.mark.ranks
@pytest.mark.compatible("sharded parameters: FSDP2")
@strategies(averaging=True)
def test_a_sharded_replica_equals_one_rank(plugin, make, tmp_path):
    """``test_replica_groups.py`` has several replicas."""
    make = partial(make, start_method="popen")
    sharded = train(tmp_path, 2, partial(make, ranks_per_replica=2), Sharded, max_epochs=1)
    assert_same_run(sharded, train(tmp_path, 1, make, max_epochs=1))
