"""The card of adversarial training says what the documented runs gave, and they show what the paper promises."""

from __future__ import annotations

import json
from statistics import fmean

import pytest
from support.reproductions import load

from lightning_sgd import separation_margin


@pytest.fixture(scope="module")
def digits(root):
    return load("adversarial_training_digits")


@pytest.fixture(scope="module")
def saved(root):
    """The documented runs."""
    return json.loads((root / "docs/results/adversarial_training_digits.json").read_text())


def mean(saved, norm, width, objective, part, quantity, table="widths"):
    found = [
        run[part][quantity]
        for run in saved
        if (run["table"], run["norm"], run["width"], run["objective"])
        == (table, norm, width, objective)
    ]
    assert len(found) == 3, "three seeds"
    return fmean(found)


def test_adversarial_training_makes_robust(saved):
    ours, control = (
        mean(saved, "linf", 256, objective, "test", "robust", "objectives")
        for objective in ("madry", "standard")
    )
    assert ours > control + 0.25


@pytest.mark.parametrize("norm", ["linf", "l2"])
def test_the_robust_training_loss_falls_with_the_width(saved, norm):
    losses = [mean(saved, norm, width, "madry", "train", "loss") for width in (16, 64, 256, 1024)]
    assert losses == sorted(losses, reverse=True)
    assert losses[3] < losses[1] / 2
    assert mean(saved, norm, 1024, "madry", "train", "robust") == 1


def test_the_results_page_says_how_far_apart_the_images_are(root, digits):
    (x, y), _ = digits.split_digits()
    x, y = (part[digits.NUM_HELD_OUT :][: digits.CONVERGED.num_samples] for part in (x, y))
    card = " ".join((root / "docs/experiments/adversarial_training.md").read_text().split())
    assert f"the closest two are {separation_margin(x):.2f} apart" in card
    assert f"different classes are {separation_margin(x, y):.2f} apart" in card


def test_it_does_so_in_small(digits):
    ours, control = (
        digits.train("linf", 64, way, 0, digits.SHORT._replace(num_epochs=10))
        for way in ("madry", "standard")
    )
    assert ours.test.robust > control.test.robust + 0.1
