"""Scores of all samples, how old they are, and the tree from which samples are drawn."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

import numpy as np
import torch
from torch import Tensor

from lightning_sgd._capture.batch_rows import UNKNOWN
from lightning_sgd._inputs.validation import expect, expect_one_of, is_finite_at_least
from lightning_sgd.functional.sampling.priority_sampling import (
    decayed_scores,
    priority_values,
    rank_values,
    top_fraction,
)
from lightning_sgd.sampling.draw import Draw
from lightning_sgd.sampling.draw_numbers import DrawNumbers
from lightning_sgd.sampling.sum_tree import Floats, Indices, SumTree

if TYPE_CHECKING:
    from numpy.typing import NDArray

Order: TypeAlias = Literal["proportional", "rank", "top"]
Unseen: TypeAlias = Literal["mean", "max"]


class PriorityTable:
    """Turn scores into probabilities: by their size at once, or by their rank once per epoch.

    Args:
        num_samples: Size of the data set [N].
        order: ``proportional`` to (s + ε)^α; by ``rank``, as Loshchilov and Hutter; ``top``: those with the largest
            scores alone.
        uniform_mix: Fraction of draws that are uniform [λ].
        alpha: Exponent of the scores [α].
        offset: What is added to every score, in units of their mean [ε].
        half_life: Epochs in which a score that is not measured comes half of the way to the mean.
        unseen: What samples without a score get: the mean, or the largest.
        pressure: By ``rank``: how many times likelier the first is than the last [s_e].
        top: By ``top``: their share.
    """

    def __init__(
        self,
        num_samples: int,
        order: Order,
        uniform_mix: float,
        alpha: float,
        offset: float,
        half_life: float | None,
        unseen: Unseen,
        pressure: float,
        top: float,
    ) -> None:
        self.order = order
        self.uniform_mix = uniform_mix
        self.alpha = alpha
        self.offset = offset
        self.half_life = half_life
        self.unseen = unseen
        self.pressure = pressure
        self.top = top
        check_table_settings(order, uniform_mix, alpha, offset, half_life, unseen, pressure, top)
        self.num_samples = num_samples
        self.tree = SumTree(num_samples)
        # In NumPy, whose operations on short arrays take a fraction of the time of torch's.
        self._scores = torch.ones(num_samples).numpy()
        self._measured_at = np.full(num_samples, -1, dtype=np.int32)
        self._is_drawn = np.zeros(num_samples, dtype=np.bool_)
        self.num_updates = 0
        self._ordered = self.scores  # as of the last `rebuild`, where the order is by rank
        self._decayed_at = 0
        self._floor = 0.0
        self._fill = 0.0
        self._smallest = 0.0
        self.rebuild(1)

    @property
    def scores(self) -> Tensor:
        """The score of each sample; a view."""
        return torch.from_numpy(self._scores)

    @property
    def measured_at(self) -> Tensor:
        """The number of the update that entered each score, −1 for none; a view."""
        return torch.from_numpy(self._measured_at)

    @property
    def never_drawn(self) -> float:
        """The fraction of the samples that were never drawn."""
        return 1 - float(np.float32(np.count_nonzero(self._is_drawn) / self.num_samples))

    def forget(self) -> None:
        """Discard all scores."""
        self._scores.fill(1.0)
        self._measured_at.fill(-1)
        self._is_drawn.fill(False)
        self.rebuild(1)

    def rebuild(self, num_updates_per_epoch: int) -> None:
        """Let old scores decay, and enter them into the tree; once per epoch."""
        seen = self._measured_at >= 0
        known = torch.from_numpy(self._scores[seen])
        if len(known):
            if self.half_life is not None:
                since = np.maximum(self._measured_at[seen], self._decayed_at)
                ages = torch.from_numpy(self.num_updates - since) / num_updates_per_epoch
                known = decayed_scores(known, ages, self.half_life)
                self._scores[seen] = known.numpy()
            self._decayed_at = self.num_updates
        else:
            known = torch.ones(1)
        mean = float(known.mean(dtype=torch.float64))
        self._fill = mean if self.unseen == "mean" else float(known.max())
        self._floor = self.offset * mean
        # With the fill entered, because samples that are measured before the next call keep their place until then.
        is_proportional = self.order == "proportional"
        self._ordered = self.scores if is_proportional else self._filled(self.scores)
        self._enter()

    def draw(self, num: int, numbers: DrawNumbers, stratified: bool) -> Draw:
        """Draw a batch, in random order.

        Args:
            num: Number of draws.
            numbers: Source of randomness.
            stratified: Draw one sample from each of equal parts of the probability.
        """
        mix, total = self._mix_and_total()
        return self._drawn(*numbers.take(num, stratified, mix), mix, total)

    def draw_group(
        self, num_batches: int, num: int, numbers: DrawNumbers, stratified: bool
    ) -> list[Draw]:
        """Draw the same batches as ``num_batches`` calls of :meth:`draw`, with one search of the tree."""
        mix, total = self._mix_and_total()
        indices, positions, shares = zip(
            *(numbers.take(num, stratified, mix) for _ in range(num_batches)), strict=True
        )
        places = np.concatenate([each + k * num for k, each in enumerate(positions)])
        group = self._drawn(np.concatenate(indices), places, np.concatenate(shares), mix, total)
        parts = zip(group.indices.split(num), group.probabilities.split(num), strict=True)
        return [
            Draw(*part, group.smallest_probability, group.step, is_uniform=group.is_uniform)
            for part in parts
        ]

    def probabilities(self, indices: Tensor | None = None) -> Tensor:
        """Return the probabilities with which these samples, or all, would be drawn now, float64."""
        values = self.tree.weights if indices is None else self.tree.get(indices)
        return self._probabilities(values.numpy(), *self._mix_and_total())

    def update(self, indices: Tensor, scores: Tensor) -> int:
        """Enter scores; of a sample that comes twice the last one counts.

        Args:
            indices: Numbers of the samples.
            scores: Their scores; ``-inf`` keeps the old one; what else is not finite becomes the largest known one.

        Returns:
            The number of scores that were neither finite nor ``-inf``.
        """
        return self._update(indices.numpy(), scores.float().numpy())

    def update_drawn(self, draw: Draw, scores: Tensor) -> int:
        """Enter the scores of a batch as :meth:`update` does, and note that its samples were drawn."""
        at = draw.indices.numpy()
        new = scores.float().numpy()
        if draw.num_padded:
            at = at[: -draw.num_padded]
        self._is_drawn[at] = True
        return self._update(at, new[: len(at)])

    def ages(self, indices: Tensor) -> Tensor:
        """Return the updates since the scores were measured; all updates where that never happened."""
        return self.num_updates - self.measured_at[indices].clamp(min=0)

    def state_dict(self) -> dict[str, Any]:
        """Return the scores in single precision, as they are measured, and what else determines the tree."""
        state: dict[str, Any] = {
            "scores": self.scores.clone(),
            "measured_at": self.measured_at.clone(),
            "is_drawn": torch.from_numpy(self._is_drawn).clone(),
            "num_updates": self.num_updates,
            "decayed_at": self._decayed_at,
            "floor": self._floor,
            "fill": self._fill,
            "smallest": self._smallest,
        }
        if self.order != "proportional":
            state |= {"ordered": self._ordered.clone(), "pressure": self.pressure}
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state, with a bitwise identical tree."""
        expect(
            len(state["scores"]) == self.num_samples,
            "dataset",
            f"the one of the checkpoint, with {len(state['scores'])} samples",
            self.num_samples,
            "Use the same data, or start without `ckpt_path`.",
        )
        self._scores = state["scores"].numpy().copy()
        self._measured_at = state["measured_at"].numpy().copy()
        self._is_drawn = state["is_drawn"].numpy().copy()
        self.num_updates = state["num_updates"]
        self._decayed_at = state["decayed_at"]
        self._floor = state["floor"]
        self._fill = state["fill"]
        self._ordered = state.get("ordered", self.scores)
        self.pressure = state.get("pressure", self.pressure)
        self._enter()
        self._smallest = state["smallest"]

    def _update(self, at: Indices, new: NDArray[np.float32]) -> int:
        self.num_updates += 1
        num_bad = 0
        # `argmin` finds a NaN too, and takes a fraction of the time of `min` on a short array.
        if len(new) and not 0 < new.item(new.argmin()) <= new.item(new.argmax()) < math.inf:
            if not np.isfinite(new).all():
                is_known = new != UNKNOWN
                at, new = at[is_known], new[is_known]
                good = np.isfinite(new)
                num_bad = int(len(new) - good.sum())
                new = np.where(good, new, self._largest(new[good]))
            new = np.maximum(new, np.float32(0))
        self._scores[at] = new
        self._measured_at[at] = self.num_updates
        if len(new) and self.order == "proportional":
            values = new.astype(np.float64) + self._floor
            if self.alpha != 1.0:
                values = values**self.alpha
            self._smallest = min(self._smallest, values.item(values.argmin()))
            self.tree.set_array(at, values)
        return num_bad

    def _drawn(
        self, indices: Indices, positions: Indices, shares: Floats, mix: float, total: float
    ) -> Draw:
        smallest = mix / self.num_samples
        if mix < 1.0:
            indices[positions] = self.tree.find_array(shares * (total / (1 - mix)))
            smallest += self._smallest * (1 - mix) / total
        probabilities = self._probabilities(self.tree.get_array(indices), mix, total)
        is_uniform = mix == 1.0 or (self.order == "proportional" and self.alpha == 0.0)
        drawn = torch.from_numpy(indices)
        return Draw(drawn, probabilities, smallest, self.num_updates, is_uniform=is_uniform)

    def _mix_and_total(self) -> tuple[float, float]:
        total = self.tree.total
        return self.uniform_mix if total > 0 else 1.0, total

    def _probabilities(self, values: Floats, mix: float, total: float) -> Tensor:
        if mix == 1.0:
            return torch.from_numpy(np.full(len(values), 1 / self.num_samples))
        return torch.from_numpy(values * ((1 - mix) / total) + mix / self.num_samples)

    def _filled(self, scores: Tensor) -> Tensor:
        return torch.from_numpy(np.where(self._measured_at >= 0, scores.numpy(), self._fill))

    def _enter(self) -> None:
        scores = self._filled(self._ordered)
        if self.order == "proportional":
            values = priority_values(scores, self._floor, self.alpha)
        elif self.order == "rank":
            values = rank_values(scores, self.pressure)
        else:
            values = top_fraction(scores, self.top)
        self._smallest = float(values.numpy().min())
        self.tree.rebuild(values)

    def _largest(self, scores: NDArray[np.float32]) -> np.float32:
        known = self._scores[self._measured_at >= 0]
        return np.concatenate([known, scores]).max(initial=0.0) or np.float32(1.0)


def check_table_settings(
    order: Order,
    uniform_mix: float,
    alpha: float,
    offset: float,
    half_life: float | None,
    unseen: Unseen,
    pressure: float,
    top: float,
) -> None:
    """Reject settings of :class:`PriorityTable` that are out of range."""
    expect_one_of(order, Order, "order")
    expect_one_of(unseen, Unseen, "unseen")
    remedy = "Omit it for the default; with beta=1, take 0.5 or more."
    expect(0 <= uniform_mix <= 1, "uniform_mix", "in [0, 1]", uniform_mix, remedy)
    for name, value in (("alpha", alpha), ("offset", offset)):
        expect(
            is_finite_at_least(value, 0), name, "a number ≥ 0", value, "Omit it for the default."
        )
    expect(
        half_life is None or half_life > 0,
        "half_life",
        "a positive number of epochs",
        half_life,
        "`null` switches the decay off.",
    )
    expect(pressure >= 1, "pressure", "at least 1", pressure, "100 is usual.")
    expect(0 < top <= 1, "top", "in (0, 1]", top, "It is a fraction of the samples.")
