"""Worst-case perturbations of a model's inputs, with the settings that a user chooses."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace

import torch
from torch import Tensor, nn

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import (
    Words,
    expect,
    expect_one_of,
    expect_switch,
    expect_whole,
    is_finite_at_least,
    warn_no_effect,
)
from lightning_sgd._tensors.batches import IGNORE_INDEX
from lightning_sgd._tensors.devices import upload
from lightning_sgd.functional.adversarial.criterion import Criterion, LossFunction, model_outputs
from lightning_sgd.functional.adversarial.frozen import Mode, frozen, module_of
from lightning_sgd.functional.adversarial.perturbation_sets import SETS, Norm, PerturbationSet
from lightning_sgd.functional.adversarial.pgd import SampleLosses, pgd
from lightning_sgd.functional.classification import expect_layout
from lightning_sgd.functional.precision import accumulation_dtype

OVERSHOOT = 2.5
"""All steps together are as long as so many radii, so that the boundary can be reached from any start."""


@check_arguments
@dataclass(frozen=True)
class LpAttack:
    r"""A PGD attack that maximizes a model's loss over input perturbations of norm at most ε.

    Runs projected gradient ascent in the ball :math:`\|\tilde x - x\|_p \le \epsilon`, independently per sample:

    .. math:: \tilde x \leftarrow \Pi\big(\tilde x + \alpha\, u(\nabla_x \ell(f(\tilde x), y))\big), \qquad
        u(g) = \mathrm{sign}(g) \text{ or } g/\|g\|_2

    with K = ``steps`` and α = ``step_size``; :math:`\Pi` projects onto the ball and the bounds. One step without a
    random start is the fast gradient sign method (FGSM). Inputs may have any shape (n, ...). Outputs may be
    a single logit or one per class, for each sample, token or pixel.

    Parameters, their gradients, buffers, train/eval modes and torch's RNG states are left unchanged. The attack runs in
    float32 even under autocast, and works under ``torch.inference_mode``, for example during validation.

    Cost: ``restarts * steps`` forward and backward passes without gradients of parameters, and ``restarts + 1`` forward
    passes to return the best point instead of the last.

    Args:
        norm: ``linf`` bounds the perturbation of each element, ``l2`` its Euclidean norm per sample.
        eps: Perturbation budget, in the units of ``bounds`` [ε].
        steps: Number of gradient steps per restart [K].
        step_size: Attack step size; 2.5 ε / ``steps`` by default [α].
        restarts: Number of random restarts; the strongest adversarial example is returned.
        random_start: Start at a random point in the ball instead of at the input.
        bounds: Valid input range; ``null`` for unbounded inputs such as embeddings.
        targeted: Minimize the loss instead, so that the model predicts the given targets.
        loss_fn: Maps outputs and targets to per-sample losses; cross-entropy by default. Losses from
            ``torch.nn.functional`` can be passed directly.
        mean: Per-channel mean used to normalize the inputs; ``eps`` and ``bounds`` refer to unnormalized inputs.
        std: Per-channel standard deviation used to normalize the inputs.
        mode: ``eval`` attacks the model in evaluation mode. ``train`` keeps the current mode of dropout and batch
            normalization; recurrent layers on a GPU require it.
        seed: Random seed for the starting points.
        ignore_index: A label to ignore in addition to -100, such as 255 in segmentation masks.
        class_dim: Class dimension of the outputs, 1 or -1. Only needed if both fit the targets, as when a sequence has
            as many tokens as there are classes.

    Raises:
        ValueError: If an argument is out of range, or inputs are outside of ``bounds``.

    Example:
        >>> import torch
        >>> model = torch.nn.Linear(2, 2, bias=False)
        >>> _ = model.weight.data.copy_(torch.tensor([[0.0, 0.0], [3.0, 4.0]]))
        >>> attack = LpAttack("linf", eps=0.5, bounds=None)
        >>> attack(model, torch.ones(1, 2), torch.tensor([1]))
        tensor([[0.5000, 0.5000]])

    Reference:
        Aleksander Madry et al. Towards Deep Learning Models Resistant to Adversarial Attacks. ICLR 2018.
        arXiv 1706.06083.
    """

    norm: Norm
    eps: float
    steps: int = 10
    step_size: float | None = None
    restarts: int = 1
    random_start: bool = True
    bounds: tuple[float, float] | None = (0.0, 1.0)
    targeted: bool = False
    loss_fn: LossFunction | None = None
    mean: Sequence[float] | None = None
    std: Sequence[float] | None = None
    mode: Mode = "eval"
    seed: int = 0
    ignore_index: int = IGNORE_INDEX
    class_dim: int | None = None

    def __post_init__(self) -> None:
        expect_one_of(self.norm, Norm, "norm")
        expect_one_of(self.mode, Mode, "mode")
        remedy = "For images in [0, 1], typical values are 8/255 with linf and 0.5 with l2."
        expect(is_finite_at_least(self.eps, 0), "eps", "a number ≥ 0", self.eps, remedy)
        expect_whole(self.steps, 1, "steps", "10 is typical for training.")
        expect_whole(self.restarts, 1, "restarts", "Use 1 for a single run.")
        size = self.step_size
        remedy = "The default is 2.5 * eps / steps."
        fits = size is None or is_finite_at_least(size, 0)
        expect(fits, "step_size", "a number ≥ 0", size, remedy)
        expect_switch(self.random_start, "random_start")
        expect_switch(self.targeted, "targeted")
        bounds = self.bounds
        fits = bounds is None or (len(bounds) == 2 and bounds[0] < bounds[1])
        expect(fits, "bounds", "two numbers, the smaller first", bounds, "Try [0, 1] for images.")
        fits = self.loss_fn is None or callable(self.loss_fn)
        remedy = "Pass a callable such as torch.nn.functional.mse_loss, not its name."
        expect(fits, "loss_fn", "a function", self.loss_fn, remedy)
        self._check_normalisation()
        expect_layout(self.class_dim, self.ignore_index)
        if self.restarts > 1 and not self.random_start:
            warn_no_effect(
                "`restarts` has no effect without `random_start`: every restart would be identical."
            )

    def _check_normalisation(self) -> None:
        mean, std = self.mean, self.std
        remedy = "Pass the per-channel values used to normalize your data."
        fits = (mean is None) == (std is None)
        expect(fits, "std", "set if and only if `mean` is set", std, remedy)
        if mean is not None and std is not None:
            fits = len(mean) == len(std) and all(0 < each < math.inf for each in std)
            expect(fits, "std", "positive and of the same length as `mean`", std, remedy)

    @torch.inference_mode(False)
    def __call__(
        self,
        model: Callable[[Tensor], Tensor],
        inputs: Tensor,
        targets: Tensor,
        *,
        generator: torch.Generator | None = None,
        keep_best: bool = True,
    ) -> Tensor:
        """Compute adversarial examples.

        Args:
            model: Maps inputs to outputs: a module, one of its methods, or a function.
            inputs: Floating-point batch of shape (n, ...).
            targets: Targets of shape (n, ...), passed to ``loss_fn``.
            generator: Random number generator for the starting points; by default a new one seeded with ``seed``.
            keep_best: Return the strongest iterate of each sample, including the clean input, instead of the last.

        Returns:
            The perturbed inputs, detached from the graph.
        """
        # A clone of a tensor of inference mode can be saved for a backward pass.
        targets = targets.clone()
        criterion = None

        def losses(points: Tensor) -> Tensor:
            nonlocal criterion
            outputs = model_outputs(model(points), for_attack=True)
            criterion = criterion or criterion_of(self, outputs, targets)
            return criterion.losses(outputs)

        with frozen(module_of(model), self.mode, inputs.device):
            return self.search(losses, inputs, generator=generator, keep_best=keep_best)

    def search(
        self,
        losses: SampleLosses,
        inputs: Tensor,
        *,
        generator: torch.Generator | None = None,
        keep_best: bool = True,
    ) -> Tensor:
        """Find perturbed inputs that maximize an arbitrary per-sample loss.

        Args:
            losses: Maps inputs to one loss for each sample.
            inputs: Batch of shape (n, ...).
            generator: Random number generator for the starting points.
            keep_best: Return the strongest iterate of each sample instead of the last.
        """
        expect(
            inputs.is_floating_point(),
            "inputs",
            "floating-point numbers",
            inputs.dtype,
            "Attack embeddings instead of tokens: pass them as inputs, and the remaining layers as the model.",
        )
        if self.eps == 0 or len(inputs) == 0:
            return inputs.detach().clone()
        if generator is None:
            generator = torch.Generator(inputs.device).manual_seed(self.seed)
        with _full_gradients(inputs.device.type):
            found = pgd(
                lambda points: self._sign * losses(points.to(inputs.dtype)),
                perturbation_set(self, inputs.clone().detach()),
                steps=self.steps,
                step_size=self.step_length,
                restarts=self.restarts if self.random_start else 1,
                generator=generator if self.random_start else None,
                keep_best=keep_best,
            )
        return found.to(inputs.dtype)

    def losses(self, model: Callable[[Tensor], Tensor], inputs: Tensor, targets: Tensor) -> Tensor:
        """Compute each sample's mean loss over the targets that are not ignored.

        Args:
            model: Maps inputs to outputs.
            inputs: Batch of shape (n, ...).
            targets: Targets passed to ``loss_fn``.
        """
        outputs = model_outputs(model(inputs))
        return criterion_of(self, outputs, targets).losses(outputs)

    def scaled(self, factor: float) -> LpAttack:
        """Return the same attack with ε and step size multiplied by a factor."""
        if factor == 1:
            return self
        size = None if self.step_size is None else factor * self.step_size
        return replace(self, eps=factor * self.eps, step_size=size)

    def exported(self, module: nn.Module) -> nn.Module:
        """Wrap a module for external attacks, such as AutoAttack, that pass inputs within ``bounds``.

        The wrapper normalizes inputs with ``mean`` and ``std``. The module is set to evaluation mode.
        """
        return nn.Sequential(_Normalization(self.mean, self.std), module).eval()

    @property
    def step_length(self) -> float:
        """The attack step size [α]."""
        return OVERSHOOT * self.eps / self.steps if self.step_size is None else self.step_size

    @property
    def _sign(self) -> float:
        return -1.0 if self.targeted else 1.0

    def __str__(self) -> str:
        return f"{self.norm} changes up to {self.eps:g}"


def criterion_of(attack: LpAttack, outputs: Tensor, targets: Tensor) -> Criterion:
    """Bind an attack's loss to the targets of a batch."""
    return Criterion.of(outputs, targets, attack.loss_fn, attack.class_dim, attack.ignore_index)


