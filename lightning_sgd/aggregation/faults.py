"""Attacks that do not use the honest rows, and faults of memory, arithmetic and data."""

from __future__ import annotations

from typing import ClassVar, Literal, TypeAlias

import torch
from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import expect, expect_one_of, is_finite_at_least
from lightning_sgd.aggregation._attack import Attack, Scope
from lightning_sgd.functional.robust.attacks import flip_exponent_bit


@check_arguments
class GaussianAttack(Attack):
    """Independent normal noise in place of a gradient.

    Args:
        mean: Mean of every coordinate.
        std: Standard deviation of every coordinate.

    Example:
        >>> GaussianAttack(std=0.0)(torch.ones(2, 1), torch.ones(1, 1), torch.Generator())
        tensor([[0.]])
    """

    scope: Scope = "own"

    def __init__(self, mean: float = 0.0, std: float = 1.0) -> None:
        fits = is_finite_at_least(std, 0.0)
        expect(fits, "std", "a non-negative number", std, "The default is 1.")
        self.mean = mean
        self.std = std

    def __call__(self, honest: Tensor, own: Tensor, generator: torch.Generator) -> Tensor:
        """Return a different row for every faulty worker."""
        # On the generator's device, so that the numbers are the same whatever device the rows are on.
        noise = torch.randn(own.shape, generator=generator, device=generator.device)
        return (self.mean + self.std * noise).to(own)


@check_arguments
class ConstantAttack(Attack):
    """The same number in every coordinate, such as 0 for a worker that does not train.

    Args:
        value: The value to send.

    Example:
        >>> ConstantAttack(3.0)(torch.ones(2, 1), torch.ones(1, 1), torch.Generator())
        tensor([[3.]])
    """

    scope: Scope = "own"

    def __init__(self, value: float = 0.0) -> None:
        self.value = float(value)

    def __call__(self, honest: Tensor, own: Tensor, generator: torch.Generator) -> Tensor:
        """Return the same row for all faulty workers."""
        return torch.full_like(own, self.value)


NotANumber: TypeAlias = Literal["nan", "inf"]


class NonFinite(ConstantAttack):
    """NaN or infinity in every coordinate: one such row makes a mean useless.

    Args:
        value: ``"nan"`` or ``"inf"``.

    Example:
        >>> NonFinite("inf")(torch.ones(2, 1), torch.ones(1, 1), torch.Generator())
        tensor([[inf]])
    """

    def __init__(self, value: NotANumber = "nan") -> None:
        expect_one_of(value, NotANumber, "value", "Use ConstantAttack for finite values.")
        super().__init__(float(value))


@check_arguments
class BitFlip(Attack):
    """Simulate memory faults by flipping one exponent bit in random coordinates of the worker's gradient.

    Args:
        num_coordinates: Number of corrupted coordinates per faulty row [k].
        bit: Exponent bit to flip, from 0 (lowest) to 7 (highest, which makes small values huge).

    Example:
        >>> BitFlip(num_coordinates=1, bit=1)(torch.ones(2, 1), torch.ones(1, 1), torch.Generator())
        tensor([[0.2500]])
    """

    scope: Scope = "own"

    def __init__(self, num_coordinates: int = 1, bit: int = 7) -> None:
        remedy = "The default is 1."
        expect(num_coordinates >= 1, "num_coordinates", "at least 1", num_coordinates, remedy)
        expect(bit in range(8), "bit", "from 0 to 7", bit, "The exponent has eight bits.")
        self.num_coordinates = num_coordinates
        self.bit = bit

    def __call__(self, honest: Tensor, own: Tensor, generator: torch.Generator) -> Tensor:
        """Return a different row for every faulty worker."""
        sent = own.clone()
        for row in sent:
            # With replacement: a coordinate that is drawn twice is flipped once.
            hit = torch.randint(
                row.numel(), (self.num_coordinates,), generator=generator, device=generator.device
            ).to(row.device)
            row[hit] = flip_exponent_bit(row[hit], self.bit).to(row)
        return sent


@check_arguments
class LabelFlip:
    """Label flipping: a faulty worker trains normally, but with each label y replaced by K − 1 − y.

    Args:
        num_classes: Number of classes [K].

    Example:
        >>> LabelFlip(num_classes=10)(torch.tensor([0, 3, 9]))
        tensor([9, 6, 0])
    """

    scope: ClassVar[str] = "labels"

    def __init__(self, num_classes: int) -> None:
        expect(
            num_classes >= 2,
            "num_classes",
            "at least 2",
            num_classes,
            "Use the dataset's class count.",
        )
        self.num_classes = num_classes

    def __call__(self, labels: Tensor) -> Tensor:
        """Flip labels.

        Args:
            labels: Classes from 0 to K − 1, of any shape.
        """
        return self.num_classes - 1 - labels
