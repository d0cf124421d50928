"""Titration: how the confident predictions of a classifier change as Gaussian noise is added to its inputs.

For probe x_i, noise level σ and repeat r the model f sees x_i + σ·s·η_ir, with s the standard deviation of the inputs.
With k the predicted class and c the largest softmax probability of f/τ,

    changed(σ)   = fraction of predictions with k ≠ ref_i
    joint(σ)     = share with k ≠ ref_i and c > γ                          [T]
    confident(σ) = share with c > γ                                        [C]
    h_j          = fraction of class j among the confident predictions,       κ = max_j h_j

where ref is the prediction without noise, or a label. h is taken over all levels at which noise is at least as strong
as the signal: what a model is sure to see where there is little to see.

η depends on the seed, on i and on r, and on nothing else. So batches, workers and ranks do not matter, and all levels
see the same noise, which leaves less noise in the shape of the curve.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any, TypeAlias

import numpy as np
import torch
from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import (
    expect,
    expect_whole,
    is_finite_at_least,
    warn_at_user_line,
)
from lightning_sgd._tensors.batches import IGNORE_INDEX
from lightning_sgd._tensors.model_calls import ModelCall, logits_of
from lightning_sgd.functional.classification import (
    class_logits,
    expect_labels,
    expect_layout,
    read_labels,
    warn_if_probabilities,
)
from lightning_sgd.functional.evaluation_mode import evaluating
from lightning_sgd.functional.precision import to_float64

Model: TypeAlias = Callable[[Tensor], Tensor]

SIGMAS = (0.125, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0)
STRONG = 1.0
"""From this level on there is at least as much noise as signal."""
MIN_CONFIDENT = 30
"""From fewer confident predictions no class is named."""
NUM_BOOTSTRAPS = 200
INTERVAL = torch.tensor([0.025, 0.975], dtype=torch.float64)
MAX_POSITIONS = 128
"""Tokens or pixels per probe; bounds what is stored and exchanged, whatever the resolution."""


@dataclass(frozen=True, slots=True)
class TitrationSettings:
    """What a curve depends on, besides the model and the probes; checked here for all that titrate."""

    sigmas: Sequence[float] = SIGMAS
    gamma: float = 0.9
    temperature: float = 1.0
    repeats: int = 5
    batch_size: int = 256
    seed: int = 0

    def __post_init__(self) -> None:
        """Validate the arguments."""
        is_grid = len(self.sigmas) > 0 and all(is_finite_at_least(each, 0) for each in self.sigmas)
        remedy = f"The default is {list(SIGMAS)}."
        expect(is_grid, "sigmas", "numbers of at least 0", self.sigmas, remedy)
        expect_confidence(self.gamma, self.temperature)
        expect_whole(self.repeats, 1, "repeats", "The default is 5.")
        expect_whole(self.batch_size, 1, "batch_size", "The default is 256.")
        expect_whole(self.seed, 0, "seed", "The default is 0.")


@dataclass(frozen=True, slots=True)
class TitrationCurve:
    """The response of a classifier to increasing levels of input noise.

    Attributes:
        sigmas: Noise levels, in standard deviations of the inputs [σ].
        changed: Fraction of predictions that differ from the reference, per level.
        joint: Fraction of predictions that differ and are confident, per level [T].
        confident: Fraction of confident predictions, per level [C].
        classes: Class distribution of the confident predictions under strong noise [h]; NaN if there are none.
        num_confident: Number of these predictions.
        low: Lower end of the 95 % interval of ``concentration``; NaN below 30 confident predictions.
        high: Upper end.
        lift: Frequency of the top class among confident predictions divided by its overall frequency, under strong
            noise.
    """

    sigmas: tuple[float, ...]
    changed: tuple[float, ...]
    joint: tuple[float, ...]
    confident: tuple[float, ...]
    classes: tuple[float, ...]
    num_confident: int
    low: float
    high: float
    lift: float

    @property
    def conditional(self) -> tuple[float, ...]:
        """The fraction of changed predictions that are confident, per level; 0 if none changed."""
        pairs = zip(self.joint, self.changed, strict=True)
        return tuple(joint / changed if changed else 0.0 for joint, changed in pairs)

    @property
    def area(self) -> float:
        """The mean of ``joint`` over the levels."""
        return math.fsum(self.joint) / len(self.joint)

    @property
    def concentration(self) -> float:
        """The frequency of the top class among confident predictions under strong noise [κ]; NaN if there are none."""
        return max(self.classes)

    @property
    def top_class(self) -> int | None:
        """The most frequent confident prediction under strong noise; ``None`` if there is none."""
        return self.classes.index(self.concentration) if self.num_confident else None

    @property
    def class_shares(self) -> tuple[float, ...]:
        """The fraction of all predictions under strong noise that confidently select each class."""
        strong = [self.confident[level] for level in strong_levels(self.sigmas)]
        confident = math.fsum(strong) / len(strong)
        # NaN if the model has diverged.
        return tuple(confident * (share if self.num_confident else 0) for share in self.classes)

    def state_dict(self) -> dict[str, Any]:
        """Return the curve as a dictionary of numbers and lists."""
        return {
            name: list(value) if isinstance(value, tuple) else value
            for name, value in asdict(self).items()
        }

    @staticmethod
    def from_state(state_dict: Mapping[str, Any]) -> TitrationCurve:
        """Restore what :meth:`state_dict` returned."""
        state: dict[str, Any] = {
            name: tuple(value) if isinstance(value, list) else value
            for name, value in state_dict.items()
        }
        return TitrationCurve(**state)


def titration_curve(
    model: Model,
    probes: Tensor,
    sigmas: Sequence[float] = SIGMAS,
    gamma: float = 0.9,
    temperature: float = 1.0,
    repeats: int = 5,
    reference: Tensor | None = None,
    scale: float | Tensor | None = None,
    batch_size: int = 256,
    seed: int = 0,
    class_dim: int | None = None,
) -> TitrationCurve:
    """Measure how the confident predictions of a classifier change as noise is added to its inputs.

    A module is temporarily set to evaluation mode. Cost: a forward pass of ``len(sigmas) * repeats + 1`` images per
    probe, without gradients.

    Args:
        model: Returns a single logit or one per class, for each input, token or pixel. Up to 128 random tokens or
            pixels per probe are evaluated.
        probes: Model inputs after normalization, shape (n, …); a few hundred are enough.
        sigmas: Noise levels, in units of ``scale`` [σ].
        gamma: Probability threshold above which a prediction counts as confident [γ].
        temperature: Softmax temperature [τ].
        repeats: Number of noise samples per probe [R].
        reference: The classes that count as unchanged, shape (n, …); by default the predictions without noise.
            Labels of -100 are ignored.
        scale: Noise standard deviation at level 1; by default that of the probes, per channel for images.
        batch_size: Inputs per forward pass; those of one probe stay together.
        seed: Random seed for the noise.
        class_dim: Class dimension of per-token or per-pixel logits, 1 or -1; inferred from the shapes by default.

    Raises:
        ValueError: If an argument is out of range, or the model does not return logits.

    Example:
        >>> model = lambda x: 5 * x  # the largest input is the class
        >>> curve = titration_curve(model, torch.eye(3).repeat(40, 1), sigmas=[0.1, 10.0])
        >>> [round(share, 1) for share in curve.changed]
        [0.0, 0.6]

    Reference:
        Erichson et al., https://arxiv.org/abs/2008.00123
    """
    settings = TitrationSettings(sigmas, gamma, temperature, repeats, batch_size, seed)
    expect_probes(probes)
    expect_layout(class_dim)
    with evaluating(model), torch.no_grad():
        if scale is None:
            scale = input_scale(probes)
        found = noisy_predictions(
            model, probes, scale, settings, class_dim=class_dim, reference=reference
        )
    return found.curve(settings)


@dataclass(frozen=True, slots=True)
class NoisyPredictions:
    """What a model predicts for each probe, zero in rows that are up to others; sums over ranks are complete.

    Attributes:
        classes: Without noise, then by level and repeat, shape (n, 1 + S·R).
        confidences: Of the predictions with noise, shape (n, S·R).
        num_classes: Number of classes [K].
        origins: The probe of each row, numbered without gaps, if a row is a token or pixel; on the CPU.
    """

    classes: Tensor
    confidences: Tensor
    num_classes: int
    origins: Tensor | None = None

    def curve(self, settings: TitrationSettings) -> TitrationCurve:
        """Compute the curve, once all rows are there."""
        reference = self.classes[:, :1].cpu()
        predicted, confidences = self._by_draw(settings)
        is_confident = confidences > settings.gamma
        # NaN where a model has diverged, which would otherwise look insensitive: it always predicts the same class.
        lost = 0 * confidences
        has_changed = predicted != reference[..., None]
        strong = strong_levels(settings.sigmas)
        under_noise = predicted[:, strong].flatten(1)
        sure = self._histograms(under_noise, is_confident[:, strong].flatten(1))
        overall = self._histograms(under_noise, torch.ones_like(under_noise)).sum(dim=0)
        counts = sure.sum(dim=0)
        shares = counts / counts.sum()
        top = counts.argmax()
        low, high = _interval(sure, settings.seed)
        return TitrationCurve(
            sigmas=tuple(map(float, settings.sigmas)),
            changed=_by_level(has_changed + lost),
            joint=_by_level((has_changed & is_confident) + lost),
            confident=_by_level(is_confident + lost),
            classes=tuple(shares.tolist()),
            num_confident=int(counts.sum()),
            low=low,
            high=high,
            lift=float(shares[top] / (overall[top] / overall.sum())),
        )

    def class_intervals(self, settings: TitrationSettings) -> tuple[Tensor, Tensor, Tensor]:
        """Compute by level which fraction of the predictions is which class, with confidence.

        Returns:
            The shares by level and class, shape (S, K), and the ends of their 95 % intervals.
        """
        predicted, confidences = self._by_draw(settings)
        is_confident = confidences > settings.gamma
        levels = zip(predicted.unbind(dim=1), is_confident.unbind(dim=1), strict=True)
        counts = torch.stack([self._histograms(*level) for level in levels], dim=1)
        drawn = _resampled(counts.flatten(1), settings.seed).reshape(-1, *counts.shape[1:])
        sizes = self._origins().bincount().double()[:, None] * settings.repeats
        low, high = (drawn / _resampled(sizes, settings.seed)[..., None]).quantile(INTERVAL, dim=0)
        return counts.sum(dim=0) / sizes.sum(), low, high

    def _origins(self) -> Tensor:
        return torch.arange(len(self.classes)) if self.origins is None else self.origins

    def _by_draw(self, settings: TitrationSettings) -> tuple[Tensor, Tensor]:
        """Return classes and confidences under noise, shape (n, S, R)."""
        shape = (len(self.classes), len(settings.sigmas), settings.repeats)
        return self.classes[:, 1:].cpu().reshape(shape), self.confidences.cpu().reshape(shape)

    def _histograms(self, predicted: Tensor, weights: Tensor) -> Tensor:
        """Count classes by probe, shape (n, K): its tokens or pixels are dependent, and are resampled together."""
        origins = self._origins()
        counts = torch.zeros(len(origins.unique()), self.num_classes, dtype=torch.float64)
        return counts.index_put_((origins[:, None], predicted), weights.double(), accumulate=True)


def noisy_predictions(
    model: Model,
    probes: Tensor,
    scale: float | Tensor,
    settings: TitrationSettings,
    part: int = 0,
    num_parts: int = 1,
    progress: Callable[[range], Iterable[int]] = iter,
    *,
    class_dim: int | None = None,
    reference: Tensor | None = None,
) -> NoisyPredictions:
    """Predict the classes of probes with noise, or one of several parts of that work.

    Which inputs share a forward pass does not depend on the number of parts: their sum has the same bits.
    """
    # Without noise all probes, in every part: all know the number of classes, and refuse a wrong model together.
    positions, clean, num_classes = _clean_classes(model, probes, settings, class_dim, reference)
    unchanged = clean if positions.labels is None else positions.labels
    numbers = torch.arange(len(probes))
    num_noisy = len(settings.sigmas) * settings.repeats
    classes = clean.new_zeros(*unchanged.shape, 1 + num_noisy, dtype=torch.int64)
    confidences = clean.new_zeros(*unchanged.shape, num_noisy, dtype=torch.float32)
    # Small noise would vanish in the rounding of half precision.
    wide = probes.to(torch.promote_types(probes.dtype, torch.float32))
    sigmas = torch.tensor(settings.sigmas, dtype=wide.dtype, device=wide.device)
    sigmas = sigmas.reshape(-1, *[1] * probes.ndim)
    per_pass = max(1, settings.batch_size // num_noisy)
    for begin in progress(range(part * per_pass, len(probes), num_parts * per_pass)):
        rows = slice(begin, min(begin + per_pass, len(probes)))
        noise = input_noise(rows, settings, probes.shape[1:]).to(wide) * scale
        noisy = wide[rows, None, None] + sigmas * noise[:, None]
        origins = numbers[rows].repeat_interleave(num_noisy)
        logits = _logits(model, noisy.flatten(0, 2).to(probes.dtype), origins, len(probes))
        logits = class_logits(positions.select(logits, origins), -1).float() / settings.temperature
        confidence, predicted = logits.mT.softmax(dim=-1).max(dim=-1)
        classes[rows, :, 0] = unchanged[rows]
        classes[rows, :, 1:] = predicted.unflatten(0, (-1, num_noisy)).mT
        confidences[rows] = confidence.unflatten(0, (-1, num_noisy)).mT
    kept = positions.mask
    _, origins = kept.nonzero()[:, 0].unique(return_inverse=True)
    return NoisyPredictions(classes[kept], confidences[kept], num_classes, origins)


def _clean_classes(
    model: Model,
    probes: Tensor,
    settings: TitrationSettings,
    class_dim: int | None,
    reference: Tensor | None,
) -> tuple[Positions, Tensor, int]:
    """Return the positions to follow, their classes without noise, and the number of classes."""
    mask = model.context.get("attention_mask") if isinstance(model, ModelCall) else None
    choose = partial(
        choose_positions, class_dim=class_dim, reference=reference, attention_mask=mask
    )
    positions = None
    classes = []
    binary = []
    for rows in torch.arange(len(probes)).split(settings.batch_size):
        logits = _logits(model, probes[rows], rows, len(probes))
        positions = positions or choose(
            probes.shape, (len(probes), *logits.shape[1:]), settings.seed
        )
        logits = positions.select(logits, rows)
        classes.append(class_logits(logits, -1).argmax(dim=1))
        if logits.shape[-1] == 1:
            binary.append(logits)
    if binary:
        warn_if_probabilities(torch.cat(binary), "return the logit instead")
    assert positions is not None
    return positions, torch.cat(classes), max(2, logits.shape[-1])


def input_noise(rows: slice, settings: TitrationSettings, shape: Sequence[int]) -> Tensor:
    """Draw standard normal noise for some probes, shape (probes, repeats, …)."""
    draws = [
        # NumPy mixes both numbers into the seed, and a generator costs microseconds; on the CPU, for the same noise on
        # every device.
        np.random.default_rng((settings.seed % 2**64, index)).standard_normal(
            (settings.repeats, *shape), dtype=np.float32
        )
        for index in range(rows.start, rows.stop)
    ]
    return torch.from_numpy(np.stack(draws))


def input_scale(probes: Tensor) -> Tensor:
    """Compute the standard deviation of inputs: of images (n, C, H, W) by channel, else of all numbers together."""
    wide = probes.to(torch.promote_types(probes.dtype, torch.float32))
    if probes.ndim < 4:
        scale = wide.std(correction=0)
    else:
        others = [0, *range(2, probes.ndim)]
        scale = wide.std(dim=others, correction=0, keepdim=True)[0]
    remedy = "Pass `scale`, or non-constant inputs."
    expect(bool((scale > 0).any()), "probes", "inputs that differ", "equal numbers", remedy)
    return scale


@check_arguments
def noise_probes(
    num_probes: int, shape: tuple[int, ...], generator: torch.Generator | None = None
) -> Tensor:
    """Sample Gaussian noise images, each rescaled to [0, 1], for data-free titration.

    Args:
        num_probes: Number of images.
        shape: Shape of one image.
        generator: Random number generator; by default torch's global generator.

    Raises:
        ValueError: If an argument is out of range.

    Example:
        >>> probes = noise_probes(4, (1, 8, 8))
        >>> probes.shape, probes.min().item(), probes.max().item()
        (torch.Size([4, 1, 8, 8]), 0.0, 1.0)
    """
    expect_whole(num_probes, 1, "num_probes", "Try 256.")
    has_range = all(size >= 1 for size in shape) and math.prod(shape) > 1
    expect(has_range, "shape", "that of two numbers or more", shape, "Try (1, 28, 28).")
    device = "cpu" if generator is None else generator.device
    flat = torch.randn(num_probes, math.prod(shape), generator=generator, device=device)
    low, high = flat.aminmax(dim=1, keepdim=True)
    return ((flat - low) / (high - low)).reshape(num_probes, *shape)


def strong_levels(sigmas: Sequence[float]) -> list[int]:
    """Return the places of the levels with at least as much noise as signal, or that of the highest one."""
    return [i for i, sigma in enumerate(sigmas) if sigma >= min(STRONG, max(sigmas))]


def expect_confidence(gamma: float, temperature: float) -> None:
    """Reject thresholds and temperatures out of range."""
    expect(0 <= gamma < 1, "gamma", "in [0, 1)", gamma, "The default is 0.9.")
    is_positive = 0 < temperature < math.inf
    expect(is_positive, "temperature", "a positive number", temperature, "The default is 1.")


def expect_probes(probes: Tensor) -> None:
    """Reject inputs to which no noise can be added."""
    remedy = "Noise cannot be added to tokens or bytes: pass preprocessed inputs."
    expect(probes.is_floating_point(), "probes", "floating-point inputs", probes.dtype, remedy)
    fits = probes.ndim > 1 and len(probes) > 0
    expect(fits, "probes", "of shape (n, …)", tuple(probes.shape), "Pass a batch.")


def _logits(model: Model, inputs: Tensor, origins: Tensor, num_probes: int) -> Tensor:
    """Call the model on inputs made from the probes ``origins``, with the attention masks of those probes."""
    if isinstance(model, ModelCall):
        model = model.for_rows(origins, num_probes)
    logits = logits_of(model(inputs))
    got = tuple(logits.shape) if isinstance(logits, Tensor) else type(logits).__name__
    fits = isinstance(logits, Tensor) and (logits.ndim < 2 or len(logits) == len(inputs))
    remedy = "Keep the batch as their first dimension."
    expect(fits, "model", "a function that returns logits", got, remedy)
    assert isinstance(logits, Tensor)
    return logits if logits.ndim > 1 else logits.reshape(len(inputs), -1)


def _by_level(numbers: Tensor) -> tuple[float, ...]:
    return tuple(to_float64(numbers).mean(dim=(0, 2)).tolist())


def _interval(histograms: Tensor, seed: int) -> tuple[float, float]:
    """Return a 95 % interval of the largest share."""
    if histograms.sum() < MIN_CONFIDENT:
        return math.nan, math.nan
    counts = _resampled(histograms, seed)
    shares = counts.amax(dim=1) / counts.sum(dim=1)
    low, high = shares.nanquantile(INTERVAL).tolist()
    return low, high


def _resampled(counts: Tensor, seed: int) -> Tensor:
    """Sum the rows of probes drawn with replacement, many times; the repeats of one depend on each other."""
    num = len(counts)
    generator = torch.Generator().manual_seed(seed)
    picks = torch.randint(num, (NUM_BOOTSTRAPS, num), generator=generator)
    weights = torch.zeros(NUM_BOOTSTRAPS, num, dtype=torch.float64)
    weights.scatter_add_(1, picks, torch.ones_like(picks, dtype=torch.float64))
    return weights @ counts


@dataclass(frozen=True, slots=True)
class Positions:
    """A uniform sample of P tokens or pixels of each probe, on the CPU; P is 1 for a plain classifier.

    Attributes:
        class_dim: Class dimension of the outputs; ``None`` if each output is a binary logit.
        indices: Flat indices of the positions, shape (n, P).
        mask: Which of them are neither padding nor ignored.
        labels: Their reference classes, if given.
    """

    class_dim: int | None
    indices: Tensor
    mask: Tensor
    labels: Tensor | None

    def select(self, outputs: Tensor, origins: Tensor) -> Tensor:
        """Return the outputs at these positions, shape (m, P, K), for m inputs made from the probes ``origins``."""
        last = outputs[..., None] if self.class_dim is None else outputs.movedim(self.class_dim, -1)
        flat = last.reshape(len(last), -1, last.shape[-1])
        return flat[torch.arange(len(flat))[:, None], self.indices[origins]]


def choose_positions(
    inputs: tuple[int, ...],
    outputs: tuple[int, ...],
    seed: int,
    *,
    class_dim: int | None,
    reference: Tensor | None,
    attention_mask: object,
) -> Positions:
    """Sample positions, given the shapes of the inputs and outputs of all probes."""
    classes = None
    if reference is not None:
        labels = read_labels(outputs, reference.cpu().long(), class_dim)
        labels = expect_labels(
            labels, "reference", outputs, reference, "Pass one class per prediction."
        )
        class_dim = labels.class_dim
        classes = labels.classes
    elif class_dim is None:
        class_dim = _infer_class_dim(inputs, outputs)
    num_probes = outputs[0]
    size = math.prod(outputs[1:]) // (1 if class_dim is None else outputs[class_dim])
    indices = torch.arange(size).expand(num_probes, -1)
    if size > MAX_POSITIONS:
        generator = np.random.default_rng(seed)
        draws = [generator.choice(size, MAX_POSITIONS, replace=False) for _ in range(num_probes)]
        indices = torch.from_numpy(np.stack(draws))
    mask = torch.ones(indices.shape, dtype=torch.bool)
    if isinstance(attention_mask, Tensor) and attention_mask.shape == (num_probes, size):
        mask &= attention_mask.cpu().gather(1, indices).bool()
    if classes is not None:
        classes = classes.reshape(num_probes, size).gather(1, indices)
        mask &= classes != IGNORE_INDEX
    return Positions(class_dim, indices, mask, classes)


def _infer_class_dim(inputs: tuple[int, ...], outputs: tuple[int, ...]) -> int | None:
    """Return the dimension without which the outputs have the tokens or pixels of the inputs."""
    if len(outputs) == 2:
        return 1
    if outputs[1:] == inputs[2:]:  # a binary mask without a channel dimension
        return None
    is_first = outputs[2:] == inputs[2:]
    is_last = outputs[1:-1] in (inputs[1:-1], inputs[2:])
    if is_first != is_last:
        return 1 if is_first else -1
    usual = -1 if len(outputs) == 3 else 1
    warn_at_user_line(
        f"The class dimension of outputs of shape {outputs} is ambiguous; assuming dimension {usual}. Set "
        "`class_dim` to -1 for (batch, tokens, classes), or to 1 for (batch, classes, ...)."
    )
    return usual
