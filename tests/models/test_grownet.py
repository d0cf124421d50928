"""Stages, corrective steps, checkpoints and ranks of GrowNet, against loops by hand and closed forms."""

from __future__ import annotations

from functools import partial
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import EMAWeightAveraging, LearningRateMonitor, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.strategies import DDPStrategy
from support.priority_training import OpenedInWorkers
from support.training import trainer
from support.waiting import HANG_TIMEOUT
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import GrowNet, LocalSGDStrategy, NoEffectWarning, ResumableDataLoader
from lightning_sgd.data.tables.batches import TableGroups, as_it_is
from lightning_sgd.models.grownet.batches import read_rows
from lightning_sgd.models.grownet.frozen_scores import FrozenScores
from lightning_sgd.models.grownet.learner import GrowNetLearner
from lightning_sgd.models.grownet.plan import StagePlan

pytestmark = [
    pytest.mark.filterwarnings("ignore:You defined a `validation_step`"),
    pytest.mark.filterwarnings("ignore:Be aware that when using `ckpt_path`"),
]

GENERATOR = torch.Generator().manual_seed(0)
X = torch.randn(96, 4, generator=GENERATOR)
Y = X[:, 0] * X[:, 1] + X[:, 2].sin()
LABELS = (Y > 0).long()
SGD = partial(torch.optim.SGD, lr=1.0)
PLAIN = {"norm": "none", "weight_decay": 0.0, "lr_decay": 1.0, "optimizer": SGD}


def loader(*columns, batch_size=32):
    return DataLoader(TensorDataset(*columns), batch_size=batch_size)


def small(**settings):
    """A model of three stages with two epochs each, but for the first one."""
    return GrowNet(**{"in_features": 4, "loss": "squared_error", "num_learners": 3} | settings)


def fit(tmp_path, model, train=None, val=None, *, ckpt_path=None, **settings):
    run = trainer(tmp_path, **{"max_epochs": -1} | settings)
    run.fit(model, train or loader(X, Y), val, ckpt_path=ckpt_path)
    return run


def weights(model):
    return {name: value.clone() for name, value in model.state_dict().items()}


def assert_equal(ours, theirs):
    assert ours.keys() == theirs.keys()
    for name, value in ours.items():
        assert torch.equal(value, theirs[name]), name


class EveryEpoch(Callback):
    """Calls a function at both ends of every epoch."""

    def __init__(self, start=lambda model: None, end=lambda model: None):
        self.start, self.end = start, end

    def on_train_batch_start(self, trainer, module, batch, batch_idx):
        if batch_idx == 0:
            self.start(module)

    def on_train_epoch_end(self, trainer, module):
        self.end(module)


# Without corrective steps it is the textbook's boosting


def boost_in_numpy(model, num_learners, num_steps, lr):
    """Gradient boosting of networks with one hidden layer by full-batch gradient descent, with its own derivatives."""
    x, y, rate = X.double().numpy(), LABELS.double().numpy()[:, None], 0.1
    scores = np.full_like(y, np.log(y.mean() / (1 - y.mean())))
    for number in range(num_learners):
        residual = y - 1 / (1 + np.exp(-scores))
        layers = model.ensemble.build_seeded(number).state_dict().values()
        w1, b1, w2, b2 = (layer.double().numpy() for layer in layers)
        for _ in range(num_steps):
            hidden = x @ w1.T + b1
            active = np.maximum(hidden, 0)
            error = rate * (rate * (active @ w2.T + b2) - residual) / len(x)
            back = error @ w2 * (hidden > 0)
            w2, b2 = w2 - lr * error.T @ active, b2 - lr * error.sum(axis=0)
            w1, b1 = w1 - lr * back.T @ x, b1 - lr * back.sum(axis=0)
        scores = scores + rate * (np.maximum(x @ w1.T + b1, 0) @ w2.T + b2)
    return scores


