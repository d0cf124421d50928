"""Blocks of parameters that share a Hessian approximation. Cross-rank sums are batched over all blocks.

So are reads from the device: a step waits for it once, to learn which gradients are finite, and twice more if it adds a
curvature pair.
"""

from __future__ import annotations

import math
from statistics import fmean
from typing import Any, NamedTuple, TypeAlias, TypedDict

import torch
from torch import Tensor

from lightning_sgd._tensors.devices import to_host
from lightning_sgd.functional.optim.ml_bfgs import (
    Damping,
    InverseHessian,
    add_rows_,
    column_chunks,
    grown_scale,
    invert_hessian,
    is_representable,
    multiply_rows,
    push_row_,
)
from lightning_sgd.optimizers.ml_bfgs.history import Slice, States, add_up, squared_length

Group: TypeAlias = dict[str, Any]


class PairRecord(TypedDict):
    """Statistics of a block's curvature pairs, saved in checkpoints.

    Curvatures are in units of ``scale``; 0.0 stands for none yet.
    """

    scale: float
    """Largest recent curvature, for ``curvature_scale='auto'``."""
    measured: float
    """Curvature of the last pair [μ]."""
    damped: float
    """The same after damping; 0.0 if the pair was left out."""
    num_pairs: int
    """Pairs that were measured."""
    num_negative: int
    """Those of them with negative curvature."""
    num_skipped: int
    """Those that did not enter the history."""


class CurvatureStats(NamedTuple):
    """Curvature statistics over all blocks of an optimizer.

    Attributes:
        measured: Mean curvature of the last pairs [μ], in units of ``curvature_scale``; NaN before the first.
        damped: Mean curvature after damping, over the last pairs that entered the history.
        num_negative: Number of pairs with negative curvature.
        num_skipped: Number of pairs that did not enter the history.
        norm_ratio: Norm of the last update direction divided by the gradient norm.
        cosine: Cosine similarity between that direction and the gradient.
    """

    measured: float
    damped: float
    num_pairs: int
    num_negative: int
    num_skipped: int
    norm_ratio: float
    cosine: float


def new_record() -> PairRecord:
    """Return the record of a block without pairs."""
    return PairRecord(
        scale=0.0, measured=0.0, damped=0.0, num_pairs=0, num_negative=0, num_skipped=0
    )


class Block:
    """Parameters that share a Hessian, and their gradient, which becomes a direction."""

    def __init__(self, parts: list[Slice], group: Group, record: PairRecord) -> None:
        self.parts = parts
        self.group = group
        self.record = record
        self.hessian: InverseHessian | None = None
        # A loaded history may have pairs.
        self.is_stale = group["num_steps"] > 2 * group["curvature_every_n_steps"]
        self.gradient_square = torch.zeros(())
        self.product = self.gradient_square

    @property
    def has_history(self) -> bool:
        """Whether it may have pairs; parameters that belong to no block have none."""
        return any(len(part.pairs) for part in self.parts)

    @property
    def is_due(self) -> bool:
        """Whether a pair ends with this step."""
        return bool(self.group["num_steps"] % self.group["curvature_every_n_steps"] == 0)

    @property
    def is_reference(self) -> bool:
        """Whether to follow the authors' reference implementation."""
        return bool(self.group["variant"] == "reference")

    @property
    def scale(self) -> float:
        """The unit of curvature."""
        scale = self.group["curvature_scale"]
        return self.record["scale"] if scale == "auto" else float(scale)

    def read_gradient(self) -> None:
        """Copy the gradient, with the decay that belongs to it."""
        for part in self.parts:
            part.read_gradients(maximize=self.group["maximize"])
            if not self.is_reference:
                part.add_decay(self.group["weight_decay"])

    def average(self, states: States) -> None:
        """Update the moving averages of the weights and gradients."""
        beta = self.group["beta"]
        for part in self.parts:
            counts = [0 if p.grad is None else states[p]["step"] for p in part.params]
            if self.is_reference:
                # The authors decay the gradient where the weights are meant.
                part.accumulate(beta, counts, 1 + self.group["weight_decay"])
            else:
                part.average(beta, counts)

    def begin_pair(self) -> None:
        """Start the next pair from the current averages."""
        for part in self.parts:
            part.averages[2:].copy_(part.averages[:2])
            if self.is_reference:
                part.averages[1].copy_(part.vector).mul_(1 + self.group["weight_decay"])

    def stretch(self, factor: Tensor) -> None:
        """Multiply the direction by a number."""
        self.product = self.product * factor.to(self.product)
        for part in self.parts:
            part.vector.mul_(factor.to(part.vector))

    def choose_weight(
        self, step_square: float, product: float, change_square: float, num_moved: float
    ) -> float | None:
        """Record a pair, and return the weight of its measured change, or ``None`` to skip it.

        Args:
            step_square: sᵀs.
            product: sᵀy.
            change_square: yᵀy.
            num_moved: Number of nonzero elements of s.
        """
        group = self.group
        record = self.record
        part = self.parts[0]

        def fits(square: float) -> bool:
            dtypes = part.vector.dtype, part.pairs.dtype
            return all(is_representable(square, num_moved, dtype) for dtype in dtypes)

        # Without a measurement the scale must not decay: directions may be as long as its inverse.
        if fits(step_square) and fits(change_square):
            record["scale"] = grown_scale(record["scale"], step_square, change_square)
        unit = self.scale * step_square
        measured = product / unit if fits(step_square) and unit else math.nan
        record["num_pairs"] += 1
        record["num_negative"] += measured < 0
        record["damped"] = 0.0
        if math.isfinite(measured):
            record["measured"] = measured
            damping = Damping(1 - group["damping"], group["sigma_low"], group["sigma_high"])
            weight = damping.choose_weight(measured)
            damped = weight * measured + 1 - weight
            shift = (1 - weight) * self.scale
            square = weight**2 * change_square + shift * (
                2 * weight * product + shift * step_square
            )
            if damped > group["min_curvature"] and fits(square):
                record["damped"] = damped
                return weight
        record["num_skipped"] += 1
        return None

    def skip_pair(self) -> None:
        """Count a pair that could not be measured, because the gradient is not finite."""
        self.record["num_pairs"] += 1
        self.record["num_skipped"] += 1


