"""Base class of the GrowNet estimators: settings, feature encoding and training."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np
import torch
from sklearn.base import BaseEstimator, is_classifier
from sklearn.utils import check_random_state
from sklearn.utils.validation import (
    _check_y,
    check_consistent_length,
    check_is_fitted,
    validate_data,
)
from torch import Tensor

from lightning_sgd._inputs.validation import Words, expect, expect_whole, warn_no_effect
from lightning_sgd.data.tables.coding import FeatureCoding
from lightning_sgd.data.tables.columns import Table
from lightning_sgd.data.tables.frames import is_categorical
from lightning_sgd.data.tables.reading import VERSION, read_table
from lightning_sgd.data.tables.splitting import Split, split_rows
from lightning_sgd.estimators._training import train
from lightning_sgd.functional.boosting import BoostingLoss
from lightning_sgd.models.grownet import GrowNet

if TYPE_CHECKING:
    from numpy.typing import NDArray

FEW_ROWS = 10_000
"""Below it, learners and corrective steps have two epochs each."""
LEAST_FOR_A_SPLIT = 10
"""With fewer rows, or groups, all are for training."""
OF_GROWNET = (
    *("num_learners", "hidden_size", "num_hidden_layers", "lr", "weight_decay"),
    *("boost_rate", "boost_rate_init", "order", "stack", "norm", "patience"),
)
"""Settings that are passed through to the module."""
OF_LEARNERS = ("hidden_size", "num_hidden_layers", "boost_rate", "stack", "norm", "penultimate")
"""Settings that a warm start cannot change."""
PREDICTED_AT_ONCE = 2048
"""Prediction batch size, small enough for the features to stay in the CPU cache between learners."""


class LabelledTable(NamedTuple):
    """Rows with what a loss needs, by the keys of a batch."""

    table: Table
    target: NDArray[Any]
    weight: NDArray[np.float64] | None = None
    group: NDArray[np.int64] | None = None


class GrowNetEstimator(BaseEstimator):  # type: ignore[misc]  # scikit-learn has no types
    """Settings and training of all estimators of GrowNet."""

    _table_version = 1  # for pickles that predate the attribute

    def __init__(
        self,
        *,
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
        self.num_learners = num_learners
        self.hidden_size = hidden_size
        self.num_hidden_layers = num_hidden_layers
        self.num_learner_epochs = num_learner_epochs
        self.num_corrective_epochs = num_corrective_epochs
        self.lr = lr
        self.weight_decay = weight_decay
        self.boost_rate = boost_rate
        self.boost_rate_init = boost_rate_init
        self.order = order
        self.stack = stack
        self.norm = norm
        self.batch_size = batch_size
        self.early_stopping = early_stopping
        self.validation_fraction = validation_fraction
        self.patience = patience
        self.warm_start = warm_start
        self.accelerator = accelerator
        self.module_settings = module_settings
        self.trainer_settings = trainer_settings
        self.random_state = random_state
        self.verbose = verbose

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.input_tags.allow_nan = True
        return tags

    # Features

    def _read(self, X: Any, *, reset: bool) -> Table:
        """Validate inputs: a numeric array, or a DataFrame that may have categorical columns."""
        if reset:
            self._has_names = _has_names(X)
            self._table_version = VERSION
        if self._has_names and hasattr(X, "columns"):
            validate_data(self, X, reset=reset, skip_check_array=True)
            return read_table(X, self._table_version)
        values = validate_data(
            self, X, reset=reset, dtype=np.float64, ensure_all_finite="allow-nan"
        )
        return Table("X", {f"x{place}": column for place, column in enumerate(values.T)})

    def _read_both(self, X: Any, y: Any) -> tuple[Table, NDArray[Any]]:
        """Validate the training inputs and targets."""
        table = self._read(X, reset=not self._is_warm())
        y = _check_y(y, multi_output=False, y_numeric=not is_classifier(self), estimator=self)
        check_consistent_length(np.empty(len(table)), y)
        return table, y

    def _read_pair(self, eval_set: tuple[Any, Any]) -> tuple[Table, Any]:
        """Check inputs and targets for early stopping."""
        expect_parts(eval_set, "(X, y)")
        if not self.early_stopping:
            warn_no_effect(
                "`early_stopping=False` has no effect: `eval_set` is used to select the best stage."
            )
        check_consistent_length(*eval_set)
        y = _check_y(eval_set[1], y_numeric=not is_classifier(self), estimator=self)
        return self._read(eval_set[0], reset=False), y

    def _encode(self, table: Table) -> Tensor:
        features = self._coding.encode(table)
        # Constant columns have no feature; the model needs one.
        return features if features.shape[1] else features.new_zeros(len(features), 1)

    def _tensors(self, rows: LabelledTable) -> dict[str, Tensor]:
        labels = {"target": rows.target, "weight": rows.weight, "group": rows.group}
        given = {key: torch.from_numpy(x.copy()) for key, x in labels.items() if x is not None}
        return {"features": self._encode(rows.table), **given}

    # Training

    def _is_warm(self) -> bool:
        return self.warm_start and hasattr(self, "module_")

    def _train(
        self,
        table: Table,
        target: NDArray[Any],
        loss: str | BoostingLoss,
        num_outputs: int = 1,
        *,
        weights: NDArray[np.float64] | None = None,
        groups: NDArray[np.int64] | None = None,
        held_out: LabelledTable | None = None,
    ) -> None:
        """Train on all rows, or on all but a part for early stopping.

        With ``held_out``, that table is used in place of a part.
        """
        # Kept for a warm start, which must not validate on rows that the model was trained on.
        if not self._is_warm():
            self._seed = int(check_random_state(self.random_state).randint(2**31 - 1))
        seed = self._seed
        split = self._split(len(table), target, groups) if held_out is None else None
        rows = np.arange(len(table)) if split is None else split.train
        if not self._is_warm():
            known = None if weights is None else weights[rows]
            names = list(table.columns)
            self._coding = FeatureCoding.fit(table, names, rows, (), 32, known)
        tensors = self._tensors(LabelledTable(table, target, weights, groups))
        evaluated = None
        if held_out is not None:
            evaluated = self._tensors(held_out)
        elif split is not None and len(rows) < len(table):
            evaluated = {key: tensor[split.val] for key, tensor in tensors.items()}
        module = self._module(tensors["features"].shape[1], len(rows), loss, num_outputs, seed)
        settings = {"accelerator": self.accelerator, "devices": 1, **(self.trainer_settings or {})}
        is_double = str(settings.get("precision", "")).startswith("64")
        dtype = torch.float64 if is_double else torch.float32
        batch_size = self._batch_size_for(len(rows))
        module.to(dtype)
        if self._is_warm():
            self._take_over_learners(module)
        self.history_ = train(
            module,
            _cast({key: tensor[rows] for key, tensor in tensors.items()}, dtype),
            None if evaluated is None else _cast(evaluated, dtype),
            batch_size,
            seed,
            self.verbose,
            settings,
        )
        is_finite = all(bool(param.isfinite().all()) for param in module.parameters())
        remedy = "Training diverged to non-finite weights."
        expect(is_finite, "lr", "small enough for these data", self.lr, remedy)
        # Predictions in float64 do not depend on which rows are predicted together.
        self.module_ = module.cpu().double().eval()
        self.num_learners_ = module.num_fitted

    def _split(
        self, num_rows: int, target: NDArray[Any], groups: NDArray[np.int64] | None
    ) -> Split | None:
        """Set some rows aside for early stopping, if that is wanted and there are enough."""
        num_items = num_rows if groups is None else int(groups.max()) + 1
        if not self.early_stopping or num_items < LEAST_FOR_A_SPLIT:
            return None
        classes = target if target.dtype == np.int64 else None
        fraction = self.validation_fraction
        remedy = "It is a fraction of the rows."
        expect(0 <= fraction < 1, "validation_fraction", "in [0, 1)", fraction, remedy)
        return split_rows(num_rows, fraction, 0.0, self._seed, classes, groups)

    def _batch_size_for(self, num_rows: int) -> int:
        if self.batch_size == "auto":
            return min(max(num_rows // 32, 64), 2048)
        batch_size: int = _plain(self.batch_size)
        expect_whole(batch_size, 1, "batch_size", "The default is `auto`.")
        return batch_size

    def _module(
        self,
        num_features: int,
        num_rows: int,
        loss: str | BoostingLoss,
        num_outputs: int,
        seed: int,
    ) -> GrowNet:
        few = 2 if num_rows < FEW_ROWS else 1
        epochs = {
            name: few if getattr(self, name) == "auto" else getattr(self, name)
            for name in ("num_learner_epochs", "num_corrective_epochs")
        }
        given = {name: getattr(self, name) for name in OF_GROWNET}
        own = {"loss": loss, "out_features": num_outputs, "seed": seed}
        settings = {**given, **epochs, **own, **(self.module_settings or {})}
        return GrowNet(num_features, **{name: _plain(value) for name, value in settings.items()})

    def _take_over_learners(self, module: GrowNet) -> None:
        """Give a new module the learners of the last ``fit``, which stays usable if this one fails."""
        remedy = "With `warm_start`, `fit` adds learners to the existing ensemble."
        has_more = self.num_learners > self.num_learners_
        expect(
            has_more, "num_learners", f"more than {self.num_learners_}", self.num_learners, remedy
        )
        for name in OF_LEARNERS:
            old, new = self.module_.hparams[name], module.hparams[name]
            expect(new == old, name, f"{old!r}, as before", new, remedy)
        module.load_state_dict(self.module_.state_dict())
        module.keep_as_best(np.inf)  # the training measures the loss

    # Predictions

    def _scores(self, X: Any) -> NDArray[np.float64]:
        """Compute the scores, shape (n, number of outputs)."""
        return self._each_part(X, self._module_of_fit().forward)

    def _staged_scores(self, X: Any) -> Iterator[NDArray[np.float64]]:
        """Compute the scores of the first learner, of the first two, and so on."""
        module = self._module_of_fit()
        x = self._encode(self._read(X, reset=False)).double()
        with torch.no_grad():
            stages = [scores.numpy() for scores in module.staged_forward(x)]
        yield from stages

    def embed(self, X: Any) -> NDArray[np.float64]:
        """Compute the hidden features of the last learner, for use in another model.

        Args:
            X: Inputs, shape (n, d).

        Returns:
            Features of shape (n, hidden size).
        """
        ensemble = self._module_of_fit().ensemble

        def features(x: Tensor) -> Tensor:
            found = ensemble.partial(x, len(ensemble.learners))[1]
            assert found is not None
            return found

        return self._each_part(X, features)

    def _module_of_fit(self) -> GrowNet:
        check_is_fitted(self)
        module: GrowNet = self.module_
        return module

    def _each_part(self, X: Any, compute: Any) -> NDArray[np.float64]:
        parts = self._encode(self._read(X, reset=False)).double().split(PREDICTED_AT_ONCE)
        with torch.no_grad():
            found: NDArray[np.float64] = torch.cat([compute(part) for part in parts]).numpy()
        return found


def _plain(value: Any) -> Any:
    """Convert a NumPy scalar, as found in parameter grids, to a Python number."""
    return value.item() if isinstance(value, np.generic) else value


def _cast(tensors: dict[str, Tensor], dtype: torch.dtype) -> dict[str, Tensor]:
    return {
        key: tensor.to(dtype) if tensor.is_floating_point() else tensor
        for key, tensor in tensors.items()
    }


def _has_names(X: Any) -> bool:
    """Return whether a DataFrame has columns that hold no numbers."""
    if not hasattr(X, "columns"):
        return False
    return any(
        is_categorical(X[name]) or np.asarray(X[name]).dtype.kind not in "iufb"
        for name in X.columns
    )


def expect_parts(eval_set: Any, form: str) -> None:
    """Raise unless ``eval_set`` is a tuple of the given form."""
    fits = isinstance(eval_set, (tuple, list)) and len(eval_set) == form.count(",") + 1
    got = Words(f"a {type(eval_set).__name__}")
    expect(fits, "eval_set", f"`{form}`", got, "Omit it to hold out a fraction of the rows.")
