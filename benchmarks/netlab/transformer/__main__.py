"""Train a transformer on 2 hosts of 2 ranks under torchrun, with a slow link between the hosts.

    sudo python -m benchmarks.netlab.transformer
    sudo python -m benchmarks.netlab.transformer --contenders ddp local_int4   # repeat two rows
    python -m benchmarks.netlab.transformer --contenders --target-loss 2.7     # another target, from the saved curves

The ranks of a host talk over unlimited loopback. A byte-level transformer with 5.5 million parameters trains on
Python's language reference, and all contenders get the same initial weights, batches and learning rate. Local SGD,
Overlap-Local-SGD and HierarchicalModelAverager average gradients inside a host in every step, and weights between the
hosts every 32 steps. The lab registers DDP's communication hooks, which Lightning drops on CPUs.

The columns:

- Bytes are the kernel's count of what a host sent, with headers and acknowledgements. Bytes and step times cover
  whole periods, without the first and the last half period, setup and the final average.
- Time computing is the step time of "no communication", in which the same ranks train independently, divided by the
  contender's. Waiting, quantization and the all-reduce inside a host count against it.
- Time to the loss counts from the first step. The hosts' weights are copied every 8 steps, their mean is validated
  after the run, and the crossing is interpolated. The exchange that such a mean would take is not counted.

The limits:

- Give it a core per rank. On fewer, it separates DDP from the others, but does not rank those, because communication
  costs CPU time, and a waiting rank leaves its core to another.
- A faster processor or a smaller batch lowers the time computing.
- Three rounds cover only the start of training, with one seed and no tuning, so the losses say little about quality.
- Under Lightning's strategies, each batch begins with the broadcast of a SIGTERM flag.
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
