"""Tell from some elements of a tensor whether an edit has modified its values or replaced them."""

import torch
from torch import Tensor


def is_same(old: Tensor, new: Tensor) -> Tensor:
    """Tell for each element whether it is unchanged; NaN equals NaN."""
    return (old == new) | (old.isnan() & new.isnan())


def is_rewritten(old: Tensor, new: Tensor, lengths: Tensor, eps: Tensor) -> Tensor:
    """Tell for each row whether most elements have distinct new values, which no affine map of the old ones gives.

    Args:
        old: Samples of shape (t, k), one row per tensor.
        new: The same elements after the edit.
        lengths: Number of elements in each row, which repeats them if they are fewer than k.
        eps: Resolution of each tensor's dtype.

    Example:
        >>> old = torch.tensor([1.0, 2.0, 4.0, 8.0], dtype=torch.float64)
        >>> new = torch.stack([old.clamp(max=1.5), 0.9 * old + 1, old.flip(0)])
        >>> is_rewritten(old.expand(3, 4), new, torch.tensor([4] * 3), torch.tensor([1e-7] * 3))
        tensor([False, False,  True])
    """
    values = new.where(~is_same(old, new), torch.nan).sort(1).values
    num_distinct = values[:, 0].isfinite() + (values.diff(dim=1) > 0).sum(1)
    # The extremes may have been clamped as well, and zeros pruned; a short row needs all its elements.
    is_inner = (new > new.amin(1, keepdim=True)) & (new < new.amax(1, keepdim=True)) & (new != 0)
    fitted = is_inner | (lengths < 6)[:, None]
    count = fitted.sum(1, keepdim=True).clamp(min=1)
    x, y = (
        (z - z.where(fitted, 0).sum(1, keepdim=True) / count).where(fitted, 0) for z in (old, new)
    )
    slope = ((x * y).sum(1) / x.square().sum(1)).nan_to_num(0.0, 0.0, 0.0)
    is_affine: Tensor = (y - slope[:, None] * x).norm(dim=1) <= 2 * eps.clamp(min=1e-14) * new.norm(
        dim=1
    )
    return (2 * num_distinct > lengths) & ~is_affine


def mean_change(old: Tensor, new: Tensor) -> float:
    """Return the mean distance of the elements that have changed; a NaN is as far away as possible.

    Example:
        >>> mean_change(torch.zeros(3, dtype=torch.float64), torch.tensor([0.0, 1.0, -2.0]))
        1.5
    """
    distances = (new - old)[~is_same(old, new)].abs().nan_to_num(1e300, 1e300)
    return float(distances.sum()) / max(len(distances), 1)
