"""The benchmark that follows the monitor's advice."""

from __future__ import annotations

import importlib
import json

import pytest
import yaml

from lightning_sgd._planning.plans import Training, choose_plan


@pytest.fixture
def lab(monkeypatch, root):
    monkeypatch.syspath_prepend(str(root))
    return importlib.import_module("benchmarks.netlab.advice.__main__")


def test_the_published_table_shows_what_the_planner_advises(lab, root):
    file = root / "docs/results/netlab_advice.json"
    links = json.loads(file.read_text("utf-8"))
    assert file.with_suffix(".md").read_text("utf-8").startswith(lab.table(links))
    for found in links.values():
        training = Training(**found["measured"]["inputs"])
        line = choose_plan(training, training.samples_per_step)[0].strategy_yaml()
        measured = found["line"].replace(lab.CONTROL, lab.DDP)
        assert yaml.safe_load(line) == yaml.safe_load(measured), "run `make netlab-advice`"


def test_a_loss_that_was_not_reached_gets_no_time(lab, root):
    found = json.loads((root / "docs/results/netlab_advice.json").read_text("utf-8"))["Unlimited"]
    found["ddp"]["loss"] = 0.0
    assert lab.table({"Link": found}).endswith("| Not reached |\n")
