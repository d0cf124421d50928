"""``lightning-sgd plan``: strategy, period, batch size, learning rate and topology, each with its formula."""

from __future__ import annotations

import json
import math
import re
import sys
from collections.abc import Mapping
from dataclasses import MISSING, asdict, dataclass, fields, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from rich.filesize import decimal
from rich.table import Table
from rich.text import Text

from lightning_sgd._system.terminal import console, spell
from lightning_sgd.cli.errors import UsageError
from lightning_sgd.functional.distributed.step_time import (
    Choice,
    Costs,
    Link,
    StrategyName,
    choose_strategy,
    list_choices,
    longest_period,
    waiting_times,
)
from lightning_sgd.functional.distributed.traffic import all_reduce_traffic
from lightning_sgd.functional.noise.noise_scale import factors_towards, steps_ratio
from lightning_sgd.report.files import ReportError
from lightning_sgd.report.findings import read_findings
from lightning_sgd.report.sources import RunLog, find_runs, read_run

if TYPE_CHECKING:
    from numpy.typing import NDArray

NUM_BYTES = 4
"""Bytes per parameter (float32)."""
TRAINING_COPIES = 4
"""Weights, gradients and Adam's two moments."""
LATENCY = 5e-5
"""Seconds per message between hosts of a data centre."""
MEASURED_RANKS = 4
"""Hosts of the network lab, with whose measurements the model agrees."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Training:
    """What a plan is made from: the options, how many batches a step has, and what sums over the ranks."""

    samples: float
    parameters: float
    ranks: int
    bandwidth: float
    latency: float = LATENCY
    step_time: float
    batch_size: int
    accumulated: int = 1
    noise_scale: float | None = None  # not known
    backend: str = "gloo"
    frozen_parameters: float = 0

    @property
    def samples_per_step(self) -> int:
        """Samples of a step on all ranks [B]."""
        return self.ranks * self.accumulated * self.batch_size

    @property
    def is_measured(self) -> bool:
        """Whether the network lab has such ranks."""
        return self.ranks <= MEASURED_RANKS and self.backend == "gloo"

    @property
    def compute(self) -> float:
        """Seconds of computation in a step [c]."""
        return self.accumulated * self.step_time


@dataclass(frozen=True, slots=True)
class Plan:
    """A training with a strategy.

    Attributes:
        training: With the batch of the plan.
        num_steps: Steps that it takes [T].
        known_batch: Samples of a step for which the learning rate is known [B₀].
        steps_ratio: The steps over those with that batch.
        longest: Longest period of Local SGD that theory covers.
        costs: Seconds of an exchange.
        choice: Strategy and period.
    """

    training: Training
    num_steps: float
    known_batch: int
    steps_ratio: float
    longest: int
    costs: Costs
    choice: Choice

    @property
    def step(self) -> float:
        """Seconds of a step."""
        return self.training.compute + self.choice.waiting

    @property
    def seconds(self) -> float:
        """Seconds of the training."""
        return self.num_steps * self.step

    @property
    def memory(self) -> int:
        """Bytes per rank in float32 with Adam, without activations."""
        copies = TRAINING_COPIES + METHODS[self.choice.strategy].copies
        values = self.training.frozen_parameters + copies * self.training.parameters
        return round(NUM_BYTES * values)


class Method(NamedTuple):
    """A strategy's class, YAML settings, waiting time per step, paper, and extra copies of the parameters."""

    name: str
    settings: str
    waiting: str
    paper: str
    copies: int


METHODS: Mapping[StrategyName, Method] = {
    "ddp": Method("DDP", "", "last bucket + max(0, others − ⅔c)", "Li et al. 2020", 1),
    "local_sgd": Method("LocalSGDStrategy", "period: {}", "R/H", "Stich 2019", 2),
    "gossip_pga": Method(
        *("GossipPGAStrategy", "topology: one_peer_exponential, period: {}"),
        *("S + (R − S)/H", "Chen et al. 2021"),
        copies=3,
    ),
    "overlap_local_sgd": Method(
        *("OverlapLocalSGDStrategy", "period: {}, lr_compensation: true"),
        *("max(0, R/H − c)", "Wang et al. 2020"),
        copies=4,
    ),
}


