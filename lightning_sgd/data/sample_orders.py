"""The order in which a ``DataLoader`` reads an epoch: what to save of it, and how to continue it."""

from __future__ import annotations

import zlib
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain, islice
from typing import Any, TypeAlias, TypeVar

import torch
from lightning.fabric.utilities.data import sized_len
from torch import Tensor
from torch.utils._pytree import tree_leaves
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd._run.random_states import random_states, random_states_kept, set_random_states
from lightning_sgd.data.resumable import RepeatableSampler, ResumableDataLoader
from lightning_sgd.functional.sampling.epoch_rest import deal_rest, rest_per_rank

T = TypeVar("T")

State: TypeAlias = Mapping[str, Any]

CPU = torch.device("cpu")


class SampleOrder(ABC):
    """Takes the place of a loader's batch sampler, to note how each pass begins, or to yield the rest of one.

    A sampler that yields whole batches counts as one with a batch size of 1, whose samples are its batches.

    Args:
        num_ranks: Number of ranks that share an epoch.

    Attributes:
        interrupted: The saved state from which the next pass continues, if any.
    """

    def __init__(self, loader: DataLoader[Any], num_ranks: int) -> None:
        self.batches = batches_of(loader)
        self.is_batched = type(loader.batch_sampler) is BatchSampler
        self.sampler: Any = self.batches.sampler if self.is_batched else self.batches
        self.num_ranks = num_ranks
        self.interrupted: State | None = None
        self._random_states: dict[str, Any] = {}  # from which the sampler began to draw

    @property
    def batch_size(self) -> int:
        """Of this rank; user code may change it between epochs."""
        return int(self.batches.batch_size) if self.is_batched else 1

    @property
    def samples_per_batch(self) -> int:
        """Summed over the ranks."""
        return self.num_ranks * self.batch_size

    @abstractmethod
    def describe(self, num_done: int) -> dict[str, Any]:
        """Return what identifies the running pass, after so many samples of all ranks."""

    @abstractmethod
    def obstacle(self, state: State) -> str | None:
        """Say why a saved pass cannot be continued, if that is known before its order is drawn again."""

    @abstractmethod
    def num_samples_left(self, state: State) -> int:
        """Return how many samples of a saved pass this rank has yet to read."""

    @abstractmethod
    def _samples_left(self, state: State) -> Iterator[Any]:
        """Return these samples."""

    def state_dict(self, num_done: int) -> dict[str, Any]:
        """Return the position after so many samples of all ranks, and what it takes to repeat the order."""
        return {
            "num_done": num_done,
            "samples_per_batch": self.samples_per_batch,
            "random_states": self._random_states,
            **self.describe(num_done),
        }

    def num_batches_left(self, state: State) -> int:
        """Return the number of batches with which a saved pass ends."""
        drop_last = self.is_batched and self.batches.drop_last
        return rest_per_rank(self.num_samples_left(state), self.batch_size, drop_last=drop_last)

    def __len__(self) -> int:
        return len(self.batches)

    def __iter__(self) -> Iterator[Any]:
        if self.interrupted is not None:
            return self._rest()
        self.begin_pass()
        # Not in the generator: a sampler may draw random numbers in `iter`, before torch seeds the workers.
        return self._whole(self._noting_draws(partial(_iterate_once, self.batches)))

    def begin_pass(self) -> None:
        """Forget the previous pass."""
        self._random_states = {}

    def _whole(self, batches: Iterator[Any]) -> Iterator[Any]:
        first = self._noting_draws(lambda: list(islice(batches, 1)))
        yield from self._watch(chain(first, batches))

    def _rest(self) -> Iterator[Any]:
        # A generator, because torch's iterator over workers asks twice and uses the second answer.
        state, self.interrupted = self.interrupted, None
        assert state is not None
        self._random_states = state["random_states"]
        samples = self._samples_left(state)
        if self.is_batched:
            samples = iter(BatchSampler(samples, self.batch_size, self.batches.drop_last))
        yield from self._watch(samples)

    def _watch(self, batches: Iterator[Any]) -> Iterator[Any]:
        return batches

    @property
    def _generator(self) -> torch.Generator | None:
        generator = getattr(self.sampler, "generator", None)
        return generator if isinstance(generator, torch.Generator) else None

    def _present_states(self) -> dict[str, Any]:
        own = {} if self._generator is None else {"own": self._generator.get_state()}
        return random_states(CPU) | own

    def _noting_draws(self, draw: Callable[[], T]) -> T:
        """Call a function, and keep the earlier states of the generators that it is the first to advance."""
        before = self._present_states()
        result = draw()
        after = self._present_states()
        advanced = {name: x for name, x in before.items() if not _is_equal(x, after[name])}
        self._random_states = advanced | self._random_states
        return result

    @contextmanager
    def _drawing_again(self) -> Iterator[None]:
        """Let the sampler draw what it drew as the pass began; the global generators do not advance."""
        if "own" in self._random_states and self._generator is not None:
            self._generator.set_state(self._random_states["own"])
        with random_states_kept([]):
            set_random_states(random_states(CPU) | self._random_states, CPU)
            yield


