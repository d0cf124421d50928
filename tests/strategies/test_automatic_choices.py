"""What the averaging strategies choose for arguments that are ``auto``, and what they say about it.

``test_frozen_default_runs.py`` resumes the checkpoints of 0.7.0 on real ranks.
"""

import re
from functools import partial

import pytest
import torch
from lightning.pytorch import Trainer
from torch import optim
from torch.optim.optimizer import register_optimizer_step_pre_hook

from lightning_sgd import (
    ElasticLocalSGDStrategy,
    LocalSGDStrategy,
    MaSS,
    NovoGrad,
    OverlapLocalSGDStrategy,
)
from lightning_sgd._run.finding import full_text
from lightning_sgd._run.message import advice_lines
from lightning_sgd.strategies._averaging.compensation import Compensation
from lightning_sgd.strategies._averaging.scaled_step import ScaledStep
from lightning_sgd.strategies._checkpoints.contents import KEY, with_ranks


def chosen(strategy, num_ranks=4, checkpoint=None):
    """Return the strategy as it is when ``fit`` starts on that many ranks."""
    strategy = strategy() if callable(strategy) else strategy
    built = Trainer(strategy=strategy, accelerator="cpu", devices=num_ranks, logger=False).strategy
    built.choose(checkpoint)
    return built


def checkpoint_of(strategy):
    part = {KEY: {"own": dict.fromkeys(strategy.own_keys)}}
    count = strategy.world_size
    return with_ranks({}, [part] * count, count, strategy.shared_state())


@pytest.fixture
def released(root):
    """Read a checkpoint that 0.7.0 has written at the defaults of a name, on four ranks."""
    folder = root / "tests" / "checkpoints" / "efd5bfb9"
    return lambda name: torch.load(folder / f"{name}-defaults" / "middle.ckpt", weights_only=True)


@pytest.mark.parametrize(
    ("num_ranks", "settings", "period"),
    [
        (2, {}, 4),
        (4, {}, 4),
        (8, {}, 2),
        (16, {}, 2),
        (64, {}, 1),
        (64, {"ranks_per_replica": 8}, 2),
        (64, {"outer_optimizer": "nesterov"}, 8),
        (8, {"fragments": 6}, 6),
        (64, {"period": 8}, 8),
    ],
)
def test_the_period_follows_the_replicas(num_ranks, settings, period):
    strategy = chosen(partial(LocalSGDStrategy, **settings), num_ranks)
    assert strategy.schedule.table == {0: period}


@pytest.mark.parametrize(("before", "after", "period"), [(4, 8, 4), (4, 16, 2), (16, 4, 2)])
def test_a_saved_period_stays_unless_it_is_too_long_for_more_replicas(before, after, period):
    checkpoint = checkpoint_of(chosen("local_sgd", before))
    assert chosen("local_sgd", after, checkpoint).period == period


@pytest.mark.parametrize(
    ("settings", "rule"),
    [
        ({}, "delayed_average"),
        ({"outer_optimizer": "average"}, "average"),
        ({"pullback": 0.6}, "average"),
        ({"anchor_momentum": 0.0}, "average"),
        ({"scale_velocity_with_lr": False}, "average"),
    ],
)
def test_any_argument_of_the_anchor_selects_it(settings, rule):
    strategy = chosen(partial(OverlapLocalSGDStrategy, **settings))
    assert (strategy.outer_optimizer, strategy.state_policy) == (rule, "match")
    assert strategy._is_measured()


@pytest.mark.parametrize("name", ["local_sgd", "gossip_pga", "overlap_local_sgd"])
@pytest.mark.stored
def test_a_checkpoint_of_0_7_0_keeps_its_defaults_through_later_checkpoints(name, released):
    first = chosen(name, 4, released(name))
    for strategy in first, chosen(name, 4, checkpoint_of(first)):
        assert (strategy.lr_compensation, strategy.state_policy) == (False, "keep")
        assert strategy.drift_correction is False
        assert strategy.period == {"local_sgd": 8, "gossip_pga": 6, "overlap_local_sgd": 2}[name]
        assert getattr(strategy, "outer_optimizer", "average") == "average"
    first.choose(None)  # a further `fit`
    assert (first.lr_compensation, first.state_policy) == (True, "match")
    assert first.drift_correction == "auto"


@pytest.mark.parametrize("name", ["local_sgd", "gossip_pga"])
@pytest.mark.stored
def test_an_earlier_checkpoint_with_corrections_continues_with_them(name, root):
    path = root / "tests" / "checkpoints" / "d914324b" / f"{name}-drift" / "middle.ckpt"
    assert chosen(name, 2, torch.load(path, weights_only=True)).drift_correction is True


@pytest.mark.stored
def test_arguments_take_precedence_over_a_checkpoint(released):
    given = partial(LocalSGDStrategy, 3, optimizer_state="match", lr_compensation=True)
    strategy = chosen(given, 4, released("local_sgd"))
    assert (strategy.period, strategy.state_policy, strategy.lr_compensation) == (3, "match", True)


