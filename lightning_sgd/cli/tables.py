"""CLI support for ``TableDataModule``: infer the model's dimensions and write predictions."""

from __future__ import annotations

import csv
import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lightning.fabric.plugins import TorchCheckpointIO
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.cli import LightningArgumentParser
from lightning.pytorch.utilities import rank_zero_info
from torch import Tensor

from lightning_sgd._inputs.notation import is_number
from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd._lightning.checkpoints import read_checkpoint
from lightning_sgd._run.checkpoint_checks import check_checkpoint
from lightning_sgd._run.earlier_results import EarlierResults
from lightning_sgd._run.folders import is_remote
from lightning_sgd._run.manifest import is_distributed
from lightning_sgd._system.files import expand_home
from lightning_sgd.cli.errors import UsageError, local
from lightning_sgd.cli.settings import Setting
from lightning_sgd.data import TableDataModule
from lightning_sgd.data.tables.frames import as_text
from lightning_sgd.strategies._checkpoints.export import read_entries

if TYPE_CHECKING:
    from jsonargparse import Namespace

FOUND: Mapping[str, Callable[[TableDataModule], Any]] = {
    "in_features": lambda data: data.num_features,
    "out_features": lambda data: data.num_outputs,
    "loss": lambda data: data.loss,
}
"""The model arguments that can be inferred from a table."""

FORMULA = re.compile(r"\s*[=+@＝＋－＠-].", re.DOTALL)
"""Matches the start of a cell that a spreadsheet would evaluate, quoted or not."""


def link_model_to_table(parser: LightningArgumentParser, settings: Sequence[Setting]) -> None:
    """Infer a model's ``in_features`` and ``out_features``, and GrowNet's ``loss``, from the table.

    Explicit values take precedence. Models without these arguments are unaffected.
    """
    if _class_of("data", settings) != TableDataModule.__name__:
        return
    given = {setting.path[-1] for setting in settings if setting.path[0] == "model"}
    if _class_of("model", settings) != "GrowNet":
        given.add("loss")  # of another model it may mean something else
    checkpoint = next((s.value for s in reversed(settings) if s.path == ("ckpt_path",)), None)
    trust = next((s.value for s in reversed(settings) if s.path == ("weights_only",)), None)
    for name in FOUND.keys() - given:
        find = partial(_find, name, checkpoint, trust is not False)
        target = f"model.init_args.{name}"
        parser.link_arguments("data", target, compute_fn=find, apply_on="instantiate")


def _find(name: str, checkpoint: object, weights_only: bool, data: TableDataModule) -> Any:
    """Ask the checkpoint, if there is one: a new table may have other columns."""
    key = type(data).__qualname__
    saved = {} if checkpoint is None else _read(str(checkpoint), key, weights_only)
    if name in (settings := saved.get("hyper_parameters", {})):
        return settings[name]
    if (state := saved.get(key)) is not None:
        data.load_state_dict(state)
    return FOUND[name](data)


def _read(path: str, key: str, weights_only: bool) -> dict[str, Any]:
    """Return at least the hyperparameters and one other entry of a checkpoint; nothing for a name such as ``last``."""
    if is_distributed(path) or Path(path).is_file():
        return read_entries(path, "hyper_parameters", key, weights_only=weights_only)
    if is_remote(path):
        check_checkpoint(path)
        return read_checkpoint(TorchCheckpointIO(), path, weights_only)
    return {}


def about_missing_checkpoint(settings: Namespace, command: str) -> str | None:
    """Return an error if a table is evaluated without the checkpoint that stores its column encoding."""
    is_table = str(settings.get("data.class_path")).endswith(f".{TableDataModule.__name__}")
    if command == "fit" or not is_table or settings.get("ckpt_path") is not None:
        return None
    return f"`lightning-sgd {command}` needs a trained model for a TableDataModule: add '--ckpt_path FILE'"


def _class_of(part: str, settings: Sequence[Setting]) -> str | None:
    paths = ((part,), (part, "class_path"))
    named = [setting.value for setting in settings if setting.path in paths]
    return str(named[-1]).rpartition(".")[2] if named else None


class PredictionFile(Callback):
    """Write the predictions for a table into a CSV file, in its own labels and units.

    Args:
        path: Output file. An existing file is moved to a numbered folder when prediction ends.
    """

    def __init__(self, path: str, data: TableDataModule) -> None:
        self.path = expand_home(local(path))
        self.data = data
        self.outputs: list[Tensor] = []
        is_table = (
            isinstance(data.path, str) and self.path.resolve() == expand_home(data.path).resolve()
        )
        if is_table:
            raise UsageError(
                f"'--predictions {path}' would overwrite the input table: choose another name"
            )
        if not self.path.parent.is_dir():
            raise UsageError(f"'--predictions {path}': folder '{self.path.parent}' does not exist")

    def on_predict_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Reject distributed prediction, in which each rank sees only some of the rows."""
        if trainer.world_size > 1:
            raise UsageError("table prediction needs a single process: add '--trainer.devices 1'")

    def on_predict_batch_end(
        self,
        trainer: Trainer,
        pl_module: LightningModule,
        outputs: Any,
        batch: Any,
        batch_idx: int,
        dataloader_idx: int = 0,
    ) -> None:
        """Keep the scores of the batch."""
        self.outputs.append(outputs.detach().cpu())

    def on_predict_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Write the file."""
        columns = self.data.predictions(self.outputs)
        keys = set(self.data.ignore) - {self.data.target}
        texts = [[name, *_cells(column, is_key=name in keys)] for name, column in columns.items()]
        if num_escaped := sum(map(_escape_formulas, texts)):
            warn_at_user_line(
                f"{num_escaped} cells of {self.path} got a leading apostrophe, because a spreadsheet would run "
                "them as formulas. Remove it before joining on these cells."
            )
        with (
            EarlierResults(str(self.path.parent)).new_file(self.path.name) as part,
            part.open("w", newline="", encoding="utf-8") as file,
        ):
            csv.writer(file).writerows(zip(*texts, strict=True))
        num_rows = len(next(iter(columns.values())))
        rank_zero_info(f"{num_rows} predictions of `{self.data.target}` written to {self.path}")


def _cells(column: Any, *, is_key: bool) -> list[str]:
    """Format keys and labels exactly, and predictions with the precision of float32."""
    if is_key or column.dtype == object:
        return [as_text(value) for value in column]
    return [f"{value:.7g}" for value in column]


def _escape_formulas(cells: list[str]) -> int:
    """Prefix each formula with an apostrophe in place, and return their number."""
    rows = [row for row, cell in enumerate(cells) if FORMULA.match(cell) and not is_number(cell)]
    for row in rows:
        cells[row] = f"'{cells[row]}"
    return len(rows)
