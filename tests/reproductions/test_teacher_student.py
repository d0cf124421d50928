"""The documented run shows what the theory promises, and the card shows the run."""

from __future__ import annotations

import json
import math

import pytest
from support.reproductions import load


@pytest.fixture(scope="module")
def looks(root):
    return json.loads((root / "docs/results/teacher_student.json").read_text())


def test_the_module_gives_the_published_losses(looks):
    published = [look for look in looks if (look["experiment"], look["seed"]) == ("plane", 0)]
    found = load("teacher_student").plane(0, (0, 1000, 5000))
    assert [look.loss for look in found] == pytest.approx(
        [x["loss"] for x in published[:3]], rel=1e-4
    )


def test_the_loss_falls_at_least_like_one_over_the_number_of_steps(looks):
    plane = [look for look in looks if look["experiment"] == "plane" and look["step"] > 0]
    for seed in {look["seed"] for look in plane}:
        products = [look["loss"] * look["step"] for look in plane if look["seed"] == seed]
        assert products == sorted(products, reverse=True)


def test_what_is_far_is_bounded_by_the_root_of_the_loss(looks):
    assert all(look["far_mass"] < 5 * math.sqrt(look["loss"]) for look in looks)


def test_with_relu_students_stay_opposite_while_the_loss_falls(looks):
    relu = [look for look in looks if look["name"] == "ReLU"]
    assert relu[-1]["loss"] < relu[0]["loss"] / 5
    assert relu[-1]["signed_angle"] > 0.9
