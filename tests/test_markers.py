"""A test without the ``ranks`` marker cannot start processes."""

from __future__ import annotations

import subprocess
import sys

import pytest
from support.rank_processes import run_as_torchrun


def test_an_unmarked_test_cannot_fork(tmp_path):
    with pytest.raises(pytest.fail.Exception, match=r"pytest\.mark\.ranks"):
        run_as_torchrun(int, 1, tmp_path)


def test_an_unmarked_test_cannot_start_python():
    with pytest.raises(pytest.fail.Exception, match=r"pytest\.mark\.ranks"):
        subprocess.run([sys.executable, "--version"])
