"""Where the fit loop is within its epochs, and how to move it: after a resume, or to the place of another one."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import islice
from typing import Any

from lightning.pytorch import Trainer

from lightning_sgd._lightning.fetching import unwrapped
from lightning_sgd._lightning.loops import num_stepped_batches, progress_trackers
from lightning_sgd._lightning.patches import Patches, assign, require


def loop_position(trainer: Trainer) -> dict[str, Any]:
    """Return the counters of the fit loop."""
    return {
        "epoch": trainer.current_epoch,
        "trackers": [tracker.state_dict() for tracker in _trackers(trainer)],
        "num_stepped": num_stepped_batches(trainer),
        "accumulate_grad_batches": trainer.accumulate_grad_batches,
    }


def move_to(trainer: Trainer, position: Mapping[str, Any]) -> None:
    """Set the counters, and discard the values logged in this epoch. Both loops must be inside an optimizer step.

    The start hooks of a new epoch run. Those at the end of the old one do not, since they expect its metrics.
    """
    loop = trainer.fit_loop
    is_new_epoch = position["epoch"] != trainer.current_epoch
    require(loop.epoch_loop, "_results").reset()
    loop.on_iteration_done()  # a resumed loop would skip the hooks, and plateau schedulers
    _set_counters(trainer, position)
    if is_new_epoch:
        fetcher = require(loop, "_data_fetcher")
        loop.on_advance_start()
        # The epoch loop keeps its fetcher, also if the data loader was reloaded.
        fetcher.setup(require(loop, "_combined_loader"))
        assign(loop, "_data_fetcher", fetcher)
        _set_counters(trainer, position)


def num_batches_read(trainer: Trainer) -> int:
    """Return the number of batches of this epoch that the loop has counted, the current one included."""
    return trainer.fit_loop.epoch_loop.batch_progress.current.ready


def num_batches_done(trainer: Trainer) -> int:
    """Return the number of batches of this epoch that a run resumed from here would not repeat."""
    return int(require(trainer.fit_loop.epoch_loop.batch_progress.current, "processed"))


def set_num_batches_done(trainer: Trainer, count: int) -> None:
    """Change that number, and with it the index of the next batch."""
    progress = trainer.fit_loop.epoch_loop.batch_progress.current
    progress.increment_by(count - num_batches_done(trainer))


def has_begun(trainer: Trainer) -> bool:
    """Return whether the counters are those of a run that has started an epoch."""
    return bool(require(trainer.fit_loop.epoch_progress.total, "started"))


def is_within_epoch(trainer: Trainer) -> bool:
    """Return whether a loop that has loaded a checkpoint has batches left in the epoch of that checkpoint."""
    loop = trainer.fit_loop.epoch_loop
    is_batch_done = num_batches_read(trainer) == num_batches_done(trainer)
    return loop.restarting and not (loop.batch_progress.is_last_batch and is_batch_done)


def epoch_of_last_batch(trainer: Trainer) -> int:
    """Return the epoch of the last batch. Lightning has counted it as done if ``max_steps`` ended it."""
    epochs = require(trainer.fit_loop.epoch_progress, "current")
    return int(epochs.processed - 1 if epochs.started == epochs.processed else epochs.processed)


def training_loaders(trainer: Trainer) -> list[Any]:
    """Return the training loaders, with Lightning's samplers."""
    return list(map(unwrapped, require(trainer.fit_loop, "_combined_loader").flattened))


def num_data_ranks(trainer: Trainer) -> int:
    """Return the number of ranks among which Lightning divides the samples."""
    return int((trainer.distributed_sampler_kwargs or {}).get("num_replicas", 1))


def saved_loop_state(checkpoint: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the part of a checkpoint that :func:`on_resume` reports."""
    state: dict[str, Any] | None = checkpoint.get("loops", {}).get("fit_loop", {}).get("state_dict")
    return state


def on_resume(
    trainer: Trainer,
    patches: Patches,
    load: Callable[[Mapping[str, Any]], object],
    before_run: Callable[[], object],
) -> None:
    """Report the state that the fit loop loads, and call a function once it has its data, before it reads its counters.

    The caller takes over Lightning's warning of loaders that have no state.
    """
    loop = trainer.fit_loop

    def load_state(original: Callable[[Any], None], state: Mapping[str, Any]) -> None:
        original(state)
        load(state)

    def reset(original: Callable[[], None]) -> None:
        before_run()
        original()

    def reset_quietly(original: Callable[[], None]) -> None:
        with Patches() as own:
            own.replace(require(loop, "_combined_loader"), "_flattened", [])
            original()

    patches.wrap(loop, "on_load_checkpoint", load_state)
    patches.wrap(loop, "reset", reset)
    patches.wrap(loop.epoch_loop, "reset", reset_quietly)


def restart_batches(trainer: Trainer, num_skipped: int = 0) -> None:
    """Iterate over the training data anew; ``num_skipped`` batches are left out by the data loader itself."""
    fetcher = require(trainer.fit_loop, "_data_fetcher")
    fetcher.__iter__()  # `iter` would bypass the patch of `around_iterator_creation`
    if num_skipped:
        fetcher.fetched = num_skipped
        fetcher.done = num_skipped >= fetcher.length


def discard_batches(trainer: Trainer, count: int) -> None:
    """Load and drop the next training batches."""
    fetcher = require(trainer.fit_loop, "_data_fetcher")
    # Not `iter(fetcher)`, which starts over.
    for _ in islice(iter(fetcher.__next__, None), count):
        pass


def _set_counters(trainer: Trainer, position: Mapping[str, Any]) -> None:
    for tracker, state in zip(_trackers(trainer), position["trackers"], strict=True):
        tracker.load_state_dict(state)
    assign(trainer.fit_loop.epoch_loop, "_batches_that_stepped", position["num_stepped"])
    trainer.accumulate_grad_batches = position["accumulate_grad_batches"]


def _trackers(trainer: Trainer) -> list[Any]:
    return [*progress_trackers(trainer), trainer.fit_loop.epoch_loop.scheduler_progress]
