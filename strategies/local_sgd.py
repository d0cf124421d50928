"""Local SGD, and one-shot averaging at the end."""

from __future__ import annotations

from datetime import timedelta
from typing import Any, ClassVar, Literal, TypeAlias

from lightning.pytorch import Trainer
from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import expect, expect_one_of, expect_whole
from lightning_sgd._planning.round_costs import advised_periods
from lightning_sgd._run.tail_start import expect_tail_start, num_steps_before_tail
from lightning_sgd.functional.distributed.outer_optimizer import MakeOptimizer, OuterOptimizerName
from lightning_sgd.functional.distributed.quantization import Compression
from lightning_sgd.functional.optim.averaging import RunningMean
from lightning_sgd.strategies._averaging.buffer_means import BufferPolicy
from lightning_sgd.strategies._averaging.choices import Auto, SavedRun, describe_warm_up
from lightning_sgd.strategies._averaging.optimizer_state import OptimizerStatePolicy
from lightning_sgd.strategies._averaging.parameter_averaging import (
    InitialWeights,
    ParameterAveragingStrategy,
    StartMethod,
)
from lightning_sgd.strategies._weights.parameters import OptimizerParameters
from lightning_sgd.strategies._weights.replica_layout import RanksPerReplica

WhatToAverage: TypeAlias = Literal["last", "tail"]

OUTER_PERIOD = 8
"""The automatic period with an outer optimizer, for which the rule for plain averages does not hold."""


