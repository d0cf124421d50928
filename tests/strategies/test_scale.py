"""What one rank asks of the store, and reads of a checkpoint, is the same among 16 and 1,024 ranks.

One process plays the ranks in turn.
"""

from __future__ import annotations

from argparse import Namespace
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from queue import SimpleQueue
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import LightningModule
from lightning.pytorch.plugins import TorchCheckpointIO
from lightning.pytorch.trainer.states import TrainerFn
from support.training import trainer
from support.waiting import HANG_SECONDS

from lightning_sgd._run import checkpoint_checks
from lightning_sgd._run.manifest import Manifest
from lightning_sgd._system.files import Archive
from lightning_sgd.strategies._checkpoints import contents, folders
from lightning_sgd.strategies._checkpoints.contents import KEY, Layout
from lightning_sgd.strategies._checkpoints.files import load_verified
from lightning_sgd.strategies._checkpoints.leaves import Readers
from lightning_sgd.strategies._checkpoints.pieces import make_piece
from lightning_sgd.strategies._checkpoints.placement import in_memory
from lightning_sgd.strategies._comm import failures
from lightning_sgd.strategies._comm.failures import FailureReports, Waiting
from lightning_sgd.strategies._comm.in_flight import all_reduce_on_tree
from lightning_sgd.strategies._comm.roll_call import RollCall
from lightning_sgd.strategies._core.rank_checkpoints import Rank, RankCheckpoints

pytestmark = pytest.mark.filterwarnings("ignore:.*every rank starts from")

SIZES = (16, 1024)
PLACE = "round after step 8"


class Counted:
    """A store that counts its requests, and the bytes of their answers."""

    def __init__(self, store):
        self.store, self.requests, self.bytes = store, 0, 0

    def __getattr__(self, name):
        def request(*args):
            answer = getattr(self.store, name)(*args)
            values = answer if isinstance(answer, list) else [answer]
            self.requests += len(args[0]) if isinstance(args[0], list) else 1  # by key
            self.bytes += sum(len(x) if isinstance(x, bytes) else 8 for x in values)
            return answer

        return request


class Clock:
    """Passes only while a rank sleeps; ``meanwhile`` is what the other ranks do."""

    def __init__(self):
        self.now, self.meanwhile = 0.0, lambda: None

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds
        self.meanwhile()


@pytest.fixture
def clock(monkeypatch):
    monkeypatch.setattr(failures, "time", clock := Clock())
    return clock


def counting(ranks):
    for each in ranks:
        each.store = Counted(each.store)
    return ranks


def assert_constant(small, large, *, num_linear):
    """Compare the costliest ranks, apart from some that work for all; larger numbers have more digits."""
    for cost, factor in (("requests", 1), ("bytes", 1.5)):
        few, many = (sorted(getattr(x.store, cost) for x in ranks) for ranks in (small, large))
        assert many[-1 - num_linear] <= factor * few[-1 - num_linear], cost


def reported(num_ranks, report_of):
    """Return the ranks that wait for a diagnosis, once all have reported; rank 0 is the last."""
    store = dist.HashStore()
    ranks = counting([FailureReports(rank, num_ranks, store) for rank in range(num_ranks)])
    waiting = []
    for each in reversed(ranks):
        if (
            (report := report_of(each.rank))
            and each.publish(report)
            and isinstance(report, Waiting)
        ):
            each.publish = lambda _: True  # that part of `collect` is done
            waiting.append(each)
    return waiting


FAULTS = {
    "Rank 5 raised KeyError: 3.": lambda r: "raised KeyError: 3" if r == 5 else Waiting(PLACE),
    "Rank 5 does not answer": lambda r: None if r == 5 else Waiting(PLACE),
    "Ranks 4, 5, 6, 7, 8, 9, 10, 11 and ": lambda r: None if r > 3 else Waiting(PLACE),
    "more raised OSError: full.": lambda r: "raised OSError: full" if r > 3 else Waiting(PLACE),
    "Rank 4 raised OSError: 4. Rank 5": lambda r: (
        f"raised OSError: {r}" if r > 3 else Waiting(PLACE)
    ),
    f"more: {PLACE}; rank 13: consensus.": lambda r: Waiting("consensus" if r == 13 else PLACE),
}


