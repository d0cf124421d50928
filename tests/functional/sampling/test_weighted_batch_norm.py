"""Weighted batch normalization, against torch's on a batch whose rows are repeated."""

import pytest
import torch
from torch.nn import functional

from lightning_sgd.functional.sampling.weighted_batch_norm import batch_norm

COUNTS = torch.tensor([3, 1, 1, 2, 5])
SETTINGS = {"momentum": 0.1, "eps": 1e-5}


def operands(shape, dtype=torch.float64):
    torch.manual_seed(0)
    inputs = (7 + torch.randn(shape, dtype=dtype)).requires_grad_()
    weight, bias = (torch.randn(3, dtype=dtype).requires_grad_() for _ in range(2))
    return inputs, weight, bias


def statistics(dtype=torch.float64):
    return torch.zeros(3, dtype=dtype), torch.ones(3, dtype=dtype)


@pytest.mark.parametrize("shape", [(5, 3), (5, 3, 4), (5, 3, 2, 4)])
def test_integer_weights_equal_repeated_rows_up_to_the_second_derivative(shape):
    inputs, weight, bias = leaves = operands(shape)
    ours, torchs = statistics(), statistics()
    outputs = batch_norm(
        inputs, *ours, weight=weight, bias=bias, row_weights=COUNTS / 4, **SETTINGS
    )
    repeated = inputs.repeat_interleave(COUNTS, 0)
    expected = functional.batch_norm(repeated, *torchs, weight, bias, True, **SETTINGS)

    def with_derivatives(values):
        first = torch.autograd.grad(values.sin().sum(), leaves, create_graph=True)
        return values, first, torch.autograd.grad(first[0].square().sum(), leaves)

    found = with_derivatives(outputs.repeat_interleave(COUNTS, 0))
    torch.testing.assert_close(found, with_derivatives(expected))
    torch.testing.assert_close(ours[0], torchs[0])


@pytest.mark.parametrize("shape", [(5, 3), (5, 3, 4)])
def test_equal_weights_give_the_running_variance_of_torch(shape):
    inputs, _, _ = operands(shape)
    ours, torchs = statistics(), statistics()
    batch_norm(inputs, *ours, weight=None, bias=None, row_weights=torch.full((5,), 0.3), **SETTINGS)
    functional.batch_norm(inputs, *torchs, training=True, **SETTINGS)
    torch.testing.assert_close(ours, torchs)


def test_half_precision_neither_overflows_nor_is_saved_in_full():
    _, weight, bias = operands((5, 3, 40), torch.float32)
    inputs = (1000 * torch.randn(5, 3, 40)).half().requires_grad_()
    saved = []
    with torch.autograd.graph.saved_tensors_hooks(lambda x: saved.append(x) or x, lambda x: x):
        outputs = batch_norm(
            inputs, None, None, weight=weight, bias=bias, row_weights=torch.ones(5), **SETTINGS
        )
    torch.testing.assert_close(
        outputs, functional.batch_norm(inputs, None, None, weight, bias, True)
    )
    assert {x.data_ptr() for x in saved if x.shape == inputs.shape} == {inputs.data_ptr()}
