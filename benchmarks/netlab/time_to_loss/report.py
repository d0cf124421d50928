"""Combine the lab's step times with the steps that the study of schedules needed."""

import math
from itertools import pairwise
from statistics import fmean
from typing import Any

from lightning_sgd.study.summary import as_markdown

Row = dict[str, Any]
NUM_HOSTS = 2
ALONE = "No communication"
LOCAL_SGD = "local_sgd_int2"


def steps_to(target: float, losses: dict[float, float]) -> float:
    """Return the length of the schedule that ends at a loss, given the final losses by length.

    It is interpolated in the logarithm of the length and never extrapolated: if the shortest schedule reaches the
    target, that is the result.
    """
    points = sorted(losses.items())
    if points[0][1] <= target:
        return points[0][0]
    for (short, above), (long, below) in pairwise(points):
        if below <= target:
            return short * math.pow(long / short, (above - target) / (above - below))
    raise ValueError(f"No schedule reaches {target}, got {losses}: add a longer one to the study.")


def steps_by_seed(runs: list[Row]) -> dict[str, list[float]]:
    """Return each strategy's steps to DDP's test loss of the same seed. Methods are named ``strategy; N steps``."""
    losses: dict[str, dict[int, dict[float, float]]] = {}
    for run in runs:
        seeds = losses.setdefault(run["method"].partition(";")[0], {})
        seeds.setdefault(run["seed"], {})[run["steps"]] = run["test"]
    return {
        name: [steps_to(min(losses["DDP"][seed].values()), own) for seed, own in seeds.items()]
        for name, seeds in losses.items()
    }


def time_table(links: dict[str, Row], steps: dict[str, list[float]]) -> str:
    """Tabulate the seconds to the target. A strategy that was only timed is granted DDP's steps."""

    def seconds(link: Row, name: str) -> float:
        timing: dict[str, float] = link["timings"][name]
        return timing["fixed_seconds"] + timing["step_seconds"] * fmean(
            steps.get(name, steps["DDP"])
        )

    rows = [["Strategy", "Steps, by seed", *links]]
    for name in _names(links):
        if name != ALONE:
            needed = ", ".join(f"{each:.0f}" for each in steps.get(name, [])) or "DDP's, assumed"
            times = [(seconds(link, name), seconds(link, "DDP")) for link in links.values()]
            rows.append([name, needed, *(f"{own:.1f} s ({ddp / own:.2f}×)" for own, ddp in times)])
    return as_markdown(rows)


def step_table(links: dict[str, Row]) -> str:
    """Tabulate the cost of a step, with the bytes of the first link."""
    rows = [["Per step", "MB per host", *links]]
    for name in _names(links):
        timings = [link["timings"][name] for link in links.values()]
        cells = (f"{1e3 * each['step_seconds']:,.0f} ms" for each in timings)
        rows.append([name, f"{timings[0]['step_bytes'] / 1e6:.2f}", *cells])
    delivered = (f"{link['mbit_per_second']:,} Mbit/s" for link in links.values())
    return as_markdown([*rows, ["Measured bandwidth", "–", *delivered]])


def pause_table(links: dict[str, Row]) -> str:
    """Tabulate the seconds of one validation and of one checkpoint."""
    rows = [["Pause", "Strategy", *links]]
    for kind in "validation", "checkpoint":
        for name in "DDP", LOCAL_SGD:
            cells = (f"{link['pauses'][name][kind]:.1f} s" for link in links.values())
            rows.append([f"One {kind}", name, *cells])
    return as_markdown(rows)


def _names(links: dict[str, Row]) -> list[str]:
    return list(dict.fromkeys(name for link in links.values() for name in link["timings"]))
