"""Local SGD and DiLoCo between separate jobs, which continue when one of them is lost."""

from __future__ import annotations

import atexit
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any, ClassVar, Literal, TypeAlias

import torch
import torch.distributed as dist
from lightning.pytorch import Trainer
from lightning.pytorch.trainer.states import TrainerFn
from lightning.pytorch.utilities.exceptions import SIGTERMException
from rich.filesize import decimal
from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import expect, expect_one_of, warn_at_user_line
from lightning_sgd._lightning.checkpoints import (
    CheckpointPath,
    guard_model_checkpoints,
    space_requeue_versions,
)
from lightning_sgd._lightning.loops import skips_backward
from lightning_sgd._lightning.modules import attached_trainer
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._lightning.signals import EXIT_CODE, sigterm_exception
from lightning_sgd._run.finding import Finding
from lightning_sgd._run.log import logger_names
from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd._tensors.batches import tensors_in
from lightning_sgd.functional.distributed.outer_optimizer import MakeOptimizer, OuterOptimizerName
from lightning_sgd.functional.distributed.quantization import Compression
from lightning_sgd.functional.distributed.traffic import Traffic
from lightning_sgd.strategies._averaging.choices import Auto, SavedRun
from lightning_sgd.strategies._averaging.parameter_averaging import (
    ParameterAveragingStrategy,
    StartMethod,
)
from lightning_sgd.strategies._averaging.rounds import Rounds
from lightning_sgd.strategies._averaging.shortening_meter import StartSums
from lightning_sgd.strategies._checkpoints.contents import KEY
from lightning_sgd.strategies._checkpoints.saved_weights import SavedWeights
from lightning_sgd.strategies._comm.fingerprints import checksums, short_hash
from lightning_sgd.strategies._weights.parameters import OptimizerParameters
from lightning_sgd.strategies.elastic_local_sgd import settings
from lightning_sgd.strategies.elastic_local_sgd.coordinator import Coordinator
from lightning_sgd.strategies.elastic_local_sgd.link import Link
from lightning_sgd.strategies.elastic_local_sgd.meetings import Meetings
from lightning_sgd.strategies.elastic_local_sgd.rounds import CommittedModel

ElasticBuffers: TypeAlias = Literal["auto", "average", "local"]


