"""The lab's time to DDP's loss: its interpolation, its tables, and a short run."""

from __future__ import annotations

import importlib
import json
import subprocess
import sys

import pytest

MODULE = "benchmarks.netlab.time_to_loss"


@pytest.fixture
def report(monkeypatch, root):
    monkeypatch.syspath_prepend(str(root))
    return importlib.import_module(f"{MODULE}.report")


@pytest.mark.parametrize(("target", "expected"), [(4.5, 50), (3.0, 100), (2.5, 200)])
def test_the_schedule_is_interpolated_between_complete_ones(report, target, expected):
    assert report.steps_to(target, {400: 2.0, 50: 4.0, 100: 3.0}) == pytest.approx(expected)


def test_the_schedule_is_not_extrapolated(report):
    with pytest.raises(ValueError, match="add a longer one"):
        report.steps_to(1.0, {100: 3.0, 400: 2.0})


def test_the_table_by_hand(report):
    losses = {("DDP", 100): (2.5, 3.0), ("Ours", 100): (3.0, 4.0), ("Ours", 400): (2.0, 3.0)}
    runs = [
        {"method": f"{name}; {steps} steps", "steps": steps, "seed": seed, "test": loss}
        for (name, steps), by_seed in losses.items()
        for seed, loss in enumerate(by_seed)
    ]
    costs = {report.ALONE: (0, 0.1), "DDP": (0, 8), "Ours": (20, 1), "Timed": (200, 2)}
    timings = {name: {"fixed_seconds": a, "step_seconds": b} for name, (a, b) in costs.items()}
    table = report.time_table({"slow": {"timings": timings}}, report.steps_by_seed(runs))
    assert table.splitlines()[2:] == [
        "| DDP | 100, 100 | 800.0 s (1.00×) |",
        "| Ours | 200, 400 | 320.0 s (2.50×) |",
        "| Timed | DDP's, assumed | 400.0 s (2.00×) |",
    ]


def check_bytes(link):
    """Compare with closed forms: a block has four matrices whose sides sum to 16 widths, and 13 vectors."""
    width = 768
    vectors = (3 * 13 + 2) * width
    weights = 3 * 12 * width**2 + vectors
    factors = [4 * (3 * 16 * width * rank + vectors) for rank in (4, 16)]
    _, *sent = (timing["step_bytes"] for timing in link["timings"].values())
    expected = [4 * weights, 2 * weights, *factors, weights * 66 / 256 / 4]
    assert sent == pytest.approx(expected, rel=0.04)  # headers and acknowledgements


def test_the_published_tables_follow_from_the_measurements(report, root):
    def read(name):
        return (root / "docs/results" / name).read_text("utf-8")

    links = json.loads(read("netlab_text.json"))
    steps = report.steps_by_seed(json.loads(read("study_distilgpt2_schedules.json"))["runs"])
    assert report.time_table(links, steps) == read("netlab_text.md")
    assert read("netlab_text_steps.md").startswith(report.step_table(links))
    assert report.pause_table(links) == read("netlab_text_pauses.md")
    for link in links.values():
        check_bytes(link)


@pytest.mark.ranks
@pytest.mark.full_matrix
@pytest.mark.measurement
@pytest.mark.timeout(600)  # downloads distilgpt2
@pytest.mark.usefixtures("report")
def test_every_hook_is_active_on_a_cpu(root, tmp_path):
    if reason := importlib.import_module("benchmarks.netlab.network").why_not():
        pytest.skip(reason)  # network namespaces need Linux, root and iproute2
    options = ["--rounds", "1", "--links", "1 Gbit/s, 1 ms", "--output", str(tmp_path)]
    subprocess.run([sys.executable, "-m", MODULE, *options], cwd=root, check=True)
    check_bytes(*json.loads((tmp_path / "netlab_text.json").read_text()).values())