def learn(blocks: list[Block], states: States) -> None:
    """Update each block's moving averages, and add a curvature pair if one is due."""
    squares = add_up([block.parts for block in blocks], squared_length)
    finite = []
    # Tensors without content cannot be asked.
    known = to_host([torch.zeros(()) if square.is_meta else square for square in squares])
    for block, square, value in zip(blocks, squares, known, strict=True):
        block.gradient_square = square
        # What is not finite would stay in the history for good.
        if block.has_history and math.isfinite(value):
            finite.append(block)
    for block in finite:
        block.average(states)
    for block in blocks:
        if block.is_due and block.has_history and block not in finite:
            block.skip_pair()
    due = [block for block in finite if block.is_due]
    # The first time there is nothing yet from which a change could be measured.
    add_pairs([b for b in due if b.group["num_steps"] > b.group["curvature_every_n_steps"]])
    for block in due:
        block.begin_pair()
    renew_hessians(blocks)


def add_pairs(blocks: list[Block]) -> None:
    """Add a curvature pair to each block from the change in its averages since the last pair."""
    pairs = {part: _difference(block, part) for block in blocks for part in block.parts}
    sums = add_up([block.parts for block in blocks], lambda part: _measure(pairs[part]))
    for block, measurements in zip(blocks, to_host(sums), strict=True):
        weight = block.choose_weight(*measurements.tolist())
        if weight is None:
            continue
        for part in block.parts:
            step, change = pairs[part]
            change.mul_(weight).add_(step, alpha=(1 - weight) * block.scale)
            for rows, row in zip(part.pairs.chunk(2), (step, change), strict=True):
                push_row_(rows, row)
        block.is_stale = True


def _measure(pair: Tensor) -> Tensor:
    """Return sᵀs, sᵀy, yᵀy and the number of nonzero elements of s."""
    products = multiply_rows(pair, pair)
    # Counting makes a mask.
    counts = [step.count_nonzero() for _, step in column_chunks(pair, pair[0], copies=True)]
    return torch.stack([*products[0], products[1, 1], torch.stack(counts).sum().to(products)])


def _difference(block: Block, part: Slice) -> Tensor:
    """Return the step and the change of the gradient, of shape (2, n).

    They overwrite the averages of the last pair, which :meth:`Block.begin_pair` replaces next.
    """
    pair = torch.sub(part.averages[:2], part.averages[2:], out=part.averages[2:])
    momentum = block.group["pair_momentum"]
    if momentum and block.hessian is not None:
        num_pairs = len(part.pairs) // 2
        last = part.pairs[num_pairs - 1 :: num_pairs]
        for new, old in column_chunks(pair, last, copies=last.dtype != pair.dtype):
            new.lerp_(old.to(pair.dtype), momentum)
    return pair


