"""A cache of the frozen learners' outputs on the training data, computed once per stage."""

from __future__ import annotations

from typing import Any, cast

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader

from lightning_sgd._run.random_states import random_states_kept
from lightning_sgd._tensors.samples import worker_settings
from lightning_sgd.models.grownet.batches import read_batch
from lightning_sgd.models.grownet.ensemble import Ensemble
from lightning_sgd.models.grownet.plan import StagePlan

MAX_VALUES = 2**25
"""Maximum number of cached input values (128 MiB in float32). Larger datasets are computed per batch."""
CHUNK = 4096
LARGE_BATCH = 512
"""Batch size from which the cost per row is close to that of a chunk."""


class FrozenScores:
    """Cached scores and features of the frozen learners, looked up by row content.

    Batches carry no row indices, but equal rows have equal scores. An unknown row, for example after random
    augmentation, is a cache miss. Rows are computed in a fixed order, so a resumed run is bitwise identical.

    Args:
        inputs: All rows, shape (n, d).
    """

    def __init__(self, inputs: Tensor) -> None:
        self.inputs = inputs
        self.places = {key: place for place, key in enumerate(_keys(inputs))}
        self.num_learners = 0
        self.scores = torch.empty(0)
        self.features = self.scores

    def forget(self) -> None:
        """Invalidate the cache after the learners have changed."""
        self.num_learners = 0

    def look_up(
        self, ensemble: Ensemble, num_learners: int, x: Tensor
    ) -> tuple[Tensor, Tensor] | None:
        """Return scores and features of the rows of a batch, or ``None`` if one of them is not known."""
        places = list(map(self.places.get, _keys(x)))
        if None in places:
            return None
        if self.num_learners != num_learners:
            self._compute(ensemble, num_learners)
        rows = torch.from_numpy(np.array(places))
        return self.scores.index_select(0, rows), self.features.index_select(0, rows)

    def _compute(self, ensemble: Ensemble, num_learners: int) -> None:
        """Add the learners that are missing, all of them after a corrective step."""
        first = self.num_learners if self.num_learners < num_learners else 0
        parts = []
        for start in range(0, len(self.inputs), CHUNK):
            rows = slice(start, start + CHUNK)
            x = self.inputs[rows]
            scores = self.scores[rows] if first else ensemble.initial_score.expand(len(x), -1)
            features = self.features[rows] if first else None
            for number in range(first, num_learners):
                scores, features = ensemble.add(number, x, scores, features)
            parts.append((scores, features))
        self.scores = torch.cat([scores for scores, _ in parts])
        self.features = torch.cat([features for _, features in parts if features is not None])
        self.num_learners = num_learners


def is_worth_keeping(plan: StagePlan, loader: Any) -> bool:
    """Tell whether a loader has fixed rows, whose scores are used again or are faster to compute in chunks."""
    batch_size = getattr(loader, "batch_size", None)
    is_always_corrected = plan.correct_every_n_learners == 1 and plan.num_corrective_epochs > 0
    is_used_again = plan.num_learner_epochs > 1 or not is_always_corrected
    return batch_size is not None and (is_used_again or batch_size < LARGE_BATCH)


def read_inputs(loader: Any, device: torch.device) -> Tensor | None:
    """Read the inputs of all training data, or return ``None`` if they are too large."""
    parts = []
    num_values = 0
    workers = worker_settings(loader)
    with random_states_kept([device]):
        for batch in DataLoader(loader.dataset, CHUNK, collate_fn=loader.collate_fn, **workers):
            parts.append(read_batch(batch).features)
            num_values += parts[-1].numel()
            if num_values > MAX_VALUES:
                break
    return torch.cat(parts) if num_values <= MAX_VALUES else None


def _keys(x: Tensor) -> list[bytes]:
    """Return the bytes of each row."""
    rows = x.detach().flatten(1).contiguous().view(torch.uint8).numpy()
    return cast("list[bytes]", rows.view(np.dtype((np.void, rows.shape[1]))).ravel().tolist())
