"""Examine the layers of a module that is about to be trained, with its first batch, on all ranks."""

from __future__ import annotations

import json
import random
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from fnmatch import fnmatchcase
from functools import partial
from itertools import accumulate
from typing import Any

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.utilities.signature_utils import is_param_in_hook_signature
from torch import Tensor, nn

from lightning_sgd._inputs.validation import expect, warn_at_user_line, warn_no_effect
from lightning_sgd._run.random_states import random_states_kept
from lightning_sgd._tensors.batches import clone_batch
from lightning_sgd._tensors.distributed import gather_texts
from lightning_sgd._tensors.model_calls import loss_of
from lightning_sgd.callbacks._monitoring.extra_batches import evaluate_layers, side_effect_free
from lightning_sgd.callbacks._monitoring.module_state import training_devices
from lightning_sgd.callbacks.weight_rescaling.normalized_layers import (
    LOSS,
    NormalizedLayer,
    Output,
    clean,
    match_layers,
    record_outputs,
    scale_with_weights_,
)
from lightning_sgd.functional.optim.weight_rescaling import Granularity, scale_

TOLERANCE = 1e-3
"""Largest relative change of an output that still counts as none."""


def find_dependent(
    module: nn.Module,
    layers: Sequence[NormalizedLayer],
    granularity: Granularity,
    before: list[Output],
    evaluate: Callable[[Callable[[], object]], list[Output]],
) -> list[NormalizedLayer]:
    """Return the layers whose scale does matter, because their output is used without the normalisation, too.

    All are scaled at once. Where that changes an output the culprits are searched for by halves.

    Args:
        module: The module that has the layers.
        layers: What to examine.
        granularity: Whether layers or filters get factors of their own.
        before: The outputs of the module as it is.
        evaluate: Makes a forward pass as in evaluation, after a change of the module that it undoes afterwards.
    """

    def matters(part: Sequence[NormalizedLayer]) -> bool:
        names = {name for layer in part for name in layer.names}
        changed = _changed(before, evaluate(partial(_scale_at_random_, part, granularity)), names)
        if changed != {LOSS}:
            return bool(changed)
        # A penalty on the weights changes the loss too, but not what the network computes.
        with ExitStack() as hooks:
            after = evaluate(partial(_scale_during_calls_, module, part, granularity, hooks))
        return bool(_changed(before, after, names))

    def search(part: Sequence[NormalizedLayer]) -> list[NormalizedLayer]:
        if not matters(part):
            return []
        if len(part) == 1:
            return list(part)
        half = len(part) // 2
        return [*search(part[:half]), *search(part[half:])]

    return search(layers) if layers else []


def _scale_at_random_(layers: Sequence[NormalizedLayer], granularity: Granularity) -> list[Tensor]:
    draw = random.Random(0)  # noqa: S311 - the same on all ranks
    scales = []
    for layer in layers:
        num = len(layer.weight) if granularity == "filter" else 1
        # Powers of two: nothing is rounded, so that half precision shows no change that is none.
        # Neighboring filters differ, or the test could be one of the whole layer.
        exponents = accumulate(
            (draw.randint(1, 2) for _ in range(num - 1)), initial=draw.randint(0, 2)
        )
        factors = torch.tensor([2.0 ** (1 + exponent % 3) for exponent in exponents])
        factors = factors.to(layer.weight.device, layer.weight.dtype)
        scales.append(factors if granularity == "filter" else factors[0])
    scale_([layer.weight for layer in layers], scales)
    scale_with_weights_(layers, scales)
    return scales


def _scale_during_calls_(
    module: nn.Module, layers: Sequence[NormalizedLayer], granularity: Granularity, hooks: ExitStack
) -> None:
    """Scale the outputs of layers, while code outside of them sees their parameters unchanged."""

    def multiply(layer: NormalizedLayer, factor: Tensor, *_: object) -> None:
        scale_(layer.params, [factor] * len(layer.params))

    parts = {clean(name): part for name, part in module.named_modules()}
    for layer, scale in zip(layers, _scale_at_random_(layers, granularity), strict=True):
        apply = partial(multiply, layer, scale)
        undo = partial(multiply, layer, 1 / scale)
        undo()
        for name in layer.names:
            hooks.enter_context(parts[name].register_forward_pre_hook(apply))
            hooks.enter_context(parts[name].register_forward_hook(undo))


def _changed(before: list[Output], after: list[Output], scaled: set[str]) -> set[str]:
    """Return the modules whose output has changed, unless it is that of a scaled layer itself."""
    if [output.module for output in before] != [output.module for output in after]:
        return {output.module for output in (*before, *after)}
    return {
        one.module
        for one, other in zip(before, after, strict=True)
        if one.layer not in scaled and _has_changed(one.sample, other.sample)
    }


def _has_changed(before: Tensor, after: Tensor) -> bool:
    # Infinities, as masks have them, give no difference.
    change = torch.linalg.vector_norm(torch.nan_to_num(after.float() - before.float()))
    tolerance = max(TOLERANCE, 4 * torch.finfo(before.dtype).eps)
    # Nor may masked elements set the scale; some masks use the smallest finite number.
    size = torch.linalg.vector_norm(
        before[before.abs() < torch.finfo(before.dtype).max / 2].float()
    )
    return bool(change > tolerance * size)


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
