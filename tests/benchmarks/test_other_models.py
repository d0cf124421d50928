"""The synthetic workloads of the study of other models."""

import importlib

import pytest
import torch


@pytest.fixture
def workloads(monkeypatch, root):
    monkeypatch.syspath_prepend(str(root))
    return importlib.import_module("benchmarks.studies.other_models")


def test_least_squares_leaves_only_the_noise_of_the_regression(workloads):
    data, model = workloads.LinearTargets(), workloads.Regression()
    weight = torch.linalg.lstsq(*data.train_set.tensors).solution.T
    model.linear.load_state_dict({"weight": weight, "bias": torch.zeros(16)})
    losses = torch.stack([model.training_step(batch) for batch in data.test_dataloader()])
    assert losses.mean().item() == pytest.approx(0.3**2, rel=0.02)  # four standard errors


def test_a_batch_of_ratings_trains_only_its_rows(workloads):
    model, batch = workloads.Factorization(), next(iter(workloads.Ratings().train_dataloader()))
    model.training_step(batch).backward()
    for table, ids in zip((model.users, model.items), batch[0].T, strict=True):
        assert torch.equal(table.weight.grad.any(1).nonzero().flatten(), ids.unique())
