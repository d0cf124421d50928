"""Every schedule follows the run, whether ``max_epochs``, ``max_steps`` or both end it."""

from __future__ import annotations

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import GradientAccumulationScheduler, ModelCheckpoint
from support.priority_training import Linear, fit, quiet
from support.training import Regression, batches, loss_of, trainer

from lightning_sgd import (
    AdversarialTraining,
    BatchSizeDoubling,
    LpAttack,
    NoEffectWarning,
    TailAveraging,
)
from lightning_sgd._run.length import num_training_epochs, num_training_steps, run_progress


def sgd(params):
    return torch.optim.SGD(params, lr=0.1)


def limits(epochs, steps):
    """Four ways to ask for the same run."""
    pairs = (epochs, -1), (None, steps), (10**9, steps), (epochs, 10**9)
    return [{"max_epochs": epochs, "max_steps": steps} for epochs, steps in pairs]


class Values(Callback):
    """Evaluates a function of the trainer in the first batch of each step."""

    def __init__(self, function):
        self.function, self.by_step = function, {}

    def on_train_batch_start(self, trainer, *_):
        self.by_step.setdefault(trainer.global_step, self.function(trainer))


@pytest.mark.parametrize(
    ("others", "accumulate", "lengths"),
    [
        (list, 1, [7, 7, 7]),
        (list, 2, [4, 4, 4]),
        (lambda: [BatchSizeDoubling(every_n_epochs=1)], 1, [7, 4, 2]),
        (lambda: [GradientAccumulationScheduler({1: 3})], 1, [7, 3, 3]),
    ],
)
def test_schedules_are_the_same_under_every_limit(tmp_path, others, accumulate, lengths):
    def read(run):
        pressure = run.callbacks[0].run.sampler.table.pressure
        return num_training_epochs(run), num_training_steps(run), run_progress(run), pressure

    total = sum(lengths)
    pressures = [100 / 10**epoch for epoch, length in enumerate(lengths) for _ in range(length)]
    expected = [pytest.approx((3, total, step / total, pressures[step])) for step in range(total)]
    for limit in limits(3, total):
        values, tail = Values(read), TailAveraging(0.5)
        sampling = quiet(order="rank", pressure=100.0, pressure_end=1.0)
        fit(
            tmp_path,
            sampling,
            callbacks=[*others(), tail, values],
            accumulate_grad_batches=accumulate,
            **limit,
        )
        assert list(values.by_step.values()) == expected
        assert tail.num_averaged == total - total // 2


class Attacked(Linear):
    def forward(self, x):
        return self.layer(x)


def adversarial(**settings):
    attack = LpAttack("linf", 0.1, steps=2, bounds=None)
    return AdversarialTraining(attack, input_key=1, target_key=2, save_figure=False, **settings)


@pytest.mark.parametrize("limit", limits(2, 14))
def test_the_adversarial_radius(tmp_path, limit):
    callback = adversarial(warmup=0.5)
    values = Values(callback.schedule.factor)
    fit(tmp_path, callback, Attacked(), callbacks=[values], watch=False, **limit)
    assert values.by_step == pytest.approx({step: min(step / 7, 1) for step in range(14)})


@pytest.mark.parametrize("limit", limits(2, 28))
def test_replayed_batches(tmp_path, limit):
    callback, tail = adversarial(objective="free", warmup=0.0), TailAveraging(0.5)
    fit(tmp_path, callback, Attacked(), callbacks=[tail], watch=False, **limit)
    assert tail.num_averaged == 7  # once for each batch of the second epoch


@pytest.mark.parametrize("limit", limits(4, 12))
def test_manual_accumulation(tmp_path, limit):
    class EveryOther(Regression):
        automatic_optimization = False

        def training_step(self, batch, batch_idx):
            self.manual_backward(loss_of(self.net, batch))
            if batch_idx % 2:
                self.optimizers().step()
                self.zero_grad()

    values, tail = (
        Values(lambda run: (run_progress(run), num_training_epochs(run))),
        TailAveraging(0.5),
    )
    trainer(tmp_path, callbacks=[values, tail], limit_train_batches=6, **limit).fit(
        EveryOther(sgd), batches()
    )
    assert (values.by_step[6], tail.num_averaged) == ((0.5, 4), 6)


@pytest.mark.filterwarnings("ignore:Be aware that when using `ckpt_path`")
@pytest.mark.parametrize("step", [3, 7])
def test_progress_after_a_resume(tmp_path, step):
    save = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=step, save_top_k=-1)
    fit(tmp_path, quiet(), callbacks=[save], enable_checkpointing=True, max_epochs=2)
    for limit in limits(2, 14):
        values = Values(run_progress)
        fit(
            tmp_path, quiet(), callbacks=[values], ckpt_path=tmp_path / f"step={step}.ckpt", **limit
        )
        assert values.by_step == {each: each / 14 for each in range(step, 14)}


def test_schedules_that_cannot_take_effect_warn(tmp_path):
    with pytest.warns(NoEffectWarning, match="epochs are warm-up"):
        fit(tmp_path, quiet(), max_epochs=None, max_steps=7)
    with pytest.warns(NoEffectWarning, match="`beta_end` is never reached"):
        fit(
            tmp_path,
            quiet(beta_end=1.0),
            max_epochs=-1,
            callbacks=[Values(lambda run: setattr(run, "should_stop", True))],
        )


@pytest.mark.parametrize("limit", limits(2, 14))
@pytest.mark.usefixtures("verbose")
def test_epoch_schedulers_are_compared_with_the_real_length(tmp_path, caplog, limit):
    caplog.set_level("INFO", "lightning.pytorch.utilities.rank_zero")
    module = Regression(sgd, lambda each: torch.optim.lr_scheduler.CosineAnnealingLR(each, 6))
    trainer(tmp_path, callbacks=[TailAveraging()], **limit).fit(module, batches())
    assert "ends before its 6 steps; set its length to 2" in caplog.text
