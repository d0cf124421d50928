"""GrowNet as a scikit-learn classifier, regressor and ranker."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, ClassVar, Literal

import numpy as np
import torch
from sklearn.base import ClassifierMixin, RegressorMixin
from sklearn.metrics import ndcg_score
from sklearn.utils import column_or_1d
from sklearn.utils.class_weight import compute_class_weight
from sklearn.utils.multiclass import check_classification_targets
from sklearn.utils.validation import _check_sample_weight

from lightning_sgd._inputs.arguments import plain_data
from lightning_sgd._inputs.validation import Words, expect, warn_at_user_line
from lightning_sgd.data.tables.coding import mean_and_deviation
from lightning_sgd.data.tables.columns import Table
from lightning_sgd.estimators._base import GrowNetEstimator, LabelledTable, expect_parts

if TYPE_CHECKING:
    from numpy.typing import NDArray


class GrowNetRegressor(RegressorMixin, GrowNetEstimator):  # type: ignore[misc]  # scikit-learn has no types
    """Gradient boosting with shallow networks, for regression.

    Accepts arrays and pandas or polars DataFrames. Missing values are supported, as are categorical DataFrame columns.
    ``fit`` standardizes the features and the target.

    Args:
        num_learners: Maximum number of networks [K].
        hidden_size: Width of the hidden layers [m]. ``auto`` uses the number of features, clamped to [16, 128].
        num_hidden_layers: Number of hidden layers per network.
        num_learner_epochs: Epochs for each new network; ``auto`` for 2 below ten thousand rows, else 1.
        num_corrective_epochs: Epochs for all networks together, after each new one; ``auto`` as above.
        lr: Learning rate.
        weight_decay: L2 penalty of the weight matrices.
        boost_rate: ``shared`` for one learned factor, ``per_learner`` for one each, or a constant.
        boost_rate_init: Initial value of the learned boost rates. The paper uses 1.
        order: 2 for Newton steps, 1 for gradient steps.
        stack: Whether each network also receives the hidden features of the previous one.
        norm: Normalisation; ``none`` is often better below a few thousand rows.
        batch_size: Rows per batch. ``auto`` uses 1/32 of the training rows, clamped to [64, 2048].
        early_stopping: Whether to hold out a validation set and restore the best stage. Requires at least 10 rows.
        validation_fraction: Fraction of rows held out for early stopping.
        patience: Stop after adding this many networks without an improvement. ``None`` trains all of them.
        warm_start: Whether another ``fit`` adds networks to the existing ensemble, up to a larger ``num_learners``.
        accelerator: Training accelerator, as in Lightning's Trainer.
        module_settings: Further arguments of :class:`~lightning_sgd.GrowNet`.
        trainer_settings: Further arguments of Lightning's Trainer.
        random_state: Seed or generator. With a seed and a single thread, results are bitwise identical across fits.
        verbose: 1 for a progress bar.

    Attributes:
        module_: The :class:`~lightning_sgd.GrowNet`, in float64.
        num_learners_: Number of networks in the fitted model.
        history_: Per-epoch losses, under the keys ``train/loss`` and ``val/loss``.
        n_features_in_: Number of features seen during ``fit``.

    Example:
        >>> from sklearn.datasets import load_diabetes
        >>> X, y = load_diabetes(return_X_y=True)
        >>> model = GrowNetRegressor(num_learners=5, random_state=0).fit(X, y)
        >>> model.score(X, y) > 0.4
        True

    Reference:
        Sarkhan Badirli and others. Gradient Boosting Neural Networks: GrowNet. 2020.
    """

    def fit(
        self, X: Any, y: Any, sample_weight: Any = None, eval_set: tuple[Any, Any] | None = None
    ) -> GrowNetRegressor:
        """Fit the model.

        Args:
            X: Inputs, shape (n, d).
            y: Target values, shape (n,).
            sample_weight: Weight of each row; in the loss, 2 counts as two equal rows.
            eval_set: ``(X, y)`` to use for early stopping instead of held-out rows.
        """
        table, y = self._read_both(X, y)
        table, y, weights = _weighted(table, _numbers(y), sample_weight)
        if not self._is_warm():
            mean, std = mean_and_deviation(y, weights)
            self._scale = (mean, std if np.ptp(y) > 0 else 1.0)
        held_out = None
        if eval_set is not None:
            others, values = self._read_pair(eval_set)
            held_out = LabelledTable(others, self._standardize(_numbers(values)))
        target = self._standardize(y)
        self._train(table, target, "squared_error", weights=weights, held_out=held_out)
        return self

    def predict(self, X: Any) -> NDArray[np.float64]:
        """Predict target values, shape (n,).

        Args:
            X: Inputs, shape (n, d).
        """
        return self._in_units(self._scores(X))

    def staged_predict(self, X: Any) -> Iterator[NDArray[np.float64]]:
        """Yield the predictions after each network.

        Args:
            X: Inputs, shape (n, d).
        """
        yield from map(self._in_units, self._staged_scores(X))

    def _standardize(self, y: NDArray[np.float64]) -> NDArray[np.float64]:
        return (y - self._scale[0]) / self._scale[1]

    def _in_units(self, scores: NDArray[np.float64]) -> NDArray[np.float64]:
        return scores[:, 0] * self._scale[1] + self._scale[0]


class GrowNetClassifier(ClassifierMixin, GrowNetEstimator):  # type: ignore[misc]  # scikit-learn has no types
    """Gradient boosting with shallow networks, for binary and multiclass classification.

    Args:
        class_weight: Weights by class label, or ``balanced`` to weight classes inversely to their frequency.
        **others: See :class:`GrowNetRegressor`.

    Attributes:
        classes_: Class labels, in the column order of :meth:`predict_proba`.

    Example:
        >>> from sklearn.datasets import load_iris
        >>> X, y = load_iris(return_X_y=True)
        >>> model = GrowNetClassifier(num_learners=5, lr=0.02, random_state=0).fit(X, y)
        >>> model.score(X, y) > 0.9
        True
    """

    def __init__(
        self,
        *,
        class_weight: dict[Any, float] | Literal["balanced"] | None = None,
        num_learners: int = 40,
        hidden_size: int | Literal["auto"] = "auto",
        num_hidden_layers: int = 2,
        num_learner_epochs: int | Literal["auto"] = "auto",
        num_corrective_epochs: int | Literal["auto"] = "auto",
        lr: float = 5e-3,
        weight_decay: float = 1e-4,
        boost_rate: float | Literal["shared", "per_learner"] = "shared",
        boost_rate_init: float = 0.1,
        order: Literal[1, 2] = 2,
        stack: bool = True,
        norm: Literal["batch", "layer", "none"] = "batch",
        batch_size: int | Literal["auto"] = "auto",
        early_stopping: bool = True,
        validation_fraction: float = 0.1,
        patience: int | None = 8,
        warm_start: bool = False,
        accelerator: str = "auto",
        module_settings: dict[str, Any] | None = None,
        trainer_settings: dict[str, Any] | None = None,
        random_state: Any = None,
        verbose: int = 0,
    ) -> None:
        # Written out, because scikit-learn reads the settings from this signature.
        super().__init__(
            num_learners=num_learners,
            hidden_size=hidden_size,
            num_hidden_layers=num_hidden_layers,
            num_learner_epochs=num_learner_epochs,
            num_corrective_epochs=num_corrective_epochs,
            lr=lr,
            weight_decay=weight_decay,
            boost_rate=boost_rate,
            boost_rate_init=boost_rate_init,
            order=order,
            stack=stack,
            norm=norm,
            batch_size=batch_size,
            early_stopping=early_stopping,
            validation_fraction=validation_fraction,
            patience=patience,
            warm_start=warm_start,
            accelerator=accelerator,
            module_settings=module_settings,
            trainer_settings=trainer_settings,
            random_state=random_state,
            verbose=verbose,
        )
        self.class_weight = class_weight

    def fit(
        self, X: Any, y: Any, sample_weight: Any = None, eval_set: tuple[Any, Any] | None = None
    ) -> GrowNetClassifier:
        """Fit the model.

        Args:
            X: Inputs, shape (n, d).
            y: Class labels, shape (n,).
            sample_weight: Weight of each row; in the loss, 2 counts as two equal rows.
            eval_set: ``(X, y)`` to use for early stopping instead of held-out rows.
        """
        table, y = self._read_both(X, y)
        check_classification_targets(y)
        y = column_or_1d(y, warn=True)
        names, places = np.unique(y, return_inverse=True)
        by_class = compute_class_weight(plain_data(self.class_weight), classes=names, y=y)
        if self.class_weight is not None:
            sample_weight = by_class[places] * _check_sample_weight(sample_weight, y)
        table, y, weights = _weighted(table, y, sample_weight)
        if not self._is_warm():
            self.classes_ = np.unique(y)
            num_classes = len(self.classes_)
            remedy = "There is nothing to learn from one class."
            expect(num_classes > 1, "y", "labels of two classes or more", Words("1 class"), remedy)
        held_out = None
        if eval_set is not None:
            others, labels = self._read_pair(eval_set)
            # Stages are judged by the loss that they minimise.
            known = dict(zip(names, by_class, strict=True))
            others, labels, shares = _weighted(others, labels, [known.get(x, 1) for x in labels])
            held_out = LabelledTable(others, self._numbers_of(labels), shares)
        loss = "softmax_cross_entropy"
        num_outputs = len(self.classes_)
        if num_outputs == 2:
            loss = "binary_logistic"
            num_outputs = 1
        target = self._numbers_of(y)
        self._train(table, target, loss, num_outputs, weights=weights, held_out=held_out)
        return self

    def decision_function(self, X: Any) -> NDArray[np.float64]:
        """Compute logits of shape (n, number of classes), or (n,) for two classes.

        Args:
            X: Inputs, shape (n, d).
        """
        scores = self._scores(X)
        return scores[:, 0] if scores.shape[1] == 1 else scores

    def predict_proba(self, X: Any) -> NDArray[np.float64]:
        """Compute the probability of each class, shape (n, number of classes).

        Args:
            X: Inputs, shape (n, d).
        """
        return _probabilities(self._scores(X))

    def predict(self, X: Any) -> NDArray[Any]:
        """Predict class labels, shape (n,).

        Args:
            X: Inputs, shape (n, d).
        """
        return self._names(self._scores(X))

    def staged_predict(self, X: Any) -> Iterator[NDArray[Any]]:
        """Yield the predicted labels after each network.

        Args:
            X: Inputs, shape (n, d).
        """
        yield from map(self._names, self._staged_scores(X))

    def staged_predict_proba(self, X: Any) -> Iterator[NDArray[np.float64]]:
        """Yield the class probabilities after each network.

        Args:
            X: Inputs, shape (n, d).
        """
        yield from map(_probabilities, self._staged_scores(X))

    def _names(self, scores: NDArray[np.float64]) -> NDArray[Any]:
        names: NDArray[Any] = self.classes_[_probabilities(scores).argmax(axis=1)]
        return names

    def _numbers_of(self, y: Any) -> NDArray[np.int64]:
        """Return the number of each row's class."""
        y = column_or_1d(y)
        unknown = sorted(set(y.tolist()) - set(self.classes_.tolist()))
        known = f"of the classes {', '.join(map(str, self.classes_))}"
        expect(not unknown, "y", known, unknown, "The model has no output for an unseen class.")
        numbers: NDArray[np.int64] = np.searchsorted(self.classes_, y).astype(np.int64)
        return numbers


