"""A sample's score is right or absent: with detectors, collators that encode texts, pairs, and regressions."""

import random
import re
import warnings

import numpy as np
import pytest
import torch
from lightning.pytorch import LightningModule
from support.training import trainer
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss, normalize
from torch.utils.data import DataLoader, TensorDataset

import lightning_sgd
from lightning_sgd import HardSampleMonitor, NoEffectWarning, PrioritySampling

B, ANCHORS = 8, 12


class Model(LightningModule):
    def __init__(self, step, lr=0.0, sizes=(4, 4)):
        super().__init__()
        torch.manual_seed(0)
        self.net, self.step, self.lr = nn.Linear(*sizes), step, lr
        self.other = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 4))

    def training_step(self, batch):
        return self.step(self, batch)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), self.lr)


def fit(folder, kind, model, loader, max_epochs=2):
    callback = kind(save_figure=False)
    trainer(folder, callbacks=[callback], max_epochs=max_epochs).fit(model, loader)
    return callback


# Detectors.


def images():
    torch.manual_seed(0)
    boxes = [
        {"anchors": torch.randperm(ANCHORS)[:num], "classes": torch.randint(1, 4, (num,))}
        for num in [1, 2, 3] * 8
    ]
    return [(torch.randn(ANCHORS, 4), each) for each in boxes]


def as_lists(samples):
    return tuple(zip(*samples, strict=True))


def with_mined_negatives(model, batch):
    model.logits = model.net(torch.stack(batch[0]))
    model.logits.retain_grad()
    return mined_loss(model.logits, batch[1])


def mined_loss(logits, annotations):
    targets = torch.zeros(len(logits), ANCHORS, dtype=torch.long)
    for i, boxes in enumerate(annotations):
        targets[i, boxes["anchors"]] = boxes["classes"]
    losses = cross_entropy(logits.mT, targets, reduction="none")
    positive = targets > 0
    order = losses.detach().masked_fill(positive, -1).argsort(1, descending=True).argsort(1)
    mined = order < positive.sum(1, keepdim=True)
    return (losses[positive].sum() + losses[mined].sum()) / len(targets)


def test_mined_negatives_get_no_score_and_the_warning_names_the_remedy(tmp_path):
    loader = DataLoader(images(), B, collate_fn=as_lists)
    with pytest.warns(NoEffectWarning, match="writes into zeros.*priority_mean"):
        monitor = fit(tmp_path, HardSampleMonitor, Model(with_mined_negatives), loader)
    assert monitor.scores.isnan().all()


def test_mined_negatives_get_the_weight_of_their_image(tmp_path):
    class Checked(Model):
        def on_train_batch_end(self, outputs, batch, batch_idx):
            draw = draws[-1]
            weights = 1 / (len(images()) * draw.probabilities.float())
            logits = self.logits.detach().requires_grad_()
            (plain,) = torch.autograd.grad(mined_loss(logits, batch[1]), logits)
            torch.testing.assert_close(self.logits.grad, weights[:, None, None] * plain)

        def on_before_backward(self, loss):
            draws.append(self.trainer.callbacks[0].run._draw)

    draws = []
    loader = DataLoader(images(), B, collate_fn=as_lists)
    fit(tmp_path, PrioritySampling, Checked(with_mined_negatives), loader)
    assert not draws[-1].is_uniform


def test_the_detector_of_the_guide_scores_each_image(tmp_path, root):
    guide = (root / "docs/hard_samples.md").read_text(encoding="utf-8")
    namespace = {"torch": torch, "lightning_sgd": lightning_sgd}
    exec(re.search(r"```python\n(def training_step.*?)```", guide, re.DOTALL)[1], namespace)
    step, data = namespace["training_step"], images()
    loader = DataLoader(data, B, shuffle=True, collate_fn=as_lists)
    monitor = fit(tmp_path, HardSampleMonitor, model := Model(step), loader)
    alone = torch.stack([step(model, as_lists([each])) for each in data])
    torch.testing.assert_close(monitor.scores, alone.detach())


