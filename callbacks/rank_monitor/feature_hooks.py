"""Copy a sample of the inputs of layers to the host, during one call of ``training_step``."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from inspect import getattr_static
from types import FunctionType
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import PackedSequence
from torch.utils.hooks import RemovableHandle

from lightning_sgd._capture.torch_internals import is_transformed
from lightning_sgd._tensors.batches import tensors_in
from lightning_sgd._tensors.devices import upload
from lightning_sgd.functional.spectra.features import choose_rows

DATA, UNKNOWN, LEARNED = range(3)
"""Whether an input depends on trainable weights. Without gradient mode, as in a reentrant checkpoint, it is unknown."""
DTYPES = torch.float16, torch.bfloat16, torch.float32, torch.float64
GUARDS_TRACED_CALLS = torch.__version__ >= "2.14"
"""Whether the compiler guards the absence of pre-hooks where it traces ``Module.__call__``."""


class Layer(NamedTuple):
    """A module whose first argument has ``width`` units in dimension ``dim``; other arguments are not read."""

    module: nn.Module
    dim: int
    width: int


@dataclass(slots=True)
class Inputs:
    """What entered a layer in all its calls: ``rows`` are a sample, and ``extremes`` are those of all rows, by unit."""

    origin: int = DATA
    num_rows: int = 0
    rows: list[Tensor] = field(default_factory=list)
    extremes: list[Tensor] = field(default_factory=list)


class FeatureHooks:
    """Observe ``layers``, and sample as many of their rows as ``limits`` gives for their names."""

    def __init__(
        self,
        layers: Mapping[str, Layer],
        limits: Mapping[str, int],
        batch: Any,
        attempt: Callable[..., Any],
    ) -> None:
        self.seconds, self._layers, self._limits = 0.0, layers, limits
        masks = (x for place, x in tensors_in(batch).items() if place[-1:] == ("attention_mask",))
        self._mask, self._attempt = next(masks, None), attempt
        call = torch.compiler.disable(partial(attempt, self._before_forward))
        compiler = torch._C._dynamo.eval_frame.get_eval_frame_callback
        self._hook = partial(_Hook, torch._dynamo.decorators.skip(_enter), compiler, call)
        self._inputs: dict[str, Inputs] = defaultdict(Inputs)
        self._compilations = torch._dynamo.callback.callback_handler
        self._input_devices: set[torch.device] = set()
        self._handles: dict[RemovableHandle, nn.Module] = {}

    def run(self, root: nn.Module, step: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a training step with the hooks."""
        blocks = (each for each in root.modules() if isinstance(each, nn.TransformerEncoderLayer))
        hooks = [(each.module, self._hook(name)) for name, each in self._layers.items()]
        hooks += [(block, self._hook(None)) for block in blocks]

        def register(*_: object) -> None:
            for module, hook in hooks:
                if not _may_be_guarded(module):
                    self._handles[module.register_forward_pre_hook(hook, with_kwargs=True)] = module

        def detach(*_: object) -> None:
            while self._handles:
                self._handles.popitem()[0].remove()

        # The compiler guards the hooks that it has traced, so it never gets to see ours.
        compilations, attach = self._compilations, partial(self._attempt, register)
        compilations.register_start_callback(detach)
        compilations.register_end_callback(attach)
        try:
            attach()
            return step(*args, **kwargs)
        finally:
            detach()
            with suppress(ValueError):  # after `torch.compiler.reset`
                compilations.remove_start_callback(detach)
                compilations.remove_end_callback(attach)

    def wait(self) -> dict[str, Inputs]:
        """Return the inputs once they are on the host, in the order of the first calls."""
        for device in self._input_devices:
            if device.type == "cuda":
                torch.cuda.synchronize(device)
        return self._inputs

    def _before_forward(
        self, is_compiled: bool, name: str | None, module: Any, *inputs: Any
    ) -> None:
        # Hooks make the compiler trace layers of torch that it would skip, and turn off a block's inference kernel.
        left = {module} if is_compiled else set()
        if name is not None:
            self._observe(name, *inputs)
        elif not module.training:
            weights = module.self_attn.parameters(recurse=False)
            is_trained = torch.is_grad_enabled() and any(each.requires_grad for each in weights)
            left = left if is_trained else set(module.modules())
        for handle, hooked in self._handles.items() if left else ():
            if hooked in left:
                handle.remove()

    def _observe(self, name: str, args: Any, kwargs: Any = None) -> None:
        layer = self._layers[name]
        begin, named = time.perf_counter(), kwargs or {}
        x = next(iter((*args, *named.values())), None)
        x = x.data if isinstance(x, PackedSequence) else x
        is_recomputed = torch._C._current_graph_task_id() != -1
        # Modes must not see our operators: selective checkpointing counts them, for one.
        with torch._C.DisableTorchFunction(), torch.utils._python_dispatch._disable_current_modes():
            if (
                isinstance(x, Tensor)
                and _fits(x, layer)
                and not (is_recomputed or is_transformed())
            ):
                if isinstance(pads := named.get("key_padding_mask"), Tensor):
                    is_first = getattr(layer.module, "batch_first", True)
                    self._mask = (pads if is_first else pads.t()) == 0
                found = self._inputs[name]
                origin = DATA if torch.is_grad_enabled() else UNKNOWN
                found.origin = max(found.origin, LEARNED if x.requires_grad else origin)
                rows = torch.atleast_2d(x.detach().movedim(layer.dim, -1))
                self._add(found, rows, self._limits[name])
        self.seconds += time.perf_counter() - begin

    def _add(self, found: Inputs, x: Tensor, limit: int) -> None:
        leading, dims = x.shape[:-1], tuple(range(x.ndim - 1))
        download = partial(Tensor.to, device="cpu", non_blocking=x.device.type == "cuda")
        self._input_devices.add(x.device)
        found.num_rows += leading.numel()
        found.extremes.append(download(torch.stack([x.amin(dims), x.amax(dims)])))
        # Of many calls, as in a recurrent loop, only those whose number is a power of two.
        if limit and (sum(map(len, found.rows)) < limit or len(found.extremes).bit_count() == 1):
            index = choose_rows(leading.numel(), limit)
            if (mask := self._mask) is not None and leading in (mask.shape, (mask.numel(),)):
                tokens = mask.flatten().cpu().nonzero()[:, 0]
                index = tokens[choose_rows(len(tokens), limit)]
            places = upload(torch.stack(torch.unravel_index(index, leading)), x.device)
            found.rows.append(download(x[places.unbind()]))


