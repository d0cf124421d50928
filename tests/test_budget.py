"""A sample has the required cases, keeps to its budget, favors the changes, and reaches every case over time."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import pytest
from support import budget, tiers
from support.budget import methods_using, within_budget

from lightning_sgd.catalogue import CATALOGUE


@dataclass(frozen=True)
class Case:
    """Belongs to the method that its file is named after."""

    nodeid: str
    markers: tuple

    @property
    def path(self):
        return tiers.ROOT / self.nodeid.partition("::")[0]

    def get_closest_marker(self, name):
        return name if name in self.markers else None


@pytest.fixture
def cases(monkeypatch):
    """A function that makes the cases of one test, and records their duration."""
    recorded = {}
    monkeypatch.setattr(tiers, "recorded_seconds", lambda: recorded)
    monkeypatch.setattr(budget, "_text", lambda x: x.read_text("utf-8") if x.exists() else "")
    monkeypatch.setattr(tiers, "methods_of", lambda case: {case.path.stem})

    def make(file, count, *markers, seconds=1.0):
        test = f"tests/{file}.py::test_{len(recorded)}"
        recorded[test] = seconds
        return {Case(f"{test}[{index}]", markers) for index in range(count)}

    return make


def test_every_sample_has_the_core_the_stored_data_and_a_drill_of_each_file(cases):
    required = cases("a", 5, "core") | cases("a", 5, "stored", "full_matrix")
    signals, launchers = cases("signals", 50, "drill"), cases("launchers", 50, "drill")
    others = cases("a", 500) | cases("a", 50, "core", "full_matrix")
    drills = set()
    for seed in range(10):
        chosen = within_budget([*required, *signals, *launchers, *others], 12.5, seed, [])
        assert len(chosen) == 13
        assert chosen > required
        assert chosen & signals
        assert chosen & launchers
        drills |= chosen & signals
    assert len(drills) > 5


def test_a_budget_that_leaves_nothing_to_rotate_is_rejected(cases):
    with pytest.raises(pytest.UsageError, match="the 10 CPU seconds of the required cases, got 9"):
        within_budget(cases("a", 10, "core"), 9, 0, [])


def test_every_case_but_a_measurement_runs_although_the_changes_could_fill_each_budget(cases):
    changed, measurements = cases("mass", 200), cases("a", 5, "measurement")
    cheap, costly = cases("a", 100), cases("a", 5, seconds=30)
    items, runs = [*changed, *measurements, *cheap, *costly], Counter()
    for seed in range(300):
        chosen = within_budget(items, 50, seed, ["lightning_sgd/optimizers/mass.py"])
        assert 50 <= len(chosen) + 29 * len(chosen & costly) < 50 + 30
        assert len(chosen & changed) >= 30
        runs.update(chosen)
    assert runs.keys() == changed | cheap | costly


def test_the_cases_of_a_file_that_shares_a_run_are_drawn_together(cases):
    sharing, others = cases("strategies/test_step", 10), cases("a", 200)
    samples = [within_budget([*sharing, *others], 100, seed, []) for seed in range(10)]
    # Drawn one by one, about half would run each time. The end of the budget may cut the file.
    assert {len(chosen & sharing) for chosen in samples} >= {0, 10}


def test_a_broad_change_does_not_displace_a_narrow_one(cases):
    narrow = cases("mass", 8) | cases("mass", 2, "measurement")
    broad, unrelated = cases("local_sgd", 500) | cases("byzantine", 500), cases("novograd", 500)
    files = ["lightning_sgd/functional/optim/mass.py", "strategies/_comm/collectives.py"]
    chosen = within_budget([*narrow, *broad, *unrelated], 100, 0, files)
    assert chosen > narrow
    assert len(chosen & broad) >= 50
    assert 0 < len(chosen & unrelated) <= 40


@pytest.mark.parametrize(
    ("changed", "file"),
    [
        ("tests/test_tiers.py", "test_tiers"),
        ("tests/support/rank_processes.py", "test_markers"),
        ("lightning_sgd/cli/scan.py", "cli/test_cli_console"),
    ],
)
def test_a_file_of_no_method_has_its_own_tests(changed, file, cases):
    concerned, others = cases(file, 5), cases("test_surface", 500)
    assert within_budget([*concerned, *others], 10, 0, [changed]) > concerned


def test_a_file_belongs_to_the_methods_that_import_it():
    strategies = {x.key for x in CATALOGUE if "strategy" in {each.kind for each in x.plugins}}
    assert methods_using(Path("strategies/_core/unwrapped.py")) >= strategies
    assert methods_using(Path("callbacks/rank_monitor/heat_map.py")) == {"rank_collapse"}
    assert methods_using(Path("docs/methods/mass.md")) == {"mass"}
    assert methods_using(Path("README.md")) == set()


@pytest.mark.ranks
@pytest.mark.full_matrix
@pytest.mark.usefixtures("warm_subprocesses")
def test_each_case_is_in_the_core_or_can_be_drawn_and_a_seed_repeats_its_sample(root):
    files = "tests/optimizers/test_conformance_resume.py", "tests/test_terminal.py"

    def collect(*options):
        command = sys.executable, "-m", "pytest", "--collect-only", "-q", *files, *options
        output = subprocess.check_output(command, cwd=root, text=True)
        return {line for line in output.splitlines() if "::" in line}

    rest = "-m", "not core or full_matrix"  # as in `make test-sample`
    core, drawn = collect("-m", "core"), collect("--budget=1e9", *rest)
    assert core
    assert core.isdisjoint(drawn)
    assert core | drawn == collect("--full-matrix")
    first, again = (collect("--budget=20", "--seed=a", *rest) for _ in range(2))
    assert first == again < drawn
