"""Examine the layers of a module that is about to be trained, with its first batch, on all ranks."""

from __future__ import annotations

import json
from collections.abc import Callable
from fnmatch import fnmatchcase
from typing import Any

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.utilities.signature_utils import is_param_in_hook_signature

from lightning_sgd._inputs.validation import expect, warn_at_user_line, warn_no_effect
from lightning_sgd._run.random_states import random_states_kept
from lightning_sgd._tensors.batches import clone_batch
from lightning_sgd._tensors.distributed import gather_texts
from lightning_sgd._tensors.model_calls import loss_of
from lightning_sgd.callbacks._monitoring.extra_batches import evaluate_layers, side_effect_free
from lightning_sgd.callbacks._monitoring.module_state import training_devices
from lightning_sgd.callbacks.weight_rescaling.normalized_layers import (
    NormalizedLayer,
    Output,
    match_layers,
    record_outputs,
)
from lightning_sgd.callbacks.weight_rescaling.scale_invariance import find_dependent
from lightning_sgd.functional.optim.weight_rescaling import Granularity


def find_layers(
    trainer: Trainer,
    module: LightningModule,
    batch: Any,
    batch_idx: int,
    patterns: list[str] | None,
    granularity: Granularity,
    candidates: list[NormalizedLayer] | None = None,
) -> tuple[list[NormalizedLayer], list[NormalizedLayer]]:
    """Return the layers that can be rescaled, and the frozen candidates; a collective with one result on all ranks.

    The check for scale invariance writes to the weights, so a frozen layer is checked only once it is unfrozen.

    Args:
        trainer: Knows precision and ranks.
        module: The module, which is as before afterwards.
        batch: A batch of this rank.
        batch_idx: Its number.
        patterns: Of the names of layers that are wanted; ``None`` for all.
        granularity: What is to get a norm of its own.
        candidates: The frozen candidates of an earlier call; by default the whole module is searched.

    Raises:
        ValueError: If filters are to get norms of their own, and are normalised together.
    """

    def evaluate(change: Callable[[], object]) -> list[Output]:
        with (
            random_states_kept(training_devices(trainer)),
            side_effect_free(module, train_mode=module.automatic_optimization),
            torch.no_grad(),
            # Compiled modules call no hooks.
            torch.compiler.set_stance("force_eager"),
        ):
            evaluate_layers(module)
            change()
            return record_outputs(
                module, lambda: _run(trainer, module, clone_batch(batch), batch_idx)
            )

    outputs = evaluate(lambda: None)
    is_first = candidates is None
    if candidates is None:
        found = [NormalizedLayer(module, names) for names in match_layers(module, outputs)]
        candidates = [layer for layer in found if _is_chosen(layer.names, patterns)]
    layers = [layer for layer in candidates if not layer.is_frozen]
    if granularity == "filter":
        _refuse_common_norms([layer.name for layer in layers if not layer.has_filters_in(outputs)])
    dependent = find_dependent(module, layers, granularity, outputs, evaluate)
    if dependent:
        warn_at_user_line(
            f"WeightRescaling skips {', '.join(layer.name for layer in dependent)}: the weight is not "
            "scale-invariant, because the layer's output is also used outside the normalisation."
        )
    own = [[layer.names, layer.norm_names] for layer in candidates if layer not in dependent]
    # Batches differ between ranks, and with them what a module may compute; norms must stay equal.
    first, *others = map(json.loads, gather_texts(trainer, json.dumps(own)))
    common = [names for names in first if all(names in other for other in others)]
    if is_first and not common:
        named = "" if patterns is None else f" that matches {', '.join(patterns)}"
        warn_no_effect(
            f"WeightRescaling has no effect: no layer{named} is directly followed by a normalisation."
        )
    agreed = [NormalizedLayer(module, (names, norm_names)) for names, norm_names in common]
    for layer in agreed:
        layer.measure_gain(outputs)
        layer.has_filters = layer.has_filters_in(outputs)
    frozen = [layer for layer in agreed if layer.is_frozen]
    return [layer for layer in agreed if not layer.is_frozen], frozen


def _is_chosen(names: list[str], patterns: list[str] | None) -> bool:
    return patterns is None or any(
        fnmatchcase(name, pattern) for name in names for pattern in patterns
    )


def _refuse_common_norms(names: list[str]) -> None:
    expect(
        not names,
        "granularity",
        f"'layer' where filters are normalised together, as those of {', '.join(names)}",
        "filter",
        "Or select other layers with `layers`.",
    )


def _run(trainer: Trainer, module: LightningModule, batch: Any, batch_idx: int) -> object:
    """Run a step of the module that does not train, and return its loss."""
    is_automatic = module.automatic_optimization
    step: Callable[..., object] = module.training_step if is_automatic else module.validation_step
    takes_index = is_param_in_hook_signature(step, "batch_idx", min_args=2)
    with trainer.precision_plugin.train_step_context():
        return loss_of(step(batch, batch_idx) if takes_index else step(batch))
