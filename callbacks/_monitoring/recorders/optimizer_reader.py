"""Read the gradient that each optimizer gets, unscaled and before clipping."""

from __future__ import annotations

from abc import abstractmethod
from typing import Any, Generic, NamedTuple, TypeVar

from lightning.pytorch import Trainer
from torch import Tensor
from torch.optim import Optimizer

from lightning_sgd._lightning.loops import is_accumulating
from lightning_sgd._lightning.plugins import unscales_itself
from lightning_sgd._tensors.samples import batch_size_of, loader_batch_size
from lightning_sgd.callbacks._monitoring.recorders.recorder import (
    Follower,
    inverse_loss_scale,
    parts_by_loader,
    trained_by,
)

T = TypeVar("T")

MAX_VARIANCE_RATIO = 2.0
"""A last batch is short if its step has more than this multiple of the noise variance of the other steps."""


class ShortBatch(NamedTuple):
    """The samples of the last batch of an epoch, and those of the other batches."""

    size: int
    full_size: int


class OptimizerReader(Follower, Generic[T]):
    """Find the moment at which to read; a subclass says what it takes of a gradient, and keeps it."""

    waits_for_hooks = False
    _short_batch: ShortBatch | None = None  # the batch in progress, if it is one

    def __init__(self) -> None:
        self._began_at = 0
        self._staged: dict[int, T] = {}
        self._stepped: dict[int, tuple[T, int]] = {}

    @abstractmethod
    def _read(self, trainer: Trainer, index: int, factor: Tensor | float) -> T:
        """Take what is needed of an optimizer's gradient, multiplied by ``factor``."""

    @abstractmethod
    def _add(self, trainer: Trainer, stepped: dict[int, tuple[T, int]]) -> None:
        """Keep the readings of a batch, which come by optimizer and with their steps."""

    def begin_batch(self, trainer: Trainer, batch: Any, batch_idx: int) -> None:
        """Note the step, and whether the batch is short."""
        self._began_at = trainer.global_step
        self._short_batch = find_short_batch(trainer, batch, batch_idx)

    def after_backward(self, trainer: Trainer) -> None:
        """Read the gradients now if the user's code may clip them, or the strategy replaces them by votes."""
        is_manual = not trainer.lightning_module.automatic_optimization
        is_early = is_manual or (hooks_get_votes(trainer) and not is_accumulating(trainer))
        if is_early and self.num_steps % self.stride == 0:
            factor = inverse_loss_scale(trainer)
            for index, optimizer in enumerate(trainer.optimizers):
                if trained_by(optimizer):  # not if another one is toggled
                    self._staged[index] = self._read(trainer, index, factor)

    def before_step(self, trainer: Trainer, optimizer: Optimizer) -> None:
        """Keep the optimizer's first gradient of this batch; LBFGS computes several."""
        groups = [each.param_groups for each in trainer.optimizers]
        index = next((i for i, each in enumerate(groups) if each is optimizer.param_groups), None)
        if index is None or index in self._stepped or self.num_steps % self.stride:
            return
        if index not in self._staged:
            factor = inverse_loss_scale(trainer) if unscales_itself(optimizer) else 1.0
            self._staged[index] = self._read(trainer, index, factor)
        self._stepped[index] = self._staged.pop(index), trainer.global_step

    def end_batch(self, trainer: Trainer) -> None:
        """Count the step, and keep what was read."""
        stepped, self._stepped = self._stepped, {}
        self.num_steps += trainer.global_step > self._began_at
        self.num_recorded += bool(stepped)
        if stepped:
            self._add(trainer, stepped)

    def state_dict(self) -> dict[str, Any]:
        return {"num_rows": self.num_recorded, "pace": [self.num_steps, self.stride]}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.num_recorded = state_dict["num_rows"]
        self.num_steps, self.stride = state_dict.get("pace", (self.num_recorded, 1))


def find_short_batch(trainer: Trainer, batch: Any, batch_idx: int) -> ShortBatch | None:
    """Return the sizes of an epoch's last batch, if it makes its step much noisier than the others."""
    num_accumulated = trainer.accumulate_grad_batches
    if not trainer.is_last_batch or batch_idx < num_accumulated:  # or else every step is like this
        return None
    for part, loader in parts_by_loader(batch, trainer.train_dataloader):
        size = batch_size_of(part, loader)
        full_size = loader_batch_size(loader)
        if size and full_size:
            # Each micro-batch has the same weight, and a variance of one over its size.
            ratio = (batch_idx % num_accumulated + full_size / size) / num_accumulated
            if ratio > MAX_VARIANCE_RATIO:
                return ShortBatch(size, full_size)
    return None


def scaled(tensor: Tensor, factor: Tensor | float) -> Tensor:
    """Multiply by a factor, without a kernel if there is no loss scale."""
    return tensor if isinstance(factor, float) and factor == 1 else tensor * factor


def hooks_get_votes(trainer: Trainer) -> bool:
    """Return whether the hooks of a step get votes; a protocol would take longer to check than a gradient to read."""
    return bool(getattr(trainer.strategy, "hooks_get_votes", False))
