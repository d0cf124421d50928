"""Each strategy with each optimizer, with each monitor, and with all of them at once."""

from __future__ import annotations

import warnings
from fnmatch import fnmatchcase
from functools import partial

import pytest
import torch
from support.callback_training import Classifier, digits
from support.once import once
from support.settings import SETTINGS
from support.strategy_training import FORK, Run
from support.training import Regression, batches, by_hand, trainer

import lightning_sgd
from lightning_sgd.catalogue import plugins

pytestmark = [
    pytest.mark.ranks,
    # An optimizer that normalises what signs have normalised before is no good choice, but it does what it says.
    pytest.mark.filterwarnings("ignore::lightning_sgd.OutsideIntendedUseWarning"),
]

MONITORS = [plugin for plugin in plugins("callback") if plugin.name.endswith("Monitor")]
REFUSED = {("ShardedStepStrategy", "GradientErrorMonitor")}  # by `test_sharded_step.py`


def pairs(others, table="strategy"):
    """Each strategy with each of some plug-ins, as arguments of a test."""
    others = list(others)
    return pytest.mark.parametrize(
        ("strategy", "plugin"),
        [
            pytest.param(
                strategy,
                other,
                id=f"{strategy.name}-{other.name}",
                marks=pytest.mark.compatible(f"{table}: `{strategy.name}`"),
            )
            for strategy in plugins("strategy")
            for other in others
            if (strategy.name, other.name) not in REFUSED
        ],
    )


TOGETHER = {
    "precision": "bf16-mixed",
    "accumulate_grad_batches": 2,
    "gradient_clip_val": 0.05,
    "gradient_clip_algorithm": "value",
}
"""Settings of a Trainer that all change the gradients."""


INDEPENDENT = {
    "StochasticSignStrategy": {"compressor": "sign"},
    "OverlapLocalSGDStrategy": {"pullback": 1e-9},  # the mean is that of one round ago
}
"""By name, settings with which ranks that see the same do not influence each other."""


def build(plugin, **settings):
    return partial(getattr(lightning_sgd, plugin.name), **{**SETTINGS[plugin.name], **settings})


def signs(params):
    """What a vote of equal ranks leaves of the gradients."""
    for param in params:
        param.grad.sign_()


@pytest.mark.matrix
@pairs(plugins("optimizer"))
@pytest.mark.parametrize("settings", [{}, TOGETHER], ids=["plain", "together"])
def test_ranks_with_equal_batches_train_as_one_process(strategy, plugin, settings, tmp_path):
    make = build(plugin)
    run = Run(
        tmp_path,
        build(strategy, **FORK, **INDEPENDENT.get(strategy.name, {}))(),
        Regression(make),
        # Two ranks of Hogwild! take twice the steps, each with a state of its own.
        ranks=1 if strategy.name == "HogwildStrategy" else 2,
        data=batches(),
        use_distributed_sampler=False,
        **settings,
    )

    def change(params):
        params = list(params)
        if settings:
            torch.nn.utils.clip_grad_value_(params, settings["gradient_clip_val"])
        if strategy.name == "StochasticSignStrategy":
            signs(params)

    autocast = partial(torch.autocast, "cpu", torch.bfloat16, enabled=bool(settings))
    accumulate = settings.get("accumulate_grad_batches", 1)
    params = by_hand(make, accumulate=accumulate, clip=change, autocast=autocast)
    expected = torch.cat([param.detach().reshape(-1) for param in params])
    for record in run.ranks:
        torch.testing.assert_close(record["final"], expected, rtol=1e-4, atol=1e-6)


class Compiled(Classifier):
    """Has a compiled layer, and any optimizer."""

    def __init__(self, make):
        super().__init__(compiled=True)
        self.make = make

    def configure_optimizers(self):
        return self.make(self.parameters())


def watch(folder, strategy, make_module, **settings):
    """The weights of a training with and without all monitors, and what they logged."""
    found = {}
    allowed = [monitor for monitor in MONITORS if (strategy.name, monitor.name) not in REFUSED]
    for name, monitors in {"plain": [], "watched": allowed}.items():
        run = Run(
            folder / name,
            build(strategy, **FORK)(),
            make_module(),
            data=digits(2),
            callbacks=[build(monitor)() for monitor in monitors],
            limit_val_batches=1,
            **TOGETHER,
            **settings,
        )
        found[name] = [record["trace"] for record in run.ranks]
        found["keys"] = sorted({key for values in run.ranks[0]["metrics"] for key in values})
    return found


def has_logged(monitor, found):
    patterns = monitor.metric_keys
    return not patterns or any(fnmatchcase(key, one) for key in found["keys"] for one in patterns)


@pairs(MONITORS)
@pytest.mark.full_matrix  # the next test has every strategy with all monitors
def test_monitors_log_and_leave_training_as_it_is(strategy, plugin, tmp_path, tmp_path_factory):
    compute = partial(watch, tmp_path, strategy, Classifier)
    found = once(tmp_path_factory, f"monitors-{strategy.name}", compute)
    torch.testing.assert_close(found["watched"], found["plain"], rtol=0, atol=0)
    assert has_logged(plugin, found)


@pytest.fixture(scope="module")
def _imported(tmp_path_factory):
    """Train once in this process, or every forked rank would import the compiler and what monitors need."""
    monitors = [build(monitor)() for monitor in MONITORS]
    alone = trainer(tmp_path_factory.mktemp("imported"), callbacks=monitors, max_steps=2)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", lightning_sgd.NoEffectWarning)
        alone.fit(Classifier(compiled=True), digits())
    torch.compiler.reset()


@pytest.mark.usefixtures("_imported")
@pytest.mark.matrix
@pairs(plugins("optimizer"), "all monitors and settings")
def test_all_monitors_leave_every_pair_as_it_is(strategy, plugin, tmp_path):
    found = watch(tmp_path, strategy, partial(Compiled, build(plugin)), max_epochs=1)
    torch.testing.assert_close(found["watched"], found["plain"], rtol=0, atol=0)
    assert not torch.equal(found["plain"][0][0], found["plain"][0][-1])
    silent = {(strategy.name, one.name) for one in MONITORS if not has_logged(one, found)}
    assert silent <= REFUSED
