"""The private names of torch's compiler that keep a module hook out of compiled code. Each has a contract test."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from inspect import getattr_static
from types import FunctionType
from typing import Any

import torch
from torch import nn

GUARDS_TRACED_CALLS = torch.__version__ >= "2.14"
"""Whether the compiler guards the absence of pre-hooks where it traces ``Module.__call__``."""
HOOK_KINDS = "forward_pre_hooks", "forward_hooks", "backward_pre_hooks", "backward_hooks"


def never_compiled(function: Callable[..., object]) -> Callable[..., None]:
    """Return a callable that the compiler skips, and that calls ``function(is_compiler_on, *args)``.

    The compiler is on below a compiled function or module, also in the parts that it runs eagerly.
    """
    call = torch._dynamo.decorators.skip(_tell_if_compiler_is_on)
    return partial(call, torch.compiler.disable(function))


def _tell_if_compiler_is_on(function: Callable[..., object], *args: Any) -> None:
    # `function` cannot ask, since it runs with the compiler turned off.
    function(bool(torch._C._dynamo.eval_frame.get_eval_frame_callback()), *args)


def is_compiler_running() -> bool:
    """Return whether the compiler is the caller; ``torch.compiler.is_compiling`` does not tell that in torch 2.9."""
    return torch._guards.CompileContext.try_get() is not None


class CompilationCallbacks:
    """Call two functions around each compilation, between :meth:`register` and :meth:`remove`."""

    def __init__(self, before: Callable[[], object], after: Callable[[], object]) -> None:
        self._on_start: Callable[[object], Any] = lambda _: before()
        self._on_end: Callable[[object], Any] = lambda _: after()
        self._handler: Any = None

    def register(self) -> None:
        """Add the callbacks."""
        self._handler = torch._dynamo.callback.callback_handler
        self._handler.register_start_callback(self._on_start)
        self._handler.register_end_callback(self._on_end)

    def remove(self) -> None:
        """Remove those of the callbacks that are there; ``torch.compiler.reset`` may have removed them."""
        if self._handler is None:
            return
        with suppress(ValueError):
            self._handler.remove_start_callback(self._on_start)
        with suppress(ValueError):
            self._handler.remove_end_callback(self._on_end)


def may_recompile_with_hook(module: nn.Module) -> bool:
    """Return whether a new forward hook or pre-hook on a module could fail a guard of code that is already compiled."""
    if not torch._dynamo.convert_frame.FRAME_COUNTER:
        return False
    # By default, the absence of all hooks of a kind is not guarded.
    has_hooks = _has_hooks(module, "_forward_pre_hooks") or _has_hooks(module, "_forward_hooks")
    if has_hooks or not torch._dynamo.config.skip_nnmodule_hook_guards:
        return True
    return GUARDS_TRACED_CALLS and _is_call_traced(module)


def _has_hooks(owner: object, name: str) -> bool:
    # `values` leaves out the hidden hook of another monitor, which the compiler has not seen either.
    return bool(getattr(owner, name).values())


def _is_call_traced(module: nn.Module) -> bool:
    """Return whether the compiler would trace ``Module.__call__``, instead of going straight to ``forward``."""
    return (
        any(_has_hooks(module, f"_{kind}") for kind in HOOK_KINDS)
        or any(_has_hooks(nn.modules.module, f"_global_{kind}") for kind in HOOK_KINDS)
        or type(module).__call__ is not nn.Module.__call__
        or module._compiled_call_impl is not None
        or "forward" in vars(module)
        or not isinstance(getattr_static(module, "forward"), FunctionType)
    )
