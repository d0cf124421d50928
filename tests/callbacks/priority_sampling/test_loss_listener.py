"""Losses of the samples are found in training steps that return a mean."""

from __future__ import annotations

import pickle

import pytest
import torch
from support.priority_training import BATCHES, B, C, Clusters, D, Linear, N, fit, quiet
from torch.nn.functional import cross_entropy, mse_loss

from lightning_sgd import InBatchSelection


def test_labels_may_be_bytes(tmp_path):
    class Bytes(Linear):
        def loss(self, logits, y):
            return cross_entropy(logits, y.byte())

    ours, usual = (fit(tmp_path, quiet(), kind())[0] for kind in (Bytes, Linear))
    torch.testing.assert_close(ours.state_dict(), usual.state_dict())


@pytest.mark.filterwarnings("ignore:`training_step` returned `None`:UserWarning")
def test_steps_may_be_skipped(tmp_path):
    class Skips(Linear):
        def training_step(self, batch, batch_idx):
            return None if batch_idx % 2 else super().training_step(batch, batch_idx)

    callback = quiet()
    module, draws, _ = fit(tmp_path, callback, Skips(), limit_train_batches=3, max_epochs=2)
    measured = callback.run.sampler.table.measured_at >= 0
    assert len(draws) == 6
    assert {i for batch in module.seen for i in batch} == set(measured.nonzero().flatten().tolist())


def test_class_weights_and_smoothing_of_the_module_stay(tmp_path):
    callback = quiet(beta=1.0, uniform_mix=0.5)
    settings = {"weight": torch.tensor([1.0, 2.0, 0.5]), "label_smoothing": 0.1}
    module, draws, _ = fit(tmp_path, callback, Linear(lr=0.0, **settings))
    data = Clusters()
    for draw, loss in zip(draws, module.losses, strict=True):
        i = draw.indices
        losses = cross_entropy(torch.zeros(len(i), C), data.y[i], reduction="none", **settings)
        w = 1 / (N * draw.probabilities.float())
        mass = (w * settings["weight"][data.y[i]]).sum() / w.sum()
        assert loss == pytest.approx(((w * losses).sum() / len(i) / mass).item(), rel=1e-4)


class Changing(Linear):
    """From the second epoch on it takes another way to its logits."""

    def training_step(self, batch, batch_idx):
        index, x, y = batch
        self.seen.append(index.tolist())
        late = self.current_epoch > 0
        logits = x @ self.layer.weight.T + self.layer.bias if late else self.layer(x)
        loss = cross_entropy(logits, y)
        self.losses.append(loss.item())
        return loss


@pytest.mark.parametrize("score", ["grad_norm_bound", "loss"])
def test_a_step_that_takes_another_way_is_found_again(tmp_path, score):
    callback = quiet(score=score, beta=1.0, uniform_mix=0.5, half_life=None)
    module, draws, _ = fit(tmp_path, callback, Changing(lr=0.0))
    data = Clusters()
    for draw, loss in list(zip(draws, module.losses, strict=True))[BATCHES + 1 :]:
        w = 1 / (N * draw.probabilities)
        losses = cross_entropy(torch.zeros(B, C), data.y[draw.indices], reduction="none")
        assert loss == pytest.approx((w * losses).mean().item(), rel=1e-5)


@pytest.mark.parametrize("reduce", ["mean", "priority_mean", "own"])
def test_nothing_leaks_into_the_module_or_its_logs(tmp_path, reduce):
    class Logs(Linear):
        def loss(self, logits, y):
            self.logits = logits.detach()
            self.log("accuracy", (logits.argmax(1) == y).float().mean())
            return super().loss(logits, y)

        def on_train_batch_end(self, outputs, batch, batch_idx):
            assert not any(part._forward_hooks for part in self.modules())
            tensors = outputs["loss"], self.logits, self.trainer.callback_metrics["accuracy"]
            assert {type(each) for each in tensors} == {torch.Tensor}

    fit(tmp_path, quiet(), Logs(reduce), enable_checkpointing=True)


def test_the_tensor_subclass_in_older_checkpoints_loads_as_a_tensor():
    name = b"clightning_sgd.sampling.loss_recorder\nTrackedTensor\n."
    assert pickle.loads(name) is torch.Tensor


class LogsMore(Linear):
    """Logs a second loss of the same outputs, before or after the one that it returns."""

    def __init__(self, first, **settings):
        super().__init__(**settings)
        self.first, self.logged = first, []

    def loss(self, logits, y):
        other = self.other(logits, y) if self.first else None
        loss = super().loss(logits, y)
        self.logged.append((self.other(logits, y) if other is None else other).item())
        return loss

    def other(self, logits, y):
        return mse_loss(logits, torch.zeros_like(logits))


@pytest.mark.parametrize("first", [False, True])
def test_losses_that_are_only_logged_do_not_count(tmp_path, first):
    settings = {"score": "loss", "beta": 1.0, "uniform_mix": 0.5}
    plain, others = quiet(**settings), quiet(**settings)
    expected, _, _ = fit(tmp_path, plain)
    module, draws, _ = fit(tmp_path, others, LogsMore(first))
    assert torch.equal(others.run.sampler.table.scores, plain.run.sampler.table.scores)
    assert torch.equal(module.layer.weight, expected.layer.weight)
    # Plain: the module of the last batch is known by its weights before it.
    assert len(module.logged) == len(draws)


def test_what_is_logged_has_no_weights(tmp_path):
    callback = quiet(beta=1.0, uniform_mix=0.5)
    module = LogsMore(True, lr=0.0)
    with torch.no_grad():
        module.layer.bias.copy_(torch.arange(C))
        module.layer.weight.copy_(torch.arange(C * D).reshape(C, D) / 10)
    _, draws, _ = fit(tmp_path, callback, module)
    data = Clusters()
    logits = (data.x @ module.layer.weight.T + module.layer.bias).detach()
    for draw, logged in zip(draws, module.logged, strict=True):
        assert logged == pytest.approx(logits[draw.indices].square().mean().item(), rel=1e-5)


def test_selections_look_at_the_returned_loss_alone(tmp_path):
    # Largest losses of the returned kind: after zero weights all are equal, and the first step decides.
    rule = {"keep": 0.25, "rule": "top", "start": 0.0, "end": 1.0, "interrupt": 0}
    seen = [
        fit(tmp_path, quiet(selection=InBatchSelection(**rule), score="loss"), module)[0].seen
        for module in (Linear(), LogsMore(False), LogsMore(True))
    ]
    assert seen[0] == seen[1] == seen[2]
