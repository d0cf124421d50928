"""The interface between a monitor and the source of its gradients."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any, NamedTuple

import torch
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from lightning_sgd._run.message import MessageLike
from lightning_sgd._tensors.samples import batch_size_of
from lightning_sgd._tensors.shards import is_fsdp_unit, local_part
from lightning_sgd.callbacks._monitoring.budget import Sizes
from lightning_sgd.callbacks._monitoring.messages import Trouble
from lightning_sgd.functional.layers import plain_name
from lightning_sgd.functional.noise.gradient_sample import flattened
from lightning_sgd.functional.noise.noise_scale import GradientNoise

_AFFINE = "weight", "bias"


class NoiseEstimate(NamedTuple):
    """The noise and the signal of the gradients at one measurement.

    Attributes:
        step: Optimizer steps that led to the weights.
        noises: By parameter, and for all of them under ``""``.
        batch_size: Samples of an optimizer step.
        basis: Names of what was measured. Estimates are pooled only while these stay the same.
        has_same_data: Whether all ranks had the same gradients, so that these say nothing about the noise.
    """

    step: int
    noises: dict[str, GradientNoise]
    batch_size: int
    basis: list[str]
    has_same_data: bool = False


class FinishedStep(NamedTuple):
    """The schedule's count at which the recording of a step began, and the seconds that it took."""

    tick: int
    seconds: float


