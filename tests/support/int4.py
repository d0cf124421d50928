"""The rounding of int4 in NumPy, for loops that stand in for the drift correction."""

import numpy as np
import torch


def int4(vector):
    blocks = []
    for block in np.split(vector.numpy(), range(256, len(vector), 256)):
        scale = np.float32(np.abs(block).max() / 7)
        blocks.append(np.rint(block / (float(scale) or 1)).astype(np.float32) * scale)
    return torch.from_numpy(np.concatenate(blocks)).double()
