"""Train twice under each real tracker, once to the end and once into a NaN, and read back what it has stored.

``make trackers`` installs the libraries and runs this. Nothing leaves the machine.
"""

from __future__ import annotations

import json
import math
import os
import warnings
from collections.abc import Callable
from contextlib import nullcontext, redirect_stdout, suppress
from io import StringIO
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

# Before any library is imported.
os.environ.update(
    DO_NOT_TRACK="1",
    MLFLOW_ALLOW_FILE_STORE="true",
    MLFLOW_DISABLE_TELEMETRY="true",
    WANDB_ERROR_REPORTING="false",
    WANDB_MODE="offline",
    WANDB_SILENT="true",
)

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.loggers import Logger, MLFlowLogger, TensorBoardLogger, WandbLogger
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from benchmarks._shared import argument_parser, markdown, publish, silence
from lightning_sgd import HardSampleMonitor, RankMonitor
from lightning_sgd.report import report
from lightning_sgd.report.sources import find_runs, read_run
from lightning_sgd.report.wandb_log import records

POISONED = 200


class Model(LightningModule):
    """A classifier that raises on a NaN loss, as much training code does."""

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Flatten(), nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
        self.losses: list[float] = []

    def training_step(self, batch: list[Tensor]) -> Tensor:
        """Log and keep the loss."""
        loss = nn.functional.cross_entropy(self.net(batch[0]), batch[1])
        if not loss.isfinite():
            raise FloatingPointError("the loss is NaN")
        self.log("loss", loss)
        self.losses.append(loss.item())
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Return SGD."""
        return torch.optim.SGD(self.parameters(), lr=0.1)


class Stored(NamedTuple):
    """What a tracker has of a run, by its own reader: all text, and the names of metrics, images and files."""

    text: str
    metrics: set[str]
    files: set[str]


def in_wandb(logger: WandbLogger) -> Stored:
    """Finish the run, and decode the records that ``wandb sync`` would send."""
    from wandb.proto.wandb_internal_pb2 import Record

    run = logger.experiment
    (file,) = Path(run.dir).parent.glob("*.wandb")
    run.finish()
    summary: dict[str, str] = {}
    metrics: set[str] = set()
    files: set[str] = set()
    with file.open("rb") as opened:
        for record in map(Record.FromString, records(opened)):
            summary |= {x.key or x.nested_key[0]: x.value_json for x in record.summary.update}
            metrics |= {x.key or x.nested_key[0] for x in record.history.item}
            files |= {x.path for x in record.files.files}
    return Stored(" ".join(summary.values()), metrics, files | metrics)


def in_mlflow(logger: MLFlowLogger) -> Stored:
    """Ask the client."""
    data = logger.experiment.get_run(logger.run_id).data
    files = {each.path for each in logger.experiment.list_artifacts(logger.run_id)}
    return Stored(" ".join(data.tags.values()), set(data.metrics), files)


def in_tensorboard(logger: TensorBoardLogger) -> Stored:
    """Read the event files."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    events = EventAccumulator(logger.log_dir).Reload()
    tags = events.Tags()
    text = events.Tensors("findings/text_summary")[-1].tensor_proto.string_val[0].decode()
    files = {tag.removesuffix("/text_summary") for tag in tags["tensors"] + tags["images"]}
    return Stored(" ".join(text.split()), set(tags["scalars"]), files)


class Tracker(NamedTuple):
    """How to make a logger and read its run, and what a finished run must have."""

    make: Callable[[], Logger]
    read: Callable[[Any], Stored]
    files: set[str]
    has_curves: bool = True


IMAGES = {"rank/heat_map"}
FILES = {"findings.json", "hard_samples.csv", "rank_heat_map.png"}
SAMPLES = {"hard_samples/hardest", "hard_samples.png", "hard_samples.svg", "hard_samples.json"}
"""Training data, which no tracker may have."""
TRACKERS = {
    "W&B, offline": Tracker(lambda: WandbLogger(offline=True), in_wandb, FILES | IMAGES),
    "MLflow, files": Tracker(MLFlowLogger, in_mlflow, FILES),
    "MLflow, SQLite": Tracker(
        lambda: MLFlowLogger(tracking_uri="sqlite:///mlflow.db"), in_mlflow, FILES, has_curves=False
    ),
    "TensorBoard": Tracker(
        lambda: TensorBoardLogger("."), in_tensorboard, {"hard_samples.csv", *IMAGES}
    ),
}


def train(logger: Logger, fails: bool) -> Trainer:
    """Train with two monitors; a warning of ours is an error."""
    torch.manual_seed(0)
    images = torch.randn(256, 1, 8, 8)
    labels = images.flatten(1)[:, :10].argmax(1)
    if fails:
        images[POISONED] = math.nan
    trainer = Trainer(
        accelerator="cpu",
        max_epochs=4,
        log_every_n_steps=1,
        logger=logger,
        callbacks=[RankMonitor(log_layers=True, max_overhead=None), HardSampleMonitor()],
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    with warnings.catch_warnings(), suppress(FloatingPointError) if fails else nullcontext():
        warnings.filterwarnings("error", ".*(did not take|failed to log|cannot be written)")
        trainer.fit(Model(), DataLoader(TensorDataset(images, labels), 16))
    return trainer


def check(tracker: Tracker) -> tuple[int, int]:
    """Check both runs after the second, and return how many metrics the first has stored, and has logged."""
    runs: list[tuple[Any, Stored]] = []
    for fails in (False, True):
        logger = tracker.make()
        runs.append((train(logger, fails), tracker.read(logger)))
    assert len(find_runs(Path())) == 2, find_runs(Path())
    for (trainer, stored), status in zip(runs, ("finished", "failed"), strict=True):
        folder = Path(trainer.checkpoint_callback.dirpath).parent
        record = json.loads((folder / "findings.json").read_text(encoding="utf-8"))
        assert record["run"]["status"] == status
        assert status in stored.text
        for monitor in trainer.callbacks[:2]:
            codes = [each["code"] for each in record["findings"][type(monitor).__name__]]
            assert codes == [each.code for each in monitor.findings] != []
            assert all(code in stored.text for code in codes), stored.text
        with redirect_stdout(StringIO()) as printed:
            report(folder)
        assert (f"index {POISONED}" in printed.getvalue()) == (status == "failed")
        assert (f"index {POISONED}" in stored.text) == (status == "failed")
        if tracker.has_curves:
            losses = read_run(folder).metrics["loss"]
            assert losses.steps.tolist() == list(range(trainer.global_step))
            torch.testing.assert_close(losses.values.tolist(), trainer.lightning_module.losses)
    (trainer, stored), _ = runs
    assert tracker.files <= stored.files, tracker.files - stored.files
    assert stored.files.isdisjoint(SAMPLES), stored.files
    logged = trainer.callback_metrics
    arrived = [x for x in logged if {x, x.replace("/net.", ".net.")} & stored.metrics]
    assert arrived == list(logged), logged.keys() - arrived
    return len(logged.keys() & stored.metrics), len(logged)


def main() -> None:
    """Check each tracker in a folder of its own; a failed check raises."""
    argument_parser(__doc__).parse_args()
    silence()
    rows = [("Tracker", "Metrics stored", "Of them renamed")]
    start = Path.cwd()
    for name, tracker in TRACKERS.items():
        with TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            os.chdir(folder)
            try:
                num_unchanged, num_logged = check(tracker)
            finally:
                os.chdir(start)
        rows.append((name, f"all {num_logged}", str(num_logged - num_unchanged)))
    publish(None, markdown(rows), "Under each, both runs have kept their own findings.")


if __name__ == "__main__":
    main()
