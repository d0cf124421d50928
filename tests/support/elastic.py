"""Replicas as forked jobs around a real lighthouse on loopback, and the same training as a plain torch loop."""

from __future__ import annotations

import copy
import logging
import multiprocessing
import os
import re
import signal
import sys
import traceback
import warnings
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from datetime import timedelta
from http.client import HTTPConnection
from threading import Thread

import pytest
import torch
from lightning.pytorch import Callback, LightningModule, Trainer, seed_everything
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from lightning_sgd import ElasticLocalSGDStrategy
from lightning_sgd.strategies.elastic_local_sgd.events import Wait
from lightning_sgd.strategies.elastic_local_sgd.lighthouse import import_torchft
from support.rank_processes import reserved_port
from support.waiting import HANG_SECONDS, HANG_TIMEOUT, wait_until
from support.warm_up import warm_up_training

MARKS = [
    pytest.mark.ranks,
    pytest.mark.usefixtures("torchft"),
    pytest.mark.filterwarnings("ignore:Checkpoint directory .* is not empty"),
    pytest.mark.filterwarnings("default:Fewer than 75% of the replicas"),
]

SEED, BATCH_SIZE, NUM_SAMPLES = 3, 4, 120
"""Three replicas have 10 batches per epoch."""


def dataset():
    inputs = torch.randn(NUM_SAMPLES, 5, generator=torch.Generator().manual_seed(0))
    return TensorDataset(inputs, inputs[:, :2].sin(), torch.arange(NUM_SAMPLES))


class Net(LightningModule):
    def __init__(self, width=8, batch_norm=False, lr=0.05, loader=DataLoader):
        super().__init__()
        norm = nn.BatchNorm1d(width) if batch_norm else nn.Identity()
        self.layers = nn.Sequential(nn.Linear(5, width), norm, nn.Tanh(), nn.Linear(width, 2))
        self.lr, self.loader = lr, loader
        self.read, self.validated = {}, {}

    def forward(self, inputs):
        return self.layers(inputs)

    def loss(self, batch):
        return nn.functional.mse_loss(self(batch[0]), batch[1])

    def training_step(self, batch, batch_idx):
        self.read[self.global_step] = batch[2].tolist()
        loss = self.loss(batch)
        self.log("train/loss", loss)
        return loss

    def validation_step(self, batch, batch_idx):
        loss = self.loss(batch)
        self.validated[self.global_step] = float(loss)
        self.log("val/loss", loss, sync_dist=True)

    def train_dataloader(self):
        return self.loader(dataset(), BATCH_SIZE, shuffle=True)

    def val_dataloader(self):
        return DataLoader(dataset(), NUM_SAMPLES)

    def configure_optimizers(self):
        params = [param for param in self.parameters() if param.requires_grad]
        optimizer = torch.optim.SGD(params, self.lr, momentum=0.5)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.98)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class AdamNet(Net):
    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01)


class Sharded(Net):
    def configure_model(self):
        for part in (self.layers[0], self.layers):
            fully_shard(part, mesh=self.device_mesh["data_parallel"])


class At(Callback):
    """Call a function of the trainer before the batch that follows ``step`` optimizer steps."""

    def __init__(self, step, function):
        self.step, self.function = step, function

    def on_train_batch_start(self, trainer, pl_module, batch, batch_idx):
        if trainer.global_step == self.step:
            self.function(trainer)


def die(*_):
    os.killpg(0, signal.SIGKILL)


def freeze(*_):
    os.killpg(0, signal.SIGSTOP)


def before_call(owner, name, function, number=1):
    """In this process, call ``function()`` before the ``number``-th call of a method from now on."""
    original, calls = getattr(owner, name), []

    def patched(*args, **kwargs):
        calls.append(None)
        if len(calls) == number:
            function()
        return original(*args, **kwargs)

    setattr(owner, name, patched)


