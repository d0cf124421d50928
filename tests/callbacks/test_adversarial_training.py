"""AdversarialTraining against loops written by hand, with worst-case inputs of linear models in closed form."""

from __future__ import annotations

from collections import namedtuple
from dataclasses import dataclass
from functools import partial

import pytest
import torch
from lightning.pytorch import Callback, LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import MixedPrecision
from lightning.pytorch.strategies import DDPStrategy
from support.callback_checks import Subject, check_two_ranks
from support.callback_training import Classifier, Training
from support.training import trainer
from support.waiting import HANG_TIMEOUT
from support.watching import assert_same_trace
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import (
    AdversarialTraining,
    BatchSizeDoubling,
    ByzantineStrategy,
    LpAttack,
    NoEffectWarning,
    Presampling,
    PrioritySampling,
)

EPS, D, B, N = 0.2, 5, 8, 28
# From the inputs: a linear model then has one worst point, which the first steps reach.
ATTACK = LpAttack("linf", EPS, steps=3, bounds=None, random_start=False)


@dataclass
class Sample:
    x: torch.Tensor
    y: torch.Tensor


Pair = namedtuple("Pair", ["x", "y"])
FORMATS = {
    "list": list,
    "tuple": tuple,
    "dict": lambda pair: dict(zip("yx", reversed(pair), strict=True)),
    "named tuple": lambda pair: Pair(*pair),
    "dataclass": lambda pair: Sample(*pair),
    "nested": lambda pair: {"data": (pair[0], "a name"), "more": {"label": pair[1]}},
}


def parts(batch):
    if isinstance(batch, dict):
        return (batch["x"], batch["y"]) if "x" in batch else (batch["data"][0], *_label(batch))
    return (batch.x, batch.y) if isinstance(batch, Sample) else batch


def _label(batch):
    return [batch["more"]["label"]]


def data(make_batch=tuple, sampler=None):
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(N, D, generator=generator)
    y = (x.sum(1) > 0).long()

    def collate(items):
        return make_batch([torch.stack(column) for column in zip(*items, strict=True)])

    return DataLoader(TensorDataset(x, y), batch_size=B, collate_fn=collate, sampler=sampler)


def weights():
    return torch.stack([torch.zeros(D), torch.linspace(-1, 0.5, D)])


class Linear(LightningModule):
    """Two classes, and a step that keeps what it is trained on."""

    def __init__(self, lr=0.5):
        super().__init__()
        self.layer = torch.nn.Linear(D, 2, bias=False)
        self.layer.weight.data.copy_(weights())
        self.lr, self.seen = lr, []

    def forward(self, x):
        return self.layer(x)

    def training_step(self, batch, batch_idx):
        x, y = parts(batch)
        self.seen.append(x.detach().clone())
        return cross_entropy(self(x), y)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=self.lr)


class Validated(Linear):
    def validation_step(self, batch, batch_idx):
        pass

    test_step = validation_step


class Manual(Linear):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch, batch_idx):
        optimizer = self.optimizers()
        optimizer.zero_grad()
        self.manual_backward(super().training_step(batch, batch_idx))
        optimizer.step()


def fit(folder, *callbacks, module=None, loader=None, **settings):
    module = Linear() if module is None else module
    trainer(folder, callbacks=list(callbacks), **settings).fit(module, loader or data())
    return module


def adversarial(attack=ATTACK, **settings):
    constant = {} if "eps_schedule" in settings else {"warmup": 0.0}
    return AdversarialTraining(attack, **{**constant, "save_figure": False, **settings})


def worst(x, y, w, eps=EPS):
    """The point of the cube where the margin of the right class is smallest."""
    return x - eps * (2 * y[:, None] - 1) * (w[1] - w[0]).sign()


