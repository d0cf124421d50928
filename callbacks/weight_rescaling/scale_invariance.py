"""Test which layers are scale-invariant, by scaling them and comparing forward passes."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import accumulate

import torch
from torch import Tensor, nn

from lightning_sgd.callbacks.weight_rescaling.normalized_layers import (
    LOSS,
    NormalizedLayer,
    Output,
    clean,
    scale_with_weights_,
)
from lightning_sgd.functional.optim.weight_rescaling import Granularity, scale_

TOLERANCE = 1e-3
"""Largest relative change of an output that still counts as none."""


def find_dependent(
    module: nn.Module,
    layers: Sequence[NormalizedLayer],
    granularity: Granularity,
    before: list[Output],
    evaluate: Callable[[Callable[[], object]], list[Output]],
) -> list[NormalizedLayer]:
    """Return the layers whose scale does matter, because their output is used without the normalisation, too.

    All are scaled at once. Where that changes an output the culprits are searched for by halves.

    Args:
        module: The module that has the layers.
        layers: What to examine.
        granularity: Whether layers or filters get factors of their own.
        before: The outputs of the module as it is.
        evaluate: Makes a forward pass as in evaluation, after a change of the module that it undoes afterwards.
    """

    def matters(part: Sequence[NormalizedLayer]) -> bool:
        names = {name for layer in part for name in layer.names}
        changed = _changed(before, evaluate(partial(_scale_at_random_, part, granularity)), names)
        if changed != {LOSS}:
            return bool(changed)
        # A penalty on the weights changes the loss too, but not what the network computes.
        with ExitStack() as hooks:
            after = evaluate(partial(_scale_during_calls_, module, part, granularity, hooks))
        return bool(_changed(before, after, names))

    def search(part: Sequence[NormalizedLayer]) -> list[NormalizedLayer]:
        if not matters(part):
            return []
        if len(part) == 1:
            return list(part)
        half = len(part) // 2
        return [*search(part[:half]), *search(part[half:])]

    return search(layers) if layers else []


def _scale_at_random_(layers: Sequence[NormalizedLayer], granularity: Granularity) -> list[Tensor]:
    draw = random.Random(0)  # noqa: S311 - the same on all ranks
    scales = []
    for layer in layers:
        num = len(layer.weight) if granularity == "filter" else 1
        # Powers of two: nothing is rounded, so that half precision shows no change that is none.
        # Neighboring filters differ, or the test could be one of the whole layer.
        exponents = accumulate(
            (draw.randint(1, 2) for _ in range(num - 1)), initial=draw.randint(0, 2)
        )
        factors = torch.tensor([2.0 ** (1 + exponent % 3) for exponent in exponents])
        factors = factors.to(layer.weight.device, layer.weight.dtype)
        scales.append(factors if granularity == "filter" else factors[0])
    scale_([layer.weight for layer in layers], scales)
    scale_with_weights_(layers, scales)
    return scales


def _scale_during_calls_(
    module: nn.Module, layers: Sequence[NormalizedLayer], granularity: Granularity, hooks: ExitStack
) -> None:
    """Scale the outputs of layers, while code outside of them sees their parameters unchanged."""

    def multiply(layer: NormalizedLayer, factor: Tensor, *_: object) -> None:
        scale_(layer.params, [factor] * len(layer.params))

    parts = {clean(name): part for name, part in module.named_modules()}
    for layer, scale in zip(layers, _scale_at_random_(layers, granularity), strict=True):
        apply, undo = partial(multiply, layer, scale), partial(multiply, layer, 1 / scale)
        undo()
        for name in layer.names:
            hooks.enter_context(parts[name].register_forward_pre_hook(apply))
            hooks.enter_context(parts[name].register_forward_hook(undo))


def _changed(before: list[Output], after: list[Output], scaled: set[str]) -> set[str]:
    """Return the modules whose output has changed, unless it is that of a scaled layer itself."""
    if [output.module for output in before] != [output.module for output in after]:
        return {output.module for output in (*before, *after)}
    return {
        one.module
        for one, other in zip(before, after, strict=True)
        if one.layer not in scaled and _has_changed(one.sample, other.sample)
    }


def _has_changed(before: Tensor, after: Tensor) -> bool:
    # Infinities, as masks have them, give no difference.
    change = torch.linalg.vector_norm(torch.nan_to_num(after.float() - before.float()))
    tolerance = max(TOLERANCE, 4 * torch.finfo(before.dtype).eps)
    # Nor may masked elements set the scale; some masks use the smallest finite number.
    size = torch.linalg.vector_norm(
        before[before.abs() < torch.finfo(before.dtype).max / 2].float()
    )
    return bool(change > tolerance * size)