def test_two_draws_that_share_their_tensors_are_told_apart(tmp_path):
    def step(model, batch):
        logits = torch.cat(
            [model.net(x)[boxes["anchors"]] for x, boxes in zip(*batch, strict=True)]
        )
        classes = torch.cat([boxes["classes"] for boxes in batch[1]])
        return cross_entropy(logits, classes, reduction="sum")

    data = images()[:5]
    loader = DataLoader(data, B, sampler=[0, 1, 0, 2, 2, 3, 1, 4], collate_fn=as_lists)
    monitor = fit(tmp_path, HardSampleMonitor, model := Model(step), loader)
    alone = torch.stack([step(model, as_lists([each])) for each in data])
    torch.testing.assert_close(monitor.scores, alone.detach())


# Collators.


def texts():
    generator = random.Random(0)
    return [("".join(generator.choices("abcd", k=2 + i % 7)), i % 3) for i in range(40)]


def encode(samples):
    counts = [[text.count(letter) / 2 for letter in "abcd"] for text, _ in samples]
    return torch.tensor(counts), torch.tensor([3 - label for _, label in samples])


def sort_and_encode(samples):
    return encode(sorted(samples, key=lambda sample: -len(sample[0])))


def classify(model, batch):
    return cross_entropy(model.net(batch[0]), batch[1])


def test_a_collator_that_sorts_its_texts_is_declined(tmp_path):
    loader = DataLoader(texts(), B, collate_fn=sort_and_encode)
    with pytest.warns(NoEffectWarning, match="another order.*sort in `training_step`"):
        monitor = fit(tmp_path, HardSampleMonitor, Model(classify), loader)
    assert monitor.scores.isnan().all()
    with pytest.raises(ValueError, match=r"another order.*sort in `training_step`"):
        fit(tmp_path, PrioritySampling, Model(classify), loader)


def test_a_collator_that_keeps_the_order_is_verified(tmp_path):
    loader = DataLoader(texts(), B, shuffle=True, collate_fn=encode)
    monitor = fit(tmp_path, HardSampleMonitor, model := Model(classify), loader, max_epochs=3)
    x, y = encode(texts())
    torch.testing.assert_close(monitor.scores, cross_entropy(model.net(x), y, reduction="none"))
    assert "Assumes" not in monitor.findings[0].summary
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "PrioritySampling")
        fit(tmp_path, PrioritySampling, Model(classify), loader)


class Augmenting:
    """Has a counter and generators of its own, and draws from the global ones."""

    def __init__(self):
        self.calls, self.torch, self.numpy = 0, torch.Generator(), np.random.default_rng(0)

    def __call__(self, samples):
        self.calls += 1
        x, y = encode(samples)
        noise = torch.rand((), generator=self.torch) + self.numpy.random() + torch.rand(())
        return x + noise / self.calls, y


def test_the_second_collation_leaves_training_as_it_is(tmp_path):
    def weights(*callbacks):
        model = Model(classify, 0.1)
        loader = DataLoader(texts(), B, shuffle=True, collate_fn=Augmenting())
        trainer(tmp_path, callbacks=list(callbacks), max_epochs=2).fit(model, loader)
        return model.state_dict()

    monitored = weights(HardSampleMonitor(save_figure=False))
    torch.testing.assert_close(monitored, weights(), rtol=0, atol=0)


def test_one_batch_of_a_sorter_that_cannot_be_traced_does_not_end_the_run(tmp_path):
    def sort_and_pad(samples):
        rows = sorted(samples, key=lambda sample: sample[0])
        return torch.tensor([x for x, _ in rows]), torch.tensor([3 - y for _, y in rows])

    data = [([float(i * 7 % 24), 1.0, 2.0, 3.0], i % 3) for i in range(24)]
    # In the last batch of the warm-up, two samples differ in their labels only.
    first, second = torch.randperm(24, generator=torch.Generator().manual_seed(0))[-2:].tolist()
    data[first] = data[second][0][:], (data[second][1] + 1) % 3
    loader = DataLoader(data, B, collate_fn=sort_and_pad)
    with pytest.warns(UserWarning, match="neither weights nor scores a batch"):
        callback = fit(tmp_path, PrioritySampling, Model(classify), loader)
    assert callback.run.num_batches == 6


# Pairs.


def similarities(model, batch):
    return 5 * normalize(model.net(batch[0])) @ normalize(model.other(batch[1])).T


