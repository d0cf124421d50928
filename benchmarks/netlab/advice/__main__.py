"""Run DDP with CommunicationMonitor on two hosts, paste the line that it prints, and train to DDP's final loss.

sudo python -m benchmarks.netlab.advice
"""

import json
import os
import re
import signal
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, TypeAlias

from benchmarks._shared import argument_parser, publish
from benchmarks.netlab.launch import node_command, run_nodes
from benchmarks.netlab.network import Network, running, why_not
from lightning_sgd._planning.plans import Training, choose_plan
from lightning_sgd.cli.plan import read_training
from lightning_sgd.study.summary import as_markdown

Run: TypeAlias = dict[str, Any]

NUM_HOSTS, MEASURED_STEPS = 2, 50
LINKS = {"Unlimited": None, "300 Mbit/s": "300mbit", "20 Mbit/s": "20mbit"}
LENGTHS = 1.0, 1.125, 1.25, 1.5, 2.0
"""Of the complete schedules that are tried in turn, relative to DDP's."""
DDP, CONTROL = "strategy: ddp", "strategy: local_sgd_int2"
MONITOR = "callbacks: [lightning_sgd.CommunicationMonitor]"
HEADER = (
    *("Link", "Strategy", "ms per step", "Predicted"),
    *("Steps to DDP's loss", "Time to DDP's loss"),
)


def fit(network: Network, num_steps: int, *lines: str, more: Sequence[str] = ()) -> Run:
    """Train with these lines in the ``trainer`` section, and return the result and what was printed."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        fixed = "accelerator: cpu", "gradient_clip_val: 1.0", "enable_progress_bar: false"
        own = f"num_nodes: {NUM_HOSTS}", f"max_steps: {num_steps}", f"default_root_dir: {name}"
        config = folder / "run.yaml"
        config.write_text("\n  ".join(["trainer:", *fixed, *own, *lines]), encoding="utf-8")
        options, worker = ["fit", f"--config={config}", *more], f"{__package__}.worker"
        nodes = [node_command(network, index, options, worker) for index in range(NUM_HOSTS)]
        run_nodes(nodes, folder, 1800)
        run: Run = json.loads((folder / "result.json").read_text(encoding="utf-8"))
        printed = (folder / "0.log").read_text(encoding="utf-8").replace(name, "...")
        run["printed"] = re.findall(r"^\w+: .* of it waiting.*(?:\n  .*)*", printed, re.MULTILINE)
        if MONITOR in lines:
            run["inputs"] = read_training(name, {})[0]
    print(json.dumps(run), flush=True)
    return run


def follow(rate: str | None, num_steps: int) -> Run:
    """Measure on one link. Where DDP is advised, ``local_sgd_int2`` runs as the control."""
    network = Network(f"sgdlab{os.getpid()}", NUM_HOSTS)
    with running(network, rate):
        measured = fit(network, min(MEASURED_STEPS, num_steps), DDP, MONITOR)
        advice = re.search(r"strategy: .*", measured["printed"][0])
        line, ddp, others = advice[0] if advice else CONTROL, fit(network, num_steps, DDP), []
        for length in LENGTHS:
            others.append(fit(network, round(length * num_steps), line))
            if others[-1]["loss"] <= ddp["loss"]:
                break
    return {"measured": measured, "line": line, "ddp": ddp, "others": others}


def table(links: dict[str, Run]) -> str:
    """Write two rows per link."""
    rows = []
    for link, found in links.items():
        ddp, line = found["ddp"], found["line"]
        # From the measured links alone, or DDP's prediction could be its own measurement.
        training = Training(**found["measured"]["inputs"] | {"ddp_waiting": None})
        baseline = 1e3 * choose_plan(training, training.samples_per_step)[1].step
        if line == CONTROL:
            names, expected = ("Advised: DDP", "Control: LocalSGD, int2, period 4"), None
        else:
            settings = re.findall(r"(?:lightning_sgd\.|compression: )(\w+)", line)
            settings += re.findall(r"period \d+", line.replace(":", ""))
            names = "DDP", f"Advised: {', '.join(settings).replace('Strategy', '')}"
            expected = float(re.findall(r"about (\S+) ms", found["measured"]["printed"][0])[0])
        rows.append([link, names[0], *_cells([ddp], baseline, ddp)])
        rows.append([link, names[1], *_cells(found["others"], expected, ddp)])
    return as_markdown([list(HEADER), *rows])


def _cells(runs: list[Run], expected: float | None, ddp: Run) -> list[str]:
    last = runs[-1]
    error = f"{expected:,.0f} ({expected / last['step_ms'] - 1:+.0%})" if expected else "–"
    cells = [f"{last['step_ms']:,.0f}", error.replace("-", "−")]
    if last["loss"] > ddp["loss"]:
        return [*cells, f"More than {last['steps']}", "Not reached"]
    time = f"{last['seconds']:.1f} s ({ddp['seconds'] / last['seconds']:.2f}×)"
    return [*cells, str(last["steps"]), time]


def main() -> None:
    """Measure on each link, and write the table."""
    parser = argument_parser(__doc__, output=Path("docs/results"))
    parser.add_argument(
        "--links", nargs="+", choices=LINKS, default=list(LINKS), help="rows to repeat"
    )
    parser.add_argument("--steps", type=int, default=256, help="of DDP")
    args = parser.parse_args()
    if reason := why_not():
        sys.exit(reason)
    if len(os.sched_getaffinity(0)) < NUM_HOSTS:
        sys.exit(f"This scenario needs {NUM_HOSTS} cores, one per host.")
    # Exit through the `with`, which removes the network.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("Ended by SIGTERM."))
    args.output.mkdir(parents=True, exist_ok=True)
    file = args.output / "netlab_advice.json"
    links = json.loads(file.read_text(encoding="utf-8")) if file.exists() else {}
    for name in args.links:
        links[name] = follow(LINKS[name], args.steps)
        file.write_text(json.dumps(links, indent=1) + "\n", encoding="utf-8")
    publish(file.with_suffix(".md"), table(links), "One seed, and one run per cell, over gloo.")


if __name__ == "__main__":
    main()
