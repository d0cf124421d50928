"""One training step on worst-case inputs, for each objective.

All of them stand around the step of Lightning's loop, before its closure: whatever the strategy, the optimizer and
other callbacks do within a step, they do it on the perturbed batch.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Literal, TypeAlias

import torch
from lightning.pytorch import LightningModule
from torch import Tensor
from torch.nn.functional import cross_entropy, kl_div, log_softmax
from torch.nn.parallel import DistributedDataParallel

from lightning_sgd._inputs.validation import Words, expect, warn_at_user_line
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._tensors.batches import BatchPlaces, find_places, value_at, with_value_at
from lightning_sgd._tensors.devices import upload
from lightning_sgd._tensors.model_calls import ModelCall
from lightning_sgd.functional.adversarial.criterion import Criterion, model_outputs
from lightning_sgd.functional.adversarial.frozen import frozen
from lightning_sgd.functional.adversarial.lp_attack import LpAttack, criterion_of, perturbation_set
from lightning_sgd.functional.classification import aligned_targets

Objective: TypeAlias = Literal["madry", "trades", "free", "fast"]
ForwardFunction: TypeAlias = Callable[[LightningModule, Tensor], Tensor]
TrainOn: TypeAlias = Callable[[Any], Any]
"""Makes the loop's step on a batch."""

FAST_STEP = 1.25
"""Length of the single step of ``fast``, in units of ε, by Wong et al."""


@dataclass(frozen=True, slots=True)
class AttackedBatch:
    """A batch, some samples of which are to be perturbed.

    Attributes:
        content: The batch as the data loader made it.
        model: Maps inputs for the whole batch to logits.
        all_targets: Targets of the whole batch, aligned with the logits.
    """

    content: Any
    places: BatchPlaces
    rows: Tensor
    seed: int
    model: ModelCall
    all_targets: Tensor

    @property
    def model_of_rows(self) -> ModelCall:
        """The model for inputs of the perturbed samples only."""
        return self.model.for_rows(self.rows, len(value_at(self.content, self.places.inputs)))

    @property
    def inputs(self) -> Tensor:
        """Those of the samples."""
        inputs: Tensor = value_at(self.content, self.places.inputs)
        return inputs[self.rows]

    @property
    def targets(self) -> Tensor:
        """Those of the samples."""
        return self.all_targets[self.rows]

    @property
    def generator(self) -> torch.Generator:
        """A new one on the device of the batch."""
        return torch.Generator(self.rows.device).manual_seed(self.seed)

    def at(self, points: Tensor) -> Any:
        """Return the batch with other inputs for the samples."""
        inputs = value_at(self.content, self.places.inputs)
        changed = inputs.index_copy(0, self.rows, points.to(inputs.dtype))
        return with_value_at(self.content, self.places.inputs, changed)


