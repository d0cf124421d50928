"""Ranks that lie inside the exchange: with exchange='gathered' training goes on, and they are named."""

from __future__ import annotations

import time
import warnings
from datetime import timedelta
from itertools import count

import numpy as np
import pytest
import torch
from support.byzantine_training import byzantine, simulate
from support.checkpoint_training import SaveEvery
from support.frozen_checkpoints import Samples
from support.once import once
from support.processes import run_ranks
from support.rank_processes import run_as_torchrun
from support.strategy_training import NUM_BATCHES, Run, flat, loader, sgd
from support.training import Regression, trainer
from support.waiting import HANG_SECONDS, HANG_TIMEOUT, short_timeout

from lightning_sgd._inputs.validation import NoEffectWarning
from lightning_sgd.strategies._comm import connections
from lightning_sgd.strategies._comm.agreed_rows import AgreedRows
from lightning_sgd.strategies._comm.collectives import Purpose

pytestmark = pytest.mark.ranks

NUM_RANKS, LIAR = 4, 3
NUM_ROUNDS = 3
"""With one liar. Each round gets an equal fraction of the timeout."""


def lies(change, ranks=range(LIAR), purpose=Purpose.GRADIENTS, in_round=1):
    """Change what the liar sends to some ranks in one of the rounds: rows first, then digests."""

    def lie(send, header, number):
        if (header.purpose, number) == (purpose, in_round):
            send.update({rank: changed(change, send[rank], rank) for rank in ranks})

    return lie


def changed(change, content, rank):
    return memoryview(change(bytearray(content), rank))


def filled(value):
    """A gradient of this value everywhere."""

    def fill(content, _):
        numbers = torch.frombuffer(content, dtype=torch.float32)
        numbers[:-2] = value  # the last bytes say which parameters have a gradient
        return content

    return fill


def of_its_own(content, rank):
    """Another content for every rank."""
    content[:4] = (1000 + rank).to_bytes(4, "little")
    return content


def silence(send, header, number):
    """Rank 0 gets no gradient."""
    if (header.purpose, number) == (Purpose.GRADIENTS, 1):
        del send[0]


class Sleep:
    """Some messages come late."""

    def __init__(self, seconds, times):
        self.seconds, self.times = seconds, times

    def __call__(self, send, header, number):
        if number == 1 and self.times:
            self.times -= 1
            time.sleep(self.seconds)


class Raw:
    """Other bytes than the protocol knows."""

    def __init__(self, change):
        self.change = change

    def __call__(self, send, header, number):
        """Leave the contents as they are."""


class Replay(Raw):
    """The first message again and again, with its header."""

    def __init__(self):
        super().__init__(self.again)
        self.first = None

    def again(self, *parts):
        self.first = self.first or parts
        return self.first


OTHER_LENGTH, OTHER_BYTES, TWO_TONGUES = (
    "bytes instead of",
    "more or fewer bytes",
    "different gradients",
)

SILENCE = Sleep(None, 1)
"""Outlasts a round; its seconds are set with the timeout."""

DRILLS = {
    "a longer message": (lies(lambda content, _: content + b"\1" * 64), 0, OTHER_LENGTH),
    "a shorter message": (lies(lambda content, _: content[:-64]), 0, OTHER_LENGTH),
    "a wider type": (lies(lambda content, _: content + content), 0, OTHER_LENGTH),
    "more than announced": (Raw(lambda header, row: (header, row + b"\1" * 64)), 1, OTHER_BYTES),
    "less than announced": (Raw(lambda header, row: (header, row[:-8])), None, OTHER_BYTES),
    "old messages": (Replay(), 1, OTHER_BYTES),
    "no number": (lies(filled(torch.nan)), 0, ""),
    "minus infinity": (lies(filled(-torch.inf)), 0, ""),
    "huge numbers": (lies(filled(3e38)), 0, ""),
    "late by 0.25 s": (Sleep(0.25, 3), NUM_BATCHES, ""),
    "silence": (SILENCE, 0, "sent nothing in time"),
    "nothing to one rank": (silence, NUM_BATCHES, OTHER_BYTES),
    "another row to every rank": (lies(of_its_own), 0, TWO_TONGUES),
    "another row to one rank": (lies(of_its_own, [1]), NUM_BATCHES, TWO_TONGUES),
    "other digests to every rank": (lies(of_its_own, in_round=2), None, ""),
    "no digests": (lies(lambda content, _: bytearray(len(content)), in_round=2), None, ""),
    "other weights for every rank": (
        lies(of_its_own, purpose=Purpose.WEIGHTS),
        NUM_BATCHES,
        TWO_TONGUES,
    ),
}
"""What the liar does, in how many steps its gradient counts nevertheless, and what the others say about it."""
TIMING_OUT = {"silence", "less than announced", "nothing to one rank"}
"""Drills in which a rank may wait until its timeout expires."""


def become(liar, patch):
    """Let this process send what a liar sends, and go on when the others talk to it no more."""
    swap, agreed_rows = AgreedRows._swap, AgreedRows.agreed_rows
    transfer = connections._Transfer.__init__

    def lying_swap(self, send, receive, header, number):
        send = dict(send)
        liar(send, header, number)
        swap(self, send, receive, header, number)

    def lying_transfer(self, *args):
        transfer(self, *args)
        if len(self.outgoing) == 2:
            parts = liar.change(*map(bytes, self.outgoing))
            self.outgoing = [memoryview(part) for part in parts]

    def own_rows(self, row, *args):
        rows = agreed_rows(self, row, *args)
        is_alone = len(self.connections.lost) > 1
        return (row.repeat(self.num_ranks, 1), []) if is_alone else rows

    patch.setattr(AgreedRows, "_swap", lying_swap)
    patch.setattr(AgreedRows, "_give_up", lambda *_: None)
    patch.setattr(AgreedRows, "agreed_rows", own_rows)
    if isinstance(liar, Raw):
        patch.setattr(connections._Transfer, "__init__", lying_transfer)


