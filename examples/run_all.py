"""Run every example: each YAML as a user would, each script with ``--quick``; two at a time, each has two minutes.

The reproductions have a command of their own, which also checks their numbers: ``lightning-sgd reproduce --quick``.
"""

from __future__ import annotations

import sys
import tempfile
from contextlib import closing
from itertools import chain
from pathlib import Path

from lightning_sgd.cli.jobs import QUICK_SECONDS, Job, run_jobs

FOLDER = Path(__file__).resolve().parent
AT_A_TIME = 2  # most of an example is one process


def commands() -> dict[str, list[str]]:
    """For every example the arguments of Python that run it."""
    found = {
        path.name: ["-m", "lightning_sgd", "fit", "--config", str(path)]
        for path in sorted(FOLDER.glob("*.yaml"))
    }
    for path in sorted(FOLDER.glob("*.py")):
        if path.name != "run_all.py":
            found[path.name] = [str(path), "--quick"]
    return found


def main() -> None:
    """Run them all, or those that are named, and exit with the number of failures."""
    found, failures = commands(), 0
    with tempfile.TemporaryDirectory() as logs:
        jobs = [Job(name, found[name], Path(logs, name)) for name in sys.argv[1:] or found]
        with closing(run_jobs(jobs, AT_A_TIME, QUICK_SECONDS)) as rounds:
            for outcome in chain.from_iterable(rounds):
                word = "FAILED" if outcome.problem else "ok"
                print(f"{word:6} {outcome.seconds:5.1f} s  {outcome.job.name}", flush=True)
                if outcome.problem:
                    failures += 1
                    print(outcome.problem)
    sys.exit(failures)


if __name__ == "__main__":
    main()
