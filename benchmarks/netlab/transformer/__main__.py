"""Train a transformer on 2 hosts of 2 ranks under torchrun, with a slow link between the hosts.

sudo python -m benchmarks.netlab.transformer
"""

from __future__ import annotations

import json
import os
import signal
import sys
import tempfile
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks._shared import argument_parser
from benchmarks.netlab.launch import node_command, run_nodes
from benchmarks.netlab.network import Network, running, why_not

from .contenders import CONTENDERS
from .report import Results
from .workload import NUM_HOSTS, RANKS_PER_HOST, Settings

if TYPE_CHECKING:
    import argparse

TARGET_LOSS = 2.6
QUICK = Settings(width=64, depth=1, batch_size=2, period=16, snapshot_every_n_steps=16)


def main() -> None:
    """Measure, and print the table."""
    args = _arguments()
    settings = replace(QUICK if args.quick else Settings(), rate=args.rate)
    output = (args.output or Path("runs/netlab" if args.quick else "runs/transformer")).resolve()
    if args.contenders:
        measure(settings, output, args)
    results = Results(output, settings)
    if not results.rows:
        sys.exit(f"{results.file} has no results with these settings: name some --contenders.")
    results.write(args.target_loss)
    print(results.table(args.target_loss))


def measure(settings: Settings, output: Path, args: argparse.Namespace) -> None:
    """Build the network, and run the contenders in it."""
    reason = why_not()
    if reason:
        sys.exit(reason)
    # Exit through the `with`, which removes the network.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("Ended by SIGTERM."))
    print(f"Each contender is added to {output}/netlab_transformer.md as it ends ...", flush=True)
    network = Network(f"sgdlab{os.getpid()}", NUM_HOSTS)
    with tempfile.TemporaryDirectory() as folder, running(network, settings.rate):
        options = [
            *("--contenders", *args.contenders, "--settings", json.dumps(asdict(settings))),
            *("--target-loss", str(args.target_loss), "--folder", folder, "--output", str(output)),
        ]
        commands = [
            node_command(network, host, options, f"{__package__}.worker", RANKS_PER_HOST)
            for host in range(NUM_HOSTS)
        ]
        run_nodes(commands, Path(folder), args.time_limit)


def _arguments() -> argparse.Namespace:
    parser = argument_parser(__doc__, quick="a smoke run; writes to runs/netlab")
    text = (
        "rows to measure; saved rows with the same settings are kept. None: only rewrite the table"
    )
    parser.add_argument(
        "--contenders", nargs="*", default=list(CONTENDERS), choices=CONTENDERS, help=text
    )
    parser.add_argument("--target-loss", type=float, default=TARGET_LOSS, help="nats per byte")
    parser.add_argument("--rate", default=Settings.rate, help="between hosts, as `tc` spells it")
    parser.add_argument("--time-limit", type=float, default=1000.0, help="seconds for all rows")
    parser.add_argument("--output", type=Path, help="a folder; runs/transformer by default")
    return parser.parse_args()


if __name__ == "__main__":
    main()
