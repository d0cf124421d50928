"""Notice an optimizer that sends its updates to the other ranks, and so relies on DDP's equal gradients."""

from collections import Counter
from collections.abc import Sequence
from itertools import compress
from typing import Any

from torch import Tensor
from torch.utils._pytree import tree_leaves

from lightning_sgd._inputs.validation import Words, expect, warn_outside_intended_use
from lightning_sgd._tensors.watcher import Watcher
from lightning_sgd.strategies._base.replica import Replica
from lightning_sgd.strategies._base.requirements import is_elementwise
from lightning_sgd.strategies._base.views import is_plain
from lightning_sgd.strategies._comm.collectives import Collectives
from lightning_sgd.strategies._comm.fingerprints import checksums
from lightning_sgd.strategies._comm.groups import num_collectives

MAX_STEPS = 16
"""Steps to inspect while none is conclusive, as with a learning rate of zero."""


class _Messages(Watcher):
    """Counts the elements in collectives: the ``weights`` that they copy, and the ``others``."""

    def __init__(self, params: Sequence[Tensor], counts: Counter[str]) -> None:
        super().__init__()
        self.counts, self._storages = counts, {x.untyped_storage() for x in params}

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        for x in filter(is_plain, tree_leaves(args) if "c10d" in func.namespace else ()):
            is_copied = "reduce" not in func.name() and x.untyped_storage() in self._storages
            self.counts["weights" if is_copied else "others"] += x.numel()
        return func(*args, **kwargs or {})


class SharedUpdateCheck:
    """Looks for two steps that communicate, and leave equal weights on ranks whose gradients differ.

    It raises if the second copies weights between ranks, and sends nothing as large as the gradients. It passes if that
    step exchanges only statistics, and warns otherwise.

    Args:
        first_step: Steps before this one have equal gradients.
    """

    def __init__(
        self, name: str, exchange: Collectives, replica: Replica, first_step: int = 0
    ) -> None:
        self.name, self.exchange, self.first_step = name, exchange, first_step
        self._num_left = 0 if is_elementwise(replica.optimizer) else MAX_STEPS
        self._has_communicated = False
        self._counts: Counter[str] | None = None  # after a first such step
        self._before: tuple[int, list[int]] | None = None
        replica.on_update.append(self._before_update)
        replica.on_step.append(self._after_update)

    def _before_update(self, replica: Replica) -> None:
        if self._num_left and replica.num_steps >= self.first_step:
            self._before = num_collectives(), checksums(replica.tensors)
            if self._counts is not None:
                self._counts.clear()
                replica.during_update.enter_context(_Messages(replica.tensors, self._counts))

    def _after_update(self, _: Replica) -> None:
        self._has_communicated = self._before is not None and self._before[0] != num_collectives()

    def compare(self, replica: Replica) -> None:
        """Compare the ranks, which all call this together, before a round changes their weights."""
        if self._before is None:
            return
        exchange, params, step = self.exchange, replica.tensors, replica.num_steps
        moved = [a != b for a, b in zip(self._before[1], checksums(params), strict=True)]
        mine, self._before = [self._has_communicated, *moved], None
        has_communicated, *moved = exchange.anywhere(mine, step)
        self._num_left -= 1
        if not (params := list(compress(params, moved))):
            return
        self._num_left, counts = 0, self._counts
        if not has_communicated:
            return
        gradients = [x.new_zeros(1) if x.grad is None else x.grad for x in params]
        pairs = zip(self._are_equal(params, step), self._are_equal(gradients, step), strict=True)
        shared = compress(params, (weights and not gradient for weights, gradient in pairs))
        half = sum(x.numel() for x in params) / 2
        if sum(x.numel() for x in shared) <= half:
            return
        if counts is None:  # a first step may only decay the weights
            self._num_left, self._counts = MAX_STEPS, Counter()
            return
        name = type(replica.optimizer).__name__
        mine = [counts["weights"] > half, counts["others"] > half or not counts]
        copies_weights, is_uncertain = exchange.anywhere(mine, step)
        got = f"{name}, whose step gave all ranks the same weights from different gradients"
        expected = f"limited to optimizers that step locally with {self.name}"
        remedy = (
            "would drop the data of other ranks. Use its single-device version, or DDPStrategy."
        )
        is_accepted = is_uncertain or not copies_weights
        expect(is_accepted, "configure_optimizers", expected, Words(got), f"It {remedy}")
        if is_uncertain and exchange.rank == 0:
            warn_outside_intended_use(
                f"{self.name} got {got}. Unless it averages them, it {remedy}"
            )

    def _are_equal(self, tensors: Sequence[Tensor], step: int) -> list[bool]:
        return self.exchange.equal(self.exchange.checksums(tensors), step)
