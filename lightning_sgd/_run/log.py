"""Log the metrics of plug-ins."""

from __future__ import annotations

from collections.abc import Mapping
from weakref import WeakKeyDictionary

import torch
from lightning.pytorch import Trainer
from lightning.pytorch.loggers import MLFlowLogger

from lightning_sgd._lightning.loops import is_accumulating, num_stepped_batches
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._run.run import Run


def log_metrics(trainer: Trainer, values: Mapping[str, float], num_uncounted: int = 0) -> None:
    """Log values that all ranks agree on, now, to the loggers and to ``callback_metrics``.

    Steps follow Lightning's convention: values after the k-th step are logged at k - 1, like that step's loss, and
    values before the first step at 0. ``LightningModule.log`` is bypassed because it would reduce across ranks again
    and drop values that do not fall on ``log_every_n_steps``.

    Args:
        num_uncounted: 1 in the hooks of a batch that stepped, which Lightning counts only after them.
    """
    step = max(0, num_stepped_batches(trainer) + num_uncounted - 1)
    run = Run.of(trainer)
    for logger in () if run.has_no_steps else trainer.loggers:
        with run.reporting(f"{type(logger).__name__} failed to log metrics"):
            if is_instance(logger, MLFlowLogger):
                log_to_mlflow(logger, values, step)
            else:
                logger.log_metrics(dict(values), step=step)
    keep_metrics(trainer, values)


def keep_metrics(trainer: Trainer, values: Mapping[str, float]) -> None:
    """Let callbacks such as EarlyStopping and ModelCheckpoint find these values, without logging them."""
    # Tensors, because they compare with functions of torch.
    trainer.callback_metrics.update({key: torch.tensor(value) for key, value in values.items()})


def is_log_due(trainer: Trainer) -> bool:
    """Decide as Lightning does whether to log after this batch: once per batch that steps, however many optimizers."""
    every: int = trainer.log_every_n_steps  # type: ignore[attr-defined]  # set by a connector
    num_stepped = num_stepped_batches(trainer) + 1
    return bool(every and not is_accumulating(trainer) and num_stepped % every == 0)


def logger_names(trainer: Trainer) -> str:
    """Name the loggers, for a sentence that says where values go."""
    return ", ".join(type(logger).__name__ for logger in trainer.loggers) or "no logger"


class FileNames:
    """Names for keys that can all be paths. A key keeps its name unless an earlier one is in the way.

    Example:
        >>> names = FileNames()
        >>> [names.of(key) for key in ("a/b", "a/b/c", "a/d/e", "a/d")]
        ['a/b', 'a/b.c', 'a/d/e', 'a/d.all']
    """

    def __init__(self) -> None:
        self._names: dict[str, str] = {}
        self._files: set[str] = set()
        self._folders: set[str] = set()

    def of(self, key: str) -> str:
        """Return the name of a key, which is the same in every call."""
        if key not in self._names:
            name = self._choose(key)
            self._names[key] = name
            self._files.add(name)
            self._folders.update(_parents(name))
        return self._names[key]

    def _choose(self, key: str) -> str:
        for parent in _parents(key):
            if parent in self._files:
                return parent + key.removeprefix(parent).replace("/", ".")
        return f"{key}.all" if key in self._folders else key


_NAMES: WeakKeyDictionary[MLFlowLogger, FileNames] = WeakKeyDictionary()
_IS_FILE_STORE: WeakKeyDictionary[MLFlowLogger, bool] = WeakKeyDictionary()


def log_to_mlflow(logger: MLFlowLogger, values: Mapping[str, float], step: int) -> None:
    """Log metrics, and rename only those that the store cannot hold."""
    names = _NAMES.setdefault(logger, FileNames())
    renamed = {names.of(key): value for key, value in values.items()}
    nested = {key: value for key, value in values.items() if names.of(key) != key}
    # Only the logger of a local file store has a `save_dir`.
    is_file_store = True if logger.save_dir is not None else _IS_FILE_STORE.get(logger)
    if is_file_store is not None or not nested:
        logger.log_metrics(renamed if is_file_store else dict(values), step=step)
        return
    # A server shows what kind of store it has only by rejecting the first such keys.
    logger.log_metrics({key: x for key, x in values.items() if key not in nested}, step=step)
    try:
        logger.log_metrics(nested, step=step)
        _IS_FILE_STORE[logger] = False
    except Exception:  # MLflow's own class; any other cause fails again
        logger.log_metrics({names.of(key): x for key, x in nested.items()}, step=step)
        _IS_FILE_STORE[logger] = True


def _parents(key: str) -> list[str]:
    return [key[:place] for place, character in enumerate(key) if character == "/"]
