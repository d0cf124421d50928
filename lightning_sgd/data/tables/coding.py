"""Encode columns as features and targets, and decode model outputs to the original labels and units."""

from __future__ import annotations

import reprlib
from collections.abc import Iterable, Sequence
from decimal import Decimal, InvalidOperation
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from lightning_sgd._inputs.notation import sorted_texts
from lightning_sgd._inputs.validation import Words, expect, warn_at_user_line
from lightning_sgd.data.tables.columns import Labels, Table
from lightning_sgd.data.tables.inference import Task, is_category

if TYPE_CHECKING:
    from collections import Counter

Rows: TypeAlias = NDArray[np.int64]

MISSING_NAME = ""
"""The category that represents a missing value."""


class FeatureCoding:
    """The encoding of each feature column, stored in ``columns`` as plain types for checkpointing.

    Numeric columns are standardized and mean-imputed, with an indicator feature if the training split has missing
    values. Categorical columns are one-hot encoded; rare and unseen categories map to all zeros.
    """

    def __init__(self, columns: list[dict[str, Any]]) -> None:
        self.columns = columns

    @classmethod
    def fit(
        cls,
        table: Table,
        names: Iterable[str],
        rows: Rows,
        categorical: Sequence[str],
        max_categories: int,
        weights: NDArray[np.float64] | None = None,
    ) -> FeatureCoding:
        """Infer each column's type and fit its encoding on the given rows and weights."""
        columns: list[dict[str, Any]] = []
        for name in names:
            if name in categorical or table.is_text(name):
                counts = table.labels(name).counts(rows)
                labels = [label for label in counts if label is not None]
                is_declared = name in (*categorical, *table.categorical)
                if is_declared or is_category(table, name, labels, len(rows)):
                    values = _most_frequent(counts, max_categories)
                    columns.append({"name": name, "kind": "category", "values": values})
            else:
                columns.append(_fit_numbers(name, table.numbers(name)[rows], weights))
        # Constant columns carry no information.
        return cls([column for column in columns if column.get("std") != 0.0])

    @property
    def names(self) -> list[str]:
        """The name of each feature."""
        names = []
        for column in self.columns:
            name = column["name"]
            if column["kind"] == "category":
                names += [f"{name}={value or 'missing'}" for value in column["values"]]
            else:
                names += [name, f"{name} is missing"] if column["has_missing"] else [name]
        return names

    def encode(self, table: Table) -> Tensor:
        """Return the features of all rows, of shape (n, number of features), float32."""
        features = np.zeros((len(table), len(self.names)), dtype=np.float32)
        place = 0
        for column in self.columns:
            if column["kind"] == "category":
                labels = table.labels(column["name"])
                indices = _find_names(column["values"], labels)
                _warn_if_all_unseen(column, labels, indices, table.origin)
                found = indices[labels.codes]
                known = np.flatnonzero(found >= 0)
                features[known, place + found[known]] = 1.0
                place += len(column["values"])
            else:
                values = table.numbers(column["name"])
                missing = np.isnan(values)
                values = np.where(missing, 0.0, (values - column["mean"]) / column["std"])
                table.expect_float32(column["name"], values)
                features[:, place] = values
                place += 1
                if column["has_missing"]:
                    features[:, place] = missing
                    place += 1
        return torch.from_numpy(features)


def _find_names(names: Sequence[str], labels: Labels) -> Rows:
    """Return each distinct cell's category index, or -1. Exact matches take precedence over equivalent spellings."""
    places = {name: place for place, name in enumerate(names)}
    similar = {_meaning(name): place for name, place in places.items()}

    # Both spellings, because other rows decide whether a cell is read as a number: 2.10 becomes 2.1 then.
    def find(written: str | None, text: str | None) -> int:
        name = written if written in places else text or MISSING_NAME
        return places.get(name, similar.get(_meaning(name), -1))

    return np.fromiter(map(find, labels.written, labels.texts), np.int64)


def _warn_if_all_unseen(column: dict[str, Any], labels: Labels, indices: Rows, origin: str) -> None:
    present = [index for index, text in enumerate(labels.texts) if text is not None]
    if present and (indices[present] < 0).all():
        warn_at_user_line(
            f"`{column['name']}` has only unseen categories in {origin}, such as "
            f"{reprlib.repr(labels.texts[present[0]])}, and is encoded as all zeros. The model knows "
            f"{reprlib.repr(column['values'])}: check the spelling and the column names."
        )


def _meaning(name: str) -> Decimal | str:
    """Normalize equivalent spellings, such as 2 and 2.0, or True, TRUE and 1."""
    try:
        number = Decimal({"true": "1", "false": "0"}.get(name.lower(), name))
    except InvalidOperation:
        return name
    return number if number.is_finite() else name


def _fit_numbers(
    name: str, values: NDArray[np.float64], weights: NDArray[np.float64] | None
) -> dict[str, Any]:
    """Compute the mean and standard deviation, which is 0 for a constant column."""
    known = values[~np.isnan(values)]
    has_missing = 0 < len(known) < len(values)
    # Compared, because rounding gives equal numbers a small deviation.
    if not len(known) or (known == known[0]).all():
        mean = float(known[0]) if len(known) else 0.0
        std = float(has_missing)
    else:
        mean, std = mean_and_deviation(
            known, None if weights is None else weights[~np.isnan(values)]
        )
    return {"name": name, "kind": "number", "mean": mean, "std": std, "has_missing": has_missing}


