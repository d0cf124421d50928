"""Training that tolerates ranks which send arbitrary gradients."""

from __future__ import annotations

import copy
import math
import socket
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from datetime import timedelta
from functools import partial
from typing import Any, ClassVar, Literal, TypeAlias

import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import (
    Words,
    expect,
    expect_one_of,
    expect_whole,
    warn_no_effect,
    warn_outside_intended_use,
)
from lightning_sgd._run.finding import Finding
from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd._run.protocols import StepGroup
from lightning_sgd._system.terminal import printable
from lightning_sgd.aggregation import Aggregator, Attack, Mimic
from lightning_sgd.functional.distributed.flat_buffers import carry_over, spans
from lightning_sgd.functional.distributed.flat_gradients import are_finite
from lightning_sgd.functional.robust.records import WorkerRecords
from lightning_sgd.strategies._comm.agreed_rows import AgreedRows, can_agree, check_agreement
from lightning_sgd.strategies._comm.all_to_all import AllToAll
from lightning_sgd.strategies._comm.collectives import Purpose
from lightning_sgd.strategies._core.unwrapped import InitialWeights, StartMethod
from lightning_sgd.strategies._equal.equal_replicas import BufferRule
from lightning_sgd.strategies._equal.gradient_aggregation import (
    GradientAggregationStrategy,
    Workers,
)
from lightning_sgd.strategies._equal.gradient_replica import GradientReplica
from lightning_sgd.strategies._guards.reload_watch import ReloadWatch
from lightning_sgd.strategies._weights.parameters import OptimizerParameters
from lightning_sgd.strategies._weights.replica_layout import RanksPerReplica
from lightning_sgd.strategies.byzantine.bucket_scatter import (
    PIECE,
    OverlappedAggregation,
    Prepare,
    count_buckets,
)
from lightning_sgd.strategies.byzantine.dropped_gradients import DroppedGradients
from lightning_sgd.strategies.byzantine.fault_log import BIASED, Evidence, FaultLog
from lightning_sgd.strategies.byzantine.kept_statistics import KeptStatistics
from lightning_sgd.strategies.byzantine.robust_reduce import RobustReduce
from lightning_sgd.strategies.byzantine.rule_choice import RECORD, RuleChoice, tolerated_faults
from lightning_sgd.strategies.byzantine.shard_audit import ShardAudit
from lightning_sgd.strategies.byzantine.sharded_rule import (
    MixingPlan,
    NoResult,
    ShardedRule,
    StepReport,
    refuse_too_few,
    squared_distances_from,
)
from lightning_sgd.strategies.byzantine.simulated_attack import SimulatedAttack
from lightning_sgd.strategies.byzantine.worker_momentum import WorkerMomentum

Nonfinite: TypeAlias = Literal["drop", "raise"]
Exchange: TypeAlias = Literal["sharded", "gathered"]


