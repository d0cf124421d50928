"""Numbers that are computed for several batches at a time are those of a generator that is asked batch by batch."""

from __future__ import annotations

import pytest
import torch

from lightning_sgd.sampling.draw_numbers import DrawNumbers


@pytest.mark.parametrize("stratified", [True, False])
def test_numbers_and_states_are_those_of_single_batches(stratified):
    ours, generator = DrawNumbers(50, seed=3), torch.Generator().manual_seed(3)
    for num, mix in [(7, 0.3)] * 70 + [(9, 0.3), (9, 1.0), (9, 0.0), (9000, 0.5), (7, 0.3)]:
        numbers = torch.rand(num, generator=generator, dtype=torch.float64)
        if stratified:
            order = torch.randperm(num, generator=generator)
            numbers = ((numbers + torch.arange(num)) / num)[order]
        indices, positions, rest = map(torch.from_numpy, ours.take(num, stratified, mix))
        is_uniform = numbers < mix
        assert torch.equal(indices[is_uniform], (numbers[is_uniform] / mix * 50).long())
        assert torch.equal(positions, torch.arange(num)[~is_uniform])
        assert torch.equal(rest, numbers[~is_uniform] - mix)
        assert torch.equal(ours.get_state(), generator.get_state())


def test_a_restored_state_discards_what_was_computed_ahead():
    ours = DrawNumbers(50, seed=3)
    ours.take(7, True, 0.3)
    state, expected = ours.get_state(), ours.take(7, True, 0.3)[2]
    ours.set_state(state)
    assert ours.take(7, True, 0.3)[2].tolist() == expected.tolist()
