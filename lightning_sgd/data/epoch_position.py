"""Save where the training loaders are within an epoch, and let a resumed run continue from there."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias

from lightning.fabric.utilities.data import sized_len
from lightning.pytorch.utilities import rank_zero_warn

from lightning_sgd._lightning import position
from lightning_sgd._lightning.fetching import Source, read_training_through, steps_read_batches
from lightning_sgd._lightning.loops import count_epoch_as_started, reloads_loaders
from lightning_sgd._lightning.patches import Patches, assign, require
from lightning_sgd._run.random_states import random_states_kept
from lightning_sgd.data.resumable import ResumableDataLoader, continue_with
from lightning_sgd.data.sample_orders import (
    Permutation,
    SampleOrder,
    State,
    batches_of,
    describe_repeats,
    order_of,
    saves_position,
    why_not_indexed,
)

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

Start: TypeAlias = Callable[[], Iterator[Any]]

KEY = "lightning_sgd_positions"
"""In the state of the fit loop: one entry for each training loader, or ``None`` if its position is not known."""


class EpochPosition:
    """Follows the training loaders of ``fit``, and after a resume skips their finished samples by index."""

    def __init__(self) -> None:
        self._patches = Patches()
        self._trainer: Trainer | None = None
        self._readers: dict[int, _Reader] = {}  # by the place of the loader
        self._is_running = False
        self._saved: list[State | None] | None = None  # until the loop continues from them
        self._final: list[State | None] = []  # for a checkpoint after `fit`

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the run: a module's hyperparameters may hold the callback, and go into each checkpoint."""
        return vars(EpochPosition())

    def attach(self, trainer: Trainer) -> None:
        """Follow a run, before it loads its checkpoint or its data."""
        self.detach()
        self._trainer = trainer
        read_training_through(trainer, self._patches, partial(self._read, trainer))
        position.on_resume(trainer, self._patches, self._load, partial(self._continue, trainer))

    def detach(self) -> None:
        """Restore the loop, and release the loaders."""
        self._final = self.states()
        self._patches.remove()
        self._trainer = None
        self._saved = None
        self._readers = {}
        self._is_running = False

    def states(self) -> list[State | None]:
        """Return the position of each training loader on this rank."""
        if self._trainer is None:
            return self._final
        if self._saved is not None:
            return self._saved
        places = range(max(self._readers, default=-1) + 1)
        return [self._readers[i].state() if i in self._readers else None for i in places]

    def fetches_as_before(self) -> bool:
        """Tell whether the first fetch of a resumed run draws just the random numbers that the original one drew."""
        if self._trainer is None:
            return False
        continued = [each for each in self._readers.values() if each.interrupted is not None]
        return len(continued) == len(position.training_loaders(self._trainer))

    def _read(self, trainer: Trainer, source: Source, start: Start) -> Iterator[Any]:
        reader = self._readers.pop(source.place, None)
        if reader is None or not reader.reads(source.loader):
            order = order_of(source.loader, position.num_data_ranks(trainer))
            if order is None or _why_not_counted(trainer):
                return start()
            reader = _Reader(trainer, source.loader, order)
        self._readers[source.place] = reader
        may_resume = bool(trainer.ckpt_path) and not self._is_running
        return _Pass(reader, start, reader.begin_pass(start, may_resume=may_resume))

    def _load(self, loop_state: Mapping[str, Any]) -> None:
        self._saved = loop_state.get(KEY, [])

    def _continue(self, trainer: Trainer) -> None:
        """Decide where each loader continues, and let Lightning count the batches of this epoch from there."""
        saved, self._saved = self._saved, None
        self._is_running = True
        if saved is None or not position.has_begun(trainer):
            return
        for reader in self._readers.values():
            reader.is_resumed = True
        states = {place: state for place, state in enumerate(saved) if state is not None}
        is_within_epoch = position.is_within_epoch(trainer)
        longest = max(self._readers, key=lambda i: len(self._readers[i].order), default=-1)
        if longest in states and self._readers[longest].has_other_batches(states[longest]):
            if is_within_epoch:
                states[longest] = self._readers[longest].recount(states[longest])
            else:
                position.set_num_batches_done(trainer, int(trainer.num_training_batches))
        if is_within_epoch and position.num_batches_done(trainer) < trainer.num_training_batches:
            self._continue_epoch(trainer, states)

    def _continue_epoch(self, trainer: Trainer, states: Mapping[int, State]) -> None:
        for place, loader in enumerate(position.training_loaders(trainer)):
            if place in self._readers:
                reason = self._readers[place].continue_from(states.get(place))
            else:
                reason = why_not_indexed(loader) or _why_not_counted(trainer)
            if reason and position.num_batches_done(trainer) and not saves_position(loader):
                rank_zero_warn(describe_repeats(reason))


def write_states(checkpoint: Mapping[str, Any], states: list[State | None]) -> None:
    """Put positions into a checkpoint, where the fit loop will find them."""
    if (loop_state := position.saved_loop_state(checkpoint)) is not None and any(states):
        loop_state[KEY] = states


def _why_not_counted(trainer: Trainer) -> str | None:
    """Say why Lightning's count of batches is not that of the batches that were read, if it is not."""
    if steps_read_batches(trainer):
        return "`training_step` reads its own batches"
    if any(sized_len(loader) is None for loader in position.training_loaders(trainer)):
        return "a training loader has no length"
    return None


