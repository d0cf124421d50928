"""Find out which keys a module renames when it loads a checkpoint."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any
from weakref import WeakValueDictionary

from lightning.pytorch import Trainer
from torch import Tensor

from lightning_sgd._lightning.patches import Patches


class RenamedKeys:
    """Follows the entries of a checkpoint's ``state_dict`` through the module's ``on_load_checkpoint``, by identity."""

    def __init__(self) -> None:
        self._patches = Patches()
        self._loaded: Mapping[str, Tensor] = {}

    def attach(self, trainer: Trainer) -> None:
        """Note the entries as they are read, since callbacks get a checkpoint only after the module."""

        def load(original: Callable[..., dict[str, Any]], *args: Any, **kwargs: Any) -> Any:
            checkpoint = original(*args, **kwargs)
            entries = checkpoint.get("state_dict", {}).items()
            self._loaded = WeakValueDictionary({k: x for k, x in entries if isinstance(x, Tensor)})
            return checkpoint

        self.detach()
        self._patches.wrap(trainer.strategy, "load_checkpoint", load)

    def detach(self) -> None:
        """Restore Lightning's behavior."""
        self._patches.remove()
        self._loaded = {}

    def of(self, checkpoint: Mapping[str, Any]) -> dict[str, str]:
        """Return the new key of each entry that has moved."""
        now = checkpoint.get("state_dict", {})
        keys = {id(value): key for key, value in now.items()}
        moved = ((key, id(x)) for key, x in self._loaded.items() if now.get(key) is not x)
        return {key: keys[identity] for key, identity in moved if identity in keys}

    def __getstate__(self) -> dict[str, Any]:
        """Leave the trainer out of copies."""
        return vars(RenamedKeys())
