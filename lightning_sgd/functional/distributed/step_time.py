r"""The time of a step on several ranks: its computation, and how long a rank waits for the others.

On a link of latency l and r bits per second an exchange of m messages and s bytes takes :math:`m\,l + 8s/r` seconds: R
for an all-reduce of the model, S for one message of it to a peer. With c seconds of computation, H steps from one
average to the next, and a share q of the gradients in the last bucket of DDP, a rank waits in a step for

=====================  ============================================================================
DDP                    :math:`qR + \max(0,\ (1-q)R - \tfrac23 c)`: the backward pass hides the rest
Local SGD              :math:`R/H`
Gossip-PGA, one peer   :math:`S + (R - S)/H`
Overlap-Local-SGD      :math:`\max(0,\ R/H - c)`
=====================  ============================================================================

All four are :math:`e + \max(0,\ p/H - h)`.

Ranks are taken to be equally quick, each on a link of its own. :class:`Replicas` describes nodes whose ranks share one.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal, TypeAlias

from lightning_sgd.functional.distributed.flat_buffers import BLOCK
from lightning_sgd.functional.distributed.quantization import FORMATS
from lightning_sgd.functional.distributed.topologies import num_hops
from lightning_sgd.functional.distributed.traffic import all_reduce_traffic, send_traffic

StrategyName: TypeAlias = Literal["ddp", "local_sgd", "gossip_pga", "overlap_local_sgd"]

BUCKET = 25 * 2**20
"""Bytes of a bucket of gradients, the default of DDP."""
BACKWARD = 2 / 3
"""Fraction of the backward pass in a step: it takes two products of matrices where the forward pass takes one."""
MOST_WAITING = 1 / 9
"""Seconds that ranks may wait for each second of computation: a tenth of a step."""
WORTH_IT = 0.1
"""Fraction of the training time that another strategy must save to be preferred to a plainer one."""
BYTES_PER_ELEMENT: Mapping[str | None, float] = {
    None: 4.0,
    **{name: wire.block_bytes / BLOCK for name, wire in FORMATS.items()},
}
"""Size on the wire by ``compression``, most exact first."""


@dataclass(frozen=True, slots=True)
class Costs:
    """Seconds of an exchange after its last rank has arrived.

    Attributes:
        all_reduce: Mean over all ranks [R].
        swap: With one peer [S].
    """

    all_reduce: float
    swap: float


@dataclass(frozen=True, slots=True)
class Link:
    """What connects a rank with the others.

    Attributes:
        latency: Seconds per message, whatever its size [l].
        rate: Bits per second that a rank sends [r].
        handling: Seconds per byte that do not depend on the rate, on the cores.
    """

    latency: float
    rate: float
    handling: float = 0.0

    def seconds(self, num_bytes: float, num_messages: float) -> float:
        """Return how long an exchange takes.

        Args:
            num_bytes: What a rank sends in all.
            num_messages: Messages that it sends one after the other.

        Example:
            >>> Link(latency=0.001, rate=8e7).seconds(num_bytes=1e6, num_messages=6)
            0.106
        """
        return num_messages * self.latency + num_bytes * (8 / self.rate + self.handling)

    @classmethod
    def measured(
        cls, seconds: float, num_bytes: float, num_messages: float, latency: float
    ) -> Link | None:
        """Return the link on which an exchange takes so long; ``None`` if its messages alone would take longer.

        Args:
            seconds: What was measured.
            num_bytes: What a rank sent in all.
            num_messages: Messages that it sent one after the other.
            latency: Seconds per message.

        Example:
            >>> Link.measured(seconds=0.106, num_bytes=1e6, num_messages=6, latency=0.001).rate
            80000000.0
        """
        left = seconds - num_messages * latency
        return cls(latency, 8 * num_bytes / left) if left > 0 else None

    def costs(self, num_ranks: int, num_bytes: int, *, by_trees: bool = False) -> Costs:
        """Return how long an all-reduce of a model takes, and a message of all of it to one peer.

        Args:
            num_ranks: Number of ranks [n].
            num_bytes: Size of the model.
            by_trees: Whether the sum goes along trees, as NCCL does it, and not around a ring, as gloo does it: as many
                bytes, but 2⌈log₂ n⌉ messages one after the other in place of 2(n − 1).
        """
        sent, num_messages = all_reduce_traffic(num_bytes, num_ranks)
        if by_trees:
            num_messages = 2 * num_hops(num_ranks)
        return Costs(
            self.seconds(sent, num_messages),
            self.seconds(*send_traffic(num_bytes, num_receivers=1)),
        )


@dataclass(frozen=True, slots=True)
class Replicas:
    """Nodes that each hold one float32 replica of a model. Every rank exchanges its slice with its counterparts.

    Attributes:
        num_replicas: Number of nodes.
        ranks_per_replica: Ranks of a node [k].
        between: The link of a node, which its ranks share.
        inside: The link of a rank to the others of its node.
        is_sharded: Whether FSDP2 shards the model inside a node.
    """

    num_replicas: int
    ranks_per_replica: int
    between: Link
    inside: Link
    is_sharded: bool = False

    def round_bytes(self, num_parameters: float, compression: str | None = None) -> float:
        """Return the bytes that a node sends for one average, without padding; each of its ranks sends a k-th.

        Args:
            num_parameters: Trainable parameters.
            compression: A key of ``BYTES_PER_ELEMENT``.

        Example:
            >>> link = Link(latency=0.0, rate=1e9)
            >>> Replicas(4, 8, link, link).round_bytes(1024, "int4")  # 1.5 × (512 + 4 scales)
            792.0
        """
        size = round(BYTES_PER_ELEMENT[compression] * num_parameters)
        return all_reduce_traffic(size, self.num_replicas)[0]

    def costs(
        self, num_parameters: float, compression: str | None = None, *, by_trees: bool = False
    ) -> Costs:
        """Return how long the exchanges between replicas take, with the all-gather that joins unsharded slices.

        Args:
            num_parameters: Trainable parameters.
            compression: A key of ``BYTES_PER_ELEMENT``.
            by_trees: Whether NCCL is used, as in :meth:`Link.costs`. A compressed round is no all-reduce: it takes two
                hops over gloo, and over NCCL one for its check, one for the all-to-all, and a ring all-gather.
        """
        size = round(BYTES_PER_ELEMENT[compression] * num_parameters)
        costs = self.between.costs(self.num_replicas, size, by_trees=by_trees)
        if compression is not None and self.num_replicas > 1:
            hops = self.num_replicas + 1 if by_trees else 2
            sent = self.round_bytes(num_parameters, compression)
            costs = Costs(self.between.seconds(sent, hops), costs.swap)
        gather = 0.0 if self.is_sharded else self._gather(num_parameters)
        return Costs(costs.all_reduce + gather, costs.swap + gather)

    def seconds_inside(
        self, num_parameters: float, num_frozen: float = 0, num_batches: int = 1
    ) -> float:
        """Return how long the collectives inside a replica take in a step, without any overlap.

        That is one all-reduce of the gradients or, with FSDP2, two all-gathers and a reduce-scatter per batch.

        Args:
            num_parameters: Trainable parameters.
            num_frozen: Frozen parameters, which FSDP2 gathers too.
            num_batches: Batches that are accumulated in a step.
        """
        trainable = self._gather(num_parameters)
        if not self.is_sharded:
            return 2 * trainable
        return num_batches * (2 * self._gather(num_parameters + num_frozen) + trainable)

    def _gather(self, num_parameters: float) -> float:
        """Return the seconds of an all-gather or a reduce-scatter inside a node, each half a ring all-reduce."""
        size = round(BYTES_PER_ELEMENT[None] * num_parameters)
        return self.inside.costs(self.ranks_per_replica, size).all_reduce / 2


@dataclass(frozen=True, slots=True)
class Waiting:
    """How long a rank waits in a step, on average.

    Attributes:
        always: Seconds in every step [e].
        per_round: Seconds in one step of each period [p], in the background as far as there is something to do.
        hidden: Seconds of computation in a step with which these can overlap [h].
    """

    always: float
    per_round: float
    hidden: float = 0.0

    def seconds(self, period: int = 1) -> float:
        """Return the mean over the steps of a period [H].

        Example:
            >>> Waiting(always=1.0, per_round=6.0, hidden=0.5).seconds(period=4)
            2.0
        """
        return self.always + max(0.0, self.per_round / period - self.hidden)


@dataclass(frozen=True, slots=True)
class Choice:
    """A strategy with its period.

    Attributes:
        strategy: Its name in a ``Trainer``.
        period: Steps from one average over all ranks to the next [H].
        waiting: Seconds for which a rank waits in a step.
    """

    strategy: StrategyName
    period: int
    waiting: float


def waiting_times(
    costs: Costs, compute: float, num_bytes: int, num_batches: int = 1
) -> dict[StrategyName, Waiting]:
    """Return how long ranks wait under each strategy.

    Args:
        costs: Of the exchanges.
        compute: Seconds of computation in a step [c].
        num_bytes: Size of the model.
        num_batches: Batches that are accumulated in a step; DDP exchanges during the last one.

    Example:
        >>> times = waiting_times(Costs(all_reduce=8.0, swap=5.0), compute=3.0, num_bytes=4 * BUCKET)
        >>> {name: waiting.seconds(period=2) for name, waiting in times.items() if name != "ddp"}
        {'local_sgd': 4.0, 'gossip_pga': 6.5, 'overlap_local_sgd': 1.0}
        >>> times["ddp"].seconds()  # a quarter of 8 s, and of the other 6 s what 2 s do not hide
        6.0
    """
    last = min(1.0, BUCKET / num_bytes)
    everything = costs.all_reduce
    one = costs.swap
    return {
        "ddp": Waiting(
            last * everything, (1 - last) * everything, BACKWARD * compute / num_batches
        ),
        "local_sgd": Waiting(0.0, everything),
        "gossip_pga": Waiting(one, everything - one),
        "overlap_local_sgd": Waiting(0.0, everything, compute),
    }


def choose_strategy(seconds: Mapping[StrategyName, float]) -> StrategyName:
    """Choose DDP, unless another strategy saves a tenth of its time; of the others the first that is near the quickest.

    Args:
        seconds: Duration of the training, by strategy, the least invasive first.

    Example:
        >>> choose_strategy({"ddp": 115.0, "local_sgd": 110.0, "overlap_local_sgd": 100.0})
        'ddp'
        >>> choose_strategy({"ddp": 150.0, "local_sgd": 110.0, "overlap_local_sgd": 100.0})
        'local_sgd'
    """
    others = {name: time for name, time in seconds.items() if name != "ddp"}
    quickest = min(others.values())
    other = next(name for name, time in others.items() if (1 - WORTH_IT) * time <= quickest)
    return "ddp" if (1 - WORTH_IT) * seconds["ddp"] <= others[other] else other
