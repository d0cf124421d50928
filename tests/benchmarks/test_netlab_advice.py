"""The benchmark that follows the monitor's advice."""

from __future__ import annotations

import importlib
import json

import pytest


@pytest.fixture
def lab(monkeypatch, root):
    monkeypatch.syspath_prepend(str(root))
    return importlib.import_module("benchmarks.netlab.advice.__main__")


def test_a_loss_that_was_not_reached_gets_no_time(lab, root):
    found = json.loads((root / "docs/results/netlab_advice.json").read_text("utf-8"))["Unlimited"]
    found["ddp"]["loss"] = 0.0
    assert lab.table({"Link": found}).endswith("| Not reached |\n")
