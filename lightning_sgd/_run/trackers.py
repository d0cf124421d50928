"""Hand findings, figures and files to a logger, each by the convention of its tracker. All of it runs on rank 0."""

from __future__ import annotations

import os
import tempfile
import textwrap
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

import numpy as np
from lightning.pytorch.loggers import Logger, MLFlowLogger, TensorBoardLogger, WandbLogger

from lightning_sgd._lightning.launchers import complete_wandb_at_exit
from lightning_sgd._lightning.modules import prefixed_key
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._run.finding import SEVERITIES
from lightning_sgd._run.folders import FILE_LOGGERS, save_file

if TYPE_CHECKING:
    from lightning.pytorch import Trainer
    from matplotlib.figure import Figure

    from lightning_sgd._lightning.patches import Patches

Summary: TypeAlias = Mapping[str, str | int]
"""The status of the run, its number of warnings, and the findings of each plug-in as text."""
MAX_TAG = 5000
"""Characters of a tag in MLflow."""
SLOW_SECONDS = 2.0
"""An upload that fails after so long has been retried or has timed out, and so would the next."""
MLFLOW_RETRIES = "MLFLOW_HTTP_REQUEST_MAX_RETRIES"
NUM_RETRIES = 3
"""Of our requests to MLflow, which then fail after about 14 s. Its default of 7 takes four minutes."""
MAX_TEXT_LINES = 65
"""Lines of a table in TensorBoard, whose page does not scroll through long texts."""


class Picture(NamedTuple):
    """A figure, its PNG, and the path of that file if it is on a local disk."""

    figure: Figure
    png: bytes
    path: str | None


class Tracker:
    """A logger of an unknown kind during one run. It gets figures if it has a method for them.

    Attributes:
        is_slow: Whether an upload has failed slowly, so that it gets no more files.
        is_closed: Whether the user has ended the tracker's run, which had all findings.
    """

    takes_files = False

    def __init__(self, logger: Any, trainer: Trainer) -> None:
        self.logger = logger
        self.trainer = trainer
        self.is_slow = False
        self.is_closed = False

    @property
    def run_name(self) -> str:
        """The tracker's run, which several fits may share; empty unless a later file replaces an earlier one there."""
        is_stored = self.takes_files and not is_instance(self.logger, FILE_LOGGERS)
        return str(self.logger.version) if is_stored else ""

    def send(self, upload: Callable[[Tracker], None]) -> None:
        """Make an upload, and note if it fails slowly."""
        begin = time.monotonic()
        try:
            upload(self)
        except Exception as error:
            seconds = time.monotonic() - begin
            if seconds < SLOW_SECONDS:
                raise
            self.is_slow = True
            raise TimeoutError(
                f"an upload failed after {seconds:.0f} s, so further files stay in the run's folder. "
                f"{type(error).__name__}: {error}"
            ) from error

    def watch_end(self, patches: Patches, before_end: Callable[[], None]) -> None:
        """Call a function before the user ends the tracker's run, if nothing can be sent after that."""

    def add_summary(self, summary: Summary) -> None:
        """Show the findings so far, in place of earlier ones."""

    def add_file(self, name: str, content: bytes) -> None:
        """Store a file with the run, in place of an earlier one of that name."""

    def add_picture(self, key: str, picture: Picture) -> None:
        """Show a figure."""
        add_figure = getattr(getattr(self.logger, "experiment", None), "add_figure", None)
        if add_figure is not None:
            add_figure(key, picture.figure, self.trainer.global_step)
        elif hasattr(self.logger, "log_image"):
            self.logger.log_image(
                key, [picture.path or picture.figure], step=self.trainer.global_step
            )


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
        self.logger.experiment.add_image(key, pixels, self.trainer.global_step, dataformats="HWC")

    def _add_text(self, tag: str, text: str) -> None:
        # TensorBoard renders Markdown, but not in an indented block. Names of layers and files stay as they are.
        block = "".join(f"    {line}\n" for line in text.splitlines())
        self.logger.experiment.add_text(tag, block, self.trainer.global_step)
        self.logger.experiment.flush()


class Wandb(Tracker):
    """Findings are in the summary, figures are images, and files are those of the run."""

    takes_files = True

    def watch_end(self, patches: Patches, before_end: Callable[[], None]) -> None:
        run = self.logger.experiment
        if not run.disabled:
            patches.replace(run, "finish", partial(self._finish, before_end, run.finish))
            complete_wandb_at_exit(self.trainer)

    def _finish(
        self, before_end: Callable[[], None], finish: Callable[..., None], *args: Any, **kwargs: Any
    ) -> None:
        try:
            if not self.is_closed:
                before_end()
        finally:
            finish(*args, **kwargs)

    def add_summary(self, summary: Summary) -> None:
        prefix = prefixed_key(self.logger, "findings/")
        values = {prefix + key: value for key, value in summary.items()}
        shown = self.logger.experiment.summary
        # Each access is a request to W&B's service, and a run may have thousands of keys.
        keys = shown.keys()
        own = {key: shown[key] for key in keys if key.startswith(prefix)}
        for key in _outdated(own, values, prefix):
            del shown[key]
        shown.update(values)

    def add_file(self, name: str, content: bytes) -> None:
        run = self.logger.experiment
        if not run.disabled:  # such a run has no folder of its own
            run.save(save_file(run.dir, name, content), base_path=run.dir, policy="now")


class MLflow(Tracker):
    """Findings are tags, and figures and files are artifacts."""

    takes_files = True

    def send(self, upload: Callable[[Tracker], None]) -> None:
        with _few_retries():
            super().send(upload)

    def add_summary(self, summary: Summary) -> None:
        client = self.logger.experiment
        run_id = self.logger.run_id
        prefix = prefixed_key(self.logger, "findings.")
        tags = {prefix + key: str(value)[:MAX_TAG] for key, value in summary.items()}
        shown = client.get_run(run_id).data.tags
        for tag in _outdated(shown, tags, prefix):
            client.delete_tag(run_id, tag)
        for tag, value in tags.items():
            if shown.get(tag) != value:
                client.set_tag(run_id, tag, value)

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


def tracker_of(logger: Logger, trainer: Trainer) -> Tracker:
    """Return what hands results to a logger."""
    kinds = (kind for base, kind in TRACKERS.items() if is_instance(logger, base))
    return next(kinds, Tracker)(logger, trainer)


def _outdated(shown: Mapping[str, Any], current: Mapping[str, Any], prefix: str) -> list[str]:
    """Return the keys under which a tracker shows findings that no longer hold. The user's own keys stay."""
    verdicts = tuple(f"[{severity}, " for severity in SEVERITIES)
    others = (key for key in shown if key.startswith(prefix) and key not in current)
    return [key for key in others if str(shown[key]).startswith(verdicts)]


@contextmanager
def _few_retries() -> Iterator[None]:
    """Limit the retries of MLflow's client, which has no argument for them, unless the user has chosen a number."""
    if MLFLOW_RETRIES in os.environ:
        yield
        return
    os.environ[MLFLOW_RETRIES] = str(NUM_RETRIES)
    try:
        yield
    finally:
        os.environ.pop(MLFLOW_RETRIES, None)