class AdversarialStep:
    """Replaces the inputs of batches by worst-case ones.

    Args:
        ratio: Fraction of the samples that are perturbed.
        beta: Weight of the second term of ``trades``.
        keys: Names of inputs and targets in a batch; ``None`` for those that can be found.
        forward_fn: Computes the outputs; by default the module does.
    """

    def __init__(
        self,
        module: LightningModule,
        attack: LpAttack,
        objective: Objective,
        ratio: float,
        beta: float,
        keys: tuple[str | int | None, str | int | None],
        forward_fn: ForwardFunction | None,
    ) -> None:
        self.module = module
        self.attack = attack
        self.objective = objective
        self.ratio = ratio
        self.beta = beta
        self.keys = keys
        self.forward_fn = forward_fn
        self._is_checked = False

    def read(self, batch: Any) -> tuple[BatchPlaces, ModelCall]:
        """Locate the inputs and targets of a batch, and bind the model to its other fields."""
        places = find_places(batch, *self.keys)
        inputs = value_at(batch, places.inputs)
        expect(
            inputs.is_floating_point(),
            "input_key",
            "the key of floating-point inputs for AdversarialTraining",
            Words(f"`{'.'.join(places.inputs)}` of type {inputs.dtype}"),
            "Token ids cannot be perturbed: put `inputs_embeds` in the batch instead, or remove the callback.",
        )
        num = len(value_at(batch, places.targets))
        got = Words(f"{len(inputs)} rows for {num} targets")
        remedy = "Pad the samples to one shape in `collate_fn`, or remove the callback."
        expect(len(inputs) <= num, "input_key", "the key of one row per target", got, remedy)
        return places, ModelCall.of(
            self.module, batch, places.inputs, places.targets, self.forward_fn
        )

    def targets(self, batch: Any, places: BatchPlaces, attack: LpAttack) -> Tensor:
        """Return the targets of a batch; users who define the outputs or the loss align them themselves."""
        aligned = aligned_targets(self.module, batch, places)
        if self.forward_fn is None and attack.loss_fn in (None, cross_entropy):
            return aligned
        targets: Tensor = value_at(batch, places.targets)
        if aligned is not targets:
            warn_at_user_line(
                "AdversarialTraining does not shift the labels of a causal language model if `forward_fn` or "
                "`loss_fn` is set. Make sure that the logits at each position predict the label at that position."
            )
        return targets

    def run(
        self, original: Callable[..., Any], args: tuple[Any, ...], eps: float, seed: int
    ) -> Any:
        """Make the step of the loop on a perturbed batch.

        Args:
            original: The step; its last argument holds the arguments of ``training_step``, the batch first.
            args: Its arguments.
            eps: Radius, as a fraction of that of the attack.
            seed: Of this batch and rank.
        """
        *others, given = args
        name = next(iter(given))
        if not self._is_checked and self.ratio * self.attack.eps:
            # Fail before the first step, also where the schedule starts with a radius of zero.
            places, _ = self.read(given[name])
            perturbation_set(self.attack, value_at(given[name], places.inputs))
            self._is_checked = True
        if not self.ratio * eps * self.attack.eps:
            return original(*args)
        _share_buffers(self.module.trainer.strategy.model)

        def train_on(batch: Any) -> Any:
            return original(*others, OrderedDict(given, **{name: batch}))

        batch = given[name]
        places, model = self.read(batch)
        inputs = value_at(batch, places.inputs)
        rows = self._chosen(len(inputs), torch.Generator().manual_seed(seed), inputs.device)
        objective = {
            "madry": self._madry,
            "fast": self._fast,
            "free": self._free,
            "trades": self._trades,
        }[self.objective]
        attacked = AttackedBatch(
            batch, places, rows, seed, model, self.targets(batch, places, self.attack)
        )
        return objective(train_on, attacked, self.attack.scaled(eps))

    def _chosen(self, num_samples: int, generator: torch.Generator, device: torch.device) -> Tensor:
        """Draw the samples to perturb; a broken number is rounded up as often as makes the mean right."""
        if self.ratio == 1:
            return torch.arange(num_samples, device=device)
        wanted = self.ratio * num_samples + float(torch.rand((), generator=generator))
        return upload(torch.randperm(num_samples, generator=generator)[: int(wanted)], device)

    # Objectives.

    def _madry(self, train_on: TrainOn, batch: AttackedBatch, attack: LpAttack) -> Any:
        """Minimise the loss on the worst inputs."""
        points = attack(
            batch.model_of_rows,
            batch.inputs,
            batch.targets,
            generator=batch.generator,
            keep_best=False,
        )
        return train_on(batch.at(points))

    def _fast(self, train_on: TrainOn, batch: AttackedBatch, attack: LpAttack) -> Any:
        """Do the same with a single long step from a random start."""
        size = FAST_STEP * attack.eps
        one_step = replace(attack, steps=1, step_size=size, restarts=1, random_start=True)
        return self._madry(train_on, batch, one_step)

    def _free(self, train_on: TrainOn, batch: AttackedBatch, attack: LpAttack) -> Any:
        """Train on the batch repeatedly, and step along the gradient of its inputs that each time leaves."""
        allowed = perturbation_set(attack, batch.inputs)
        points = allowed.random_points(batch.generator) if attack.random_start else allowed.inputs
        size = attack.eps if attack.step_size is None else attack.step_size
        output = None
        for _ in range(attack.steps):
            leaf = points.detach().requires_grad_()
            output = train_on(batch.at(leaf))
            if leaf.grad is None:  # the module skipped the batch
                break
            points = allowed.step(leaf.detach(), leaf.grad, size)
        return output

    def _trades(self, train_on: TrainOn, batch: AttackedBatch, attack: LpAttack) -> Any:
        """Minimise the loss on the inputs as they are, and how far worst-case ones change the outputs."""
        model = batch.model_of_rows
        with frozen(self.module, attack.mode, batch.rows.device):
            with torch.no_grad():
                clean = model_outputs(model(batch.inputs))
            criterion = _classifier(attack, clean, batch.targets)
            expected = _log_probabilities(criterion, clean)

            def changes(points: Tensor) -> Tensor:
                found = _log_probabilities(criterion, model_outputs(model(points), for_attack=True))
                divergences = kl_div(found, expected, reduction="none", log_target=True)
                return divergences.flatten(1).sum(1)

            points = attack.search(
                changes, batch.inputs, generator=batch.generator, keep_best=False
            )
        perturbed = value_at(batch.at(points), batch.places.inputs)

        def with_second_term(original: Callable[..., Any], given: Any, *more: Any) -> Any:
            output = original(given, *more)
            inputs = value_at(given, batch.places.inputs)
            remedy = "Another callback dropped samples from the batch; remove that callback."
            is_whole = len(inputs) == len(perturbed)
            expect(is_whole, "batch", "complete for `trades`", len(inputs), remedy)
            attacked, clean = (model_outputs(batch.model(each)) for each in (perturbed, inputs))
            whole = _classifier(attack, clean, batch.all_targets)
            # By a function that PrioritySampling knows, so that it weights both terms of a sample.
            term = self.beta * kl_div(
                _log_probabilities(whole, attacked),
                _log_probabilities(whole, clean),
                reduction="batchmean",
                log_target=True,
            )
            if (mask := _position_mask(whole)) is not None:
                # A mean over tokens or pixels, like the loss that `beta` weighs it against.
                term = term * len(mask) / mask.sum().clamp(min=1)
            if isinstance(output, Mapping):
                return {**output, "loss": output["loss"] + term}
            return None if output is None else output + term

        # Within `training_step`, so that DDP sees one forward pass.
        with Patches() as patches:
            patches.wrap(self.module, "training_step", with_second_term)
            return train_on(batch.content)


