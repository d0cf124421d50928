"""Show the inputs of layers and the outputs of modules to functions, through hooks that a step does not notice.

These are hooks of the modules. torch's global hooks would leave the modules untouched, but every call of a compiled
module warns of them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import nullcontext
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import PackedSequence

from lightning_sgd._capture.torch_internals import is_in_backward, is_transformed, without_modes
from lightning_sgd._lightning.hidden_hooks import HiddenHook
from lightning_sgd._tensors.batches import children
from lightning_sgd._tensors.compiler import (
    CompilationCallbacks,
    may_recompile_with_hook,
    never_compiled,
)
from lightning_sgd.callbacks.rank_monitor.layers import Layer, is_readable
from lightning_sgd.functional.layers import is_scripted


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


class Return(NamedTuple):
    """What one call of a module has returned.

    Attributes:
        name: The name of the module.
        module: The module.
        outputs: Its readable tensors, by a name such as ``net`` for a single one, and ``net[0]`` for the first of many.
        num_inputs: The number of tensors among its arguments.
    """

    name: str
    module: nn.Module
    outputs: dict[str, Tensor]
    num_inputs: int


class FeatureHooks:
    """Pass each readable call of ``layers`` to ``read``, and what ``modules`` return to ``read_return``.

    No mode, transform or autocast applies to the operators of these functions.

    Args:
        root: The module that holds the others.
        layers: The layers, by name.
        modules: Modules of any kind, by name.
        attempt: Calls a function with arguments, and keeps its errors out of the step.
        reads_fused_blocks: Whether the input of a ``TransformerEncoderLayer`` that runs as one kernel stands in for
            that of its attention.
    """

    def __init__(
        self,
        root: nn.Module,
        layers: Mapping[str, Layer],
        modules: Mapping[str, nn.Module],
        *,
        read: Callable[[Call], None],
        read_return: Callable[[Return], None],
        attempt: Callable[..., object],
        reads_fused_blocks: bool,
    ) -> None:
        self._layers = {layer.module: (name, layer) for name, layer in layers.items()}
        # By `id`, since the hash of a module may change, as that of a metric does with each update.
        self._names = {id(module): name for name, module in modules.items()}
        self._fusable: set[nn.Module] = set()
        if reads_fused_blocks:
            self._fusable = {x for x in root.modules() if isinstance(x, nn.TransformerEncoderLayer)}
        targets = *self._layers, *self._fusable, *modules.values()
        self._targets = {id(module): module for module in targets if not is_scripted(module)}
        self._read = read
        self._read_return = read_return
        self._attempt = attempt
        before = never_compiled(partial(attempt, self._before_forward))
        after = never_compiled(partial(attempt, self._after_forward))
        self._pre_hook = HiddenHook(before, is_pre_hook=True)
        self._hook = HiddenHook(after, is_pre_hook=False)
        # The compiler guards the hooks that it has traced, so it never gets to see ours.
        self._compilations = CompilationCallbacks(self._detach_all, partial(attempt, self._attach))
        self._attached: set[int] = set()

    def run(self, step: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a step with the hooks attached."""
        try:
            self._attempt(self._compilations.register)
            self._attempt(self._attach)
            return step(*args, **kwargs)
        finally:
            self.remove()

    def remove(self) -> None:
        """Leave the modules as they were; call it again after an exception, which may have interrupted it."""
        self._compilations.remove()
        self._detach_all()

    def _attach(self) -> None:
        for key, module in self._targets.items():
            if key in self._attached or may_recompile_with_hook(module):
                continue
            self._attached.add(key)  # first, in case of an interrupt
            self._pre_hook.attach(module)
            if key in self._names:
                self._hook.attach(module)

    def _detach(self, module: nn.Module) -> None:
        self._pre_hook.detach(module)
        self._hook.detach(module)
        self._attached.discard(id(module))

    def _detach_all(self) -> None:
        for key in list(self._attached):
            self._detach(self._targets[key])

    def _before_forward(
        self,
        is_compiler_on: bool,
        module: nn.Module,
        args: tuple[Any, ...],
        kwargs: Mapping[str, Any] | None = None,  # torch omits them if the hook was just removed
    ) -> None:
        if is_compiler_on:
            # With a hook, the compiler would trace layers of torch that it otherwise skips.
            self._detach(module)
        if module in self._fusable and _may_run_fused(module):
            module = module.get_submodule("self_attn")
        if module in self._layers and _is_plain_call():
            # Modes must not see our operators: selective checkpointing counts them, for one.
            with without_modes():
                self._observe(*self._layers[module], args, kwargs or {})

    def _after_forward(
        self, is_compiler_on: bool, module: nn.Module, args: tuple[Any, ...], *rest: Any
    ) -> None:
        # torch omits the keyword arguments if the hook was just removed.
        is_ours = len(rest) == 2 and id(module) in self._names  # a replica shares the hooks
        if is_ours and not is_compiler_on and _is_plain_call():
            with without_modes():
                self._observe_return(module, args, *rest)

    def _observe(
        self, name: str, layer: Layer, args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> None:
        x = args[0] if args else next(iter(kwargs.values()), None)
        if isinstance(x, PackedSequence):
            x = x.data
        if isinstance(x, Tensor) and layer.can_read(x) and not _is_captured(x):
            with _without_autocast(x.device.type):
                self._read(Call(name, layer, x, layer.units_last(x), kwargs))

    def _observe_return(
        self, module: nn.Module, args: tuple[Any, ...], kwargs: Mapping[str, Any], output: object
    ) -> None:
        name = self._names[id(module)]
        outputs = {
            key: x
            for key, x in _name_parts(name, output).items()
            if isinstance(x, Tensor) and is_readable(x) and not _is_captured(x)
        }
        if outputs:
            num_inputs = sum(isinstance(x, Tensor) for x in (*args, *kwargs.values()))
            with _without_autocast(next(iter(outputs.values())).device.type):
                self._read_return(Return(name, module, outputs, num_inputs))


def _name_parts(name: str, output: object) -> dict[str, object]:
    if isinstance(output, (tuple, list, Mapping)):
        return {f"{name}[{key}]": part for key, part in children(output).items()}
    return {name: output}


def _is_plain_call() -> bool:
    # In the backward pass, activation checkpointing repeats calls.
    return not (is_in_backward() or is_transformed() or _is_tracing())


def _may_run_fused(block: nn.Module) -> bool:
    if block.training:
        return False
    weights = block.get_submodule("self_attn").parameters(recurse=False)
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