@pytest.mark.oracle
def test_first_order_without_extras_is_gradient_boosting(tmp_path):
    model = small(
        loss="binary_logistic",
        num_hidden_layers=1,
        num_learner_epochs=5,
        correct_every_n_learners=0,
        boost_rate=0.1,
        order=1,
        stack=False,
        lr=2.0,
        **PLAIN,
    )
    expected = boost_in_numpy(model, num_learners=3, num_steps=5, lr=2.0)
    fit(tmp_path, model, loader(X, LABELS, batch_size=96))
    ours = model(X).detach().double().numpy()
    np.testing.assert_allclose(ours, expected, rtol=1e-4, atol=1e-5)


class Linear(nn.Module):
    """A learner without hidden features."""

    def __init__(self, in_features, hidden_size, out_features):
        super().__init__()
        self.output = nn.Linear(in_features, out_features, bias=False)

    def forward(self, inputs):
        return inputs, self.output(inputs)


def test_corrective_steps_of_a_safe_size_never_raise_the_loss(tmp_path):
    # The squared error of K linear learners with rate α has curvature L = 2·α²·K·λ_max(XᵀX/n).
    rate, num_learners = 0.5, 4
    curvature = 2 * rate**2 * num_learners * torch.linalg.eigvalsh(X.T @ X / len(X)).max().item()
    model = small(
        num_learners=num_learners,
        num_corrective_epochs=50,
        correct_every_n_learners=num_learners,
        boost_rate=rate,
        stack=False,
        weak_learner=Linear,
        lr=0.01,
        corrective_lr_scale=100 / curvature,
        **PLAIN,
    )
    losses = []

    def note(module):
        if module.phase == "corrective":
            losses.append((module(X)[:, 0] - Y).square().mean().item())

    fit(tmp_path, model, loader(X, Y, batch_size=96), callbacks=[EveryEpoch(end=note)])
    assert len(losses) == 50
    assert all(after <= before + 1e-6 for before, after in pairwise(losses))
    assert losses[-1] < losses[0]


@pytest.mark.parametrize("every", [0, 1, 2])
def test_cached_features_change_only_the_time(tmp_path, every):
    calls = []

    class Counted(GrowNetLearner):
        def forward(self, inputs):
            calls.append(len(inputs))
            return super().forward(inputs)

    def trained(cache_features):
        calls.clear()
        model = small(
            correct_every_n_learners=every,
            num_learner_epochs=4,
            cache_features=cache_features,
            weak_learner=partial(Counted, norm="layer"),
            lr=0.05,
            **PLAIN,
        )
        fit(tmp_path, model)
        return model.state_dict(), sum(calls) / 96

    (cached, few), (computed, many) = trained(True), trained(False)
    torch.testing.assert_close(cached, computed, rtol=1e-4, atol=1e-5)
    # Rows that pass a learner, in epochs: 4 for each new one, and 1 or 2 for those before the second and third.
    corrective = {0: 0, 1: 2 + 3, 2: 2}[every]
    assert many == 4 * 3 + 4 * (1 + 2) + corrective
    assert few == 4 * 3 + (2 if every == 0 else 3) + corrective


def test_rows_that_are_not_known_are_computed():
    ensemble = small().ensemble.eval()
    ensemble.resize(2)
    kept = FrozenScores(X[:50])
    scores, features = kept.look_up(ensemble, 2, X[10:30])
    torch.testing.assert_close((scores, features), ensemble.partial(X[10:30], 2))
    assert kept.look_up(ensemble, 2, X[40:60]) is None


# What each phase changes


@pytest.mark.parametrize("boost_rate", ["shared", "per_learner", 0.5])
def test_a_learner_without_output_changes_no_score(boost_rate):
    ensemble = small(boost_rate=boost_rate).ensemble.eval()
    ensemble.resize(2)
    before = ensemble(X)
    ensemble.resize(3)
    nn.init.zeros_(ensemble.learners[2].output.weight)
    nn.init.zeros_(ensemble.learners[2].output.bias)
    assert torch.equal(ensemble(X), before)


