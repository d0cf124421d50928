"""The lab's time to DDP's loss: its search, its table, and a short run."""

from __future__ import annotations

import importlib
import json
import subprocess
import sys

import pytest

MODULE = "benchmarks.netlab.time_to_loss"


@pytest.fixture
def lab(monkeypatch, root):
    monkeypatch.syspath_prepend(str(root))
    return importlib.import_module(MODULE)


@pytest.mark.parametrize(
    ("target", "expected"),
    # Halfway between 2,560 and 3,200 on a logarithmic scale is 2,862.2.
    [(4.5, 2048), (3.0, 2560), (2.5, 2864), (0.5, None)],
)
def test_the_schedule_is_interpolated_between_complete_ones(lab, target, expected):
    losses = {2048: 4.0, 2560: 3.0, 3200: 2.0, 4000: 1.0}
    assert lab.steps_to(target, 2048, losses.__getitem__) == expected


def test_the_table_has_only_final_runs(lab):
    common = {"rate": "100mbit", "loss": 1.5, "cpu_seconds": 20.0, "is_final": True}
    local = common | {"contender": "Local SGD", "bytes": 2.5e7, "blocked_seconds": 5.0}
    runs = [
        common | {"contender": "DDP", "steps": 1000, "seconds": 60.0, "bytes": 5e8},
        local | {"steps": 1250, "seconds": 24.0},
        local | {"steps": 1000, "seconds": 19.0, "is_final": False},
    ]
    assert lab.table(runs).splitlines()[2:6] == [
        "| DDP | 1,000 | 1.500 | 60.0 (1.00×) | 500.0 | 20.0 | – |",
        "| DDP with bfloat16 gradients | not reached | – | – | – | – | – |",
        "| DDP with PowerSGD | not reached | – | – | – | – | – |",
        "| Local SGD | 1,250 | 1.500 | 24.0 (2.50×) | 20.0 | 16.0 | 4.0 |",
    ]


@pytest.mark.ranks
@pytest.mark.full_matrix
def test_every_hook_is_active_on_a_cpu(lab, root, tmp_path):
    if reason := lab.why_not():
        pytest.skip(reason)  # network namespaces need Linux, root and iproute2
    options = ["--steps", "32", "--rates", "100mbit", "--output", str(tmp_path)]
    subprocess.run([sys.executable, "-m", MODULE, *options], cwd=root, check=True)
    runs = json.loads((tmp_path / "netlab_text.json").read_text())["runs"]
    # In gradients per step, by the kernel's count. PowerSGD sends two whole ones first, and overlap one at the end.
    sent = {x["contender"]: x["bytes"] / 32 / (4 * 135168) for x in runs if x["steps"] == 32}
    expected = [1, 1 / 2, (2 + 30 / 10.2) / 32, 1 / 31, 1 / 31 + 1 / 32]
    assert list(sent.values()) == pytest.approx(expected, rel=0.15)
