"""Rows through collates and transfer hooks, against the number that each sample carries in all its elements."""

from __future__ import annotations

import pytest
import torch
from torch.nn import functional
from torch.nn.utils.rnn import pad_sequence

from lightning_sgd._capture.batch_rows import BatchRows, FollowedCollate
from lightning_sgd._capture.transfer import RowFollower

ORDER = torch.tensor([3, 0, 4, 1, 5, 2])
DRAWS = {"distinct": [0, 1, 2, 3, 4, 5], "repeated": [2, 2, 5, 0, 2, 1]}
LENGTHS = [4, 2, 0, 3, 4, 1]


def with_row(x, index, value):
    x[index] = value
    return x


TRANSFORMS = {
    "relu": lambda x: x[ORDER].relu(),
    "tanh": lambda x: (x[ORDER] / 9).tanh().atanh() * 9,
    "pad": lambda x: functional.pad(x[ORDER], (0, 1, 0, 1)),
    "interpolate": lambda x: functional.interpolate(x[ORDER], 8),
    "grayscale": lambda x: x[ORDER].mean(1),
    "flips": lambda x: x.flip(0).flip(-1).roll(1, 2).rot90(1, (2, 3)),
    "channels": lambda x: x[ORDER][:, [2, 1, 0]].repeat(1, 2, 1, 1),
    "cast like another order": lambda x: x[ORDER].type_as(x),
    "noise": lambda x: x[ORDER] + torch.rand_like(x) / 9,
    "statistic of the batch": lambda x: x[ORDER] - x.mean(0) / 99,
    "unbind": lambda x: torch.stack([each.flip(-1) for each in x[ORDER]]),
    "loop": lambda x: torch.stack([x[k] for k in ORDER.tolist()]),
    "top k": lambda x: x[x.sum((1, 2, 3)).topk(2).indices],
    "one left": lambda x: x[1:2].relu(),
    "some rows flipped": lambda x: with_row(y := x[ORDER], ORDER > 2, y[ORDER > 2].flip(-1)),
    "a row replaced": lambda x: with_row(x.clone(), 1, x[3]),
}


def images(draw):
    """A sample that is drawn again is the same tensor."""
    data = [torch.full((3, 4, 4), float(number)) for number in range(6)]
    return [data[number] for number in draw]


def numbers_in(x):
    return x.flatten(1)[:, 0].round().long().tolist()


@pytest.mark.parametrize("name", TRANSFORMS)
def test_rows_are_followed_through_a_hook(name):
    x = torch.stack(images(range(6)))
    with RowFollower(x, BatchRows(6)) as follower:
        result = TRANSFORMS[name](x)
    assert follower.rows_of(result).of_rows(torch.arange(6)).tolist() == numbers_in(result)


@pytest.mark.parametrize("draw", DRAWS)
@pytest.mark.parametrize("name", TRANSFORMS)
def test_rows_are_followed_through_a_collate(name, draw):
    followed = FollowedCollate(lambda x: TRANSFORMS[name](torch.stack(x)))(images(DRAWS[draw]))
    assert followed.rows.is_known
    assert followed.rows.of_rows(torch.tensor(DRAWS[draw])).tolist() == numbers_in(followed.batch)


def by_columns(items):
    padded = torch.full((4, len(items)), -1.0)
    for column, item in enumerate(items):
        padded[: len(item), column] = item
    return padded


@pytest.mark.parametrize("draw", DRAWS)
@pytest.mark.parametrize(
    "join",
    [
        torch.cat,
        lambda items: torch.cat(tensors=items),
        by_columns,
        lambda items: torch.cat(items).relu() * torch.cat([each >= 0 for each in items]),
        lambda items: pad_sequence(items, padding_value=-1),
    ],
)
def test_each_draw_owns_its_elements_even_if_another_shares_them_or_has_none(join, draw):
    for lengths in (LENGTHS, LENGTHS[::-1]):
        data = [torch.full((length,), float(number)) for number, length in enumerate(lengths)]
        followed = FollowedCollate(lambda x: (join(x[::-1]),))([data[k] for k in DRAWS[draw]])
        (batch,), ((_, rows),) = followed.batch, followed.rows.layouts.values()
        samples = followed.rows.of_rows(torch.tensor(DRAWS[draw]))
        assert samples.tolist() == DRAWS[draw][::-1]
        rows = rows.expand(batch.shape)[batch >= 0]
        assert torch.equal(samples[rows].float(), batch[batch >= 0])
        assert rows.bincount(minlength=6).tolist() == [lengths[k] for k in samples]


def test_a_tensor_of_all_samples_does_not_mix_their_rows():
    constant = torch.ones(3, 4, 4)
    items = [(x, constant) for x in images(range(6))]
    followed = FollowedCollate(
        lambda x: torch.cat([*map(torch.stack, zip(*x[::-1], strict=True))], 1)
    )(items)
    assert followed.rows.order == (5, 4, 3, 2, 1, 0)


def test_mixed_rows_stay_mixed_after_a_layout_change():
    def collate(items):
        x = torch.stack(items)
        return (0.3 * x + 0.7 * x[ORDER]).permute(0, 2, 3, 1)

    assert FollowedCollate(collate)(images(range(6))).rows.problem


def test_python_sees_the_pieces_of_a_long_concatenation_and_not_its_elements(monkeypatch):
    def collate(items):
        points = torch.cat(items).float() * torch.cat([each * 2 for each in items])
        return points, torch.stack(
            [torch.cat([each, torch.zeros(9000 - len(each))]) for each in items]
        )

    sizes, tolist = [], torch.Tensor.tolist
    monkeypatch.setattr(torch.Tensor, "tolist", lambda x: sizes.append(x.numel()) or tolist(x))
    rows = FollowedCollate(collate)([torch.rand(8000 + k) for k in range(6)]).rows
    assert rows.layouts[("0",)][1].bincount().tolist() == [8000 + k for k in range(6)]
    assert max(sizes) <= 6
