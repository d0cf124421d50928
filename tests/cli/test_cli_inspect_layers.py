"""``lightning-sgd inspect`` measures the weight that a layer applies, as the live module computes it."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import save_file
from support.stored_layers import MEASURABLE, UNMEASURABLE
from torch import nn
from torch.nn.utils import parametrizations, parametrize, prune, spectral_norm, weight_norm

from lightning_sgd.cli._applied_weights import AppliedWeights

pytestmark = pytest.mark.filterwarnings("ignore:`torch.nn.utils.weight_norm` is deprecated")


@pytest.fixture
def inspect(command, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")
    torch.manual_seed(0)

    def run(*layers, file="model.ckpt"):
        state = nn.Sequential(*layers).state_dict()
        if file.endswith("ckpt"):
            torch.save({"state_dict": state}, file)
        else:
            save_file(state, file)
        command("inspect", file)
        text = capsys.readouterr().out
        rows = [line.split() for line in text.splitlines() if "×" in line]
        return {name: cells[1:4:2] for name, *cells in rows}, text

    return run


def ranks(weight):
    """Rank and stable rank."""
    sigma = torch.linalg.svdvals(weight.detach().double().flatten(1))
    stable = sigma.square().sum() / sigma[0] ** 2
    return [str(int((sigma > 1e-3 * sigma.norm()).sum())), f"{stable:.1f}"]


def pruned(layer, name="weight"):
    return prune.ln_structured(layer, name, 0.75, n=2, dim=1)


WRAPPERS = {
    "pruned": pruned,
    "pruned twice": lambda x: prune.l1_unstructured(pruned(x), "weight", 0.8),
    "weight norm": parametrizations.weight_norm,
    "weight norm by column": lambda x: parametrizations.weight_norm(x, dim=1),
    "weight norm of the whole": lambda x: parametrizations.weight_norm(x, dim=None),
    "weight norm hook": weight_norm,
    "weight norm hook, last dimension": lambda x: weight_norm(x, dim=x.weight.ndim - 1),
    "weight norm hook of the whole": lambda x: weight_norm(x, dim=None),
    "weight norm hook, pruned": lambda x: pruned(weight_norm(x), "weight_v"),
    "spectral norm": parametrizations.spectral_norm,
    "spectral norm hook": spectral_norm,
    "spectral norm hook, pruned": lambda x: pruned(spectral_norm(x), "weight_orig"),
    "both norms": lambda x: parametrizations.spectral_norm(parametrizations.weight_norm(x)),
}
LAYERS = {
    "linear": lambda: (nn.Linear(24, 16), torch.ones(1, 24)),
    "convolution": lambda: (nn.Conv1d(8, 16, 3), torch.ones(1, 8, 3)),
    "transposed convolution": lambda: (nn.ConvTranspose1d(12, 12, 3), torch.ones(1, 12, 3)),
}


@pytest.mark.parametrize("kind", LAYERS)
@pytest.mark.parametrize("wrap", WRAPPERS.values(), ids=WRAPPERS)
def test_the_rebuilt_weight_is_that_of_the_forward_pass(wrap, kind):
    torch.manual_seed(0)
    layer, inputs = LAYERS[kind]()
    for parameter in wrap(layer).parameters():
        parameter.data *= torch.rand_like(parameter) ** 2  # as training separates the parts
    for mode in [True] * 5 + [False] * 2:  # hooks compute the weight in the forward pass
        layer.train(mode)(inputs)
    weights = AppliedWeights(layer.state_dict()).weights
    assert list(weights) == ["weight"]
    torch.testing.assert_close(weights["weight"].read(), layer.weight.detach())


@pytest.mark.parametrize("file", ["model.ckpt", "model.safetensors"])
def test_the_table_has_one_row_per_layer_with_the_rank_of_its_weight(inspect, file):
    layers = [wrap(nn.Linear(24, 16)) for wrap in [pruned] * 4 + [parametrizations.weight_norm] * 2]
    layers[-2].parametrizations.weight.original0.data[5:] = 0
    layers[-1].parametrizations.weight.original0.data.zero_()
    table, text = inspect(*layers, file=file)
    expected = {f"{index}.weight": ranks(layer.weight) for index, layer in enumerate(layers[:-1])}
    assert table == expected | {"5.weight": ["0", "0.0"]}
    assert [rank for rank, _ in table.values()] == ["6"] * 4 + ["5", "0"]
    assert "Dead: 5.weight (all zeros)." in text


def test_a_shared_layer_is_listed_once_and_pruned_attention_is_split(inspect):
    shared = pruned(nn.Linear(8, 8))
    table, _ = inspect(shared, shared, pruned(nn.MultiheadAttention(8, 2), "in_proj_weight"))
    assert list(table) == [
        "0.weight",
        *(f"2.in_proj_weight.{x}" for x in "qkv"),
        "2.out_proj.weight",
    ]


class Triangular(nn.Module):
    def forward(self, weight):
        return weight.triu(4)


class LowRank(nn.Module):
    def forward(self, left, right):
        return left @ right

    def right_inverse(self, weight):
        return weight[:, :2].clone(), weight[:2].clone()


def parametrized(layer, kind):
    return parametrize.register_parametrization(layer, "weight", kind())


@pytest.mark.parametrize(
    "wrap",
    [
        parametrizations.orthogonal,
        lambda x: parametrized(x, Triangular),
        lambda x: parametrized(x, LowRank),
        lambda x: parametrized(parametrizations.weight_norm(x), Triangular),
        lambda x: parametrizations.spectral_norm(parametrized(x, Triangular)),
    ],
)
def test_other_parametrizations_are_skipped_with_a_note(inspect, wrap):
    table, text = inspect(wrap(nn.Linear(8, 8)), nn.Linear(8, 8))
    assert list(table) == ["1.weight"]
    assert (
        "Parametrized weights skipped: 1. Apply `WeightRank` to the model to measure 0.weight."
        in text
    )
    assert "No measured matrix is dead." in text


def test_an_adapter_that_is_a_parametrization_is_measured(inspect):
    layer = parametrized(nn.Linear(8, 8), nn.Identity)
    adapter = layer.parametrizations.weight[0]
    adapter.lora_A, adapter.lora_B = nn.Parameter(torch.rand(2, 8)), nn.Parameter(torch.rand(8, 2))
    table, _ = inspect(layer)
    assert list(table) == [f"0.parametrizations.weight.{x}" for x in ("0.lora_BA", "original")]


@pytest.mark.parametrize("kind", MEASURABLE)
def test_float8_is_measured_where_a_cast_restores_it(inspect, kind):
    layer, weight = MEASURABLE[kind]()
    assert inspect(layer)[0] == {"0.weight": ranks(weight)}


@pytest.mark.parametrize("kind", UNMEASURABLE)
def test_other_formats_are_skipped_with_their_scales(inspect, kind):
    table, text = inspect(UNMEASURABLE[kind](), nn.Linear(8, 8))
    assert list(table) == ["1.weight"]
    assert "skipped: 1. " in text


def holding(**tensors):
    module = nn.Module()
    for name, tensor in tensors.items():
        module.register_buffer(name, tensor)
    return module


def test_scales_and_masks_are_no_matrices_and_similar_names_are(inspect):
    names = ["w_g", "w_v", "scale_shift_table", "weight_orig"]
    table, text = inspect(
        holding(qweight=torch.ones(4, 8, dtype=torch.int32), scales=torch.rand(4, 8)),
        holding(attn_mask=torch.ones(9, 9).tril(), **{name: torch.rand(8, 8) for name in names}),
        holding(weight=torch.rand(8, 8), mask=torch.eye(8).bool()),
    )
    assert list(table) == [*(f"1.{name}" for name in names), "2.weight"]
    assert "Quantized weights skipped: 1. Dequantize the model to measure 0.qweight." in text
    assert (
        "without their custom mask: 1. If the layer applies it, multiply it into 2.weight." in text
    )


def test_a_file_with_nothing_to_measure_says_why(complaint):
    torch.save(parametrizations.orthogonal(nn.Linear(8, 8)).state_dict(), "model.pt")
    assert "that can be measured. Parametrized weights skipped: 1." in complaint(
        "inspect", "model.pt"
    )
