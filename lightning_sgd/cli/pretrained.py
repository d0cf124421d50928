"""Read safetensors files and the folders that Hugging Face's ``save_pretrained`` writes."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from torch import Tensor

from lightning_sgd._run.manifest import is_distributed
from lightning_sgd.cli.errors import UsageError
from lightning_sgd.cli.settings import missing_file
from lightning_sgd.report.files import ReportError, open_binary, read_text

if TYPE_CHECKING:
    from pathlib import Path

SAFETENSORS = ".safetensors"
INDEX = ".index.json"
PATTERNS = (
    f"model{SAFETENSORS}",
    f"*{SAFETENSORS}{INDEX}",
    f"adapter_model{SAFETENSORS}",
    f"*{SAFETENSORS}",
    f"pytorch_model.bin{INDEX}",
    "pytorch_model.bin",
    "adapter_model.bin",
)
"""Where a folder keeps its weights, in order of preference."""
LFS_POINTER = b"version https://git-lfs"


class SafeTensors(Mapping[str, Tensor]):
    """The tensors of safetensors files, each memory-mapped when it is accessed."""

    def __init__(self, files: Sequence[Path]) -> None:
        self._files: dict[str, Path] = {}
        for file in files:
            with _opened(file) as content:
                self._files |= dict.fromkeys(content.keys(), file)

    def __getitem__(self, name: str) -> Tensor:
        """Read a tensor. The file is mapped anew, so that its pages are released with the tensor."""
        with _opened(self._files[name]) as content:
            tensor: Tensor = content.get_tensor(name)
        return tensor

    def __iter__(self) -> Iterator[str]:
        """Yield the names in the order of the layers: ``h.2`` before ``h.10``."""
        return iter(sorted(self._files, key=_natural_order))

    def __len__(self) -> int:
        """Return the number of tensors."""
        return len(self._files)


def find_weight_files(path: Path) -> list[Path]:
    """Return the files with the weights of a folder or a shard index; any other file is returned as it is."""
    file = _main_file(path) if path.is_dir() else path
    return _shards(file) if file.name.endswith(INDEX) else [file]


def read_adapter_config(weights: Path) -> dict[str, Any]:
    """Return the settings that peft has saved beside an adapter's weights; none for other files."""
    file = weights.with_name("adapter_config.json")
    if not (weights.name.startswith("adapter_model") and file.exists()):
        return {}
    try:
        config = json.loads(read_text(file))
    except (ReportError, ValueError, RecursionError) as error:
        raise UsageError(f"'{file}' cannot be read ({error}): save the adapter again") from error
    if not isinstance(config, dict):
        raise UsageError(f"'{file}' holds no JSON object: save the adapter again")
    return config


def refuse_distributed(path: Path) -> None:
    """Raise a ``UsageError`` that says how to export a distributed checkpoint, if the path is one."""
    if is_distributed(path):
        raise UsageError(
            f"'{path}' is a distributed checkpoint: turn it into a file with `lightning-sgd export FOLDER FILE`"
        )


def _main_file(folder: Path) -> Path:
    refuse_distributed(folder)
    for pattern in PATTERNS:
        found = sorted(file for file in folder.glob(pattern) if not file.name.startswith("."))
        if found and "-of-" in found[0].name:
            raise UsageError(
                f"'{folder}' has shards but no model{SAFETENSORS}{INDEX}: download it, or name one shard"
            )
        if len(found) > 1:
            names = ", ".join(file.name for file in found[:3])
            raise UsageError(f"'{folder}' has several models, such as {names}: name one file")
        if found:
            return found[0]
    others = [*folder.glob("*.ckpt"), *(file.parent for file in folder.glob(f"*/*{SAFETENSORS}"))]
    if others:
        raise UsageError(f"'{folder}' is not a model folder: did you mean '{min(others)}'?")
    raise UsageError(
        f"'{folder}' has no *{SAFETENSORS} or pytorch_model.bin: if it is a distributed checkpoint, convert it with "
        "`python -m lightning.pytorch.utilities.consolidate_checkpoint FOLDER`"
    )


def _shards(index: Path) -> list[Path]:
    remedy = "download or save the model again"
    try:
        content = json.loads(read_text(index))
    except FileNotFoundError:
        raise UsageError(missing_file("shard index", str(index))) from None
    except ReportError as error:
        raise UsageError(str(error)) from error
    except (ValueError, RecursionError) as error:
        raise UsageError(f"'{index}' is not valid JSON ({error}): {remedy}") from error
    weight_map = content.get("weight_map") if isinstance(content, dict) else None
    if not (isinstance(weight_map, dict) and weight_map):
        raise UsageError(f"'{index}' has no `weight_map` from tensor names to files: {remedy}")
    # Links are followed: the Hugging Face cache consists of them.
    present = {file.name for file in index.parent.iterdir()}
    for name in weight_map.values():
        if not (isinstance(name, str) and name in present):
            raise UsageError(
                f"'{index}' lists the shard {name!r}, which is not in its folder: {remedy}"
            )
    return [index.parent / name for name in sorted(set(weight_map.values()))]


@contextmanager
def _opened(file: Path) -> Iterator[Any]:
    try:
        from safetensors import SafetensorError, safe_open
    except ImportError:
        raise UsageError(
            f"reading '{file}' needs safetensors: pip install 'lightning-sgd[huggingface]'"
        ) from None
    try:
        with open_binary(file) as stream:
            if stream.read(len(LFS_POINTER)) == LFS_POINTER:
                raise UsageError(f"'{file}' is a Git LFS pointer: run `git lfs pull`")
        with safe_open(file, framework="pt") as content:
            yield content
    except FileNotFoundError:
        raise UsageError(missing_file("checkpoint", str(file))) from None
    except ReportError as error:
        raise UsageError(str(error)) from error
    except (SafetensorError, OSError, RuntimeError) as error:
        raise UsageError(
            f"'{file}' cannot be read as safetensors ({error}): download or save it again"
        ) from error


def _natural_order(name: str) -> list[str]:
    return [part.zfill(12) if part.isdigit() else part for part in name.split(".")]