@pytest.mark.oracle
def test_each_phase_trains_its_own_parameters(tmp_path):
    seen = []

    def look(model):
        old = [*model.ensemble.learners[:-1].parameters(), *model.ensemble.rates]
        seen.append((model.phase, [param.grad is not None for param in old]))

    class AfterBackward(Callback):
        def on_after_backward(self, trainer, module):
            look(module)

    fit(tmp_path, small(), callbacks=[AfterBackward()])
    assert {phase for phase, _ in seen} == {"learner", "corrective"}
    for phase, has_gradient in seen:
        assert all(has_gradient) if phase == "corrective" else not any(has_gradient)


def test_corrective_gradients_flow_through_the_features():
    model = small(norm="none")
    model.ensemble.resize(2)
    nn.init.zeros_(model.ensemble.learners[0].output.weight)
    model(X).square().mean().backward()
    assert model.ensemble.learners[0].hidden[0].weight.grad.abs().max() > 0


def test_learners_that_are_not_trained_keep_their_statistics(tmp_path):
    before = {}

    def start(model):
        before.update(weights(model.ensemble.learners[:-1]))
        before["phase"] = model.phase

    def end(model):
        if before.pop("phase") == "learner":
            assert_equal(weights(model.ensemble.learners[:-1]), before)
        before.clear()

    val = loader(X, Y)  # Lightning changes the modes of modules around a validation
    fit(tmp_path, small(), val=val, callbacks=[EveryEpoch(start, end)])


def test_a_batch_of_one_row_is_no_obstacle(tmp_path):
    fit(tmp_path, model := small(), loader(X[:33], Y[:33]))
    assert model(X).isfinite().all()


def test_size_grows_by_the_same_amount_with_every_learner():
    ensemble = small(hidden_size=7).ensemble
    sizes = []
    for number in range(1, 5):
        ensemble.resize(number)
        sizes.append(sum(param.numel() for param in ensemble.learners.parameters()))
    assert [learner.hidden[0].num_features for learner in ensemble.learners[1:]] == [4 + 7] * 3
    assert len(set(np.diff(sizes))) == 1


def test_a_weight_of_two_is_the_same_as_two_rows(tmp_path):
    counts = torch.ones(96).long()
    counts[:32] = 2
    settings = {"lr": 0.05, **PLAIN}
    weighted, twice = small(**settings), small(**settings)
    fit(tmp_path, weighted, loader(X, Y, counts.float(), batch_size=96))
    columns = [column.repeat_interleave(counts, dim=0) for column in (X, Y)]
    fit(tmp_path, twice, loader(*columns, batch_size=128))
    torch.testing.assert_close(weighted.state_dict(), twice.state_dict(), rtol=1e-4, atol=1e-5)


# Before, after and beyond the training


@pytest.mark.parametrize(
    ("loss", "targets", "expected"),
    [
        ("squared_error", Y, Y.mean()),
        ("binary_logistic", LABELS, (LABELS.sum() / (1 - LABELS).sum()).log()),
    ],
)
def test_without_learners_the_score_is_the_best_constant(loss, targets, expected):
    model = small(loss=loss)
    model.fit_initial_score(targets)
    torch.testing.assert_close(model(X), expected.expand(96, 1))


def test_the_initial_score_is_found_in_the_training_data(tmp_path):
    model = small(loss="softmax_cross_entropy", out_features=2)
    fit(tmp_path, model, loader(X, LABELS), max_epochs=1)
    shares = LABELS.bincount() / 96
    torch.testing.assert_close(model.ensemble.initial_score, shares.log())


