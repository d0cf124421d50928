"""A test without the ``ranks`` marker cannot start processes, a matrix is covered, and missing extras skip."""

from __future__ import annotations

import subprocess
import sys
from itertools import product
from unittest.mock import Mock

import pytest
from support import extras
from support.markers import covering, only_in_full_matrix
from support.rank_processes import run_as_torchrun

from lightning_sgd.catalogue import CATALOGUE, plugins

pytestmark = pytest.mark.full_matrix


def test_an_unmarked_test_cannot_fork(tmp_path):
    with pytest.raises(pytest.fail.Exception, match=r"pytest\.mark\.ranks"):
        run_as_torchrun(int, 1, tmp_path)


def test_an_unmarked_test_cannot_start_python():
    with pytest.raises(pytest.fail.Exception, match=r"pytest\.mark\.ranks"):
        subprocess.run([sys.executable, "--version"])


def test_a_covering_subset_has_every_value_and_spreads_them():
    cases = {"".join(values): set(values) for values in product("abcd", "123", "xy")}
    assert covering(cases) == ["a1x", "b2y", "c3x", "d1y"]


def test_a_matrix_by_family_has_one_strategy_of_each_family_unless_a_method_is_tested():
    mark = {"matrix": pytest.mark.matrix(by_family=True).mark}.get
    items = [Mock(function=len, get_closest_marker=mark) for _ in plugins("strategy")]
    for item, plugin in zip(items, plugins("strategy"), strict=True):
        item.name, item.callspec.params = plugin.name, {"plugin": plugin}
    kept = {item.name for item in {*items} - only_in_full_matrix(items)}
    assert len(kept & {"LocalSGDStrategy", "OverlapLocalSGDStrategy", "GossipPGAStrategy"}) == 1
    assert (len(kept), kept > {"HogwildStrategy", "ElasticLocalSGDStrategy"}) == (4, True)
    assert not only_in_full_matrix(items, of_one_method=True)


def test_a_matrix_by_family_has_one_method_of_each_kind():
    mark = {"matrix": pytest.mark.matrix(by_family=True).mark}.get
    items = [Mock(function=len, get_closest_marker=mark) for _ in CATALOGUE]
    for item, method in zip(items, CATALOGUE, strict=True):
        item.name, item.callspec.params = method.key, {"method": method}
    kept = (item.callspec.params["method"] for item in {*items} - only_in_full_matrix(items))
    kinds = sorted(method.plugins[0].kind for method in kept)
    assert kinds == ["callback", "lr_scheduler", "model", "optimizer", "strategy"]


def test_a_measurement_is_omitted_unless_a_method_is_tested():
    measurement = Mock(get_closest_marker={"measurement": True}.get)
    items = [measurement, Mock(get_closest_marker={}.get)]
    assert only_in_full_matrix(items) == {measurement}
    assert not only_in_full_matrix(items, of_one_method=True)


@pytest.mark.parametrize(
    ("module", "ci", "outcome", "text"),
    [
        ("absent", "", pytest.skip.Exception, "needs absent, of the extra `some`"),
        ("absent", "true", ImportError, "the package's own error"),
        ("misspelled", "", ImportError, "the package's own error"),
    ],
)
def test_a_missing_extra_skips_except_in_ci(monkeypatch, module, ci, outcome, text):
    monkeypatch.setattr(extras, "MISSING", {"absent": "some"})
    monkeypatch.setenv("CI", ci)
    with pytest.raises(BaseException, match=text) as raised, extras.skipping_missing_extras():
        try:
            __import__(f"{module}.part")
        except ImportError as error:
            raise ImportError("the package's own error") from error
    assert raised.type is outcome
