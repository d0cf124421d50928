"""Outer optimizers against torch.optim on displacements that are computed by hand."""

from __future__ import annotations

from functools import partial
from itertools import pairwise

import pytest
import torch

from lightning_sgd.functional.distributed.outer_optimizer import (
    OuterOptimizer,
    due_fragments,
    fragment_of,
    read_outer_optimizer,
)

PLAIN = partial(torch.optim.SGD, lr=1.0)


def test_three_rounds_by_hand():
    # Nesterov momentum 0.9 and step size 0.7: v <- 0.9 v + d, z <- z - 0.7 (d + 0.9 v), with a displacement d of 1.
    weight, expected = torch.zeros(1, dtype=torch.float64), []
    outer = OuterOptimizer(read_outer_optimizer("nesterov", None))
    outer.include([weight])
    z, seen = 0.0, []
    for v in 1.0, 1.9, 2.71:
        z -= 0.7 * (1 + 0.9 * v)
        expected.append(z)
        (moved,) = outer.step([weight], [weight - 1])
        weight.copy_(moved)
        seen.append(float(weight))
    assert seen == pytest.approx(expected, rel=1e-14)


def test_adam_takes_its_first_step_by_hand():
    # Bias correction makes the first moments d and d²: the step is 0.01 d / (|d| + 0.001).
    outer = OuterOptimizer(read_outer_optimizer("adam", None))
    weight = torch.zeros(1, dtype=torch.float64)
    outer.include([weight])
    (moved,) = outer.step([weight], [torch.tensor([0.5], dtype=torch.float64)])
    assert float(moved) == pytest.approx(0.01 * 0.5 / 0.501, rel=1e-12)


@pytest.mark.parametrize("shape", [(), (1,), (7,), (8, 3), (2, 3, 4)])
@pytest.mark.parametrize("num_fragments", [1, 2, 4])
def test_every_element_is_in_one_fragment(shape, num_fragments):
    tensor = torch.zeros(shape)
    for fragment in range(num_fragments):
        fragment_of(tensor, fragment, num_fragments).add_(1)
    assert bool((tensor == 1).all())


@pytest.mark.parametrize(("period", "num_fragments"), [(8, 4), (7, 3), (5, 5), (32, 4)])
def test_every_fragment_is_due_once_in_a_period_and_never_two_at_once(period, num_fragments):
    due = [due_fragments(step, period, num_fragments) for step in range(1, 3 * period + 1)]
    assert max(map(len, due)) == 1
    for fragment in range(num_fragments):
        steps = [step for step, fragments in enumerate(due, start=1) if fragment in fragments]
        assert len(steps) == 3
        assert {b - a for a, b in pairwise(steps)} == {period}


@pytest.mark.parametrize("make", [PLAIN, None])
def test_weights_of_16_bits_do_not_drift(make):
    # The shared weights keep what bfloat16 cannot hold, and rounding is no displacement.
    weight = torch.ones(1, dtype=torch.bfloat16)
    outer = OuterOptimizer(make)
    outer.include([weight])
    for _ in range(8):
        (moved,) = outer.step([weight], [weight.float() + 2**-10])
        weight.copy_(moved)
    assert float(moved) == 1 + 8 * 2**-10
    for _ in range(3):
        (still,) = outer.step([weight], [weight.float()])
    assert float(still) == 1 + 8 * 2**-10


def test_parameters_that_come_later_keep_the_momentum_of_the_others():
    first, second = torch.zeros(4, 2), torch.ones(3)
    outer = OuterOptimizer(read_outer_optimizer("nesterov", None), 2)
    outer.include([first])
    outer.step([first], [first[:2] - 1], 0)
    momentum = outer.optimizer.state[outer.weights[first][0]]["momentum_buffer"].clone()
    outer.include([first, second])
    outer.step([first, second], [first[2:] - 1, second[2:]], 1)
    assert torch.equal(outer.optimizer.state[outer.weights[first][0]]["momentum_buffer"], momentum)


def test_weights_survive_another_number_of_fragments_and_momentum_does_not():
    tensors = [torch.arange(10.0).reshape(5, 2), torch.tensor(3.0)]
    ours, theirs = (OuterOptimizer(read_outer_optimizer("nesterov", None), n) for n in (1, 3))
    ours.include(tensors)
    ours.step(tensors, [tensor - 1 for tensor in tensors])
    assert not theirs.load_state_dict(tensors, ours.state_dict())
    assert theirs.optimizer.state_dict()["state"] == {}
    for tensor in tensors:
        (whole,), parts = ours.weights[tensor], theirs.weights[tensor]
        assert torch.equal(torch.cat([part.flatten() for part in parts]), whole.flatten())


def test_a_function_that_builds_no_optimizer_is_refused():
    with pytest.raises(
        ValueError, match=r"`outer_optimizer` to be an optimizer, got a function .* list"
    ):
        read_outer_optimizer(list, None)


def test_some_parameters_of_mixed_dtypes_move_and_the_others_stay():
    kinds = [
        torch.float32,
        torch.bfloat16,
        torch.float64,
        torch.float32,
        torch.float32,
        torch.cfloat,
    ]
    tensors = [torch.full((2, 3), i + 1.0, dtype=dtype) for i, dtype in enumerate(kinds)]
    outer = OuterOptimizer(partial(torch.optim.SGD, lr=0.5))
    outer.include(tensors)
    chosen = [*tensors[:3], *tensors[4:]]
    outer.step(chosen, [weights + 1 for weights in outer.fragment(chosen, 0)])
    firsts = [weights.flatten()[0].item() for weights in outer.whole(tensors)]
    assert firsts == [1.5, 2.5, 3.5, 4.0, 5.5, 6.5]
    assert [len(x.unique()) for x in outer.whole(tensors)] == [1, 1, 1, 1, 1, 2]


def test_a_mean_may_have_another_dtype_and_is_not_overwritten():
    weight, mean = torch.zeros(2, 3, dtype=torch.float64), torch.ones(3, 2).T
    outer = OuterOptimizer(partial(torch.optim.SGD, lr=0.5))
    outer.include([weight])
    assert outer.step([weight], [mean])[0].tolist() == [[0.5] * 3] * 2
    assert (mean == 1).all()
