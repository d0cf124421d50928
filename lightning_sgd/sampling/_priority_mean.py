"""State the losses of a batch's samples in the training step."""

from __future__ import annotations

from torch import Tensor

from lightning_sgd._capture.loss_recorder import stated_mean
from lightning_sgd._inputs.validation import expect


def priority_mean(losses: Tensor, outputs: Tensor | None = None) -> Tensor:
    """State the loss of each sample of a batch, and return their mean.

    It tells :class:`~lightning_sgd.HardSampleMonitor` and :class:`~lightning_sgd.PrioritySampling` the losses that they
    cannot find themselves, as those of a detector. The latter weights the mean; otherwise it is ``losses.mean()``.

    Args:
        losses: One for each sample, of shape (b,).
        outputs: What they were computed from, of shape (b, …), for scores by gradients; a sample's loss must depend on
            its own row only. Without it, and for losses that do not come from ``torch.nn.functional`` directly, the
            score is the loss.

    Example:
        >>> import torch
        >>> priority_mean(torch.tensor([1.0, 3.0]))
        tensor(2.)
    """
    is_real = isinstance(losses, Tensor) and losses.is_floating_point()
    remedy = "Use a loss function with reduction='none'."
    expect(is_real, "losses", "a floating-point tensor", losses, remedy)
    return stated_mean(losses, outputs)
