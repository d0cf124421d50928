"""Protect frozen weights during extra passes without copying them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor

from lightning_sgd._inputs.errors import deliberate
from lightning_sgd._tensors.watcher import Watcher

_UNDECLARED_WRITES = "running_mean", "running_var"
"""Arguments that batch normalization modifies although its schema does not say so."""


@torch.no_grad()
def restore_all(undo: Sequence[Callable[[], object]]) -> None:
    """Call idempotent functions that restore state, and finish even if Ctrl-C interrupts them."""
    try:
        for restore in undo:
            restore()
    except BaseException:
        # A checkpoint saved on this exception must not hold what the extra passes changed.
        for restore in undo:
            restore()
        raise


@contextmanager
def copy_on_write(tensors: Sequence[Tensor]) -> Iterator[None]:
    """Undo in-place changes of dense tensors after the block, copying each one only before it is first written to.

    A frozen base model then costs no memory, while an EMA teacher that ``training_step`` updates is still restored.
    Writes that bypass PyTorch's dispatcher, through NumPy or compiled kernels, cannot be undone, and raise.
    """
    versions = [(tensor, tensor._version) for tensor in tensors if not tensor.is_inference()]
    watcher = _WriteWatcher(tensors)
    if not watcher.untouched:
        yield
        return
    try:
        with watcher:
            yield
    finally:
        restore_all([partial(tensor.copy_, content) for tensor, content in watcher.copies])
    if any(
        t._version != version and t.untyped_storage() in watcher.untouched
        for t, version in versions
    ):
        raise deliberate(
            RuntimeError(
                "A compiled function modified a frozen parameter during an extra forward pass, which cannot be undone. "
                "Move that update from `training_step` to `on_train_batch_end`."
            )
        )


class _WriteWatcher(Watcher):
    """Watch storages rather than tensors, to catch writes through views and ``.data``."""

    def __init__(self, tensors: Iterable[Tensor]) -> None:
        super().__init__()
        self.untouched: dict[torch.UntypedStorage, list[Tensor]] = {}
        self.copies: list[tuple[Tensor, Tensor]] = []
        for tensor in tensors:
            self.untouched.setdefault(tensor.untyped_storage(), []).append(tensor.data)

    def __torch_dispatch__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        for position, name in _written_arguments(func):
            value = args[position] if position < len(args) else kwargs.get(name)
            for target in value if isinstance(value, (list, tuple)) else [value]:
                if isinstance(target, Tensor) and target.layout == torch.strided:
                    written = self.untouched.pop(target.untyped_storage(), ())
                    self.copies += [(tensor, tensor.clone()) for tensor in written]
        return func(*args, **kwargs)


@cache
def _written_arguments(operator: Any) -> list[tuple[int, str]]:
    # Higher-order operators have no schema.
    arguments = operator._schema.arguments if hasattr(operator, "_schema") else ()
    return [
        (position, argument.name)
        for position, argument in enumerate(arguments)
        if argument.is_write or argument.name in _UNDECLARED_WRITES
    ]