@pytest.mark.parametrize("expected", FAULTS)
def test_one_rank_reads_the_failure_reports_for_all(clock, expected):
    runs = []
    for num_ranks in SIZES:
        runs.append(waiting := reported(num_ranks, FAULTS[expected]))
        (diagnosis,) = {each.collect(PLACE) for each in waiting}
        assert expected in diagnosis
        assert len(diagnosis) < 300
    assert_constant(*runs, num_linear=1)
    assert max(each.store.requests for each in runs[1]) < 50


def test_a_late_rank_gets_a_diagnosis_that_includes_its_report(clock):
    store = dist.HashStore()
    first, late = (FailureReports(rank, 3, store) for rank in (1, 2))
    assert first.collect(PLACE).startswith("Ranks 0, 2 do not answer")
    assert late.collect(PLACE).startswith("Rank 0 does not answer")


def test_a_rank_that_dies_while_it_reads_for_all_is_replaced(clock, monkeypatch):
    dying, *others = reported(16, FAULTS["Rank 5 does not answer"])
    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(failures, "diagnose", lambda _: exit(1))
        dying.collect(PLACE)
    assert all(each.collect(PLACE).startswith("Rank 5 does not") for each in others)


def test_rank_0_keeps_the_store_until_a_slow_rank_has_the_diagnosis(clock):
    store = dist.HashStore()
    host, slow = (FailureReports(rank, 3, store) for rank in range(2))
    host.publish("raised OSError: full")
    slow.publish(Waiting(PLACE))
    slow.publish, found = lambda _: True, []

    def read():
        if clock.now > 3.5:
            found.append(slow.collect(PLACE))

    clock.meanwhile = read
    host.linger()
    assert found == ["Rank 0 raised OSError: full."]


def roll_calls(num_ranks, store=None):
    store, timeout = store or dist.HashStore(), timedelta(minutes=30)
    return counting([RollCall(rank, num_ranks, store, timeout) for rank in range(num_ranks)])


def wait_for_a_straggler(clock, num_ranks):
    """All but the last two ranks are left in their first pause; the last one comes after ten minutes."""
    *early, measured, straggler = ranks = roll_calls(num_ranks)
    clock.now, clock.meanwhile = 0.0, iter(()).__next__
    for each in early:
        with suppress(StopIteration):
            each.find_absent()
            pytest.fail("did not wait")
    clock.now, clock.meanwhile = 0.0, lambda: clock.now > 600 and straggler.find_absent()
    assert measured.find_absent() == []
    return ranks


def test_a_roll_call_backs_off_and_two_ranks_read_for_all(clock):
    small, large = (wait_for_a_straggler(clock, num_ranks) for num_ranks in SIZES)
    assert_constant(small[1:-1], large[1:-1], num_linear=0)
    assert 600 < large[-2].store.requests < 650  # one per second


def test_all_ranks_learn_who_skipped_the_event(clock):
    runs = []
    for num_ranks in SIZES:
        ranks = roll_calls(num_ranks)
        for each in ranks[::2]:
            each.pass_step()
        assert {tuple(each.find_absent()) for each in ranks[1::2]} == {tuple(range(0, 16, 2))}
        runs.append(ranks)
    assert_constant(*runs, num_linear=1)


def test_a_roll_call_times_out_and_ignores_an_earlier_run(clock):
    store = dist.HashStore()
    assert roll_calls(2, store)[0].find_absent() == [1]
    assert clock.now == pytest.approx(1800)
    first, second = roll_calls(2, store)
    first.pass_step()
    assert second.find_absent() == [0]


# Reports of progress, the agreement on a stop, and the sums of the compensation.


