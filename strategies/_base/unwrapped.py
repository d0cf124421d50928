"""The base of strategies that leave the module unwrapped and communicate outside of forward and backward pass.

A method implements the hooks below. "Ranks" says whether all ranks call a hook together, so that it may communicate.

=======================================  ===========================================================  =====
Hook                                     When                                                         Ranks
=======================================  ===========================================================  =====
``begin``                                the optimizers exist                                         all
``describe``                             the start message is written                                 each
``before_step``                          gradients are complete, scaled and unclipped                 all
``after_step``                           the optimizer has stepped                                    all
``own_metrics``                          metrics are logged                                           all
``own_state``, ``load_own_state``        a checkpoint is written, or read on the same ranks           all
``shared_state``, ``load_shared_state``  a checkpoint is written, or read on any number of ranks      all
=======================================  ===========================================================  =====

The other hooks describe a family of methods, and are implemented by ``ParameterAveragingStrategy`` and
``EqualReplicasStrategy``.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from functools import cached_property
from itertools import count
from typing import TYPE_CHECKING, Any, ClassVar, Literal, TypeAlias

import torch
import torch.distributed as dist
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.strategies import DDPStrategy, Strategy
from lightning.pytorch.trainer.states import TrainerFn
from lightning.pytorch.utilities.model_helpers import is_overridden
from torch import Tensor
from torch.optim import Optimizer

from lightning_sgd._inputs.validation import (
    Words,
    expect,
    expect_one_of,
    expect_switch,
    expect_whole,
    warn_no_effect,
)
from lightning_sgd._lightning.checkpoints import CheckpointPath
from lightning_sgd._lightning.launchers import ProgressLauncher
from lightning_sgd._lightning.model_parallel import materialize, set_device_mesh
from lightning_sgd._lightning.modules import attached_trainer
from lightning_sgd._run.checks import check_data_loader, check_folders
from lightning_sgd._run.log import announce
from lightning_sgd._run.preflight import preflight
from lightning_sgd._tensors.shards import free_gathered_weights
from lightning_sgd.functional.distributed.traffic import Traffic
from lightning_sgd.optimizers._frozen import drop_stale_gradients, note_applied_gradients
from lightning_sgd.strategies._base.agreement import (
    broadcast_weights,
    verify_equal_layouts,
    verify_equal_weights,
)
from lightning_sgd.strategies._base.checkpoint_files import agree_on_loading
from lightning_sgd.strategies._base.checkpoints.memory import warn_unless_it_fits
from lightning_sgd.strategies._base.checkpoints.placement import sharded_for
from lightning_sgd.strategies._base.common_model import CommonModel
from lightning_sgd.strategies._base.gradient_hooks import LocalGradientCheck
from lightning_sgd.strategies._base.preemption import SharedStop
from lightning_sgd.strategies._base.rank_checkpoints import RankCheckpoints
from lightning_sgd.strategies._base.replica import Replica
from lightning_sgd.strategies._base.replica_layout import (
    BETWEEN,
    INSIDE,
    RanksPerReplica,
    expect_ranks_per_replica,
    has_shards,
    make_mesh,
    refuse_other_shards,
    replica_size,
)
from lightning_sgd.strategies._base.requirements import (
    ONE_GRADIENT,
    refuse_gloo_on_devices,
    refuse_unsupported,
)
from lightning_sgd.strategies._base.saved_weights import SavedWeights
from lightning_sgd.strategies._base.traffic_log import TrafficLog
from lightning_sgd.strategies._comm.collectives import Collectives
from lightning_sgd.strategies._comm.failures import ExchangeError, is_failed_exchange
from lightning_sgd.strategies._comm.groups import retire_groups
from lightning_sgd.strategies._comm.objects import broadcast
from lightning_sgd.strategies._comm.replica_groups import ReplicaGroup

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

StartMethod: TypeAlias = Literal["popen", "spawn", "fork", "forkserver"]
InitialWeights: TypeAlias = Literal["broadcast", "verify"]


class UnwrappedStrategy(DDPStrategy, ABC):
    """Trains the module as it is, without DDP's wrapper.

    This class owns what does not depend on what is exchanged: equal weights at the start, the common model for
    evaluation, start and end messages, metrics of the traffic, and failing ranks. The module's docstring lists the
    hooks of a subclass.

    Args:
        initial_weights: ``broadcast`` those of rank 0, or ``verify`` that all ranks have the same.
        sigterm_every_n_batches: How often all ranks agree whether to stop on SIGTERM; 0 for never: a rank stops alone.
        process_group_backend: As of ``DDPStrategy``.
        timeout: How long a rank waits for the others before it gives up.
        start_method: How processes are started on one machine.
        ranks_per_replica: How many consecutive ranks form a replica.
    """

    in_background = False
    """Whether a subclass communicates while it computes, which takes one more process group."""

    sends_messages: ClassVar[bool] = False
    """Whether a subclass uses point-to-point or all-to-all communication, which gloo offers on the CPU only."""

    _takes_shards: ClassVar[bool] = False
    """Whether a replica may be sharded by FSDP2."""

    against_sync_batchnorm: ClassVar[str]
    """Why batch statistics must not be exchanged in the forward pass, and what to do instead."""

    metric_keys: ClassVar[tuple[str, ...]] = (
        "comm/bytes_per_step",
        "comm/messages_per_step",
        "comm/blocked_seconds_per_step",
    )
    """Every key that is logged."""

    own_keys: tuple[str, ...] = ()
    """Keys of :meth:`own_state`, by which a checkpoint of another strategy is known."""

    keeps_random_states = True
    """Read by the examination before the first step."""

    exchanged: ClassVar[str] = "parameters"
    """What the start message gives the size of."""

    def __init__(
        self,
        *,
        initial_weights: InitialWeights,
        sigterm_every_n_batches: int,
        process_group_backend: str | None,
        timeout: timedelta,
        start_method: StartMethod,
        ranks_per_replica: RanksPerReplica = 1,
    ) -> None:
        expect_ranks_per_replica(ranks_per_replica)
        expect_one_of(initial_weights, InitialWeights, "initial_weights")
        expect_one_of(start_method, StartMethod, "start_method")
        remedy = "For example, pass datetime.timedelta(minutes=30)."
        is_long = isinstance(timeout, timedelta) and timeout > timedelta(0)
        expect(is_long, "timeout", "a timedelta above 0", timeout, remedy)
        super().__init__(
            process_group_backend=process_group_backend, timeout=timeout, start_method=start_method
        )
        remedy = "Use 1 to check after every batch, or 0 to disable the check."
        expect_whole(sigterm_every_n_batches, 0, "sigterm_every_n_batches", remedy)
        self.initial_weights, self.ranks_per_replica = initial_weights, ranks_per_replica
        self._is_sharded = False
        self._mesh: DeviceMesh | None = None
        self._mesh_world: dist.ProcessGroup | None = None
        self._local_gradients: LocalGradientCheck | None = None
        self.sigterm_every_n_batches = sigterm_every_n_batches
        self.exchange: Collectives | None = None
        self._checkpoints = RankCheckpoints(self)
        self.common_model: CommonModel | None = None
        self.shared_stop: SharedStop | None = None
        self._traffic_log = TrafficLog(self)

    # Hooks of a subclass.

    @abstractmethod
    def describe(self) -> str:
        """Describe what is exchanged and when, to continue "2 ranks, 5.2 kB of parameters each, …"."""

    def describe_alone(self) -> str:
        """Describe what still happens on one rank; empty if nothing does."""
        return self.describe()

    @abstractmethod
    def make_common_model(self) -> CommonModel:
        """Create the object that makes one model out of those of all ranks."""

    def before_step(self, replica: Replica) -> None:
        """Process complete gradients before they are unscaled, clipped and used; counts do not include this step."""

    @abstractmethod
    def after_step(self, replica: Replica) -> None:
        """Communicate, or not, after an optimizer step of this rank; counts include this step."""

    def begin(self) -> None:
        """Reset everything for a new training."""
        self._checkpoints.release_random_states()
        self.shared_stop = None
        self._traffic_log = TrafficLog(self)
        if self.exchange is not None:
            self.exchange.traffic = Traffic()
        self.common_model = self.make_common_model()

    def mark_diverged(self) -> None:
        """Expect ranks to differ from now on."""
        if self.common_model is not None:
            self.common_model.mark_diverged()

    def finalize(self) -> None:
        """Leave the common model on every rank."""
        if self.common_model is not None:
            self.common_model.finalize()

    def close(self) -> None:
        """Restore this rank's own model, and communicate no more."""
        if self.common_model is not None:
            self.common_model.close()

    def make_exchange(self) -> Collectives:
        """Create the collectives, and with them process groups."""
        return Collectives(
            self._timeout,
            in_background=self.in_background and not self._needs_peers,
            device=self.root_device,
        )

    def _make_peers(self, group: dist.ProcessGroup, inside: ReplicaGroup | None) -> Collectives:
        """Create the collectives between replicas, if they are not those of all ranks."""
        raise NotImplementedError

    @property
    def _needs_peers(self) -> bool:
        return self._replica_size > 1

    def make_shared_stop(self, exchange: Collectives) -> SharedStop:
        """Create the agreement of all ranks on when to react to signals."""
        return SharedStop(self._trainer, exchange, self.sigterm_every_n_batches)

    def own_metrics(self) -> dict[str, float]:
        """Return further metrics of this rank by key."""
        return {}

    @property
    @abstractmethod
    def replicas(self) -> Sequence[Replica]:
        """What this rank trains, one per optimizer; empty outside of training."""

    @abstractmethod
    def average_over_ranks(
        self, state: Mapping[str, Any], exchange: Collectives
    ) -> Mapping[str, Any]:
        """Average over the ranks a model that a callback put in place, such as weight averaging's.

        Args:
            state: State dictionary of that model on this rank.
            exchange: Connects all ranks, which call this together.
        """

    def start_from_common(self) -> None:
        """Start all ranks from the shared model, because the checkpoint has no per-rank state for them."""

    def own_state(self) -> dict[str, Any]:
        """Return state of this rank: tensors, numbers, strings, lists and dictionaries."""
        return {}

    def load_own_state(self, state: dict[str, Any]) -> None:
        """Restore :meth:`own_state` of this rank."""

    def shared_state(self) -> dict[str, Any]:
        """Return state that is the same on all ranks."""
        return {}

    def load_shared_state(self, state: dict[str, Any]) -> None:
        """Restore :meth:`shared_state`, possibly on another number of ranks."""

    # What callbacks may ask for, see `lightning_sgd._run.protocols`.

    @property
    def traffic(self) -> Traffic | None:
        """Bytes, messages and seconds of this rank since the start of the training; ``None`` on one rank."""
        return None if self.exchange is None else self.exchange.traffic

    @property
    def num_replicas(self) -> int:
        """Number of replicas, between which the method runs."""
        return self.world_size // self._replica_size

    # Set-up.

    @contextmanager
    def tensor_init_context(self, empty_init: bool | None = None) -> Iterator[None]:
        """Create tensors on this rank's device; in larger replicas, where they may not fit, on the CPU or on meta."""
        if self.ranks_per_replica == 1:
            with super().tensor_init_context(empty_init):
                yield
            return
        with (
            torch.device("meta") if empty_init else nullcontext(),
            self.precision_plugin.tensor_init_context(),
        ):
            yield

    def _configure_launcher(self) -> None:
        super()._configure_launcher()
        if self._start_method != "popen":
            self._launcher = ProgressLauncher(self, start_method=self._start_method)

    def configure_ddp(self) -> None:
        """Give all ranks the same weights; the module is not wrapped."""
        if self.exchange is None:
            return
        state = [*self._module.named_parameters(), *self._module.named_buffers()]
        verify_equal_layouts(self.exchange, state)
        if self._checkpoints.is_resumed:
            # Each rank keeps what it has loaded. A frozen base that the checkpoint omits is treated as in a new run.
            self._verify_trainable([tensor for _, tensor in state if tensor.requires_grad])
            frozen = {name for name, p in self._module.named_parameters() if not p.requires_grad}
            omitted = frozen - self._checkpoints.restored_names
            if omitted and self.initial_weights == "broadcast":
                broadcast_weights(self.exchange, self._module, keep=dict(state).keys() - omitted)
        elif self.initial_weights == "verify":
            verify_equal_weights(self.exchange, self._module)
        else:
            broadcast_weights(self.exchange, self._module)

    def setup_environment(self) -> None:
        """Connect the ranks, and check the output folders before the loggers write to them."""
        if self.sends_messages and self._trainer.state.fn == TrainerFn.FITTING:
            refuse_gloo_on_devices(self)
        size = self._replica_size
        super().setup_environment()
        # Not for every module: the mesh costs process groups.
        may_shard = is_overridden("configure_model", self._module) and dist.is_initialized()
        if (
            size > 1 or (may_shard and self._takes_shards)
        ) and self._mesh_world is not dist.group.WORLD:
            self._mesh, self._mesh_world = (
                make_mesh(size, self.root_device, self._timeout),
                dist.group.WORLD,
            )
        if may_shard and self._mesh is not None:
            set_device_mesh(self._module, self._mesh)
        check_folders(self._trainer)
        self._checkpoints.begin()

    def setup(self, trainer: Trainer) -> None:
        """Create process groups and prepare the training."""
        if self._checkpoints.is_awaited:  # this rank has loaded none, but others may have
            self._checkpoints.is_awaited = False
            agree_on_loading(trainer)
        check_data_loader(trainer)
        materialize(self._module, self.root_device)
        self._reshard()
        if self._takes_shards and has_shards(self._module):
            refuse_other_shards(self._module, self._mesh, type(self).__name__)
        if trainer.state.fn != TrainerFn.FITTING:
            self._setup_evaluation(trainer)
            return
        refuse_unsupported(self, self.against_sync_batchnorm, takes_shards=self._takes_shards)
        self._connect()
        super().setup(trainer)
        # Again: only now the optimizers are known.
        refuse_unsupported(self, self.against_sync_batchnorm, takes_shards=self._takes_shards)
        self.begin()
        self._verify_trainable([tensor for replica in self.replicas for tensor in replica.tensors])
        self._checkpoints.is_resumed = False

    def _setup_evaluation(self, trainer: Trainer) -> None:
        if not has_shards(self._module):
            super().setup(trainer)
            return
        # DDPStrategy would copy the shards of rank 0 to all ranks.
        self._connect()
        Strategy.setup(self, trainer)
        if self.exchange is not None:
            broadcast_weights(self.exchange, self._module)

    def _setup_model(self, model: torch.nn.Module) -> torch.nn.Module:  # type: ignore[override]  # never wrapped
        return model

    def _connect(self) -> None:
        """Create the collectives, unless those of an earlier run still work."""
        was_sharded, self._is_sharded = self._is_sharded, has_shards(self._module)
        is_valid = self.exchange is not None and self.exchange.is_valid
        if self.world_size == 1 or (is_valid and was_sharded == self._is_sharded):
            return
        self.exchange = exchange = self.make_exchange()
        if self._replica_size > 1:
            assert self._mesh is not None
            inside = ReplicaGroup(
                self._timeout, group=self._mesh.get_group(INSIDE), device=self.root_device
            )
            exchange.split(inside, self._make_peers(self._mesh.get_group(BETWEEN), inside))
        elif self._needs_peers:
            exchange.split(None, self._make_peers(exchange.world, None))

    def _reshard(self) -> None:
        """Drop the full weights that FSDP2 keeps after a forward pass, which would hide changes to the shards."""
        if self._mesh is not None:
            free_gathered_weights(self._module)

    def _verify_trainable(self, tensors: list[Tensor]) -> None:
        """Raise unless all ranks pass the same parameters."""
        if self.exchange is not None:
            names = {id(param): name for name, param in self._module.named_parameters()}
            verify_equal_layouts(self.exchange, [(names.get(id(x), "?"), x) for x in tensors])

    def on_train_start(self) -> None:
        """Examine the training, unless a callback did, and write the start message."""
        preflight(self._trainer, self)
        if self.exchange is not None:
            self.shared_stop = self.make_shared_stop(self.exchange)
        self._local_gradients = (
            LocalGradientCheck(self._trainer, moves_gradients=self._moves_gradients)
            if self._replaces_all_reduce and self.is_global_zero
            else None
        )
        announce(self._trainer, type(self).__name__, "start", f"{self._introduction()}.")

    @cached_property
    def logs(self) -> str:
        """The metric keys as the start message names them."""
        return ", ".join(dict.fromkeys(f"{key.split('/')[0]}/*" for key in self.metric_keys))

    # Training.

    @property
    def _replaces_all_reduce(self) -> bool:
        """Whether the next step combines gradients in place of DDP, whose mean user code may expect after backward."""
        return False

    @property
    def _moves_gradients(self) -> bool:
        """Whether gradients are taken out of the module after each backward pass."""
        return False

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Return the loss, or a constant if there is none, so that this rank steps together with the others."""
        output = super().training_step(*args, **kwargs)
        if output is not None or self.is_alone or not self._module.automatic_optimization:
            return output
        return self.make_missing_loss()

    @property
    def is_alone(self) -> bool:
        """Whether no other worker waits for the gradient of this rank."""
        return self._inside is None

    def make_missing_loss(self) -> Tensor:
        """Return a loss without gradients in place of one that a batch does not have."""
        return torch.zeros((), device=self.root_device, requires_grad=True)

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        """Restore the random generators before the first batch, and expect ranks to differ from now on."""
        self._checkpoints.restore_random_states()
        self.mark_diverged()

    def backward(
        self, closure_loss: Tensor, optimizer: Optimizer | None, *args: Any, **kwargs: Any
    ) -> Tensor:
        """Run the backward pass, and notice if the module's ``backward`` accesses the local gradients."""
        check = self._local_gradients if self._replaces_all_reduce else None
        with nullcontext() if check is None else check.during_backward():
            return super().backward(closure_loss, optimizer, *args, **kwargs)

    def post_backward(self, closure_loss: Tensor) -> None:
        """Note the gradients, to detect edits before they are combined."""
        super().post_backward(closure_loss)
        if self._local_gradients is not None and self._replaces_all_reduce:
            self._local_gradients.after_backward(x for r in self.replicas for x in r.tensors)

    def optimizer_step(
        self,
        optimizer: Optimizer,
        closure: Callable[[], Any],
        model: LightningModule | torch.nn.Module | None = None,
        **kwargs: Any,
    ) -> Any:
        """Take one step of this rank, with the hooks before and after it."""
        # Not in hooks of the optimizer: a GradScaler may skip its step on one rank but not on another, and all ranks
        # must communicate equally often.
        replica = next(r for r in self.replicas if r.optimizer is optimizer)
        num_calls = count()

        def closure_then_exchange() -> Any:
            if next(num_calls) and self.exchange is not None:
                refuse_second_gradient(optimizer)
            check = self._local_gradients
            with nullcontext() if check is None else check.during_closure():
                result = closure()
            replica.loss = result.detach() if isinstance(result, Tensor) else None
            drop_stale_gradients(optimizer)
            self._update_replica(replica)
            if check is not None:
                check.before_step(replica.tensors)
            self.before_step(replica)
            return result

        output = super().optimizer_step(optimizer, closure_then_exchange, model, **kwargs)
        replica.step()
        self.after_step(replica)
        note_applied_gradients(optimizer)
        if self.traffic is not None:
            self._traffic_log.after_step(self.traffic, replica.num_bytes)
        return output

    def _update_replica(self, replica: Replica) -> None:
        """Follow layers that were frozen or unfrozen since the last step."""
        replica.update()

    def on_validation_start(self) -> None:
        """Validate the common model."""
        self._reshard()
        if self.common_model is not None:
            self.common_model.swap_in()

    def on_validation_end(self) -> None:
        """Continue with this rank's own model."""
        self._reshard()
        if self.common_model is not None:
            self.common_model.swap_out()

    def on_train_end(self) -> None:
        """Leave the common model on every rank, and write the end message."""
        for replica in self.replicas:
            if replica.num_steps == 0 and replica.optimizer.state:
                warn_no_effect(
                    f"{type(self).__name__} saw no step of optimizer {replica.index}. Call `step` of what "
                    "`self.optimizers()` returns, not of the torch optimizer itself."
                )
        self._reshard()
        self.finalize()
        if self.shared_stop is not None:
            self.shared_stop.finish()
            self.shared_stop = None
        announce(self._trainer, type(self).__name__, "end", self._conclusion())

    def teardown(self) -> None:
        """Free the buffers."""
        for replica in self.replicas:
            replica.release()
        if self.lightning_module is None or not has_shards(self._module):
            super().teardown()
            return
        # Shards stay on their device, as under ModelParallelStrategy. Their gradients would obstruct the next `setup`.
        self._reshard()
        self._module.zero_grad()
        for part in (self.cluster_environment, self.precision_plugin, self.accelerator):
            if part is not None:
                part.teardown()

    # Checkpoints.

    save_distributed_checkpoint = False
    """Whether a checkpoint is a folder in which each rank writes its own part."""

    _has_checkpoint_formats = False

    def _set_checkpoint_format(self, is_distributed: bool) -> None:
        expect_switch(is_distributed, "save_distributed_checkpoint")
        self.save_distributed_checkpoint, self._has_checkpoint_formats = is_distributed, True

    def setup_optimizers(self, trainer: Trainer) -> None:
        """Create the optimizers, and warn if their states will not fit into a single checkpoint file."""
        super().setup_optimizers(trainer)
        is_gathered = self._has_checkpoint_formats and not self.save_distributed_checkpoint
        if is_gathered and trainer.checkpoint_callbacks and self.world_size > 1:
            warn_unless_it_fits(self._module, self.optimizers, *self._saved_copies)

    @property
    def _saved_copies(self) -> tuple[int, int]:
        """How many models and optimizer states, and how many further vectors of that size, a checkpoint adds."""
        return self.num_replicas, 0

    def save_checkpoint(
        self,
        checkpoint: dict[str, Any],
        filepath: CheckpointPath,
        storage_options: Any | None = None,
    ) -> None:
        """Write the common model, and what each rank needs to resume."""
        self._checkpoints.save(checkpoint, filepath, storage_options)

    def load_checkpoint(
        self, checkpoint_path: CheckpointPath, weights_only: bool | None = None
    ) -> dict[str, Any]:
        """Read this rank's part to resume on the same number of ranks, else the common model."""
        return self._checkpoints.load(checkpoint_path, weights_only)

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        """Restore the optimizers, then the counts, random generators and state of the method."""
        states = list(map(sharded_for, self.optimizers, checkpoint["optimizer_states"]))
        super().load_optimizer_state_dict({**checkpoint, "optimizer_states": states})
        self._checkpoints.restore(checkpoint)

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Return the state dictionary of the common model; all ranks must call this together."""
        self._reshard()
        if self.common_model is None or self._has_failed:
            state = super().lightning_module_state_dict()
        else:
            with self.common_model.swapped_in():
                state = self.common_model.snapshot(super().lightning_module_state_dict())
        self._checkpoints.written = SavedWeights(state)
        return state

    def rank_state(self, checkpoint: dict[str, Any]) -> dict[str, Any]:
        """Return the checkpoint with this rank's own weights, and without the frozen ones that all ranks share."""
        common, own = self.common_model, {}
        assert common is not None
        if common.is_diverged:
            with common.own():
                own = common.snapshot(super().lightning_module_state_dict())
        return self._checkpoints.written.for_rank(checkpoint, own, common.identical)

    # Failing ranks.

    def barrier(self, *args: Any, **kwargs: Any) -> None:
        """Wait for the others, unless a rank has failed and will never come."""
        if not self._has_failed:
            super().barrier(*args, **kwargs)

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Send an object from one rank to all, unless a rank has failed; no code in it is run."""
        # Lightning would unpickle it. By the time of `teardown` there may be no process group any more.
        if self._has_failed or not dist.is_initialized():
            return obj
        return broadcast(obj, src, self.root_device)

    def on_exception(self, exception: BaseException) -> None:
        """Restore this rank's weights, abort the process groups, and report which rank failed."""
        if self.exchange is not None:
            retire_groups()
        self.close()
        self._checkpoints.release_random_states()
        if self.shared_stop is not None:
            self.shared_stop.remove()
        stops_alone = not isinstance(exception, ExchangeError) and not self._stops_together
        if self.exchange is not None and stops_alone:
            self._report_failure(self.exchange, exception)
        super().on_exception(exception)

    @staticmethod
    def _report_failure(exchange: Collectives, exception: BaseException) -> None:
        reports = exchange.failure_reports
        if is_failed_exchange(
            exception
        ):  # of Lightning or a metric: the cause lies on another rank
            exchange.abort("could not finish a collective")
            exception.args = (f"{exception} {reports.collect('something else')}",)
        else:
            # Published before the connections close, so that the others find it when they notice.
            report = f"raised {type(exception).__name__}: {exception}"
            reports.publish(report)
            exchange.abort(report)
            reports.linger()

    @property
    def is_connected(self) -> bool:
        """Whether there are other ranks, and none of them is known to have failed."""
        return self.exchange is not None and not self._has_failed

    @property
    def _has_failed(self) -> bool:
        trainer = attached_trainer(self.lightning_module)
        return trainer is not None and trainer.interrupted and not self._stops_together

    @property
    def _stops_together(self) -> bool:
        return self.shared_stop is not None and self.shared_stop.is_agreed

    # Shorthands.

    @property
    def num_ranks(self) -> int:
        """Number of ranks in the training."""
        return 1 if self.exchange is None else self.exchange.num_ranks

    @property
    def _replica_size(self) -> int:
        return replica_size(self.ranks_per_replica, self.num_nodes, self.num_processes)

    @property
    def _inside(self) -> ReplicaGroup | None:
        return None if self.exchange is None else self.exchange.inside

    @property
    def _num_steps(self) -> int:
        return self.replicas[0].num_steps if self.replicas else 0

    @property
    def _module(self) -> LightningModule:
        assert self.lightning_module is not None
        return self.lightning_module

    @property
    def _trainer(self) -> Trainer:
        return self._module.trainer

    def _introduction(self) -> str:
        return self._traffic_log.introduction()

    def _conclusion(self) -> str:
        return self._traffic_log.conclusion()


def refuse_second_gradient(optimizer: Optimizer) -> None:
    """Raise in an optimizer step that evaluates its closure once more."""
    got = Words(f"a second call of the closure by {type(optimizer).__name__}")
    expect(
        False,
        "configure_optimizers",
        "limited to optimizers with one gradient per step",
        got,
        ONE_GRADIENT,
    )
