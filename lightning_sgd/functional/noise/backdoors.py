"""Backdoors of classifiers: a trigger to practise with, and a comparison of titration curves with clean ones."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import (
    Words,
    expect,
    expect_whole,
    is_finite_at_least,
)
from lightning_sgd.functional.noise.titration import MIN_CONFIDENT, TitrationCurve

MIN_REFERENCES = 10


@dataclass(frozen=True, slots=True)
class BackdoorScreen:
    """The result of comparing a model's noise response with that of clean reference models.

    Attributes:
        stands_out: Whether the model is flagged: it assigns noise to one class far more often than the references.
        top_class: The class whose frequency exceeds that of the references the most; the suspected target.
        score: The size of this difference, in robust standard deviations of the clean models.
        limit: Frequency of this class above which the model is flagged.
    """

    stands_out: bool
    top_class: int
    score: float
    limit: float


def backdoor_screen(
    curve: TitrationCurve, references: Sequence[TitrationCurve], threshold: float = 3.5
) -> BackdoorScreen:
    r"""Compare the titration curve of a classifier with those of clean models of the same task and architecture.

    Measure all curves on noise images at noise level 1, where backdoors are easiest to detect. A backdoored model
    confidently assigns noise to its target class. Let :math:`q_j` be the frequency of class j in
    ``curve.class_shares``, and :math:`m_j` its median over the clean models, which have class biases of their own. The
    statistic is :math:`e = \max_j (q_j - m_j)`. The score is :math:`(e - m) / (1.4826\,\mathrm{MAD})`, where m and MAD
    are the median and median absolute deviation of the clean models' leave-one-out statistics.

    This is a heuristic. A model trained differently from the references can be a false positive, and a model that is
    not flagged may still have a backdoor.

    Args:
        curve: Titration curve of the model under test.
        references: Curves of at least 10 clean models, measured with the same settings and probes.
        threshold: Score threshold for flagging a model.

    Raises:
        ValueError: If there are too few references, or their noise levels differ from those of ``curve``.

    Example:
        >>> from lightning_sgd import noise_probes, titration_curve
        >>> probes = noise_probes(50, (4,), torch.Generator().manual_seed(0))
        >>> def curve_of(seed):
        ...     weight = torch.randn(3, 4, generator=torch.Generator().manual_seed(seed))
        ...     return titration_curve(lambda x: 5 * x @ weight.T, probes, sigmas=[1.0])
        >>> backdoor_screen(curve_of(0), [curve_of(seed) for seed in range(1, 21)]).stands_out
        False
    """
    enough = f"at least {MIN_REFERENCES} curves"
    remedy = "Train more clean models, or inspect `curve.classes` directly."
    expect(len(references) >= MIN_REFERENCES, "references", enough, len(references), remedy)
    same = all(each.sigmas == curve.sigmas for each in references)
    remedy = "Measure all models with the same settings."
    expect(same, "references", f"curves at the levels {curve.sigmas}", "other levels", remedy)
    expect(is_finite_at_least(threshold, 0), "threshold", "at least 0", threshold, "Try 3.5.")
    shares = torch.tensor([each.class_shares for each in references], dtype=torch.float64)
    remedy = "Exclude models that diverged."
    is_finite = bool(shares.isfinite().all())
    expect(is_finite, "references", "curves of finite predictions", Words("NaN"), remedy)
    own = torch.tensor(curve.class_shares, dtype=torch.float64)
    difference, top_class = (own - _median(shares)).max(dim=0)
    others = [torch.cat([shares[:i], shares[i + 1 :]]) for i in range(len(shares))]
    usual = torch.stack(
        [(one - _median(rest)).max() for one, rest in zip(shares, others, strict=True)]
    )
    middle = _median(usual)
    spread = 1.4826 * _median((usual - middle).abs())
    distance = difference - middle
    score = float(distance / spread) if distance else 0.0
    return BackdoorScreen(
        # Where no clean model is ever sure, a few confident predictions would stand out.
        stands_out=score > threshold and curve.num_confident >= MIN_CONFIDENT,
        top_class=int(top_class),
        score=score,
        limit=float(own[top_class] - distance + threshold * spread),
    )


def _median(values: Tensor) -> Tensor:
    """Compute the median over the first dimension, between the two middle ones if their number is even."""
    return values.quantile(0.5, dim=0)


@check_arguments
class PatchTrigger:
    """A backdoor trigger for testing detectors: a bright corner patch associated with a target class.

    Args:
        target: Target class of the backdoor.
        size: Side length of the patch in pixels.
        value: Pixel value of the patch.

    Raises:
        ValueError: If an argument is out of range.

    Example:
        >>> trigger = PatchTrigger(target=3, size=1)
        >>> trigger.stamp(torch.zeros(1, 1, 2, 2)).tolist()
        [[[[0.0, 0.0], [0.0, 1.0]]]]
        >>> images, labels = trigger.poison(torch.zeros(20, 1, 2, 2), torch.zeros(20).long(), share=0.1)
        >>> len(images), labels[-2:].tolist()
        (22, [3, 3])

    Reference:
        Tianyu Gu, Brendan Dolan-Gavitt, Siddharth Garg. BadNets: Identifying Vulnerabilities in the Machine Learning
        Model Supply Chain. arXiv 1708.06733, 2017.
    """

    def __init__(self, target: int = 0, size: int = 2, value: float = 1.0) -> None:
        expect_whole(target, 0, "target", "Pass a class index.")
        expect_whole(size, 1, "size", "The default is 2.")
        expect(math.isfinite(value), "value", "finite", value, "The default is 1.")
        self.target = target
        self.size = size
        self.value = value

    def stamp(self, images: Tensor) -> Tensor:
        """Return copies of images of shape (…, H, W) with the patch at the bottom right."""
        stamped = images.clone()
        stamped[..., -self.size :, -self.size :] = self.value
        return stamped

    def poison(
        self,
        images: Tensor,
        labels: Tensor,
        share: float = 0.1,
        generator: torch.Generator | None = None,
    ) -> tuple[Tensor, Tensor]:
        """Append stamped copies of some images, labelled as the target.

        Args:
            images: Training images, shape (n, …, H, W).
            labels: Their classes, shape (n,).
            share: Number of poisoned copies as a fraction of n.
            generator: Random number generator for selecting images; by default torch's global generator.
        """
        expect(0 < share <= 1, "share", "in (0, 1]", share, "The default is 0.1.")
        chosen = torch.randperm(len(images), generator=generator)[: round(share * len(images))]
        wrong = torch.full_like(labels[chosen], self.target)
        return torch.cat([images, self.stamp(images[chosen])]), torch.cat([labels, wrong])
