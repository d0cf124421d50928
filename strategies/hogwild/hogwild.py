"""Hogwild!: processes that update one model in shared memory without a lock."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from typing import Any, ClassVar

import torch
from lightning.pytorch import Trainer
from torch.optim import Optimizer

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import (
    expect,
    expect_switch,
    expect_whole,
    warn_at_user_line,
    warn_no_effect,
    warn_outside_intended_use,
)
from lightning_sgd._lightning.plugins import requested_devices
from lightning_sgd._run.finding import Finding, diverged, with_caveat
from lightning_sgd.functional.distributed.flat_buffers import real
from lightning_sgd.functional.distributed.hogwild import (
    DelayRecord,
    check_update_filter,
    filter_gradients,
)
from lightning_sgd.functional.robust.stacked_rows import all_finite
from lightning_sgd.lr_schedulers.diminishing import DiminishingLR
from lightning_sgd.strategies._checkpoints import contents
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.fingerprints import weights_fingerprint
from lightning_sgd.strategies._core.step import Phase
from lightning_sgd.strategies._core.unwrapped import StartMethod
from lightning_sgd.strategies._equal.equal_replicas import EqualReplicasStrategy
from lightning_sgd.strategies._guards.optimizer_checks import MasterWeightCheck, SharedUpdateCheck
from lightning_sgd.strategies._guards.requirements import refuse_unattached
from lightning_sgd.strategies._weights.agreement import broadcast_weights, verify_trainable
from lightning_sgd.strategies._weights.parameters import OptimizerParameters
from lightning_sgd.strategies.hogwild.shared_model import Board, SharedModel, refuse_unfreezing

LOOK_SECONDS = 0.5
"""How often a rank looks whether the others still run."""


@check_arguments
class HogwildStrategy(EqualReplicasStrategy):
    r"""Trains one model in shared memory with lock-free, asynchronous updates from several processes.

    Each process computes the gradient of its own batch while the others keep updating the parameters, and applies its
    optimizer step without a lock:

    .. math:: w \leftarrow w - \eta\, d\, S\, \nabla f(\hat w; \xi),

    with full gradients (d = 1, S = I) unless ``update_filter`` is set. Concurrent writes to the same element can lose
    an update, which is rare when gradients are sparse. Use it on CPUs for wide models with sparse gradients, such as
    embeddings and linear models, whose gradients are expensive to exchange.

    All processes run on one host and synchronize only for validation, checkpoints and the end of training. Results are
    nondeterministic unless ``lockstep`` is set. The first process to apply a non-finite gradient warns, naming its
    rank, the step and the parameter.

    Cost: nothing is sent between processes. In memory one model for all processes, gradients for each, and one more
    copy of the trainable parameters each during validation.

    Logged every ``log_every_n_steps`` steps, where a step is a batch that ends with an optimizer update:

    =================================  ===========================================================================
    Key                                Meaning; delays cover all processes
    =================================  ===========================================================================
    ``comm/bytes_per_step``            bytes sent per step
    ``comm/messages_per_step``         messages sent to other ranks per step
    ``comm/blocked_seconds_per_step``  seconds spent waiting for communication per step
    ``hogwild/delay_mean``             gradient staleness in updates [τ], mean over the logging interval
    ``hogwild/delay_max``              maximum staleness; a lower bound for ``max_delay`` of ``DiminishingLR``
    =================================  ===========================================================================

    Args:
        num_processes: Number of processes; by default ``devices`` of the Trainer.
        start_method: How processes are started; ``popen`` for scripts, ``fork`` for notebooks.
        share_optimizer_state: Also share momentum buffers and the moment estimates of Adam, AdamW and Adagrad.
        share_buffers: Whether all processes update the same buffers, such as the statistics of batch normalisation.
            Otherwise each has its own, and validation, checkpoints and the end take the mean of the statistics, and
            the other persistent buffers of rank 0.
        update_filter: Apply one of this many random parts of each gradient [D], or this fraction of it [v],
            rescaled to stay unbiased. Null applies the full gradient.
        threads_per_process: Number of intra-op threads per process.
        lockstep: For debugging: all processes read the same parameters, then write in turn. Runs are bitwise
            identical, at the pace of the slowest process.
        sigterm_every_n_batches: With 0, each rank stops alone on SIGTERM; otherwise all stop after the same step.
        timeout: How long a process waits for the others before raising an error.

    Raises:
        ValueError: If an argument is out of range, there is more than one host, a device is not a CPU, or the system
            is Windows.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> trainer = Trainer(strategy=HogwildStrategy(), accelerator="cpu", devices=2, logger=False)

    Reference:
        Feng Niu, Benjamin Recht, Christopher Ré, Stephen J. Wright. Hogwild!: A Lock-Free Approach to Parallelizing
        Stochastic Gradient Descent. NIPS 2011.
        Lam M. Nguyen, Phuong Ha Nguyen, Marten van Dijk, Peter Richtárik, Katya Scheinberg, Martin Takáč. SGD and
        Hogwild! Convergence Without the Bounded Gradients Assumption. ICML 2018.
    """

    own_keys = ("filters",)

    exchanged = "parameters"

    against_sync_batchnorm = "With `share_buffers=True`, the running statistics are shared."

    metric_keys: ClassVar[tuple[str, ...]] = (
        "comm/bytes_per_step",
        "comm/messages_per_step",
        "comm/blocked_seconds_per_step",
        "hogwild/delay_mean",
        "hogwild/delay_max",
    )

    def __init__(
        self,
        num_processes: int | None = None,
        start_method: StartMethod = "popen",
        share_optimizer_state: bool = False,
        share_buffers: bool = False,
        update_filter: int | float | None = None,
        threads_per_process: int = 1,
        lockstep: bool = False,
        sigterm_every_n_batches: int = 1,
        timeout: timedelta = timedelta(minutes=30),
    ) -> None:
        remedy = "It needs POSIX file locks and shared memory; use LocalSGDStrategy, or WSL."
        is_posix = sys.platform != "win32"
        expect(
            is_posix, "sys.platform", "Linux or macOS with HogwildStrategy", sys.platform, remedy
        )
        super().__init__(
            buffers="local" if share_buffers else "auto",
            initial_weights="broadcast",
            sigterm_every_n_batches=sigterm_every_n_batches,
            process_group_backend="gloo",
            timeout=timeout,
            start_method=start_method,
        )
        expect_switch(share_optimizer_state, "share_optimizer_state")
        expect_switch(share_buffers, "share_buffers")
        expect_switch(lockstep, "lockstep")
        expect_whole(threads_per_process, 1, "threads_per_process", "The default is 1.")
        check_update_filter(update_filter)
        remedy = "Concurrent buffer updates would be nondeterministic; turn one of them off."
        expect(not (lockstep and share_buffers), "share_buffers", "False in lockstep", True, remedy)
        if num_processes is not None:
            expect_whole(num_processes, 1, "num_processes", "Omit it to use `devices`.")
            self.parallel_devices = [torch.device("cpu")] * num_processes
        self.share_optimizer_state = share_optimizer_state
        self.share_buffers = share_buffers
        self.update_filter = update_filter
        self.threads_per_process = threads_per_process
        self.lockstep = lockstep
        self.shared: SharedModel | None = None
        self.delays: DelayRecord | None = None
        self._filters: torch.Generator | None = (
            None  # made later: spawned processes get no generator
        )
        self._replicas: list[OptimizerParameters] = []
        self._next_look = 0.0
        self._threads_before = 0
        self._nonfinite_steps: list[int] = []

    def describe(self) -> str:
        """Describe how the parameters are updated."""
        how = "one after the other, in lockstep" if self.lockstep else "by all without a lock"
        noun = "threads" if self.threads_per_process > 1 else "thread"
        threads = f"{self.threads_per_process} {noun}"
        what = "" if self.update_filter is None else f", update_filter={self.update_filter}"
        return f"in shared memory, updated {how}, {threads} each{what}"

    # Set-up.

    def _configure_launcher(self) -> None:
        # Called by the constructor of the Trainer, so that this is refused at the line of the user.
        kinds = sorted({device.type for device in self.parallel_devices or []} - {"cpu"})
        remedy = "Use `accelerator='cpu'`; on GPUs, use LocalSGDStrategy to reduce communication."
        expect(not kinds, "accelerator", "'cpu' with HogwildStrategy", kinds, remedy)
        remedy = "Hosts share no memory; use LocalSGDStrategy or OverlapLocalSGDStrategy."
        expect(self.num_nodes == 1, "num_nodes", "1 with HogwildStrategy", self.num_nodes, remedy)
        super()._configure_launcher()

    def setup(self, trainer: Trainer) -> None:
        """Limit the threads, and prepare the training."""
        # What the Trainer was told, before it took the number of the strategy; 1 is also "auto".
        given = requested_devices(trainer)
        if self.is_global_zero and given not in (1, self.num_processes):
            warn_no_effect(f"`devices` = {given} has no effect when `num_processes` is set.")
        self._threads_before = torch.get_num_threads()
        torch.set_num_threads(self.threads_per_process)
        super().setup(trainer)

    def begin(self) -> None:
        """Reset the state for a new run."""
        self._replicas = [SmallReplica(i, optimizer) for i, optimizer in enumerate(self.optimizers)]
        self._filters = torch.Generator().manual_seed(torch.initial_seed() + self.global_rank)
        super().begin()
        if self.averaged_model is not None:
            self.averaged_model.adopts_buffers = not self.share_buffers  # shared memory cannot grow

    def take_over(self, replica: OptimizerParameters) -> None:
        """Watch the first steps of an optimizer for master weights, and for updates that it sends to other ranks."""
        name = type(self).__name__
        is_shared = self.share_optimizer_state
        remedy = "Change the settings of its groups instead."
        expected = "False when an optimizer is replaced during training"
        expect(not (is_shared and self.shared), "share_optimizer_state", expected, True, remedy)
        if self.exchange is not None:
            if replica.listed:  # foreign parameters cannot be shared, whether or not they are used
                refuse_unattached(self, has_gradients=False)
            updates = SharedUpdateCheck(name, self.exchange, self._phases.scope)
            self._phases.join(Phase.UPDATE, updates.watch, replica)
            self._phases.join(Phase.END, updates.compare, replica)  # after the turns of a lockstep
            if self.is_global_zero:
                copies = MasterWeightCheck(name, combines_state=is_shared)
                self._phases.join(Phase.AFTER_UPDATE, copies.compare, replica)
                if not {*self._module.parameters()}.issuperset(replica.tensors):
                    warn_outside_intended_use(
                        f"{name} shares only the module's parameters, so each rank trains the optimizer's other "
                        "tensors by itself. Register them as `nn.Parameter`."
                    )

    def _begin_anew(self) -> None:
        super()._begin_anew()
        if self.exchange is not None:
            self._share(self.exchange)

    @property
    def replicas(self) -> list[OptimizerParameters]:
        """The shared replicas, one per optimizer; empty outside of training."""
        return self._replicas

    def on_train_start(self) -> None:
        """Move the model into shared memory, and write the start message."""
        if self.exchange is not None:
            self._share(self.exchange)
        super().on_train_start()

    def _share(self, exchange: Collectives) -> None:
        assert self.averaged_model is not None
        # Ranks see different iterates, so the averages that their hooks keep differ.
        self.averaged_model.combines_weights = True
        # Not earlier: checkpoints are loaded by now, and a sanity check has its own copy.
        optimizers = self.optimizers if self.share_optimizer_state else []
        refuse_unfreezing(self._trainer, optimizers)
        self.shared = SharedModel(exchange, self._module, optimizers, buffers=self.share_buffers)
        self.delays = DelayRecord(self.shared.board.counts, exchange.rank)
        for schedule in self._schedules():
            planned = schedule.steps.num_processes
            if planned != exchange.num_ranks:
                warn_outside_intended_use(
                    f"DiminishingLR has `num_processes` = {planned}, but the run has {exchange.num_ranks} "
                    f"processes: set it to {exchange.num_ranks}."
                )

    @property
    def _needs_equal_start(self) -> bool:
        return False  # the shared memory starts with the weights of rank 0

    def _schedules(self) -> list[DiminishingLR]:
        found = [config.scheduler for config in self._trainer.lr_scheduler_configs]
        is_first = self.is_global_zero  # one warning is enough
        return [each for each in found if isinstance(each, DiminishingLR) and is_first]

    # Training.

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        """Look now and then whether all others still run: no exchange would tell."""
        super().on_train_batch_start(batch, batch_idx)
        if time.monotonic() > self._next_look:
            self._next_look = time.monotonic() + LOOK_SECONDS
            self._look_for_lost()

    def _look_for_lost(self) -> None:
        if (
            self.shared is not None
            and self.exchange is not None
            and self.shared.presence.find_lost()
        ):
            # All that still run come here, and the exchange finds out why one does not.
            self.exchange.meet(Purpose.WEIGHTS, self.num_replica_steps)

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Record when the parameters are read, and return the loss."""
        if self.delays is not None:
            self.delays.read()
        return super().training_step(*args, **kwargs)

    @property
    def needs_gradients(self) -> bool:
        """Whether gradients are filtered, or ranks take turns between gradient and update."""
        return self.update_filter is not None or (self.lockstep and self.exchange is not None)

    def before_step(self, replica: OptimizerParameters) -> None:
        """Filter the gradients; in lockstep, wait for this rank's turn to write."""
        if self.shared is not None:
            self.shared.refuse_newcomers()
        if self.update_filter is not None:
            self._filter(replica, self.update_filter)
        if self.lockstep and self.exchange is not None:
            for _ in range(
                self.exchange.rank + 1
            ):  # all have read, then each rank before this one has written
                self.exchange.meet(Purpose.GRADIENTS, replica.num_steps)
        # After waiting, to see state that earlier ranks have initialized.
        if self.shared is not None:
            self.shared.initial_states.adopt()

    def allow_skips(self, is_skipped: Callable[[Optimizer], bool]) -> None:
        """Let each process skip its own bad steps, unless its forward pass writes to shared buffers."""
        is_shared = self.share_buffers and self.world_size > 1
        remedy = "A NaN would reach the running statistics of all processes before it is noticed."
        expect(not is_shared, "share_buffers", "False with SkipBadSteps", True, remedy)
        super().allow_skips(is_skipped)

    def _filter(self, replica: OptimizerParameters, update_filter: int | float) -> None:
        params = [param for param in replica.tensors if param.grad is not None]
        for param in params:
            if param.grad is not None and param.grad.is_sparse:
                param.grad = param.grad.coalesce()
        gradients = [param.grad for param in params if param.grad is not None]
        filter_gradients(gradients, update_filter, self._filters)

    def after_step(self, replica: OptimizerParameters) -> None:
        """Count the update; in lockstep, wait until all ranks have written."""
        super().after_step(replica)
        if self.shared is not None:
            self.shared.initial_states.adopt()
            self._report_nonfinite(replica, self.shared.board)
        if self.delays is not None:
            self.delays.write()
        if self.lockstep and self.exchange is not None:
            for _ in range(self.exchange.num_ranks - self.exchange.rank):
                self.exchange.meet(Purpose.GRADIENTS, replica.num_steps - 1)

    def _report_nonfinite(self, replica: OptimizerParameters, board: Board) -> None:
        """Name the origin of a NaN, which every other rank will see in its next batch."""
        # After the step, because hooks may still repair a gradient before it. A GradScaler skips such steps.
        if self.has_scaler or self._phases.is_skipped(replica):
            return
        in_full = replica.loss is not None and not all_finite(replica.loss)
        broken = next((p for p in replica.tensors if not _is_finite(p.grad, in_full)), None)
        if broken is None:
            return
        is_origin = not board.nonfinite_steps.any()
        if is_origin:
            board.nonfinite_steps[self.global_rank] = replica.num_steps
        self._reporter.store_warnings(self._trainer, self._find_corruption())
        if not is_origin:
            return
        name = next((name for name, p in self._module.named_parameters() if p is broken), "?")
        warn_at_user_line(
            f"Rank {self.global_rank} applied a non-finite gradient of `{name}` in its step {replica.num_steps}, "
            "which corrupts the model that all processes share. Check that batch, add `SkipBadSteps` or lower the "
            "learning rate, and resume from an earlier checkpoint."
        )

    def own_metrics(self) -> dict[str, float]:
        """Return the delays of all ranks."""
        if self.delays is None:
            return {}
        mean = self.delays.mean_since_last_call()
        largest = self.delays.largest
        return {"hogwild/delay_mean": mean, "hogwild/delay_max": float(largest)}

    # Evaluation, checkpoints, and the end.

    def agree(self) -> None:
        """Wait until no rank is updating the weights, and detect weights that are no longer in shared memory."""
        if self.can_exchange and self.exchange is not None:
            if self.shared is not None:
                self.shared.refuse_replaced()
            self.exchange.meet(Purpose.WEIGHTS, self.num_replica_steps)
            if self.shared is not None:
                self.shared.initial_states.adopt()  # state that only other ranks have used is saved too
            verify_trainable(
                self.exchange,
                self._module,
                [x for replica in self.replicas for x in replica.tensors],
            )

    @contextmanager
    def private_weights(self) -> Iterator[None]:
        """Give this rank its own weights for a block, and discard changes to them afterwards."""
        shared = self.shared
        if shared is None or not shared.weights.is_attached:
            yield
            return
        shared.detach()
        try:
            yield
        finally:
            shared.attach()

    @contextmanager
    def paused_for_hooks(self) -> Iterator[None]:
        """Give the hooks of each rank a copy of the weights, and continue from that of rank 0."""
        self.agree()
        with self.private_weights():
            yield
            if self.shared is not None:
                self.agree()  # slower ranks read frozen parameters from the shared memory
                if self.is_global_zero:
                    self.shared.weights.publish()
        if self.shared is not None:
            self.agree()

    def rank_state(self, checkpoint: contents.Checkpoint) -> contents.Checkpoint:
        """Return what differs from rank to rank: buffers, and optimizer states that are not shared."""
        part = super().rank_state(checkpoint)
        own = (
            {}
            if self.share_optimizer_state
            else {"optimizer_states": checkpoint["optimizer_states"]}
        )
        return {**part, **own}

    def own_state(self) -> dict[str, Any]:
        """Return the RNG state of the update filter."""
        assert self._filters is not None
        return {"filters": self._filters.get_state()}

    def load_own_state(self, state: dict[str, Any]) -> None:
        """Restore the RNG state of the update filter."""
        assert self._filters is not None
        self._filters.set_state(state["filters"])

    def prepare_train_end(self) -> None:
        """Leave the shared memory when all updates are made, each rank with a copy of the model."""
        if self.shared is not None:
            self.agree()
        self._close_memory()

    def _close_memory(self) -> None:
        if self.shared is not None:
            self._nonfinite_steps = self.shared.board.nonfinite_steps.tolist()
            self.shared.close()
        self.shared = None

    def finalize(self) -> None:
        """Make the weights identical on all ranks, even if a callback replaced them."""
        self.prepare_train_end()
        can_exchange = self.can_exchange
        super().finalize()  # averages what hooks have swapped in on all ranks, as for validation
        if can_exchange and self.exchange is not None:
            mine = weights_fingerprint(self._module)
            if not self.exchange.all_equal(mine, self.num_replica_steps):
                broadcast_weights(self.exchange, self._module)

    def on_train_end(self) -> None:
        """Compare the delays with those that a schedule was made for, and write the end message."""
        super().on_train_end()
        largest = 0 if self.delays is None else self.delays.largest
        for schedule in self._schedules():
            if largest > schedule.steps.max_delay and self.delays is not None:
                warn_outside_intended_use(
                    f"Gradient staleness reached {largest} updates, but DiminishingLR assumes at most "
                    f"{schedule.steps.max_delay}: set its `max_delay` to {largest} or more."
                )

    def _make_findings(self) -> list[Finding]:
        traffic = replace(self._traffic_log.finding(), action=None)  # no byte leaves the machine
        if (delays := self.delays) is None:
            return [traffic]
        staleness = f"Gradient staleness was {delays.mean:.3g} updates on average, {delays.largest} at most."
        return [with_caveat(traffic, staleness), *self._find_corruption()]

    def _find_corruption(self) -> list[Finding]:
        steps = self._nonfinite_steps
        if self.shared is not None:
            steps = self.shared.board.nonfinite_steps.tolist()
        findings = []
        for rank, step in enumerate(steps):
            if step:
                cause = f"Rank {rank} corrupted the model with a non-finite gradient in its step {step}."
                findings.append(diverged(f"training diverged. {cause}", rank=rank, step=step))
        return findings

    def close(self) -> None:
        """Move this rank's model out of shared memory and notify the other ranks."""
        self._close_memory()
        super().close()

    def teardown(self) -> None:
        """Give the threads back."""
        if self._threads_before:
            torch.set_num_threads(self._threads_before)
        super().teardown()


def _is_finite(gradient: torch.Tensor | None, in_full: bool) -> bool:
    if gradient is None:
        return True
    if not (in_full or gradient.is_sparse) and gradient.ndim > 1 and gradient.numel() > 2**16:
        # A weight's gradient is a sum of outer products, so a non-finite factor fills a whole row or column.
        return all_finite(real(gradient[0])) and all_finite(real(gradient[:, 0]))
    return all_finite(real(gradient._values() if gradient.is_sparse else gradient))


class SmallReplica(OptimizerParameters):
    """Knows its size without a buffer for an exchange."""

    @property
    def num_bytes(self) -> int:
        """Size of the parameters."""
        return sum(tensor.nbytes for tensor in self.tensors)
