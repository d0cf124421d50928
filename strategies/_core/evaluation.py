"""Show the averaged model to the hooks of validation, checkpoints and the end of training."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

from lightning.pytorch import Trainer
from lightning.pytorch.utilities import rank_zero_warn
from torch.nn import Module

from lightning_sgd._lightning.checkpoints import wrap_dump_checkpoint
from lightning_sgd._lightning.loops import around_iterator_creation, starts_persistent_workers
from lightning_sgd._lightning.patches import Patches
from lightning_sgd.functional.distributed.traffic import Traffic
from lightning_sgd.strategies._checkpoints.contents import Checkpoint
from lightning_sgd.strategies._checkpoints.leaves import map_leaves
from lightning_sgd.strategies._checkpoints.saved_weights import SavedWeights
from lightning_sgd.strategies._comm.finite_means import has_met_nan
from lightning_sgd.strategies._core.averaged_model import ModelAverage
from lightning_sgd.strategies._core.method import Family
from lightning_sgd.strategies._core.traffic_log import PauseTraffic
from lightning_sgd.strategies._stopping.open_validation import OpenValidation
from lightning_sgd.strategies._stopping.stop_agreement import END, PAUSE
from lightning_sgd.strategies._weights.hook_edits import warn_of_own_averages
from lightning_sgd.strategies._weights.replica_layout import ReplicaLayout


class Evaluation:
    """Keeps the averaged model in place from the first hook of such a phase to the last.

    Lightning calls a strategy's hooks after those of the user, at both ends of a phase, so swaps in the two would not
    nest. The phases are wrapped instead.

    Attributes:
        counts: The bytes of this run's validations and checkpoints.
    """

    def __init__(self, method: Family, layout: ReplicaLayout) -> None:
        self.method = method
        self.layout = layout
        self.is_active = False
        self._has_warned = False
        self._patches = Patches()
        self._final_traffic = Traffic()
        self._validation: OpenValidation | None = None
        self.counts = PauseTraffic()

    def attach(self, trainer: Trainer) -> None:
        """Wrap the phases of a training."""
        self.detach()
        self._module = trainer.lightning_module
        loop = trainer.fit_loop.epoch_loop.val_loop
        self._patches.wrap(loop, "run", self._validate)
        self._patches.wrap(loop, "on_run_start", self._run_start_hooks)
        self._patches.wrap(loop, "on_run_end", self._run_end_hooks)
        self._patches.wrap(trainer.fit_loop, "run", self._train)
        self._patches.wrap(trainer.fit_loop, "on_run_end", self._end_training)
        wrap_dump_checkpoint(self._patches, trainer, self._dump_counted)
        # Workers that are forked meanwhile would keep the files of the gathered parts mapped.
        around_iterator_creation(trainer, self._patches, self._released, with_first_batch=False)
        self.method.kept.is_open = True

    def detach(self) -> None:
        """Restore Lightning's methods."""
        self._patches.remove()
        self._validation = None
        self.method.kept.close()

    @contextmanager
    def _released(self) -> Iterator[None]:
        self.method.kept.release()
        yield

    def count_final_average(self) -> None:
        """Add its traffic, after the hooks of the end of training."""
        if (traffic := self.method.traffic) is not None:
            _add(traffic, self._final_traffic)

    def swap(self, module: Module, *, to_averaged: bool) -> None:
        """Put the averaged model in place, or this rank's own, for a caller outside of the wrapped phases."""
        self.layout.reshard(module)
        if self.is_active or (averaged := self.method.averaged_model) is None:
            return
        if not to_averaged:
            averaged.swap_out()
        elif self.method.validates_averaged_model:
            with self.method.paused_for_hooks():
                averaged.swap_in()

    def averaged_state(self, module: Module) -> dict[str, Any]:
        """Return the state dictionary of the averaged model; after a failure, that of this rank."""
        self.layout.reshard(module)
        if (averaged := self.method.averaged_model) is None or self.method.has_failed_rank:
            return module.state_dict()
        with (
            nullcontext() if self.is_active else self.method.paused_for_hooks(),
            averaged.swapped_in(),
        ):
            return averaged.snapshot(module.state_dict())

    def own_state(
        self, module: Module, checkpoint: Checkpoint, written: SavedWeights
    ) -> Checkpoint:
        """Return a checkpoint with this rank's own weights in place of the averaged ones in ``written``."""
        averaged = self._averaged
        own = {}
        if averaged.is_diverged or self.is_active:
            # The optimizer's state may belong to the edited weights. A hook that replaces them has undone its edits.
            has_failed = self.method.has_failed_rank
            keeps_edits = written.is_intact
            reloaded = set() if has_failed else averaged.find_reloaded()
            with averaged.own(keeps_edits=keeps_edits and not has_failed, reloaded=reloaded):
                own = averaged.snapshot(module.state_dict())
        if self.layout.is_sharded and not self.method.has_failed_rank:
            written.gather_copied(checkpoint, own, self.layout.inside)
        return written.for_rank(checkpoint, own, averaged.identical)

    def withholds(self, filepath: object, *, is_updating: bool) -> bool:
        """Tell whether a checkpoint must not replace an earlier one, because a failure has spoiled the weights."""
        weights = [tensor for replica in self.method.replicas for tensor in replica.tensors]
        if not self.method.has_failed_rank:
            return False
        has_nan = has_met_nan(self.method.exchange, weights)
        if not (has_nan or is_updating):
            return False
        how = "with a NaN or an infinity" if has_nan else "while it was updating the weights"
        rank_zero_warn(f"{filepath} was not saved: the run has failed {how}.")
        for callback in self._module.trainer.checkpoint_callbacks:
            if getattr(callback, "save_last", None) == "link":  # it would point to the missing file
                self._patches.replace(callback, "save_last", False)
        return True

    @contextmanager
    def before_validation(self) -> Iterator[None]:
        """Return to the start of the running validation, for a checkpoint that repeats it; a collective."""
        assert self._validation is not None
        self.layout.reshard(self._module)
        self._averaged.restore_edits()
        with self._validation.undone():
            yield
        self._averaged.combine_edits()

    @property
    def _averaged(self) -> ModelAverage:
        assert self.method.averaged_model is not None
        return self.method.averaged_model

    @contextmanager
    def _active(self) -> Iterator[None]:
        if self.method.step_clock is not None:
            self.method.step_clock.pause()
        self.layout.reshard(self._module)
        self._averaged.follow_new_buffers()
        self.is_active = True
        try:
            yield
        finally:
            self.is_active = False

    def _pause(self, stride: int, *, reports: bool = True) -> None:
        if self.method.shared_stop is not None:
            self.method.shared_stop.pause(stride, reports=reports)

    def _train(self, original: Callable[[], None]) -> None:
        self._averaged.is_closed = False  # a finder may have trained before
        original()
        if not self._averaged.is_closed:  # no step was left, so Lightning has called no hook
            self.layout.reshard(self._module)
            self.method.finish_without_steps()

    def _validate(self, original: Callable[[], Any]) -> Any:
        self._pause(PAUSE, reports=self.method.validates_averaged_model)
        trainer = self._module.trainer
        if starts_persistent_workers(trainer):
            self.method.kept.release()
        can_stop = self.method.exchange is not None and not trainer.sanity_checking
        self._validation = OpenValidation(trainer) if can_stop else None
        # After an exception the strategy swaps out, once the callbacks have undone their own swaps.
        with (
            self.counts.validating(self.method.exchange),
            self.method.paused_for_hooks(),
            self._active(),
        ):
            if self.method.validates_averaged_model:
                self._averaged.swap_in()
                self._averaged.watch_edits()
            results = original()
            self.layout.reshard(self._module)
            self._averaged.swap_out(keeps_edits=True, reloaded=self._averaged.find_reloaded())
        return results

    def _run_start_hooks(self, original: Callable[[], None]) -> None:
        if self._validation is None:
            original()
        else:
            self._validation.run_start_hooks(original)
        self._averaged.combine_edits()

    def _run_end_hooks(self, original: Callable[[], Any]) -> Any:
        self._pause(PAUSE, reports=False)
        self.layout.reshard(self._module)
        self._averaged.restore_edits()
        return original()

    def _end_training(self, original: Callable[[], None]) -> None:
        self._pause(END)
        traffic = self.method.traffic or Traffic()
        before = traffic - Traffic()
        with self._active():
            if self.method.reloads is not None:  # for a checkpoint after `fit`
                self.method.reloads.marked = self.method.reloads.peek()
            self.method.prepare_train_end()
            self._averaged.swap_in_finally()
            self._averaged.watch_edits()
            # The final average belongs to no step, so monitors must not see it in their last interval.
            self._final_traffic = traffic - before
            _add(traffic, before - traffic)
            original()

    def _dump_counted(self, *args: Any, **kwargs: Any) -> Checkpoint:
        with self.counts.saving(self.method.exchange):
            return self._dump(*args, **kwargs)

    def _dump(self, original: Callable[..., Checkpoint], *args: Any, **kwargs: Any) -> Checkpoint:
        self._pause(PAUSE)
        if self.method.has_failed_rank:
            return original(*args, **kwargs)
        averaged = self._averaged
        if averaged.combined_shapes and not self._has_warned:
            callbacks = self._module.trainer.callbacks  # type: ignore[attr-defined]  # set by a connector
            self._has_warned = warn_of_own_averages(callbacks, averaged.combined_shapes)
        if self.is_active:
            self.layout.reshard(self._module)
            with averaged.swapped_in(), averaged.edits_combined():
                return self._detached(original(*args, **kwargs))
        with self.method.paused_for_hooks(), self._active(), averaged.swapped_in(keeps_edits=True):
            return self._detached(original(*args, **kwargs))

    def _detached(self, checkpoint: Checkpoint) -> Checkpoint:
        """Copy the weights that hooks have added, before they are swapped out."""
        copy = self._averaged.copier()
        detached: Checkpoint = map_leaves(
            lambda place, leaf: leaf if place[0] == "optimizer_states" else copy(leaf), checkpoint
        )
        return detached


def _add(traffic: Traffic, more: Traffic) -> None:
    traffic.num_bytes += more.num_bytes
    traffic.num_messages += more.num_messages
    traffic.seconds += more.seconds
