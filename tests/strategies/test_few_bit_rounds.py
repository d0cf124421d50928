"""Rounds of few bits: their stability, the error that waits, and their warnings."""

import warnings
from functools import partial

import numpy as np
import pytest
import torch
from support import few_bits
from support.markers import in_full_matrix
from support.threaded_rounds import on_threads, round_of
from torch import nn

from lightning_sgd.functional.distributed.outer_optimizer import PRESETS
from lightning_sgd.strategies._averaging.round_settings import RoundSettings
from lightning_sgd.strategies._averaging.rounds import Rounds
from lightning_sgd.strategies._weights.parameters import OptimizerParameters
from lightning_sgd.strategies.overlap_local_sgd.delayed_rounds import DelayedRound

NUM_ROUNDS, BATCH_SIZE = 80, 32
METHODS = {
    "average": {},
    "delayed": {"kind": DelayedRound},
    "nesterov": {"make_outer": PRESETS["nesterov"]},
}


class Quadratic:
    """Least squares with Gaussian features, whose minimum is at 1, and whose labels have noise of variance 1."""

    def __init__(self, seed, method):
        rng, self.method = np.random.default_rng(seed), method
        self.curvature = 10 ** rng.uniform(-rng.uniform(0, 3), 0, int(2 ** rng.uniform(3, 8.5)))
        self.lr, self.momentum = 10 ** rng.uniform(-2.5, 0), rng.choice([0, 0.5, 0.9, 0.95])
        self.period, self.num_replicas = 2 ** int(rng.integers(5)), int(rng.choice([2, 4]))

    def steps(self, x, velocity, rng, lr):
        for _ in range(self.period):
            variance = self.loss(x) * self.curvature / BATCH_SIZE  # as that of a minibatch
            noise = variance**0.5 * rng.normal(size=len(x))
            velocity[:] = self.momentum * velocity + self.curvature * (x - 1) + noise
            x -= lr * velocity

    def loss(self, x):
        return 1 + (x - 1) ** 2 @ self.curvature

    @np.errstate(all="ignore")
    def uncompressed(self, lr):
        """Return the loss of the replicas after each round, in NumPy."""
        x, velocity, begun = np.zeros((3, self.num_replicas, len(self.curvature)))
        rngs, z, outer, losses = list(map(np.random.default_rng, range(len(x)))), 0, 0, []
        for _ in range(NUM_ROUNDS):
            for each in zip(x, velocity, rngs, strict=True):
                self.steps(*each, lr)
            if self.method == "delayed":
                x[:] = begun = x - begun + begun.mean(axis=0)
            elif self.method == "nesterov":
                outer = 0.9 * outer + (moved := x.mean(axis=0) - z)
                x[:] = z = z + 0.7 * (moved + 0.9 * outer)
            else:
                x[:] = x.mean(axis=0)
            losses.append(self.loss(x).mean())
        return np.array(losses)

    def is_stable(self):
        """Tell whether the loss stays bounded, at the learning rate and at three times that."""
        runs = (self.uncompressed(factor * self.lr) for factor in (3, 1))
        return all(x[-20:].mean() < 1.5 * x.reshape(4, -1).mean(axis=1).min() for x in runs)

    def compressed(self, compression):
        def work(peers):
            module = nn.ParameterList([torch.zeros(len(self.curvature), dtype=torch.float64)])
            optimizer, x = torch.optim.SGD(module.parameters()), module[0].detach().numpy()
            ours = round_of(peers, module, optimizer, compression, **METHODS[self.method])
            velocity, rng, losses = np.zeros_like(x), np.random.default_rng(peers.rank), []
            for _ in range(NUM_ROUNDS):
                self.steps(x, velocity, rng, self.lr)
                ours.synchronize(0)
                losses.append(self.loss(x))
            return losses

        return np.mean(on_threads(work, self.num_replicas), axis=0)


@pytest.mark.parametrize(
    ("method", "count"),
    [("average", 20), in_full_matrix("delayed", 10), in_full_matrix("nesterov", 10)],
)
def test_int2_ends_within_a_fifth_of_rounds_that_are_stable_at_three_times_the_lr(method, count):
    stable = [x for seed in range(count) if (x := Quadratic(seed, method)).is_stable()]
    assert len(stable) >= count / 4
    ratios = [x.compressed("int2")[-20:].mean() / x.uncompressed(x.lr)[-20:].mean() for x in stable]
    # Outer momentum amplifies the rounding noise of some, so the manual advises int4 there.
    assert (np.median if method == "nesterov" else np.max)(ratios) < 1.2, ratios


