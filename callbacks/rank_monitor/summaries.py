"""Sample the rows that enter layers in training steps, and summarize them as rank, variation and dead units."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from math import inf, isnan, nan
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lightning_sgd._tensors.batches import tensors_in
from lightning_sgd._tensors.devices import upload
from lightning_sgd.callbacks.rank_monitor.feature_hooks import Call
from lightning_sgd.callbacks.rank_monitor.layers import Layer
from lightning_sgd.functional.spectra.features import choose_rows, rank_and_variation

MAX_ROWS = 256
"""Rows in the sample of a layer."""
MIN_ROWS = 32
"""Fewer rows do not show whether a unit is dead."""
COLLAPSED = 1e-6
"""The variation below which features have collapsed."""
COLLAPSED_IN_BFLOAT16 = 1e-5
"""Rounding to bfloat16 in any layer makes collapsed features differ."""
ROUNDING = 1e-12
"""The variation of copies of one row."""
MARGIN = 100
"""The factor by which a variation must differ from a limit, or from an earlier value, to be clearly different."""


class Origin(IntEnum):
    """Whether an input depends on trainable weights; checkpoints hold the numbers."""

    DATA = 0
    UNKNOWN = 1  # without gradient mode, as in a reentrant checkpoint
    LEARNED = 2

    @classmethod
    def of(cls, x: Tensor) -> Origin:
        """Return the origin of a tensor that a layer is being called with."""
        if x.requires_grad:
            return cls.LEARNED
        return cls.DATA if torch.is_grad_enabled() else cls.UNKNOWN


class Features(NamedTuple):
    """One measurement of a layer's input, as a row of a table; NaN stands for unknown.

    Attributes:
        feature_rank: RankMe of the sampled rows.
        feature_variation: The fraction of their squared norm that varies between them.
        dead_fraction: The fraction of the units that are zero in all rows.
        max_rank: The largest rank that the sampled rows can have.
        origin: An :class:`Origin`.
        order: The place of the layer in the forward pass.
        first_variation: The first ``feature_variation`` of the run.
        since: The step since which the layer is known to be dead.
        is_dead: 1 if all units were zero when that could last be told, else 0.
    """

    feature_rank: float = nan
    feature_variation: float = nan
    dead_fraction: float = nan
    max_rank: float = nan
    origin: float = Origin.DATA
    order: float = nan
    first_variation: float = nan
    since: float = nan
    is_dead: float = 0.0

    @property
    def is_known_dead(self) -> bool:
        """Whether the layer gets a warning."""
        return bool(self.is_dead) and not isnan(self.since)


@dataclass(slots=True)
class Inputs:
    """What entered a layer in one batch: ``rows`` are a sample, and ``extremes`` are those of each call, by unit."""

    origin: Origin = Origin.DATA
    num_rows: int = 0
    rows: list[Tensor] = field(default_factory=list)
    extremes: list[Tensor] = field(default_factory=list)

    @property
    def is_zero(self) -> bool:
        """Whether all features were zero."""
        return not torch.cat(self.extremes).any()


class RowPicker:
    """Choose rows of the features of one batch, without its padding."""

    def __init__(self, batch: Any) -> None:
        masks = (x for place, x in tensors_in(batch).items() if place[-1:] == ("attention_mask",))
        self._mask = next(masks, None)
        self._places: dict[object, tuple[Tensor, ...]] = {}  # most layers have the same rows

    def note_padding(self, call: Call) -> None:
        """Take the mask of an attention layer, if it has one."""
        if isinstance(padding := call.kwargs.get("key_padding_mask"), Tensor):
            is_batch_first = getattr(call.layer.module, "batch_first", True)
            self._mask = (padding if is_batch_first else padding.t()) == 0
            self._places.clear()

    def pick(self, x: Tensor, limit: int) -> Tensor:
        """Return at most ``limit`` rows, without the padding if a mask fits them."""
        shape = x.shape[:-1]
        key = shape, limit, x.device
        if key not in self._places:
            if self._mask is not None and shape in (self._mask.shape, (self._mask.numel(),)):
                tokens = self._mask.flatten().cpu().nonzero()[:, 0]
                index = tokens[choose_rows(len(tokens), limit)]
            else:
                index = choose_rows(shape.numel(), limit)
            places = torch.stack(torch.unravel_index(index, shape))
            self._places[key] = upload(places, x.device).unbind()
        return x[self._places[key]]


class RowSampler:
    """Copy rows of the inputs of ``layers`` to the host, as many per layer as ``limits`` gives for its name.

    Attributes:
        inputs: By layer, in the order of the first calls. Wait for the device before reading them.
    """

    def __init__(
        self, layers: Mapping[str, Layer], limits: Mapping[str, int], picker: RowPicker
    ) -> None:
        self.layers = layers
        self.inputs: dict[str, Inputs] = defaultdict(Inputs)
        self._limits = limits
        self._picker = picker

    def read(self, call: Call) -> None:
        """Add a call of a layer."""
        self._picker.note_padding(call)
        x = call.features
        row_dims = tuple(range(x.ndim - 1))

        inputs = self.inputs[call.name]
        inputs.origin = max(inputs.origin, Origin.of(call.input))
        inputs.num_rows += x.shape[:-1].numel()
        inputs.extremes.append(download(torch.stack([x.amin(row_dims), x.amax(row_dims)])))

        limit = self._limits[call.name]
        has_room = sum(map(len, inputs.rows)) < limit
        if limit and (has_room or is_sampled_call(len(inputs.extremes))):
            inputs.rows.append(download(self._picker.pick(x, limit)))


@dataclass(slots=True)
class Summary:
    """A layer's input in successive batches. Rank and variation are those of one batch, since the weights change.

    Attributes:
        live: Whether each unit was nonzero in any row.
        origin: An :class:`Origin`.
        order: The place of the layer in the forward pass.
        limit: The variation below which these features have collapsed.
        num_rows: The number of rows in all batches.
        relative_range: The largest range of a unit over the largest feature; infinite if a feature is not finite.
    """

    live: Tensor | bool = False
    origin: int = Origin.DATA.value
    order: float = nan
    limit: float = COLLAPSED
    num_rows: int = 0
    relative_range: float = 0.0
    rank: float = nan
    variation: float = nan
    max_rank: float = nan

    @property
    def dead_fraction(self) -> float:
        """The fraction of the units that were zero in all rows; NaN if the rows are few or not finite."""
        if self.num_rows < MIN_ROWS or self.relative_range == inf:
            return nan
        return 1 - float(torch.as_tensor(self.live).double().mean())

    def add(self, inputs: Inputs, order: int, max_rows: int, limit: float) -> None:
        """Add a batch."""
        self.origin = max(self.origin, inputs.origin.value)
        self.order = order
        self.limit = limit
        self.num_rows += inputs.num_rows

        low, high = torch.cat(inputs.extremes).double().aminmax(dim=0)
        peak = torch.maximum(-low, high)
        self.live = (peak != 0) | self.live
        relative_range = float((high - low).max() / peak.max().clamp_min(1e-300))
        if isnan(relative_range):
            relative_range = inf
        self.relative_range = max(self.relative_range, relative_range)

        if sum(map(len, inputs.rows)) > 1:
            rows = torch.cat(inputs.rows)
            if len(rows) > max_rows:
                rows = rows[choose_rows(len(rows), max_rows)]
            self.rank, self.variation = rank_and_variation(rows)
            self.max_rank = min(rows.shape)

    def after(self, before: Features) -> Features:
        """Return the measurement that follows ``before``, still with its verdict."""
        is_first = isnan(before.first_variation)
        return before._replace(
            feature_rank=self.rank,
            feature_variation=self.variation,
            dead_fraction=self.dead_fraction,
            max_rank=self.max_rank,
            origin=self.origin,
            order=self.order,
            first_variation=self.variation if is_first else before.first_variation,
        )


def collapse_limit(has_bfloat16: bool) -> float:
    """Return the variation below which the features of a batch have collapsed."""
    return COLLAPSED_IN_BFLOAT16 if has_bfloat16 else COLLAPSED


def is_sampled_call(number: int) -> bool:
    """Return whether to sample this call of a layer; of many, as in a recurrent loop, only 1, 2, 4, 8 and so on."""
    return number.bit_count() == 1


def download(x: Tensor) -> Tensor:
    """Copy a tensor to the host. Wait for a CUDA device before reading the copy."""
    return x.to("cpu", non_blocking=x.device.type == "cuda")