@check_arguments
class ElasticLocalSGDStrategy(ParameterAveragingStrategy):
    r"""Runs Local SGD or DiLoCo between separate jobs, which continue when one of them dies, stalls or is cut off.

    Each replica is its own Lightning job. Its ranks average their gradients in every step, or shard the model with
    FSDP2. Every ``period`` steps, torchft's lighthouse forms a quorum Q of the live replicas, which continue from
    :math:`\frac1{|Q|} \sum_{j \in Q} x_j`, or from a step of the outer optimizer as in ``LocalSGDStrategy``. A round
    that is interrupted changes nothing, and is repeated with the next quorum.

    A replica that starts late, restarts, falls behind or has weights that are not finite receives the training state
    of a live peer while the others train, and continues at their epoch and batch of its own data shard. Validation and
    checkpoints use the weights of the last committed round, so they never wait for another replica. Every replica
    validates on all validation data, and writes its own logs and checkpoints. Requires one optimizer, and the extra
    ``elastic``.

    Cost per replica: the traffic of ``LocalSGDStrategy``, over gloo; two copies of the trainable parameters in memory,
    one more during validation, and the state of the outer optimizer. A recovery sends the trainable parameters and the
    states of both optimizers, and its source keeps a copy of the inner optimizer's state in host memory meanwhile.

    Call :meth:`mark_loaded` if you write new weights during training.

    Logged every ``log_every_n_steps`` steps:

    =================================  ==================================================================
    Key                                Meaning, for rank 0 of the logging replica
    =================================  ==================================================================
    ``comm/bytes_per_step``            bytes sent to other replicas per step, recoveries included
    ``comm/messages_per_step``         messages sent to other replicas per step
    ``comm/blocked_seconds_per_step``  seconds spent waiting for quorums and exchanges per step
    ``comm/lr_factor``                 measured factor of ``lr_compensation``
    ``elastic/replicas``               replicas in the last committed round
    ``elastic/failed_attempts``        exchanges that were interrupted since this replica started
    ``elastic/committed_fraction``     fraction of the steps of all ``num_replicas`` that rounds committed
    =================================  ==================================================================

    Args:
        period: Optimizer steps between averages [H], or a mapping from start step to period, such as
            ``{0: 1, 1000: 8}``.
        lighthouse: URL of ``torchft_lighthouse``, such as ``http://host:29510``. Defaults to ``TORCHFT_LIGHTHOUSE``.
        replica_id: Index of this replica and of its data shard, from 0. Defaults to ``REPLICA_GROUP_ID``.
        num_replicas: Number of replicas and data shards; 1 needs no lighthouse. Defaults to ``NUM_REPLICA_GROUPS``.
        min_replicas: Fewest replicas that may commit a round. Defaults to a majority.
        outer_optimizer: Continue from the ``average`` itself, or from a step of ``nesterov`` or ``adam`` along the mean
            displacement; or the class of any optimizer, with its settings.
        outer_lr: Learning rate of ``nesterov`` or ``adam``; null for 0.7 and 0.01.
        fragments: Number of fragments to split the weights into. Each is averaged every ``period`` steps, staggered
            so that a step sends at most one.
        compression: Send each round's displacement as ``bf16``, or as ``int8``, ``int4``, ``int2`` or ``int1`` in
            blocks of 256, with error feedback. Null sends 32 bits per weight.
        buffers: ``auto`` averages normalization statistics, keeps non-persistent buffers local, and copies the others
            from the first replica of each round. Or treat all alike: ``average`` them, or keep them ``local``.
        timeout: How long a replica tries to commit a round before it saves a checkpoint and raises an error. It must
            exceed the duration of a round, for which a joining replica waits.
        exchange_timeout: How long a connection between replicas may make no progress. It doubles whenever it expires
            although no replica was lost, and halves again after a fast exchange.
        startup_timeout: How long a new run waits for all replicas before it starts with ``min_replicas``.
        address: IP address at which other replicas reach this host. Defaults to the one that routes to the lighthouse.
        sigterm_every_n_batches: With 0, each rank stops alone on SIGTERM; otherwise its replica stops together.
        process_group_backend: Backend between the ranks of this replica; defaults to NCCL on GPUs and gloo elsewhere.
        start_method: How this replica's processes are started; ``popen`` for scripts, ``fork`` for notebooks.
        save_distributed_checkpoint: Save a folder in which each rank of this replica writes its own part, instead of
            gathering one file on its rank 0.
        lr_compensation: Keep a learning rate that was tuned for DDP: lengthen the steps of an optimizer that normalizes
            them, such as Adam, by as much as averaging shortens them, at most √n times for n replicas. Schedulers,
            loggers and decoupled weight decay are not affected. ``auto`` turns it on if there is no outer optimizer.
            A replica that resumes or recovers keeps the choice of the checkpoint or of its peer.

    Raises:
        ValueError: If an argument is out of range, or arguments contradict each other.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> strategy = ElasticLocalSGDStrategy(32, "http://localhost:29510", replica_id=0, num_replicas=3)
        >>> trainer = Trainer(strategy=strategy, accelerator="cpu", logger=False)

    Reference:
        Arthur Douillard et al. DiLoCo: Distributed Low-Communication Training of Language Models. 2023.
    """

    metric_keys: ClassVar[tuple[str, ...]] = (
        *ParameterAveragingStrategy.metric_keys,
        "comm/lr_factor",
        "elastic/replicas",
        "elastic/failed_attempts",
        "elastic/committed_fraction",
    )

    averaged_model: CommittedModel | None
    replicas_are_jobs = True

    def __init__(
        self,
        period: int | dict[int, int] = 8,
        lighthouse: str | None = None,
        replica_id: int | None = None,
        num_replicas: int | None = None,
        min_replicas: int | None = None,
        outer_optimizer: OuterOptimizerName | MakeOptimizer = "average",
        outer_lr: float | None = None,
        fragments: int = 1,
        compression: Compression | None = None,
        buffers: ElasticBuffers = "auto",
        timeout: timedelta = timedelta(minutes=30),
        exchange_timeout: timedelta = timedelta(seconds=5),
        startup_timeout: timedelta = timedelta(minutes=1),
        address: str | None = None,
        sigterm_every_n_batches: int = 1,
        process_group_backend: str | None = None,
        start_method: StartMethod = "popen",
        save_distributed_checkpoint: bool = False,
        *,
        lr_compensation: bool | Auto = "auto",
    ) -> None:
        expect_one_of(buffers, ElasticBuffers, "buffers", "The default is 'auto'.")
        super().__init__(
            buffers=buffers,
            optimizer_state="keep",
            lr_compensation=lr_compensation,
            initial_weights="broadcast",
            sigterm_every_n_batches=sigterm_every_n_batches,
            process_group_backend=process_group_backend,
            timeout=timeout,
            start_method=start_method,
            ranks_per_replica="node",
        )
        self._set_checkpoint_format(save_distributed_checkpoint)
        remedy = "Replicas join and recover in rounds."
        expect(period is not None, "period", "a number of steps", period, remedy)
        self._set_rounds(period, outer_optimizer, outer_lr, fragments, compression)
        self.outer_optimizer = outer_optimizer
        self._given: dict[str, Any] = {
            "lighthouse": lighthouse,
            "replica_id": replica_id,
            "num_replicas": num_replicas,
            "min_replicas": min_replicas,
            "timeout": timeout,
            "exchange_timeout": exchange_timeout,
            "startup_timeout": startup_timeout,
            "address": address,
        }
        settings.check_membership(self._given)
        self._membership: settings.Membership | None = None
        self._coordinator: Coordinator | None = None
        self._patches = Patches()
        self._resumed_from: tuple[CheckpointPath, bool | None] | None = None
        self._validated_rounds = 0

    @property
    def replica_id(self) -> int:
        """Index of this replica; the environment is read when ``fit`` starts."""
        return self._membership.replica_id if self._membership else self._given["replica_id"] or 0

    @property
    def num_replicas(self) -> int:
        """Number of replicas and of data shards, live or not."""
        membership = self._membership
        return membership.num_replicas if membership else self._given["num_replicas"] or 1

    @property
    def events(self) -> list[dict[str, Any]]:
        """Joins and losses, oldest first, each with ``time``, ``step``, ``replica``, ``kind`` and ``text``."""
        return [] if self._coordinator is None else list(self._coordinator.events.entries)

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        """Shards training data among the ranks of all replicas, and other data among those of this one."""
        size = self._replica_size
        rank = self.global_rank
        if self._membership is None or not self._trainer.training:
            return {"num_replicas": size, "rank": rank}
        return {"num_replicas": self.num_replicas * size, "rank": self.replica_id * size + rank}

    @property
    def traffic(self) -> Traffic | None:
        """Bytes, messages and seconds of this rank since the start of the training."""
        return None if self.averaged_model is None else self.averaged_model.link.traffic

    def describe(self) -> str:
        """Describe when models are averaged."""
        return self._describe_rounds()

    def first_effect(self, trainer: Trainer) -> tuple[float, str]:
        """Return the step at which the first round ends, and the argument that controls it."""
        return self.period // self.fragments if isinstance(self.period, int) else 0, "period"

    # Set-up.

    def setup_environment(self) -> None:
        """Find this replica's place in the job before data is sharded or anything is written."""
        if self._trainer.state.fn == TrainerFn.FITTING:
            self._membership = settings.resolve_membership(self._given)
            if self.num_replicas > 1:
                settings.separate_outputs(self._trainer, self.replica_id)
        super().setup_environment()

    def _continues(self, saved: SavedRun) -> bool:
        return "replica_id" in saved.shared

    def setup_distributed(self) -> None:
        """Connect the ranks of this replica. A single one gets no ``TCPStore``, which listens on every interface."""
        if self._replica_size == 1 and not dist.is_initialized():
            gpu = self.root_device if self.root_device.type == "cuda" else None
            backend = self.process_group_backend or dist.get_default_backend_for_device(
                gpu or "cpu"
            )
            store = dist.HashStore()  # type: ignore[attr-defined]  # public, but not in its `__all__`
            # Without `device_id`, NCCL takes the GPU that has the number of the rank.
            dist.init_process_group(
                backend, store=store, rank=0, world_size=1, timeout=self._timeout, device_id=gpu
            )
            atexit.register(_destroy_process_group)
        super().setup_distributed()

    def make_averaged_model(self) -> CommittedModel:
        """Create the rounds and the link to the other replicas, which connects after the first step."""
        settings.check_module(self._trainer, self.optimizers)
        traffic = Traffic() if self.exchange is None else self.exchange.traffic
        link = Link(self._layout.inside, self._layout.is_sharded, traffic)
        return CommittedModel(
            self.exchange,
            link,
            self._module,
            self.optimizers[0],
            self._round_settings(),
            self.buffer_policy,
        )

    def _make_rounds(self) -> Rounds:
        return self._committed.rounds

    @property
    def _start_sums(self) -> StartSums | None:
        return self._committed.link.start_sums if self.num_replicas > 1 else None

    def begin(self) -> None:
        """Reset everything for a new run."""
        super().begin()
        assert self._membership is not None
        self._validated_rounds = 0
        due = partial(self._due_fragment, self.replicas[0])
        self._coordinator = Coordinator(
            self._trainer, self._membership, self._committed, due, self._is_signalled
        )
        self._meetings = Meetings(
            self._trainer, self.replica_id, self._layout, self._coordinator, self._committed
        )
        # A recovery brings the peer's automatic choice.
        is_automatic = "lr_compensation" in self._automatic
        sharding = ", sharded" if self._layout.is_sharded else ""
        shared = {
            "num_replicas": self.num_replicas,
            "min_replicas": self._membership.min_replicas,
            "ranks per replica": f"{self._replica_size}{sharding}",
            "period": self.period if isinstance(self.period, int) else self.schedule.table,
            "outer_optimizer": "average",
            "fragments": self.fragments,
            "compression": self.compression,
            "lr_compensation": "auto" if is_automatic else self.lr_compensation,
            "buffers": self.buffer_policy,
        } | settings.describe_run(self._trainer, self.optimizers[0])
        if self.make_outer is not None:
            outer = self.make_outer([torch.zeros(1, requires_grad=True)])
            shared |= settings.describe_object("outer_optimizer", outer, outer.defaults)
        self._coordinator.settings = {key: str(value) for key, value in shared.items()}

    def on_train_start(self) -> None:
        """Check the data shards, and note the weights that this replica starts from."""
        trainer = self._trainer
        coordinator = self._running
        settings.check_samplers(trainer, self.distributed_sampler_kwargs)
        if not trainer.reload_dataloaders_every_n_epochs:  # type: ignore[attr-defined]  # set by a connector
            coordinator.settings["batches per epoch"] = str(trainer.num_training_batches)
        if coordinator.history is None:
            # Replicas that start from other weights or parameter groups receive those of one of them.
            groups = [
                (len(group["params"]), settings.describe_object("group", group, group))
                for group in self.optimizers[0].param_groups
            ]
            coordinator.history = short_hash(
                f"{self._meetings.checksum(with_buffers=False)} {groups}".encode()
            )
        loop = trainer.fit_loop.epoch_loop
        self._patches.wrap(loop, "on_advance_end", self._end_batch)
        self._patches.wrap(loop.val_loop, "run", self._validate)
        space_requeue_versions(self._patches, trainer, self.replica_id, self.num_replicas)
        guard_model_checkpoints(self._patches, trainer, self._may_save)
        super().on_train_start()

    def _introduction(self) -> MessageLike:
        ranks = "" if self.world_size == 1 else f" with {self.world_size} ranks"
        size = decimal(self.replicas[0].num_bytes)
        what = f"replica {self.replica_id} of {self.num_replicas}{ranks}, " + detail(
            f"{size} of parameters, "
        )
        logs = detail(f"; logs {self.logs} ({logger_names(self._trainer)})")
        return what + self.describe() + logs + self._compensation.describe()

    # Training.

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        """Note the first batch, by which replicas notice that they read the same data."""
        super().on_train_batch_start(batch, batch_idx)
        if not self._running.has_joined and (tensors := list(tensors_in(batch).values())):
            dense = [tensor for tensor in tensors if not (tensor.is_sparse or tensor.is_nested)]
            self._running.first_batch = short_hash(str(checksums(dense)).encode())

    def before_step(self, replica: OptimizerParameters) -> None:
        """Average the gradients inside this replica."""
        super().before_step(replica)
        self._committed.begin_step()
        self._meetings.begin_step()

    def _begin_origins(self, replica: OptimizerParameters, new: list[Tensor]) -> None:
        """Let replicas whose hooks have given them different origins receive the state of one of them."""
        self._rounds.begin_step(replica)
        if not replica.num_steps:
            self._extend_history(new)

    def _extend_history(self, params: list[Tensor]) -> None:
        coordinator = self._running
        weights = self._committed.checksums(params)
        coordinator.history = short_hash(f"{coordinator.history} {weights}".encode())

    def restart(self, reloaded: list[Tensor]) -> None:
        """Start anew from the reloaded weights. Replicas that have others receive the state of one of them."""
        super().restart(reloaded)
        self._committed.committed_buffers = {}
        self._running.recovery.cancel()
        self._extend_history(reloaded)

    def after_step(self, replica: OptimizerParameters) -> None:
        """Meet the other replicas after the first step, after each period, and after the last step."""
        if self._due_fragment(replica) is not None:
            self._meetings.meet("round")
        elif not self._running.has_joined:
            self._meetings.meet("join")
        self._meetings.end_after_last_step()

    def is_empty_step(self, replica: OptimizerParameters) -> bool:
        """Recognize only what all replicas do alike, since they cannot ask each other."""
        return skips_backward(self._trainer)

    def after_empty_step(self, replica: OptimizerParameters) -> None:
        """Take the final average even so, if this step is the last."""
        super().after_empty_step(replica)
        self._meetings.end_after_last_step()

    def _is_signalled(self) -> bool:
        stop = self.shared_stop
        return self._trainer.received_sigterm or (stop is not None and stop.is_signalled)

    def _end_batch(self, original: Callable[..., None], *args: Any) -> None:
        trainer = self._trainer
        if self._meetings.has_ended or (trainer.should_stop and trainer.fit_loop.epoch_loop.done):
            self._meetings.average_finally(self.num_replica_steps)  # before the last validation
        original(*args)
        # Only here are the loop's counters those of a finished batch.
        self._meetings.raise_if_timed_out()

    def _validate(self, original: Callable[[], Any]) -> Any:
        rounds = self._running.num_commits
        if (
            rounds == self._validated_rounds
            and not self._meetings.has_ended
            and self.is_global_zero
        ):
            warn_at_user_line(
                "A validation uses the weights of the last round, and there was none since the previous one, so its "
                "metrics do not improve. Lower `period`, or validate less often."
            )
        self._validated_rounds = rounds
        return original()

    def prepare_train_end(self) -> None:
        """Take the final average."""
        self._meetings.average_finally(self.num_replica_steps)

    def finish_without_steps(self) -> None:
        """Take the model that the checkpoint holds, since the other replicas may have left."""
        if self._resumed_from is not None and self._resumed_from[0] == self._trainer.ckpt_path:
            checkpoint = self._checkpoints.load(self._rank, *self._resumed_from, is_averaged=True)
            self._module.on_load_checkpoint(checkpoint)
            self.load_model_state_dict(checkpoint, strict=self._module.strict_loading)
        self._committed.is_closed = True

    def on_train_end(self) -> None:
        """Leave the same weights in all replicas."""
        self._layout.reshard(self._module)
        self._committed.continue_from_edits(self._running.anywhere)
        if not self._meetings.average_finally(self.num_replica_steps):
            self._meetings.raise_if_timed_out()
            raise sigterm_exception(self._trainer)
        self.finalize()
        self._meetings.leave()
        super().on_train_end()

    def own_metrics(self) -> dict[str, float]:
        """Return the size of the quorum, the failed attempts, and the fraction of steps that were committed."""
        return {
            "elastic/replicas": float(len(self._running.events.members) or 1),
            "elastic/failed_attempts": float(self._running.num_failures),
            "elastic/committed_fraction": self._running.committed.fraction,
        } | self._compensation.metrics()

    def _make_findings(self) -> list[Finding]:
        coordinator = self._running
        traffic = self._committed.link.traffic
        num_lost = sum(event["kind"] == "lost" for event in self.events)
        finding = Finding(
            severity="info",
            code="traffic",
            summary=(
                f"{self.num_replica_steps} steps{self._traffic_log.pace()}; replicas lost: {num_lost}; "
                f"{coordinator.committed.fraction:.0%} of all replicas' steps were committed."
            ),
            details=(
                f"The run had {coordinator.num_commits} rounds; replica {self.replica_id} sent "
                f"{decimal(round(traffic.num_bytes))} and waited {traffic.seconds:.2f} s."
            ),
            values={"bytes_sent": traffic.num_bytes, "replicas_lost": num_lost},
        )
        return [finding]

    def on_exception(self, exception: BaseException) -> None:
        """Exit with 143 on SIGTERM also in a replica of one rank, so that a restart loop does not take it for done."""
        if is_instance(exception, SIGTERMException):
            exception.code = EXIT_CODE
        super().on_exception(exception)

    def teardown(self) -> None:
        """Leave the job."""
        self._patches.remove()
        if self._coordinator is not None:
            self._coordinator.close()
        super().teardown()

    # Checkpoints.

    def save_checkpoint(
        self, checkpoint: dict[str, Any], filepath: CheckpointPath, storage_options: Any = None
    ) -> None:
        """Write the last round's model and this replica's state, unless its weights are not finite."""
        is_training = self.averaged_model is not None and self._committed.is_diverged
        # A dictionary that the user has made may be saved by rank 0 alone. After a timeout the file is new, and the
        # replica that resumes from it recovers from a peer.
        is_checked = is_training and self._checkpoints.written.state
        if not is_checked or self._meetings.timed_out is not None or self._may_save():
            super().save_checkpoint(checkpoint, filepath, storage_options)
        self._checkpoints.written = SavedWeights({})

    def _may_save(self) -> bool:
        """Tell whether a checkpoint could be resumed from, so that it may replace an earlier one."""
        self._layout.reshard(self._module)
        has_nan = not self._committed.is_finite()
        if not self.has_failed_rank:
            has_nan = self._running.anywhere(has_nan)
        if has_nan and self.is_global_zero:
            warn_at_user_line(
                f"The weights of replica {self.replica_id} are not finite. Earlier checkpoints are kept, "
                "and none is saved until the replica has recovered."
            )
        return not has_nan

    def load_checkpoint(
        self, checkpoint_path: CheckpointPath, weights_only: bool | None = None
    ) -> dict[str, Any]:
        """Read a checkpoint of any replica, but do not take over the files of another, which this one would delete."""
        checkpoint = super().load_checkpoint(checkpoint_path, weights_only)
        if checkpoint_path == getattr(attached_trainer(self.lightning_module), "ckpt_path", None):
            self._resumed_from = checkpoint_path, weights_only
        writer = checkpoint.get(KEY, {}).get("shared", {}).get("replica_id", self.replica_id)
        if writer != self.replica_id:
            for callback in self._trainer.checkpoint_callbacks:
                checkpoint["callbacks"].pop(callback.state_key, None)
        return checkpoint

    def shared_state(self) -> dict[str, Any]:
        """Add the committed buffers, and the counts and history of the rounds."""
        state = super().shared_state() | self._running.state_dict()
        buffers = dict(self._committed.committed_buffers)
        return state | {"buffers": buffers, "replica_id": self.replica_id}

    def load_shared_state(self, state: dict[str, Any]) -> None:
        """Restore :meth:`shared_state`, or the outer state of ``LocalSGDStrategy``."""
        self._committed.reset(state.get("buffers", {}))
        super().load_shared_state(state)
        self._running.load_state_dict(state)

    @property
    def _saved_copies(self) -> tuple[int, int]:
        return 1, 1

    @property
    def _replica_size(self) -> int:
        return self.num_nodes * self.num_processes

    @property
    def _needs_peers(self) -> bool:
        return False

    @property
    def _committed(self) -> CommittedModel:
        assert self.averaged_model is not None
        return self.averaged_model

    @property
    def _running(self) -> Coordinator:
        assert self._coordinator is not None
        return self._coordinator


def _destroy_process_group() -> None:
    if dist.is_initialized():
        dist.destroy_process_group()
