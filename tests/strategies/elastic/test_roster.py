"""The roles in a quorum, worked out by hand."""

from dataclasses import replace
from itertools import permutations

import pytest

from lightning_sgd.strategies.elastic_local_sgd.events import describe_partition
from lightning_sgd.strategies.elastic_local_sgd.lighthouse import read_members
from lightning_sgd.strategies.elastic_local_sgd.roster import Member, Progress, Roster, Stage


def member(index, step=8, history=1, commits=1, *, name=None, period=4, **fields):
    progress, settings = Progress(step, commits, 4, history), {"period": str(period)}
    defaults = {"action": "round", "has_joined": True}
    return Member(index, name or f"{index}:a", settings, progress, **defaults | fields)


def newcomer(index, **fields):
    return member(
        index, **{"step": 1, "commits": 0, "action": "join", "has_joined": False} | fields
    )


@pytest.mark.parametrize(
    ("quorum", "leader", "waves"),
    [
        ([member(0), member(1), member(10), member(2)], 0, []),
        ([newcomer(0), member(1), member(2)], 1, [{0: 1}]),
        ([member(0, history=2), member(1), member(2)], 1, [{0: 1}]),
        ([member(0), member(1), member(2, history=2, commits=2)], 2, [{0: 2}, {1: 2}]),
        ([*map(newcomer, range(4)), member(4)], 4, [{0: 4}, {1: 4, 2: 0}, {3: 4}]),
        ([member(0), newcomer(1, step=900)], 1, [{0: 1}]),
    ],
    ids=["equal", "newcomer", "fork", "partial commit", "waves", "resumed"],
)
def test_all_find_the_same_leader_and_recoveries(quorum, leader, waves):
    for order in permutations(quorum):
        roster = Roster(order)
        assert [m.replica_id for m in roster.members] == sorted(m.replica_id for m in quorum)
        assert (roster.leader.replica_id, list(roster.recoveries())) == (leader, waves)


def test_a_running_job_rejects_any_number_of_newcomers():
    others = [newcomer(index, period=5, step=900) for index in range(2)]
    roster = Roster([*others, member(2)])
    assert roster.rejected == dict.fromkeys(
        ["0:a", "1:a"], "`period` is 5, but 4 in the other replicas"
    )
    assert list(Roster([*others, newcomer(2)]).rejected) == ["2:a"]


def test_a_running_replica_keeps_its_id():
    roster = Roster([newcomer(0), member(0, name="0:z"), member(1)])
    assert ([m.name for m in roster.members], roster.rivals) == (["0:z", "1:a"], {"0:a": "0:z"})


def test_a_group_is_kept_only_by_exactly_its_members():
    three = [member(index, group="t/3/5", exchange_seconds=5) for index in range(3)]
    assert Roster(three).group("u") == "t/3/5"
    assert Roster(three[:2]).group("u") == "u/2/5"
    assert Roster([*three[:2], member(2)]).group("u") == "u/3/5"
    assert Roster([replace(each, exchange_seconds=2.5) for each in three]).group("u") == "u/3/2.5"


def test_the_timeout_doubles_only_if_nobody_was_lost():
    three = [member(index, exchange_seconds=5.0 + index) for index in range(3)]
    assert Roster(three).exchange_seconds == 7
    three[0] = replace(three[0], timed_out_with=Roster(three).key)
    assert (Roster(three).exchange_seconds, Roster(three[:2]).exchange_seconds) == (14, 6)


def test_only_a_member_of_the_job_can_end_it():
    assert Roster([member(0), member(1, step=6, action="end")]).action == "end"
    assert Roster([member(0), newcomer(1, action="end")]).action == "round"


def test_a_finite_replica_leads_unless_it_lacks_rounds():
    broken = member(0, is_finite=False)
    roster = Roster([broken, member(1)])
    assert (list(roster.recoveries()), roster.contributors) == ([{0: 1}], [1])
    assert Roster([broken, newcomer(1)]).leader == broken


def test_a_copy_has_no_weight_unless_all_are_copies():
    assert Roster([member(0, is_copy=True), member(1)]).contributors == [1]
    assert Roster([member(0, is_copy=True)]).contributors == [0]


@pytest.mark.parametrize(
    ("unreachable", "members"),
    [
        ({0: [1, 2, 3, 4]}, [1, 2, 3, 4]),
        ({1: [0], 2: [0]}, [1, 2, 3, 4]),
        ({0: [2, 3, 4], 1: [2, 3, 4]}, [2, 3, 4]),
        ({3: [4]}, [0, 1, 2, 3]),
        ({0: [9]}, [0, 1, 2, 3, 4]),
    ],
    ids=["outbound", "inbound", "two sides", "one link", "absent"],
)
def test_the_larger_side_of_a_partition_continues(unreachable, members):
    def at(index):
        return f"10.0.0.{index}:1"

    quorum = [
        member(i, store=at(i), unreachable=list(map(at, unreachable.get(i, [])))) for i in range(5)
    ]
    assert [m.replica_id for m in Roster(quorum).members] == members


def test_a_loopback_address_is_named_as_the_cause():
    local, remote = member(0, store="127.0.1.1:1"), member(1, store="10.0.0.2:1")
    roster = Roster([local, replace(remote, unreachable=[local.store])])
    text = describe_partition(local, roster.cut_off[local.name])
    assert "set `address` in replica 0, whose route to the lighthouse is loopback" in text
    assert "firewall" in describe_partition(member(0, store="10.0.0.1:1"), [remote])


def test_a_transfer_runs_in_the_background_only_while_enough_replicas_can_train():
    def ids(roster):
        passes = [(source.replica_id, receiver.replica_id) for source, receiver in roster.passes()]
        return [m.replica_id for m in roster.members], passes, list(roster.recoveries())

    assert ids(Roster([member(0), member(1), newcomer(2)], 2)) == ([0, 1], [(0, 2)], [])
    assert ids(Roster([member(0), newcomer(2)], 2)) == ([0, 2], [], [{1: 0}])
    expected = {
        Stage.FAILED: ([0, 1], [(0, 2)], []),
        Stage.RUNNING: ([0, 1], [], []),
        Stage.OUTDATED: ([0, 1], [(1, 2)], []),
        Stage.COMPLETE: ([0, 1, 2], [], [{2: 1}]),
    }
    for stage, roles in expected.items():
        quorum = [member(0), member(1, transfer="t", stage=stage), newcomer(2, transfer="t")]
        assert ids(Roster(quorum, 2)) == roles


def test_other_clients_of_the_lighthouse_are_ignored():
    ours = vars(member(0)) | {"progress": [8, 1, 4, 1]}
    assert read_members({"members": [None, {"other": 1}, ours]}) == [member(0)]
