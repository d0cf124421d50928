"""The state fitted on a training table: the column encodings and the split."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, TypedDict

import numpy as np
import torch
from torch import Tensor

from lightning_sgd._inputs.notation import DecimalMark
from lightning_sgd._inputs.validation import InputError, Words, expect
from lightning_sgd.data.tables.coding import FeatureCoding, TargetCoding
from lightning_sgd.data.tables.columns import Table
from lightning_sgd.data.tables.inference import (
    Task,
    infer_task,
    warn_of_row_numbers,
    warn_of_similar_labels,
    warn_of_total,
)
from lightning_sgd.data.tables.reading import VERSION
from lightning_sgd.data.tables.splitting import Split, split_rows


class Parts(TypedDict):
    """Settings of the split."""

    val_fraction: float
    test_fraction: float
    seed: int


@dataclass
class TableCoding:
    """The feature and target encodings, with the split that they were fitted on.

    Attributes:
        parts: Settings of the split.
        fingerprint: Hash that identifies the training table.
        delimiter: Delimiter of the training file.
        decimals: Decimal mark of each numeric column in the training file.
        version: Version of the typing rules that the table was read with.
    """

    features: FeatureCoding
    target: TargetCoding
    parts: Parts
    weight: str | None
    group: str | None
    fingerprint: str = ""
    delimiter: str | None = None
    decimals: dict[str, DecimalMark] = field(default_factory=dict)
    version: int = VERSION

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
            task = "ranking" if group is not None else infer_task(table, target)
        # Classes do not depend on the split, and the split depends on them.
        everything = np.arange(len(table))
        coding = cls(
            FeatureCoding([]),
            TargetCoding.fit(table, target, task, everything, standardize=False),
            parts,
            weight,
            group,
            delimiter=table.delimiter,
        )
        train = coding.split(table).train
        coding.target = TargetCoding.fit(table, target, task, train, standardize_target)
        if task == "classification":
            warn_of_similar_labels(target, coding.target.classes)
        else:
            warn_of_total(table, target)
        index = set(filter(table.is_index, table.columns)).difference(categorical)
        others = {target, weight, group, table.group, *index, *ignore}
        names = [name for name in table.columns if name not in others]
        warn_of_row_numbers(table, names)
        coding.features = FeatureCoding.fit(table, names, train, categorical, max_categories)
        remedy = "All other columns are constant or ignored."
        expect(
            bool(coding.features.columns),
            "path",
            "a table with a usable feature column",
            Words("none"),
            remedy,
        )
        numeric = filter(table.is_numeric, coding._used_columns())
        coding.decimals = {name: mark for name in numeric if (mark := table.decimal_of(name))}
        coding.fingerprint = coding.identify(table)
        return coding

    def identify(self, table: Table) -> str:
        """Return a table's fingerprint, which does not depend on its unused columns."""
        if self.version == 1:
            return table.fingerprint()
        return self.with_decimals(table).fingerprint(self._used_columns())

    def with_decimals(self, table: Table) -> Table:
        """Let a table with the training file's delimiter read ambiguous numbers as that file did."""
        is_alike = table.delimiter == self.delimiter
        return replace(table, fitted_decimals=self.decimals) if is_alike else table

    def split(self, table: Table) -> Split:
        """Split the rows of a table."""
        classes = None
        groups = None
        if self.version > 1:
            table = self.with_decimals(table)
        if self.group is not None:
            groups = self._groups(table)
        elif self.target.task == "classification":
            classes = self.target.encode(table).numpy()
        return split_rows(len(table), **self.parts, classes=classes, groups=groups)

    def encode_features(self, table: Table) -> Tensor:
        """Return the features of all rows; the table needs no target."""
        return self.features.encode(self.with_decimals(table))

    def encode(self, table: Table) -> dict[str, Tensor]:
        """Return features, target, and what there is of weight and group, for all rows."""
        table = self.with_decimals(table)
        tensors = {"features": self.features.encode(table), "target": self.target.encode(table)}
        if self.weight is not None:
            weights = table.numbers(self.weight)
            table.expect_complete(self.weight, weights)
            negative = np.flatnonzero(weights < 0)
            if len(negative):
                remedy = "Sample weights cannot be negative."
                table.reject_cell(self.weight, "at least 0", int(negative[0]), remedy)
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
        state = dict(state)
        version = state.setdefault("version", 1)
        if version > VERSION:
            raise InputError(
                f"Expected `ckpt_path` to be a checkpoint with a table encoding of version {VERSION} or lower, got "
                f"{version}. Upgrade lightning-sgd."
            )
        if "decimal_commas" in state:
            state.update(delimiter=";", decimals=dict.fromkeys(state.pop("decimal_commas"), ","))
        features = FeatureCoding(state["features"])
        target = TargetCoding(**state["target"])
        return cls(**{**state, "features": features, "target": target})

    def _groups(self, table: Table) -> Any:
        assert self.group is not None
        labels = table.labels(self.group)
        table.expect_complete(self.group, labels)
        return np.unique(np.array(labels.texts, dtype=str), return_inverse=True)[1][labels.codes]

    def _used_columns(self) -> list[str]:
        features = [column["name"] for column in self.features.columns]
        names = [*features, self.target.name, self.weight, self.group]
        return [name for name in names if name is not None]
