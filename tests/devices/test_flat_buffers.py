"""The strategies' buffers hold models of mixed dtypes."""

import torch
from support.devices import DEVICE

from lightning_sgd.functional.distributed.flat_buffers import FlatBuffers


def test_tensors_of_mixed_dtypes_are_unpacked_in_their_own():
    dtypes = torch.bfloat16, torch.float32, torch.float16
    flat = FlatBuffers([torch.zeros(2, dtype=dtype, device=DEVICE) for dtype in dtypes])
    flat.buffers[0].copy_(torch.arange(-2, 6))
    flat.unpack()
    assert [x.tolist() for x in flat.tensors] == [[0, 1], [2, 3], [4, 5]]
