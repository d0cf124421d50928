"""The counters, data sources and logged results of the Trainer's loops."""

from __future__ import annotations

import sys
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, Protocol, cast

from lightning.fabric.utilities.types import _Stateful
from lightning.pytorch import Callback, Trainer
from lightning.pytorch.loops.fit_loop import _FitLoop
from lightning.pytorch.trainer.states import TrainerFn

from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._lightning.patches import Patches, assign, require

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import FrameType


class DataSource(Protocol):
    """Where a loop gets its data loader: an argument of ``fit``, or the hook ``name`` of ``instance``."""

    instance: object
    name: str

    def dataloader(self) -> Any:
        """Return the data loader; Lightning calls this whenever it loads the data."""

    def is_defined(self) -> bool:
        """Return false for a module or data module that does not implement the hook."""

    def is_module(self) -> bool:
        """Return whether the data loader comes from a hook."""


class Results(Protocol):
    """Collects what ``LightningModule.log`` is given."""

    def log(self, *args: Any, **kwargs: Any) -> None:
        """Record a value, and reduce it across ranks if the keyword ``sync_dist`` is true."""


def data_source(trainer: Trainer, entry_point: TrainerFn = TrainerFn.FITTING) -> DataSource:
    """Return the data source of an entry point; for ``fit``, that of the training data."""
    loop = {
        TrainerFn.FITTING: trainer.fit_loop,
        TrainerFn.VALIDATING: trainer.validate_loop,
        TrainerFn.TESTING: trainer.test_loop,
        TrainerFn.PREDICTING: trainer.predict_loop,
    }[entry_point]
    return cast("DataSource", require(loop, "_data_source"))


def validation_loaders(trainer: Trainer) -> list[Any]:
    """Return the validation loaders of ``fit``; none before Lightning has set them up."""
    combined = require(trainer.fit_loop.epoch_loop.val_loop, "_combined_loader")
    return [] if combined is None else list(combined.flattened)


def starts_persistent_workers(trainer: Trainer) -> bool:
    """Return whether the next validation of ``fit`` starts loader workers that outlive it."""
    loaders = [x for x in validation_loaders(trainer) if getattr(x, "persistent_workers", False)]
    return any(getattr(loader, "_iterator", None) is None for loader in loaders)


def reloads_loaders(trainer: Trainer) -> bool:
    """Return whether the run asks for new data loaders in later epochs."""
    return bool(require(trainer, "reload_dataloaders_every_n_epochs"))


def discard_train_dataloader(trainer: Trainer) -> None:
    """Make the fit loop load the training data again when it next sets it up."""
    assign(trainer.fit_loop, "_combined_loader", None)


def around_iterator_creation(
    trainer: Trainer,
    patches: Patches,
    context: Callable[[], AbstractContextManager[object]],
    *,
    with_first_batch: bool = True,
) -> None:
    """Enter a context wherever the fit loop may make an iterator of its data loader; no hook runs in it.

    Args:
        with_first_batch: Also while that is fetched, for a loader whose ``__iter__`` is a generator.
    """
    loop = trainer.fit_loop
    entered = ExitStack()

    def set_up(original: Callable[[], None]) -> None:
        with entered:
            original()

    def load_states(original: Callable[[], None]) -> None:
        original()
        entered.enter_context(context())  # only now is the loader final, with Lightning's sampler

    def run_epoch(original: Callable[[Any], None], fetcher: Any) -> None:
        def restart(iterate: Callable[[], object]) -> None:
            start(lambda _: iterate(), fetcher)

        with Patches() as own:  # for `restart_batches`; a reload makes a new fetcher
            own.wrap(fetcher, "__iter__", restart)
            original(fetcher)

    def start(original: Callable[[Any], object], fetcher: Any) -> None:
        with context():
            original(fetcher)
        batches = require(fetcher, "iterator")

        def fetch_first() -> Any:
            fetcher.iterator = batches
            with context():
                return next(batches)

        if with_first_batch:
            fetcher.iterator = iter(fetch_first, None)

    patches.wrap(loop, "setup_data", set_up)
    patches.wrap(loop, "_load_combined_loader_states", load_states)
    patches.wrap(loop.epoch_loop, "run", run_epoch)
    patches.wrap(loop.epoch_loop, "on_run_start", start)


def training_results(trainer: Trainer) -> Results:
    """Return the object that receives the values logged during training."""
    return cast("Results", require(trainer.fit_loop.epoch_loop, "_results"))


def num_stepped_batches(trainer: Trainer) -> int:
    """Return the loggers' step: the number of finished batches that stepped, however many optimizers there are."""
    return int(require(trainer.fit_loop.epoch_loop, "_batches_that_stepped"))


def saved_num_stepped_batches(checkpoint: dict[str, Any]) -> int:
    """Return the loggers' step that a checkpoint restores; 0 if it has none."""
    state = checkpoint.get("loops", {}).get("fit_loop", {}).get("epoch_loop.state_dict", {})
    return int(state.get("_batches_that_stepped", 0))


def is_accumulating(trainer: Trainer) -> bool:
    """Return whether the current batch only accumulates gradients."""
    return bool(require(trainer.fit_loop.epoch_loop, "_should_accumulate")())


