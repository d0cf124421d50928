"""Products with the tangent kernel against the whole Jacobian, for many layers and both ways to differentiate."""

from __future__ import annotations

import copy
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts

from lightning_sgd import TangentKernelOperator

NUM = 6


def inputs(*shape):
    return torch.randn(NUM, *shape, generator=torch.Generator().manual_seed(0))


def dense(module, x, scales=None):
    """The kernel from the Jacobian, by one backward pass for each output."""
    module = module.eval().double()
    params = [p for p in module.parameters() if p.requires_grad]
    outputs = module(x.double()).flatten()
    rows = []
    for output in outputs:
        parts = torch.autograd.grad(output, params, retain_graph=True, materialize_grads=True)
        rows.append(torch.cat([part.flatten() for part in parts]))
    jacobian = torch.stack(rows)
    if scales is not None:
        pairs = zip(params, scales, strict=True)
        jacobian = (
            jacobian * torch.cat([scale * torch.ones(p.numel()) for p, scale in pairs]).sqrt()
        )
    return jacobian @ jacobian.T / len(x)


class Squared(torch.autograd.Function):
    """Knows nothing of `torch.func`, as many functions of users."""

    @staticmethod
    def forward(ctx, x):
        ctx.save_for_backward(x)
        return x**2

    @staticmethod
    def backward(ctx, gradient):
        (x,) = ctx.saved_tensors
        return 2 * x * gradient


class Square(nn.Module):
    def forward(self, x):
        return Squared.apply(x)


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.cells = nn.LSTM(3, 4, batch_first=True)

    def forward(self, x):
        return self.cells(x)[0][:, -1]


class Tied(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Linear(4, 4), nn.Linear(4, 4)
        self.second.weight = self.first.weight

    def forward(self, x):
        return self.second(self.first(x).tanh())


NETWORKS = {
    "mlp": (lambda: nn.Sequential(nn.Linear(4, 5), nn.GELU(), nn.Linear(5, 3)), (4,)),
    "cnn": (
        lambda: nn.Sequential(
            nn.Conv2d(2, 3, 3),
            nn.BatchNorm2d(3),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Flatten(),
            nn.Dropout(),
        ),
        (2, 6, 6),
    ),
    "attention": (
        lambda: nn.TransformerEncoderLayer(
            4, 2, dim_feedforward=5, batch_first=True, activation="gelu"
        ),
        (3, 4),
    ),
    "recurrent": (Recurrent, (5, 3)),
    "tied": (Tied, (4,)),
    "custom function": (lambda: nn.Sequential(nn.Linear(4, 3), Square()), (4,)),
}


@pytest.mark.parametrize("batch_size", [NUM, 4])
@pytest.mark.parametrize("name", NETWORKS)
def test_a_product_is_that_with_the_whole_jacobian(name, batch_size):
    make, shape = NETWORKS[name]
    torch.manual_seed(0)
    module, x = make(), inputs(*shape)
    kernel = TangentKernelOperator(module, x, batch_size=batch_size)
    vector = torch.randn(kernel.shape[0], dtype=torch.float64)
    found = [kernel @ vector, kernel @ vector]
    expected = dense(module, x) @ vector
    for each in found:
        torch.testing.assert_close(
            each, expected, rtol=1e-5, atol=1e-6 * float(expected.abs().max())
        )


def test_the_module_is_left_as_it_is():
    torch.manual_seed(0)
    module = nn.Sequential(
        nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Dropout(), nn.Linear(5, 2)
    ).train()
    before = {name: value.clone() for name, value in module.state_dict().items()}
    state = torch.get_rng_state()
    kernel = TangentKernelOperator(module, inputs(4))
    kernel @ torch.ones(kernel.shape[0])
    assert all(torch.equal(value, before[name]) for name, value in module.state_dict().items())
    assert all(part.training for part in module.modules())
    assert all(p.grad is None and p.requires_grad for p in module.parameters())
    assert torch.equal(torch.get_rng_state(), state)


def test_frozen_parameters_are_no_part_and_scales_are_step_sizes():
    torch.manual_seed(0)
    module, x = nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 2)), inputs(4)
    module[0].bias.requires_grad_(False)
    scales = {"0.weight": 0.5, "2.bias": torch.tensor([0.0, 3.0])}
    kernel = TangentKernelOperator(module, x, scales=scales)
    vector = torch.randn(kernel.shape[0], dtype=torch.float64)
    expected = dense(module, x, [0.5, 1.0, scales["2.bias"]]) @ vector
    torch.testing.assert_close(kernel @ vector, expected, rtol=1e-5, atol=1e-6)