class Follower(ABC):
    """Follow the training steps, and keep a summary on the device until the monitor asks for it.

    Attributes:
        waits_for_hooks: Whether :meth:`begin_batch` needs the module and the batch as the user's hooks leave them.
        stride: One step in so many is recorded, to fit the time budget.
        num_steps: The steps so far; 0 if it does not follow each step.
        num_recorded: How many of them were recorded.
    """

    waits_for_hooks = True
    stride = 1
    num_steps = 0
    num_recorded = 0

    @property
    def hook_seconds(self) -> float:
        """Time spent in hooks on tensors and modules, which run outside of the methods of this class."""
        return 0.0

    def begin_batch(self, trainer: Trainer, batch: Any, batch_idx: int) -> None:  # noqa: B027  # optional
        """Prepare for the forward pass."""

    def before_backward(self, trainer: Trainer, loss: Tensor | None = None) -> None:  # noqa: B027  # optional
        """Prepare for a backward pass of training."""

    def after_backward(self, trainer: Trainer) -> None:  # noqa: B027  # optional
        """Take note of a backward pass of training."""

    def before_step(self, trainer: Trainer, optimizer: Optimizer) -> None:  # noqa: B027  # optional
        """Take note of an optimizer step, before gradients are clipped."""

    def end_batch(self, trainer: Trainer) -> None:  # noqa: B027  # optional
        """Add the batch to the summary."""

    def remove_hooks(self) -> None:  # noqa: B027  # optional
        """Leave the module as it was."""

    @abstractmethod
    def state_dict(self) -> dict[str, Any]:
        """Return the summary."""

    @abstractmethod
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`."""


class Recorder(Follower):
    """A source of gradients for a monitor. The defaults are those of a source that records the training steps.

    Attributes:
        takes_passes: Whether it runs the module on extra batches.
        needs_steps: Whether the first measurement comes one interval after the start of training.
        starts_measurements: Whether :meth:`finish_step` decides when to measure, instead of the schedule alone.
        is_settled: Whether the source of the gradients is known, which may take the first step.
        obstacle: Why the steps of this run are no valid source, equal on all ranks; ``None`` if they are.
        reason: The obstacle of the source that this one has replaced.
        trouble: What a measurement without a result means.
    """

    takes_passes = False
    needs_steps = True
    starts_measurements = False
    is_settled = True
    obstacle: str | None = None
    reason: str | None = None
    trouble = "too few finite gradients were recorded"
    _last_trouble: Trouble | None = None

    @property
    def collector(self) -> object | None:
        """The collector whose state it may share with other monitors."""
        return None

    @property
    def is_auto(self) -> bool:
        """Whether ``source="auto"`` has chosen it."""
        return True

    @property
    def last_trouble(self) -> Trouble | None:
        """Why the last measurement gave no result; ``None`` if it gave one."""
        return self._last_trouble

    @abstractmethod
    def describe(self, trainer: Trainer) -> MessageLike:
        """Name the source, for the start message."""

    @abstractmethod
    def has_sample(self, trainer: Trainer, is_final: bool) -> bool:
        """Return whether there are enough gradients for a measurement, equal on all ranks."""

    @abstractmethod
    def remedy(self, can_take_passes: bool) -> str:
        """Return what to change for a larger sample than the last one."""

    def prepare(self, trainer: Trainer) -> None:
        """Begin a ``fit``, or raise if its settings contradict the source."""

    def why_idle(self, trainer: Trainer, pl_module: LightningModule) -> str | None:
        """Return why it has no gradients, with a remedy; ``None`` if it has."""
        return obstacle_in_module(pl_module)

    def sizes(self, num_ranks: int) -> Sizes:
        """Return how far a measurement can shrink."""
        return Sizes()

    def peak_bytes(self, trainer: Trainer, pl_module: LightningModule) -> int:
        """Estimate the memory of a measurement; 0 if it is negligible."""
        return 0

    def keeps_batches(self, trainer: Trainer) -> bool:
        """Return whether a measurement has to wait for batches of training."""
        return False

    def finish_step(self, trainer: Trainer) -> FinishedStep | None:
        """Return the step that has ended, if a measurement should follow; see ``starts_measurements``."""
        return None

    def review(self, trainer: Trainer, pooled: GradientNoise, is_small: bool) -> bool:
        """Return whether the pooled estimates of the noise agree with what the source assumes."""
        return True

    def note_measurement(self, step: int, has_result: bool) -> None:
        """Take note of a measurement, for ``last_trouble``."""
        self._last_trouble = None if has_result else Trouble(step, self.trouble)


def obstacle_in_module(pl_module: LightningModule) -> str | None:
    """Return why the module has no gradients yet; ``None`` if it has."""
    if any(map(is_lazy, pl_module.parameters())):
        return "lazy modules have no weights before the first batch; measurements begin after it"
    if not any(param.requires_grad for param in pl_module.parameters()):
        return "the module has no trainable parameters; unfreeze some with `requires_grad_()`"
    return None


def inverse_loss_scale(trainer: Trainer) -> Tensor | float:
    """Return the factor that undoes a GradScaler, without waiting for the device."""
    scaler = getattr(trainer.precision_plugin, "scaler", None)
    if scaler is None:
        return 1.0
    scale: Tensor = scaler.scale(torch.ones((), device=trainer.strategy.root_device))
    return scale.reciprocal()


class ModuleIndex:
    """The parameters and layers of a module. Listing them takes longer than recording a step, so it is done rarely.

    Tied parameters are listed once, and the modules that FSDP2 gathers by the prefix of their parameters.
    ``layers`` maps each module with a ``weight`` to the full names of that and of its ``bias``.
    """

    def __init__(self, module: nn.Module) -> None:
        self.parameters = {plain_name(name): param for name, param in module.named_parameters()}
        parts = {f"{name}.".lstrip("."): part for name, part in module.named_modules()}
        self.batch_norms = [part for part in parts.values() if isinstance(part, _BatchNorm)]
        names = {id(param): name for name, param in self.parameters.items()}
        self.layers = {
            part: {x: names[id(p)] for x in _AFFINE if (p := part._parameters.get(x)) is not None}
            for part in parts.values()
            if part._parameters.get("weight") is not None
        }
        self.fsdp_units = {plain_name(key): x for key, x in parts.items() if is_fsdp_unit(x)}

    def trainable(self) -> dict[str, nn.Parameter]:
        """Return the parameters that are trainable now."""
        return {name: param for name, param in self.parameters.items() if param.requires_grad}


def flat_gradient(param: Tensor) -> Tensor | None:
    """Return this rank's part of ``grad``, flattened in memory order, without copying it; a sparse one as it is."""
    if (gradient := param.grad) is None or gradient.is_sparse:
        return gradient
    if type(gradient) is Tensor and gradient.is_floating_point() and gradient.is_contiguous():
        return gradient.flatten()  # as below, in a third of the time
    gradient = local_part(gradient)
    order = sorted(range(gradient.ndim), key=gradient.stride, reverse=True)
    return flattened(gradient.permute(order))


def count_samples(batch: Any, loaders: Any) -> int:
    """Return the number of samples from all data loaders; 0 if that of one is unknown."""
    return sum(samples_by_loader(batch, loaders))


def samples_by_loader(batch: Any, loaders: Any) -> list[int]:
    """Return the number of samples from each data loader; nothing if one is unknown."""
    sizes = [batch_size_of(part, loader) or 0 for part, loader in parts_by_loader(batch, loaders)]
    return sizes if all(sizes) else []


def parts_by_loader(batch: Any, loaders: Any) -> list[tuple[Any, Any]]:
    """Pair each part of a batch with the data loader that it is from."""
    loaders = getattr(loaders, "iterables", loaders)  # of a CombinedLoader
    if isinstance(loaders, dict) and isinstance(batch, dict):
        pairs = [(batch.get(key), loader) for key, loader in loaders.items()]
    elif isinstance(loaders, (list, tuple)) and all(hasattr(each, "dataset") for each in loaders):
        pairs = list(zip(batch, loaders, strict=False))
    else:
        pairs = [(batch, loaders)]
    return [(part, loader) for part, loader in pairs if part is not None]


def trained_by(optimizer: Optimizer) -> list[Tensor]:
    """Return the trainable parameters of an optimizer."""
    return [p for group in optimizer.param_groups for p in group["params"] if p.requires_grad]