class Permutation(SampleOrder):
    """One of torch's orders, which all ranks can draw again as a whole. So any number of ranks can share its rest."""

    _continued: State | None = None  # the order of the running pass, if it is not the sampler's

    @property
    def _length(self) -> int:
        is_distributed = isinstance(self.sampler, DistributedSampler)
        return len(self.sampler.dataset if is_distributed else self.sampler)

    @property
    def _drops_last(self) -> bool:
        return bool(getattr(self.sampler, "drop_last", False))

    @property
    def is_seeded(self) -> bool:
        """Whether the order does not depend on the global generator."""
        return type(self.sampler) is not RandomSampler

    def describe(self, num_done: int) -> dict[str, Any]:  # noqa: ARG002  # the same throughout a pass
        """Return the arguments of a ``DistributedSampler`` with this order, or none for a ``RandomSampler``."""
        if self._continued is not None:
            return {"permutation": self._continued}
        order: dict[str, Any] = {"length": self._length}
        if isinstance(self.sampler, SequentialSampler):
            order |= {"shuffle": False, "seed": 0, "epoch": 0}
        elif self.is_seeded:
            order["shuffle"] = bool(getattr(self.sampler, "shuffle", True))
            order["seed"] = int(self.sampler.seed)
            order["epoch"] = int(self.sampler.epoch)
        return {"permutation": order}

    def obstacle(self, state: State) -> str | None:
        """Reject the pass of another kind of sampler, or over another number of samples."""
        if "permutation" not in state:
            return "it had another sampler"
        if (length := state["permutation"]["length"]) != self._length:
            return f"it had {length} samples, and now has {self._length}"
        return None

    def num_samples_left(self, state: State) -> int:
        """Return this rank's part of the samples that are left."""
        num_left = self._length - state["num_done"]
        return rest_per_rank(num_left, self.num_ranks, drop_last=self._drops_last)

    def begin_pass(self) -> None:
        """Return to the sampler's own order."""
        super().begin_pass()
        self._continued = None

    def _samples_left(self, state: State) -> Iterator[int]:
        saved = state["permutation"]
        self._continued = saved
        samples: Any = range(saved["length"])
        if "seed" in saved:
            sampler = DistributedSampler[int](samples, 1, 0, saved["shuffle"], saved["seed"])
            sampler.set_epoch(saved["epoch"])
            order = list(sampler)
        else:
            with self._drawing_again():
                order = list(RandomSampler(samples))
        rank = getattr(self.sampler, "rank", 0)
        rest = deal_rest(order, state["num_done"], self.num_ranks, rank, drop_last=self._drops_last)
        return iter(rest)


