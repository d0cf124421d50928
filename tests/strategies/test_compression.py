"""Compressed rounds against a loop in plain PyTorch and NumPy."""

from functools import partial

import numpy as np
import pytest
import torch
from support.replica_training import (
    EXACT,
    Sharded,
    Whole,
    assert_same_run,
    batches,
    network,
    train_each,
)
from support.training import loss_of
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from lightning_sgd import LocalSGDStrategy, OverlapLocalSGDStrategy


def rounded(vector, kind):
    if kind == "bf16":
        return vector.bfloat16().double()
    result = []
    for block in vector.split(256):
        scale = np.float32(np.abs(block.numpy()).max() / {"int8": 127, "int4": 7}[kind])
        result.append(np.rint(block.numpy() / float(scale)).astype(np.float32) * scale)
    return torch.from_numpy(np.concatenate(result)).double()


def by_hand(kind, num_ranks, method):
    """Return the weights of each rank after each step of two epochs with period 2."""
    modules = [Whole() for _ in range(num_ranks)]
    optimizers = [module.configure_optimizers() for module in modules]
    z = parameters_to_vector(modules[0].parameters()).detach()
    errors, momentum = torch.zeros(num_ranks + 1, len(z), dtype=z.dtype), torch.zeros_like(z)

    def send(vector, sender):
        sent = rounded(errors[sender] + vector, kind)
        errors[sender] += vector - sent
        return sent

    def mean_displacement(x):
        return send(sum(send(each - z, rank) for rank, each in enumerate(x)) / num_ranks, -1)

    trace, pending = [], None
    for step in range(14):
        for rank, (module, optimizer) in enumerate(zip(modules, optimizers, strict=True)):
            optimizer.zero_grad()
            loss_of(module.net, batches(rank, num_ranks)[step % 7]).backward()
            optimizer.step()
        x = torch.stack([parameters_to_vector(module.parameters()).detach() for module in modules])
        if step % 2 and method == "average":
            z = z + mean_displacement(x)
            x = z.expand_as(x)
        elif step % 2 and method == "anchor":
            momentum = 0.7 * momentum + (0 if pending is None else pending)
            z = z + momentum
            x = 0.4 * x + 0.6 * z
            pending = mean_displacement(x)
        elif step % 2:  # the outer Nesterov step of the previous round
            if pending is not None:
                begun, displacement = pending
                momentum = 0.9 * momentum + displacement
                z = z + 0.7 * (displacement + 0.9 * momentum)
                x = x - begun + z
            pending = x, mean_displacement(x)
        for module, weights in zip(modules, x, strict=True):
            vector_to_parameters(weights.clone(), module.parameters())
        trace.append(x)
    return torch.stack(trace, dim=1)


METHODS = {
    "average": partial(LocalSGDStrategy, period=2),
    "anchor": OverlapLocalSGDStrategy,
    "delayed": partial(OverlapLocalSGDStrategy, outer_optimizer="nesterov"),
}


@pytest.mark.ranks
def test_every_step_is_that_of_the_plain_loop(tmp_path):
    cases = [("average", "bf16"), ("average", "int4"), ("anchor", "int8"), ("delayed", "int4")]
    runs = [(partial(METHODS[method], compression=kind), Whole) for method, kind in cases]
    runs.append((partial(runs[-1][0], overlap=False), Whole))
    *found, blocking = train_each(tmp_path, 3, runs)
    for (method, kind), ranks in zip(cases, found, strict=True):
        trace = torch.stack([each["trace"] for each in ranks])
        torch.testing.assert_close(trace, by_hand(kind, 3, method), **EXACT)
        if method == "average":
            assert (trace[:, 1::2] == trace[0, 1::2]).all()
    assert torch.equal(blocking[1]["trace"], found[-1][1]["trace"])


@pytest.mark.ranks
def test_slices_are_quantized_as_the_whole_model_is(tmp_path):
    strategies = [
        partial(
            LocalSGDStrategy, period=2, fragments=2, outer_optimizer="adam", compression="int4"
        ),
        partial(OverlapLocalSGDStrategy, fragments=2, compression="int8"),
    ]
    expected = train_each(tmp_path, 2, [(each, Whole) for each in strategies])
    runs = [(partial(each, ranks_per_replica=2), Whole) for each in strategies]
    *found, sharded = train_each(tmp_path, 4, [*runs, (runs[-1][0], Sharded)])
    for actual, single in zip(found, expected, strict=True):
        assert_same_run(actual, single)
    # Shards have other blocks, and so other rounding errors.
    torch.testing.assert_close(sharded[0]["final"], expected[-1][0]["final"], rtol=0, atol=5e-4)
    assert torch.equal(sharded[0]["final"], sharded[2]["final"])


@pytest.mark.ranks
def test_bytes_are_packed_in_both_directions(tmp_path, monkeypatch):
    class Wide(Whole):
        def __init__(self):
            super().__init__()
            self.net = network(5000)

    exchange = torch.distributed.all_to_all_single
    size = sum(param.numel() for param in network(5000).parameters())

    def checked(output, source, **kwargs):
        assert source.dtype == torch.uint8
        assert source.nbytes < 2.02 * size
        return exchange(output, source, **kwargs)

    monkeypatch.setattr(torch.distributed, "all_to_all_single", checked)
    sizes = {"bf16": 2, "int8": 260 / 256, "int4": 132 / 256}
    runs = [(partial(LocalSGDStrategy, period=7, compression=kind), Wide) for kind in sizes]
    found = train_each(tmp_path, 2, runs, max_epochs=1, limit_val_batches=0)
    for per_weight, ranks in zip(sizes.values(), found, strict=True):
        assert ranks[0]["num_bytes"] == pytest.approx(per_weight * size, rel=0.01)


@pytest.mark.parametrize("strategy", [LocalSGDStrategy, OverlapLocalSGDStrategy])
def test_the_format_is_checked(strategy):
    with pytest.raises(ValueError, match=r"compression.*int4"):
        strategy(compression="int2")


def test_compression_needs_rounds():
    with pytest.raises(ValueError, match="null without a period"):
        LocalSGDStrategy(period=None, compression="int8")
