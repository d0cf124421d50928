"""Local SGD with outer optimizers and in fragments, against plain loops with torch.optim on the displacement."""

from __future__ import annotations

import warnings
from functools import partial

import pytest
import torch
from support.checkpoint_training import INTERRUPTED_AT, SaveEvery, content, fit, simulate_from
from support.strategy_training import (
    FORK,
    Run,
    average_nets,
    loader,
    sgd,
    simulate,
    spread,
)
from support.training import Regression, network

from lightning_sgd import LocalSGDStrategy, NoEffectWarning
from lightning_sgd.strategies._checkpoints.contents import KEY

NESTEROV = partial(torch.optim.SGD, lr=0.7, momentum=0.9, nesterov=True)
ADAM = partial(torch.optim.Adam, lr=0.01, betas=(0.9, 0.99), eps=1e-3)
PLAIN = partial(torch.optim.SGD, lr=1.0)


def local_sgd(**settings):
    return LocalSGDStrategy(**{**FORK, **settings})


def close(run, expected):
    for step, (a, b) in enumerate(zip(run.trace, expected, strict=True), start=1):
        for rank, (x, y) in enumerate(zip(a, b, strict=True)):
            torch.testing.assert_close(x, y, rtol=1e-12, atol=1e-12, msg=f"step {step}, {rank}")


class Outer:
    """The shared weights as a network of their own, whose gradients are the displacements."""

    def __init__(self, make):
        self.net = network().double()
        self.optimizer = make(self.net.parameters())

    def __call__(self, nets):
        average_nets(nets)
        for shared, mean in zip(self.net.parameters(), nets[0].parameters(), strict=True):
            shared.grad = shared.detach() - mean.detach()
        self.optimizer.step()
        for net in nets:
            net.load_state_dict(self.net.state_dict())


@pytest.mark.ranks
@pytest.mark.parametrize("num_ranks", [1, 2, 4])
@pytest.mark.parametrize(("name", "make"), [("nesterov", NESTEROV), ("adam", ADAM)])
@pytest.mark.oracle
def test_every_step_is_that_of_plain_loops(tmp_path, num_ranks, name, make):
    strategy = local_sgd(period=3, outer_optimizer=name)
    run = Run(tmp_path, strategy, ranks=num_ranks, precision="64-true")
    close(run, simulate(sgd, num_ranks, lambda step: step % 3 == 0, average=Outer(make)))


@pytest.mark.ranks
def test_a_plain_step_of_size_one_is_an_average(tmp_path):
    run = Run(tmp_path, local_sgd(period=4, outer_optimizer=PLAIN), precision="64-true")
    close(run, simulate(sgd, 2, lambda step: step % 4 == 0))


@pytest.mark.ranks
def test_the_warm_up_comes_before_the_first_round(tmp_path):
    strategy = local_sgd(period=3, warmup_steps=2, outer_optimizer="nesterov")
    # Without momentum, so that averages of models and of gradients are the same.
    make, outer = partial(torch.optim.SGD, lr=0.1), Outer(NESTEROV)
    run = Run(tmp_path, strategy, Regression(make), precision="64-true")

    def average(nets):
        if warm:
            average_nets(nets)
            outer.net.load_state_dict(nets[0].state_dict())
        else:
            outer(nets)

    def is_due(step):
        nonlocal warm
        warm = step <= 2
        return warm or (step - 2) % 3 == 0

    warm = True
    close(run, simulate(make, 2, is_due, average=average))


class Fragments:
    """Rows of each parameter in two halves, the first after steps 2, 6, ..., the second after steps 4, 8, ..."""

    def __init__(self, make):
        self.step, self.make = 0, make
        self.shared = [param.detach().double() for param in network().parameters()]
        self.optimizers = {}

    @torch.no_grad()
    def __call__(self, nets):
        self.step += 2
        second = self.step % 4 == 0
        halves = []
        for index, params in enumerate(zip(*(net.parameters() for net in nets), strict=True)):
            middle = (len(params[0]) + 1) // 2
            rows = slice(middle, None) if second else slice(middle)
            begin = self.shared[index][rows]
            halves.append((begin, [param[rows] for param in params]))
        optimizer = self.optimizers.get(second)
        if optimizer is None:
            weights = [begin.clone() for begin, _ in halves]
            optimizer = self.optimizers[second] = self.make(weights)
        (group,) = optimizer.param_groups
        for weight, (_, params) in zip(group["params"], halves, strict=True):
            weight.grad = weight - sum(params) / len(params)
        optimizer.step()
        for weight, (_, params) in zip(group["params"], halves, strict=True):
            for param in params:
                param.copy_(weight)


