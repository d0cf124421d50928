"""Notice an optimizer that steps its own copy of the weights, and so undoes what a strategy writes to them."""

from collections.abc import Iterator

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves

from lightning_sgd._inputs.validation import warn_outside_intended_use
from lightning_sgd.functional.distributed.flat_buffers import elements
from lightning_sgd.strategies._base.replica import Replica
from lightning_sgd.strategies._base.requirements import is_elementwise

MAX_STEPS, SAMPLE_SIZE = 16, 4096


class MasterWeightCheck:
    """Warns if the optimizer holds a tensor that equals a changing parameter after each of its first steps.

    Args:
        combines_state: Whether copies in ``optimizer.state`` follow the weights, so that they do no harm.
    """

    def __init__(self, name: str, *, combines_state: bool) -> None:
        self.name, self.combines_state = name, combines_state
        self._samples: list[Tensor] = []
        self._is_done = False

    def __call__(self, replica: Replica) -> None:
        """Compare after a step of the optimizer, before the strategy changes the weights."""
        if self._is_done or is_elementwise(replica.optimizer):
            return
        stepped = [x for x in replica.tensors if x.grad is not None and elements(x).numel()]
        if not stepped:
            return
        param, sample = stepped[-1], _sample(stepped[-1]).clone()
        has_copy = any(
            x is not param and x.shape == param.shape and _sample(x).to(sample).equal(sample)
            for x in self._tensors(replica.optimizer)
        )
        self._samples.append(sample)
        # Two changes: the iterate of a schedule-free optimizer equals the weights after the first.
        pairs = zip(self._samples, self._samples[1:], strict=False)
        is_master = has_copy and sum(not torch.equal(*pair) for pair in pairs) == 2
        self._is_done = is_master or not has_copy or len(self._samples) == MAX_STEPS
        if is_master:
            warn_outside_intended_use(
                f"The optimizer {type(replica.optimizer).__name__} keeps master copies of the weights, so each step "
                f"overwrites what {self.name} has taken from the other ranks. Use float32 parameters with "
                "precision='bf16-mixed' and an optimizer without copies, or DDPStrategy."
            )

    def _tensors(self, optimizer: Optimizer) -> Iterator[Tensor]:
        held = {k: x for k, x in vars(optimizer).items() if k != "state" or not self.combines_state}
        for leaf in tree_leaves(held):
            if isinstance(leaf, Optimizer) and leaf is not optimizer:
                yield from self._tensors(leaf)
            elif isinstance(leaf, Tensor) and leaf.is_floating_point() and not leaf.is_sparse:
                yield leaf


def _sample(tensor: Tensor) -> Tensor:
    return elements(tensor.detach()).flatten()[:SAMPLE_SIZE]
