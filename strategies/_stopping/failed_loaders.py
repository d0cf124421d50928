"""Let a rank whose data loader fails after a signal reach the step at which all ranks save.

The others may be waiting for it in any collective of the steps in between, also in those of the user's code. So it must
run these steps, and does so on a spare batch. New workers could take longer to start than the grace period lasts.

On several ranks, each keeps a copy of the first batch of every training and validation loader in host memory. It does
not read a failed loader again before the next epoch. If the loaders of all ranks fail in the same batch, they stop
before it. ``HardSampleMonitor`` and ``PrioritySampling`` do not score a repeated batch. A loader's error waits 0.2 s
for a signal, which may reach a worker before its rank.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import torch
from lightning.fabric.utilities.data import sized_len
from torch.utils.data import DataLoader

from lightning_sgd._lightning.fetching import Source, read_through
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._run.random_states import random_states_kept
from lightning_sgd._tensors.batches import clone_batch, leaves
from lightning_sgd._tensors.samples import has_plain_batches, loader_batch_size, worker_settings
from lightning_sgd.data.sample_orders import saves_position, why_not_indexed

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

MAX_BYTES = 2**29
MAX_LEAVES = 2**14
"""A larger batch is not kept as a spare. It may hold the whole data set."""


class Stop(Protocol):
    """What a failed loader needs from the agreement of the ranks."""

    def tolerates_loader_error(self) -> bool:
        """Tell whether a signal has come, and if so ask all ranks to stop."""

    def wait_until_needed(self) -> None:
        """Return if another rank has gone beyond this batch; otherwise stop all ranks before it."""

    def is_end_of_stream(self) -> bool:
        """Tell whether the data of another rank have ended here."""


class _Spare(NamedTuple):
    loader_id: int  # a reloaded loader must be freed
    batch: Any


class FailedLoaders:
    """Keeps a copy of each loader's first batch, and hands it out once that loader has failed.

    Attributes:
        stop: Set during training. Without it, every error of a loader is raised.
    """

    def __init__(self) -> None:
        self._patches = Patches()
        self.detach()

    def attach(self, trainer: Trainer) -> None:
        """Read the loaders of a run."""
        self.detach()
        read_through(trainer, self._patches, partial(_Batches, self, trainer))

    def detach(self) -> None:
        """Restore the loops, and free the spare batches."""
        self._patches.remove()
        self.stop: Stop | None = None
        self._spares: dict[tuple[bool, int], _Spare] = {}
        self._error = ""
        self._training_loader: object = None
        self._in_training: Counter[int] = Counter()  # replaced batches, by the place of the loader
        self._in_validation: Counter[int] = Counter()  # by step

    def keep(self, source: Source, batch: Any) -> None:
        """Copy a batch, which the step may edit in place, unless its loader has had one."""
        key = source.is_training, source.place
        if key in self._spares and self._spares[key].loader_id == id(source.loader):
            return
        copy = None
        # Not every object can be inspected or copied, and a lazy one may draw random numbers.
        with suppress(Exception), random_states_kept([]):
            copy = clone_batch(batch) if _is_small(batch) else None
        self._spares[key] = _Spare(id(source.loader), copy)

    def tolerates(self, error: Exception) -> bool:
        """Tell whether the error of a loader has followed a signal."""
        if self.stop is None or not self.stop.tolerates_loader_error():
            return False
        # The message of a worker's error is its traceback.
        last_line = f"{type(error).__name__}: {error}".strip().splitlines()[-1]
        self._error = self._error or last_line[:200]
        return True

    def replacement(self, source: Source, step: int) -> Any:
        """Return the batch that takes the place of a failed loader's next one."""
        key = source.is_training, source.place
        if key not in self._spares or self._spares[key].batch is None:
            self._spares[key] = _Spare(id(source.loader), _load_anew(source.loader))
        if source.is_training:
            self._training_loader = source.loader
            self._in_training[source.place] += 1
        else:
            self._in_validation[step] += 1
        return clone_batch(self._spares[key].batch)

    def forget_validation(self, step: int) -> None:
        """Note that the resumed run repeats the running validation."""
        del self._in_validation[step]

    def describe(self, rank: int, *, resumes: bool) -> str:
        """Say what has failed on this rank, and what that costs; nothing if no loader has failed."""
        if not self._error:
            return ""
        sentences = [f"A data loader of rank {rank} failed after the signal ({self._error})."]
        if count := max(self._in_training.values(), default=0):
            sentences.append(
                f"To catch up, the rank repeated an earlier batch in place of {count} of its training batches."
            )
            if resumes:
                sentences.append(_effect_on_resume(self._training_loader))
        sentences += [
            f"The validation metrics of step {step} are wrong: an earlier batch took the place of {count} others."
            for step, count in self._in_validation.items()
        ]
        if len(sentences) == 1:
            sentences.append("It needed no further batch.")
        return " ".join(sentences)


