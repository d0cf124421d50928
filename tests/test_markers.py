"""A test without the ``ranks`` marker cannot start processes, and a matrix is covered."""

from __future__ import annotations

import subprocess
import sys
from itertools import product

import pytest
from support.markers import covering
from support.rank_processes import run_as_torchrun


def test_an_unmarked_test_cannot_fork(tmp_path):
    with pytest.raises(pytest.fail.Exception, match=r"pytest\.mark\.ranks"):
        run_as_torchrun(int, 1, tmp_path)


def test_an_unmarked_test_cannot_start_python():
    with pytest.raises(pytest.fail.Exception, match=r"pytest\.mark\.ranks"):
        subprocess.run([sys.executable, "--version"])


def test_a_covering_subset_has_every_value_and_spreads_them():
    cases = {"".join(values): set(values) for values in product("abcd", "123", "xy")}
    assert covering(cases) == ["a1x", "b2y", "c3x", "d1y"]
