"""The inputs of ``lightning-sgd plan`` that the log of a run provides."""

from __future__ import annotations

import math
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from lightning_sgd.cli.errors import UsageError
from lightning_sgd.cli.plan_model import NUM_BYTES
from lightning_sgd.functional.distributed.step_time import Link
from lightning_sgd.functional.distributed.traffic import all_reduce_traffic
from lightning_sgd.report.files import ReportError
from lightning_sgd.report.findings import read_findings
from lightning_sgd.report.sources import RunLog, find_runs, read_run

if TYPE_CHECKING:
    from numpy.typing import NDArray


def read_training(run_folder: str, latency: float) -> dict[str, Any]:
    """Read from a run what its monitors have measured, as attributes of :class:`Training`.

    Args:
        run_folder: The folder, or one above it.
        latency: Seconds per message; the rest of what ranks waited gives the bandwidth.
    """
    try:
        log = read_run(find_runs(Path(run_folder))[0])
        facts = read_findings(log.folder).run
    except ReportError as error:
        raise UsageError(str(error)) from error
    ranks = int(facts["ranks"]) if re.fullmatch(r"\d{1,6}", facts.get("ranks", "")) else 0
    # An elastic run knows only the ranks of one replica, and its waits include those for lost peers.
    is_elastic = "elastic/replicas" in log.metrics
    accumulated = _whole(log.config, "trainer", "accumulate_grad_batches") or 1
    blocked = float(_values(log, "comm/blocked_seconds_per_step").mean())
    share = float(_values(log, "comm/blocked_share").mean())
    frozen = facts.get("frozen_parameters", "")
    # Without an upper bound, the point value may be far too large.
    estimate = "low" if _values(log, "critical_batch_size/high")[-1] == math.inf else "noise_scale"
    found = {
        "frozen_parameters": int(frozen) if re.fullmatch(r"\d{1,15}", frozen) else 0,
        "ranks": 0 if is_elastic else ranks,
        "accumulated": accumulated,
        "batch_size": _whole(log.config, "data", "init_args", "batch_size"),
        "noise_scale": float(_values(log, f"critical_batch_size/{estimate}")[-1]),
        "step_time": (blocked / share - blocked) / accumulated if share else math.nan,
    }
    # The counters of other runs cover a compressed slice of the model, on a link that ranks may share.
    settings = _at(log.config, "trainer", "strategy", "init_args")
    is_plain = not _at(settings, "compression") and _at(settings, "ranks_per_replica") in (None, 1)
    # The compensation adds messages, and `local_sgd_int2` has no settings in the config.
    is_plain = is_plain and not is_elastic and "comm/lr_factor" not in log.metrics
    if ranks > 1 and is_plain:
        # One average sends the whole model, whatever the period is.
        per_parameter = all_reduce_traffic(NUM_BYTES, ranks)[0]
        found["parameters"] = float(_values(log, "comm/peak_bytes").max()) / per_parameter
    # With overlap, ranks wait for only a part of an exchange.
    if is_plain and "overlap/anchor_distance" not in log.metrics:
        sent, messages = (_values(log, f"comm/{x}_per_step").mean() for x in ("bytes", "messages"))
        link = Link.measured(blocked, float(sent), float(messages), latency)
        found["bandwidth"] = link.rate if link else math.nan
    backend = "gloo" if facts.get("device", "cpu") == "cpu" else "nccl"
    return {"backend": backend, **{name: x for name, x in found.items() if 0 < x < math.inf}}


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
