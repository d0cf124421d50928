"""``lightning-sgd plan``: strategy, period, batch size, learning rate and cluster settings, each with its reason."""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import MISSING, fields
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from rich.table import Table
from rich.text import Text

from lightning_sgd._planning.plans import LATENCY, NUM_BYTES, Training, choose_plan, measured_inputs
from lightning_sgd._system.terminal import console
from lightning_sgd.cli.errors import UsageError
from lightning_sgd.cli.plan_text import describe, explain, list_warnings, to_record, to_yaml
from lightning_sgd.functional.distributed.quantization import FORMATS
from lightning_sgd.functional.distributed.step_time import Link
from lightning_sgd.functional.distributed.traffic import all_reduce_traffic
from lightning_sgd.report.files import ReportError
from lightning_sgd.report.findings import read_findings
from lightning_sgd.report.sources import RunLog, find_runs, read_run

if TYPE_CHECKING:
    from numpy.typing import NDArray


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


def read_training(run_folder: str, given: Mapping[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Return what a run has measured, as attributes of :class:`Training`, and warnings about it.

    Args:
        run_folder: The folder, or one above it.
        given: The options of the user, which take precedence.
    """
    try:
        log = read_run(find_runs(Path(run_folder))[0])
        facts = read_findings(log.folder).run
    except ReportError as error:
        raise UsageError(str(error)) from error
    run = _numbers(facts, "monitor/") or _numbers(facts, "strategy/")
    run = run or _from_metrics(log, _numbers(facts, ""), given.get("latency", LATENCY))
    if not run.get("batch_size"):
        run["batch_size"] = _whole(log.config, "data", "init_args", "batch_size")
    is_bound = "bandwidth" not in run
    run.setdefault("bandwidth", run.get("min_bandwidth", math.nan))
    found = measured_inputs(run, facts.get("device", "cpu"))
    # Without an upper bound, the point value may be far too large.
    estimate = "low" if _values(log, "critical_batch_size/high")[-1] == math.inf else "noise_scale"
    more = {
        "noise_scale": float(_values(log, f"critical_batch_size/{estimate}")[-1]),
        "samples": run.get("batches", 0) * found.get("batch_size", given.get("batch_size", 0)),
    }
    found |= {name: x for name, x in more.items() if 1e-12 < x < 1e18}
    changed = {name for name, value in given.items() if value != found.get(name)}
    if changed - {"samples", "batch_size", "noise_scale", "compression", "gpu_memory"}:
        found.pop("ddp_waiting", None)  # that of another cluster or model
    warnings = []
    if is_bound:
        warnings.append(
            "the bandwidth is a lower bound from the run's own traffic, so DDP may be much faster than stated. "
            "Measure it with CommunicationMonitor, or pass --bandwidth."
        )
    if run.get("nodes") == 1 and changed & {"ranks", "gpus_per_node"}:
        warnings.append("the bandwidth is that inside one node. For several, pass --bandwidth.")
    return found, [] if "bandwidth" in given else warnings


def _numbers(facts: Mapping[str, str], prefix: str) -> dict[str, float]:
    """Return the numbers under a prefix."""
    numbers = {}
    for key, text in facts.items():
        if key.startswith(prefix):
            with suppress(ValueError):
                numbers[key.removeprefix(prefix)] = float(text)
    return numbers


def _from_metrics(log: RunLog, facts: dict[str, float], latency: float) -> dict[str, float]:
    """Infer what an unfinished run, or one of 0.4.0 or earlier, has not recorded."""
    # An elastic run knows only the ranks of one replica, and its waits include those for lost peers.
    is_elastic = "elastic/replicas" in log.metrics
    ranks = 0 if is_elastic else measured_inputs(facts).get("ranks", 0)
    accumulated = _whole(log.config, "trainer", "accumulate_grad_batches") or 1
    blocked = float(_values(log, "comm/blocked_seconds_per_step").mean())
    share = float(_values(log, "comm/blocked_share").mean())
    found = facts | {
        "ranks": ranks,
        "accumulated": accumulated,
        "step_time": (blocked / share - blocked) / accumulated if share else math.nan,
    }
    # The counters of other runs cover a compressed slice of the model, on a link that ranks may share.
    settings = _at(log.config, "trainer", "strategy", "init_args")
    is_plain = not _at(settings, "compression") and _at(settings, "ranks_per_replica") in (None, 1)
    # The compensation adds messages, and `local_sgd_int2` has no settings in the config.
    is_plain = is_plain and not is_elastic and "comm/lr_factor" not in log.metrics
    if ranks and is_plain and not found.get("parameters"):
        # One average sends the whole model, whatever the period is.
        per_parameter = all_reduce_traffic(NUM_BYTES, ranks)[0]
        found["parameters"] = float(np.rint(_values(log, "comm/peak_bytes").max() / per_parameter))
    # With overlap, ranks wait for only a part of an exchange.
    if is_plain and "overlap/anchor_distance" not in log.metrics:
        sent, messages = (_values(log, f"comm/{x}_per_step").mean() for x in ("bytes", "messages"))
        link = Link.measured(blocked, float(sent), float(messages), latency)
        found["min_bandwidth"] = link.rate if link else math.nan
    return found


def _values(log: RunLog, metric: str) -> NDArray[np.float64]:
    """Return what was logged; NaN if nothing was."""
    return log.metrics[metric].values if metric in log.metrics else np.array([math.nan])


def _at(tree: object, *path: str) -> object:
    """Return a value of a configuration; ``None`` if it holds none there."""
    for key in path:
        tree = tree.get(key) if isinstance(tree, dict) else None
    return tree


def _whole(tree: object, *path: str) -> int:
    """Return an integer of a configuration; 0 if it holds none there."""
    value = _at(tree, *path)
    return value if type(value) is int else 0