class _Hook(partial[None]):
    """A hook that does nothing in copies which a training step makes of its module."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _Hook, (_ignore,)


def _enter(compiler: Callable[[], object], call: Callable[..., None], *args: Any) -> None:
    call(bool(compiler()), *args)  # `call` itself runs with the compiler turned off


def _ignore(*_: object) -> None:
    pass


def _may_be_guarded(module: nn.Module) -> bool:
    """Return whether a new hook could cause a recompilation. By default, the absence of all hooks is not guarded."""
    has_guard = module._forward_pre_hooks or not torch._dynamo.config.skip_nnmodule_hook_guards
    has_guard = has_guard or (GUARDS_TRACED_CALLS and _is_call_traced(module))
    return bool(has_guard and torch._dynamo.convert_frame.FRAME_COUNTER)


def _is_call_traced(module: nn.Module) -> bool:
    """Return whether the compiler would trace ``Module.__call__``, instead of going straight to ``forward``."""
    kinds = "forward_pre_hooks", "forward_hooks", "backward_pre_hooks", "backward_hooks"
    return (
        any(getattr(module, f"_{kind}") for kind in kinds)
        or any(getattr(nn.modules.module, f"_global_{kind}") for kind in kinds)
        or type(module).__call__ is not nn.Module.__call__
        or module._compiled_call_impl is not None
        or "forward" in vars(module)
        or not isinstance(getattr_static(module, "forward"), FunctionType)
    )


def _fits(x: Tensor, layer: Layer) -> bool:
    is_dense = x.layout == torch.strided and not x.is_nested and not x.is_meta and x.numel() > 0
    is_local = type(x).__torch_dispatch__ is Tensor.__torch_dispatch__
    is_plain = is_dense and is_local and x.dtype in DTYPES and x.ndim >= -layer.dim
    return is_plain and x.shape[layer.dim] == layer.width