def skips_backward(trainer: Trainer) -> bool:
    """Return whether this is the epoch in which ``StochasticWeightAveraging`` estimates batch norm statistics."""
    return bool(require(trainer.fit_loop, "_skip_backward"))


def should_update_logs(trainer: Trainer) -> bool:
    """Return whether Lightning passes the values of the current step to the loggers."""
    return bool(require(require(trainer, "_logger_connector"), "should_update_logs"))


def progress_trackers(trainer: Trainer) -> list[Any]:
    """Return the objects from which Lightning computes steps and epochs; each has a ``state_dict``."""
    epoch_loop = trainer.fit_loop.epoch_loop
    return [
        trainer.fit_loop.epoch_progress,
        epoch_loop.batch_progress,
        epoch_loop.automatic_optimization.optim_progress,
        epoch_loop.manual_optimization.optim_step_progress,
    ]


def hook_name(owner: object, hook: str) -> str:
    """Return the name under which Lightning profiles a hook of a callback or of the module."""
    if is_instance(owner, Callback):
        return f"[Callback]{owner.state_key}.{hook}"
    return f"[LightningModule]{type(owner).__name__}.{hook}"


def watch_hooks(
    trainer: Trainer,
    patches: Patches,
    on_batch: Callable[[Any], object],
    after: Callable[[str], object],
) -> None:
    """Report each batch before its ``on_*_batch_start`` hooks, and each :func:`hook_name` after its call."""
    logs = require(trainer, "_logger_connector")
    profiler = require(trainer, "profiler")
    patches.wrap(logs, "on_batch_start", lambda start, x, *rest: start(x, *rest) or on_batch(x))
    patches.wrap(profiler, "stop", lambda stop, name: stop(name) or after(name))


def before_end_hooks(trainer: Trainer, patches: Patches, function: Callable[[], object]) -> None:
    """Call a function after the running evaluation's last ``on_*_epoch_end``, and before its first ``on_*_end``."""

    def call_first(hooks: Callable[[], None]) -> None:
        function()
        hooks()

    name = "_on_predict_end" if trainer.predicting else "_on_evaluation_end"
    patches.wrap(require(trainer, "_active_loop"), name, call_first)


def call_hook(trainer: Trainer, owner: object, hook: str) -> None:
    """Call a hook of one callback or of the module, which takes no arguments of its own and may log."""
    module = trainer.lightning_module
    before = require(module, "_current_fx_name")
    assign(module, "_current_fx_name", hook)
    getattr(owner, hook)(*(() if owner is module else (trainer, module)))
    assign(module, "_current_fx_name", before)


def before_validation_batches(
    trainer: Trainer, patches: Patches, function: Callable[[], object]
) -> None:
    """Call a function before each validation batch of ``fit``, and before any of its hooks."""

    def call_first(step: Callable[..., None], *args: Any) -> None:
        function()
        step(*args)

    patches.wrap(trainer.fit_loop.epoch_loop.val_loop, "_evaluation_step", call_first)


@contextmanager
def validation_pending(trainer: Trainer) -> Iterator[None]:
    """Set the counters so that a checkpoint resumes with the running validation, from its first batch.

    They stay so after an exception.
    """
    progress = trainer.fit_loop.epoch_loop.val_loop.batch_progress
    state = progress.state_dict()
    progress.total.increment_by(-progress.current.completed)
    progress.reset_on_run()
    # Lightning repeats a validation only if it finds a batch that has started and was not processed.
    total = cast("Any", progress.total)
    total.ready = total.processed + 1
    total.started = total.ready
    yield
    progress.load_state_dict(state)


def forget_interrupted_validation(trainer: Trainer) -> None:
    """Drop the unfinished batch from the counters, by which later checkpoints would repeat their validation too."""
    trainer.fit_loop.epoch_loop.val_loop.batch_progress.total.reset_on_restart()


def unloaded_state(trainer: Trainer, loader: object) -> dict[str, Any] | None:
    """Return a training loader's state in the checkpoint, if Lightning had set up the data before it read that."""
    loop = trainer.fit_loop
    states = require(loop, "_combined_loader_states_to_load") if loop.restarting else []
    loaders = getattr(require(loop, "_combined_loader"), "flattened", [])
    stateful = [id(each) for each in loaders if is_instance(each, (_Stateful,))]
    is_saved = len(stateful) == len(states) and id(loader) in stateful
    return states[stateful.index(id(loader))] if is_saved else None


def calling_trainer() -> Trainer | None:
    """Return the trainer whose fit loop is on the call stack, for code that is not told, such as a data loader."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        # Reading a frame's locals keeps them alive, such as an iterator that the caller is replacing.
        is_lightning = frame.f_globals.get("__name__", "").endswith(".loops.fit_loop")
        if is_lightning and is_instance(loop := frame.f_locals.get("self"), _FitLoop):
            return loop.trainer
        frame = frame.f_back
    return None


def count_epoch_as_started(trainer: Trainer) -> None:
    """Count the current epoch as started, unless Lightning has."""
    progress = require(trainer.fit_loop, "epoch_progress")
    if progress.current.ready == progress.current.processed:
        progress.increment_ready()
        progress.increment_started()
