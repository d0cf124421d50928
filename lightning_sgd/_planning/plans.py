"""The cost model of ``lightning-sgd plan``: time, memory and traffic of each candidate, and the choice among them."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from lightning_sgd._planning.round_costs import (
    LOSS_GAPS,
    STEPS_EXPONENT,
    Setting,
    advised_periods,
    encoding_seconds,
    nearest_measured,
)
from lightning_sgd.functional.distributed.buffer_rounds import buffer_periods
from lightning_sgd.functional.distributed.step_time import (
    BYTES_PER_ELEMENT,
    WORTH_IT,
    Choice,
    Costs,
    Link,
    Replicas,
    StrategyName,
    choose_strategy,
    waiting_times,
)
from lightning_sgd.functional.distributed.topologies import num_hops
from lightning_sgd.functional.distributed.traffic import all_reduce_traffic, broadcast_traffic
from lightning_sgd.functional.noise.noise_scale import factors_towards, steps_ratio

NUM_BYTES = 4
"""Bytes per parameter (float32)."""
TRAINING_COPIES = 4
"""Weights, gradients and Adam's two moments."""

_SAVING_COPIES = 2
"""The mean and the rank's own weights, while an averaging strategy saves between two rounds."""
LATENCY = 5e-5
"""Seconds per message between hosts of a data centre."""
INTRA_NODE_BANDWIDTH = 200e9
"""Bits per second between the GPUs of a node, about those of PCIe 4.0 x16."""
USABLE_MEMORY = 0.75
"""Fraction of a GPU for model and state; the rest is left for activations."""
LARGE_CHECKPOINT = 10e9
"""Bytes above which a single checkpoint file, which every rank loads, is not recommended."""
MEASURED_RANKS = 4
"""Hosts of the network lab, with whose measurements the model agrees; two for compressed rounds."""
MAX_FRAGMENTS = 4
"""Of Overlap-Local-SGD, as in the studies."""
_INT2 = {"period": 4, "compression": "int2"}
NAMED_SETTINGS: dict[str, dict[str, object]] = {
    "local_sgd_int2": _INT2,
    "overlap_local_sgd_int2": _INT2 | {"fragments": 4},
}
"""The arguments for which a plan has a registered name."""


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
    gpus_per_node: int = 1
    gpu_memory: float | None = None  # not known
    intra_node_bandwidth: float = INTRA_NODE_BANDWIDTH
    compression: str = "auto"
    device: str = "gpu"
    element_size: float = NUM_BYTES  # of DDP's gradients; rounds are in float32
    needs_sharding: bool = False  # because the measured run was sharded
    ddp_waiting: float | None = None  # as measured; hooks and small buckets can beat the model
    sparse_parameters: float = 0
    sparse_bytes: float = 0  # of a rank's sparse gradients in a step
    buffer_bytes: float = 0  # that DDP broadcasts
    statistics_bytes: float = 0  # of normalization layers
    changing_bytes: float = 0  # of the other buffers that training changes
    sync_batchnorm: bool = False

    @property
    def dense_bytes(self) -> int:
        """Size of DDP's all-reduce."""
        return max(1, math.ceil(self.element_size * (self.parameters - self.sparse_parameters)))

    @property
    def can_average(self) -> bool:
        """Whether a node can be a replica."""
        return self.gpus_per_node == 1 or not self.sparse_parameters

    @property
    def link(self) -> Link:
        """The slowest link of a ring over all ranks."""
        rates = []
        if self.num_nodes > 1:
            rates.append(self.bandwidth)
        if self.gpus_per_node > 1:
            rates.append(self.intra_node_bandwidth)
        return Link(self.latency, min(rates))

    def broadcast_seconds(self, size: float) -> float:
        """Return the time of a broadcast, which NCCL pipelines and gloo repeats at each level of a tree."""
        hops = num_hops(max(2, self.num_nodes))
        return size and self.link.seconds(size * (hops if self.backend == "gloo" else 1), hops)

    @property
    def num_nodes(self) -> int:
        """Number of nodes, and so of replicas."""
        return self.ranks // self.gpus_per_node

    @property
    def rounds(self) -> list[tuple[int, str | None]]:
        """Periods and formats to consider, in order of preference: fewer bits come before a longer period."""
        short, long = advised_periods(self.num_nodes)
        if self.compression == "auto":
            return [(short, "int2"), (short, None), (short, "int1"), (long, "int2"), (long, "int1")]
        given = None if self.compression == "none" else self.compression
        return [(short, given), (long, given)]

    @property
    def samples_per_step(self) -> int:
        """Samples of a step on all ranks [B]."""
        return self.ranks * self.accumulated * self.batch_size

    @property
    def is_measured(self) -> bool:
        """Whether the network lab has such ranks."""
        is_like_lab = (self.device, self.backend, self.gpus_per_node) == ("cpu", "gloo", 1)
        return is_like_lab and self.ranks <= MEASURED_RANKS

    @property
    def compute(self) -> float:
        """Seconds of computation in a step [c]."""
        return self.accumulated * self.step_time

    def replicas(self, is_sharded: bool = False) -> Replicas:
        """Return the nodes as replicas."""
        between = Link(self.latency, self.bandwidth)
        inside = Link(min(self.latency, LATENCY), self.intra_node_bandwidth)
        return Replicas(self.num_nodes, self.gpus_per_node, between, inside, is_sharded)


