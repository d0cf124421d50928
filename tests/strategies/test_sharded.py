"""Every strategy of the catalogue with a model that is sharded already."""

from __future__ import annotations

import warnings
from functools import partial

import pytest
from support.processes import run_ranks
from support.rank_processes import free_port
from support.sharding import torchrun
from support.strategy_training import sgd
from support.training import Regression, batches, trainer


def refusal(make, folder, port, rank):
    """What a training says in a process group of one rank, which suffices: what part it has makes no difference."""
    with warnings.catch_warnings(), torchrun(rank, 1, port):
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


@pytest.mark.ranks
@pytest.mark.compatible("sharded parameters: FSDP2", "refused")
def test_sharded_parameters_are_refused(make, tmp_path):
    (said,) = run_ranks(partial(refusal, make, tmp_path, free_port()), 1, tmp_path)
    assert said.startswith("Expected `model` to be made of plain tensors, got ['DTensor', ")
    assert said.endswith("needs every rank to hold the whole module, unwrapped.")
