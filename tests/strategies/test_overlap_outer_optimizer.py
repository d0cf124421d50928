"""Overlap-Local-SGD with outer optimizers and in fragments, against the recursions in plain loops on one process."""

from __future__ import annotations

import warnings
from functools import partial

import numpy as np
import pytest
import torch
from lightning.pytorch import Callback
from support.checkpoint_training import SaveEvery, content, simulate_from
from support.strategy_training import FORK, Run, flat, loader, sgd, simulate, spread
from support.training import network

from lightning_sgd import NoEffectWarning, OverlapLocalSGDStrategy
from lightning_sgd.strategies._checkpoints.contents import KEY

NESTEROV = partial(torch.optim.SGD, lr=0.7, momentum=0.9, nesterov=True)
ADAM = partial(torch.optim.Adam, lr=0.01, betas=(0.9, 0.99), eps=1e-3)
PLAIN = partial(torch.optim.SGD, lr=1.0)
PAPER = {"outer_optimizer": "average", "lr_compensation": False}


def overlap(**settings):
    return OverlapLocalSGDStrategy(**{**FORK, **PAPER, **settings})


def close(trace, expected):
    for step, (a, b) in enumerate(zip(trace, expected, strict=True), start=1):
        for rank, (x, y) in enumerate(zip(a, b, strict=True)):
            torch.testing.assert_close(x, y, rtol=1e-12, atol=1e-12, msg=f"step {step}, {rank}")


def places(num_fragments):
    """Where the elements of each fragment are among all parameters: equal shares of the rows of each."""
    found, begin = [[] for _ in range(num_fragments)], 0
    for param in network().parameters():
        indices = np.arange(begin, begin + param.numel()).reshape(param.shape)
        for fragment, rows in zip(found, np.array_split(indices, num_fragments), strict=True):
            fragment.append(rows.ravel())
        begin += param.numel()
    return [torch.from_numpy(np.concatenate(rows)) for rows in found]


class Boundaries:
    """What happens at each boundary, to all models at once as rows; fragments take turns."""

    def __init__(self, num_fragments):
        self.places, self.count = places(num_fragments), 0
        self.shared = flat(network()).double()

    def __call__(self, nets):
        models = torch.stack([flat(net) for net in nets])
        fragment = self.count % len(self.places)
        self.count += 1
        self.cross(models, fragment)
        for net, row in zip(nets, models, strict=True):
            torch.nn.utils.vector_to_parameters(row.clone(), net.parameters())


class OuterSteps(Boundaries):
    """The fragment of the last boundary takes its outer step, then the next one begins to travel."""

    def __init__(self, make, num_fragments):
        super().__init__(num_fragments)
        self.weights = [self.shared[rows].clone() for rows in self.places]
        self.optimizers = [make([weight]) for weight in self.weights]
        self.begun = None

    def cross(self, models, fragment):
        if self.begun is not None:
            last, begun = self.begun
            weight, rows = self.weights[last], self.places[last]
            weight.grad = weight - begun.mean(dim=0)
            self.optimizers[last].step()
            models[:, rows] += weight - begun
        self.begun = fragment, models[:, self.places[fragment]].clone()


class Pulled(Boundaries):
    """Each fragment is pulled towards its mean of one period ago, with the defaults of the paper."""

    def __init__(self, num_fragments):
        super().__init__(num_fragments)
        self.velocity, self.means = torch.zeros_like(self.shared), {}

    def cross(self, models, fragment):
        rows = self.places[fragment]
        if fragment in self.means:
            self.velocity[rows] = (
                0.7 * self.velocity[rows] + self.means[fragment] - self.shared[rows]
            )
            self.shared[rows] += self.velocity[rows]
        models[:, rows] = 0.4 * models[:, rows] + 0.6 * self.shared[rows]
        self.means[fragment] = models[:, rows].mean(dim=0)


@pytest.mark.ranks
@pytest.mark.parametrize(
    ("name", "make", "num_ranks", "fragments"),
    [
        ("nesterov", NESTEROV, 1, 1),
        ("nesterov", NESTEROV, 2, 1),
        ("nesterov", NESTEROV, 4, 2),
        ("adam", ADAM, 2, 4),
        (PLAIN, PLAIN, 2, 1),  # CoCoD-SGD
        ("delayed_average", PLAIN, 2, 4),
    ],
)
def test_every_step_is_that_of_plain_loops(tmp_path, name, make, num_ranks, fragments):
    strategy = overlap(period=4, outer_optimizer=name, fragments=fragments)
    run = Run(tmp_path, strategy, ranks=num_ranks, precision="64-true")
    between = 4 // fragments
    expected = partial(simulate, sgd, num_ranks, lambda step: step % between == 0)
    close(run.trace, expected(average=OuterSteps(make, fragments)))


def test_the_delayed_average_is_named_in_messages():
    strategy = overlap(period=4, outer_optimizer="delayed_average")
    assert strategy.describe() == "averaged every 4 steps, with a delay"
    with pytest.raises(ValueError, match="average, delayed_average, nesterov, adam, got 'delayed'"):
        overlap(outer_optimizer="delayed")


@pytest.mark.ranks
@pytest.mark.parametrize("fragments", [1, 2])
def test_fragments_have_anchors_of_their_own(tmp_path, fragments):
    run = Run(tmp_path, overlap(period=4, fragments=fragments), precision="64-true")
    between = 4 // fragments
    close(run.trace, simulate(sgd, 2, lambda step: step % between == 0, average=Pulled(fragments)))


