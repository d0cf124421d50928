"""The mean loss of every sample and its relative loss, equal on all ranks.

The relative loss is 1 + (loss − running mean) / (running mean of the magnitude). For positive losses, that is the loss
divided by the running mean. It also suits losses that can be negative, such as a log-likelihood.

A relative loss uses running means that include its own batch, over all ranks. A loss enters later means with at most
100 times their magnitude, so that one outlier hides no others. A batch whose indices fill more than half of their
range, or a single sample that follows the last one, uses the means at their lowest point so far. Visits before a term
is corrected count relative to their overall mean.

Losses stay on the device, and are gathered every 256 batches and at each epoch, measurement and checkpoint; other steps
do not communicate. They synchronize only for a check, for the first 16 changes of a weight, for an untraced tensor or
token count in the loss, for a mean over padding, or where the step indexes with a mask. If one of a loss's terms is a
weighted sum, and there are at most eight, each term adds 4 bytes per sample until the first batch of another size.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import takewhile
from typing import TYPE_CHECKING

import numpy as np
import torch
from lightning.pytorch import Trainer
from torch import Tensor

from lightning_sgd._capture.batch_rows import UNKNOWN
from lightning_sgd._capture.loss_recorder import OTHER_CLASSES
from lightning_sgd._tensors.devices import upload
from lightning_sgd._tensors.distributed import gather, reduce_max
from lightning_sgd.callbacks.hard_sample_monitor.capture import Visits
from lightning_sgd.functional.sampling.relative_losses import RunningLoss

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from lightning_sgd.sampling.sum_tree import Indices

MAX_FAILURES = 1024
_CORRECTION = -2
"""In place of an index: the record has a factor for the losses before its batch, and a term or -1 for all."""


@dataclass(slots=True)
class SampleTable:
    """16 bytes per sample on the host, and 4 more for a loss without classes.

    Attributes:
        sums: Of each sample's finite losses.
        counts: Their number.
        labels: At the last visit; -1 if there is none.
        predictions: The same for the predicted class.
        num_relabeled: Visits at which a sample had another label than before.
        num_not_finite: Visits that were left out for their loss.
        contributions: Of each term to ``sums``, 4 bytes more per term, while a later batch may correct only some terms.
        failures: By index, the first batch with a loss that is not finite, for the 1,024 earliest such samples.
        last_sound: The last batch in which not all losses failed.
        has_classes: Whether a loss was over classes. Relative losses weight late epochs more, in which a classifier
            memorizes wrong labels, so they are kept only otherwise.
        relative_sums: Of each sample's losses relative to ``running``; empty before the first, and with classes.
        running: Of the losses of all samples, in the order of training.
    """

    sums: Tensor
    counts: Tensor
    labels: Tensor
    predictions: Tensor
    num_relabeled: int = 0
    num_not_finite: int = 0
    contributions: Tensor = field(default_factory=lambda: torch.zeros(0, 0, device="cpu"))
    failures: dict[int, int] = field(default_factory=dict)
    last_sound: int = -1
    has_classes: bool = False
    relative_sums: Tensor = field(default_factory=lambda: torch.zeros(0, device="cpu"))
    running: RunningLoss = field(default_factory=RunningLoss)

    @classmethod
    def empty(cls, size: int) -> SampleTable:
        """Return the table of a data set that has not been trained on."""
        counts, labels, predictions = (
            torch.full((size,), fill, dtype=torch.int32) for fill in (0, -1, -1)
        )
        return cls(
            torch.zeros(size, dtype=torch.float32, device="cpu"), counts, labels, predictions
        )

    @property
    def scores(self) -> Tensor:
        """The mean losses; NaN for samples without one."""
        return self.sums / self.counts

    @property
    def is_relative(self) -> bool:
        """Whether the samples are ranked by their relative losses."""
        return len(self.relative_sums) > 0

    @property
    def ranking_scores(self) -> Tensor:
        """What the samples are ranked by, as a new tensor; NaN for samples without a loss."""
        return self.relative_sums / self.counts if self.is_relative else self.scores

    @property
    def is_ruined(self) -> bool:
        """Whether no loss is finite any more."""
        return max(self.failures.values(), default=-1) > self.last_sound

    @property
    def has_changing_classes(self) -> bool:
        """Whether a label has changed among more than two classes. Binary ones are often drawn, as for pairs."""
        return self.num_relabeled > 0 and bool(self.labels.max() > 1)

    def suspects(self) -> list[int]:
        """Return the samples that failed while others did not, or else first; if some were never finite, only those."""
        until = max(self.last_sound, min(self.failures.values(), default=0))
        early = [index for index, number in self.failures.items() if number <= until]
        return [index for index in early if not self.counts[index]] or early

    def with_failures_of(self, pending: Mapping[int, tuple[Indices, Tensor]]) -> SampleTable:
        """Return a view of this table that has only the new failures among the indices and losses of some batches."""
        view = replace(self, failures={}, last_sound=-1)
        for number, (indices, losses) in pending.items():
            has_failed = _has_failed(losses.cpu().numpy())
            if not has_failed.all():
                view.last_sound = number
            for index in indices[has_failed].tolist():
                if index not in self.failures and len(view.failures) < MAX_FAILURES:
                    view.failures.setdefault(index, number)
        return view

    def ranking(self, limit: int | None = None, first: Sequence[int] = ()) -> Tensor:
        """Return ``first``, then the indices by descending score, and without a limit also those without a score."""
        keys = self.ranking_scores.neg_().numpy()  # NumPy sorts NaN last
        keys[list(first)] = -np.inf
        if limit is None:
            return torch.from_numpy(_stable_order(keys))
        limit = min(limit, int(np.count_nonzero(~np.isnan(keys))))
        if not limit:
            return torch.zeros(0, dtype=torch.int64)
        (candidates,) = np.nonzero(keys <= np.partition(keys, limit - 1)[limit - 1])
        return torch.from_numpy(candidates[keys[candidates].argsort(kind="stable")[:limit]])

    def update(self, records: Tensor, world_size: int = 1) -> int:
        """Enter :func:`exchange`'s records. The result does not depend on how they are split among calls.

        Returns:
            The number of earlier visits that had to be discarded.
        """
        rows = records.numpy()
        num_discarded = 0
        corrections = rows[rows[:, 1] == _CORRECTION]
        for number, term in np.unique(corrections[:, [0, 3]], axis=0):
            self._enter(rows[rows[:, 0] < number])
            rows = rows[rows[:, 0] >= number]
            found = _floats(corrections[(corrections[:, [0, 3]] == (number, term)).all(1), 2])
            is_agreed = len(found) == world_size and np.allclose(found, found[0])
            if is_agreed and term < 0:
                self.sums *= float(found[0])
                self.contributions *= float(found[0])
                self.running.scale(float(found[0]))
            elif is_agreed and term < self.contributions.shape[1]:
                self.sums += (float(found[0]) - 1) * self.contributions[:, term]
                self.contributions[:, term] *= float(found[0])
                self.relative_sums = torch.zeros(0, device="cpu")
            else:  # the sums mix the losses of all ranks and terms
                num_discarded += int(self.counts.sum())
                for each in (self.sums, self.counts, self.contributions):
                    each.zero_()
                self.relative_sums = torch.zeros(0, device="cpu")
        self._enter(rows)
        return num_discarded

    def _enter(self, rows: NDArray[np.int64]) -> None:
        rows = rows[(rows[:, 1] >= 0) & (rows[:, 1] < len(self.sums))]
        rows = rows[rows[:, 0].argsort(kind="stable")]
        losses = _floats(rows[:, 2])
        is_finite = np.isfinite(losses)
        has_failed = _has_failed(losses)
        self.num_not_finite += int(has_failed.sum())
        self.last_sound = int(rows[~has_failed, 0].max(initial=self.last_sound))
        for number, index in rows[has_failed, :2].tolist():
            if len(self.failures) == MAX_FAILURES:
                break
            self.failures.setdefault(index, number)
        numbers, indices, _, labels, predictions = rows[is_finite, :5].T
        if len(indices):
            self._enter_relative(numbers, indices, losses[is_finite], labels)
            labels = np.where(labels == OTHER_CLASSES, -1, labels)
            self._enter_terms(indices, _floats(rows[is_finite, 5:]))
        # In NumPy, which adds repeated indices in order, and assigns the last of them.
        np.add.at(self.sums.numpy(), indices, losses[is_finite])
        np.add.at(self.counts.numpy(), indices, np.int32(1))
        order = indices.argsort(kind="stable")
        grouped = indices[order]
        now = labels[order]
        is_repeat = np.diff(grouped, prepend=-1) == 0
        before = np.where(is_repeat, np.roll(now, 1), self.labels.numpy()[grouped])
        self.num_relabeled += int(((before != now) & (before >= 0) & (now >= 0)).sum())
        self.labels.numpy()[indices] = labels
        self.predictions.numpy()[indices] = predictions

    def _enter_relative(
        self,
        numbers: NDArray[np.int64],
        indices: NDArray[np.int64],
        losses: NDArray[np.float32],
        labels: NDArray[np.int64],
    ) -> None:
        """Add up the relative losses, batch by batch, for as long as no loss has had classes."""
        self.has_classes |= bool((labels != -1).any())
        if self.has_classes:
            self.relative_sums = torch.zeros(0, device="cpu")
            self.running = RunningLoss()
            return
        if not self.is_relative:
            self._begin_relative()
        starts = np.flatnonzero(np.diff(numbers)) + 1
        batches = zip(np.split(losses, starts), np.split(indices, starts), strict=True)
        relative = np.concatenate([self.running.relative(*batch) for batch in batches])
        np.add.at(self.relative_sums.numpy(), indices, relative.astype(np.float32))

    def _begin_relative(self) -> None:
        """Relate earlier losses to their overall mean: those of an old checkpoint, or before a correction."""
        self.relative_sums = torch.zeros_like(self.sums)
        self.running = RunningLoss()
        if (is_scored := self.counts > 0).any():
            relative = RunningLoss().relative(self.scores[is_scored].numpy())
            self.relative_sums[is_scored] = (
                torch.from_numpy(relative).float() * self.counts[is_scored]
            )

    def _enter_terms(self, indices: NDArray[np.int64], terms: NDArray[np.float32]) -> None:
        """Add up the contributions for as long as every visit has had them."""
        width = 0 if np.isnan(terms).any() else terms.shape[1]
        if width != self.contributions.shape[1]:
            width *= not self.counts.any()
            self.contributions = self.sums.new_zeros(len(self.sums), width)
        if width:
            np.add.at(self.contributions.numpy(), indices, terms)


def _has_failed(losses: NDArray[np.float32]) -> NDArray[np.bool_]:
    has_failed: NDArray[np.bool_] = ~np.isfinite(losses) & (losses != UNKNOWN)
    return has_failed


def _floats(bits: NDArray[np.int64]) -> NDArray[np.float32]:
    return bits.astype(np.int32).view(np.float32)


def _stable_order(keys: NDArray[np.float32]) -> NDArray[np.int64]:
    """Return a stable ``argsort``, several times as fast, by sorting each key's bits together with its index."""
    bits = (keys + np.float32(0)).view(np.int32)  # -0.0 becomes 0.0
    bits ^= (bits >> 31) & (2**31 - 1)  # negative floats descend with their bits
    bits[np.isnan(keys)] = 2**31 - 1
    packed = np.arange(len(keys), dtype=np.int64)
    packed.view(np.int32)[int(np.little_endian) :: 2] = bits
    packed.sort()
    packed &= 2**32 - 1
    return packed


