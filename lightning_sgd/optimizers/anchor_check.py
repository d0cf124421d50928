"""Notice weights that are replaced within a stage, which a stale anchor would pull back."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd._tensors.devices import sample_about
from lightning_sgd.optimizers.versions import Version

NUM_TENSORS = 4
"""How many parameters are sampled."""
SAMPLE_SIZE = 64
"""About how many elements of each are sampled."""

# Smaller changes are taken for part of the algorithm, such as a projection or an average over ranks.
MIN_JUMP_TO_PROGRESS = 3
MIN_JUMP_TO_NORM = 0.1


class AnchorCheck:
    """Compares a few weights between steps. Waits for the device only after other code has written to them."""

    def __init__(self) -> None:
        self._samples: list[tuple[Tensor, Tensor, Tensor, Version]] = []
        self._was_written = False

    def after_step(self, params: Sequence[Tensor], anchors: Sequence[Tensor | None]) -> None:
        """Sample evenly spaced parameters among those that have an anchor and are not distributed tensors."""
        pairs = [
            (param, anchor)
            for param, anchor in zip(params, anchors, strict=False)
            if anchor is not None and type(param) in (Tensor, nn.Parameter)
        ]
        chosen = pairs[:: len(pairs) // (NUM_TENSORS + 1) + 1]
        self._samples = [(p, anchor, _sample(p).clone(), Version(p)) for p, anchor in chosen]

    def before_pull(self) -> None:
        """Warn if the weights have jumped much farther since the last step than the stage had moved them."""
        written = [
            torch.stack([_sample(param).to(last), _sample(anchor), last])
            for param, anchor, last, version in self._samples
            if not version.matches(param) and param.shape == anchor.shape
        ]
        # A write after every step is a constraint, and must not cost a wait each time.
        is_routine, self._was_written = self._was_written, bool(written)
        if is_routine or not written:
            return
        now, anchors, before = torch.cat([rows.cpu().double() for rows in written], dim=1)
        progress = before.dist(anchors)
        norm = before.norm()
        if now.dist(before) > max(MIN_JUMP_TO_PROGRESS * progress, MIN_JUMP_TO_NORM * norm):
            warn_at_user_line(
                "The weights were replaced within a stage, so trajectory regularization pulls them back towards their "
                "old values. Call `reset_stage()` after replacing weights."
            )


def _sample(tensor: Tensor) -> Tensor:
    return sample_about(tensor, SAMPLE_SIZE).real
