"""Every layout of outputs and targets, in every attack and metric, against torchmetrics and closed forms."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.plugins import HalfPrecision
from support.training import trainer
from torch import nn
from torch.distributions import Bernoulli, kl_divergence
from torch.nn import functional
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy, softplus
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics.functional.classification import (
    binary_accuracy,
    multiclass_accuracy,
    multilabel_accuracy,
)

from lightning_sgd import (
    AdversarialTraining,
    GradientNoiseScale,
    LpAttack,
    RankMe,
    RobustAccuracy,
    RobustLoss,
    TailIndex,
    TangentKernelMonitor,
    TitrationScore,
    WeightRank,
    separation_margin,
    titration_curve,
)

N, EPS = 12, 0.125
WEIGHT = torch.tensor([1.0, -2.0])
HALVES = [torch.bfloat16, torch.float16]


def same(x):
    return x


def pair(dim):
    return lambda z: torch.stack([-z / 2, z / 2], dim)


LAYOUTS = {
    "two logits": ((), pair(1), same),
    "column of labels": ((), pair(1), lambda y: y[:, None].int()),
    "flat logit": ((), same, same),
    "one logit": ((), lambda z: z[:, None], same),
    "one logit, float labels": ((), lambda z: z[:, None], lambda y: y[:, None].float()),
    "tokens": ((5,), lambda z: {"logits": pair(-1)(z)}, same),
    "one logit per token": ((5,), lambda z: z[..., None], same),
    "pixels": ((3, 4), pair(1), lambda y: y[:, None]),
    "one logit per pixel": ((3, 4), lambda z: z[:, None], lambda y: y.float()),
}
"""Positions per sample, and how log-odds and labels are presented. All are the same linear classifier."""


def normal(*shape, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


class Linear(LightningModule):
    """Classifies each position by its own two features, so that the worst case is known for each."""

    def __init__(self, layout):
        super().__init__()
        positions, self.present, present_labels = LAYOUTS[layout]
        self.weight = nn.Parameter(WEIGHT.clone())
        # On a grid, so that half precision is exact and no margin is zero.
        self.x = (4 * normal(N, *positions, 2)).round() / 8 + torch.tensor([1 / 16, 0])
        self.y = (self.x @ WEIGHT > normal(N, *positions, seed=1)).long()
        self.y[normal(N, *positions, seed=2) > 0.7] = -100
        self.y[0] = -100
        self.targets, self.mask, self.seen = present_labels(self.y), self.y >= 0, []

    def forward(self, x):
        self.seen.append(x.detach())
        return self.present(x @ self.weight)

    def margins(self, eps):
        return ((2 * self.y - 1) * (self.x @ WEIGHT) - eps * WEIGHT.abs().sum())[self.mask]

    def training_step(self, batch, batch_idx):
        return softplus((1 - 2 * self.y) * (batch[0] @ self.weight).float())[self.mask].mean()

    def on_train_batch_end(self, outputs, batch, batch_idx):
        self.loss = outputs["loss"].item()

    def validation_step(self, batch, batch_idx):
        pass

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1e-9)

    def fit(self, tmp_path, callback, **settings):
        data = DataLoader(TensorDataset(self.x, self.targets), N)
        running = trainer(tmp_path, callbacks=[callback], max_epochs=1, **settings)
        running.fit(self, data, data)
        return {key: value.item() for key, value in running.callback_metrics.items()}


def robust(model, x, y, eps=0.0, **settings):
    """Accuracy and loss, over batches of unequal sizes."""
    attack = LpAttack("linf", eps, steps=2, bounds=None, **settings)
    metrics = RobustAccuracy(attack), RobustLoss(attack)
    for metric in metrics:
        for rows in (slice(1), slice(1, None)):
            metric.update(model, x[rows], y[rows])
    return pytest.approx([metric.compute().item() for metric in metrics], rel=1e-5)


def closed_form(margins):
    return [(margins > 0).float().mean().item(), softplus(-margins).mean().item()]


# At ε = 0, against torchmetrics


@pytest.mark.parametrize("dtype", [torch.float32, *HALVES], ids=str)
@pytest.mark.parametrize(("positions", "dim"), [((), 1), ((5,), 1), ((5,), -1), ((4, 5), 1)])
@pytest.mark.parametrize("ignored", [-100, 0, 255])
def test_multiclass(dtype, positions, dim, ignored):
    logits = normal(N, 3, *positions).to(dtype).float()
    y = (logits + normal(*logits.shape, seed=1)).argmax(1)
    y[normal(*y.shape, seed=2) > 0.5] = ignored
    accuracy = multiclass_accuracy(logits, y, 3, "micro", ignore_index=ignored).item()
    expected = [accuracy, cross_entropy(logits, y, ignore_index=ignored).item()]
    outputs = logits.movedim(1, dim).to(dtype)
    assert robust(same, outputs, y.byte() if ignored >= 0 else y, ignore_index=ignored) == expected
    for loss_fn in (
        partial(cross_entropy, ignore_index=ignored),
        nn.CrossEntropyLoss(ignore_index=ignored, reduction="none"),
    ):
        assert robust(same, logits, y, loss_fn=loss_fn) == expected
    changed = TitrationScore(gamma=0.0, ignore_index=ignored)(outputs, y)
    assert changed.item() == pytest.approx(1 - accuracy, abs=1e-6)


@pytest.mark.parametrize(
    ("model", "loss_fn"),
    [
        (same, binary_cross_entropy_with_logits),
        (same, partial(binary_cross_entropy_with_logits, pos_weight=torch.tensor(9.0))),
        (same, lambda z, y: softplus((1 - 2 * y) * z)),
        (torch.sigmoid, functional.binary_cross_entropy),
        (torch.sigmoid, functional.mse_loss),
    ],
)
def test_the_loss_tells_a_logit_from_a_probability(model, loss_fn):
    z = normal(60, 1)
    y = (z > normal(60, 1, seed=1)).float()
    expected = [binary_accuracy(z, y).item(), loss_fn(model(z), y).mean().item()]
    assert robust(model, z, y.bfloat16(), loss_fn=loss_fn) == expected


def test_multilabel_and_soft_labels():
    z = normal(N, 3)
    y = (z > normal(N, 3, seed=1)).float()
    y[0], y[1, 1] = torch.eye(3)[0], -100  # the first batch looks one-hot
    loss = binary_cross_entropy_with_logits(z[y >= 0], y[y >= 0]).item()
    accuracy = multilabel_accuracy(z, y, 3, average="micro", ignore_index=-100).item()
    assert robust(same, z, y, loss_fn=binary_cross_entropy_with_logits) == [accuracy, loss]
    soft = normal(N, 3, seed=1).softmax(1)
    accuracy = multiclass_accuracy(z, soft.argmax(1), 3, "micro").item()
    assert robust(same, z, soft) == [accuracy, cross_entropy(z, soft).item()]


def test_what_cannot_be_inferred_is_reported():
    z = normal(N, 3, 3)
    y = z.argmax(-1)
    with pytest.warns(UserWarning, match="ambiguous.*`class_dim`"):
        robust(same, z, y)
    assert robust(same, z, y, class_dim=-1) == [1.0, cross_entropy(z.mT, y).item()]
    with pytest.raises(ValueError, match=r"to 255 .*Set `ignore_index`"):
        robust(same, z, torch.full_like(y, 255))
    for multilabel in (z[:, 0] > 0).float(), (z[:, 0] > 0).long():
        with pytest.raises(ValueError, match=r"sum to 1.*binary_cross_entropy_with_logits"):
            robust(same, z[:, 0], multilabel)
    with pytest.warns(UserWarning, match="accuracy is undefined"):
        robust(same, z, y + 3, loss_fn=lambda z, _: z)
    with pytest.warns(UserWarning, match="read as logits"):
        robust(torch.sigmoid, normal(40, 1), torch.ones(40))
    with pytest.warns(UserWarning, match="read as logits"):
        titration_curve(torch.sigmoid, normal(40, 1))


# At ε > 0, against a linear model


@pytest.mark.parametrize("dtype", [torch.float32, *HALVES], ids=str)
@pytest.mark.parametrize("layout", LAYOUTS)
def test_metrics_reach_the_worst_case(layout, dtype):
    model = Linear(layout).to(dtype)
    for eps in (0.0, EPS):
        assert robust(model, model.x.to(dtype), model.targets, eps) == closed_form(
            model.margins(eps)
        )


@pytest.mark.parametrize("objective", ["madry", "free"])
@pytest.mark.parametrize("layout", ["one logit", "tokens", "one logit per pixel"])
def test_training_and_validation_in_bfloat16_reach_the_worst_case(tmp_path, layout, objective):
    model, attack = Linear(layout), LpAttack("linf", EPS, steps=3, bounds=None)
    callback = AdversarialTraining(attack, objective, warmup=0, save_figure=False)
    logged = model.fit(tmp_path, callback, precision="bf16-true")
    accuracy, loss = closed_form(model.margins(EPS))
    found = logged["robust/val_accuracy"], logged["robust/val_loss"], model.loss
    assert found == pytest.approx((accuracy, loss, loss))
    # Ignored samples have no gradient, which is not gradient masking.
    assert callback.curve.vanished == 0
    assert callback.curve.num_samples == model.mask.reshape(N, -1).any(1).sum()


@pytest.mark.parametrize("layout", LAYOUTS)
def test_trades_adds_the_mean_divergence(tmp_path, layout):
    model, attack = Linear(layout), LpAttack("linf", EPS, steps=2, bounds=None)
    callback = AdversarialTraining(attack, "trades", warmup=0, beta=2.0, num_eval_batches=0)
    model.fit(tmp_path, callback)
    attacked, clean = (x @ WEIGHT for x in model.seen[-2:])
    counted = model.mask if model.mask.ndim > 1 else slice(None)
    assert ((attacked - clean).abs()[counted] == 3 * EPS).all()
    divergence = kl_divergence(Bernoulli(logits=clean), Bernoulli(logits=attacked))[counted].mean()
    assert model.loss == pytest.approx(closed_form(model.margins(0))[1] + 2 * divergence.item())


@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_tangent_kernel_has_the_hessian_of_logistic_regression(tmp_path, layout):
    model = Linear(layout)
    monitor = TangentKernelMonitor(
        num_products=4, every_n_steps=1, max_overhead=None, save_figure=False
    )
    logged = model.fit(tmp_path, monitor)
    x, margins = model.x[model.mask], model.margins(0)
    hessian = x.T * margins.sigmoid() * (-margins).sigmoid() @ x / len(x)
    expected = torch.linalg.eigvalsh(hessian)[-1].item(), (-margins).exp().mean().item()
    found = logged["tangent_kernel/lambda_max"], logged["tangent_kernel/residual"]
    assert found == pytest.approx(expected, rel=1e-4)


@pytest.mark.parametrize("layout", [name for name, layout in LAYOUTS.items() if not layout[0]])
def test_titration_of_a_binary_classifier(layout):
    model = Linear(layout)
    curve = titration_curve(model, model.x, [2.0], gamma=0.7, repeats=1, reference=model.targets)
    noisy = model.seen[-1]
    right = ((2 * model.y - 1) * (noisy @ WEIGHT)).sigmoid()[model.mask]
    assert curve.changed[0] == pytest.approx((right < 0.5).float().mean().item())
    assert 0 < curve.joint[0] == pytest.approx((right < 0.3).float().mean().item())
    score = TitrationScore(gamma=0.7)(model(noisy), model.targets)
    assert score.item() == pytest.approx(curve.joint[0])


def test_ignored_samples_do_not_limit_the_separation():
    assert separation_margin(torch.tensor([0.0, 1.0, 3.0]), torch.tensor([0, -100, 1])) == 3


# Half precision


def test_a_confident_float16_model_does_not_look_robust():
    # The gradient at a margin of 30 is 1e-13.
    x, y = torch.ones(2, 1).half(), torch.ones(2).bool()
    assert robust(lambda x: 30 * x, x, y, 2.0, random_start=False) == [0.0, 30.0]


@pytest.mark.parametrize("dtype", HALVES, ids=str)
def test_normalized_pixels_are_within_bounds_after_rounding(dtype):
    attack = LpAttack("linf", 0.05, mean=[0.485], std=[0.229])
    x = ((torch.tensor([[0.0], [1.0]]) - 0.485) / 0.229).to(dtype)
    pixels = attack(same, x, torch.tensor([0, 1])).float() * 0.229 + 0.485
    assert pixels.flatten().tolist() == pytest.approx([0.05, 0.95], abs=0.004)
    with pytest.raises(ValueError, match="within `bounds`"):
        attack(same, 1.2 * x, torch.tensor([0, 1]))


def test_confidence_is_not_rounded_to_bfloat16():
    logits = torch.tensor([[0.0, 7.0]]).bfloat16()  # 0.99909, and both this and gamma round to 1
    assert TitrationScore(gamma=0.999)(logits, torch.tensor([0])) == 1
    with HalfPrecision("bf16-true").forward_context():
        assert titration_curve(same, logits, [0.0], gamma=0.999).confident == (1.0,)


@pytest.mark.parametrize(
    ("make", "more"),
    [
        (partial(RankMe, center=True), ()),
        (GradientNoiseScale, (4,)),
        (TailIndex, ()),
        (WeightRank, ()),
    ],
)
def test_metrics_of_a_bfloat16_module_accumulate_in_full_precision(make, more):
    converted, plain = make(), make()
    HalfPrecision("bf16-true").convert_module(nn.Sequential(converted))
    for metric in (converted, plain):
        metric.update(3 + normal(301, 8), *more)
    torch.testing.assert_close(converted.compute(), plain.compute(), rtol=0, atol=0)
