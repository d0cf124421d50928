"""The published tables of the robust rules: the orders that matter, and that the code still makes the numbers."""

from __future__ import annotations

import itertools
import json
from pathlib import Path

import pytest
import torch
from support.reproductions import load
from torch.nn.functional import cross_entropy

ROOT = Path(__file__).parents[2]


regression, digits = load("byzantine_regression"), load("byzantine_digits")
REGRESSION = json.loads((ROOT / "docs/results/byzantine_regression.json").read_text())
CURVES = {(c["rule"], c["batch_size"]): c["distances"] for c in REGRESSION["regression"]}
ERRORS = {(e["rule"], e["strength"]): e["error"] for e in REGRESSION["estimates"]}
DIGITS = {
    (run["table"], run["rule"], run["attack"], run["momentum"]): run["accuracy"]
    for run in json.loads((ROOT / "docs/results/byzantine_digits.json").read_text())
}


def floor(rule, batch_size=16):
    return regression.floor(regression.Curve(rule, batch_size, CURVES[rule, batch_size]))


def test_the_filter_converges_as_fast_as_without_faulty_workers():
    # 30 % faulty workers who send the worst there is: exponentially fast, to a floor of the same size.
    assert CURVES["filter", 16][9] < 0.1 * CURVES["filter", 16][0]
    assert floor("filter") < 2.5 * floor("honest mean")
    assert floor("filter") < 0.6 * floor("geomed")
    assert floor("geomed") < 0.2 * floor("median")
    assert floor("median") > 5, "the median is stuck"
    assert CURVES["trmean", 16][-1] > 100
    for rule in ("mean", "krum"):
        assert max(CURVES[rule, 16]) > 1e6


def test_the_floor_falls_like_the_root_of_the_batch_size():
    floors = [floor("filter", b) for b in (16, 64, 256)]
    for larger, smaller in itertools.pairwise(floors):
        assert 1.6 < larger / smaller < 3.0


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        ("mean", (0.40, 1.20, 8.0)),
        ("krum", (2.0, 3.8, None)),
        ("trmean", (None, 1.53, 1.64)),
        ("median", (None, 1.44, 1.45)),
        ("geomed", (None, 1.0, None)),
        ("filter", (0.40, 0.0, 0.0)),
    ],
)
def test_an_earlier_independent_program_agrees(rule, expected):
    # In units of the standard error of the honest mean: only the filter is free of the dimension.
    for strength, value in zip(regression.STRENGTHS, expected, strict=True):
        if value is not None:
            assert ERRORS[rule, strength] == pytest.approx(value, abs=0.05)


def test_adaptive_attacks_on_digits():
    for attack in ("optimal ALIE", "optimal IPM"):
        with_momentum = {r: DIGITS["adaptive", r, attack, 0.9] for r in digits.ADAPTIVE_RULES}
        without = {r: DIGITS["adaptive", r, attack, 0.0] for r in digits.ADAPTIVE_RULES}
        assert with_momentum["mean"] < 0.3
        assert with_momentum["filter"] > 0.93
        assert without["filter"] == max(without.values())
        assert without["filter"] > without["krum"] + 0.4
        lost = {r: with_momentum[r] - without[r] for r in digits.ADAPTIVE_RULES if r != "mean"}
        assert lost["filter"] < 0.05, "momentum matters least for the filter"
        assert max(lost.values()) > 0.3


def test_mixing_helps_where_data_differ():
    def accuracy(rule, attack):
        return DIGITS["skewed", rule, attack, 0.9]

    for attack in ("none", "mimic", "label flip", "IPM, ε = 5"):
        assert accuracy("nnm+median", attack) > accuracy("median", attack) + 0.03
    assert accuracy("mean", "IPM, ε = 5") == 0.1
    # Against ALIE it does not, and the plain mean stands all but one of these attacks best.
    assert accuracy("nnm+median", "ALIE, z = 1.5") < accuracy("median", "ALIE, z = 1.5")
    assert accuracy("mean", "label flip") > accuracy("nnm+median", "label flip")


def test_robustness_ends_where_every_worker_has_a_class_of_its_own():
    found = {r: DIGITS["sorted", r, "none", 0.9] for r in digits.SORTED_RULES}
    assert min(found["mean"], found["cclip"], found["geomed"]) > 0.9
    assert found["mean"] - 0.1 > found["nnm+trmean"] > found["trmean"] > found["median"]
    flipped = {r: DIGITS["sorted", r, "sign flip", 0.9] for r in digits.SORTED_RULES}
    assert flipped.pop("mean") > 0.9
    assert max(flipped.values()) < 0.7


def test_the_published_numbers_are_those_of_the_code():
    for rule in ("filter", "trmean"):
        curve = regression.regress(rule, 16, 3)
        assert curve.distances == pytest.approx(CURVES[rule, 16][:3], rel=1e-3)
    setting = digits.Setting(
        "skewed", "nnm+median", "label flip", 0.9, 12, 3, "Dirichlet(0.3)", 200
    )
    published = DIGITS["skewed", "nnm+median", "label flip", 0.9]
    assert digits.train(setting, digits.Digits()) == pytest.approx(published, abs=0.02)


def test_gradients_are_those_of_autograd():
    generator = torch.Generator().manual_seed(0)
    network = digits.Network(generator)
    x = torch.randn(3, 7, 64, generator=generator)
    y = torch.randint(10, (3, 7), generator=generator)
    found = network.gradients(x, y)
    for images, labels, row in zip(x, y, found, strict=True):
        w = network.w.detach().clone().requires_grad_()
        network.w = w
        w1, b1, w2, b2 = network.layers()
        loss = cross_entropy((images @ w1 + b1).relu() @ w2 + b2, labels)
        (gradient,) = torch.autograd.grad(loss, w)
        network.w = w.detach()
        torch.testing.assert_close(row, gradient, rtol=1e-4, atol=1e-6)


def test_parts_hold_every_sample_once():
    data = digits.Digits()
    parts = data.parts("Dirichlet(0.3)", 9, torch.Generator().manual_seed(0))
    assert torch.equal(torch.cat(parts).sort().values, torch.arange(len(data.y)))
    assert len(data.y) + len(data.test_y) == 1797


def rows(path):
    """The rows of the tables of a Markdown file, without spaces."""
    lines = ("".join(line.split()) for line in (ROOT / path).read_text().splitlines())
    return [line for line in lines if line.startswith("|") and not line.startswith("|--")]


@pytest.mark.parametrize(
    "name",
    [
        "byzantine_regression",
        "byzantine_estimates",
        "byzantine_digits_adaptive",
        "byzantine_digits_skewed",
        "byzantine_digits_sorted",
    ],
)
def test_the_page_shows_the_numbers_that_the_commands_made(name):
    assert set(rows(f"docs/results/{name}.md")) <= set(rows("docs/experiments/byzantine.md"))
