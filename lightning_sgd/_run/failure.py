"""Report findings while an exception ends the run, without delaying it for long or replacing it."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress

from lightning_utilities.core import rank_zero

MAX_SECONDS = 15.0
"""Half of the time that SLURM and Kubernetes allow by default between SIGTERM and SIGKILL."""
THREAD_NAME = "lightning-sgd findings"


def within_time(function: Callable[[], None]) -> None:
    """Run a function that may block: on a device that waits for a dead rank, on a data set, or on a tracker."""
    done = threading.Event()

    def run() -> None:
        with suppress(Exception):  # a warning that a filter has made an error
            function()
        done.set()

    try:
        threading.Thread(target=run, name=THREAD_NAME, daemon=True).start()
    except RuntimeError:  # the lack of threads or memory may be what has ended the run
        run()
    deadline = time.monotonic() + MAX_SECONDS
    while not done.is_set() and (left := deadline - time.monotonic()) > 0:
        with suppress(Exception):  # Lightning's handler of SIGTERM raises if a rank is gone
            done.wait(left)
    if not done.is_set():
        print_on_any_rank(
            f"lightning-sgd: the findings are incomplete, because they took more than {MAX_SECONDS:g} s."
        )


def print_on_any_rank(text: str) -> None:
    """Print where ``rank_zero_info`` does."""
    rank_zero.log.info(text)
