"""The cost model of ``lightning-sgd plan``: time, memory and traffic of each candidate, and the choice among them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

from lightning_sgd.functional.distributed.step_time import (
    Choice,
    Costs,
    Link,
    Replicas,
    StrategyName,
    choose_strategy,
    list_choices,
    longest_period,
    waiting_times,
)
from lightning_sgd.functional.distributed.traffic import all_reduce_traffic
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
    gpus_per_node: int = 1
    gpu_memory: float | None = None  # not known
    intra_node_bandwidth: float = INTRA_NODE_BANDWIDTH
    compression: str = "auto"

    @property
    def num_nodes(self) -> int:
        """Number of nodes, and so of replicas."""
        return self.ranks // self.gpus_per_node

    @property
    def formats(self) -> list[str | None]:
        """Values of ``compression`` to consider, most exact first."""
        if self.compression == "auto":
            return [None, "bf16", "int8", "int4"]  # fewer bits were measured only with short rounds
        return [None if self.compression == "none" else self.compression]

    @property
    def samples_per_step(self) -> int:
        """Samples of a step on all ranks [B]."""
        return self.ranks * self.accumulated * self.batch_size

    @property
    def is_measured(self) -> bool:
        """Whether the network lab has such ranks."""
        return self.ranks <= MEASURED_RANKS and self.backend == "gloo" and self.gpus_per_node == 1

    @property
    def compute(self) -> float:
        """Seconds of computation in a step [c]."""
        return self.accumulated * self.step_time

    def replicas(self, is_sharded: bool = False) -> Replicas:
        """Return the nodes as replicas."""
        between = Link(self.latency, self.bandwidth)
        inside = Link(self.latency, self.intra_node_bandwidth)
        return Replicas(self.num_nodes, self.gpus_per_node, between, inside, is_sharded)


class Method(NamedTuple):
    """A strategy's class, YAML settings, waiting time per step, paper, and extra copies of the parameters."""

    name: str
    settings: str
    waiting: str
    paper: str
    copies: int


METHODS: Mapping[StrategyName, Method] = {
    "ddp": Method("DDP", "", "last bucket + max(0, others − ⅔c)", "Li et al. 2020", 1),
    "local_sgd": Method("LocalSGDStrategy", "period: {}", "R/H", "Stich 2019", 1),
    "gossip_pga": Method(
        *("GossipPGAStrategy", "topology: one_peer_exponential, period: {}"),
        *("S + (R − S)/H", "Chen et al. 2021"),
        copies=2,
    ),
    "overlap_local_sgd": Method(
        *("OverlapLocalSGDStrategy", "period: {}, lr_compensation: true"),
        *("max(0, R/H − c)", "Wang et al. 2020"),
        copies=3,
    ),
}
FSDP2 = Method("FSDP2", "", "max(0, 1.5R per batch − c)", "", 0)
"""Takes the place of DDP if that does not fit: exact gradients, and the model sharded over all ranks."""


@dataclass(frozen=True, slots=True)
class Plan:
    """A run with a strategy.

    Attributes:
        training: With the batch of the plan.
        num_steps: Steps that it takes [T].
        known_batch: Samples of a step for which the learning rate is known [B₀].
        steps_ratio: The steps over those with that batch.
        longest: Longest period of Local SGD that theory covers.
        costs: Seconds of an exchange.
        choice: Strategy and period.
        is_sharded: Whether FSDP2 shards the model: over all ranks in place of DDP, else inside each node.
        compression: The strategy's argument.
    """

    training: Training
    num_steps: float
    known_batch: int
    steps_ratio: float
    longest: int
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
        return self.training.is_measured and not self.is_sharded and self.compression is None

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
        return self.training.compute + self.inside + self.choice.waiting

    @property
    def seconds(self) -> float:
        """Seconds of the run."""
        return self.num_steps * self.step

    @property
    def memory(self) -> int:
        """Bytes per rank in float32 with Adam, without activations."""
        run, k = self.training, self.ranks_per_replica
        copies, feedback = TRAINING_COPIES + self.method.copies, 0.0
        if self.compression is not None:
            # The weights at the start of the round; with overlap, the anchor serves as such.
            copies += self.choice.strategy == "local_sgd"
            feedback = run.parameters / k * (1 + 1 / run.num_nodes)
        values = run.frozen_parameters + copies * run.parameters
        if k > 1 and not (self.is_exact or self.is_sharded):
            values += run.parameters * (1 + 1 / k)  # a round's slice, and the joined slices
        return round(NUM_BYTES * (values / (k if self.is_sharded else 1) + feedback))

    @property
    def _saving_memory(self) -> int:
        """Further bytes per rank while it saves a checkpoint."""
        num_shards = self.ranks_per_replica if self.is_sharded else 1
        copies = 0 if self.is_exact else _SAVING_COPIES
        return round(NUM_BYTES * copies * self.training.parameters / num_shards)

    @property
    def fits(self) -> bool:
        """Whether model and state leave room for activations, and for saving; true if the memory is not known."""
        if (limit := self.training.gpu_memory) is None:
            return True
        return self.memory <= min(USABLE_MEMORY * limit, limit - self._saving_memory)

    @property
    def traffic(self) -> float:
        """Bytes that a node sends to others per step, on average."""
        run, period = self.training, self.choice.period
        size = round(NUM_BYTES * run.parameters)
        if run.num_nodes == 1:
            return 0.0
        if self.is_exact:
            # A ring over all ranks leaves each node once.
            sent, _ = all_reduce_traffic(size, run.ranks)
            return sent * _fsdp_volume(run) if self.is_sharded else sent
        sent = run.replicas().round_bytes(run.parameters, self.compression)
        if self.choice.strategy == "gossip_pga":
            sent += (period - 1) * size
        return sent / period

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