def test_it_ends_with_the_best_stage(tmp_path):
    # Targets of validation that no training can learn: the first stages are best.
    noise = torch.randn(96, generator=torch.Generator().manual_seed(1))
    val, records = loader(X, noise), []

    class Records(Callback):
        def on_validation_end(self, trainer, module):
            if not trainer.sanity_checking:
                loss = trainer.callback_metrics["val/loss"].item()
                records.append((loss, module.num_fitted, module.phase, module(X).detach()))

    model = small(num_learners=9, patience=2, lr=0.05)
    run = fit(tmp_path, model, val=val, callbacks=[Records()])
    ends = [row for row in records if row[1] == 1 or row[2] == "corrective"]
    best = min(ends, key=lambda row: row[0])
    assert model.num_fitted == best[1] < 9
    assert records[-1][1] == best[1] + 2  # two stages in vain
    model.eval()
    torch.testing.assert_close(model(X), best[3], rtol=1e-6, atol=1e-6)
    assert run.validate(model, val, verbose=False)[0]["val/loss"] == pytest.approx(best[0])


def overfit(folder, callbacks, ckpt_path=None, patience=2, **settings):
    """Train until the validation loss, which only the first stages lower, has stopped the run."""
    val = loader(X, torch.randn(96, generator=torch.Generator().manual_seed(1)))
    model = small(num_learners=9, patience=patience, lr=0.05)
    settings |= {"callbacks": callbacks, "enable_checkpointing": True, "ckpt_path": ckpt_path}
    return model, fit(folder, model, val=val, **settings)


@pytest.mark.parametrize("every_n_epochs", [1, 2])
@pytest.mark.parametrize("weights_only", [False, True])
def test_the_last_checkpoint_holds_the_fitted_model(tmp_path, weights_only, every_n_epochs):
    saver = ModelCheckpoint(tmp_path, save_last=True, save_weights_only=weights_only)
    model, run = overfit(tmp_path, [saver], check_val_every_n_epoch=every_n_epochs)
    assert 2 * model.num_fitted - 1 < run.current_epoch  # later stages were trained
    names = {path.name for path in tmp_path.glob("*.ckpt")}
    assert names == {f"epoch={run.current_epoch - 1}-step={run.global_step}.ckpt", "last.ckpt"}
    for path in saver.best_model_path, saver.last_model_path:
        assert_equal(torch.load(path)["state_dict"], weights(model))
        assert_equal(weights(GrowNet.load_from_checkpoint(path)), weights(model))


def test_a_checkpoint_that_a_metric_has_selected_keeps_its_stage(tmp_path):
    saver = ModelCheckpoint(tmp_path, monitor="step", mode="max")
    model, _ = overfit(tmp_path, [saver])
    assert GrowNet.load_from_checkpoint(saver.best_model_path).num_fitted == model.num_fitted + 2


@pytest.mark.filterwarnings("ignore:Checkpoint directory .* exists")
@pytest.mark.parametrize("patience", [2, 4])
def test_a_complete_run_resumes_from_its_last_stage(tmp_path, patience):
    savers = [ModelCheckpoint(tmp_path / name) for name in ("resumed", "resumed", "whole")]
    overfit(tmp_path, savers[:1])
    resumed, run = overfit(tmp_path, savers[1:2], savers[0].best_model_path, patience)
    whole, reference = overfit(tmp_path, savers[2:], patience=patience)
    assert run.global_step == reference.global_step
    assert_equal(weights(resumed), weights(whole))
    ours, theirs = (torch.load(each.best_model_path)["grownet"] for each in savers[1:])
    assert_equal(ours["last_stage"], theirs["last_stage"])


def test_it_stops_by_itself(tmp_path):
    model = small(num_learner_epochs=2, num_corrective_epochs=3)
    run = fit(tmp_path, model)
    assert run.current_epoch == model.total_epochs == 2 + 5 + 5
    assert model.num_fitted == 3


