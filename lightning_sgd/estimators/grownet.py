"""GrowNet as classifier, regressor and ranker of scikit-learn."""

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

from lightning_sgd._validation import Words, expect, warn_at_user_line
from lightning_sgd.data.tables.coding import mean_and_deviation
from lightning_sgd.data.tables.columns import Table
from lightning_sgd.estimators._base import GrowNetEstimator, LabelledTable, expect_parts

if TYPE_CHECKING:
    from numpy.typing import NDArray


class GrowNetRegressor(RegressorMixin, GrowNetEstimator):  # type: ignore[misc]  # scikit-learn has no types
    """Gradient boosting with small networks, for numbers.

    It takes arrays and DataFrames, of pandas and polars. Missing values are allowed, and so are columns of names in a
    DataFrame. Features and target are standardised within ``fit``.

    Args:
        num_learners: Largest number of networks [K].
        hidden_size: Width of their layers [m]; ``auto`` for the number of features within 16 and 128.
        num_hidden_layers: Hidden layers of each.
        num_learner_epochs: Epochs for each new network; ``auto`` for 2 below ten thousand rows, else 1.
        num_corrective_epochs: Epochs for all networks together, after each new one; ``auto`` as above.
        lr: Step size.
        weight_decay: L2 penalty of the weight matrices.
        boost_rate: ``shared`` for one learned factor, ``per_learner`` for one each, or a constant.
        boost_rate_init: Where learned factors begin; the paper has 1.
        order: 2 for Newton steps, 1 for gradient steps.
        stack: Let networks see the features of the previous one.
        norm: Normalisation; ``none`` is often better below a few thousand rows.
        batch_size: Rows of a batch; ``auto`` for a thirty-second of them within 64 and 2048.
        early_stopping: Hold out a part of the rows, and return to the best number of networks; from 10 rows on.
        validation_fraction: That part.
        patience: Networks without a better loss until training stops; ``None`` for all of them.
        warm_start: Let another ``fit`` add networks to those that are there, up to a larger ``num_learners``.
        accelerator: Device of the training, as in Lightning's Trainer.
        module_settings: Further arguments of :class:`~lightning_sgd.GrowNet`.
        trainer_settings: Further arguments of Lightning's Trainer.
        random_state: Seed or generator; with a seed, and on one thread, every ``fit`` gives the same bits.
        verbose: 1 for a progress bar.

    Attributes:
        module_: The :class:`~lightning_sgd.GrowNet`, in float64.
        num_learners_: Networks in it.
        history_: Losses of each epoch, by the keys ``train/loss`` and ``val/loss``.
        n_features_in_: Columns of X.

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
        """Train.

        Args:
            X: Inputs, shape (n, d).
            y: Numbers, shape (n,).
            sample_weight: Weight of each row; in the loss, 2 counts as two equal rows.
            eval_set: ``(X, y)`` for early stopping, in place of a part of the rows.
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
        """Predict numbers, shape (n,).

        Args:
            X: Inputs, shape (n, d).
        """
        return self._in_units(self._scores(X))

    def staged_predict(self, X: Any) -> Iterator[NDArray[np.float64]]:
        """Predict with the first network, with the first two, and so on.

        Args:
            X: Inputs, shape (n, d).
        """
        yield from map(self._in_units, self._staged_scores(X))

    def _standardize(self, y: NDArray[np.float64]) -> NDArray[np.float64]:
        return (y - self._scale[0]) / self._scale[1]

    def _in_units(self, scores: NDArray[np.float64]) -> NDArray[np.float64]:
        return scores[:, 0] * self._scale[1] + self._scale[0]