def _fsdp_volume(run: Training) -> float:
    """Return the bytes of a step of FSDP2 over those of an all-reduce of the gradients."""
    return run.accumulated * (1.5 + run.frozen_parameters / run.parameters)


def choose_plan(today: Training, known_batch: int) -> tuple[Plan, Plan]:
    """Return the recommended plan, and the baseline: exact gradients with the current batch size."""
    plans = list_plans(today, known_batch)
    quickest: dict[StrategyName, Plan] = {}
    for plan in sorted(plans, key=lambda plan: plan.seconds, reverse=True):
        quickest[plan.choice.strategy] = plan  # of all batches
    seconds = {name: quickest[name].seconds for name in METHODS if name in quickest}
    return quickest[choose_strategy(seconds) if len(seconds) > 1 else "ddp"], plans[0]


def list_plans(today: Training, known_batch: int) -> list[Plan]:
    """List the batches between that of today and the noise scale, each with all strategies that suit it.

    A step gets more or fewer batches, not other ones: what a smaller one takes is not known.

    Args:
        today: The run; the first plan has exact gradients and its batch.
        known_batch: Samples of a step in the run that was measured, perhaps on other ranks.
    """
    before, scale = today.samples_per_step, today.noise_scale
    factors = [1.0] if scale is None else factors_towards(scale, before)
    plans = []
    for accumulated in (factor * today.accumulated for factor in factors):
        if accumulated % 1:
            break
        training = replace(today, accumulated=int(accumulated))
        ratio = steps_ratio(scale, known_batch, training.samples_per_step) if scale else 1.0
        num_steps = ratio * today.samples / (known_batch if scale else before)
        longest = longest_period(num_steps, today.num_nodes)
        ddp = Plan(training, num_steps, known_batch, ratio, longest, *_ddp(training))
        plans.append(ddp if ddp.fits else _fully_sharded(ddp))
        if today.num_nodes > 1:
            plans += _between_nodes(ddp)
    return plans


def _ddp(run: Training) -> tuple[Costs, Choice]:
    size, replicas = round(NUM_BYTES * run.parameters), run.replicas()
    links = [replicas.between] * (run.num_nodes > 1) + [replicas.inside] * (run.gpus_per_node > 1)
    slowest = min(links, key=lambda link: link.rate)
    costs = slowest.costs(run.ranks, size, by_trees=run.backend == "nccl")
    waiting = waiting_times(costs, run.compute, size, run.accumulated)["ddp"]
    return costs, Choice("ddp", 1, waiting.seconds())


def _fully_sharded(ddp: Plan) -> Plan:
    """Replace DDP by FSDP2, whose prefetching can hide communication behind all of the computation."""
    waiting = max(0.0, _fsdp_volume(ddp.training) * ddp.costs.all_reduce - ddp.training.compute)
    return replace(ddp, choice=Choice("ddp", 1, waiting), is_sharded=True)


def _between_nodes(ddp: Plan) -> Iterator[Plan]:
    """Yield a plan for each averaging strategy that fits, compressed no more than its period requires."""
    for name in list(METHODS)[1:]:
        formats = [None] if name == "gossip_pga" else ddp.training.formats
        plans = [plan for each in formats if (plan := _fitting(ddp, name, each))]
        if plans:
            yield min(plans, key=lambda plan: max(plan.choice.period, plan.longest))


def _fitting(ddp: Plan, name: StrategyName, compression: str | None) -> Plan | None:
    """Return the strategy's plan, sharded only if it must be; ``None`` if it does not fit or does not suit the run."""
    run = ddp.training
    for is_sharded in (False, True):
        replicas = run.replicas(is_sharded)
        costs = replicas.costs(run.parameters, compression, by_trees=run.backend == "nccl")
        times = waiting_times(costs, run.compute, round(NUM_BYTES * run.parameters))
        plan = replace(ddp, costs=costs, is_sharded=is_sharded, compression=compression)
        choices = list_choices(times, run.compute, run.num_nodes, ddp.longest)
        suited = [replace(plan, choice=choice) for choice in choices if choice.strategy == name]
        if not suited or suited[0].fits:
            return suited[0] if suited else None
    return None