def perturbation_set(attack: LpAttack, inputs: Tensor) -> PerturbationSet:
    """Make the set of inputs that an adversary may choose from, in at least float32.

    Args:
        attack: The adversary.
        inputs: Of shape (n, ...), floating point.

    Raises:
        ValueError: If the inputs are outside of the bounds.
    """
    # Steps of 1/255 near 1 are lost in half precision: only what the model gets is rounded.
    dtype = inputs.dtype
    inputs = inputs.to(accumulation_dtype(inputs.dtype))
    if attack.mean is None or attack.std is None:
        shift = inputs.new_zeros(())
        unit = inputs.new_ones(())
    else:
        shift = _by_channel(attack.mean, inputs)
        unit = 1 / _by_channel(attack.std, inputs)
    make = SETS[attack.norm]
    if attack.bounds is None:
        return make(inputs, attack.eps, None, unit)
    _expect_within(attack.bounds, inputs / unit + shift, dtype)
    lower, upper = ((inputs.new_full((), bound) - shift) * unit for bound in attack.bounds)
    return make(inputs, attack.eps, (lower, upper), unit)


def _expect_within(bounds: tuple[float, float], values: Tensor, dtype: torch.dtype) -> None:
    if not values.numel():  # of a small batch no sample may be chosen
        return
    low, high = bounds
    least, largest = torch.stack(values.aminmax()).tolist()
    # Normalisation rounds, most of all in half precision.
    slack = (high - low) * max(1e-4, 4 * torch.finfo(dtype).eps)
    expect(
        low - slack <= least and largest <= high + slack,
        "inputs",
        f"within `bounds`, [{low:g}, {high:g}]",
        Words(f"values from {least:g} to {largest:g}"),
        "Set `mean` and `std` for normalized inputs, or change or unset `bounds`.",
    )


