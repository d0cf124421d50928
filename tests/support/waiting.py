"""Hang guards, and waiting for an event instead of a time.

No passing test reaches these limits, so they are far above what a slow, loaded machine needs. Each is below the next
(collective, process, ``timeout`` in ``pyproject.toml``), so that the innermost one reports a hang.
"""

from __future__ import annotations

import tempfile
import time
from datetime import timedelta
from pathlib import Path

from torch.optim import SGD

from support.training import Regression, batches, trainer

HANG_SECONDS = 120
HANG_TIMEOUT = timedelta(seconds=HANG_SECONDS)
"""Timeout of one collective."""
PROCESS_SECONDS = 600
"""Lifetime of the processes that a test starts."""


def short_timeout(at_least=3.0):
    """Seconds for a timeout that must expire in a drill, but never on a healthy rank.

    It is 20 times what a whole small run takes on this machine under its present load.
    """
    with tempfile.TemporaryDirectory() as folder:
        begin = time.monotonic()
        trainer(folder).fit(Regression(SGD), batches())
        return min(max(at_least, 20 * (time.monotonic() - begin)), HANG_SECONDS / 6)


def wait_until(condition, interval=0.02):
    """Poll until ``condition()`` is true."""
    end = time.monotonic() + PROCESS_SECONDS
    while not condition():
        assert time.monotonic() < end, f"still waiting after {PROCESS_SECONDS} s"
        time.sleep(interval)


def process_state(pid):
    """The state of a Linux process: ``T`` if it is stopped, ``Z`` or ``X`` if it has ended."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except (FileNotFoundError, ProcessLookupError):
        return "X"


def is_running(pid):
    return process_state(pid) not in "ZX"


def wait_until_stopped(process):
    """Wait until the process has received SIGSTOP, or has ended instead."""
    wait_until(lambda: process_state(process.pid) in "TZX")