def measured_inputs(run: Mapping[str, float], device: str = "cpu") -> dict[str, Any]:
    """Turn what a run has recorded into attributes of :class:`Training`, without those that are unknown or invalid."""
    found = {name: x for name, x in run.items() if 1e-12 < x < 1e18}
    counts = {name: int(x) for name, x in found.items() if x % 1 == 0}
    ranks = counts.get("ranks", 0)
    nodes = counts.get("nodes", 1)
    links = "bandwidth", "latency", "intra_node_bandwidth"
    integers = "parameters", "frozen_parameters", "batch_size", "accumulated"
    sizes = (
        "sparse_parameters",
        "sparse_bytes",
        "buffer_bytes",
        "statistics_bytes",
        "changing_bytes",
    )
    inputs = {
        **{name: found.get(name) for name in sizes},
        **{name: found.get(name) for name in (*links, "step_time", "element_size", "ddp_waiting")},
        **{name: counts.get(name) for name in integers},
        "ranks": ranks > 1 and ranks,
        # On one node, the link in question is that between its ranks.
        "gpus_per_node": ranks // nodes if nodes > 1 else 1,
        **{name: name in found for name in ("needs_sharding", "sync_batchnorm")},
        "backend": "gloo" if device == "cpu" else "nccl",
        "device": "cpu" if device == "cpu" else "gpu",
    }
    return {name: value for name, value in inputs.items() if value}


class Method(NamedTuple):
    """A strategy's class, waiting time per step, paper, and extra copies of the parameters."""

    name: str
    waiting: str
    paper: str
    copies: int


METHODS: Mapping[StrategyName, Method] = {
    "ddp": Method("DDP", "last bucket + max(0, others − ⅔c)", "Li et al. 2020", 1),
    "local_sgd": Method("LocalSGDStrategy", "R/H", "Stich 2019", 1),
    "overlap_local_sgd": Method(
        "OverlapLocalSGDStrategy", "max(0, FR/H − c)", "Wang et al. 2020", 3
    ),
}
FSDP2 = Method("FSDP2", "max(0, 1.5R per batch − c)", "", 0)
"""Takes the place of DDP if that does not fit: exact gradients, and the model sharded over all ranks."""


