"""The transformer scenario of the network lab: its workload, its table, and a run with a tiny model."""

from __future__ import annotations

import importlib
import json
import math
import subprocess
import sys
from dataclasses import replace

import pytest
import torch

PACKAGE = "benchmarks.netlab.transformer"


@pytest.fixture
def load(monkeypatch, root):
    monkeypatch.syspath_prepend(str(root))
    return lambda name: importlib.import_module(f"benchmarks.netlab.{name}")


def test_the_model_has_five_million_parameters(load):
    workload = load("transformer.workload")
    with torch.device("meta"):
        model = workload.Transformer(workload.Settings())
    assert sum(param.numel() for param in model.parameters()) > 5e6


def test_the_model_cannot_see_the_byte_that_it_predicts(load):
    workload = load("transformer.workload")
    model, seen = workload.Transformer(workload.Settings(width=64, depth=1)), []
    model.head.register_forward_hook(lambda module, args, logits: seen.append(logits[0]))
    rows = workload.sequences()[1][:1].clone()
    model(rows)
    rows[0, 10] += 1
    model(rows)
    assert (seen[0] != seen[1]).any(1).tolist().index(True) == 10


def test_the_time_to_a_loss_is_interpolated(load):
    time_to = load("transformer.report").time_to
    curve = [(8, 10.0, 3.0), (16, 20.0, 2.0), (24, 30.0, 2.5)]
    assert [time_to(curve, loss) for loss in (3.5, 2.25, 2.0)] == [10.0, 17.5, 20.0]
    assert math.isnan(time_to(curve, 1.9))


def test_saved_rows_make_the_table_unless_the_settings_differ(load, tmp_path):
    report = load("transformer.report")
    settings = report.Settings(width=64, depth=1)
    results = report.Results(tmp_path, settings)
    for name, seconds, sent, curve in (
        ("ddp", 4.0, 30e6, [(32, 128.0, 3.0), (64, 256.0, 2.0)]),
        ("local", 1.25, 6e5, [(64, 80.0, 2.8), (96, 120.0, 2.6)]),
        ("compute", 1.0, 0.0, []),
    ):
        row = {"label": name, "num_steps": curve[-1][0] if curve else 32, "curve": curve}
        results.rows[name] = row | {"seconds_per_step": seconds, "bytes_per_step": sent}
    results.write(target_loss=1.0)
    assert report.Results(tmp_path, settings).table(2.5).splitlines()[2:] == [
        "| compute | 32 | 0.000 | – | 1.000 | 100.0% | – | – | – |",
        "| local | 96 | 0.600 | 50 | 1.250 | 80.0% | not reached | 2.800 | 2.600 |",
        "| ddp | 64 | 30.000 | 1 | 4.000 | 25.0% | 192 | 2.000 | 2.000 |",
    ]
    assert not report.Results(tmp_path, replace(settings, rate="1gbit")).rows


@pytest.mark.ranks
@pytest.mark.full_matrix
@pytest.mark.measurement
def test_the_interfaces_carry_what_each_contender_should_send(load, root, tmp_path):
    if reason := load("network").why_not():
        pytest.skip(reason)
    command = [sys.executable, "-m", PACKAGE, "--quick", "--output", str(tmp_path)]
    subprocess.run(command, cwd=root, check=True)
    saved = json.loads((tmp_path / "netlab_transformer.json").read_text())
    workload = load("transformer.workload")
    settings = workload.Settings(**saved["settings"])
    params = list(workload.Transformer(settings).parameters())
    size = sum(param.nbytes for param in params)
    # Every 16 steps, our strategies also exchange the row and column sums of Adam's second moments.
    moments = settings.period / 16 * sum(4 * sum(param.shape) for param in params) / size
    # In models per round. A ring over four ranks leaves each host once, with 2 × 3/4 of the bytes.
    sent = {k: row["payload_per_step"] * settings.period / size for k, row in saved["rows"].items()}
    expected = {"compute": 0, "host": 0, "local": 1 + moments}
    expected |= {"local_int4": 0.13 + moments, "overlap_int4": 0.13 + moments}
    expected |= {"hierarchical": 1.5, "ddp": 1.5 * settings.period}
    assert {name: sent[name] for name in expected} == pytest.approx(expected, rel=0.15, abs=0.02)
    assert sent["powersgd"] < sent["ddp"] / 5
