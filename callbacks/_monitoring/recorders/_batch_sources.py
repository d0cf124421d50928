"""Sources of the noise scale that compare the gradients of whole batches, as the training steps compute them."""

from __future__ import annotations

import inspect
import math
import re
from abc import ABC, abstractmethod
from functools import cache
from typing import Any

import torch
from lightning.pytorch import Trainer
from torch import Tensor, nn
from torch.optim import Optimizer

from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd._tensors.devices import upload
from lightning_sgd._tensors.distributed import reduce_max
from lightning_sgd._tensors.rendezvous import reduce_step
from lightning_sgd.callbacks._monitoring.recorders.recorder import ModuleIndex, flat_gradient
from lightning_sgd.callbacks._monitoring.recorders.taps import Taps
from lightning_sgd.functional.distributed.skew import num_copies
from lightning_sgd.functional.noise.gradient_sample import flattened, num_reals
from lightning_sgd.functional.noise.sparse import count_sketch
from lightning_sgd.functional.noise.step_noise import (
    batch_terms,
    stride_for,
    strided,
    successive_terms,
)
from lightning_sgd.functional.precision import accumulation_dtype

MIN_MOMENTUM = 0.4
"""Below this, successive gradients are too far apart to be extrapolated. Nesterov's 0.9 amounts to 0.43."""
_DECAY = 0.98
_HEAVY_BALL = re.compile(
    r"(Paged|Fused|DeepSpeedCPU)?(SGD|RMSprop|AdamW?|Adamax|RAdam|NovoGrad)(\d+bit|Fp8)?"
)

NUM_MOVING_SUMS = 5


