"""Lock-free updates in one process: the recursion of the paper, its filters, and the count of delays."""

from __future__ import annotations

import itertools

import numpy as np
import pytest
import torch

from lightning_sgd.functional.distributed.hogwild import (
    NUM_COUNTS,
    DelayRecord,
    assign_filters,
    filter_gradients,
    hogwild_simulate,
)

A = torch.tensor([[2.0, 0.5], [0.5, 1.0]], dtype=torch.float64)
START = torch.tensor([1.0, -2.0], dtype=torch.float64)


def quadratic(w, t):
    return A @ w


def falling(t):
    return 0.1 / (1 + t)


@pytest.mark.parametrize("delays", [{}, {"max_delay": 5, "visible": 1.0}])
def test_without_missing_updates_it_is_sgd_to_the_last_bit(delays):
    param = START.clone().requires_grad_()
    optimizer = torch.optim.SGD([param], lr=0.1)
    for t, w in enumerate(hogwild_simulate(quadratic, START, 20, falling, **delays)):
        optimizer.param_groups[0]["lr"] = falling(t)
        optimizer.zero_grad()
        (param @ A @ param / 2).backward()
        optimizer.step()
        assert torch.equal(w, param.detach())


def test_reads_of_a_fixed_age_are_those_of_the_delayed_recursion():
    tau, past = 3, [START.numpy()] * 4
    steps = hogwild_simulate(quadratic, START, 30, falling, max_delay=tau, visible=0.0)
    for t, w in enumerate(steps):
        past.append(past[-1] - falling(t) * A.numpy() @ past[-1 - tau])
        np.testing.assert_allclose(w.numpy(), past[-1], rtol=1e-12)


@pytest.mark.oracle
def test_a_read_is_an_old_vector_and_some_entries_of_the_updates_since():
    """Equation 28 of the paper, where the masks can be any: every entry is one of 2^τ sums."""
    tau, reads, iterates = 3, [], [START.clone()]

    def gradient(w, t):
        reads.append(w.clone())
        return A @ w

    generator = torch.Generator().manual_seed(0)
    settings = {"max_delay": tau, "generator": generator}
    for w in hogwild_simulate(gradient, START, 40, falling, **settings):
        iterates.append(w.clone())
    masks_seen = set()
    for t in range(tau, 40):
        updates = [iterates[j + 1] - iterates[j] for j in range(t - tau, t)]
        for entry in range(2):
            steps = torch.stack([update[entry] for update in updates])
            masks = torch.tensor([*itertools.product((0.0, 1.0), repeat=tau)], dtype=steps.dtype)
            distances = (iterates[t - tau][entry] + masks @ steps - reads[t][entry]).abs()
            assert distances.min() < 1e-12
            masks_seen.add(int(distances.argmin()))
    assert len(masks_seen) == 2**tau


@pytest.mark.parametrize(("num_entries", "num_filters"), [(7, 3), (8, 4), (3, 10), (5, 1)])
def test_filters_are_a_partition_whose_mean_is_the_gradient(num_entries, num_filters):
    filters = assign_filters(num_entries, num_filters, torch.Generator().manual_seed(0))
    sizes = torch.bincount(filters)
    d = min(num_filters, num_entries)
    assert len(sizes) == d
    assert sizes.sum() == num_entries
    assert sizes.max() - sizes.min() <= 1
    gradient = torch.linspace(1, 2, num_entries, dtype=torch.float64)
    parts = torch.stack([d * (filters == u) * gradient for u in range(d)])
    torch.testing.assert_close(parts.mean(dim=0), gradient, rtol=1e-12, atol=0)


@pytest.mark.parametrize(("update_filter", "factor", "sizes"), [(3, 3, {1, 2}), (0.5, 2, {2})])
def test_one_part_of_the_support_is_kept_over_all_layers(update_filter, factor, sizes):
    generator, found = torch.Generator().manual_seed(0), set()
    total = torch.zeros(6)
    for _ in range(600):
        first, second = torch.tensor([[1.0, 0.0], [2.0, 0.0]]), torch.tensor([3.0, 4.0])
        filter_gradients([first, second], update_filter, generator)
        kept = torch.cat([first.flatten(), second])
        assert set(kept.tolist()) <= {0.0, *(factor * x for x in (1.0, 2.0, 3.0, 4.0))}
        found.add(int((kept != 0).sum()))
        total += kept
    assert found == sizes
    # The mean over 600 draws; the largest entry has a standard deviation of 4·√2/√600 = 0.23.
    torch.testing.assert_close(
        total / 600, torch.tensor([1.0, 0.0, 2.0, 0.0, 3.0, 4.0]), atol=0.8, rtol=0
    )


def test_sparse_gradients_are_filtered_by_their_values():
    table = torch.nn.Embedding(6, 2, sparse=True)
    table(torch.tensor([1, 1, 4])).sum().backward()
    gradient = table.weight.grad.coalesce()
    filter_gradients([gradient], 4, torch.Generator().manual_seed(0))
    # Row 1 was read twice. Of the four entries one is kept, times four.
    values = sorted(gradient.to_dense().flatten().tolist())
    assert values[:-1] == [0.0] * 11
    assert values[-1] in (4.0, 8.0)


def test_a_gradient_of_zeros_stays():
    gradient = torch.zeros(3)
    filter_gradients([gradient], 2)
    assert gradient.tolist() == [0.0] * 3


def test_delays_by_hand():
    table = np.zeros((3, NUM_COUNTS), np.int64)
    a, b, c = (DelayRecord(table, rank) for rank in range(3))
    a.read(), b.read()
    b.write()  # nobody else has written
    b.read(), b.write()
    c.read()
    a.write()  # b has written twice
    a.read()  # the first batch of two
    c.write()  # a has written since
    a.read()  # the second: counts from the first
    a.write()  # c has written since
    assert table.tolist() == [[2, 3, 2], [2, 0, 0], [1, 1, 1]]
    assert (a.mean, a.largest) == (4 / 5, 2)
    assert a.mean_since_last_call() == 4 / 5
    assert a.mean_since_last_call() == 0.0
    b.read(), a.read(), a.write(), b.write()
    assert a.mean_since_last_call() == 1 / 2


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"max_delay": -1}, "`max_delay` to be at least 0"),
        ({"visible": 2.0}, r"`visible` to be in \[0, 1\], got 2.0"),
        (
            {"update_filter": 1.5},
            "`update_filter` to be an integer number of filters or a fraction",
        ),
        ({"update_filter": 0}, "`update_filter` to be an integer number of filters or a fraction"),
    ],
)
def test_refusals(settings, message):
    with pytest.raises(ValueError, match=message):
        next(hogwild_simulate(quadratic, START, 3, falling, **settings))
