"""Every kind of batch is read alike, and a model is called as its signature asks."""

from __future__ import annotations

from collections import UserDict, deque, namedtuple
from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType, SimpleNamespace

import pytest
import torch
from lightning.pytorch import LightningModule
from torch.nn.utils.rnn import pack_sequence, unpack_sequence
from torch.utils.data import BatchSampler, DataLoader

from lightning_sgd._tensors import batches
from lightning_sgd._tensors.model_calls import ModelCall
from lightning_sgd._tensors.samples import batch_size_of, take_rows
from lightning_sgd.callbacks.tangent_kernel_monitor.samples import pose_problem

X, Y = torch.arange(12.0).view(4, 3), torch.arange(4)
TOKENS = X.long()


@dataclass(frozen=True, slots=True)
class Record:
    x: torch.Tensor
    y: torch.Tensor


class Wrapped(Mapping):
    """A shallow copy of it would share its storage."""

    def __init__(self, content):
        self.content = content

    def __getitem__(self, key):
        return self.content[key]

    def __iter__(self):
        return iter(self.content)

    def __len__(self):
        return len(self.content)


CONTAINERS = [
    *(kind([X, Y]) for kind in (tuple, list, deque)),
    *(kind({"x": X, "y": Y}) for kind in (dict, UserDict, MappingProxyType, Wrapped)),
    *(kind(x=X, y=Y) for kind in (Record, SimpleNamespace, namedtuple("Pair", "x y"))),
    [UserDict({1: Record(X, Y)})],
]


@pytest.mark.parametrize("batch", CONTAINERS, ids=lambda batch: type(batch).__name__)
def test_containers_are_read_and_rebuilt_without_changing_the_original(batch):
    places = batches.find_places(batch)
    assert batch_size_of(batch) == 4
    taken = take_rows(batch, torch.tensor([3, 1]), 4)
    replaced = batches.with_value_at(batch, places.inputs, -X)
    cloned = batches.clone_batch(batch)
    assert type(taken) is type(replaced) is type(cloned) is type(batch)
    assert batches.value_at(taken, places.targets).tolist() == [3, 1]
    assert torch.equal(batches.value_at(replaced, places.inputs), -X)
    assert batches.value_at(cloned, places.inputs).data_ptr() != X.data_ptr()
    assert batches.value_at(batch, places.inputs) is X
    assert batches.value_at(batch, places.targets) is Y


@pytest.mark.parametrize(
    ("batch", "size"),
    [
        ({"text": ["a", "b", "c"]}, 3),
        ([X.numpy(), Y.numpy()], 4),
        ({"class_weights": torch.ones(9), "x": X, "y": Y}, 4),
        (pack_sequence([X, X[:2], X[:1]]), 3),
        ({"position_ids": torch.tensor([[0, 1, 2, 0, 0, 1]])}, 3),
        ({"input_ids": TOKENS.view(1, -1), "cu_seq_lens_q": torch.tensor([0, 5, 12])}, 2),
        ({"input_ids": TOKENS, "labels": TOKENS, "position_ids": Y[None, :3]}, 4),
    ],
)
def test_batch_size(batch, size):
    assert batch_size_of(batch, loader_of(99)) == size


class Wrapper(DataLoader):
    """Iterates over something else, so that its own `batch_size` proves nothing."""

    def __iter__(self):
        return iter(self.dataset)


def loader_of(size, kind=DataLoader):
    return kind(range(99), size)


def graphs(num):
    return {"x": torch.ones(90, 3), "owner": torch.ones(90), "edges": X.T[:2], "y": torch.ones(num)}


@pytest.mark.parametrize(
    ("batch", "loader", "size"),
    [
        (object(), loader_of(4), 4),
        (object(), None, None),
        ((X.T, Y), loader_of(4), 4),
        ((X.T, Y), None, None),
        ((torch.ones(3, 8, 2), torch.ones(3, 8)), loader_of(8), 8),
        (graphs(16), loader_of(16), 16),
        (graphs(5), loader_of(16), 5),
        (graphs(1), loader_of(1), 1),
        (graphs(90), loader_of(16), 16),
        (graphs(16), loader_of(None), None),
        (graphs(16), loader_of(1, Wrapper), None),
        (SimpleNamespace(**graphs(90), num_graphs=7), None, 7),
        ((X, Y, X[:1]), loader_of(1, Wrapper), 4),
        ((X, Y), loader_of(3, Wrapper), None),
        (graphs(8), DataLoader(Y, None, sampler=BatchSampler(Y, 8, False)), 8),
    ],
)
def test_declared_and_actual_batch_sizes_are_reconciled(batch, loader, size):
    assert batch_size_of(batch, loader) == size


