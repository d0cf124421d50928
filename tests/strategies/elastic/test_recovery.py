"""What a replica takes over from its peer.

Both read the same data here, so that their mean is either of them, and a Trainer without a strategy is the oracle.
"""

from functools import partial

import pytest
import torch
from lightning.pytorch.callbacks import BaseFinetuning, Callback, ModelCheckpoint, WeightAveraging
from support.callback_training import Classifier, digits
from support.elastic import (
    BATCH_SIZE,
    MARKS,
    At,
    Net,
    Sharded,
    assert_identical,
    before_call,
    dataset,
    seconds,
    train,
)
from support.markers import in_full_matrix
from support.older_lightning import IS_OLDER
from support.settings import SETTINGS
from torch import nn
from torch.optim.swa_utils import get_ema_avg_fn
from torch.utils.data import DataLoader, IterableDataset

import lightning_sgd
from lightning_sgd import LocalSGDStrategy, ResumableDataLoader
from lightning_sgd._run.protocols import MeasuresAtIntervals
from lightning_sgd.catalogue import plugins
from lightning_sgd.strategies.elastic_local_sgd.link import Link

pytestmark = [*MARKS, pytest.mark.filterwarnings("ignore:Replica . read the same first batch")]


def with_late_replica(job, held_at=13, callbacks=(), ckpt_path=None, **settings):
    job.settings |= {"num_replicas": 2, "min_replicas": 1, "startup_timeout": seconds(0.001)}
    job.lighthouse()
    held = [*callbacks, job.reports(held_at), job.held_for(1, held_at)]
    first = job.replica(0, callbacks=held, **settings)
    job.reached(held_at, first)
    job.mark_late(1)
    late = job.replica(1, callbacks=list(callbacks), ckpt_path=ckpt_path, **settings)
    return first.result(), late.result()


class Unsharded(Net):
    """Eight batches per epoch, in the same order for all."""

    def train_dataloader(self):
        return DataLoader(dataset(), 15)


class Manual(Unsharded):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch, batch_idx):
        self.optimizers().zero_grad()
        self.manual_backward(super().training_step(batch, batch_idx))
        self.optimizers().step()
        self.lr_schedulers().step()


class Stream(IterableDataset):
    def __iter__(self):
        return iter(DataLoader(dataset(), 20))


class Streamed(Net):
    def train_dataloader(self):
        return DataLoader(Stream(), batch_size=None)


class Reloaded(Net):
    def train_dataloader(self):
        return DataLoader(dataset(), 15 + 5 * self.current_epoch)


class Plateau(Unsharded):
    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.01)
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.9)
        return [optimizer], [{"scheduler": scheduler, "monitor": "val/loss"}]


class Scaled(Unsharded):
    """Keeps state outside of its tensors, in both ways that Lightning offers."""

    scale = shift = 1.0

    def on_train_batch_end(self, *_):
        self.scale, self.shift = 0.99 * self.scale, 0.9 * self.shift

    def forward(self, inputs):
        return self.scale * super().forward(inputs) + self.shift

    def on_save_checkpoint(self, checkpoint):
        checkpoint["scale"] = self.scale

    def on_load_checkpoint(self, checkpoint):
        self.scale = checkpoint["scale"]

    def get_extra_state(self):
        return torch.tensor(self.shift, dtype=torch.float64)

    def set_extra_state(self, state):
        self.shift = state.item()


class Unfreeze(BaseFinetuning):
    def freeze_before_training(self, pl_module):
        self.freeze(pl_module.layers[0])

    def finetune_function(self, pl_module, epoch, optimizer):
        if epoch == 1:
            self.unfreeze_and_add_param_group(pl_module.layers[0], optimizer)


class Unscheduled(Unsharded):
    def configure_optimizers(self):
        return torch.optim.Adam(param for param in self.parameters() if param.requires_grad)


class Halving(Callback):
    """Replaces the weights in the first hook of a validation, as some implementations of EMA do."""

    def on_validation_start(self, trainer, pl_module):
        pl_module.layers[0].weight.data.mul_(0.5)

    def on_validation_end(self, trainer, pl_module):
        pl_module.layers[0].weight.data.mul_(2)


CASES = {
    "other weights in validation": {"model": Unsharded, "callbacks": [Halving()]},
    "accumulation": {"model": Unsharded, "accumulate_grad_batches": 3, "max_epochs": 7},
    "manual optimization": {"model": Manual},
    "iterable data": {"model": Streamed, "max_epochs": 4},
    "reloaded data": {"model": Reloaded, "reload_dataloaders_every_n_epochs": 1, "max_epochs": 5},
    "plateau": {"model": Plateau, "max_epochs": 5},
    "state of the module": {"model": Scaled},
    "unfreezing": {"model": Unscheduled, "callbacks": [Unfreeze()], "max_epochs": 4},
    "EMA": {"model": Unsharded, "callbacks": [WeightAveraging(avg_fn=get_ema_avg_fn(0.9))]},
    "bfloat16": {"model": Unsharded, "precision": "bf16-mixed"},
}


