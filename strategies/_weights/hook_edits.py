"""Follow what user code does to the tensors of a module."""

from collections.abc import Iterable, Mapping, Sequence, Set

import torch
from lightning.pytorch import Callback
from lightning.pytorch.utilities import rank_zero_warn
from torch import Tensor

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd._lightning.namespaces import KNOWN_PACKAGES
from lightning_sgd._tensors.batches import tensors_in
from lightning_sgd._tensors.devices import chunks, to_host
from lightning_sgd._tensors.shards import is_sharded
from lightning_sgd.functional.distributed.buffer_rounds import STATISTICS
from lightning_sgd.functional.distributed.flat_buffers import elements
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose


def refuse_sparse(differing: Iterable[Tensor], named: Mapping[str, Tensor]) -> None:
    """Raise if a tensor that differs between ranks is sparse; equal ones are never sent."""
    sparse = {x for x in differing if x.layout != torch.strided}
    name = next((name for name, x in named.items() if x in sparse), "a sparse tensor")
    remedy = "Register its `to_dense()` instead, or keep it in a plain attribute, which stays with each rank."
    got = Words("a sparse one that differs")
    expect(not sparse, name, "dense, or the same on all ranks", got, remedy)


def is_mask(tensor: Tensor) -> Tensor:
    """Tell whether all elements are 0 or 1, as a scalar on the tensor's device."""
    values = elements(tensor)
    return ((values == 0) | (values == 1)).all()


def have_means(tensors: Sequence[Tensor], named: Mapping[str, Tensor]) -> list[bool]:
    """Tell which of this rank's tensors are floating-point and not masks."""
    refuse_sparse(tensors, named)
    # Batch norm statistics are never masks, and reading them would synchronize with the device.
    known = {x for name, x in named.items() if name.endswith(STATISTICS)}
    floating = [x for x in tensors if elements(x).is_floating_point() and x not in known]
    masks = dict(zip(floating, to_host(list(map(is_mask, floating))), strict=True))
    return [x in known or is_sharded(x) or not masks.get(x, True) for x in tensors]


def discrete_tensors(
    exchange: Collectives, tensors: Sequence[Tensor], named: Mapping[str, Tensor], step: int
) -> list[Tensor]:
    """Return the tensors that have no mean: integers, and masks on every rank. All ranks call this together."""
    if not tensors:
        return []
    flags = exchange.anywhere(have_means(tensors, named), step)
    return [x for x, has_mean in zip(tensors, flags, strict=True) if not has_mean]


def combine_(
    exchange: Collectives,
    tensors: Sequence[Tensor],
    purpose: Purpose,
    step: int,
    *,
    copied: Iterable[Tensor] = (),
) -> None:
    """Replace tensors by their mean over the ranks; integers, masks and ``copied`` ones by those of rank 0."""
    from_first = {*discrete_tensors(exchange, tensors, {}, step), *copied}
    for tensor in tensors:  # one by one: a float64 buffer for a whole model may not fit
        if tensor in from_first:
            exchange.broadcast_(tensor, purpose, step)
        else:
            exchange.average_([tensor], purpose, step)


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
        if now.is_floating_point() and now.itemsize > 1:  # float8 has no arithmetic
            edited = now + (mine - before.to(now)).nan_to_num_(0.0, 0.0, 0.0)
        mine.copy_(mine.where(is_unedited(now, before), edited))
    return own
