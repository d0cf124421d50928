"""Time the steps of fine-tuning distilgpt2 on two hosts with one core each, and derive the time to DDP's final loss.

sudo python -m benchmarks.netlab.time_to_loss
"""

import json
import os
import signal
import sys
import tempfile
from pathlib import Path

from benchmarks._shared import argument_parser, machine
from benchmarks.netlab.launch import node_command, run_nodes
from benchmarks.netlab.network import Network, running, why_not
from benchmarks.studies.distilgpt2 import pretrained, sequences

from .report import NUM_HOSTS, Row, pause_table, step_table, steps_by_seed, time_table

LINKS = {
    "100 Mbit/s, 20 ms": ("100mbit", 0.02),
    "1 Gbit/s, 1 ms": ("1gbit", 0.001),
}
MTU = 32_000
ENVIRONMENT = (
    "HF_HUB_OFFLINE=1",  # the hosts reach only each other
    # Keep freed memory, as CUDA's allocator does. PowerSGD would otherwise pay for page faults in every step.
    "GLIBC_TUNABLES=glibc.malloc.mmap_max=0:glibc.malloc.trim_threshold=4000000000",
)
RESULTS = Path("docs/results")


def measure(rate: str, latency: float, num_steps: int, time_limit: float) -> Row:
    """Time all contenders on one link."""
    network = Network(f"sgdlab{os.getpid()}", NUM_HOSTS, latency, mtu=MTU)
    with tempfile.TemporaryDirectory() as folder, running(network, rate):
        file = Path(folder, "link.json")
        options, worker = [str(file), str(num_steps)], f"{__package__}.worker"
        nodes = (node_command(network, index, options, worker) for index in range(NUM_HOSTS))
        run_nodes([["env", *ENVIRONMENT, *node] for node in nodes], Path(folder), time_limit)
        link: Row = json.loads(file.read_text(encoding="utf-8"))
    return link


def main() -> None:
    """Measure on each link, and write the tables."""
    parser = argument_parser(__doc__, output=RESULTS)
    parser.add_argument("--links", nargs="+", choices=LINKS, default=list(LINKS))
    parser.add_argument("--rounds", type=int, default=3, help="of four steps each")
    parser.add_argument("--study", type=Path, default=RESULTS / "study_distilgpt2_schedules.json")
    parser.add_argument("--time-limit", type=float, default=1800.0, help="seconds for each link")
    args = parser.parse_args()
    if reason := why_not():
        sys.exit(reason)
    if len(os.sched_getaffinity(0)) < NUM_HOSTS:
        sys.exit(f"This scenario needs {NUM_HOSTS} cores, one per host.")
    steps = steps_by_seed(json.loads(args.study.read_text(encoding="utf-8"))["runs"])
    # Fill the caches for the hosts.
    pretrained()
    sequences()
    # Exit through the `with`, which removes the network.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("Ended by SIGTERM."))
    args.output.mkdir(parents=True, exist_ok=True)
    links, num_steps = {}, 4 * args.rounds
    conditions = f"One run of {num_steps} timed steps per cell, over gloo.\n{machine()}"
    for name in args.links:
        print(f"{name} ...", flush=True)
        links[name] = measure(*LINKS[name], num_steps, args.time_limit)
        for file, text in (
            ("netlab_text.json", json.dumps(links, indent=1) + "\n"),
            ("netlab_text.md", time_table(links, steps)),
            ("netlab_text_pauses.md", pause_table(links)),
            ("netlab_text_steps.md", f"{step_table(links)}\n{conditions}\n"),
        ):
            (args.output / file).write_text(text, encoding="utf-8")
    print(time_table(links, steps), step_table(links), pause_table(links), sep="\n")


if __name__ == "__main__":
    main()