def train(strategy, folder, *, model=Net, seed=SEED, ckpt_path=None, **settings):
    """Fit in this process, and return what tests compare."""
    if seed is not None:
        seed_everything(seed, verbose=False)
    module = model()
    defaults = {
        "accelerator": "cpu",
        "devices": 1,
        "max_epochs": 3,
        "logger": False,
        "enable_checkpointing": False,
        "enable_progress_bar": False,
        "enable_model_summary": False,
        "num_sanity_val_steps": 0,
        "log_every_n_steps": 2,
    }
    trainer = Trainer(strategy=strategy, default_root_dir=folder, **defaults | settings)
    trainer.fit(module, ckpt_path=ckpt_path)
    return {
        "weights": {name: x.clone() for name, x in module.state_dict().items()},
        "step": trainer.global_step,
        "epoch": trainer.current_epoch,
        "events": getattr(strategy, "events", []),
        "read": getattr(module, "read", {}),
        "validated": getattr(module, "validated", {}),
        "callbacks": {each.state_key: each.state_dict() for each in trainer.callbacks},
        "bytes": getattr(getattr(strategy, "traffic", None), "num_bytes", 0),
        "metrics": {key: float(x) for key, x in trainer.callback_metrics.items()},
    }


@dataclass
class Process:
    process: multiprocessing.Process
    stem: object

    def outcome(self):
        """The result, or the error as text; ``None`` if the process was killed."""
        self.process.join(3 * HANG_SECONDS)
        assert not self.process.is_alive(), self.output
        file = self.stem.with_suffix(".pt")
        return torch.load(file, weights_only=False) if file.exists() else None

    def result(self):
        outcome = self.outcome()
        assert isinstance(outcome, dict), self.output[-1500:]
        return outcome

    @property
    def output(self):
        return self.stem.with_suffix(".log").read_text(encoding="utf-8")

    def send(self, number):
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, number)


class Job:
    """Starts processes, and ends all of them when the block is left."""

    def __init__(self, folder):
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            import_torchft()  # or every replica would
        warm_up_training()
        self._ports = ExitStack()
        self.folder, self.processes = folder, []
        self.port = self._ports.enter_context(reserved_port())
        self.url = f"http://127.0.0.1:{self.port}"
        self.settings = {"period": 4, "num_replicas": 3, "timeout": HANG_TIMEOUT}

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for each in self.processes:
            each.send(signal.SIGKILL)
            each.process.kill()
            each.process.join()
        self._ports.close()

    def start(self, function):
        stem = self.folder / f"process{len(self.processes)}"
        stem.with_suffix(".log").touch()
        process = multiprocessing.get_context("fork").Process(target=_work, args=(function, stem))
        process.start()
        self.processes.append(Process(process, stem))
        return self.processes[-1]

    def lighthouse(self, min_replicas=1, join_seconds=HANG_SECONDS):
        def serve():
            server = import_torchft().coordination.LighthouseServer(
                f"127.0.0.1:{self.port}",
                min_replicas,
                join_timeout_ms=1000 * join_seconds,
                heartbeat_timeout_ms=2000,
            )
            sys.stdout.write(f"{server.address()}\n")
            signal.pause()

        lighthouse = self.start(serve)
        wait_until(lambda: lighthouse.output)
        assert lighthouse.output.startswith("http"), lighthouse.output
        return lighthouse

    def replica(self, replica_id, *, strategy=None, prepare=None, **settings):
        """Start a replica. ``strategy`` overrides ``self.settings``, and ``prepare`` runs first in its process."""

        def run():
            self._announce_requests(replica_id)
            if prepare is not None:
                prepare()
            arguments = {"lighthouse": self.url, "replica_id": replica_id, "start_method": "popen"}
            if settings.get("devices", 1) > 1:
                arguments["start_method"] = "fork"
            made = ElasticLocalSGDStrategy(**arguments | self.settings | (strategy or {}))
            return train(made, self.folder, **settings)

        self._asking(replica_id).unlink(missing_ok=True)
        return self.start(run)

    def held_for(self, replica_id, step):
        """A callback that holds a replica after ``step`` steps, until another one asks to be let in."""
        return At(step, lambda _: wait_until(self._asking(replica_id).exists))

    def _asking(self, replica_id):
        return self.folder / f"asking{replica_id}"

    def _announce_requests(self, replica_id):
        """Touch a file while a replica, other than one of the start, has an open request."""
        original = Wait.note

        def note(wait, subject, **kwargs):
            is_late = (self.folder / f"late{replica_id}").exists()
            if subject.startswith("a quorum") and is_late and self._has_open_request():
                self._asking(replica_id).touch()
            original(wait, subject, **kwargs)

        Wait.note = note

    def _has_open_request(self):
        with closing(HTTPConnection("127.0.0.1", self.port)) as lighthouse:
            lighthouse.request("GET", "/status")
            return re.search(rb"\[[1-9]\S+ participants healthy", lighthouse.getresponse().read())

    def mark_late(self, replica_id):
        (self.folder / f"late{replica_id}").touch()

    def reports(self, step):
        """A callback that tells :meth:`reached` that a replica has taken ``step`` steps."""
        return At(step, lambda _: (self.folder / f"reached{step}").touch())

    def reached(self, step, *replicas):
        """Wait for :meth:`reports`, unless one of these replicas fails before."""
        file = self.folder / f"reached{step}"
        wait_until(lambda: file.exists() or not all(x.process.is_alive() for x in replicas))
        assert file.exists(), "".join(each.output[-1500:] for each in replicas)