class Mailboxes:
    """One rank's view of a process group, whose messages also carry the number of hops behind them."""

    def __init__(self, index, boxes):
        self.rank, self.size, self.boxes = lambda: index, boxes.__len__, boxes
        self.num_messages = self.num_hops = 0

    def send(self, tensors, peer, tag):
        self.num_messages += 1
        self.box(peer, self.rank(), tag).put((tensors[0].clone(), self.num_hops + 1))
        return SimpleNamespace(wait=lambda: None)

    def recv(self, tensors, peer, tag):
        def wait():
            content, num_hops = self.box(self.rank(), peer, tag).get(timeout=HANG_SECONDS)
            tensors[0].copy_(content)
            self.num_hops = max(self.num_hops, num_hops)

        self.num_messages += 1
        return SimpleNamespace(wait=wait)

    def box(self, receiver, *key):
        return self.boxes[receiver].setdefault(key, SimpleQueue())


@pytest.mark.parametrize(("num_ranks", "num_hops"), [(1, 0), (17, 2), (18, 4), (512, 6)])
def test_an_all_reduce_of_numbers_takes_few_messages_and_hops(num_ranks, num_hops):
    numbers = torch.rand(num_ranks, 4, dtype=torch.float64, generator=torch.Generator())
    expected, boxes = numbers.sum(0), [{} for _ in numbers]
    groups = [Mailboxes(rank, boxes) for rank in range(num_ranks)]
    with ThreadPoolExecutor(num_ranks) as pool:
        list(pool.map(lambda x, group: all_reduce_on_tree(x, torch.add, group, 3), numbers, groups))
    torch.testing.assert_close(numbers[0], expected)
    assert (numbers == numbers[0]).all()
    assert max(group.num_hops for group in groups) == num_hops
    assert max(group.num_messages for group in groups) <= 34
    assert sum(group.num_messages for group in groups) == 4 * (num_ranks - 1)


# Checkpoints.

NUMEL = 1000
TENSOR = 4 * NUMEL


def full(value):
    return torch.full((NUMEL,), float(value))


def part_of(value, name="exp_avg"):
    optimizers = [{"state": {0: {name: full(value)}}, "param_groups": []}]
    return {"state_dict": {"w": full(-value)}, "optimizer_states": optimizers, KEY: {"own": {}}}


def common():
    return {"state_dict": {"w": full(0.5)}, "pytorch-lightning_version": "2.6.0"}


def save_file(path, num_ranks):
    parts = [part_of(rank) for rank in range(num_ranks)]
    torch.save(contents.with_ranks(common(), parts, num_ranks), path)
    return path


def save_folder(path, num_ranks):
    parts = path / f"parts-{'0' * 16}"
    folders.write_part(
        parts / "rank-0", make_piece({**common(), KEY: {"shared": {}}}, part_of(0), None)
    )
    folders.write_part(parts / "rank-5", make_piece(None, part_of(5), None))
    for rank in set(range(num_ranks)) - {0, 5}:  # links, which are quicker to write
        (parts / f"rank-{rank}").symlink_to("rank-5")
    settings = {"num_ranks": num_ranks, "num_parts": num_ranks, "has_optimizer_states": True}
    Manifest(parts=parts.name, **settings, **Layout()._asdict()).write(path)
    return path


def load(path, rank, num_ranks):
    """Return the checkpoint from which a rank resumes, as if the others added nothing to its sums."""
    module = LightningModule()
    module.trainer = trainer(path.parent)
    module.trainer.state.fn = TrainerFn.FITTING
    place = Rank(rank, num_ranks, Layout(), None, module, torch.device("cpu"), TorchCheckpointIO())
    checkpoints = RankCheckpoints(SimpleNamespace(own_keys=()))
    return checkpoints._load(place, path, True, Readers(rank, num_ranks))


@pytest.fixture
def reads(monkeypatch):
    """Sizes of the tensors whose checksums are computed, and the folders of the parts that are opened."""
    found = SimpleNamespace(tensors=[], parts=set())
    crc, is_intact, init = checkpoint_checks._crc, Archive._is_intact, folders.PartReader.__init__

    def in_file(archive, record):
        found.tensors += [record.file_size] * ("/data/" in record.filename)
        return is_intact(archive, record)

    def opened(reader, root, folder):
        found.parts.add(folder.name)
        init(reader, root, folder)

    monkeypatch.setattr(
        checkpoint_checks, "_crc", lambda x: found.tensors.append(x.nbytes()) or crc(x)
    )
    monkeypatch.setattr(Archive, "_is_intact", in_file)
    monkeypatch.setattr(folders.PartReader, "__init__", opened)
    return found


