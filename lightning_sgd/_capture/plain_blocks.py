"""Run those parts of a model untraced that compute no part of the loss."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.utils import _pytree as pytree

from lightning_sgd._capture.loss_checks import Problem
from lightning_sgd._capture.loss_formula import Formula, next_order
from lightning_sgd._capture.loss_recorder import unobserved
from lightning_sgd._capture.step_scores import StepScores
from lightning_sgd._capture.step_trace import StepTrace
from lightning_sgd._lightning.patches import Patches

_HAVE_FAST_PATH = nn.TransformerEncoder, nn.TransformerEncoderLayer, nn.MultiheadAttention
"""In evaluation mode, they use kernels that round differently, unless there is a function mode."""


class PlainBlocks:
    """Skips torch's fused layers, and those blocks in which a checked step has found no part of the loss.

    A block is an entry of a ``ModuleList``; a deep model makes nearly all of its torch calls there. A term that appears
    in a skipped block later is an unknown part of the loss, which the check of that step finds.

    Args:
        skips_blocks: Whether one step may miss a new term.
    """

    def __init__(self, module: nn.Module, skips_blocks: bool) -> None:
        self._module, self._skips_blocks = module, skips_blocks
        self._parts: list[nn.Module] | None = None
        self._trace: StepTrace | None = None
        self._calls: list[tuple[nn.Module, range]] = []  # with the orders of their formulas
        self._skipped, self._needed = set[nn.Module](), set[nn.Module]()
        self._has_skipped = False

    def patch(self, patches: Patches, trace: StepTrace, is_checked: bool) -> None:
        """Prepare a step. One that is checked traces all blocks."""
        if self._parts is None:
            self._parts = list(dict.fromkeys(self._parts_of(self._module, False)))
        self._trace, self._calls, self._has_skipped = trace, [], False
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
                found.problem, found.scores = Problem.UNTRACED, None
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
                yield from [child] * is_block
                yield from self._parts_of(child, is_in_block or is_block)

    def _run(
        self, block: nn.Module, forward: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        trace = self._trace
        if block in self._skipped or trace is None:
            self._has_skipped = True
            return unobserved(forward, *args, **kwargs)
        first, num_lookups, names = next_order(), len(trace.lookups), set(trace.names)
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
    return isinstance(module, torch.jit.ScriptModule) or type(module).__name__ == "OptimizedModule"
