"""What a hostile rank writes is never run by the others: whatever carries more than numbers is tried with a pickle
that would make a folder."""

from __future__ import annotations

import io
import os
import pickle
import warnings
import zipfile
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from support.processes import run_ranks
from torch.testing._internal.two_tensor import TwoTensor

from lightning_sgd._tensors.distributed import gather_bytes, gather_texts
from lightning_sgd.strategies import LocalSGDStrategy
from lightning_sgd.strategies._checkpoints.gathering import Spool
from lightning_sgd.strategies._comm import checkpoint_parts, objects
from lightning_sgd.strategies._comm.all_to_all import AllToAll
from lightning_sgd.strategies._comm.checkpoint_parts import gather_parts
from lightning_sgd.strategies._comm.collectives import Collectives
from lightning_sgd.strategies._comm.objects import UnreadableError, from_bytes, to_bytes
from lightning_sgd.strategies._weights import agreement

pytestmark = pytest.mark.drill

LIMIT = 2**20


class Bomb:
    """Whoever unpickles it makes a folder."""

    def __init__(self, target):
        self.target = target

    def __reduce__(self):
        return os.mkdir, (str(self.target),)


class Memory:
    """Whoever unpickles it allocates as much as it says."""

    def __reduce__(self):
        return bytearray, (10 * LIMIT,)


def pickled(thing):
    """The bytes that an object collective would send."""
    return torch.frombuffer(bytearray(pickle.dumps(thing)), dtype=torch.uint8)


