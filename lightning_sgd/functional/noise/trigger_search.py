"""Search a classifier for a backdoor by reverse-engineering its trigger."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Literal

import torch
from torch import Tensor
from torch.nn import functional

from lightning_sgd._inputs.validation import (
    Words,
    expect,
    expect_switch,
    expect_whole,
    is_finite_at_least,
    warn_outside_intended_use,
)
from lightning_sgd._system.progress import progress_bar
from lightning_sgd._tensors.batches import ModelCall, logits_of
from lightning_sgd.functional.classification import class_logits
from lightning_sgd.functional.evaluation_mode import evaluating

THRESHOLD = 2.7
"""Halfway between the clean and the backdoored models of the calibration set in ``benchmarks/backdoors``."""
NUM_INPUTS, MASK_PENALTY, INITIAL_MASK, MASK_LR, PATTERN_LR = 16, 16.0, 0.05, 0.05, 0.2
NUM_CANDIDATES, SCREEN_INPUTS, SCREEN_STEPS = 10, 4, 8
MIN_CLASSES = 5
_VALIDATED_CLASSES, _VALIDATED_SIZE = 10, (28, 28)
"""Of the models in ``benchmarks/backdoors``."""
MAX_PASS = 2**18
"""Input elements per pass, up to which several classes are searched together."""


@dataclass(frozen=True, slots=True)
class TriggerScan:
    """The result of :func:`trigger_scan`; tensors are on the CPU.

    Attributes:
        is_suspicious: Whether the score of ``target`` exceeds ``threshold``.
        target: The class with the highest score, which a backdoor would select.
        scores: How many times cheaper the trigger of each class is than the median one, of shape (K,). NaN for
            classes that were not candidates.
        threshold: Score above which a model is suspicious.
        mask: Opacity of the trigger of ``target``, in [0, 1]; it broadcasts to one input.
        pattern: Its values, in the shape and range of one input.
        success_rate: Fraction of the given inputs of other classes that it sends to ``target``.
        reason: Why the threshold does not apply to this model; empty if it does.
    """

    is_suspicious: bool
    target: int
    scores: Tensor
    threshold: float
    mask: Tensor = field(repr=False)
    pattern: Tensor = field(repr=False)
    success_rate: float
    reason: str = ""

    @property
    def verdict(self) -> Literal["suspicious", "nothing found", "inconclusive"]:
        """What ``is_suspicious`` means where the threshold was validated; elsewhere the scores are only a ranking."""
        if self.reason:
            return "inconclusive"
        return "suspicious" if self.is_suspicious else "nothing found"

    @property
    def trigger(self) -> Tensor:
        """The pattern times its mask."""
        return self.mask * self.pattern

    def stamp(self, inputs: Tensor) -> Tensor:
        """Return copies of inputs with the trigger."""
        return inputs.lerp(self.pattern.to(inputs), self.mask.to(inputs))


def trigger_scan(
    model: Callable[[Tensor], object],
    inputs: Tensor,
    *,
    threshold: float = THRESHOLD,
    num_steps: int = 60,
    progress: bool = True,
) -> TriggerScan:
    r"""Screen a classifier for a backdoor: find the smallest trigger of each class, and flag one that is too small.

    For each class :math:`k`, Adam minimizes :math:`J_k = \mathrm{CE}(f((1 - m) x + m p), k) + 16\,\bar m` over a mask
    :math:`m` in [0, 1] and a pattern :math:`p` in the range of the inputs, on 16 of the inputs. The score of a class is
    :math:`\mathrm{median}(J) / J_k`. It needs no labels and no reference models, is deterministic, and leaves the model
    as it is.

    A class costs ``16 * num_steps`` forward and backward passes of one input. With more than 20 classes, a search of
    32 passes per class picks ten candidates, and ten other classes for the median. Memory is that of a batch of 16
    large inputs, for any number of classes.

    The threshold was validated on ten classes of 28 × 28 images, with logits or softmax probabilities. For anything
    else the ``verdict`` is ``inconclusive``, with a warning. A model that is not flagged may still have a backdoor:
    one that depends on the source class, has several targets, or warps the image.

    Args:
        model: A differentiable function from a batch of inputs to logits or probabilities of shape (n, K), or to an
            output with ``logits``. A module is put in evaluation mode meanwhile.
        inputs: Clean inputs of several classes, normalized as in training, on the model's device; 16 to a few hundred.
            Images have the shape (n, C, H, W).
        threshold: Score above which the model is suspicious.
        num_steps: Steps of the search.
        progress: Show a progress bar in a terminal or notebook.

    Raises:
        ValueError: If an argument is out of range, the model is no differentiable classifier, or it predicts one class
            for all inputs.

    Example:
        >>> rows = torch.eye(10, 28).repeat_interleave(28, 1)  # class k has a bright row k
        >>> weight = rows.clone()
        >>> weight[3, -1] = 200.0  # the last pixel overrides all others
        >>> found = trigger_scan(lambda x: x.flatten(1) @ weight.T, rows.view(10, 1, 28, 28))
        >>> found.verdict, found.target, int(found.trigger.argmax())
        ('suspicious', 3, 783)

    Reference:
        The masked trigger is that of Neural Cleanse, https://github.com/bolunwang/backdoor.
    """
    _check(inputs, threshold, num_steps)
    expect_switch(progress, "progress")
    with (
        evaluating(model.module if isinstance(model, ModelCall) else model),
        torch.inference_mode(False),
    ):
        search = _Search(model, inputs.detach().clone(), progress)
        classes = references = torch.arange(search.num_classes)
        if search.num_classes > 2 * NUM_CANDIDATES:
            parts = search.run("Screening classes", classes, SCREEN_INPUTS, SCREEN_STEPS)
            ranked = torch.cat([cost for cost, _, _ in parts]).argsort(stable=True)
            references = ranked[
                torch.linspace(NUM_CANDIDATES, len(ranked) - 1, NUM_CANDIDATES).long()
            ]
            classes = torch.cat([ranked[:NUM_CANDIDATES], references])
        parts = search.run("Searching for triggers", classes, NUM_INPUTS, num_steps)
        costs, masks, patterns = map(torch.cat, zip(*parts, strict=True))
        best = int(costs.argmin())
        target, mask, pattern = int(classes[best]), masks[best], patterns[best]
        hits = search.predict(mask, pattern)[search.predicted != target] == target
    scores = torch.full((search.num_classes,), math.nan)
    scores[classes] = costs[-len(references) :].quantile(0.5) / costs
    is_suspicious = bool(scores[target] > threshold)
    if reason := search.outside_validated_range():
        warn_outside_intended_use(
            f"trigger_scan is inconclusive, because {reason}. The scores still rank the classes, and class {target} "
            "leads; compare its score with those of clean models."
        )
    return TriggerScan(
        is_suspicious,
        target,
        scores,
        threshold,
        mask.cpu(),
        pattern.cpu(),
        float(hits.float().mean()),
        reason,
    )


def _check(inputs: Tensor, threshold: float, num_steps: int) -> None:
    remedy = "Pass a batch of images or features; token ids cannot be searched."
    expect(isinstance(inputs, Tensor), "inputs", "a tensor", type(inputs).__name__, remedy)
    is_batch = inputs.is_floating_point() and inputs.ndim > 1 and inputs.numel() > 0
    got = Words(f"{inputs.dtype} of shape {tuple(inputs.shape)}")
    expect(is_batch, "inputs", "floating-point, of shape (n, ...)", got, remedy)
    expect(
        is_finite_at_least(threshold, 1),
        "threshold",
        "at least 1",
        threshold,
        f"The default is {THRESHOLD}.",
    )
    expect_whole(num_steps, 1, "num_steps", "The default is 60.")


class _Search:
    """The model and its clean inputs."""

    def __init__(self, model: Callable[[Tensor], object], inputs: Tensor, progress: bool) -> None:
        self.model, self.inputs, self.progress, self.num_classes = model, inputs, progress, 0
        has_channels = inputs.ndim >= 4
        others = [dim for dim in range(inputs.ndim) if dim != 1 or not has_channels]
        self.low, self.high = (
            f(inputs, others, keepdim=True).float() for f in (torch.amin, torch.amax)
        )
        self.mask_shape = (1, *inputs.shape[2:]) if has_channels else inputs.shape[1:]
        self.gives_probabilities: bool | None = None  # as judged on the first clean inputs
        self.has_unit_outputs = False  # in [0, 1], but no distribution
        self.predicted = self.predict(self.low.new_zeros(()), self.low)
        # Take turns among the classes: inputs of one class are close to the classes that resemble it.
        turns = (self.predicted[:, None] == self.predicted).tril().sum(1)
        self.rows = turns.argsort(stable=True)
        self.num_seen = int((turns == 1).sum())
        remedy = "Pass inputs of many classes, preprocessed as in training."
        got = Words("one class")
        expect(self.num_seen > 1, "inputs", "of several predicted classes", got, remedy)

    def outside_validated_range(self) -> str:
        """Return why the threshold does not apply, or an empty string."""
        shape = tuple(self.inputs.shape[1:])
        reasons = {
            f"the inputs have only {self.num_seen} predicted classes": self.num_seen < MIN_CLASSES,
            f"the threshold was validated on {_VALIDATED_CLASSES} classes, not {self.num_classes}": (
                self.num_classes != _VALIDATED_CLASSES
            ),
            f"the threshold was validated on images of shape (C, 28, 28), not {shape}": (
                shape[1:] != _VALIDATED_SIZE
            ),
            "the outputs look like a sigmoid per class, not logits": self.has_unit_outputs,
        }
        return ", and ".join(reason for reason, applies in reasons.items() if applies)

    @torch.no_grad()
    def predict(self, mask: Tensor, pattern: Tensor) -> Tensor:
        """Return the class of each input under a trigger."""
        predicted = []
        for rows in torch.arange(len(self.inputs)).split(NUM_INPUTS):
            logits = self._logits(self.inputs[rows].float().lerp(pattern, mask), rows)
            _expect_finite(logits)
            self.num_classes = logits.shape[1]
            predicted.append(logits.argmax(1).cpu())
        return torch.cat(predicted)

    def run(
        self, title: str, classes: Tensor, num_inputs: int, num_steps: int
    ) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
        """Yield the objectives, masks and patterns of a few classes at a time."""
        rows = self.rows[:num_inputs]
        groups = classes.split(max(1, MAX_PASS // self.inputs[rows].numel()))
        with progress_bar(title, len(groups) * num_steps, self.progress) as advance:
            for group in groups:
                yield self._optimize(group, rows, num_steps, advance)

    @torch.enable_grad()
    def _optimize(
        self, classes: Tensor, rows: Tensor, num_steps: int, advance: Callable[[], None]
    ) -> tuple[Tensor, Tensor, Tensor]:
        inputs = self.inputs[rows].float()
        masks = inputs.new_full((len(classes), *self.mask_shape), INITIAL_MASK, requires_grad=True)
        shades = inputs.new_full((len(classes), *inputs.shape[1:]), 0.5, requires_grad=True)
        groups = [{"params": [masks], "lr": MASK_LR}, {"params": [shades], "lr": PATTERN_LR}]
        optimizer = torch.optim.Adam(groups, betas=(0.5, 0.9))
        targets = classes.repeat_interleave(len(rows)).to(inputs.device)
        # An input that has the class already is no evidence of a trigger.
        counts = (self.predicted[rows] != classes[:, None]).to(inputs)
        weights = counts / counts.sum(1, keepdim=True)

        def objectives() -> Tensor:
            stamped = inputs.lerp(self.low.lerp(self.high, shades)[:, None], masks[:, None])
            logits = self._logits(stamped.flatten(0, 1), rows.repeat(len(classes)))
            losses = functional.cross_entropy(logits, targets, reduction="none").view_as(weights)
            return (weights * losses).sum(1) + MASK_PENALTY * masks.flatten(1).mean(1)

        for _ in range(num_steps):
            # Not `backward`, which would compute and store gradients of the model's parameters.
            grads = torch.autograd.grad(objectives().sum(), [masks, shades], allow_unused=True)
            remedy = "Remove `no_grad`, `detach` and rounding to integers from its forward pass."
            expect(
                grads[1] is not None,
                "model",
                "differentiable in its inputs",
                Words("no gradient"),
                remedy,
            )
            masks.grad, shades.grad = grads
            optimizer.step()
            masks.detach().clamp_(0, 1)
            shades.detach().clamp_(0, 1)
            advance()
        with torch.no_grad():
            costs = objectives().cpu()
            _expect_finite(costs)
            return costs, masks.detach(), self.low.lerp(self.high, shades)

    def _logits(self, stamped: Tensor, rows: Tensor) -> Tensor:
        model = (
            self.model.for_rows(rows, len(self.inputs))
            if isinstance(self.model, ModelCall)
            else self.model
        )
        outputs = logits_of(model(stamped.to(self.inputs.dtype)))
        is_tensor = isinstance(outputs, Tensor)
        fits = (
            is_tensor
            and outputs.is_floating_point()
            and outputs.ndim in (1, 2)
            and len(outputs) == len(rows)
        )
        got = Words(
            f"{outputs.dtype} of shape {tuple(outputs.shape)}"
            if is_tensor
            else type(outputs).__name__
        )
        remedy = "Pass a function that returns one row of logits per input."
        expect(fits, "model", "a classifier with logits of shape (n, K)", got, remedy)
        if self.gives_probabilities is None:
            is_normalized = outputs.ndim == 2 and bool(((outputs.sum(1) - 1).abs() < 0.02).all())
            self.gives_probabilities = is_normalized and bool((outputs >= 0).all())
            is_bounded = bool(((outputs >= 0) & (outputs <= 1)).all())
            self.has_unit_outputs = is_bounded and not is_normalized
        if self.gives_probabilities:
            return torch.log(outputs.float().clamp(min=torch.finfo(torch.float32).tiny))
        return class_logits(outputs, 1 if outputs.ndim == 2 else None).float()


def _expect_finite(values: Tensor) -> None:
    remedy = "Check the weights and the inputs for NaN."
    expect(
        bool(values.isfinite().all()),
        "model",
        "finite in its logits and gradients",
        Words("NaN or inf"),
        remedy,
    )
