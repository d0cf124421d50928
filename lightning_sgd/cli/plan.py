"""``lightning-sgd plan``: strategy, period, batch size, learning rate and cluster settings, each with its reason."""

from __future__ import annotations

import json
import sys
from dataclasses import MISSING, fields
from typing import Any

from rich.table import Table
from rich.text import Text

from lightning_sgd._planning.plans import Training, choose_plan
from lightning_sgd._system.terminal import console
from lightning_sgd.cli.errors import UsageError
from lightning_sgd.cli.plan_inputs import read_training
from lightning_sgd.cli.plan_text import describe, explain, list_warnings, to_record, to_yaml
from lightning_sgd.functional.distributed.quantization import FORMATS


def print_plan(run_folder: str | None, as_json: bool, **given: Any) -> None:
    """Print a plan.

    Args:
        run_folder: Folder of a run that tells what is not given.
        as_json: Print JSON for programs, in ASCII.
        **given: Attributes of :class:`Training`; ``None`` for what is not given.
    """
    known = {name: value for name, value in given.items() if value is not None}
    run, warnings = ({}, []) if run_folder is None else read_training(run_folder, known)
    known = run | known
    needed = [field.name for field in fields(Training) if field.default is MISSING]
    missing = [f"--{name.replace('_', '-')}" for name in needed if name not in known]
    if missing:
        remedy = "pass them or a run folder, see `lightning-sgd plan --help`"
        if run_folder is not None:
            remedy = (
                "the run did not log them. Pass them, or let a run with CommunicationMonitor finish on several ranks, "
                "for example with `max_steps: 50`"
            )
        raise UsageError(f"missing options: {', '.join(missing)}; {remedy}")
    training = Training(**known)
    if training.compression not in (formats := ["auto", "none", *FORMATS]):
        raise UsageError(
            f"expected --compression to be one of {', '.join(formats)}, got {training.compression!r}"
        )
    if training.ranks % training.gpus_per_node:
        raise UsageError(
            f"expected --gpus-per-node to divide the {training.ranks} ranks, got {training.gpus_per_node}; "
            "--ranks counts the GPUs of all nodes"
        )
    plan, today = choose_plan(training, Training(**known | run).samples_per_step)
    warnings += list_warnings(plan)
    if as_json:
        sys.stdout.write(json.dumps(to_record(plan, today, warnings), indent=1) + "\n")
        return
    out = console()
    table = Table("Setting", "Value", "Formula", header_style="bold", box=None, pad_edge=False)
    for setting, value, formula, paper in explain(plan, today):
        cells = (setting, value, f"{formula} ({paper})" if paper else formula)
        table.add_row(*(Text(cell, overflow="fold") for cell in cells))
    out.print(table)
    for text in (describe(plan, today), *(f"Warning: {warning}" for warning in warnings)):
        out.print(text, markup=False, highlight=False)
    out.print(f"\n{to_yaml(plan, today)}", markup=False, highlight=False, soft_wrap=True)
