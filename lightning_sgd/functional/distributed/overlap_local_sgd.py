r"""Overlap-Local-SGD: models are pulled towards an anchor, the mean of the models one round ago.

Each of m ranks takes τ steps of its own optimizer, then, at a boundary, pulls its model back towards the anchor,

.. math::
    x_i \leftarrow (1-\alpha)\, x_i + \alpha z ,

and the ranks start to average the pulled-back models. The mean is needed only at the next boundary,

.. math::
    v \leftarrow \beta v + (\bar x - z), \qquad z \leftarrow z + v ,

so that the average may take τ steps of time. With models and anchor as columns and β = 0 a boundary multiplies by

.. math::
    W = \begin{pmatrix} (1-\alpha) I & \tfrac{1-\alpha}{m} \mathbf 1 \\ \alpha \mathbf 1^\top & \alpha \end{pmatrix},

which keeps :math:`y = (1-\alpha)\bar x + \alpha z` and shrinks the distances from it by the factor 1 − α. In the long
run a step of every rank moves the anchor by only :math:`(1-\alpha)/(1-\alpha\beta)` of its size.

That is never more than the step itself: models that are pulled towards an anchor cannot move more slowly than it. An
outer optimizer, which is to go further than the ranks went, therefore has no pullback. It moves the shared weights z
along the mean displacement :math:`z - \bar x` of the models :math:`x_i` that began to travel. Meanwhile rank i has gone
on to :math:`x_i'`, and continues from

.. math::
    x_i' \leftarrow z^+ + (x_i' - x_i),

so that the steps made meanwhile count in the next displacement, and every step counts once.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from lightning_sgd._tensors.devices import chunks
from lightning_sgd.functional.distributed.flat_buffers import FlatBuffers, elements, runs, subtract


@torch.no_grad()
def pull_back_(model: Tensor, anchor: Tensor, pullback: float, *, is_finite: bool = False) -> None:
    """Move a model towards the anchor, in place.

    Args:
        model: Model, or several as rows [x].
        anchor: Anchor [z].
        pullback: Pullback strength [α].
        is_finite: Whether the anchor is known to have no infinite entry.

    Example:
        >>> model = torch.tensor([1.0, 2.0])
        >>> pull_back_(model, torch.zeros(2), 0.75)
        >>> model
        tensor([0.2500, 0.5000])
    """
    # A model that equals the anchor stays bitwise identical, also where both are infinite.
    is_there = None if is_finite else model == anchor
    model.lerp_(anchor.expand_as(model), pullback)
    if is_there is not None:
        torch.where(is_there, anchor, model, out=model)


@torch.no_grad()
def move_anchor_(
    anchor: Tensor, velocity: Tensor, mean: Tensor, momentum: float, *, is_finite: bool = False
) -> None:
    """Move the anchor towards the mean of the pulled-back models, in place.

    The velocity has the unit of the weights: in units of gradients, a learning rate of zero would divide by zero.

    Args:
        anchor: Anchor [z].
        velocity: Velocity of the anchor [v].
        mean: Mean of the pulled-back models [x̄].
        momentum: Factor of the old velocity [β].
        is_finite: Whether the anchor is known to have no infinite entry.

    Example:
        >>> anchor, velocity = torch.tensor([0.0]), torch.tensor([1.0])
        >>> move_anchor_(anchor, velocity, torch.tensor([3.0]), 0.5)
        >>> anchor, velocity
        (tensor([3.5000]), tensor([3.5000]))
    """
    # The same on all ranks, because anchor and mean are. The authors keep a velocity on each rank and average the
    # anchors, which is the same by linearity.
    moved = mean.add(velocity, alpha=momentum)
    if not is_finite:
        moved = anchor.where(anchor.isinf(), moved)
    subtract(moved, anchor, velocity, is_finite=is_finite)
    anchor.copy_(moved)


@torch.no_grad()
def shift_(
    models: Sequence[Tensor], begun: FlatBuffers, weights: Sequence[Tensor], *, is_finite: bool
) -> None:
    """Move models to new shared weights and keep the steps that they have made meanwhile: x' ← z + (x' − x).

    It takes two passes, and overwrites ``begun`` with z − x.

    Args:
        models: Parameters, or parts of them [x'].
        begun: The models when their exchange began [x].
        weights: The new shared weights, as views of flat buffers [z].
        is_finite: Whether the weights are known to have no infinite entry.
    """
    for _, run in runs(models, begun.views, weights, alignment=begun.alignment):
        for old, new in chunks(*run):
            subtract(new, old, old, is_finite=is_finite)
    if models:
        torch._foreach_add_(list(map(elements, models)), begun.views)


def effective_step(pullback: float, momentum: float) -> float:
    """Return the fraction of a step of all ranks by which the anchor moves in the long run.

    Args:
        pullback: Pullback strength [α].
        momentum: Momentum of the anchor [β].

    Example:
        >>> round(effective_step(0.6, 0.7), 3), effective_step(0.5, 0.0)
        (0.69, 0.5)
    """
    # 0.69 for the authors' α = 0.6 and β = 0.7: at an equal learning rate the method is slower than Local SGD.
    return (1 - pullback) / (1 - pullback * momentum)


def velocity_scale(lr: float, previous: float) -> float:
    """Return the factor that keeps a velocity in proportion to the learning rate, if both learning rates are positive.

    Example:
        >>> velocity_scale(0.05, 0.1), velocity_scale(0.1, 0.0)
        (0.5, 1.0)
    """
    return lr / previous if lr > 0 and previous > 0 else 1.0
