"""A sampler that draws hard samples more often, the same on every number of ranks."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils.data import Dataset, DistributedSampler, IterableDataset

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import expect
from lightning_sgd.sampling.draw import Draw
from lightning_sgd.sampling.draw_numbers import DrawNumbers
from lightning_sgd.sampling.priority_table import (
    Order,
    PriorityTable,
    Unseen,
    check_table_settings,
)


@check_arguments
class PrioritySampler(DistributedSampler[int]):
    r"""Samples with replacement according to per-sample scores that are updated during training.

    With the score :math:`s_i` of sample i, :math:`v_i = (s_i + \epsilon)^\alpha` and their sum V,

    .. math:: p_i = (1 - \lambda)\,v_i / V + \lambda / N

    where N is the size of the data set and :math:`\lambda` is ``uniform_mix``. The first ``warmup_epochs`` are uniform
    permutations, in the order of ``torch.utils.data.DistributedSampler``, and give every sample a score.

    Every rank holds all scores and draws the same global batch as a single process would; rank r takes the r-th part.
    All ranks must make the same :meth:`update` calls, with the scores of the global batch. Because this is a
    ``DistributedSampler``, Lightning does not replace it and calls ``set_epoch``.

    For each batch, call :meth:`take` to get its indices, probabilities and weights at the time of sampling, regardless
    of prefetching, then :meth:`update` with the new scores. :class:`~lightning_sgd.PrioritySampling` does this
    automatically.

    Cost: 25 to 41 bytes per sample on every rank; a batch of 256 of ten million samples takes 0.1 ms to draw and to
    update.

    Args:
        dataset: Data set with a length, or its length.
        batch_size: Samples per batch and rank.
        num_replicas: Number of ranks; defaults to the world size, or 1.
        rank: Rank of the current process.
        seed: Random seed for sampling; must be the same on all ranks.
        drop_last: Drop the last incomplete batch of a warm-up epoch, and shorten later epochs to match.
        order: Draw in proportion to scores, by their ``rank``, or the ``top`` ones alone; the latter two change once
            per epoch.
        uniform_mix: Fraction of draws that are uniform [λ].
        alpha: Exponent of the scores [α].
        offset: Offset added to every score, relative to the mean score [ε].
        stratified: Use stratified sampling, which lowers the variance.
        warmup_epochs: Number of initial epochs with uniform sampling.
        half_life: Half-life in epochs with which stale scores decay towards the mean; ``null`` disables the decay.
        unseen: Score of unseen samples: the ``mean`` or the ``max`` of the others.
        pressure: With order ``rank``, the ratio of the highest to the lowest probability [s_e].
        top: With order ``top``, the fraction of samples to draw from.
        draw_every_n_batches: When iterating, draw this many batches at a time from the same probabilities, which is
            faster. A group of batches ends with its epoch.

    Raises:
        ValueError: If an argument is out of range, or the data set has no length.

    Example:
        >>> sampler = PrioritySampler(range(6), batch_size=2, warmup_epochs=0, uniform_mix=0.1)
        >>> loader = torch.utils.data.DataLoader(range(6), batch_size=2, sampler=sampler)
        >>> for batch in loader:
        ...     draw = sampler.take()
        ...     assert batch.tolist() == draw.indices.tolist()
        ...     weights = draw.weights(num_samples=6, beta=1.0)
        ...     sampler.update(draw, scores=batch.float())
        >>> bool(sampler.probabilities(torch.tensor([5])) > 1 / 6)
        True
    """

    def __init__(
        self,
        dataset: Dataset[Any] | int,
        batch_size: int,
        num_replicas: int | None = None,
        rank: int | None = None,
        seed: int = 0,
        drop_last: bool = False,
        order: Order = "proportional",
        uniform_mix: float = 0.3,
        alpha: float = 1.0,
        offset: float = 1e-3,
        stratified: bool = True,
        warmup_epochs: float = 1,
        half_life: float | None = 2.0,
        unseen: Unseen = "mean",
        pressure: float = 100.0,
        top: float = 0.5,
        draw_every_n_batches: int = 1,
    ) -> None:
        data: Any = range(dataset) if isinstance(dataset, int) else dataset
        _check_data(data, batch_size)
        settings: dict[str, Any] = {
            "order": order,
            "uniform_mix": uniform_mix,
            "alpha": alpha,
            "offset": offset,
            "half_life": half_life,
            "unseen": unseen,
            "pressure": pressure,
            "top": top,
        }
        check_sampler_settings(warmup_epochs, draw_every_n_batches, **settings)
        is_distributed = dist.is_available() and dist.is_initialized()
        if num_replicas is None:
            num_replicas = dist.get_world_size() if is_distributed else 1
        if rank is None:
            rank = dist.get_rank() if is_distributed else 0
        super().__init__(data, num_replicas, rank, shuffle=True, seed=seed, drop_last=drop_last)
        self.batch_size = batch_size
        self.stratified = stratified
        self.warmup_epochs = warmup_epochs
        self.draw_every_n_batches = draw_every_n_batches
        self.num_in_dataset = len(data)
        self.table = PriorityTable(self.num_in_dataset, **settings)
        self.num_candidates = batch_size
        """Samples per rank of the next draws."""
        self.pending: deque[Draw] = deque()
        """Draws that were not taken yet."""
        self.num_not_finite = 0
        """Number of scores that were NaN or infinite."""
        self.before_epoch: Callable[[int], None] | None = None
        """Called with the number of an epoch before its first draw, but not when an epoch is resumed."""
        self._numbers = DrawNumbers(self.num_in_dataset, seed)
        self._drawn_epoch = -1
        self._num_drawn = 0
        self._resumes = False
        self._permutation: Tensor | None = None

    @property
    def num_batches(self) -> int:
        """The number of batches of an epoch."""
        batches = self.num_in_dataset / (self.batch_size * self.num_replicas)
        return math.floor(batches) if self.drop_last else math.ceil(batches)

    @property
    def is_warming_up(self) -> bool:
        """True if this epoch is a uniform permutation."""
        return self.epoch < self.warmup_epochs

    @property
    def is_within_group(self) -> bool:
        """True if the batch that was taken last is not the last of its group."""
        num_taken = self._num_drawn - len(self.pending)
        return num_taken % self.draw_every_n_batches > 0 and num_taken < self.num_batches

    def __len__(self) -> int:
        """The number of samples per rank and epoch."""
        if self.drop_last:
            return self.num_batches * self.batch_size
        return math.ceil(self.num_in_dataset / self.num_replicas)

    def __iter__(self) -> Iterator[int]:
        """Iterate over the indices of this rank, for a DataLoader that makes the batches itself."""
        for batch in self.batches():
            yield from batch

    def batches(self) -> Iterator[list[int]]:
        """Iterate over this rank's batches of indices, drawing each group lazily."""
        yield from [self._own(draw) for draw in self._begin_epoch()]
        while self._num_drawn < self.num_batches:
            yield from [self._own(draw) for draw in self._draw_group()]

    def draw(self) -> Draw:
        """Draw the next global batch."""
        if self.is_warming_up:
            draw = self._next_of_permutation()
        else:
            num = self.num_candidates * self.num_replicas
            draw = self.table.draw(num, self._numbers, self.stratified)
        self._num_drawn += 1
        self.pending.append(draw)
        return draw

    def take(self) -> Draw:
        """Return the oldest pending draw, which belongs to the batch that just arrived."""
        if not self.pending:
            raise RuntimeError(
                "Expected a batch to come from PrioritySampler, got one that it did not draw. Let one DataLoader use "
                "the sampler, and call `take` once for each of its batches."
            )
        return self.pending.popleft()

    def update(self, draw: Draw, scores: Tensor) -> None:
        """Update the scores of a global batch. Must be called with the same values on all ranks.

        Args:
            draw: The draw of that batch.
            scores: One score per sample. ``-inf`` keeps the old score; other non-finite values count as the largest
                known score.
        """
        self.num_not_finite += self.table.update_drawn(draw, scores)

    def probabilities(self, indices: Tensor | None = None) -> Tensor:
        """Return the probabilities with which these samples, or all, would be drawn now, float64."""
        return self.table.probabilities(indices)

    def state_dict(self) -> dict[str, Any]:
        """Return scores, position in the epoch, generator and draws not taken yet; the same on all ranks."""
        return {
            **self.table.state_dict(),
            "epoch": self._drawn_epoch,
            "num_drawn": self._num_drawn,
            "pending": [draw.state_dict() for draw in self.pending],
            "generator": self._numbers.get_state(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state; the first batches are those that were drawn and not taken."""
        self.table.load_state_dict(state)
        self._drawn_epoch = state["epoch"]
        self._num_drawn = state["num_drawn"]
        self.pending = deque(Draw(**draw) for draw in state["pending"])
        self._numbers.set_state(state["generator"])
        self._resumes = True

    def _begin_epoch(self) -> list[Draw]:
        """Prepare an epoch, and return the draws that were made for it before an interruption."""
        resumes, self._resumes = self._resumes, False
        is_left = self.pending or self._num_drawn < self.num_batches
        self._permutation = self._permuted() if self.is_warming_up else None
        if resumes and self._drawn_epoch == self.epoch and is_left:
            return list(self.pending)
        self.pending.clear()
        self._drawn_epoch = self.epoch
        self._num_drawn = 0
        if self.before_epoch is not None:
            self.before_epoch(self.epoch)
        self.table.rebuild(self.num_batches)
        return []

    def _draw_group(self) -> list[Draw]:
        every = self.draw_every_n_batches
        num_batches = min(every - self._num_drawn % every, self.num_batches - self._num_drawn)
        if num_batches == 1 or self.is_warming_up:
            return [self.draw() for _ in range(num_batches)]
        num = self.num_candidates * self.num_replicas
        draws = self.table.draw_group(num_batches, num, self._numbers, self.stratified)
        self._num_drawn += num_batches
        self.pending.extend(draws)
        return draws

    def _permuted(self) -> Tensor:
        generator = torch.Generator().manual_seed(self.seed + self.epoch)
        return torch.randperm(self.num_in_dataset, generator=generator)

    def _next_of_permutation(self) -> Draw:
        order = self._permuted() if self._permutation is None else self._permutation
        num = self.batch_size * self.num_replicas
        indices = order[num * self._num_drawn : num * (self._num_drawn + 1)]
        num_padded = -len(indices) % self.num_replicas
        if num_padded:
            again = order.repeat(math.ceil(num_padded / len(order)))[:num_padded]
            indices = torch.cat([indices, again])
        uniform = 1 / self.num_in_dataset
        probabilities = torch.full((len(indices),), uniform, dtype=torch.float64)
        return Draw(indices, probabilities, uniform, self.table.num_updates, num_padded, True)

    def _own(self, draw: Draw) -> list[int]:
        indices: list[int] = draw.part(draw.indices, self.rank, self.num_replicas).tolist()
        return indices


class PriorityBatchSampler:
    """The batches of a :class:`PrioritySampler` as lists of indices, for ``DataLoader(batch_sampler=…)``.

    Args:
        sampler: The sampler that draws the batches.

    Example:
        >>> batches = PriorityBatchSampler(PrioritySampler(5, batch_size=2))
        >>> len(batches), sorted(len(batch) for batch in batches)
        (3, [1, 2, 2])
    """

    def __init__(self, sampler: PrioritySampler) -> None:
        self.sampler = sampler
        self.batch_size = sampler.batch_size
        self.drop_last = sampler.drop_last

    def __iter__(self) -> Iterator[list[int]]:
        return self.sampler.batches()

    def __len__(self) -> int:
        return self.sampler.num_batches


def draw_ahead(sampler: PrioritySampler, num_pending: int) -> None:
    """Draw until so many batches are pending, as a loader does that prefetches all but one of them."""
    if sampler._drawn_epoch != sampler.epoch:
        sampler._begin_epoch()
    while len(sampler.pending) < num_pending and sampler._num_drawn < sampler.num_batches:
        sampler._draw_group()


def check_sampler_settings(
    warmup_epochs: float, draw_every_n_batches: int = 1, **table_settings: Any
) -> None:
    """Reject settings that are out of range."""
    check_table_settings(**table_settings)
    expect(
        warmup_epochs >= 0,
        "warmup_epochs",
        "at least 0",
        warmup_epochs,
        "Use 1 to score every sample before prioritizing.",
    )
    expect(
        draw_every_n_batches >= 1,
        "draw_every_n_batches",
        "at least 1",
        draw_every_n_batches,
        "Use 1 to draw every batch from the latest scores.",
    )


def _check_data(data: Any, batch_size: int) -> None:
    expect(
        not isinstance(data, IterableDataset) and hasattr(data, "__len__"),
        "dataset",
        "a map-style data set with a length",
        type(data).__name__,
        "Priority sampling needs random access: if the samples fit in memory, pass `list(dataset)`.",
    )
    expect(len(data) >= 1, "dataset", "not empty", len(data), "Pass at least one sample.")
    expect(
        batch_size >= 1,
        "batch_size",
        "at least 1",
        batch_size,
        "It is the number of samples per rank.",
    )
