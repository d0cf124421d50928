"""The private names of torch that the capture of losses and the hooks on features rely on. Each has a contract test.

No name has a default: without one, the capture, its gradient probe or the measurement of features is off.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from operator import attrgetter
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import disable_saved_tensors_hooks

REQUIRED = (
    "torch._C._are_functorch_transforms_active",
    "torch._C._autograd._top_saved_tensors_default_hooks",
    "torch.overrides._get_current_function_mode",
    "torch.overrides._pop_mode_temporarily",
    "torch.Tensor._base",
    "Node._input_metadata",
)
UNPACK_HOOK = "Node._raw_saved_result.unpack_hook"
"""torch 2.9 lacks it."""
_NO_RECOMPUTATION = "lightning-sgd's gradient probe recomputes no checkpoint"


def missing(*names: str) -> list[str]:
    """Return those of the names above that the installed torch lacks."""
    with torch.inference_mode(False), torch.enable_grad():
        node = torch.zeros((), device="cpu", requires_grad=True).exp().grad_fn
    roots = SimpleNamespace(torch=torch, Node=node)
    absent = list(names)
    for name in names:
        with suppress(AttributeError):
            attrgetter(name)(roots)
            absent.remove(name)
    return absent


def capture_obstacle() -> str | None:
    """Return why no loss can be captured with the installed torch, with a remedy."""
    if not (absent := missing(*REQUIRED)):
        return None
    return f"torch {torch.__version__} lacks `{absent[0]}`; upgrade lightning-sgd, or install an earlier torch"


def is_transformed() -> bool:
    """Return whether a transform of ``torch.func`` is running."""
    return torch._C._are_functorch_transforms_active()


def is_in_backward() -> bool:
    """Return whether autograd is running a backward pass on this thread."""
    return torch._C._current_graph_task_id() != -1


def is_recomputed() -> bool:
    """Return whether activation checkpointing will repeat the current call, which no recorder sees then."""
    hooks = torch._C._autograd._top_saved_tensors_default_hooks(True)
    return hooks is not None and getattr(hooks[0], "__module__", "") == "torch.utils.checkpoint"


def is_packed_by_user() -> bool:
    """Return whether other hooks than those of checkpointing pack what the current call saves, as for offloading."""
    hooks = torch._C._autograd._top_saved_tensors_default_hooks(True)
    return hooks is not None and not is_recomputed()


def allows_graph_break() -> bool:
    """Return whether the code that is being compiled may have graph breaks; mark it as a constant for the compiler."""
    with suppress(AttributeError):
        frame = torch._dynamo.symbolic_convert.InstructionTranslator.current_tx()
        return not (frame.one_graph or frame.error_on_graph_break)
    return False


def current_mode() -> object:
    """Return the innermost ``TorchFunctionMode``, or ``None``."""
    return torch.overrides._get_current_function_mode()


def without_current_mode() -> Any:
    """Suspend the innermost ``TorchFunctionMode``."""
    return torch.overrides._pop_mode_temporarily()


@contextmanager
def without_modes() -> Iterator[None]:
    """Suspend all function and dispatch modes, and the ``__torch_function__`` of subclasses."""
    with torch._C.DisableTorchFunction(), torch.utils._python_dispatch._disable_current_modes():
        yield


def base_of(tensor: Tensor) -> Tensor | None:
    """Return the tensor of which this one is a view."""
    return tensor._base


def output_metadata(node: Any) -> Any:
    """Return ``shape``, ``dtype`` and ``is_nested_tensor`` of each output of the operation that made a node."""
    return node._input_metadata


def has_unpack_hook(node: Any) -> bool:
    """Return whether calling a node would run a hook on a saved tensor; requires ``UNPACK_HOOK``."""
    saved = (getattr(node, name) for name in dir(node) if name.startswith("_raw_saved"))
    tensors = (part for each in saved for part in (each if isinstance(each, tuple) else [each]))
    return any(each is not None and each.unpack_hook is not None for each in tensors)


def call_unless_checkpointed(node: Callable[..., Any], *grads: Tensor | None) -> Any:
    """Call a node; return ``()`` if it needs a recomputation, which begins by setting hooks on saved tensors."""
    try:
        with disable_saved_tensors_hooks(_NO_RECOMPUTATION):
            return node(*grads)
    except RuntimeError as error:
        if _NO_RECOMPUTATION not in str(error):  # torch chooses the type
            raise
    return ()
