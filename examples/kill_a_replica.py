"""Train three replicas, kill one and restart it, check that all end with the same weights, and write the report.

Run it with ``make elastic``. It needs the extra ``elastic`` (Linux). The replicas talk over loopback.
"""

from __future__ import annotations

import argparse
import csv
import json
import multiprocessing
import os
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import torch
from lightning.pytorch import Callback, LightningModule, Trainer

from lightning_sgd import ElasticLocalSGDStrategy, cli
from lightning_sgd._system.processes import START_METHOD
from lightning_sgd._system.terminal import speak_to_any_terminal
from lightning_sgd.report import report

if TYPE_CHECKING:
    from multiprocessing.process import BaseProcess

CONFIG = Path(__file__).resolve().with_name("elastic_local_sgd.yaml")
NUM_REPLICAS = 3
PATIENCE = 600
"""Seconds after which a phase counts as hung, far above what a slow machine needs."""


class EndAfterRejoin(Callback):
    """Ends training after the restarted replica is back, however long that takes, and saves the final weights.

    Args:
        num_steps: Steps that all replicas take together after the restart.
    """

    def __init__(self, num_steps: int) -> None:
        self.num_steps = num_steps

    def on_train_epoch_end(self, trainer: Trainer, *_: object) -> None:
        """Stop after the same epoch in all replicas, which share their list of events."""
        joins = steps_of("joined", _strategy(trainer).events)
        if len(joins) > 1:
            trainer.should_stop = trainer.global_step >= joins[-1] + self.num_steps

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Save this replica's own copy of the weights."""
        torch.save(pl_module.state_dict(), f"final-{_strategy(trainer).replica_id}.pt")


def _strategy(trainer: Trainer) -> ElasticLocalSGDStrategy:
    assert isinstance(trainer.strategy, ElasticLocalSGDStrategy)
    return trainer.strategy


def serve_lighthouse(port_file: Path) -> None:
    """Run the server of ``torchft_lighthouse`` on a free port of loopback."""
    from torchft.coordination import LighthouseServer

    server = LighthouseServer("127.0.0.1:0", min_replicas=2, join_timeout_ms=60_000)
    port_file.write_text(f"{urlsplit(server.address()).port}\n", encoding="utf-8")
    threading.Event().wait()


def fit(url: str, replica_id: int, num_steps: int) -> None:
    """Run ``lightning-sgd fit`` as one replica. A restart is the same command, without a checkpoint."""
    sys.argv = [
        *("lightning-sgd", "fit", f"--config={CONFIG}"),
        f"--trainer.strategy.lighthouse={url}",
        f"--trainer.strategy.num_replicas={NUM_REPLICAS}",
        f"--trainer.strategy.replica_id={replica_id}",
        # The rest is for this demonstration only.
        *("--trainer.strategy.startup_timeout=0:10:00", "--trainer.max_epochs=-1"),
        *("--trainer.logger.save_dir=.", "--trainer.logger.name=logs"),
        *("--trainer.enable_progress_bar=false", "--trainer.callbacks.dirpath=checkpoints"),
        *(
            f"--trainer.callbacks+={__name__}.EndAfterRejoin",
            f"--trainer.callbacks.num_steps={num_steps}",
        ),
    ]
    cli.main()


def _run_child(folder: Path, name: str, work: Callable[[], None]) -> None:
    def end_with_parent() -> None:
        parent = multiprocessing.parent_process()
        assert parent is not None
        parent.join()
        os._exit(1)

    threading.Thread(target=end_with_parent, daemon=True).start()
    os.chdir(folder)
    sys.stdout = sys.stderr = Path(f"{name}.log").open("a", buffering=1, encoding="utf-8")  # noqa: SIM115  # until exit
    for descriptor in (1, 2):
        os.dup2(sys.stdout.fileno(), descriptor)
    torch.set_num_threads(1)
    work()


class Processes(ExitStack):
    """The lighthouse and the replicas, forked to save their imports. Leaving the context kills those that still run.

    Args:
        folder: Their working directory, which receives logs and checkpoints.
    """

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder = folder
        self.running: dict[str, BaseProcess] = {}

    def start(self, name: str, work: Callable[[], None]) -> None:
        """Start a process whose output goes to ``<name>.log``."""
        context: Any = multiprocessing.get_context(START_METHOD)
        process = context.Process(target=_run_child, args=(self.folder, name, work), daemon=True)
        process.start()
        self.callback(process.join)
        self.callback(process.kill)
        self.running[name] = process

    def kill(self, name: str) -> None:
        """Send SIGKILL to a process."""
        self.running.pop(name).kill()

    def wait_until(self, what: str, is_done: Callable[[], bool]) -> None:
        """Wait for a condition and print it; exit if a process fails or nothing happens."""
        deadline = time.monotonic() + PATIENCE
        while not is_done():
            for name, process in self.running.items():
                if process.exitcode:
                    output = _read(self.folder / f"{name}.log")[-3000:]
                    sys.exit(f"{output}\n{name} exited with code {process.exitcode}.")
            if time.monotonic() > deadline:
                sys.exit(f"Waited {PATIENCE} s until {what}. See the logs in {self.folder}.")
            time.sleep(0.05)
        print(f"  {what}", flush=True)