@check_arguments
class LocalSGDStrategy(ParameterAveragingStrategy):
    r"""Trains a model on each rank; every ``period`` steps all ranks continue from the mean of their models.

    Between averages, rank i takes H optimizer steps on its own data, then :math:`x_i \leftarrow \frac1n \sum_j x_j`.
    Gradients are not exchanged, so traffic and the number of synchronizations are 1/H of DDP's. With H = 1, SGD with
    momentum and weight decay matches DDP.

    An ``outer_optimizer`` takes the mean displacement since the last average, :math:`z - \frac1n \sum_j x_j`, as its
    gradient at the shared weights z, and all ranks continue from its result. With Nesterov momentum this is DiLoCo.

    The user's module, optimizer, clipping, accumulation and precision stay as they are; clipping sees this rank's
    gradient. Validation, checkpoints and the end of training use the mean of the models. Log metrics that callbacks
    monitor with ``sync_dist=True``, as with DDP.

    Cost per rank: 2(n − 1)/n times the bytes of the parameters (32 bits or more) per average, for n ranks; one copy of
    the parameters in memory, as DDP has, and one more for ``average="tail"``. An outer optimizer keeps one more copy
    and its state, and compression 1 + 1/n copies of error feedback. Without an outer optimizer, compression keeps
    one more copy. Saving between rounds adds two or three.

    A resumed run keeps what the checkpoint's run has chosen for the arguments that are ``auto``.

    Call :meth:`mark_loaded` if you write new weights during training.

    Logged every ``log_every_n_steps`` steps, where a step is a batch that ends with an optimizer update:

    =================================  ===============================================================
    Key                                Meaning, for the logging rank
    =================================  ===============================================================
    ``comm/bytes_per_step``            bytes sent per step
    ``comm/messages_per_step``         messages sent to other ranks per step
    ``comm/blocked_seconds_per_step``  seconds spent waiting for communication per step
    ``comm/peak_bytes``                largest number of bytes sent in one step of the logging interval
    ``comm/lr_factor``                 measured factor of ``lr_compensation``, the largest of all optimizers
    =================================  ===============================================================

    Args:
        period: Optimizer steps between averages [H], or a mapping from start step to period, such as
            ``{0: 1, 1000: 8}``. Null averages once, at the end. ``auto`` is 4 for up to four replicas, falls to 1 for
            more than 16, and is 8 with an outer optimizer; it is at least ``fragments``.
        warmup_steps: Number of initial steps that average gradients, as in DDP, instead of models.
        average: What to average when ``period`` is null: each rank's ``last`` model, or its ``tail`` average from
            ``tail_start`` on.
        tail_start: Start of the tail, as a step or a fraction of all steps.
        buffers: What happens to buffers when models are averaged. ``auto`` averages normalization statistics, keeps
            non-persistent buffers local, and copies the others from rank 0. Or treat all alike: ``average`` them, keep
            them ``local``, or copy from ``rank0``. Large ones skip some compressed rounds.
        optimizer_state: What happens to each rank's optimizer state when models are averaged during training: ``match``
            the rows and columns of Adam's second moments every 16 steps, ``keep`` it, ``reset`` it, or ``average`` it
            too. ``auto`` matches them if there is a period.
        initial_weights: ``broadcast`` the weights of rank 0, or only ``verify`` that they match on all ranks.
            Verifying saves the traffic, and requires the same seed on all.
        sigterm_every_n_batches: Optimizer steps between reports that let all ranks stop within two intervals of a
            SIGTERM; by default 8 if rounds are over 16 steps apart, else none. With 0, each rank stops alone.
        process_group_backend: As in ``DDPStrategy``; defaults to NCCL on GPUs and gloo elsewhere.
        timeout: How long a rank waits for the others before raising an error.
        start_method: How processes are started on one machine; ``popen`` for scripts, ``fork`` for notebooks.
        outer_optimizer: Continue from the ``average`` itself, or from a step of ``nesterov`` or ``adam`` along the mean
            displacement; or the class of any optimizer, with its settings.
        outer_lr: Learning rate of ``nesterov`` or ``adam``; null for 0.7 and 0.01.
        fragments: Number of fragments to split the weights into. Each is averaged every ``period`` steps, staggered
            so that a step sends at most one.
        ranks_per_replica: Number of consecutive ranks that form a replica, or ``node`` for all of a machine. They
            average gradients in every step, or shard the model with FSDP2, and the method runs between replicas.
        compression: Send each round's displacement as ``bf16``, or as ``int8``, ``int4``, ``int2`` or ``int1`` in
            blocks of 256, with error feedback. Null sends 32 bits per weight.
        save_distributed_checkpoint: Save a folder in which each rank writes its own part, instead of gathering one
            file on rank 0. Requires a file system that all ranks share.
        drift_correction: For data that differs between ranks: add to each gradient the difference between the mean
            gradient of all ranks and of this rank in the last round (control variates, as in SCAFFOLD). It is
            exchanged in int4, and takes 8 bytes of memory per parameter. ``auto`` turns it on once the gradients show
            that the data differs, unless there is an outer optimizer.
        lr_compensation: Keep a learning rate that was tuned for DDP: lengthen the steps of an optimizer that normalizes
            them, such as Adam, by as much as averaging shortens them, at most √n times for n replicas. Schedulers,
            loggers and decoupled weight decay are not affected. ``auto`` turns it on if there is a period and no outer
            optimizer.

    Raises:
        ValueError: If an argument is out of range, or arguments contradict each other.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> trainer = Trainer(strategy=LocalSGDStrategy(period=8), accelerator="cpu", devices=2, logger=False)

    Reference:
        Sebastian U. Stich. Local SGD Converges Fast and Communicates Little. ICLR 2019.
        Prateek Jain, Sham M. Kakade, Rahul Kidambi, Praneeth Netrapalli, Aaron Sidford. Parallelizing Stochastic
        Gradient Descent for Least Squares Regression. JMLR 18, 2018 (one-shot averaging of tails).
    """

    own_keys = ("tails",)

    metric_keys: ClassVar[tuple[str, ...]] = (
        "comm/bytes_per_step",
        "comm/messages_per_step",
        "comm/blocked_seconds_per_step",
        "comm/peak_bytes",
        "comm/lr_factor",
    )

    def __init__(
        self,
        period: int | dict[int, int] | Auto | None = "auto",
        warmup_steps: int = 0,
        average: WhatToAverage = "last",
        tail_start: int | float = 0.5,
        buffers: BufferPolicy = "auto",
        optimizer_state: OptimizerStatePolicy | Auto = "auto",
        initial_weights: InitialWeights = "broadcast",
        sigterm_every_n_batches: int | None = None,
        process_group_backend: str | None = None,
        timeout: timedelta = timedelta(minutes=30),
        start_method: StartMethod = "popen",
        outer_optimizer: OuterOptimizerName | MakeOptimizer = "average",
        outer_lr: float | None = None,
        fragments: int = 1,
        ranks_per_replica: RanksPerReplica = 1,
        compression: Compression | None = None,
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
        expect_one_of(average, WhatToAverage, "average", "The default is 'last'.")
        if period == "auto":
            self._automatic.add("period")
            period = max(OUTER_PERIOD, fragments)  # until the number of replicas is known
        self._set_rounds(period, outer_optimizer, outer_lr, fragments, compression)
        self._expect_period()
        self.outer_optimizer = outer_optimizer
        self.average_of = average
        expect_whole(warmup_steps, 0, "warmup_steps", "The default is 0.")
        remedy = "Set period to null, or average to 'last'."
        expect(
            average == "last" or period is None, "average", "'last' with a period", average, remedy
        )
        expect_tail_start(tail_start, "tail_start")
        self.warmup_steps = warmup_steps
        self.tail_start = tail_start
        self._first_step_of_tail = 0
        self._tails: list[RunningMean] = []

    def _choose(self, saved: SavedRun | None) -> None:
        if "period" in self._automatic:
            self._set_period(max(self._automatic_period(saved), self.fragments))
        super()._choose(saved)

    def _automatic_period(self, saved: SavedRun | None) -> int:
        advised, longest = advised_periods(self.num_replicas)
        if saved is None or saved.choices.get("period") is None:
            return advised if self.make_outer is None else OUTER_PERIOD
        saved_period: int = saved.choices["period"]
        # On more replicas than before, the saved period may be too long.
        has_grown = self.make_outer is None and self.num_replicas > saved.num_replicas
        if has_grown and saved_period > longest:
            return advised
        return saved_period

    def _choices(self) -> dict[str, Any]:
        period = self.period if isinstance(self.period, int) else None
        return super()._choices() | {"period": period}

    def describe(self) -> str:
        """Describe when models are averaged."""
        begin = describe_warm_up(self.warmup_steps)
        if self.period is not None:
            return f"{begin}{self._describe_rounds()}{self._describe_drift()}"
        if self.average_of == "last":
            return f"{begin}averaged once, as models, at the end"
        return f"{begin}averaged once, as tails from step {self._first_step_of_tail}, at the end"

    def describe_alone(self) -> str:
        """Describe what also applies on a single rank: the outer optimizer or the tail average."""
        acts = self.make_outer is not None or self.average_of == "tail"
        return self.describe() if acts else ""

    def first_effect(self, trainer: Trainer) -> tuple[float, str]:
        """Return the step at which the first round ends, and the argument that controls it."""
        is_idle = self._peers is None and self.make_outer is None
        if is_idle or not isinstance(self.period, int):
            return 0, "period"
        return self.warmup_steps + self.period // self.fragments, "period"

    def begin(self) -> None:
        """Create the replicas, and let the tail averages follow their trainable parameters."""
        super().begin()
        self._tails = []
        for replica in self.replicas:
            replica.on_change.append(self._carry_over)

    @property
    def _overwrites_weights(self) -> bool:
        return super()._overwrites_weights and self.period is not None

    @property
    def _combines_state(self) -> bool:
        is_plain = self.make_outer is None and self.fragments == 1
        return is_plain and self.state_policy in ("reset", "average")

    @property
    def _has_state(self) -> bool:
        return super()._has_state or self.average_of == "tail"

    @property
    def _distorts_edits(self) -> bool:
        return super()._distorts_edits or self.average_of == "tail"

    def _carry_over(self, replica: OptimizerParameters, before: list[Tensor]) -> None:
        if self._tails:
            self._tails[replica.index].carry_over(before, replica.tensors)

    def on_train_start(self) -> None:
        """Compute where the tail begins; only now the length of the training is known."""
        if self.average_of == "tail":
            self._first_step_of_tail = num_steps_before_tail(
                self._trainer, self.tail_start, "tail_start"
            )
        super().on_train_start()

    def after_step(self, replica: OptimizerParameters) -> None:
        """Average models if a period has ended, and update the tail."""
        super().after_step(replica)
        if self.average_of == "tail" and replica.num_steps > self._first_step_of_tail:
            self._tail(replica).update(replica.tensors)

    def model_to_average(self, replica: OptimizerParameters) -> list[Tensor] | None:
        """Return the mean of this rank's models since the tail began."""
        if self.average_of != "tail" or replica.num_steps <= self._first_step_of_tail:
            return None
        return self._tail(replica).values

    def own_metrics(self) -> dict[str, float]:
        """Return the peak bytes sent in one step since the last logged step, and the factor on the learning rate."""
        return self._peak_bytes.take() | self._compensation.metrics()

    def own_state(self) -> dict[str, Any]:
        """Return the tails, the error feedback and the control variates."""
        tails = [tail.state_dict() for tail in self._tails]
        return {"tails": tails, **super().own_state()}

    def load_own_state(self, state: dict[str, Any]) -> None:
        """Restore :meth:`own_state`."""
        super().load_own_state(state)
        self._tails = []
        for replica, saved in zip(self.replicas, state["tails"], strict=False):
            self._tail(replica).load_state_dict(saved)

    def _tail(self, replica: OptimizerParameters) -> RunningMean:
        if not self._tails:
            self._tails = [RunningMean(each.tensors) for each in self.replicas]
        return self._tails[replica.index]
