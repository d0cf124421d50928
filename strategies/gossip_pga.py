r"""Gossip SGD with periodic or adaptive global averages.

- ``order: overlap`` computes :math:`x_i^{k+1} = \sum_j w_{ij} x_j^k - \gamma g_i(x_i^k)` and skips rounds that a global
  average would overwrite.
- The adaptive period is :math:`H = \lceil (F_0/F)^{1/4} H_0 \rceil`, where :math:`F` is an EMA of the loss
  (``loss_smoothing``, 0.9) sent with the global average. Non-finite and non-positive losses are ignored.
- ``lr_compensation`` uses Local SGD's ratio. A rank's displacement is what its own steps moved between two global
  averages. To subtract what mixing added, it samples up to 16,384 weights before and after each exchange. Parameters
  that are frozen or unfrozen in a period are left out of that period's ratio. Edits and loads of the weights count as
  displacement, so a rollback lowers one ratio.
- Checkpoints hold each rank's weights, round count, period, samples and in-flight messages. Messages carry their step
  number, so a rank that is out of step is detected.
"""

from __future__ import annotations

from collections.abc import Set
from datetime import timedelta
from typing import Any, ClassVar, Literal, TypeAlias

import torch
from lightning.pytorch import Trainer
from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import expect, expect_one_of, expect_whole, warn_no_effect
from lightning_sgd.functional.distributed.flat_buffers import FlatBuffers, distance, elements
from lightning_sgd.functional.distributed.gossip_pga import (
    AdaptivePeriod,
    Smoothed,
    mix_,
    write_change,
)
from lightning_sgd.functional.distributed.mixing import Mixing
from lightning_sgd.functional.distributed.topologies import NAMED, Topology
from lightning_sgd.strategies._averaging.buffer_means import BufferPolicy
from lightning_sgd.strategies._averaging.choices import Auto
from lightning_sgd.strategies._averaging.optimizer_state import OptimizerStatePolicy
from lightning_sgd.strategies._averaging.parameter_averaging import (
    InitialWeights,
    ParameterAveragingStrategy,
    StartMethod,
)
from lightning_sgd.strategies._averaging.rounds import Rounds
from lightning_sgd.strategies._comm.collectives import Purpose
from lightning_sgd.strategies._comm.finite_means import FiniteMeans
from lightning_sgd.strategies._comm.in_flight import PendingSendRecv
from lightning_sgd.strategies._weights.parameters import OptimizerParameters, copy_matching_
from lightning_sgd.strategies._weights.replica_layout import RanksPerReplica

MixingOrder: TypeAlias = Literal["adapt_then_combine", "overlap"]
WireType: TypeAlias = Literal["full", "bfloat16"]

BOUNDS = ("adaptive_warmup_steps", "min_period", "max_period")