def by_hand(eps=lambda step: EPS, epochs=2, accumulate=1):
    """Gradient descent on the worst points; returns the weights."""
    w, step, num = weights().requires_grad_(), 0, 0
    optimizer = torch.optim.SGD([w], lr=0.5)
    for _ in range(epochs):
        for index, (x, y) in enumerate(data(), start=1):
            points = worst(x, y, w.detach(), eps(step))
            (cross_entropy(points @ w.T, y) / accumulate).backward()
            if index % accumulate == 0 or index == len(data()):
                optimizer.step()
                optimizer.zero_grad()
                num += 1
            step += 1
    return w.detach()


@pytest.mark.parametrize("make_batch", FORMATS.values(), ids=FORMATS)
@pytest.mark.oracle
def test_it_trains_on_the_worst_points_whatever_a_batch_looks_like(tmp_path, make_batch):
    module = fit(tmp_path, adversarial(), loader=data(make_batch))
    torch.testing.assert_close(module.layer.weight.detach(), by_hand())


WORKERS = ByzantineStrategy("mean", workers="micro_batch")


@pytest.mark.parametrize(
    ("settings", "module"),
    [
        ({"accumulate_grad_batches": 2}, Linear),
        ({}, Manual),
        ({"accumulate_grad_batches": 2, "strategy": WORKERS}, Linear),
    ],
    ids=["accumulation", "manual optimization", "micro-batches as workers"],
)
def test_it_does_so_in_every_kind_of_training(tmp_path, settings, module):
    trained = fit(
        tmp_path, adversarial(), module=module(), use_distributed_sampler=False, **settings
    )
    expected = by_hand(accumulate=settings.get("accumulate_grad_batches", 1))
    torch.testing.assert_close(trained.layer.weight.detach(), expected)


def test_half_precision_and_a_scaled_loss_change_nothing_of_the_attack(tmp_path):
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**10)
    plugin = MixedPrecision("16-mixed", "cpu", scaler)
    module = fit(tmp_path, adversarial(), plugins=[plugin], max_epochs=1)
    (x, y), *_ = data()
    torch.testing.assert_close(module.seen[0], worst(x, y, weights()))
    assert scaler.get_scale() == 2.0**10
    torch.testing.assert_close(module.layer.weight.detach(), by_hand(epochs=1), atol=0.01, rtol=0)


def test_a_compiled_layer_is_attacked(tmp_path):
    module = Linear()
    module.layer = torch.compile(module.layer, backend="eager")
    fit(tmp_path, adversarial(), module=module)
    torch.testing.assert_close(module.layer.weight.detach(), by_hand())


def test_the_radius_rises_evenly(tmp_path):
    # 8 batches in all; ε is full after half of them.
    module = fit(tmp_path, adversarial(warmup=0.5))
    expected = by_hand(lambda step: EPS * min(1, step / 4))
    torch.testing.assert_close(module.layer.weight.detach(), expected)


def test_the_radius_follows_a_schedule(tmp_path):
    module = fit(tmp_path, adversarial(eps_schedule=lambda progress: 1 - progress))
    expected = by_hand(lambda step: EPS * (1 - step / 8))
    torch.testing.assert_close(module.layer.weight.detach(), expected)


def test_a_schedule_counts_the_steps_of_growing_batches(tmp_path):
    # Four steps in the first epoch, and two with twice the batch in the second one.
    seen = []
    adversary = adversarial(eps_schedule=lambda progress: seen.append(6 * progress) or 1.0)
    fit(tmp_path, adversary, BatchSizeDoubling(every_n_epochs=1))
    assert sorted({round(progress, 6) for progress in seen}) == [0, 1, 2, 3, 4, 5]


@pytest.mark.ranks
def test_the_curve_comes_back_from_another_process(tmp_path):
    callback = adversarial(num_eval_batches=1)
    ddp = DDPStrategy(start_method="fork", timeout=HANG_TIMEOUT)
    run = trainer(tmp_path, callbacks=[callback], strategy=ddp, max_epochs=1)
    run.fit(Validated(), data(), data())
    assert callback.curve is None
    assert len(callback.plot().axes) == 2
    assert callback.curve.num_samples == B


