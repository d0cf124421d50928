"""``make test`` has what it promises, and ``METHOD`` finds a method's cases."""

from __future__ import annotations

import re
from pathlib import Path
from types import SimpleNamespace

import pytest
from support import tiers

from lightning_sgd.catalogue import CATALOGUE


def exists(test):
    path, name = test.split("::")
    return f"\ndef {name}(" in (tiers.ROOT / path).read_text(encoding="utf-8")


@pytest.mark.parametrize("method", CATALOGUE, ids=lambda method: method.key)
def test_every_method_has_oracles(method):
    oracles = list(tiers.oracles(method))
    assert len(oracles) >= 2
    assert all(map(exists, oracles))


def test_the_slow_tests_exist_and_none_is_marked_by_hand():
    listed = [line.split()[1] for line in tiers.SLOW.read_text(encoding="utf-8").splitlines()]
    assert not [test for test in listed if not exists(test)], "remove them from tests/slow.txt"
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
    case = SimpleNamespace(path=path, function=exists, callspec=SimpleNamespace(id=parameters))
    assert tiers.methods_of(case) == keys
