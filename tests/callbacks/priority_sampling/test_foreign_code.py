"""Loaders, batches and modules as libraries write them."""

from __future__ import annotations

from dataclasses import InitVar, dataclass, field

import numpy as np
import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from support.priority_training import B, Clusters, Linear, N, fit, loader, quiet
from torch.nn.functional import cross_entropy
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, default_collate

from lightning_sgd import InBatchSelection


class ByBatch(Clusters):
    def __getitem__(self, indices):
        assert isinstance(indices, list)
        return [torch.tensor(indices), self.x[indices], self.y[indices]]


def batches():
    return BatchSampler(RandomSampler(range(N)), B, drop_last=False)


@pytest.mark.parametrize(
    "data",
    [
        DataLoader(ByBatch(), sampler=batches(), batch_size=None),
        DataLoader(Clusters(), batch_sampler=batches()),
        DataLoader(Clusters(), B, sampler=np.arange(N)[::-1]),
    ],
)
def test_samplers_that_permute_train_as_a_plain_loader(tmp_path, data):
    ours, _, run = fit(tmp_path, quiet(refresh_every_n_epochs=2), data=data)
    usual, _, _ = fit(tmp_path, quiet(refresh_every_n_epochs=2))
    assert ours.seen == usual.seen
    assert torch.equal(ours.layer.weight, usual.layer.weight)
    assert next(iter(run.train_dataloader.without_priorities()))[0].tolist() == list(range(B))


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (DataLoader(Clusters(), B, sampler=[0, *range(N - 1)]), r"Subset\(loader.dataset, list\(loader.sampler"),
        (DataLoader(ByBatch(), sampler=batches()), "`batch_size` to be None"),
    ],
)  # fmt: skip
def test_other_samplers_are_rejected_with_a_remedy(tmp_path, data, message):
    with pytest.raises(ValueError, match=message):
        fit(tmp_path, quiet(), data=data)


def test_one_batch_of_equal_samples_raises_no_doubt_about_a_traced_collate(tmp_path):
    def collate(items):
        inputs, labels = zip(*items, strict=True)
        return torch.zeros(len(items)), torch.tensor(np.array(inputs)), torch.tensor(labels)

    data = Clusters()
    samples = [(data.x[min(i, N - 2)].numpy(), 0) for i in range(N)]
    order = fit(tmp_path, quiet(), max_epochs=2)[0].seen
    samples[order[6][0]] = samples[order[6][1]]  # the last batch of the warm-up
    module, _, _ = fit(
        tmp_path, quiet(), data=DataLoader(samples, B, collate_fn=collate), watch=False
    )
    assert len(module.seen[6]) == 2  # and no warning, which would be an error


@dataclass
class Sized:
    x: torch.Tensor
    y: torch.Tensor
    size: int = field(init=False)

    def __post_init__(self):
        self.x, self.size = self.x / 2, len(self.x)


@dataclass
class Graphs:
    items: InitVar[list]
    x: torch.Tensor = field(init=False)
    y: torch.Tensor = field(init=False)
    size: int = field(init=False)

    def __post_init__(self, items):
        (_, self.x, self.y), self.size = default_collate(items), len(items)


class TakesObjects(Linear):
    def training_step(self, batch, batch_idx):
        assert batch.size == len(batch.x)
        self.seen.append(batch.x)
        return cross_entropy(self.layer(batch.x), batch.y)


def select(tmp_path, collate):
    callback = quiet(selection=InBatchSelection(rule="top", start=0.0, end=1.0, interrupt=0))
    return fit(tmp_path, callback, TakesObjects(), loader(collate_fn=collate), watch=False)[
        0
    ], callback.run


def test_a_selection_recomputes_the_derived_fields_of_a_dataclass(tmp_path):
    module, run = select(tmp_path, lambda items: Sized(*default_collate(items)[1:]))
    assert run.num_trained < run.num_rows
    assert torch.isin(torch.cat(module.seen), Clusters().x / 2).all()


def test_a_selection_rejects_fields_that_it_cannot_recompute(tmp_path):
    with pytest.raises(
        ValueError, match=r"Graphs whose fields size cannot be recomputed\. Remove `selection`"
    ):
        select(tmp_path, Graphs)


@dataclass
class Nodes:
    x: torch.Tensor

    def __len__(self):
        return B

    def to(self, device):
        return self


def test_a_selection_rejects_a_dataclass_of_graphs(tmp_path):
    with pytest.raises(ValueError, match="every tensor of Nodes to have one row"):
        select(tmp_path, lambda items: (Nodes(torch.ones(30)), *default_collate(items)))


class Preprocesses(Linear):
    def on_train_batch_start(self, batch, batch_idx):
        batch[1].mul_(3)

    def training_step(self, batch, batch_idx):
        return super().training_step(batch, batch_idx) if self.training else None


@pytest.mark.filterwarnings("ignore:Checkpoint directory")
def test_a_refresh_sees_the_batches_and_the_mode_of_training_also_after_resuming(tmp_path):
    data = Clusters()
    data.x *= 3
    usual, _, _ = fit(tmp_path, quiet(refresh_every_n_epochs=1), data=DataLoader(data, B))
    for checkpoint in (None, tmp_path / "epoch=0.ckpt"):
        saves = [ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1)]
        more = {"callbacks": saves, "enable_checkpointing": True, "ckpt_path": checkpoint}
        ours, _, _ = fit(tmp_path, quiet(refresh_every_n_epochs=1), Preprocesses(), **more)
        assert torch.equal(ours.layer.weight, usual.layer.weight)
