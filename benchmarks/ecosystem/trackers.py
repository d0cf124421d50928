"""Train under each real tracker, to the end, into a NaN and in its hard cases, and read back what it has stored.

``make trackers`` installs the libraries and runs this. Nothing leaves the machine.
"""

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
import threading
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, redirect_stdout, suppress
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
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
import wandb
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import LambdaCallback
from lightning.pytorch.loggers import Logger, MLFlowLogger, TensorBoardLogger, WandbLogger
from torch import Tensor, nn
from torch.multiprocessing.spawn import ProcessRaisedException
from torch.utils.data import DataLoader, TensorDataset

from benchmarks._shared import argument_parser, markdown, publish, silence
from lightning_sgd import HardSampleMonitor, RankMonitor
from lightning_sgd._system.processes import START_METHOD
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
    run = logger.experiment
    folder = Path(run.dir).parent
    run.finish()
    return in_wandb_folder(folder)


def in_wandb_folder(folder: Path) -> Stored:
    """Decode the records of a run that has ended. A file counts only if it is in the run's folder."""
    from wandb.proto.wandb_internal_pb2 import Record

    (file,) = folder.glob("*.wandb")
    summary: dict[str, str] = {}
    metrics: set[str] = set()
    files: set[str] = set()
    with file.open("rb") as opened:
        for record in map(Record.FromString, records(opened)):
            summary |= {x.key or x.nested_key[0]: x.value_json for x in record.summary.update}
            for removed in record.summary.remove:
                summary.pop(removed.key or removed.nested_key[0])
            metrics |= {x.key or x.nested_key[0] for x in record.history.item}
            files |= {x.path for x in record.files.files if (folder / "files" / x.path).is_file()}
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


def local_database() -> str:
    """Return the URI of one in the working directory. MLflow keeps its stores by URI, so that must be absolute."""
    return f"sqlite:///{Path('mlflow.db').absolute()}"


IMAGES = {"rank/heat_map"}
FILES = {"findings.json", "hard_samples.csv", "rank_heat_map.png"}
SAMPLES = {"hard_samples/hardest", "hard_samples.png", "hard_samples.svg", "hard_samples.json"}
"""Training data, which no tracker may have."""
TRACKERS = {
    "W&B, offline": Tracker(lambda: WandbLogger(offline=True), in_wandb, FILES | IMAGES),
    "MLflow, files": Tracker(
        lambda: MLFlowLogger(save_dir=str(Path("mlruns").absolute())), in_mlflow, FILES
    ),
    "MLflow, SQLite": Tracker(
        lambda: MLFlowLogger(tracking_uri=local_database()), in_mlflow, FILES
    ),
    "TensorBoard": Tracker(
        lambda: TensorBoardLogger("."), in_tensorboard, {"hard_samples.csv", *IMAGES}
    ),
}


def train(
    logger: Logger,
    fails: bool,
    module: Model | None = None,
    *,
    warns: bool = False,
    **settings: Any,
) -> Trainer:
    """Train, by default with two monitors; a warning of ours is an error, unless it ``warns``."""
    torch.manual_seed(0)
    images = torch.randn(256, 1, 8, 8)
    labels = images.flatten(1)[:, :10].argmax(1)
    if fails:
        images[POISONED] = math.nan
    monitors = [RankMonitor(log_layers=True, max_overhead=None), HardSampleMonitor()]
    trainer = Trainer(
        accelerator="cpu",
        max_epochs=4,
        log_every_n_steps=1,
        logger=logger,
        enable_progress_bar=False,
        enable_model_summary=False,
        **{"callbacks": monitors} | settings,
    )
    with warnings.catch_warnings(), suppress(FloatingPointError) if fails else nullcontext():
        warnings.filterwarnings(
            "ignore" if warns else "error", ".*(did not take|failed to log|cannot be written)"
        )
        trainer.fit(module or Model(), DataLoader(TensorDataset(images, labels), 16))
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


class FinishingModel(Model):
    """Ends the run of W&B itself."""

    def on_train_end(self) -> None:
        """Finish it, before the strategy's closing message."""
        wandb.finish()


def check_wandb(
    strategy: str, module: type[Model] = Model, *, fails: bool = False, is_started: bool = False
) -> str:
    """Check that an offline run on forked ranks has its metrics, findings and files; other systems spawn them."""
    strategy = f"{strategy}_{START_METHOD}"
    logger = WandbLogger(offline=True, save_dir="." if is_started else "logs")
    if is_started:
        _ = logger.experiment
    if fails:
        failing = LambdaCallback(on_train_epoch_end=lambda *_: 1 / 0)
        with suppress(ProcessRaisedException):
            train(logger, False, strategy=strategy, devices=1, callbacks=[RankMonitor(), failing])
    else:
        train(logger, False, module(), strategy=strategy, devices=2)
    if is_started:
        logger.log_metrics({"afterwards": 1.0})
    wandb.finish()
    wandb.teardown()
    (folder,) = Path().rglob("offline-run-*")
    stored = in_wandb_folder(folder)
    assert "loss" in stored.metrics
    assert ("afterwards" in stored.metrics) == is_started
    assert ("failed" if fails else "finished") in stored.text, stored.text
    assert ("traffic" in stored.text) == strategy.startswith("local_sgd"), stored.text
    assert fails or stored.files >= FILES, FILES - stored.files
    return "metrics and status" if fails else "metrics, findings and files"


