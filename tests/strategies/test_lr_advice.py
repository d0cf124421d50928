"""The advice with which an averaging strategy starts if it shortens the optimizer's steps and does not compensate."""

import re
from functools import partial

import pytest
import torch
from lightning.pytorch import Trainer
from torch import optim
from torch.optim.optimizer import register_optimizer_step_pre_hook

from lightning_sgd import (
    ElasticLocalSGDStrategy,
    GossipPGAStrategy,
    LocalSGDStrategy,
    MaSS,
    NovoGrad,
    OverlapLocalSGDStrategy,
)
from lightning_sgd._run._message import advice_lines
from lightning_sgd._run.finding import capitalized, full_text

DELAYED = partial(OverlapLocalSGDStrategy, outer_optimizer="delayed_average")
SHORTENED = "so a learning rate tuned for DDP acts as a smaller one"


def advice(*args, **kwargs):
    return capitalized(full_text(findings(*args, **kwargs)))


def findings(strategy, *makers, devices=2):
    strategy = strategy() if callable(strategy) else strategy
    built = Trainer(strategy=strategy, accelerator="cpu", devices=devices, logger=False).strategy
    built.optimizers = [make([torch.nn.Parameter(torch.ones(3, 5))]) for make in makers]
    return built._opening_advice()


@pytest.mark.parametrize(
    ("strategy", "name"),
    [
        ("local_sgd", "local_sgd_int2"),
        ("one_shot_averaging", "local_sgd_int2"),
        ("gossip_pga", "gossip_pga_compensated"),
        ("gossip_aga", "gossip_pga_compensated"),
        ("gossip", "gossip_pga_compensated"),
        ("overlap_local_sgd", "overlap_local_sgd_int2"),
        (partial(OverlapLocalSGDStrategy, lr_compensation=True), "overlap_local_sgd_int2"),
        (DELAYED, "overlap_local_sgd_int2"),
    ],
)
def test_adam_gets_a_name_that_cures_it_and_sgd_gets_nothing(strategy, name):
    said = advice(strategy, optim.Adam)
    assert f"steps of Adam, {SHORTENED}" in said
    assert re.findall(r"`(\w+_\w+_\w+)`", said) == [name]
    assert advice(name, optim.Adam) == ""
    assert advice(strategy, partial(optim.SGD, momentum=0.9)) == ""
    assert advice(strategy, optim.Adam, devices=1) == ""


@pytest.mark.parametrize(
    "strategy",
    [
        partial(LocalSGDStrategy, outer_optimizer="nesterov"),
        partial(LocalSGDStrategy, outer_optimizer=partial(optim.SGD, lr=2.0)),
        partial(OverlapLocalSGDStrategy, outer_optimizer="adam"),
        partial(GossipPGAStrategy, ranks_per_replica=2),
    ],
)
def test_longer_outer_steps_and_a_single_replica_get_nothing(strategy):
    assert advice(strategy, optim.Adam) == ""


def test_an_outer_optimizer_that_only_averages_is_no_cure():
    strategy = partial(LocalSGDStrategy, outer_optimizer=partial(optim.SGD, lr=1.0))
    assert "replace `outer_optimizer` by `lr_compensation=True`" in advice(strategy, optim.Adam)


@pytest.mark.parametrize("is_on", [False, True])
def test_elastic_replicas_are_told_to_agree(monkeypatch, is_on):
    monkeypatch.setattr(ElasticLocalSGDStrategy, "num_replicas", 3)
    said = advice(partial(ElasticLocalSGDStrategy, lr_compensation=is_on), optim.Adam, devices=1)
    assert said.endswith("`lr_compensation=True` on all replicas.") != is_on


class Renamed(optim.AdamW):
    def add_param_group(self, group):
        assert group["params"][0].shape == (3, 5), "the user's code has run for the probe"
        super().add_param_group(group)


class RenamedSGD(optim.SGD):
    pass


def with_a_later_group(params):
    """With this large an ``eps``, the steps of the first group are proportional to their gradients."""
    first = {"params": [torch.nn.Parameter(torch.ones(2))], "eps": 1.0}
    return optim.Adam([first, {"params": params}])


class Foreign(optim.Optimizer):
    def __init__(self, params):
        super().__init__(params, {"lr": 0.1})

    def step(self, closure=None):
        pytest.fail("the user's code has run for the probe")


class Delegating:
    """Is no ``Optimizer``, and its class has no ``step``."""

    def __init__(self, params):
        self.inner = optim.Adam(params)

    def __getattr__(self, name):
        return getattr(self.inner, name)


class ForeignSGD(optim.SGD):
    step = Foreign.step


@pytest.mark.parametrize(
    ("makers", "expected"),
    [
        ([MaSS, RenamedSGD, partial(optim.Adam, eps=1.0)], "^$"),
        ([optim.SGD, NovoGrad], f"steps of NovoGrad, {SHORTENED}"),
        ([with_a_later_group], f"steps of Adam, {SHORTENED}"),
        ([optim.Muon], f"steps of Muon, {SHORTENED}"),
        ([Foreign, Renamed], f"steps of Renamed, {SHORTENED}"),
        ([Foreign], "If Foreign normalizes its steps.*pass `lr_compensation=True`"),
        ([ForeignSGD], "If ForeignSGD normalizes its steps"),
        ([Delegating], f"steps of Delegating, {SHORTENED}"),
        ([optim.SparseAdam], "If SparseAdam normalizes its steps.*raise it"),
    ],
)
def test_optimizers_are_judged_without_running_the_users_code(makers, expected):
    hook = register_optimizer_step_pre_hook(lambda *_: pytest.fail("a global hook has run"))
    with hook:
        assert re.search(expected, advice("gossip_pga", *makers))


def test_the_advice_is_printed_whole_below_the_start_message():
    said = advice("overlap_local_sgd", optim.Adam)
    (finding,) = findings("overlap_local_sgd", optim.Adam)
    assert (finding.severity, finding.code) == ("info", "shortened_steps")
    lines = advice_lines(finding)
    assert " ".join(lines).split() == said.split()
    assert all(line.startswith("  ") and len(line) <= 118 for line in lines)
