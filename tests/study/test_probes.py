"""The measurements and the control that the built-in studies add."""

from __future__ import annotations

import math
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from scipy import stats
from torch import nn

from lightning_sgd.data.digits import DigitsDataset
from lightning_sgd.study import _probes


def with_training_set(module, images, labels):
    data = SimpleNamespace(train_set=DigitsDataset(images, labels))
    module.trainer, module.device, module.log_dict = SimpleNamespace(datamodule=data), "cpu", Mock()
    return module


def test_the_fit_of_the_training_set_by_hand():
    logits = torch.tensor([[3.0, 1.0], [1.0, 3.0]]).log()
    module = with_training_set(nn.Identity(), logits, torch.tensor([0, 0]))
    _probes._TrainingFit().on_test_epoch_end(None, module)
    found = {key: float(value) for key, value in module.log_dict.call_args.args[0].items()}
    loss = -(math.log(3 / 4) + math.log(1 / 4)) / 2
    assert found == pytest.approx({"train/loss": loss, "train/accuracy": 50})


def test_the_control_is_gaussian_with_the_covariance_of_the_samples_gradients():
    torch.manual_seed(0)
    images, labels = torch.randn(16, 2).exp(), torch.arange(16) % 2
    module = with_training_set(nn.Linear(2, 2, bias=False), images, labels)
    losses = (_probes._gaussian_loss(module, None) for _ in range(3000))
    drawn = torch.stack([torch.autograd.grad(loss, module.weight)[0][0] for loss in losses])
    each = (module(images).detach().softmax(1)[:, :1] - (labels == 0).float()[:, None]) * images
    torch.testing.assert_close(16 * drawn.T.cov(), each.T.cov(correction=0), rtol=0.1, atol=0.02)
    assert stats.shapiro(drawn[:, 0]).pvalue > 0.01


def test_the_bytes_of_the_median_step(tmp_path, monkeypatch):
    monkeypatch.setattr(_probes, "_COUNTERS", tmp_path / "io")
    probe, module = _probes._BytesWritten(), Mock()
    probe.on_train_batch_start()
    probe.on_validation_epoch_end(None, module)
    module.log.assert_not_called()  # no counter, as on a Mac
    for total in (5, 105, 9105, 9205):
        (tmp_path / "io").write_text(f"rchar: 1\nwchar: {total}\nsyscw: 2\n", encoding="utf-8")
        probe.on_train_batch_start()
    probe.on_validation_epoch_end(None, module)
    assert module.log.call_args.args == ("bytes_written", 100)
