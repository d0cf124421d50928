"""Divide the parameters of a group into blocks that have a Hessian of their own."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import Literal, TypeAlias

from torch import Tensor

from lightning_sgd._inputs.validation import Words, expect, expect_one_of
from lightning_sgd._tensors.shards import whole_shape

BlockRule: TypeAlias = Literal["single", "layer", "auto"]
Blocks: TypeAlias = BlockRule | list[list[str]]

NUM_AUTO_BLOCKS = 8


def check_blocks(blocks: Blocks, names: Sequence[str] | None) -> None:
    """Raise unless ``blocks`` is a known rule or lists of existing parameter names."""
    remedy = "Use 'single' for one block, or 'layer' for one block per layer."
    if isinstance(blocks, str):
        expect_one_of(blocks, BlockRule, "blocks", remedy)
        return
    fits = isinstance(blocks, (list, tuple)) and all(
        isinstance(block, (list, tuple)) and all(isinstance(name, str) for name in block)
        for block in blocks
    )
    expect(fits, "blocks", "a rule or lists of parameter names", blocks, remedy)
    expect(
        names is not None,
        "params",
        "named parameters when `blocks` lists names",
        Words("parameters without names"),
        "Pass `model.named_parameters()` instead of `model.parameters()`.",
    )
    listed = [name for block in blocks for name in block]
    unknown = [name for name in listed if name not in (names or ())]
    expect(not unknown, "blocks", f"names among {list(names or ())}", unknown, remedy)
    expect(
        len(set(listed)) == len(listed),
        "blocks",
        "free of duplicate names",
        listed,
        "Blocks must not overlap.",
    )


def divide(params: list[Tensor], names: Sequence[str] | None, blocks: Blocks) -> list[list[Tensor]]:
    """Return the parameters of each block; those that a list of names leaves out are in none."""
    if not isinstance(blocks, str):
        by_name = dict(zip(names or (), params, strict=True))
        return [[by_name[name] for name in block] for block in blocks if block]
    if blocks == "single":
        return [params] if params else []
    layers = list(_layers(params, names))
    return layers if blocks == "layer" else _joined(layers)


def _layers(params: list[Tensor], names: Sequence[str] | None) -> Iterable[list[Tensor]]:
    if names is not None:
        owners = [name.rpartition(".")[0] for name in names]
    else:
        # Without names a matrix begins a layer, and the vectors after it, biases and norms, belong to it.
        owners = []
        current = 0
        for param in params:
            current += len(whole_shape(param)) > 1
            owners.append(str(current))
    for _, pairs in groupby(zip(owners, params, strict=True), key=lambda pair: pair[0]):
        yield [param for _, param in pairs]


def _joined(layers: list[list[Tensor]]) -> list[list[Tensor]]:
    """Join neighbouring layers up to an eighth of all elements, or the size of the largest layer."""
    sizes = [sum(whole_shape(param).numel() for param in layer) for layer in layers]
    limit = max([sum(sizes) / NUM_AUTO_BLOCKS, *sizes])
    joined: list[list[Tensor]] = []
    current = 0
    for layer, size in zip(layers, sizes, strict=True):
        if not joined or current + size > limit:
            joined.append([])
            current = 0
        joined[-1] += layer
        current += size
    return joined
