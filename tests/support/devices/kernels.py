"""Operators of the simulated device: the CPU's kernels, behind checks for what CUDA or MPS would reject.

Its tensors are plain ``torch.Tensor`` objects of the PrivateUse1 backend, whose storage aliases CPU memory. So torch
itself rejects ``.numpy()`` and chooses the ``foreach`` implementations.
"""

from __future__ import annotations

import re
from contextlib import contextmanager, nullcontext
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace

import torch
import torchgen
import yaml
from torch import Tensor
from torch._prims_common import is_non_overlapping_and_dense_or_false as is_dense

from support.devices import determinism
from support.devices.stream import reject, stream

NAME = "sim"
CPU_KEY = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)

VIEWS = re.compile(r"as_strided|view|_reshape_alias|unfold|view_as_(real|complex)|set_|is_set_to")
NOT_DECOMPOSED = re.compile(r"_foreach_.*|convolution(_backward)?|native_group_norm")
INDEXING = re.compile(r"index|_index_put_impl_")
TAKES_CPU_SCALAR = re.compile(r"(masked_|index_)?fill_?|where|floor_divide_?|_foreach_.*")
SYNCHRONIZES = re.compile(
    r"_local_scalar_dense|equal|nonzero|masked_select|_?unique.*|bincount|repeat_interleave|_linalg_(eigh|svd)"
)
PRODUCTS = re.compile(r"mm|bmm|addmm|addmv_?|dot")
MPS_FALLS_BACK = {"_linalg_svd", "embedding_renorm_"}

rules = SimpleNamespace(kind="cuda", missing=set(), libraries=[])
memory = SimpleNamespace(allocated=0, peak=0)
default_generator = torch.Generator()
generators = {}
"""Generators of the device, by address: kernels get another Python object."""


class _Allocation:
    """Keeps the memory of a storage alive, and counts it."""

    def __init__(self, host):
        self.host, self.nbytes = host, host.nbytes()
        memory.allocated += self.nbytes
        memory.peak = max(memory.peak, memory.allocated)

    def __del__(self, memory=memory):
        memory.allocated -= self.nbytes


def on_host(tensor: Tensor) -> Tensor:
    """Return the same memory as a CPU tensor."""
    allocation = getattr(tensor.untyped_storage(), "allocation", None)
    storage = torch.UntypedStorage() if allocation is None else allocation.host
    empty = torch.empty(0, dtype=tensor.dtype, device="cpu")
    return empty.set_(storage, tensor.storage_offset(), tensor.shape, tensor.stride())


def device_storage(host: torch.UntypedStorage) -> torch.UntypedStorage:
    make = torch._C._construct_storage_from_data_pointer
    storage = make(host.data_ptr(), torch.device(NAME, 0), host.nbytes())
    storage.allocation = _Allocation(host)
    return storage


def _on_device(host: Tensor, into: Tensor | None = None) -> Tensor:
    if rules.kind == "mps" and host.dtype in (torch.float64, torch.complex128):
        reject("MPS has no float64", TypeError)
    into = torch._C._acc.create_empty_tensor((0,), host.dtype) if into is None else into
    place = device_storage(host.untyped_storage()), host.storage_offset(), host.shape, host.stride()
    torch.ops.aten.set_.source_Storage_storage_offset.redispatch(CPU_KEY, into, *place)
    return into


@cache
def _describe(op, name: str) -> SimpleNamespace:
    tags = {tag.name for tag in op.tags}
    arguments = op._schema.arguments
    return SimpleNamespace(
        names=[x.name for x in arguments],
        written={x.name for x in arguments if x.is_write},
        is_tensor=[str(x.type) == "Tensor" for x in arguments],
        is_random="nondeterministic_seeded" in tags,
        takes_cpu_scalar="pointwise" in tags or TAKES_CPU_SCALAR.fullmatch(name),
        is_missing=op._name in rules.missing and name not in MPS_FALLS_BACK,
        synchronizes=SYNCHRONIZES.fullmatch(name),
        needs_floats=rules.kind == "cuda" and PRODUCTS.fullmatch(name),
    )


