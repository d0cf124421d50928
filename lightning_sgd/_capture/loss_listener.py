"""Run training steps under a recorder of their losses."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.strategies import DDPStrategy, SingleDeviceStrategy
from torch import Tensor, nn
from torch.utils import _pytree as pytree
from torch.utils.checkpoint import CheckpointFunction, checkpoint

from lightning_sgd._capture import torch_internals as internals
from lightning_sgd._capture.batch_rows import BatchRows
from lightning_sgd._capture.batch_statistics import WeightedStatistics
from lightning_sgd._capture.loss_checks import LossChecks, Problem
from lightning_sgd._capture.loss_formula import Formula, next_order
from lightning_sgd._capture.loss_recorder import (
    LossInterceptor,
    LossRecorder,
    ScoreFunction,
    ScoreName,
    recording,
    unobserved,
)
from lightning_sgd._capture.step_scores import CheckedLoss, StepScores
from lightning_sgd._capture.step_trace import StepTrace
from lightning_sgd._inputs.errors import is_internal
from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._tensors.model_calls import loss_of
from lightning_sgd._tensors.shards import is_sharded
from lightning_sgd.functional.layers import is_scripted

_HAVE_FAST_PATH = nn.TransformerEncoder, nn.TransformerEncoderLayer, nn.MultiheadAttention
"""In evaluation mode, they use kernels that round differently, unless there is a function mode."""

_UNCHECKED = (
    f"Per-sample scores assume that the loss is a sum over samples: torch {torch.__version__} cannot check that in a "
    "step with hooks on saved tensors, as for offloading. Upgrade torch to have it checked."
)


class PlainBlocks:
    """Skips torch's fused layers, and those blocks in which a checked step has found no part of the loss.

    A block is an entry of a ``ModuleList``; a deep model makes nearly all of its torch calls there. A term that appears
    in a skipped block later is an unknown part of the loss, which the check of that step finds.

    Args:
        skips_blocks: Whether one step may miss a new term.
    """

    def __init__(self, module: nn.Module, skips_blocks: bool) -> None:
        self._module = module
        self._skips_blocks = skips_blocks
        self._parts: list[nn.Module] | None = None
        self._trace: StepTrace | None = None
        self._calls: list[tuple[nn.Module, range]] = []  # with the orders of their formulas
        self._skipped: set[nn.Module] = set()
        self._needed: set[nn.Module] = set()
        self._has_skipped = False

    def patch(self, patches: Patches, trace: StepTrace, is_checked: bool) -> None:
        """Prepare a step. One that is checked traces all blocks."""
        if self._parts is None:
            self._parts = list(dict.fromkeys(self._parts_of(self._module, False)))
        self._trace = trace
        self._calls = []
        self._has_skipped = False
        if is_checked:
            self._skipped.clear()
        for part in self._parts:
            run = unobserved if isinstance(part, _HAVE_FAST_PATH) else partial(self._run, part)
            patches.wrap(part, "__getstate__", partial(_unpatched, part.__dict__.get("forward")))
            patches.wrap(part, "forward", partial(_unless_compiled, run))

    def note_loss(self, parts: Sequence[Formula]) -> None:
        """Keep tracing the blocks that have computed a part of a loss."""
        for block, orders in self._calls:
            if any(part.order in orders for part in parts):
                self._needed.add(block)

    def review(self, found: StepScores) -> None:
        """Decide about the blocks after a step. A problem may come from any of them."""
        self._trace = None
        if found.problem is not None:
            self._needed.update(self._parts or ())
            self._skipped.clear()
            if self._has_skipped and found.problem in (Problem.HIDDEN, Problem.UNASSIGNED):
                found.problem = Problem.UNTRACED
                found.scores = None
        elif found.has_loss:
            self._skipped |= {block for block, _ in self._calls} - self._needed

    def _parts_of(self, module: nn.Module, is_in_block: bool) -> Iterator[nn.Module]:
        """Find the outermost fused layers and blocks, outside of compiled modules."""
        for child in module.children():
            if isinstance(child, _HAVE_FAST_PATH):
                yield child
            elif not _is_compiled(child):
                is_entry = isinstance(module, nn.ModuleList) and any(True for _ in child.children())
                is_container = isinstance(child, (nn.ModuleList, nn.ModuleDict))
                is_block = self._skips_blocks and is_entry and not (is_container or is_in_block)
                if is_block:
                    yield child
                yield from self._parts_of(child, is_in_block or is_block)

    def _run(
        self, block: nn.Module, forward: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        trace = self._trace
        if block in self._skipped or trace is None:
            self._has_skipped = True
            return unobserved(forward, *args, **kwargs)
        first = next_order()
        num_lookups = len(trace.lookups)
        names = set(trace.names)
        output = forward(*args, **kwargs)
        self._calls.append((block, range(first, next_order())))
        if trace.owners.table.among(pytree.tree_leaves(output)) or len(trace.lookups) > num_lookups:
            self._needed.add(block)
        if block not in self._needed:
            trace.names = names  # the verdict must hold for the steps that skip it
        return output


def _unless_compiled(
    run: Callable[..., Any], forward: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    return (
        forward(*args, **kwargs) if torch.compiler.is_compiling() else run(forward, *args, **kwargs)
    )


def _unpatched(own_forward: Any, get_state: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    """Return the state of a module for a step that copies it; the copy must not call the original."""
    state = dict(get_state())
    if state.pop("__getstate__", None) and state.pop("forward") and own_forward:
        state["forward"] = own_forward
    return state


def _is_compiled(module: nn.Module) -> bool:
    return is_scripted(module) or type(module).__name__ == "OptimizedModule"


class LossListener:
    """Captures and checks the per-sample losses of the steps of one run. No hook outlives a step.

    Args:
        score: What to measure; ``None`` only observes the loss of each sample alone, and changes nothing.
    """

    def __init__(self, module: LightningModule, score: ScoreName | ScoreFunction | None) -> None:
        self.module = module
        self._score = score
        # Importance weights cannot correct a loss with in-batch negatives, so only an observer accepts one.
        self.checks = LossChecks(accepts_pairs=score is None)
        self._watches_hooks = bool(internals.missing(internals.UNPACK_HOOK))
        self._has_begun = False
        # Weights must reach a term in the step in which it first appears.
        self._blocks = PlainBlocks(module, skips_blocks=score is None)
        self._unfinished: LossRecorder | None = None  # of a step that runs, or has raised
        self._reads_graph: bool | None = None
        self._logged: frozenset[int] | None = frozenset()
        """Loss calls of the last step that were only logged; ``None`` if that changes from step to step."""

    def run(
        self,
        step: Callable[[Any], Any],
        batch: Any,
        rows: BatchRows,
        weights: Tensor | None = None,
        is_trial: bool = False,
        statistics: WeightedStatistics | None = None,
    ) -> tuple[StepScores, Any]:
        """Run ``step(batch)``, and return its scores and its output. A trial has no backward pass."""
        trainer = self.module.trainer
        score = self._score
        logged = self._logged or frozenset()
        scaler = getattr(trainer.precision_plugin, "scaler", None)
        recorder = LossRecorder(
            len(rows),
            score or "loss_per_token",
            weights,
            batch,
            rows,
            logged,
            scaler,
            score is None,
            self._watches_hooks,
        )
        found = StepScores(recorder)
        is_due = self.checks.begin_step(trainer.fit_loop.total_batch_idx)
        finish = partial(self._finish, recorder, found, is_trial)

        def backward(original: Callable[..., Any], loss: Tensor, *args: Any, **kwargs: Any) -> Any:
            unobserved(finish, loss)
            return unobserved(original, loss, *args, **kwargs)

        is_manual = not self.module.automatic_optimization
        with Patches() as patches:
            self._patch(patches)
            self._blocks.patch(patches, recorder.trace, is_due)
            if is_manual:
                patches.wrap(trainer.strategy, "backward", backward)
            self._unfinished = recorder if score is None else None
            interceptor = LossInterceptor(recorder, finish if is_manual else None, statistics)
            with recording(recorder), interceptor:
                output = step(batch)
            self._unfinished = None
        if not is_manual or (is_trial and not found.has_loss):
            finish(loss_of(output))
        if score is None and not found.has_loss:
            found.scores = recorder.failures()
        self._blocks.review(found)
        if found.has_loss and not is_trial:
            self._reads_graph = bool(self._reads_graph) or found.reads_graph
            if self._logged is not None and score is not None:
                unreached = frozenset(range(len(recorder.calls))) - found.reached
                self._logged = unreached if logged <= unreached else None
                found.was_missed = not logged.isdisjoint(found.reached)
        return found, output

    def take_failures(self) -> Tensor | None:
        """Return :meth:`LossRecorder.failures` of a step that has raised, if there is one."""
        recorder, self._unfinished = self._unfinished, None
        return None if recorder is None else recorder.failures()

    def _finish(self, recorder: LossRecorder, found: StepScores, is_trial: bool, loss: Any) -> None:
        """Check a loss, score its samples, and prepare its backward pass."""
        score = self._score
        is_loss = isinstance(loss, Tensor) and loss.numel() == 1
        if not is_loss or (loss.grad_fn is None and torch.is_grad_enabled()):
            return  # a skipped step, for which ByzantineStrategy puts a constant
        if recorder.has_hidden_hooks and self.checks.can_probe:
            self.checks.can_probe = False
            warn_at_user_line(_UNCHECKED)
        try:
            checked = CheckedLoss(loss, recorder, self.checks, found)
            self._blocks.note_loss(checked.parts)
            if score is None:
                checked.score_by_loss()
            else:
                params = self.module.parameters() if score == "grad_norm" else ()
                checked.score_and_weight([p for p in params if p.requires_grad], is_trial)
        except Exception as error:  # the owner reports it, and training continues
            if not (score is None or is_internal(error)):
                raise
            found.error = error.with_traceback(None)

    def _patch(self, patches: Patches) -> None:
        strategy = self.module.trainer.strategy
        if not self._has_begun:
            self._has_begun = True
            is_whole = not any(map(is_sharded, self.module.parameters()))
            self.checks.can_probe = is_whole and is_instance(
                strategy, (SingleDeviceStrategy, DDPStrategy)
            )
        is_static = getattr(strategy.model, "static_graph", False)  # all steps must equal the first
        may_read_graph = self._score is not None and self._reads_graph is not False
        if self._score == "grad_norm" or (may_read_graph and not is_static):
            avoid_reentrant_checkpoints(patches)


def avoid_reentrant_checkpoints(patches: Patches) -> None:
    """Run gradient checkpoints in their non-reentrant form, which has equal gradients and does not hide its graph."""

    def apply(original: Callable[..., Any], function: Any, keeps_rng: bool, *args: Any) -> Any:
        if not any(getattr(each, "requires_grad", False) for each in args):
            return original(function, keeps_rng, *args)  # only the other form would have gradients
        return checkpoint(function, *args, use_reentrant=False, preserve_rng_state=keeps_rng)

    patches.wrap(CheckpointFunction, "apply", apply)
