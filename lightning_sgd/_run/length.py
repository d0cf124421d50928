"""The length and progress of a run that ends at ``max_steps``, ``max_epochs`` or whichever comes first.

Every schedule reads them here, in ``on_train_start`` or later, when Lightning has loaded the training data.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from lightning.pytorch.callbacks import GradientAccumulationScheduler

from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._run.protocols import PlansSteps, ReplaysBatches

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


def num_training_steps(trainer: Trainer) -> float:
    """Return the total number of optimizer steps in the run, or infinity if unknown.

    Steps are those of ``trainer.global_step``: where a module with manual optimization steps several optimizers for a
    batch, each of them counts.
    """
    total = num_stepping_batches(trainer) * steps_per_batch(trainer)
    return min(total, _limit(trainer.max_steps))


def steps_per_batch(trainer: Any) -> int:
    """Return by how much a stepping batch advances ``trainer.global_step`` if every optimizer steps."""
    replays = (
        each.steps_per_batch for each in trainer.callbacks if isinstance(each, ReplaysBatches)
    )
    return max(len(trainer.optimizers), 1) * max(replays, default=1)


def num_stepping_batches(trainer: Trainer) -> float:
    """Return the total number of batches that end with an optimizer step, or infinity if unknown.

    Unlike ``trainer.estimated_stepping_batches``, this accounts for callbacks that change the batch size.
    """
    scheduler = _batch_scheduler(trainer)
    if isinstance(scheduler, PlansSteps):
        return scheduler.num_planned_steps(trainer)
    return count_steps(trainer, trainer.max_steps)


def count_steps(trainer: Trainer, max_steps: int | None = None) -> float:
    """Count the stepping batches until ``trainer.max_epochs``, up to ``max_steps``."""
    if math.isinf(_limit(trainer.max_epochs)):
        return _limit(max_steps)
    return _run_until(trainer, _limit(max_steps))[1]


def num_training_epochs(trainer: Trainer) -> float:
    """Return the total number of epochs: fractional if ``max_steps`` cuts the last one short, infinite if unknown."""
    if trainer.max_steps < 0 or math.isinf(trainer.num_training_batches):
        return _limit(trainer.max_epochs)
    steps = trainer.global_step
    batches = num_batches_done(trainer)
    if steps and not trainer.lightning_module.automatic_optimization:
        # Only the run so far tells how many steps a batch makes.
        return _run_until(trainer, trainer.max_steps * batches / steps)[0]
    return _run_until(trainer, trainer.max_steps / steps_per_batch(trainer))[0]


def num_batches_done(trainer: Any) -> int:
    """Return the number of batches trained on, including those before a resume."""
    return int(trainer.fit_loop.epoch_loop.batch_progress.total.processed)


def run_progress(trainer: Trainer) -> float:
    """Return the fraction of the run that precedes the current training batch; 0 if the run has no limit."""
    fractions = [trainer.global_step / _limit(trainer.max_steps)]
    # By position in the data, which stays valid if epochs differ in length or a batch makes several steps.
    epoch = trainer.current_epoch
    max_epochs = _limit(trainer.max_epochs)
    if math.isfinite(length := _epoch_steps(trainer, trainer.accumulate_grad_batches)):
        position = trainer.fit_loop.batch_idx // trainer.accumulate_grad_batches
        fractions.append((epoch * length + position) / (max_epochs * length))
    else:
        fractions.append(epoch / max_epochs)
    if _batch_scheduler(trainer) is not None:
        # While batches grow, early epochs hold more of the steps.
        steps = min(trainer.global_step, num_batches_done(trainer))
        fractions.append(steps / num_stepping_batches(trainer))
    return min(max(fractions), 1.0)


def _limit(value: int | None) -> float:
    return math.inf if value is None or value < 0 else value


def _batch_scheduler(trainer: Any) -> PlansSteps | GradientAccumulationScheduler | None:
    # By attribute: a protocol check of every callback is too slow for every batch.
    for callback in trainer.callbacks:
        if is_instance(callback, GradientAccumulationScheduler) or (
            hasattr(callback, "num_planned_steps") and isinstance(callback, PlansSteps)
        ):
            return callback
    return None


def _epoch_steps(trainer: Trainer, accumulated: int) -> float:
    steps = trainer.num_training_batches / accumulated
    return math.ceil(steps) if math.isfinite(steps) else steps


def _steps_by_epoch(trainer: Trainer) -> Iterable[float]:
    """Return the stepping batches of each epoch; the last value holds for all later ones."""
    scheduler = _batch_scheduler(trainer)
    if scheduler is None or math.isinf(trainer.num_training_batches):
        return [_epoch_steps(trainer, trainer.accumulate_grad_batches)]
    if isinstance(scheduler, PlansSteps):
        return scheduler.steps_by_epoch(trainer)
    epochs = range(max(scheduler.epochs) + 1)
    return (_epoch_steps(trainer, scheduler.get_accumulate_grad_batches(each)) for each in epochs)


def _run_until(trainer: Trainer, max_steps: float) -> tuple[float, float]:
    """Return the epochs and stepping batches at which the first of the two limits is reached."""
    max_epochs = _limit(trainer.max_epochs)
    epochs = 0.0
    steps = 0.0
    length = 0.0
    for length in _steps_by_epoch(trainer):
        if epochs + 1 >= max_epochs or steps + length >= max_steps:
            break
        epochs += 1
        steps += length
    if not length or not max_epochs:
        return epochs, steps
    total = steps + (max_epochs - epochs) * length
    if total <= max_steps:
        return max_epochs, total
    return epochs + (max_steps - steps) / length, max_steps