@pytest.mark.parametrize("case", CASES)
@pytest.mark.oracle
def test_continues_as_if_it_had_trained_from_the_start(job, case):
    if case == "EMA" and IS_OLDER:
        pytest.skip("WeightAveraging needs Lightning 2.6")
    settings = CASES[case] | {"use_distributed_sampler": False}
    first, late = with_late_replica(job, **settings)
    plain = job.start(lambda: train("auto", job.folder, **settings)).result()
    assert_identical(plain, first, late)
    assert late["read"] == {k: x for k, x in plain["read"].items() if k == 0 or k >= 16}
    assert late["epoch"] == plain["epoch"]
    assert late["metrics"]["val/loss"] == plain["metrics"]["val/loss"]


@pytest.mark.parametrize(
    "saved", [{"every_n_train_steps": 3}, {"every_n_epochs": 1}], ids=["step", "epoch"]
)
def test_a_replica_that_resumes_from_an_old_checkpoint_catches_up(job, saved):
    saver = ModelCheckpoint(job.folder / "saved", "{step}", save_top_k=-1, **saved)
    settings = {"model": Plateau, "max_epochs": 5, "use_distributed_sampler": False}
    settings |= {"callbacks": [saver], "enable_checkpointing": True}
    path = job.folder / f"saved/step={saved.get('every_n_train_steps', 8)}-replica0.ckpt"
    first, late = with_late_replica(job, 17, ckpt_path=path, **settings)
    plain = job.start(lambda: train("auto", job.folder, **settings)).result()
    assert_identical(plain, first, late)
    assert late["epoch"] == 5


class Endless:
    position = 0

    def __iter__(self):
        while True:
            self.position += 1
            yield (*dataset()[:4][:2], torch.tensor([self.position]))


class Stateful(Endless):
    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


@pytest.mark.filterwarnings("ignore:The interrupted epoch cannot be continued, because Endless")
@pytest.mark.parametrize(
    ("loader", "limit", "saved_at"),
    [
        (Stateful, 6, 3),
        (Endless, 6, 9),
        (Endless, None, 9),
        (partial(DataLoader, dataset()), None, 9),
    ],
    ids=["stateful stream", "stream", "stream without epochs", "same epoch"],
)
def test_a_restarted_replica_repeats_no_data(job, loader, limit, saved_at):
    class Model(Net):
        def train_dataloader(self):
            return loader()

    saver = ModelCheckpoint(job.folder / "saved", "{step}", save_top_k=-1, every_n_train_steps=3)
    settings = {"model": Model, "max_steps": 28, "max_epochs": -1, "limit_train_batches": limit}
    settings |= {
        "callbacks": [saver],
        "enable_checkpointing": True,
        "use_distributed_sampler": False,
    }
    path = job.folder / f"saved/step={saved_at}-replica0.ckpt"
    first, late = with_late_replica(job, 17, ckpt_path=path, **settings)
    # A stream that cannot start over is skipped a little further, by what the discarded first step has read.
    for step in range(20, 28):
        assert 0 <= late["read"][step][0] - first["read"][step][0] <= 2


class Digits(Classifier):
    def __init__(self):
        super().__init__(dropout=0.0)
        self.data = digits()
        self.data.setup("fit")

    def train_dataloader(self):
        return DataLoader(
            self.data.train_set, 64, collate_fn=self.data.train_dataloader().collate_fn
        )

    def val_dataloader(self):
        return self.data.val_dataloader()


NOT_FOR_THIS_RUN = ("ByzantineMonitor", "TeacherAlignmentMonitor", "PrioritySampling")
OTHERWISE = {
    "BatchSizeDoubling": {
        "lr": "keep",
        "critical_batch_size": None,
    },  # two replicas double the batch
    "WeightRescaling": {"every_n_steps": 3},
}
WITH_EVERY_CHANGE = ("CommunicationMonitor", "RankMonitor")
"""Monitors receive no state, so two stand for all outside of the full matrix."""
CALLBACKS = [
    pytest.param(name, marks=[pytest.mark.full_matrix] * is_spare)
    for name in (each.name for each in plugins("callback") if each.name not in NOT_FOR_THIS_RUN)
    for is_spare in [name.endswith("Monitor") and name not in WITH_EVERY_CHANGE]
]


@pytest.mark.filterwarnings("ignore::lightning_sgd.NoEffectWarning")
@pytest.mark.parametrize("name", CALLBACKS)
def test_callbacks_continue_in_a_recovered_replica(job, name):
    callback = getattr(lightning_sgd, name)(**SETTINGS.get(name, {}) | OTHERWISE.get(name, {}))
    settings = {"model": Digits, "use_distributed_sampler": False, "limit_val_batches": 1}
    settings |= {"max_epochs": -1, "max_steps": 12, "callbacks": [callback]}
    # After the last batch, which is the 32nd where batches are accumulated.
    last = 32 if name == "BatchSizeDoubling" else 12
    settings |= {"val_check_interval": last, "check_val_every_n_epoch": None}
    first, late = with_late_replica(job, 5, **settings)
    plain = job.start(lambda: train("auto", job.folder, **settings)).result()
    assert_identical(plain, first, late)
    assert late["metrics"]["val/loss"] == plain["metrics"]["val/loss"]
    if not isinstance(callback, MeasuresAtIntervals):
        states = [result["callbacks"][callback.state_key] for result in (first, late)]
        for state in states:
            state.pop(
                "num_plain", None
            )  # for a message; it reads the stale `batch_idx` of one hook
        assert repr(states[0]) == repr(states[1])


