"""Compressors: how a worker draws one sign for each coordinate of its gradient."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Literal, TypeAlias

import torch
from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments, named_calls
from lightning_sgd._inputs.validation import (
    expect,
    expect_one_of,
    expect_switch,
    is_finite_at_least,
    warn_no_effect,
)
from lightning_sgd.functional.distributed.stochastic_sign import (
    Calibration,
    dp_sign,
    gaussian_epsilon,
    gaussian_sigma,
    sto_sign,
)
from lightning_sgd.functional.optim.signprox import (
    BOUNDS,
    CONSTRAINTS,
    STRENGTH,
    Operators,
    Regularizer,
    checked_penalty,
    signprox_direction,
)
from lightning_sgd.functional.robust.stacked_rows import column_blocks
from lightning_sgd.strategies._equal.gradient_replica import GradientReplica
from lightning_sgd.strategies.stochastic_sign.privacy_ledger import PrivacyLedger

WidthRule: TypeAlias = Literal["rms", "max"]
ProtectedUnit: TypeAlias = Literal["worker", "micro_batch"]

MULTIPLIERS = {"rms": 3.0, "max": 0.3}
"""Width of the noise in units of what is measured."""

SMOOTHING = 0.9
"""The default, which alone is known not to be meant where nothing is measured."""


class SignCompressor(ABC):
    """Draws the signs that a worker sends instead of its gradient.

    Attributes:
        width_rule: Per-tensor gradient statistic that sets the noise width, if any.
        smoothing: Decay of the moving average of that statistic.
        has_width: Whether the noise is bounded, so that entries beyond ±1 after :meth:`prepare` have a
            deterministic sign.
        is_private: Whether the noise must be secret, and is therefore seeded by the operating system.
        adds_micro_batches: Whether the micro-batches of a rank are added up after :meth:`prepare`, and have one vote.
        needs_plain_steps: Whether the update must be exactly ``lr`` times the result of the vote.
    """

    width_rule: WidthRule | None = None
    smoothing: float = 0.0
    has_width = False
    is_private = False
    adds_micro_batches = False
    needs_plain_steps = False

    def prepare(  # noqa: B027  # most compressors need one of the two hooks
        self, replica: GradientReplica, rows: Tensor, widths: Tensor | None
    ) -> None:
        """Change the gradients in place before signs are drawn.

        Args:
            replica: Parameters of one optimizer.
            rows: Tensor of shape (k, d) for k workers.
            widths: Per-tensor statistics, of shape (p,).
        """

    @abstractmethod
    def draw(self, gradient: Tensor, generator: torch.Generator) -> Tensor:
        """Draw the signs of some coordinates.

        Args:
            gradient: The coordinates after :meth:`prepare`, of shape (s,).
            generator: This worker's random generator.

        Returns:
            Booleans of shape (s,), ``True`` for +1.
        """

    def finish(self, replica: GradientReplica) -> None:  # noqa: B027
        """Correct the parameters after the step, identically on all ranks."""

    def spent(self, num_steps: float) -> float | None:
        """Return the privacy budget [ε] spent over the given number of steps, if the signs are private."""
        return None

    def conclude(self, num_steps: float) -> str:
        """Return this compressor's part of the closing message."""
        return ""


