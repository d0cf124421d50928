"""Notice an optimizer that sends its updates to the other ranks, and so relies on DDP's equal gradients."""

from collections.abc import Sequence
from itertools import compress

from torch import Tensor

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd.strategies._base.replica import Replica
from lightning_sgd.strategies._base.requirements import is_elementwise
from lightning_sgd.strategies._comm.collectives import Collectives
from lightning_sgd.strategies._comm.fingerprints import checksums
from lightning_sgd.strategies._comm.groups import num_collectives

MAX_STEPS = 16
"""Steps to inspect while none is conclusive, as with a learning rate of zero."""


class SharedUpdateCheck:
    """Raises if a step communicates and leaves equal weights on ranks whose gradients differ.

    An optimizer that only exchanges statistics, or averages the gradients in place, passes.

    Args:
        first_step: Steps before this one have equal gradients.
    """

    def __init__(
        self, name: str, exchange: Collectives, replica: Replica, first_step: int = 0
    ) -> None:
        self.name, self.exchange, self.first_step = name, exchange, first_step
        self._num_left = 0 if is_elementwise(replica.optimizer) else MAX_STEPS
        self._has_communicated = False
        self._before: tuple[int, list[int]] | None = None
        replica.on_update.append(self._before_update)
        replica.on_step.append(self._after_update)

    def _before_update(self, replica: Replica) -> None:
        if self._num_left and replica.num_steps >= self.first_step:
            self._before = num_collectives(), checksums(replica.tensors)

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
        self._num_left = 0
        if not has_communicated:
            return
        gradients = [x.new_zeros(1) if x.grad is None else x.grad for x in params]
        pairs = zip(self._are_equal(params, step), self._are_equal(gradients, step), strict=True)
        shared = compress(params, (weights and not gradient for weights, gradient in pairs))
        is_local = 2 * sum(x.numel() for x in shared) <= sum(x.numel() for x in params)
        name = type(replica.optimizer).__name__
        got = Words(f"{name}, whose step gave all ranks the same weights from different gradients")
        expected = f"limited to optimizers that step locally with {self.name}"
        remedy = (
            "It would drop the data of other ranks. Use its single-device version, or DDPStrategy."
        )
        expect(is_local, "configure_optimizers", expected, got, remedy)

    def _are_equal(self, tensors: Sequence[Tensor], step: int) -> list[bool]:
        return self.exchange.equal(self.exchange.checksums(tensors), step)