def test_without_perturbed_samples_training_is_plain_bit_by_bit(tmp_path):
    # Evaluations attack all the same: they must leave no trace either.
    attack = LpAttack("linf", 0.1, steps=2)
    ours = Training(tmp_path, adversarial(attack, ratio=0.0), module=Classifier()).run()
    assert "robust/val_accuracy" in ours.record.keys
    plain = Training(tmp_path, module=Classifier()).run()
    assert_same_trace(ours.record.trace, plain.record.trace)


def test_a_share_of_the_samples_is_perturbed(tmp_path):
    module = fit(tmp_path, adversarial(ratio=0.3), max_epochs=50)
    originals = [x for _ in range(50) for x, _ in data()]
    changed = [
        (seen != x).any(1).sum().item() for seen, x in zip(module.seen, originals, strict=True)
    ]
    assert set(changed) == {1, 2, 3}  # 0.3 of 8, and of 4 in the last batch of an epoch
    assert sum(changed) / (50 * N) == pytest.approx(0.3, abs=0.02)


def test_one_long_step_from_a_random_start(tmp_path):
    # Towards the worst corner, s = ±1, a start δ₀ ends at min(δ₀·s + 1.25 ε, ε): on the boundary in 5 of 8 cases.
    module = fit(tmp_path, adversarial(objective="fast"), module=Linear(lr=0.0), max_epochs=40)
    shares = []
    for seen, (x, y) in zip(module.seen, [b for _ in range(40) for b in data()], strict=True):
        shares.append((seen - x) / (worst(x, y, weights()) - x))
    shares = torch.cat(shares)
    assert shares.min() >= 0.25 - 1e-4
    assert shares.max() <= 1 + 1e-4
    assert (shares > 1 - 1e-4).float().mean().item() == pytest.approx(5 / 8, abs=0.03)


@pytest.mark.oracle
def test_free_training_uses_each_gradient_twice(tmp_path):
    attack = LpAttack("l2", EPS, steps=3, step_size=0.15, bounds=None, random_start=False)
    module = fit(tmp_path, adversarial(attack, objective="free"))
    w = weights().requires_grad_()
    for _ in range(2):
        for x, y in data():
            delta = torch.zeros_like(x)
            for _ in range(3):
                points = (x + delta).requires_grad_()
                ascent, descent = torch.autograd.grad(cross_entropy(points @ w.T, y), [points, w])
                delta = delta + 0.15 * ascent / ascent.norm(dim=1, keepdim=True)
                delta = delta * (EPS / delta.norm(dim=1, keepdim=True)).clamp(max=1)
                with torch.no_grad():
                    w -= 0.5 * descent
    torch.testing.assert_close(module.layer.weight.detach(), w.detach())


class AtZero(Linear):
    """Inputs on the lower bound, and positive weights: the outputs change most in the upper corner."""

    def __init__(self):
        super().__init__()
        self.layer.weight.data.copy_(weights().abs())


@pytest.mark.oracle
def test_trades_adds_the_change_of_the_outputs(tmp_path):
    x, y = torch.zeros(4, D), torch.tensor([0, 1, 1, 1])
    # Not every seed: a start that is clamped to the input itself has no gradient.
    attack = LpAttack("linf", EPS, steps=20, seed=1)
    callback = adversarial(attack, objective="trades", beta=2.0)
    module = fit(
        tmp_path, callback, module=AtZero(), loader=DataLoader(TensorDataset(x, y), 4), max_steps=1
    )
    w = weights().abs().requires_grad_()
    clean, perturbed = ((points @ w.T).softmax(1) for points in (x, x + EPS))
    change = (clean * (clean.log() - perturbed.log())).sum(1).mean()
    (gradient,) = torch.autograd.grad(-clean.log()[range(4), y].mean() + 2 * change, w)
    torch.testing.assert_close(module.layer.weight.detach(), (w - 0.5 * gradient).detach())
    assert torch.equal(module.seen[0], x)


class Looks(Callback):
    """Looks at batches and at the robust metrics."""

    def __init__(self):
        self.batches, self.metrics = [], {}

    def on_train_batch_start(self, trainer, pl_module, batch, batch_idx):
        self.batches.append(parts(batch)[0].clone())

    def on_train_end(self, trainer, pl_module):
        self.metrics = {key: value.item() for key, value in trainer.callback_metrics.items()}


