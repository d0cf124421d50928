"""``WarmupCosineLR`` against torch's ``SequentialLR``, alone and with plug-ins that change the rate of a step."""

from __future__ import annotations

import copy
import math

import pytest
import torch
from support.schedules import advance, sgd
from support.training import NUM_BATCHES, Regression, batches, trainer
from torch.optim.lr_scheduler import CosineAnnealingLR, LinearLR, SequentialLR

from lightning_sgd import (
    BatchSizeDoubling,
    NoEffectWarning,
    OutsideIntendedUseWarning,
    TrajectoryRegularization,
    WarmupCosineLR,
    WeightRescaling,
)
from lightning_sgd.optimizers.overrides import override, restore


def in_torch(lr, warmup_steps, total_steps, final_fraction):
    """The rates of one group, since ``eta_min`` is the same for all."""
    optimizer = sgd(lr)
    warm_up = LinearLR(optimizer, 1 / (warmup_steps + 1), total_iters=warmup_steps)
    cosine = CosineAnnealingLR(optimizer, total_steps - warmup_steps, final_fraction * lr)
    both = SequentialLR(optimizer, [warm_up, cosine], [warmup_steps])
    return [rate for (rate,) in advance(both, total_steps)]


@pytest.mark.parametrize("final_fraction", [0.0, 0.1, 1.0])
@pytest.mark.parametrize(("given", "warmup_steps"), [(1, 1), (7, 7), (7.0, 7), (0.1, 5), (49, 49)])
def test_each_group_follows_torchs_sequence(given, warmup_steps, final_fraction):
    lrs = 0.3, 0.002
    schedule = WarmupCosineLR(sgd(*lrs), given, 50, final_fraction=final_fraction)
    seen = advance(schedule, 50)
    for index, lr in enumerate(lrs):
        expected = in_torch(lr, warmup_steps, 50, final_fraction)
        assert [rates[index] for rates in seen] == pytest.approx(expected, rel=1e-9, abs=1e-15)


def test_without_a_warm_up_it_is_a_cosine():
    expected = advance(CosineAnnealingLR(sgd(0.1), 20), 20)
    seen = advance(WarmupCosineLR(sgd(0.1), 0, 20), 20)
    torch.testing.assert_close(torch.tensor(seen), torch.tensor(expected))


def test_the_final_rate_stays():
    seen = advance(WarmupCosineLR(sgd(1.0), 2, 5, final_fraction=0.25), 12)
    assert seen[5:] == [[0.25]] * 8


def test_the_first_step_at_a_rate_of_zero_warns():
    schedule = WarmupCosineLR(sgd(1.0), 2, 5)
    advance(schedule, 5)
    with pytest.warns(NoEffectWarning, match="has ended after 5 steps"):
        advance(schedule, 1)
    advance(schedule, 3)


@pytest.mark.parametrize("is_tensor", [False, True])
@pytest.mark.parametrize("is_optimizer_first", [True, False])
def test_a_resumed_schedule_is_stretched_but_not_shortened(is_optimizer_first, is_tensor):
    def resumed(total_steps):
        optimizer = sgd(torch.tensor(0.1, dtype=torch.float64) if is_tensor else 0.1)
        schedule = WarmupCosineLR(optimizer, 2, total_steps)
        for each in (optimizer, schedule) if is_optimizer_first else (schedule, optimizer):
            each.load_state_dict(copy.deepcopy(states[each is schedule]))
        return schedule

    first = WarmupCosineLR(sgd(torch.tensor(0.1, dtype=torch.float64) if is_tensor else 0.1), 2, 10)
    advance(first, 10)
    states = first.optimizer.state_dict(), first.state_dict()
    assert resumed(5).total_steps == 10
    seen = [rate for (rate,) in advance(resumed(20), 10)]
    expected = in_torch(0.1, 2, 20, 0.0)[10:]
    if not is_optimizer_first:  # whose state has the last word on the next step
        expected[0] = 0.0
    assert seen == pytest.approx(expected, abs=1e-15)


@pytest.mark.parametrize(
    ("settings", "name"),
    [
        ({"warmup_steps": -1}, "warmup_steps"),
        ({"warmup_steps": 1.5}, "warmup_steps"),
        ({"warmup_steps": 11}, "warmup_steps"),
        ({"warmup_steps": math.nan}, "warmup_steps"),
        ({"total_steps": None}, "total_steps"),
        ({"total_steps": -1}, "total_steps"),
        ({"total_steps": math.inf}, "total_steps"),
        ({"final_fraction": 1.1}, "final_fraction"),
        ({"final_fraction": math.nan}, "final_fraction"),
    ],
)
def test_impossible_settings_are_named(settings, name):
    with pytest.raises(ValueError, match=f"Expected `{name}` to be "):
        WarmupCosineLR(sgd(0.1), **{"warmup_steps": 2, "total_steps": 10} | settings)


@pytest.mark.filterwarnings("ignore:.*will step itself")
def test_a_factor_around_the_step_does_not_stay_in_a_schedule_that_steps_itself():
    """The averaging strategies compensate the learning rate in this way."""
    optimizer = sgd(0.1)
    schedule = WarmupCosineLR(optimizer, 3, 10)
    seen = []

    def closure():
        seen.append(optimizer.param_groups[0]["lr"])
        override(optimizer, [{"lr": 2 * seen[-1]}])

    for _ in range(10):
        optimizer.step(closure)
        restore(optimizer, keeps_writes=True)
    assert schedule.last_epoch == 10
    assert seen == pytest.approx(in_torch(0.1, 3, 10, 0.0)[:10])


class Scheduled(Regression):
    def __init__(self, interval):
        super().__init__(torch.optim.SGD)
        self.interval = interval
        self.net.insert(1, torch.nn.LayerNorm(self.net[0].out_features))

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.1, weight_decay=0.01)
        schedule = WarmupCosineLR(optimizer, 3, 2 * NUM_BATCHES)
        return [optimizer], [{"scheduler": schedule, "interval": self.interval}]


@pytest.mark.filterwarnings("ignore::lightning_sgd.NoEffectWarning")
@pytest.mark.parametrize(
    "make",
    [
        lambda: BatchSizeDoubling(every_n_steps=4, lr="scale", critical_batch_size=100.0),
        lambda: TrajectoryRegularization(inner_steps=3),
        WeightRescaling,
    ],
    ids=["BatchSizeDoubling", "TrajectoryRegularization", "WeightRescaling"],
)
def test_it_steps_itself_rightly_beside_callbacks_that_change_the_groups(make, tmp_path):
    def train(interval):
        module = Scheduled(interval)
        trainer(tmp_path, callbacks=[make()]).fit(module, batches())
        return module.state_dict(), module.lr_schedulers().get_last_lr()

    expected = train("step")
    with pytest.warns(OutsideIntendedUseWarning, match="will step itself"):
        seen = train("epoch")
    torch.testing.assert_close(seen, expected, rtol=0, atol=0)
