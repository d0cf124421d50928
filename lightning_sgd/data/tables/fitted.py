"""The state fitted on a training table: the column encodings and the split."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, TypedDict

import numpy as np
import torch
from torch import Tensor

from lightning_sgd._validation import Words, expect
from lightning_sgd.data.tables.coding import FeatureCoding, TargetCoding, Task
from lightning_sgd.data.tables.columns import Table, parse
from lightning_sgd.data.tables.splitting import Split, split_rows

FEW_VALUES = 20
"""A numeric target with at most this many distinct values may represent classes."""


class Parts(TypedDict):
    """Settings of the split."""

    val_fraction: float
    test_fraction: float
    seed: int


@dataclass
class TableCoding:
    """The feature and target encodings, with the split that they were fitted on.

    Attributes:
        features: Encoding of the feature columns.
        target: Encoding of the target column.
        parts: Settings of the split.
        weight: Name of the column with weights.
        group: Name of the column with groups.
        fingerprint: Hash that identifies the training table.
        decimal_commas: Columns that had a decimal comma.
    """

    features: FeatureCoding
    target: TargetCoding
    parts: Parts
    weight: str | None
    group: str | None
    fingerprint: str
    decimal_commas: Sequence[str] = ()

    @classmethod
    def fit(
        cls,
        table: Table,
        target: str,
        task: Task | None,
        parts: Parts,
        *,
        weight: str | None = None,
        group: str | None = None,
        ignore: Sequence[str] = (),
        categorical: Sequence[str] = (),
        max_categories: int = 32,
        standardize_target: bool = True,
    ) -> TableCoding:
        """Find the types of all columns, split the rows, and fit on those for training."""
        if task is None:
            task = "ranking" if group is not None else _task_of(table, target)
        # Classes do not depend on the split, and the split depends on them.
        everything = np.arange(len(table))
        coding = cls(
            FeatureCoding([]),
            TargetCoding.fit(table, target, task, everything, standardize=False),
            parts,
            weight,
            group,
            table.fingerprint(),
            list(table.decimal_commas or ()),
        )
        train = coding.split(table).train
        coding.target = TargetCoding.fit(table, target, task, train, standardize_target)
        others = {target, weight, group, *ignore}
        names = [name for name in table.columns if name not in others]
        coding.features = FeatureCoding.fit(table, names, train, categorical, max_categories)
        remedy = "All other columns are constant or ignored."
        expect(
            bool(coding.features.columns),
            "path",
            "a table with a usable feature column",
            Words("none"),
            remedy,
        )
        return coding

    def split(self, table: Table) -> Split:
        """Split the rows of a table."""
        classes = groups = None
        if self.group is not None:
            groups = self._groups(table)
        elif self.target.task == "classification":
            classes = self.target.encode(table).numpy()
        return split_rows(len(table), **self.parts, classes=classes, groups=groups)

    def encode_features(self, table: Table) -> Tensor:
        """Return the features of all rows; the table needs no target."""
        return self.features.encode(table.with_decimal_commas(self.decimal_commas))

    def encode(self, table: Table) -> dict[str, Tensor]:
        """Return features, target, and what there is of weight and group, for all rows."""
        table = table.with_decimal_commas(self.decimal_commas)
        tensors = {"features": self.features.encode(table), "target": self.target.encode(table)}
        if self.weight is not None:
            weights = table.numbers(self.weight)
            table.expect_complete(self.weight, weights)
            negative = np.flatnonzero(weights < 0)
            if len(negative):
                remedy = "Sample weights cannot be negative."
                table.refuse_cell(self.weight, "at least 0", int(negative[0]), remedy)
            remedy = "Rows with zero weight do not contribute to the loss."
            expect(bool(weights.any()), self.weight, "above 0 in some row", 0, remedy)
            tensors["weight"] = torch.from_numpy(weights).float()
        if self.group is not None:
            tensors["group"] = torch.from_numpy(self._groups(table))
        return tensors

    def state_dict(self) -> dict[str, Any]:
        """Return everything in plain types."""
        state = {**vars(self), "parts": dict(self.parts)}
        return {**state, "features": self.features.columns, "target": self.target.state_dict()}

    @classmethod
    def from_state(cls, state: dict[str, Any]) -> TableCoding:
        """Build what :meth:`state_dict` has saved."""
        features, target = FeatureCoding(state["features"]), TargetCoding(**state["target"])
        return cls(**{**state, "features": features, "target": target})

    def _groups(self, table: Table) -> Any:
        assert self.group is not None
        texts = table.texts(self.group)
        table.expect_complete(self.group, texts)
        return np.unique(texts.astype(str), return_inverse=True)[1]


def _task_of(table: Table, target: str) -> Task:
    """Infer the task: classification for a text or binary target, and regression otherwise."""
    if table.is_text(target):
        texts = table.texts(target)
        numbers, wrong = parse(texts)
        words = [int(row) for row in wrong if not texts[row].isdigit()]
        if words and len(np.unique(numbers)) > max(FEW_VALUES, len(set(texts[words]))):
            remedy = "Most values are numbers. If they are classes, set `task: classification`."
            table.refuse_cell(target, "a number", words[0], remedy)
        return "classification"
    values = table.numbers(target)
    table.expect_complete(target, values)
    return "classification" if len(np.unique(values)) == 2 else "regression"