@pytest.mark.stored
def test_the_anchor_of_0_7_0_gets_no_measured_factor(released):
    make = partial(OverlapLocalSGDStrategy, lr_compensation=True)
    first = chosen(make, 4, released("overlap_local_sgd"))
    saved_config = chosen(partial(make, 2, 0.6, 0.7, outer_optimizer="average"))
    for strategy in first, chosen(make, 4, checkpoint_of(first)), saved_config:
        assert strategy.compensates()
        assert (strategy._is_measured(), strategy.state_policy) == (False, "keep")


def test_the_anchor_with_all_of_the_papers_arguments_gets_the_defaults():
    strategy = chosen(partial(OverlapLocalSGDStrategy, 2, 0.6, 0.7, outer_optimizer="average"))
    assert strategy.compensates()
    assert (strategy._is_measured(), strategy.state_policy) == (True, "match")


@pytest.mark.parametrize("other", [None, "byzantine", "gossip_pga"])
@pytest.mark.stored
def test_a_checkpoint_of_another_strategy_decides_nothing(other, released):
    checkpoint = {"state_dict": {}} if other is None else released(other)
    strategy = chosen("local_sgd", 4, checkpoint)
    assert (strategy.period, strategy.state_policy, strategy.lr_compensation) == (4, "match", True)
    assert chosen(ElasticLocalSGDStrategy, 1, checkpoint).lr_compensation


@pytest.mark.stored
def test_an_elastic_checkpoint_without_the_compensation_continues_without_it(root):
    path = root / "tests" / "checkpoints" / "ElasticLocalSGDStrategy" / "middle.ckpt"
    checkpoint = torch.load(path, weights_only=True)
    assert not chosen(ElasticLocalSGDStrategy, 2, checkpoint).lr_compensation


@pytest.mark.parametrize("value", ["no", 1, None])
def test_other_values_are_rejected(value):
    with pytest.raises(ValueError, match="`lr_compensation` to be True, False or 'auto'"):
        LocalSGDStrategy(lr_compensation=value)


def with_optimizer(strategy, make, **settings):
    built = chosen(strategy, **settings)
    built._compensation = Compensation(built._rounds, is_on=built._is_measured)
    optimizer = make([torch.nn.Parameter(torch.ones(3, 5))])
    built._compensation.steps = {0: ScaledStep(optimizer, warns=False)}
    return built


class Lion(optim.Optimizer):
    """Is neither torch's nor ours."""

    def __init__(self, params):
        super().__init__(params, {"lr": 0.1})

    @torch.no_grad()
    def step(self, closure=None):
        closure()
        for group in self.param_groups:
            for param in group["params"]:
                param.sub_(param.grad.sign(), alpha=group["lr"])


@pytest.mark.parametrize(
    ("make", "is_compensated"),
    [(optim.Adam, True), (optim.Muon, True), (NovoGrad, True), (Lion, True), (MaSS, False)],
)
def test_what_normalizes_its_steps_is_compensated_without_advice(make, is_compensated):
    strategy = with_optimizer("gossip_pga", make)
    with register_optimizer_step_pre_hook(lambda *_: pytest.fail("a global hook has run")):
        assert strategy.compensates() == is_compensated
    assert strategy._opening_advice() == []


@pytest.mark.parametrize(
    ("strategy", "make", "reason"),
    [
        ("one_shot_averaging", optim.Adam, "end of a period. Set a `period`"),
        ("gossip", optim.Adam, "end of a period. Set a `period`"),
        (partial(LocalSGDStrategy, outer_optimizer="nesterov"), optim.Adam, "the outer optimizer"),
        ("local_sgd", optim.SparseAdam, "a small copy of it raised.*higher learning rate"),
    ],
)
def test_the_start_message_says_why_it_stays_off(strategy, make, reason):
    built = with_optimizer(strategy, make)
    assert not built.compensates()
    (finding,) = built._opening_advice()
    assert (finding.severity, finding.code) == ("info", "shortened_steps")
    assert re.search(reason, " ".join(" ".join(advice_lines(finding)).split()))
    assert with_optimizer(strategy, optim.SGD)._opening_advice() == []
    assert with_optimizer(strategy, make, num_ranks=1)._opening_advice() == []


@pytest.mark.stored
def test_an_uncompensated_checkpoint_is_told_how_to_turn_it_on(released):
    strategy = with_optimizer("local_sgd", optim.Adam, checkpoint=released("local_sgd"))
    assert "trained without it. Pass `lr_compensation=True`" in full_text(
        strategy._opening_advice()
    )


def test_false_takes_no_trial_steps_and_gives_no_advice():
    class Failing(optim.SGD):
        def step(self, closure=None):
            pytest.fail("the optimizer was probed")

    strategy = with_optimizer(partial(LocalSGDStrategy, lr_compensation=False), Failing)
    assert (strategy.compensates(), strategy._opening_advice()) == (False, [])