@check_arguments
class StoSign(SignCompressor):
    r"""The sign of the gradient with uniform noise: its mean is the gradient, divided by the width of the noise.

    A coordinate g becomes +1 with probability (b + g)/(2b). With heterogeneous data, a vote of these signs follows the
    mean gradient, while a vote of plain signs does not. Coordinates beyond b have a deterministic sign, which acts as
    clipping.

    ``rms`` and ``max`` set b per tensor, to a multiple of the gradient's root mean square or largest entry, smoothed
    over steps. All ranks use the largest value after discarding the top tenth (at least one), to tolerate faulty ranks.

    Args:
        b: Width of the noise: ``rms``, ``max``, or a number for all coordinates.
        multiplier: Ratio of the width to the statistic; defaults to 3 for ``rms`` and 0.3 for ``max``.
        smoothing: Decay of the moving average of the statistic, in [0, 1).
        clip: Clip gradients at this multiple of b. Below 1, no sign is deterministic.

    Example:
        >>> StoSign("rms", multiplier=2)
        StoSign(b='rms', multiplier=2)
    """

    has_width = True

    def __init__(
        self,
        b: float | WidthRule = "rms",
        multiplier: float | None = None,
        smoothing: float = SMOOTHING,
        clip: float | None = None,
    ) -> None:
        if isinstance(b, str):
            expect_one_of(
                b, WidthRule, "b", "Or pass a number to use one width for all coordinates."
            )
            self.width_rule = b
            if multiplier is None:
                multiplier = MULTIPLIERS[b]
        else:
            expect(is_finite_at_least(b, 0) and b > 0, "b", "a number above 0", b, "Try 'rms'.")
            expect(
                multiplier is None,
                "multiplier",
                "None with a number for `b`",
                multiplier,
                "Scale `b` instead.",
            )
            if smoothing != SMOOTHING:
                warn_no_effect(
                    "`smoothing` has no effect with a number for `b`: nothing is measured."
                )
            multiplier = b
        fits = is_finite_at_least(multiplier, 0) and multiplier > 0
        expect(fits, "multiplier", "a number above 0", multiplier, "Try 3.")
        fits = is_finite_at_least(smoothing, 0) and smoothing < 1
        expect(fits, "smoothing", "in [0, 1)", smoothing, "Try 0.9.")
        fits = clip is None or (is_finite_at_least(clip, 0) and 0 < clip <= 1)
        expect(
            fits,
            "clip",
            "in (0, 1]",
            clip,
            "Omit it to give gradients beyond b a deterministic sign.",
        )
        self.multiplier = multiplier
        self.smoothing = smoothing
        self.clip = clip

    def __repr__(self) -> str:
        clip = "" if self.clip is None else f", clip={self.clip:g}"
        if self.width_rule is None:
            return f"StoSign(b={self.multiplier:g}{clip})"
        return f"StoSign(b={self.width_rule!r}, multiplier={self.multiplier:g}{clip})"

    def prepare(self, replica: GradientReplica, rows: Tensor, widths: Tensor | None) -> None:
        """Divide the gradients by the width of the noise."""
        if widths is None:
            rows.div_(self.multiplier)
        else:
            # A tensor whose gradient was always zero has no width yet: its first signs are certain.
            tiny = torch.finfo(rows.dtype).tiny
            scales = (self.multiplier * widths).clamp(min=tiny)
            # CUDA fuses the divisions by numbers, but takes one kernel per tensor to divide by tensors.
            divisors = scales.unbind() if scales.device == rows.device else scales.tolist()
            for row in rows:
                torch._foreach_div_(replica.gradients.views(row), divisors)
        if self.clip is not None:
            rows.clamp_(-self.clip, self.clip)

    def draw(self, gradient: Tensor, generator: torch.Generator) -> Tensor:
        """Draw signs with noise of width 1."""
        return sto_sign(gradient, 1.0, generator)


class Sign(SignCompressor):
    """The sign of the gradient, with a random sign for zeros.

    This gives signSGD with majority vote, which can fail on heterogeneous data; see :class:`StoSign`.

    Example:
        >>> Sign()
        Sign()
    """

    def __repr__(self) -> str:
        return f"{type(self).__name__}()"

    def draw(self, gradient: Tensor, generator: torch.Generator) -> Tensor:
        """Return the signs."""
        signs = gradient > 0
        is_zero = gradient == 0
        # Zeros are common where layers are not used, and −1 for all of them would be a drift.
        if not gradient.is_cpu:  # counting the zeros would wait for the device
            return torch.empty_like(signs).random_(generator=generator).where(is_zero, signs)
        num_zeros = int(is_zero.sum())
        if num_zeros:
            coins = torch.randint(2, (num_zeros,), generator=generator, device=gradient.device)
            signs[is_zero] = coins.bool()
        return signs


