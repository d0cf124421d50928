"""Average the weights of the last part of a run, and evaluate the average."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Literal, TypeAlias

from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.trainer.states import TrainerFn
from lightning.pytorch.utilities import rank_zero_info
from torch import Tensor
from torch.optim import Optimizer

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import (
    expect,
    expect_one_of,
    expect_whole,
    warn_at_user_line,
    warn_no_effect,
    warn_outside_intended_use,
)
from lightning_sgd._lightning.bases import TrainerCallback, expect_supported
from lightning_sgd._lightning.checkpoints import make_state_key
from lightning_sgd._lightning.loops import before_end_hooks
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._run.finding import Finding, result
from lightning_sgd._run.length import num_training_steps
from lightning_sgd._run.message import MessageLike
from lightning_sgd._run.preflight import preflight
from lightning_sgd._run.protocols import HasReplicas, SavesRanks, SharesWeights
from lightning_sgd._run.reporter import HasFindings, Reporter
from lightning_sgd._run.tail_start import expect_tail_start, is_before_tail, num_steps_before_tail
from lightning_sgd._tensors.shards import is_sharded, refuse_flattened_model
from lightning_sgd.callbacks._renamed_keys import RenamedKeys
from lightning_sgd.callbacks.tail_averaging._own_average import OwnAverage
from lightning_sgd.callbacks.tail_averaging._renaming import renamed, renamer
from lightning_sgd.callbacks.tail_averaging.averaged_weights import AveragedWeights, named_tensors
from lightning_sgd.callbacks.tail_averaging.batch_statistics import (
    AverageStatistics,
    BatchNormPolicy,
)
from lightning_sgd.callbacks.tail_averaging.checkpoints import averages_in
from lightning_sgd.callbacks.tail_averaging.last_weights import has_weights, sample_weights
from lightning_sgd.callbacks.tail_averaging.messages import (
    count_iterates,
    describe_average,
    judge_average,
)
from lightning_sgd.callbacks.tail_averaging.module_weights import Hold, ModuleWeights, load_weights
from lightning_sgd.callbacks.tail_averaging.requirements import (
    is_only_average_in_use,
    refuse_other_averages,
)
from lightning_sgd.callbacks.tail_averaging.weights_only import (
    WeightsOnlyCheckpoints,
    as_saved,
    gathered,
    save_average,
)
from lightning_sgd.functional.optim.averaging import AverageKind

Entry: TypeAlias = Literal["validate", "test", "predict"]

START = 0.5
DECAY = 0.999
NUM_BATCHES = 100

_RESTARTS = "TailAveraging: the module's weights have changed, so the average restarts."


class LoopPatches(Patches):
    """The patches of the running loops."""

    def __getstate__(self) -> dict[str, Any]:
        """Leave the trainer out of copies."""
        return vars(Patches())


@check_arguments
class TailAveraging(HasFindings, TrainerCallback):
    r"""Average the weights over the last part of a run (as in SWA) or exponentially (EMA), and evaluate the average.

    With the weights :math:`w_t` after step t of T, the average is

    .. math:: \bar w = \frac{1}{T-s} \sum_{t=s+1}^{T} w_t,

    which removes the noise of training at a constant learning rate. Training is unaffected: the average is swapped in
    only for evaluation, and is swapped out even after an error or signal. By default, the module after training and
    the ``state_dict`` of every checkpoint hold the weights that validation uses. A resumed run, or a further ``fit``,
    continues from the last weights. If you load other weights after training, those are evaluated.

    Until averaging starts, the current weights are evaluated. Layers that were frozen in their optimizer's last
    step are not averaged, and weights that ``torch.nn.utils.prune`` has masked are zero in the average.

    When a finished run is extended, averaging restarts at the tail of the longer run if that still lies ahead, and
    continues otherwise. With a strategy that trains a model on each rank, the average covers all ranks of the job.

    Cost: a copy of the trained parameters in 32 bits or more, two for ``anytime``, up to twice as many in runs of
    more than 65,536 updates, and one more during evaluation; less time per update than a step of SGD. For
    ``recalibrate`` forward passes of extra batches, where the model has batch normalisation.

    Args:
        start: Start of averaging [s], as a step or a fraction of all steps (of all batches under manual
            optimization). In a run of unknown length, ``anytime`` stands in for a ``tail`` from 0.25 to 0.5.
        every_n_steps: Optimizer steps between updates of the average.
        kind: ``tail`` is the uniform mean from ``start`` on. ``anytime`` averages the last half to three quarters
            of the steps so far, and does not need the length of the run. ``ema`` is the exponential moving average,
            also from ``start`` on.
        decay: Decay per update, for ``ema``.
        batch_norm: Where the statistics of batch normalisation come from: ``recalibrate`` estimates them for the
            averaged weights from extra training batches, before each evaluation and checkpoint; ``average`` averages
            those of training; ``keep`` takes those of the last step.
        num_batches: Batches for ``recalibrate``, on all ranks together; at most one epoch.
        use_for: Stages that use the averaged weights: ``validate`` (also during ``fit``), ``test``, ``predict``.
        keep_average: Leave the average in the module before the ``on_train_end`` hooks, and write it to the
            ``state_dict`` of full checkpoints. ``auto`` does so if validation uses the average, and no other
            instance is in use. Otherwise both hold the last weights, and :func:`average_of` reads the average.

    Raises:
        ValueError: If an argument is out of range, FSDP1 flattens the parameters, another callback would evaluate an
            average of its own, or ``start`` is any other fraction of an unknown number of steps.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> trainer = Trainer(callbacks=[TailAveraging(start=0.75)], logger=False)

    Reference:
        Prateek Jain, Sham M. Kakade, Rahul Kidambi, Praneeth Netrapalli, Aaron Sidford. Parallelizing Stochastic
        Gradient Descent for Least Squares Regression. JMLR 18, 2018.
    """

    _message_name = "TailAveraging"

    def __init__(
        self,
        start: int | float = START,
        every_n_steps: int = 1,
        kind: AverageKind = "tail",
        decay: float = DECAY,
        batch_norm: BatchNormPolicy = "recalibrate",
        num_batches: int = NUM_BATCHES,
        use_for: Sequence[Entry] = ("validate", "test", "predict"),
        keep_average: bool | Literal["auto"] = "auto",
    ) -> None:
        expect_tail_start(start, "start")
        expect_whole(every_n_steps, 1, "every_n_steps", "1 includes the weights after every step.")
        expect_one_of(kind, AverageKind, "kind", "The default is 'tail'.")
        expect(0 < decay < 1, "decay", "in (0, 1)", decay, f"The default is {DECAY}.")
        expect_one_of(batch_norm, BatchNormPolicy, "batch_norm", "The default is 'recalibrate'.")
        expect_whole(num_batches, 1, "num_batches", "The default is 100.")
        entries = [use_for] if isinstance(use_for, str) else list(use_for)
        for entry in entries:
            expect_one_of(entry, Entry, "use_for", "Choose from validate, test and predict.")
        is_valid = isinstance(keep_average, bool) or keep_average == "auto"
        remedy = "Write True and False without quotes."
        expect(is_valid, "keep_average", "True, False or 'auto'", keep_average, remedy)
        if kind != "ema" and decay != DECAY:
            warn_no_effect(f"`decay` has no effect with kind='{kind}': set kind='ema'.")
        if kind == "anytime" and start != START:
            warn_no_effect(
                "`start` has no effect with kind='anytime', which chooses it automatically."
            )
        if batch_norm != "recalibrate" and num_batches != NUM_BATCHES:
            warn_no_effect(f"`num_batches` has no effect with batch_norm='{batch_norm}'.")
        self.start = start
        self.every_n_steps = every_n_steps
        self.kind: AverageKind = kind
        self.decay = decay
        self.batch_norm = batch_norm
        self.num_batches = num_batches
        self.use_for = entries
        self.keep_average = keep_average
        self._keeps = False  # whether it applies, which `setup` decides
        self._weights = AveragedWeights(kind, decay)
        self._statistics = AverageStatistics()
        self._module_weights = ModuleWeights(self._weights, self._statistics)
        self._weights_only = WeightsOnlyCheckpoints()
        self._own_average = OwnAverage()
        self._renamed_keys = RenamedKeys()
        self._is_resumed = False
        self._patches = Patches()
        self._loop_patches = LoopPatches()
        self._was_trainable: dict[int, bool] = {}  # by `id`, at the last step of its optimizer
        self._reset()
        self._reporter = Reporter(self)

    def _reset(self) -> None:
        self._weights.reset()
        self._statistics.reset()
        self._module_weights.reset()
        self._first_step = 0
        self._last_update = 0
        self._weights.has_diverged = False

    @property
    def state_key(self) -> str:
        """Tells instances with different averages apart in a checkpoint."""
        names = "kind", "start", "every_n_steps", "decay"
        return make_state_key(self, **{name: getattr(self, name) for name in names})

    @property
    def num_averaged(self) -> int:
        """How many iterates are in the average."""
        self._restore(self._reporter.store.state.take())
        return self._weights.num_updates

    def first_effect(self, trainer: Trainer) -> tuple[float, str]:
        """Return the step at which averaging starts, and the argument that controls it."""
        # A share ends before the training does.
        start = 0 if isinstance(self.start, float) or self.kind == "anytime" else self.start
        return start + self.every_n_steps, "start" if start else "every_n_steps"

    @contextmanager
    def in_place(self, pl_module: LightningModule) -> Iterator[None]:
        """Context manager that swaps in the averaged weights, for example to export the model.

        Raises:
            ValueError: If the module lacks an averaged tensor.
        """
        if not self.num_averaged:
            warn_no_effect(
                "`in_place` has no effect: averaging has not started. Lower `start`, or, if a library has copied this "
                "callback, use the copy."
            )
        with self._module_weights.in_place(pl_module):
            yield

    # Training.

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Expect a checkpoint after this hook, and take over the average of a training in another process."""
        expect_supported(trainer, self)
        refuse_other_averages(trainer, self, self.use_for)
        if self.keep_average == "auto":
            self._keeps = "validate" in self.use_for and is_only_average_in_use(trainer, self)
        else:
            self._keeps = self.keep_average
        self._restore(self._reporter.store.state.take())
        if stage != TrainerFn.FITTING or self._keeps:
            # New workers may start before the main process has taken the results.
            self._restore(self._reporter.store.state.peek())
        self._is_resumed = False
        if stage == TrainerFn.FITTING:
            # Before a strategy or a checkpoint sets any weights.
            if not self._module_weights.take_back(trainer, pl_module, keep=self._keeps):
                if self._weights.is_of(pl_module) and not trainer.ckpt_path:
                    rank_zero_info(_RESTARTS)
                self._reset()
            self._module_weights.expect_fit()
            # Now, to run inside the wrapper in which a strategy puts the averaged model in place.
            self._loop_patches.remove()
            end = partial(self._end_training, trainer, pl_module)
            self._loop_patches.wrap(trainer.fit_loop, "on_run_end", end)
        self._renamed_keys.attach(trainer)

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Remove the patches, and undo what a Tuner's run has done."""
        self._renamed_keys.detach()
        self._loop_patches.remove()
        if self._module_weights.is_fit_pending:
            self._module_weights.settle_fit(undo=True)
            if self._keeps:
                self._module_weights.keep(pl_module)

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Reject flattened parameters."""
        self._reporter.begin_fit(trainer)
        refuse_flattened_model(pl_module, "TailAveraging")
        self._loop_patches.wrap(trainer.fit_loop, "run", partial(self._train, trainer, pl_module))

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Compute where the average begins, and announce it."""
        held = self._module_weights
        preflight(trainer, self)
        held.settle_fit()
        self._weights.follow_names(pl_module)
        is_same_step = trainer.global_step > 0 and trainer.global_step == held.step
        continues = is_same_step and self._weights.is_of(pl_module)
        if continues and held.have_changed(pl_module):
            continues = False
            rank_zero_info(_RESTARTS)
        held.samples = {}
        is_old = self._is_resumed or continues
        self._weights.kind = self.kind
        # The window of `anytime` begins between a quarter and half of the steps so far.
        can_be_anytime = self.kind == "tail" and 0.25 <= self.start <= 0.5
        if can_be_anytime and not math.isfinite(num_training_steps(trainer)):
            self._weights.kind = "anytime"
        first = self._find_first_step(trainer, pl_module, is_old=is_old)
        # An average that begins later than now is that of a longer training: nothing of the old one belongs to it.
        if not (is_old and self._weights.num_updates) or first >= trainer.global_step:
            self._reset()
            self._first_step = first
        # Before anybody shares it with other ranks.
        self._weights.attach(pl_module)
        self._statistics.attach(trainer, self.batch_norm, self.num_batches)
        self._was_trainable = {}
        values = partial(held.values_to_save, trainer, pl_module)
        is_saved = self._keeps or "validate" in self.use_for
        self._weights_only.attach(trainer, values if is_saved else dict, is_kept=self._keeps)
        if self.use_for or self._keeps:
            self._own_average.attach(trainer)
        self._reporter.announce_start(trainer, self._introduction(pl_module))

    def _find_first_step(
        self, trainer: Trainer, pl_module: LightningModule, *, is_old: bool
    ) -> int:
        """Return the number of steps before the average, which may continue an old one."""
        if self._weights.kind == "anytime":
            return 0
        first = num_steps_before_tail(trainer, self.start, "start")  # which also checks `start`
        if not self._counts_batches(pl_module):
            return first
        if is_before_tail(trainer, self.start):
            return trainer.global_step
        return self._first_step if is_old else 0

    def on_before_optimizer_step(
        self, trainer: Trainer, pl_module: LightningModule, optimizer: Optimizer
    ) -> None:
        """Note what this optimizer trains: a GAN freezes each network only while the other one steps."""
        self._own_average.before_step(pl_module)
        for group in optimizer.param_groups:
            self._was_trainable.update((id(p), p.requires_grad) for p in group["params"])

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, *args: Any, **kwargs: Any
    ) -> None:
        """Include the weights, if they have made a step and it is time to."""
        step = trainer.global_step
        self._module_weights.step = step
        if self._weights.is_detached:  # the state of another replica, loaded during this batch
            self._weights.attach(pl_module)
        if self._counts_batches(pl_module) and is_before_tail(trainer, self.start):
            self._first_step = step
        is_due = step - max(self._first_step, self._last_update) >= self.every_n_steps
        if is_due or self._weights.num_updates:
            self._follow_freezing(trainer, pl_module)
        if not is_due:
            return
        self._last_update = step
        strategy = trainer.strategy
        if isinstance(strategy, HasReplicas):
            self._weights.has_diverged |= not all(each.is_shared for each in strategy.replicas)
        if isinstance(strategy, SharesWeights):  # each rank reads the weights at different times
            self._weights.has_diverged |= trainer.world_size > 1 and not strategy.lockstep
        self._weights.update()

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Announce what is in the average."""
        is_kept = self._module_weights.hold is Hold.ENDING
        self._reporter.report(trainer, [self._judge(trainer, is_kept=is_kept)])

    def _report_from_checkpoint(self, trainer: Trainer) -> None:
        self._reporter.report(trainer, [self._judge(trainer, is_kept=self._keeps)])

    def _judge(self, trainer: Trainer, *, is_kept: bool) -> Finding:
        first = self._first_step + self.every_n_steps
        return judge_average(self._weights, first, trainer.global_step, is_kept=is_kept)

    def _findings_so_far(self, trainer: Trainer) -> list[Finding]:
        if not (num_updates := self._weights.num_updates):
            return []
        return [result(f"average of {count_iterates(num_updates)} so far.")]

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Leave the average to the process that started this one."""
        held = self._module_weights
        for watcher in (self._weights_only, self._own_average):
            watcher.detach()
        self._loop_patches.remove()
        if not held.samples:
            held.note(pl_module, with_frozen=self._keeps)
        for other in trainer.callbacks:  # type: ignore[attr-defined]  # set by a connector
            if isinstance(other, TailAveraging) and other is not self:
                held.expect_return_of(other._module_weights.last_iterate)
        # Also without an average, which supersedes that of an earlier run.
        if self._reporter.store.state.is_in_worker:
            state = gathered(self.state_dict(), trainer.local_rank == 0)
            self._reporter.store.leave_state(trainer, {**state, "last_weights": held.samples})

    # Evaluation. Inside the swaps of a strategy or of the user's EMA, whatever the order of the callbacks; and so that
    # hooks for the end of the epoch still find the average.

    def on_validation_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Put the average in place."""
        self._evaluate("validate", trainer, pl_module)

    def on_test_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Put the average in place."""
        self._evaluate("test", trainer, pl_module)

    def on_predict_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Put the average in place."""
        self._evaluate("predict", trainer, pl_module)

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Restore the weights."""
        self._end_evaluation()

    def on_test_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Restore the weights."""
        self._end_evaluation()

    def on_predict_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Restore the weights."""
        self._end_evaluation()

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Restore the weights, or leave the average if asked, before other callbacks save them."""
        for watcher in (self._weights_only, self._own_average, self._renamed_keys):
            watcher.detach()
        self._loop_patches.remove()
        self._module_weights.settle_fit()
        self._end_evaluation()
        if trainer.state.fn != TrainerFn.FITTING:
            return
        if any(map(is_sharded, named_tensors(pl_module).values())):  # other ranks may not come
            return
        if not self._module_weights.samples:
            self._weights.prune(pl_module)
            self._module_weights.note(pl_module, with_frozen=self._keeps)
        if not self._keeps or isinstance(trainer.strategy, SavesRanks):  # which restores its own
            return
        is_kept = self._module_weights.keep(pl_module)
        if is_kept and self._statistics.is_stale(self._weights.num_updates):
            rank_zero_info(
                "TailAveraging: the module holds the average, but its batch statistics were not recomputed after the "
                "interruption. Resume the run, or call `torch.optim.swa_utils.update_bn`."
            )

    # Checkpoints.

    def on_save_checkpoint(
        self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]
    ) -> None:
        """Save both the weights as they are trained, also in the middle of a validation, and a complete average."""
        held = self._module_weights
        held.catch_up(trainer, pl_module)
        is_export = held.hold is Hold.BLOCK and trainer.state.finished
        if held.swapped.own and not is_export:
            weights = checkpoint["state_dict"]
            own = as_saved(held.swapped.own, weights, trainer)
            weights.update({name: tensor for name, tensor in own.items() if name in weights})
            if isinstance(trainer.strategy, SavesRanks):
                trainer.strategy.note_swapped_out(own)
        held.recalibrate(trainer, pl_module)
        state = self.state_dict()
        has_shards = self._weights.is_sharded
        is_training = trainer.state.fn == TrainerFn.FITTING and not held.is_kept
        if is_training and self._keeps:
            state |= save_average(checkpoint, held.values_to_save(trainer, pl_module), trainer)
        elif held.is_kept and held.have_changed(pl_module):
            del state["last_iterate"]  # a resume continues from what the user has loaded
        if has_shards and not isinstance(trainer.strategy, HasReplicas):
            # ModelParallelStrategy saves the callbacks of rank 0 only.
            state = gathered(state, trainer.is_global_zero)
        # Strategies that save a part of each rank need equal averages once only.
        if trainer.is_global_zero or self._weights.has_diverged or has_shards:
            checkpoint["callbacks"][self.state_key] = state
        else:
            del checkpoint["callbacks"][self.state_key]

    def on_load_checkpoint(
        self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]
    ) -> None:
        """Take the mean of the averages of all ranks; to evaluate it, also if it was made with other settings."""
        rename = renamer(named_tensors(pl_module), self._renamed_keys.of(checkpoint))
        states = {key: renamed(each, rename) for key, each in averages_in(checkpoint).items()}
        only = next(iter(states.values())) if len(states) == 1 else None
        if trainer.state.fn == TrainerFn.FITTING:
            only = None
            for each in states.values():  # also of a callback with other settings
                _return_to_last_iterate(pl_module, each)
        if (state := states.get(self.state_key, only)) is None:
            return
        named = named_tensors(pl_module)
        if missing := [name for tied in state["names"] for name in tied if name not in named]:
            checkpoint["callbacks"].pop(self.state_key, None)
            warn_at_user_line(
                f"TailAveraging discards the checkpoint's average, because the module has no `{missing[0]}`. To keep "
                "it, move the entries of `state_dict` to their new keys in the module's `on_load_checkpoint`."
            )
            return
        # Where Lightning looks for the state of this callback after this hook.
        checkpoint["callbacks"][self.state_key] = state

    def state_dict(self) -> dict[str, Any]:
        """Return the average, the statistics that belong to it, and the counts."""
        held = self._module_weights
        self._restore(self._reporter.store.state.take())
        samples = {name: x for name, x in held.samples.items() if name in held.last_iterate}
        kept = {"last_iterate": held.last_iterate, "saved_samples": samples}
        return {
            **self._weights.state_dict(),
            **self._statistics.state_dict(),
            "start": self._first_step,
            "last_update": self._last_update,
            "has_diverged": self._weights.has_diverged,
            **(kept if held.is_kept else {}),
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        held = self._module_weights
        self._reporter.store.state.take()  # superseded
        self._is_resumed = True
        self._weights.load_state_dict(state_dict)
        self._statistics.load_state_dict(state_dict)
        self._first_step = state_dict["start"]
        self._last_update = state_dict["last_update"]
        held.step = 0  # a run without a checkpoint does not continue from here
        self._weights.has_diverged = state_dict["has_diverged"]
        held.samples = state_dict.get("last_weights", {})
        held.last_iterate = state_dict.get("last_iterate", {})

    # Mechanism.

    def _restore(self, state: dict[str, Any] | None) -> None:
        if state:
            self.load_state_dict(state)
        elif state is not None:
            # It is lost, and an earlier average does not belong to these weights.
            self._reset()

    def _train(self, trainer: Trainer, pl_module: LightningModule, run: Callable[[], None]) -> None:
        run()
        if not (self._module_weights.is_fit_pending and self._is_attached(trainer)):
            return
        self._module_weights.settle_fit()  # no step was left, so Lightning has called no hook
        if self._weights.has_diverged and self._weights.is_of(pl_module):
            self._weights.attach(pl_module)
            self._weights.share(trainer)
        if self._keeps:
            self._module_weights.keep(pl_module)

    def _end_training(
        self, trainer: Trainer, pl_module: LightningModule, run_hooks: Callable[[], None]
    ) -> None:
        """Complete the average before the first ``on_train_end``, since any of them may export or edit the module."""
        if not (self._is_attached(trainer) and self._weights.num_updates):
            run_hooks()
            return
        self._weights.share(trainer)
        self._module_weights.catch_up(trainer, pl_module)
        self._module_weights.recalibrate(trainer, pl_module)
        self._own_average.check(pl_module, is_validation=False)
        self._module_weights.end_training(trainer, pl_module, run_hooks, keep=self._keeps)

    def _is_attached(self, trainer: Trainer) -> bool:
        """Tell whether this callback takes part in the run, which it does not while a finder trains."""
        return any(each is self for each in trainer.callbacks)  # type: ignore[attr-defined]  # set by a connector

    def _counts_batches(self, pl_module: LightningModule) -> bool:
        """Tell whether the share is one of batches, each of which may make any number of steps."""
        is_share = isinstance(self.start, float) and self._weights.kind != "anytime"
        return is_share and not pl_module.automatic_optimization

    def _follow_freezing(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Select what is averaged: the parameters that are being trained, and possibly batch norm statistics."""
        groups = (group for optimizer in trainer.optimizers for group in optimizer.param_groups)
        trained = [
            param
            for group in groups
            for param in group["params"]
            if param.requires_grad or self._was_trainable.get(id(param), param in self._weights)
        ]
        trained += self._statistics.follow_freezing(pl_module)
        if self._weights.select(pl_module, trained):
            self._statistics.num_updates = 0

    def _evaluate(self, entry: Entry, trainer: Trainer, pl_module: LightningModule) -> None:
        held = self._module_weights
        is_fit = trainer.state.fn == TrainerFn.FITTING
        held.catch_up(trainer, pl_module)
        if not is_fit and trainer.ckpt_path is not None and not self._is_resumed:
            self._reset()  # these weights are of a checkpoint without an average
        if not is_fit and not held.samples:
            # They were just restored, together with the average.
            held.note(pl_module, with_frozen=self._keeps)
        if entry not in self.use_for:
            held.swap_in_last_iterate(pl_module)
            return
        if not self._weights.num_updates:
            return
        if not self._weights.is_of(pl_module):
            rank_zero_info(
                "TailAveraging: this is not the module that was trained, so its own weights are evaluated.\n"
                "  To evaluate the average, pass `ckpt_path`."
            )
            return
        if not is_fit and held.have_changed(pl_module):
            rank_zero_info(
                "TailAveraging: the module's weights have changed since they were averaged, so they are evaluated "
                "as they are.\n  To evaluate the average, pass `ckpt_path`."
            )
            return
        if is_fit:
            self._own_average.check(pl_module, is_validation=True)
        held.swap_in(trainer, pl_module)
        # With the tensor itself, since a hook may prune it, which renames it.
        first = {name: named_tensors(pl_module)[name] for name in list(held.swapped.own)[:1]}
        restore = partial(self._restore_weights, pl_module, first, sample_weights(first, first))
        before_end_hooks(trainer, self._patches, restore)
        if not is_fit:
            rank_zero_info(
                f"TailAveraging: the weights are the average of {count_iterates(self._weights.num_updates)}.\n"
                f"  Remove '{entry}' from `use_for` to use the last weights."
            )

    def _restore_weights(
        self, pl_module: LightningModule, first: dict[str, Tensor], placed: Mapping[str, Tensor]
    ) -> None:
        if not has_weights(first | named_tensors(pl_module), placed):
            warn_outside_intended_use(
                "A hook replaced the weights while TailAveraging's average was in place, and TailAveraging undoes "
                "that. If the hook swaps in an EMA, remove one of the two averages, or set `use_for=()`."
            )
        self._end_evaluation()

    def _end_evaluation(self) -> None:
        self._patches.remove()
        self._module_weights.end_evaluation()

    def _introduction(self, pl_module: LightningModule) -> MessageLike:
        since = f"from step {self._first_step + 1} on"
        if self._counts_batches(pl_module):
            since = f"in the last {1 - self.start:.0%} of the batches"
        what = describe_average(self._weights, self.every_n_steps, since, self.use_for)
        return what + self._statistics.describe(pl_module) + "."


def _return_to_last_iterate(module: LightningModule, state: dict[str, Any]) -> None:
    """Take the last iterate out of a state and load it, unless the saved average was edited."""
    last = state.pop("last_iterate", {})
    saved = state.get("saved_samples", {})
    named = named_tensors(module)
    # Not buffers, which a checkpoint of the trained parameters may omit.
    params = (name for name, _ in module.named_parameters())
    samples = {name: saved[name] for name in params if name in saved and name in last}
    if has_weights(named, samples):
        load_weights(module, last)
    else:
        rank_zero_info(
            "TailAveraging: the checkpoint's weights were edited, so training continues from them."
        )
