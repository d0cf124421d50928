"""The last resort for the noise scale: compare the examples of one batch, where no two batches can be compared.

At most 16 features of each layer's input are kept for the backward pass.
"""

from __future__ import annotations

import math
import random
from functools import partial
from typing import Any

import torch
from lightning.pytorch import Trainer
from torch import Tensor, nn
from torch.autograd.function import BackwardCFunction
from torch.autograd.graph import GradientEdge

from lightning_sgd._capture.loss_graph import LossGraph, metadata_of
from lightning_sgd._run.message import detail
from lightning_sgd._run.random_states import random_states_kept
from lightning_sgd._tensors.devices import upload
from lightning_sgd._tensors.distributed import reduce_max
from lightning_sgd.callbacks._monitoring.recorders._batch_sources import Source
from lightning_sgd.callbacks._monitoring.recorders.recorder import ModuleIndex
from lightning_sgd.callbacks._monitoring.recorders.taps import Taps
from lightning_sgd.functional.layers import is_linear
from lightning_sgd.functional.noise.example_blocks import AffineBlock, random_block
from lightning_sgd.functional.noise.example_gradients import Block, num_groups
from lightning_sgd.functional.noise.step_noise import group_terms

ASSUMPTION = ", assuming independent rows"
_TOLERANCE = 0.02
"""Relative error up to which per-example gradients add up to the gradient; bfloat16 rounds by a fifth of it."""
_MAX_PROBED = 2**22
"""Elements of the model's outputs up to which the loss is differentiated twice, which copies them."""