def check_second_attempt(tracker: Tracker) -> str:
    """Check that a fit which fails at once leaves no finding of the one before it in the same run."""
    logger = tracker.make()
    train(logger, fails=True)
    failing = LambdaCallback(on_train_start=lambda *_: 1 / 0)
    with suppress(ZeroDivisionError):
        train(logger, False, callbacks=[HardSampleMonitor(), failing])
    text = tracker.read(logger).text
    assert "failed" in text
    assert "[warning" not in text, text
    return "no earlier finding"


def check_failing_store() -> str:
    """Check that MLflow is sent one file if a local server answers every upload with an error."""
    paths: list[str] = []

    class Failing(BaseHTTPRequestHandler):
        def do_PUT(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            paths.append(self.path)
            self.send_error(500)

        def log_message(self, *_: Any) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Failing) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        store = f"http://127.0.0.1:{server.server_port}/api/2.0/mlflow-artifacts/artifacts"
        logger = MLFlowLogger(tracking_uri=local_database(), artifact_location=store)
        _ = logger.experiment
        begin = time.perf_counter()
        train(logger, False, warns=True)
        seconds = time.perf_counter() - begin
        server.shutdown()
    assert len(set(paths)) == 1, paths
    assert logger.experiment.get_run(logger.run_id).data.tags["findings.status"] == "finished"
    return f"{len(paths)} requests for one file, in a fit of {seconds:.0f} s"


OFFLINE_REPORT = """
import os, sys

def stop(event, arguments):
    if event in ("socket.connect", "socket.getaddrinfo", "socket.sendto"):
        print(event, arguments, file=sys.stderr, flush=True)
        os._exit(1)

sys.addaudithook(stop)
from lightning_sgd.report import report

report(".")
"""


def check_offline_report(tracker: Tracker) -> str:
    """Check that a new process, with the tracker's default settings, reports on a run without a connection."""
    logger = tracker.make()
    train(logger, fails=False, callbacks=[], enable_checkpointing=False)
    wandb.finish()
    own = ("CI", "DO_NOT_TRACK", "MLFLOW_", "WANDB_")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(own)}
    command = [sys.executable, "-c", OFFLINE_REPORT]
    done = subprocess.run(
        command, env=environment, capture_output=True, encoding="utf-8", check=False
    )
    assert done.returncode == 0, done.stderr
    assert " loss " in done.stdout, done.stdout
    return "the loss, and no connection"


HARD_CASES: dict[str, Callable[[], str]] = {
    "W&B, ranks of Local SGD": partial(check_wandb, "local_sgd"),
    "W&B, ranks of DDP": partial(check_wandb, "ddp"),
    "W&B, a run that the main process has started": partial(check_wandb, "ddp", is_started=True),
    "W&B, a rank that fails": partial(check_wandb, "ddp", fails=True),
    "W&B, `wandb.finish()` in `on_train_end`": partial(check_wandb, "local_sgd", FinishingModel),
    "W&B, a second attempt": partial(check_second_attempt, TRACKERS["W&B, offline"]),
    "MLflow, a second attempt": partial(check_second_attempt, TRACKERS["MLflow, files"]),
    "MLflow, a failing artifact store": check_failing_store,
    **{
        f"{name}: a report without plug-ins": partial(check_offline_report, TRACKERS[name])
        for name in ("W&B, offline", "MLflow, files", "MLflow, SQLite")
    },
}


@contextmanager
def in_new_folder() -> Iterator[None]:
    """Work in a temporary folder."""
    start = Path.cwd()
    with TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        os.chdir(folder)
        try:
            yield
        finally:
            wandb.teardown()  # its service keeps the working directory
            os.chdir(start)


def main() -> None:
    """Check each tracker in a folder of its own; a failed check raises."""
    argument_parser(__doc__).parse_args()
    silence()
    cases = [("Case", "Result")]
    for name, check_case in HARD_CASES.items():
        with in_new_folder():
            cases.append((name, check_case()))
    rows = [("Tracker", "Metrics stored", "Of them renamed")]
    for name, tracker in TRACKERS.items():
        with in_new_folder():
            num_unchanged, num_logged = check(tracker)
        rows.append((name, f"all {num_logged}", str(num_logged - num_unchanged)))
    note = "Under each, both runs have kept their own findings."
    publish(None, markdown(rows), note, markdown(cases))


if __name__ == "__main__":
    main()