@check_arguments
class ProxSign(Sign):
    """The sign of a proximal-gradient step, for losses with a penalty or bounds on the weights.

    Every rank computes a tentative step with the optimizer's ``lr`` and votes on its direction. Requires SGD without
    momentum. :class:`~lightning_sgd.SignProx` is the single-device equivalent.

    Args:
        regularizer: ``l1``, ``elastic_net``, ``group``, ``nonnegative``, ``box``, or a list of proximal
            operators, as for ``SignProx``. All workers draw the same ones.
        strength: Regularization strength [λ], on the scale of one gradient entry. Omit it for constraints.
        l2_strength: Factor of half the squared norm in an elastic net [λ₂].
        bounds: Lower and upper bound of a box.
        clamp_at_zero: With a penalty, stop at zero instead of crossing it. With a constraint, stay within the bounds.
        num_sampled: Number of operators from the list that a step averages.

    Example:
        >>> ProxSign("l1", 0.01)
        ProxSign(regularizer='l1', strength=0.01)
    """

    needs_plain_steps = True

    def __init__(
        self,
        regularizer: Regularizer | Operators = "l1",
        strength: float = STRENGTH,
        l2_strength: float = 0.0,
        bounds: tuple[float, float] = BOUNDS,
        clamp_at_zero: bool = True,
        num_sampled: int = 1,
    ) -> None:
        self.penalty = checked_penalty(regularizer, strength, l2_strength, bounds)
        expect_switch(clamp_at_zero, "clamp_at_zero")
        self.penalty.check_num_sampled(num_sampled)
        self.clamp_at_zero = clamp_at_zero
        self._num_sampled = num_sampled
        self._signs: list[Tensor] = []

    def __repr__(self) -> str:
        penalty = self.penalty
        strength = "" if penalty.regularizer in CONSTRAINTS else f", strength={penalty.strength:g}"
        return f"ProxSign(regularizer={penalty.regularizer!r}{strength})"

    def prepare(self, replica: GradientReplica, rows: Tensor, widths: Tensor | None) -> None:
        """Replace the gradients by the directions of proximal steps."""
        lrs = {
            id(p): group["lr"] for group in replica.optimizer.param_groups for p in group["params"]
        }
        tensors = replica.gradients.tensors
        penalty = self.penalty.sample(self._num_sampled, replica.num_steps + 1)
        for row in rows:
            for param, view in zip(tensors, replica.gradients.views(row), strict=True):
                view.copy_(signprox_direction(param.detach(), view, lrs[id(param)], penalty))
        if self.clamp_at_zero and not penalty.is_zero:
            self._signs = [param.detach().sign().to(torch.int8) for param in tensors]

    def finish(self, replica: GradientReplica) -> None:
        """Clamp parameters that the step moved across zero or out of bounds."""
        for param, sign in zip(replica.gradients.tensors, self._signs, strict=False):
            if self.penalty.regularizer in CONSTRAINTS:
                param.detach().clamp_(*self.penalty.box)
            else:
                param.detach().masked_fill_(param.sign() * sign < 0, 0.0)
        self._signs = []


