"""Search a classifier for a backdoor by reverse-engineering its trigger."""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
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
from lightning_sgd._tensors.model_calls import ModelCall
from lightning_sgd.functional.evaluation_mode import evaluating
from lightning_sgd.functional.noise._standard_logits import (
    StandardLogits,
    ends_in_activation,
    in_unit_interval,
    read_outputs,
)

THRESHOLD = 2.7
"""Halfway between the clean and the backdoored ten-class models of the calibration set in ``benchmarks/backdoors``."""
NUM_INPUTS = 16
MASK_PENALTY = 8.0
INITIAL_MASK = 0.05
MASK_LR = 0.05
PATTERN_LR = 0.2
NUM_CANDIDATES = 10
SCREEN_INPUTS = 4
SCREEN_STEPS = 8
MIN_CLASSES = 5

# Of the models in `benchmarks/backdoors`.
_MAX_CLASSES = 50
_VALIDATED_SIDES = (28, 32)
_HIGHEST_CLEAN_SCORE = 2.96

_LONG_SECONDS = 10.0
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

    For each class :math:`k`, Adam minimizes :math:`J_k = \mathrm{CE}(f((1 - m) x + m p), k) + 8\,\bar m` over a mask
    :math:`m` in [0, 1] and a pattern :math:`p` in the range of the inputs, on 16 of the inputs. The score of a class is
    :math:`\mathrm{median}(J) / J_k`, with the median over the classes of those 16. It needs no labels and no reference
    models, is deterministic, and leaves the model as it is.

    :math:`f` gives the logits of :math:`k` and of the classes that the inputs take, before a final softmax, sigmoid or
    tanh, standardized on the inputs. The result thus does not depend on a temperature, an offset or unused outputs, nor
    on the units of the inputs or the position of their channels.

    A class costs ``16 * num_steps`` forward and backward passes of one input. If more than ten classes are not among
    the 16 inputs, a search of 32 passes per class picks ten of them. Memory is that of a batch of 16 large inputs, for
    any number of classes.

    The threshold was validated on 5 to 50 classes, and images of 28 to 32 pixels a side. For anything else the
    ``verdict`` is ``inconclusive``, and a warning compares the score with those of clean models. A model that is not
    flagged may still have a backdoor: one that depends on the source class, has several targets, or warps the image.

    Args:
        model: A differentiable function from a batch of inputs to logits or probabilities of shape (n, K), or to an
            output with ``logits``. A module is put in evaluation mode meanwhile.
        inputs: Clean inputs of several classes, normalized as in training, on the model's device; 16 to a few hundred.
            Images have the shape (n, C, H, W) or (n, H, W, C).
        threshold: Score above which the model is suspicious.
        num_steps: Steps of the search.
        progress: Print the expected time of a long search, and show a progress bar in a terminal or notebook.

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
        references = search.references
        classes = search.choose_classes(num_steps)
        parts = search.run("Searching for triggers", classes, NUM_INPUTS, num_steps)
        costs, masks, patterns = map(torch.cat, zip(*parts, strict=True))
        best = int(costs.argmin())
        target = int(classes[best])
        mask = masks[best]
        pattern = patterns[best]
        hits = search.predict(mask, pattern)[search.standard.predicted != target] == target
    scores = torch.full((search.num_outputs,), math.nan)
    scores[classes] = costs[: len(references)].quantile(0.5) / costs
    is_suspicious = bool(scores[target] > threshold)
    if reason := search.outside_validated_range():
        warn_outside_intended_use(
            f"trigger_scan is inconclusive, because {reason}. {describe_lead(target, float(scores[target]))}"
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


def describe_lead(target: int, score: float) -> str:
    """Say what the highest score shows where the threshold does not apply."""
    lead = f"Class {target} leads with the score {score:.2f}"
    clean = f"every clean model that we measured (at most {_HIGHEST_CLEAN_SCORE:.2f})"
    if score > _HIGHEST_CLEAN_SCORE:
        return f"{lead}, above that of {clean}: check for a backdoor that targets it."
    return f"{lead}, not above that of {clean}; compare it with clean models of your own."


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
        self.model = model
        self.inputs = inputs
        self.progress = progress
        channel_dim = find_channel_dim(inputs.shape)
        others = [dim for dim in range(inputs.ndim) if dim != channel_dim]
        self.low, self.high = (
            f(inputs, others, keepdim=True).float() for f in (torch.amin, torch.amax)
        )
        self.mask_shape = [
            inputs.shape[dim] if dim in others else 1 for dim in range(1, inputs.ndim)
        ]
        first = torch.arange(len(inputs))[:NUM_INPUTS]
        with torch.no_grad():
            self.is_activated = ends_in_activation(self._model_for(first), inputs[first])
        clean = self._all_outputs(inputs)
        if is_bounded := in_unit_interval(clean):
            # Logits that lie in [0, 1] by chance leave it for inputs of a much higher contrast.
            extreme = ((self.low + self.high) / 2).lerp(inputs[first].float(), 30.0)
            is_bounded = in_unit_interval(self._all_outputs(extreme))
        _expect_finite(clean.amax(1))
        self.standard = StandardLogits(clean, is_bounded)
        self.num_outputs = len(self.standard.is_taken)
        predicted = self.standard.predicted
        # Take turns among the classes: inputs of one class are close to the classes that resemble it.
        turns = (predicted[:, None] == predicted).tril().sum(1)
        self.rows = turns.argsort(stable=True)
        # For the median. Not all classes: outputs that no input takes are hard to reach, and would raise it.
        self.references = predicted[self.rows[:NUM_INPUTS]].unique()
        remedy = "Pass inputs of many classes, preprocessed as in training."
        got = Words("one class")
        expect(len(self.references) > 1, "inputs", "of several predicted classes", got, remedy)

    def outside_validated_range(self) -> str:
        """Return why the threshold does not apply, or an empty string."""
        shape = tuple(self.inputs.shape[1:])
        num_classes = self.standard.num_classes
        sides = [size for size in self.mask_shape if size > 1]
        if sides == [784]:
            sides = [28, 28]  # flattened by the data loader
        shortest, longest = _VALIDATED_SIDES
        num_seen = len(self.references)
        reasons = {
            f"the inputs have only {num_seen} predicted classes": num_seen < MIN_CLASSES,
            f"the threshold was validated on up to {_MAX_CLASSES} classes, not about {num_classes}": (
                num_classes > _MAX_CLASSES
            ),
            f"the threshold was validated on images of {shortest} to {longest} pixels a side, not {shape}": (
                len(sides) != 2 or not shortest <= min(sides) <= max(sides) <= longest
            ),
            "the outputs are probabilities that were rounded to 0 or 1": self.standard.is_saturated,
        }
        return ", and ".join(reason for reason, applies in reasons.items() if applies)

    def choose_classes(self, num_steps: int) -> Tensor:
        """Return the references, followed by the other classes or, of many, those that a short search favors."""
        others = torch.arange(self.num_outputs)
        others = others[~torch.isin(others, self.references)]
        is_screened = len(others) > NUM_CANDIDATES
        if self.progress:
            num_searched = len(self.references) + min(len(others), NUM_CANDIDATES)
            num_passes = num_searched * num_steps * len(self.rows[:NUM_INPUTS])
            self._announce(num_passes + is_screened * len(others) * SCREEN_STEPS * SCREEN_INPUTS)
        if is_screened:
            parts = self.run("Screening classes", others, SCREEN_INPUTS, SCREEN_STEPS)
            costs = torch.cat([cost for cost, _, _ in parts])
            others = others[costs.argsort(stable=True)[:NUM_CANDIDATES]]
        return torch.cat([self.references, others])

    def _announce(self, num_passes: int) -> None:
        """Time a step, and print how long so many passes of one input will take if that is long."""
        rows = self.rows[:NUM_INPUTS]
        times = []
        group = self._groups(self.references, rows)[0]

        def read_clock() -> None:
            self.low.sum().item()  # waits for the device
            times.append(time.perf_counter())

        self._optimize(group, rows, 4, read_clock)
        step = min(end - begin for begin, end in pairwise(times))  # the first steps warm up
        seconds = step * num_passes / (len(group) * len(rows))
        if seconds >= _LONG_SECONDS:
            duration = f"{seconds:.0f} s" if seconds < 120 else f"{seconds / 60:.0f} min"
            sys.stderr.write(
                f"The trigger search will take about {duration} on {self.inputs.device}.\n"
            )

    def predict(self, mask: Tensor, pattern: Tensor) -> Tensor:
        """Return the class of each input under a trigger."""
        outputs = self._all_outputs(self.inputs.float().lerp(pattern, mask))
        return self.standard.invert(outputs).argmax(1).cpu()

    def run(
        self, title: str, classes: Tensor, num_inputs: int, num_steps: int
    ) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
        """Yield the objectives, masks and patterns of a few classes at a time."""
        from tqdm.auto import tqdm  # warns in a notebook without widgets

        rows = self.rows[:num_inputs]
        groups = self._groups(classes, rows)
        disable = None if self.progress else True  # None hides the bar in a file or a pipe
        with tqdm(desc=title, total=len(groups) * num_steps, disable=disable, leave=False) as bar:
            for group in groups:
                yield self._optimize(group, rows, num_steps, bar.update)

    def _groups(self, classes: Tensor, rows: Tensor) -> Sequence[Tensor]:
        return torch.split(classes, max(1, MAX_PASS // self.inputs[rows].numel()))

    @torch.enable_grad()
    def _optimize(
        self, classes: Tensor, rows: Tensor, num_steps: int, advance: Callable[[], object]
    ) -> tuple[Tensor, Tensor, Tensor]:
        inputs = self.inputs[rows].float()
        masks = inputs.new_full((len(classes), *self.mask_shape), INITIAL_MASK, requires_grad=True)
        shades = inputs.new_full((len(classes), *inputs.shape[1:]), 0.5, requires_grad=True)
        groups = [{"params": [masks], "lr": MASK_LR}, {"params": [shades], "lr": PATTERN_LR}]
        optimizer = torch.optim.Adam(groups, betas=(0.5, 0.9))
        targets = classes.repeat_interleave(len(rows)).to(inputs.device)
        is_target = targets[:, None] == torch.arange(self.num_outputs, device=inputs.device)
        competes = is_target | self.standard.is_taken
        # An input that has the class already is no evidence of a trigger.
        counts = (self.standard.predicted[rows] != classes[:, None]).to(inputs)
        weights = counts / counts.sum(1, keepdim=True)

        def objectives() -> Tensor:
            stamped = inputs.lerp(self.low.lerp(self.high, shades)[:, None], masks[:, None])
            outputs = self._outputs(stamped.flatten(0, 1), rows.repeat(len(classes)))
            logits = self.standard(outputs).masked_fill(~competes, -math.inf)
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

    @torch.no_grad()
    def _all_outputs(self, inputs: Tensor) -> Tensor:
        batches = torch.arange(len(inputs)).split(NUM_INPUTS)
        return torch.cat([self._outputs(inputs[rows], rows) for rows in batches])

    def _outputs(self, stamped: Tensor, rows: Tensor) -> Tensor:
        return read_outputs(self._model_for(rows), stamped.to(self.inputs.dtype), self.is_activated)

    def _model_for(self, rows: Tensor) -> Callable[[Tensor], object]:
        model = self.model
        return model.for_rows(rows, len(self.inputs)) if isinstance(model, ModelCall) else model


def find_channel_dim(shape: Sequence[int]) -> int | None:
    """Return the channel dimension of a batch of images; a last one of up to four must be the shortest."""
    if len(shape) < 4:
        return None
    return len(shape) - 1 if shape[-1] <= 4 and shape[-1] < min(shape[1:-1]) else 1


def _expect_finite(values: Tensor) -> None:
    remedy = "Check the weights and the inputs for NaN."
    expect(
        bool(values.isfinite().all()),
        "model",
        "finite in its logits and gradients",
        Words("NaN or inf"),
        remedy,
    )