def test_it_works_with_the_settings_of_a_trainer(tmp_path):
    model = small(loss="binary_logistic", boost_rate="per_learner")
    run = fit(
        tmp_path,
        model,
        loader(X, LABELS),
        loader(X, LABELS),
        precision="bf16-mixed",
        accumulate_grad_batches=2,
        gradient_clip_val=1.0,
        callbacks=[LearningRateMonitor()],
        logger=CSVLogger(tmp_path),
        log_every_n_steps=1,
    )
    scores = torch.cat(run.predict(model, DataLoader(X, batch_size=32)))
    assert scores.shape == (96, 1)
    (found,) = run.validate(model, loader(X, LABELS), verbose=False)
    share = ((scores[:, 0] > 0) == LABELS).float().mean().item()
    assert found["val/accuracy"] == pytest.approx(share)


def test_a_training_that_diverges_says_so(tmp_path, caplog):
    data = loader(X, Y)
    with caplog.at_level("INFO"):
        fit(tmp_path, small(num_learners=1, norm="none", lr=1e30), data, data)
    assert "GrowNet: warning: training diverged: 1 learner with non-finite weights" in caplog.text
    with pytest.raises(ValueError, match="`targets` to be finite numbers"):
        small().fit_initial_score(torch.tensor([1.0, float("nan")]))


def test_targets_without_an_output_are_refused():
    with pytest.raises(ValueError, match="`out_features` to be 4, got 1"):
        small().fit_initial_score(X)


def test_loggers_get_the_loss_of_the_step_that_they_write(tmp_path):
    def logged(every):
        logger = CSVLogger(tmp_path, version=every)
        fit(tmp_path, small(), loader(X, Y, batch_size=12), logger=logger, log_every_n_steps=every)
        return Path(logger.log_dir, "metrics.csv").read_text().splitlines()[1:]

    assert logged(3) == logged(1)[2::3]


def test_inputs_of_another_width_are_refused(tmp_path):
    with pytest.raises(ValueError, match=r"`x` to be of shape \(rows, 5\), got \(32, 4\)"):
        fit(tmp_path, small(in_features=5))


def test_more_learners_can_be_added_later(tmp_path):
    model = small()
    fit(tmp_path, model)
    before = weights(model.ensemble.learners[:2])
    model.num_learners = 5
    run = fit(tmp_path, model)
    assert (run.current_epoch, model.num_fitted) == (4, 5)
    assert weights(model.ensemble.learners[:2]).keys() == before.keys()


@pytest.mark.parametrize(("validated", "num_learners"), [(Y + 10, 2), (Y, 1)])
def test_the_best_stage_of_an_earlier_fit_is_judged_again(tmp_path, validated, num_learners):
    model = small(num_learners=1, lr=0.05, norm="none")
    fit(tmp_path, model, val=loader(X, Y))
    model.num_learners = 2
    fit(tmp_path, model, loader(X, Y + 10), loader(X, validated))
    assert model.num_fitted == num_learners


def test_plan_of_rare_corrections():
    plan = StagePlan(7, num_corrective_epochs=2, correct_every_n_learners=3)
    parts = [plan.at(epoch) for epoch in range(plan.num_epochs())]
    assert [phase.stage for phase in parts if phase.part == "corrective"] == [2, 2, 5, 5]
    assert [phase.stage for phase in parts if phase.is_last] == list(range(7))
    assert plan.at(plan.num_epochs()) is None


# Checkpoints


@pytest.fixture(scope="module")
def interrupted(tmp_path_factory):
    """The weights after a training, and a checkpoint of every step of it."""
    folder = tmp_path_factory.mktemp("grownet")
    saved = ModelCheckpoint(folder, "{step}", every_n_train_steps=1, save_top_k=-1)
    model = small(**RESUMED)
    fit(folder, model, resumable(), loader(X, Y), callbacks=[saved], enable_checkpointing=True)
    return folder, weights(model)


RESUMED = {"num_learner_epochs": 2, "boost_rate": "per_learner"}


def resumable():
    return ResumableDataLoader(TensorDataset(X, Y), batch_size=32, shuffle=True, seed=3)


@pytest.mark.parametrize("step", [2, 3, 6, 11, 12, 13, 15, 24])
def test_every_phase_resumes_exactly(tmp_path, interrupted, step):
    folder, expected = interrupted
    model = small(**RESUMED)
    fit(tmp_path, model, resumable(), loader(X, Y), ckpt_path=folder / f"step={step}.ckpt")
    assert_equal(weights(model), expected)


