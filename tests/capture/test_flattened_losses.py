"""Losses of flattened positions, as language models compute them, weighted by sample as the formula says."""

from __future__ import annotations

import pytest
import torch
from torch.nn import functional
from torch.utils._python_dispatch import TorchDispatchMode

from lightning_sgd._capture.loss_formula import Weighted
from lightning_sgd._capture.loss_recorder import LossInterceptor, LossRecorder

B, T, C = 3, 5, 7
WEIGHTS = torch.tensor([0.5, 1.0, 2.0])


@pytest.fixture
def batch():
    torch.manual_seed(0)
    targets = torch.randint(C, (B, T))
    targets[1, 3:] = -100  # padding
    return torch.randn(B, T, C, requires_grad=True), targets


def record(targets, step, weights=WEIGHTS, score="loss"):
    recorder = LossRecorder(B, score, weights, [targets])
    with LossInterceptor(recorder):
        return recorder, step()


FLATTENED = {
    "view": lambda x: (x * 1).view(-1, C),
    "reshape": lambda x: x.transpose(0, 1).transpose(0, 1).reshape(-1, C),
    "flatten": lambda x: (x * 1).flatten(0, 1),
    "another type": lambda x: (x * 1).view(-1, C).double(),
}


@pytest.mark.parametrize("flatten", FLATTENED.values(), ids=FLATTENED)
def test_positions_are_weighted_with_their_sample(batch, flatten):
    logits, targets = batch
    _, loss = record(targets, lambda: functional.cross_entropy(flatten(logits), targets.view(-1)))
    losses = functional.cross_entropy(logits.transpose(1, 2), targets, reduction="none")
    counts = (targets >= 0).sum(1)
    # The mean over positions is a ratio, and so is the weighted one.
    mean_count = (WEIGHTS * counts).sum() / WEIGHTS.sum()
    expected = (WEIGHTS * losses.sum(1)).sum() / (B * mean_count)
    assert loss.item() == pytest.approx(expected.item(), rel=1e-5)


def test_the_shifted_logits_of_a_causal_model(batch):
    logits, targets = batch
    shifted, following = logits[..., :-1, :].contiguous(), targets[..., 1:].contiguous()
    recorder, loss = record(
        following,
        lambda: functional.cross_entropy(shifted.view(-1, C), following.view(-1)),
        torch.ones(B),
    )
    plain = functional.cross_entropy(shifted.view(-1, C), following.view(-1))
    assert loss.item() == pytest.approx(plain.item(), rel=1e-6)
    assert recorder.calls[0].sums.shape == (B,)


def test_scores_are_those_of_losses_that_are_not_flattened(batch):
    logits, targets = batch
    flat, _ = record(
        targets,
        lambda: functional.cross_entropy((logits * 1).view(-1, C), targets.view(-1)),
        score="grad_norm_bound",
    )
    whole, _ = record(
        targets,
        lambda: functional.cross_entropy((logits * 1).transpose(1, 2), targets),
        score="grad_norm_bound",
    )
    torch.testing.assert_close(flat.calls[0].score, whole.calls[0].score)


def test_other_losses_are_folded_too(batch):
    values, aims = batch[0], torch.randn(B, T, C)
    _, loss = record(aims, lambda: functional.mse_loss((values * 1).view(-1, C), aims.view(-1, C)))
    expected = (WEIGHTS * (values - aims).square().mean((1, 2))).sum() / B
    assert loss.item() == pytest.approx(expected.item(), rel=1e-5)


@pytest.mark.parametrize(
    "other",
    [
        lambda x: torch.cat([x[:, 0], x[:, 1]]),  # two views of each sample
        lambda x: (x * 1).transpose(0, 1).reshape(-1, C),  # the first position of all samples first
    ],
)
def test_rows_in_another_order_are_not_taken_for_positions(batch, other):
    rows = other(batch[0])
    targets = torch.zeros(len(rows), dtype=torch.long)
    recorder, _ = record(batch[1], lambda: functional.cross_entropy(rows, targets))
    assert recorder.calls[0].ids is None
    assert recorder.calls[0].weighted is Weighted.NOTHING


@pytest.mark.parametrize("weights", [None, WEIGHTS], ids=["warm-up", "weighted"])
def test_large_logits_are_scored_in_chunks_and_never_copied(weights):
    torch.manual_seed(0)
    logits, targets = torch.randn(B, 16, 50_000, requires_grad=True), torch.randint(9, (B, 16))
    targets[0, 10:] = -100

    def step():
        return functional.cross_entropy(logits.flatten(0, 1), targets.flatten(), reduction="sum")

    large = {}

    class KeepLarge(TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            result = func(*args, **(kwargs or {}))
            if isinstance(result, torch.Tensor) and result.numel() >= logits.numel():
                large[result.data_ptr()] = result
            return result

    with KeepLarge():
        recorder, _ = record(targets, step, weights, "grad_norm_bound")
    assert len(large) == 2  # the logits and their log-softmax, as without the recorder
    (gradient,) = torch.autograd.grad(step(), logits)
    torch.testing.assert_close(
        recorder.calls[0].score, gradient.double().flatten(1).norm(dim=1).float(), rtol=1e-4, atol=0
    )