@pytest.mark.ranks
def test_without_overlap_the_training_is_the_same(tmp_path):
    settings = {"period": 4, "outer_optimizer": "nesterov", "fragments": 2}
    runs = [Run(tmp_path / str(x), overlap(overlap=x, **settings)) for x in (True, False)]
    for ours, theirs in zip(*(run.ranks for run in runs), strict=True):
        assert all(map(torch.equal, ours["trace"], theirs["trace"]))


@pytest.mark.ranks
@pytest.mark.parametrize("model", ["mean", "anchor"])
def test_what_is_left_at_the_end(tmp_path, model):
    strategy = overlap(period=4, outer_optimizer="nesterov", fragments=2, eval_model=model)
    run = Run(tmp_path, strategy, precision="64-true")
    outer = OuterSteps(NESTEROV, 2)
    trace = simulate(sgd, 2, lambda step: step % 2 == 0, average=outer)
    expected = torch.stack(trace[-1]).mean(dim=0)
    if model == "anchor":
        for rows, weight in zip(outer.places, outer.weights, strict=True):
            expected[rows] = weight
    assert spread([record["final"] for record in run.ranks]) == 0.0
    torch.testing.assert_close(run.ranks[0]["final"], expected, rtol=1e-12, atol=1e-12)


# --- checkpoints


@pytest.mark.ranks
def test_what_is_in_flight_arrives_on_another_number_of_ranks(tmp_path):
    make = partial(overlap, period=3, outer_optimizer="nesterov")
    run = partial(Run, use_distributed_sampler=False)
    run(tmp_path / "two", make(), ranks=2, callbacks=[SaveEvery(tmp_path)], data=loader(2))
    middle = tmp_path / "epoch-0.ckpt"  # after seven steps; since the sixth one a mean is in flight
    saved = content(middle)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)  # that the checkpoint is of two ranks
        one = run(tmp_path / "one", make(), ranks=1, resume=middle, data=loader(1))
    (state,) = saved[KEY]["shared"]["delayed"]
    begin, begun = torch.cat(state["outer"]["weights"]), state["mean"][0][2:]
    states = state["outer"]["state"].values()
    momentum = torch.cat([each["momentum_buffer"].flatten() for each in states])
    # It arrives at the next boundary, after nine steps.
    displacement = begin - begun
    momentum = 0.9 * momentum + displacement
    weights = begin - 0.7 * (displacement + 0.9 * momentum)
    expected = weights + simulate_from(saved, 2) - begun
    torch.testing.assert_close(one.ranks[0]["trace"][1], expected, rtol=1e-5, atol=1e-6)


class SeeFirst(Callback):
    """Writes down with which weights a rank begins."""

    def __init__(self, folder):
        self.folder = folder

    def on_train_start(self, trainer, pl_module):
        torch.save(flat(pl_module), f"{self.folder}/first.{trainer.global_rank}")


@pytest.mark.ranks
@pytest.mark.filterwarnings("ignore::UserWarning")  # that it is of another strategy
@pytest.mark.parametrize("settings", [{"outer_optimizer": "nesterov"}, {"fragments": 2}])
def test_from_anchors_of_other_fragments_all_ranks_start_at_their_mean(tmp_path, settings):
    run = partial(Run, data=loader(2), use_distributed_sampler=False)
    run(tmp_path / "plain", overlap(period=4), callbacks=[SaveEvery(tmp_path)])
    middle, seeing = tmp_path / "5.ckpt", [SeeFirst(tmp_path)]
    run(tmp_path / "other", overlap(period=4, **settings), callbacks=seeing, resume=middle)
    mean = torch.cat([x.flatten() for x in content(middle)["state_dict"].values()])
    for rank in range(2):
        assert torch.equal(torch.load(tmp_path / f"first.{rank}"), mean)


# --- what is sent


@pytest.mark.ranks
@pytest.mark.parametrize("settings", [{}, {"outer_optimizer": "nesterov"}])
def test_the_peak_is_a_fragment(tmp_path, settings):
    strategy = overlap(period=4, fragments=4, sigterm_every_n_batches=0, **settings)
    run = Run(tmp_path, strategy, log_every_n_steps=4)
    logged = run.ranks[0]["metrics"][3]
    # Rows of the four parameters: 2 of 8 with 4 elements each, 2 of 8, the one row of 8 and the one of 1 first.
    num_params, largest, header = 4 * 8 + 8 + 8 + 1, 2 * 4 + 2 + 8 + 1, 2
    assert logged["comm/peak_bytes"] == 4 * (largest + header)
    assert logged["comm/bytes_per_step"] == 4 * (num_params + 4 * header) / 4


# --- settings


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (
            {"pullback": 0.5},
            r"`pullback` to be unset without the anchor, got 0.5. Remove",
        ),
        ({"anchor_momentum": 0.0}, r"`anchor_momentum` to be unset without the anchor"),
        (
            {"fragments": 9, "period": 8},
            r"`fragments` to be 1, or at most `period` if that is constant",
        ),
    ],
)
def test_settings_that_contradict_an_outer_optimizer_are_refused(settings, message):
    with pytest.raises(ValueError, match=message):
        OverlapLocalSGDStrategy(outer_optimizer="nesterov", **settings)


def test_compensation_has_no_effect_beside_an_outer_optimizer():
    with pytest.warns(NoEffectWarning, match="does not reduce the effective learning rate"):
        OverlapLocalSGDStrategy(outer_optimizer="nesterov", lr_compensation=True)
