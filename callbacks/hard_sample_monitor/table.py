"""The mean loss of every sample, equal on all ranks."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import torch
from lightning.pytorch import Trainer
from torch import Tensor
from torch.nn import functional

from lightning_sgd._capture.batch_rows import UNKNOWN
from lightning_sgd._tensors.devices import upload
from lightning_sgd._tensors.distributed import gather, reduce_max
from lightning_sgd.callbacks.hard_sample_monitor.capture import Visits

if TYPE_CHECKING:
    from numpy.typing import NDArray

_CORRECTION = -2
"""In place of an index: the record has a factor for all losses before its batch."""


@dataclass(slots=True)
class SampleTable:
    """16 bytes per sample, on the host.

    Attributes:
        sums: Of each sample's finite losses.
        counts: Their number.
        labels: At the last visit; -1 if there is none.
        predictions: The same for the predicted class.
        num_relabeled: Visits at which a sample had another label than before.
        num_not_finite: Visits that were left out for their loss.
    """

    sums: Tensor
    counts: Tensor
    labels: Tensor
    predictions: Tensor
    num_relabeled: int = 0
    num_not_finite: int = 0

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

    def ranking(self, limit: int | None = None) -> Tensor:
        """Return the indices by descending score, those without one last; with a limit, only those with one."""
        keys = self.scores.neg_().numpy()  # NumPy sorts NaN last
        if limit is None:
            return torch.from_numpy(_stable_order(keys))
        limit = min(limit, int(self.counts.count_nonzero()))
        if not limit:
            return torch.zeros(0, dtype=torch.int64)
        (candidates,) = np.nonzero(keys <= np.partition(keys, limit - 1)[limit - 1])
        return torch.from_numpy(candidates[keys[candidates].argsort(kind="stable")[:limit]])

    def update(self, records: Tensor, world_size: int = 1) -> int:
        """Enter :func:`exchange`'s records. The result does not depend on how they are split among calls.

        Returns:
            The number of earlier visits that had to be discarded.
        """
        rows, num_discarded = records.numpy(), 0
        corrections = rows[rows[:, 1] == _CORRECTION]
        for number in np.unique(corrections[:, 0]):
            self._enter(rows[rows[:, 0] < number])
            rows = rows[rows[:, 0] >= number]
            found = corrections[corrections[:, 0] == number, 2].astype(np.int32).view(np.float32)
            if len(found) == world_size and np.allclose(found, found[0]):
                self.sums *= float(found[0])
            else:  # the sums mix the losses of all ranks
                num_discarded += int(self.counts.sum())
                self.sums.zero_()
                self.counts.zero_()
        self._enter(rows)
        return num_discarded

    def _enter(self, rows: NDArray[np.int64]) -> None:
        rows = rows[(rows[:, 1] >= 0) & (rows[:, 1] < len(self.sums))]
        rows = rows[rows[:, 0].argsort(kind="stable")]
        losses = rows[:, 2].astype(np.int32).view(np.float32)
        is_finite = np.isfinite(losses)
        self.num_not_finite += int((~is_finite & (losses != UNKNOWN)).sum())
        _, indices, _, labels, predictions = rows[is_finite].T
        # In NumPy, which adds repeated indices in order, and assigns the last of them.
        np.add.at(self.sums.numpy(), indices, losses[is_finite])
        np.add.at(self.counts.numpy(), indices, np.int32(1))
        order = indices.argsort(kind="stable")
        grouped, now = indices[order], labels[order]
        is_repeat = np.diff(grouped, prepend=-1) == 0
        before = np.where(is_repeat, np.roll(now, 1), self.labels.numpy()[grouped])
        self.num_relabeled += int(((before != now) & (before >= 0) & (now >= 0)).sum())
        self.labels.numpy()[indices], self.predictions.numpy()[indices] = labels, predictions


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
    trainer: Trainer, visits: Mapping[int, Visits], corrections: Mapping[int, float]
) -> Tensor:
    """Bring the visits of all ranks to the host, as rows of batch number, index, loss bits, label and prediction."""
    device = trainer.strategy.root_device
    records = torch.zeros(0, 5, dtype=torch.int64, device=device)
    if visits:
        indices, *columns = zip(*visits.values(), strict=True)
        numbers = np.repeat(list(visits), [len(each) for each in indices])
        known = torch.from_numpy(np.stack([numbers, np.concatenate(indices)], 1))
        losses, labels, predictions = (torch.cat(each).to(device) for each in columns)
        measured = torch.stack(
            [losses.float().view(torch.int32).long(), labels.long(), predictions], 1
        )
        records = torch.cat([upload(known, device), measured], 1)
    if corrections:
        rows = [
            [k, _CORRECTION, np.float32(x).view(np.int32), 0, 0] for k, x in corrections.items()
        ]
        records = torch.cat([records, upload(torch.from_numpy(np.array(rows)).long(), device)])
    (longest,) = reduce_max(trainer, [len(records)])
    padded = functional.pad(records, (0, 0, 0, int(longest) - len(records)), value=-1)
    return gather(padded, trainer.world_size).flatten(0, 1).cpu() if longest else records.cpu()
