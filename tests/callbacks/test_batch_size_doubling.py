"""BatchSizeDoubling against training written out by hand, with every batch counted."""

from __future__ import annotations

import re
from functools import partial

import pytest
import torch
from lightning.pytorch import Callback, LightningDataModule
from lightning.pytorch.callbacks import GradientAccumulationScheduler, LearningRateMonitor
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins import MixedPrecision
from support.training import Regression, TwoOptimizers, loss_of, network, trainer
from torch.optim.lr_scheduler import LambdaLR, OneCycleLR
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import (
    BatchSizeDoubling,
    ByzantineStrategy,
    LeastSquaresConstants,
    NoEffectWarning,
    NoiseScale,
    ResumableDataLoader,
    TailAveraging,
    TrajectoryRegularization,
    critical_batch_size,
    max_learning_rate,
)

pytestmark = [
    pytest.mark.filterwarnings("ignore:You're resuming from a checkpoint that ended before"),
]
SIZE = 4


def sgd(params):
    return torch.optim.SGD(params, lr=0.1, momentum=0.9)


def plain(params):
    return torch.optim.SGD(params, lr=0.1)


class Data(LightningDataModule):
    """Batches of four samples, in the same order in every epoch."""

    def __init__(self, num_batches=18, batch_size=SIZE):
        super().__init__()
        generator = torch.Generator().manual_seed(0)
        x = torch.randn(num_batches * SIZE, 4, generator=generator)
        self.samples, self.batch_size = (
            TensorDataset(x, x.sum(dim=1, keepdim=True).sin()),
            batch_size,
        )

    def train_dataloader(self):
        return ResumableDataLoader(self.samples, batch_size=self.batch_size)

    def val_dataloader(self):
        return DataLoader(self.samples, batch_size=len(self.samples))


class Steps(Callback):
    """Counts the batches behind every optimizer step, validations, and keeps the weights."""

    def __init__(self):
        self.batches, self.sizes, self.validations, self.weights = 0, [], 0, []

    def on_train_batch_end(self, trainer, pl_module, outputs, batch, batch_idx):
        self.batches += len(batch[0])
        if trainer.global_step > len(self.sizes):
            self.sizes.append(self.batches)
            self.weights.append(flat(pl_module))
            self.batches = 0

    def on_validation_end(self, trainer, pl_module):
        self.validations += 1


class Validated(Regression):
    def validation_step(self, batch, batch_idx):
        pass


def flat(module):
    return torch.cat([param.detach().flatten() for param in module.parameters()])


def fit(folder, callback, *others, data=None, make=sgd, resume=None, **settings):
    """Train; returns what was counted, and the trainer."""
    steps = Steps()
    settings = {"num_sanity_val_steps": 0, **settings}
    running = trainer(folder, callbacks=[callback, *others, steps], **settings)
    running.fit(Validated(make), datamodule=data or Data(), ckpt_path=resume)
    return steps, running


def by_hand(sizes, data, *, lrs=None, drop=()):
    """Plain PyTorch: each step the mean gradient of so many of the next samples, epoch after epoch."""
    net, samples = network(), data.samples.tensors
    optimizer, begin = sgd(net.parameters()), 0
    for step, size in enumerate(sizes):
        batch = tuple(x[begin : begin + size] for x in samples)
        begin = (begin + size) % len(samples[0])
        if step in drop:
            continue
        optimizer.param_groups[0]["lr"] = 0.1 if lrs is None else lrs[step]
        optimizer.zero_grad()
        loss_of(net, batch).backward()
        optimizer.step()
    return flat(net)


# Windows are exact


