"""Extra passes see what training sees. The oracle is a run whose data were preprocessed beforehand."""

from __future__ import annotations

import pytest
import torch
from lightning.pytorch import Callback, LightningDataModule, LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from support import callback_habits as habits
from support.habits import EMA, SwapsForValidation
from support.training import trainer
from support.watching import assert_equal
from torch import nn
from torch.nn.functional import cross_entropy, dropout
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, default_collate

from lightning_sgd import (
    BatchSizeDoubling,
    CriticalBatchSizeMonitor,
    InputSpanMonitor,
    PrioritySampling,
    RankMonitor,
    ResumableDataLoader,
    TailAveraging,
    TangentKernelMonitor,
    TitrationMonitor,
)
from lightning_sgd._inputs.validation import NoEffectWarning

ALWAYS = {"every_n_steps": 2, "max_overhead": None}
QUIET = {**ALWAYS, "save_figure": False}


class Model(LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(16, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))

    def forward(self, x):
        return self.net(x)

    def training_step(self, batch, batch_idx):
        return cross_entropy(self(batch["x"]), batch["y"])

    def validation_step(self, batch, batch_idx):
        self.log("val_loss", cross_entropy(self.net(batch["x"]), batch["y"]))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)


class ThroughNumPy(Callback):
    """Changes neither the identity nor the version of a tensor."""

    def on_train_batch_start(self, trainer, pl_module, batch, batch_idx):
        batch["x"].numpy()[...] -= habits.MEAN

    on_validation_batch_start = on_train_batch_start


def centered():
    return [{**row, "x": row["x"] - habits.MEAN} for row in habits.rows()]


def fit(folder, *callbacks, data=None, module=Model, loader=None, ckpt_path=None, **settings):
    data = data or centered()
    settings = {"max_epochs": 1, "num_sanity_val_steps": 0, **settings}
    run = trainer(folder, callbacks=list(callbacks), **settings)
    loader = ResumableDataLoader(data, 16) if loader is None else loader
    run.fit(module(), loader, DataLoader(data, 64), ckpt_path=ckpt_path)
    return run


def noise(**settings):
    return CriticalBatchSizeMonitor(4, **{**QUIET, **settings})


def kernel():
    return TangentKernelMonitor(16, 3, **QUIET)


@pytest.mark.parametrize("hook", [habits.Center, ThroughNumPy])
def test_hooks_give_the_results_of_preprocessed_data(tmp_path, caplog, hook):
    def results(*others, data):
        monitors = [noise(), TitrationMonitor(repeats=1, **QUIET), kernel()]
        span = InputSpanMonitor(**ALWAYS)
        run = fit(tmp_path, *monitors, span, TailAveraging(), *others, data=data)
        first = [monitors[0].values, monitors[1].history.values, monitors[2].outcomes, span.looks]
        return repr(first), run.callback_metrics

    with caplog.at_level("INFO"):
        found = results(hook(), data=habits.rows())
    assert_equal(found, results(data=centered()), "the results")
    assert caplog.text.count(f"`{hook.__name__}.on_train_batch_start` preprocesses batches") == 1


@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")
def test_a_preprocessing_hook_that_also_schedules_does_not_change_training(tmp_path):
    class WarmsUp(habits.Center):
        def on_train_batch_start(self, trainer, pl_module, batch, batch_idx):
            super().on_train_batch_start(trainer, pl_module, batch, batch_idx)
            self.scheduler.step()
            trainer.optimizers[0].param_groups[0]["momentum"] += 0.1

        def on_train_start(self, trainer, pl_module):
            self.scheduler = torch.optim.lr_scheduler.LambdaLR(trainer.optimizers[0], float)

    runs = [fit(tmp_path, *more, WarmsUp(), data=habits.rows()) for more in ([noise()], [])]
    assert_equal(*(run.lightning_module.state_dict() for run in runs), "the weights")


def test_a_hook_that_prepares_the_module_for_a_batch_is_called_too(tmp_path):
    class Stores(Model):
        def on_train_batch_start(self, batch, batch_idx):
            self.targets = batch["y"]

        def training_step(self, batch, batch_idx):
            return cross_entropy(self(batch["x"]), self.targets)

    fit(tmp_path, found := noise(), module=Stores)
    fit(tmp_path, expected := noise())
    assert found.values == expected.values


@pytest.mark.filterwarnings("ignore:Checkpoint directory")
def test_a_resumed_run_remembers_a_hook_that_acts_only_sometimes(tmp_path):
    class FirstBatch(Callback):
        def on_train_batch_start(self, trainer, pl_module, batch, batch_idx):
            if batch_idx == 0:
                batch["x"] = 2 * batch["x"]

    def results(**settings):
        monitor, average = noise(), TailAveraging(0)
        saver = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=2, save_top_k=-1)
        fit(tmp_path, FirstBatch(), monitor, average, saver, enable_checkpointing=True, **settings)
        return monitor.values, average.state_dict()["statistics"]

    assert_equal(results(), results(ckpt_path=tmp_path / "step=2.ckpt"), "the results")