class _Reader:
    """Starts the passes over one loader, and counts their samples by Lightning's batches.

    Attributes:
        is_resumed: Whether the next batch is the first one after a resume.
        interrupted: The saved position from which that batch continues, if any.
    """

    def __init__(self, trainer: Trainer, loader: Any, order: SampleOrder) -> None:
        self.trainer = trainer
        self.loader = loader
        self.order = order
        self.is_resumed = False
        self.interrupted: State | None = None
        self._offset = 0  # of the finished samples from what Lightning's count implies

    @property
    def _is_ours(self) -> bool:
        return isinstance(self.loader, ResumableDataLoader)

    @property
    def _num_counted(self) -> int:
        return position.num_batches_done(self.trainer) * self.order.samples_per_batch

    def reads(self, loader: Any) -> bool:
        """Tell whether this is still the loader, with the same sampler."""
        return loader is self.loader and batches_of(loader) is self.order.batches

    def state(self) -> State:
        """Return the position, and whether the loader has made its iterator, which draws a random number."""
        if self.interrupted is not None:
            return self.interrupted
        state = self.order.state_dict(self._offset + self._num_counted)
        return {**state, "is_started": not self.is_resumed}

    # Before the first batch of a resumed run.

    def has_other_batches(self, state: State) -> bool:
        """Tell whether batch size times ranks has changed."""
        return bool(state["samples_per_batch"] != self.order.samples_per_batch)

    def recount(self, state: State) -> State:
        """Count so many batches as done that the epoch ends, and is validated, after its last sample."""
        num_batches = len(self.order) - self.order.num_batches_left(state)
        last = int(self.trainer.num_training_batches) - 1
        position.set_num_batches_done(self.trainer, min(num_batches, last))
        if num_batches > last:  # Lightning validates only after a batch
            return {**state, "num_done": min(state["num_done"], self._num_counted)}
        return state

    def continue_from(self, state: State | None) -> str | None:
        """Let the next pass yield the rest of a saved one, or return why it cannot."""
        state = state or self._state_by_counts()
        if state is None:
            return "the checkpoint does not have its order"
        reason = self.order.obstacle(state)
        if reason is None and state["is_started"]:
            self.interrupted = {**state, "samples_per_batch": self.order.samples_per_batch}
        return reason

    def _state_by_counts(self) -> State | None:
        """Return the position in a checkpoint that has none, if the order follows from the epoch."""
        order = self.order
        if self._is_ours or not (isinstance(order, Permutation) and order.is_seeded):
            return None
        state = order.state_dict(self._num_counted % (len(order) * order.samples_per_batch))
        state["permutation"]["epoch"] = position.epoch_of_last_batch(self.trainer)
        return {**state, "is_started": True}

    # Passes.

    def begin_pass(self, start: Start, *, may_resume: bool) -> Iterator[Any] | None:
        """Make the iterator when Lightning asks for it, unless it may be the first one of a resumed run."""
        self._offset = 0
        if self._is_ours:  # it reads nothing before its first batch
            self.order.begin_pass()
            return start()
        # Lightning asks before it has set the epoch, and workers would read ahead in the wrong order.
        return None if may_resume or self.is_resumed else self._start(start)

    def batches(self, start: Start, begun: Iterator[Any] | None) -> Iterator[Any]:
        """Return the iterator of a pass whose first batch is wanted now."""
        if len(self.order) < self.trainer.num_training_batches:  # it is cycled beside a longer one
            self._offset = -self._num_counted
        if not self.is_resumed:
            return self._start(start) if begun is None else begun
        self.is_resumed = False
        state, self.interrupted = self.interrupted, None
        self._offset = (0 if state is None else state["num_done"]) - self._num_counted
        if not self._is_ours:
            return self._resume(start, state)
        if state is not None:
            self.order.interrupted = state
            continue_with(self.loader, list(self.order))
        assert begun is not None
        return begun

    def _resume(self, start: Start, state: State | None) -> Iterator[Any]:
        """Start a pass, and draw only those random numbers that the original run drew after the checkpoint."""
        count_epoch_as_started(self.trainer)
        assign(self.loader, "_iterator", None)  # persistent workers would keep their sampler
        if state is not None:
            has_drawn = state["num_done"] or state["random_states"]
            self.order.interrupted = state if has_drawn else None
            with random_states_kept([]):
                return self._start(start)
        if self.loader.persistent_workers and not reloads_loaders(self.trainer):
            with random_states_kept([]):  # only their first pass draws a seed
                self._start(start)
        return self._start(start)

    def _start(self, start: Start) -> Iterator[Any]:
        with Patches() as patches:  # torch's iterator keeps what it finds here
            if self.loader.batch_sampler is None:
                patches.replace(self.loader, "sampler", self.order)
            else:
                patches.replace(self.loader, "batch_sampler", self.order)
            workers = require(self.loader, "_iterator")  # persistent ones may be older than `fit`
            if getattr(workers, "_index_sampler", None) is self.order.batches:
                patches.replace(workers, "_index_sampler", self.order)
            return start()


class _Pass:
    """One pass over a loader. Its reader chooses the iterator when the first batch is wanted."""

    def __init__(self, reader: _Reader, start: Start, begun: Iterator[Any] | None) -> None:
        self._choose = partial(reader.batches, start)
        self._begun = begun
        self._batches: Iterator[Any] | None = None

    def __iter__(self) -> _Pass:
        return self

    def __next__(self) -> Any:
        if self._batches is None:
            self._batches = self._choose(self._begun)
            self._begun = None
        return next(self._batches)