def test_a_checkpoint_is_loaded_without_the_trainer(interrupted):
    folder, _ = interrupted
    path = folder / "step=17.ckpt"
    model = GrowNet.load_from_checkpoint(path)
    assert (model.num_fitted, model.phase) == (3, "learner")
    saved = torch.load(path, weights_only=True)["state_dict"]
    assert_equal(weights(model), saved)


def test_a_state_brings_its_own_number_of_learners():
    model, other = small(), nn.ModuleDict({"inner": small()})
    model.ensemble.resize(2)
    other["inner"].load_state_dict(model.state_dict())
    assert other["inner"].num_fitted == 2
    state = {f"inner.{name}": value for name, value in small().state_dict().items()}
    other.load_state_dict(state)
    assert other["inner"].num_fitted == 0


def test_a_state_is_loaded_into_a_model_that_is_in_use():
    model, other = small(), small().eval()
    model.ensemble.resize(2)
    other.load_state_dict(model.state_dict())
    torch.testing.assert_close(other(X), model.eval()(X))


# Several ranks


class WriteWeights(Callback):
    """Write the weights of each rank after every epoch."""

    def __init__(self, folder):
        self.folder = folder

    def on_train_epoch_end(self, trainer, module):
        name = f"{trainer.current_epoch}.{trainer.global_rank}"
        torch.save(module.ensemble.state_dict(), self.folder / name)


@pytest.mark.ranks
@pytest.mark.parametrize("loss", ["squared_error", "pairwise_logistic"])
def test_ranks_with_unequal_weights_and_groups_train_as_one(tmp_path, loss):
    group = torch.arange(96).sqrt().long()  # ten sizes; the first has no pair
    rows = {"features": X, "target": Y, "group": group}
    rows |= {"weight": X[:, 3].exp()} if loss == "squared_error" else {}
    groups = partial(DataLoader, TableGroups(rows), collate_fn=as_it_is)
    alone, together = (small(loss=loss, lr=0.01, **PLAIN) for _ in range(2))
    fit(tmp_path, alone, groups(10))
    strategy = DDPStrategy(start_method="fork", timeout=HANG_TIMEOUT)
    fit(tmp_path, together, groups(5), devices=2, strategy=strategy)
    torch.testing.assert_close(weights(together), weights(alone), rtol=1e-5, atol=1e-6)


@pytest.mark.ranks
@pytest.mark.parametrize("num_ranks", [2, 4])
def test_ranks_train_the_model_of_one_rank(tmp_path, num_ranks):
    settings = PLAIN | {"norm": "layer", "boost_rate": "per_learner", "lr": 0.05}
    settings |= {"num_learner_epochs": 3, "num_corrective_epochs": 3}
    alone, together = small(**settings), small(**settings)
    fit(tmp_path, alone, loader(X, Y, batch_size=96), loader(X, Y))
    fit(
        tmp_path,
        together,
        loader(X, Y, batch_size=96 // num_ranks),  # Lightning shuffles on several ranks
        loader(X, Y),
        devices=num_ranks,
        strategy=DDPStrategy(start_method="fork", timeout=HANG_TIMEOUT),
        callbacks=[WriteWeights(tmp_path)],
    )
    for epoch in range(alone.total_epochs):
        states = [torch.load(tmp_path / f"{epoch}.{rank}") for rank in range(num_ranks)]
        for state in states[1:]:
            assert_equal(state, states[0])
    torch.testing.assert_close(alone.state_dict(), together.state_dict(), rtol=1e-4, atol=1e-5)


# What is refused


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"num_learners": 0}, "`num_learners` to be at least 1, got 0"),
        ({"norm": "group"}, "`norm` to be one of batch, layer, none, got 'group'"),
        ({"order": 3}, "`order` to be one of 1, 2, got 3"),
        ({"lr": 0.0}, "`lr` to be a finite number above 0, got 0.0"),
        ({"boost_rate": "learned"}, "`boost_rate` to be one of shared, per_learner, got 'learned'"),
        ({"boost_rate": -0.1}, "`boost_rate` to be a finite number above 0, got -0.1"),
        ({"hidden_size": 0}, "`hidden_size` to be at least 1 or auto, got 0"),
        ({"patience": 0}, "`patience` to be at least 1, got 0"),
        ({"hessian_floor": float("nan")}, "`hessian_floor` to be a finite number of at least 0"),
        ({"loss": "mse"}, "`loss` to be one of squared_error"),
        ({"loss": "softmax_cross_entropy"}, "`out_features` to be the number of classes, got 1"),
    ],
)
def test_settings_out_of_range_are_refused(settings, message):
    with pytest.raises(ValueError, match=message):
        small(**settings)


