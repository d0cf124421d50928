"""The guard that keeps tests which start processes out of the quick suite."""

from __future__ import annotations

import subprocess
import sys
from contextlib import contextmanager
from multiprocessing.process import BaseProcess

import pytest


@contextmanager
def forbid_processes():
    """Fail the test if it starts a Python process. Libraries may still call tools such as ``uname``."""
    popen = subprocess.Popen.__init__

    def fail(*_):
        pytest.fail("This test starts a process. Mark it with `@pytest.mark.ranks`.")

    def checked_popen(self, args, *rest, **kwargs):
        if sys.executable in str(args):
            fail()
        popen(self, args, *rest, **kwargs)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BaseProcess, "start", fail)
        patch.setattr(subprocess.Popen, "__init__", checked_popen)
        yield
