"""Which weights the module holds: its own, or their average."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from enum import Enum, auto

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.trainer.states import TrainerFn
from torch import Tensor, nn

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd._run.protocols import SharesWeights
from lightning_sgd._tensors.distributed import reduce_max
from lightning_sgd._tensors.shards import copy_into, free_gathered_weights
from lightning_sgd.callbacks.tail_averaging._renaming import renamer
from lightning_sgd.callbacks.tail_averaging.averaged_weights import (
    AveragedWeights,
    copy_to_host,
    named_tensors,
)
from lightning_sgd.callbacks.tail_averaging.batch_statistics import AverageStatistics
from lightning_sgd.callbacks.tail_averaging.last_weights import (
    comparable_names,
    has_all_values,
    has_weights,
    sample_weights,
)


class SwappedTensors:
    """Tensors whose contents are replaced, with copies of what they held."""

    def __init__(self) -> None:
        self._own: dict[str, Tensor] = {}
        self._copies: dict[Tensor, Tensor] = {}
        self._module: nn.Module | None = None

    @property
    def own(self) -> Mapping[str, Tensor]:
        """What the replaced tensors held, by name."""
        return self._own

    @torch.no_grad()
    def swap_in(self, module: nn.Module, values: Mapping[str, Tensor]) -> None:
        """Replace the contents of the module's tensors of these names."""
        self._module = module
        tensors = named_tensors(module)
        self.rebind(tensors)
        for name, value in values.items():
            tensor = tensors[name]
            if tensor not in self._copies:  # tied weights have several names
                # The copy first: whatever fails after it can be undone.
                self._copies[tensor] = tensor.detach().clone()
                copy_into(tensor, value)
            self._own[name] = self._copies[tensor]

    def rebind(self, tensors: Mapping[str, Tensor]) -> None:
        """Restore into these tensors later, because moving or casting a module replaces its buffers."""
        self._copies = {tensors[name]: own for name, own in self._own.items() if name in tensors}

    def release(self) -> dict[str, Tensor]:
        """Leave the replaced contents for good, and return :attr:`own` on the CPU."""
        own = self._own
        copies = {x: copy_to_host(x) for x in set(self._own.values())}
        self._own = {}
        self._copies = {}
        self._module = None
        return {name: copies[x] for name, x in own.items()}

    @torch.no_grad()
    def swap_out(self) -> None:
        """Restore the contents; without effect if nothing is replaced."""
        if self._module is not None:
            free_gathered_weights(self._module)  # the next forward pass would reuse them
        for tensor, own in self._copies.items():
            copy_into(tensor, own)
        self._own = {}
        self._copies = {}
        self._module = None


class Hold(Enum):
    """What keeps the average in the module beyond the end of an evaluation."""

    NONE = auto()
    BLOCK = auto()
    """The user's ``in_place`` block, after which the module gets its weights back."""
    ENDING = auto()
    """The ``on_train_end`` hooks with ``keep_average``, after which the average stays, with their edits."""