# The error that waits.

SIZES = [300, 1, 512, 70, 0, 400]


def tensors():
    return nn.ParameterList(torch.ones(size, dtype=torch.float64) for size in SIZES)


def moves_of(replica):
    return torch.tensor(np.random.default_rng(replica).normal(size=sum(SIZES))).split(SIZES)


def drain(ours):
    """Run rounds without steps, which send what has waited."""
    ours.begin_step()
    for _ in range(120 if ours.codec.feedback[0].wire.is_rotated else 4):
        ours.synchronize(0)


def distances(module, replicas):
    means = [sum(x) / len(x) for x in zip(*map(moves_of, replicas), strict=True)]
    return [float((x.detach() - 1 - mean).norm()) for x, mean in zip(module, means, strict=True)]


def after_one_round(peers, compression):
    ours = round_of(peers, module := tensors(), torch.optim.SGD(module.parameters()), compression)
    torch._foreach_add_([x.data for x in module], moves_of(peers.rank))
    ours.synchronize(0)
    return ours, module


@pytest.mark.parametrize(("compression", "size"), [("int4", 1), ("int2", 2)])
@pytest.mark.parametrize("change", ["frozen", "loaded"])
def test_the_other_parameters_keep_their_error(change, compression, size):
    def work(peers):
        ours, module = after_one_round(peers, compression)
        first = module[0].detach().clone()
        if change == "frozen":
            ours.follow(list(module)[1:])
        else:
            ours.restart({module[0]}, may_differ=False)
        drain(ours)
        assert torch.equal(module[0], first)
        return distances(module, range(2))

    for first, *others in on_threads(work, 2, size):
        assert max(others) < 0.01 * first


def test_a_replica_that_joins_receives_the_error_of_the_others():
    before = on_threads(partial(after_one_round, compression="int2"), 2)

    def work(peers):
        module = tensors()
        module.load_state_dict(before[0][1].state_dict())
        ours = round_of(peers, module, torch.optim.SGD(module.parameters()), "int2")
        if peers.rank:
            ours.codec.feedback = before[peers.rank - 1][0].codec.feedback
            ours.codec.feedback[0].release_row(peers.rank - 1, 3 / 2)
        drain(ours)
        return max(distances(module, range(2)))

    assert max(on_threads(work, 3)) < 0.01 * max(distances(before[0][1], range(2)))


@pytest.mark.parametrize(
    ("saved", "compression"), [("int4", "int4"), ("int2", "int2"), ("int2", "bf16")]
)
def test_error_feedback_whose_blocks_cross_tensors_arrives_whole(saved, compression):
    def blocks(seed, index):  # of one of two slices, padded to two rows
        vector = np.pad(torch.cat(moves_of(seed)).numpy(), (0, 1536 - sum(SIZES)))
        vector = np.pad(vector.reshape(2, -1)[index], (0, 256))
        return torch.tensor(few_bits.rotated(vector) if saved == "int2" else vector).view(4, 256)

    def work(peers):
        module, (index, _) = tensors(), peers.slices.part
        replica = OptimizerParameters(0, torch.optim.SGD(module.parameters()))
        rounds = Rounds([replica], RoundSettings(peers=peers, compression=compression))
        rounds.begin_step(replica)
        sent, returned = blocks(peers.rank, index), blocks(2, index).chunk(2)[peers.rank]
        errors = {"sent 0": sent * 2 / 3, "returned 0": returned / 3}
        rounds.load_own_state({"residuals": [errors], "is_rotated": saved == "int2"})
        drain(rounds[replica])
        return max(distances(module, range(3)))

    assert max(on_threads(work, 2, 2)) < 0.05  # of 13


@pytest.mark.parametrize("compression", ["bf16", "int8", "int4", "int2", "int1"])
def test_a_tensor_is_not_drowned_by_its_neighbors(compression):
    def work(peers):
        ours = round_of(
            peers, module := tensors(), torch.optim.SGD(module.parameters()), compression
        )
        for index in 0, 2, 5:
            module[index].data += moves_of(peers.rank)[index]
        module[1].data += 1e-6
        ours.synchronize(0)
        return module

    module, _ = on_threads(work, 2)
    assert module[1].item() - 1 == pytest.approx(1e-6, rel=0.15)
    assert (module[3] == 1).all()


# Warnings.

MASK = torch.rand(16, 32, generator=torch.Generator().manual_seed(0)) < 0.2
ADAM, SGD = partial(torch.optim.Adam, lr=0.02), torch.optim.SGD


