"""A robust rule over ranks that hold one shard of the columns each.

Each optimizer step, before unscaling and clipping, does this:

1. Every rank sends shard i of its gradient to rank i. Missing gradients count as zero.
2. Norms and inner products are summed across ranks in float64. All ranks update the workers' records, drop the same
   gradients and derive the same weights.
3. Rank i aggregates its shard and sends it to all.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor

from lightning_sgd._inputs.validation import expect
from lightning_sgd._tensors.devices import to_host
from lightning_sgd.aggregation import Aggregator
from lightning_sgd.functional.distributed.flat_gradients import FlatGradients
from lightning_sgd.functional.distributed.lr_compensation import sample_stride
from lightning_sgd.functional.robust.records import SAMPLE_SIZE, WorkerRecords
from lightning_sgd.functional.robust.stacked_rows import (
    BLOCK,
    Rows,
    all_finite,
    column_blocks,
    combine,
    is_central,
    largest_norm,
    median_row,
    queue_gram,
    row_gram,
    squared_row_norms,
    where_double_is,
)
from lightning_sgd.strategies._comm.all_to_all import AllToAll
from lightning_sgd.strategies._comm.collectives import Purpose
from lightning_sgd.strategies.byzantine.rule_choice import RuleChoice


@dataclass(frozen=True)
class StepReport:
    """The result of a rule for the rows of all workers in one step.

    Attributes:
        step: Optimizer steps before it; ``None`` if there was none.
        num_workers: Number of rows [N].
        weights: Fraction of each worker in the result, of shape (N,); ``None`` for rules that end with coordinates.
        dropped: Workers whose rows were not finite, or far too long.
        absent: Workers without a gradient.
        top_eigenvalue: Largest eigenvalue of the weighted covariance, with the spectral filter only.
        distances: Distance of each row from the result, of shape (N,), if requested.
        faulty: Workers whose rows were not finite, or too large for inner products.
        norms: Norm of each row.
        huge: Workers whose record has found a new gradient too large.
        biased: Workers whose record shows a bias.
    """

    step: int | None = None
    num_workers: int = 0
    weights: Tensor | None = None
    dropped: tuple[int, ...] = ()
    absent: tuple[int, ...] = ()
    top_eigenvalue: float | None = None
    distances: Tensor | None = None
    faulty: tuple[int, ...] = ()
    norms: Sequence[float] = ()
    huge: tuple[int, ...] = ()
    biased: tuple[int, ...] = ()

    @property
    def is_mostly_finite(self) -> bool:
        """Whether at least half of the gradients were usable."""
        return 2 * len(self.faulty) <= self.num_workers - len(self.absent)


@dataclass(frozen=True)
class MixingPlan:
    """The decision how the columns of one step are combined; the same on all ranks.

    Attributes:
        kept: Indices of the rows that are combined.
        num_byzantine: Number of these that may be faulty.
        matrix: Matrix by which they are multiplied first, if any.
    """

    kept: Sequence[int]
    num_byzantine: int
    matrix: Tensor | None


@dataclass
class NoResult:
    """The reason why the rows of a step cannot be combined.

    Attributes:
        faulty: Workers whose rows are not finite.
    """

    faulty: Sequence[int]
    reason: str


@dataclass
class ShardedRule:
    """Makes the same decision on all ranks, from norms and inner products summed over the ranks.

    Norms and inner products are summed in one exchange. Each rank first subtracts from its columns the row whose norm
    there is the median, or one about as central, which does not change distances. A row that is not finite then affects
    only its own inner products, which are left out once all ranks know of it.

    Args:
        drops_more: Whether rows that are not finite are dropped also if there are more than the rule expects.
        choice: If given, it replaces the rule whenever the number of workers with a gradient changes.
        uses_records: Whether the result is the mean of the workers whose record is ordinary. Any rule keeps records.
    """

    rule: Aggregator
    drops_more: bool = True
    report: StepReport = field(default_factory=StepReport)
    previous: Tensor | None = None  # the last result, of all shards, for rules that start from it
    choice: RuleChoice | None = None
    uses_records: bool = False
    records: WorkerRecords = field(default_factory=WorkerRecords)
    _num_workers: int | None = None  # for which the choice has made the rule

    def decide(
        self,
        columns: Tensor,
        absent: Sequence[int],
        previous: Tensor | None,
        exchange: AllToAll | None,
        step: int,
        may_overflow: Collection[int] = (),
    ) -> MixingPlan | NoResult:
        """Decide how the rows are combined; all ranks call this together.

        Args:
            columns: This rank's shard of all rows, of shape (N, s).
            absent: For each rank, the number of its rows that are no gradients.
            previous: This rank's shard of the last result, for rules that start from it.
            exchange: Connects the ranks; ``None`` on one.
            step: Optimizer steps so far.
            may_overflow: Workers whose non-finite rows a lower loss scale may cure.
        """
        norms, gram, products = self._measure(columns, previous, exchange, step, len(absent))
        lengths = norms.sqrt().tolist()
        norms = self._limited(norms, columns.dtype)
        missing, faulty = _classify_rows(norms, absent)
        self._follow_workers(len(norms) - len(missing))
        f = self.rule.num_byzantine
        records = self.records.judge(norms.sqrt().tolist(), products)
        self.report = StepReport(
            step=step,
            num_workers=len(norms),
            dropped=tuple(faulty),
            absent=tuple(missing),
            faulty=tuple(faulty),
            norms=lengths,
            huge=tuple(i for i, each in records.items() if each.is_large and each.is_new),
            biased=tuple(i for i, each in records.items() if each.is_biased),
        )
        if len(faulty) + len(missing) == len(norms):
            return NoResult(faulty, "no worker has a finite gradient")
        # Unless the user expects faults, every overflow lowers the loss scale, as under DDP.
        max_overflows = f if self.choice is None else 0
        is_overflow = len(self.overflows(may_overflow)) > max_overflows
        if is_overflow or (len(faulty) > f and not self.drops_more):
            return NoResult(faulty, f"workers {faulty} have gradients that are not finite")
        # The rule drops up to f rows that are not finite by itself; the others are dropped here.
        passed = [i for i in range(len(norms)) if i not in {*missing, *faulty[f:]}]
        if self.choice is not None and len(faulty) > f:
            passed = [i for i in passed if i not in faulty]
            self._follow_workers(len(passed))
        elif missing and not self._is_enough(len(passed)):
            # Then those without a gradient count among the f that may be faulty, and the rule leaves out their NaN:
            # otherwise one worker that never has a gradient would stop the training.
            if len(missing) + len(faulty) > f:
                reason = f"workers {missing} have no gradient, and the others are too few"
                return NoResult(faulty, reason)
            passed = list(range(len(norms)))
        if self.uses_records:
            unusual = [i for i, each in records.items() if each.is_large or each.is_biased]
            is_robust = f > 0 or self.choice is not None
            return self._plan_mean({*missing, *faulty, *(unusual if is_robust else ())})
        kept, left = self.rule.keep(norms[passed])
        plan = self._plan([passed[index] for index in kept], left, gram)
        self._report(passed, missing, plan)
        return plan

    def _follow_workers(self, num_workers: int) -> None:
        if self.choice is None or num_workers == self._num_workers:
            return
        state = self.rule.state_dict()
        self.rule = self.choice.make_rule(num_workers)
        self._load_rule(state)
        self._num_workers = num_workers

    def _load_rule(self, state: dict[str, Any]) -> None:
        """Restore the state of the rule, unless it is that of another kind, as on another number of workers."""
        if state.keys() == self.rule.state_dict().keys():
            self.rule.load_state_dict(state)

    def _limited(self, squared_norms: Tensor, dtype: torch.dtype) -> Tensor:
        """Let the rows count as infinite whose inner products could overflow, unless the rule is coordinate-wise."""
        is_limited = self.rule.needs_gram or self.uses_records
        limit = largest_norm(dtype) ** 2 if is_limited else math.inf
        return squared_norms.masked_fill(squared_norms > limit, math.inf)

    def overflows(self, workers: Collection[int]) -> list[int]:
        """List those of some workers whose last rows were not finite, as opposed to too large."""
        norms = self.report.norms
        return [w for w in self.report.faulty if w in workers and not math.isfinite(norms[w])]

    def _measure(
        self,
        columns: Tensor,
        previous: Tensor | None,
        exchange: AllToAll | None,
        step: int,
        num_replicas: int,
    ) -> list[Tensor]:
        """Return the squared norms, the Gram matrix and the products of the records, summed over the shards."""
        rows: Rows = columns if previous is None else [*columns, previous]
        num_shards = 1 if exchange is None else exchange.num_ranks
        sample = columns[:, :: sample_stride(columns.shape[1], -(-SAMPLE_SIZE // num_shards))]
        measured = None
        if not columns.is_cpu:
            sample, measured = self._measure_at_once(columns, rows, sample, exchange, step)
        if measured is not None:
            norms, gram = measured
        else:
            norms = squared_row_norms(columns)
            reference = self._reference(self._limited(norms, columns.dtype))
            gram = row_gram(rows, reference) if self.rule.needs_gram else norms[:0]
        # A replica keeps its indices if an epoch ends with fewer micro-batches.
        per_replica = len(columns) // num_replicas
        workers = [j * num_replicas + i for i in range(num_replicas) for j in range(per_replica)]
        parts = [norms, gram, self.records.measure(sample, workers)]
        if exchange is None:
            return parts
        # Squares and products add up over shards, and all ranks get the same bits: so they decide alike without a vote.
        # NaN in any shard makes the sum NaN.
        sums = exchange.all_reduce_sum(
            torch.cat([x.flatten() for x in parts]), Purpose.GRADIENTS, step
        )
        return [
            x.view_as(part)
            for x, part in zip(sums.split([x.numel() for x in parts]), parts, strict=True)
        ]

    def _measure_at_once(
        self, columns: Tensor, rows: Rows, sample: Tensor, exchange: AllToAll | None, step: int
    ) -> tuple[Tensor, tuple[Tensor, Tensor] | None]:
        """Read the sample with the squared norms and the Gram matrix, in one synchronization.

        The first row is subtracted, which needs no norms on the host. If it is an outlier, or any row is not finite,
        only the sample is returned.
        """
        norms = torch.linalg.vector_norm(columns, dim=1)
        reference = 0 if self.rule.needs_gram and self.rule.centred else None
        gram = queue_gram(rows, reference) if self.rule.needs_gram else norms[:0]
        if exchange is None:
            norms, gram, sample = to_host([norms, gram, sample])
        else:
            # The same synchronization waits for the exchange of the columns.
            norms, gram, sample = exchange.read([norms, gram, sample], Purpose.GRADIENTS, step)
        if not all_finite(norms):
            return sample, None
        if reference is not None and not is_central(gram, median_row(norms)):
            return sample, None
        return sample, (norms.double().square(), gram)

    def _reference(self, norms: Tensor) -> int | None:
        if not self.rule.centred:
            return None
        # Ranks may choose different rows: each shard loses the same from all rows, which shifts them all alike.
        finite = norms.isfinite().nonzero().flatten()
        if len(finite) == 0:
            return 0
        return int(finite[median_row(norms[finite])])

    def _is_enough(self, num_rows: int) -> bool:
        try:
            self.rule.check(num_rows)
        except ValueError:
            return False
        return True

    def _plan(self, kept: Sequence[int], num_byzantine: int, gram: Tensor) -> MixingPlan:
        if not self.rule.needs_gram:
            return MixingPlan(kept, num_byzantine, None)
        chosen = list(kept)
        if self.rule.uses_previous_output:
            chosen.append(len(gram) - 1)  # the previous result is the last row
        matrix = self.rule.mixing(gram[chosen][:, chosen], num_byzantine)
        return MixingPlan(kept, num_byzantine, matrix)

    def _plan_mean(self, left_out: Collection[int]) -> MixingPlan:
        kept = [i for i in range(self.report.num_workers) if i not in left_out]
        weights = torch.zeros(self.report.num_workers, dtype=torch.float64)
        weights[kept] = 1 / len(kept)
        self.report = replace(self.report, weights=weights)
        return MixingPlan(kept, 0, weights[None, kept])

    def _report(self, passed: Sequence[int], missing: Sequence[int], plan: MixingPlan) -> None:
        found = self.rule.report
        weights = None
        num_rows = self.report.num_workers
        # With one row the matrix is the shares in the result itself; otherwise coordinates decide afterwards.
        is_final = plan.matrix is not None and len(plan.matrix) == 1
        if found.weights is not None and is_final:
            weights = torch.zeros(num_rows, dtype=torch.float64)
            weights[list(passed)] = found.weights[: len(passed)]
        dropped = {passed[index] for index in found.dropped} - {*missing}
        taken = {*passed, *missing} - dropped
        self.report = replace(
            self.report,
            weights=weights,
            dropped=tuple(index for index in range(num_rows) if index not in taken),
            top_eigenvalue=found.top_eigenvalue,
        )

    def carry_out(self, plan: MixingPlan, columns: Tensor, previous: Tensor | None) -> Tensor:
        """Combine one shard as decided.

        Args:
            plan: From :meth:`decide`.
            columns: One shard of all rows, of shape (N, s).
            previous: The same shard of the last result, for rules that start from it.

        Returns:
            Tensor of shape (s,).
        """
        rows: Rows = columns
        if len(plan.kept) < len(columns) or previous is not None:
            kept = [columns[index] for index in plan.kept]
            if previous is not None:
                kept.append(previous)
            rows = kept
        result = torch.empty_like(columns[0])
        matrix = plan.matrix
        is_mean = rows is columns and matrix is not None and len(matrix) == 1
        # A weighted mean reads each number once and gains nothing from caches: longer blocks save calls.
        block_length = 8 * BLOCK if is_mean else BLOCK
        for where, block in column_blocks(rows, block_length):
            part = result[where]
            if matrix is None:
                mixed = block
            elif is_mean and part.dtype == block.dtype:
                # The product is the result, so it is written there without a copy.
                mixed = combine(matrix, block, part[None], is_finite=True)
            else:
                mixed = combine(matrix, block, None, is_finite=True)
            reduced = self.rule.reduce(mixed, plan.num_byzantine)
            if reduced.data_ptr() != part.data_ptr():
                part.copy_(reduced)
        return result

    def remember(self, result: Tensor) -> None:
        """Keep the result, of all shards, if the rule starts from it in the next step."""
        if self.rule.uses_previous_output:
            self.previous = result.clone()

    def part_of_previous(self, gradients: FlatGradients, index: int) -> Tensor | None:
        """Return one shard of the last result, at first zeros, for rules that start from it."""
        if not self.rule.uses_previous_output:
            return None
        row = gradients.rows[0]
        whole = self.previous
        if whole is None or whole.shape != row.shape:
            # The padding depends on the number of ranks, which may have changed since a checkpoint.
            known = row[:0] if whole is None else whole[: gradients.numel]
            whole = torch.nn.functional.pad(known, (0, len(row) - len(known)))
        whole = whole.to(row)  # checkpoints are loaded onto the CPU
        whole[gradients.numel :].zero_()
        return gradients.pieces(whole)[:, index].flatten()

    def state_dict(self) -> dict[str, Any]:
        """Return what the next step depends on; the same on all ranks."""
        state: dict[str, Any] = {
            "rule": self.rule.state_dict(),
            "records": self.records.state_dict(),
        }
        if self.previous is not None:
            state["previous"] = self.previous
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        self._load_rule(state["rule"])
        self.previous = state.get("previous")
        if "records" in state:
            self.records.load_state_dict(state["records"])


def _classify_rows(norms: Tensor, absent: Sequence[int]) -> tuple[list[int], list[int]]:
    """List the rows that are no gradients, and the others that are not finite."""
    missing = []
    faulty = []
    rows_per_rank = len(norms) // len(absent)
    is_finite = norms.isfinite().tolist()
    for rank, num_absent in enumerate(absent):
        begin = rank * rows_per_rank
        broken = [i for i in range(begin, begin + rows_per_rank) if not is_finite[i]]
        # Absent gradients are sent as NaN, so only rows that are in fact not finite can count as absent.
        missing += broken[:num_absent]
        faulty += broken[num_absent:]
    return missing, faulty


def squared_distances_from(columns: Tensor, point: Tensor) -> Tensor:
    """Return the squared distance of each row, of shape (N, s), from a point: shape (N,), float64, on the CPU."""
    device = where_double_is(columns)
    total = torch.zeros(len(columns), dtype=torch.float64, device=device)
    for where, block in column_blocks(columns):
        total += (block - point[where]).to(device).double().square().sum(dim=1)
    return total.cpu()


def refuse_too_few(rule: Aggregator, num_workers: int, unit: str) -> None:
    """Raise if the rule has no guarantee for this number of workers, which are ranks or micro-batches (``unit``)."""
    expect(
        2 * rule.num_byzantine < num_workers,
        "num_byzantine",
        f"less than half of {num_workers} {unit}",
        rule.num_byzantine,
        f"Use at least {2 * rule.num_byzantine + 1} workers, or lower `num_byzantine`.",
    )
    rule.check(num_workers)
