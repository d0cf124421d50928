"""One training with priorities: draws, weights and scores of its batches."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from lightning.pytorch import LightningModule
from torch import Tensor

from lightning_sgd._capture.batch_rows import UNKNOWN, BatchRows
from lightning_sgd._capture.batch_statistics import WeightedStatistics
from lightning_sgd._capture.loss_checks import Problem
from lightning_sgd._capture.loss_listener import LossListener
from lightning_sgd._capture.loss_recorder import LOSS_SCORES, NeedsGraph, ScoreFunction, ScoreName
from lightning_sgd._capture.output_gradients import OutputGradients
from lightning_sgd._capture.step_scores import StepScores
from lightning_sgd._capture.torch_internals import capture_obstacle
from lightning_sgd._capture.transfer import BatchTransfer
from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd._run.finding import (
    Finding,
    capitalized,
    diverged,
    with_advice,
    with_caveat,
    with_details,
)
from lightning_sgd._run.protocols import skips_bad_steps
from lightning_sgd._tensors.batches import clone_batch
from lightning_sgd._tensors.devices import to_host
from lightning_sgd._tensors.distributed import gather_numbers
from lightning_sgd._tensors.samples import num_samples
from lightning_sgd.callbacks._monitoring.batch_norms import batch_norms, is_frozen
from lightning_sgd.callbacks._monitoring.origins import assuming_random_labels, describe_classes
from lightning_sgd.callbacks.priority_sampling.borrowed import side_effect_free_eval
from lightning_sgd.callbacks.priority_sampling.candidates import check_selectable, take_candidates
from lightning_sgd.callbacks.priority_sampling.exchange import ScoredBatch, exchange
from lightning_sgd.callbacks.priority_sampling.fingerprint import Fingerprint
from lightning_sgd.callbacks.priority_sampling.report import PriorityHistory, with_hardest
from lightning_sgd.functional.sampling.priority_sampling import (
    WeightNorm,
    batch_size_gain,
    effective_sample_size,
    priority_values,
)
from lightning_sgd.functional.sampling.sample_losses import NAMES
from lightning_sgd.functional.sampling.score_gap import hard_classes
from lightning_sgd.sampling import PrioritySampler
from lightning_sgd.sampling.draw import Draw
from lightning_sgd.sampling.selection import Selection


class PriorityRun:
    """Connects the training step of the user with the sampler.

    Args:
        irreducible: For ``rho``: what is subtracted from the loss of each sample.
    """

    def __init__(
        self,
        sampler: PrioritySampler,
        module: LightningModule,
        score: ScoreName | ScoreFunction,
        selection: Selection | None,
        irreducible: Tensor | None,
        seed: int,
    ) -> None:
        self.sampler = sampler
        self.module = module
        self.score = score
        self.selection = selection
        self.irreducible = irreducible
        if selection is not None:
            selection.prepare(sampler.batch_size)
        obstacle = capture_obstacle()
        if obstacle:
            raise RuntimeError(f"PrioritySampling cannot weight the loss, because {obstacle}.")
        self.listener = LossListener(module, score)
        self.transfer = BatchTransfer("PrioritySampling")
        self.fingerprint: Fingerprint = {}
        """Identifies the data that the scores belong to."""
        self.has_made_sampler = False
        """False if the user's loader has brought the sampler, with settings of its own."""
        self.is_ragged = False
        """Whether batches may hold lists with one entry per sample."""
        self.exchanges_every_batch = False
        """Whether ranks exchange scores at once even within a group; the sampler gets them at its end either way."""
        self.unexchanged: list[ScoredBatch] = []
        """Batches whose scores are still on the device of this rank."""
        self._unapplied: list[tuple[Draw, Tensor]] = []  # exchanged, but not yet in the sampler
        self._weights_ahead: deque[tuple[Draw, Tensor | None]] = deque()
        self._weighting: tuple[float, WeightNorm] | None = None
        self.history = PriorityHistory()
        self.classes = np.full(sampler.num_in_dataset, -1, dtype=np.int32)
        self.token_losses: Tensor | None = None
        """Latest loss per token of each sample, for the closing message; ``None`` unless samples are sequences."""
        self.num_batches = 0
        self.num_by_priority = 0
        self.num_rows = 0
        self.num_trained = 0
        self._generator = torch.Generator().manual_seed(seed)
        self._has_diverged = False
        self._warned_of_labels = False
        self._warned_of_loss = False
        self._has_varying_labels = False
        self._draw: Draw | None = None
        self._rows = BatchRows(0)
        self._weights: Tensor | None = None
        self._scores: Tensor | None = None
        self._gradients: OutputGradients | None = None  # completes the scores in the backward pass
        self._token_losses: Tensor | None = None
        self._labels: Tensor | None = None
        self._labels_are_comparable = False
        self._numbers = torch.zeros(0)
        self._selects = False
        self._weights_statistics = False
        self._unweighted_norms: list[str] | None = None  # of the first step that weights statistics
        self._needs_graph = score == "grad_norm"

    # A batch.

    def begin_transfer(self, batch: Any, rows: BatchRows) -> None:
        """Follow the batch that has just been loaded; a monitor may transfer others before the step."""
        if self.transfer.rows is None:
            num_drawn = self.sampler.pending[0].indices.numel() // self.sampler.num_replicas
            self.transfer.begin(batch, rows.for_draw(num_drawn))

    def begin_batch(
        self, beta: float, norm: WeightNorm, progress: float, rows: BatchRows | None = None
    ) -> None:
        """Take the draw of the next batch, and compute its weights.

        Args:
            beta: 1 for an unbiased gradient, 0 for no correction.
            norm: What to divide the weights by.
            progress: Fraction of the run that is done.
            rows: The samples of the rows; by default one row each, in order.
        """
        draw = self.sampler.take()
        sampler = self.sampler
        self._draw = draw
        self._scores = None
        self._token_losses = None
        self._labels = None
        self._gradients = None
        num_drawn = draw.indices.numel() // sampler.num_replicas
        self._rows = self.transfer.take() or (rows or BatchRows(0)).for_draw(num_drawn)
        self._weights = self._weights_of(draw, beta, norm)
        # A lower β asks for speed at the price of bias, and keeps torch's faster kernel.
        self._weights_statistics = beta == 1 and not draw.is_uniform
        if self.selection is not None:
            # Not the number of rows, which a `collate_fn` may change on one rank alone.
            self._selects = self.selection.is_due(progress, self.num_batches, num_drawn)
            # Drawn for all ranks on all ranks, which keeps their generators alike.
            self._numbers = torch.rand(len(draw.indices), generator=self._generator)

    def training_step(self, original: Callable[..., Any], batch: Any, *others: Any) -> Any:
        """Run the training step of the strategy, weight the losses of the samples and keep their scores."""
        assert self._draw is not None
        if self._rows.problem:
            return self.unscored_step(original, batch, *others)

        def step(rows_of_batch: Any) -> Any:
            return original(rows_of_batch, *others)

        def trial(whole_batch: Any) -> Any:  # not by the strategy, which may count or exchange
            return self.module.training_step(whole_batch, *others)

        num_rows = len(self._rows)
        if self.selection is not None:
            return self._selected_step(step, trial, batch, num_rows)
        weights = self._own_weights()
        statistics = None
        if weights is not None and self._weights_statistics:
            statistics = WeightedStatistics(weights)
        found, output = self.listener.run(step, batch, self._rows, weights, statistics=statistics)
        if statistics is not None and self._unweighted_norms is None:
            self._unweighted_norms = [
                name
                for name, layer in batch_norms(self.module).items()
                if not (is_frozen(layer) or statistics.has_updated(layer.running_mean))
            ]
        self._scores = self._scores_or_raise(found, num_rows)
        self._gradients = found.gradients
        return output

    def unscored_step(self, original: Callable[..., Any], batch: Any, *others: Any) -> Any:
        """Run the training step on a batch whose rows are not known to be the samples that were drawn."""
        self.leave_out()
        size = self.sampler.batch_size
        if self.selection is not None:
            num_rows = num_samples(batch) or 0
            if num_rows > size:
                batch = take_candidates(batch, torch.arange(size), num_rows, self.is_ragged)
        return original(batch, *others)

    def leave_out(self) -> None:
        """Note that none of the drawn samples is trained on."""
        num_drawn = self._rows.num_items
        self._scores = torch.full((num_drawn,), UNKNOWN, device=self.module.device)
        self._rows = BatchRows(num_drawn)

    def end_batch(self, wants_values: bool, ends_epoch: bool = False) -> dict[str, float]:
        """Keep the scores of the batch, and enter those of all ranks at the end of a group.

        Args:
            wants_values: Whether anybody is going to log what is returned; the same on all ranks.
            ends_epoch: Whether this is the last batch of the epoch, which a limit may have shortened.
        """
        draw = self._draw
        rows = self._rows
        if draw is None or self._scores is None:
            raise RuntimeError(
                "Expected the strategy to call `training_step`, got one that bypasses it. Use another strategy."
            )
        if self._gradients is not None:
            self._scores = self._gradients.added_to(self._scores)
        # One for each sample that was drawn, so that all ranks send as many, whatever rows a `collate_fn` dropped.
        scores = rows.of_samples(self._scores, UNKNOWN)
        losses = None
        if self._token_losses is not None:
            losses = rows.of_samples(self._token_losses, UNKNOWN)
        batch = ScoredBatch(draw, rows, self._labels_are_comparable, scores, losses, self._labels)
        self.unexchanged.append(batch)
        ends_group = ends_epoch or not self.sampler.is_within_group
        if ends_group or wants_values or self.exchanges_every_batch:
            self.exchange_scores()
        else:
            batch.clone_tensors()
        values = self._values(*self._unapplied[-1]) if wants_values else {}
        if ends_group:
            self.apply_scores()
        if ends_epoch and self.score in LOSS_SCORES and self.selection is None:
            self._restore_unit()
        self._draw = None
        self.num_batches += 1
        if not draw.is_uniform:
            self.num_by_priority += 1
        return values

    def exchange_scores(self) -> None:
        """Gather the scores that ranks have kept. Called on all ranks.

        The sampler does not get them yet, so that logging and checkpoints do not change what is drawn.
        """
        batches, self.unexchanged = self.unexchanged, []
        if batches:
            exchange(batches, self.sampler.num_replicas)
        for batch in batches:
            self._note_classes(batch)
            if batch.token_losses is not None:
                self._keep_token_losses(batch.draw.indices, batch.token_losses.flatten())
            scores = self._reduced(batch.scores.flatten(), batch.draw.indices)
            self._unapplied.append((batch.draw, scores))

    def apply_scores(self) -> None:
        """Enter all scores that were kept into the sampler, in the order of their batches. Called on all ranks."""
        self.exchange_scores()
        sampler = self.sampler
        unapplied, self._unapplied = self._unapplied, []
        if not unapplied:
            return
        draw, scores = unapplied[-1]
        last_scores = scores
        num_before = sampler.num_not_finite
        if len(unapplied) > 1:
            # As one batch, for one pass over the tree. Only the last of an epoch is padded, and it ends its group.
            indices = torch.cat([each.indices for each, _ in unapplied])
            probabilities = torch.cat([each.probabilities for each, _ in unapplied])
            draw = replace(draw, indices=indices, probabilities=probabilities)
            scores = torch.cat([each for _, each in unapplied])
            sampler.table.num_updates += len(unapplied) - 1  # ages and `half_life` count batches
        sampler.update(draw, scores)
        self._has_diverged = (
            sampler.num_not_finite > num_before and not last_scores.isfinite().any()
        )
        if self.selection is not None:
            self.selection.observe(finite(scores[scores != UNKNOWN]))
            sampler.num_candidates = self.selection.num_candidates

    def _weights_of(self, draw: Draw, beta: float, norm: WeightNorm) -> Tensor | None:
        """Return the weights of a draw; compute those of its group with them, unless β is being annealed."""
        sampler = self.sampler
        ahead = self._weights_ahead
        is_constant = self._weighting == (beta, norm)
        self._weighting = (beta, norm)
        next_draw = ahead[0][0] if ahead else None
        if not is_constant or next_draw is not draw:
            draws = [draw]
            if is_constant and sampler.is_within_group:
                draws.extend(sampler.pending)
            ahead.clear()
            ahead.extend((each, each.weights(sampler.num_in_dataset, beta, norm)) for each in draws)
        _, weights = ahead.popleft()
        return weights

    def _read(self, scores: Tensor, losses: Tensor | None) -> tuple[Tensor, Tensor | None]:
        """Copy scores, losses per token and the batch's labels to the CPU in one transfer."""
        given = [scores, losses, self._labels]
        copies = iter(to_host([each for each in given if each is not None]))
        scores = next(copies)
        if losses is not None:
            losses = next(copies)
        if self._labels is not None:
            self._labels = next(copies)
        return scores, losses

    def _keep_token_losses(self, indices: Tensor, losses: Tensor) -> None:
        known = losses.isfinite()
        if known.any():
            if self.token_losses is None:
                self.token_losses = losses.new_full((self.sampler.num_in_dataset,), UNKNOWN)
            # In NumPy, where the last of repeated indices wins on every rank.
            self.token_losses.numpy()[indices[known].numpy()] = losses[known].numpy()

    def measured(self, step: Callable[[Any], Any], batch: Any, rows: BatchRows) -> Tensor:
        """Measure the scores of the rows of a batch without training; in ``side_effect_free_eval``."""

        def listen() -> StepScores:
            with torch.set_grad_enabled(self._needs_graph):
                # A step that runs once more may have taken its batch apart.
                copy = clone_batch(batch)
                scores, _ = self.listener.run(step, copy, rows, is_trial=True)
                return scores

        try:
            found = listen()
        except NeedsGraph:
            self._needs_graph = True
            found = listen()
        return found.gradients.added_to(self._scores_or_raise(found, len(rows)))

    def resize(self, batch_size: int, drop_last: bool) -> None:
        """Draw batches of another size from the next epoch on, as a data loader that was reloaded says."""
        sampler = self.sampler
        sampler.batch_size = batch_size
        sampler.drop_last = drop_last
        sampler.num_candidates = batch_size
        if self.selection is not None:
            learned = self.selection.state_dict()
            self.selection.prepare(batch_size)
            self.selection.load_state_dict(learned)
            sampler.num_candidates = self.selection.num_candidates

    def forget(self) -> None:
        """Discard everything that is known about individual samples."""
        self.sampler.table.forget()
        self.classes.fill(-1)
        self.token_losses = None
        self.unexchanged = []
        self._unapplied = []

    def refresh(self, scores: Tensor) -> None:
        """Enter new scores of all samples."""
        everything = torch.arange(len(scores))
        self.sampler.table.update(everything, self._reduced(scores, everything))

    def spread(self) -> Tensor:
        """Probabilities of all samples; where they are uniform by design, what scores would make of them."""
        if self.selection is None:
            return self.sampler.probabilities()
        table = self.sampler.table
        values = priority_values(table.scores, 1e-3 * float(table.scores.mean()), 1.0)
        return values / values.sum()

    def make_findings(self) -> list[Finding]:
        """Report how concentrated sampling was, and which samples and classes are hardest."""
        finding = self._judge_draws()
        divergence = self.find_divergence()
        if divergence is not None:
            return [with_details(divergence, capitalized(finding.summary))]
        if self._unweighted_norms:
            first, *others = self._unweighted_norms
            more = f" and {len(others)} more" if others else ""
            caveat = f"The batch statistics of `{first}`{more} describe the drawn samples, not the data set."
            finding = with_caveat(finding, caveat)
        table = self.sampler.table
        classes = torch.from_numpy(self.classes)
        scores = self.token_losses
        if scores is None:
            scores = table.scores.where(table.measured_at >= 0, UNKNOWN)
        by_token = self.token_losses is not None
        finding = with_hardest(finding, self.module.trainer, scores, classes, by_token)
        if self._has_varying_labels and not self._warned_of_labels:
            finding = assuming_random_labels(finding)
        hard = hard_classes(scores, classes)
        if not hard:
            return [finding]
        summary = f"{describe_classes(hard, classes)}."
        hard_class = Finding(
            severity="info", code="hard_class", summary=summary, values={"classes": hard}
        )
        return [finding, hard_class]

    def find_divergence(self) -> Finding | None:
        """Return that no score is finite any more, if so, and unless such a step is skipped."""
        if not self._has_diverged or skips_bad_steps(self.module.trainer):
            return None
        return diverged("training diverged: no score of the last batch is finite.")

    def _judge_draws(self) -> Finding:
        spread = self.spread()
        fraction = effective_sample_size(spread) / len(spread)
        never = self.sampler.table.never_drawn
        if self.selection is None:
            drawn = f"{self.num_by_priority} of {self.num_batches} batches drawn by priority"
        else:
            drawn = f"{self.num_trained} of {self.num_rows} rows trained on in {self.num_batches} batches"
        finding = Finding(
            severity="info",
            code="sampled_by_priority",
            summary=f"{drawn}.",
            details=f"Final effective sample size {fraction:.0%} of {len(spread)}, {never:.1%} never drawn.",
            values={"effective_fraction": fraction, "never_drawn": never},
        )
        if self.selection is None and self.num_by_priority == 0:
            finding = replace(finding, code="no_effect", summary=f"it had no effect: {drawn}.")
            if self.sampler.is_warming_up:
                return with_advice(finding, "Train for more epochs or lower `warmup_epochs`.")
            return finding
        is_sum = isinstance(self.score, str) and self.score != "loss_per_token"
        if self.token_losses is not None and is_sum:
            return replace(
                finding,
                code="length_bias",
                summary=f"`{self.score}` favors long sequences: {drawn}.",
                action="Set `score` to `loss_per_token` to sample by difficulty.",
            )
        return finding

    def state_dict(self) -> dict[str, Any]:
        """Return scores, prefetched draws, generators and history."""
        if self.sampler.num_replicas == 1:  # a collective is left to `on_save_checkpoint`
            self.exchange_scores()
        state: dict[str, Any] = {
            "sampler": self.sampler.state_dict(),
            "selection": None if self.selection is None else self.selection.state_dict(),
            "generator": self._generator.get_state(),
            "counts": [self.num_batches, self.num_by_priority, self.num_rows, self.num_trained],
            "history": self.history.state_dict(),
            "fingerprint": dict(self.fingerprint),
        }
        if self.token_losses is not None:
            state["token_losses"] = self.token_losses.clone()
        if self._unapplied:
            state["unapplied"] = [
                [draw.state_dict(), scores.clone()] for draw, scores in self._unapplied
            ]
        state["loss_history"] = deepcopy(self.listener.checks.history)
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state."""
        self.sampler.load_state_dict(state["sampler"])
        if self.selection is not None:
            self.selection.load_state_dict(state["selection"])
            self.sampler.num_candidates = self.selection.num_candidates
        self._generator.set_state(state["generator"])
        self.num_batches, self.num_by_priority, self.num_rows, self.num_trained = state["counts"]
        self.history.load_state_dict(state["history"])
        self.fingerprint = dict(state.get("fingerprint", {}))
        self.token_losses = state["token_losses"].clone() if "token_losses" in state else None
        self.listener.checks.history = deepcopy(state.get("loss_history", {}))
        self.unexchanged = []
        self._unapplied = [(Draw(**draw), scores) for draw, scores in state.get("unapplied", [])]

    # Within a training step.

    def _selected_step(
        self,
        step: Callable[[Any], Any],
        trial: Callable[[Any], Any],
        batch: Any,
        num_rows: int,
    ) -> Any:
        """Measure the scores of all rows, and train on some."""
        assert self.selection is not None
        check_selectable(batch, num_rows)
        part = batch
        num_trained = num_rows
        weights = self._own_weights()
        scores = None
        if self._selects:
            scores, priorities = self._score_candidates(trial, batch)
            rows, weights = self.selection.choose(priorities, self._of_rows(self._numbers))
            part = take_candidates(batch, rows, num_rows, self.is_ragged)
            num_trained = len(rows)
        elif num_rows > self.sampler.batch_size:
            # Candidates were loaded, but the selection has been switched off since.
            num_trained = self.sampler.batch_size
            part = take_candidates(batch, torch.arange(num_trained), num_rows, self.is_ragged)
            weights = None
        rows_of_part = self._rows if part is batch else BatchRows(num_trained)
        found, output = self.listener.run(step, part, rows_of_part, weights)
        scores_of_part = self._scores_or_raise(found, num_trained)
        if scores is None:
            # Without a selection, the rows that were trained on are the first ones.
            scores = torch.full((num_rows,), UNKNOWN, device=scores_of_part.device)
            scores[:num_trained] = scores_of_part
            self._gradients = found.gradients
        self._scores = scores
        self.num_rows += num_rows
        self.num_trained += num_trained
        return output

    def _score_candidates(self, trial: Callable[[Any], Any], batch: Any) -> tuple[Tensor, Tensor]:
        """Measure all rows, and return the scores to keep and the finite priorities to select by."""
        assert self._draw is not None
        precision = self.module.trainer.precision_plugin
        with side_effect_free_eval(self.module), precision.train_step_context():
            on_device = self.measured(trial, batch, self._rows)
        on_host, losses = self._read(on_device, self._token_losses)
        priorities = finite(self._reduced(on_host, self._of_rows(self._draw.indices)))
        if self.sampler.num_replicas > 1:
            return on_device, priorities  # a collective needs the scores there
        self._token_losses = losses
        return on_host, priorities

    def _scores_or_raise(self, found: StepScores, num_rows: int) -> Tensor:
        """Return the scores that are known before the backward pass."""
        if found.error is not None:
            if not self._warned_of_loss:
                self._warned_of_loss = True
                warn_at_user_line(
                    f"PrioritySampling may not weight and score the loss exactly, because of an internal error, "
                    f"{found.error!r:.300}. The gradient may be biased towards hard samples; please report this."
                )
        elif found.has_loss and not (found.is_scored or found.was_missed):
            # Whether targets leave gaps depends on the batch, and a later one must not end the run.
            is_tolerated = found.problem is Problem.UNOWNED and self.num_batches > 0
            if not is_tolerated:
                raise RuntimeError(self._rejection(found.problem, num_rows))
        self._note_corrections(found)
        if found.is_own_mean:
            found.report(Problem.COUNT)
        is_passing = found.was_missed and found.problem is Problem.UNSCORED
        if found.problem and not (self._warned_of_loss or is_passing):
            self._warned_of_loss = True
            warn_at_user_line(
                f"PrioritySampling cannot weight and score the loss exactly, because a term "
                f"{found.problem.explanation}. Until then, the gradient may be biased towards hard samples."
            )
        # The first pass sees the whole batch; a later one may see a selection.
        if num_rows == len(self._rows):
            self._keep_losses_and_labels(found)
        if found.scores is None:
            return torch.full((num_rows,), UNKNOWN, device=self.module.device)
        return found.scores

    def _keep_losses_and_labels(self, found: StepScores) -> None:
        if self._token_losses is None:
            self._token_losses = found.token_losses
        if self._labels is None and found.classified is not None:
            self._labels = found.classified[0]
            # MixUp's second loss and a selection see the labels in another order by design.
            self._labels_are_comparable = found.num_terms == 1 and self.selection is None

    def _note_corrections(self, found: StepScores) -> None:
        """Give new scores the unit of the earlier ones, until all ranks rescale the table after the epoch."""
        history = self.listener.checks.history
        corrections = dict(found.corrections)
        if self.score != "rho" and math.isfinite(corrections.get(None, math.nan)):
            history["unit"] = history.get("unit", 1.0) * corrections.pop(None)
        if "unit" in history and found.scores is not None:
            found.scores = found.scores / history["unit"]
        if corrections and not (found.problem or found.is_own_mean):
            warn_at_user_line(
                "PrioritySampling found that a factor or the padding of the loss depends on the batch in another way "
                "than it seemed. The earlier priorities are inexact until their samples are drawn again."
            )

    def _restore_unit(self) -> None:
        """Rescale the table if all ranks have found the same correction. Called on all ranks."""
        history = self.listener.checks.history
        own = [history.get("unit", 1.0)]
        units = [own]
        if self.sampler.num_replicas > 1:
            units = gather_numbers(self.module.trainer, own)
        if "unit" in history and all(each == units[0] for each in units):
            self.sampler.table.scores.mul_(history.pop("unit"))

    def _rejection(self, problem: Problem | None, num_rows: int) -> str:
        if self._draw is not None and not self._rows.is_known and problem is not Problem.UNSCORED:
            return (
                f"Expected `collate_fn` to make one row for each of the {num_rows} samples when rows cannot be traced "
                "to samples, got another number. Drop samples with torch.utils.data.Subset instead; give packed "
                "sequences `position_ids`."
            )
        if problem is Problem.UNSCORED and self.score != "grad_norm_bound":
            return (
                f"Expected a loss from which score={getattr(self.score, '__name__', self.score)!r} can be computed, "
                f"such as the mean or sum of {NAMES}, got another. Use the default, score='grad_norm_bound', which "
                "does not depend on the loss function."
            )
        return (
            f"Expected a loss with a value for each of the {num_rows} samples for PrioritySampling, got one that "
            f"{(problem or Problem.HIDDEN).explanation}."
        )

    def _note_classes(self, batch: ScoredBatch) -> None:
        if batch.labels is None:
            return
        drawn = batch.draw.part(batch.draw.indices, self.sampler.rank, self.sampler.num_replicas)
        own = batch.rows.of_rows(drawn).numpy()
        before, now = self.classes[own], batch.labels.numpy()
        self.classes[own] = now
        has_changed = (before != now) & (before >= 0) & (now >= 0)
        if not (batch.labels_are_comparable and has_changed.any()):
            return
        self._has_varying_labels = True
        is_binary = max(before.max(), now.max()) <= 1  # such labels are often drawn, as for pairs
        if not (is_binary or self._warned_of_labels):
            self._warned_of_labels = True
            warn_at_user_line(
                "PrioritySampling saw the label of a sample change. Unless labels are meant to vary, scores are going "
                "to the wrong samples: reorder rows in `on_after_batch_transfer` of a subclass instead of "
                "`training_step`, and replace data with `reload_dataloaders_every_n_epochs`."
            )

    # Small things.

    def _of_rows(self, values: Tensor) -> Tensor:
        """Select the values of the rows of this rank's batch from those of the samples of all ranks."""
        assert self._draw is not None
        own = self._draw.part(values, self.sampler.rank, self.sampler.num_replicas)
        return self._rows.of_rows(own)

    def _own_weights(self) -> Tensor | None:
        return None if self._weights is None else self._of_rows(self._weights)

    def _reduced(self, scores: Tensor, indices: Tensor) -> Tensor:
        return scores if self.irreducible is None else scores - self.irreducible[indices]

    def _values(self, draw: Draw, scores: Tensor) -> dict[str, float]:
        weights = torch.ones(1) if self._weights is None else self._weights
        known = finite(scores[scores != UNKNOWN]).clamp(min=0)
        table = self.sampler.table
        num_unapplied = len(self._unapplied) - 1  # earlier batches, which the table has not counted
        return {
            "priority/effective_batch_share": effective_sample_size(weights) / len(weights),
            "priority/max_weight": float(weights.max()),
            "priority/gain": batch_size_gain(known) if len(known) else 1.0,
            "priority/lag": float(table.num_updates + num_unapplied - draw.step),
            "priority/mean_age": float(table.ages(draw.indices).double().mean()) + num_unapplied,
        }


def finite(scores: Tensor) -> Tensor:
    """Replace what is not finite by the largest finite score, or by 1 where none is finite."""
    good = torch.isfinite(scores)
    if bool(good.all()):
        return scores
    largest = scores[good].max() if bool(good.any()) else torch.ones((), device=scores.device)
    return scores.where(good, largest)