def test_first_order_of_a_squared_error_is_told_to_have_no_effect():
    with pytest.warns(NoEffectWarning, match="`order` has no effect with `squared_error`"):
        small(order=1)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"callbacks": [EMAWeightAveraging()]}, "`callbacks` to be without weight averaging"),
        ({"strategy": LocalSGDStrategy(2)}, "`strategy` to be one device or `ddp`, got LocalSGD"),
        ({"strategy": "ddp", "sync_batchnorm": True}, "`sync_batchnorm` to be False"),
    ],
)
def test_what_cannot_follow_a_growing_model_is_refused(tmp_path, settings, message):
    with pytest.raises(ValueError, match=message):
        fit(tmp_path, small(), **settings)


def test_an_optimizer_for_the_whole_training_is_refused(tmp_path):
    model = small()
    model.configure_optimizers = lambda: SGD(model.parameters())  # as LightningCLI does it
    with pytest.raises(ValueError, match="Each phase creates its own optimizer"):
        fit(tmp_path, model)


def test_cached_scores_do_not_pass_to_other_rows(tmp_path):
    class Changing(GrowNet):
        def train_dataloader(self):
            return loader(X + (self.current_epoch >= 3), Y)

        def on_after_batch_transfer(self, batch, dataloader_idx):
            return [column.flip(0) for column in batch]

    def trained(cache):
        model = Changing(
            4, loss="squared_error", num_learners=3, cache_features=cache, lr=0.05, **PLAIN
        )
        trainer(tmp_path, max_epochs=-1, reload_dataloaders_every_n_epochs=1).fit(model)
        return model.state_dict()

    torch.testing.assert_close(trained(True), trained(False))


@pytest.mark.ranks
def test_data_that_only_workers_can_read(tmp_path):
    ours, expected = small(num_learners=1), small(num_learners=1)
    fit(tmp_path, ours, OpenedInWorkers(TensorDataset(X, Y)).loader(32))
    fit(tmp_path, expected)
    assert_equal(weights(ours), weights(expected))


def test_max_steps_within_a_stage_is_warned_about(tmp_path):
    fit(tmp_path, small(), max_steps=9, max_epochs=4)  # exactly two stages
    with pytest.warns(UserWarning, match="`max_steps=8` ends training in the middle of stage 1"):
        fit(tmp_path, small(), max_steps=8)


def test_an_end_within_a_stage_is_warned_about(tmp_path):
    with pytest.warns(UserWarning, match="`max_epochs=2` ends training in the middle of stage 1"):
        fit(tmp_path, small(), max_epochs=2)


@pytest.mark.parametrize(
    ("batch", "message"),
    [
        (X, "`batch` to be inputs and targets, got inputs alone"),
        ((X, Y, Y, Y, Y), "`batch` to be 1 to 4 tensors, got 5"),
        ({"x": X, "y": Y}, "with the keys features, target, weight and group, got .'x', 'y'."),
    ],
)
def test_other_batches_are_refused(batch, message):
    with pytest.raises(ValueError, match=message):
        read_rows(batch)
