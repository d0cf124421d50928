"""Losses by name, as a configuration file and a checkpoint hold them."""

from __future__ import annotations

import dataclasses

from lightning_sgd._inputs.arguments import named_calls
from lightning_sgd._inputs.validation import expect
from lightning_sgd.functional.boosting.losses import (
    BinaryLogistic,
    BoostingLoss,
    GeneralizedIDivergence,
    SoftmaxCrossEntropy,
    SquaredError,
)
from lightning_sgd.functional.boosting.ranking import PairwiseLogistic

LOSSES: dict[str, type[BoostingLoss]] = {
    "squared_error": SquaredError,
    "binary_logistic": BinaryLogistic,
    "softmax_cross_entropy": SoftmaxCrossEntropy,
    "pairwise_logistic": PairwiseLogistic,
    "generalized_i_divergence": GeneralizedIDivergence,
}


def read_loss(loss: str | BoostingLoss) -> BoostingLoss:
    """Build the loss that a text names.

    Args:
        loss: One of the names, with settings in brackets if it has any; a loss itself is returned as it is.

    Raises:
        ValueError: If there is no such loss.

    Example:
        >>> read_loss("pairwise_logistic(sigma=2.0)")
        PairwiseLogistic(sigma=2.0)
    """
    if isinstance(loss, BoostingLoss):
        return loss
    try:
        ((name, settings),) = named_calls(loss)
        return LOSSES[name](**settings)
    except (SyntaxError, ValueError, KeyError, TypeError):
        names = ", ".join(LOSSES)
        expect(False, "loss", f"one of {names}", loss, "Or pass a custom `BoostingLoss`.")
        raise


def spell_loss(loss: BoostingLoss) -> str | None:
    """Return the text from which :func:`read_loss` builds an equal loss, or ``None`` for a class of the user.

    Example:
        >>> spell_loss(PairwiseLogistic(sigma=2.0)), spell_loss(SquaredError())
        ('pairwise_logistic(sigma=2.0)', 'squared_error')
    """
    for name, kind in LOSSES.items():
        if type(loss) is kind:
            fields = dataclasses.fields(kind)  # type: ignore[arg-type]  # all of ours are dataclasses
            values = {field.name: getattr(loss, field.name) for field in fields}
            defaults = {field.name: field.default for field in fields}
            changed = [f"{key}={values[key]!r}" for key in values if values[key] != defaults[key]]
            return f"{name}({', '.join(changed)})" if changed else name
    return None
