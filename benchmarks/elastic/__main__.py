"""Measure ElasticLocalSGDStrategy with real processes and a real lighthouse, on simulated hosts.

sudo python -m benchmarks.elastic [faults|speed|recovery|accuracy|drill]
python -m benchmarks.elastic drill --short
"""

from __future__ import annotations

import signal
import sys
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks._shared import argument_parser
from benchmarks.netlab.network import why_not

from . import accuracy, drill, faults, recovery, speed
from .drill_schedule import LONG, SHORT

if TYPE_CHECKING:
    import argparse

PARTS = ("faults", "speed", "recovery", "accuracy", "drill")
DRILL_OPTIONS = {
    "num_faults": (int, "0 measures the fault-free time"),
    "num_rounds": (int, "length of the run"),
    "round_seconds": (float, "computation per round"),
    "join_timeout": (float, "of the lighthouse, in seconds"),
    "heartbeat_timeout": (float, "of the lighthouse, in seconds"),
    "exchange_timeout": (float, "of the strategy, in seconds"),
    "latency": (float, "one way, in seconds; uses the network lab even with --short"),
}


def main() -> None:
    """Run one benchmark or all, and print their tables."""
    args = _arguments()
    given = {key: value for key in DRILL_OPTIONS if (value := getattr(args, key)) is not None}
    settings = replace(SHORT if args.short else LONG, seed=args.seed, **given)
    is_on_loopback = args.part == "drill" and settings.latency is None
    if not is_on_loopback and (reason := why_not()):
        sys.exit(reason)
    # Exit through the `with`, which removes the network.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("Ended by SIGTERM."))
    logs, output, has_passed = args.logs.resolve(), args.output.resolve(), True
    if args.part in (None, "faults"):
        has_passed = faults.main(logs / "faults", output, args.seeds, args.jobs)
    if args.part in (None, "speed"):
        speed.main(logs / "speed", output, args.repeats)
    if args.part in (None, "recovery"):
        recovery.main(logs / "recovery", output)
    if args.part in (None, "accuracy"):
        accuracy.main(logs / "accuracy", output, args.runs, args.seed, args.num_steps)
    if args.part == "drill" and not drill.main(logs / "drill", output, settings):
        sys.exit(f"The drill failed: see {logs / 'drill'}.")
    if not has_passed:
        sys.exit(f"A fault missed its phase or was not survived: see {logs / 'faults'}.")


def _arguments() -> argparse.Namespace:
    parser = argument_parser(__doc__, output=Path("docs/results"))
    parser.add_argument("part", nargs="?", choices=PARTS, help="all but drill by default")
    parser.add_argument(
        "--logs", type=Path, default=Path("runs/elastic"), help="for logs and journals"
    )
    parser.add_argument("--seed", type=int, default=0, help="of accuracy and drill")
    add = parser.add_argument_group("faults").add_argument
    add("--seeds", type=int, nargs="+", default=range(faults.NUM_TRIALS), help="one trial each")
    add("--jobs", type=int, default=5, help="trials at a time")
    add = parser.add_argument_group("speed").add_argument
    add("--repeats", type=int, default=2, help="runs of each contender")
    add = parser.add_argument_group("accuracy").add_argument
    add(
        "--runs",
        nargs="+",
        choices=accuracy.RUNS,
        default=accuracy.RUNS,
        help="other saved rows are kept",
    )
    add("--num-steps", type=int, default=accuracy.NUM_STEPS, help="length of each run")
    add = parser.add_argument_group("drill").add_argument
    add("--short", action="store_true", help="a minute on loopback, without root")
    for key, (kind, text) in DRILL_OPTIONS.items():
        add(f"--{key.replace('_', '-')}", type=kind, help=text)
    return parser.parse_args()


if __name__ == "__main__":
    main()