def _classifier(attack: LpAttack, outputs: Tensor, targets: Tensor) -> Criterion:
    """Read the layout of the logits. ``trades`` needs no labels, so it also accepts targets that are none."""
    if attack.loss_fn is None and outputs.ndim == 2 and outputs.shape[1] > 1:
        return Criterion(targets, None, None)
    criterion = criterion_of(attack, outputs, targets)
    fits = criterion.labels is not None or (outputs.ndim > 1 and outputs.shape[1] > 1)
    got = Words(f"outputs of shape {tuple(outputs.shape)}")
    expect(fits, "model", "a classifier for `trades`", got, "Use another objective.")
    return criterion


def _position_mask(criterion: Criterion) -> Tensor | None:
    """Return which tokens or pixels have a label; ``None`` for one prediction per sample, which always counts."""
    labels = criterion.labels
    return None if labels is None or labels.classes.ndim == 1 else labels.mask


def _log_probabilities(criterion: Criterion, outputs: Tensor) -> Tensor:
    """Compute log probabilities that are constant at ignored positions, so that padding adds no divergence."""
    logits = criterion.logits(outputs)
    mask = _position_mask(criterion)
    return log_softmax(logits if mask is None else logits.where(mask.unsqueeze(1), 0), dim=1)


def _share_buffers(wrapper: object) -> None:
    """Give every rank the buffers of the first one now, which DDP does only in the forward pass of the step.

    A checkpoint has no others: with statistics of its own a rank would search other points than after a restart.
    """
    # Private, and guarded: without them a resumed training is exact but for batch normalisation.
    is_due = getattr(wrapper, "_check_sync_bufs_pre_fwd", None)
    if isinstance(wrapper, DistributedDataParallel) and is_due is not None and is_due():
        wrapper._sync_buffers()
