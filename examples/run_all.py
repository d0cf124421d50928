"""Run every example: each YAML config as a user would, each script with ``--quick``.

The reproductions have their own command, which also checks their results: ``lightning-sgd reproduce --quick``.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from contextlib import closing
from itertools import chain
from pathlib import Path

import yaml

from lightning_sgd._system.processes import START_METHOD
from lightning_sgd._system.terminal import speak_to_any_terminal
from lightning_sgd.cli.jobs import QUICK_SECONDS, Job, run_jobs

FOLDER = Path(__file__).resolve().parent
AT_A_TIME = 2  # most of an example is one process
DEMO = "demo.yaml"  # keeps Lightning's default launcher


def shortened(config: Path) -> list[str]:
    """Return the options that limit a config to two epochs and, on Linux, fork its ranks to save their imports."""
    trainer = yaml.safe_load(config.read_text(encoding="utf-8"))["trainer"]
    options = ["--trainer.max_epochs=2"] if trainer.get("max_epochs", -1) > 2 else []
    # Elsewhere they start as usual: spawned ranks would lose the optimizer that LightningCLI has configured.
    if START_METHOD == "fork" and "strategy" in trainer and config.name != DEMO:
        options.append("--trainer.strategy.start_method=fork")
    return options


def commands(quick: bool) -> dict[str, list[str]]:
    """Return the Python arguments that run each example."""
    found = {
        path.name: ["-m", "lightning_sgd", "fit", "--config", str(path)]
        + (shortened(path) if quick else [])
        for path in sorted(FOLDER.glob("*.yaml"))
    }
    for path in sorted(FOLDER.glob("*.py")):
        if path.name != "run_all.py":
            found[path.name] = [str(path), "--quick"]
    return found


def main() -> None:
    """Run them all, or those that are named, and exit with the number of failures."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help="file names; all examples by default")
    parser.add_argument("--quick", action="store_true", help="train each config for two epochs")
    args = parser.parse_args()
    speak_to_any_terminal()
    found, failures = commands(args.quick), 0
    with tempfile.TemporaryDirectory() as logs:
        jobs = [Job(name, found[name], Path(logs, name)) for name in args.names or found]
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