@check_arguments
class ByzantineStrategy(GradientAggregationStrategy):
    r"""Aggregates gradients with a robust rule that tolerates a minority of faulty workers.

    A faulty worker may send anything: gradients from poisoned or mislabeled data or from faulty hardware, NaN,
    infinity, flipped bits, or adversarial vectors. The default rule takes the plain mean of the workers whose record is
    ordinary, so healthy ranks train as under DDP. It leaves out gradients that are not finite or huge, and workers
    whose gradients are often too large, or are biased. The other rules judge each step alone, and tolerate up to
    ``num_byzantine`` faulty workers in it. A single worker skips the steps in which its gradient is not finite.

    ``sharded``: rank i receives the i-th shard of every rank's gradient; norms and inner products are summed over the
    ranks; all ranks derive the same weights from them; rank i combines its shard and sends it to all. All replicas stay
    bitwise identical. **Collectives are trusted**: a rank that lies inside them can do harm.

    ``gathered``: every rank receives every full gradient and applies the rule itself. The ranks reach agreement on what
    each has sent even if up to ``num_byzantine`` of them lie, provided these are fewer than a third. That takes
    about n^(f + 1) digests per step; settings that need more than a million are rejected.

    Cost per rank and step: as many bytes as a ring all-reduce, one pass over the gradients for norms, and for some
    rules one for inner products; 2 + 1/n copies of the gradient in memory, where DDP has one, and one momentum per
    worker. With ``gathered`` (n − 1)·4d bytes for d parameters, n/2 times as many, n passes, and n copies.

    Under any rule, a worker that is biased, or has too many non-finite or huge gradients, is named with its host.

    Call :meth:`mark_loaded` if you write new weights during training.

    Logged every ``log_every_n_steps`` steps, where a step is a batch that ends with an optimizer update:

    =================================  ===============================================================
    Key                                Meaning, for the logging rank
    =================================  ===============================================================
    ``comm/bytes_per_step``            bytes sent per step
    ``comm/messages_per_step``         messages sent to other ranks per step
    ``comm/blocked_seconds_per_step``  seconds spent waiting for communication per step
    =================================  ===============================================================

    Args:
        aggregator: Aggregation rule: a name such as ``filter``, ``nnm+trmean`` or ``krum``, or an aggregator
            object. ``auto`` is ``record``, the mean of the ordinary workers, or the rule of the checkpoint.
        num_byzantine: Number of workers that may be faulty in a step [f], fewer than half. ``auto`` follows the
            number of gradients in each step, and null is 0; both leave the value of an aggregator object.
        worker_momentum: Each worker sends :math:`m \leftarrow \beta m + (1 - \beta) g` instead of its gradient g [β];
            0.9 defeats attacks that persist over steps, with SGD without momentum.
        workers: What counts as a worker: each ``rank``, each ``micro_batch`` of ``accumulate_grad_batches`` (single
            device only), or ``both``, each micro-batch of each rank.
        nonfinite: What happens when more than ``num_byzantine`` gradients are not finite, or too large for the rule:
            ``drop`` them all and warn, or ``raise``. A GradScaler first skips steps, until its scale is 1 or less.
        attack: Simulated attack: what the workers in ``byzantine_ranks`` send instead of their gradients.
        byzantine_ranks: Ranks that carry out the simulated attack; on one device, micro-batches.
        buffers: The buffers of evaluation and checkpoints. ``auto`` takes the median of normalization statistics, keeps
            non-persistent buffers local, and copies the others from the first rank that does not look faulty. Or treat
            all alike: ``median``, ``mean``, copy from ``rank0``, or keep them ``local``.
        robust_metrics: Whether values logged with ``sync_dist=True`` become medians over the ranks instead of means,
            and decisions such as early stopping are made by majority, so that one rank's NaN does not stop training.
        audit_every: Interval in steps at which a second rank recomputes one shard and the weights of all ranks are
            compared; 0 disables audits.
        initial_weights: ``broadcast`` the weights of rank 0, or only ``verify`` that they match on all ranks.
            Verifying trusts no single rank, and requires the same seed on all.
        sigterm_every_n_batches: With 0, each rank stops alone on SIGTERM; otherwise all stop after the same step.
        process_group_backend: As in ``DDPStrategy``; defaults to NCCL on GPUs and gloo elsewhere.
        timeout: How long a rank waits for the others before raising an error.
        start_method: How processes are started on one machine; ``popen`` for scripts, ``fork`` for notebooks.
        exchange: How to exchange gradients: ``sharded`` tolerates wrong gradients from workers that follow the
            protocol; ``gathered`` also tolerates arbitrary messages, and opens its own connections.
        overlap: Send the shards of large models in buckets during the backward pass. This costs one more copy of
            the gradient and does not change results. Null enables it on multiple hosts only. Requires ``sharded``, CPUs
            with gloo, single ranks as workers and automatic optimization.
        ranks_per_replica: Number of consecutive ranks that average their gradients and count as one worker, or
            ``node`` for all of a machine. ``num_byzantine`` and ``byzantine_ranks`` then count replicas. Requires
            ``sharded``.
        save_distributed_checkpoint: Save a folder in which each rank writes its own part, instead of gathering one
            file on rank 0. Requires a file system that all ranks share.

    Raises:
        ValueError: If an argument is out of range, or arguments contradict each other.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> strategy = ByzantineStrategy("filter", num_byzantine=1, worker_momentum=0.9)
        >>> trainer = Trainer(strategy=strategy, accelerator="cpu", devices=5, logger=False)

    Reference:
        Deepesh Data, Suhas Diggavi. Byzantine-Resilient SGD in High Dimensions on Heterogeneous Data. ISIT 2021.
        Sai Praneeth Karimireddy, Lie He, Martin Jaggi. Learning from History for Byzantine Robust Optimization.
        ICML 2021 (worker momentum).
    """

    own_keys = ("momenta",)
    robust_metrics = False
    _statistics: KeptStatistics | None = None

    metric_keys: ClassVar[tuple[str, ...]] = (
        "comm/bytes_per_step",
        "comm/messages_per_step",
        "comm/blocked_seconds_per_step",
    )

    def __init__(
        self,
        aggregator: str | Aggregator = "auto",
        num_byzantine: int | Literal["auto"] | None = "auto",
        worker_momentum: float = 0.0,
        workers: Workers = "rank",
        nonfinite: Nonfinite = "drop",
        attack: Attack | None = None,
        byzantine_ranks: Sequence[int] = (),
        buffers: BufferRule = "auto",
        robust_metrics: bool = False,
        audit_every: int = 0,
        initial_weights: InitialWeights = "broadcast",
        sigterm_every_n_batches: int = 1,
        process_group_backend: str | None = None,
        timeout: timedelta = timedelta(minutes=30),
        start_method: StartMethod = "popen",
        exchange: Exchange = "sharded",
        overlap: bool | None = None,
        ranks_per_replica: RanksPerReplica = 1,
        save_distributed_checkpoint: bool = False,
    ) -> None:
        super().__init__(
            workers=workers,
            buffers=buffers,
            initial_weights=initial_weights,
            sigterm_every_n_batches=sigterm_every_n_batches,
            process_group_backend=process_group_backend,
            timeout=timeout,
            start_method=start_method,
            ranks_per_replica=ranks_per_replica,
        )
        self._set_checkpoint_format(save_distributed_checkpoint)
        self._arguments = RuleChoice(aggregator, num_byzantine)
        self._choice = self._arguments.continued({})  # of this run
        self.rule = self._choice.make_rule(1)  # for its errors; `choose` knows the workers
        remedy = "Try 0.9, or 0 to disable it."
        expect(0 <= worker_momentum < 1, "worker_momentum", "in [0, 1)", worker_momentum, remedy)
        expect_one_of(nonfinite, Nonfinite, "nonfinite", "The default is 'drop'.")
        expect_whole(audit_every, 0, "audit_every", "Use 0 to disable audits.")
        expect_one_of(exchange, Exchange, "exchange", "The default is 'sharded'.")
        is_whole = exchange == "sharded" or workers == "rank"
        remedy = "The agreement protocol handles one gradient per rank."
        expect(is_whole, "workers", "'rank' with exchange='gathered'", workers, remedy)
        remedy = "Agreement is reached between single ranks. Use exchange='sharded'."
        is_single = exchange == "sharded" or ranks_per_replica == 1
        expect(
            is_single, "ranks_per_replica", "1 with exchange='gathered'", ranks_per_replica, remedy
        )
        if exchange == "gathered" and audit_every:
            warn_no_effect(
                "With exchange='gathered' every rank computes the full aggregate, so nothing is audited."
            )
        both = (attack is None) == (not byzantine_ranks)
        remedy = "A simulated attack needs both `attack` and `byzantine_ranks`."
        expect(
            both, "byzantine_ranks", "given together with `attack`", list(byzantine_ranks), remedy
        )
        self.attack = attack
        self.byzantine_ranks = list(byzantine_ranks)
        self.momenta = WorkerMomentum(worker_momentum)
        self.nonfinite = nonfinite
        self.robust_metrics = robust_metrics
        self.audit_every = audit_every
        self.is_gathered = exchange == "gathered"
        self.overlap = overlap
        self._measures_distances = False
        self._sharded: list[ShardedRule] = []
        self._plan: MixingPlan | None = None
        self._overlapped: OverlappedAggregation | None = None
        self.audit: ShardAudit | None = None
        self.simulated_attack: SimulatedAttack | None = None
        self.faults = FaultLog(self.rule.num_byzantine)
        self._drop_warnings = DroppedGradients(self.faults)

    @property
    def replaces_all_reduce(self) -> bool:
        """Whether gradients are combined in place of DDP's all-reduce."""
        return not self.is_alone

    def describe(self) -> MessageLike:
        """Describe the rule, and whose gradients it combines."""
        how = ""
        if self.workers != "rank":
            how += ", one per micro-batch"
        if self.momenta.beta:
            how += f" with momentum {self.momenta.beta}"
        name = type(self.rule).__name__
        full_name = repr(self.rule)
        if self._choice.aggregator == RECORD:
            name = "the mean of the workers with an ordinary record"
            full_name = name
        how += f" by {full_name}"
        if self.is_gathered:
            how += " on every rank"
        if self.audit_every:
            how += f", audited every {self.audit_every} steps"
        attack = f", simulated attack by {self.byzantine_ranks}" if self.attack else ""
        return "combined" + detail(how, f" by {name}") + attack

    @property
    def reports(self) -> list[StepReport]:
        """The result of the rule for the last step of each optimizer."""
        return [sharded.report for sharded in self._sharded]

    def request_distances(self, wanted: bool) -> None:
        """Enable or disable measuring the distance of each worker's gradient from the aggregate."""
        self._measures_distances = wanted

    @property
    def num_workers(self) -> int:
        """Number of gradients aggregated per step."""
        per_rank = 1 if self.workers == "rank" else self._accumulation
        return self.num_replicas * per_rank

    @property
    def num_shards(self) -> int:
        """Number of gradient shards; 1 if every rank holds full gradients."""
        return 1 if self.is_gathered else super().num_shards

    @property
    def _sums(self) -> AllToAll | None:
        """What adds up norms and products over the shards; ``None`` where this rank has all of them."""
        return None if self.is_gathered else self.exchange

    # Set-up.

    def choose(self, checkpoint: Mapping[str, Any] | None) -> None:
        """Choose the rule for this number of workers, or continue with that of a checkpoint."""
        choice = self._arguments.continued(checkpoint or {})
        if self.is_gathered:  # each further liar multiplies the digests by the number of ranks
            max_faults = 1 if can_agree(self.world_size, 1) else 0
            choice = replace(choice, max_faults=max_faults)
        self._choice = choice
        self.rule = choice.make_rule(self.num_workers)

    def make_exchange(self) -> AllToAll:
        """Create the collectives."""
        if not self.is_gathered:
            return super().make_exchange()
        f = self.rule.num_byzantine
        check_agreement(self.world_size, f)
        return AgreedRows(self._timeout, f, device=self.root_device)

    def begin(self) -> None:
        """Check that the rule supports this number of workers, and create one per optimizer."""
        self._overlapped = self._make_overlap()
        super().begin()
        refuse_too_few(self.rule, self.num_workers, self._kind_of_workers)
        if self._exceeds_theory and self.is_global_zero:
            warn_outside_intended_use(
                f"{self.rule.num_byzantine} of {self.num_workers} workers may be faulty. The guarantees of the "
                "spectral filter on heterogeneous data require strictly fewer than a quarter: use at least "
                f"{4 * self.rule.num_byzantine + 1} workers."
            )
        f = self.rule.num_byzantine
        if isinstance(self.exchange, AgreedRows):  # which may be that of an earlier run
            check_agreement(self.world_size, f)
            self.exchange.num_liars = f
        drops_more = self.nonfinite == "drop"
        choice = self._choice if self._choice.follows_workers else None
        # A rule of its own for each optimizer, because rules keep a state from step to step.
        self._sharded = [
            ShardedRule(
                copy.deepcopy(self.rule),
                drops_more,
                choice=choice,
                uses_records=self._choice.aggregator == RECORD,
                records=WorkerRecords(self.momenta.beta),
            )
            for _ in self.replicas
        ]
        self.momenta = WorkerMomentum(self.momenta.beta)
        self.faults = FaultLog(f, self._gather_places(), self.has_scaler)
        self._drop_warnings = DroppedGradients(self.faults)
        self.simulated_attack = self._make_attack()
        self.audit = self._make_audit()

    @property
    def _kind_of_workers(self) -> str:
        if self.workers != "rank":
            return "micro-batches"
        if self._layout.inside is None:
            return "ranks"
        return "replicas"

    def _make_audit(self) -> ShardAudit | None:
        if self.is_gathered or self.num_replicas == 1 or self._peers is None:
            return None
        return ShardAudit(self._peers)

    @property
    def _exceeds_theory(self) -> bool:
        """Whether the user expects a quarter of the workers to be faulty, and not just what the default tolerates."""
        f = self.rule.num_byzantine
        if self._choice.follows_workers:
            return False
        if self._choice.aggregator in (RECORD, "auto"):
            return f > tolerated_faults(self.num_workers)
        return 4 * f >= self.num_workers

    def _gather_places(self) -> list[str]:
        """Name each replica with its host and device; this is a collective."""
        if self.exchange is None or self.num_replicas == 1:
            return []
        size = self._replica_size
        rank = self.global_rank
        if size == 1:
            unit = "rank"
            where = str(self.root_device)
        else:
            unit = "replica"
            where = f"ranks {rank} to {rank + size - 1}"
        texts = self.exchange.gather_texts(f"{socket.gethostname()} ({where})", limit=300)
        hosts = texts[::size]  # the first rank speaks for its replica
        return [f"{unit} {index} on host {printable(host)}" for index, host in enumerate(hosts)]

    @property
    def overlaps_exchanges(self) -> bool:
        """Whether shards may travel during the backward pass."""
        return self.num_nodes > 1 if self.overlap is None else self.overlap

    def _make_overlap(self) -> OverlappedAggregation | None:
        if self.exchange is None or self.num_shards == 1 or self._layout.inside is not None:
            return None
        # NCCL has no tags, and may deadlock if ranks start messages and other collectives in different orders.
        is_gloo = dist.get_backend(self.exchange.group) == "gloo" and self.root_device.type == "cpu"
        # With manual optimization nobody knows which backward pass is the last, nor for which optimizer.
        if not (is_gloo and self.workers == "rank" and self._module.automatic_optimization):
            return None
        # On one host, sending is work for the cores that make the backward pass: there is no wait to hide.
        return OverlappedAggregation(self.exchange, is_wanted=self.overlaps_exchanges)

    def count_buckets(self, shard_size: int) -> int:
        """Return the number of buckets, the same on all ranks: one where nothing can leave early."""
        return 1 if self._overlapped is None else count_buckets(shard_size)

    def _make_attack(self) -> SimulatedAttack | None:
        if self.attack is None:
            return None
        # On one device micro-batches attack, otherwise ranks with all of theirs.
        count = self.num_workers if self.workers == "micro_batch" else self.num_replicas
        is_lone = self._layout.inside is not None and self.num_replicas == 1
        expect(
            not is_lone,
            "attack",
            "unset with a single replica",
            self.attack,
            "Lower `ranks_per_replica`.",
        )
        known = all(0 <= rank < count for rank in self.byzantine_ranks)
        remedy = "Indices start at 0."
        expect(known, "byzantine_ranks", f"below {count}", self.byzantine_ranks, remedy)
        return SimulatedAttack(self.attack, self.byzantine_ranks, self.num_replicas)

    def on_train_start(self) -> None:
        """Write the start message, after a check that the rule has a guarantee for an incomplete group too."""
        is_split = self._overlapped is not None and self.replicas[0].gradients.num_buckets > 1
        if self.overlap and self.is_global_zero and not is_split:
            warn_no_effect(
                "`overlap` has no effect: it needs several ranks on CPUs with gloo, exchange='sharded', "
                "ranks_per_replica=1, "
                f"workers='rank', automatic optimization, and {3 * PIECE // 2} parameters per rank or more."
            )
        super().on_train_start()
        self._statistics = KeptStatistics(self._module)
        if self.workers == "rank" or self._choice.follows_workers:
            return
        batches = self._trainer.num_training_batches
        k = self._accumulation
        # The last group of an epoch is smaller unless k divides the number of batches.
        rest = 0 if batches == float("inf") else int(batches) % k
        enough = rest == 0 or self._is_enough(rest * self.num_replicas)
        remedy = f"Set limit_train_batches to a multiple of {k}."
        expect(enough, "accumulate_grad_batches", "a divisor of the batches per epoch", k, remedy)

    def _is_enough(self, num_workers: int) -> bool:
        with suppress(ValueError):
            self.rule.check(num_workers)
            return True
        return False

    def _make_findings(self) -> list[Finding]:
        return super()._make_findings() + self.faults.findings()

    def teardown(self) -> None:
        """Free the buffers."""
        self._overlapped = None
        self._statistics = None
        super().teardown()

    # Training.

    def optimizer_step(self, *args: Any, **kwargs: Any) -> Any:
        """Take a step, whose closure makes the last backward pass of those that are accumulated."""
        if self._overlapped is None:
            return super().optimizer_step(*args, **kwargs)
        with self._overlapped.step():
            return super().optimizer_step(*args, **kwargs)

    def step_group(self, optimizer: Optimizer) -> StepGroup:
        """Let all ranks judge the aggregate, which they share. A faulty one must not be able to stop the others."""
        return StepGroup(range(self.world_size), is_trusted=self.world_size == 1)

    def pre_backward(self, closure_loss: Tensor) -> None:
        """Begin the exchange, if an optimizer step follows this backward pass."""
        super().pre_backward(closure_loss)
        if self._overlapped is not None and self._overlapped.is_stepping:
            (replica,) = self.replicas
            buckets = self._overlapped.buckets_of(replica)
            if buckets is not None:
                buckets.watch(closure_loss, self.prepare_early(replica))

    def scatter(
        self, replica: GradientReplica, exchange: AllToAll, rows: Tensor
    ) -> tuple[Tensor, list[list[int]]]:
        """Send what has not left during the backward pass."""
        if self._overlapped is not None:
            buckets = self._overlapped.buckets_of(replica)
            if buckets is not None:
                return buckets.finish(rows)
        return super().scatter(replica, exchange, rows)

    @property
    def min_users(self) -> int:
        """Number of workers that must have a gradient for a parameter, one more than the user expects to be faulty."""
        if self._choice.follows_workers:  # a healthy run may use a branch on one rank only
            return 1
        return min(self.rule.num_byzantine + 1, self.num_replicas)

    @property
    def is_identity_on_one_rank(self) -> bool:
        """Whether a single worker's gradient stays unchanged, which holds without worker momentum."""
        return self.momenta.beta == 0

    def make_reload_watch(self) -> ReloadWatch | None:
        """Watch the weights if workers have momentum. Each rank decides alone, since it cannot trust the others."""
        if not self.momenta.beta:
            return None
        return ReloadWatch(self._module, self.replicas)

    def restart(self, reloaded: list[Tensor]) -> None:
        """Drop the workers' momentum of these parameters."""
        for replica in self.replicas:
            self.momenta.forget(replica, spans(reloaded, replica.tensors))

    def _carry_over(self, replica: OptimizerParameters, before: list[Tensor]) -> None:
        def moved(values: Tensor | None) -> Tensor | None:
            return None if values is None else carry_over(values, before, replica.tensors)

        self.momenta.carry_over(replica, before)
        sharded = self._sharded[replica.index]
        sharded.previous = moved(sharded.previous)
        if isinstance(self.attack, Mimic):
            self.attack.mean = moved(self.attack.mean)
            self.attack.direction = moved(self.attack.direction)

    def before_update(self, optimizer: Optimizer) -> None:
        """Keep a batch that is not finite out of the weights and the running statistics."""
        if self.needs_gradients:
            is_suspect = any(report.faulty for report in self.reports)
        else:  # no rule has seen the gradient, and a GradScaler skips the step itself
            is_suspect = self.has_scaler or self._drop_unless_finite(optimizer)
        if self._statistics is not None:
            self._statistics.update(is_suspect=is_suspect)

    def _drop_unless_finite(self, optimizer: Optimizer) -> bool:
        """Return whether the gradient of a single worker was dropped."""
        params = [param for group in optimizer.param_groups for param in group["params"]]
        if are_finite([param.grad for param in params if param.grad is not None]):
            self._drop_warnings.note_step()
            return False
        self._skip_lone_step(self._trainer.global_step)
        for param in params:
            param.grad = None
        return True

    def _skip_lone_step(self, step: int) -> None:
        remedy = "Check the batch, or set nonfinite='drop' to skip such steps."
        got = Words("non-finite values")
        expect(self.nonfinite == "drop", "gradients", f"finite in step {step}", got, remedy)
        self._drop_warnings.note_lone_fault(step)

    def prepare(self, replica: GradientReplica, rows: Tensor) -> Tensor:
        """Return the momentum of each worker instead of its gradient, or what an attacker sends."""
        # Before the attack: an attacker replaces what the worker would have sent.
        if self.momenta.beta:
            rows = self.momenta.update(replica, rows)
        if self.simulated_attack is None:
            return rows
        return self.simulated_attack.on_sender(
            rows, self.global_rank // self._replica_size, replica.num_steps
        )

    def prepare_early(self, replica: GradientReplica) -> Prepare | None:
        """Return a function that unscales a bucket and applies momentum; an attacker needs its full gradient."""
        if self.simulated_attack is not None and self.simulated_attack.is_sender(self.global_rank):
            return None
        return partial(self.momenta.preview, replica, 1 / self._loss_scale())

    def _combine(self, replica: GradientReplica, rows: Tensor) -> tuple[Tensor | None, list[bool]]:
        if not isinstance(self.exchange, AgreedRows):
            if self._is_audited(replica) and replica.gradients.num_buckets > 1:
                # An audit reads the rows again, after the exchange may have overwritten them.
                rows = rows.clone()
            return super()._combine(replica, rows)
        columns, masks, absent = replica.gather_whole(self.exchange, rows[0])
        used = (masks.sum(dim=0) >= self.min_users).tolist()
        return self.aggregate(replica, columns, absent), used

    def aggregate(
        self, replica: GradientReplica, columns: Tensor, absent: list[int]
    ) -> Tensor | None:
        """Decide with all ranks how the rows are combined, and combine this rank's shard."""
        sharded = self._sharded[replica.index]
        index = 0 if self._sums is None else self._shard_of(self.global_rank // self._replica_size)
        if self.simulated_attack is not None:
            columns = self.simulated_attack.on_columns(columns, index, replica.num_steps)
        previous = sharded.part_of_previous(replica.gradients, index)
        curable = self.faults.may_overflow(len(columns))
        plan = sharded.decide(columns, absent, previous, self._sums, replica.num_steps, curable)
        self.faults.num_byzantine = max(self.faults.num_byzantine, sharded.rule.num_byzantine)
        overflows = sharded.overflows(curable) if isinstance(plan, NoResult) else []
        faulty = self.faults.note(sharded.report, overflows)
        if faulty or sharded.report.biased:
            was_dropped = isinstance(plan, NoResult) or faulty.isdisjoint(plan.kept)
            self._name_suspects(was_dropped=was_dropped)
        if isinstance(plan, NoResult):
            if self.has_scaler and (overflows or not plan.faulty):
                self._note_skip(sharded.report, overflows, replica.num_steps)
            elif plan.faulty and len(columns) == 1:
                self._skip_lone_step(replica.num_steps)
            else:
                self._drop_warnings.note_no_result(plan, replica.num_steps, self._epoch_in_steps)
            return None
        self._drop_warnings.note_result(sharded.report)
        # Kept for the audit, which carries it out on another shard.
        self._plan = plan
        shard = sharded.carry_out(plan, columns, previous)
        if self._measures_distances:
            self._measure_distances(sharded, columns, shard, replica.num_steps)
        if self._sums is None:
            sharded.remember(shard)
        return shard

    def _note_skip(self, report: StepReport, overflows: list[int], step: int) -> None:
        self._drop_warnings.note_skip(step, self._loss_scale())
        earlier = self.faults.note_overflow(report, overflows, self._loss_scale())
        if earlier:
            # Small gradients would underflow for the thousands of steps that the scale needs to grow back.
            self.precision_plugin.scaler.update(earlier)  # type: ignore[attr-defined]  # of MixedPrecision
            self._name_suspects()

    def _name_suspects(self, *, was_dropped: bool = True) -> None:
        warnings = [each for each in self.faults.findings() if each.severity == "warning"]
        self._reporter.store_warnings(self._trainer, warnings)
        self._drop_warnings.name_suspects(was_dropped=was_dropped)
        self._distrust_suspects()

    def _distrust_suspects(self) -> None:
        """Take no buffer from the ranks of a replica that looks faulty; a single replica names micro-batches."""
        if self.averaged_model is None or self.num_replicas == 1:
            return
        size = self._replica_size
        for replica in self.faults.suspects():
            self.averaged_model.named_ranks.update(range(replica * size, (replica + 1) * size))

    def _shard_of(self, peer: int) -> int:
        """Return the index of the shard that this rank's counterpart in a replica combines."""
        rank_in_replica = self.global_rank % self._replica_size
        return rank_in_replica * self.num_replicas + peer

    @property
    def _epoch_in_steps(self) -> float:
        batches = self._trainer.num_training_batches  # infinite where the loader has no length
        return batches if math.isinf(batches) else batches // self._accumulation

    def _measure_distances(
        self, sharded: ShardedRule, columns: Tensor, shard: Tensor, step: int
    ) -> None:
        squares = squared_distances_from(columns, shard)
        if self._sums is not None:
            # Squares add up over shards, distances do not: the root comes last.
            squares = self._sums.all_reduce_sum(squares, Purpose.GRADIENTS, step)
        sharded.report = replace(sharded.report, distances=squares.sqrt())

    def _is_audited(self, replica: GradientReplica) -> bool:
        return self.audit_every > 0 and (replica.num_steps + 1) % self.audit_every == 0

    def _inspects_rows(self, replica: GradientReplica) -> bool:
        return self._is_audited(replica)

    def inspect(self, replica: GradientReplica, rows: Tensor, result: Tensor) -> Tensor:
        """Audit the result if a period has ended."""
        step = replica.num_steps
        sharded = self._sharded[replica.index]
        if self.audit is not None and self._is_audited(replica):
            # By the step and not by a counter: a resumed run audits the same pairs.
            number = (step + 1) // self.audit_every - 1
            again = partial(self._recompute, replica)
            own_rows = replica.own_slice(rows)
            own_result = replica.own_slice(result)
            num_buckets = replica.gradients.num_buckets
            audited = self.audit(number, own_rows, own_result, again, step, num_buckets)
            result = replica.join(audited)
            self.agree()
        sharded.remember(result)
        return result

    def _recompute(self, replica: GradientReplica, owner: int, columns: Tensor) -> Tensor:
        assert self._plan is not None
        sharded = self._sharded[replica.index]
        index = self._shard_of(owner)
        previous = sharded.part_of_previous(replica.gradients, index)
        if self.simulated_attack is not None:
            columns = self.simulated_attack.on_columns(columns, index, replica.num_steps)
        # The plan takes its rows to be finite, but a worker without weight may have sent another one this time.
        return sharded.carry_out(self._plan, columns.nan_to_num_(0, 0, 0), previous)

    # Metrics.

    def reduce(
        self, tensor: Tensor, group: Any | None = None, reduce_op: Any | None = "mean"
    ) -> Tensor:
        """Reduce a logged value over the ranks, as DDP does or to the median of the finite values.

        Args:
            tensor: Value of this rank.
            group: Process group; by default of all ranks.
            reduce_op: ``mean`` or ``sum``; others are reduced as in DDP.
        """
        if self.robust_metrics and self.world_size > 1:
            robust = RobustReduce(group).reduce(tensor, reduce_op)
            if robust is not None:
                return robust
        return super().reduce(tensor, group, reduce_op)

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:  # noqa: A002  # as in the base
        """Decide by majority if metrics are robust; else as DDP does."""
        if self.robust_metrics and self.world_size > 1 and not self.has_failed_rank:
            return RobustReduce().decide(decision, self.root_device)
        return super().reduce_boolean_decision(decision, all)

    # Checkpoints.

    @property
    def _saved_copies(self) -> tuple[int, int]:
        num_momenta = self.num_replicas if self.momenta.beta else 0
        return 0, num_momenta

    def own_state(self) -> dict[str, Any]:
        """Return the momentum of this rank's workers, and its shard of the records."""
        samples = [sharded.records.samples.clone() for sharded in self._sharded]
        return {"momenta": self.momenta.state_dict(self.replicas), "samples": samples}

    def load_own_state(self, state: dict[str, Any]) -> None:
        """Restore :meth:`own_state`, after :meth:`load_shared_state`."""
        self.momenta.load_state_dict(state["momenta"], self.root_device)
        biased = self.faults.evidence.events.get(BIASED, ())
        for sharded, samples in zip(self._sharded, state.get("samples", ()), strict=False):
            records = sharded.records
            records.samples = samples.to("cpu", copy=True)
            for worker, record in list(records.by_worker.items()):
                (name,) = self.faults.names([worker % self.num_replicas], self.num_replicas)
                if record.is_biased and self.num_replicas > 1 and name not in biased:
                    records.forget(worker)  # its host has been replaced

    def shared_state(self) -> dict[str, Any]:
        """Return the choice and state of the rules, that of the simulated attack, and the faults so far."""
        state: dict[str, Any] = {"rules": [sharded.state_dict() for sharded in self._sharded]}
        state["rule_choice"] = self._choice.state_dict()
        state["faults"] = asdict(self.faults.evidence)
        if self.attack is not None:
            state["attack"] = self.attack.state_dict()
        return state

    def load_shared_state(self, state: dict[str, Any]) -> None:
        """Restore :meth:`shared_state`."""
        evidence = copy.deepcopy(state.get("faults", {}))
        # Up to 0.8.0, the largest usual norm of each optimizer was all that a record had.
        for sharded, norms in zip(self._sharded, evidence.pop("norms", {}).values(), strict=False):
            sharded.records.largest_usual = norms[0]
        self.faults.evidence = Evidence(**evidence)
        self._distrust_suspects()
        for sharded, saved in zip(self._sharded, state.get("rules", []), strict=False):
            sharded.load_state_dict(saved)
        if self.attack is not None and "attack" in state:
            self.attack.load_state_dict(state["attack"])