def train(folder, **settings):
    """Weights of this rank after an epoch, what it said, and how long it took."""
    module = Regression(sgd)
    settings = {"exchange": "gathered", "timeout": HANG_TIMEOUT, **settings}
    strategy = byzantine("median", 1, start_method="popen", **settings)
    quiet = trainer(
        folder,
        devices=NUM_RANKS,
        strategy=strategy,
        use_distributed_sampler=False,
        max_epochs=1,
    )
    begin = time.monotonic()
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        quiet.fit(module, loader(NUM_RANKS))
    lines = [str(warning.message) for warning in said if "Rank" in str(warning.message)]
    return flat(module), lines, time.monotonic() - begin


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory):
    """Each drill in the same four processes, one after the other."""
    folder = tmp_path_factory.mktemp("drills")
    round_seconds = short_timeout(2)
    SILENCE.seconds = 1.35 * round_seconds

    def work(rank):
        found = {}
        for name, (liar, *_) in DRILLS.items():
            with pytest.MonkeyPatch.context() as patch:
                if rank == LIAR:
                    become(liar, patch)
                seconds = NUM_ROUNDS * round_seconds if name in TIMING_OUT else HANG_SECONDS
                found[name] = train(folder, timeout=timedelta(seconds=seconds))
        return found

    def drill():
        ranks = run_as_torchrun(work, NUM_RANKS, folder)
        assert [rank.error for rank in ranks] == [""] * NUM_RANKS
        return [rank.result for rank in ranks]

    return once(tmp_path_factory, "gathered_drills", drill)


def median(num_counted):
    """By NumPy, of the honest gradients and, in the first steps, of the liar's."""
    steps = count()

    def combine(rows):
        rows = rows if next(steps) < num_counted else rows[:LIAR]
        return torch.from_numpy(np.median(rows.numpy(), axis=0))

    return combine


@pytest.mark.parametrize("name", DRILLS)
def test_honest_ranks_go_on_together_and_name_the_liar(outcomes, name):
    _, num_counted, why = DRILLS[name]
    weights, said, seconds = zip(*(outcomes[rank][name] for rank in range(LIAR)), strict=True)
    assert all(torch.equal(each, weights[0]) for each in weights)
    ends = [simulate(NUM_RANKS, median(k), epochs=1)[-1] for k in range(NUM_BATCHES + 1)]
    possible = ends if num_counted is None else [ends[num_counted]]
    assert min(float((weights[0] - end).abs().max()) for end in possible) < 1e-5
    assert max(seconds) < HANG_SECONDS / NUM_ROUNDS
    named = [line for lines in said for line in lines if line.startswith(f"Rank {LIAR} on host ")]
    assert not why or any(why in line for line in named)


def test_every_rank_sends_its_row_to_all_and_one_vote(tmp_path):
    """(n − 1)·4d bytes, and as many digests as there are other ranks, to each of them."""
    d, digest = 10_000, 32

    def work(rank):
        ours = AgreedRows(HANG_TIMEOUT, 1)
        rows = ours.gather_rows(torch.full((d,), float(rank)), Purpose.GRADIENTS, 0, 0)
        hashes = ours.gather_hashes(rank + 5, Purpose.WEIGHTS, 0)
        return rows[:, -1].tolist(), hashes, ours.traffic.num_bytes

    others = NUM_RANKS - 1
    for rows, hashes, num_bytes in run_ranks(work, NUM_RANKS, tmp_path):
        assert rows == [0.0, 1.0, 2.0, 3.0]
        assert hashes == [5, 6, 7, 8]
        assert num_bytes == others * (4 * d + 8 + 2 * others * digest)


def test_it_resumes_and_trains_as_in_shards(tmp_path):
    """With a rule that starts from its last result, worker momentum, and buffers of each rank."""

    def run(name, exchange, **settings):
        rule = {"aggregator": "cclip", "num_byzantine": 1, "worker_momentum": 0.9}
        strategy = byzantine(**rule, exchange=exchange)
        settings |= {"ranks": NUM_RANKS, "data": Samples(NUM_RANKS)}
        return Run(tmp_path / name, strategy, Normalised(sgd), **settings).trace

    sharded = run("sharded", "sharded")
    whole = run("whole", "gathered", callbacks=[SaveEvery(tmp_path)])
    for ours, expected in zip(whole, sharded, strict=True):
        torch.testing.assert_close(ours[0], expected[0], rtol=1e-4, atol=1e-6)
    resumed = run("resumed", "gathered", resume=tmp_path / "5.ckpt")
    assert all(torch.equal(a[0], b[0]) for a, b in zip(resumed, whole[5:], strict=True))


class Normalised(Regression):
    """Has buffers that differ from rank to rank."""

    def __init__(self, optimizer):
        super().__init__(optimizer)
        self.net.insert(0, torch.nn.BatchNorm1d(4))


def test_what_has_no_guarantee_is_refused(tmp_path):
    with pytest.raises(ValueError, match="`workers` to be 'rank' with exchange='gathered'"):
        byzantine(exchange="gathered", workers="both")
    with pytest.warns(NoEffectWarning, match="nothing is audited"):
        byzantine(exchange="gathered", audit_every=2)
    with pytest.raises(Exception, match="`num_byzantine` to be less than a third of 3 ranks"):
        Run(tmp_path, byzantine("median", 1, exchange="gathered"), ranks=3)
