r"""The exact loss of a two-layer student against a two-layer teacher, for Gaussian inputs.

With x ~ N(0, I), the student f(x) = Σ_j ‖w_j‖·|⟨w_j, x⟩| and the teacher f*(x) = Σ_i |⟨v_i, x⟩|, the loss is
L = ½·E(f − f*)². For unit vectors with cosine c,

    E|⟨a, x⟩|·|⟨b, x⟩| = (2/π)·φ(c),   φ(c) = √(1 − c²) + c·arcsin c.

Both networks are one sum over neurons with unit vectors u_k and coefficients p_k: ‖w_j‖² for students, −‖v_i‖ for
teachers. Hence L = (1/π)·Σ_kl p_k·p_l·φ(⟨u_k, u_l⟩). With E|⟨a, x⟩|·sgn⟨b, x⟩·x = (2/π)(√(1 − c²)·b + arcsin(c)·a)
the gradient is ‖w_j‖·(I + u_j·u_jᵀ)·G_j for G_j = (2/π)·Σ_k p_k·(√(1 − c²)·u_j + arcsin(c)·u_k) with c = ⟨u_k, u_j⟩.

With ReLU in place of the absolute value, relu(t) = (t + |t|)/2, and the mixed terms vanish by symmetry:
L_relu = (L + ½·‖Σ_j ‖w_j‖·w_j − Σ_i v_i‖²)/4.

Autograd would give NaN for parallel neurons.
"""

from __future__ import annotations

import math
from typing import Any, Literal, TypeAlias

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd.functional.precision import widest_dtype

Activation: TypeAlias = Literal["abs", "relu"]


def abs_population_loss(weight: Tensor, teacher: Tensor) -> Tensor:
    r"""Compute the exact population loss of a two-layer teacher-student model with absolute-value activations.

    .. math::
        L(W) = \tfrac12\, \mathbb{E}_{x \sim N(0, I)}
        \Bigl(\sum_j \|w_j\|\, |\langle w_j, x\rangle| - \sum_i |\langle v_i, x\rangle|\Bigr)^2

    The loss is in closed form, without sampling noise. The gradient is exact even if a student neuron is aligned with a
    teacher neuron, and 0 for a neuron of norm 0. Uses float64 if the device supports it. Cost: O((m + r)²·d).

    Args:
        weight: Student weights [W], shape (m, d).
        teacher: Teacher weights [v], shape (r, d); treated as a constant.

    Returns:
        A scalar with the dtype of ``weight``; differentiable once.

    Raises:
        ValueError: If the shapes are incompatible.

    Example:
        >>> student = torch.tensor([[2.0, 0.0]], requires_grad=True)
        >>> loss = abs_population_loss(student, torch.tensor([[0.0, 1.0]]))
        >>> loss.backward()
        >>> round(loss.item(), 4), round(student.grad[0, 0].item(), 4)
        (5.9535, 13.4535)

    Reference:
        Mo Zhou, Rong Ge, Chi Jin. A Local Convergence Theory for Mildly Over-Parameterized Two-Layer Neural Network.
        COLT 2021.
    """
    expect(
        weight.ndim == 2 and teacher.ndim == 2 and weight.shape[1] == teacher.shape[1],
        "teacher",
        "a matrix with as many columns as `weight`",
        Words(f"{tuple(teacher.shape)} for {tuple(weight.shape)}"),
        "Pass one neuron per row.",
    )
    loss: Tensor = _AbsPopulationLoss.apply(weight, teacher)  # type: ignore[no-untyped-call]  # of torch
    return loss


def relu_population_loss(weight: Tensor, teacher: Tensor) -> Tensor:
    """Compute the same loss for networks with ReLU in place of the absolute value."""
    signed = precise(weight)
    linear = (signed.norm(dim=1, keepdim=True) * signed).sum(dim=0) - precise(teacher).sum(dim=0)
    rest = abs_population_loss(signed, precise(teacher))
    loss: Tensor = (rest + linear.square().sum() / 2) / 4
    return loss.to(weight.dtype)


def student_output(weight: Tensor, x: Tensor, activation: Activation) -> Tensor:
    """Compute Σ_j ‖w_j‖·σ(⟨w_j, x⟩) for students of shape (m, d) and inputs of shape (n, d)."""
    output: Tensor = _activate(x @ weight.T, activation) @ weight.norm(dim=1)
    return output


def teacher_output(teacher: Tensor, x: Tensor, activation: Activation) -> Tensor:
    """Compute Σ_i σ(⟨v_i, x⟩) for teachers of shape (r, d) and inputs of shape (n, d)."""
    return _activate(x @ teacher.T, activation).sum(dim=1)


def abs_kernel(a: Tensor, b: Tensor) -> Tensor:
    """Compute E|⟨a_i, x⟩|·|⟨b_j, x⟩| for Gaussian x and all pairs of rows, shape (rows of a, rows of b)."""
    cosine = (directions(a) @ directions(b).T).clamp(-1.0, 1.0)
    norms = a.norm(dim=1)[:, None] * b.norm(dim=1)
    kernel: Tensor = 2 / math.pi * norms * _phi(cosine)
    return kernel


def directions(rows: Tensor) -> Tensor:
    """Divide every row by its norm; a row of zeros stays as it is."""
    norms = rows.norm(dim=1, keepdim=True)
    units: Tensor = rows / norms.where(norms > 0, 1.0)
    return units


def precise(tensor: Tensor) -> Tensor:
    """Turn a tensor into float64, or into float32 on devices without it.

    The loss is a small difference of large sums: in float32 nothing of it is left below 1e-6.
    """
    return tensor.to(widest_dtype(tensor.device))


def _activate(t: Tensor, activation: Activation) -> Tensor:
    return t.abs() if activation == "abs" else t.relu()


def _phi(cosine: Tensor) -> Tensor:
    return (1 - cosine.square()).sqrt() + cosine * cosine.arcsin()


class _AbsPopulationLoss(torch.autograd.Function):
    """The loss with the gradient of the formula: autograd's is NaN at c = ±1, which every pair (w_j, w_j) has."""

    @staticmethod
    def forward(ctx: Any, weight: Tensor, teacher: Tensor) -> Tensor:
        """Compute the loss, and the gradient while the cosines are there."""
        students, teachers = precise(weight), precise(teacher)
        num = len(students)
        norms = students.norm(dim=1)
        units = torch.cat([directions(students), directions(teachers)])
        p = torch.cat([norms.square(), -teachers.norm(dim=1)])
        cosine = (units @ units.T).clamp(-1.0, 1.0)
        root = (1 - cosine.square()).sqrt()
        arc = cosine.arcsin()
        loss = p @ (root + cosine * arc) @ p / math.pi
        if ctx.needs_input_grad[0]:
            u = units[:num]
            G = 2 / math.pi * ((root[:num] @ p)[:, None] * u + arc[:num] @ (p[:, None] * units))
            gradient = norms[:, None] * (G + (G * u).sum(dim=1, keepdim=True) * u)
            ctx.save_for_backward(gradient.to(weight.dtype))
        return loss.to(weight.dtype)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad_output: Tensor) -> tuple[Tensor, None]:
        """Scale the gradient."""
        (gradient,) = ctx.saved_tensors
        return grad_output * gradient, None
