"""Hand findings, figures and files to a logger, each by the convention of its tracker. All of it runs on rank 0."""

from __future__ import annotations

import tempfile
import textwrap
from collections.abc import Mapping
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

import numpy as np
from lightning.pytorch.loggers import Logger, MLFlowLogger, TensorBoardLogger, WandbLogger

from lightning_sgd._lightning.modules import prefixed_key
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._run.folders import FILE_LOGGERS, save_file

if TYPE_CHECKING:
    from matplotlib.figure import Figure

Summary: TypeAlias = Mapping[str, str | int]
"""The status of the run, its number of warnings, and the findings of each plug-in as text."""
MAX_TAG = 5000
"""Characters of a tag in MLflow."""
MAX_TEXT_LINES = 65
"""Lines of a table in TensorBoard, whose page does not scroll through long texts."""


class Picture(NamedTuple):
    """A figure, its PNG, and the path of that file if it is on a local disk."""

    figure: Figure
    png: bytes
    path: str | None


class Tracker:
    """A logger of an unknown kind, which gets figures if it has a method for them."""

    takes_files = False

    def __init__(self, logger: Any, step: int) -> None:
        self.logger = logger
        self.step = step

    @property
    def run_name(self) -> str:
        """The tracker's run, which several fits may share; empty unless a later file replaces an earlier one there."""
        is_stored = self.takes_files and not is_instance(self.logger, FILE_LOGGERS)
        return str(self.logger.version) if is_stored else ""

    def add_summary(self, summary: Summary) -> None:
        """Show the findings so far, in place of earlier ones."""

    def add_file(self, name: str, content: bytes) -> None:
        """Store a file with the run, in place of an earlier one of that name."""

    def add_picture(self, key: str, picture: Picture) -> None:
        """Show a figure."""
        add_figure = getattr(getattr(self.logger, "experiment", None), "add_figure", None)
        if add_figure is not None:
            add_figure(key, picture.figure, self.step)
        elif hasattr(self.logger, "log_image"):
            self.logger.log_image(key, [picture.path or picture.figure], step=self.step)


class TensorBoard(Tracker):
    """Findings and the beginning of tables are text, and figures are images."""

    takes_files = True

    def add_summary(self, summary: Summary) -> None:
        lines = (f"{key}: {value}" for key, value in summary.items())
        self._add_text("findings", "\n\n".join(textwrap.fill(line, 120) for line in lines))

    def add_file(self, name: str, content: bytes) -> None:
        if name.endswith((".csv", ".md")):
            lines = content.split(b"\n", MAX_TEXT_LINES)[:MAX_TEXT_LINES]
            self._add_text(name, b"\n".join(lines).decode(errors="replace"))

    def add_picture(self, key: str, picture: Picture) -> None:
        from PIL import Image  # comes with matplotlib

        # `add_figure` would draw it again.
        pixels = np.asarray(Image.open(BytesIO(picture.png)).convert("RGB"))
        self.logger.experiment.add_image(key, pixels, self.step, dataformats="HWC")

    def _add_text(self, tag: str, text: str) -> None:
        # TensorBoard renders Markdown, but not in an indented block. Names of layers and files stay as they are.
        block = "".join(f"    {line}\n" for line in text.splitlines())
        self.logger.experiment.add_text(tag, block, self.step)
        self.logger.experiment.flush()


class Wandb(Tracker):
    """Findings are in the summary, figures are images, and files are those of the run."""

    takes_files = True

    def add_summary(self, summary: Summary) -> None:
        values = {prefixed_key(self.logger, f"findings/{key}"): x for key, x in summary.items()}
        self.logger.experiment.summary.update(values)

    def add_file(self, name: str, content: bytes) -> None:
        run = self.logger.experiment
        if not run.disabled:  # such a run has no folder of its own
            run.save(save_file(run.dir, name, content), base_path=run.dir, policy="now")


class MLflow(Tracker):
    """Findings are tags, and figures and files are artifacts."""

    takes_files = True

    def add_summary(self, summary: Summary) -> None:
        for key, value in summary.items():
            tag = prefixed_key(self.logger, f"findings.{key}")
            self.logger.experiment.set_tag(self.logger.run_id, tag, str(value)[:MAX_TAG])

    def add_file(self, name: str, content: bytes) -> None:
        with tempfile.TemporaryDirectory() as folder:
            file = Path(folder, name)
            file.write_bytes(content)
            self.logger.experiment.log_artifact(self.logger.run_id, str(file))


TRACKERS: Mapping[type[Logger], type[Tracker]] = {
    TensorBoardLogger: TensorBoard,
    WandbLogger: Wandb,
    MLFlowLogger: MLflow,
}


def tracker_of(logger: Logger, step: int) -> Tracker:
    """Return what hands results to a logger, at an optimizer step."""
    kinds = (kind for base, kind in TRACKERS.items() if is_instance(logger, base))
    return next(kinds, Tracker)(logger, step)
