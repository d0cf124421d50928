"""Hashes that ranks compare: every bit, name, shape, type and order counts."""

from __future__ import annotations

import torch

from lightning_sgd.strategies._checkpoints.edits import digests, sources
from lightning_sgd.strategies._comm.fingerprints import checksum, fingerprint, layout, short_hash


def test_the_layout_tells_names_shapes_types_and_order_apart():
    a, b = torch.zeros(2), torch.zeros(3)
    usual = layout([("a", a), ("b", b)])
    others = [
        [("a", a), ("c", b)],
        [("b", b), ("a", a)],
        [("a", a), ("b", b[:, None])],
        [("a", a), ("b", b.double())],
    ]
    assert usual not in [layout(other) for other in others]
    assert 0 <= short_hash(b"x") < 2**63


def test_the_fingerprint_changes_with_any_bit_of_any_tensor():
    tensors = [torch.zeros(3), torch.zeros(2, dtype=torch.bfloat16)]
    usual = fingerprint(tensors)
    assert usual == fingerprint([tensor.clone() for tensor in tensors])
    tensors[1][1] = -0.0
    assert usual != fingerprint(tensors)
    assert 0 <= usual < 2**63


def test_the_checksum_detects_changed_and_reordered_elements():
    weights = torch.randn(9001, generator=torch.Generator().manual_seed(0)).bfloat16()[1:]
    others = [-weights, weights.roll(2)]
    for pair in [0, 2], [0, 2042], [8998, 8999]:  # in one row, in one column, after the last row
        others.append(weights.clone())
        others[-1][pair] = weights[pair[::-1]]
    assert checksum(weights) == checksum(weights.clone())
    assert checksum(weights) not in map(checksum, others)


def test_a_wrapper_subclass_is_hashed_by_its_inner_tensors():
    class Quantized(torch.Tensor):
        """Supports no operator, like those of torchao for a view as bytes."""

        def __new__(cls, scale):
            self = cls._make_wrapper_subclass(cls, (4,))
            self.codes, self.scale = torch.ones(2, dtype=torch.uint8), torch.tensor(scale)
            return self

        def __tensor_flatten__(self):
            return ["codes", "scale"], None

        @classmethod
        def __torch_dispatch__(cls, *_):
            return NotImplemented

    for digest in checksum, lambda x: fingerprint([x]):
        assert digest(Quantized(1.0)) == digest(Quantized(1.0)) != digest(Quantized(2.0))


def test_an_entry_is_edited_only_if_its_values_are():
    a, b = torch.tensor([0.1, 0.2]), torch.tensor([0.3, 0.4]).bfloat16()
    before = digests({"a": a, "b": b})
    assert sources(before, {"a": a.double(), "c": b.float()}) == {"a": "a", "c": "b"}
    assert sources(before, {"b": a, "c": b}) == {"b": "a", "c": "b"}
    assert sources(before, {"a": a.clone(), "b": a}) == {"a": "a", "b": None}
    assert sources(before, {"a": a.half(), "b": b.float() + 1e-6}) == {"a": None, "b": None}
