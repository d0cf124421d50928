r"""The spectrum of a LoRA update, computed from its factors.

With the QR decompositions :math:`B = Q_B R_B` and :math:`A^\top = Q_A R_A`, the m × n update is
:math:`BA = Q_B (R_B R_A^\top) Q_A^\top`. Its nonzero singular values are those of the r × r core
:math:`R_B R_A^\top`, which takes O((m + n)r²) operations and O((m + n)r) memory.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from lightning_sgd.functional.precision import full_precision
from lightning_sgd.functional.spectra.gram import as_wide

PARTNERS = {
    "lora_A": "lora_B",
    "lora_a": "lora_b",
    "lora_down": "lora_up",
    "lora_embedding_A": "lora_embedding_B",
}
"""Names of the input factor A and the output factor B."""
FACTOR = re.compile(rf"\b(?:{'|'.join([*PARTNERS, *PARTNERS.values()])})\b")
BASE = ".base_layer."
NONZERO_STARTS = ("pissa", "corda", "olora", "loftq", "lora_ga", "astra")
"""Values of peft's ``init_lora_weights`` that move a part of the base weight into the adapter."""


class FactorPair(NamedTuple):
    """The two factors of one adapter.

    Attributes:
        name: Name of the update: that of a factor, with ``lora_BA`` in place of ``lora_A``.
        layer: Name of the module that holds the factors.
        adapter: Name of the adapter in peft, such as ``default``; otherwise empty.
        left: Name of the factor of shape (m, r).
        right: Name of the factor of shape (r, n).
        shape: Shape (m, n) of the update.
        rank: Inner dimension r.
        expert: Index of the expert, if the factors hold the adapters of several.
        num_experts: Number of these experts.
    """

    name: str
    layer: str
    adapter: str
    left: str
    right: str
    shape: tuple[int, int]
    rank: int
    expert: int = 0
    num_experts: int = 1

    def select(self, left: Tensor, right: Tensor) -> tuple[Tensor, Tensor]:
        """Return this adapter's part of the factors: peft interleaves the experts in B, and concatenates them in A."""
        if self.num_experts == 1:
            return left, right
        return left[:, self.expert :: self.num_experts], right.chunk(self.num_experts)[self.expert]

    def split(self, num_experts: int) -> Iterator[FactorPair]:
        """Yield one adapter per expert."""
        if num_experts == 1:
            yield self
            return
        for expert in range(num_experts):
            name = f"{self.name}.expert{expert}"
            rank = self.rank // num_experts
            yield self._replace(name=name, rank=rank, expert=expert, num_experts=num_experts)


def describe_nonzero_start(init_lora_weights: object) -> str:
    """Return a caveat if this initialization of peft makes B·A differ from the change of the weight, else nothing."""
    if not str(init_lora_weights).lower().startswith(NONZERO_STARTS):
        return ""
    return (
        f"With init_lora_weights={init_lora_weights!r}, B·A starts as a part of the base weight: its rank is not that "
        "of the change in training."
    )


def pair_factors(shapes: Mapping[str, Sequence[int]]) -> Iterator[FactorPair]:
    """Find the LoRA adapters among the parameters of a module or a checkpoint.

    An adapter whose base weight is a stack of experts counts as one adapter per expert.

    Args:
        shapes: Shape of each parameter, by name.

    Example:
        >>> (pair,) = pair_factors({"q.lora_A.weight": (2, 16), "q.lora_B.weight": (32, 2)})
        >>> pair.name, pair.shape, pair.rank
        ('q.lora_BA.weight', (32, 16), 2)
    """
    # peft nests one wrapper per adapted parameter of a module.
    stacks = {
        (name.partition(BASE)[0], *sorted(shape[1:])): shape[0]
        for name, shape in shapes.items()
        if len(shape) == 3 and BASE in name
    }
    for a in shapes:
        match = FACTOR.search(a)
        if match is None or match[0] not in PARTNERS:
            continue
        prefix, suffix = a[: match.start()], a[match.end() :]
        b = prefix + PARTNERS[match[0]] + suffix
        # AdaLoRA has a third factor, so its update is not B·A.
        if min(len(shapes[a]), len(shapes.get(b, ()))) < 2 or f"{prefix}lora_E{suffix}" in shapes:
            continue
        # Bare parameters may be laid out for `x @ A @ B`.
        orders = [(b, a)] if suffix else [(b, a), (a, b)]
        order = _order_of_product(orders, shapes)
        if order is None:
            continue
        left, right = order
        rank = shapes[right][0]
        shape = shapes[left][0], math.prod(shapes[right][1:])
        layer = prefix.rstrip(".")
        adapter = suffix.removesuffix(".weight").lstrip(".")
        pair = FactorPair(f"{prefix}lora_BA{suffix}", layer, adapter, left, right, shape, rank)
        stack = (prefix.partition(BASE)[0].rstrip("."), *sorted(shape))
        num_experts = stacks.get(stack, 0)
        has_experts = len(shapes[a]) == 2 and num_experts > 0 and rank % num_experts == 0
        yield from pair.split(num_experts if has_experts else 1)


def _order_of_product(
    orders: Sequence[tuple[str, str]], shapes: Mapping[str, Sequence[int]]
) -> tuple[str, str] | None:
    """Return the order in which two factors can be multiplied. If both can, r is the smaller inner dimension."""
    ranks = {}
    for left, right in orders:
        rank = shapes[right][0]
        if rank > 0 and math.prod(shapes[left][1:]) == rank:
            ranks[left, right] = rank
    return min(ranks, key=ranks.__getitem__, default=None)


def product_core(left: Tensor, right: Tensor) -> Tensor:
    """Compute a matrix of at most r × r with the same nonzero singular values as ``left @ right``.

    Args:
        left: Shape (m, r); further dimensions are flattened.
        right: Shape (r, n); further dimensions are flattened.

    Example:
        >>> round(product_core(torch.ones(9, 1), torch.ones(1, 4)).abs().item(), 3)
        6.0
    """
    dtype = torch.promote_types(torch.result_type(left, right), torch.float32)
    with full_precision():
        first, second = (
            torch.linalg.qr(as_wide(factor, dtype), mode="r").R
            for factor in (left.flatten(1), right.flatten(1).mT)
        )
        core: Tensor = first @ second.mT
    return core