class GrowNetRanker(GrowNetEstimator):
    """Gradient boosting with shallow networks, for learning to rank.

    Scores are comparable only within a group, such as the documents of one query.

    Args:
        **all: See :class:`GrowNetRegressor`.

    Example:
        >>> X = np.random.default_rng(0).normal(size=(200, 3))
        >>> relevance, query = (X[:, 0] > 0) + (X[:, 0] > 1), np.arange(200) // 10
        >>> model = GrowNetRanker(num_learners=3, random_state=0).fit(X, relevance, group=query)
        >>> model.score(X, relevance, group=query) > 0.9
        True
    """

    # So that searches and pipelines pass `group` on, once metadata routing is switched on.
    __metadata_request__fit: ClassVar = {"group": True}
    __metadata_request__score: ClassVar = {"group": True}

    def fit(
        self,
        X: Any,
        y: Any,
        group: Any = None,
        eval_set: tuple[Any, Any, Any] | None = None,
        sample_weight: Any = None,
    ) -> GrowNetRanker:
        """Fit the model.

        Args:
            X: Inputs, shape (n, d).
            y: Relevance of each row, shape (n,).
            group: Group ID of each row, shape (n,). By default all rows form one group.
            eval_set: ``(X, y, group)`` to use for early stopping instead of held-out groups.
            sample_weight: Weight of each row. A pair's weight is the product of its rows' weights. If the mean
                weight is below 1, the weights are rescaled to mean 1.
        """
        table, y = self._read_both(X, y)
        held_out = None
        if eval_set is not None:
            expect_parts(eval_set, "(X, y, group)")
            others, grades = self._read_pair(eval_set[:2])
            held_out = LabelledTable(
                others, _numbers(grades), group=_groups(eval_set[2], len(others))
            )
        groups = _groups(group, len(table))
        table, kept, weights = _weighted(table, np.arange(len(table)), sample_weight)
        y = _numbers(y)[kept]
        groups = _groups(groups[kept], len(kept))
        self._has_groups = group is not None
        has_pairs = len(set(zip(groups, y, strict=True))) > groups.max() + 1
        remedy = "At least one group must contain rows of different relevance."
        expect(
            has_pairs or group is None,
            "group",
            "a grouping with a comparable pair",
            Words("none"),
            remedy,
        )
        if weights is not None:
            # The loss falls with the square of the weights: beside small ones, weight decay would win.
            weights = weights / min(weights.mean(), 1.0)
        self._train(
            table, y, "pairwise_logistic", weights=weights, groups=groups, held_out=held_out
        )
        return self

    def predict(self, X: Any) -> NDArray[np.float64]:
        """Compute scores, shape (n,). Higher scores rank first.

        Args:
            X: Inputs, shape (n, d).
        """
        return self._scores(X)[:, 0]

    def staged_predict(self, X: Any) -> Iterator[NDArray[np.float64]]:
        """Yield the scores after each network.

        Args:
            X: Inputs, shape (n, d).
        """
        for scores in self._staged_scores(X):
            yield scores[:, 0]

    def score(self, X: Any, y: Any, group: Any = None, sample_weight: Any = None) -> float:
        """Compute the mean NDCG over all groups with rows of different relevance.

        Args:
            X: Inputs, shape (n, d).
            y: Relevance of each row, at least 0, shape (n,).
            group: Group of each row, shape (n,).
            sample_weight: Weight of each row. A group's weight is the mean over its rows.
        """
        scores = self.predict(X)
        y = _numbers(y)
        if group is None and self._has_groups:
            warn_at_user_line(
                "`fit` had groups, but `score` ranks all rows as one group. Pass `group`; in a hyperparameter "
                "search, call `sklearn.set_config(enable_metadata_routing=True)` first."
            )
        groups = _groups(group, len(y))
        weights = _check_sample_weight(sample_weight, y)
        parts = np.split(groups.argsort(kind="stable"), np.bincount(groups).cumsum()[:-1])
        parts = [part for part in parts if np.ptp(y[part]) > 0]
        gains = [ndcg_score(2 ** y[None, part] - 1, scores[None, part]) for part in parts]
        shares = [weights[part].mean() for part in parts]
        return float(np.average(gains, weights=shares)) if gains else 1.0


