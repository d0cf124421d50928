"""Turn the times of a run into its closing advice, with the planner of ``lightning-sgd plan``.

The links are measured, since a run's waits cannot tell a slow link from a long one or from a straggler.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial

import torch
import torch.distributed as dist
from lightning.pytorch import Trainer
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from lightning_sgd._planning.plans import Plan, Training, choose_plan, measured_inputs
from lightning_sgd._planning.round_costs import MAX_REPLICAS, loss_range
from lightning_sgd._run.finding import Finding, with_caveat, with_details
from lightning_sgd._run.run import Run
from lightning_sgd._tensors.distributed import gather_numbers, reduce_max
from lightning_sgd._tensors.rendezvous import collective
from lightning_sgd.callbacks.communication_monitor.rank_table import mean_row
from lightning_sgd.functional.distributed.step_time import WORTH_IT
from lightning_sgd.functional.distributed.traffic import all_reduce_traffic
from lightning_sgd.strategies._comm.in_flight import start_messages
from lightning_sgd.strategies._comm.stopwatch import Stopwatch
from lightning_sgd.strategies._core.step_clock import StepClock, StepTimes, milliseconds
from lightning_sgd.strategies._core.unwrapped import UnwrappedStrategy

MUCH_WAITING = 0.25
"""Fraction of a step. If the links leave that much unexplained, DDP is not said to be fine."""

SIZES = 2**16, 2**18, 2**20, 2**22
"""Elements of float32 in the messages, which grow until they take ``ENOUGH_SECONDS`` or exceed the model."""
ENOUGH_SECONDS = 0.2
NUM_REPEATS = 3
"""After a first exchange, which sets up connections and aligns the ranks."""
CONNECTION_BYTES = 2**30
"""What NCCL may allocate for a rank's neighbors: 12 MiB for each of 32 channels, to two of them."""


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


def advise(trainer: Trainer, clock: StepClock, ranks: list[StepTimes], batch_size: int) -> Finding:
    """Measure the links, record the inputs of a plan, and return the step time with any advice; a collective."""
    strategy = trainer.strategy
    times = mean_times(ranks)
    measured = step_time(times)
    if not is_plannable(trainer):
        return measured
    is_ddp = isinstance(strategy.model, DistributedDataParallel)
    compute = max(each.compute for each in ranks)  # the slowest rank sets the pace
    run = clock.describe_run(compute, trainer.world_size, trainer.num_nodes)
    run["batch_size"] = batch_size or run["batch_size"]
    try:
        run |= measure_links(trainer, measured_inputs(run)["gpus_per_node"], run["parameters"])
    except ConnectionError as error:
        return with_caveat(measured, f"No advice, because the links were not measured: {error}.")
    if is_ddp:
        run["ddp_waiting"] = max(times.seconds - compute, 1e-9)  # 0 would mean unknown
    Run.of(trainer).record_measurements("monitor", run)
    inputs = measured_inputs(run, str(strategy.root_device))
    if run["needs_sharding"] or not {"bandwidth", "step_time", "parameters"} <= set(inputs):
        return measured
    # Without a noise scale, neither number affects the choice.
    training = Training(**inputs | {"samples": 1, "batch_size": 1})
    plan, ddp = choose_plan(training, training.samples_per_step)
    if is_ddp:
        finding = _after_ddp(plan, times)
    else:
        finding = with_caveat(measured, f"DDP would take about {milliseconds(ddp.step)}.")
        finding = replace(finding, values={**times.values, "ddp_step_seconds": ddp.step})
    links = (
        f"The links carry {training.bandwidth / 1e6:,.0f} Mbit/s, and a message takes "
        f"{milliseconds(training.latency)}."
    )
    return with_details(finding, links)


def step_time(times: StepTimes) -> Finding:
    """Return the time of a step, without a judgment."""
    return Finding(severity="info", code="step_time", summary=f"{times}.", values=times.values)


def _after_ddp(plan: Plan, times: StepTimes) -> Finding:
    run = plan.training
    finding = partial(Finding, severity="info", values=times.values)
    broadcast = min(run.broadcast_seconds(run.buffer_bytes), times.waiting)
    if not run.changing_bytes and broadcast > max(times.waiting / 2, WORTH_IT * times.seconds):
        return finding(
            code="buffer_broadcast",
            summary=f"buffers cause most of the wait: {times}.",
            action="Measure again with `broadcast_buffers=False`.",
        )
    if not run.can_average and times.waiting > WORTH_IT * times.seconds:
        return finding(
            code="sparse_gradients",
            summary=f"no faster strategy applies: {times}.",
            action="Keep DDP: replicas of several ranks do not support sparse gradients.",
        )
    if not plan.is_exact:
        return _faster_strategy(plan, times)
    if times.waiting - plan.choice.waiting > MUCH_WAITING * times.seconds:
        batch_norm = "`sync_batchnorm`, " if run.sync_batchnorm else ""
        return finding(
            code="unexplained_wait",
            summary=f"gradients cause little of the wait: {times}.",
            action=f"Keep DDP. Check for {batch_norm}uneven batches and `sync_dist=True`.",
        )
    return finding(
        severity="ok",
        code="ddp_is_fine",
        summary=f"DDP is fine: {times}. No other strategy would save a tenth of the time to its loss.",
    )