class Examples(Source):
    """Form the gradients of groups of examples from the inputs and output gradients of layers.

    Each part has one row per group, and a last one with the real gradient, to which the others must add up.
    """

    name = "per-example"
    words = "per-example gradients" + detail(" of the training steps") + ASSUMPTION
    contradiction = "the gradients of the examples of a batch depend on each other"

    def __init__(self, num_coordinates: int | None) -> None:
        super().__init__(num_coordinates)
        self._sizes: list[int] = []
        self._blocks: dict[str, Block] = {}
        self._groups = 0
        self._can_probe = False
        self._is_coupled = False
        self._is_checked = False
        self._unsupported = ""  # a parameter that has a gradient, and no block
        self._squares = torch.zeros(2)  # of what the groups leave unexplained, and of all rows

    def attach(
        self, trainer: Trainer, taps: Taps, index: ModuleIndex, sizes: list[int], draw: int
    ) -> None:
        """Hook all parameters, and the layers that own them."""
        self._sizes = sizes
        self._groups = num_groups(math.gcd(*sizes) or 1)
        self._parts = {}
        self._can_probe = not index.fsdp_units  # FSDP2 gathers in any backward pass
        self._blocks = {}
        self.widths = dict.fromkeys(index.trainable(), 0)
        for layer, owned in index.layers.items():
            names = {key: name for key, name in owned.items() if name in self.widths}
            bits = random.Random(f"{draw} {owned['weight']}").getrandbits(32)  # noqa: S311  # no secret
            if names and (block := random_block(layer, self._groups, bits)):
                self._blocks |= dict.fromkeys(names.values(), block)
                taps.attach_output(layer, partial(self._after_layer, block, names))
        taps.attach(index, self._record)

    def before_backward(self, loss: Tensor) -> None:
        """Look for a loss that couples the examples, whose gradients then add up but are not independent."""
        if loss.grad_fn is not None and self._groups > 1:
            self._is_coupled |= _couples(loss, self._sizes[0], self._can_probe)

    def collect(self, trainer: Trainer, params: dict[str, nn.Parameter]) -> dict[str, Tensor]:
        """Return the blocks of the backward pass that has ended, by parameter."""
        parts, self._parts = self._parts, {}
        return parts

    def join(self, parts: dict[str, Tensor]) -> Tensor:
        """Copy the blocks of all parameters into one tensor."""
        self.widths = {name: parts[name].shape[1] if name in parts else 0 for name in self.widths}
        blocks = [parts[name] for name in self.widths if name in parts] or [torch.empty(0)]
        return torch.cat([each.to(blocks[0].device) for each in blocks], dim=-1).float()

    def add(
        self, trainer: Trainer, row: Tensor, size: int, has_stepped: bool, stride: int
    ) -> Tensor | None:
        """Compare the groups with each other, and their sum with the real gradient."""
        if not size or self._groups < 2:
            # All ranks must count the step, or they would measure at different ones.
            shape = (2, sum(self.widths.values()))
            device = trainer.strategy.root_device
            is_needed = has_stepped and trainer.world_size > 1
            return torch.full(shape, math.nan, device=device) if is_needed else None
        terms, squares = group_terms(row[:-1], row[-1], size)
        squares = squares.where(squares.isfinite().all(), 0.0)
        self._squares = upload(self._squares, squares.device) + squares
        return terms

    def check(self, trainer: Trainer) -> str | None:
        """Wait for the device, and compare with the real gradients."""
        error, total = self._squares.tolist()
        self._squares = torch.zeros_like(self._squares)
        reasons = {
            "a batch has a single example": self._groups < 2 and not self._is_checked,
            "the loss makes the examples of a batch depend on each other": self._is_coupled,
            f"{self._unsupported or 'a parameter'} has no per-example gradients": bool(
                self._unsupported
            ),
            "per-example gradients do not add up to the gradient": error > _TOLERANCE**2 * total,
        }
        flags = reduce_max(trainer, list(map(float, reasons.values())))
        self._is_checked = True
        return next((reason for reason, flag in zip(reasons, flags, strict=True) if flag), None)

    def state_dict(self) -> dict[str, Any]:
        """Return what has not been checked yet."""
        return {"earlier": [self._squares.cpu()]}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        (self._squares,) = state_dict["earlier"]
        self._is_checked = True

    def _after_layer(
        self, block: Block, names: dict[str, str], inputs: Tensor, output: Tensor
    ) -> partial[None] | None:
        """Keep what the block needs, unless the first dimension may not count the examples."""
        if isinstance(block, AffineBlock):
            inputs = output
            has_rows = output.ndim > 1 and block.fits(output)
        elif isinstance(block.layer, (nn.Conv1d, nn.Conv2d, nn.Conv3d)):
            has_rows = output.ndim == len(block.layer.kernel_size) + 2
        else:
            has_rows = output.ndim > 1
        if not has_rows or len(output) not in self._sizes:
            return None
        # With as many positions as samples, the first dimension of a sequence could count either.
        if not self._is_checked and is_linear(block.layer) and len(output) in output.shape[1:-1]:
            return None
        return partial(self._record_groups, block, names, block.keep(inputs))

    def _record_groups(
        self, block: Block, names: dict[str, str], kept: Tensor, gradient: Tensor
    ) -> None:
        weight, bias = block.gradients(kept, gradient, self._groups)
        for key, name in names.items():
            self._add_rows(name, slice(-1), bias if key == "bias" else weight, key == "bias")

    def _record(self, name: str, gradient: Tensor) -> None:
        if block := self._blocks.get(name):
            self._add_rows(name, slice(-1, None), block.select(gradient)[None], gradient.ndim == 1)
        else:
            self._unsupported = f"`{name}`"

    def _add_rows(self, name: str, where: slice, rows: Tensor, is_vector: bool) -> None:
        """Scale the rows so that their squares estimate those of the whole parameter."""
        down, across = self._blocks[name].num_tiles
        if name not in self._parts:
            self._parts[name] = rows.new_zeros(self._groups + 1, rows.shape[1], dtype=torch.float)
        self._parts[name][where].add_(rows, alpha=math.sqrt(down if is_vector else down * across))


def _couples(loss: Tensor, size: int, can_probe: bool) -> bool:
    """Return whether the loss is of a matrix of similarities, or has second derivatives between examples."""
    graph = LossGraph(loss, size)
    for node in graph.layers & {edge.node for edge in graph.outputs}:
        has_weight = len(graph.data[node]) < sum(x is not None for x, _ in node.next_functions)
        like = metadata_of(GradientEdge(node, 0))
        is_square = not like.is_nested_tensor and like.shape in ([size] * 2, [2 * size] * 2)
        if is_square and not has_weight:
            return True
    # The backward pass of a custom function may have side effects, such as updating a memory bank.
    is_custom = any(
        isinstance(node, BackwardCFunction) for node in graph.data.keys() - graph.layers
    )
    shapes = (metadata_of(edge).shape for edge in graph.outputs if graph.has_rows(edge))
    if is_custom or not can_probe or not 0 < sum(map(math.prod, shapes)) <= _MAX_PROBED:
        return False
    with random_states_kept([loss.device]), torch.enable_grad():
        return graph.couples_samples()