class _Batches:
    """One pass over a loader. It is not read after an error: a generator has ended, and dead workers time out."""

    def __init__(
        self,
        owner: FailedLoaders,
        trainer: Trainer,
        source: Source,
        start: Callable[[], Iterator[Any]],
    ) -> None:
        self._owner = owner
        self._trainer = trainer
        self._source = source
        self._count = 0
        self._has_failed = False
        try:
            self._iterator = start()
        except Exception as error:
            if not owner.tolerates(error):
                raise
            self._has_failed = True

    def __iter__(self) -> _Batches:
        return self

    def __next__(self) -> Any:
        if self._has_failed:
            return self._next_spare()
        try:
            batch = next(self._iterator)
        except Exception as error:
            if isinstance(error, StopIteration) or not self._owner.tolerates(error):
                raise
            self._has_failed = True
            return self._next_spare()
        if batch is not None:
            self._owner.keep(self._source, batch)
        self._count += 1
        return batch

    def _next_spare(self) -> Any:
        stop = self._owner.stop
        length = sized_len(self._source.loader)
        assert stop is not None
        if self._count == length:
            raise StopIteration
        stop.wait_until_needed()
        if length is None and self._count and stop.is_end_of_stream():
            raise StopIteration
        self._count += 1
        return self._owner.replacement(self._source, self._trainer.global_step)


def _is_small(batch: Any) -> bool:
    """Tell whether a copy takes little host memory, and none on a device."""
    found = [leaf for _, leaf in islice(leaves(batch), MAX_LEAVES)]
    if len(found) == MAX_LEAVES or not all(getattr(leaf, "is_cpu", True) for leaf in found):
        return False
    return sum(getattr(leaf, "nbytes", 0) for leaf in found) <= MAX_BYTES


def _load_anew(loader: Any) -> Any:
    """Load one batch with new workers, and leave the loader's position as it is."""
    if has_plain_batches(loader):
        settings = worker_settings(loader) | {"num_workers": min(1, loader.num_workers)}
        settings |= {"collate_fn": loader.collate_fn, "generator": torch.Generator()}
        loader = DataLoader(loader.dataset, loader_batch_size(loader), **settings)
    state = loader.state_dict() if saves_position(loader) else None
    batch = next(iter(loader), None)
    if state is not None:
        loader.load_state_dict(state)
    if batch is None:
        raise RuntimeError(
            "A data loader failed after a signal, and has no batch to catch up with."
        )
    return batch


def _effect_on_resume(loader: object) -> str:
    if not saves_position(loader) and why_not_indexed(loader):
        return "The resumed run counts them as done, and repeats the epoch's first batches: its loader has no state."
    if sized_len(loader) is None:
        return "The resumed run counts them as done, so its stream lags behind those of the other ranks."
    return "The resumed run counts them as done, so it skips as many batches of that epoch."
