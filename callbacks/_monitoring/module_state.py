"""Restore a module and a data loader after passes that only measure."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any, TypeAlias

import numpy as np
import torch
from lightning.pytorch import Callback, LightningDataModule, LightningModule, Trainer
from lightning.pytorch.loggers import Logger
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset, Sampler

from lightning_sgd._lightning.modules import attached_trainer, is_compiled
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd.callbacks._monitoring.copy_on_write import copy_on_write, restore_all

Undo: TypeAlias = Callable[[], object]

MAX_ENTRIES = 10_000
"""Entries of longer containers are kept, but what happens inside each of them is not."""

SMALL_BYTES = 2**24
"""Trainable parameters up to this total are copied outright, which is faster than watching them."""

ATOMS = (type(None), bool, int, float, complex, str, bytes, torch.dtype, torch.device, torch.Size)
_NOT_STATE = (
    type,
    ModuleType,
    FunctionType,
    MethodType,
    BuiltinFunctionType,
    partial,
    Trainer,
    LightningDataModule,
    Callback,
    Logger,
    torch.optim.Optimizer,
)
_LIBRARIES = {
    *("lightning", "lightning_fabric", "pytorch_lightning", "torch", "logging"),
    *("asyncio", "concurrent", "multiprocessing", "threading", "_thread", "weakref"),
}
"""Objects of these packages are machinery, not state of a training step; modules, data sets and samplers are."""
_HOOKS = vars(nn.Module()).keys() - {"_parameters", "_buffers", "_modules"}
_COMPILED = "_orig_mod", "_compiled_call_impl"
"""Attributes that ``torch.compile`` and ``Module.compile`` set on a compiled module."""
_CONTAINERS = (list, dict, set, deque, bytearray)
COLLECTIONS = (list, tuple, set, deque, dict)
GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)


@contextmanager
def module_state_kept(
    module: nn.Module,
    loader: DataLoader[Any] | None = None,
    callbacks: Iterable[object] = (),
    datamodule: object = None,
) -> Iterator[None]:
    """Restore afterwards, also after an exception, what a training step and loading of batches may change.

    Of everything that is reached from the module, by attributes and containers, also inside plain objects and modules
    that are not registered:

    - parameters and buffers, trained or frozen, other tensors and NumPy arrays get their old content,
    - ``torch.Generator``, NumPy's generators and ``random.Random`` their old state,
    - lists, dictionaries, sets, deques and queues their old entries, attributes their old values.

    Of the loader, its samplers, its data set, the callbacks, the data module, the parameter groups and the schedulers
    the same, but for the content of the tensors and arrays of data set and data module.
    Open files and iterators cannot be restored, see :func:`iterator_in`; nor can state outside of Python objects.

    Memory: a copy of all these tensors and arrays, and of the entries of containers, until the end of the block.
    Frozen parameters, and trainable ones beyond 16 MB in all, are copied only if the block writes to them or a module
    is compiled.
    """
    undo: list[Undo] = []
    seen: dict[int, Any] = {}
    try:
        if loader is not None:
            collate = getattr(loader.collate_fn, "__self__", loader.collate_fn)
            data = [loader.dataset, collate]
            undo += _undo(_reached(data, seen), with_tensors=False)
            undo += _undo(_reached([loader], seen))
        data_attributes = getattr(datamodule, "__dict__", {})
        transforms = [each for each in data_attributes.values() if isinstance(each, nn.Module)]
        others = [*(vars(x) for x in callbacks if x is not module), *transforms]
        state = list(_reached([module, *others, *_schedules(module)], seen))
        undo += _undo(_reached([data_attributes], seen), with_tensors=False)
        watched = _watched(state)
        undo += _undo(state, watched=watched)
        with copy_on_write(list(watched.values())):
            yield
    finally:
        restore_all(undo)


def _schedules(module: nn.Module) -> list[object]:
    """List the parameter groups and schedulers, which a hook or step may advance, as for a warm-up."""
    trainer = attached_trainer(module) if is_instance(module, LightningModule) else None
    if trainer is None:
        return []
    schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
    return [*(optimizer.param_groups for optimizer in trainer.optimizers), *schedulers]


def snapshot_bytes(module: nn.Module) -> int:
    """Return the size of the dense tensors that :func:`module_state_kept` copies."""
    state = list(_reached([module], {}))
    watched = _watched(state)
    return sum(value.nbytes for value in state if _is_dense(value) and id(value) not in watched)


def iterator_in(module: nn.Module) -> str | None:
    """Return the type of an iterator that the module holds and nothing can set back; ``None`` if there is none."""
    reached = _reached([module], {})
    # An iterator that is an object with attributes is restored as any other object.
    lost = (
        each for each in reached if isinstance(each, Iterator) and not hasattr(each, "__dict__")
    )
    return next((type(each).__name__ for each in lost), None)


def _reached(roots: Iterable[Any], seen: dict[int, Any]) -> Iterator[Any]:
    """Yield each object that may hold state once, referrers first; ``seen`` keeps them alive by ``id``."""
    waiting = list(roots)
    while waiting:
        value = waiting.pop()
        if isinstance(value, ATOMS) or id(value) in seen or is_no_state(value):
            continue
        seen[id(value)] = value
        yield value
        if isinstance(value, Tensor) and value.is_nested:
            # Its content is restored through dense views.
            nested = value.detach()
            waiting += [nested.values()] if nested.layout == torch.jagged else nested.unbind()
        if isinstance(value, (Tensor, np.ndarray, *GENERATORS)):
            continue
        # By the methods of the built-in type, since those of a subclass may do anything.
        kind: Any = next((x for x in type(value).__mro__ if x in COLLECTIONS), None)
        if kind is not None and kind.__len__(value) <= MAX_ENTRIES:
            waiting += dict.values(value) if kind is dict else kind.__iter__(value)
        attributes = getattr(value, "__dict__", {})
        hooks = _HOOKS if isinstance(value, nn.Module) else ()
        waiting += [content for name, content in attributes.items() if name not in hooks]


def is_no_state(value: object) -> bool:
    """Return whether an object is infrastructure, such as a logger, and so is not restored."""
    if isinstance(value, (nn.Module, Tensor, Dataset, Sampler, DataLoader, *_CONTAINERS)):
        return False
    if isinstance(value, (LRScheduler, *GENERATORS)):
        return False
    return is_instance(value, _NOT_STATE) or type(value).__module__.partition(".")[0] in _LIBRARIES


def _undo(
    values: Iterable[Any], with_tensors: bool = True, watched: Container[int] = ()
) -> Iterator[Undo]:
    """Yield what restores each object."""
    for value in values:
        if isinstance(value, Tensor):
            if with_tensors and _has_content(value):
                yield _undo_tensor(value, is_watched=id(value) in watched)
        elif isinstance(value, np.ndarray):
            if with_tensors and value.flags.writeable:
                yield partial(_restore_array, value, value.copy())
        elif isinstance(value, GENERATORS):
            yield undo_generator(value)
        else:
            if isinstance(value, _CONTAINERS):
                yield partial(_restore_container, value, value.copy())
            if isinstance(attributes := getattr(value, "__dict__", None), dict):
                yield partial(_restore_container, attributes, attributes.copy())


def undo_generator(generator: Any) -> Undo:
    """Return a function that restores the current state of a random generator."""
    if isinstance(generator, np.random.Generator):
        bits = generator.bit_generator
        return partial(setattr, bits, "state", bits.state)
    if isinstance(generator, random.Random):
        return partial(generator.setstate, generator.getstate())
    return partial(generator.set_state, generator.get_state())


def _has_content(tensor: Tensor) -> bool:
    return not (is_lazy(tensor) or tensor.is_meta or tensor.is_nested or _is_sharded(tensor))


def _is_dense(value: object) -> bool:
    return isinstance(value, Tensor) and _has_content(value) and value.layout == torch.strided


def runs_compiled(module: nn.Module) -> bool:
    """Return whether this very module was compiled, in any of the three ways."""
    return is_compiled(module) or any(getattr(module, name, None) is not None for name in _COMPILED)


def _watched(state: list[Any]) -> dict[int, Tensor]:
    """Return the parameters that are copied on write, by identity; none if compiled code might write unseen."""
    modules = [value for value in state if isinstance(value, nn.Module)]
    if any(map(runs_compiled, modules)):
        return {}
    params = [value for value in state if isinstance(value, nn.Parameter) and _is_dense(value)]
    is_large = sum(param.nbytes for param in params if param.requires_grad) > SMALL_BYTES
    return {id(param): param for param in params if is_large or not param.requires_grad}


def _is_sharded(tensor: Tensor) -> bool:
    """Return whether a library gathers and frees this tensor as it likes: FSDP or DeepSpeed."""
    return any(hasattr(tensor, name) for name in ("to_local", "_local_shard", "ds_id"))


def _undo_tensor(tensor: Tensor, is_watched: bool) -> Undo:
    with torch.no_grad():
        if tensor.layout != torch.strided:
            return partial(_restore_sparse, tensor, tensor.detach().clone())
        # `data` shares the memory that optimizers and flat buffers know, but not the version counter.
        data = tensor.data
        return partial(_restore_tensor, tensor, data, None if is_watched else data.clone())


def _restore_tensor(tensor: Tensor, data: Tensor, content: Tensor | None) -> None:
    moved = tensor.data_ptr() != data.data_ptr() or tensor.stride() != data.stride()
    if moved or tensor.shape != data.shape:  # by `tensor.data = …`
        tensor.data = data
    if content is None:
        return
    # By content: `.data` and batch normalisation change values without incrementing the version counter. On an
    # accelerator the comparison would wait for the device, and copying the same values changes nothing.
    if (not data.is_cpu and not _overlaps(data)) or not torch.equal(data, content):
        data.copy_(content)


def _overlaps(tensor: Tensor) -> bool:
    """Return whether several elements share memory, as after ``expand``; nothing can write to these."""
    return 0 in tensor.stride() and tensor.numel() > 1


def _restore_sparse(tensor: Tensor, content: Tensor) -> None:
    pairs = zip(_parts(tensor), _parts(content), strict=True)
    if not all(torch.equal(now, before) for now, before in pairs):
        tensor.copy_(content)


def _parts(tensor: Tensor) -> list[Tensor]:
    """Return the dense tensors that a sparse tensor consists of."""
    if tensor.layout == torch.sparse_coo:
        return [tensor._indices(), tensor._values()]
    by_row = tensor.layout in (torch.sparse_csr, torch.sparse_bsr)
    indices = ("crow_indices", "col_indices") if by_row else ("ccol_indices", "row_indices")
    return [getattr(tensor, name)() for name in (*indices, "values")]


def _restore_array(array: np.ndarray[Any, Any], content: np.ndarray[Any, Any]) -> None:
    if array.shape != content.shape:
        array.resize(content.shape, refcheck=False)
    array[...] = content


def _restore_container(container: Any, content: Any) -> None:
    # By identity: entries need not be comparable, and one that was replaced by an equal one has changed.
    if isinstance(container, set) and container == content:
        return
    if len(container) == len(content) and all(map(_is, container, content)):
        values = isinstance(container, dict)
        if not values or all(map(_is, container.values(), content.values())):
            return
    if isinstance(container, (list, bytearray)):
        container[:] = content
        return
    container.clear()
    if isinstance(container, deque):
        container.extend(content)
    else:
        container.update(content)


def _is(first: object, second: object) -> bool:
    return first is second


def training_devices(trainer: Trainer) -> set[torch.device]:
    """Return the devices on which this rank computes."""
    params = trainer.lightning_module.parameters()
    return {trainer.strategy.root_device, *(p.device for p in params)}
