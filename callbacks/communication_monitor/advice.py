"""Turn the times of a run into its closing advice, with the planner of ``lightning-sgd plan``."""

from __future__ import annotations

from lightning.pytorch import Trainer
from torch.nn.parallel import DistributedDataParallel

from lightning_sgd._planning.plans import Plan, Training, choose_plan, measured_inputs
from lightning_sgd._planning.round_costs import MAX_REPLICAS
from lightning_sgd._run._message import action, detail, verbatim
from lightning_sgd._run.log import record_measurements
from lightning_sgd._tensors.distributed import gather_numbers
from lightning_sgd.callbacks.communication_monitor.links import measure_links
from lightning_sgd.callbacks.communication_monitor.rank_table import mean_row
from lightning_sgd.strategies._core.step_clock import StepClock, StepTimes, milliseconds
from lightning_sgd.strategies._core.unwrapped import UnwrappedStrategy

MUCH_WAITING = 0.25
"""Fraction of a step. If the links leave that much unexplained, DDP is not said to be fine."""


def gather_times(trainer: Trainer, clock: StepClock) -> tuple[int, list[StepTimes]]:
    """Return how many steps all ranks have timed, and the times of each; a collective."""
    rows = gather_numbers(trainer, [clock.traffic.num_steps, *clock.times()])
    return int(min(row[0] for row in rows)), [StepTimes(*row[1:]) for row in rows]


def mean_times(ranks: list[StepTimes]) -> StepTimes:
    """Return the mean over the ranks."""
    return StepTimes(*mean_row(ranks))


def is_plannable(trainer: Trainer) -> bool:
    """Return whether the planner knows the strategy, and the process group spans its links."""
    strategy = trainer.strategy
    is_ours = isinstance(strategy, UnwrappedStrategy) and not strategy.replicas_are_jobs
    is_ddp = isinstance(strategy.model, DistributedDataParallel)
    return trainer.world_size > 1 and (is_ddp or is_ours)


def advise(trainer: Trainer, clock: StepClock, ranks: list[StepTimes], batch_size: int) -> str:
    """Measure the links, record the inputs of a plan, and return the advice, if any; a collective."""
    if not is_plannable(trainer):
        return ""
    strategy, times = trainer.strategy, mean_times(ranks)
    is_ddp = isinstance(strategy.model, DistributedDataParallel)
    compute = max(each.compute for each in ranks)  # the slowest rank sets the pace
    run = clock.describe_run(compute, trainer.world_size, trainer.num_nodes)
    run["batch_size"] = batch_size or run["batch_size"]
    try:
        run |= measure_links(trainer, measured_inputs(run)["gpus_per_node"], run["parameters"])
    except ConnectionError as error:
        return action(f" No advice, because the links were not measured: {error}.")
    if is_ddp:
        run["ddp_waiting"] = max(times.seconds - compute, 1e-9)  # 0 would mean unknown
    record_measurements(trainer, "monitor", run)
    inputs = measured_inputs(run, str(strategy.root_device))
    if run["needs_sharding"] or not {"bandwidth", "step_time", "parameters"} <= set(inputs):
        return ""
    # Without a noise scale, neither number affects the choice.
    training = Training(**inputs | {"samples": 1, "batch_size": 1})
    plan, ddp = choose_plan(training, training.samples_per_step)
    link = detail(
        f" The links carry {training.bandwidth / 1e6:,.0f} Mbit/s, and a message takes "
        f"{milliseconds(training.latency)}."
    )
    if is_ddp:
        return link + _after_ddp(plan, times)
    return link + f" DDP would take about {milliseconds(ddp.step)}."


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
