"""Load files of ``torch.save`` for readers that report any error as damage."""

from __future__ import annotations

import warnings
from pathlib import Path
from typing import IO, Any

import torch


def load_on_cpu(file: Path | IO[bytes], *, weights_only: bool = True, mmap: bool = False) -> Any:
    """Load a whole file or stream. Warnings, such as torch's about sparse tensors, are shown and never raised."""

    def load() -> Any:
        if not isinstance(file, Path):
            file.seek(0)
        return torch.load(file, map_location="cpu", weights_only=weights_only, mmap=mmap)

    try:
        return load()
    except Warning:
        pass  # leaving the handler frees what has been read
    # Only where a filter has made it an error, since changing the filters affects all threads.
    with warnings.catch_warnings():
        warnings.simplefilter("default")
        return load()
