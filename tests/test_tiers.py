"""``make test`` has what it promises, and ``METHOD`` finds a method's cases."""

from __future__ import annotations

import re
from pathlib import Path
from types import SimpleNamespace

import pytest
from support import tiers

pytestmark = pytest.mark.full_matrix


def test_quick_tests_and_oracles_are_core_and_stale_entries_are_ignored(tmp_path, monkeypatch):
    monkeypatch.setattr(tiers, "SLOW", tmp_path / "slow.txt")
    tiers.SLOW.write_text("1.0 a.py::slow\n1.0 a.py::oracle\n1.0 gone.py::renamed\n")
    markers = {"quick": [], "slow": [], "oracle": ["oracle"], "ranks": ["ranks"]}
    items = [
        SimpleNamespace(
            nodeid=f"a.py::{name}[0]",
            get_closest_marker=own.__contains__,
            add_marker=lambda marker, own=own: own.append(marker.name),
        )
        for name, own in markers.items()
    ]
    tiers.mark_tiers(items)
    assert markers == {
        "quick": ["core"],
        "slow": ["slow"],
        "oracle": ["oracle", "slow", "core"],
        "ranks": ["ranks"],
    }


def test_no_test_is_marked_slow_by_hand():
    files = (tiers.ROOT / "tests").rglob("test_*.py")
    assert not [x for x in files if re.search(r"mark\.slow", x.read_text(encoding="utf-8"))]


@pytest.mark.parametrize(
    ("file", "parameters", "keys"),
    [
        ("strategies/test_conformance.py", "LocalSGDStrategy-2", {"local_sgd"}),
        ("strategies/test_conformance.py", "OverlapLocalSGDStrategy", {"overlap_local_sgd"}),
        ("strategies/test_pairs.py", "HogwildStrategy-MaSS", {"hogwild", "mass"}),
        ("test_examples.py", "elastic_local_sgd", {"elastic_local_sgd"}),
        ("strategies/byzantine/test_overlap.py", "MaSS", {"byzantine", "mass"}),
        ("functional/distributed/test_topologies.py", "4", {"gossip_pga"}),
        ("test_terminal.py", "", set()),
    ],
)
def test_a_case_belongs_to_the_methods_that_it_names(file, parameters, keys):
    path = tiers.ROOT / "tests" / Path(file)
    case = SimpleNamespace(
        path=path, function=tiers.function_id, callspec=SimpleNamespace(id=parameters)
    )
    assert tiers.methods_of(case) == keys
