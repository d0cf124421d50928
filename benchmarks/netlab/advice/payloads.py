"""Check the monitor's step times for a model with large buffers, and for one with a sparse embedding.

sudo python -m benchmarks.netlab.advice.payloads
"""

import os
import re
import signal
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from benchmarks._shared import publish
from benchmarks.netlab.advice.__main__ import CONTROL, DDP, MEASURED_STEPS, MONITOR, NUM_HOSTS, fit
from benchmarks.netlab.network import Network, running, why_not
from lightning_sgd._planning.plans import Training, choose_plan, with_rounds
from lightning_sgd._system.terminal import speak_to_any_terminal
from lightning_sgd.study.summary import as_markdown

MODELS = {
    "Moving average in buffers": ["--model.has_average=true"],
    "Sparse embedding": ["--model.has_bigrams=true", "--trainer.gradient_clip_val=null"],
}
NUM_STEPS = 136
"""The timed ones include two exchanges of the buffers."""


def rows(network: Network, model: str) -> Iterator[list[str]]:
    """Predict from a monitored run, and time DDP and the printed line or the control in runs of their own."""
    run = partial(fit, network, more=MODELS[model])
    measured = run(MEASURED_STEPS, DDP, MONITOR)
    training = Training(**measured["inputs"] | {"ddp_waiting": None})
    ddp = choose_plan(training, training.samples_per_step)[1]
    if advice := re.search(r"about (\S+) ms.*\s+(strategy: .*)", measured["printed"][0]):
        settings = re.findall(r"(?:lightning_sgd\.|compression: |buffers: )(\w+)", advice[2])
        name = f"Advised: {', '.join(settings).replace('Strategy', '')}"
        runs = [("DDP", DDP, ddp.step), (name, advice[2], float(advice[1]) / 1e3)]
    else:
        control = with_rounds(ddp, "local_sgd", 4, "int2").step
        runs = [("Advised: DDP", DDP, ddp.step), ("Control: LocalSGD, int2", CONTROL, control)]
    for name, line, seconds in runs:
        found = run(NUM_STEPS, line)["step_ms"]
        error = f"{1e3 * seconds:.0f} ({1e3 * seconds / found - 1:+.0%})"
        yield [model, name, f"{found:.0f}", error.replace("-", "−")]


def main() -> None:
    """Measure at 300 Mbit/s, and write the table."""
    if reason := why_not():
        sys.exit(reason)
    # Exit through the `with`, which removes the network.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("Ended by SIGTERM."))
    with running(network := Network(f"sgdlab{os.getpid()}", NUM_HOSTS), "300mbit"):
        found = [row for model in MODELS for row in rows(network, model)]
    table = as_markdown([["Model", "Strategy", "ms per step", "Predicted"], *found])
    publish(Path("docs/results/netlab_payloads.md"), table, "One run per cell, over gloo.")


if __name__ == "__main__":
    speak_to_any_terminal()
    main()
