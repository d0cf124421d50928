"""Log metrics to MLflow, whose file store cannot hold both ``a/b`` and ``a/b/c``: ``a/b`` is a file or a folder."""

from __future__ import annotations

from collections.abc import Mapping
from weakref import WeakKeyDictionary

from lightning.pytorch.loggers import MLFlowLogger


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
