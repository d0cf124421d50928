"""The span of a layer's inputs, against dense algebra and torch's own convolutions."""

from __future__ import annotations

import math

import numpy as np
import pytest
import scipy.linalg
import torch
from torch import nn

from lightning_sgd.functional.spectra import input_span
from lightning_sgd.functional.spectra.input_span import (
    InputGram,
    decompose_weight,
    has_input_span,
    input_span_projector,
)

CONVOLUTIONS = {
    "plain": (nn.Conv2d, (4, 6, 3), {}),
    "stride and padding": (nn.Conv2d, (4, 6, 3), {"stride": 2, "padding": (1, 2)}),
    "dilation": (nn.Conv2d, (4, 6, (3, 2)), {"dilation": (1, 2), "padding": 1}),
    "groups": (nn.Conv2d, (4, 6, 3), {"groups": 2, "stride": (1, 2)}),
    "depthwise": (nn.Conv2d, (4, 8, 3), {"groups": 4}),
    "reflect": (nn.Conv2d, (4, 6, 3), {"padding": 2, "padding_mode": "reflect"}),
    "replicate": (nn.Conv2d, (4, 6, 3), {"padding": 1, "padding_mode": "replicate"}),
    "circular": (nn.Conv2d, (4, 6, 3), {"padding": 1, "padding_mode": "circular"}),
    "same, of even size": (nn.Conv2d, (4, 6, 4), {"padding": "same"}),
    "same and circular": (nn.Conv2d, (4, 6, 4), {"padding": "same", "padding_mode": "circular"}),
    "valid": (nn.Conv2d, (4, 6, 3), {"padding": "valid"}),
    "one dimension": (nn.Conv1d, (4, 6, 3), {"padding": 1, "dilation": 2}),
    "three dimensions": (nn.Conv3d, (4, 6, 2), {"padding": 1, "groups": 2}),
}


# torch says that it copies the input to pad it unevenly.
pytestmark = pytest.mark.filterwarnings("ignore:Using padding='same' with even kernel:UserWarning")


def conv_patch_gram(x, conv):
    total = InputGram(conv, x.device)
    total.add(x)
    return total.gram


def images(conv, num=5):
    shape = (7, 6, 5)[: len(conv.kernel_size)]
    generator = torch.Generator().manual_seed(0)
    return torch.randn(num, 4, *shape, generator=generator, dtype=torch.float64)


def patches(kind, arguments, settings, x):
    """The patches as torch sees them: the outputs for filters that pick out one number each."""
    channels, _, kernel = arguments
    groups = settings.get("groups", 1)
    size = kind(*arguments, **settings).weight[0].numel()
    picking = kind(channels, groups * size, kernel, bias=False, **settings).double()
    with torch.no_grad():
        picking.weight.copy_(torch.eye(size).repeat(groups, 1).view_as(picking.weight))
        outputs = picking(x).flatten(2)  # (samples, groups · size, positions)
    return outputs.unflatten(1, (groups, size)).permute(1, 0, 3, 2).flatten(1, 2)


@pytest.mark.parametrize("name", CONVOLUTIONS)
def test_gram_matrix_of_patches(name, monkeypatch):
    kind, arguments, settings = CONVOLUTIONS[name]
    conv = kind(*arguments, **settings).double()
    x = images(conv)
    rows = patches(kind, arguments, settings, x)
    torch.testing.assert_close(conv_patch_gram(x, conv), rows.mT @ rows)
    # Sample by sample, as where memory is short, and without the dimension of the batch.
    monkeypatch.setattr(input_span, "MAX_ELEMENTS", 1)
    total = InputGram(conv, x.device)
    for sample in x:
        total.add(sample)
    torch.testing.assert_close(total.gram, rows.mT @ rows)
    assert total.num_rows == rows.shape[1]


