"""``linear_cross_entropy`` gets the scores of a linear layer and a cross-entropy on each sample alone."""

from __future__ import annotations

import csv

import pytest
import torch
from lightning.pytorch import LightningModule
from support.training import trainer
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import HardSampleMonitor, PrioritySampling

pytestmark = pytest.mark.skipif(
    not hasattr(functional, "linear_cross_entropy"), reason="needs a newer torch"
)

NUM, LENGTH, WIDTH, CLASSES = 14, 4, 6, 5
WEIGHT = torch.linspace(0.5, 2, CLASSES)


def samples():
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(NUM, LENGTH, WIDTH, generator=generator)
    labels = torch.randint(CLASSES, (NUM, LENGTH), generator=generator)
    is_padding = torch.arange(LENGTH) > torch.arange(NUM)[:, None] % LENGTH
    return TensorDataset(inputs, labels.masked_fill(is_padding, -100))


class Model(LightningModule):
    def __init__(self, step, kind, lr=0.0):
        super().__init__()
        torch.manual_seed(0)
        self.body = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh())
        self.head = nn.Linear(WIDTH, CLASSES)
        self.step, self.kind, self.lr = step, kind, lr

    def loss(self, features, labels, **settings):
        if self.kind == "apart":
            return functional.cross_entropy(self.head(features), labels, **settings)
        if self.kind == "chunked":
            settings["options"] = nn.LinearCrossEntropyOptions(batch_chunk_size=3)
        weight, bias = self.head.parameters()
        return functional.linear_cross_entropy(
            features, weight, labels, linear_bias=bias, **settings
        )

    def training_step(self, batch):
        return self.step(self.loss, self.body(batch[0]), batch[1])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=self.lr)


STEPS = {
    "classes": lambda loss, x, y: loss(x[:, 0], y[:, 0]),
    "class weights": lambda loss, x, y: loss(x[:, 0], y[:, 0], weight=WEIGHT),
    "tokens": lambda loss, x, y: loss(x.flatten(0, 1), y.flatten()),
    "ignored class": lambda loss, x, y: loss(x.flatten(0, 1), y.flatten().abs(), ignore_index=100),
    "sum over a count": lambda loss, x, y: loss(x.flatten(0, 1), y.flatten(), reduction="sum") / (y >= 0).sum(),
    "unreduced": lambda loss, x, y: loss(x.flatten(0, 1), y.flatten(), reduction="none").sum() / (y >= 0).sum(),
    "selected tokens": lambda loss, x, y: loss(x[y >= 0], y[y >= 0]),
    "with another term": lambda loss, x, y: 2 * loss(x[:, 0], y[:, 0]) + x.square().mean(),
    "a loop": lambda loss, x, y: sum(map(loss, x, y)) / len(x),
}  # fmt: skip


def fit(folder, model, *callbacks):
    trainer(folder, callbacks=list(callbacks), max_epochs=2).fit(model, DataLoader(samples(), 4))
    return model


@pytest.mark.parametrize("kind", ["fused", "chunked"])
@pytest.mark.parametrize("name", STEPS)
def test_a_sample_has_the_loss_that_it_has_alone(tmp_path, name, kind):
    fit(tmp_path, Model(STEPS[name], kind), monitor := HardSampleMonitor(save_figure=False))
    model = Model(STEPS[name], "apart")
    with torch.no_grad():
        alone = torch.stack([model.training_step(batch) for batch in DataLoader(samples(), 1)])
    torch.testing.assert_close(monitor.scores, alone)
    assert torch.equal(monitor.ranking_scores, monitor.scores)


@pytest.mark.parametrize("kind", ["fused", "chunked"])
def test_training_is_bitwise_identical_and_labels_are_listed(tmp_path, kind):
    watched = fit(
        tmp_path, Model(STEPS["classes"], kind, 0.5), HardSampleMonitor(save_figure=False)
    )
    plain = fit(tmp_path, Model(STEPS["classes"], kind, 0.5))
    torch.testing.assert_close(watched.state_dict(), plain.state_dict(), rtol=0, atol=0)
    with (tmp_path / "hard_samples.csv").open() as file:
        rows = sorted(csv.DictReader(file), key=lambda row: int(row["index"]))
    assert [int(row["label"]) for row in rows] == samples().tensors[1][:, 0].tolist()
    assert {bool(row["prediction"]) for row in rows} == {kind == "fused"}


@pytest.mark.parametrize("name", ["classes", "tokens"])
@pytest.mark.filterwarnings("ignore:PrioritySampling")
def test_priority_sampling_trains_as_with_the_two_calls(tmp_path, name):
    fused, apart = (
        fit(tmp_path, Model(STEPS[name], kind, 0.5), PrioritySampling())
        for kind in ("fused", "apart")
    )
    torch.testing.assert_close(fused.state_dict(), apart.state_dict())
