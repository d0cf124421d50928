"""Turn a collective into an error, where only this rank would enter it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor

from lightning_sgd._tensors.watcher import Watcher

NAMESPACES = "c10d", "_c10d_functional"
"""Those of the operators of ``torch.distributed``."""


class NoCollectives(Watcher):
    """A context in which communication raises a ``RuntimeError`` with the given message, before anything is sent."""

    def __init__(self, message: str) -> None:
        super().__init__()
        self._message = message

    def __torch_dispatch__(
        self,
        func: Any,
        types: Sequence[type],
        args: Sequence[Any] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        if func.namespace in NAMESPACES:
            raise RuntimeError(self._message)
        if any(kind is not Tensor for kind in types):
            return NotImplemented  # a DTensor runs first, so that its own collectives arrive here
        return func(*args, **(kwargs or {}))