class Decision(NamedTuple):
    """A line of the table."""

    setting: str
    value: str
    formula: str
    paper: str


def print_plan(run_folder: str | None, as_json: bool, **given: Any) -> None:
    """Print a plan.

    Args:
        run_folder: Folder of a run that tells what is not given.
        as_json: Print JSON for programs, in ASCII.
        **given: Attributes of :class:`Training`; ``None`` for what is not given.

    Raises:
        UsageError: If something is not known, or the run cannot be read.
    """
    known = {name: value for name, value in given.items() if value is not None}
    run = {} if run_folder is None else read_training(run_folder, known.get("latency", LATENCY))
    known = run | known
    needed = [field.name for field in fields(Training) if field.default is MISSING]
    missing = [f"--{name.replace('_', '-')}" for name in needed if name not in known]
    if missing:
        remedy = "pass them or a run folder, see `lightning-sgd plan --help`"
        if run_folder is not None:
            remedy = (
                "the run did not log them. Pass them, or repeat it with LocalSGDStrategy and CommunicationMonitor "
                "for more than `log_every_n_steps` steps"
            )
        raise UsageError(f"missing options: {', '.join(missing)}; {remedy}")
    plans = list_plans(Training(**known), Training(**known | run).samples_per_step)
    today = plans[0]
    quickest: dict[StrategyName, Plan] = {}
    for plan in sorted(plans, key=lambda plan: plan.seconds, reverse=True):
        quickest[plan.choice.strategy] = plan  # of all batches
    plan = quickest[choose_strategy({n: quickest[n].seconds for n in METHODS if n in quickest})]
    if as_json:
        sys.stdout.write(json.dumps(_record(plan, today), indent=1) + "\n")
        return
    out = console()
    table = Table("Setting", "Value", "Formula", header_style="bold", box=None, pad_edge=False)
    for setting, value, formula, paper in explain(plan, today):
        cells = (setting, value, f"{formula} ({paper})")
        table.add_row(*(Text(spell(cell, out.encoding), overflow="fold") for cell in cells))
    out.print(table)
    out.print(spell(describe(plan, today), out.encoding), markup=False, highlight=False)
    out.print(f"\n{to_yaml(plan, today)}", markup=False, highlight=False, soft_wrap=True)


def read_training(run_folder: str, latency: float) -> dict[str, Any]:
    """Read from a run what its monitors have measured, as attributes of :class:`Training`.

    Args:
        run_folder: The folder, or one above it.
        latency: Seconds per message; the rest of what ranks waited gives the bandwidth.

    Raises:
        UsageError: If the run cannot be read.
    """
    try:
        log = read_run(find_runs(Path(run_folder))[0])
        facts = read_findings(log.folder).run
    except ReportError as error:
        raise UsageError(str(error)) from error
    ranks = int(facts["ranks"]) if re.fullmatch(r"\d{1,6}", facts.get("ranks", "")) else 0
    accumulated = _whole(log.config, "trainer", "accumulate_grad_batches") or 1
    blocked = float(_values(log, "comm/blocked_seconds_per_step").mean())
    share = float(_values(log, "comm/blocked_share").mean())
    frozen = facts.get("frozen_parameters", "")
    found = {
        "frozen_parameters": int(frozen) if re.fullmatch(r"\d{1,15}", frozen) else 0,
        "ranks": ranks,
        "accumulated": accumulated,
        "batch_size": _whole(log.config, "data", "init_args", "batch_size"),
        "noise_scale": float(_values(log, "critical_batch_size/noise_scale")[-1]),
        "step_time": (blocked / share - blocked) / accumulated if share else math.nan,
    }
    if ranks > 1:
        # One average sends the whole model, whatever the period is.
        per_parameter = all_reduce_traffic(NUM_BYTES, ranks)[0]
        found["parameters"] = float(_values(log, "comm/peak_bytes").max()) / per_parameter
    if "overlap/anchor_distance" not in log.metrics:  # there ranks wait for a part of an exchange
        sent, messages = (_values(log, f"comm/{x}_per_step").mean() for x in ("bytes", "messages"))
        link = Link.measured(blocked, float(sent), float(messages), latency)
        found["bandwidth"] = link.rate if link else math.nan
    backend = "gloo" if facts.get("device", "cpu") == "cpu" else "nccl"
    return {"backend": backend, **{name: x for name, x in found.items() if 0 < x < math.inf}}


