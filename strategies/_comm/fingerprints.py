"""Short hashes, by which ranks compare weights and layouts without exchanging them."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from lightning_sgd._tensors.devices import to_host

ROW_WORDS = 1021
"""Row length of a checksum, in 32-bit words. Odd, so that flipping every sign bit changes the sum."""


def fingerprint(tensors: Iterable[Tensor]) -> int:
    """Hash all bits of some tensors, on any devices, to 63 bits.

    Example:
        >>> fingerprint([torch.zeros(2)]) == fingerprint([torch.zeros(2)])
        True
        >>> fingerprint([torch.zeros(2)]) == fingerprint([-torch.zeros(2)])
        False
    """
    digest = hashlib.sha256()
    for tensor in tensors:
        # NumPy has no bfloat16, so bytes are compared; −0 and 0, or two kinds of NaN, are then different.
        is_dense = tensor.layout == torch.strided and not wrapped(tensor)
        dense = tensor.detach().cpu() if is_dense else torch.tensor(checksum(tensor))
        digest.update(_as_bytes(dense).numpy().data)
    return _to_int(digest.digest())


def checksum(tensor: Tensor) -> int:
    """Hash a tensor to 63 bits on its own device, at memory bandwidth.

    Only the row and column sums of its 32-bit words reach the CPU. Unlike :func:`fingerprint`, this detects accidental
    differences only.

    Example:
        >>> checksum(torch.ones(5000)) == checksum(-torch.ones(5000))
        False
    """
    return fingerprint(_word_sums(tensor))


def checksums(tensors: Sequence[Tensor]) -> list[int]:
    """Return the :func:`checksum` of each tensor, with one synchronization per device.

    Example:
        >>> checksums([torch.ones(5000), torch.ones(3)]) == [checksum(torch.ones(5000)), checksum(torch.ones(3))]
        True
    """
    sums = [torch.cat([part.view(torch.uint8) for part in _word_sums(x)]) for x in tensors]
    return [fingerprint([each]) for each in to_host(sums)]


def wrapped(tensor: Any) -> list[Tensor]:
    """Return the tensors that a subclass wraps, as ``DTensor`` and those of torchao do."""
    names = tensor.__tensor_flatten__()[0] if hasattr(tensor, "__tensor_flatten__") else ()
    return [x for name in names if isinstance(x := getattr(tensor, name), Tensor)]


def _as_bytes(tensor: Tensor) -> Tensor:
    dense = tensor.detach().resolve_conj().resolve_neg().contiguous()
    # Not `flatten`, which keeps the stride of a single element.
    return dense.as_strided((dense.numel(),), (1,)).view(torch.uint8)


def _word_sums(tensor: Tensor) -> list[Tensor]:
    if inner := wrapped(tensor):
        return [part.to(tensor.device) for x in inner for part in _word_sums(x)]
    if tensor.layout != torch.strided:
        coo = tensor.detach().to_sparse_coo().coalesce()
        return [*_word_sums(coo.indices()), *_word_sums(coo.values())]
    content = _as_bytes(tensor)
    size = len(content) - len(content) % (4 * ROW_WORDS)
    if not size:
        return [content]
    aligned = content.clone() if content.storage_offset() % 4 else content
    words = aligned[:size].view(torch.int32).view(-1, ROW_WORDS)
    return [*(words.sum(dim, dtype=torch.int32) for dim in (0, 1)), content[size:]]


def weights_fingerprint(module: torch.nn.Module) -> int:
    """Hash all bits of the trainable parameters, and the checksums of the frozen ones."""
    params = module.parameters()
    return fingerprint(p if p.requires_grad else torch.tensor(checksum(p)) for p in params)


def layout(named: Iterable[tuple[str, Tensor]]) -> int:
    """Hash names, shapes, types and order of some tensors to 63 bits.

    Example:
        >>> layout([("weight", torch.ones(2))]) == layout([("weight", torch.zeros(2))])
        True
        >>> layout([("weight", torch.ones(2))]) == layout([("weight", torch.ones(2, 1))])
        False
    """
    text = ";".join(f"{name} {tuple(x.shape)} {x.dtype}" for name, x in named)
    return short_hash(text.encode())


def short_hash(content: bytes) -> int:
    """Hash bytes to 63 bits of SHA-256."""
    # Not `hash`, which Python salts anew in every process.
    return _to_int(hashlib.sha256(content).digest())


def _to_int(digest: bytes) -> int:
    # 63 bits: the numbers are exchanged as int64.
    return int.from_bytes(digest[:8], "big") >> 1