def _work(function, stem):
    os.setsid()
    Thread(target=lambda: (multiprocessing.parent_process().join(), die()), daemon=True).start()
    sys.stdout = sys.stderr = stem.with_suffix(".log").open("a", buffering=1, encoding="utf-8")
    for descriptor in (1, 2):
        os.dup2(sys.stdout.fileno(), descriptor)
    warnings.showwarning = lambda message, *_: sys.stdout.write(f"{message}\n")
    logging.getLogger("lightning.pytorch").handlers = [logging.StreamHandler(sys.stdout)]
    logging.getLogger("lightning.pytorch").setLevel(logging.INFO)
    try:
        with reserved_port() as port:  # another connection could take one that is merely free
            os.environ["MASTER_PORT"] = str(port)
            outcome = function()
    except BaseException as error:
        traceback.print_exc()
        outcome = (
            f"{type(error).__name__}: {error.code if isinstance(error, SystemExit) else error}"
        )
    torch.save(outcome, stem.with_suffix(".pt"))
    os._exit(0)


def seconds(value):
    return timedelta(seconds=value)


def summary(events):
    return [(event["step"], event["replica"], event["kind"]) for event in events]


def batches_of(replica_id, num_replicas, epoch):
    sampler = DistributedSampler(dataset(), num_replicas, replica_id, seed=SEED)
    sampler.set_epoch(epoch)
    return list(DataLoader(dataset(), BATCH_SIZE, sampler=sampler))


def plain_loop(lost=None, joined=None, *, outer=None, period=4, num_replicas=3, num_epochs=3):
    """Local SGD in torch alone; the final weights, and the shared ones after each round.

    Args:
        lost: For a step, the replica that misses its round, and all later ones until it joins.
        joined: For a step, the replica that receives the mean of its round, and the one whose optimizer it copies;
            and optionally the earlier step of that copy.
        outer: Builds the outer optimizer.
    """
    torch.manual_seed(SEED)
    shared = Net()
    outer = outer and outer(shared.parameters())
    replicas = {}
    for index in range(num_replicas):
        module = copy.deepcopy(shared)
        replicas[index] = (module, torch.optim.SGD(module.parameters(), 0.05, momentum=0.5))
    data = [
        [batch for epoch in range(num_epochs) for batch in batches_of(index, num_replicas, epoch)]
        for index in range(num_replicas)
    ]

    def mean():
        own = [module for index, (module, _) in replicas.items() if index != joiner]
        rows = zip(*(module.parameters() for module in own), strict=True)
        return [torch.stack(row).mean(0).detach() for row in rows]

    rounds, past = {}, {}
    for step in range(1, len(data[0]) + 1):
        for index, (module, optimizer) in replicas.items():
            optimizer.param_groups[0]["lr"] = 0.05 * 0.98 ** (step - 1)
            optimizer.zero_grad()
            module.loss(data[index][step - 1]).backward()
            optimizer.step()
        replicas.pop((lost or {}).get(step), None)
        past[step], joiner = copy.deepcopy(replicas), None
        if step in (joined or {}):
            joiner, source, copied_at = (*joined[step], step)[:3]
            replicas[joiner] = copy.deepcopy(past[copied_at][source])
        if step % period == 0:
            _move(shared, mean(), outer)
            for module, _ in replicas.values():
                module.load_state_dict(shared.state_dict())
            rounds[step] = copy.deepcopy(shared)
    return dict(zip(shared.state_dict(), mean(), strict=True)), rounds


def _move(shared, means, outer):
    for param, mean in zip(shared.parameters(), means, strict=True):
        if outer is None:
            param.data = mean
        else:
            param.grad = param.detach() - mean
    if outer is not None:
        outer.step()


def assert_identical(*results):
    for result in results[1:]:
        assert result["step"] == results[0]["step"]
        torch.testing.assert_close(result["weights"], results[0]["weights"], rtol=0, atol=0)
