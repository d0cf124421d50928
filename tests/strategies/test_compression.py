"""Compressed rounds against a loop in plain PyTorch and NumPy."""

from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import Callback
from support import few_bits
from support.rank_processes import run_as_torchrun
from support.replica_training import (
    EXACT,
    Sharded,
    Whole,
    assert_same_run,
    batches,
    network,
    train_each,
)
from support.strategy_training import loader, sgd
from support.threaded_rounds import on_threads, round_of
from support.training import Regression, loss_of, trainer
from support.waiting import HANG_SECONDS, HANG_TIMEOUT
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from lightning_sgd import LocalSGDStrategy, OverlapLocalSGDStrategy
from lightning_sgd.functional.distributed.outer_optimizer import PRESETS
from lightning_sgd.functional.distributed.quantization import FORMATS
from lightning_sgd.functional.distributed.traffic import Traffic
from lightning_sgd.strategies._averaging.round import Round
from lightning_sgd.strategies._averaging.round_settings import RoundSettings
from lightning_sgd.strategies._comm import replica_groups
from lightning_sgd.strategies._comm.in_flight import Pending
from lightning_sgd.strategies._weights.parameters import OptimizerParameters
from lightning_sgd.strategies.overlap_local_sgd.anchor import AnchorRound
from lightning_sgd.strategies.overlap_local_sgd.delayed_rounds import DelayedRound


def rounded(vector, kind, sizes):
    if kind == "bf16":
        return vector.bfloat16().double()
    result = []
    for block in (x for tensor in vector.split(sizes) for x in tensor.split(256)):
        scale = np.float32(np.abs(block.numpy()).max() / {"int8": 127, "int4": 7}[kind])
        result.append(np.rint(block.numpy() / float(scale)).astype(np.float32) * scale)
    return torch.from_numpy(np.concatenate(result)).double()


def with_feedback(errors, kind, sizes, vector, sender):
    sent = rounded(errors[sender] + vector, kind, sizes)
    errors[sender] += vector - sent
    return sent


def send_mean(errors, send, vectors):
    # Term by term: a mean of bfloat16 numbers is often a tie, which torch 2.16 decides by the last bit of float64.
    for rank, vector in enumerate(vectors):
        errors[-1].add_(send(vector, rank), alpha=1 / len(vectors))
    return send(0, -1)


def by_hand(kind, num_ranks, method):
    """Return the weights of each rank after each step of two epochs with period 2."""
    modules = [Whole() for _ in range(num_ranks)]
    optimizers = [module.configure_optimizers() for module in modules]
    z = parameters_to_vector(modules[0].parameters()).detach()
    errors, momentum = torch.zeros(num_ranks + 1, len(z), dtype=z.dtype), torch.zeros_like(z)
    sizes = [x.numel() for x in modules[0].parameters()]
    send, exchange = partial(with_feedback, errors, kind, sizes), few_bits.Exchange(kind, sizes)

    def mean_displacement(x):
        if kind in (None, *few_bits.LEVELS):
            return torch.from_numpy(exchange((x - z).numpy()))
        return send_mean(errors, send, x - z)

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


ANCHOR = {"pullback": 0.6, "momentum": 0.7, "scales_with_lr": True, "may_log": lambda _: False}
ROUNDS = {
    "average": {},
    "anchor": {"kind": partial(AnchorRound, holders=None, **ANCHOR)},
    "delayed": {"kind": DelayedRound, "make_outer": PRESETS["nesterov"]},
}