def _tensors(value: object) -> list[Tensor]:
    values = value if isinstance(value, (list, tuple)) else [value]
    return [each for each in values if isinstance(each, Tensor)]


def _check_devices(about, name: str, given: dict) -> None:
    for argument, value in given.items():
        for tensor in _tensors(value):
            if argument == "indices" and INDEXING.fullmatch(name):
                if tensor.is_cpu or tensor.dtype == torch.bool:
                    stream.synchronize()
            elif tensor.is_cpu and name == "_foreach_copy_":
                stream.synchronize()
            elif tensor.is_cpu and argument != "scalars":
                may = about.takes_cpu_scalar or argument in ("lr", "values")
                if tensor.ndim or argument in about.written or not may:
                    reject(f"mixed devices: `{argument}` of {name} is on the CPU")


def _are_alike(given: dict) -> bool:
    """Tell whether one kernel can walk through lists of tensors: one dtype, no gaps, the same strides."""
    lists = [_tensors(v) for k, v in given.items() if isinstance(v, list) and k != "state_steps"]
    rows = list(zip(*filter(None, lists), strict=False))

    def walk(x):
        return x.shape, [step for step, size in zip(x.stride(), x.shape, strict=True) if size > 1]

    return all(
        x.dtype == rows[0][0].dtype
        and walk(x) == walk(row[0])
        and (x.is_contiguous() or is_dense(x))
        for row in rows
        for x in row
    )


def _check(about, name: str, given: dict) -> None:
    if about.is_missing:
        reject(f"{rules.kind} has no kernel for {name}", NotImplementedError)
    _check_devices(about, name, given)
    if determinism.is_rejected(name, given):  # as MPS too, where most variants of a plug-in run
        reject(f"{name} does not have a deterministic implementation")
    if about.needs_floats and not (given["self"].is_floating_point() or given["self"].is_complex()):
        reject(f"CUDA has no {name} of integers")
    if name.startswith(("_fused_sgd", "_fused_adam")) and not _are_alike(given):
        reject(f"{name} needs tensors of one dtype and layout")
    if name == "_foreach_copy_":  # pytorch#173531; mixed sources take the slow path
        into, source = ({x.dtype for x in given[key]} for key in ("self", "src"))
        if len(into) > len(source) == 1:
            reject("CUDA's _foreach_copy_ writes all destinations in the dtype of the first")
    if given.get("generator") is not None and given["generator"]._cdata not in generators:
        reject(f"{name} got a CPU generator")
    if about.synchronizes and given.get("output_size") is None:
        stream.synchronize()


@contextmanager
def _own_random_numbers():
    before = torch.get_rng_state()
    torch.set_rng_state(default_generator.get_state())
    try:
        yield
    finally:
        default_generator.set_state(torch.get_rng_state())
        torch.set_rng_state(before)


def _down(value, pairs: dict):
    if isinstance(value, Tensor):
        if value.is_cpu:
            return value
        host = on_host(value)
        pairs[id(host)] = host, value
        return host
    if isinstance(value, (list, tuple)):
        return [_down(each, pairs) for each in value]
    return torch.device("cpu") if isinstance(value, torch.device) else value


def _up(value, pairs: dict):
    if isinstance(value, (list, tuple)):
        return type(value)(_up(each, pairs) for each in value)
    if not isinstance(value, Tensor):
        return value
    if id(value) not in pairs:
        return _on_device(value)
    old = pairs[id(value)][1]
    is_resized = (old.shape, old.stride()) != (value.shape, value.stride())
    return _on_device(value, old) if is_resized else old


def _kernel(op, name: str, *args, **kwargs):
    about, pairs = _describe(op, name), {}
    _check(about, name, dict(zip(about.names, args, strict=False)) | kwargs)
    stream.advance(block=True)
    kinds = zip(about.is_tensor, args, strict=False)
    if any(is_tensor and isinstance(x, (int, float)) for is_tensor, x in kinds):
        op = op.overloadpacket  # a number in a tensor's place needs another overload
    kwargs = {key: _down(value, pairs) for key, value in kwargs.items()}
    with _own_random_numbers() if about.is_random else nullcontext():
        return _up(op(*_down(args, pairs), **kwargs), pairs)