def _values(log: RunLog, metric: str) -> NDArray[np.float64]:
    """Return what was logged; NaN if nothing was."""
    return log.metrics[metric].values if metric in log.metrics else np.array([math.nan])


def _whole(tree: object, *path: str) -> int:
    """Return a number of a configuration; 0 if it holds none there."""
    for key in path:
        tree = tree.get(key) if isinstance(tree, dict) else None
    return tree if type(tree) is int else 0


def list_plans(today: Training, known_batch: int) -> list[Plan]:
    """List the batches between that of today and the noise scale, each with all strategies that suit it.

    A step gets more or fewer batches, not other ones: what a smaller one takes is not known.

    Args:
        today: The training; the first plan is DDP with its batch.
        known_batch: Samples of a step in the run that was measured, perhaps on other ranks.
    """
    before, scale = today.samples_per_step, today.noise_scale
    factors = [1.0] if scale is None else factors_towards(scale, before)
    num_bytes = round(NUM_BYTES * today.parameters)
    link = Link(today.latency, today.bandwidth)
    costs = link.costs(today.ranks, num_bytes, by_trees=today.backend == "nccl")
    plans = []
    for accumulated in (factor * today.accumulated for factor in factors):
        if accumulated % 1:
            break
        training = replace(today, accumulated=int(accumulated))
        ratio = steps_ratio(scale, known_batch, training.samples_per_step) if scale else 1.0
        num_steps = ratio * today.samples / (known_batch if scale else before)
        times = waiting_times(costs, training.compute, num_bytes, training.accumulated)
        longest = longest_period(num_steps, today.ranks)
        choices = list_choices(times, training.compute, today.ranks, longest)
        plans += [
            Plan(training, num_steps, known_batch, ratio, longest, costs, choice)
            for choice in choices
        ]
    return plans


def explain(plan: Plan, today: Plan) -> list[Decision]:
    """Return each decision with its formula and its paper.

    Args:
        plan: What was decided.
        today: DDP with the batch of today.
    """
    training, choice, scale = plan.training, plan.choice, plan.training.noise_scale
    method = METHODS[choice.strategy]
    why = f"ranks wait {method.waiting} = {_time(choice.waiting)} per step"
    if choice.strategy == "ddp":
        why += ": no other strategy saves a tenth of the time"
        period = "exact gradients in every step"
    else:
        why += f", with DDP {_time(today.choice.waiting)}"
        period = f"the shortest with a wait of at most c/9 = {_time(training.compute / 9)}"
    if choice.strategy in ("local_sgd", "overlap_local_sgd"):
        is_covered = choice.period <= plan.longest
        period += f", {'within' if is_covered else 'but beyond'} √(T/n) = {plan.longest}"
    size = "unchanged: the noise scale is unknown"
    if scale is not None:
        between = f"from B₀ = {today.training.samples_per_step} towards N = {scale:.6g}"
        if plan.known_batch != today.training.samples_per_step:
            between = f"towards N = {scale:.6g}; the run had B₀ = {plan.known_batch}"
        size = f"the fastest {between}, with steps ∝ 1 + N/B"
    batch = f"{training.ranks} × {training.accumulated} × {training.batch_size}"
    factor = 1 / plan.steps_ratio
    return [
        Decision("strategy", method.name, why, method.paper),
        Decision("period", f"H = {choice.period}", period, method.paper),
        Decision("batch size", f"B = {batch}", size, "McCandlish et al. 2018"),
        Decision(
            "learning rate", f"× {factor:.2g}", "(1 + N/B₀)/(1 + N/B)", "McCandlish et al. 2018"
        ),
        _topology(plan),
    ]


