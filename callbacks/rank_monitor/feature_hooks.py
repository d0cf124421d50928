"""Show the inputs of layers to a function during one step, through hooks that the step does not notice.

The hooks are ordinary forward pre-hooks. torch's global hooks would leave the modules untouched, but every call of a
compiled module warns of them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack, nullcontext
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import PackedSequence

from lightning_sgd._capture.torch_internals import is_in_backward, is_transformed, without_modes
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._tensors.compiler import (
    around_compilations,
    may_recompile_with_hook,
    never_compiled,
)
from lightning_sgd.callbacks.rank_monitor.layers import Layer


class Call(NamedTuple):
    """One call of a layer.

    Attributes:
        name: The name of the layer.
        layer: The layer.
        input: Its first argument, which is still part of the autograd graph.
        features: A detached view of that, with the units last and at least one dimension before them.
        kwargs: Its keyword arguments.
    """

    name: str
    layer: Layer
    input: Tensor
    features: Tensor
    kwargs: Mapping[str, Any]


class HiddenHook:
    """A forward pre-hook that copies, pickles and scripts of its module do not get.

    ``Module.__call__`` reads the ``items`` of a module's hooks. Copies and pickles call ``__reduce_ex__``, and
    TorchScript and quantization call ``values``, so these two are patched to skip the hook.
    """

    def __init__(self, module: nn.Module, hook: Callable[..., None]) -> None:
        self._hook = hook
        self._handle = module.register_forward_pre_hook(hook, with_kwargs=True)
        self._patches = Patches()
        self._patches.wrap(module._forward_pre_hooks, "values", self._other_values)
        self._patches.wrap(module._forward_pre_hooks, "__reduce_ex__", self._reduce)
        self._patches.wrap(module._forward_pre_hooks_with_kwargs, "__reduce_ex__", self._reduce)

    def remove(self) -> None:
        """Leave the module as it was."""
        self._handle.remove()
        self._patches.remove()

    def _other_values(self, values: Callable[[], Iterable[object]]) -> list[object]:
        return [hook for hook in values() if hook is not self._hook]

    def _reduce(self, reduce: Callable[[int], tuple[Any, ...]], protocol: int) -> tuple[Any, ...]:
        kind, arguments, _patches, _, items = reduce(protocol)
        others = [(key, value) for key, value in items if key != self._handle.id]
        return kind, arguments, None, None, iter(others)


class FeatureHooks:
    """Pass each readable call of ``layers`` to ``read``.

    Args:
        root: The module that holds the layers.
        layers: The layers, by name.
        read: Receives a :class:`Call`. No mode, transform or autocast applies to its operators.
        attempt: Calls a function with arguments, and keeps its errors out of the step.
        reads_fused_blocks: Whether the input of a ``TransformerEncoderLayer`` that runs as one kernel stands in for
            that of its attention.
    """

    def __init__(
        self,
        root: nn.Module,
        layers: Mapping[str, Layer],
        read: Callable[[Call], None],
        attempt: Callable[..., object],
        *,
        reads_fused_blocks: bool,
    ) -> None:
        self._layers = {layer.module: (name, layer) for name, layer in layers.items()}
        self._blocks = {x for x in root.modules() if isinstance(x, nn.TransformerEncoderLayer)}
        self._read = read
        self._attempt = attempt
        self._reads_fused_blocks = reads_fused_blocks
        self._hook = never_compiled(partial(attempt, self._before_forward))
        self._attached: dict[nn.Module, HiddenHook] = {}

    def run(self, step: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a step with the hooks attached."""
        attach = partial(self._attempt, self._attach)
        with ExitStack() as stack:
            stack.callback(self._detach_all)
            # The compiler guards the hooks that it has traced, so it never gets to see ours.
            self._attempt(stack.enter_context, around_compilations(self._detach_all, attach))
            attach()
            return step(*args, **kwargs)

    def _attach(self) -> None:
        for module in (*self._layers, *self._blocks):
            if module not in self._attached and not may_recompile_with_hook(module):
                self._attached[module] = HiddenHook(module, self._hook)

    def _detach(self, modules: Iterable[nn.Module]) -> None:
        for module in modules:
            if hook := self._attached.pop(module, None):
                hook.remove()

    def _detach_all(self) -> None:
        self._detach(list(self._attached))

    def _before_forward(
        self,
        is_compiler_on: bool,
        module: nn.Module,
        args: tuple[Any, ...],
        kwargs: Mapping[str, Any] | None = None,  # torch omits them if the hook was just removed
    ) -> None:
        if is_compiler_on:
            # With a hook, the compiler would trace layers of torch that it otherwise skips.
            self._detach([module])
        if isinstance(module, nn.TransformerEncoderLayer) and _may_run_fused(module):
            # A hook anywhere in the block turns its fused kernel off.
            self._detach(module.modules())
            if self._reads_fused_blocks:
                module = module.self_attn
        if module in self._layers:
            self._observe(*self._layers[module], args, kwargs or {})

    def _observe(
        self, name: str, layer: Layer, args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> None:
        x = args[0] if args else next(iter(kwargs.values()), None)
        if isinstance(x, PackedSequence):
            x = x.data
        # In the backward pass, activation checkpointing repeats calls.
        if not isinstance(x, Tensor) or is_in_backward() or is_transformed() or _is_tracing():
            return
        # Modes must not see our operators: selective checkpointing counts them, for one.
        with without_modes():
            if layer.can_read(x) and not _is_captured(x):
                with _without_autocast(x.device.type):
                    features = torch.atleast_2d(x.detach().movedim(layer.dim, -1))
                    self._read(Call(name, layer, x, features, kwargs))


def _may_run_fused(block: nn.TransformerEncoderLayer) -> bool:
    if block.training:
        return False
    weights = block.self_attn.parameters(recurse=False)
    return not (torch.is_grad_enabled() and any(each.requires_grad for each in weights))


def _is_tracing() -> bool:
    """Return whether ``torch.jit.trace`` is running; torch is removing it."""
    is_tracing = getattr(getattr(torch, "jit", None), "is_tracing", None)
    return is_tracing is not None and bool(is_tracing())


def _is_captured(x: Tensor) -> bool:
    """Return whether operators on a tensor would become part of a CUDA graph."""
    return x.is_cuda and torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()


def _without_autocast(device_type: str) -> Any:
    if torch.amp.is_autocast_available(device_type) and torch.is_autocast_enabled(device_type):
        return torch.autocast(device_type, enabled=False)
    return nullcontext()
