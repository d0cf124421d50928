"""Turn activation checkpointing off, for passes that differentiate one graph several times."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import RLock
from types import SimpleNamespace
from typing import Any

import torch
import torch.utils.checkpoint
from torch import Tensor


def _save_activations(*_: object, **__: object) -> Iterator[None]:
    yield  # torch runs the region here


def _call_directly(function: Callable[..., Any], _preserve_rng_state: bool, *args: Any) -> Any:
    # A reentrant checkpoint trains its parameters only if one of its inputs requires a gradient.
    is_trained = any(isinstance(each, Tensor) and each.requires_grad for each in args)
    with torch.set_grad_enabled(is_trained and torch.is_grad_enabled()):
        return function(*args)


# Not `checkpoint` itself, which models have imported by name, but what it calls.
_REPLACEMENTS = {
    "CheckpointFunction": SimpleNamespace(apply=_call_directly),
    "_checkpoint_without_reentrant_generator": _save_activations,
    "_checkpoint_without_reentrant_generator_impl": _save_activations,  # in torch 2.16
}
_lock = RLock()  # or one thread could restore the replacements of another


@contextmanager
def without_checkpointing() -> Iterator[None]:
    """Make ``torch.utils.checkpoint.checkpoint`` an ordinary call, which has the same derivatives.

    A selective checkpoint allows one backward pass, and a reentrant one no ``torch.autograd.grad``. Any checkpoint
    recomputes with the module's own weights, instead of those of a ``functional_call``.
    """
    names = vars(torch.utils.checkpoint)
    with _lock:
        originals = {name: names[name] for name in _REPLACEMENTS if name in names}
        try:
            names.update({name: _REPLACEMENTS[name] for name in originals})
            yield
        finally:
            names.update(originals)