@check_arguments
class GossipPGAStrategy(ParameterAveragingStrategy):
    r"""Gossip SGD: averages each rank's model with its neighbours after every step, and globally at intervals.

    After every step of its own optimizer rank i continues from

    .. math::
        x_i \leftarrow \sum_j w_{ij}\, x_j,

    where j are its neighbors in a graph and W is doubly stochastic, and after every H-th step from the mean of all
    ranks. A step then costs one message to each neighbour instead of an all-reduce, and the global averages keep ranks
    together however sparse the graph is. H = 1 is parallel SGD, no gossip Local SGD, H = ∞ gossip SGD.

    With ``order="overlap"`` models are mixed during the next step,
    :math:`x_i^{k+1} = \sum_j w_{ij} x_j^k - \gamma\, g_i(x_i^k)`: a rank waits for its
    neighbors' messages only after that step. The largest stable learning rate is somewhat smaller.

    With ``adaptive`` the period grows as the loss falls,
    :math:`H = \lceil (F_0/F)^{1/4} H_0 \rceil`; the loss is averaged together with the models, so that all ranks agree.

    Cost per rank and step: as many messages as the graph has neighbors, each of the bytes of the parameters (32 bits
    or more, or 16), and every H steps an all-reduce instead; one copy of the parameters in memory, as DDP has, one for
    each neighbor, and one more with ``order="overlap"`` or ``bfloat16``. Saving between averages adds two.

    A resumed run keeps what the checkpoint's run has chosen for the arguments that are ``auto``.

    Call :meth:`mark_loaded` if you write new weights during training.

    Logged every ``log_every_n_steps`` steps, where a step is a batch that ends with an optimizer update:

    =================================  ======================================================================
    Key                                Meaning, for the logging rank
    =================================  ======================================================================
    ``comm/bytes_per_step``            bytes sent per step
    ``comm/messages_per_step``         messages sent to other ranks per step
    ``comm/blocked_seconds_per_step``  seconds spent waiting for communication per step
    ``comm/lr_factor``                 measured factor of ``lr_compensation``, the largest of all optimizers
    ``gossip/consensus_distance``      distance of this rank's model from the mean at the last global average
    ``gossip/period``                  period until the next global average, with ``adaptive``
    =================================  ======================================================================

    Args:
        topology: Which ranks exchange models: ``ring``, ``torus``, ``exponential``, ``one_peer_exponential``,
            ``hypercube``, ``complete``, or a graph object such as ``FromGraph``.
        period: Optimizer steps between global averages [H]; null for gossip only. With ``adaptive``, the initial
            period [H₀].
        adaptive: Let the period grow as the loss falls.
        adaptive_warmup_steps: Number of initial steps with a fixed period. The losses at their global averages set
            the reference loss [F₀]. Try 5% of all steps.
        min_period: Lower bound of the adaptive period.
        max_period: Upper bound of the adaptive period.
        loss_smoothing: Decay of the moving average of each rank's loss, in [0, 1).
        order: ``adapt_then_combine`` mixes the models after the step; ``overlap`` mixes the pre-step models while
            the step runs.
        wire_dtype: Precision of messages between neighbors: ``full``, or ``bfloat16`` to halve the traffic. With
            ``bfloat16``, gossip reaches consensus only to about 2⁻⁸ of the largest weight; the mean and global averages
            stay exact.
        buffers: What happens to buffers at global averages. ``auto`` averages normalization statistics, keeps
            non-persistent buffers local, and copies the others from rank 0. Or treat all alike: ``average`` them, keep
            them ``local``, or copy from ``rank0``.
        optimizer_state: What happens to each rank's optimizer state at global averages: ``match`` the rows and columns
            of Adam's second moments every 16 steps, ``keep`` it, ``reset`` it, or ``average`` it too. ``auto`` matches
            them if there is a period.
        initial_weights: ``broadcast`` the weights of rank 0, or only ``verify`` that they match on all ranks.
        sigterm_every_n_batches: Optimizer steps between reports that let all ranks stop within two intervals of a
            SIGTERM; by default there are none. With 0, each rank stops alone.
        process_group_backend: As in ``DDPStrategy``; defaults to NCCL on GPUs and gloo elsewhere.
        timeout: How long a rank waits for the others before raising an error.
        start_method: How processes are started on one machine; ``popen`` for scripts, ``fork`` for notebooks.
        ranks_per_replica: Number of consecutive ranks that form a replica, or ``node`` for all of a machine. They
            average gradients in every step, or shard the model with FSDP2, and the method runs between replicas.
        save_distributed_checkpoint: Save a folder in which each rank writes its own part, instead of gathering one
            file on rank 0. Requires a file system that all ranks share.
        drift_correction: For data that differs between ranks: add to each gradient the difference between the mean
            gradient of all ranks and of this rank in the last period (control variates, as in SCAFFOLD). It is
            exchanged in int4, and takes 8 bytes of memory per parameter. ``auto`` turns it on once the gradients show
            that the data differs.
        lr_compensation: Keep a learning rate that was tuned for DDP: lengthen the steps of an optimizer that normalizes
            them, such as Adam, by as much as averaging shortens them, at most √n times for n replicas. Schedulers,
            loggers and decoupled weight decay are not affected. ``auto`` turns it on if there is a period.

    Raises:
        ValueError: If an argument is out of range; at the start of training, if the graph does not exist for the number
            of ranks.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> strategy = GossipPGAStrategy("ring", period=6)
        >>> trainer = Trainer(strategy=strategy, accelerator="cpu", devices=4, logger=False)

    Reference:
        Yiming Chen, Kun Yuan, Yingya Zhang, Pan Pan, Yinghui Xu, Wotao Yin. Accelerating Gossip SGD with Periodic
        Global Averaging. ICML 2021.
    """

    own_keys = ("mixers", "periods", "losses")
    period: int | None
    sends_messages = True  # neighbors meet in every step
    _longest_period = 1

    _origins_key = None

    metric_keys: ClassVar[tuple[str, ...]] = (
        "comm/bytes_per_step",
        "comm/messages_per_step",
        "comm/blocked_seconds_per_step",
        "comm/lr_factor",
        "gossip/consensus_distance",
        "gossip/period",
    )

    def __init__(
        self,
        topology: Topology | str = "one_peer_exponential",
        period: int | None = 6,
        adaptive: bool = False,
        adaptive_warmup_steps: int = 0,
        min_period: int = 1,
        max_period: int = 64,
        loss_smoothing: float = 0.9,
        order: MixingOrder = "adapt_then_combine",
        wire_dtype: WireType = "full",
        buffers: BufferPolicy = "auto",
        optimizer_state: OptimizerStatePolicy | Auto = "auto",
        initial_weights: InitialWeights = "broadcast",
        sigterm_every_n_batches: int | None = None,
        process_group_backend: str | None = None,
        timeout: timedelta = timedelta(minutes=30),
        start_method: StartMethod = "popen",
        ranks_per_replica: RanksPerReplica = 1,
        save_distributed_checkpoint: bool = False,
        drift_correction: bool | Auto = "auto",
        *,
        lr_compensation: bool | Auto = "auto",
    ) -> None:
        super().__init__(
            buffers=buffers,
            optimizer_state=optimizer_state,
            lr_compensation=lr_compensation,
            drift_correction=drift_correction,
            initial_weights=initial_weights,
            sigterm_every_n_batches=sigterm_every_n_batches,
            process_group_backend=process_group_backend,
            timeout=timeout,
            start_method=start_method,
            ranks_per_replica=ranks_per_replica,
        )
        self._set_checkpoint_format(save_distributed_checkpoint)
        expect_one_of(order, MixingOrder, "order")
        expect_one_of(wire_dtype, WireType, "wire_dtype")
        known = isinstance(topology, Topology) or topology in NAMED
        remedy = (
            f"Choose one of {', '.join(NAMED)}, or give a graph such as lightning_sgd.FromGraph."
        )
        expect(known, "topology", "a graph or the name of one", topology, remedy)
        self.topology = NAMED[topology]() if isinstance(topology, str) else topology
        if period is not None:
            expect_whole(
                period, 1, "period", "Use null to disable global averaging; the default is 6."
            )
        remedy = "Set the initial period, such as 4."
        expect(not adaptive or period is not None, "period", "a number", period, remedy)
        remedy = "Use 0 to disable smoothing; the default is 0.9."
        expect(0 <= loss_smoothing < 1, "loss_smoothing", "in [0, 1)", loss_smoothing, remedy)
        self.period = period
        self.adaptive = adaptive
        self.loss_smoothing = loss_smoothing
        self._expect_period()
        self._choose_for_rounds({})
        self._warned = False
        self.in_background = order == "overlap"
        self.wire_dtype = torch.bfloat16 if wire_dtype == "bfloat16" else None
        self._bounds = (adaptive_warmup_steps, min_period, max_period)
        for name, bound in zip(BOUNDS, self._bounds, strict=True):
            expect_whole(bound, 0, name, "Omit it for the default.")
        if adaptive:
            self._adaptive_period()
        self._reset()

    def describe(self) -> str:
        """Describe when models are averaged, and how they are mixed in between."""
        if self.period is None:
            when = "at the end"
        elif self.adaptive:
            when = f"at first every {self.period} steps"
        else:
            when = f"every {self.period} steps"
        text = f"averaged {when}, else mixed over {self.topology}"
        if self.in_background:
            text += " during the next step"
        if self._peers is not None:
            text += f", β = {self.mixing.beta:.3g}"
        return text + self._describe_drift()

    def _warn_of_long_period(self) -> None:
        """Say nothing: the limit is that of replicas that do not mix between their averages."""

    def setup(self, trainer: Trainer) -> None:
        """Create the mixing matrices, or raise if the graph does not exist for this number of replicas."""
        self.mixing = self.topology.on(self.num_replicas)
        super().setup(trainer)

    def _make_rounds(self) -> Rounds:
        return Rounds(self.replicas, self._round_settings(), has_joint=False)

    def begin(self) -> None:
        """Create a mixer for each optimizer."""
        super().begin()
        self._reset()
        peers = self._peers
        if peers is None:
            return
        assert isinstance(peers, FiniteMeans)
        for replica in self.replicas:
            mixer = Mixer(
                peers, self.mixing, replica, self.wire_dtype, in_background=self.in_background
            )
            self._mixers.append(mixer)
            self._losses.append(Smoothed(self.loss_smoothing))
            if self.adaptive:
                self._periods.append(self._adaptive_period())
                # The loss travels with the weights, in one more element of their type.
                like = replica.flat.buffers or [torch.empty(0, device=self.root_device)]
                replica.extra_tensors = [like[0].new_zeros(1)]

    def uses_earlier_weights(self, replica: OptimizerParameters) -> bool:
        """Tell whether messages of the last step or drift corrections are pending."""
        return bool(self._mixers) and (self.in_background or self.has_gradient_state)

    def after_step(self, replica: OptimizerParameters) -> None:
        """Average over all ranks if a period has ended, else mix with the neighbors."""
        if not self._mixers:
            return
        if self.adaptive and replica.loss is not None:
            self._losses[replica.index].update(replica.loss)
        is_due = self._is_due(replica, replica.num_since)
        with self._rounds.mixing():
            self._combine(replica, is_global=is_due)
        # Equal models need not be mixed, nor models that are averaged after the next step.
        is_useful = not replica.is_shared and not self._is_due(replica, replica.num_since + 1)
        if self.in_background and is_useful:
            self._mixers[replica.index].send()

    def _combine(self, replica: OptimizerParameters, *, is_global: bool) -> None:
        mixer = self._mixers[replica.index]
        # Two changes on their way to one parameter would close the same gap twice, which diverges.
        for other in self._mixers:
            if self.in_background and other is not mixer:
                other.apply_to(set(replica.tensors))
        if is_global:
            self._average(replica)
        elif self.in_background:
            mixer.apply()
        else:
            mixer.mix()

    def _is_due(self, replica: OptimizerParameters, num_since: int) -> bool:
        period = self._periods[replica.index].value if self.adaptive else self.period
        return period is not None and num_since >= period

    def _has_local_steps(self, replica: OptimizerParameters) -> bool:
        return not self._is_due(replica, 1)

    def _average(self, replica: OptimizerParameters) -> None:
        for tensor in replica.extra_tensors:
            # Without a finite loss, the mean is negative and so ignored; a NaN would stop the run.
            tensor.copy_(self._losses[replica.index].value.nan_to_num(-1e30))
            if self._layout.inside is not None:
                self._layout.inside.meet(Purpose.ROUND, replica.num_steps)
                self._layout.inside.mean_([tensor], Purpose.ROUND, replica.num_steps)
        measure = (
            self.adaptive  # the next period depends on the mean loss, which is not known yet
            or self._traffic_log.may_log_within(self.period or 0, replica)
        )
        round_ = self._rounds[replica]
        exchange = round_.start(0, replica.flat)  # which leaves the mean in these buffers
        moved = None
        if measure:
            is_finite = self._mixers[replica.index].exchange.means_are_finite
            moved = distance(replica.tensors, exchange.weights.views, is_finite=is_finite)
        self._moved[replica.index] = moved
        round_.finish(exchange)
        self._after_round(replica)
        for tensor in replica.extra_tensors:
            self._adapt(replica, float(tensor))

    def _adapt(self, replica: OptimizerParameters, loss: float) -> None:
        if replica.loss is None and not self._warned:
            self._warned = True
            warn_no_effect(
                "adaptive=True needs the losses, which manual optimization does not return; the period stays "
                "fixed. Pass `step` a closure that returns the loss."
            )
        self._periods[replica.index].update(replica.num_steps, loss)

    def prepare_train_end(self) -> None:
        """Receive pending messages, which do not change the mean."""
        # A rank that ended earlier would close the connections of its neighbors.
        for mixer in self._mixers:
            mixer.receive()
        super().prepare_train_end()

    def own_metrics(self) -> dict[str, float]:
        """Return the distance from the mean at the last global average, the adaptive period, and the factor."""
        metrics = self._distance_metric("gossip/consensus_distance", self._moved.values())
        if self._periods:
            metrics["gossip/period"] = float(self._periods[0].value)
        return metrics | self._compensation.metrics()

    def own_state(self) -> dict[str, Any]:
        """Return rounds with received messages, adaptive periods, losses, control variates and measurements."""
        if not self.has_failed_rank:
            for mixer in self._mixers:
                mixer.receive()
        return {
            "mixers": [mixer.state_dict() for mixer in self._mixers],
            "periods": [period.state_dict() for period in self._periods],
            "losses": [loss.value for loss in self._losses],
            **super().own_state(),
        }

    def load_own_state(self, state: dict[str, Any]) -> None:
        """Restore :meth:`own_state`."""
        super().load_own_state(state)
        for mixer, saved in zip(self._mixers, state["mixers"], strict=True):
            mixer.load_state_dict(saved)
        for period, saved in zip(self._periods, state["periods"], strict=True):
            period.load_state_dict(saved)
        for loss, value in zip(self._losses, state["losses"], strict=True):
            loss.value = value

    def _adaptive_period(self) -> AdaptivePeriod:
        assert self.period is not None
        return AdaptivePeriod(self.period, *self._bounds)

    def _reset(self) -> None:
        self._mixers: list[Mixer] = []
        self._losses: list[Smoothed] = []
        self._periods: list[AdaptivePeriod] = []
        self._moved: dict[int, Tensor | None] = {}


