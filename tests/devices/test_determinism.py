"""The simulation rejects what torch documents as nondeterministic on CUDA."""

from __future__ import annotations

import re

import pytest
import torch
from support.devices import stream
from torch.nn import functional

pytestmark = pytest.mark.needs("simulated")


def zeros(x, *shape):
    return x.new_zeros(shape, dtype=torch.int64)


CALLS = {
    "AvgPool3d": lambda x: functional.avg_pool3d(x[None], 2),
    "AdaptiveAvgPool2d": lambda x: functional.adaptive_avg_pool2d(x, 3),
    "AdaptiveAvgPool3d": lambda x: functional.adaptive_avg_pool3d(x, 3),
    "AdaptiveMaxPool2d": lambda x: functional.adaptive_max_pool2d(x, 3),
    "FractionalMaxPool2d": lambda x: functional.fractional_max_pool2d(x, 2, 2),
    "FractionalMaxPool3d": lambda x: functional.fractional_max_pool3d(x, 2, 2),
    "MaxUnpool1d": lambda x: functional.max_unpool1d(x[0], zeros(x, 4, 4, 4), 2),
    "MaxUnpool2d": lambda x: functional.max_unpool2d(x, zeros(x, *x.shape), 2),
    "MaxUnpool3d": lambda x: functional.max_unpool3d(x, zeros(x, *x.shape), 2),
    "interpolate": lambda x: functional.interpolate(x[0], 8, mode="linear"),
    "ReflectionPad1d": lambda x: functional.pad(x[0], (1, 1), "reflect"),
    "ReflectionPad2d": lambda x: functional.pad(x, (1,) * 4, "reflect"),
    "ReflectionPad3d": lambda x: functional.pad(x, (1,) * 6, "reflect"),
    "NLLLoss": lambda x: functional.nll_loss(x, zeros(x, 4, 4, 4)),
    "CTCLoss": lambda x: functional.ctc_loss(x[0], zeros(x, 4, 1) + 1, [4] * 4, [1] * 4),
    "EmbeddingBag": lambda x: functional.embedding_bag(zeros(x, 2, 2), x[0, 0], mode="max"),
    "put_": lambda x: x.clone().put_(zeros(x, 1), x.new_ones(1)),
    "histc": lambda x: x.detach().histc(),
    "bincount": lambda x: zeros(x, 4).bincount(x.new_ones(4)),
    "median": lambda x: x.median(0).values,
    "nanmedian": lambda x: x.nanmedian(0).values,
    "grid_sample": lambda x: functional.grid_sample(
        x, x.new_zeros(4, 2, 2, 2), align_corners=False
    ),
    "scatter_reduce": lambda x: x.scatter_reduce(0, zeros(x, *x.shape), x, "prod"),
    "kthvalue": lambda x: x.kthvalue(1).values,
}

ACCEPTED = {"cumsum", "resize_"}
"""The first has a deterministic kernel, and the second raises for quantized tensors, on the CPU too."""


def test_every_documented_operator_has_a_call():
    listed = torch.use_deterministic_algorithms.__doc__.partition("operations will throw")[2]
    names = set(re.findall(r"\* :\w+:`[\w.]+\.(\w+)`", listed))
    assert "median" in names
    assert names - ACCEPTED <= CALLS.keys()


@pytest.mark.needs("cuda")
@pytest.mark.parametrize("name", CALLS)
def test_an_operator_is_rejected_in_deterministic_mode_only(name, device):
    def call():
        result = CALLS[name](torch.ones(4, 4, 4, 4, device=device, requires_grad=True))
        if result.requires_grad:
            result.sum().backward()

    call()
    torch.use_deterministic_algorithms(True)
    with pytest.raises(RuntimeError, match="deterministic implementation"):
        call()
    stream.violations.clear()