def _read(file: Path) -> str:
    return file.read_text(encoding="utf-8", errors="replace") if file.exists() else ""


def last_step(log: Path) -> int:
    """Return the last step that a running replica has logged."""
    rows = csv.DictReader(_read(log / "metrics.csv").splitlines())
    return max((int(row.get("step") or 0) for row in rows), default=0)


def recorded_events(log: Path) -> list[dict[str, Any]]:
    """Return the joins and losses that a running replica has recorded."""
    return list(json.loads(_read(log / "findings.json") or "{}").get("events", ()))


def steps_of(kind: str, events: list[dict[str, Any]]) -> list[int]:
    """Return the steps at which replica 0 ``joined`` or was ``lost``."""
    return [event["step"] for event in events if (event["replica"], event["kind"]) == (0, kind)]


def train(folder: Path, num_steps: int) -> None:
    """Train for at least ``num_steps`` before, during and after the loss of replica 0.

    Every phase waits for the logs of replica 1, so nothing depends on the speed of the machine.
    """
    log, port_file = folder / "logs/replica_1/version_0", folder / "lighthouse.port"

    def has_trained_without_it() -> bool:
        losses = steps_of("lost", recorded_events(log))
        return bool(losses) and last_step(log) >= losses[0] + num_steps

    with Processes(folder) as job:
        print(f"Starting a lighthouse and {NUM_REPLICAS} replicas in {folder}", flush=True)
        job.start("lighthouse", partial(serve_lighthouse, port_file.resolve()))
        job.wait_until("the lighthouse listens", lambda: _read(port_file).endswith("\n"))
        url = f"http://127.0.0.1:{int(_read(port_file))}"
        replicas = {f"replica-{i}": partial(fit, url, i, num_steps) for i in range(NUM_REPLICAS)}
        for name, work in replicas.items():
            job.start(name, work)
        job.wait_until("all replicas train", lambda: last_step(log) >= num_steps)

        print("Killing replica 0 with SIGKILL", flush=True)
        job.kill("replica-0")
        job.wait_until("the others continue without it", has_trained_without_it)

        print("Restarting replica 0", flush=True)
        job.start("replica-0", replicas["replica-0"])
        job.wait_until(
            "it has caught up", lambda: len(steps_of("joined", recorded_events(log))) > 1
        )
        job.wait_until(
            "all have finished", lambda: all(job.running[x].exitcode == 0 for x in replicas)
        )


def have_equal_weights(folder: Path) -> bool:
    """Compare the bytes of the final weights of all replicas."""
    states = (torch.load(folder / f"final-{i}.pt", weights_only=True) for i in range(NUM_REPLICAS))
    first, *others = ({key: x.numpy().tobytes() for key, x in state.items()} for state in states)
    return all(other == first for other in others)


def main() -> None:
    """Run the demonstration, and exit with 1 if it fails."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="train less; skip without torchft")
    args = parser.parse_args()
    speak_to_any_terminal()
    if find_spec("torchft") is None:
        print("Skipped: needs torchft, which `pip install 'lightning-sgd[elastic]'` installs")
        print("on x86-64 Linux with Python 3.13 or older.")
        sys.exit(0 if args.quick else 1)
    os.environ.setdefault("RUST_LOG", "warn")  # or torchft logs every connection
    for module in ("torchft", "torch._dynamo", "sklearn.datasets", "lightning_sgd.cli.training"):
        import_module(module)  # once, instead of in every replica
    Path("runs").mkdir(exist_ok=True)
    folder = Path(os.path.relpath(tempfile.mkdtemp(prefix="elastic-", dir="runs")))
    try:
        train(folder, num_steps=16 if args.quick else 200)
    except KeyboardInterrupt:
        sys.exit("Interrupted; all processes have ended.")
    if not have_equal_weights(folder):
        sys.exit(f"The replicas ended with different weights: compare {folder}/final-*.pt.")
    print(f"All {NUM_REPLICAS} replicas ended with bitwise identical weights.\n", flush=True)
    report(folder / "logs")


if __name__ == "__main__":
    main()
