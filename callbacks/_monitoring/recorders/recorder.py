"""The interface between a monitor and what records training steps for it."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any

import torch
from lightning.pytorch import Trainer
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.optim import Optimizer

from lightning_sgd._run._message import detail
from lightning_sgd._tensors.samples import batch_size_of
from lightning_sgd._tensors.shards import is_fsdp_unit, local_part
from lightning_sgd.functional.layers import plain_name
from lightning_sgd.functional.noise.gradient_sample import flattened

_AFFINE = "weight", "bias"


class Recorder(ABC):
    """Follow the training steps, and keep a summary on the device until the monitor asks for it.

    Attributes:
        is_settled: Whether the source of the gradients is known, which may take the first step.
        obstacle: Why the steps of this run are no valid source, equal on all ranks; ``None`` if they are.
        trouble: Why a measurement gave no result, if it did not.
        stride: One step in so many is recorded, to fit the time budget.
        num_recorded: How many of them were recorded.
    """

    is_settled = True
    obstacle: str | None = None
    trouble = "too few finite gradients were recorded"
    stride, num_steps, num_recorded = 1, 0, 0

    @property
    def hook_seconds(self) -> float:
        """Time spent in hooks on tensors and modules, which run outside of the methods of this class."""
        return 0.0

    @abstractmethod
    def describe(self) -> str:
        """Name the source, for the start message."""

    @abstractmethod
    def has_sample(self, is_final: bool) -> bool:
        """Return whether enough steps were recorded for a measurement, equal on all ranks."""

    def begin_batch(self, trainer: Trainer, batch: Any) -> None:  # noqa: B027  # optional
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


class Collected(Recorder):
    """Leave the steps to the monitor's collector, which takes extra passes or serves an explicit source.

    Attributes:
        reason: Why ``auto`` has chosen extra passes; ``None`` if the user has chosen the source.
    """

    def __init__(self, reason: str | None = None) -> None:
        self.reason = reason

    def describe(self) -> str:
        """Return the reason, to follow the collector's description."""
        return detail(f" (because {self.reason})") if self.reason else ""

    def has_sample(self, is_final: bool) -> bool:
        """Return true: the collector makes one when it is asked."""
        return True

    def state_dict(self) -> dict[str, Any]:
        return {"rejection": self.reason} if self.reason else {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.reason = state_dict.get("rejection")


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
        return gradient.view(-1)  # as below, in a third of the time
    gradient = local_part(gradient)
    order = sorted(range(gradient.ndim), key=gradient.stride, reverse=True)
    return flattened(gradient.permute(order))


def count_samples(batch: Any, loaders: Any) -> int:
    """Return the number of samples from all data loaders; 0 if that of one is unknown."""
    return sum(samples_by_loader(batch, loaders))


def samples_by_loader(batch: Any, loaders: Any) -> list[int]:
    """Return the number of samples from each data loader; nothing if one is unknown."""
    loaders = getattr(loaders, "iterables", loaders)  # of a CombinedLoader
    if isinstance(loaders, dict) and isinstance(batch, dict):
        pairs = [(batch.get(key), loader) for key, loader in loaders.items()]
    elif isinstance(loaders, (list, tuple)) and all(hasattr(each, "dataset") for each in loaders):
        pairs = list(zip(batch, loaders, strict=False))
    else:
        pairs = [(batch, loaders)]
    sizes = [batch_size_of(part, loader) or 0 for part, loader in pairs if part is not None]
    return sizes if all(sizes) else []


def trained_by(optimizer: Optimizer) -> list[Tensor]:
    """Return the trainable parameters of an optimizer."""
    return [p for group in optimizer.param_groups for p in group["params"] if p.requires_grad]