def test_a_batch_that_can_clone_itself_does():
    class Graphs(SimpleNamespace):
        def clone(self):
            return "a copy with its inner references"

    assert batches.clone_batch([Graphs(x=X)]) == ["a copy with its inner references"]


def test_rows_of_packed_sequences_and_strings():
    batch = pack_sequence([Y[:1], Y, Y[:2]], enforce_sorted=False), ("a", "b", "c")
    packed, names = take_rows(batch, torch.tensor([2, 0]), 3)
    assert [each.tolist() for each in unpack_sequence(packed)] == [[0, 1], [0]]
    assert names == ("c", "a")


@pytest.mark.parametrize(
    "batch", [(TOKENS, Y / 2), {"labels": Y / 2, "attention_mask": X, "input_ids": TOKENS}]
)
def test_regression_targets_and_masks_are_not_taken_for_inputs(batch):
    places = batches.find_places(batch)
    assert batches.value_at(batch, places.inputs) is TOKENS
    assert torch.equal(batches.value_at(batch, places.targets), Y / 2)


def call(forward):
    module = type("Module", (LightningModule,), {"forward": forward} if forward else {})()
    return ModelCall.of(module, {"x": X, "mask": X > 4, "labels": Y}, ("x",))


@pytest.mark.parametrize(
    "forward",
    [
        lambda self, images: images * (images > 4),
        lambda self, mask, x, labels=0: {"logits": x * mask + labels},
        lambda self, x, mask, labels: x * mask,
        lambda self, **inputs: SimpleNamespace(logits=torch.mul(*inputs.values())),
    ],
    ids=["positional", "named", "required labels", "keywords"],
)
def test_the_model_gets_the_fields_that_it_takes(forward):
    rows = torch.tensor([1, 0])
    assert call(forward).for_rows(rows, 4)(X[rows]).tolist() == [[0, 0, 5], [0, 0, 0]]


@pytest.mark.parametrize("forward", [None, lambda self, x, state: x, lambda self, x: (x, x)])
def test_a_model_that_cannot_be_called_names_the_remedy(forward):
    with pytest.raises(ValueError, match="Set `forward_fn`"):
        call(forward)(X)


@pytest.mark.parametrize(
    ("forward", "kind"),
    [(lambda self, x: x.pixels, ValueError), (lambda self, x: x @ x, RuntimeError)],
)
def test_a_model_that_raises_names_the_cause_and_the_remedy(forward, kind):
    with pytest.raises(kind, match=r"(pixels|shapes).*Set `forward_fn`"):
        call(forward)(X)


@pytest.mark.parametrize("labels", [TOKENS, TOKENS[:, :2] + 1], ids=["copy", "translation"])
def test_outputs_and_targets_of_an_encoder_decoder_give_its_own_loss(labels):
    from transformers import T5Config, T5ForConditionalGeneration

    torch.manual_seed(0)
    config = T5Config(
        vocab_size=12, d_model=8, d_kv=2, d_ff=8, num_layers=1, decoder_start_token_id=0
    )
    module = LightningModule()
    module.model = T5ForConditionalGeneration(config).eval()
    batch = {"input_ids": TOKENS, "labels": labels}
    problem = pose_problem(module, batch, (None, None), None, None)
    loss = torch.nn.functional.cross_entropy(
        problem.kernel(2).outputs.reshape(-1, 12), problem.targets.flatten()
    )
    torch.testing.assert_close(loss, module.model(**batch).loss)


@pytest.mark.parametrize("num", [2, 3, 8])
def test_lists_of_samples_are_told_from_lists_of_fields(num):
    def batch(rows):
        x = torch.tensor(rows)
        ragged = [torch.ones(row + 1) for row in rows]
        return x, {"views": (x, -x), "ragged": ragged, "meta": [{"id": row} for row in rows]}

    taken = take_rows(batch(range(num)), torch.tensor([1]), num, ragged=True)
    torch.testing.assert_close(taken, batch([1]))