def test_half_precision_is_computed_in_float32():
    torch.manual_seed(0)
    module, x = nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Linear(5, 2)), inputs(4)
    module.bfloat16()
    kernel = TangentKernelOperator(module, x.bfloat16())
    vector = torch.randn(kernel.shape[0])
    assert module[0].weight.dtype == torch.bfloat16
    expected = dense(module, x.bfloat16()) @ vector.double()
    torch.testing.assert_close((kernel @ vector).double(), expected, rtol=1e-5, atol=1e-5)


def test_memory_is_known_before_the_first_product():
    wide = nn.Sequential(nn.Linear(4, 1000), nn.Tanh(), nn.Linear(1000, 2))
    x = torch.randn(512, 4)
    whole, half = (TangentKernelOperator(wide, x, batch_size=size).num_bytes for size in (512, 256))
    # The hidden layer in float32, and twice the parameters; a single batch keeps a second graph.
    assert half - 2 * 4 * 7002 == pytest.approx(4 * 256 * 1000, rel=0.05)
    assert 2 * half < whole < 12 * half


@pytest.mark.parametrize(
    ("module", "message"),
    [
        (nn.Sequential(nn.Linear(4, 2), nn.Flatten(0)), "`module` to be one that returns a row"),
        (nn.LSTM(4, 2), "`module` to be one that returns a row"),
        (nn.Linear(4, 2).requires_grad_(False), "`module` to be one with trained parameters"),
    ],
)
def test_other_modules_are_refused(module, message):
    with pytest.raises(ValueError, match=message):
        TangentKernelOperator(module, inputs(4))


def test_other_vectors_and_scales_are_refused():
    with pytest.raises(ValueError, match=r"`scales` to be by names of parameters, got \['wight'\]"):
        TangentKernelOperator(nn.Linear(4, 2), inputs(4), scales={"wight": 2.0})
    kernel = TangentKernelOperator(nn.Linear(4, 2), inputs(4))
    with pytest.raises(ValueError, match=r"`vector` to be of shape \(12,\), got \(6, 2\)"):
        kernel @ torch.ones(6, 2)


@pytest.mark.parametrize("recurrent", [False, True])
def test_cudnn_keeps_its_flags_and_is_off_for_recurrent_layers_only(
    monkeypatch, request, recurrent
):
    cudnn, seen = torch.backends.cudnn, set()
    monkeypatch.setattr(cudnn, "deterministic", True)
    request.addfinalizer(partial(setattr, cudnn.conv, "fp32_precision", cudnn.conv.fp32_precision))
    cudnn.conv.fp32_precision = "ieee"

    def forward(module, x):
        seen.add((cudnn.enabled, cudnn.deterministic, cudnn.conv.fp32_precision))
        return module(x)[0] if recurrent else module(x)

    module = nn.RNN(3, 1, batch_first=True) if recurrent else nn.Linear(3, 1)
    TangentKernelOperator(module, inputs(1, 3), forward) @ torch.ones(NUM)
    assert seen == {(not recurrent, True, "ieee")}
    assert cudnn.enabled


SAVE_PRODUCTS = partial(create_selective_checkpoint_contexts, [torch.ops.aten.addmm.default])
CHECKPOINTS = {
    "plain": partial(checkpoint, use_reentrant=False),
    "reentrant": partial(checkpoint, use_reentrant=True),
    "selective": partial(checkpoint, use_reentrant=False, context_fn=SAVE_PRODUCTS),
}


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("batch_size", [NUM, 4])
@pytest.mark.parametrize("kind", CHECKPOINTS)
def test_checkpointing_changes_no_product_and_stays_on_for_training(kind, batch_size, dtype):
    def forward(net, x):
        return CHECKPOINTS[kind](net[1:], net[0](x))

    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 3)).to(dtype)
    x, vector = inputs(4).to(dtype), torch.randn(3 * NUM, dtype=torch.float64)
    kernel = TangentKernelOperator(net, x, forward, batch_size)
    expected = dense(copy.deepcopy(net), x) @ vector
    for _ in range(2):
        torch.testing.assert_close(kernel @ vector, expected, rtol=1e-5, atol=1e-5)
    calls = []
    net[1].register_forward_pre_hook(lambda *_: calls.append(1))
    forward(net, x).sum().backward()
    assert len(calls) == 2


@pytest.mark.parametrize("batch_size", [NUM, 4])
def test_a_reentrant_checkpoint_of_the_data_is_untrained_as_in_torch(batch_size):
    def forward(net, x):
        return net[1](CHECKPOINTS["reentrant"](net[0], x))

    net = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
    x, vector = inputs(4), torch.ones(NUM, dtype=torch.float64)
    found = TangentKernelOperator(net, x, forward, batch_size) @ vector
    net[0].requires_grad_(False)
    torch.testing.assert_close(found, dense(net, x) @ vector, rtol=1e-5, atol=1e-5)