def expect_adversary(attack: object, argument: str) -> None:
    """Reject anything but an untargeted attack, and warn if ``eps`` covers the whole input range.

    Raises:
        ValueError: If it is no attack, or one with targets of its own.
    """
    remedy = "Pass LpAttack('linf', eps=0.1), for example."
    expect(isinstance(attack, LpAttack), argument, "an LpAttack", attack, remedy)
    assert isinstance(attack, LpAttack)
    remedy = "Only untargeted attacks are supported here."
    expect(not attack.targeted, "targeted", f"False in `{argument}`", True, remedy)
    if attack.norm == "linf" and attack.bounds is not None:
        low, high = attack.bounds
        if attack.eps >= high - low:
            warn_no_effect(
                f"`eps` = {attack.eps:g} covers the whole input range [{low:g}, {high:g}]. "
                "For 8 intensity levels of an image in [0, 1], use 8/255."
            )


@contextmanager
def _full_gradients(device_type: str) -> Iterator[None]:
    """Compute gradients, in float32: in float16 small ones vanish, and a sign of zero is no step."""
    with (
        torch.inference_mode(False),
        torch.enable_grad(),
        torch.autocast(device_type, enabled=False),
    ):
        yield


class _Normalization(nn.Module):
    """Subtract a mean from every channel, and divide by a standard deviation."""

    def __init__(self, mean: Sequence[float] | None, std: Sequence[float] | None) -> None:
        super().__init__()
        self.mean = mean
        self.std = std

    def forward(self, inputs: Tensor) -> Tensor:
        if self.mean is None or self.std is None:
            return inputs
        return (inputs - _by_channel(self.mean, inputs)) / _by_channel(self.std, inputs)


def _by_channel(values: Sequence[float], inputs: Tensor) -> Tensor:
    """Make a tensor that broadcasts to the second dimension of the inputs."""
    num_channels = inputs.shape[1] if inputs.ndim > 1 else 0
    remedy = "Pass the per-channel values used to normalize your data."
    fits = len(values) in (1, num_channels)
    expect(fits, "mean", f"a list of {num_channels}, one for each channel", list(values), remedy)
    return upload(torch.tensor(values, dtype=inputs.dtype), inputs.device).view(
        -1, *(1 for _ in inputs.shape[2:])
    )