def renew_hessians(blocks: list[Block]) -> None:
    """Compute the inverse Hessian of each block whose history has changed."""
    stale = [block for block in blocks if block.is_stale]
    sums = add_up(
        [block.parts for block in stale],
        lambda part: multiply_rows(part.pairs, part.pairs[len(part.pairs) // 2 :]),
    )
    for block, products in zip(stale, to_host(sums), strict=True):
        # On the host, where numbers are compared.
        hessian = invert_hessian(products)
        block.hessian = None if hessian is None else hessian.to(block.parts[0].vector.device)
        block.is_stale = False


def turn(blocks: list[Block]) -> None:
    """Multiply the gradient of each block by its inverse Hessian, where it has one."""
    for block in blocks:
        block.product = block.gradient_square
        if block.is_reference:
            for part in block.parts:
                part.add_decay(block.group["weight_decay"])
    ready = [(block, block.hessian) for block in blocks if block.hessian is not None]
    sums = add_up(
        [block.parts for block, _ in ready],
        lambda part: multiply_rows(part.pairs, part.vector[None]).flatten(),
    )
    for (block, hessian), products in zip(ready, sums, strict=True):
        coefficients = hessian.coefficients(products)
        block.product = hessian.gamma * block.gradient_square + coefficients @ products
        for part in block.parts:
            own = coefficients.to(part.vector.device)
            add_rows_(part.vector, part.pairs, own, scale=hessian.gamma)
            part.clear_absent()


def shorten(blocks: list[Block]) -> None:
    """Limit the length of the direction of each block, which pairs of negative curvature can make very long."""
    limited = [
        (block, block.group["max_norm_ratio"] / block.scale)
        for block in blocks
        if block.hessian is not None and block.group["max_norm_ratio"] is not None
    ]
    lengths = add_up([block.parts for block, _ in limited], squared_length)
    for (block, ratio), square in zip(limited, lengths, strict=True):
        longest = ratio**2 * block.gradient_square
        # A length that is not a number is not hidden. An accelerator multiplies by 1 instead of being waited for.
        is_long = square > longest
        if not is_long.is_cpu or is_long:
            block.stretch(torch.where(is_long, (longest / square).sqrt(), 1.0))


def rescale(blocks: list[Block]) -> None:
    """Rescale a group's directions jointly to unit norm or to the gradient norm, if requested."""
    if not blocks:
        return
    group = blocks[0].group
    goal = "unit" if blocks[0].is_reference else group["direction_norm"]
    if goal is None or all(block.hessian is None for block in blocks):
        return
    lengths = add_up([block.parts for block in blocks], squared_length)
    square = torch.stack([length.to(lengths[0].device) for length in lengths]).sum()
    if goal == "graft":
        gradients = [block.gradient_square.to(square.device) for block in blocks]
        square = square / torch.stack(gradients).sum()
    # Without any gradient there is nothing to stretch.
    factor = torch.where(square > 0, square.rsqrt(), 1.0)
    for block in blocks:
        block.stretch(factor)


def describe(blocks: list[Block]) -> CurvatureStats:
    """Summarise pairs and directions of blocks, after a step."""
    records = [block.record for block in blocks]
    measured = [record["measured"] for record in records if record["num_pairs"]]
    damped = [record["damped"] for record in records if record["damped"]]
    lengths = add_up([block.parts for block in blocks], squared_length)
    values = to_host(
        [
            value
            for block, length in zip(blocks, lengths, strict=True)
            for value in (length, block.gradient_square, block.product)
        ]
    )
    direction, gradient, product = (sum(map(float, values[first::3])) for first in range(3))
    norm_ratio = math.nan
    cosine = math.nan
    if direction > 0 and gradient > 0:
        norm_ratio = math.sqrt(direction / gradient)
        cosine = product / math.sqrt(direction) / math.sqrt(gradient)
    return CurvatureStats(
        measured=fmean(measured) if measured else math.nan,
        damped=fmean(damped) if damped else math.nan,
        num_pairs=sum(record["num_pairs"] for record in records),
        num_negative=sum(record["num_negative"] for record in records),
        num_skipped=sum(record["num_skipped"] for record in records),
        norm_ratio=norm_ratio,
        cosine=cosine,
    )
