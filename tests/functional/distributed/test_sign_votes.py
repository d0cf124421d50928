"""Packed signs and votes, against NumPy and votes counted one by one."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from lightning_sgd.functional.distributed.sign_votes import (
    as_words,
    count_planes,
    counts,
    decide,
    majority_vote,
    pack_signs,
    unpack_signs,
)


def drawn(*shape, seed=0):
    return torch.from_numpy(np.random.default_rng(seed).random(shape) < 0.5)


def test_the_first_sign_is_in_the_lowest_bit():
    signs = torch.tensor([1, 0, 1, 1, 0, 0, 0, 0] + [1] * 8, dtype=torch.bool)
    assert pack_signs(signs).tolist() == [13, 255]


@pytest.mark.parametrize("num_rows", [1, 3])
def test_signs_survive_packing(num_rows):
    for num in (*range(1, 80), 200):
        signs = drawn(num_rows, num, seed=num)
        packed = pack_signs(signs)
        assert packed.dtype == torch.uint8
        assert packed.shape == (num_rows, -(-num // 8))
        assert torch.equal(unpack_signs(packed, num), signs)


def test_other_devices_pack_alike(monkeypatch):
    # Their way needs no copy to the host; here it runs on the CPU.
    class Elsewhere(torch.Tensor):
        device = torch.device("meta")

    signs = drawn(3, 77)
    packed = pack_signs(signs)
    elsewhere = signs.as_subclass(Elsewhere)
    assert torch.equal(pack_signs(elsewhere).as_subclass(torch.Tensor), packed)


@pytest.mark.parametrize("num_votes", [1, 2, 3, 4, 5, 7, 8, 12, 31, 32, 64, 100])
@pytest.mark.oracle
def test_a_majority_is_the_sign_of_the_sum(num_votes):
    signs, ties = drawn(num_votes, 1000, seed=num_votes), drawn(1000, seed=1)
    total = (2 * signs.int() - 1).sum(dim=0)
    expected = torch.where(total == 0, ties, total > 0)
    ours = majority_vote(pack_signs(signs), pack_signs(ties))
    assert torch.equal(unpack_signs(ours, 1000), expected)
    planes = count_planes([list(as_words(pack_signs(signs)))])
    assert torch.equal(counts(planes, 1000), signs.int().sum(dim=0, dtype=torch.int32))
    won, tied = decide(planes, num_votes)
    assert torch.equal(unpack_signs(tied.view(torch.uint8), 1000), total == 0)
    assert torch.equal(unpack_signs(won.view(torch.uint8), 1000), total > 0)


def test_counts_of_several_workers_add_up():
    # Each of four ranks sends the two digits of its count of three votes.
    signs = drawn(4, 3, 640)
    digits = [count_planes([list(as_words(pack_signs(own)))]) for own in signs]
    assert [len(own) for own in digits] == [2] * 4
    planes = count_planes(list(zip(*digits, strict=True)))
    assert torch.equal(counts(planes, 640), signs.int().sum(dim=(0, 1), dtype=torch.int32))


def test_one_voter_moves_a_vote_by_one():
    signs = drawn(7, 4096)
    other = signs.clone()
    other[3] = ~other[3]
    before, after = (unpack_signs(majority_vote(pack_signs(s)), 4096) for s in (signs, other))
    sums = (2 * signs.int() - 1).sum(dim=0)
    assert (sums.abs()[before != after] == 1).all()
    assert (before != after).any()


def test_what_is_not_packed_is_refused():
    signs = drawn(2, 16)
    with pytest.raises(ValueError, match=r"`signs` to be a boolean tensor, got torch\.float32"):
        pack_signs(signs.float())
    with pytest.raises(ValueError, match=r"`votes` to be a uint8 tensor, got torch\.bool"):
        majority_vote(signs)
    with pytest.raises(ValueError, match="`votes` to be of shape"):
        majority_vote(pack_signs(signs[0]))
    with pytest.raises(ValueError, match="`ties` to be packed signs, got None"):
        majority_vote(pack_signs(signs))
    with pytest.raises(ValueError, match="`num` to be between 0 and 16"):
        unpack_signs(pack_signs(signs), 17)
    with pytest.raises(ValueError, match="`signs` to be a boolean tensor, got text"):
        pack_signs("text")