@dataclass(frozen=True, slots=True)
class Plan:
    """A run with a strategy.

    Attributes:
        training: With the batch of the plan.
        num_steps: Steps that it takes [T].
        known_batch: Samples of a step for which the learning rate is known [B₀].
        steps_ratio: The steps over those with that batch.
        costs: Seconds of an exchange, which with overlap is that of one fragment.
        choice: Strategy and period.
        is_sharded: Whether FSDP2 shards the model: over all ranks in place of DDP, else inside each node.
        compression: The strategy's argument.
    """

    training: Training
    num_steps: float
    known_batch: int
    steps_ratio: float
    costs: Costs
    choice: Choice
    is_sharded: bool = False
    compression: str | None = None

    @property
    def is_exact(self) -> bool:
        """Whether all ranks average their gradients in every step."""
        return self.choice.strategy == "ddp"

    @property
    def is_measured(self) -> bool:
        """Whether the step times of the network lab confirm the model for such a run."""
        has_such_rounds = self.compression is None or self.training.ranks == 2
        return self.training.is_measured and not self.is_sharded and has_such_rounds

    @property
    def overlaps(self) -> bool:
        """Whether rounds run in the background."""
        return self.choice.strategy == "overlap_local_sgd"

    @property
    def uses_nccl(self) -> bool:
        """Whether NCCL connects the nodes; in the background, it does so only for a plain all-reduce of all ranks."""
        is_plain = self.compression is None and self.training.gpus_per_node == 1
        return self.training.backend == "nccl" and (is_plain or not self.overlaps)

    @property
    def fragments(self) -> int:
        """Exchanges in a period [F], which divide it."""
        counts = range(1, MAX_FRAGMENTS + 1) if self.overlaps else [1]
        return max(count for count in counts if self.choice.period % count == 0)

    @property
    def nearest(self) -> Setting:
        """The most similar rounds whose loss was measured."""
        setting = self.training.num_nodes, self.choice.period, self.compression, self.overlaps
        return nearest_measured(Setting(*setting))

    @property
    def loss_gap(self) -> float:
        """Their relative excess over DDP's loss."""
        return 0.0 if self.is_exact else LOSS_GAPS[self.nearest]

    @property
    def seconds_to_loss(self) -> float:
        """Seconds of the run, with the further steps that would close such a gap on the study's model."""
        return self.seconds * math.pow(1 + self.loss_gap, STEPS_EXPONENT)

    @property
    def encoding(self) -> float:
        """Seconds per step for which rounds occupy the device."""
        if self.is_exact:
            return 0.0
        run = self.training
        num_shards = self.ranks_per_replica if self.is_sharded else 1
        size = run.parameters / num_shards / self.fragments
        seconds = encoding_seconds(size, self.compression, run.device)
        return seconds * self.fragments / self.choice.period

    @property
    def buffer_bytes(self) -> float:
        """Mean size of the buffers in a step of DDP, or in a round; overlap combines them only to evaluate."""
        run = self.training
        size = self.training.changing_bytes
        if self.is_exact or self.overlaps or (size and not run.buffer_bytes):
            return run.buffer_bytes * (self.is_exact and not self.is_sharded)
        if self.compression is not None:
            limit = BYTES_PER_ELEMENT[self.compression] * run.parameters
            size /= buffer_periods({"all": size}, limit)["all"]
        return size + 2 * run.statistics_bytes  # in float64

    @property
    def other_seconds(self) -> float:
        """Seconds per step for buffers and sparse gradients, which nothing hides."""
        run = self.training
        size = self.buffer_bytes
        if self.is_exact:  # sizes, indices and values are gathered
            gather = run.sparse_bytes and (run.ranks - 1) * run.link.seconds(run.sparse_bytes, 3)
            return run.broadcast_seconds(size) + gather
        # The statistics, or the checksums of the others.
        reduced = round(size) * (not run.changing_bytes)
        seconds = run.link.costs(run.num_nodes, reduced).all_reduce
        return (
            size and (seconds + run.broadcast_seconds(round(size) - reduced)) / self.choice.period
        )

    @property
    def method(self) -> Method:
        """The strategy."""
        return FSDP2 if self.is_exact and self.is_sharded else METHODS[self.choice.strategy]

    @property
    def ranks_per_replica(self) -> int:
        """Ranks that hold or step one model together [k]."""
        if self.is_exact:
            return self.training.ranks if self.is_sharded else 1
        return self.training.gpus_per_node

    @property
    def inside(self) -> float:
        """Seconds per step of the collectives inside a node's replica."""
        if self.is_exact:
            return 0.0
        run = self.training
        replicas = run.replicas(self.is_sharded)
        return replicas.seconds_inside(run.parameters, run.frozen_parameters, run.accumulated)

    @property
    def step(self) -> float:
        """Seconds of a step."""
        return self.training.compute + self.inside + self.encoding + self.choice.waiting

    @property
    def seconds(self) -> float:
        """Seconds of the run."""
        return self.num_steps * self.step

    @property
    def memory(self) -> int:
        """Bytes per rank in float32 with Adam, without activations."""
        run = self.training
        k = self.ranks_per_replica
        copies = TRAINING_COPIES + self.method.copies
        feedback = 0.0
        if self.compression is not None:
            # The weights at the start of the round; overlap keeps them anyway.
            copies += self.choice.strategy == "local_sgd"
            feedback = run.parameters / k * (1 + 1 / run.num_nodes)
        values = run.frozen_parameters + copies * run.parameters
        if k > 1 and not (self.is_exact or self.is_sharded):
            values += run.parameters * (1 + 1 / k)  # a round's slice, and the joined slices
        return round(NUM_BYTES * (values / (k if self.is_sharded else 1) + feedback))

    @property
    def saving_memory(self) -> int:
        """Further bytes per rank while it saves a checkpoint."""
        num_shards = self.ranks_per_replica if self.is_sharded else 1
        copies = 0 if self.is_exact else _SAVING_COPIES
        return round(NUM_BYTES * copies * self.training.parameters / num_shards)

    @property
    def fits(self) -> bool:
        """Whether model and state leave room for activations, and for saving, as far as that is known."""
        if (limit := self.training.gpu_memory) is None:
            return self.is_sharded or not self.training.needs_sharding
        return self.memory <= min(USABLE_MEMORY * limit, limit - self.saving_memory)

    @property
    def traffic(self) -> float:
        """Bytes that a node sends to others per step, on average."""
        run = self.training
        if run.num_nodes == 1:
            return 0.0
        count = broadcast_traffic if self.is_exact or run.changing_bytes else all_reduce_traffic
        buffers, _ = count(round(self.buffer_bytes), run.num_nodes)
        if self.is_exact:
            # A ring over all ranks leaves each node once.
            sent, _ = all_reduce_traffic(run.dense_bytes, run.ranks)
            sent += buffers + (run.ranks - 1) * run.sparse_bytes
            return sent * _fsdp_volume(run) if self.is_sharded else sent
        weights = run.replicas().round_bytes(run.parameters, self.compression)
        return (weights + buffers) / self.choice.period

    @property
    def checkpoint(self) -> int:
        """Bytes of a single checkpoint file: the mean model, and each rank's weights and Adam moments."""
        run = self.training
        num_models = run.num_nodes if self.is_sharded else run.ranks
        copies = 3 if self.is_exact else 3 * num_models + 1
        return round(NUM_BYTES * (run.frozen_parameters + copies * run.parameters))

    @property
    def save_distributed_checkpoint(self) -> bool:
        """Whether each rank should write its own part, which DDP cannot and ``ModelParallelStrategy`` does anyway."""
        return self.is_sharded if self.is_exact else self.checkpoint > LARGE_CHECKPOINT

    def strategy_yaml(self) -> str:
        """Return the line for the ``trainer`` section of a config."""
        settings: dict[str, object]
        if self.method is FSDP2:
            path = "lightning.pytorch.strategies.ModelParallelStrategy"
            settings = {"data_parallel_size": self.training.ranks, "tensor_parallel_size": 1}
        elif self.is_exact:
            return "strategy: ddp"
        else:
            path = f"lightning_sgd.{self.method.name}"
            run = self.training
            keeps_buffers = run.changing_bytes and not run.buffer_bytes  # as DDP did in that run
            settings = {
                "period": self.choice.period,
                "compression": self.compression,
                "buffers": "local" if keeps_buffers else None,
                "fragments": self.overlaps and self.fragments,
                "ranks_per_replica": self.ranks_per_replica > 1 and "node",
                "save_distributed_checkpoint": self.save_distributed_checkpoint,
            }
        settings = {name: x for name, x in settings.items() if x}
        arguments = ", ".join(f"{name}: {x}".lower() for name, x in settings.items())
        line = f"strategy: {{class_path: {path}, init_args: {{{arguments}}}}}"
        # Beside the class, since a name is registered only once the program has imported this package.
        name = next((name for name, named in NAMED_SETTINGS.items() if named == settings), None)
        return line if name is None else f"{line}  # {name}"


