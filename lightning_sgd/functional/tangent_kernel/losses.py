"""Residuals of losses, and the kernel that moves them.

Gradient descent on the mean of a loss ℓ over N inputs changes the outputs f of a network by −η K ∇ℓ, to first order,
with the tangent kernel K = J J^T / N. For a recursion in one vector u with a symmetric matrix M,

    u ← (I − η M) u,    M = F^T K F,

the derivative ∇ℓ has to be −F u:

**Mean squared error** of C outputs, ℓ = ‖y − f‖² / C: u = (y − f) / √C, and M = (2/C) K. ‖u‖² / N is the loss.

**Cross-entropy** with probabilities p: −∇ℓ = e_y − p, and to first order e_y − p ← (I − η H K)(e_y − p) with H =
diag(p) − p p^T. H K is not symmetric, but H = F F^T with

    F = diag(√p) − p √p^T,    e_y − p = F u,    u = (e_y − p) / √p,

as can be seen by multiplying out. Then u ← (I − η F^T K F) u. ‖u‖² = 1/p_y − 1 is 0 for a network that is sure of the
right class, and C − 1 for one that knows nothing. M has the eigenvalues of the generalised Gauss–Newton matrix of the
loss, but for zeros.

An input may have several labels, as a text has one for each word: then the mean is that over labels, and p, y and F are
those of a label. Where there is no label, F is 0.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, TypeAlias

import torch
from torch import Tensor

from lightning_sgd._inputs.validation import expect, expect_one_of
from lightning_sgd._tensors.batches import IGNORE_INDEX
from lightning_sgd.functional.classification import expect_labels, read_labels
from lightning_sgd.functional.precision import widest_dtype
from lightning_sgd.functional.tangent_kernel.operator import TangentKernelOperator

LossName: TypeAlias = Literal["cross_entropy", "mse"]

NO_CLASS = IGNORE_INDEX
"""Stands for a missing label, as in torch."""


@dataclass(frozen=True, slots=True)
class LossKernel:
    """The symmetric matrix M with which gradient descent on the mean of a loss moves its residual.

    Attributes:
        kernel: The tangent kernel K.
        probabilities: For cross-entropy, what the network gives each class, in the shape of its outputs, and 0 where
            there is no label; else ``None``.
        class_dim: Dimension of the classes.
        num_labels: Labels that the loss is the mean of.
    """

    kernel: TangentKernelOperator
    probabilities: Tensor | None = None
    class_dim: int = 1
    num_labels: int = 0

    @property
    def shape(self) -> torch.Size:
        """The shape, (N·C, N·C)."""
        return self.kernel.shape

    @property
    def device(self) -> torch.device:
        """Where vectors have to be."""
        return self.kernel.device

    def __matmul__(self, vector: Tensor) -> Tensor:
        """Compute M v for a vector of length N·C."""
        p = self.probabilities
        if p is None:
            num_outputs = self.kernel.outputs[0].numel()
            return self.kernel @ vector * (2 / num_outputs)
        root = p.sqrt()
        rows = vector.reshape(p.shape)
        rows = root * rows - p * (root * rows).sum(self.class_dim, keepdim=True)
        rows = (self.kernel @ rows.flatten()).reshape(p.shape)
        rows = root * (rows - (p * rows).sum(self.class_dim, keepdim=True))
        # The kernel is a mean over inputs.
        return rows.flatten() * (len(p) / self.num_labels)


def residual_of(
    kernel: TangentKernelOperator, targets: Tensor, loss: LossName | None = None
) -> tuple[LossKernel, Tensor]:
    """Return the matrix that moves the residual, and the residual u / √N, a vector with a number for each output.

    Args:
        kernel: Knows the outputs of the network.
        targets: Classes, in the shape of the outputs without the dimension of the classes, which is the second or the
            last one, and −100 where there is none; or numbers in the shape of the outputs.
        loss: By default cross-entropy for integers, else the mean squared error.

    Raises:
        ValueError: If targets and outputs do not fit.
    """
    name: LossName = "mse" if targets.is_floating_point() else "cross_entropy"
    if loss is not None:
        expect_one_of(loss, LossName, "loss")
        name = loss
    outputs = kernel.outputs.to(widest_dtype(kernel.device))
    shape = tuple(outputs.shape)
    got = tuple(targets.shape)
    if name == "mse":
        fits = targets.numel() == outputs.numel() and len(targets) == len(outputs)
        expect(fits, "targets", f"of shape {shape}, like the outputs", got, "Or pass `forward_fn`.")
        scale = outputs.numel() ** -0.5
        return LossKernel(kernel), (targets.to(outputs).reshape(shape) - outputs).flatten() * scale
    remedy = f"Mark unlabeled positions with {NO_CLASS}, or set `loss` to `mse`."
    labels = expect_labels(read_labels(shape, targets, -1), "targets", shape, targets, remedy)
    dim = labels.class_dim
    remedy = "Pass a `forward_fn` that returns the logits (0, z) for a single logit z."
    expect(dim is not None, "module", "one that returns logits of shape (N, C)", shape, remedy)
    assert dim is not None
    is_label = labels.mask.unsqueeze(dim)
    expect(bool(is_label.any()), "targets", "not all ignored", got, "Use more samples.")
    targets = labels.distribution(shape[dim]).movedim(1, dim)
    logs = outputs.log_softmax(dim)
    # By logarithms: the probability of a class may be too small for a number.
    residual = is_label * (targets * (-logs / 2).exp() - (logs / 2).exp())
    num_labels = int(is_label.sum())
    matrix = LossKernel(kernel, is_label * logs.exp(), dim, num_labels)
    return matrix, residual.flatten() * num_labels**-0.5


def remaining(matrix: LossKernel, residual: Tensor, earlier: Tensor | None) -> float:
    """Compute the squared norm of a residual in the metric of an earlier measurement, whose curve predicts it.

    With cross-entropy the residual is the error of the probabilities divided by their roots. The curve knows only the
    roots of its own time.

    Args:
        matrix: Of now.
        residual: Of now.
        earlier: The probabilities of that measurement; ``None`` for the mean squared error.
    """
    if earlier is not None and matrix.probabilities is not None:
        before = earlier.to(matrix.probabilities).clamp(min=torch.finfo(earlier.dtype).tiny)
        residual = residual * (matrix.probabilities / before).sqrt().flatten()
    return float(residual @ residual)
