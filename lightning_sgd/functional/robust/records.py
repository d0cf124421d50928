"""Judge workers by their records: rare data makes a gradient as unusual as a fault does, but reaches all workers.

**Size.** A gradient is far if it is much longer than the others, and longer than any that most workers have had
recently. Far gradients fill their worker's load, which drains slowly (Page's cumulative sum, Biometrika, 1954). A far
gradient is too large if the load is full, or if it is huge.

**Direction.** Each worker's gradients are clipped to the usual length, so that a rare sample counts no more than
another, and summed with a decay. A worker is biased if its sum lies far from those of the others. Mildly skewed data
also moves a sum, but does not make it oppose others that agree.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

import torch
from torch import Tensor

SAMPLE_SIZE = 4096
"""Coordinates whose sums are kept, of all shards together."""
HORIZON = 100
"""Steps that a record remembers."""
FAR = 3.0
"""A far gradient has this multiple of the usual norm."""
HUGE = 100.0
"""A huge gradient has this multiple of it, and ten times the largest norm that most workers have ever had."""
LOAD = 0.2
"""What a far gradient adds to a load, which is full at 1."""
MIN_BIAS = 3.0
"""A biased sum is this many times farther from the median than noise would take it."""
BIAS_RATIO = 2.0
"""It is also this many times farther from it than the usual sum. Both limits double unless it opposes the others."""
MARGIN = 0.75
"""It stays biased down to this fraction of both limits, also once the others have converged without it."""


@dataclass
class Record:
    """What all ranks know of one worker.

    Attributes:
        norm: That of its last gradient.
        peak: Its largest norm that data can have caused.
        recent_peak: The same with a decay.
        is_new: Whether its last gradient was far by itself, and not only by what worker momentum retains.
    """

    norm: float = 0.0
    peak: float = 0.0
    recent_peak: float = 0.0
    load: float = 0.0
    is_new: bool = False
    is_large: bool = False
    is_biased: bool = False


class WorkerRecords:
    """The records of all workers. Each rank holds the sums for a sample of its shard of the coordinates.

    Args:
        beta: Worker momentum.

    Example:
        >>> records = WorkerRecords()
        >>> rows = torch.tensor([[1.0, 0.0], [0.0, 1.0], [1e6, 0.0]])
        >>> products = records.measure(rows, workers=[0, 1, 2])
        >>> [each.is_large for each in records.judge(rows.norm(dim=1).tolist(), products).values()]
        [False, False, True]
    """

    def __init__(self, beta: float = 0.0) -> None:
        self.beta = beta
        self.by_worker: dict[int, Record] = defaultdict(Record)
        self.largest_usual = 0.0
        self.num_steps = 0
        # For each worker, the sum of its gradients and its last sample.
        self.samples = torch.zeros(2, 0, 0, device="cpu")
        self._workers: list[int] = []
        self._gradients = self.samples[0]

    def measure(self, sample: Tensor, workers: list[int]) -> Tensor:
        """Return four inner products for each row, of shape (4, N), which add up over the shards.

        Args:
            sample: The same few coordinates of each row, of shape (N, k), on the CPU.
            workers: The index of each row's worker.
        """
        if self.samples.shape[2] != sample.shape[1]:  # other parameters are trained
            self.samples = sample.new_zeros(2, 0, sample.shape[1])
        if (num_new := max(workers) + 1 - self.samples.shape[1]) > 0:
            self.samples = torch.nn.functional.pad(self.samples, (0, 0, 0, num_new))
        sums, previous = self.samples[:, workers].double()
        # Momentum makes successive noise alike, which would pass for a bias.
        self._gradients = sample - self.beta * previous
        self._workers = workers
        self.samples[1, workers] = sample.nan_to_num(0.0, 0.0, 0.0).to(self.samples)
        median = sums.quantile(0.5, dim=0).expand_as(sums)
        left = torch.stack([self._gradients, sums - median, median, median])
        right = torch.stack([self._gradients, sums - median, median, sums])
        return (left * right).sum(dim=2)

    def judge(self, norms: Sequence[float], products: Tensor) -> dict[int, Record]:
        """Add a step, and return the records of the rows that could be compared.

        Args:
            norms: Of the whole rows; not finite if a row is not usable.
            products: The results of :meth:`measure`, summed over the shards.
        """
        records = {
            row: self.by_worker[self._workers[row]]
            for row, norm in enumerate(norms)
            if math.isfinite(norm)
        }
        if len(records) < 2:
            return {}
        rows = list(records)
        self._judge_sizes(records, norms)
        self._judge_directions(records, products)
        lengths = products[0, rows].sqrt()
        lengths.clamp_(min=_usual(lengths.tolist()))
        clipped = (self._gradients[rows] / lengths[:, None]).nan_to_num().to(self.samples)
        self.samples[0] *= 1 - 1 / HORIZON
        self.samples[0, [self._workers[row] for row in rows]] += clipped
        self.num_steps += 1
        return records

    def _judge_sizes(self, records: Mapping[int, Record], norms: Sequence[float]) -> None:
        usual = _usual(norms[row] for row in records)
        self.largest_usual = max(self.largest_usual, usual)
        # Once a model fits its data, an ordinary hard batch has many times the usual norm.
        peak = max(self.largest_usual, _usual(each.peak for each in records.values()))
        huge = max(HUGE * usual, 10 * peak) or math.inf
        far = max(FAR * usual, 1.5 * _usual(each.recent_peak for each in records.values()))
        for row, record in records.items():
            norm = norms[row]
            is_far = norm > far > 0
            record.is_large = is_far and (record.is_large or record.load + norm / huge > 1)
            retained = 1.001 * self.beta * record.norm  # with a margin for rounding
            record.is_new = is_far and norm - retained > (1 - self.beta) * far
            # Of two workers that differ, either may be the faulty one.
            record.load += LOAD if record.is_new and len(records) > 2 else -1 / HORIZON
            record.load = min(max(record.load, 0.0), 2.0)
            record.norm = norm
            record.recent_peak *= 1 - 1 / HORIZON
            if norm < HUGE**2 * self.largest_usual:
                record.peak = max(record.peak, norm)
                record.recent_peak = max(record.recent_peak, norm)

    def _judge_directions(self, records: Mapping[int, Record], products: Tensor) -> None:
        distances, lengths = products[1:3].sqrt().tolist()
        alignments = products[3].tolist()
        spread = _usual(distances[row] for row in records)
        # In the first steps, a few rare samples in succession would pass for a bias.
        noise = math.sqrt(min(max(self.num_steps, 10), HORIZON / 2))
        limit = max(MIN_BIAS * noise, BIAS_RATIO * spread)
        for row, record in records.items():
            is_opposed = lengths[row] > spread and alignments[row] < 0
            factor = 1.0 if is_opposed else 2.0
            if record.is_biased:
                factor = MARGIN
            record.is_biased = len(records) > 2 and distances[row] > factor * limit

    def forget(self, worker: int) -> None:
        """Let a worker start anew."""
        self.by_worker.pop(worker, None)
        self.samples[:, worker : worker + 1] = 0

    def state_dict(self) -> dict[str, Any]:
        """Return what is the same on all ranks, which is all but ``samples``."""
        return {
            "by_worker": {worker: asdict(each) for worker, each in self.by_worker.items()},
            "largest_usual": self.largest_usual,
            "num_steps": self.num_steps,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        records = {worker: Record(**each) for worker, each in state["by_worker"].items()}
        self.by_worker = defaultdict(Record, records)
        self.largest_usual = state["largest_usual"]
        self.num_steps = state["num_steps"]


def _usual(values: Iterable[float]) -> float:
    """Return the upper median, or the smaller of two values."""
    ordered = sorted(values)
    return ordered[min(len(ordered) // 2, len(ordered) - 2)]