def expected_sizes(every, num_epochs, largest, num_batches=18):
    """The windows by the rule of Lightning, batch by batch."""
    sizes, step, length = [], 0, 1
    for _ in range(num_epochs):
        waiting = 0
        for index in range(num_batches):
            wanted = min(2 ** (step // every), largest)
            if waiting == 0 and index % wanted == 0 and index % length == 0:
                length = wanted
            waiting += 1
            if (index + 1) % length == 0 or index + 1 == num_batches:
                sizes.append(waiting * SIZE)
                step, waiting = step + 1, 0
    return sizes


@pytest.mark.parametrize("every", [3, 5])
@pytest.mark.oracle
def test_every_step_is_the_mean_of_its_samples(tmp_path, every):
    callback = BatchSizeDoubling(every, max_batch_size=16)
    steps, running = fit(tmp_path, callback)
    assert steps.sizes == expected_sizes(every, 2, 4)
    assert {4, 8, 16} <= set(steps.sizes)
    torch.testing.assert_close(steps.weights[-1], by_hand(steps.sizes, Data()))
    assert running.accumulate_grad_batches == 1
    assert steps.validations == 2


def test_a_short_last_step_can_be_dropped(tmp_path):
    steps, _ = fit(tmp_path, BatchSizeDoubling(plan={0: 16}, remainder="drop"), max_epochs=1)
    assert steps.sizes == [16] * 4 + [8]
    torch.testing.assert_close(steps.weights[-1], by_hand(steps.sizes, Data(), drop=[4]))


def test_accumulated_batches_of_the_trainer_count(tmp_path):
    callback = BatchSizeDoubling(plan={0: 8, 3: 24})
    steps, running = fit(tmp_path, callback, max_epochs=1, accumulate_grad_batches=2)
    assert steps.sizes == [8] * 3 + [24] * 2
    torch.testing.assert_close(steps.weights[-1], by_hand(steps.sizes, Data()))
    assert running.accumulate_grad_batches == 2
    assert callback.batch_size == 24


def test_clipping_sees_the_mean(tmp_path):
    # A step of two batches, which Lightning has divided by four, would be half as long as it is here.
    limit = {"gradient_clip_val": 1e-3, "max_epochs": 1}
    steps, _ = fit(tmp_path, BatchSizeDoubling(plan={0: 16}), make=plain, **limit)
    moved = torch.stack(steps.weights).diff(dim=0).norm(dim=1)
    torch.testing.assert_close(moved, torch.full((4,), 1e-4), rtol=1e-3, atol=0)


# Learning rate

CONSTANTS = LeastSquaresConstants(R2=4.95, norm_h=1.0, mu=0.5, rho_m=1.0, sigma2_mle=0.04, rank=4)


def test_the_learning_rate_grows_as_the_largest_one(tmp_path):
    critical = critical_batch_size(CONSTANTS)
    callback = BatchSizeDoubling(
        plan={0: 4, 6: 8, 12: 16}, lr="scale", critical_batch_size=critical
    )
    monitor = LearningRateMonitor("step")
    logger = {"logger": CSVLogger(tmp_path), "log_every_n_steps": 1}
    steps, _ = fit(tmp_path, callback, monitor, max_epochs=2, **logger)
    sizes = [4] * 6 + [8] * 6 + [16] * (len(steps.sizes) - 12)
    largest = [max_learning_rate(CONSTANTS, size) for size in sizes]
    lrs = [0.1 * rate / largest[0] for rate in largest]
    torch.testing.assert_close(steps.weights[-1], by_hand(steps.sizes, Data(), lrs=lrs))
    assert set(monitor.lrs["lr-SGD"]) == {0.1}


def test_two_callbacks_share_the_learning_rate(tmp_path):
    callback = BatchSizeDoubling(3, lr="scale", critical_batch_size=1000.0)
    _, running = fit(tmp_path, callback, TrajectoryRegularization(inner_steps=3))
    assert running.optimizers[0].param_groups[0]["lr"] == 0.1


class Measured(Callback):
    """Finds a noise scale that grows."""

    def __init__(self, scales):
        self.scales, self.noise_scale = scales, None

    def on_train_batch_start(self, trainer, *_):
        low = self.scales.get(trainer.global_step)
        self.noise_scale = self.noise_scale if low is None else NoiseScale(2 * low, low, 3 * low)


def test_the_noise_scale_decides(tmp_path):
    monitor = Measured({0: 3.0, 5: 7.9, 8: 1000.0})
    steps, _ = fit(
        tmp_path, BatchSizeDoubling(2, when="noise_scale", max_batch_size=16, lr="scale"), monitor
    )
    # Up to step 5 a larger batch does not pay; then it does, and from step 8 on once more.
    assert steps.sizes[:8] == [4] * 5 + [8] * 3 or steps.sizes[:8] == [4] * 6 + [8] * 2
    assert max(steps.sizes) == 16


def test_without_a_monitor_the_noise_scale_is_refused(tmp_path):
    with pytest.raises(ValueError, match="Add CriticalBatchSizeMonitor"):
        fit(tmp_path, BatchSizeDoubling(when="noise_scale"))


# Larger batches of the loader


def test_reloaded_batches(tmp_path):
    data = Data(16)
    callback = BatchSizeDoubling(every_n_epochs=1, mode="reload")
    steps, running = fit(tmp_path, callback, data=data, max_epochs=3)
    assert steps.sizes == [4] * 16 + [8] * 8 + [16] * 4
    assert steps.validations == 3
    assert (data.batch_size, running.reload_dataloaders_every_n_epochs) == (4, 0)
    torch.testing.assert_close(steps.weights[-1], by_hand(steps.sizes, data))


def test_data_without_a_batch_size_cannot_be_reloaded(tmp_path):
    running = trainer(tmp_path, callbacks=[BatchSizeDoubling(mode="reload")])
    with pytest.raises(
        ValueError, match="`mode` to be 'accumulate', got 'reload' for data without"
    ):
        running.fit(Regression(sgd), Data().train_dataloader())


def reloading(**settings):
    return BatchSizeDoubling(every_n_epochs=1, mode="reload", **settings)


@pytest.mark.parametrize("limit", [{"max_epochs": 3}, {"max_epochs": -1, "max_steps": 28}])
def test_only_batch_sizes_that_were_used_are_reported(tmp_path, limit):
    callback = reloading()
    steps, running = fit(tmp_path, callback, data=Data(16), **limit)
    logged = running.callback_metrics["batch_size_doubling/batch_size"]
    assert callback.batch_size == logged == steps.sizes[-1] == 16


def test_a_finished_run_continues_with_the_next_batch_size(tmp_path):
    class Estimating(Validated):
        def configure_optimizers(self):
            assert self.trainer.estimated_stepping_batches  # loads the data early
            return super().configure_optimizers()

    fit(tmp_path, reloading(), SaveAt(16), data=Data(16), max_epochs=1)
    callback = reloading()
    running = trainer(tmp_path, callbacks=[callback])
    running.fit(Estimating(sgd), Data(16), ckpt_path=tmp_path / "middle.ckpt")
    assert (running.global_step, callback.batch_size) == (24, 8)


def test_a_batch_size_in_hparams_grows_but_is_saved_as_given(tmp_path):
    class Saved(Data):
        def __init__(self, batch_size=SIZE):
            super().__init__(16)
            self.save_hyperparameters()

        def train_dataloader(self):
            return DataLoader(self.samples, self.hparams.batch_size)

    steps, _ = fit(tmp_path, reloading(), SaveAt(20), data=Saved())
    assert steps.sizes == [4] * 16 + [8] * 8
    assert Saved.load_from_checkpoint(tmp_path / "middle.ckpt").hparams.batch_size == SIZE


def test_loaders_that_ignore_the_batch_size_are_rejected(tmp_path):
    class Fixed(Data):
        def train_dataloader(self):
            return DataLoader(self.samples, SIZE)

    callback, module = reloading(lr="scale", critical_batch_size=100.0), Regression(sgd)
    with pytest.raises(ValueError, match="batch size of 8 after the reload, got 4"):
        fit(tmp_path, callback, data=Fixed())
    assert (callback.batch_size, callback.state_dict()["lr_factor"]) == (SIZE, 1.0)
    module.batch_size = SIZE
    with pytest.raises(ValueError, match="a loader passed to `fit`"):
        trainer(tmp_path, callbacks=[reloading()]).fit(module, Data().train_dataloader())


@pytest.mark.parametrize(("mode", "expected"), [("reload", 3 + 1 + 1), ("accumulate", 3 * 3)])
def test_an_integer_validation_interval(tmp_path, mode, expected):
    callback = BatchSizeDoubling(every_n_epochs=1, mode=mode)
    steps, running = fit(tmp_path, callback, data=Data(16), max_epochs=3, val_check_interval=5)
    assert (steps.validations, running.val_check_interval) == (expected, 5)
    torch.testing.assert_close(steps.weights[-1], by_hand(steps.sizes, Data(16)))


def test_limited_epochs_shrink_only_when_the_data_runs_out(tmp_path):
    tail = TailAveraging(0.5)
    steps, _ = fit(tmp_path, reloading(), tail, data=Data(16), max_epochs=3, limit_train_batches=6)
    assert (len(steps.sizes), tail.num_averaged) == (6 + 6 + 4, 8)


# Everything else


@pytest.mark.parametrize(
    ("make", "when", "expected"),
    [
        (partial(OneCycleLR, max_lr=0.1, total_steps=32), "planned", "warning .* length to 24"),
        (partial(OneCycleLR, max_lr=0.1, total_steps=24), "planned", "ok"),
        (partial(LambdaLR, lr_lambda=lambda step: 1 - step / 32), "planned", "warning .* 24 steps"),
        (partial(OneCycleLR, max_lr=0.1, total_steps=32), "noise_scale", "warning .* `max_steps`"),
    ],
)
@pytest.mark.usefixtures("verbose")
def test_a_schedule_that_is_cut_short_is_named(tmp_path, caplog, make, when, expected):
    caplog.set_level("INFO", "lightning.pytorch.utilities.rank_zero")
    module = Validated(sgd, lambda optimizer: {"scheduler": make(optimizer), "interval": "step"})
    trainer(tmp_path, callbacks=[BatchSizeDoubling(16, when=when), Measured({})]).fit(
        module, Data(16)
    )
    (line,) = (line for line in caplog.text.splitlines() if "learning rate:" in line)
    assert re.match(expected, line.strip())


@pytest.mark.parametrize("step", [2, 4, 7, 9, 10])
@pytest.mark.parametrize("mode", ["accumulate", "reload"])
def test_resume_in_every_phase(tmp_path, mode, step):
    class Save(Callback):
        def on_train_batch_end(self, trainer, *_):
            if trainer.global_step == step and not (tmp_path / "middle.ckpt").exists():
                trainer.save_checkpoint(tmp_path / "middle.ckpt")

    def callback():
        return BatchSizeDoubling(3, mode=mode, lr="scale", critical_batch_size=10.0)

    whole, _ = fit(tmp_path, callback(), Save(), data=Data(8), max_epochs=4)
    resumed, _ = fit(
        tmp_path, callback(), data=Data(8), max_epochs=4, resume=tmp_path / "middle.ckpt"
    )
    assert torch.equal(resumed.weights[-1], whole.weights[-1])


class SaveAt(Callback):
    """Writes one checkpoint after a step."""

    def __init__(self, step):
        self.step = step

    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step == self.step:
            trainer.save_checkpoint(f"{trainer.default_root_dir}/middle.ckpt")


@pytest.mark.parametrize("drop_last", [False, True])
def test_the_number_of_steps_after_a_resume(tmp_path, drop_last):
    # 18 batches of 4 are 5 of 16, or 4 full ones: neither is a quarter of 18.
    class Dropping(Data):
        def train_dataloader(self):
            return ResumableDataLoader(self.samples, self.batch_size, drop_last=drop_last)

    def callback():
        return BatchSizeDoubling(every_n_epochs=1, mode="reload", max_batch_size=16)

    sizes = [4] * 18 + [8] * 9 + [16] * 4 + ([] if drop_last else [8])
    first, resumed = callback(), callback()
    steps, _ = fit(tmp_path, first, SaveAt(29), data=Dropping(), max_epochs=3)
    assert steps.sizes == sizes
    tail = TailAveraging(0.5)
    fit(tmp_path, tail, resumed, data=Dropping(), max_epochs=3, resume=tmp_path / "middle.ckpt")
    assert tail._first_step == len(sizes) // 2


@pytest.mark.parametrize("mode", ["accumulate", "reload"])
def test_the_number_of_steps_is_known_beforehand(tmp_path, mode):
    # So that half of the steps is half of those that are made.
    tail = TailAveraging(0.5)
    steps, _ = fit(tmp_path, tail, BatchSizeDoubling(5, mode=mode), max_epochs=4)
    num_steps = len(steps.sizes)
    assert num_steps < 4 * 18
    assert tail.num_averaged == num_steps - num_steps // 2


@pytest.mark.usefixtures("verbose")
def test_the_end_says_how_many_steps_were_saved(tmp_path, caplog):
    caplog.set_level("INFO", "lightning.pytorch.utilities.rank_zero")
    fit(tmp_path, BatchSizeDoubling(plan={0: 4, 2: 16}), max_epochs=1)
    said = [line for line in caplog.messages if line.startswith("BatchSizeDoubling")]
    start, end = said
    assert (
        "4 samples per step, then 16 from step 2, by accumulating batches; learning rate as"
        in start
    )
    assert end.endswith(
        ": 8 steps instead of 18 at the initial batch size; the final batch had 16 samples."
    )


def test_short_last_batches_of_reloaded_data_save_no_steps(tmp_path):
    # Epochs of 18 batches, then of 9, 5 and 3, the last of them short.
    callback = BatchSizeDoubling(every_n_epochs=1, mode="reload")
    steps, _ = fit(tmp_path, callback, max_epochs=4)
    assert (len(steps.sizes), callback._num_plain) == (18 + 9 + 5 + 3, 4 * 18)


@pytest.mark.parametrize(
    ("callbacks", "settings", "message"),
    [
        ([GradientAccumulationScheduler({0: 2})], {}, "got both GradientAccumulationScheduler and"),
        (
            [],
            {"strategy": ByzantineStrategy("median", workers="micro_batch")},
            "counts accumulated",
        ),
    ],
)
def test_others_that_accumulate_are_refused(tmp_path, callbacks, settings, message):
    with pytest.raises(ValueError, match=message):
        fit(tmp_path, BatchSizeDoubling(), *callbacks, **settings)


@pytest.mark.parametrize("fused", [False, True])
def test_steps_without_gradients_and_a_gradient_scaler(tmp_path, fused):
    # torch's scaler raises where a fused optimizer has seen no gradient.
    scaled = MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu"))
    callback = BatchSizeDoubling(plan={0: 16}, remainder="drop")
    settings = {"make": partial(torch.optim.SGD, lr=0.1, fused=fused), "max_epochs": 1}
    if fused:
        with pytest.raises(ValueError, match=r"got 'drop' with a fused SGD in float16\. Set rem"):
            fit(tmp_path, callback, plugins=[scaled], **settings)
    else:
        steps, _ = fit(tmp_path, callback, plugins=[scaled], **settings)
        assert torch.equal(steps.weights[4], steps.weights[3])


def test_two_of_them_are_named(tmp_path, caplog):
    caplog.set_level("INFO", "lightning.pytorch.utilities.rank_zero")
    fit(tmp_path, BatchSizeDoubling(5), BatchSizeDoubling(7), max_epochs=1)
    expected = "warning  batch size: BatchSizeDoubling and BatchSizeDoubling override each other"
    assert any(expected in text for text in caplog.messages)


def test_manual_optimization_is_refused(tmp_path):
    running = trainer(tmp_path, callbacks=[BatchSizeDoubling()])
    with pytest.raises(ValueError, match="automatic optimization, got manual optimization"):
        running.fit(TwoOptimizers(sgd), DataLoader(Data().samples, SIZE))


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"every_n_steps": 0}, "`every_n_steps` to be at least 1"),
        ({"every_n_steps": 5, "every_n_epochs": 1}, "unset when `every_n_steps` is set"),
        ({"plan": {5: 8}}, "`plan` to be batch sizes from step 0 on"),
        ({"plan": {0: 4, 3.5: 8}}, "`plan` to be"),
        ({"plan": {0: 8}, "when": "noise_scale"}, "`when` to be 'planned' with a plan"),
        ({"critical_batch_size": 0.5, "lr": "scale"}, "`critical_batch_size` to be at least 1"),
    ],
)
def test_bad_settings_are_refused_in_one_sentence(settings, message):
    with pytest.raises(ValueError, match=message):
        BatchSizeDoubling(**settings)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"plan": {0: 4, 5: 10}}, "`plan` to be multiples of 4, got 10"),
        ({"plan": {0: 4, 5: 400}}, "`plan` to be limited to 72 samples, got 400"),
        ({"max_batch_size": 2}, "`max_batch_size` to be at least 4, got 2"),
        ({"plan": {0: 8}, "mode": "reload"}, "`plan` to be one that begins with 4"),
    ],
)
def test_sizes_that_the_data_cannot_have_are_refused(tmp_path, settings, message):
    with pytest.raises(ValueError, match=message):
        fit(tmp_path, BatchSizeDoubling(**settings))


def test_a_setting_without_effect_is_named():
    with pytest.warns(NoEffectWarning, match="has no effect with lr='keep'"):
        BatchSizeDoubling(critical_batch_size=10.0)
    with pytest.warns(NoEffectWarning, match="`every_n_steps` has no effect when `plan` is set"):
        BatchSizeDoubling(5, plan={0: 4})
