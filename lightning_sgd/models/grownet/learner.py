"""The shallow network that one stage of boosting adds."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal, TypeAlias

from torch import Tensor, nn

Norm: TypeAlias = Literal["batch", "layer", "none"]
Penultimate: TypeAlias = Literal["relu", "relu6"]
WeakLearner: TypeAlias = Callable[[int, int, int], nn.Module]


class GrowNetLearner(nn.Module):
    """A small MLP that hands its last hidden features to the next learner.

    The hidden layers are linear layers with LeakyReLU and a normalisation. The features are the last of them before
    its activation, and the output is linear in the activated features.

    Args:
        in_features: Number of inputs, including any features from the previous learner.
        hidden_size: Width of each hidden layer, and number of features passed on [m].
        out_features: Number of scores [O].
        num_hidden_layers: Number of hidden layers, including the feature layer.
        norm: Normalisation of inputs and hidden layers.
        penultimate: Activation between the features and the output.
        norm_inputs: Normalise the inputs, too; the paper does this where they hold features of another learner.

    Example:
        >>> import torch
        >>> features, scores = GrowNetLearner(in_features=4, hidden_size=8)(torch.zeros(3, 4))
        >>> features.shape, scores.shape
        (torch.Size([3, 8]), torch.Size([3, 1]))
    """

    def __init__(
        self,
        in_features: int,
        hidden_size: int,
        out_features: int = 1,
        num_hidden_layers: int = 2,
        norm: Norm = "batch",
        penultimate: Penultimate = "relu",
        norm_inputs: bool = False,
    ) -> None:
        super().__init__()
        layers = _norm(norm, in_features) if norm_inputs else []
        width = in_features
        for _ in range(num_hidden_layers - 1):
            layers += [nn.Linear(width, hidden_size), nn.LeakyReLU(0.1), *_norm(norm, hidden_size)]
            width = hidden_size
        self.hidden = nn.Sequential(*layers, nn.Linear(width, hidden_size))
        self.activation = nn.ReLU() if penultimate == "relu" else nn.ReLU6()
        self.output = nn.Linear(hidden_size, out_features)

    def forward(self, inputs: Tensor) -> tuple[Tensor, Tensor]:
        """Compute the features, shape (b, m), and the output, shape (b, O)."""
        features = self.hidden(inputs)
        return features, self.output(self.activation(features))


def _norm(norm: Norm, width: int) -> list[nn.Module]:
    if norm == "none":
        return []
    return [nn.BatchNorm1d(width) if norm == "batch" else nn.LayerNorm(width)]


@dataclass(frozen=True)
class LearnerFactory:
    """Builds the learner with a given index. All but the first receive the previous learner's features.

    Attributes:
        in_features: Number of input features [d].
        hidden_size: Width [m].
        out_features: Number of scores [O].
        stack: Whether learners see the features of the one before.
        weak_learner: Factory for a custom learner, called with the input, hidden and output sizes.
    """

    in_features: int
    hidden_size: int
    out_features: int
    num_hidden_layers: int
    norm: Norm
    penultimate: Penultimate
    stack: bool
    weak_learner: WeakLearner | None = None

    def __call__(self, number: int) -> nn.Module:
        """Build a learner."""
        is_stacked = self.stack and number > 0
        width = self.in_features + (self.hidden_size if is_stacked else 0)
        if self.weak_learner is not None:
            learner: nn.Module = self.weak_learner(width, self.hidden_size, self.out_features)
            return learner
        return GrowNetLearner(
            width,
            self.hidden_size,
            self.out_features,
            self.num_hidden_layers,
            self.norm,
            self.penultimate,
            norm_inputs=is_stacked,
        )