@check_arguments
class DPSign(SignCompressor):
    r"""The sign of the clipped gradient with Gaussian noise, which makes each message differentially private.

    Each worker's gradient is clipped to the norm ``clip`` [C] and gets noise with the standard deviation σ of the
    Gaussian mechanism. Taking signs preserves the guarantee. It holds for each message (local differential privacy), so
    other ranks need not be trusted, and the noise is accordingly large. T steps compose to a single release with noise
    σ/√T. The object keeps the total over all runs that use it, and over the checkpoints that they resume.

    By default all data of a worker is protected. Protecting single samples takes k times less noise relative to the
    gradient: with ``unit="micro_batch"``, a rank's k micro-batch gradients are clipped separately, and their sum gets
    the same noise. Micro-batches of one sample give per-example clipping; a sample must not appear in two of them.

    The guarantee does not cover logged metrics, batch norm buffers, checkpoints, which parameters have gradients, or
    whether gradients are finite. The noise is seeded by the operating system, so runs are not reproducible. The
    generator is not cryptographically secure.

    Args:
        epsilon: Privacy budget per step [ε].
        delta: Failure probability of the guarantee [δ].
        clip: Maximum norm of a worker's gradient [C].
        calibration: ``analytic``, or ``classical``, which needs ε < 1 and gives more noise.
        unit: Unit of privacy: a whole ``worker``, or one ``micro_batch``, which requires ``workers: both``.

    Example:
        >>> DPSign(epsilon=0.5, delta=1e-5, clip=1.0)
        DPSign(epsilon=0.5, delta=1e-05, clip=1, sigma=14.1)
    """

    is_private = True

    def __init__(
        self,
        epsilon: float,
        delta: float,
        clip: float,
        calibration: Calibration = "analytic",
        unit: ProtectedUnit = "worker",
    ) -> None:
        expect_one_of(unit, ProtectedUnit, "unit", "The default is 'worker'.")
        fits = is_finite_at_least(clip, 0) and clip > 0
        expect(
            fits,
            "clip",
            "a number above 0",
            clip,
            "Differential privacy requires bounded gradients.",
        )
        # Other data can turn a whole clipped gradient round, be it alone or one of a sum.
        self.sigma = gaussian_sigma(epsilon, delta, 2 * clip, calibration)
        self.epsilon = epsilon
        self.delta = delta
        self.clip = clip
        self.adds_micro_batches = unit == "micro_batch"
        self.ledger = PrivacyLedger()

    def __repr__(self) -> str:
        unit = ", unit='micro_batch'" if self.adds_micro_batches else ""
        return (
            f"DPSign(epsilon={self.epsilon:g}, delta={self.delta:g}, clip={self.clip:g}, "
            f"sigma={self.sigma:.3g}{unit})"
        )

    def prepare(self, replica: GradientReplica, rows: Tensor, widths: Tensor | None) -> None:
        """Clip the gradient of each worker or micro-batch."""
        if not len(rows):
            return
        # By blocks, to bound the float64 copy.
        squares = [block.double().square().sum(1, keepdim=True) for _, block in column_blocks(rows)]
        norms = torch.stack(squares).sum(dim=0).sqrt()
        rows.mul_((self.clip / norms).clamp(max=1.0))

    def draw(self, gradient: Tensor, generator: torch.Generator) -> Tensor:
        """Draw signs with Gaussian noise."""
        return dp_sign(gradient, self.sigma, generator)

    @property
    def privacy_cost(self) -> float:
        """The square of the sensitivity over the noise [(Δ₂/σ)²], which adds up over the votes."""
        return (2 * self.clip / self.sigma) ** 2

    def spent(self, num_steps: float) -> float:
        """Return the total ε over the given number of steps, at the same δ."""
        if num_steps == 0 or math.isinf(num_steps):
            return float(num_steps)
        return gaussian_epsilon(self.sigma / (2 * self.clip * math.sqrt(num_steps)), self.delta)

    def conclude(self, num_steps: float) -> str:
        """Describe the total privacy budget spent."""
        if not num_steps:
            return ""
        if math.isinf(num_steps):
            return " The votes are not differentially private, since those before the checkpoint had no Gaussian noise."
        total = self.spent(num_steps)
        unit = " for each micro-batch" if self.adds_micro_batches else ""
        return f" The votes of each worker are ({total:.3g}, {self.delta:g})-differentially private{unit}."


COMPRESSORS: dict[str, Callable[..., SignCompressor]] = {
    "sto": StoSign,
    "sign": Sign,
    "prox": ProxSign,
    "dp": DPSign,
}
"""The class of each name."""


def get_compressor(spec: str | SignCompressor) -> SignCompressor:
    """Build a compressor from its name, with settings in brackets; pass an object through.

    Example:
        >>> get_compressor("sto(b=0.1)")
        StoSign(b=0.1)
    """
    if isinstance(spec, SignCompressor):
        return spec
    try:
        calls: list[tuple[str, dict[str, Any]]] = named_calls(spec)
    except (SyntaxError, TypeError, ValueError):
        calls = []
    remedy = f"Names are {', '.join(COMPRESSORS)}; with settings for example sto(b=0.1)."
    known = len(calls) == 1 and calls[0][0] in COMPRESSORS
    expect(known, "compressor", "an object such as StoSign(), or its name", spec, remedy)
    ((name, settings),) = calls
    try:
        return COMPRESSORS[name](**settings)
    except TypeError as error:
        # A wrong name of a setting, or a missing one: Python's message says which.
        raise ValueError(
            f"Expected `compressor` to have valid arguments for {name}; {error}."
        ) from None
