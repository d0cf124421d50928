"""Every optimizer stays at the minimum of a convex quadratic while its steps and gradients underflow."""

from __future__ import annotations

import pytest
import torch
from support.settings import SETTINGS

import lightning_sgd
from lightning_sgd.catalogue import plugins

pytestmark = [
    pytest.mark.filterwarnings("ignore:.fused=True. has no effect for some"),
]

SHORT_MEMORY = {
    "MaSS": {"lr": 0.5, "alpha": 0.5, "kappa_tilde": 1.5},
    "MLBFGS": {"lr": 0.5, "momentum": 0.3, "beta": 0.5, "curvature_every_n_steps": 1},
    "NovoGrad": {"lr": 0.02, "betas": (0.5, 0.5)},
    "SignProx": {"lr": 0.02, "momentum": 0.3, "strength": 1e-3},  # a penalty moves the minimum
    "TRAdam": {"lr": 0.03, "betas": (0.5, 0.5), "weight_decay": 0.0},
    "TRSGD": {"lr": 1.0, "momentum": 0.1, "weight_decay": 0.0},
}
"""Settings with which states decay through the range of float32 in hundreds of steps, not thousands."""

VARIANTS = {
    "MaSS": [{"weight_decay": 1e-3, "decoupled_weight_decay": True}],
    "MLBFGS": [
        {"history_dtype": "float16"},
        {"history_dtype": "bfloat16"},
        {"history_dtype": "float64", "max_norm_ratio": None},
        {"curvature_scale": "auto"},
        {"curvature_scale": "auto", "history_dtype": "float16", "pair_momentum": 0.3},
        {"direction_norm": "graft", "damping": 0.0},
        {"direction_norm": "unit", "lr": 0.02},
        {"variant": "reference", "lr": 0.02},
    ],
    "NovoGrad": [
        {"variant": "apex", "grad_averaging": True},
        {"variant": "openseq2seq"},
        {"amsgrad": True, "lr": 0.2, "eps": 0.0},
    ],
    "SignProx": [
        {"clamp_at_zero": True},
        {"regularizer": "elastic_net", "l2_strength": 1e-3},
        {"regularizer": "group"},
        {"regularizer": "nonnegative"},
        {"regularizer": "box"},
    ],
    "TRAdam": [{"amsgrad": True, "inner_lr_decay": "none"}],
    "TRSGD": [{"reset_momentum": True, "inner_lr_decay": "none"}],
}

CURVATURES = torch.tensor([1.0, 0.4, 0.2])
# Near 0 the error underflows, near 0.3 it stalls at the rounding error, and from the minimum all gradients are zero.
STARTS_AND_MINIMA = [(0.5, 0.0), (0.8, 0.3), (0.0, 0.0)]


def assert_stays_converged(make, dtype, **settings):
    params = [
        torch.full((3,), start, dtype=dtype).requires_grad_() for start, _ in STARTS_AND_MINIMA
    ]
    minima = torch.tensor(STARTS_AND_MINIMA)[:, 1:]
    optimizer = make([{"params": [param]} for param in params], **settings)
    for step in range(250):
        errors = torch.stack(params).detach() - minima
        # Methods that normalize their steps circle the minimum at a distance of about the learning rate.
        assert step < 60 or errors.abs().max() < 0.06, f"step {step}: {errors}"
        for param, error in zip(params, errors, strict=True):
            param.grad = (CURVATURES * error).to(dtype)
        optimizer.step()
    for state in optimizer.state.values():
        assert all(value.isfinite().all() for value in state.values() if torch.is_tensor(value))


@pytest.mark.matrix
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16], ids=str)
def test_every_implementation_stays_converged(make, plugin, implementation, dtype):
    assert_stays_converged(make, dtype, **SHORT_MEMORY[plugin.name])


@pytest.mark.filterwarnings("ignore:`strength` has no effect")  # with constraints
@pytest.mark.parametrize(
    ("name", "variant"),
    [
        (plugin.name, variant)
        for plugin in plugins("optimizer")
        for variant in VARIANTS[plugin.name]
    ],
    ids=str,
)
def test_every_variant_stays_converged(name, variant):
    settings = SETTINGS[name] | SHORT_MEMORY[name] | variant
    assert_stays_converged(getattr(lightning_sgd, name), torch.float32, **settings)


def test_zero_gradients_leave_float16_parameters_alone(make, implementation):
    # LoRA's A matrices start with zero gradients. In float16, an `eps` of 1e-8 is zero and its inverse infinite.
    param = torch.zeros(3, dtype=torch.float16, requires_grad=True)
    param.grad = torch.zeros_like(param)
    make([param]).step()
    assert not param.any()
