"""Time the strategies on eight hosts with 20 ms of latency and no limit on bandwidth, with and without stragglers.

sudo python -m benchmarks.netlab.latency
"""

import json
import os
import signal
import sys
import tempfile
from pathlib import Path
from statistics import fmean
from typing import TypeAlias

import torch

from benchmarks._shared import argument_parser, markdown, publish, silence
from benchmarks.netlab.launch import node_command, run_nodes
from benchmarks.netlab.network import Network, running, why_not

from .training import GOSSIP, LOCAL_SGD, NUM_HOSTS, STRAGGLERS, WARM_UP, train

LATENCY = 0.02
MTU = 32_000
LEARNING_RATES = (0.002, 0.004, 0.008, 0.016, 0.032, 0.064)
Results: TypeAlias = dict[str, dict[str, float]]
"""The step time and the loss, by strategy."""


def best_learning_rate(num_steps: int) -> float:
    """Tune on validation data in one process, which computes DDP's gradients."""
    return min(LEARNING_RATES, key=lambda lr: train(lr, 0, num_steps).loss_on("validation"))


def measure(straggler: str, lr: float, seed: int, num_steps: int, time_limit: float) -> Results:
    """Train with every strategy, under one kind of straggler."""
    network = Network(f"sgdlab{os.getpid()}", NUM_HOSTS, LATENCY, mtu=MTU)
    with tempfile.TemporaryDirectory() as folder, running(network, None):
        file = Path(folder, "results.json")
        options = [str(each) for each in (file, straggler, lr, seed, num_steps)]
        worker = f"{__package__}.worker"
        nodes = [node_command(network, index, options, worker) for index in range(NUM_HOSTS)]
        run_nodes(nodes, Path(folder), time_limit)
        results: Results = json.loads(file.read_text(encoding="utf-8"))
    return results


def table(columns: dict[str, Results]) -> str:
    """Tabulate the step times by kind of straggler, and the mean loss, which does not depend on the timing."""

    def step(results: Results, name: str) -> str:
        own = results[name]["step_seconds"]
        return f"{1e3 * own:.0f} ms ({results['DDP']['step_seconds'] / own:.2f}×)"

    def loss(name: str) -> float:
        return fmean(results[name]["loss"] for results in columns.values())

    rows = [["Strategy", *columns, "Test loss"]]
    for name in next(iter(columns.values())):
        steps = (step(results, name) for results in columns.values())
        gap = f"{loss(name) / loss('DDP') - 1:+.1%}".replace("-", "−")
        rows.append([name, *steps, f"{loss(name):.3f} ({gap})"])
    return markdown(rows)


def equal_time(columns: dict[str, Results], lr: float, num_steps: int) -> str:
    """Give Local SGD the time that gossip took. The loss does not depend on the link, so this runs over loopback."""
    lengths = [
        int(num_steps * results[GOSSIP]["step_seconds"] / results[LOCAL_SGD]["step_seconds"])
        for results in columns.values()
    ]
    models = (
        train(lr, seed, length, devices=NUM_HOSTS, strategy="local_sgd_int2_fork")
        for seed, length in enumerate(lengths)
    )
    loss = fmean(model.loss_on("test") for model in models)
    return (
        f"In the time of {GOSSIP}, {LOCAL_SGD} takes {', '.join(map(str, lengths))} steps, by column. "
        f"Complete schedules of these lengths, run over loopback, end at a mean test loss of {loss:.3f}."
    )


def main() -> None:
    """Measure under each kind of straggler, each time with another seed, and write the table."""
    parser = argument_parser(__doc__, output=Path("docs/results"))
    parser.add_argument("--stragglers", nargs="+", choices=STRAGGLERS, default=list(STRAGGLERS))
    parser.add_argument("--steps", type=int, default=132, help="a multiple of 12, at least 24")
    parser.add_argument("--time-limit", type=float, default=900.0, help="seconds for each column")
    args = parser.parse_args()
    if args.steps <= WARM_UP or args.steps % WARM_UP:
        parser.error(
            f"expected --steps to be a multiple of {WARM_UP} above {WARM_UP}, so that whole periods are timed, "
            f"got {args.steps}"
        )
    if reason := why_not():
        sys.exit(reason)
    silence()
    torch.set_num_threads(1)
    lr = best_learning_rate(args.steps)
    # Exit through the `with`, which removes the network.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("Ended by SIGTERM."))
    columns = {}
    for seed, straggler in enumerate(args.stragglers):
        print(f"{straggler} ...", flush=True)
        columns[straggler] = measure(straggler, lr, seed, args.steps, args.time_limit)
    conditions = (
        f"Each time is from one run of {args.steps} steps, without the first {WARM_UP}. Each column has its "
        f"own seed, and the loss is their mean. The learning rate of {lr} is DDP's best of {len(LEARNING_RATES)} "
        f"from {min(LEARNING_RATES)} to {max(LEARNING_RATES)}."
    )
    publish(
        args.output / "netlab_latency.md",
        table(columns),
        conditions,
        equal_time(columns, lr, args.steps),
    )


if __name__ == "__main__":
    main()