def exchange(
    trainer: Trainer,
    visits: Mapping[int, Visits],
    corrections: Mapping[int, Mapping[int | None, float]],
) -> Tensor:
    """Bring the visits of all ranks to the host.

    A row has the batch number, index, bits of the loss, label, prediction and bits of the contributions. The padding of
    -1 reads as NaN.
    """
    device = trainer.strategy.root_device
    widths = [0 if x.contributions is None else x.contributions.shape[1] for x in visits.values()]
    rows = [
        [number, _CORRECTION, np.float32(x).view(np.int32), -1 if term is None else term, 0]
        for number, each in corrections.items()
        for term, x in each.items()
    ]
    size = len(rows) + sum(len(each.indices) for each in visits.values())
    longest, width = map(int, reduce_max(trainer, [size, max(widths, default=0)]))
    records = torch.full((longest, 5 + width), -1, dtype=torch.int64, device=device)
    if visits:
        indices, *columns, contributions = zip(*visits.values(), strict=True)
        numbers = np.repeat(list(visits), [len(each) for each in indices])
        known = torch.from_numpy(np.stack([numbers, np.concatenate(indices)], 1))
        losses, labels, predictions = (torch.cat(each).to(device) for each in columns)
        measured = torch.stack(
            [losses.float().view(torch.int32).long(), labels.long(), predictions], 1
        )
        records[: len(known), :5] = torch.cat([upload(known, device), measured], 1)
        # The contributions end for good at the first visit without them.
        num_complete = len(list(takewhile(lambda each: each == width, widths)))
        if width and num_complete:
            bits = torch.cat(contributions[:num_complete]).view(torch.int32)
            records[: len(bits), 5:] = bits.to(device)
    if rows:
        records[size - len(rows) : size, :5] = upload(torch.from_numpy(np.array(rows)), device)
    if not longest:
        return records.cpu()
    return gather(records, trainer.world_size).flatten(0, 1).cpu()
