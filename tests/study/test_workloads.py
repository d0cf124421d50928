"""The data and the models of the workloads, on files that the tests write."""

from __future__ import annotations

import gzip
import hashlib
import math
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from lightning_sgd.data.digits import DigitsDataset
from lightning_sgd.study.data import IDXDataModule, TextDataModule, read_reference
from lightning_sgd.study.idx import read_split
from lightning_sgd.study.models import CNN, MLP, LanguageModel, WarmupCosine

# Three images of 1 × 2 pixels, and their labels, byte by byte as the format defines them.
IMAGES = bytes.fromhex("00000803 00000003 00000001 00000002 00ff 3300 0066")
LABELS = bytes.fromhex("00000801 00000003 070009")


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "train-images-idx3-ubyte.gz").write_bytes(gzip.compress(IMAGES))
    (tmp_path / "train-labels-idx1-ubyte").write_bytes(LABELS)
    (tmp_path / "t10k-images-idx3-ubyte.gz").write_bytes(IMAGES)  # decompressed by a browser
    (tmp_path / "t10k-labels-idx1-ubyte.gz").write_bytes(gzip.compress(LABELS))
    return tmp_path


@pytest.mark.parametrize("split", ["train", "t10k"])
def test_idx_files(folder, split):
    images, labels = read_split(folder, split)
    assert images.tolist() == [[[0, 255]], [[51, 0]], [[0, 102]]]
    assert (labels.tolist(), labels.dtype) == ([7, 0, 9], torch.int64)


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        (b"", "to be an IDX file"),
        (b"<html>Not found</html>", "to be an IDX file"),
        (IMAGES, "to be an IDX file of bytes in 1 dimensions"),
        (LABELS[:-1], "Expected 3 values in .*, got 2"),
        (LABELS + b"\n", "Expected 3 values in .*, got 4"),
        (gzip.compress(LABELS, mtime=0)[:-9], "Cannot read"),
        (bytes.fromhex("00000801 00000001 07"), "has 3 images, but .* has 1 labels"),
        (None, "has no train-labels-idx1-ubyte or"),
    ],
)
def test_a_damaged_file_is_named(folder, content, expected):
    file = folder / "train-labels-idx1-ubyte"
    file.unlink() if content is None else file.write_bytes(content)
    with pytest.raises(ValueError, match=expected):
        read_split(folder, "train")


def test_validation_images_are_not_trained_on(folder):
    data = IDXDataModule(str(folder), num_val=1)
    ((_, labels),) = data.train_dataloader()
    assert sorted(labels.tolist()) == [0, 7]
    ((images, labels),) = data.val_dataloader()
    assert labels.tolist() == [9]
    torch.testing.assert_close(images, torch.tensor([[[[0.0, 0.4]]]]))
    with pytest.raises(ValueError, match="num_val"):
        IDXDataModule(str(folder), num_val=3)


def test_text_splits_share_no_byte_and_labels_are_the_next_bytes(tmp_path):
    (tmp_path / "text").write_bytes(bytes(range(240)))
    data = TextDataModule(str(tmp_path / "text"), length=3)
    seen = []
    for loader in (data.train_dataloader(), data.val_dataloader(), data.test_dataloader()):
        inputs, labels = map(torch.cat, zip(*loader, strict=True))
        assert torch.equal(labels, inputs + 1)
        seen.append({*inputs.flatten().tolist(), *labels.flatten().tolist()})
    assert list(map(len, seen)) == [216, 12, 12]
    assert set.union(*seen) == set(range(240))
    with pytest.raises(ValueError, match="Expected 260 bytes or more"):
        TextDataModule(str(tmp_path / "text"), length=12)


def test_the_default_text_is_the_same_under_every_release_of_python(monkeypatch):
    monkeypatch.setattr("pydoc_data.topics.topics", {"assert": "Another release."})
    text = read_reference()
    # The text of the published results.
    assert hashlib.sha256(text).hexdigest().startswith("e1a81015a010893c24fc7bde8717487c")
    inputs, _ = next(iter(TextDataModule().val_dataloader()))
    assert bytes(inputs[0].tolist()) in text


@pytest.mark.parametrize("is_training", [True, False])
def test_the_language_model_cannot_see_later_bytes(is_training):
    model = LanguageModel(width=8).train(is_training)
    with torch.set_grad_enabled(is_training):
        first, second = model(torch.tensor([[1, 2, 3], [1, 2, 4]]))
    torch.testing.assert_close(first[:2], second[:2])
    assert not torch.allclose(first[2], second[2])


@pytest.mark.parametrize("model", [MLP, CNN])
def test_the_classifiers_take_fashion_mnist(model):
    assert model()(torch.rand(3, 1, 28, 28)).shape == (3, 10)


def test_the_schedule_by_hand():
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=2.0)
    schedule, rates = WarmupCosine(optimizer, num_steps=6, warmup=0.34), []
    for _ in range(6):
        rates += schedule.get_last_lr()
        optimizer.step()
        schedule.step()
    assert rates == pytest.approx([1, 2, 2, 1 + math.sqrt(0.5), 1, 1 - math.sqrt(0.5)])
    with pytest.raises(ValueError, match=r"Set it to trainer\.max_steps"):
        schedule.step()


def two_classes(folder, **settings):
    """A data module whose 4,000 training images are their own indices."""
    data = IDXDataModule(str(folder), batch_size=20, num_val=1, **settings)
    data.train_set = DigitsDataset(torch.arange(4000), torch.arange(4000) % 2)
    data.seed = 3
    return data


def test_each_accumulated_batch_of_each_rank_has_its_dirichlet_proportions(folder):
    data, found = two_classes(folder, dirichlet_alpha=0.5), []
    for rank in range(2):
        sharding = {"num_replicas": 2, "rank": rank}
        data.trainer = Mock(accumulate_grad_batches=3, distributed_sampler_kwargs=sharding)
        loader, epochs = data.train_dataloader(), []
        for epoch in range(2):
            loader.sampler.set_epoch(epoch)
            epochs.append(torch.stack([images for images, _ in loader]))
        assert not torch.equal(*epochs)
        found += (torch.cat(epochs).view(-1, 3, 20) % 2).float().mean(dim=(0, 2)).tolist()
    even, odd = np.random.default_rng(3).dirichlet([0.5] * 6, 2)
    # Four standard errors of 1,320 draws.
    assert found == pytest.approx(odd / (even + odd), abs=0.055)


def test_dirichlet_batches_resume_within_an_epoch(folder):
    first, second = (two_classes(folder, dirichlet_alpha=0.1).train_dataloader() for _ in range(2))
    batches = iter(first)
    next(batches)
    second.load_state_dict(first.state_dict())
    assert [x.tolist() for x, _ in second] == [x.tolist() for x, _ in batches]


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"dirichlet_alpha": 0.0}, "`dirichlet_alpha` to be a number above 0"),
        ({"dirichlet_alpha": 0.1, "partition_skew": 0.5}, "`partition_skew` to be None with"),
    ],
)
def test_impossible_partitions_are_rejected(folder, settings, message):
    with pytest.raises(ValueError, match=message):
        two_classes(folder, **settings)