def _fsdp_volume(run: Training) -> float:
    """Return the bytes of a step of FSDP2 over those of an all-reduce of the gradients."""
    return run.accumulated * (1.5 + run.frozen_parameters / run.parameters)


def choose_plan(today: Training, known_batch: int) -> tuple[Plan, Plan]:
    """Return the recommended plan, and the baseline: exact gradients with the current batch size."""
    plans = list_plans(today, known_batch)
    quickest: dict[StrategyName, Plan] = {}
    for plan in sorted(plans, key=lambda plan: plan.seconds_to_loss, reverse=True):
        quickest[plan.choice.strategy] = plan  # of all batches
    seconds = {name: quickest[name].seconds_to_loss for name in METHODS if name in quickest}
    return quickest[choose_strategy(seconds) if len(seconds) > 1 else "ddp"], plans[0]


def list_plans(today: Training, known_batch: int) -> list[Plan]:
    """List the batches between that of today and the noise scale, each with all strategies that suit it.

    A step gets more or fewer batches, not other ones: what a smaller one takes is not known.

    Args:
        today: The run; the first plan has exact gradients and its batch.
        known_batch: Samples of a step in the run that was measured, perhaps on other ranks.
    """
    before = today.samples_per_step
    scale = today.noise_scale
    factors = [1.0] if scale is None else factors_towards(scale, before)
    plans = []
    for accumulated in (factor * today.accumulated for factor in factors):
        if accumulated % 1:
            break
        training = replace(today, accumulated=int(accumulated))
        if scale:
            ratio = steps_ratio(scale, known_batch, training.samples_per_step)
            num_steps = ratio * today.samples / known_batch
        else:
            ratio = 1.0
            num_steps = today.samples / before
        ddp = Plan(training, num_steps, known_batch, ratio, *_ddp(training))
        waiting = min(ddp.choice.waiting + ddp.other_seconds, today.ddp_waiting or math.inf)
        ddp = replace(ddp, choice=Choice("ddp", 1, waiting))
        plans.append(ddp if ddp.fits else _fully_sharded(ddp))
        if today.num_nodes > 1 and today.can_average:
            plans += _between_nodes(ddp)
    return plans


