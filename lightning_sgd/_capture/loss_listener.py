"""Run training steps under a recorder of their losses."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.strategies import DDPStrategy, SingleDeviceStrategy
from torch import Tensor
from torch.utils.checkpoint import CheckpointFunction, checkpoint

from lightning_sgd._capture import torch_internals as internals
from lightning_sgd._capture.batch_rows import BatchRows
from lightning_sgd._capture.loss_checks import LossChecks
from lightning_sgd._capture.loss_recorder import (
    LossInterceptor,
    LossRecorder,
    ScoreFunction,
    ScoreName,
    recording,
    unobserved,
)
from lightning_sgd._capture.plain_blocks import PlainBlocks
from lightning_sgd._capture.step_scores import CheckedLoss, StepScores
from lightning_sgd._inputs._errors import is_internal
from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._tensors.model_calls import loss_of
from lightning_sgd._tensors.shards import is_sharded

_UNCHECKED = (
    f"Per-sample scores assume that the loss is a sum over samples: torch {torch.__version__} cannot check that in a "
    "step with hooks on saved tensors, as for offloading. Upgrade torch to have it checked."
)


class LossListener:
    """Captures and checks the per-sample losses of the steps of one run. No hook outlives a step.

    Args:
        score: What to measure; ``None`` only observes the loss of each sample alone, and changes nothing.
    """

    def __init__(self, module: LightningModule, score: ScoreName | ScoreFunction | None) -> None:
        self.module, self._score, self.checks = module, score, LossChecks()
        self._watches_hooks = bool(internals.missing(internals.UNPACK_HOOK))
        self._has_begun = False
        # Weights must reach a term in the step in which it first appears.
        self._blocks = PlainBlocks(module, skips_blocks=score is None)
        self._reads_graph: bool | None = None
        self._logged: frozenset[int] | None = frozenset()
        """Loss calls of the last step that were only logged; ``None`` if that changes from step to step."""

    def run(
        self,
        step: Callable[[Any], Any],
        batch: Any,
        rows: BatchRows,
        weights: Tensor | None = None,
        is_trial: bool = False,
    ) -> tuple[StepScores, Any]:
        """Run ``step(batch)``, and return its scores and its output. A trial has no backward pass."""
        trainer, score, logged = self.module.trainer, self._score, self._logged or frozenset()
        scaler = getattr(trainer.precision_plugin, "scaler", None)
        recorder = LossRecorder(
            len(rows),
            score or "loss_per_token",
            weights,
            batch,
            rows,
            logged,
            scaler,
            score is None,
            self._watches_hooks,
        )
        found = StepScores(recorder)
        is_due = self.checks.begin_step(trainer.fit_loop.total_batch_idx)
        finish = partial(self._finish, recorder, found, is_trial)

        def backward(original: Callable[..., Any], loss: Tensor, *args: Any, **kwargs: Any) -> Any:
            unobserved(finish, loss)
            return unobserved(original, loss, *args, **kwargs)

        is_manual = not self.module.automatic_optimization
        with Patches() as patches:
            self._patch(patches)
            self._blocks.patch(patches, recorder.trace, is_due)
            if is_manual:
                patches.wrap(trainer.strategy, "backward", backward)
            with recording(recorder), LossInterceptor(recorder, finish if is_manual else None):
                output = step(batch)
        if not is_manual or (is_trial and not found.has_loss):
            finish(loss_of(output))
        self._blocks.review(found)
        if found.has_loss and not is_trial:
            self._reads_graph = bool(self._reads_graph) or found.reads_graph
            if self._logged is not None and score is not None:
                unreached = frozenset(range(len(recorder.calls))) - found.reached
                self._logged = unreached if logged <= unreached else None
                found.was_missed = not logged.isdisjoint(found.reached)
        return found, output

    def _finish(self, recorder: LossRecorder, found: StepScores, is_trial: bool, loss: Any) -> None:
        """Check a loss, score its samples, and prepare its backward pass."""
        score = self._score
        is_loss = isinstance(loss, Tensor) and loss.numel() == 1
        if not is_loss or (loss.grad_fn is None and torch.is_grad_enabled()):
            return  # a skipped step, for which ByzantineStrategy puts a constant
        if recorder.has_hidden_hooks and self.checks.can_probe:
            self.checks.can_probe = False
            warn_at_user_line(_UNCHECKED)
        try:
            checked = CheckedLoss(loss, recorder, self.checks, found)
            self._blocks.note_loss(checked.parts)
            if score is None:
                checked.score_by_loss()
            else:
                params = self.module.parameters() if score == "grad_norm" else ()
                checked.score_and_weight([p for p in params if p.requires_grad], is_trial)
        except Exception as error:  # the owner reports it, and training continues
            if not (score is None or is_internal(error)):
                raise
            found.error = error.with_traceback(None)

    def _patch(self, patches: Patches) -> None:
        strategy = self.module.trainer.strategy
        if not self._has_begun:
            self._has_begun = True
            is_whole = not any(map(is_sharded, self.module.parameters()))
            self.checks.can_probe = is_whole and is_instance(
                strategy, (SingleDeviceStrategy, DDPStrategy)
            )
        is_static = getattr(strategy.model, "static_graph", False)  # all steps must equal the first
        may_read_graph = self._score is not None and self._reads_graph is not False
        if self._score == "grad_norm" or (may_read_graph and not is_static):
            avoid_reentrant_checkpoints(patches)


def avoid_reentrant_checkpoints(patches: Patches) -> None:
    """Run gradient checkpoints in their non-reentrant form, which has equal gradients and does not hide its graph."""

    def apply(original: Callable[..., Any], function: Any, keeps_rng: bool, *args: Any) -> Any:
        if not any(getattr(each, "requires_grad", False) for each in args):
            return original(function, keeps_rng, *args)  # only the other form would have gradients
        return checkpoint(function, *args, use_reentrant=False, preserve_rng_state=keeps_rng)

    patches.wrap(CheckpointFunction, "apply", apply)