# A group of one channel cannot repeat another.
@pytest.mark.parametrize("name", sorted(CONVOLUTIONS.keys() - {"depthwise"}))
def test_the_orthogonal_part_of_a_convolution_has_no_influence(name):
    kind, arguments, settings = CONVOLUTIONS[name]
    torch.manual_seed(0)
    conv = kind(*arguments, **settings).double()
    x = images(conv, num=1)
    x[:, 1::2] = 2 * x[:, ::2]  # leaves half of the directions
    inside, orthogonal = decompose_weight(
        conv.weight, input_span_projector(conv_patch_gram(x, conv))
    )
    expected = conv(x)
    assert orthogonal.shape == conv.weight.shape
    assert orthogonal.norm() > 0.1
    with torch.no_grad():
        conv.weight.copy_(inside)
    torch.testing.assert_close(conv(x), expected)


def test_projector_of_a_plane_by_hand():
    # The span of (1, 1, 0) and (0, 0, 1).
    x = torch.tensor([[2.0, 2.0, 0.0], [0.0, 0.0, 3.0], [1.0, 1.0, 5.0]], dtype=torch.float64)
    expected = torch.tensor([[0.5, 0.5, 0.0], [0.5, 0.5, 0.0], [0.0, 0.0, 1.0]]).double()
    projector = input_span_projector(x.T @ x)
    torch.testing.assert_close(projector, expected)
    weight = torch.tensor([[1.0, 3.0, 7.0]])
    inside, orthogonal = decompose_weight(weight, projector)
    torch.testing.assert_close(inside, torch.tensor([[2.0, 2.0, 7.0]]).double())
    torch.testing.assert_close(orthogonal, torch.tensor([[-1.0, 1.0, 0.0]]).double())


@pytest.mark.parametrize("rank", [0, 1, 19, 20])
def test_projector_against_scipy(rank):
    numbers = np.random.default_rng(0)
    # Rounded to float32, as activations are: that must not count as further directions.
    x = (numbers.normal(size=(300, rank)) @ numbers.normal(size=(rank, 20))).astype(np.float32)
    basis = scipy.linalg.orth(x.T.astype(np.float64), rcond=1e-6)
    rows = torch.from_numpy(x).double()
    projector = input_span_projector(rows.T @ rows, tol=300 * 2.0**-52)
    assert round(float(projector.trace())) == basis.shape[1] == rank
    np.testing.assert_allclose(projector, basis @ basis.T, atol=1e-6)


def test_projectors_of_a_batch_are_those_of_each_matrix():
    x = torch.randn(3, 8, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    x[1, :, 2] = 0
    x[2] = math.nan
    full, flat, broken = input_span_projector(x.mT @ x)
    torch.testing.assert_close(full, torch.eye(4).double())
    torch.testing.assert_close(flat, torch.diag(torch.tensor([1.0, 1, 0, 1])).double())
    assert broken.isnan().all()


def test_the_threshold_is_relative_to_the_largest_eigenvalue():
    gram = torch.diag(torch.tensor([100.0, 1.0, 0.01], dtype=torch.float64))
    for tol, rank in ((None, 3), (1e-3, 2), (0.1, 1)):
        assert round(float(input_span_projector(gram, tol).trace())) == rank


def test_linear_layers_take_all_leading_dimensions():
    layer, x = nn.Linear(3, 2), torch.randn(2, 5, 3, generator=torch.Generator().manual_seed(0))
    total = InputGram(layer, x.device)
    total.add(x)
    total.add(x[0, 0])
    rows = torch.cat([x.flatten(0, 1), x[0, :1]]).double()
    assert total.num_rows == 11
    torch.testing.assert_close(total.gram, (rows.T @ rows)[None])


def test_layers_with_a_span():
    assert not has_input_span(nn.MultiheadAttention(2, 1).out_proj), "it is never called"
    assert all(map(has_input_span, (nn.Linear(2, 2), nn.Conv1d(2, 2, 1))))
    others = nn.ConvTranspose2d(2, 2, 1), nn.Embedding(2, 2), nn.BatchNorm1d(2)
    assert not any(map(has_input_span, others))
