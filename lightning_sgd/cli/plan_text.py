"""The output of ``lightning-sgd plan``: decisions with their formulas, totals, YAML and JSON."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from typing import NamedTuple

from rich.filesize import decimal

from lightning_sgd._planning.plans import FSDP2, USABLE_MEMORY, Plan
from lightning_sgd._planning.round_costs import (
    LOSS_RANGES,
    MAX_PRODUCT,
    MAX_REPLICAS,
    advised_periods,
    loss_range,
)
from lightning_sgd.functional.distributed.step_time import BYTES_PER_ELEMENT, MOST_WAITING


class Decision(NamedTuple):
    """A line of the table."""

    setting: str
    value: str
    formula: str
    paper: str = ""


def explain(plan: Plan, today: Plan) -> list[Decision]:
    """Return each decision with its formula and its paper."""
    training = plan.training
    choice = plan.choice
    scale = plan.training.noise_scale
    method = plan.method
    why = f"ranks wait {method.waiting} = {_time(choice.waiting)} per step"
    if plan.is_exact:
        verb = "fits and saves" if plan.is_sharded else "saves"
        why += f": no other strategy {verb} a tenth of the time to its loss"
        period = "exact gradients in every step"
    else:
        why += f", with {today.method.name} {_time(today.choice.waiting)}"
        period = "a longer one would not save a tenth of the time to DDP's loss"
        if choice.period == advised_periods(training.num_nodes)[1]:
            period = "the limit for this many replicas, since the loss grows with both"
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
        Decision("period", f"H = {choice.period}", period),
        Decision("batch size", f"B = {batch}", size, "McCandlish et al. 2018"),
        Decision(
            "learning rate", f"× {factor:.2g}", "(1 + N/B₀)/(1 + N/B)", "McCandlish et al. 2018"
        ),
        _topology(plan),
        *_cluster_settings(plan),
    ]


def _n(plan: Plan) -> str:
    """Return the letter for the number of parties to an exchange: m nodes, or n ranks."""
    return "m" if not plan.is_exact and plan.ranks_per_replica > 1 else "n"


def _cluster_settings(plan: Plan) -> Iterator[Decision]:
    """Yield the settings that differ from their defaults."""
    run = plan.training
    if not plan.is_exact and plan.ranks_per_replica > 1:
        why = f"a node sends one model per round; its GPUs wait {_time(plan.inside)} per step for each other"
        yield Decision("replica", f"node, k = {run.gpus_per_node}", why)
    if plan.is_sharded and run.gpu_memory is None:
        yield Decision("sharding", f"FSDP2 over {plan.ranks_per_replica}", "the run was sharded")
    elif plan.is_sharded and run.gpu_memory:
        whole = replace(plan, is_sharded=False).memory
        why = (
            f"unsharded, {decimal(whole)} exceed {USABLE_MEMORY:.0%} of {decimal(round(run.gpu_memory))}; "
            "call fully_shard in configure_model"
        )
        yield Decision("sharding", f"FSDP2 over {plan.ranks_per_replica}", why)
    if plan.compression is not None:
        why = f"{BYTES_PER_ELEMENT[plan.compression]:.3g} bytes per parameter"
        why += f"; encoding takes the {run.device.upper()} {_time(plan.encoding)} per step"
        yield Decision("compression", plan.compression, why)
    if plan.overlaps:
        why = f"of F = {plan.fragments} fragments in turn, each exchanged while training continues"
        yield Decision("outer step", "delayed average", why)
    if plan.other_seconds:
        what = "broadcast buffers and gathered sparse gradients" if plan.is_exact else "buffers"
        yield Decision(
            "other traffic", f"{_time(plan.other_seconds)} per step", f"{what}, beside R"
        )
    if plan.save_distributed_checkpoint:
        why = f"a single file would take {decimal(plan.checkpoint)}"
        yield Decision("checkpoint", "distributed", why)


def _topology(plan: Plan) -> Decision:
    n = _n(plan)
    gather = " + all-gather" if n == "m" and not plan.is_sharded else ""
    rest = f"·l + 2({n}−1)/{n}·8M/r{gather} = R = {_time(plan.costs.all_reduce)}"
    if plan.compression is not None:
        return Decision("topology", "all-to-all", (f"({n}+1)" if plan.uses_nccl else "2") + rest)
    if plan.is_exact and 1 < plan.training.num_nodes < plan.training.ranks:
        n = "m"
        rest = rest.replace(" = R", " + hops inside a node = R")
    if plan.uses_nccl:
        return Decision("topology", "trees", f"2⌈log₂ {n}⌉{rest}", "Sanders et al. 2009")
    return Decision("topology", "ring", f"2({n}−1){rest}", "Patarasuk, Yuan 2009")


def describe(plan: Plan, today: Plan) -> str:
    """Return time, memory and traffic, and what the letters of the formulas stand for."""
    run = plan.training
    baseline = today.method.name
    checked = "step times confirmed in the network lab" if plan.is_measured else "not measured"
    duration = _time(plan.seconds)
    if plan is not today:
        duration += f", with {baseline} and the current batch size {_time(today.seconds)}"
    lines = [f"Training time: {duration} (cost model, {checked})."]
    memory = (
        f"Memory per rank: {decimal(plan.memory)}, with {baseline} {decimal(today.memory)}, for "
        f"{run.parameters:,.0f} trainable and {run.frozen_parameters:,.0f} frozen parameters "
        "(float32, Adam, without activations)."
    )
    if not plan.is_exact:
        lines.append(_loss(plan))
        memory += f" Saving adds {decimal(plan.saving_memory)}."
    lines += [
        memory,
        f"Traffic per node and step: {decimal(round(plan.traffic))}, with {baseline} {decimal(round(today.traffic))}.",
        _pauses(plan),
        _legend(plan),
    ]
    return "\n".join(lines)


def _legend(plan: Plan) -> str:
    """Give the value of each letter in the formulas."""
    run = plan.training
    ranks = f"n = {run.ranks} ranks"
    if run.gpus_per_node > 1:
        nodes = "nodes" if run.num_nodes > 1 else "node"
        ranks += f" on m = {run.num_nodes} {nodes}"
    rate = run.bandwidth if run.num_nodes > 1 else run.intra_node_bandwidth
    fragment_bytes = BYTES_PER_ELEMENT[plan.compression] * run.parameters / plan.fragments
    size = run.dense_bytes if plan.is_exact else fragment_bytes
    digits = 4 if size < 1e10 else 7  # enough to avoid an exponent
    return (
        f"{ranks}, T = {plan.num_steps:.0f} steps of {_time(plan.step)}, "
        f"c = {_time(run.compute)} of computation in each, r = {rate / 1e6:.6g} Mbit/s, "
        f"l = {_time(run.latency)}, M = {size / 1e6:.{digits}g} MB."
    )


def _pauses(plan: Plan) -> str:
    text = "Time and traffic leave out validation and checkpoints."
    if plan.is_exact:
        return text
    text += " A step with either can take one uncompressed average"
    if plan.save_distributed_checkpoint:
        return f"{text}."
    return f"{text}, and rank 0 gathers most of a checkpoint's {decimal(plan.checkpoint)}."


def _loss(plan: Plan) -> str:
    replicas, period, compression, overlaps = plan.nearest
    measured = plan.compression if plan.compression in LOSS_RANGES else None
    overlap = ", overlap" if overlaps else ""
    return (
        f"Loss: {plan.loss_gap:.1%} above DDP's for the nearest measured setting ({replicas} replicas, period "
        f"{period}, {compression}{overlap}; a small transformer). Making up for that would "
        f"take about {plan.seconds_to_loss / plan.seconds - 1:.0%} more steps, which the choice allows for. Over all "
        f"models of our studies, the gap was {loss_range(measured)} (4 replicas, period 4, "
        f"{measured or 'uncompressed'}, no overlap)."
    )


def list_warnings(plan: Plan) -> Iterator[str]:
    """Yield where the plan exceeds the memory or the evidence."""
    run = plan.training
    if not plan.fits:
        yield f"even sharded over all ranks, model and state exceed {USABLE_MEMORY:.0%} of --gpu-memory. Use more GPUs."
    if not run.can_average and run.num_nodes > 1:
        yield "only DDP was considered, because replicas of several ranks do not support sparse gradients."
    if plan.is_exact:
        return
    if run.num_nodes > MAX_REPLICAS:
        yield (
            f"the loss was measured for up to {MAX_REPLICAS} replicas and periods from 2, and this plan has "
            f"{run.num_nodes} replicas. Compare it with DDP's before a long run."
        )
    period = math.ceil(plan.fragments * plan.costs.all_reduce / ((1 + MOST_WAITING) * run.compute))
    if period > advised_periods(run.num_nodes)[1]:
        yield (
            f"ranks still wait for {plan.choice.waiting / plan.step:.0%} of each step. Hiding that would take a period "
            f"of {period}, but the loss was not measured beyond period × replicas = {MAX_PRODUCT}. "
            "Prefer a larger batch, if --noise-scale allows one."
        )


def _time(seconds: float) -> str:
    """Write three digits of a time.

    Example:
        >>> _time(1e7), _time(9000), _time(1.4336), _time(0.0111), _time(5e-5)
        ('2780 h', '2.5 h', '1.43 s', '11.1 ms', '0.05 ms')
    """
    units = {"h": 3600.0, "min": 60.0, "s": 1.0, "ms": 1e-3}
    unit = next((unit for unit, size in units.items() if seconds >= size), "ms")
    return f"{float(f'{seconds / units[unit]:.3g}'):g} {unit}"


def to_yaml(plan: Plan, today: Plan) -> str:
    """Return the lines to add to a configuration."""
    run = plan.training
    lines = []
    if run.gpus_per_node > 1:
        lines += [f"num_nodes: {run.num_nodes}", f"devices: {run.gpus_per_node}"]
    if run.accumulated != today.training.accumulated:
        lines.append(f"accumulate_grad_batches: {run.accumulated}")
    if run.sync_batchnorm and not plan.is_exact:
        lines.append("sync_batchnorm: false")
    return "\n  ".join(["trainer:", *lines, plan.strategy_yaml()])


def to_record(plan: Plan, today: Plan, warnings: Sequence[str] = ()) -> dict[str, object]:
    """Return the plan for ``--json``."""
    return {
        "strategy": "fsdp2" if plan.method is FSDP2 else plan.choice.strategy,
        "period": plan.choice.period,
        "accumulate_grad_batches": plan.training.accumulated,
        "lr_factor": 1 / plan.steps_ratio,
        "seconds": plan.seconds,
        "seconds_today": today.seconds,
        "step_seconds": plan.step,
        "step_seconds_today": today.step,
        "loss_gap": plan.loss_gap,
        "warnings": list(warnings),
        "memory_bytes_per_rank": plan.memory,
        "fits_in_memory": plan.fits,
        "traffic_bytes_per_node_and_step": plan.traffic,
        "ranks_per_replica": plan.ranks_per_replica,
        "fsdp2": plan.is_sharded,
        "compression": plan.compression,
        "save_distributed_checkpoint": plan.save_distributed_checkpoint,
        "is_measured": plan.is_measured,
        "given": asdict(today.training),
        "decisions": [decision._asdict() for decision in explain(plan, today)],
        "yaml": to_yaml(plan, today),
    }