class RedrawnOrder(SampleOrder):
    """The order of any other sampler, which is drawn again. The last finished sample shows whether that worked."""

    def __init__(self, loader: DataLoader[Any], num_ranks: int) -> None:
        super().__init__(loader, num_ranks)
        self._num_drawn = 0
        # The last sample of each recent batch, by the number of samples up to it. Workers read ahead.
        num_ahead = loader.num_workers * (loader.prefetch_factor or 0)
        self._last_samples: deque[tuple[int, Any]] = deque(maxlen=num_ahead + 2)

    def describe(self, num_done: int) -> dict[str, Any]:
        """Return a hash of this rank's last finished sample; ``None`` if the loader failed before that one."""
        last_samples = dict(self._last_samples)
        count = num_done // self.num_ranks
        return {"last_sample": _hash(last_samples[count]) if count in last_samples else None}

    def obstacle(self, state: State) -> str | None:
        """Reject the pass of another kind of sampler."""
        return None if "last_sample" in state else "it had another sampler"

    def num_samples_left(self, state: State) -> int:
        """Return what the sampler has beyond this rank's finished samples."""
        num_done: int = state["num_done"] // self.num_ranks
        return len(self.sampler) - num_done

    def begin_pass(self) -> None:
        """Count from zero."""
        super().begin_pass()
        self._num_drawn = 0
        self._last_samples.clear()

    def _samples_left(self, state: State) -> Iterator[Any]:
        num_done = state["num_done"] // self.num_ranks
        with self._drawing_again():
            samples = _iterate_once(self.sampler)
            done = list(islice(samples, num_done))
        is_complete = len(done) == len(self.sampler)
        self._num_drawn = num_done
        if is_complete or state["last_sample"] is None:
            return samples
        if len(done) == num_done and _hash(done[-1]) == state["last_sample"]:
            self._last_samples.append((num_done, done[-1]))
            return samples
        # Nothing is skipped: the sampler may have restored its position by itself.
        warn_at_user_line(describe_repeats(f"{type(self.sampler).__name__} gives another order"))
        return chain(done, samples)

    def _watch(self, batches: Iterator[Any]) -> Iterator[Any]:
        for batch in batches:
            self._num_drawn += self.batch_size
            self._last_samples.append((self._num_drawn, batch[-1] if self.is_batched else batch))
            yield batch


def order_of(loader: object, num_ranks: int) -> SampleOrder | None:
    """Return what follows the order of a loader; ``None`` if it keeps its position itself, or if nothing can."""
    is_ours = type(loader) is ResumableDataLoader
    if not is_ours and (saves_position(loader) or why_not_indexed(loader)):
        return None
    assert isinstance(loader, DataLoader)
    batches = loader.batch_sampler
    if type(batches) is BatchSampler and _is_permutation(batches.sampler, num_ranks):
        return Permutation(loader, num_ranks)
    return None if is_ours else RedrawnOrder(loader, num_ranks)


def batches_of(loader: DataLoader[Any]) -> Any:
    """Return the sampler from which torch's iterators read the indices of each batch."""
    return loader.sampler if loader.batch_sampler is None else loader.batch_sampler


def saves_position(loader: object) -> bool:
    """Tell whether Lightning saves and restores a state of the loader."""
    return all(callable(getattr(loader, name, None)) for name in ("state_dict", "load_state_dict"))


def why_not_indexed(loader: object) -> str | None:
    """Say why the batches of a loader cannot be skipped by their indices; ``None`` if they can."""
    name = type(loader).__name__
    if not isinstance(loader, DataLoader):
        return f"{name} is not a DataLoader"
    if isinstance(loader.dataset, IterableDataset):
        return f"{type(loader.dataset).__name__} is an IterableDataset"
    methods = "__iter__", "_get_iterator", "_index_sampler"
    if any(getattr(type(loader), each) is not getattr(DataLoader, each) for each in methods):
        return f"{name} has an iterator of its own"
    if sized_len(loader) is None:
        return "its sampler has no length"
    return None if loader.in_order else "its loader has `in_order=False`"


def describe_repeats(reason: str) -> str:
    """Say that a resumed epoch starts from its first samples again."""
    return (
        f"The interrupted epoch cannot be continued, because {reason}. Unless the data restore their position "
        "themselves, the rest of this epoch repeats some samples and omits others. Resume from the end of an epoch, "
        "or use a loader with `state_dict` and `load_state_dict`, such as torchdata's StatefulDataLoader."
    )


def _is_permutation(sampler: Any, num_ranks: int) -> bool:
    """Tell whether the ranks divide one of torch's orders among them."""
    if type(sampler) is DistributedSampler:
        return sampler.num_replicas == num_ranks
    if type(sampler) is RandomSampler:
        takes_all = not sampler.replacement and len(sampler) == len(sampler.data_source)
        return num_ranks == 1 and takes_all and sampler.generator is None
    return num_ranks == 1 and type(sampler) in (SequentialSampler, RepeatableSampler)


def _iterate_once(sampler: Any) -> Iterator[Any]:
    """Call ``iter`` now, and never again: a sampler that is its own iterator would start over."""
    iterator = iter(sampler)

    def advance() -> Iterator[Any]:
        with suppress(StopIteration):
            while True:
                yield next(iterator)

    return advance()


def _hash(sample: object) -> int:
    return zlib.crc32(repr(sample).encode())


def _is_equal(first: Any, second: Any) -> bool:
    pairs = zip(tree_leaves(first), tree_leaves(second), strict=True)
    return all(torch.equal(a, b) if isinstance(a, Tensor) else a == b for a, b in pairs)