def _ddp(run: Training) -> tuple[Costs, Choice]:
    size = run.dense_bytes
    replicas = run.replicas()
    # One ring over all ranks has the rate of its slowest link, and the hops of both levels.
    costs = Link(0.0, run.link.rate).costs(run.ranks, size)
    levels = (replicas.between, run.num_nodes), (replicas.inside, run.gpus_per_node)
    hops = sum(link.costs(n, 0, by_trees=run.backend == "nccl").all_reduce for link, n in levels)
    costs = replace(costs, all_reduce=costs.all_reduce + hops)
    waiting = waiting_times(costs, run.compute, size, run.accumulated)["ddp"].seconds()
    return costs, Choice("ddp", 1, waiting)


def _fully_sharded(ddp: Plan) -> Plan:
    """Replace DDP by FSDP2, whose prefetching can hide communication behind all of the computation."""
    waiting = max(0.0, _fsdp_volume(ddp.training) * ddp.costs.all_reduce - ddp.training.compute)
    return replace(ddp, choice=Choice("ddp", 1, waiting), is_sharded=True)


def _between_nodes(ddp: Plan) -> Iterator[Plan]:
    """Yield for each averaging strategy the first rounds that fit, and are within a tenth of its fastest."""
    for name in list(METHODS)[1:]:
        plans = [with_rounds(ddp, name, *each) for each in ddp.training.rounds]
        plans = [plan for plan in plans if plan.fits]
        fastest = min((plan.seconds_to_loss for plan in plans), default=0.0)
        yield from [plan for plan in plans if (1 - WORTH_IT) * plan.seconds_to_loss <= fastest][:1]


def with_rounds(ddp: Plan, name: StrategyName, period: int, compression: str | None) -> Plan:
    """Return the plan of an averaging strategy for the same run, sharded only if it must be."""
    run = ddp.training
    plan = replace(ddp, choice=Choice(name, period, 0.0), compression=compression, is_sharded=False)
    plan = replace(plan, is_sharded=not plan.fits and run.gpus_per_node > 1)
    size = run.parameters / plan.fragments
    costs = run.replicas(plan.is_sharded).costs(size, compression, by_trees=plan.uses_nccl)
    waiting = waiting_times(costs, run.compute, math.ceil(NUM_BYTES * size))[name]
    choice = Choice(name, period, waiting.seconds(period // plan.fragments) + plan.other_seconds)
    return replace(plan, costs=costs, choice=choice)