def test_transfer_hooks_see_the_training_stage_and_keep_their_state(tmp_path):
    stages = []

    class Data(LightningDataModule):
        num_batches = 0

        def train_dataloader(self):
            return DataLoader(centered(), 16)

        def val_dataloader(self):
            return DataLoader(centered(), 64)

        def on_after_batch_transfer(self, batch, dataloader_idx):
            self.num_batches += 1
            stages.append((len(batch["y"]), self.trainer.training))
            return batch

    run = trainer(tmp_path, callbacks=[TailAveraging()], max_epochs=1, num_sanity_val_steps=0)
    run.fit(Model(), datamodule=(data := Data()))
    assert stages == [(16, True)] * 8 + [(64, False)]
    assert data.num_batches == 5


@pytest.mark.parametrize(
    "forward",
    [
        lambda self, x: self.net(x) if self.training else self.net(x).softmax(dim=1),
        lambda self, x: self.net(dropout(x, 0.5, self.training)),
    ],
    ids=["probabilities in evaluation", "functional dropout"],
)
def test_the_kernel_is_that_of_the_deterministic_logits(tmp_path, forward):
    fit(tmp_path, found := kernel(), module=type("Other", (Model,), {"forward": forward}))
    fit(tmp_path, expected := kernel())
    assert found.first.curve.largest_eigenvalue == expected.first.curve.largest_eigenvalue


class Tiny(Model):
    """Has no `forward` and no large matrix."""

    forward = LightningModule.forward

    def __init__(self):
        super().__init__()
        self.net = nn.Linear(16, 3)

    def training_step(self, batch, batch_idx):
        return cross_entropy(self.net(batch["x"]), batch["y"])


@pytest.mark.parametrize(
    ("kind", "remedy"),
    [
        (TitrationMonitor, "logits_fn"),
        (TangentKernelMonitor, "forward_fn"),
        (RankMonitor, "min_side"),
    ],
)
def test_a_monitor_that_cannot_measure_warns_and_training_goes_on(tmp_path, kind, remedy):
    with pytest.warns(NoEffectWarning, match=f"{kind.__name__} is idle: .*`{remedy}`"):
        run = fit(tmp_path, kind(), module=Tiny, enable_checkpointing=True)
    assert run.global_step == 4


def test_a_stream_is_measured_by_each_source(tmp_path):
    for source, accumulate in (("extra", 1), ("microbatches", 2)):
        monitor = noise(source=source)
        fit(tmp_path, monitor, loader=habits.stream(), accumulate_grad_batches=accumulate)
        assert monitor.batch_of_step == 16 * accumulate


def test_the_remedy_for_an_unknown_batch_size_works(tmp_path):
    def run(monitor):
        loader = habits.graphs()
        batches = [list(range(k, k + 16)) for k in range(0, 64, 16)]
        loader = DataLoader(loader.dataset, batch_sampler=batches, collate_fn=habits.join)
        fit(tmp_path, monitor, data=habits.rows(), module=habits.Habits, loader=loader)
        return monitor.batch_of_step

    with pytest.warns(NoEffectWarning, match="set the monitor's `batch_size`"):
        assert run(noise()) is None
    assert run(noise(batch_size=16)) == 16


def test_doubling_counts_the_samples_of_a_wrapping_loader(tmp_path):
    doubling = BatchSizeDoubling(every_n_steps=1, max_batch_size=32)
    run = fit(tmp_path, doubling, loader=habits.Wrapping(), max_epochs=2)
    assert (doubling.batch_size, run.global_step) == (32, 5)


@pytest.mark.ranks
def test_the_workers_of_a_wrapped_loader_are_not_reset(tmp_path):
    def weights(*callbacks):
        loader = habits.Wrapping()
        loader.inner = DataLoader(centered(), 16, num_workers=1, persistent_workers=True)
        return fit(tmp_path, *callbacks, loader=loader).lightning_module.state_dict()

    assert_equal(weights(noise()), weights(), "the weights")


@pytest.mark.parametrize("others", [(), (PrioritySampling,)], ids=["alone", "priorities"])
def test_a_sampler_that_yields_batches_declares_their_size(tmp_path, others):
    class ByBatch(list):
        def __getitem__(self, rows):
            return default_collate([list.__getitem__(self, row) for row in rows])

    data = ByBatch(centered())
    loader = DataLoader(data, None, sampler=BatchSampler(RandomSampler(data), 16, False))
    fit(
        tmp_path,
        monitor := noise(),
        *(kind(warmup_epochs=0, save_figure=False) for kind in others),
        loader=loader,
    )
    assert (monitor.batch_of_step, monitor.times) == (16, [0, 2, 4])


@pytest.mark.parametrize("order", [1, -1], ids=["EMA first", "EMA last"])
def test_tail_averaging_nests_inside_the_swap_of_an_ema(tmp_path, order):
    def final(*more):
        ema = SwapsForValidation()
        run = fit(tmp_path, *[ema, *more][::order], max_epochs=3)
        return [*map(torch.detach, run.lightning_module.parameters()), *ema.shadow]

    with pytest.warns(UserWarning, match="a weight average of its own"):
        averaged = final(TailAveraging(start=0, keep_average=False))
    assert_equal(averaged, final(), "the weights and their EMA")


def test_a_swap_that_tail_averaging_would_undo_is_reported(tmp_path):
    class Inside(EMA):
        on_validation_epoch_start = on_validation_epoch_end = EMA.swap

    with (
        pytest.warns(UserWarning, match="a weight average of its own"),
        pytest.warns(UserWarning, match="A hook replaced the weights"),
    ):
        fit(tmp_path, Inside(), TailAveraging(start=0))
