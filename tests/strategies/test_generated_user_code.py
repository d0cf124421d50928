"""The strategies follow generated modules as DDP or a plain loop does."""

from functools import partial
from unittest import mock

import pytest
from support.user_code import LIKE_LOOP, generate
from support.user_code.judge import REJECTED, RIGHT, WRONG, judge

from lightning_sgd.strategies._averaging.rounds import Rounds
from lightning_sgd.strategies._core import rank_checkpoints

pytestmark = pytest.mark.ranks

HINT = 'Print a program with `make fuzz-strategies FUZZ="--show SEED"`.'

RARE = {
    495: "a clamp right after a round leads to the weights that the validation has seen",
    861: "a large clamp in a validation changes each rank's own weights unevenly",
    30166: "the last step is undone, and the next gradients are accumulated at noisy weights",
    30149: "rounding makes one parameter equal in a load that leaves the others different",
}


def test_every_program_is_right_unless_its_optimizer_shares_updates(tmp_path, is_full_matrix):
    # The first 48 have every strategy, event and option of the first 98.
    verdicts = judge([*range(98 if is_full_matrix else 48), *RARE], tmp_path)
    others = {seed: each for seed, each in verdicts.items() if each[0] != RIGHT}
    assert all(each[0] == REJECTED for each in others.values()), (others, HINT)
    assert all("TakingTurns" in reason for _, reason in others.values()), (others, HINT)
    assert 0 < len(others) <= 0.05 * len(verdicts)


def rolls_back_diloco(program):
    return program.name == "DiLoCo" and any(each.action == "spike" for each in program.events)


def edits_the_file(program):
    return program.name in LIKE_LOOP and (program.second, program.edited) == ("file", "state_dict")


@pytest.mark.parametrize(
    ("fault", "is_exposed"),
    [
        pytest.param((Rounds, "restart", lambda *_: None), rolls_back_diloco, id="stale origin"),
        pytest.param((rank_checkpoints, "is_unedited", bool), edits_the_file, id="ignored edit"),
    ],
)
def test_the_judge_finds_a_planted_fault(tmp_path, fault, is_exposed):
    programs = [each for each in map(generate, range(200)) if not each.shares_updates]
    seeds = [each.seed for each in programs if is_exposed(each)][:2]
    verdicts = judge(seeds, tmp_path, partial(mock.patch.object, *fault))
    assert [outcome for outcome, _ in verdicts.values()] == [WRONG, WRONG]