@pytest.mark.parametrize("save", [save_file, save_folder])
@pytest.mark.parametrize("then", SIZES)
def test_a_rank_reads_its_own_part_or_its_share_of_the_replicas(tmp_path, reads, save, then):
    path = save(tmp_path / "a.ckpt", then)
    # Weights and a moment; in another layout, the mean weights, and the moments of its replicas.
    for now, replicas in ((then, {5}), (then // 2, {5, 5 + then // 2}), (2 * then, {5})):
        reads.tensors.clear()
        reads.parts.clear()
        mine = load(path, 5, now)
        assert reads.tensors == [TENSOR] * (1 + len(replicas))
        assert reads.parts == {f"rank-{r}" for r in {0, *replicas} if save is save_folder}
        assert mine["state_dict"]["w"].equal(full(-5 if now == then else 0.5))
        moment = sum(replicas) / len(replicas) if save is save_file else 5
        assert mine["optimizer_states"][0]["state"][0]["exp_avg"].equal(full(moment))


def together(num_ranks, read):
    """Return what ``read(readers)`` gives on each rank, by running all twice: the first time for their sums."""
    sent = [[] for _ in range(num_ranks)]
    for rank, own in enumerate(sent):
        read(Readers(rank, num_ranks, lambda x, own=own: own.append(x.clone()) or x))
    results = []
    for rank in range(num_ranks):
        sums = map(sum, zip(*sent, strict=False))
        results.append(read(Readers(rank, num_ranks, lambda x, sums=sums: x.copy_(next(sums)))))
    return results


@pytest.mark.parametrize("num_ranks", [1, 2, 3, 7])
@pytest.mark.parametrize("first_size", [1, 2], ids=["rank 1 rejected", "complete"])
def test_every_replica_counts_once_in_the_mean(num_ranks, first_size):
    replicas = [part_of(value) for value in (1, 2, 4, 8, 0)]
    replicas[-1]["optimizer_states"][0]["state"].clear()  # has not used that parameter
    parts = replicas[:1] * first_size + [each for each in replicas[1:] for _ in range(2)]
    saved = contents.with_ranks(common(), parts, 10, layout=Layout(2))
    for mean in together(num_ranks, lambda readers: in_memory(contents.mean_model(saved, readers))):
        assert mean["optimizer_states"][0]["state"][0]["exp_avg"].equal(full(15 / 4))


def test_a_nonlinear_state_that_only_one_rank_reads_is_averaged_by_none():
    def read(readers):
        parts = [part_of(1), part_of(2, "max_exp_avg_sq" if readers.rank else "exp_avg")]
        return in_memory(contents.mean_model(contents.with_ranks({}, parts, 2), readers))

    for mean in together(2, read):
        assert mean["optimizer_states"][0]["state"][0]["exp_avg"].equal(full(1))


@pytest.mark.parametrize("used", ["plain", "object", "copy"])
def test_damage_is_found_wherever_it_is_used(tmp_path, used):
    """The damaged tensor has become equal to another one of the file."""
    path, weight = tmp_path / "a.ckpt", full(3)
    holders = {"plain": weight, "object": Namespace(view=weight[:2]), "copy": Copying(weight)}
    content = {
        "zeros": full(0),
        "mine": holders[used],
        "theirs": None if used == "copy" else weight,
    }
    torch.save(content, path)
    path.write_bytes(path.read_bytes().replace(weight.numpy().tobytes(), bytes(TENSOR)))
    with pytest.raises(ValueError, match="a/data/1 is damaged"):
        load_verified(TorchCheckpointIO(), path, False, lambda saved: saved["mine"])


class Copying:
    def __init__(self, tensor):
        self.tensor = tensor

    def __setstate__(self, state):
        self.tensor = state["tensor"].clone()
