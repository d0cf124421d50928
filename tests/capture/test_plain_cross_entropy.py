"""The short way of the most common loss gives what torch gives, and the same bits as the general way."""

from __future__ import annotations

import pytest
import torch
from torch.nn.functional import cross_entropy

from lightning_sgd._capture import loss_recorder
from lightning_sgd._capture.loss_recorder import LossInterceptor, LossRecorder

LOGITS = torch.randn(7, 3, generator=torch.Generator().manual_seed(0))
CLASSES, WEIGHTS = torch.arange(7) % 3, torch.linspace(0.3, 2.0, 7)


def recorded(weights, logits=LOGITS, target=CLASSES, **settings):
    """Loss, gradient and scores."""
    leaf = logits.clone().requires_grad_()
    recorder = LossRecorder(7, "grad_norm_bound", weights, [target])
    with LossInterceptor(recorder):
        loss = cross_entropy(leaf, target, **settings)
    loss.backward()
    return loss, leaf.grad, recorder.calls[0].score


def test_the_default_call_takes_the_short_way_and_agrees_with_autograd(monkeypatch):
    monkeypatch.delattr(loss_recorder, "RowLoss")
    leaf = LOGITS.clone().requires_grad_()
    losses = cross_entropy(leaf, CLASSES, reduction="none")
    losses.sum().backward()
    expected = (WEIGHTS * losses).mean(), WEIGHTS[:, None] * leaf.grad / 7, leaf.grad.norm(dim=1)
    torch.testing.assert_close(recorded(WEIGHTS), expected)


@pytest.mark.parametrize("weights", [None, WEIGHTS, WEIGHTS.double()])
@pytest.mark.parametrize(
    "call",
    [
        {},
        {"logits": LOGITS.double()},
        {"logits": LOGITS.bfloat16()},
        {"target": CLASSES.where(CLASSES > 0, -100)},
        {"target": LOGITS.flip(0).softmax(1)},
        {"weight": WEIGHTS[:3]},
        {"ignore_index": 1},
        {"label_smoothing": 0.1},
        {"reduction": "sum"},
    ],
)
def test_the_short_way_changes_no_bit(monkeypatch, weights, call):
    ours = recorded(weights, **call)
    monkeypatch.setattr(loss_recorder, "plain_cross_entropy", lambda *_: None)
    torch.testing.assert_close(ours, recorded(weights, **call), rtol=0, atol=0)
