"""Write the weights of a checkpoint as a safetensors file."""

from __future__ import annotations

from collections.abc import Mapping
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, NoReturn

import torch
from torch import Tensor

from lightning_sgd._inputs.validation import InputError, Words, expect
from lightning_sgd._system.files import atomic_path

if TYPE_CHECKING:
    from pathlib import Path

SUFFIX = ".safetensors"


def expect_safetensors() -> None:
    """Raise unless the library is installed."""
    remedy = "Run `pip install safetensors`, or export to a name such as model.ckpt."
    is_installed = find_spec("safetensors") is not None
    expect(is_installed, "safetensors", f"installed for a {SUFFIX} file", Words("none"), remedy)


def write_safetensors(state_dict: Mapping[str, Any], file: Path) -> None:
    """Write a state dictionary atomically. Raises an ``OSError`` if the file cannot be written."""
    from safetensors import SafetensorError
    from safetensors.torch import save_file

    tensors = _without_sharing(state_dict)
    with atomic_path(file) as part:
        # The library makes its file private, which would lock out the user that serves the model.
        part.touch()
        mode = part.stat().st_mode
        try:
            save_file(tensors, part, metadata={"format": "pt"})
        except KeyError as error:  # from the library's table of dtypes
            _reject(f"the dtype {error}")
        except SafetensorError as error:
            raise OSError(str(error)) from error
        part.chmod(mode)


def _without_sharing(state_dict: Mapping[str, Any]) -> dict[str, Tensor]:
    """Copy tied weights, which the format cannot share, so that ``load_state_dict`` finds every name."""
    tensors = {}
    storages = set()
    for name, value in state_dict.items():
        is_dense = isinstance(value, Tensor) and value.layout == torch.strided
        if not is_dense:
            _reject(f"an entry '{name}' that is no dense tensor")
        storage = value.untyped_storage().data_ptr()
        tensors[name] = (value.clone() if storage in storages else value).contiguous()
        storages.add(storage)
    return tensors


def _reject(got: str) -> NoReturn:
    raise InputError(
        f"Expected a `state_dict` that a {SUFFIX} file can hold, got {got}. Export to a name such as model.ckpt."
    )
