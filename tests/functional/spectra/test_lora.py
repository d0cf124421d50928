"""LoRA updates and Hugging Face layers, against dense SVDs and peft's own merged weights."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from support.pretrained import tiny_gpt2
from torch import nn
from torch.nn.utils import parametrize

from lightning_sgd import WeightRank
from lightning_sgd.functional.spectra.lora import pair_factors, product_core
from lightning_sgd.functional.spectra.weight_matrices import find_weight_matrices, without_frozen


def assert_same_spectrum(core, dense):
    ours, expected = (
        np.linalg.svd(each.detach().double().flatten(1).numpy(), compute_uv=False)
        for each in (core, dense)
    )
    padded = np.pad(ours, (0, len(expected) - len(ours)))
    np.testing.assert_allclose(padded, expected, atol=1e-5 * expected[0])


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64])
@pytest.mark.parametrize("rank", [1, 4, 10, 20])
def test_the_core_has_the_singular_values_of_the_product(rank, dtype):
    torch.manual_seed(0)
    b, a = torch.randn(12, rank, dtype=dtype), torch.randn(rank, 9, dtype=dtype)
    assert_same_spectrum(product_core(b, a), b.double() @ a.double())
    assert not product_core(0 * b, a).any()
    b[-1, -1] = torch.nan
    assert product_core(b, a).isnan().any()


@pytest.mark.parametrize(
    ("shapes", "expected"),
    [
        ({"lora_a.weight": (2, 9), "lora_b.weight": (7, 2)}, [((7, 9), 2)]),
        ({"lora_A": (9, 2), "lora_B": (2, 9)}, [((9, 9), 2)]),  # x @ A @ B
        ({"lora_A.weight": (20, 9), "lora_B.weight": (9, 20)}, [((9, 9), 20)]),
        ({"lora_A.x": (2, 9), "lora_B.x": (9, 2), "lora_E.x": (2, 1)}, []),  # AdaLoRA
        ({"lora_A.weight": (4, 9), "lora_B.weight": (9, 2)}, []),  # grouped
        ({"lora_A.weight": (4, 9)}, []),
    ],
)
def test_factors_are_paired_by_name_and_shape(shapes, expected):
    assert [(pair.shape, pair.rank) for pair in pair_factors(shapes)] == expected


def test_updates_are_those_that_peft_merges():
    import peft

    torch.manual_seed(0)
    layers = {"linear": nn.Linear(9, 12), "conv": nn.Conv2d(3, 8, 3), "table": nn.Embedding(20, 8)}
    config = peft.LoraConfig(
        r=3, lora_alpha=7, target_modules=list(layers), init_lora_weights=False
    )
    net = peft.inject_adapter_in_model(config, nn.ModuleDict(layers))
    found = without_frozen(find_weight_matrices(net, lora_updates=True))
    for matrix, layer in zip(found, net.values(), strict=True):
        assert matrix.max_rank == 3
        assert_same_spectrum(matrix.read_compact(), layer.get_delta_weight("default"))
        assert_same_spectrum(matrix.read(), layer.get_delta_weight("default"))
    values = WeightRank(["hard_rank"], include_frozen=False)(net)
    assert values == {"hard_rank": 3} | {f"hard_rank/{matrix.name}": 3 for matrix in found}
    (factor,) = find_weight_matrices(net, include=["linear.lora_A*"], min_side=1, lora_updates=True)
    assert factor.shape == (3, 9)


def test_a_parametrization_leaves_its_base_frozen():
    class LoRA(nn.Module):
        def __init__(self):
            super().__init__()
            self.lora_A, self.lora_B = (
                nn.Parameter(torch.ones(2, 8)),
                nn.Parameter(torch.ones(9, 2)),
            )

        def forward(self, weight):
            return weight + self.lora_B @ self.lora_A

    layer = nn.Linear(8, 9).requires_grad_(False)
    parametrize.register_parametrization(layer, "weight", LoRA())
    (update,) = without_frozen(find_weight_matrices(layer, lora_updates=True))
    assert torch.equal(update.read(), torch.full((9, 8), 2.0))


def test_rows_of_conv1d_are_outputs_and_tied_weights_count_once():
    model = tiny_gpt2(lora_rank=None)
    found = find_weight_matrices(model, include=["*"])
    assert len(found) == sum(param.ndim == 2 for param in model.parameters())
    for matrix in find_weight_matrices(model):
        torch.testing.assert_close(matrix.module(torch.eye(matrix.shape[1])), matrix.read().T)
