"""The base of strategies that leave the module unwrapped and communicate outside of forward and backward pass."""

from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from functools import cached_property, partial
from typing import Any, ClassVar, Literal, TypeAlias

import torch
import torch.distributed as dist
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.strategies import Strategy
from lightning.pytorch.trainer.states import TrainerFn
from torch import Tensor
from torch.optim import Optimizer

from lightning_sgd._inputs.validation import Words, expect, expect_one_of, expect_switch
from lightning_sgd._lightning.bases import TrainerDDPStrategy
from lightning_sgd._lightning.checkpoints import CheckpointPath
from lightning_sgd._lightning.launchers import (
    ProgressLauncher,
    complete_wandb_at_exit,
    connect_ranks,
)
from lightning_sgd._lightning.model_parallel import materialize
from lightning_sgd._lightning.modules import attached_trainer
from lightning_sgd._lightning.plugins import keep_batchnorm
from lightning_sgd._run.checks import check_data_loader, check_folders
from lightning_sgd._run.finding import Finding
from lightning_sgd._run.message import MessageLike
from lightning_sgd._run.preflight import preflight
from lightning_sgd._run.protocols import StepGroup
from lightning_sgd._run.reporter import HasFindings, Reporter
from lightning_sgd.functional.distributed.traffic import Traffic
from lightning_sgd.strategies._checkpoints.contents import Layout
from lightning_sgd.strategies._checkpoints.placement import sharded_for
from lightning_sgd.strategies._checkpoints.saved_weights import SavedWeights
from lightning_sgd.strategies._checkpoints.single_file import is_streamed, warn_unless_it_fits
from lightning_sgd.strategies._comm import groups
from lightning_sgd.strategies._comm.collectives import Collectives
from lightning_sgd.strategies._comm.finite_means import FiniteMeans
from lightning_sgd.strategies._comm.objects import broadcast_value
from lightning_sgd.strategies._comm.replica_groups import ReplicaGroup
from lightning_sgd.strategies._core.averaged_model import ModelAverage
from lightning_sgd.strategies._core.direct_steps import DirectSteps
from lightning_sgd.strategies._core.evaluation import Evaluation
from lightning_sgd.strategies._core.method import Family
from lightning_sgd.strategies._core.rank_checkpoints import Rank, RankCheckpoints
from lightning_sgd.strategies._core.step import Phase, Step
from lightning_sgd.strategies._core.traffic_log import PauseTraffic, TrafficLog
from lightning_sgd.strategies._guards import requirements
from lightning_sgd.strategies._guards.gradient_hooks import (
    STEP_HOOKS,
    LocalGradientCheck,
    user_hooks,
)
from lightning_sgd.strategies._guards.reload_watch import ReloadWatch
from lightning_sgd.strategies._stopping import preemption
from lightning_sgd.strategies._stopping.failed_loaders import FailedLoaders
from lightning_sgd.strategies._stopping.grace_period import GracePeriod
from lightning_sgd.strategies._stopping.preemption import INTERVAL, SharedStop
from lightning_sgd.strategies._stopping.signal_notes import SignalNotes
from lightning_sgd.strategies._weights import agreement, replica_layout
from lightning_sgd.strategies._weights.parameters import OptimizerParameters
from lightning_sgd.strategies._weights.replica_layout import (
    RanksPerReplica,
    ReplicaLayout,
    has_shards,
)

StartMethod: TypeAlias = Literal["popen", "spawn", "fork", "forkserver"]
InitialWeights: TypeAlias = Literal["broadcast", "verify"]


