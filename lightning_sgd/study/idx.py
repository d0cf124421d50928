"""Read images and labels from IDX files, the format of MNIST and Fashion-MNIST."""

from __future__ import annotations

import gzip
import math
import struct
import zlib
from pathlib import Path
from typing import Literal

import torch
from torch import Tensor

from lightning_sgd._inputs.validation import InputError

DEBIAN_FOLDER = "/usr/share/datasets/fashion-mnist"
REMEDY = (
    "Install Debian's or Ubuntu's package dataset-fashion-mnist, or download the four files from "
    "https://github.com/zalandoresearch/fashion-mnist "
    "and name their folder, with `--data` on the command line."
)
Split = Literal["train", "t10k"]


def find_files(folder: str | Path, split: Split) -> list[Path]:
    """Return the image file and the label file of a split; each may be gzipped."""
    folder = Path(folder).expanduser()
    if not folder.is_dir():
        raise InputError(f"The Fashion-MNIST folder '{folder}' does not exist. {REMEDY}")
    files = []
    for name in (f"{split}-images-idx3-ubyte", f"{split}-labels-idx1-ubyte"):
        found = [path for path in (folder / name, folder / f"{name}.gz") if path.is_file()]
        if not found:
            raise InputError(f"The folder '{folder}' has no {name} or {name}.gz. {REMEDY}")
        files.append(found[0])
    return files


def read_split(folder: str | Path, split: Split) -> tuple[Tensor, Tensor]:
    """Return uint8 images of shape (n, height, width) and int64 labels of shape (n,)."""
    image_file, label_file = find_files(folder, split)
    images, labels = _read(image_file, num_dims=3), _read(label_file, num_dims=1)
    if len(images) != len(labels):
        raise InputError(
            f"'{image_file}' has {len(images)} images, but '{label_file}' has {len(labels)} labels. {REMEDY}"
        )
    return images, labels.long()


def _read(path: Path, num_dims: int) -> Tensor:
    try:
        data = path.read_bytes()
        # By content: browsers decompress downloads without renaming them.
        if data.startswith(b"\x1f\x8b"):
            data = gzip.decompress(data)
    except (OSError, EOFError, zlib.error) as error:
        raise InputError(f"Cannot read '{path}' ({error}). {REMEDY}") from error
    header = 4 + 4 * num_dims
    if len(data) <= header or data[:4] != bytes([0, 0, 8, num_dims]):
        raise InputError(
            f"Expected '{path}' to be an IDX file of bytes in {num_dims} dimensions, but it starts with "
            f"{data[:4]!r}. {REMEDY}"
        )
    shape = struct.unpack(f">{num_dims}I", data[4:header])
    if len(data) - header != math.prod(shape):
        raise InputError(
            f"Expected {math.prod(shape)} values in '{path}', got {len(data) - header}. {REMEDY}"
        )
    return torch.frombuffer(bytearray(data), dtype=torch.uint8, offset=header).view(shape)