class GrowNetClassifier(ClassifierMixin, GrowNetEstimator):  # type: ignore[misc]  # scikit-learn has no types
    """Gradient boosting with small networks, for two or more classes with names of any type.

    Args:
        class_weight: Weight of each class by its name, or ``balanced`` for equal sums.
        **others: Those of :class:`GrowNetRegressor`.

    Attributes:
        classes_: Names of the classes, in the order of the columns of :meth:`predict_proba`.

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
        """Train.

        Args:
            X: Inputs, shape (n, d).
            y: Names of the classes, shape (n,).
            sample_weight: Weight of each row; in the loss, 2 counts as two equal rows.
            eval_set: ``(X, y)`` for early stopping, in place of a part of the rows.
        """
        table, y = self._read_both(X, y)
        check_classification_targets(y)
        y = column_or_1d(y, warn=True)
        names, places = np.unique(y, return_inverse=True)
        by_class = compute_class_weight(self.class_weight, classes=names, y=y)
        if self.class_weight is not None:
            sample_weight = by_class[places] * _check_sample_weight(sample_weight, y)
        table, y, weights = _weighted(table, y, sample_weight)
        if not self._is_warm():
            self.classes_ = np.unique(y)
            num_classes = len(self.classes_)
            remedy = "There is nothing to learn from one class."
            expect(num_classes > 1, "y", "of two classes or more", Words("1 class"), remedy)
        held_out = None
        if eval_set is not None:
            others, labels = self._read_pair(eval_set)
            # Stages are judged by the loss that they minimise.
            known = dict(zip(names, by_class, strict=True))
            others, labels, shares = _weighted(others, labels, [known.get(x, 1) for x in labels])
            held_out = LabelledTable(others, self._numbers_of(labels), shares)
        loss, num_outputs = "softmax_cross_entropy", len(self.classes_)
        if num_outputs == 2:
            loss, num_outputs = "binary_logistic", 1
        target = self._numbers_of(y)
        self._train(table, target, loss, num_outputs, weights=weights, held_out=held_out)
        return self

    def decision_function(self, X: Any) -> NDArray[np.float64]:
        """Compute scores before the softmax, shape (n, number of classes), or (n,) for two classes.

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
        """Predict the names of classes, shape (n,).

        Args:
            X: Inputs, shape (n, d).
        """
        return self._names(self._scores(X))

    def staged_predict(self, X: Any) -> Iterator[NDArray[Any]]:
        """Predict with the first network, with the first two, and so on.

        Args:
            X: Inputs, shape (n, d).
        """
        yield from map(self._names, self._staged_scores(X))

    def staged_predict_proba(self, X: Any) -> Iterator[NDArray[np.float64]]:
        """Compute probabilities with the first network, with the first two, and so on.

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
        expect(not unknown, "y", known, unknown, "The model has no output for another one.")
        numbers: NDArray[np.int64] = np.searchsorted(self.classes_, y).astype(np.int64)
        return numbers


class GrowNetRanker(GrowNetEstimator):
    """Gradient boosting with small networks, for an order within groups, such as the documents of a query.

    Only differences between scores of one group have a meaning.

    Args:
        **all: Those of :class:`GrowNetRegressor`.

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
        """Train.

        Args:
            X: Inputs, shape (n, d).
            y: Relevance of each row, shape (n,).
            group: Number or name of the group of each row, shape (n,); all are one group by default.
            eval_set: ``(X, y, group)`` for early stopping, in place of a part of the groups.
            sample_weight: Weight of each row; a pair weighs the product of two of them. Weights with a mean below 1
                are scaled to that mean.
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
        y, groups = _numbers(y)[kept], _groups(groups[kept], len(kept))
        self._has_groups = group is not None
        has_pairs = len(set(zip(groups, y, strict=True))) > groups.max() + 1
        remedy = "Only rows of one group with different relevance are compared."
        expect(has_pairs or group is None, "group", "one with a pair", Words("none"), remedy)
        if weights is not None:
            # The loss falls with the square of the weights: beside small ones, weight decay would win.
            weights = weights / min(weights.mean(), 1.0)
        self._train(
            table, y, "pairwise_logistic", weights=weights, groups=groups, held_out=held_out
        )
        return self

    def predict(self, X: Any) -> NDArray[np.float64]:
        """Compute scores, shape (n,): the larger, the further in front.

        Args:
            X: Inputs, shape (n, d).
        """
        return self._scores(X)[:, 0]

    def staged_predict(self, X: Any) -> Iterator[NDArray[np.float64]]:
        """Compute scores with the first network, with the first two, and so on.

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
            sample_weight: Weight of each row; a group weighs the mean of its rows.
        """
        scores, y = self.predict(X), _numbers(y)
        if group is None and self._has_groups:
            warn_at_user_line(
                "`fit` had groups, but `score` ranks all rows as one. Give it `group`; in a search, call "
                "`sklearn.set_config(enable_metadata_routing=True)` first."
            )
        groups, weights = _groups(group, len(y)), _check_sample_weight(sample_weight, y)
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
    remedy = "Give the group of every row, not the sizes of the groups."
    expect(len(names) == num_rows, "group", f"of {num_rows} rows", len(names), remedy)
    return np.unique(names, return_inverse=True)[1].astype(np.int64)


def _weighted(
    table: Table, y: NDArray[Any], sample_weight: Any
) -> tuple[Table, NDArray[Any], NDArray[np.float64] | None]:
    """Check weights, and drop the rows without one: they are as if they were not there."""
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
