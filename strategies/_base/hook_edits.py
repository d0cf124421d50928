"""Follow what user code does to the tensors of a module."""

from collections.abc import Iterable, Mapping, Set

import torch
from lightning.pytorch import Callback
from lightning.pytorch.utilities import rank_zero_warn
from torch import Tensor, nn

from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd._lightning.namespaces import KNOWN_PACKAGES
from lightning_sgd._tensors.batches import tensors_in
from lightning_sgd._tensors.devices import chunks
from lightning_sgd.functional.distributed.flat_buffers import elements


class FollowedBuffers:
    """Returns the buffers of a module by name, also those that were rebound by assignment.

    Ranks must exchange tensors of equal shapes, so a buffer is followed only while it keeps its shape and type.
    """

    def __init__(self, module: nn.Module) -> None:
        self.module, self._buffers = module, dict(module.named_buffers())
        self._lost = (
            dict(module.named_buffers(remove_duplicate=False)).keys() - self._buffers.keys()
        )

    def __call__(self) -> Mapping[str, Tensor]:
        """Look the buffers up, and warn once of each persistent one that cannot be followed."""
        for name, new in self.module.named_buffers(remove_duplicate=False):
            old = self._buffers.get(name)
            if new is old or (old is not None and (new.shape, new.dtype) == (old.shape, old.dtype)):
                self._buffers[name] = new
            elif name not in self._lost:
                self._lost.add(name)
                if name in self.module.state_dict():
                    warn_at_user_line(
                        f"The buffer `{name}` is new, or has changed its shape or type, so each rank keeps its own. "
                        "To have it combined over the ranks, register it in its final shape before training."
                    )
        return self._buffers


def warn_of_own_averages(callbacks: Iterable[Callback], shapes: Set[torch.Size]) -> bool:
    """Warn if a callback saves what it has probably swapped in, and tell whether one does."""
    for callback in callbacks:
        # Lightning's averages and ours save the mean over the ranks.
        is_handled = type(callback).state_dict.__module__.startswith(KNOWN_PACKAGES)
        saved = () if is_handled else tensors_in(callback.state_dict()).values()
        if any(tensor.shape in shapes for tensor in saved):
            rank_zero_warn(
                f"Validation used the mean over the ranks of the weights that a hook swapped in, but evaluating or "
                f"exporting this checkpoint gives {type(callback).__name__} the state of rank 0. Resuming is exact. To "
                "evaluate the validated average, use `TailAveraging(kind='ema')` or Lightning's `EMAWeightAveraging`."
            )
            return True
    return False


def is_unedited(tensor: Tensor, placed: Tensor) -> Tensor:
    """Tell for each element whether it still has the value that was put in place."""
    now = elements(tensor)
    before = elements(placed).to(now)
    return (now == before) | before.isnan()


@torch.no_grad()
def add_edit_(own: Tensor, tensor: Tensor, placed: Tensor) -> Tensor:
    """Apply to a rank's own values the change from ``placed`` to ``tensor``; unedited ones keep every bit.

    Example:
        >>> add_edit_(torch.tensor([1.0, 2.0]), torch.tensor([3.0, 0.0]), placed=torch.tensor([3.0, 3.0]))
        tensor([ 1., -1.])
    """
    for mine, now, before in chunks(*map(elements, (own, tensor, placed))):
        edited = now
        if now.is_floating_point():
            edited = now + (mine - before.to(now)).nan_to_num_(0.0, 0.0, 0.0)
        mine.copy_(mine.where(is_unedited(now, before), edited))
    return own
