"""What a measurement says about the steps that follow, and how the next measurement finds it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from torch import Tensor

from lightning_sgd.functional.tangent_kernel.error_curve import DescentStep, ErrorCurve


@dataclass
class Outlook:
    """A measurement, as far as later ones and the figure need it.

    Attributes:
        curve: How the residual will shrink.
        step: Step of the optimizer; ``None`` if it is none of gradient descent.
        probabilities: Of the classes, with cross-entropy: in their measure the next residual is compared.
    """

    time: int
    num_steps: int
    curve: ErrorCurve
    step: DescentStep | None
    probabilities: Tensor | None = None

    @property
    def residual(self) -> float:
        """The mean over the samples."""
        return self.curve.squared_norm

    def learned(self, num_steps: float) -> tuple[float, float]:
        """Bound the fraction of the residual that is learned in so many steps."""
        assert self.step is not None
        return self.curve.learned(num_steps, self.step)

    def state_dict(self) -> dict[str, Any]:
        """Return numbers, lists and a tensor."""
        return {
            "time": self.time,
            "num_steps": self.num_steps,
            "curve": self.curve.state_dict(),
            "step": None if self.step is None else asdict(self.step),
            "probabilities": self.probabilities,
        }

    @staticmethod
    def from_state(state_dict: Mapping[str, Any] | None) -> Outlook | None:
        """Restore what :meth:`state_dict` returned."""
        if state_dict is None:
            return None
        step = state_dict["step"]
        return Outlook(
            state_dict["time"],
            state_dict["num_steps"],
            ErrorCurve.from_state(state_dict["curve"]),
            None if step is None else DescentStep(**step),
            state_dict["probabilities"],
        )


def flat(curve: ErrorCurve, num_products: int) -> list[float]:
    """Return a curve as numbers, as many for every curve of so many products or fewer."""
    # Zeros at the end are further directions, in which there is nothing of the residual.
    padding = [0.0] * (num_products - len(curve.diagonal))
    return [curve.squared_norm, *curve.diagonal, *padding, *curve.off_diagonal, *padding]


def from_flat(numbers: Sequence[float]) -> ErrorCurve:
    """Restore what :func:`flat` returned."""
    norm, *others = numbers
    half = len(others) // 2
    return ErrorCurve(norm, tuple(others[:half]), tuple(others[half:]))