def with_frozen_keys(model, batch):
    return normalize(model.net(batch[0])) @ batch[1].T


def with_more_negatives(model, batch):
    return model.net(batch[0]) @ model.other(torch.cat([batch[1], -batch[1]])).T


def of_two_views(model, batch):
    views = normalize(model.other(torch.cat(batch)))
    logits = (views @ views.T).masked_fill(torch.eye(len(views), dtype=torch.bool), -torch.inf)
    return logits.roll(len(batch[0]), 1)


def one_way(logits):
    return cross_entropy(logits, torch.arange(len(logits)))


def both_ways(logits):
    return (one_way(logits) + one_way(logits.T)) / 2


def rows(logits):
    return logits.logsumexp(1) - logits.diagonal()


def of_both(logits):
    return (rows(logits) + rows(logits.T)) / 2


PAIRS = {
    "one direction": (similarities, one_way, rows),
    "both directions": (similarities, both_ways, of_both),
    "frozen keys": (with_frozen_keys, one_way, rows),
    "frozen keys, both directions": (with_frozen_keys, both_ways, of_both),
    "more negatives": (with_more_negatives, one_way, rows),
    "two views": (of_two_views, one_way, lambda z: rows(z).view(2, -1).mean(0)),
    "unreduced": (similarities, lambda z: cross_entropy(z, torch.arange(B), reduction="none").mean(), rows),
    "by hand": (similarities, lambda z: -z.log_softmax(1).diagonal().mean(), rows),
}  # fmt: skip


def pairs():
    torch.manual_seed(1)
    return DataLoader(TensorDataset(torch.randn(3 * B, 4), torch.randn(3 * B, 4)), B)


@pytest.mark.parametrize(("logits", "loss", "expected"), PAIRS.values(), ids=PAIRS)
def test_the_score_of_a_pair_is_its_row(tmp_path, logits, loss, expected):
    model = Model(lambda model, batch: loss(logits(model, batch)))
    monitor = fit(tmp_path, HardSampleMonitor, model, pairs())
    losses = torch.cat([expected(logits(model, batch)) for batch in pairs()])
    torch.testing.assert_close(monitor.scores, losses.detach())


def test_rows_that_contrast_features_are_not_taken_for_pairs(tmp_path):
    def step(model, batch):  # there are as many features as samples
        return one_way(model.net(model.other(batch[0])).T @ model.net(model.other(batch[1])))

    with pytest.warns(NoEffectWarning, match="priority_mean"):
        monitor = fit(tmp_path, HardSampleMonitor, Model(step, sizes=(4, B)), pairs())
    assert monitor.scores.isnan().all()


# Regressions.


def regress(model, batch):
    return mse_loss(model.net(batch[0]), batch[1])


@pytest.mark.parametrize("start", [0, 1024])
@pytest.mark.parametrize("offset", [0, 30], ids=["standardized", "steeply falling"])
def test_a_stretch_of_wrong_targets_ranks_first_without_shuffling(tmp_path, start, offset):
    torch.manual_seed(0)
    x = torch.randn(2048, 4)
    y = offset + x.flip(1) + 0.1 * torch.randn(2048, 4)
    y[start : start + 256] += 3 * torch.randn(256, 4)
    loader = DataLoader(TensorDataset(x, y), 128)
    monitor = fit(tmp_path, HardSampleMonitor, Model(regress, 0.5), loader, max_epochs=4)
    hardest = monitor.ranking_scores.topk(256).indices
    assert ((start <= hardest) & (hardest < start + 256)).sum() > 240


def test_a_gap_among_the_scores_is_no_warning_without_classes(tmp_path):
    torch.manual_seed(0)
    x = torch.randn(1000, 4)
    noise = torch.where(x[:, :1] > 1.3, 2.0, 0.1) * torch.randn(1000, 4)
    loader = DataLoader(TensorDataset(x, x + noise), 100, shuffle=True)
    monitor = fit(tmp_path, HardSampleMonitor, Model(regress, 0.5), loader, max_epochs=5)
    assert [(each.code, each.severity) for each in monitor.findings] == [
        ("hardest_samples", "info")
    ]
