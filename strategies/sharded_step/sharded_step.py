"""Data parallelism in which each rank steps a slice of the parameters."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from datetime import timedelta
from typing import Any, ClassVar

import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.core.optimizer import LightningOptimizer
from lightning.pytorch.utilities import rank_zero_info
from torch.optim import Optimizer

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import Words, expect, expect_switch
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd.strategies._comm.all_to_all import AllToAll
from lightning_sgd.strategies._core.step import Phase
from lightning_sgd.strategies._core.unwrapped import InitialWeights, StartMethod
from lightning_sgd.strategies._equal.equal_replicas import BufferRule, EqualReplicasStrategy
from lightning_sgd.strategies._guards.gradient_hooks import (
    BACKWARD_HOOKS,
    STEP_HOOKS,
    GradientReads,
    user_hooks,
)
from lightning_sgd.strategies._guards.requirements import is_elementwise, replica_of
from lightning_sgd.strategies._weights.parameters import OptimizerParameters
from lightning_sgd.strategies.sharded_step.backward_means import BackwardMeans
from lightning_sgd.strategies.sharded_step.sliced_replica import SlicedReplica


@check_arguments
class ShardedStepStrategy(EqualReplicasStrategy):
    r"""Shards optimizer state and computation across ranks, like ZeRO-1, with DDP's communication volume.

    Every parameter is cut into one slice for each of n ranks. In each optimizer step

    1. every rank gets the mean over the ranks of the gradient of its slices (reduce-scatter),
    2. steps them with the optimizer that the module configures,
    3. and all ranks gather the slices (all-gather): weights stay bitwise identical.

    Results match ``ddp`` up to summation order. Supported are elementwise optimizers and those that only need sums over
    elements: torch's SGD, Adam, AdamW, NAdam, RAdam, Adamax, Adagrad, Adadelta, RMSprop, Rprop and ASGD, and all
    optimizers of this package except SignProx with groups. A custom optimizer opts in with the class attribute
    ``works_on_slices = True``; any other raises an error.

    Cost per rank and step: as many bytes as a ring all-reduce of the gradients (for parameters of 16 bits one and a
    half times as many, since gradients are averaged in 32), and an n-th of the optimizer's time and state. Two buffers
    of the size of the gradient while it is exchanged, and none during forward and backward pass.

    ``gradient_clip_val`` and ``self.clip_gradients`` use the norm of the full gradient. Other code that reads or
    edits gradients, such as ``clip_grad_norm_`` after ``manual_backward``, gets the mean gradient as under DDP; see
    ``full_gradients``.

    Logged every ``log_every_n_steps`` steps, where a step is a batch that ends with an optimizer update:

    =================================  ===============================================================
    Key                                Meaning, for the logging rank
    =================================  ===============================================================
    ``comm/bytes_per_step``            bytes sent per step
    ``comm/messages_per_step``         messages sent to other ranks per step
    ``comm/blocked_seconds_per_step``  seconds spent waiting for communication per step
    =================================  ===============================================================

    Args:
        buffers: ``auto`` averages normalization statistics for evaluation and checkpoints, keeps non-persistent buffers
            local, and copies the others from rank 0 after every step. Or treat all alike, only for evaluation and
            checkpoints: ``mean``, ``median``, copy from ``rank0``, or keep them ``local``.
        initial_weights: ``broadcast`` the weights of rank 0, or only ``verify`` that they match on all ranks.
        sigterm_every_n_batches: With 0, each rank stops alone on SIGTERM; otherwise all stop after the same step.
        process_group_backend: As in ``DDPStrategy``; defaults to NCCL on GPUs and gloo elsewhere.
        timeout: How long a rank waits for the others before raising an error.
        start_method: How processes are started on one machine; ``popen`` for scripts, ``fork`` for notebooks.
        full_gradients: Gather the averaged gradient into ``param.grad`` before your code can read it, for 50% more
            traffic. Otherwise ``param.grad`` is this rank's own until the step and ``None`` in it, and code that
            expects more warns. By default, enabled in manual optimization, and if your module or callback implements a
            hook that runs between the backward pass and the update.

    Raises:
        ValueError: If an argument is out of range or, when training starts, an optimizer does not support sharding.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> trainer = Trainer(strategy=ShardedStepStrategy(), accelerator="cpu", devices=2, logger=False)

    Reference:
        Yue Niu, Zalan Fabian, Sunwoo Lee, Mahdi Soltanolkotabi, Salman Avestimehr. mL-BFGS: A Momentum-based L-BFGS
        for Distributed Large-Scale Neural Network Optimization. TMLR 2023.
        Samyam Rajbhandari, Jeff Rasley, Olatunji Ruwase, Yuxiong He. ZeRO: Memory Optimizations Toward Training
        Trillion Parameter Models. SC 2020 (stage 1).
    """

    own_keys = ("slice",)

    steps_slices = True
    _backward_means: BackwardMeans | None = None
    against_sync_batchnorm = "If a rank's batch is too small for batch norm, use GroupNorm."

    metric_keys: ClassVar[tuple[str, ...]] = (
        "comm/bytes_per_step",
        "comm/messages_per_step",
        "comm/blocked_seconds_per_step",
    )

    def __init__(
        self,
        buffers: BufferRule = "auto",
        initial_weights: InitialWeights = "broadcast",
        sigterm_every_n_batches: int = 1,
        process_group_backend: str | None = None,
        timeout: timedelta = timedelta(minutes=30),
        start_method: StartMethod = "popen",
        full_gradients: bool | None = None,
    ) -> None:
        super().__init__(
            buffers=buffers,
            initial_weights=initial_weights,
            sigterm_every_n_batches=sigterm_every_n_batches,
            process_group_backend=process_group_backend,
            timeout=timeout,
            start_method=start_method,
        )
        expect_switch(full_gradients, "full_gradients", may_be_none=True)
        self.full_gradients = full_gradients
        self._gathers = False
        self._reads: GradientReads | None = None
        self._replicas: Sequence[OptimizerParameters] = []

    @property
    def replaces_all_reduce(self) -> bool:
        """Whether gradients are combined in place of DDP's all-reduce."""
        return not self.is_alone

    @property
    def leaves_local_gradients(self) -> bool:
        """Whether user code finds this rank's own gradients after the backward pass."""
        return self.replaces_all_reduce and self._backward_means is None

    def describe(self) -> MessageLike:
        """Describe how the optimizer step is sharded."""
        how = "sharded" + detail(": every rank updates one slice and keeps its optimizer state")
        if not self._sliced:
            return how
        gradients = (
            "gathered for hooks"
            if self._gathers
            else "None" + detail(" from the gradient exchange on", " after the exchange")
        )
        return how + "; `param.grad` is " + gradients + f" (`full_gradients={self._gathers}`)"

    @property
    def replicas(self) -> Sequence[OptimizerParameters]:
        """This rank's replicas, one per optimizer; empty outside of training."""
        return self._replicas

    @property
    def equal_optimizers(self) -> Sequence[Optimizer]:
        """None: each rank has the states of its own slices."""
        return [] if self._sliced else self.optimizers

    @property
    def cuts_gradients(self) -> bool:
        """Whether each rank holds only a shard of the gradient; checked by callbacks that need all of it."""
        return bool(self._sliced)

    @property
    def _sliced(self) -> list[SlicedReplica]:
        """The replicas; none on a single rank, where the optimizer steps whole parameters."""
        return [replica for replica in self._replicas if isinstance(replica, SlicedReplica)]

    # Set-up.

    def begin(self) -> None:
        """Create the replicas."""
        names = {id(param): name for name, param in self._module.named_parameters()}
        exchange = self.exchange
        self._replicas = [
            OptimizerParameters(index, optimizer)
            if exchange is None
            else SlicedReplica(index, optimizer, exchange, names)
            for index, optimizer in enumerate(self.optimizers)
        ]
        self._reads = None
        self._backward_means = None
        if exchange is not None:
            self._phases.join(Phase.BEFORE_UPDATE, self._cut_gradients)
            self._provide_gradients(exchange, names)
        super().begin()

    def _provide_gradients(self, exchange: AllToAll, names: Mapping[int, str]) -> None:
        """Give user code the full mean gradient, from the first place at which it may read it."""
        trainer = self._trainer
        patches = self._phases.patches
        plugin = self.precision_plugin
        step_hooks = user_hooks(trainer, STEP_HOOKS)
        is_manual = not self._module.automatic_optimization
        is_early = is_manual or bool(user_hooks(trainer, BACKWARD_HOOKS))
        is_wanted = self.full_gradients
        if is_wanted is None:
            is_wanted = is_early or bool(step_hooks)
        # A logging callback may exist on rank 0 only.
        self._gathers, is_early = exchange.anywhere([is_wanted, is_early], 0)
        if self._gathers and is_early:
            is_overridden = bool(user_hooks(trainer, ["backward"]))
            means = BackwardMeans(self._sliced, exchange, names, is_overridden=is_overridden)
            patches.wrap(plugin, "backward", means.backward)
            self._phases.join(Phase.GRADIENTS_READY, means.begin_step)
            self._backward_means = means
        if self._gathers:
            return
        patches.replace(plugin, "clip_grad_by_norm", self._clip_by_norm)
        patches.replace(plugin, "clip_grad_by_value", self._clip_by_value)
        if step_hooks and self.is_global_zero:
            self._phases.join(Phase.BEFORE_HOOKS, self._watch_hooks)
            self._reads = GradientReads(
                f"Gradients are sharded in {', '.join(step_hooks)}: the module's `param.grad` is None, and the "
                "optimizer lists only this rank's slices. Set `full_gradients=True`, or clip with "
                "`self.clip_gradients`."
            )

    def take_over(self, replica: OptimizerParameters) -> None:
        """Check that the optimizer supports sharding."""
        refuse_unsuited(self.optimizers)

    def on_train_start(self) -> None:
        """Write the start message."""
        super().on_train_start()
        # On a single rank the size of a gradient is that of buffers which nothing else needs.
        for replica in self._replicas:
            replica.release()

    # Training.

    def block_backward_sync(self) -> AbstractContextManager[None]:  # type: ignore[override]  # the base is a generator
        """Return a context whose backward passes leave the gradients local, as for accumulation."""
        return nullcontext() if self._backward_means is None else self._backward_means.blocked()

    def optimizer_step(
        self,
        optimizer: Optimizer,
        closure: Callable[[], Any],
        model: LightningModule | torch.nn.Module | None = None,
        **kwargs: Any,
    ) -> Any:
        """Take one step, then restore the module's parameters in the optimizer, even after an exception."""
        try:
            return super().optimizer_step(optimizer, closure, model, **kwargs)
        finally:
            for replica in self._sliced:
                replica.list_parameters()

    def before_step(self, replica: OptimizerParameters) -> None:
        """Average the gradients, and let the optimizer step this rank's slices."""
        if not isinstance(replica, SlicedReplica):
            return
        if self._backward_means is not None:
            replica.gather_gradients(is_averaged=self._backward_means.are_equal)
        elif self._gathers:
            replica.gather_gradients()
        else:
            # Another optimizer may step the same gradients.
            kept = {x for other in self._replicas if other is not replica for x in other.listed}
            replica.begin_step(kept, has_scaler=self.has_scaler)

    def _stepping_together(self, replica: OptimizerParameters) -> AllToAll | None:
        return self.exchange

    def _watch_hooks(self, _: object) -> None:
        if self._reads is not None:  # in every step: a hook may read gradients only now and then
            self._phases.scope.enter_context(self._reads.watch())

    def _cut_gradients(self, replica: SlicedReplica) -> None:
        replica.cut_gradients(has_scaler=self.has_scaler)

    def after_step(self, replica: OptimizerParameters) -> None:
        """Gather the slices of all ranks, and continue with the buffers of rank 0 as DDP does."""
        if isinstance(replica, SlicedReplica):
            replica.finish_step()
        assert self.averaged_model is not None
        self.averaged_model.copy_buffers()
        super().after_step(replica)

    def _clip_by_norm(self, optimizer: Optimizer, clip_val: float) -> None:
        """Clip the gradient by its norm over the slices of all ranks, as Lightning's plugin does by that of one."""
        replica = self._in_step(optimizer)
        params = [p for g in optimizer.param_groups for p in g["params"] if p.grad is not None]
        norm = torch.nn.utils.get_total_norm([param.grad for param in params])
        norm = replica.add_up(norm.double()[None].square())[0].sqrt().to(norm)
        torch.nn.utils.clip_grads_with_norm_(params, clip_val, norm)

    def _clip_by_value(self, optimizer: Optimizer, clip_val: float) -> None:
        self._in_step(optimizer)
        plugin = self.precision_plugin
        type(plugin).clip_grad_by_value(plugin, optimizer, clip_val)

    def _in_step(self, optimizer: Optimizer) -> SlicedReplica:
        """Return the replica of an optimizer, after a check that its gradients have been averaged."""
        if is_instance(optimizer, LightningOptimizer):
            optimizer = optimizer.optimizer
        replica = replica_of(optimizer, self._sliced)
        remedy = "Gradients are averaged in the step: clip in `on_before_optimizer_step`, or unset `full_gradients`."
        got = Words("a call before it")
        expect(replica.is_in_step, "clip_gradients", "called in an optimizer step", got, remedy)
        return replica

    # Checkpoints.

    def own_state(self) -> dict[str, Any]:
        """Return which slices this rank has; their states are in those of the whole optimizer."""
        return {"slice": self.global_rank}

    def optimizer_state(self, optimizer: Optimizer) -> dict[str, Any]:
        """Return the consolidated optimizer state on rank 0. Must be called on all ranks."""
        if is_instance(optimizer, LightningOptimizer):
            optimizer = optimizer.optimizer
        self._follow_optimizers()
        replica = next((each for each in self._sliced if each.optimizer is optimizer), None)
        if replica is None:
            return super().optimizer_state(optimizer)
        if not self.is_connected:
            rank_zero_info(
                "The optimizer state is not in this checkpoint: some shards are on ranks that do not answer. A "
                "run resumed from it begins without momentum."
            )
            return {**optimizer.state_dict(), "state": {}}
        remedy = "Save in `on_train_batch_end`."
        got = Words("a call within one")
        between = "called between optimizer steps"
        expect(not replica.is_in_step, "save_checkpoint", between, got, remedy)
        return replica.whole_state_dict()

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        """Restore this rank's slices of the optimizer states, and the rest."""
        saved = checkpoint["optimizer_states"]
        # Cut before they are loaded: the whole may not fit onto the device.
        cut = [r.cut_state_dict(state) for r, state in zip(self._sliced, saved, strict=False)]
        for replica in self._sliced:
            replica.list_slices()
        try:
            super().load_optimizer_state_dict({**checkpoint, "optimizer_states": cut or saved})
        finally:
            for replica in self._sliced:
                replica.list_parameters()
                replica.update()  # it was restored while the optimizer listed slices


def refuse_unsuited(optimizers: Sequence[Optimizer]) -> None:
    """Raise if an optimizer needs more of a parameter than sums over its elements, or its parameters are complex."""
    names = [
        type(optimizer).__name__
        for optimizer in optimizers
        if not is_elementwise(optimizer) and not getattr(optimizer, "works_on_slices", False)
    ]
    expected = "limited to optimizers that are elementwise or only need sums over elements"
    remedy = "Use `ddp`, or set `works_on_slices = True` on the class if its update is elementwise."
    got = Words(", ".join(names))
    expect(not names, "configure_optimizers", expected, got, remedy)
    params = (p for o in optimizers for group in o.param_groups for p in group["params"])
    remedy = "Optimize `torch.view_as_real(parameter)` instead."
    is_real = not any(param.is_complex() for param in params)
    expect(is_real, "model", "made of real parameters", Words("complex ones"), remedy)