def _faster_strategy(plan: Plan, times: StepTimes) -> Finding:
    run = plan.training
    # The range is that of blocking rounds on 4 replicas at period 4.
    is_beyond = plan.overlaps or max(run.num_nodes, plan.choice.period) > 4
    loss = f"loss {loss_range(plan.compression)} {'or higher' if is_beyond else 'in our runs'}"
    if run.num_nodes > MAX_REPLICAS:
        loss = "loss unknown at this scale"
    first = "remove `sync_batchnorm` and " if run.sync_batchnorm else ""
    line = plan.strategy_yaml()
    step = f"{milliseconds(plan.step)}, plus validation and checkpoints"
    return Finding(
        severity="info",
        code="faster_strategy",
        summary=f"communication slows DDP down: {times}.",
        action=f"For about {step} ({loss}), {first}try:\n{line}",
        details=(
            "Losses are relative to DDP's, for small models, 4 replicas and period 4. A validation can take an "
            "uncompressed average, and a checkpoint file sends every replica's state to rank 0."
        ),
        values={**times.values, "advised_step_seconds": plan.step, "yaml": line},
    )


def measure_links(trainer: Trainer, ranks_per_node: int, num_parameters: float) -> dict[str, float]:
    """Return the latency in seconds and bandwidths in bits per second, or raise ``ConnectionError``; a collective."""
    rank = trainer.global_rank
    num_ranks = trainer.world_size
    k = ranks_per_node
    if on_gpu := (device := trainer.strategy.root_device).type == "cuda":
        torch.cuda.empty_cache()  # NCCL allocates outside of torch's cache
    is_full = on_gpu and torch.cuda.mem_get_info(device)[0] < CONNECTION_BYTES
    size, is_any_full = reduce_max(trainer, [num_parameters, is_full])  # all must send the same
    if is_any_full:
        raise ConnectionError("a GPU has less than 1 GiB free")
    between = partial(_shift, (rank + k) % num_ranks, (rank - k) % num_ranks)
    # A ring over all ranks leaves each node once.
    sent, _ = all_reduce_traffic(1, num_ranks)
    links = {
        "latency": _seconds(trainer, between, 1),
        "bandwidth": sent * _rate(trainer, lambda x, _: dist.all_reduce(x), size),
    }
    if k > 1:
        first = rank - rank % k
        inside = partial(_shift, first + (rank + 1) % k, first + (rank - 1) % k)
        links["intra_node_bandwidth"] = _rate(trainer, inside, size)
    return links


def _shift(target: int, source: int, sent: Tensor, received: Tensor) -> None:
    """Send to one rank and receive from another. An all-to-all would make NCCL connect every pair of GPUs."""
    for work in start_messages({target: [sent]}, {source: [received]}, None):
        work.wait()


def _rate(trainer: Trainer, exchange: Callable[[Tensor, Tensor], object], limit: float) -> float:
    """Return the bits of a message over the time that it takes longer than a tiny one."""
    tiny = _seconds(trainer, exchange, trainer.world_size)
    for size in SIZES:
        seconds = _seconds(trainer, exchange, size)
        if seconds - tiny > ENOUGH_SECONDS or size >= limit:
            break
    extra = max(seconds - tiny, seconds / 10)  # a smaller difference is noise
    return 32 * size / extra if extra else math.nan


def _seconds(trainer: Trainer, exchange: Callable[[Tensor, Tensor], object], size: int) -> float:
    """Return the mean time of an exchange on the slowest rank."""
    # gloo sends messages only from the CPU.
    device = torch.device("cpu") if dist.get_backend() == "gloo" else trainer.strategy.root_device
    sent, received = torch.zeros(2, size, dtype=torch.float32, device=device)
    watch = Stopwatch.of(device)
    seconds = math.inf
    with collective(), suppress(RuntimeError):
        exchange(sent, received)
        watch.start()
        for _ in range(NUM_REPEATS):
            exchange(sent, received)
        watch.stop()
        seconds = watch.read() / NUM_REPEATS
    if (seconds := reduce_max(trainer, [seconds])[0]) == math.inf:
        raise ConnectionError("a test message has failed")
    return seconds