class Source(ABC):
    """Take coordinates of each backward pass, and turn those of a step into estimates of Tr(Σ) and ‖G‖².

    Attributes:
        is_shared: Whether all ranks compute the same terms.
        contradiction: What a significantly negative ‖G‖² shows; ``None`` if the source assumes nothing.
        rows: What later batches are compared with.
        widths: By parameter, its number of columns in the terms.
    """

    name = ""
    words: MessageLike = ""
    is_shared = False
    contradiction: str | None = None

    def __init__(self, num_coordinates: int | None) -> None:
        self.rows: list[Tensor] = []
        self.widths: dict[str, int] = {}
        self._num_coordinates = num_coordinates
        self._draw = 0
        self._strides: dict[str, int] = {}
        self._weights = torch.empty(0)  # of each coordinate: the number of those that it stands for
        self._parts: dict[str, Tensor] = {}  # of the backward pass in progress

    def first_step(self, step: int, stride: int) -> int | None:
        """Return the first of the steps that are recorded with this one; ``None`` if it is skipped."""
        return None if step % stride else step

    def attach(
        self, trainer: Trainer, taps: Taps, index: ModuleIndex, sizes: list[int], draw: int
    ) -> None:
        """Prepare for a batch with ``sizes`` samples from its loaders; ``draw`` decides on the coordinates."""
        self._draw = draw
        self._parts = {}
        if not self._strides:
            self._choose_coordinates(index.trainable(), trainer.strategy.root_device)
        if not _reads_grad(trainer):
            taps.attach(index, self._record)

    def before_backward(self, loss: Tensor) -> None:  # noqa: B027  # optional
        """Inspect the loss of the source's first step."""

    def collect(self, trainer: Trainer, params: dict[str, nn.Parameter]) -> dict[str, Tensor]:
        """Return the coordinates of the backward pass that has ended, by parameter."""
        parts, self._parts = self._parts, {}
        if not _reads_grad(trainer):
            return parts
        flats = ((name, flat_gradient(param)) for name, param in params.items())
        return {name: self._part(name, flat) for name, flat in flats if flat is not None}

    def join(self, parts: dict[str, Tensor]) -> Tensor:
        """Copy the coordinates of all parameters into one tensor."""
        device = self._weights.device
        widths = self.widths.items()
        row = [
            parts[x].to(device) if x in parts else torch.zeros(n, device=device) for x, n in widths
        ]
        return torch.cat(row).detach().float()

    @abstractmethod
    def add(
        self, trainer: Trainer, row: Tensor, size: int, has_stepped: bool, stride: int
    ) -> Tensor | None:
        """Return the terms by coordinate that a batch completes, if any; ``size`` is 0 without a gradient."""

    def check(self, trainer: Trainer) -> str | None:
        """Return which assumption the steps since the last call have violated, equal on all ranks."""
        return None

    def has_same_data(self, trainer: Trainer) -> bool:
        """Return whether this rank has seen that all ranks have the same gradients."""
        return False

    def is_distorted(self, trainer: Trainer, is_small: bool) -> bool:
        """Return whether the updates distort the estimate, given whether the gradient outweighs its noise."""
        return False

    def state_dict(self) -> dict[str, Any]:
        """Return what the next steps depend on."""
        return {"earlier": [row.cpu() for row in self.rows]}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.rows = list(state_dict["earlier"])

    def _choose_coordinates(self, params: dict[str, nn.Parameter], device: torch.device) -> None:
        """Take equally many of each parameter: small ones often hold much of the gradient's norm."""
        num = self._num_coordinates and max(self._num_coordinates // len(params), 1)
        sizes = {name: num_reals(param) for name, param in params.items()}
        self._strides = {name: stride_for(size, num or size) for name, size in sizes.items()}
        self.widths = {name: size // self._strides[name] for name, size in sizes.items()}
        pairs = zip(self.widths.values(), self._strides.values(), strict=True)
        self._weights = torch.cat([torch.full((n,), float(x), device=device) for n, x in pairs])

    def _part(self, name: str, gradient: Tensor) -> Tensor:
        stride = self._strides[name]
        if gradient.is_sparse and stride > 1:
            return count_sketch(gradient, self.widths[name], self._draw) / math.sqrt(stride)
        return strided(flattened(gradient) if gradient.is_sparse else gradient, stride, self._draw)

    def _record(self, name: str, gradient: Tensor) -> None:
        part = self._part(name, gradient if gradient.is_sparse else flattened(gradient))
        self._parts[name] = self._parts.get(name, 0) + part.to(accumulation_dtype(part.dtype))


class Microbatches(Source):
    """Compare the gradients that one step accumulates."""

    name = "microbatches"
    words = "the gradients of the micro-batches of the training steps"

    def add(
        self, trainer: Trainer, row: Tensor, size: int, has_stepped: bool, stride: int
    ) -> Tensor | None:
        """Sum the gradients and their squares until the step is complete."""
        counts = [row.new_full((1,), each) for each in (1.0, 1 / max(size, 1))]
        sums = sum(self.rows, torch.cat([row, row.square(), *counts]) * bool(size))
        self.rows = [] if has_stepped else [sums]
        if not has_stepped:
            return None
        self._share(sums, stride)
        total, squares = sums[:-2].view(2, -1)
        return batch_terms(total, squares, sums[-2], sums[-1]) * self._weights

    def _share(self, sums: Tensor, stride: int) -> None:
        """Add the sums of other ranks."""


class Ranks(Microbatches):
    """Compare the gradients of all ranks and micro-batches, with one small all-reduce per recorded step."""

    name = "ranks"
    words = "the gradients of each rank in the training steps"
    is_shared = True
    _last_sums: tuple[Tensor, Tensor] | None = None  # of this rank, and of all

    def _share(self, sums: Tensor, stride: int) -> None:
        own = sums.clone()
        reduce_step([(sums, None)], stride)
        self._last_sums = own, sums

    def has_same_data(self, trainer: Trainer) -> bool:
        """Return whether this rank's gradient of the last recorded step was the mean of all ranks."""
        if self._last_sums is None:
            return False
        own, total = (sums[: len(self._weights)] for sums in self._last_sums)
        return num_copies(own, total[None] / trainer.world_size) == 1


class Successive(Source):
    """Compare each rank's gradients of three successive steps."""

    name = "successive"
    words = "successive training steps" + detail(", corrected for momentum")
    contradiction = "successive gradients differ more by the updates than by noise"

    def __init__(self, num_coordinates: int | None) -> None:
        super().__init__(num_coordinates)
        # Moving sums of the variance of a batch, its correction, ‖G‖², the rise of the products, and its error.
        self._moving_sums = torch.zeros(NUM_MOVING_SUMS)

    def first_step(self, step: int, stride: int) -> int | None:
        """Record runs of steps, each with other coordinates."""
        length, period = (32, 32) if stride == 1 else (8, 8 * stride)
        return step - step % period if step % period < length else None

    def add(
        self, trainer: Trainer, row: Tensor, size: int, has_stepped: bool, stride: int
    ) -> Tensor | None:
        """Extrapolate the products with the two gradients before."""
        if not has_stepped:
            return None
        rows = [*(each.to(row.device) for each in self.rows), row if size else row * math.nan]
        self.rows = rows[-3:]
        if len(rows) < 3:
            return None
        terms = successive_terms(self.rows, momentum_of(trainer), size) * self._weights
        trace, signal = terms.sum(1)
        products = (torch.stack(rows[:-1]) * (row * self._weights)).sum(1)
        rise = products[:-1].mean() - products[-1]
        new = torch.stack([trace / max(size, 1), signal - products[-1], signal, rise])
        new = new.nan_to_num(0.0, 0.0, 0.0)
        recent = _DECAY * upload(self._moving_sums, new.device)
        self._moving_sums = torch.cat([recent[:-1] + new, recent[-1:].hypot(new[-1:])])
        return terms

    def is_distorted(self, trainer: Trainer, is_small: bool) -> bool:
        """Return whether the correction is large, or the weights oscillate within a few steps; a collective.

        The extrapolation needs products that fall with the lag. At the edge of stability they rise, and it is too low.
        """
        variance, correction, signal, rise, error = self._moving_sums.tolist()
        oscillates = rise > max(4 * error, signal / 8)
        is_distorted = oscillates or (is_small and abs(correction) > variance / 4)
        return bool(reduce_max(trainer, [float(is_distorted)])[0])

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"recent": self._moving_sums.cpu()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        super().load_state_dict(state_dict)
        self._moving_sums = padded_sums(state_dict.get("recent", self._moving_sums))


def padded_sums(sums: Tensor) -> Tensor:
    """Add the moving sums that releases up to 0.5.0 did not keep."""
    return nn.functional.pad(sums, (0, NUM_MOVING_SUMS - len(sums)))


def momentum_of(trainer: Trainer) -> float:
    """Return how far a gradient moves all weights in the next step, relative to its own; 0 if that is unknown."""
    found = {_momentum(each, group) for each in trainer.optimizers for group in each.param_groups}
    return found.pop() if len(found) == 1 else 0.0


def _momentum(optimizer: Optimizer, group: dict[str, Any]) -> float:
    kind: type = type(optimizer)
    if not _has_known_rule(kind):
        return 0.0
    beta = float(group["betas"][0] if "betas" in group else group.get("momentum", 0.0))
    # Nesterov's method moves by 1 + β times a gradient, then by β².
    return beta**2 / (1 + beta) if group.get("nesterov") else beta


@cache
def _has_known_rule(kind: Any) -> bool:
    """Recognize an update rule by the name of its class, or of the one whose ``step`` it inherits."""
    owner = getattr(inspect.unwrap(kind.step), "__qualname__", "").removesuffix(".step")
    return bool(_HEAVY_BALL.fullmatch(kind.__name__) or _HEAVY_BALL.fullmatch(owner))


def _reads_grad(trainer: Trainer) -> bool:
    """Return whether ``grad`` is the gradient of one batch; reading it is cheaper than hooks."""
    is_alone = trainer.world_size == trainer.accumulate_grad_batches == 1
    return is_alone and trainer.lightning_module.automatic_optimization
