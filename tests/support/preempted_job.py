"""A job as users run it, with loader workers, a logger, a metric and an EMA, which can be held for a signal.

As a script, it takes a :class:`Job` as JSON. It leaves marks in its folder, from which a test learns what happened.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import subprocess
import sys
import threading
import time
import warnings
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from pathlib import Path

import torch
from lightning.pytorch import Callback, LightningModule, Trainer, seed_everything
from lightning.pytorch.callbacks import OnExceptionCheckpoint
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins import AsyncCheckpointIO, TorchCheckpointIO
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics import MeanSquaredError

import lightning_sgd
from support.waiting import HANG_SECONDS, is_running, wait_until

BATCHES, VALIDATION_BATCHES, EPOCHS = 12, 40, 3
"""Per rank and epoch. With period 4, a round ends steps 4, 8, and so on."""


@dataclass
class Job:
    """``moment`` names the hook of :class:`Hold` at which the job waits for its signal."""

    folder: str
    strategy: str = "LocalSGDStrategy"
    arguments: dict = field(default_factory=lambda: {"period": 4, "compression": "int4"})
    workers: str = "two"
    saving: str = "sync"
    moment: str | None = None
    trainer: dict = field(default_factory=dict)
    lingers: bool = False

    def mark(self, name, content=""):
        (new := self.path(f"new.{os.getpid()}")).write_text(str(content))
        new.rename(self.path(name))

    def path(self, name):
        return Path(self.folder, name)

    def pid(self, rank):
        return int(self.path(f"pid.{rank}").read_text())

    def running_workers(self):
        pids = [int(file.suffix[1:]) for file in Path(self.folder).glob("worker.*")]
        assert bool(pids) == (self.workers != "none")
        return list(filter(is_running, pids))


class Model(LightningModule):
    """Dropout makes the weights depend on every random number that is drawn, in validation too."""

    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Dropout(0.2), nn.Linear(16, 8))
        self.error, self.num_validated = MeanSquaredError(), []

    def training_step(self, batch):
        loss = nn.functional.mse_loss(self.net(batch[0]), batch[1])
        self.log("loss", loss)
        return loss

    def on_validation_epoch_start(self):
        self.count = 0

    def validation_step(self, batch):
        self.count += 1
        self.error(self.net(batch[0] + 0.01 * torch.randn_like(batch[0])), batch[1])
        self.log("error", self.error)

    def on_validation_epoch_end(self):
        if not self.trainer.sanity_checking:
            assert self.count == self.trainer.num_val_batches[0]
            self.num_validated.append(self.global_step)

    def on_save_checkpoint(self, checkpoint):
        """Keep the finished validations: wherever the ranks stop, a resumed run must add exactly the others."""
        checkpoint["validated"] = list(self.num_validated)

    def on_load_checkpoint(self, checkpoint):
        self.num_validated = checkpoint["validated"]

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.01)
        steps = self.trainer.estimated_stepping_batches
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


class Ema(Callback):
    """Swaps its average with the weights for a validation, so that a checkpoint in between would mix them up."""

    average = None

    def on_train_batch_end(self, trainer, module, *_):
        weights = nn.utils.parameters_to_vector(module.parameters()).detach()
        self.average = weights if self.average is None else self.average.lerp(weights, 0.1)

    @torch.no_grad()
    def on_validation_epoch_start(self, trainer, module):
        if self.average is not None:
            params = list(module.parameters())
            average, self.average = self.average, nn.utils.parameters_to_vector(params)
            for param, part in zip(params, average.split([x.numel() for x in params]), strict=True):
                param.copy_(part.view_as(param))

    on_validation_epoch_end = on_validation_epoch_start

    def state_dict(self):
        return {"average": self.average}

    def load_state_dict(self, state):
        self.average = state["average"]


class Hold(Callback):
    """Holds rank 1 in the second epoch until the mark ``sent`` is there, and counts the batches after that."""

    def __init__(self, job):
        self.job, self.num_batches = job, None

    def on_train_start(self, trainer, module):
        self.num_batches = 0
        self.job.mark(f"pid.{trainer.global_rank}", os.getpid())
        self.job.mark(f"start.{trainer.global_rank}", trainer.global_step)
        trainer.optimizers[0].register_step_post_hook(lambda *_: self.after_update(trainer))

    def after_update(self, trainer):
        """Inside ``optimizer.step``."""
        self.hold(trainer, "step", trainer.global_step == BATCHES + 5)
        if (trainer.global_rank, trainer.global_step) == (0, BATCHES + 7):
            self.job.mark("in round")

    def on_train_batch_start(self, trainer, *_):
        if not trainer.sanity_checking:
            self.num_batches += self.job.path("sent").exists()

    def on_train_batch_end(self, trainer, module, output, batch, index):
        self.hold(trainer, "batch", (trainer.current_epoch, index) == (1, 1))

    def on_validation_batch_start(self, trainer, module, batch, index):
        self.on_train_batch_start(trainer)
        self.hold(trainer, "validation", (trainer.current_epoch, index) == (1, 2))

    def on_train_epoch_start(self, trainer, module):
        self.hold(trainer, "epoch", trainer.current_epoch == 1)

    def on_train_end(self, trainer, module):
        self.hold(trainer, "end", is_due=True)

    def on_exception(self, trainer, *_):
        if self.num_batches is not None:  # else a main process, which has not trained
            self.job.mark(f"batches.{trainer.global_rank}", self.num_batches)
            self.job.mark(f"children.{trainer.global_rank}", len(multiprocessing.active_children()))

    def hold(self, trainer, moment, is_due):
        if moment == "step" and self.job.moment == "round":
            moment, is_due = "round", trainer.global_step == BATCHES + 7
        if is_due and moment == self.job.moment and trainer.global_rank == 1:
            if moment == "round":  # rank 0 has nothing left to do but to wait for this one
                wait_until(self.job.path("in round").exists)
            self.job.mark("held")
            wait_until(self.job.path("sent").exists)


class SlowDisk(TorchCheckpointIO):
    """Notes whether rank 1 still runs when the last checkpoint is written: launchers kill a job once it has exited."""

    def __init__(self, job):
        self.job = job

    def save_checkpoint(self, checkpoint, path, storage_options=None):
        if "on_exception" in str(path):
            time.sleep(3)  # several times what an exit takes
            self.job.mark("outlived", is_running(self.job.pid(1)))
        super().save_checkpoint(checkpoint, path, storage_options)


def note_worker(job, _):
    job.mark(f"worker.{os.getpid()}")


class Decoded(TensorDataset):
    """Each worker keeps a subprocess, which a signal to the job kills."""

    decoder = None

    def __getitem__(self, index):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
        self.decoder = self.decoder or subprocess.Popen(["cat"], **pipes)
        self.decoder.stdin.write(b"x")
        if not self.decoder.stdout.read(1):
            raise BrokenPipeError
        return super().__getitem__(index)


def loaders(job):
    x, noise = torch.randn(2, 8 * VALIDATION_BATCHES, 8, generator=torch.Generator().manual_seed(0))
    y, settings = x.flip(1).tanh() + 0.1 * noise, {}
    if job.workers != "none":
        settings = {
            "num_workers": 2,
            "persistent_workers": job.workers == "persistent",
            "worker_init_fn": partial(note_worker, job),
        }
        if job.workers == "forkserver":
            settings["multiprocessing_context"] = "forkserver"
        elif multiprocessing.get_start_method() == "forkserver":  # whose workers die of the signal
            settings["multiprocessing_context"] = "fork"
    kind = Decoded if job.workers == "decoders" else TensorDataset
    training = kind(x[: 8 * BATCHES], y[: 8 * BATCHES])
    is_plain = job.workers in ("persistent", "none")
    loader = DataLoader if is_plain else lightning_sgd.ResumableDataLoader
    return (
        loader(training, 4, shuffle=True, **settings),
        DataLoader(TensorDataset(x, y), 4, **settings),
    )


def train(job, callbacks=(), plugins=()):
    """Start or resume the job; return this rank's weights and EMA, and the steps and last result of validation."""
    multiprocessing.current_process().daemon = False  # a rank that a test has forked needs children
    warnings.simplefilter("ignore")
    seed_everything(0, workers=True, verbose=False)
    arguments = {"timeout": timedelta(seconds=HANG_SECONDS), **job.arguments}
    trainer = Trainer(
        accelerator="cpu",
        strategy=getattr(lightning_sgd, job.strategy)(**arguments),
        default_root_dir=job.folder,
        logger=CSVLogger(job.folder),
        callbacks=[ema := Ema(), Hold(job), *callbacks, OnExceptionCheckpoint(job.folder)],
        plugins=[AsyncCheckpointIO(SlowDisk(job))] * (job.saving == "async") + list(plugins),
        **{"devices": 2, "max_epochs": EPOCHS} | job.trainer,
    )
    try:
        trainer.fit(model := Model(), *loaders(job))
    except SystemExit as error:
        job.mark(f"exit.{os.environ.get('LOCAL_RANK', 'main')}", error.code)
        # As a logger that uploads. Lightning's thread ends, or kills this process, once rank 1 has exited.
        for thread in threading.enumerate():
            if job.lingers and thread.name == "child-process-observer":
                thread.join()
        raise
    result = {
        "weights": nn.utils.parameters_to_vector(model.parameters()).detach(),
        "ema": ema.average,
        "error": trainer.callback_metrics.get("error"),
        "validated": model.num_validated,
        "received_sigterm": trainer.received_sigterm,
    }
    torch.save(result, job.path(f"result.{trainer.global_rank}"))
    return result


def fake_scontrol(folder, monkeypatch):
    """Put a program in the place of SLURM's that writes down what it is asked for; return that file."""
    file, program = folder / "requests", folder / "bin" / "scontrol"
    program.parent.mkdir()
    program.write_text(f'#!/bin/sh\necho "$@" >> {file}\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(program.parent), prepend=os.pathsep)
    return file


def enter_slurm(rank):
    os.environ |= {"SLURM_PROCID": str(rank), "SLURM_LOCALID": str(rank), "SLURM_NODEID": "0"}
    os.environ |= {"SLURM_NTASKS": "2", "SLURM_NTASKS_PER_NODE": "2", "SLURM_JOB_ID": "7"}


def signal_group(pid, number):
    """Signal a process group from outside, as a launcher or a terminal does."""
    command = ["sh", "-c", f"kill -{int(number)} -{os.getpgid(pid)}"]
    subprocess.run(command, check=True, start_new_session=True)


if __name__ == "__main__":
    train(Job(**json.loads(sys.argv[1])))
