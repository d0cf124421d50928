"""Titration and the tangent kernel for logits per token or pixel."""

from __future__ import annotations

import pytest
import torch
from lightning.pytorch import LightningModule
from support.training import trainer
from torch.utils.data import DataLoader

from lightning_sgd import TangentKernelMonitor, TitrationMonitor
from lightning_sgd.functional import titration_curve

FULL = {"save_figure": False, "max_overhead": None}


def randn(*shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize(
    ("shape", "model"),
    [
        ((40, 20, 3), lambda x: x[..., :2]),
        ((40, 20, 3), lambda x: x[..., :1]),
        ((10, 3, 16, 16), lambda x: x[:, :2]),
        ((10, 3, 16, 16), lambda x: x[:, :2].movedim(1, -1)),
        ((10, 3, 16, 16), lambda x: x[:, 0]),
    ],
)
def test_noise_as_strong_as_a_gaussian_signal_flips_a_quarter_of_the_signs(shape, model):
    curve = titration_curve(model, randn(*shape), [0.0, 1.0], batch_size=32)
    assert curve.changed == (0, pytest.approx(0.25, abs=0.03))  # arctan(σ)/π
    assert curve.classes == pytest.approx((0.5, 0.5), abs=0.08)


def test_copies_of_a_prediction_do_not_narrow_the_interval():
    def copied(x):
        return 5 * x[:, None].expand(-1, 7, -1)

    single = titration_curve(lambda x: 5 * x, randn(30, 3))
    with pytest.warns(UserWarning, match="ambiguous; assuming dimension -1"):
        dense = titration_curve(copied, randn(30, 3))
    assert (dense.low, dense.high, *dense.joint) == pytest.approx(
        (single.low, single.high, *single.joint)
    )


def test_reference_labels_per_token():
    probes, labels = randn(6, 4, 4), torch.tensor([0, 1, 3, -100]).repeat(6, 1)
    for dim in (1, -1):
        curve = titration_curve(lambda x: x, probes, [0.0], reference=labels, class_dim=dim)
        assert curve.changed == pytest.approx(
            [(probes.argmax(dim) != labels)[:, :3].double().mean().item()]
        )


class Tagger(LightningModule):
    """Has as many tokens as classes, and predicts class 2 for padding only."""

    def __init__(self, class_dim=-1):
        super().__init__()
        self.weight, self.class_dim = torch.nn.Parameter(randn(5, 2)), class_dim

    def forward(self, inputs_embeds, attention_mask):
        padding = 100.0 - 200 * attention_mask[..., None]
        return torch.cat([inputs_embeds @ self.weight, padding], -1).movedim(-1, self.class_dim)

    def training_step(self, batch, batch_idx):
        return self.weight.square().sum()

    validation_step = training_step

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)


def fit(tmp_path, module, monitor):
    rest = {"attention_mask": torch.tensor([1, 1, 0]), "labels": torch.tensor([0, 1, -100])}
    loader = DataLoader([{"inputs_embeds": x, **rest} for x in randn(8, 3, 5)], 8)
    running = trainer(tmp_path, max_epochs=1, callbacks=[monitor])
    running.fit(module, loader, loader)
    return running.callback_metrics


@pytest.mark.parametrize("class_dim", [None, 1])
def test_titration_skips_padding(tmp_path, class_dim):
    fit(tmp_path, Tagger(class_dim or -1), monitor := TitrationMonitor(class_dim=class_dim, **FULL))
    assert [share > 0 for share in monitor.curve.classes] == [True, True, False]


def test_the_kernel_follows_class_dim_and_warns_without(tmp_path):
    with pytest.warns(UserWarning, match="ambiguous; assuming dimension -1"):
        last = fit(tmp_path, Tagger(), TangentKernelMonitor(**FULL))
    first = fit(tmp_path, Tagger(1), TangentKernelMonitor(class_dim=1, **FULL))
    assert last["tangent_kernel/lambda_max"] > 0
    torch.testing.assert_close(first, last, equal_nan=True)
