"""The growing ensemble of learners, as a plain ``nn.Module``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Literal, TypeAlias

import torch
from torch import Tensor, nn

from lightning_sgd._inputs.validation import expect
from lightning_sgd.models.grownet.learner import LearnerFactory

BoostRate: TypeAlias = Literal["shared", "per_learner"]


class Ensemble(nn.Module):
    r"""The scores :math:`F(x) = c_0 + \sum_k \alpha_k o_k(x)` of a chain of learners.

    A learner k > 0 sees the inputs and the hidden features of learner k − 1. Loading a state adapts the number of
    learners.

    Args:
        boost_rate: Whether the learners share a learned rate [α], each has its own, or it is this constant.
        boost_rate_init: Initial value of the learned boost rates.
        seed: Random seed for weight initialization, combined with the learner's index.
    """

    initial_score: Tensor
    has_initial_score: Tensor

    def __init__(
        self,
        build: LearnerFactory,
        boost_rate: float | BoostRate,
        boost_rate_init: float,
        seed: int,
    ) -> None:
        super().__init__()
        self.build = build
        self.seed = seed
        self.is_shared = boost_rate != "per_learner"
        self.is_learned = isinstance(boost_rate, str)
        self.rate_init = boost_rate_init if isinstance(boost_rate, str) else boost_rate
        self.learners = nn.ModuleList()
        self.rates = nn.ParameterList()
        self.register_buffer("initial_score", torch.zeros(build.out_features))
        self.register_buffer("has_initial_score", torch.tensor(False))
        self.resize(0)
        self.register_load_state_dict_pre_hook(_fit_size)  # type: ignore[no-untyped-call]  # of torch

    def resize(self, num_learners: int) -> None:
        """Add or drop learners at the end until there are ``num_learners``."""
        while len(self.learners) < num_learners:
            # In the mode of the others: a state may be loaded into a model that is in use.
            self.learners.append(self.build_seeded(len(self.learners)).train(self.training))
        del self.learners[num_learners:]
        num_rates = 1 if self.is_shared else num_learners
        rates = list(self.rates)[:num_rates]
        while len(rates) < num_rates:
            rate = torch.full_like(self.initial_score[0], self.rate_init)
            rates.append(nn.Parameter(rate, requires_grad=self.is_learned))
        self.rates = nn.ParameterList(rates)

    def build_seeded(self, number: int) -> nn.Module:
        """Build a learner with seeded initial weights."""
        # Seeded, so that a resumed run and every rank add the same learner; forked, so that it changes no other draw.
        with torch.random.fork_rng(devices=[]):
            # Not `torch.manual_seed`, which would seed the generators of all GPUs, too.
            torch.default_generator.manual_seed((self.seed * 1_000_003 + number) % 2**63)
            return self.build(number).to(self.initial_score)

    def rate(self, number: int) -> Tensor:
        """Return the boost rate of a learner, a scalar."""
        rate: Tensor = self.rates[0 if self.is_shared else number]
        return rate

    def forward(self, x: Tensor) -> Tensor:
        """Compute the scores, shape (b, O)."""
        return self.partial(x, len(self.learners))[0]

    def partial(self, x: Tensor, num_learners: int) -> tuple[Tensor, Tensor | None]:
        """Compute the scores of the first learners, and the features of the last of them."""
        scores = self.initial_score.expand(len(x), -1)
        features = None
        for number in range(num_learners):
            scores, features = self.add(number, x, scores, features)
        return scores, features

    def staged(self, x: Tensor) -> Iterator[Tensor]:
        """Compute the scores of the first learner, of the first two, and so on."""
        scores = self.initial_score.expand(len(x), -1)
        features = None
        for number in range(len(self.learners)):
            scores, features = self.add(number, x, scores, features)
            yield scores

    def add(
        self, number: int, x: Tensor, scores: Tensor, previous: Tensor | None
    ) -> tuple[Tensor, Tensor]:
        """Add the scores of one learner to those of the learners before it, and return its features, too."""
        features, output = self.learn(number, x, previous)
        return scores + self.rate(number) * output, features

    def learn(self, number: int, x: Tensor, previous: Tensor | None) -> tuple[Tensor, Tensor]:
        """Compute features and output of one learner.

        Args:
            number: Index of the learner.
            x: Inputs, shape (b, d).
            previous: Features of the learner before it, shape (b, m).
        """
        if number == 0 and self.build.weak_learner is None:
            columns = self.build.in_features
            shape = tuple(x.shape)
            remedy = "Set `in_features` to the number of columns."
            expect(shape[1:] == (columns,), "x", f"of shape (rows, {columns})", shape, remedy)
        inputs = torch.cat([x, previous], dim=1) if self.build.stack and previous is not None else x
        features, output = self.learners[number](inputs)
        return features, output


def _fit_size(ensemble: nn.Module, state: Mapping[str, Any], prefix: str, *_: object) -> None:
    """Make as many learners as a state holds, before torch loads it."""
    assert isinstance(ensemble, Ensemble)
    if f"{prefix}initial_score" not in state:  # a part of a state, for ``strict=False``
        return
    start = f"{prefix}learners."
    numbers = {int(key[len(start) :].split(".")[0]) for key in state if key.startswith(start)}
    ensemble.resize(max(numbers, default=-1) + 1)
