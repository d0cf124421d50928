"""The reproduction of outer optimizers trains what it says, and its table is made of its numbers."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
from support.reproductions import load
from torch.nn.functional import cross_entropy

ROOT = Path(__file__).parents[2]
load("optimizers_text")
outer = load("outer_optimizers")
shared = load("_shared")


def test_parallel_sgd_takes_the_mean_of_all_gradients():
    (x, y), (x_test, y_test) = outer.split_digits()
    torch.manual_seed(3)
    net = outer.Digits().net
    optimizer = torch.optim.SGD(net.parameters(), 0.1, momentum=0.9, nesterov=True)
    generators = [torch.Generator().manual_seed(30 + rank) for rank in range(2)]
    for _ in range(3):
        batch = torch.cat([torch.randint(len(x), (16,), generator=g) for g in generators])
        optimizer.zero_grad()
        cross_entropy(net(x[batch]), y[batch]).backward()
        optimizer.step()
    with torch.no_grad():
        expected = float(cross_entropy(net(x), y)), float(cross_entropy(net(x_test), y_test))
    found = outer.train(outer.METHODS["parallel SGD"], outer.Digits, 0.1, 3, 3)
    assert found == pytest.approx(expected, rel=1e-5)


def test_before_the_first_boundary_arrives_all_methods_train_the_same():
    names = list(outer.METHODS)[1:]
    losses = [outer.train(outer.METHODS[name], outer.Digits, 0.1, 0, 3) for name in names]
    for loss in losses:
        assert loss == pytest.approx(losses[0], rel=1e-6)


@pytest.mark.ranks
def test_the_published_table_is_made_of_the_numbers():
    runs = json.loads((ROOT / "docs/results/outer_optimizers.json").read_text())
    table = shared.markdown(outer.as_table([outer.Run(**run) for run in runs]), width=160)
    assert (ROOT / "docs/results/outer_optimizers.md").read_text() == table
