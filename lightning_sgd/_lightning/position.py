"""Move a running fit loop to the epoch and batch of another one. Both must be inside an optimizer step."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice
from typing import Any

from lightning.pytorch import Trainer

from lightning_sgd._lightning.loops import num_stepped_batches, progress_trackers
from lightning_sgd._lightning.patches import assign, require


def loop_position(trainer: Trainer) -> dict[str, Any]:
    """Return the counters of the fit loop."""
    return {
        "epoch": trainer.current_epoch,
        "trackers": [tracker.state_dict() for tracker in _trackers(trainer)],
        "num_stepped": num_stepped_batches(trainer),
        "accumulate_grad_batches": trainer.accumulate_grad_batches,
    }


def move_to(trainer: Trainer, position: Mapping[str, Any]) -> None:
    """Set the counters, and discard the values logged in this epoch.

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


def restart_batches(trainer: Trainer, num_skipped: int = 0) -> None:
    """Iterate over the training data anew; ``num_skipped`` batches are left out by the data loader itself."""
    fetcher = require(trainer.fit_loop, "_data_fetcher")
    fetcher.__iter__()  # `iter` would bypass the patch of `around_iterator_creation`
    if num_skipped:
        fetcher.fetched, fetcher.done = num_skipped, num_skipped >= fetcher.length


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