def warnings_of(
    *,
    make=ADAM,
    start=None,
    gradient=None,
    project=None,
    lr=None,
    compression="int1",
    dtype=None,
    steps=200,
):
    """Train a regression in which eight features are always zero, and call the given functions with its weight."""

    def work(peers):
        draw = partial(
            torch.randn, generator=(generator := torch.Generator().manual_seed(0)), dtype=dtype
        )
        module = nn.ParameterDict({"bias": draw(16), "weight": draw(16, 32) / 6})
        weight, truth = module["weight"], draw(16, 32) / 6
        if start:
            start(weight.data)
        ours = round_of(peers, module, optimizer := make(module.parameters()), compression)
        generator.manual_seed(1 + peers.rank)
        for step in range(steps):
            x = draw(64, 32) * (torch.arange(32) > 7)
            optimizer.zero_grad()
            (x @ (weight - truth).T + module["bias"] + draw(64, 16) / 3).square().mean().backward()
            if gradient:
                gradient(weight.grad, step)
            if lr:
                optimizer.param_groups[0]["lr"] = lr(step)
            optimizer.step()
            if project:
                project(weight.data, step)
            if step % 4 == 3:
                ours.synchronize(0)

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        on_threads(work, 2)
    return [str(each.message) for each in caught]


def shrink(weight, _):
    weight.copy_(nn.functional.softshrink(weight, 0.02))


PRUNED = {"start": lambda x: x.mul_(MASK), "gradient": lambda x, _: x.mul_(MASK)}
HARMED = {
    "masked gradients": PRUNED,
    "pruned once": {
        "project": lambda x, step: step == 21 and x.mul_(MASK),
        "make": SGD,
        "gradient": PRUNED["gradient"],
    },
    "lasso from zero": {"start": torch.zero_, "project": shrink, "make": partial(SGD, lr=1.0)},
    "nonnegative": {"project": lambda x, _: x.clamp_(min=0)},
    "clipped": {"project": lambda x, _: x.clamp_(-0.1, 0.1)},
    "clipped bfloat16": {"project": lambda x, _: x.clamp_(max=0.2), "dtype": torch.bfloat16},
}
ORDINARY = {
    "Adam": {},
    "starts at zero": {"start": torch.zero_},
    "stays at zero for a while": {
        "start": torch.zero_,
        "gradient": lambda x, step: x.mul_(step > 20),
    },
    "starts at one, in bfloat16": {
        "start": lambda x: x.fill_(1),
        "dtype": torch.bfloat16,
        "lr": lambda _: 0.003,
    },
    "signs from zero": {
        "start": torch.zero_,
        "make": partial(ADAM, betas=(0.0, 0.0)),
        "dtype": torch.bfloat16,
    },
    "a bound that is never reached": {"project": lambda x, _: x.clamp_(-5, 5)},
    "warm-up": {"make": SGD, "lr": lambda step: step / 100},
    "warm restarts": {"make": SGD, "lr": lambda step: 2 * 0.9 ** (step % 70)},
    "cyclic": {"make": SGD, "lr": lambda step: 1 + np.cos(step / 20)},
    "a spike": {
        "make": partial(SGD, lr=2.0),
        "gradient": lambda x, step: step == 99 and x.mul_(1e3),
    },
    "steady growth": {"project": lambda x, _: x.mul_(1.05)},
    "pruned, in int4": {**PRUNED, "compression": "int4"},
}


@pytest.mark.parametrize("name", HARMED)
def test_lost_zeros_and_bounds_are_named_once(name):
    (text,) = warnings_of(**HARMED[name], compression="int2", steps=80)
    assert "zeros or bounds" in text
    assert "`weight`. Use compression='int4'" in text


@pytest.mark.parametrize("name", [x if x == "Adam" else in_full_matrix(x) for x in ORDINARY])
def test_ordinary_training_gets_no_warning(name):
    assert warnings_of(**ORDINARY[name]) == []


def test_one_bit_warns_if_outer_momentum_makes_it_diverge(monkeypatch):
    monkeypatch.setitem(globals(), "NUM_ROUNDS", 140)
    with pytest.warns(UserWarning, match="look unstable"):
        assert Quadratic(16, "nesterov").compressed("int1")[-1] > 1000


def test_one_bit_that_overshoots_warns_and_more_bits_help():
    run = partial(warnings_of, make=partial(SGD, lr=1.5, momentum=0.9))
    (text,) = run()
    assert "look unstable" in text
    assert "more bits, such as compression='int4'" in text
    assert run(compression="int4") == []