def test_other_callbacks_see_the_batch_as_it_was(tmp_path):
    looks = Looks()
    fit(tmp_path, adversarial(), looks, max_epochs=1)
    assert all(torch.equal(seen, x) for seen, (x, _) in zip(looks.batches, data(), strict=True))


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("objective", ["madry", "trades", "free"])
def test_priority_sampling_scores_what_is_trained_on(tmp_path, order, objective):
    attack = LpAttack("linf", EPS, steps=2, bounds=None)
    sampling = PrioritySampling(score="loss", save_figure=False, half_life=None)
    callbacks = [adversarial(attack, objective=objective), sampling][::order]
    module = Linear(lr=0.0)
    loader = DataLoader(data().dataset, batch_size=B)
    trainer(tmp_path, callbacks=callbacks).fit(module, loader)
    scores = sampling.run.sampler.table.scores
    x, y = data().dataset.tensors
    clean = cross_entropy(x @ weights().T, y, reduction="none")
    highest = cross_entropy(worst(x, y, weights()) @ weights().T, y, reduction="none")
    assert (scores > clean).all()
    if objective == "madry":
        torch.testing.assert_close(scores, highest)
    assert not vars(module).get("training_step")


def test_validations_are_attacked_with_the_closed_form_as_result(tmp_path):
    looks = Looks()
    keep = ModelCheckpoint(tmp_path, monitor="robust/val_loss")
    module = Validated()
    callback = adversarial()
    trainer(tmp_path, callbacks=[callback, looks, keep], enable_checkpointing=True).fit(
        module, data(), data()
    )
    x, y = data().dataset.tensors
    w = module.layer.weight.detach()
    logits = worst(x, y, w) @ w.T
    expected = {
        "robust/eps": EPS,
        "robust/val_loss": cross_entropy(logits, y).item(),
        "robust/val_accuracy": (logits.argmax(1) == y).float().mean().item(),
    }
    assert looks.metrics == pytest.approx(expected, rel=1e-5)
    losses = [loss for _, loss, _ in callback.validations]
    assert keep.best_model_score.item() == pytest.approx(min(losses))
    assert callback.curve.loss[0] < callback.curve.loss[-1]


@pytest.mark.parametrize("entry", ["validate", "test"])
def test_evaluation_alone_works_in_inference_mode(tmp_path, entry):
    run = trainer(tmp_path, callbacks=[adversarial(num_eval_batches=1)])
    (found,) = getattr(run, entry)(Validated(), data(), verbose=False)
    x, y = next(iter(data()))
    logits = worst(x, y, weights()) @ weights().T
    stage = "val" if entry == "validate" else "test"
    assert found[f"robust/{stage}_loss"] == pytest.approx(cross_entropy(logits, y).item())


class Rounds(Validated):
    """Rounds its inputs, so that there is no gradient for an attack to follow."""

    def forward(self, x):
        return self.layer((3 * x).round() / 3 + 0 * x)


def test_masked_gradients_are_named(tmp_path):
    run = trainer(tmp_path, callbacks=[adversarial()], max_epochs=1)
    with pytest.warns(UserWarning, match="Gradient masking is likely: .* have no gradient"):
        run.fit(Rounds(), data(), data())


def test_a_failure_releases_the_loop(tmp_path):
    class Fails(Linear):
        def training_step(self, batch, batch_idx):
            raise RuntimeError("no step")

    for objective in ("madry", "trades"):
        attack = LpAttack("linf", EPS, bounds=None)
        run = trainer(tmp_path, callbacks=[adversarial(attack, objective=objective)])
        module = Fails()
        with pytest.raises(RuntimeError, match="no step"):
            run.fit(module, data())
        assert "run" not in vars(run.fit_loop.epoch_loop.automatic_optimization)
        assert "training_step" not in vars(module)


