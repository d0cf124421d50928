"""Run the blocks of a model untraced, once a checked step has found no part of the loss in them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.utils import _pytree as pytree

from lightning_sgd._lightning.patches import Patches
from lightning_sgd.sampling._loss_checks import Problem
from lightning_sgd.sampling._loss_formula import Formula, next_order
from lightning_sgd.sampling._step_scores import StepScores
from lightning_sgd.sampling._step_trace import StepTrace
from lightning_sgd.sampling.loss_recorder import unobserved


class _Forward:
    """Stands for the ``forward`` of a module. A step that copies or saves the module gets the original."""

    def __init__(self, original: Callable[..., Any], wrapper: Callable[..., Any]) -> None:
        self.__wrapped__, self._wrapper = original, wrapper

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling():
            return self.__wrapped__(*args, **kwargs)
        return self._wrapper(self.__wrapped__, *args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return partial, (self.__wrapped__,)


def wrap_forward(patches: Patches, module: nn.Module, wrapper: Callable[..., Any]) -> None:
    """Call ``wrapper(forward, *args, **kwargs)`` in place of a module's ``forward``, outside of compiled code."""
    patches.replace(module, "forward", _Forward(module.forward, wrapper))


class PlainBlocks:
    """The entries of a module's ``ModuleList`` objects, in which a deep model makes nearly all of its torch calls.

    A term that appears in a skipped block later is an unknown part of the loss, which the check of that step finds.
    """

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self._blocks: list[nn.Module] | None = None
        self._skipped: set[nn.Module] = set()
        self._calls: list[tuple[nn.Module, range]] = []  # with the orders of their formulas
        self._needed: set[nn.Module] = set()
        self._has_skipped = False

    def patch(self, patches: Patches, trace: StepTrace, is_checked: bool) -> None:
        """Watch all blocks in a step that is checked; in others, skip the plain ones."""
        if self._blocks is None:
            self._blocks = list(dict.fromkeys(_blocks_of(self._module)))
        self._calls, self._has_skipped = [], False
        self._skipped = set() if is_checked else self._skipped
        for block in self._blocks:
            wrap_forward(patches, block, partial(self._forward, block, trace))

    def note_loss(self, parts: Sequence[Formula]) -> None:
        """Keep tracing the blocks that have computed a part of a loss."""
        for block, orders in self._calls:
            if any(part.order in orders for part in parts):
                self._needed.add(block)

    def review(self, found: StepScores) -> None:
        """Decide about the blocks after a step. A problem may come from any of them."""
        if found.problem is not None:
            self._blocks = []
            if self._has_skipped and found.problem in (Problem.HIDDEN, Problem.UNASSIGNED):
                found.problem, found.scores = Problem.UNTRACED, None
        elif found.has_loss:
            self._skipped |= {block for block, _ in self._calls} - self._needed

    def _forward(
        self,
        block: nn.Module,
        trace: StepTrace,
        forward: Callable[..., Any],
        /,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        if block in self._skipped:
            self._has_skipped = True
            return unobserved(forward, *args, **kwargs)
        first, num_lookups, names = next_order(), len(trace.lookups), set(trace.names)
        output = forward(*args, **kwargs)
        self._calls.append((block, range(first, next_order())))
        results = pytree.tree_leaves(output)
        if trace.owners.table.among(results) or len(trace.lookups) > num_lookups:
            self._needed.add(block)
        if block not in self._needed:
            trace.names = names  # the verdict must hold for the steps that skip it
        return output


def is_compiled_part(module: nn.Module) -> bool:
    """Return whether a submodule is scripted or compiled, so that it must not be patched."""
    return isinstance(module, torch.jit.ScriptModule) or type(module).__name__ == "OptimizedModule"


def _blocks_of(module: nn.Module) -> Iterator[nn.Module]:
    for child in (each for each in module.children() if not is_compiled_part(each)):
        is_container = isinstance(child, (nn.ModuleList, nn.ModuleDict))
        if (
            isinstance(module, nn.ModuleList)
            and not is_container
            and any(True for _ in child.children())
        ):
            yield child
        else:
            yield from _blocks_of(child)
