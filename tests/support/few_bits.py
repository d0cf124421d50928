"""int2 and int1 in NumPy, and the package's own packing of blocks to compare with."""

import numpy as np
import torch

from lightning_sgd.functional.distributed.flat_buffers import FlatBuffers
from lightning_sgd.functional.distributed.quantization import FORMATS, in_chunks

_DIGITS = np.arange(64)[:, None] // [1, 4, 16] % 4
HADAMARD = (-1.0) ** (_DIGITS[:, None] == _DIGITS).sum(axis=2) / 8
THRESHOLDS = {"int2": [-1, 0, 1], "int1": [0]}
LEVELS = {"int2": [-1.5, -0.5, 0.5, 1.5], "int1": [-1, 1]}


def rotated(vector):
    """Pad to whole blocks, and rotate."""
    return (np.pad(vector, (0, -len(vector) % 256)).reshape(-1, 64) @ HADAMARD).ravel()


def bfloat16(number):
    fraction, exponent = np.frexp(np.float32(number))
    return float(np.ldexp(np.rint(256 * fraction) / 256, exponent))


def rounded(vector, kind):
    result = []
    for block in vector.reshape(-1, 256):
        rms = bfloat16(np.sqrt(np.mean(block**2)))
        result.append(rms * np.take(LEVELS[kind], np.digitize(block / rms, THRESHOLDS[kind])))
    return np.concatenate(result)


def unbiased(vector, kind):
    """Return the same levels, with the scale at which their projection on each block is that block."""
    result = []
    for block in vector.reshape(-1, 256):
        levels = rounded(block, kind) / bfloat16(np.sqrt(np.mean(block**2)))
        result.append(levels * bfloat16(block @ block / (block @ levels)))
    return np.concatenate(result)


class Exchange:
    """Averages the rows of a matrix, which hold tensors of these sizes, with error feedback there and back."""

    def __init__(self, kind, sizes):
        self.kind, self.errors, self.ends = kind, {}, np.cumsum(sizes)[:-1]

    def send(self, key, vector):
        error = self.errors.get(key, 0)
        sent = unbiased(vector + error / 8, self.kind)
        self.errors[key] = error + vector - sent
        return sent

    def __call__(self, moves):
        if self.kind is None:
            return moves.mean(axis=0)
        means = []
        for index, rows in enumerate(np.split(moves, self.ends, axis=1)):
            sent = [self.send((index, rank), rotated(each)) for rank, each in enumerate(rows)]
            means.append(rotated(self.send(index, np.mean(sent, axis=0)))[: rows.shape[1]])
        return np.concatenate(means)


def pack_blocks(blocks, compression, errors=None):
    """Encode a displacement of shape (m, 256), by default without earlier errors."""
    wire, origin = FORMATS[compression], torch.zeros_like(blocks)
    errors = torch.zeros_like(blocks) if errors is None else errors
    packed = torch.empty(len(blocks), wire.block_bytes, dtype=torch.uint8)
    in_chunks(wire.encode, blocks, origin, errors, packed, is_finite=True)
    return packed


def unpack_blocks(packed, compression):
    blocks = torch.zeros(len(packed), 256)
    in_chunks(FORMATS[compression].apply, packed, blocks, blocks)
    return blocks


def average_(origin, moves, ranks, sizes=None):
    """Add the mean of some displacements to a vector of tensors, with each rank's ``ErrorFeedback``."""
    wire, sizes = ranks[0].wire, sizes or [len(origin)]

    def packed(vector):
        flat = FlatBuffers(vector.split(sizes), alignment=wire.alignment)
        flat.pack()
        return flat

    flat = packed(origin)
    (blocks,) = flat.blocks
    sent = torch.stack(
        [
            each.encode(0, packed(now).blocks[0], blocks, len(ranks), is_finite=True)
            for each, now in zip(ranks, origin + moves, strict=True)
        ]
    )
    means = [each.combine(0, origin.dtype, sent[:, i]) for i, each in enumerate(ranks)]
    in_chunks(wire.apply, torch.cat(means), blocks, blocks)
    flat.unpack()
