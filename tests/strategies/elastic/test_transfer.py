"""The encoding in which a state travels to a replica that is behind."""

from collections import deque

import pytest
import torch

from lightning_sgd._tensors.shards import LocalRows
from lightning_sgd.strategies._comm.objects import UnreadableError, to_bytes
from lightning_sgd.strategies.elastic_local_sgd import transfer


def messages(state, known=None, **settings):
    sent = []
    list(transfer.send(state, known or {}, sent.append, **settings))
    return sent


def received(sent, own=None, **settings):
    queue = deque(sent)
    steps = transfer.receive(own or {}, lambda piece: piece.copy_(queue.popleft()), **settings)
    with pytest.raises(StopIteration) as end:
        for _ in range(len(sent) + 1):
            next(steps)
    assert not queue
    return end.value.value


@pytest.mark.parametrize("piece_bytes", [7, 1000, 2**21])
def test_tensors_of_any_kind_arrive_bitwise_identical(piece_bytes):
    torch.manual_seed(0)
    state = {
        "kinds": [torch.randn(9).to(dtype) for dtype in (torch.bfloat16, torch.bool, torch.int64)],
        "complex": torch.randn(3, dtype=torch.complex128),
        "shapes": (
            torch.tensor(1.5),
            torch.empty(0, 3),
            torch.randn(6, 6)[::2, 1],
            torch.ones(1).expand(4),
        ),
        "channels last": torch.randn(2, 3, 4, 5).to(memory_format=torch.channels_last),
        3: {"lr": 0.1, "none": None},
    }
    sent = messages(state, piece_bytes=piece_bytes)
    assert max(piece.nbytes for piece in sent[1:]) <= piece_bytes
    result = received(sent, piece_bytes=piece_bytes)
    assert result.pop(3) == state.pop(3)
    torch.testing.assert_close(result, state, rtol=0, atol=0)
    assert result["channels last"].stride() == state["channels last"].stride()


def test_tied_and_known_tensors_are_not_sent_again():
    tied, frozen, theirs = torch.randn(10_000), torch.randn(10_000), torch.zeros(10_000)
    state = {"a": tied, "b": tied.detach(), "base": frozen, "rows": LocalRows(tied, 3, 20_000)}
    sent = messages(state, {"frozen": frozen})
    assert 40_000 < sum(piece.nbytes for piece in sent) < 45_000
    result = received(sent, {"frozen": theirs})
    assert result["a"] is result["b"] is result["rows"].local
    assert (result["rows"].begin, result["rows"].total) == (3, 20_000)
    assert result["base"].data_ptr() == theirs.data_ptr()


def test_a_pickle_that_would_run_code_is_rejected(tmp_path):
    class Touch:
        def __reduce__(self):
            return open, (str(tmp_path / "ran"), "w")

    with pytest.raises(UnreadableError, match="it holds"):
        received(messages({"state": Touch()}))
    assert not (tmp_path / "ran").exists()


def test_a_state_far_larger_than_the_model_is_rejected():
    header = to_bytes(({}, [], [(torch.Size([2**40]), (0,), torch.float32)]))
    for sent in ([torch.tensor([len(header)]), header], [torch.tensor([2**40])]):
        with pytest.raises(UnreadableError, match="above the limit"):
            received(sent)
