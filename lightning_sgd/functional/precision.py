"""Precision that does not depend on what training uses: of sums, and of matrix products."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import torch
from torch import Tensor

MIN_LOSS_SCALE = 2.0**-24
"""Below this loss scale, a gradient of one is zero in float16."""


def accumulation_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the type to add in, at least float32: averages in bfloat16 or float16 would stall at their resolution.

    Example:
        >>> accumulation_dtype(torch.bfloat16), accumulation_dtype(torch.float64)
        (torch.float32, torch.float64)
    """
    return torch.promote_types(dtype, torch.float32)


def has_float64(device: torch.device) -> bool:
    """Return whether a device supports float64; MPS does not."""
    return device.type != "mps"


def widest_dtype(device: torch.device) -> torch.dtype:
    """Return float64 where the device supports it, else float32: for computations that must stay on the device."""
    return torch.float64 if has_float64(device) else torch.float32


def float64_device(device: torch.device) -> torch.device:
    """Return the device itself if it supports float64, else the CPU."""
    return device if has_float64(device) else torch.device("cpu")


def to_float64(tensor: Tensor) -> Tensor:
    """Convert to float64, on :func:`float64_device`."""
    # In two steps, because MPS cannot convert while it copies.
    return tensor.to(float64_device(tensor.device)).double()


@contextmanager
def full_precision() -> Iterator[None]:
    """Multiply float32 matrices in float32, without autocast, TensorFloat-32 or bfloat16, and restore these settings.

    Example:
        >>> x = torch.eye(2)
        >>> with torch.autocast("cpu"), full_precision():
        ...     (x @ x).dtype
        torch.float32
    """
    accelerator = torch.accelerator.current_accelerator()
    with ExitStack() as stack:
        for device_type in {"cpu", accelerator.type if accelerator else "cpu"}:
            stack.enter_context(torch.autocast(device_type, enabled=False))
        stack.enter_context(_ieee_matmul())
        yield


@contextmanager
def _ieee_matmul() -> Iterator[None]:
    mkldnn = torch.backends.mkldnn.matmul  # type: ignore[attr-defined]  # exists at run time only
    backends = (torch.backends.cuda.matmul, mkldnn)
    before = [backend.fp32_precision for backend in backends]
    if {"none", "ieee"}.issuperset(before):  # nothing to change, nothing to restore
        yield
        return
    # torch refuses to multiply when its older and its newer settings contradict each other: change both, or
    # only the newer where the older is already refused.
    older = _older_precision()
    try:
        if older is not None:
            torch.set_float32_matmul_precision("highest")
        for backend in backends:
            backend.fp32_precision = "ieee"
        yield
    finally:
        if older is not None:
            torch.set_float32_matmul_precision(older)
        for backend, precision in zip(backends, before, strict=True):
            backend.fp32_precision = precision


def _older_precision() -> str | None:
    try:
        return torch.get_float32_matmul_precision()
    except RuntimeError:
        return None
