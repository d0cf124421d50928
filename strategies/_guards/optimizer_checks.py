"""Notice an optimizer that steps its own copy of the weights, or sends its updates to the other ranks.

If the first two steps that move the weights leave equal weights from different gradients, an optimizer that sends its
weights is rejected. One that sends something else of that size gets a warning.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from itertools import compress
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves

from lightning_sgd._inputs.validation import Words, expect, warn_outside_intended_use
from lightning_sgd._tensors.devices import sample_about
from lightning_sgd._tensors.watcher import Watcher
from lightning_sgd.functional.distributed.flat_buffers import elements
from lightning_sgd.strategies._comm.collectives import Collectives
from lightning_sgd.strategies._comm.fingerprints import checksums
from lightning_sgd.strategies._comm.groups import num_collectives
from lightning_sgd.strategies._guards.requirements import is_elementwise
from lightning_sgd.strategies._weights.parameters import OptimizerParameters
from lightning_sgd.strategies._weights.views import is_plain

SAMPLE_SIZE = 4096
MAX_STEPS = 16
"""Steps to inspect while none is conclusive, as with a learning rate of zero."""


class MasterWeightCheck:
    """Warns if the optimizer holds a tensor that equals a changing parameter after each of its first steps.

    Args:
        combines_state: Whether copies in ``optimizer.state`` follow the weights, so that they do no harm.
    """

    def __init__(self, name: str, *, combines_state: bool) -> None:
        self.name = name
        self.combines_state = combines_state
        self._samples: list[Tensor] = []

    def compare(self, replica: OptimizerParameters) -> bool:
        """Compare after an update, before the strategy changes the weights; tell whether the check is finished."""
        if is_elementwise(replica.optimizer):
            return True
        stepped = [x for x in replica.tensors if x.grad is not None and elements(x).numel()]
        if not stepped:
            return False
        param = stepped[-1]
        sample = _sample(stepped[-1]).clone()
        has_copy = any(
            x is not param and x.shape == param.shape and _sample(x).to(sample).equal(sample)
            for x in self._tensors(replica.optimizer)
        )
        self._samples.append(sample)
        # Two changes: the iterate of a schedule-free optimizer equals the weights after the first.
        pairs = zip(self._samples, self._samples[1:], strict=False)
        is_master = has_copy and sum(not torch.equal(*pair) for pair in pairs) == 2
        if is_master:
            warn_outside_intended_use(
                f"The optimizer {type(replica.optimizer).__name__} keeps master copies of the weights, so each step "
                f"overwrites what {self.name} has taken from the other ranks. Use float32 parameters with "
                "precision='bf16-mixed' and an optimizer without copies, or DDPStrategy."
            )
        return is_master or not has_copy or len(self._samples) == MAX_STEPS

    def _tensors(self, optimizer: Optimizer) -> Iterator[Tensor]:
        held = {k: x for k, x in vars(optimizer).items() if k != "state" or not self.combines_state}
        for leaf in tree_leaves(held):
            if isinstance(leaf, Optimizer) and leaf is not optimizer:
                yield from self._tensors(leaf)
            elif isinstance(leaf, Tensor) and leaf.is_floating_point() and not leaf.is_sparse:
                yield leaf


def _sample(tensor: Tensor) -> Tensor:
    return sample_about(elements(tensor.detach()), SAMPLE_SIZE)


class _Messages(Watcher):
    """Counts the elements in collectives: the ``weights`` that they copy, and the ``others``."""

    def __init__(self, params: Sequence[Tensor], counts: Counter[str]) -> None:
        super().__init__()
        self.counts = counts
        self._storages = {x.untyped_storage() for x in params}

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
        scope: Ends with the update.
        first_step: Steps before this one have equal gradients.
    """

    def __init__(
        self, name: str, exchange: Collectives, scope: ExitStack, first_step: int = 0
    ) -> None:
        self.name = name
        self.exchange = exchange
        self.first_step = first_step
        self._scope = scope
        self._num_left = MAX_STEPS
        self._has_communicated = False
        self._counts: Counter[str] | None = None  # after a first such step
        self._before: list[int] | None = None

    def watch(self, replica: OptimizerParameters) -> bool:
        """Watch an update; tell whether the check is finished."""
        self._num_left *= not is_elementwise(replica.optimizer)
        if self._num_left and replica.num_steps >= self.first_step:
            self._before = checksums(replica.tensors)
            self._scope.callback(self._after_update, num_collectives())
            if self._counts is not None:
                self._counts.clear()
                self._scope.enter_context(_Messages(replica.tensors, self._counts))
        return not self._num_left

    def _after_update(self, num_before: int) -> None:
        self._has_communicated = num_before != num_collectives()

    def compare(self, replica: OptimizerParameters) -> bool:
        """Compare the ranks, before a round changes their weights; a collective that returns as :meth:`watch`."""
        if self._before is not None:
            self._compare(replica, self._before)
        return not self._num_left

    def _compare(self, replica: OptimizerParameters, before: list[int]) -> None:
        exchange = self.exchange
        params = replica.tensors
        step = replica.num_steps
        moved = [a != b for a, b in zip(before, checksums(params), strict=True)]
        mine = [self._has_communicated, *moved]
        self._before = None
        has_communicated, *moved = exchange.anywhere(mine, step)
        self._num_left -= 1
        params = list(compress(params, moved))
        if not params:
            return
        self._num_left = 0
        counts = self._counts
        if not has_communicated:
            return
        gradients = [x.new_zeros(1) if x.grad is None else x.grad for x in params]
        equal_weights = self._are_equal(params, step)
        equal_gradients = self._are_equal(gradients, step)
        rows = zip(params, equal_weights, equal_gradients, strict=True)
        shared = [x for x, is_equal, has_equal_grad in rows if is_equal and not has_equal_grad]
        half = sum(x.numel() for x in params) / 2
        if sum(x.numel() for x in shared) <= half:
            return
        if counts is None:  # a first step may only decay the weights
            self._num_left = MAX_STEPS
            self._counts = Counter()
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