class ModuleWeights:
    """Moves the average into and out of a module, and notices when other code has changed the weights.

    Between swaps, the module holds its last iterate, or the average if that :attr:`is_kept`. A swap lasts for one
    evaluation, or as long as a :class:`Hold`.

    Attributes:
        step: The optimizer step of the module's weights; 0 after a state was loaded.
        samples: Some elements of the weights when they were last trained or restored.
        last_iterate: The weights that a kept average has replaced.
    """

    def __init__(self, average: AveragedWeights, statistics: AverageStatistics) -> None:
        self._average = average
        self._statistics = statistics
        self.swapped = SwappedTensors()
        self.hold = Hold.NONE
        self._before_fit: tuple[int, dict[str, Tensor]] | None = None
        self.reset()

    def reset(self) -> None:
        """Forget the module's weights."""
        self.step = 0
        self.samples: dict[str, Tensor] = {}
        self.last_iterate: dict[str, Tensor] = {}

    @property
    def is_kept(self) -> bool:
        """Whether the average has replaced the last iterate until the next ``fit``."""
        return bool(self.last_iterate)

    @property
    def is_fit_pending(self) -> bool:
        """Whether ``fit`` is set up but has not begun to train, which under a Tuner it never does."""
        return self._before_fit is not None

    def expect_fit(self) -> None:
        """Remember the step and the samples, which a Tuner's restoring of its checkpoint discards."""
        self._before_fit = self.step, self.samples

    def settle_fit(self, *, undo: bool = False) -> None:
        """End :attr:`is_fit_pending`; with ``undo``, return to what :meth:`expect_fit` remembered."""
        if undo and self._before_fit is not None:
            self.step, self.samples = self._before_fit
        self._before_fit = None

    # Recognizing the weights.

    def note(self, module: LightningModule, *, with_frozen: bool) -> None:
        """Sample the weights that the average stands in for; not buffers, which any forward pass may change."""
        self._note(module, self._own_tensors(module), with_frozen=with_frozen)

    def expect_return_of(self, last_iterate: Mapping[str, Tensor]) -> None:
        """Sample the weights that another kept average has replaced, since the next ``fit`` continues from them."""
        self.samples |= sample_weights(last_iterate, [x for x in self.samples if x in last_iterate])

    def have_changed(self, module: LightningModule) -> bool:
        """Compare some elements of the weights; all of them where the last iterate may replace the kept average."""
        own = self._own_tensors(module)
        buffers = dict(module.named_buffers(remove_duplicate=False))
        kept = self._average.values() if self.is_kept else {}
        kept = {name: x for name, x in kept.items() if name not in buffers}
        return not (self._has_samples(own) and has_all_values(own, kept))

    def catch_up(self, trainer: Trainer, module: LightningModule) -> None:
        """Follow what hooks have done to the module, before the average is read."""
        if self.hold is Hold.ENDING:
            self._accept_edits(module)
        elif trainer.state.fn == TrainerFn.FITTING and not trainer.state.finished:
            self._average.prune(module)
        else:
            self._average.follow_names(module)

    # Swaps.

    def swap_in(self, trainer: Trainer, module: LightningModule) -> None:
        """Swap in the average and its statistics; a collective."""
        self.swapped.swap_in(module, self._average.values_over_ranks(trainer))
        self._statistics.refresh(trainer, self._average.num_updates)
        self.swapped.swap_in(module, self._statistics.values)

    def swap_in_last_iterate(self, module: LightningModule) -> None:
        """Swap out a kept average for one evaluation, unless it is held or was edited."""
        if self.is_kept and self.hold is Hold.NONE and not self.have_changed(module):
            self.swapped.swap_in(module, self.last_iterate)

    def end_evaluation(self) -> None:
        """Undo the swap, unless the average is held."""
        if self.hold is Hold.NONE:
            self.swapped.swap_out()

    @contextmanager
    def in_place(self, module: LightningModule) -> Iterator[None]:
        """Hold this rank's average in the module during a block."""
        self._average.follow_names(module)
        tensors = named_tensors(module)
        values = self._values
        missing = [name for name in values if name not in tensors]
        got = Words(f"one without {missing[:3]}")
        remedy = "Pass the whole LightningModule."
        expect(not missing, "pl_module", "the trained module", got, remedy)
        if self.swapped.own:  # already in place, by an outer block or an evaluation
            yield
            return
        outer = self.hold
        try:
            self.hold = Hold.BLOCK if outer is Hold.NONE else outer
            self.swapped.swap_in(module, values)
            yield
        finally:
            self.hold = outer
            self.swapped.rebind(named_tensors(module))
            self.swapped.swap_out()

    def recalibrate(self, trainer: Trainer, module: LightningModule) -> None:
        """Bring the statistics up to date outside of an evaluation."""
        if self.swapped.own or not self._statistics.is_due(trainer, self._average.num_updates):
            return
        if not self._average.is_of(module):
            return
        strategy = trainer.strategy
        with strategy.private_weights() if isinstance(strategy, SharesWeights) else nullcontext():
            try:
                self.swap_in(trainer, module)
            finally:
                self.swapped.swap_out()

    def values_to_save(self, trainer: Trainer, module: LightningModule) -> dict[str, Tensor]:
        """Return the average over steps and ranks, with its statistics; a collective."""
        self.catch_up(trainer, module)
        if trainer.interrupted or not self._average.is_of(module):  # other ranks may not come
            return {}
        self.recalibrate(trainer, module)
        return {**self._average.values_over_ranks(trainer), **self._statistics.values}

    # After training.

    def end_training(
        self,
        trainer: Trainer,
        module: LightningModule,
        run_hooks: Callable[[], None],
        *,
        keep: bool,
    ) -> None:
        """Run the ``on_train_end`` hooks; with ``keep`` on the average, which then stays in the module."""
        if not (keep and self._average.is_of(module)):
            averaged = self._average.names
            others = [name for name in comparable_names(module) if name not in averaged]
            self.samples = sample_weights(named_tensors(module), others)
            run_hooks()
            self._average.follow_names(module)
            # Else the average does not fit the other weights any more, as after adapters were merged into them.
            if not self.have_changed(module):
                self.note(module, with_frozen=keep)
            return
        self.swap_in(trainer, module)
        self._note(module, named_tensors(module), with_frozen=True)
        try:
            self.hold = Hold.ENDING
            run_hooks()
        finally:
            self.hold = Hold.NONE
        self._accept_edits(module)
        self.last_iterate = self.swapped.release()

    def keep(self, module: LightningModule) -> bool:
        """Leave the average in the module, unless it is that of other weights; tell whether this call did."""
        is_due = self._average.num_updates and not self.is_kept
        if not (is_due and self._average.is_of(module)) or self.have_changed(module):
            return False
        # On the CPU, because the device may have run out of memory.
        named = named_tensors(module)
        values = self._values
        copies = {x: copy_to_host(x) for x in {named[name] for name in values}}
        self.last_iterate = {name: copies[named[name]] for name in values}
        load_weights(module, values)
        self.note(module, with_frozen=True)
        return True

    def take_back(self, trainer: Trainer, module: LightningModule, *, keep: bool) -> bool:
        """Replace a kept average by the last iterate, and tell whether averaging can continue; a collective."""
        if not (self._average.num_updates and (keep or self.is_kept)):
            return True
        rename = renamer(named_tensors(module), {})
        self._average.follow_names(module)
        last = {rename(name): x for name, x in self.last_iterate.items()}
        self.last_iterate = last
        self.samples = {rename(name): x for name, x in self.samples.items()}
        is_edited = self.is_kept and self.have_changed(module)  # by value, since it may be a copy
        self.last_iterate = {}
        # Together, because an edit on rank 0 reaches all ranks when the strategy broadcasts its weights.
        has_last, lacks_last, has_edit = reduce_max(trainer, [bool(last), not last, is_edited])
        if lacks_last or has_edit:
            return not has_last
        load_weights(module, last)
        self.note(module, with_frozen=keep)
        return True

    def _accept_edits(self, module: LightningModule) -> None:
        """Make the module's weights the average if hooks have changed them; the last iterate then fits no more."""
        named = named_tensors(module)
        if self._has_samples(named) and has_all_values(named, self._values):
            return
        self.swapped.release()
        self._average.take_over(module)
        kept = self._statistics.values.keys() & named.keys()
        self._statistics.values = {name: named[name].clone() for name in kept}
        self.note(module, with_frozen=True)

    @property
    def _values(self) -> dict[str, Tensor]:
        return {**self._average.values(), **self._statistics.values}

    def _own_tensors(self, module: LightningModule) -> dict[str, Tensor]:
        return {**named_tensors(module), **self.swapped.own}

    def _has_samples(self, tensors: Mapping[str, Tensor]) -> bool:
        return self.samples.keys() <= tensors.keys() and has_weights(tensors, self.samples)

    def _note(
        self, module: LightningModule, tensors: Mapping[str, Tensor], *, with_frozen: bool
    ) -> None:
        if self._average.is_of(module):
            wanted = self._average.names.union(comparable_names(module) if with_frozen else ())
            names = [name for name, _ in module.named_parameters() if name in wanted]
            self.samples = sample_weights(tensors, names)


@torch.no_grad()
def load_weights(module: LightningModule, values: Mapping[str, Tensor]) -> None:
    """Copy values into the tensors that the module has of their names."""
    named = named_tensors(module)
    for name in values.keys() & named.keys():
        copy_into(named[name], values[name])
