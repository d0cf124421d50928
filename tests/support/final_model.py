"""Runs that end in different ways, beside callbacks and hooks that change the weights or their names."""

from __future__ import annotations

import signal
from contextlib import suppress

import torch
from lightning.pytorch import Callback, LightningModule, seed_everything
from lightning.pytorch.callbacks import (
    BackboneFinetuning,
    EarlyStopping,
    LambdaCallback,
    ModelCheckpoint,
    ModelPruning,
    OnExceptionCheckpoint,
    StochasticWeightAveraging,
    WeightAveraging,
)
from lightning.pytorch.tuner import Tuner
from torch import nn
from torch.nn.utils import parametrizations, parametrize
from torch.utils.data import DataLoader

from support.replica_training import batches
from support.training import trainer

NUM_EPOCHS, NUM_BATCHES = 5, 4
"""Rounds of three steps end neither with the run nor with the epoch after which it stops early."""

DTYPES = [
    *(torch.float64, torch.float32, torch.float16, torch.bfloat16, torch.float8_e4m3fn),
    *(torch.complex64, torch.complex128),
    *(torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8, torch.bool),
]


class Model(LightningModule):
    """Has batch norm, an adapter on a frozen layer, a parametrization, and buffers that follow each rank's data."""

    def __init__(self, dtypes=DTYPES):
        super().__init__()
        torch.manual_seed(0)
        self.backbone = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh()).double()
        self.base = nn.Linear(8, 8).double().requires_grad_(False)
        self.adapter = nn.Linear(8, 8, bias=False).double()
        self.head = parametrizations.weight_norm(nn.Linear(8, 1).double())
        for index, dtype in enumerate(dtypes):
            self.register_buffer(f"seen{index}", torch.zeros(4).to(dtype))
        self.lr, self.validated = 0.05, None

    def forward(self, x):
        x = self.backbone(x)
        return self.head((self.base(x) + self.adapter(x)).tanh())

    def training_step(self, batch, batch_idx):
        seen = 5 * batch[0][0].abs()
        for buffer in self.buffers(recurse=False):
            buffer.copy_(seen * (1 + 2j) if buffer.is_complex() else seen.floor())
        return nn.functional.mse_loss(self(batch[0]), batch[1])

    def validation_step(self, batch, batch_idx):
        self.validated = None if self.trainer.sanity_checking else self.behavior()
        self.log("epochs", float(self.current_epoch + 1), sync_dist=True)

    @torch.no_grad()
    def behavior(self):
        """What merging or renaming weights leaves as it is."""
        modes = {part: part.training for part in self.modules()}
        outputs = self.eval()(batches(0, 1)[0][0])
        for part, mode in modes.items():
            part.training = mode
        return [outputs, *(x.to(torch.complex128) for x in self.buffers(recurse=False))]

    def configure_optimizers(self):
        return torch.optim.SGD([x for x in self.parameters() if x.requires_grad], self.lr, 0.5)


def initialize(trainer, module):
    if trainer.global_step == 0:
        generator = torch.Generator().manual_seed(trainer.global_rank)
        nn.init.normal_(module.adapter.weight, std=0.3, generator=generator)


def merge(trainer, module):
    module.base.weight.data += module.adapter.weight.data
    module.adapter.weight.data.zero_()


def remove_parametrization(trainer, module):
    if parametrize.is_parametrized(module.head):
        parametrize.remove_parametrizations(module.head, "weight")


def pruning(module):
    return ModelPruning(
        "l1_unstructured",
        [(module.backbone[0], "weight"), (module.adapter, "weight")],
        amount=lambda epoch: 0.25 if epoch < 3 else 0,
        use_lottery_ticket_hypothesis=False,
    )


CHANGES = {
    "none": lambda _: Callback(),
    "ModelPruning": pruning,
    "StochasticWeightAveraging": lambda _: StochasticWeightAveraging(0.05, 2, 1, device=None),
    "WeightAveraging": lambda _: WeightAveraging(use_buffers=False),
    "BackboneFinetuning": lambda _: BackboneFinetuning(2),
    "late initialization": lambda _: LambdaCallback(on_train_start=initialize),
    "adapter merged": lambda _: LambdaCallback(on_train_end=merge),
    "parametrization removed": lambda _: LambdaCallback(on_train_end=remove_parametrization),
}


class Job:
    """One rank's part of a run; ``make`` returns the strategy and the callbacks, given the one that changes weights."""

    def __init__(self, folder, rank, num_ranks, make, change, dtypes=DTYPES):
        self.folder, self.num_ranks, self.make, self.change = folder, num_ranks, make, change
        data = batches(rank, num_ranks)[:NUM_BATCHES], batches(0, 1)[:1]
        self.loaders = [DataLoader(each, batch_size=None) for each in data]
        self.dtypes, self.validated = dtypes, None

    def start(self, *callbacks, **settings):
        seed_everything(0, verbose=False)
        self.module = Model(self.dtypes)
        strategy, ours = self.make(self.change(self.module))
        self.trainer = trainer(
            self.folder,
            devices=self.num_ranks,
            strategy=strategy,
            callbacks=[*ours, *callbacks],
            use_distributed_sampler=False,
            **{"max_epochs": NUM_EPOCHS} | settings,
        )
        return self

    def fit(self, ckpt_path=None):
        self.trainer.fit(self.module, *self.loaders, ckpt_path=ckpt_path)
        self.validated = self.module.validated or self.validated

    def tune(self):
        Tuner(self.trainer).lr_find(self.module, *self.loaders, num_training=2, update_attr=False)


def between_rounds(job):
    job.start().fit()


def early_stopping(job):
    job.start(EarlyStopping("epochs", mode="max", stopping_threshold=3.5)).fit()


def interrupt(job):
    def stop(trainer, *_):
        if trainer.global_step == 14:
            signal.raise_signal(signal.SIGTERM)

    callbacks = LambdaCallback(on_train_batch_end=stop), OnExceptionCheckpoint(job.folder)
    with suppress(SystemExit):
        job.start(*callbacks, enable_checkpointing=True).fit()
    assert job.trainer.interrupted
    job.start().fit(job.folder / "on_exception.ckpt")


def restart(job):
    job.start(ModelCheckpoint(job.folder, "last"), enable_checkpointing=True).fit()
    job.start().fit(job.folder / "last.ckpt")
    assert job.module.validated is None


def second_fit(job):
    job.start(max_epochs=3).fit()
    job.trainer.fit_loop.max_epochs = NUM_EPOCHS
    job.fit()


def tuner_before(job):
    job.start().tune()
    job.fit()


def tuner_after(job):
    job.start().fit()
    job.tune()


ENDINGS = [
    between_rounds,
    early_stopping,
    interrupt,
    restart,
    second_fit,
    tuner_before,
    tuner_after,
]
