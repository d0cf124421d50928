"""The output of ``lightning-sgd plan``: decisions with their formulas, totals, YAML and JSON."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict, replace
from typing import NamedTuple

from rich.filesize import decimal

from lightning_sgd.cli.plan_model import FSDP2, MEASURED_RANKS, USABLE_MEMORY, Plan
from lightning_sgd.functional.distributed.step_time import BYTES_PER_ELEMENT


class Decision(NamedTuple):
    """A line of the table."""

    setting: str
    value: str
    formula: str
    paper: str = ""


def explain(plan: Plan, today: Plan) -> list[Decision]:
    """Return each decision with its formula and its paper."""
    training, choice, scale = plan.training, plan.choice, plan.training.noise_scale
    method = plan.method
    why = f"ranks wait {method.waiting} = {_time(choice.waiting)} per step"
    if plan.is_exact:
        why += f": no other strategy {'fits and ' * plan.is_sharded}saves a tenth of the time"
        period = "exact gradients in every step"
    else:
        why += f", with {today.method.name} {_time(today.choice.waiting)}"
        period = f"the shortest with a wait of at most c/9 = {_time(training.compute / 9)}"
    if choice.strategy in ("local_sgd", "overlap_local_sgd"):
        is_covered = choice.period <= plan.longest
        period += f", {'within' if is_covered else 'but beyond'} √(T/{_n(plan)}) = {plan.longest}"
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
    if plan.is_sharded and run.gpu_memory is not None:
        whole = replace(plan, is_sharded=False).memory
        why = (
            f"unsharded, {decimal(whole)} exceed {USABLE_MEMORY:.0%} of {decimal(round(run.gpu_memory))}; "
            "call fully_shard in configure_model"
        )
        yield Decision("sharding", f"FSDP2 over {plan.ranks_per_replica}", why)
    if plan.compression is not None:
        reach = "within" if plan.choice.period <= plan.longest else "closest to"
        why = f"the most exact format with a period {reach} √(T/{_n(plan)})"
        why = why if run.compression == "auto" else "as requested"
        size = f"{BYTES_PER_ELEMENT[plan.compression]:.3g} bytes per parameter"
        yield Decision("compression", plan.compression, f"{why}: {size}")
    if plan.save_distributed_checkpoint:
        why = f"a single file would take {decimal(plan.checkpoint)}"
        yield Decision("checkpoint", "distributed", why)


def _topology(plan: Plan) -> Decision:
    everybody, one = f"R = {_time(plan.costs.all_reduce)}", f"S = {_time(plan.costs.swap)}"
    n = _n(plan)
    gather = " + all-gather" if n == "m" and not plan.is_sharded else ""
    if plan.choice.strategy == "gossip_pga":
        formula = f"l + 8M/r{gather} = {one} per step, {everybody} for an average"
        return Decision("topology", "one peer in turn", formula, "Ying et al. 2021")
    if plan.training.backend == "nccl" and plan.compression is None:
        formula = f"2⌈log₂ {n}⌉·l + 2({n}−1)/{n}·8M/r{gather} = {everybody}"
        return Decision("topology", "trees", formula, "Sanders et al. 2009")
    formula = f"2({n}−1)·(l + 8M/{n}r){gather} = {everybody}"
    if plan.compression is not None:
        return Decision("topology", "all-to-all", formula)
    return Decision("topology", "ring", formula, "Patarasuk, Yuan 2009")


def describe(plan: Plan, today: Plan) -> str:
    """Return time, memory and traffic, and what the letters of the formulas stand for."""
    run, baseline = plan.training, today.method.name
    checked = f"confirmed with {MEASURED_RANKS} ranks" if plan.is_measured else "not measured"
    before = f", with {baseline} and the current batch size {_time(today.seconds)}"
    nodes = f" on m = {run.num_nodes} node{'s' * (run.num_nodes > 1)}" * (run.gpus_per_node > 1)
    rate = run.bandwidth if run.num_nodes > 1 else run.intra_node_bandwidth
    size = BYTES_PER_ELEMENT[plan.compression] * run.parameters
    saving = f" Saving adds {decimal(plan._saving_memory)}." * (not plan.is_exact)
    lines = [
        f"Training time: {_time(plan.seconds)}{before * (plan is not today)} (cost model, {checked}).",
        (
            f"Memory per rank: {decimal(plan.memory)}, with {baseline} {decimal(today.memory)}, for "
            f"{run.parameters:,.0f} trainable and {run.frozen_parameters:,.0f} frozen parameters "
            f"(float32, Adam, without activations).{saving}"
        ),
        f"Traffic per node and step: {decimal(round(plan.traffic))}, with {baseline} {decimal(round(today.traffic))}.",
        (
            f"n = {run.ranks} ranks{nodes}, T = {plan.num_steps:.0f} steps of {_time(plan.step)}, "
            f"c = {_time(run.compute)} of computation in each, r = {rate / 1e6:.6g} Mbit/s, "
            f"l = {_time(run.latency)}, M = {size / 1e6:.{4 if size < 1e10 else 7}g} MB."
        ),
    ]
    if not plan.fits:
        lines.append(
            f"Warning: even sharded over all ranks, model and state exceed {USABLE_MEMORY:.0%} of --gpu-memory. "
            "Use more GPUs."
        )
    return "\n".join(lines)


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
    run, lines = plan.training, []
    if run.gpus_per_node > 1:
        lines += [f"num_nodes: {run.num_nodes}", f"devices: {run.gpus_per_node}"]
    if run.accumulated != today.training.accumulated:
        lines.append(f"accumulate_grad_batches: {run.accumulated}")
    return "\n  ".join(["trainer:", *lines, *_strategy_yaml(plan)])


def _strategy_yaml(plan: Plan) -> list[str]:
    if plan.method is FSDP2:
        path = "lightning.pytorch.strategies.ModelParallelStrategy"
        settings = [f"data_parallel_size: {plan.training.ranks}", "tensor_parallel_size: 1"]
    elif plan.is_exact:
        return ["strategy: ddp"]
    else:
        path = f"lightning_sgd.{plan.method.name}"
        settings = [plan.method.settings.format(plan.choice.period)]
        if plan.ranks_per_replica > 1:
            settings.append("ranks_per_replica: node")
        if plan.compression is not None:
            settings.append(f"compression: {plan.compression}")
        if plan.save_distributed_checkpoint:
            settings.append("save_distributed_checkpoint: true")
    return ["strategy:", f"  class_path: {path}", f"  init_args: {{{', '.join(settings)}}}"]


def to_record(plan: Plan, today: Plan) -> dict[str, object]:
    """Return the plan for ``--json``."""
    return {
        "strategy": "fsdp2" if plan.method is FSDP2 else plan.choice.strategy,
        "period": plan.choice.period,
        "accumulate_grad_batches": plan.training.accumulated,
        "lr_factor": 1 / plan.steps_ratio,
        "seconds": plan.seconds,
        "seconds_today": today.seconds,
        "memory_bytes_per_rank": plan.memory,
        "fits_in_memory": plan.fits,
        "traffic_bytes_per_node_and_step": plan.traffic,
        "ranks_per_replica": plan.ranks_per_replica,
        "fsdp2": plan.is_sharded,
        "compression": plan.compression,
        "save_distributed_checkpoint": plan.save_distributed_checkpoint,
        "is_measured": plan.is_measured,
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
