"""The estimators keep the rules of scikit-learn, and predict as well as they should."""

from __future__ import annotations

import importlib
import logging
import pickle

import numpy as np
import pytest
import torch
from lightning_utilities.core.imports import RequirementCache
from sklearn import config_context
from sklearn.base import clone
from sklearn.datasets import load_iris, make_classification, make_friedman1
from sklearn.metrics import log_loss, mean_squared_error
from sklearn.model_selection import GridSearchCV, GroupKFold
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from sklearn.utils.estimator_checks import parametrize_with_checks

import lightning_sgd
from lightning_sgd.estimators import GrowNetClassifier, GrowNetRanker, GrowNetRegressor

TINY = {
    "num_learners": 2,
    "hidden_size": 8,
    "num_learner_epochs": 8,
    "num_corrective_epochs": 3,
    "lr": 0.1,
    "batch_size": 512,
    "early_stopping": False,
    "norm": "none",
    "accelerator": "cpu",
    # So that rounding does not hide whether weights are as good as equal rows.
    "trainer_settings": {"precision": "64-true"},
}
"""Hundreds of trainings within seconds."""


@parametrize_with_checks([GrowNetClassifier(**TINY)])
def test_rules_of_scikit_learn(estimator, check):
    check(estimator)


@pytest.mark.full_matrix
@parametrize_with_checks([GrowNetRegressor(**TINY), GrowNetRanker(**TINY)])
def test_rules_of_scikit_learn_for_regression_and_ranking(estimator, check):
    check(estimator)


SMALL = {"num_learners": 2, "random_state": 0, "accelerator": "cpu"}


def test_weights_of_classes_change_the_balance():
    X, y = make_classification(300, weights=[0.9], random_state=0)
    plain = GrowNetClassifier(**SMALL).fit(X, y).predict_proba(X)[:, 1].mean()
    equal = GrowNetClassifier(class_weight="balanced", **SMALL).fit(X, y).predict_proba(X)
    assert plain < 0.2 < equal[:, 1].mean()


def test_the_best_stage_is_that_of_the_validation_set():
    X, y = make_friedman1(300, noise=1.0, random_state=0)
    model = GrowNetRegressor(**{**SMALL, "num_learners": 8, "lr": 0.02, "patience": 2})
    model.fit(X[:200], y[:200], eval_set=(X[200:], y[200:]))
    # In the units of the losses, which are standardised.
    found = mean_squared_error(y[200:], model.predict(X[200:])) / y[:200].var()
    assert found == pytest.approx(min(model.history_["val/loss"][1::4]), rel=1e-4)
    assert model.num_learners_ == model.module_.num_fitted


def test_another_fit_adds_learners():
    X, y = make_friedman1(200, random_state=0)
    model = GrowNetRegressor(warm_start=True, early_stopping=False, **SMALL).fit(X, y)
    first = mean_squared_error(y, model.predict(X))
    model.set_params(num_learners=6).fit(X, y)
    assert model.num_learners_ == 6
    assert mean_squared_error(y, model.predict(X)) < first
    with pytest.raises(ValueError, match="Expected `num_learners` to be more than 6, got 6"):
        model.fit(X, y)


@pytest.mark.parametrize("early_stopping", [False, True])
def test_a_warm_start_on_other_rows_is_not_held_to_the_old_loss(early_stopping):
    X, y = make_friedman1(200, random_state=0)
    model = GrowNetRegressor(warm_start=True, **SMALL).fit(X, y)
    model.set_params(num_learners=4, early_stopping=early_stopping).fit(X, y + 100)
    assert model.num_learners_ == 4


def test_classes_have_their_weights_in_the_validation_set_too():
    X, y = make_classification(300, weights=[0.9], random_state=0)
    model = GrowNetClassifier(class_weight={0: 1, 1: 9}, **{**SMALL, "num_learners": 1})
    model.fit(X[:200], y[:200], eval_set=(X[200:], y[200:]))
    expected = log_loss(y[200:], model.predict_proba(X[200:]), sample_weight=1 + 8 * y[200:])
    assert model.history_["val/loss"][-1] == pytest.approx(expected, rel=1e-5)


def test_stages_end_with_the_prediction():
    X, y = load_iris(return_X_y=True)
    names = np.array(["a", "b", "c"])[y]
    model = GrowNetClassifier(early_stopping=False, **SMALL).fit(X, names)
    stages = list(model.staged_predict(X))
    assert len(stages) == 2
    assert stages[-1].tolist() == model.predict(X).tolist()
    assert set(stages[-1]) <= {"a", "b", "c"}
    np.testing.assert_array_equal(list(model.staged_predict_proba(X))[-1], model.predict_proba(X))
    again = pickle.loads(pickle.dumps(model))
    np.testing.assert_array_equal(again.decision_function(X), model.decision_function(X))
    assert model.embed(X).shape == (150, 16)


def test_a_seed_gives_the_same_bits_in_search_and_pipeline():
    X, y = load_iris(return_X_y=True)
    pipeline = make_pipeline(StandardScaler(), GrowNetClassifier(**SMALL))
    search = GridSearchCV(pipeline, {"grownetclassifier__lr": [1e-6, 0.02]}, cv=2).fit(X, y)
    assert search.best_params_ == {"grownetclassifier__lr": 0.02}
    alone = clone(search.best_estimator_).fit(X, y)
    np.testing.assert_array_equal(alone.predict_proba(X), search.predict_proba(X))