class UnwrappedStrategy(HasFindings, TrainerDDPStrategy, Family):
    """Runs a :class:`Method` on the unwrapped module. The public strategies document the arguments."""

    sends_messages: ClassVar[bool] = False
    """Whether a subclass uses point-to-point or all-to-all communication, which gloo offers on the CPU only."""

    _longest_period: float = 0
    """Most steps between two rounds of the process group; 0 if its ranks meet in every step, or must not wait."""

    _takes_shards: ClassVar[bool] = False
    """Whether a replica may be sharded by FSDP2."""

    against_sync_batchnorm: ClassVar[str]
    """Why batch statistics must not be exchanged in the forward pass, and what to do instead."""

    keeps_random_states = True
    """Read by the examination before the first step."""

    _foreign_arguments = requirements.DDP_ARGUMENTS
    _has_checkpoint_formats = False
    _overrides_step = False
    _direct_steps: DirectSteps | None = None

    def __init__(
        self,
        *,
        initial_weights: InitialWeights,
        sigterm_every_n_batches: int | None,
        process_group_backend: str | None,
        timeout: timedelta,
        start_method: StartMethod,
        ranks_per_replica: RanksPerReplica = 1,
    ) -> None:
        replica_layout.expect_ranks_per_replica(ranks_per_replica)
        expect_one_of(initial_weights, InitialWeights, "initial_weights")
        expect_one_of(start_method, StartMethod, "start_method")
        requirements.expect_waiting_times(timeout, sigterm_every_n_batches)
        super().__init__(
            process_group_backend=process_group_backend, timeout=timeout, start_method=start_method
        )
        self.initial_weights = initial_weights
        self.ranks_per_replica = ranks_per_replica
        self.sigterm_every_n_batches = sigterm_every_n_batches
        self._layout = ReplicaLayout(timeout)
        self._checkpoints = RankCheckpoints(self)
        self._evaluation = Evaluation(self, self._layout)
        self._grace_period = GracePeriod()
        self._loaders = FailedLoaders()
        self._reporter = Reporter(self)

    @cached_property
    def _phases(self) -> Step:
        return Step(self)

    # What only this class asks of a subclass.

    def _set_checkpoint_format(self, is_distributed: bool) -> None:
        expect_switch(is_distributed, "save_distributed_checkpoint")
        self.save_distributed_checkpoint = is_distributed
        self._has_checkpoint_formats = True

    @abstractmethod
    def make_averaged_model(self) -> ModelAverage:
        """Create the object that makes one model out of those of all ranks."""

    def make_reload_watch(self) -> ReloadWatch | None:
        """Create what notices reloaded weights, if the method has state that belongs to the earlier ones."""
        return None

    @property
    def _needs_equal_start(self) -> bool:
        """Whether weights that hooks initialize differently on each rank must be made equal."""
        return True

    def _make_peers(self, group: dist.ProcessGroup, inside: ReplicaGroup | None) -> Collectives:
        """Create the collectives between replicas, if they are not those of all ranks."""
        raise NotImplementedError

    @property
    def _saved_copies(self) -> tuple[int, int]:
        """How many models and optimizer states, and how many further vectors of that size, a checkpoint adds."""
        return 0, 0

    @property
    def _moves_gradients(self) -> bool:
        """Whether gradients are taken out of the module after each backward pass."""
        return False

    # Set-up.

    def begin(self) -> None:
        """Reset everything for a new run."""
        self._checkpoints.release_random_states()
        self.shared_stop = None
        self._traffic_log = TrafficLog(
            self, self._trainer, self._layout.is_sharded, self._evaluation.counts
        )
        if self.exchange is not None:
            self.exchange.traffic = Traffic()
        self.averaged_model = self.make_averaged_model()
        self.averaged_model.kept = self.kept
        if self.exchange is not None and self._timeout:
            self.averaged_model.roll_call = self.exchange.make_roll_call(self._timeout)

    def make_exchange(self) -> Collectives:
        """Create the collectives, and with them process groups."""
        in_background = self.in_background and not self._needs_peers
        is_split = self._needs_peers or self._replica_size > 1
        group = dist.group.WORLD if is_split else None
        device = self.root_device
        return FiniteMeans(self._timeout, group=group, in_background=in_background, device=device)

    @property
    def _needs_peers(self) -> bool:
        return self._replica_size > 1

    def make_shared_stop(self, exchange: Collectives) -> SharedStop:
        """Create the agreement of all ranks on when to react to signals."""
        period = 0 if self.replicas_are_jobs or self.num_replicas == 1 else self._longest_period
        if (every := self.sigterm_every_n_batches) is None and period > 2 * INTERVAL:
            every = INTERVAL
        interval = None if every and not period else every
        rewind = self._evaluation.before_validation
        signals = self._grace_period.take_early_signals()
        if signals is None:
            signals = SignalNotes(self._trainer, is_shared=interval != 0)
        return SharedStop(
            self._trainer, exchange, interval, rewind, self._loaders, signals, self._reporter
        )

    @contextmanager
    def tensor_init_context(self, empty_init: bool | None = None) -> Iterator[None]:
        """Create tensors on this rank's device; in larger replicas, where they may not fit, on the CPU or on meta."""
        if self.ranks_per_replica == 1:
            with super().tensor_init_context(empty_init):
                yield
            return
        device = torch.device("meta") if empty_init else nullcontext()
        with device, self.precision_plugin.tensor_init_context():
            yield

    def _configure_launcher(self) -> None:
        super()._configure_launcher()
        if self._start_method != "popen":
            self._launcher = ProgressLauncher(self, start_method=self._start_method)

    def configure_ddp(self) -> None:
        """Give all ranks the same weights; the module is not wrapped."""
        if self.exchange is not None:
            restored = self._checkpoints.restored
            verify = self.initial_weights == "verify"
            agreement.start_equal(self.exchange, self._module, restored, verify=verify)

    def setup_distributed(self) -> None:
        """Create the process group; under ``torchrun``, on keys that no earlier attempt has used."""
        if groups.has_launchers_store() and not dist.is_initialized():
            self.set_world_ranks()
            assert self.cluster_environment is not None
            store = groups.connect(self.cluster_environment, self._timeout)
            connect_ranks(self, store, self._timeout)
        super().setup_distributed()

    def process_dataloader(self, dataloader: object) -> object:
        """Let the workers of a loader outlive the signals after which ``fit`` saves a checkpoint."""
        trainer = attached_trainer(self.lightning_module)
        if trainer is not None and trainer.state.fn == TrainerFn.FITTING:
            self._grace_period.shield_workers(trainer, dataloader)
        return super().process_dataloader(dataloader)

    def setup_environment(self) -> None:
        """Connect the ranks, and check the output folders before the loggers write to them."""
        if self.sends_messages and self._trainer.state.fn == TrainerFn.FITTING:
            requirements.refuse_gloo_on_devices(self)
        size = self._replica_size
        super().setup_environment()
        self._layout.arrange(self._module, size, self.root_device, takes_shards=self._takes_shards)
        check_folders(self._trainer)
        self._checkpoints.begin()
        if self._trainer.state.fn == TrainerFn.FITTING:
            self._checkpoints.position.attach(self._trainer)
            self.choose(None)

    def setup(self, trainer: Trainer) -> None:
        """Create process groups and prepare the training."""
        module = self._module
        takes_shards = self._takes_shards
        self._checkpoints.expect_none(trainer)
        check_data_loader(trainer)
        materialize(module, self.root_device)
        self._layout.reshard(module)
        if takes_shards and has_shards(module):
            replica_layout.refuse_other_shards(module, self._layout.mesh, type(self).__name__)
        if trainer.state.fn != TrainerFn.FITTING:
            complete_wandb_at_exit(trainer)
            self._setup_evaluation(trainer)
            return
        self._reporter.begin_fit(trainer)
        self._refuse_unsupported()
        self._connect()
        super().setup(trainer)
        self._evaluation.counts = PauseTraffic()
        self._begin_with_optimizers()
        self._checkpoints.restored = None
        self._evaluation.attach(trainer)
        self._grace_period.time_saves(trainer, has_folders=self.could_distribute_checkpoints)
        if self.exchange is not None:
            stops_together = self.sigterm_every_n_batches != 0
            self._grace_period.note_early_signals(trainer, is_shared=stops_together)
            if stops_together:
                self._loaders.attach(trainer)

    def _refuse_unsupported(self) -> None:
        if self.world_size == self.num_replicas == 1:
            keep_batchnorm(self)  # as Lightning does on one device
        else:
            requirements.refuse_sync_batchnorm(self, self._module, self.against_sync_batchnorm)
        requirements.refuse_unsupported(self, self._takes_shards)

    def _check_optimizers(self) -> None:
        self._refuse_unsupported()
        self._layout.reshard(self._module)
        self._phases.join(Phase.AFTER_BACKWARD, self._refuse_unattached)
        clears = {getattr(type(each), "zero_grad", None) for each in self.optimizers}
        if clears != {Optimizer.zero_grad} or user_hooks(self._trainer, ["optimizer_zero_grad"]):
            self._phases.expect_stale_gradients()

    def _refuse_unattached(self) -> bool:
        requirements.refuse_unattached(self)
        return True

    def _begin_with_optimizers(self) -> None:
        self._phases.attach(self._trainer)
        self._direct_steps = None
        self._overrides_step = bool(user_hooks(self._trainer, ["optimizer_step"]))
        self._check_optimizers()
        self.begin()
        for replica in self.replicas:
            self.take_over(replica)
        if type(self).before_update is not Family.before_update:
            self._phases.join(Phase.UPDATE, lambda replica: self.before_update(replica.optimizer))
        trainable = [tensor for replica in self.replicas for tensor in replica.tensors]
        assert self.averaged_model is not None
        # Collectives depend on the hooks, and callbacks may differ by rank. The verification is the barrier.
        roll_call = self.averaged_model.roll_call
        count = len(user_hooks(self._trainer, STEP_HOOKS))
        if roll_call is not None:
            roll_call.store.add("hooks", count)
        agreement.verify_trainable(self.exchange, self._module, trainable)
        self._phases.has_hooks = bool(roll_call.store.add("hooks", 0) if roll_call else count)
        if self.reloads is not None:
            self.reloads.release()
        self.reloads = self.make_reload_watch()
        self.averaged_model.reloads = self.reloads
        if self.reloads is not None:
            self._phases.join(Phase.BATCH_START, self.reloads.begin_batch)
            self._phases.join(Phase.AFTER_BACKWARD, self.reloads.after_backward)

    def _setup_evaluation(self, trainer: Trainer) -> None:
        if not has_shards(self._module):
            super().setup(trainer)
            return
        self._connect()
        Strategy.setup(self, trainer)  # DDPStrategy would copy the shards of rank 0 to all ranks
        if self.exchange is not None:
            agreement.broadcast_weights(self.exchange, self._module)

    def _setup_model(self, model: torch.nn.Module) -> torch.nn.Module:  # type: ignore[override]  # never wrapped
        return model

    def _connect(self) -> None:
        """Create the collectives, unless those of an earlier run still work."""
        layout = self._layout
        was_sharded, layout.is_sharded = layout.is_sharded, has_shards(self._module)
        is_valid = self.exchange is not None and self.exchange.is_valid
        if self.world_size > 1 and not (is_valid and was_sharded == layout.is_sharded):
            self.exchange = self.make_exchange()
            layout.inside = None
            if self._needs_peers or self._replica_size > 1:
                layout.split(self.exchange, self._replica_size, self.root_device, self._make_peers)

    # Training.

    def on_train_start(self) -> None:
        """Run the startup checks once, and write the start message."""
        preflight(self._trainer, self)
        self._repeat_initial_weights()
        step = self._phases
        step.join(Phase.GRADIENTS_READY, self._repeat_initial_weights)
        if not self.num_replica_steps:
            step.join(Phase.GRADIENTS_READY, self._copy_first_buffers)
        if self.shared_stop is not None:  # of a finder's trial that has failed
            self.shared_stop.remove()
        if self.exchange is not None:
            self.shared_stop = self.make_shared_stop(self.exchange)
            step.join(Phase.BEGIN, self.shared_stop.begin_step)
        step.local_gradients = None
        if self.leaves_local_gradients and self.is_global_zero:
            step.local_gradients = LocalGradientCheck(self._trainer, self._moves_gradients)
        if self.traffic is not None:
            self.step_clock = self._traffic_log.start()
            step.join(Phase.END, self._traffic_log.after_step)
        self._reporter.announce_start(
            self._trainer, self._introduction() + ".", advice=self._opening_advice()
        )

    def _repeat_initial_weights(self, *_: object) -> bool:
        """Apply ``initial_weights`` to parameters that hooks or the first forward pass have initialized anew."""
        is_new = all(each.is_shared and not each.num_steps for each in self.replicas)
        if self.exchange is None or not (is_new and self._needs_equal_start):
            return True
        self._layout.reshard(self._module)
        setup, self.exchange.traffic = self.exchange.traffic, Traffic()  # uncounted, as in `setup`
        agreement.equalize_parameters(
            self.exchange, self._module, verify=self.initial_weights == "verify"
        )
        self.exchange.traffic = setup
        return False

    def _copy_first_buffers(self, *_: object) -> bool:
        """Let all ranks start from one version of the buffers that the first batch fills, such as a codebook."""
        assert self.averaged_model is not None
        self.averaged_model.copy_buffers()
        return True

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Return the loss, or a constant if there is none, so that this rank steps together with the others."""
        output = super().training_step(*args, **kwargs)
        if self._direct_steps is not None and not self._module.automatic_optimization:
            self._direct_steps.count()
        self._phases.call(Phase.AFTER_TRAINING_STEP)
        if output is not None or self.is_alone or not self._module.automatic_optimization:
            return output
        return self.make_missing_loss()

    @property
    def is_alone(self) -> bool:
        """Whether no other worker waits for the gradient of this rank."""
        return self._layout.inside is None

    def make_missing_loss(self) -> Tensor:
        """Return a loss without gradients in place of one that a batch does not have."""
        return torch.zeros((), device=self.root_device, requires_grad=True)

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        """Follow the optimizers, and expect ranks to differ from now on."""
        if self.step_clock is not None:
            self.step_clock.begin_batch()
        if len(self.optimizers) != len(self.replicas):
            self._begin_anew()
        self._follow_optimizers()
        self.kept.release()
        self.mark_diverged()
        if self._overrides_step or not self._module.automatic_optimization:
            self._direct_steps = self._direct_steps or DirectSteps(self._phases, self._trainer)
        self._phases.call(Phase.BATCH_START)

    def _follow_optimizers(self) -> None:
        """Let optimizers that user code has put in the place of others take over."""
        # Those that Lightning steps, which an assignment to an item of `trainer.optimizers` does not change.
        given: Any = LightningModule.optimizers(self._module)
        for replica, each in zip(
            self.replicas, given if isinstance(given, list) else [given], strict=False
        ):
            if replica.optimizer is not each.optimizer:
                self._check_optimizers()
                replica.optimizer = each.optimizer
                self.take_over(replica)

    def _begin_anew(self) -> None:
        """Continue from the averaged model with another number of optimizers, as a further ``fit`` would."""
        kept = (self.shared_stop, self._traffic_log)
        traffic = self.traffic
        num_steps = max(replica.num_steps for replica in self.replicas)
        self._layout.reshard(self._module)
        self.finish_without_steps()
        self._begin_with_optimizers()
        self.shared_stop, self._traffic_log = kept
        if self.exchange is not None and traffic is not None:
            self.exchange.traffic = traffic
        for replica in self.replicas:
            replica.num_steps = num_steps

    def backward(
        self, closure_loss: Tensor, optimizer: Optimizer | None, *args: Any, **kwargs: Any
    ) -> Tensor:
        """Run the backward pass, and notice if the module's ``backward`` accesses the local gradients."""
        check = self._phases.local_gradients
        with nullcontext() if check is None else check.during_backward():
            return super().backward(closure_loss, optimizer, *args, **kwargs)

    def post_backward(self, closure_loss: Tensor) -> None:
        """Note the gradients, to detect edits before they are combined."""
        super().post_backward(closure_loss)
        self._phases.call(Phase.AFTER_BACKWARD)
        if (check := self._phases.local_gradients) is not None:
            check.after_backward(x for each in self.replicas for x in each.tensors)

    def optimizer_step(
        self,
        optimizer: Optimizer,
        closure: Callable[[], Any],
        model: LightningModule | torch.nn.Module | None = None,
        **kwargs: Any,
    ) -> Any:
        """Take one step of this rank, with the hooks before and after it."""
        self._follow_optimizers()
        update = partial(super().optimizer_step, optimizer, model=model, **kwargs)
        return self._phases.run(requirements.replica_of(optimizer, self.replicas), closure, update)

    def allow_skips(self, is_skipped: Callable[[Optimizer], bool]) -> None:
        """Take the function with which ``SkipBadSteps`` judges the present step."""
        self._phases.judge = is_skipped

    def step_group(self, optimizer: Optimizer) -> StepGroup:
        """Return the ranks that take the present step with this one."""
        replica = requirements.replica_of(optimizer, self.replicas)
        if (ranks := self._stepping_together(replica)) is None:
            return StepGroup([self.global_rank])
        first = self.global_rank - ranks.rank
        average = partial(ranks.mean_of_numbers, step=replica.num_steps)
        return StepGroup(range(first, first + ranks.num_ranks), average)

    def _stepping_together(self, replica: OptimizerParameters) -> Collectives | None:
        """Return the consecutive ranks whose gradients are combined in the present step; ``None`` for a single one."""
        return self._layout.inside

    def mark_loaded(self, params: Tensor | Iterable[Tensor] | None = None) -> None:
        """Continue from exactly the weights that you have written, without the strategy's state for the earlier ones.

        Call it on all ranks, in the hook that writes them. It has no effect if the strategy keeps no such state.

        Args:
            params: The parameters that were written. Default: all of them.
        """
        held = [x for replica in self.replicas for x in replica.listed]
        if params is None:
            given = held
        elif isinstance(params, Tensor):
            given = [params]
        else:
            given = list(params)
        if self.reloads is not None:
            is_known = {*held, *self._module.parameters()}.issuperset(given)
            got = Words("other objects")
            remedy = "Pass `layer.parameters()`, or nothing for all."
            expect(is_known, "params", "parameters of the module", got, remedy)
            self.reloads.marked += given

    def on_validation_start(self) -> None:
        """Validate the averaged model."""
        self._evaluation.swap(self._module, to_averaged=True)

    def on_validation_end(self) -> None:
        """Continue with this rank's own model."""
        self._evaluation.swap(self._module, to_averaged=False)

    def on_train_end(self) -> None:
        """Leave the averaged model on every rank, and write the end message."""
        requirements.warn_of_unseen_steps(self.replicas, type(self).__name__)
        self._layout.reshard(self._module)
        self.finalize()
        self._evaluation.count_final_average()
        if (stop := self.shared_stop) is not None:
            stop.finish()
            self.shared_stop = None
        self._traffic_log.record(self.num_replicas)
        self._reporter.report(self._trainer, self._make_findings())
        if stop is not None:
            stop.raise_postponed()

    def teardown(self) -> None:
        """Free the buffers, restore Lightning's methods, and release the store of the process group."""
        try:
            self._tear_down()  # waits for asynchronous checkpoints
        finally:
            if self.shared_stop is not None:
                self.shared_stop.leave()

    def _tear_down(self) -> None:
        if self.step_clock and self.step_clock.payload:
            self.step_clock.payload.remove()
        self.step_clock = None
        self._direct_steps = None
        self._phases.detach()
        self._evaluation.detach()
        self._grace_period.remove()
        self._loaders.detach()
        self._checkpoints.position.detach()
        if isinstance(self.launcher, ProgressLauncher):
            self.launcher.failure = None
        if self.averaged_model is not None:
            self.averaged_model.roll_call = None
        if self.reloads is not None:
            self.reloads.release()
        for replica in self.replicas:
            replica.release()
        if self.lightning_module is None or not has_shards(self._module):
            super().teardown()
            return
        # Shards stay on their device, as under ModelParallelStrategy. Their gradients would obstruct the next `setup`.
        self._layout.reshard(self._module)
        self._module.zero_grad()
        plugins = self.cluster_environment, self.precision_plugin
        for part in (*plugins, self.accelerator, self.checkpoint_io):
            if part is not None:
                part.teardown()

    # Checkpoints.

    def setup_optimizers(self, trainer: Trainer) -> None:
        """Create the optimizers, and warn if their states will not fit into the memory that saving takes."""
        super().setup_optimizers(trainer)
        folders = [getattr(each, "dirpath", None) for each in trainer.checkpoint_callbacks]
        is_buffered = not all(is_streamed(self.checkpoint_io, folder) for folder in folders)
        if self.could_distribute_checkpoints and is_buffered and self.world_size > 1:
            warn_unless_it_fits(self._module, self.optimizers, *self._saved_copies)

    @property
    def could_distribute_checkpoints(self) -> bool:
        return self._has_checkpoint_formats and not self.save_distributed_checkpoint

    def save_checkpoint(
        self, checkpoint: dict[str, Any], filepath: CheckpointPath, storage_options: Any = None
    ) -> None:
        """Write the averaged model, and what each rank needs to resume."""
        if preemption.has_lost_ranks(self.launcher, filepath):
            return
        if not self._evaluation.withholds(filepath, is_updating=self._phases.is_updating):
            with self._evaluation.counts.saving(self.exchange):
                self._checkpoints.save(self._rank, checkpoint, filepath, storage_options)

    def load_checkpoint(
        self, checkpoint_path: CheckpointPath, weights_only: bool | None = None
    ) -> dict[str, Any]:
        """Read this rank's part to resume on the same number of ranks, else the averaged model."""
        return self._checkpoints.load(self._rank, checkpoint_path, weights_only)

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        """Restore the optimizers, then the counts, random generators and state of the method."""
        states = list(map(sharded_for, self.optimizers, checkpoint["optimizer_states"]))
        super().load_optimizer_state_dict({**checkpoint, "optimizer_states": states})
        self._checkpoints.restore(self._trainer, checkpoint)
        self._checkpoints.note_resume(checkpoint)
        self._phases.join(Phase.BATCH_START, self._checkpoints.restore_random_states)

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Return the state dictionary of the averaged model; all ranks must call this together."""
        state = self._evaluation.averaged_state(self._module)
        self._checkpoints.written = SavedWeights(state)
        return state

    def save_instead(self, values: Mapping[str, Tensor]) -> None:
        """Write these entries into the checkpoint that is being assembled, but resume from those that they replace."""
        self._checkpoints.written.replacements = values

    def note_swapped_out(self, trained: Mapping[str, Tensor]) -> None:
        """Resume from these weights, in whose place the module holds others while a checkpoint is saved."""
        self._checkpoints.written.swapped_out = trained

    def shared_mean(
        self, tensors: Sequence[Tensor], all_reduce: Callable[[], Sequence[Tensor]]
    ) -> Sequence[Tensor]:
        """Return a callback's mean over the ranks, from ``all_reduce`` or from an earlier call at this step."""
        if (exchange := self.exchange) is None:
            return all_reduce()

        def count() -> Sequence[Tensor]:
            mean = all_reduce()
            ranks = exchange.peers if self._layout.is_sharded else exchange
            ranks.count_all_reduce(sum(x.nbytes for x in mean))
            return mean

        key = "callback", *(x.shape for x in tensors)
        return self.kept.mean(exchange, key, self.num_replica_steps, tensors, count)

    def rank_state(self, checkpoint: dict[str, Any]) -> dict[str, Any]:
        """Return the checkpoint with this rank's own weights, and without the frozen ones that all ranks share."""
        return self._evaluation.own_state(self._module, checkpoint, self._checkpoints.written)

    @property
    def _rank(self) -> Rank:
        module = self.lightning_module
        layout = Layout()
        device = torch.device("cpu")
        if module is not None:
            self._layout.reshard(module)
            layout = Layout(self._replica_size, has_shards(module))
            device = self.root_device
        exchange = self.exchange if self.is_connected else None
        place = self.global_rank, self.world_size
        return Rank(*place, layout, exchange, module, device, self.checkpoint_io)

    # Failing ranks.

    def barrier(self, *args: Any, **kwargs: Any) -> None:
        """Wait for the others, unless a rank has failed and will never come."""
        if not self.has_failed_rank:
            super().barrier(*args, **kwargs)

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:  # noqa: A002  # as in the base
        """Combine the decisions of all ranks, unless a rank has failed; ``save_on_exception`` asks for one."""
        return decision if self.has_failed_rank else super().reduce_boolean_decision(decision, all)

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Send an object from one rank to all, unless a rank has failed; no code in it is run."""
        # Lightning would unpickle it. By the time of `teardown` there may be no process group any more.
        if self.has_failed_rank or not dist.is_initialized():
            return obj
        return broadcast_value(obj, src, self.root_device)

    def close(self) -> None:
        """Restore this rank's own model, and communicate no more."""
        if self.averaged_model is not None:
            self.averaged_model.close()

    def on_exception(self, exception: BaseException) -> None:
        """Restore this rank's weights, abort the process groups, and report which rank failed."""
        self.close()
        self._checkpoints.release_random_states()
        if self.exchange is not None:
            preemption.report_failure(exception, self.exchange, self.shared_stop)
        super().on_exception(exception)

    @property
    def is_connected(self) -> bool:
        """Whether there are other ranks, and none of them is known to have failed."""
        return self.exchange is not None and not self.has_failed_rank

    @property
    def has_failed_rank(self) -> bool:
        return preemption.has_failed(self.lightning_module, self.shared_stop)

    # Shorthands.

    @property
    def num_replicas(self) -> int:
        """Number of replicas, between which the method runs."""
        return self.world_size // self._replica_size

    @property
    def _replica_size(self) -> int:
        return replica_layout.replica_size(
            self.ranks_per_replica, self.num_nodes, self.num_processes
        )

    @property
    def _module(self) -> LightningModule:
        assert self.lightning_module is not None
        return self.lightning_module

    @property
    def _trainer(self) -> Trainer:
        return self._module.trainer

    def _introduction(self) -> MessageLike:
        how = self.describe() if self.num_replicas > 1 else self.describe_alone()
        return self._traffic_log.introduction(how)

    def _opening_advice(self) -> list[Finding]:
        return []

    def _make_findings(self) -> list[Finding]:
        return [self._traffic_log.finding()]

    def _findings_so_far(self, trainer: Trainer) -> list[Finding]:
        return self._make_findings()
