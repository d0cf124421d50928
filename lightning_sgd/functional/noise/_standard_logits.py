"""Logits that do not depend on a classifier's final activation, temperature, offset or unused outputs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd._tensors.devices import lower_median
from lightning_sgd._tensors.model_calls import logits_of
from lightning_sgd.functional.classification import class_logits
from lightning_sgd.functional.precision import accumulation_dtype

MARGIN = 4.0
"""Distance from the largest logit to the median one, for a typical clean input, after standardization."""
_LOWEST = -1e4


class _FinalActivation(TorchFunctionMode):
    """Keep the argument of the last softmax, sigmoid or tanh: their results saturate, and cannot be inverted."""

    last: tuple[Tensor, Tensor] | None = None

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Any,
        args: Sequence[Any] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        if args and getattr(func, "__name__", "") in ("softmax", "sigmoid", "tanh"):
            self.last = args[0], result
        return result


def ends_in_activation(model: Callable[[Tensor], object], inputs: Tensor) -> bool:
    """Return whether the outputs are an increasing function of a softmax, sigmoid or tanh that keeps the classes."""
    with _FinalActivation() as final:
        outputs = read_outputs(model, inputs, is_activated=False)
    if final.last is None or final.last[1].numel() != outputs.numel():
        return False
    before, after = (each.reshape_as(outputs) for each in final.last)
    ordered = outputs.flatten()[after.flatten().argsort()]
    # With a tolerance: the kernels are monotonic only up to rounding.
    keeps_classes = after.gather(1, before.argmax(1, True)) > after.amax(1, True) - 0.01
    return bool((ordered[1:] >= ordered[:-1]).all() and keeps_classes.all())


def read_outputs(model: Callable[[Tensor], object], inputs: Tensor, is_activated: bool) -> Tensor:
    """Return a model's outputs, or the argument of its final activation, in the shape (n, K) and at least float32."""
    final = _FinalActivation()
    with final if is_activated else nullcontext():
        outputs = logits_of(model(inputs))
    is_tensor = isinstance(outputs, Tensor)
    fits = is_tensor and outputs.is_floating_point() and outputs.ndim in (1, 2)
    got = (
        f"{outputs.dtype} of shape {tuple(outputs.shape)}" if is_tensor else type(outputs).__name__
    )
    remedy = "Pass a function that returns one row of logits per input."
    wanted = "a classifier with logits of shape (n, K)"
    expect(fits and len(outputs) == len(inputs), "model", wanted, Words(got), remedy)
    if is_activated:
        if final.last is None or final.last[0].numel() != outputs.numel():
            raise ValueError(
                f"Expected `model` to end in an activation in every pass, got one without. {remedy}"
            )
        outputs = final.last[0]
    return torch.reshape(outputs, (len(inputs), -1)).to(accumulation_dtype(outputs.dtype))


def in_unit_interval(outputs: Tensor) -> bool:
    """Return whether outputs may be probabilities; NaN does not count."""
    return not ((outputs < 0) | (outputs > 1)).any()


class StandardLogits:
    """The map from a classifier's outputs to logits of a fixed scale, fitted to its outputs for clean inputs.

    Args:
        clean: Those outputs, of shape (n, K).
        is_bounded: Whether the outputs lie in [0, 1] for any input.

    Attributes:
        predicted: The class of each clean input, on the CPU.
        is_taken: Whether each class is among them.
        num_classes: Number of outputs that appear to be in use.
        is_saturated: Whether the outputs are probabilities that have been rounded to 0 or 1.
    """

    def __init__(self, clean: Tensor, is_bounded: bool) -> None:
        sums_to_one = clean.shape[1] > 1 and bool(((clean.sum(1) - 1).abs() < 0.02).all())
        self._is_softmax = is_bounded and sums_to_one
        # Bounded logits of a small scale do not reach both ends, and a sigmoid that does not is nearly linear.
        reaches_ends = clean.shape[1] == 1 or bool(clean.min() < 0.1 and clean.max() > 0.9)
        self._is_sigmoid = is_bounded and not sums_to_one and reaches_ends
        logits = self.invert(clean)
        self.predicted = logits.argmax(1).cpu()
        counts = self.predicted.bincount(minlength=logits.shape[1])
        self.is_taken = (counts > 0).to(logits.device)
        taken = logits[:, self.is_taken]
        medians = lower_median(taken, 1)[:, None]
        self._scale = float((taken.amax(1, True) - medians).median()) / MARGIN
        # Good-Turing: the fraction of inputs that are alone in their class estimates the mass of the missing classes.
        # If it is large, an output that is in the upper half for some input counts as one of them.
        has_missing = int((counts == 1).sum()) > len(clean) / 10
        self.num_classes = int((self.is_taken | (logits > medians).any(0) & has_missing).sum())
        own = clean[:, self.is_taken] if clean.shape[1] > 1 else clean
        is_rounded = (own == 0) | ((own == 1) & self._is_sigmoid)
        self.is_saturated = (self._is_softmax or self._is_sigmoid) and bool(is_rounded.any())

    def invert(self, outputs: Tensor) -> Tensor:
        """Return logits in the model's own scale, up to a constant per input."""
        info = torch.finfo(outputs.dtype)
        if self._is_softmax:
            return outputs.clamp(min=info.tiny).log()
        if self._is_sigmoid:
            outputs = outputs.clamp(info.tiny, 1 - info.eps).logit()
        return class_logits(outputs, 1)

    def __call__(self, outputs: Tensor) -> Tensor:
        """Return the standardized logits, in float32; an output that is masked with -inf becomes finite."""
        logits = self.invert(outputs)
        return ((logits - logits.detach().amax(1, True)) / self._scale).clamp(min=_LOWEST).float()
