"""What accelerators need: chunk sizes, copies with few synchronizations, and their random generators."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

from lightning_sgd._system.memory import available_bytes

CHUNK = 2**24
"""Elements at a time on an accelerator: little of its memory, and enough to hide the launch of a kernel."""

CPU_CHUNK = 2**18
"""Elements at a time on a CPU, whose cache holds them."""


def block_size(like: Tensor, num_rows: int, on_cpu: int) -> int:
    """Return how many columns to process at a time: on an accelerator a power of two, at least 64.

    Args:
        on_cpu: Columns per block on a CPU.

    Example:
        >>> block_size(torch.empty(0), 8, 1024), block_size(torch.empty(0, device="meta"), 8, 1024)
        (1024, 2097152)
    """
    return on_cpu if like.is_cpu else 1 << (max(64, CHUNK // num_rows).bit_length() - 1)


def chunks(*tensors: Tensor) -> Iterator[tuple[Tensor, ...]]:
    """Yield views of the same rows of equally long tensors, so that the temporaries of an operation stay small.

    Example:
        >>> [len(a) for a, b in chunks(torch.empty(600, 1024), torch.empty(600))]
        [256, 256, 88]
    """
    first = tensors[0]
    limit = CPU_CHUNK if first.is_cpu else CHUNK
    if first.numel() <= limit:
        return iter([tensors] if first.numel() else [])
    num_rows = max(1, limit * len(first) // first.numel())
    return zip(*(tensor.split(num_rows) for tensor in tensors), strict=True)


def foreach_copy_(into: Sequence[Tensor], source: Sequence[Tensor]) -> None:
    """Copy lists of any dtypes. CUDA's kernel may write all in the dtype of the first (pytorch#173531)."""
    groups = defaultdict(list)
    for out, values in zip(into, source, strict=True):
        groups[out.dtype, values.dtype].append((out, values))
    for pairs in groups.values():
        torch._foreach_copy_([out for out, _ in pairs], [values for _, values in pairs])


def upload(tensor: Tensor, device: torch.device) -> Tensor:
    """Copy a tensor to a device, without waiting for the device where that is safe.

    CUDA stages unpinned memory before the call returns. MPS may read it after it was freed (pytorch#189690).
    """
    return tensor.to(device, non_blocking=device.type == "cuda" and tensor.is_cpu)


class Download:
    """A copy of a tensor to the CPU. On CUDA, the host continues until it needs the result."""

    def __init__(self, tensor: Tensor) -> None:
        is_queued = tensor.device.type == "cuda"
        self._copy = tensor.to("cpu", non_blocking=is_queued)
        self._event = None
        if is_queued:
            self._event = torch.get_device_module(tensor.device).Event()
            self._event.record()

    def wait(self) -> Tensor:
        """Return the copy; at once if the host has waited for the device since."""
        if self._event is not None and not self._event.query():
            self._event.synchronize()
        return self._copy


def free_bytes(device: torch.device) -> int | None:
    """Return the memory that this process can still take on a device; ``None`` where that is not known."""
    if device.type == "cuda":
        # What the allocator of torch holds unused is free, too.
        unused = torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
        return torch.cuda.mem_get_info(device)[0] + unused
    return available_bytes() if device.type == "cpu" else None


def spare_bytes(device: torch.device) -> int | None:
    """Return :func:`free_bytes`, on CUDA as of the peak so far: the next step needs its activations again."""
    free = free_bytes(device)
    if free is None or device.type != "cuda":
        return free
    return free - (torch.cuda.max_memory_allocated(device) - torch.cuda.memory_allocated(device))


def to_host(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Copy small dense tensors of any dtypes to the CPU, detached, with one synchronization per device."""
    found = [tensor.detach() for tensor in tensors]
    by_device = defaultdict(list)
    for index, tensor in enumerate(found):
        if not tensor.is_cpu:
            by_device[tensor.device].append(index)
    for indices in by_device.values():
        contents = [copy_as_bytes(found[index]) for index in indices]
        parts = torch.cat(contents).cpu().split([len(each) for each in contents])
        for index, part in zip(indices, parts, strict=True):
            # A clone is aligned for any dtype.
            found[index] = part.clone().view(found[index].dtype).view(found[index].shape)
    return found


def copy_as_bytes(tensor: Tensor) -> Tensor:
    """Return a flat ``uint8`` copy of a tensor."""
    # Not `contiguous`, which keeps the stride of a single element.
    return tensor.clone(memory_format=torch.contiguous_format).flatten().view(torch.uint8)


def with_generator(devices: Iterable[torch.device]) -> list[torch.device]:
    """Select the accelerators whose default generator torch can save and restore."""
    return [each for each in devices if hasattr(getattr(torch, each.type, None), "get_rng_state")]


@contextmanager
def torch_generators_kept(devices: Iterable[torch.device]) -> Iterator[None]:
    """Restore the default generators of the CPU and of these devices afterwards; no other device is initialized."""
    own = torch.get_rng_state()
    states = {
        each: torch.get_device_module(each).get_rng_state(each) for each in with_generator(devices)
    }
    try:
        yield
    finally:
        torch.set_rng_state(own)
        for device, state in states.items():
            torch.get_device_module(device).set_rng_state(state, device)


def seed_torch(seed: int, devices: Iterable[torch.device]) -> None:
    """Seed the default generators of the CPU and of these devices; ``torch.manual_seed`` seeds all devices."""
    torch.default_generator.manual_seed(seed)
    for device in with_generator(devices):
        state = torch.Generator(device).manual_seed(seed).get_state()
        torch.get_device_module(device).set_rng_state(state, device)


def sample_about(tensor: Tensor, size: int) -> Tensor:
    """Return about ``size`` evenly spaced elements, the same ones in any memory format; they may be a view."""
    # An odd stride does not stay in one column of a usual matrix. Checkpoints depend on it.
    stride = tensor.numel() // size | 1
    part = tensor.detach().flatten()[::stride]
    return part if tensor.is_contiguous() else part.clone()  # frees the flattened copy


def lower_median(values: Tensor, dim: int) -> Tensor:
    """Compute the values of ``nanmedian`` along a dimension, which CUDA rejects in deterministic mode.

    Args:
        values: Floating-point numbers of any shape.
        dim: The dimension to remove.

    Example:
        >>> lower_median(torch.tensor([[4.0, 1.0, torch.nan], [torch.inf, 2.0, 3.0]]), dim=1)
        tensor([1., 3.])
    """
    num_values = (~values.isnan()).sum(dim, keepdim=True)
    middle = (num_values - 1).clamp(min=0) // 2
    ascending = values.sort(dim).values  # NaN comes last
    return ascending.gather(dim, middle).squeeze(dim)