def mean_and_deviation(
    values: NDArray[np.float64], weights: NDArray[np.float64] | None = None
) -> tuple[float, float]:
    """Compute the weighted mean and standard deviation. A weight of 2 counts as two identical rows.

    Example:
        >>> mean_and_deviation(np.array([1.0, 4.0]), np.array([2.0, 1.0])) == mean_and_deviation(
        ...     np.array([1.0, 1.0, 4.0])
        ... )
        True
    """
    mean = np.average(values, weights=weights)
    return float(mean), float(np.average((values - mean) ** 2, weights=weights) ** 0.5)


def _most_frequent(labels: Counter[str | None], most: int) -> list[str]:
    counts = {label or MISSING_NAME: count for label, count in labels.items()}
    # By name where equally frequent, so that the order of the rows does not matter.
    ranked = sorted(counts, key=lambda text: (-counts[text], text))
    return sorted_texts(ranked[:most])


class TargetCoding:
    """Encode the target column, and decode model outputs to its labels or units."""

    def __init__(
        self,
        name: str,
        task: Task,
        classes: Sequence[str] = (),
        mean: float = 0.0,
        std: float = 1.0,
    ) -> None:
        self.name = name
        self.task = task
        self.classes = list(classes)
        self.mean = mean
        self.std = std

    @classmethod
    def fit(
        cls, table: Table, name: str, task: Task, rows: Rows, standardize: bool
    ) -> TargetCoding:
        """Find the classes of the whole table, or mean and deviation of some rows."""
        if task == "classification":
            labels = table.labels(name)
            table.expect_complete(name, labels)
            # From all rows: held-out rows need a class index too, and the names leak nothing.
            classes = sorted_texts(set(filter(None, labels.texts)))
            remedy = "With one class there is nothing to learn."
            expect(len(classes) > 1, name, "a column with two classes or more", classes, remedy)
            return cls(name, task, classes)
        values = table.numbers(name)
        table.expect_complete(name, values)
        if task == "ranking" or not standardize:
            return cls(name, task)
        mean, std = float(values[rows].mean()), float(values[rows].std())
        remedy = "With one value there is nothing to learn."
        expect(std > 0, name, "a column with different values", mean, remedy)
        return cls(name, task, mean=mean, std=std)

    @property
    def num_outputs(self) -> int:
        """The number of model outputs, one per class for multiclass targets and otherwise 1."""
        return len(self.classes) if len(self.classes) > 2 else 1

    @property
    def loss(self) -> str:
        """The name of the loss that fits the target."""
        if self.task == "classification":
            return "binary_logistic" if self.num_outputs == 1 else "softmax_cross_entropy"
        return {"regression": "squared_error", "ranking": "pairwise_logistic"}[self.task]

    def encode(self, table: Table) -> Tensor:
        """Return the target of all rows, of shape (n,): classes as int64, numbers as float32."""
        if self.task != "classification":
            values = table.numbers(self.name)
            table.expect_complete(self.name, values)
            values = (values - self.mean) / self.std
            table.expect_float32(self.name, values)
            return torch.from_numpy(values).float()
        labels = table.labels(self.name)
        found = _find_names(self.classes, labels)[labels.codes]
        unknown = np.flatnonzero(found < 0)
        if len(unknown):
            table.expect_complete(self.name, labels)
            known = ", ".join(self.classes[:20])
            remedy = "The model was not trained on this class."
            table.reject_cell(self.name, f"one of {known}", int(unknown[0]), remedy)
        return torch.from_numpy(found)

    def decode(self, outputs: Tensor) -> dict[str, NDArray[Any]]:
        """Turn what a model returns into columns: the target, and the probability of each class.

        Args:
            outputs: Scores of shape (n, number of outputs) or (n,): before a sigmoid or softmax.
        """
        outputs = outputs.detach().cpu().double()
        scores = outputs.reshape(len(outputs), -1)
        # Two classes may have one score, as for a sigmoid, or two, as for a softmax.
        allowed = {self.num_outputs, len(self.classes) or 1}
        expect(
            scores.shape[1] in allowed,
            "predict_step",
            f"a function that returns {self.num_outputs} values per row",
            Words(f"{scores.shape[1]} for `{self.name}`"),
            "Set the model's output size to the data module's `num_outputs`.",
        )
        if self.task != "classification":
            return {self.name: (scores[:, 0] * self.std + self.mean).numpy()}
        if scores.shape[1] == 1:
            scores = torch.cat([torch.zeros_like(scores), scores], dim=1)
        probabilities = scores.softmax(dim=1).numpy()
        labels = np.array(self.classes, dtype=object)[probabilities.argmax(axis=1)]
        named = {
            f"{self.name}={value}": probabilities[:, place]
            for place, value in enumerate(self.classes)
        }
        return {self.name: labels, **named}

    def state_dict(self) -> dict[str, Any]:
        """Return everything in plain types."""
        return dict(vars(self))