def zipped(num_bytes):
    """A small archive that unpacks to ``num_bytes``."""
    stream = io.BytesIO()
    with zipfile.ZipFile(stream, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("archive/data.pkl", b"\0" * num_bytes)
    return torch.frombuffer(bytearray(stream.getvalue()), dtype=torch.uint8)


def damaged(thing):
    content = to_bytes(thing).clone()
    content[len(content) // 3 : len(content) // 2] ^= 255
    return content


HOSTILE = {
    "code in the format of torch": lambda target: to_bytes({"state": Bomb(target)}),
    "code in a bare pickle": lambda target: pickled(Bomb(target)),
    "an archive that unpacks to more": lambda target: zipped(2 * LIMIT),
    "a call that fills the memory": lambda target: to_bytes(Memory()),
    "a tensor larger than its content": lambda target: to_bytes([torch.zeros(1).expand(10**9)]),
    "damaged": lambda target: damaged({"w": torch.ones(100)}),
    "nothing": lambda target: torch.empty(0, dtype=torch.uint8),
    "text": lambda target: torch.tensor(list(b"hello"), dtype=torch.uint8),
}


@pytest.mark.parametrize("kind", HOSTILE)
def test_bytes_are_refused(tmp_path, kind):
    with pytest.raises(UnreadableError):
        from_bytes(HOSTILE[kind](tmp_path / "ran"), LIMIT)
    assert not (tmp_path / "ran").exists()


def overreaching():
    """A record of 4 bytes, for which the pickle claims 200: as many of the file would be mapped."""
    stream = io.BytesIO()
    source = zipfile.ZipFile(io.BytesIO(to_bytes(torch.ones(50)).numpy().tobytes()))
    with zipfile.ZipFile(stream, "w") as archive:
        for name in source.namelist():
            archive.writestr(name, source.read(name)[: 4 if name.endswith("data/0") else None])
    return torch.frombuffer(bytearray(stream.getvalue()), dtype=torch.uint8)


def deflated():
    """A valid archive whose mapped bytes would not be the tensor's."""
    stream = io.BytesIO()
    source = zipfile.ZipFile(io.BytesIO(to_bytes(torch.ones(50)).numpy().tobytes()))
    with zipfile.ZipFile(stream, "w", zipfile.ZIP_DEFLATED) as archive:
        for name in source.namelist():
            archive.writestr(name, source.read(name))
    return torch.frombuffer(bytearray(stream.getvalue()), dtype=torch.uint8)


MAPPED = HOSTILE | {"overreaching": lambda _: overreaching(), "deflated": lambda _: deflated()}


@pytest.mark.parametrize("kind", MAPPED)
def test_spooled_bytes_are_refused(tmp_path, kind):
    with pytest.raises(UnreadableError):
        Spool(tmp_path / "a.ckpt").read([MAPPED[kind](tmp_path / "ran").numpy().data], LIMIT)
    assert not list(tmp_path.iterdir())


def test_a_spooled_part_may_hold_an_allowed_wrapper_subclass(tmp_path):
    # As the states of 8-bit optimizers are.
    content = to_bytes({"state": TwoTensor(torch.ones(3), torch.zeros(3)), "none": torch.ones(0)})
    with torch.serialization.safe_globals([TwoTensor]):
        found = Spool(tmp_path / "a.ckpt").read([content.numpy().data], LIMIT)
    assert (found["state"].a.tolist(), found["state"].b.tolist()) == ([1, 1, 1], [0, 0, 0])


@pytest.mark.parametrize(
    "totals", [[-1], [LIMIT * 8 + 1], [5, 4], [checkpoint_parts.FRAME_BYTES + 1]]
)
def test_frames_of_impossible_lengths_are_refused(totals):
    def receive(tensor):
        if tensor.dtype == torch.int64:
            tensor.fill_(totals.pop(0))

    with pytest.raises(UnreadableError):
        list(checkpoint_parts.receive_frames(receive, LIMIT * 8))


def test_the_bomb_of_these_tests_works(tmp_path):
    pickle.loads(pickle.dumps(Bomb(tmp_path / "ran")))
    assert (tmp_path / "ran").exists()


@pytest.mark.parametrize(
    "thing",
    [
        {"a": torch.arange(3.0), "b": [1, 2.5, None, True, "text", (3, b"bytes")]},
        {
            "half": torch.ones(2, dtype=torch.bfloat16),
            "complex": torch.ones(2, dtype=torch.complex64),
        },
        {"path": Path("runs/last.ckpt")},
        [],
    ],
    ids=["plain", "types", "path", "empty"],
)
def test_what_ranks_keep_is_read(thing):
    found = from_bytes(to_bytes(thing), LIMIT)
    assert str(found) == str(thing)


def lie(rank, liar, monkeypatch, content):
    """Let one rank send other bytes than it should, wherever containers are written as bytes."""
    if rank == liar:
        monkeypatch.setattr(objects, "to_bytes", lambda _: content)
        monkeypatch.setattr(
            checkpoint_parts, "write_to", lambda write, _: write(content.numpy().data)
        )


@pytest.mark.ranks
def test_a_part_that_holds_code_is_left_out_and_named(tmp_path, monkeypatch):
    def work(rank):
        lie(rank, 2, monkeypatch, to_bytes({"state": Bomb(tmp_path / "ran")}))
        parts = gather_parts(Collectives(None), {"rank": rank}, 3)
        return [str(part) for part in parts or []]

    parts, *_ = run_ranks(work, 3, tmp_path)
    assert parts == ["{'rank': 0}", "{'rank': 1}", "it holds posix.mkdir"]
    assert not (tmp_path / "ran").exists()


@pytest.mark.ranks
def test_a_part_of_another_length_than_its_kind_is_not_received(tmp_path, monkeypatch):
    def work(rank):
        lie(rank, 1, monkeypatch, torch.zeros(10_000, dtype=torch.uint8))
        monkeypatch.setattr(checkpoint_parts, "PART_BYTES", 5_000)
        parts = gather_parts(Collectives(None), {"rank": rank}, 3)
        return [str(part) for part in parts or []]

    parts, *_ = run_ranks(work, 3, tmp_path)
    assert parts[1].startswith("it has 10000 bytes, above the limit of")
    assert parts[2] == "{'rank': 2}"


@pytest.mark.ranks
def test_a_broadcast_of_code_is_refused(tmp_path, monkeypatch):
    def work(rank):
        # Past the check by which an honest sender would refuse it.
        bomb = to_bytes(["", Bomb(tmp_path / "ran")])
        monkeypatch.setattr("lightning_sgd.strategies._comm.objects._write", lambda _: bomb)
        dist.barrier()
        strategy = LocalSGDStrategy(period=2)
        strategy.parallel_devices = [torch.device("cpu")]
        strategy.cluster_environment = SimpleNamespace(local_rank=lambda: 0)
        try:
            strategy.broadcast("runs/last.ckpt")
        except UnreadableError as error:
            return str(error)
        return ""

    assert run_ranks(work, 2, tmp_path) == ["", "it holds posix.mkdir"]
    assert not (tmp_path / "ran").exists()


@pytest.mark.ranks
def test_weights_from_the_majority_are_data_alone(tmp_path, monkeypatch):
    """Ranks 0 and 1 agree, so that rank 0 sends its weights to rank 2, and code with them."""

    def work(rank):
        torch.manual_seed(rank == 2)
        module = torch.nn.Linear(2, 1)
        lie(rank, 0, monkeypatch, to_bytes(Bomb(tmp_path / "ran")))
        warnings.simplefilter("ignore")  # that rank 2 has other weights
        try:
            agreement.agree_on_weights(AllToAll(None), module, [], 4)
        except UnreadableError as error:
            return str(error)
        return ""

    assert run_ranks(work, 3, tmp_path) == ["", *["it holds posix.mkdir"] * 2]
    assert not (tmp_path / "ran").exists()


@pytest.mark.ranks
def test_fingerprints_are_numbers(tmp_path):
    """A rank with other weights, layers or names is found by numbers and texts."""

    def work(rank):
        module = torch.nn.Linear(2, 1 + (rank == 2))
        found = []
        for verify in (
            lambda ours: agreement.verify_equal_weights(ours, module),
            lambda ours: agreement.verify_equal_layouts(ours, list(module.named_parameters())),
        ):
            with pytest.raises(
                ValueError, match=r"(different weights|a mismatch) on ranks \[2\]"
            ) as error:
                torch.manual_seed(0)
                torch.nn.init.ones_(module.weight), torch.nn.init.ones_(module.bias)
                verify(Collectives(None))
            found.append(str(error.value))
        return found

    for _, layouts in run_ranks(work, 3, tmp_path):
        assert (
            "weight (2, 2) torch.float32 on rank 2, weight (1, 2) torch.float32 on rank 0"
            in layouts
        )


@pytest.mark.ranks
def test_texts_have_a_limit(tmp_path):
    def work(rank):
        cpu = torch.device("cpu")
        try:
            gather_bytes(b"x" * (1 + 100 * rank), 2, cpu, limit=50)
        except RuntimeError as error:
            return str(error)
        return ""

    for message in run_ranks(work, 2, tmp_path):
        assert message.startswith(
            "Ranks [1] announced messages of [101] bytes, above the limit of 50."
        )


@pytest.mark.ranks
def test_texts_are_not_read_as_anything_else(tmp_path):
    def work(rank):
        trainer = SimpleNamespace(
            world_size=2, strategy=SimpleNamespace(root_device=torch.device("cpu"))
        )
        text = pickle.dumps(Bomb(tmp_path / "ran"), 0).decode() if rank else "host"
        return gather_texts(trainer, text)

    for texts in run_ranks(work, 2, tmp_path):
        assert texts[0] == "host"
        assert "mkdir" in texts[1]
    assert not (tmp_path / "ran").exists()