@pytest.mark.parametrize("name", [each.name for each in plugins("optimizer")])
def test_optimizers_continue_in_a_recovered_replica(job, name):
    class Model(Unsharded):
        def configure_optimizers(self):
            return getattr(lightning_sgd, name)(self.parameters(), **SETTINGS[name])

    settings = {"model": Model, "use_distributed_sampler": False}
    first, late = with_late_replica(job, **settings)
    assert_identical(job.start(lambda: train("auto", job.folder, **settings)).result(), first, late)


class Adapted(Net):
    """A large frozen layer, which its checkpoints omit."""

    def __init__(self):
        super().__init__()
        self.strict_loading = False
        self.base = nn.Linear(1000, 1000).requires_grad_(False)

    def on_save_checkpoint(self, checkpoint):
        state = checkpoint["state_dict"]
        checkpoint["state_dict"] = {k: x for k, x in state.items() if not k.startswith("base")}


def test_a_frozen_base_is_sent_only_if_it_differs(job):
    first, late = with_late_replica(job, model=Adapted)
    assert_identical(first, late)
    assert first["bytes"] < 100_000
    job.settings["startup_timeout"] = seconds(60)
    replicas = [
        job.replica(i, model=Adapted, seed=None, prepare=partial(torch.manual_seed, i))
        for i in range(2)
    ]
    first, other = (each.result() for each in replicas)
    assert_identical(first, other)
    assert 4_000_000 < first["bytes"] < 4_100_000


@pytest.mark.parametrize("model", [Net, Sharded])
def test_replicas_of_two_ranks(job, model):
    """With the same data in both, the oracle is one replica of LocalSGDStrategy."""

    class Model(model):
        def train_dataloader(self):
            rows = dataset()[self.global_rank :: 2]
            return DataLoader(list(zip(*rows, strict=True)), 2 * BATCH_SIZE)

    rounds = {"period": 4, "outer_optimizer": "nesterov", "fragments": 2}
    job.settings |= rounds
    # Without shards, all ranks of a newcomer get the batch norm statistics of rank 0.
    settings = {"model": partial(Model, batch_norm=model is Sharded), "devices": 2}
    settings["use_distributed_sampler"] = False
    first, late = with_late_replica(job, **settings)
    strategy = LocalSGDStrategy(**rounds, ranks_per_replica=2, start_method="fork")
    assert_identical(
        job.start(lambda: train(strategy, job.folder, **settings)).result(), first, late
    )


@pytest.mark.parametrize("model", [Net, in_full_matrix(Sharded)])
def test_a_replica_commits_on_all_its_ranks_or_on_none(job, model):
    """The ranks 1 lose their connection in an exchange, which the ranks 0 complete."""
    rounds = {"period": 4, "outer_optimizer": "nesterov"}
    job.settings |= rounds | {"num_replicas": 2}
    job.lighthouse()

    def fail(trainer):
        if trainer.global_rank == 1:
            link = trainer.strategy.averaged_model.link
            before_call(Link, "all_reduce_mean", lambda: link._fail("cut off", OSError()))

    settings = {"model": model, "max_epochs": 2}
    replicas = [job.replica(i, callbacks=[At(7, fail)] * i, devices=2, **settings) for i in (0, 1)]
    results = [each.result() for each in replicas]
    assert results[0]["metrics"]["elastic/failed_attempts"] >= 1
    strategy = LocalSGDStrategy(**rounds, ranks_per_replica=2, start_method="fork")
    fixed = job.start(lambda: train(strategy, job.folder, devices=4, **settings))
    assert_identical(fixed.result(), *results)


@pytest.mark.parametrize("is_folder", [in_full_matrix(False), True])
def test_sharded_replicas_resume_exactly(job, is_folder):
    job.settings |= {"num_replicas": 2, "outer_optimizer": "adam", "compression": "int8"}
    job.settings["save_distributed_checkpoint"] = is_folder
    job.lighthouse()
    saver = ModelCheckpoint(job.folder / "saved", "{step}", every_n_train_steps=6)
    settings = {"devices": 2, "max_epochs": -1, "max_steps": 10, "enable_checkpointing": True}
    settings["model"] = partial(Sharded, batch_norm=True, loader=ResumableDataLoader)

    def run(paths):
        replicas = [
            job.replica(i, callbacks=[saver], ckpt_path=paths[i], **settings) for i in (0, 1)
        ]
        return [each.result() for each in replicas]

    straight = run([None, None])
    assert_identical(
        *straight, *run([job.folder / f"saved/step=6-replica{i}.ckpt" for i in (0, 1)])
    )