def _copy(source: Tensor, target: Tensor, non_blocking: bool = False) -> Tensor:
    into, values = (x.data if x.is_cpu else on_host(x) for x in (target, source))
    if target.is_cpu and non_blocking:
        into.fill_(torch.nan if into.is_floating_point() else 127)  # for whoever reads too early
        stream.enqueue(lambda: stream.downloads.append((into, values.clone())))
        return target
    if (target.is_cpu or source.is_cpu) and not non_blocking and source.numel():
        stream.synchronize()
    stream.advance(block=True)
    into.copy_(values)
    return target


def _to_copy(tensor: Tensor, *, non_blocking: bool = False, **kwargs) -> Tensor:
    """As torch's, which would pin the memory of a non-blocking download; the device has no allocator for that."""
    is_same = kwargs.get("memory_format") in (None, torch.preserve_format)
    options = {"dtype": kwargs.get("dtype"), "device": kwargs.get("device")}
    form = torch.preserve_format if is_same else kwargs["memory_format"]
    return _copy(tensor, torch.empty_like(tensor, **options, memory_format=form), non_blocking)


def _operators():
    """Yield torch's own table of operators: name, and the backends that have a kernel."""
    path = Path(torchgen.__file__).parent / "packaged/ATen/native/native_functions.yaml"
    entries = yaml.load(path.read_bytes(), yaml.CSafeLoader)
    table = {entry["func"].partition("(")[0]: entry for entry in entries}
    for name, entry in table.items():
        delegate = table.get(entry.get("structured_delegate"), {})
        keys = ", ".join([*entry.get("dispatch", ()), *delegate.get("dispatch", ())])
        generated = {"CPU", "CUDA"} if "ufunc_inner_loop" in entry | delegate else set()
        yield name, set(keys.split(", ")) | generated


def _autocast(name: str, *args):
    dtype = torch.float32 if name.endswith("loss") else torch.get_autocast_dtype(NAME)
    cast = (torch.float32, torch.float16, torch.bfloat16)
    with torch.autocast(NAME, enabled=False):
        args = [x.to(dtype) if isinstance(x, Tensor) and x.dtype in cast else x for x in args]
        return getattr(torch.ops.aten, name).default(*args)


def register(kind: str) -> None:
    """Register the kernels, with the rules of ``cuda`` or ``mps``."""
    rules.kind = kind
    aten, rest = torch.library.Library("aten", "IMPL"), torch.library.Library("_", "IMPL")
    rules.libraries += [aten, rest]  # kernels last as long as these objects
    for full, backends in _operators():
        name, _, overload = full.partition(".")
        if name == "_fused_sdp_choice" or not ("CPU" in backends or NOT_DECOMPOSED.fullmatch(name)):
            continue
        op = getattr(getattr(torch.ops.aten, name), overload or "default")
        if not any(key.startswith((kind.upper(), "Composite")) for key in backends):
            rules.missing.add(op._name)
        is_view = VIEWS.fullmatch(name)
        kernel = partial(op.redispatch, CPU_KEY) if is_view else partial(_kernel, op, name)
        aten.impl(op, kernel, "PrivateUse1")
    aten.impl("_copy_from", _copy, "PrivateUse1")
    aten.impl("_to_copy", _to_copy, "PrivateUse1")
    # As with CUDA and MPS, `module.to` keeps the objects of parameters, and replaces those of buffers.
    for key in ("PrivateUse1", "AutogradPrivateUse1"):
        aten.impl("_has_compatible_shallow_copy_type", lambda *_: True, key)
    rest.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
    for name in ("linear", "conv2d", "matmul", "mm", "cross_entropy_loss"):
        aten.impl(name, partial(_autocast, name), "AutocastPrivateUse1")
