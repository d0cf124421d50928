"""The matching of second moments between replicas that take turns in one process.

``test_lr_compensation.py`` compares every step of real ranks with a plain loop.
"""

from functools import partial

import numpy as np
import pytest
import torch
from support.second_moments import fit_, sums_of
from torch import nn, optim

from lightning_sgd.functional.distributed.second_moments import Marginals
from lightning_sgd.functional.distributed.step_time import BYTES_PER_ELEMENT
from lightning_sgd.strategies._averaging.moment_matching import DELAY, INTERVAL, MomentMatching
from lightning_sgd.strategies._comm.in_flight import Pending
from lightning_sgd.strategies._weights.parameters import OptimizerParameters
from lightning_sgd.study.models import LanguageModel


class Peers:
    """Averages what all replicas have sent in a step."""

    num_ranks = 2

    def __init__(self):
        self.sent = {}

    def start_mean(self, flat, step):
        self.sent.setdefault(step, []).append(flat.buffers[0].clone())
        return Pending(lambda: flat.over([torch.stack(self.sent[step]).mean(dim=0)]))


class Pair:
    """Two replicas of one parameter, each with its optimizer."""

    def __init__(self, make, shape=(3,), dtype=torch.float64):
        self.peers = Peers()
        self.params = [nn.Parameter(torch.zeros(shape, dtype=dtype)) for _ in range(2)]
        self.optimizers = [make([param]) for param in self.params]
        settings = {"is_sharded": False, "is_compressed": False, "is_delayed": True}
        self.matchings = [
            MomentMatching(OptimizerParameters(0, each), self.peers, None, **settings)
            for each in self.optimizers
        ]

    def train(self, gradients, num_steps=INTERVAL + DELAY):
        """Step with a constant gradient per replica; ``None`` leaves its parameter unused."""
        for _ in range(num_steps):
            for param, matching, given in zip(self.params, self.matchings, gradients, strict=True):
                param.grad = None
                if given is not None:
                    param.grad = torch.tensor(given, dtype=param.dtype).expand_as(param).clone()
                matching.replica.optimizer.step()
                matching.replica.step()
                matching.at_boundary()

    def state(self, key="exp_avg_sq"):
        return [each.state[x][key] for each, x in zip(self.optimizers, self.params, strict=True)]


class Renamed(optim.AdamW):
    pass


class OwnStep(optim.Adam):
    def step(self, closure=None):
        return super().step(closure)


@pytest.mark.parametrize(
    ("make", "key", "decay"),
    [
        (optim.Adam, "exp_avg_sq", 0.999),
        (partial(Renamed, betas=(0.9, 0.95), fused=True), "exp_avg_sq", 0.95),
        (optim.NAdam, "exp_avg_sq", 0.999),
        (optim.RAdam, "exp_avg_sq", 0.999),
        (optim.RMSprop, "square_avg", 0.99),
        (optim.Adagrad, "sum", 1),
    ],
)
def test_the_steps_before_an_exchange_count_as_their_mean(make, key, decay):
    pair = Pair(make)
    pair.train([1.0, 3.0])
    weights = [(1 - decay or 1) * decay**age for age in range(INTERVAL + DELAY)]
    for moment, square in zip(pair.state(key), [1, 9], strict=True):
        expected = sum(weights[:DELAY]) * square + sum(weights[DELAY:]) * 5
        assert moment.tolist() == pytest.approx([expected] * 3)


def test_the_maximum_of_amsgrad_is_matched_too():
    pair = Pair(partial(optim.Adam, amsgrad=True))
    pair.train([1.0, 3.0])
    torch.testing.assert_close(pair.state("max_exp_avg_sq"), pair.state())


@pytest.mark.parametrize(
    "make",
    [
        partial(optim.SGD, momentum=0.9),
        partial(optim.RMSprop, centered=True),
        optim.Adamax,
        OwnStep,
    ],
)
def test_other_optimizers_send_nothing(make):
    pair = Pair(make)
    pair.train([1.0, 3.0])
    assert not pair.peers.sent


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.complex64])
@pytest.mark.parametrize("shape", [(), (1, 1), (2, 0), (4, 2), (1, 3, 2, 2)])
def test_replicas_that_agree_are_left_as_they_are(shape, dtype):
    gradient = torch.rand(shape, generator=torch.Generator().manual_seed(0)).numpy()
    matched, alone = Pair(optim.Adam, shape, dtype), Pair(OwnStep, shape, dtype)
    for pair in matched, alone:
        pair.train([gradient, gradient])
    torch.testing.assert_close(matched.state(), alone.state(), rtol=1e-6, atol=0)


def test_a_replica_that_never_uses_a_parameter_takes_nothing_away():
    pair = Pair(optim.Adam)
    pair.train([2.0, None], 100)
    assert pair.optimizers[0].state[pair.params[0]]["exp_avg_sq"].tolist() == pytest.approx(
        [4 * (1 - 0.999**100)] * 3
    )
    assert not pair.optimizers[1].state


def test_equal_gradients_give_equal_corrected_moments_after_unequal_numbers_of_steps():
    pair = Pair(optim.Adam)
    pair.train([2.0, None], 12)
    pair.train([2.0, 2.0], 8)
    for moment, num_steps in zip(pair.state(), [20, 8], strict=True):
        assert (moment / (1 - 0.999**num_steps)).tolist() == pytest.approx([4] * 3)


def test_a_column_that_one_replica_never_sees_is_not_drained():
    pair = Pair(optim.Adam, (2, 2))
    pair.train([[9.0, 0.0], [1.0, 1.0]], 100)
    assert sum(pair.state())[:, 1].tolist() == pytest.approx([1 - 0.999**100] * 2)


def test_an_infinite_moment_does_not_spread():
    pair = Pair(optim.Adam, dtype=torch.float32)
    pair.train([[1e30, 1.0, 1.0], 1.0])
    own, other = pair.state()
    assert own.isinf().tolist() == [True, False, False]
    assert other.isfinite().all()


def test_an_exchange_does_not_reach_a_state_that_was_reset_meanwhile():
    pair = Pair(optim.Adam)
    pair.train([1.0, 3.0], INTERVAL + 1)
    for optimizer in pair.optimizers:
        optimizer.state.clear()
    pair.train([1.0, 3.0], DELAY - 1)
    for moment, square in zip(pair.state(), [1, 9], strict=True):
        assert moment.tolist() == pytest.approx([square * (1 - 0.999 ** (DELAY - 1))] * 3)


def test_a_convolution_is_fitted_along_each_dimension_without_a_copy():
    generator = torch.Generator().manual_seed(0)
    moment, other = torch.rand(2, 64, 32, 1, 3, generator=generator, dtype=torch.float64)
    moment = moment.contiguous(memory_format=torch.channels_last)
    moment[5] = 0
    expected = moment.numpy().copy()
    fit_(expected, sums_of(other.numpy()))
    marginals = Marginals([moment])
    with torch.profiler.profile(profile_memory=True, acc_events=True) as profile:
        marginals.match_([moment], marginals.sums([moment]), marginals.sums([other]))
    np.testing.assert_allclose(moment, expected)
    assert max(each.cpu_memory_usage for each in profile.events()) < moment.nbytes / 10


def test_a_narrow_transformer_sends_less_than_a_tenth_more_than_int2():
    params = list(LanguageModel(width=64).parameters())
    rounds = INTERVAL / 4 * BYTES_PER_ELEMENT["int2"] * sum(x.numel() for x in params)
    assert torch.bfloat16.itemsize * (len(Marginals(params)) + len(params)) < 0.1 * rounds