def test_a_second_one_leaves_the_training_to_the_first(tmp_path):
    module = fit(tmp_path, adversarial(), adversarial(ratio=0.5))
    torch.testing.assert_close(module.layer.weight.detach(), by_hand())


def test_trades_needs_whole_batches(tmp_path):
    attack = LpAttack("linf", EPS, bounds=None)
    callbacks = [
        adversarial(attack, objective="trades"),
        PrioritySampling(selection=Presampling(2, threshold=0.0), save_figure=False),
    ]
    loader = DataLoader(data().dataset, batch_size=B)
    with pytest.raises(ValueError, match="`batch` to be complete for `trades`"):
        trainer(tmp_path, callbacks=callbacks).fit(Linear(), loader)


@pytest.mark.ranks
@pytest.mark.parametrize("objective", ["trades", "free", "fast"])
def test_other_objectives_on_two_ranks(tmp_path, objective):
    attack = LpAttack("linf", 0.1, steps=2)
    make = partial(AdversarialTraining, attack, objective=objective, save_figure=False)
    subject = Subject(make, AdversarialTraining.metric_keys, observes=False)
    check_two_ranks(subject, tmp_path)


def three(pair):
    return [pair[0], 2 * pair[0], pair[1]]


def test_inputs_that_cannot_be_found_are_asked_for(tmp_path):
    with pytest.raises(ValueError, match=r"`input_key` to be one of 0, 1, 2, got None\. Set it"):
        fit(tmp_path, adversarial(), loader=data(three))
    with pytest.raises(ValueError, match=r"`target_key` to be one of 0, 1, 2, got 'label'"):
        fit(tmp_path, adversarial(input_key=0, target_key="label"), loader=data(three))

    class Second(Linear):
        def training_step(self, batch, batch_idx):
            return super().training_step(batch[1:], batch_idx)

    module = fit(
        tmp_path,
        adversarial(input_key=1, target_key=2),
        module=Second(),
        loader=data(three),
        max_epochs=1,
    )
    (x, y), *_ = data()
    torch.testing.assert_close(module.seen[0], worst(2 * x, y, weights()))


@pytest.mark.parametrize(
    ("settings", "of_trainer", "message"),
    [
        ({"objective": "free"}, {"accumulate_grad_batches": 2}, "to be 1 for `free`, got 2"),
        ({"objective": "trades"}, {}, "`automatic_optimization` to be True for `trades`"),
    ],
)
def test_trainings_that_cannot_be_served_are_refused(tmp_path, settings, of_trainer, message):
    module = Linear() if of_trainer else Manual()
    attack = LpAttack("linf", EPS, bounds=None)
    with pytest.raises(ValueError, match=message):
        fit(tmp_path, adversarial(attack, **settings), module=module, **of_trainer)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"attack": "linf"}, "`attack` to be an LpAttack"),
        ({"objective": "trades"}, "`random_start` to be True for `trades`"),
        ({"attack": LpAttack("l2", 0.1, targeted=True)}, "`targeted` to be False"),
        ({"ratio": 1.5}, r"`ratio` to be in \[0, 1\]"),
        ({"warmup": -0.5}, r"`warmup` to be in \[0, 1\]"),
        ({"num_eval_batches": -1}, "`num_eval_batches` to be at least 0"),
    ],
)
def test_bad_settings_are_refused(settings, message):
    with pytest.raises(ValueError, match=message):
        AdversarialTraining(**{"attack": ATTACK, **settings})


def test_settings_without_effect_are_named():
    with pytest.warns(NoEffectWarning, match="`beta` has no effect on objective='madry'"):
        AdversarialTraining(ATTACK, beta=1.0)
    with pytest.warns(NoEffectWarning, match="`warmup` has no effect when `eps_schedule` is set"):
        AdversarialTraining(ATTACK, warmup=0.5, eps_schedule=float)
    with pytest.warns(
        NoEffectWarning, match=r"`eps` = 8 covers the whole input range .* use 8/255"
    ):
        AdversarialTraining(LpAttack("linf", eps=8))
