"""Turn the times of a run into its closing advice, with the planner of ``lightning-sgd plan``."""

from __future__ import annotations

from lightning.pytorch import Trainer
from torch.nn.parallel import DistributedDataParallel

from lightning_sgd._planning.plans import (
    Plan,
    Training,
    choose_plan,
    measured_inputs,
)
from lightning_sgd._planning.round_costs import MAX_REPLICAS
from lightning_sgd._run._message import action, detail, verbatim
from lightning_sgd._run.log import record_measurements
from lightning_sgd._tensors.distributed import gather_numbers
from lightning_sgd.callbacks.communication_monitor.links import measure_links
from lightning_sgd.callbacks.communication_monitor.rank_table import mean_row
from lightning_sgd.strategies._base.unwrapped import UnwrappedStrategy
from lightning_sgd.strategies._comm.step_clock import (
    ENOUGH_STEPS,
    FIRST_STEPS,
    StepClock,
    StepTimes,
    milliseconds,
)

MUCH_WAITING = 0.25
"""Fraction of a step. If the links leave that much unexplained, DDP is not said to be fine."""


def assess(trainer: Trainer, clock: StepClock, batch_size: int | None) -> tuple[str, str]:
    """Record the inputs of a plan, and return the step time and the advice as text; a collective."""
    rows = gather_numbers(trainer, [clock.traffic.num_steps, *clock.times()])
    num_steps, times = min(row[0] for row in rows), StepTimes(*mean_row(rows)[1:])
    if not num_steps:
        return "", ""
    strategy = trainer.strategy
    is_ddp = isinstance(strategy.model, DistributedDataParallel)
    # The other replicas of an elastic run are beyond this process group.
    is_ours = isinstance(strategy, UnwrappedStrategy) and not strategy.replicas_are_jobs
    if trainer.world_size == 1 or not (is_ddp or is_ours):
        return str(times), ""
    if num_steps < ENOUGH_STEPS:
        return str(times), action(f" For advice, run at least {FIRST_STEPS + ENOUGH_STEPS} steps.")
    compute = max(StepTimes(*row[1:]).compute for row in rows)  # the slowest rank sets the pace
    run = clock.describe_run(compute, trainer.world_size, trainer.num_nodes)
    run["batch_size"] = batch_size or run["batch_size"]
    run |= measure_links(trainer, measured_inputs(run)["gpus_per_node"], run["parameters"])
    if is_ddp:
        run["ddp_waiting"] = times.seconds - compute
    record_measurements(trainer, "monitor", run)
    inputs = measured_inputs(run, str(strategy.root_device))
    if run["needs_sharding"] or not {"bandwidth", "step_time", "parameters"} <= set(inputs):
        return str(times), ""
    # Without a noise scale, neither number affects the choice.
    training = Training(**inputs | {"samples": 1, "batch_size": 1})
    plan, ddp = choose_plan(training, training.samples_per_step)
    link = detail(
        f" The links carry {training.bandwidth / 1e6:,.0f} Mbit/s, and a message takes "
        f"{milliseconds(training.latency)}."
    )
    if is_ddp:
        return str(times), link + _after_ddp(plan, times)
    return str(times), link + f" DDP would take about {milliseconds(ddp.step)}."


def _after_ddp(plan: Plan, times: StepTimes) -> str:
    if not plan.is_exact:
        is_studied = plan.training.num_nodes <= MAX_REPLICAS
        loss = f"{plan.loss_gap:.1%} more loss in our study"
        loss = loss if is_studied else "loss unknown at this scale"
        expected = f" For about {milliseconds(plan.step)} ({loss}), try:"
        return action(expected) + verbatim(plan.strategy_yaml())
    if times.waiting - plan.choice.waiting > MUCH_WAITING * times.seconds:
        return action(
            " Keep DDP: gradients cause little of that wait. Check for uneven batches, large buffers and "
            "`sync_dist=True`."
        )
    return action(" DDP is fine: no other strategy would save a tenth of the time to its loss.")