def _topology(plan: Plan) -> Decision:
    everybody, one = f"R = {_time(plan.costs.all_reduce)}", f"S = {_time(plan.costs.swap)}"
    if plan.choice.strategy == "gossip_pga":
        formula = f"l + 8M/r = {one} per step, {everybody} for an average"
        return Decision("topology", "one peer in turn", formula, "Ying et al. 2021")
    if plan.training.backend == "nccl":
        formula = f"2⌈log₂ n⌉·l + 2(n−1)/n·8M/r = {everybody}"
        return Decision("topology", "trees", formula, "Sanders et al. 2009")
    formula = f"2(n−1)·(l + 8M/nr) = {everybody}"
    return Decision("topology", "ring", formula, "Patarasuk, Yuan 2009")


def describe(plan: Plan, today: Plan) -> str:
    """Return how long the training takes, and what the letters of the formulas stand for."""
    training, confirmed = plan.training, f"confirmed with {MEASURED_RANKS} ranks"
    checked = confirmed if training.is_measured else "not measured"
    before = (
        f", with DDP and the current batch size {_time(today.seconds)}" if plan is not today else ""
    )
    return (
        f"Training time: {_time(plan.seconds)}{before} (cost model, {checked}).\n"
        f"Memory per rank: {decimal(plan.memory)}, with DDP {decimal(today.memory)}, for "
        f"{training.parameters:,.0f} trainable and {training.frozen_parameters:,.0f} frozen parameters "
        "(float32, Adam, without activations).\n"
        f"n = {training.ranks} ranks, T = {plan.num_steps:.0f} steps of {_time(plan.step)}, "
        f"c = {_time(training.compute)} of computation in each, r = {training.bandwidth / 1e6:.6g} Mbit/s, "
        f"l = {_time(training.latency)}, M = {NUM_BYTES * training.parameters / 1e6:.4g} MB."
    )


def _time(seconds: float) -> str:
    """Write three digits of a time.

    Example:
        >>> _time(9000), _time(1.4336), _time(0.0111), _time(5e-5)
        ('2.5 h', '1.43 s', '11.1 ms', '0.05 ms')
    """
    units = {"h": 3600.0, "min": 60.0, "s": 1.0, "ms": 1e-3}
    unit = next((unit for unit, size in units.items() if seconds >= size), "ms")
    return f"{seconds / units[unit]:.3g} {unit}"


def to_yaml(plan: Plan, today: Plan) -> str:
    """Return the lines to add to a configuration."""
    accumulated, method = plan.training.accumulated, METHODS[plan.choice.strategy]
    changes = accumulated != today.training.accumulated
    batches = f"\n  accumulate_grad_batches: {accumulated}" if changes else ""
    if not method.settings:
        return f"trainer:{batches}\n  strategy: ddp"
    settings = method.settings.format(plan.choice.period)
    strategy = f"\n    class_path: lightning_sgd.{method.name}\n    init_args: {{{settings}}}"
    return f"trainer:{batches}\n  strategy:{strategy}"


def _record(plan: Plan, today: Plan) -> dict[str, object]:
    return {
        "strategy": plan.choice.strategy,
        "period": plan.choice.period,
        "accumulate_grad_batches": plan.training.accumulated,
        "lr_factor": 1 / plan.steps_ratio,
        "seconds": plan.seconds,
        "seconds_today": today.seconds,
        "memory_bytes_per_rank": plan.memory,
        "is_measured": plan.training.is_measured,
        "given": asdict(today.training),
        "decisions": [
            # Programs look this decision up by its released name.
            {
                **decision._asdict(),
                "setting": decision.setting.replace("learning rate", "step size"),
            }
            for decision in explain(plan, today)
        ],
        "yaml": to_yaml(plan, today),
    }