@pytest.mark.parametrize("library", ["pandas", "polars"])
def test_frames_may_hold_names_and_missing_values(library):
    frames = importlib.import_module(library)
    random = np.random.default_rng(0)
    town, size = random.choice(["Bonn", "Ulm"], 200), random.normal(size=200)
    price = size + 3 * (town == "Bonn")
    frame = frames.DataFrame({"town": town, "size": np.where(size > 2, np.nan, size)})
    model = GrowNetRegressor(**{**SMALL, "num_learners": 4, "lr": 0.05}).fit(frame, price)
    assert model.score(frame, price) > 0.8
    # The last scikit-learn for Python 3.10 finds no names in frames of a newer polars.
    if hasattr(StandardScaler().fit(frame[["size"]]), "feature_names_in_"):
        assert model.feature_names_in_.tolist() == ["town", "size"]
    np.testing.assert_allclose(model.predict(frame[:3]), model.predict(frame)[:3])


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"lr": 1e30}, "`lr` to be small enough for these data"),
        ({"validation_fraction": 1.5}, r"`validation_fraction` to be in \[0, 1\), got 1.5"),
    ],
)
def test_a_fit_without_a_result_is_an_error(settings, message):
    X, y = make_friedman1(64, random_state=0)
    with pytest.raises(ValueError, match=message):
        GrowNetRegressor(**{**SMALL, **settings}).fit(X, y)


@pytest.mark.parametrize("imported_last", ["lightning.pytorch", "pytorch_lightning"])
def test_fit_is_quiet_and_leaves_the_loggers_as_they_were(
    imported_last, capfd, caplog, monkeypatch
):
    caplog.set_level(logging.INFO, imported_last)
    shared = logging.getLogger(f"{imported_last}.utilities.rank_zero")
    monkeypatch.setattr("lightning_utilities.core.rank_zero.log", shared)
    logger = logging.getLogger(imported_last)
    level, state = logger.level, torch.get_rng_state()
    X, y = load_iris(return_X_y=True)
    GrowNetClassifier(**SMALL).fit(X, y)
    assert (*capfd.readouterr(), caplog.text) == ("", "", "")
    assert logger.level == level
    assert torch.equal(torch.get_rng_state(), state)


def test_groups_are_ranked_by_relevance():
    random = np.random.default_rng(0)
    X, query = random.normal(size=(300, 4)), np.repeat(np.arange(30), 10)
    relevance = np.digitize(X[:, 0], [0, 1])
    # Queries differ by a constant, which a regression would have to learn.
    model = GrowNetRanker(**SMALL).fit(X, relevance, group=query)
    assert model.score(X, relevance, group=query) > 0.95
    np.testing.assert_array_equal(list(model.staged_predict(X))[-1], model.predict(X))
    assert GrowNetRanker(**{**SMALL, "lr": 1e-7}).fit(X, relevance).score(X, relevance, query) < 0.9
    with pytest.raises(ValueError, match=r"`group` to be of 300 rows, got 30\. Pass the group of"):
        model.fit(X, relevance, group=np.full(30, 10))


def test_a_search_ranks_within_groups():
    X, query = np.random.default_rng(0).normal(size=(200, 3)), np.arange(200) // 10
    relevance = (X[:, 0] > 0) + 2 * (query % 5)
    ranker, grid = GrowNetRanker(lr=0.03, **SMALL), {"hidden_size": np.array([16])}
    with config_context(enable_metadata_routing=True):
        search = GridSearchCV(ranker, grid, cv=GroupKFold(2))
        assert search.fit(X, relevance, groups=query, group=query).best_score_ > 0.95
        pipeline = make_pipeline(StandardScaler(), ranker).fit(X, relevance, group=query)
        assert pipeline.score(X, relevance, group=query) > 0.95
        if RequirementCache("scikit-learn>=1.9"):  # 1.7 routes nothing to the score of a pipeline
            piped = GridSearchCV(pipeline, {}, cv=GroupKFold(2))
            assert piped.fit(X, relevance, groups=query, group=query).best_score_ > 0.95
    with pytest.warns(UserWarning, match="`score` ranks all rows as one"):
        search.score(X, relevance)


def test_small_weights_rank_as_well():
    X, y = make_friedman1(40, random_state=0)
    one, small = (GrowNetRanker(**SMALL).fit(X, y, sample_weight=[w] * 40) for w in (1, 2**-20))
    np.testing.assert_array_equal(small.predict(X), one.predict(X))


def test_a_warm_start_takes_new_settings_or_refuses_them():
    X, y = make_friedman1(64, random_state=0)
    model = GrowNetRegressor(warm_start=True, early_stopping=False, **SMALL).fit(X, y)
    model.set_params(num_learners=3, num_learner_epochs=5).fit(X, y)
    assert len(model.history_["train/loss"]) == 5 + 2
    before = model.predict(X)
    with pytest.raises(ValueError, match="`norm` to be 'batch', as before, got 'none'"):
        model.set_params(num_learners=4, norm="none").fit(X, y)
    np.testing.assert_array_equal(model.predict(X), before)


def test_the_names_are_at_the_root_too():
    assert lightning_sgd.GrowNetClassifier is GrowNetClassifier
    assert not hasattr(lightning_sgd, "GrowNetTransformer")
