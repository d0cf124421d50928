"""A table as a LightningDataModule."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Literal, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray  # noqa: TC002 - LightningCLI resolves annotations at run time
from torch import Tensor
from torch.utils.data import DataLoader, DistributedSampler

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import (
    Words,
    expect,
    expect_one_of,
    expect_whole,
    warn_at_user_line,
    warn_no_effect,
)
from lightning_sgd._run.instances import Instance
from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd._run.run import Run
from lightning_sgd._system.files import expand_home
from lightning_sgd.data.resumable import ResumableDataLoader
from lightning_sgd.data.resumable_module import ResumableDataModule
from lightning_sgd.data.tables.batches import Batch, TableGroups, TableRows, as_it_is
from lightning_sgd.data.tables.columns import FEW_VALUES, Table
from lightning_sgd.data.tables.fitted import TableCoding
from lightning_sgd.data.tables.reading import VERSION, may_have_queries, read_table
from lightning_sgd.data.tables.splitting import Split

TaskOrAuto: TypeAlias = Literal["auto", "regression", "classification", "ranking"]
DecimalOrAuto: TypeAlias = Literal["auto", ".", ","]


@check_arguments
class TableDataModule(ResumableDataModule):
    """A data module for tables with numeric and categorical columns, for any model that takes ``(x, y)``.

    ``x`` is float32 with shape (n, :attr:`num_features`). ``y`` has shape (n,) and holds int64 class indices or float32
    standardized targets. With ``weight``, a batch is ``(x, y, weight)``. With ``group``, a batch contains complete
    groups and is a dictionary with the keys ``features``, ``target``, ``group`` and optionally ``weight``. Prediction
    batches contain only ``x`` and cover all rows in order.

    **Columns.** Types are inferred unless Parquet or a data frame declares them. Numeric columns are standardized and
    mean-imputed, with an indicator feature for missing values. Categorical columns are one-hot encoded using their most
    frequent values. High-cardinality columns, such as free text and dates, are dropped with a warning. An index written
    by pandas is not a feature.

    **Encodings** are fitted on the training split only and saved in the checkpoint, so with ``ckpt_path`` a new table
    is encoded the same way. ``test`` and ``validate`` use the held-out split of the training table, or all rows of any
    other table. A resumed run continues with the next batch.

    Args:
        path: A CSV, TSV or svmlight/LETOR file (optionally ``.gz``), a ``.parquet``, ``.npy`` or ``.npz`` file, or
            ``sklearn:`` followed by breast_cancer, diabetes, digits, iris or wine. From Python, also a DataFrame, a
            dictionary of columns, an array or ``(X, y)``.
        target: Name of the column to predict.
        task: ``regression``, ``classification`` or ``ranking``. ``auto`` selects ranking if ``group`` is set,
            classification for a text or binary target, and regression otherwise.
        weight: Name of the column with sample weights.
        group: Name of the column with group IDs, such as the query in ranking. Defaults to a LETOR file's ``qid``.
        ignore: Columns to exclude from the features, such as IDs. They are copied to the predictions.
        categorical: Columns to treat as categorical even if they are numeric, such as postal codes.
        max_categories: Maximum number of one-hot features per column.
        val_fraction: Fraction of rows used for validation.
        test_fraction: Fraction of rows used for testing.
        batch_size: Rows per batch and rank. With ``group``, this is approximated by a fixed number of groups.
        standardize_target: Whether to scale a regression target to mean 0 and standard deviation 1. Losses are then
            in standardized units, while :meth:`predictions` returns the original units.
        seed: Random seed for splitting and shuffling.
        decimal: The decimal mark of a CSV file. ``auto`` detects it, and raises if ``1.200`` could be read either way.

    Raises:
        ValueError: If an argument is out of range or a cell is invalid. The message names the line and column.
        ImportError: If the file format needs a library that is not installed.

    Example:
        >>> data = TableDataModule("sklearn:iris")
        >>> data.setup("fit")
        >>> x, y = next(iter(data.train_dataloader()))
        >>> x.shape, data.classes
        (torch.Size([106, 4]), ['setosa', 'versicolor', 'virginica'])
        >>> scores = torch.tensor([[0.0, 2.0, 0.0]])
        >>> data.decode(scores)["target"]
        array(['versicolor'], dtype=object)
    """

    def __init__(
        self,
        path: str | Any,
        target: str = "target",
        task: TaskOrAuto = "auto",
        weight: str | None = None,
        group: str | None = None,
        ignore: list[str] | None = None,
        categorical: list[str] | None = None,
        max_categories: int = 32,
        val_fraction: float = 0.15,
        test_fraction: float = 0.15,
        batch_size: int = 256,
        standardize_target: bool = True,
        seed: int = 0,
        decimal: DecimalOrAuto = "auto",
    ) -> None:
        super().__init__()
        if isinstance(path, os.PathLike):
            path = os.fspath(path)
        # A table in memory is no setting: it would be pickled into every checkpoint.
        self.save_hyperparameters(ignore=() if isinstance(path, str) else ("path",))
        self.path = path
        self.target = target
        self.task = task
        self.weight = weight
        self.group = group
        self.ignore = ignore or []
        self.categorical = categorical or []
        self.max_categories = max_categories
        self.val_fraction = val_fraction
        self.test_fraction = test_fraction
        self.batch_size = batch_size
        self.standardize_target = standardize_target
        self.seed = seed
        self.decimal = decimal
        self._validate()
        self._table: Table | None = None
        self._source: object = None
        self._version: object = None
        self._is_announced = False
        self._rows: Split | None = None
        self._coding: TableCoding | None = None
        self._is_loaded = False
        self._stage = "fit"
        self._tensors: dict[str, Tensor] = {}

    @property
    def num_features(self) -> int:
        """The number of inputs that a model needs."""
        return len(self.feature_names)

    @property
    def feature_names(self) -> list[str]:
        """The feature names, ``column=category`` for one-hot features and otherwise based on the column name."""
        return self._fitted().features.names

    @property
    def num_outputs(self) -> int:
        """The number of outputs that a model needs, one per class for multiclass targets and otherwise 1."""
        return self._fitted().target.num_outputs

    @property
    def loss(self) -> str:
        """The loss that :class:`~lightning_sgd.GrowNet` needs for the target."""
        return self._fitted().target.loss

    @property
    def classes(self) -> list[str]:
        """The class labels in index order. Empty for regression."""
        return self._fitted().target.classes

    def setup(self, stage: str) -> None:
        """Read the table and, for ``fit``, infer the column types. Under a Trainer, both happen on first use."""
        super().setup(stage)
        if self.trainer is not None:
            Run.of(self.trainer)  # before the loop, in which the start message follows
        self._stage = stage
        self._rows = None
        self._is_announced = False
        # A model that is trained further needs the encoding that it has learned with.
        if stage == "fit" and not self._is_loaded:
            self._coding = None
        # The Trainer restores a checkpoint after this hook, and the checkpoint decides how the table is read.
        if self.trainer is None or self.trainer.state.status != "running":
            self._read()
            if stage == "fit":
                self._fitted()

    def train_dataloader(self) -> ResumableDataLoader[Batch]:
        """Return the training dataloader, shuffled deterministically per epoch."""
        if self.trainer is not None and not self._is_announced:
            message = self._describe(self._fitted())
            Run.of(self.trainer).announce_start(Instance(type(self).__name__), message)
            self._is_announced = True
        dataset = self._dataset(self._split().train)
        num_ranks, rank = self._ranks()
        # Lightning leaves a DistributedSampler alone and tells it the number of the epoch.
        sampler: DistributedSampler[int] = DistributedSampler(
            dataset, num_replicas=num_ranks, rank=rank, seed=self.seed
        )
        settings = self._loader_settings(dataset)
        # Batch normalisation cannot train on a single row.
        is_single = isinstance(dataset, TableRows) and len(sampler) % settings["batch_size"] == 1
        drop_last = is_single and len(sampler) > 1
        return self._resumed(
            ResumableDataLoader(dataset, sampler=sampler, drop_last=drop_last, **settings)
        )

    def val_dataloader(self) -> DataLoader[Batch] | list[Any]:
        """Return the validation split, or all rows if this is not the training table."""
        return self._held_out(self._split().val)

    def test_dataloader(self) -> DataLoader[Batch] | list[Any]:
        """Return the test split, or all rows if this is not the training table."""
        return self._held_out(self._split().test)

    def predict_dataloader(self) -> DataLoader[Batch]:
        """Return the features of all rows, in order. No target column is needed."""
        dataset = TableRows(self._fitted().encode_features(self._read()))
        return DataLoader(dataset, **self._loader_settings(dataset))

    def predictions(self, outputs: Tensor | Sequence[Tensor]) -> dict[str, NDArray[Any]]:
        """Decode a model's outputs for this table to the original labels or units.

        Returns:
            Columns by name, ready for ``pandas.DataFrame``: those in ``ignore`` unchanged, the target, and for classes
            the probability of each, as ``target=class``.

        Raises:
            ValueError: If the outputs do not have the right shape.
        """
        scores = outputs if isinstance(outputs, Tensor) else torch.cat(list(outputs))
        table = self._read()
        remedy = "Predict all rows of this table, on one device."
        expect(len(scores) == len(table), "outputs", f"{len(table)} rows", len(scores), remedy)
        keys = {name: table.keys(name) for name in self.ignore if name in table.columns}
        decoded = self.decode(scores)
        numbers = [column for column in decoded.values() if column.dtype != object]
        if len(failed := np.flatnonzero(~np.isfinite(numbers).all(axis=0))):
            warn_at_user_line(
                f"{len(failed)} of {len(table)} predictions are not finite, the first for "
                f"{table.place(int(failed[0]))}. Check that row for extreme values."
            )
        return {**keys, **decoded}

    def decode(self, outputs: Tensor) -> dict[str, NDArray[Any]]:
        """Turn scores for any rows into the target, and into the probability of each class.

        Args:
            outputs: Shape (n, :attr:`num_outputs`), or (n,).
        """
        return self._fitted().target.decode(outputs)

    def state_dict(self) -> dict[str, Any]:
        """Return the column encodings and the position within the epoch."""
        return {"coding": self._fitted().state_dict(), "position": super().state_dict()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the column encodings and the position within the epoch."""
        super().load_state_dict(state_dict["position"])
        self._coding = TableCoding.from_state(state_dict["coding"])
        self._is_loaded = True
        self.target = self._coding.target.name
        self._tensors = {}
        self._rows = None

    def _read(self) -> Table:
        """Read the table, unless it is cached and unchanged."""
        rules = VERSION if self._coding is None else self._coding.version
        version: tuple[object, ...] = (rules, self.decimal)
        if isinstance(self.path, str) and expand_home(self.path).is_file():
            status = expand_home(self.path).stat()
            version += (status.st_mtime_ns, status.st_size)
        # Sources are compared by identity: `==` would compare their cells.
        if self._table is None or self.path is not self._source or version != self._version:
            table = read_table(self.path, rules)
            if self.decimal != "auto" and table.delimiter is not None and rules > 1:
                table = replace(table, decimal=self.decimal)
            elif self.decimal != "auto":
                warn_no_effect(
                    "`decimal` has no effect: it applies to CSV files, and not with a checkpoint whose table "
                    "encoding has version 1."
                )
            self._table = table
            self._source = self.path
            self._version = version
            self._tensors = {}
            self._rows = None
        return self._table

    def _fit(self) -> TableCoding:
        """Fit the column encodings."""
        table = self._read()
        chosen = {"ignore": self.ignore, "categorical": self.categorical}
        for argument in ("target", "weight", "group"):
            name = getattr(self, argument)
            chosen[argument] = [] if name is None else [name]
        for argument, names in chosen.items():
            for name in names:
                table.expect_column(name, argument)
        group = self.group
        if group is None and self.task in ("auto", "ranking"):
            group = table.group
        self._expect_group(group)
        self._tensors = {}
        self._rows = None
        self._coding = TableCoding.fit(
            table,
            self.target,
            None if self.task == "auto" else self.task,
            {
                "val_fraction": self.val_fraction,
                "test_fraction": self.test_fraction,
                "seed": self.seed,
            },
            weight=self.weight,
            group=group,
            ignore=self.ignore,
            categorical=self.categorical,
            max_categories=self.max_categories,
            standardize_target=self.standardize_target,
        )
        return self._coding

    def _fitted(self) -> TableCoding:
        """Return the encodings. Only the ``fit`` stage may create them."""
        if self._coding is None and self._stage == "fit":
            return self._fit()
        remedy = (
            "The column encodings come from training: pass `ckpt_path`, or use "
            "`TableDataModule.load_from_checkpoint(FILE, path=...)`."
        )
        got = Words("no checkpoint")
        expect(self._coding is not None, "path", "a table with a checkpoint", got, remedy)
        assert self._coding is not None
        return self._coding

    def _encoded(self) -> dict[str, Tensor]:
        if not self._tensors:
            self._tensors = self._fitted().encode(self._read())
        return self._tensors

    def _split(self) -> Split:
        """Split the table; one that was not trained on is all for evaluation."""
        coding = self._fitted()
        table = self._read()
        if self._rows is None:
            fingerprint = coding.identify(table)
            everything = np.arange(len(table))
            if self._stage == "fit":
                coding.fingerprint = fingerprint  # a resumed run may have another table
            is_known = coding.fingerprint == fingerprint
            self._rows = coding.split(table) if is_known else Split(*[everything] * 3)
        return self._rows

    def _dataset(self, rows: NDArray[np.int64]) -> TableRows | TableGroups:
        tensors = {key: tensor[rows] for key, tensor in self._encoded().items()}
        return TableGroups(tensors) if "group" in tensors else TableRows(*tensors.values())

    def _held_out(self, rows: NDArray[np.int64]) -> DataLoader[Batch] | list[Any]:
        if not len(rows):
            return []  # Lightning's way to say that there is nothing to evaluate
        dataset = self._dataset(rows)
        return DataLoader(dataset, **self._loader_settings(dataset))

    def _loader_settings(self, dataset: TableRows | TableGroups) -> dict[str, Any]:
        batch_size = self.batch_size
        if isinstance(dataset, TableGroups):
            num_rows = len(dataset.tensors["group"])
            batch_size = max(1, round(batch_size * len(dataset) / num_rows))
        return {
            "batch_size": batch_size,
            "collate_fn": as_it_is,
            # An own generator, because every iterator draws a seed for its workers.
            "generator": torch.Generator(),
        }

    def _describe(self, coding: TableCoding) -> MessageLike:
        """Summarize the split and the inferred types."""
        table = coding.with_decimals(self._read())
        target = coding.target
        parts = self._split()
        rows = ", ".join(
            f"{len(part)} {name}"
            for name, part in zip(
                ("for training", "for validation", "for test"), parts, strict=True
            )
        )
        goal = {
            "classification": f"{len(target.classes)} classes",
            "regression": f"values with mean {target.mean:.4g} and standard deviation {target.std:.4g}",
            "ranking": "relevances",
        }[target.task]
        if target.task == "regression" and not self.standardize_target:
            goal = "numbers"
        hint: MessageLike = ""
        if target.task == "regression" and self.task == "auto":
            values = np.unique(table.numbers(target.name))
            if len(values) <= FEW_VALUES and not (values % 1).any():
                hint = f" If its {len(values)} values are classes, set `task: classification`."
        used = {target.name, coding.weight, coding.group, *self.ignore}
        used |= {column["name"] for column in coding.features.columns}
        if index := [name for name in table.columns if table.is_index(name) and name not in used]:
            hint += detail(
                f" The index ({', '.join(name or 'unnamed' for name in index)}) is not a feature."
            )
        full = (
            f"{table.origin} has {len(table)} rows: {rows}. {len(coding.features.columns)} columns become "
            f"{self.num_features} features; `{target.name}` has {goal}."
        )
        printed = f"{len(table)} rows, {target.task} of `{target.name}`."
        return detail(full, printed) + hint

    def _validate(self) -> None:
        expect_one_of(self.task, TaskOrAuto, "task")
        expect_one_of(self.decimal, DecimalOrAuto, "decimal")
        expect_whole(self.batch_size, 1, "batch_size", "The default is 256.")
        expect_whole(self.max_categories, 1, "max_categories", "The default is 32.")
        for argument in ("val_fraction", "test_fraction"):
            value = getattr(self, argument)
            expect(0 <= value < 1, argument, "in [0, 1)", value, "It is a fraction of all rows.")
        held_out = self.val_fraction + self.test_fraction
        remedy = "Leave some rows for training."
        expect(held_out < 1, "val_fraction + test_fraction", "less than 1", held_out, remedy)
        if not may_have_queries(self.path):
            self._expect_group(self.group)

    def _expect_group(self, group: str | None) -> None:
        remedy = "Ranking compares rows within a group: set it to the query column."
        expect(group is not None or self.task != "ranking", "group", "given", group, remedy)
