"""Pickles of every public callback and strategy, from before and after a ``fit``.

After a release, call :func:`store` with ``tests/checkpoints/COMMIT/plugins.zip``. Stored pickles refer to
the modules below, and to the keys of ``VARIANTS``.
"""

import inspect
import pickle
import tempfile
import zipfile

import torch
from lightning.pytorch import Callback, LightningModule, seed_everything
from lightning.pytorch.strategies import Strategy
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import lightning_sgd
from support.settings import STORED_SETTINGS
from support.training import trainer

VARIANTS = {
    "TailIndexMonitor.recorded": {},
    "CriticalBatchSizeMonitor.recorded": {},
    "CriticalBatchSizeMonitor.accumulated": {},
    "TailAveraging.default": {},
    "LocalSGDStrategy.outer": {"period": 2, "compression": "int4", "outer_optimizer": "nesterov"},
    "LocalSGDStrategy.drift": {"period": 2, "drift_correction": True},
    "LocalSGDStrategy.tail": {"period": None, "average": "tail"},
    "LocalSGDStrategy.int2": {"period": 2, "compression": "int2", "lr_compensation": True},
    "OverlapLocalSGDStrategy.delayed": {"period": 2, "outer_optimizer": "delayed_average"},
    "GossipPGAStrategy.compensated": {"period": 4, "lr_compensation": True},
    "RankMonitor.collapsed": {"min_side": 4, "every_n_steps": 4},
    "TailIndexMonitor.zeros": {"every_n_steps": 4},
    "HardSampleMonitor.regression": {},
    "SkipBadSteps.skipped": {},
    "LocalSGDStrategy.adam": {},
}
"""Settings that give a plug-in other parts than those of ``STORED_SETTINGS`` do."""

ONLY_IN_MAIN_PROCESS = {
    f"{name}Strategy"
    for name in ("Byzantine", "ElasticLocalSGD", "Hogwild", "ShardedStep", "StochasticSign")
}
"""A rank that has trained with these cannot pickle them, but the process that has forked it can."""


class Classifier(LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(8, 8), nn.LayerNorm(8), nn.ReLU(), nn.Linear(8, 4))

    def forward(self, x):
        return self.net(x)

    def training_step(self, batch, batch_idx):
        return nn.functional.cross_entropy(self(batch[0]), batch[1])

    def validation_step(self, batch, batch_idx):
        pass

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05)


class Collapsed(Classifier):
    def forward(self, x):
        hidden = self.net[:3](x)
        if self.global_step >= 6:
            hidden = 0 * hidden + 1
        return self.net[3:](hidden)

    def validation_step(self, batch, batch_idx):
        self(batch[0])


class WithZeroGradients(Classifier):
    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch, batch_idx)
        return loss if self.global_step < 6 else 0 * loss


class Regressor(Classifier):
    def training_step(self, batch, batch_idx):
        return nn.functional.mse_loss(self(batch[0]), batch[0][:, :4])


class WithBadSteps(Classifier):
    def training_step(self, batch, batch_idx):
        factor = {9: torch.nan, 19: 100.0}.get(self.global_step, 1.0)
        return factor * super().training_step(batch, batch_idx)


class WithAdam(Classifier):
    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.01)


MODULES = {
    "RankMonitor.collapsed": Collapsed,
    "TailIndexMonitor.zeros": WithZeroGradients,
    "HardSampleMonitor.regression": Regressor,
    "SkipBadSteps.skipped": WithBadSteps,
    "LocalSGDStrategy.adam": WithAdam,
}
"""The cases that need another module than :class:`Classifier`."""


class Student(lightning_sgd.TeacherStudent):
    configure_optimizers = Classifier.configure_optimizers


def cases():
    classes = {name: getattr(lightning_sgd, name) for name in lightning_sgd.__all__}
    del classes["Monitor"]  # abstract
    names = [
        k for k, x in classes.items() if inspect.isclass(x) and issubclass(x, (Callback, Strategy))
    ]
    return [*names, *VARIANTS]


def build(case, **more):
    kind = getattr(lightning_sgd, case.partition(".")[0])
    repeatable = {"save_figure": False, "max_overhead": None}
    accepted = inspect.signature(kind).parameters
    settings = (STORED_SETTINGS | VARIANTS).get(case, {}) | more
    return kind(**settings | {name: x for name, x in repeatable.items() if name in accepted})


def fit(case, plugin, folder):
    """Train a new model on one rank; return its weights and the logged metrics."""
    seed_everything(0, verbose=False)
    module = MODULES.get(case, Classifier)()
    x = torch.rand(96, 8)
    data = [DataLoader(TensorDataset(x, x[:, :4].argmax(1)), 4)] * 2
    settings = {"strategy": plugin} if isinstance(plugin, Strategy) else {"callbacks": [plugin]}
    if isinstance(plugin, Strategy):  # a new Trainer rejects what the last one has set
        vars(plugin).update(_accelerator=None, cluster_environment=None, _precision_plugin=None)
    if case == "TeacherAlignmentMonitor":
        module = Student()
        data = [lightning_sgd.TeacherStudentData()]
    if case == "ByzantineMonitor":
        settings["strategy"] = lightning_sgd.ByzantineStrategy(
            "krum", num_byzantine=1, workers="micro_batch"
        )
    if case in ("ByzantineMonitor", "CriticalBatchSizeMonitor.accumulated"):
        settings["accumulate_grad_batches"] = 6
    run = trainer(
        folder,
        max_epochs=-1,
        max_steps=4 if case in STORED_SETTINGS else 26,
        limit_val_batches=2,
        **settings,
    )
    run.fit(module, *data)
    if torch.distributed.is_initialized():
        torch.distributed.destroy_process_group()
    return module.state_dict(), dict(run.callback_metrics)


def store(path):
    """Write the pickles of the installed version. An existing file is never replaced."""
    with (
        zipfile.ZipFile(path, "x", zipfile.ZIP_DEFLATED) as archive,
        tempfile.TemporaryDirectory() as folder,
    ):
        for case in cases():
            plugin = build(case)
            archive.writestr(f"{case}/new", pickle.dumps(plugin))
            if case in ONLY_IN_MAIN_PROCESS:
                plugin = build(case, start_method="fork")
            fit(case, plugin, folder)
            archive.writestr(f"{case}/used", pickle.dumps(plugin))
