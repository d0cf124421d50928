"""The training samples at which the kernel is measured."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import torch
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor, nn
from torch.utils.data import DataLoader, IterableDataset

from lightning_sgd._run.random_states import random_states
from lightning_sgd._tensors.batches import find_places, map_leaves, value_at
from lightning_sgd._tensors.model_calls import ModelCall
from lightning_sgd.callbacks._monitoring.extra_batches import (
    SINGLE_LOADER,
    draws_from_all_rows,
    evaluate_layers,
    load_samples,
    prepare_batch,
    seed_transforms,
)
from lightning_sgd.callbacks._monitoring.module_state import training_devices
from lightning_sgd.functional.classification import Labels, aligned_targets, read_labels
from lightning_sgd.functional.evaluation_mode import evaluating
from lightning_sgd.functional.tangent_kernel.losses import LossName
from lightning_sgd.functional.tangent_kernel.operator import ForwardFunction, TangentKernelOperator

MAX_OUTPUTS = 2**22
"""Numbers in the outputs of all samples together: 20 vectors of this length take 0.7 GB."""
MAX_PASS_BYTES = 2**30
"""Activations of one pass; `batch_size` is lowered to stay below."""


def obstacle_to_samples(trainer: Trainer) -> str | None:
    """Return the reason why training samples cannot be drawn by their numbers; ``None`` if there is none."""
    loader = trainer.train_dataloader
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return (
            f"samples cannot be drawn from a stream or from other kinds of loaders; {SINGLE_LOADER}"
        )
    if not draws_from_all_rows(trainer, loader):
        return "the training loader chooses or prepares its samples itself; pass a plain `DataLoader` to `fit`"
    return None


def load_batch(trainer: Trainer, num_samples: int, seed: int) -> Any:
    """Load the same samples, with the same random transforms, at every measurement and on every rank."""
    loader: DataLoader[Any] = trainer.train_dataloader  # type: ignore[assignment]  # else there is an obstacle
    seed_transforms(seed, training_devices(trainer))
    num_rows = len(loader.dataset)  # type: ignore[arg-type]  # map-style
    generator = torch.Generator().manual_seed(seed)
    rows = torch.randperm(num_rows, generator=generator)[:num_samples].tolist()
    return prepare_batch(load_samples(loader, rows), trainer)


@dataclass(frozen=True, slots=True)
class Problem:
    """What a network has to learn.

    The kernel's inputs are row numbers, so that each pass gets the attention masks of its own samples.

    Attributes:
        model: Maps inputs to outputs.
        inputs: Those of all loaded samples.
        targets: Those of the samples that are used, which are the first ones.
        layout: The labels, if the outputs must be converted to logits with the classes last.
        max_batch_size: Most samples whose activations fit in one pass.
        training: Submodules that stay in training mode; in evaluation mode a model may return probabilities.
    """

    model: ModelCall
    inputs: Tensor
    targets: Tensor
    layout: Labels | None = None
    max_batch_size: int = 1
    training: tuple[nn.Module, ...] = ()

    @property
    def rows(self) -> Tensor:
        """The numbers of the samples that are used."""
        return torch.arange(len(self.targets))

    def first(self, num_samples: int | None) -> Problem:
        """Return the problem of at most this many samples."""
        return replace(self, targets=self.targets[:num_samples])

    def outputs(self, rows: Tensor) -> Tensor:
        """Return the network's outputs for some samples."""
        with evaluating(self.model.module):
            for part in self.training:
                part.training = True
            outputs = self.model.for_rows(rows, len(self.inputs))(self.inputs[rows])
        return outputs if self.layout is None else self.layout.logits(outputs).movedim(1, -1)

    def kernel(
        self, batch_size: int, scales: dict[str, float] | None = None
    ) -> TangentKernelOperator:
        """Return the tangent kernel of the samples, with respect to the trainable parameters."""
        size = min(batch_size, self.max_batch_size)
        # The operator computes half-precision models in float32.
        inputs, context = map_leaves(_at_least_float32, (self.inputs, self.model.context))
        wide = replace(self, inputs=inputs, model=replace(self.model, context=context))
        return TangentKernelOperator(
            self.model.module, self.rows, lambda _, rows: wide.outputs(rows), size, scales
        )


def pose_problem(
    module: LightningModule,
    batch: Any,
    keys: tuple[str | int | None, str | int | None],
    forward_fn: ForwardFunction | None,
    loss: LossName | None,
    class_dim: int | None = None,
) -> Problem:
    """Read a batch, and drop the samples that would take too much memory, all of them if necessary."""
    places = find_places(batch, *keys)
    inputs = value_at(batch, places.inputs)
    targets = aligned_targets(module, batch, places)
    model = ModelCall.of(module, batch, places.inputs, places.targets, forward_fn)
    training = _parts_to_train(Problem(model, inputs, targets))
    single = Problem(model, inputs, targets[:1], training=training).kernel(1)
    num_outputs = single.outputs.numel()
    targets = targets[: MAX_OUTPUTS // num_outputs]
    max_batch_size = max(1, MAX_PASS_BYTES // max(1, single.activation_bytes))
    shape = (len(targets), *single.outputs.shape[1:])
    labels = None if loss == "mse" else read_labels(shape, targets, class_dim, default_dim=-1)
    if labels is None or not (labels.class_dim is None or labels.class_dim == class_dim):
        return Problem(model, inputs, targets, None, max_batch_size, training)
    soft = labels.probabilities
    targets = labels.classes if soft is None else soft.movedim(1, -1)
    return Problem(model, inputs, targets, labels, max_batch_size, training)


def _parts_to_train(problem: Problem) -> tuple[nn.Module, ...]:
    """Return the submodules that keep training mode; none unless each sample then has its own, deterministic logits."""
    module = problem.model.module
    device = problem.inputs.device
    evaluate_layers(module)
    trial = replace(problem, training=tuple(part for part in module.modules() if part.training))
    before = random_states(device)
    # A model that fails for reasons other than its mode fails again in evaluation mode.
    with suppress(ValueError):
        alone, first = (trial.outputs(trial.rows[:num])[:1] for num in (1, 2))
        after = random_states(device)
        is_random = any(not x.equal(after[key]) for key, x in before.items() if torch.is_tensor(x))
        if not is_random and torch.allclose(alone, first, rtol=1e-2, atol=1e-4):
            return trial.training
    return ()


def _at_least_float32(leaf: Any) -> Any:
    is_half = isinstance(leaf, Tensor) and leaf.dtype in (torch.float16, torch.bfloat16)
    return leaf.float() if is_half else leaf
