"""Forward hooks that only a call of their module notices.

``Module.__call__`` asks whether a module's dictionary of hooks is true, and reads its ``items``. Other code looks
elsewhere, and finds no hidden hook there: copies and pickles call ``__reduce_ex__``, TorchScript and quantization call
``values``, and ``make_graphed_callables`` and the fused kernel of a transformer call ``len``.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any

from torch import nn

from lightning_sgd._tensors.compiler import is_compiler_running


class HiddenHook:
    """A function as a hook of any number of modules.

    The modules hold all of its state, so that :meth:`detach` also cleans up after a ``KeyboardInterrupt`` at any line
    of this class.
    """

    def __init__(self, function: Callable[..., object], *, is_pre_hook: bool) -> None:
        self._entry = _Entry(function)
        self._is_pre_hook = is_pre_hook
        self._attribute = "_forward_pre_hooks" if is_pre_hook else "_forward_hooks"

    def attach(self, module: nn.Module) -> None:
        """Register the hook, which gets keyword arguments too."""
        if not getattr(module, self._attribute):
            vars(module)[self._attribute] = _Uncounted(getattr(module, self._attribute))
        hooks, with_kwargs = self._dictionaries(module)
        vars(hooks)["values"] = partial(_visible_hooks, hooks)
        vars(hooks)["__reduce_ex__"] = partial(_reduce, hooks, hooks)
        vars(with_kwargs)["__reduce_ex__"] = partial(_reduce, with_kwargs, hooks)
        if self._is_pre_hook:
            module.register_forward_pre_hook(self._entry, with_kwargs=True)
        else:
            module.register_forward_hook(self._entry, with_kwargs=True)

    def detach(self, module: nn.Module) -> None:
        """Leave a module as it was, whether or not it has the hook."""
        hooks, with_kwargs = self._dictionaries(module)
        for key in _hidden_keys(hooks):
            if hooks[key] is self._entry:
                with_kwargs.pop(key, None)
                del hooks[key]
        if _hidden_keys(hooks):  # of another monitor
            return
        for entries in (hooks, with_kwargs):
            patches = getattr(entries, "__dict__", {})  # a user may have assigned a plain `dict`
            patches.pop("values", None)
            patches.pop("__reduce_ex__", None)
        # If someone has registered a hook meanwhile, its handle refers to this dictionary.
        if isinstance(hooks, _Uncounted) and not hooks:
            vars(module)[self._attribute] = hooks.replaced

    def _dictionaries(self, module: nn.Module) -> tuple[Any, Any]:
        return getattr(module, self._attribute), getattr(module, f"{self._attribute}_with_kwargs")


class _Entry(partial[object]):
    """Marks a hook as hidden. Calling it adds no frame of Python that the compiler could trace."""


class _Uncounted(OrderedDict[int, Any]):
    """Replaces an empty dictionary of hooks, since ``len`` cannot be patched on an instance."""

    __slots__ = ("replaced",)

    def __init__(self, replaced: OrderedDict[int, Any]) -> None:
        super().__init__()
        self.replaced = replaced

    def __len__(self) -> int:
        if is_compiler_running():  # compiled code calls the hooks that it has counted
            return super().__len__()
        return super().__len__() - len(_hidden_keys(self))

    def __bool__(self) -> bool:
        return super().__len__() > 0

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        return _reduce(self, self, protocol)


def _hidden_keys(hooks: OrderedDict[int, Any]) -> list[int]:
    return [key for key, hook in hooks.items() if isinstance(hook, _Entry)]


def _visible_hooks(hooks: OrderedDict[int, Any]) -> list[object]:
    return [hook for _, hook in hooks.items() if not isinstance(hook, _Entry)]


def _reduce(
    entries: OrderedDict[int, Any], hooks: OrderedDict[int, Any], _: int
) -> tuple[Any, ...]:
    """Reduce a dictionary by the keys of ``hooks`` to a plain one, without the entries of the hidden hooks."""
    hidden = _hidden_keys(hooks)
    items = [(key, value) for key, value in entries.items() if key not in hidden]
    return OrderedDict, (), None, None, iter(items)