@pytest.mark.ranks
@pytest.mark.parametrize(("name", "make"), [("average", PLAIN), ("nesterov", NESTEROV)])
def test_fragments_have_rounds_of_their_own(tmp_path, name, make):
    strategy = local_sgd(period=4, outer_optimizer=name, fragments=2)
    run = Run(tmp_path, strategy, precision="64-true")
    close(run, simulate(sgd, 2, lambda step: step % 2 == 0, average=Fragments(make)))
    assert spread([record["final"] for record in run.ranks]) == 0.0


# --- checkpoints


@pytest.mark.ranks
def test_the_outer_state_moves_to_another_number_of_ranks(tmp_path):
    make = partial(local_sgd, period=3, outer_optimizer="nesterov")
    run = partial(Run, data=loader(1), use_distributed_sampler=False)
    saving = [SaveEvery(tmp_path)]
    run(tmp_path / "two", make(), ranks=2, callbacks=saving, data=loader(2))
    middle = tmp_path / "epoch-0.ckpt"  # after seven steps, one of them in the third round
    saved = content(middle)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)  # that the checkpoint is of two ranks
        one = run(tmp_path / "one", make(), ranks=1, resume=middle)
    (outer,) = saved[KEY]["shared"]["outer"]
    begin = torch.cat(outer["weights"])
    momentum = torch.cat([s["momentum_buffer"].flatten() for s in outer["state"].values()])
    # The first round of one rank ends after three steps. It begins at the shared weights of the two.
    before = simulate_from(saved, 3)
    displacement = begin - before
    momentum = 0.9 * momentum + displacement
    expected = begin - 0.7 * (displacement + 0.9 * momentum)
    torch.testing.assert_close(one.ranks[0]["trace"][2], expected, rtol=1e-5, atol=1e-6)


@pytest.mark.ranks
def test_an_outer_optimizer_begins_at_the_mean_of_a_round_that_began_without(tmp_path):
    fit(partial(local_sgd, period=4), tmp_path / "plain", 2)
    middle = tmp_path / "plain" / f"{INTERRUPTED_AT}.ckpt"
    make = partial(local_sgd, period=4, outer_optimizer="nesterov")
    run = fit(make, tmp_path / "outer", 2, resume=middle)
    spreads = [spread(weights) for weights in run.trace]
    assert [s == 0.0 for s in spreads] == [(INTERRUPTED_AT + k) % 4 == 0 for k in range(1, 10)]


# --- what is sent


@pytest.mark.ranks
@pytest.mark.parametrize("fragments", [1, 4])
def test_the_peak_is_a_fragment(tmp_path, fragments):
    strategy = local_sgd(period=4, fragments=fragments, sigterm_every_n_batches=0)
    run = Run(tmp_path, strategy, log_every_n_steps=4)
    num_params = 4 * 8 + 8 + 8 + 1
    # Rows of the four parameters: 2 of 8 with 4 elements each, 2 of 8, the one row of 8 and the one of 1 first.
    largest = num_params if fragments == 1 else 2 * 4 + 2 + 8 + 1
    header = 2
    logged = run.ranks[0]["metrics"][3]
    assert logged["comm/peak_bytes"] == 4 * (largest + header)
    assert logged["comm/bytes_per_step"] == 4 * (num_params + fragments * header) / 4


# --- settings


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"outer_optimizer": "nestrov"}, r"`outer_optimizer` to be one of .* Did you mean 'nest"),
        ({"outer_optimizer": "adam", "outer_lr": 0.0}, r"`outer_lr` to be positive, got 0.0"),
        ({"fragments": 0}, r"`fragments` to be at least 1, got 0"),
        (
            {"fragments": 9, "period": 8},
            r"`fragments` to be 1, or at most `period` if that is constant, got 9",
        ),
        ({"fragments": 2, "period": {0: 4}}, r"`fragments` to be 1, or at most `period` if that"),
        ({"period": None, "outer_optimizer": "adam"}, r"`outer_optimizer` to be 'average' with"),
    ],
)
def test_settings_out_of_range_are_refused(settings, message):
    with pytest.raises(ValueError, match=message):
        LocalSGDStrategy(**settings)


def test_a_step_size_without_effect_is_said():
    with pytest.warns(NoEffectWarning, match="`outer_lr` applies only to 'nesterov' and"):
        LocalSGDStrategy(outer_lr=0.5)