def in_rounds(compression, method, num_replicas, size=1, num_fragments=1):
    """Return the same for each rank, from our rounds between threads."""
    modules = [Whole() for _ in range(num_replicas * size)]  # threads share the random generator

    def work(peers):
        module, trace = modules.pop(), []
        optimizer = module.configure_optimizers()
        settings = ROUNDS[method] | {"num_fragments": num_fragments}
        ours = round_of(peers, module, optimizer, compression, **settings)
        for step in range(14):
            optimizer.zero_grad()
            loss_of(module.net, batches(peers.rank, num_replicas)[step % 7]).backward()
            optimizer.step()
            if step % 2:
                ours.synchronize(step // 2 % num_fragments)
            trace.append(parameters_to_vector(module.parameters()).detach())
        return torch.stack(trace)

    return torch.stack(on_threads(work, num_replicas, size))


@pytest.mark.parametrize("method", ROUNDS)
@pytest.mark.parametrize("compression", [None, *FORMATS])
def test_every_round_is_that_of_the_plain_loop(compression, method):
    # A mean of three signs has ties in a tensor of one element, which the last bit of float64 decides.
    count = 2 if compression == "int1" else 3
    expected = by_hand(compression, count, method)
    torch.testing.assert_close(in_rounds(compression, method, count), expected, **EXACT)


@pytest.mark.parametrize("method", ROUNDS)
@pytest.mark.parametrize("compression", ["bf16", "int4", "int2"])
def test_slices_are_quantized_as_the_whole_model_is(compression, method):
    whole, sliced = (in_rounds(compression, method, 2, size, num_fragments=2) for size in (1, 3))
    torch.testing.assert_close(sliced, whole.repeat_interleave(3, dim=0), **EXACT)


METHODS = {
    "average": partial(LocalSGDStrategy, period=2),
    "anchor": partial(OverlapLocalSGDStrategy, outer_optimizer="average", lr_compensation=False),
    "delayed": partial(OverlapLocalSGDStrategy, outer_optimizer="nesterov"),
}


@pytest.mark.ranks
def test_every_step_is_that_of_the_plain_loop(tmp_path):
    cases = [("average", "bf16"), ("anchor", "int8"), ("delayed", "int2")]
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
def test_a_replica_sends_slices_or_shards(tmp_path):
    strategy = partial(OverlapLocalSGDStrategy, pullback=0.6, fragments=2, compression="int8")
    (single,) = train_each(tmp_path, 2, [(strategy, Whole)])
    runs = [(partial(strategy, ranks_per_replica=2), module) for module in (Whole, Sharded)]
    sliced, sharded = train_each(tmp_path, 4, runs)
    assert_same_run(sliced, single)
    # Shards have other blocks, and so other rounding errors.
    torch.testing.assert_close(sharded[0]["final"], single[0]["final"], rtol=0, atol=5e-4)
    assert torch.equal(sharded[0]["final"], sharded[2]["final"])


@pytest.mark.ranks
def test_bytes_are_packed_in_both_directions(tmp_path, monkeypatch):
    class Wide(Whole):
        def __init__(self):
            super().__init__()
            self.net = network(5000)

    exchange = torch.distributed.batch_isend_irecv
    size = sum(param.numel() for param in network(5000).parameters())

    def checked(operations):
        assert all(each.tensor.dtype == torch.uint8 for each in operations)
        assert all(each.tensor.nbytes < 1.01 * size for each in operations)
        return exchange(operations)

    monkeypatch.setattr(torch.distributed, "batch_isend_irecv", checked)
    sizes = {"bf16": 2, "int8": 260 / 256, "int4": 132 / 256, "int2": 66 / 256, "int1": 34 / 256}
    runs = [(partial(LocalSGDStrategy, period=7, compression=kind), Wide) for kind in sizes]
    found = train_each(tmp_path, 2, runs, max_epochs=1, limit_val_batches=0)
    padded = sum(x.numel() + -x.numel() % 256 for x in network(5000).parameters())
    for (kind, per_weight), ranks in zip(sizes.items(), found, strict=True):
        expected = per_weight * (size if kind == "bf16" else padded)
        assert ranks[0]["num_bytes"] == pytest.approx(expected, rel=0.01)


def single_peer(**methods):
    return SimpleNamespace(
        rank=0,
        num_ranks=1,
        slices=replica_groups.Slices(None),
        means_are_finite=True,
        start_packed=lambda packed, combine, *_: Pending(result=combine(packed)[None]),
        **methods,
    )


@pytest.mark.parametrize(
    ("kind", "outer"), [("int2", None), ("int1", None), ("int2", partial(torch.optim.SGD, lr=1.0))]
)
def test_bfloat16_weights_lose_no_displacement_in_thousands_of_rounds(kind, outer):
    torch.manual_seed(0)
    # The displacements are far smaller than the spacing of the large weights, which they do not move.
    weight = torch.nn.Parameter(
        (torch.randn(700) * torch.logspace(-3, 1, 7).repeat(100)).bfloat16()
    )
    alone = single_peer()
    ours = Round(
        OptimizerParameters(0, torch.optim.SGD([weight])),
        RoundSettings(peers=alone, make_outer=outer, compression=kind),
    )
    ours.begin_step()
    expected = weight.detach().double()
    for move in 1e-4 * torch.randn(2000, 700):
        expected -= weight.detach()
        expected += weight.detach().add_(move)
        ours.synchronize(0)
    # One displacement or two wait, as `LAGS` has it; a loss would add up to dozens.
    limit = 1.5e-4 if kind == "int1" else 1e-4
    assert (ours.origin.whole([weight])[0] - expected).square().mean().sqrt() < limit


@pytest.mark.parametrize("make", [Round, DelayedRound])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("origin", [1e6, 1e30, torch.inf, torch.nan])
@pytest.mark.parametrize("kind", FORMATS)
def test_a_round_from_a_diverged_origin_is_exact(kind, origin, dtype, make):
    weight = torch.nn.Parameter(torch.full((700,), origin, dtype=dtype))
    exact, loaded = [], torch.linspace(-1, 1, 700, dtype=dtype)
    alone = single_peer(all_reduce_mean=lambda *args: exact.append(args))
    ours = make(
        OptimizerParameters(0, torch.optim.SGD([weight])),
        RoundSettings(peers=alone, compression=kind),
    )
    ours.begin_step()
    weight.data.copy_(loaded)
    for _ in range(3):
        ours.synchronize(0)
        assert torch.equal(weight, loaded)
    assert len(exact) == 1


COMPRESSED = {
    "blocking": partial(LocalSGDStrategy, period=2, compression="int4"),
    "overlapped": partial(
        OverlapLocalSGDStrategy, period=2, compression="int4", outer_optimizer="delayed_average"
    ),
}


class Wire(Callback):
    """Lists the size of each message that a rank passes to torch in steps 2 to 5; other collectives fail."""

    def start(self, trainer):
        self.sizes, self.patch = [], pytest.MonkeyPatch()
        self.before = trainer.strategy.traffic - Traffic()
        batch, all_to_all = dist.batch_isend_irecv, dist.all_to_all_single

        def messages(operations):
            self.sizes += [each.tensor.nbytes for each in operations if each.op is dist.isend]
            return batch(operations)

        def rows(output, source, **kwargs):
            self.sizes += [row.nbytes for row in source[1:]]
            return all_to_all(output, source, **kwargs)

        self.patch.setattr(dist, "batch_isend_irecv", messages)
        self.patch.setattr(dist, "all_to_all_single", rows)
        for name in ("all_reduce", "all_gather", "broadcast", "barrier"):
            self.patch.delattr(dist, name)
        for name in ("all_gather_single", "all_reduce_packed"):
            self.patch.delattr(replica_groups, name)

    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step == 1:
            self.start(trainer)
        if trainer.global_step == 5:
            with trainer.strategy.paused_for_hooks():
                self.counted = trainer.strategy.traffic - self.before
            self.patch.undo()


@pytest.mark.ranks
@pytest.mark.parametrize("kind", COMPRESSED)
def test_every_message_of_a_round_is_counted_and_none_takes_a_ring(tmp_path, kind):
    def work(rank):
        wire, strategy = Wire(), COMPRESSED[kind](timeout=HANG_TIMEOUT)
        settings = {"callbacks": [wire], "use_distributed_sampler": False, "max_epochs": 1}
        trainer(tmp_path, devices=3, strategy=strategy, **settings).fit(Regression(sgd), loader(3))
        return sorted(wire.sizes), wire.counted.num_bytes, wire.counted.num_messages

    # Two rounds. Each of two peers gets purpose and step, two blocks of 132 bytes to average, and two means.
    sizes = [16] * 4 + [264] * 8
    for outcome in run_as_torchrun(work, 3, tmp_path):
        assert outcome.result == (sizes, sum(sizes), len(sizes)), outcome.error


@pytest.mark.drill
@pytest.mark.ranks
@pytest.mark.parametrize("kind", COMPRESSED)
def test_a_rank_in_another_round_is_named(tmp_path, kind):
    def work(rank):
        strategy = COMPRESSED[kind](timeout=HANG_TIMEOUT, period=1 if rank == 2 else 2)
        quiet = trainer(tmp_path, devices=3, strategy=strategy, use_distributed_sampler=False)
        quiet.fit(Regression(sgd), loader(3))

    for outcome in run_as_torchrun(work, 3, tmp_path):
        assert "ranks 0, 1: round after step 2; rank 2: round after step 1" in outcome.error
        assert outcome.seconds < HANG_SECONDS


@pytest.mark.parametrize("strategy", [LocalSGDStrategy, OverlapLocalSGDStrategy])
def test_the_format_is_checked(strategy):
    with pytest.raises(ValueError, match=r"compression.*int4"):
        strategy(compression="int3")


def test_compression_needs_rounds():
    with pytest.raises(ValueError, match="null without a period"):
        LocalSGDStrategy(period=None, compression="int8")