def _numbers(y: Any) -> NDArray[np.float64]:
    numbers: NDArray[np.float64] = column_or_1d(y, warn=True, dtype=np.float64)
    return numbers


def _groups(group: Any, num_rows: int) -> NDArray[np.int64]:
    if group is None:
        return np.zeros(num_rows, dtype=np.int64)
    names = column_or_1d(group)
    remedy = "Pass the group of every row, not the group sizes."
    expect(len(names) == num_rows, "group", f"of {num_rows} rows", len(names), remedy)
    return np.unique(names, return_inverse=True)[1].astype(np.int64)


def _weighted(
    table: Table, y: NDArray[Any], sample_weight: Any
) -> tuple[Table, NDArray[Any], NDArray[np.float64] | None]:
    """Validate sample weights and drop the rows with zero weight."""
    if sample_weight is None:
        return table, y, None
    weights = _check_sample_weight(sample_weight, y, dtype=np.float64, ensure_non_negative=True)
    rows = weights > 0
    return table.take(rows), y[rows], weights[rows]


def _probabilities(scores: NDArray[np.float64]) -> NDArray[np.float64]:
    tensor = torch.from_numpy(scores)
    if tensor.shape[1] == 1:
        tensor = torch.cat([torch.zeros_like(tensor), tensor], dim=1)
    return tensor.softmax(dim=1).numpy()