class Mixer:
    """Mixes a replica with those of its neighbors: by :meth:`mix`, or by :meth:`send` and later :meth:`apply`.

    Attributes:
        num_rounds: Number of rounds so far, on which a graph that changes depends.
    """

    def __init__(
        self,
        exchange: FiniteMeans,
        mixing: Mixing,
        replica: OptimizerParameters,
        wire_dtype: torch.dtype | None,
        *,
        in_background: bool = False,
    ) -> None:
        self.exchange = exchange
        self.mixing = mixing
        self.replica = replica
        self.wire_dtype = wire_dtype
        self.num_rounds = 0
        # In the background, an evaluation may average in the replica's buffers while messages are pending.
        self._sends_copy = in_background or wire_dtype is not None
        self._flat = FlatBuffers([])
        self._outgoing = self._flat
        self._pending: PendingSendRecv | None = None
        self._weights: list[float] = []
        self._incoming: list[list[Tensor]] = []
        self._change: list[Tensor] | None = None
        replica.on_change.append(self._carry_over)

    def _carry_over(self, replica: OptimizerParameters, before: list[Tensor]) -> None:
        """Restrict the pending round to the parameters that are still trainable."""
        self.receive()
        old = self._flat
        self._follow_buffers()
        if self._change is not None:
            new = FlatBuffers(self._flat.tensors)
            copy_matching_(new.tensors, new.views, old.tensors, old.over(self._change).views)
            self._change = new.buffers

    def _follow_buffers(self) -> None:
        flat = self.replica.flat
        if flat is not self._flat:
            self._flat = flat
            self._outgoing = flat
            self._incoming = []

    def mix(self) -> None:
        """Mix the present parameters with those of the neighbors."""
        self.send()
        self.receive(may_apply=not self._sends_copy)
        self.apply()

    def send(self) -> None:
        """Start sending the present parameters to the neighbors of this round, and receiving theirs."""
        rank = self.exchange.rank
        number = self.num_rounds
        receive = self.mixing.receive(rank, number)
        self._follow_buffers()
        if self._sends_copy and self._outgoing is self._flat:
            copies = [torch.zeros_like(x, dtype=self.wire_dtype) for x in self._flat.buffers]
            self._outgoing = self._flat.over(copies)
        while len(self._incoming) < len(receive):
            self._incoming.append([torch.zeros_like(x) for x in self._outgoing.buffers])
        self._outgoing.pack()
        self._weights = list(receive.values())
        self._pending = self.exchange.send_recv_async(
            self._outgoing.buffers,
            self.mixing.send(rank, number),
            dict(zip(receive, self._incoming, strict=False)),
            self.replica.num_steps,
        )
        self.num_rounds += 1

    def receive(self, *, may_apply: bool = False) -> None:
        """Wait for the messages of the pending round, and keep their change.

        Args:
            may_apply: Whether the buffers hold the present parameters, so that finite messages can be mixed in at once.
        """
        if self._pending is None:
            return
        is_finite = self.exchange.wait_finite(self._pending, self._outgoing.buffers)
        incoming = self._pending.receive.values()
        self._pending = None
        buffers = zip(self._flat.buffers, self._outgoing.buffers, *incoming, strict=True)
        if may_apply and is_finite:
            for own, _, *got in buffers:
                mix_(own, got, self._weights)
            self._flat.unpack()
            self._change = None
            return
        self._change = []
        for own, sent, *got in buffers:
            # The first message is free until the change has been applied.
            can_reuse = bool(got) and got[0].dtype == own.dtype
            change = got[0] if can_reuse else torch.empty_like(own)
            write_change(change, sent, got, self._weights, is_finite=is_finite)
            self._change.append(change)

    def apply(self) -> None:
        """Wait for the pending round, if there is one, and add its change to the parameters."""
        self.receive()
        if self._change is None:
            return
        # In the buffers: two parameters that share memory must not get the change twice.
        self._flat.pack()
        for buffer, change in zip(self._flat.buffers, self._change, strict=True):
            buffer.add_(change)
        self._flat.unpack()
        self._change = None

    def apply_to(self, params: Set[Tensor]) -> None:
        """Do :meth:`apply` for some parameters only; the change of the others stays pending."""
        if params.isdisjoint(self._flat.tensors):
            return
        self.receive()
        if self._change is not None:
            changes = self._flat.over(self._change)
            for tensor, change in zip(changes.tensors, changes.views, strict=True):
                if tensor in params:
                    elements(tensor).detach().add_(change)
                    change.zero_()

    def state_dict(self) -> dict[str, Any]:
        """Return the number of rounds, and the change that has been received but not been applied."""
        return {"num_rounds": self.num_rounds, "change": self._change}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        self.num_rounds = state["num_rounds"]
        self._change = None
        self._follow_buffers()
        if state["change"] is not None:
            pairs = zip(state["change"], self._flat.buffers, strict=True)
            self._change = [change.to(buffer.device) for change, buffer in pairs]
