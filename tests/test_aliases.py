"""Programs that use the import paths, hooks and metric keys of earlier releases."""

from __future__ import annotations

import io
import pickle
import sys
from pkgutil import resolve_name
from unittest import mock

import pytest
import torch
from lightning.pytorch.callbacks import WeightAveraging
from lightning.pytorch.loggers import CSVLogger
from rich.console import Console
from support.strategy_training import FORK, Run, flat, loader, sgd
from support.training import Regression, trainer

import lightning_sgd
from lightning_sgd import ByzantineStrategy, CommunicationMonitor, LocalSGDStrategy, RankMonitor
from lightning_sgd._compat.aliases import MEMBERS
from lightning_sgd._compat.restore import MemberAlias, alias_members, alias_module
from lightning_sgd.report.run_report import report


def fit(folder, **settings):
    run = trainer(folder, logger=CSVLogger(folder, "", ""), log_every_n_steps=1, **settings)
    run.fit(Regression(sgd), loader(1))
    return run


# Import paths.


def test_an_old_path_gives_the_same_objects():
    import lightning_sgd.functional.topologies as old

    from lightning_sgd.functional import topologies

    assert old is topologies
    assert old.Ring is lightning_sgd.Ring
    assert pickle.loads(b"clightning_sgd.functional.topologies\nRing\n.") is lightning_sgd.Ring
    with pytest.raises(ModuleNotFoundError):
        resolve_name("lightning_sgd.functional.topology:Ring")


def test_a_path_that_was_a_module_and_is_a_function_serves_as_both():
    from lightning_sgd.functional.critical_batch_size import constants_of_moments

    from lightning_sgd.functional import critical_batch_size

    assert lightning_sgd.functional.critical_batch_size is lightning_sgd.critical_batch_size
    assert critical_batch_size.constants_of_moments is constants_of_moments


def test_a_path_that_was_a_function_and_is_a_module_serves_as_both():
    from lightning_sgd.functional.spectra import singular_values

    matrices = [torch.tensor([[3.0, 0.0], [0.0, 4.0]])]
    for function in (singular_values, singular_values.singular_values):
        assert function(matrices)[0].tolist() == pytest.approx([4.0, 3.0])


def test_a_whole_package_can_move():
    with mock.patch.dict(sys.modules), mock.patch.dict(vars(lightning_sgd)):
        alias_module("lightning_sgd.optim", lightning_sgd.optimizers)
        alias_module("lightning_sgd.optim.mass", lightning_sgd.optimizers.mass)
        from lightning_sgd.optim.mass import MaSS
    assert MaSS is lightning_sgd.MaSS


def test_adapters_take_the_released_arguments():
    old = lightning_sgd.functional
    assert old.robust_statistics.majority(said="aba") == "a"
    assert old.gaussianity_history.GaussianityHistory([1], ["Gaussian"]).verdicts == ["Gaussian"]

    table = old.traffic.traffic_table([(old.traffic.Traffic(4e6, 8, 0.5, 10), 2.0)])
    assert table.endswith("---:|\n| 0 | 10 | 4 | 400 | 0.8 | 0.5 | 50 | 25.0 % |")

    values, alive = torch.tensor([[8.0, 6.0], [4.0, 6.0]]), torch.tensor([True, False])
    assert "dead: b" in old.rank_history.describe_falls("rank", "ab", [0, 9], values, alive)

    moments, settings = torch.zeros(1), mock.Mock(beta1=0.9, beta2=0.5, eps=0.0, weight_decay=0.0)
    old.novograd.novograd_coefficients_([torch.tensor([3.0, 4.0])], moments, None, None, settings)
    assert moments.item() == 25

    schedule = old.tick_schedule.TickSchedule(10, 0.01, full_every=5, can_glance=True)
    schedule.record(rung="look", now=0, cost=0.5)
    assert schedule.choose(10, seconds=10.0, last=True) is None
    assert schedule.choose(10, seconds=200.0, last=True) == "look"
    assert schedule.choose(10, seconds=200.0) == "glance"


# Renamed members.


@pytest.fixture
def base():
    class Base:
        def __init_subclass__(cls, tag=None):
            cls.tag = tag

        def new(self):
            return ["base"]

    alias_members(Base, {"oldest": "new", "old": "new"})
    return Base


def test_overrides_under_any_name_run_once_and_in_order(base):
    class First(base):
        def old(self):
            return [*super().old(), "first"]

    class Second(First):
        def new(self):
            return [*super().new(), "second"]

    class Third(Second):
        def old(self):
            return [*Second.old(self), "third"]

    class Mixin:
        def oldest(self):
            return [*super().oldest(), "mixin"]

    class Last(Mixin, Third, tag="kept"):
        pass

    last = Last()
    assert (
        last.new() == last.old() == last.oldest() == ["base", "first", "second", "third", "mixin"]
    )
    assert Last.tag == "kept"
    assert base().old() == ["base"]


def test_an_old_hook_can_be_patched_on_an_instance(base):
    instance = base()
    with mock.patch.object(instance, "old", return_value="patched"):
        assert instance.new() == instance.old() == "patched"
    assert instance.new() == ["base"]


@pytest.mark.parametrize("path", MEMBERS)
def test_the_package_does_not_reuse_an_old_name(path):
    # Such a method would silently replace the renamed one.
    classes = [resolve_name(f"lightning_sgd.{path}")]
    for cls in classes:
        classes += [sub for sub in cls.__subclasses__() if "lightning_sgd" in sub.__module__]
        for old in MEMBERS[path].keys() & vars(cls):
            assert isinstance(vars(cls)[old], MemberAlias), (cls, old)


def test_old_hooks_of_a_monitor_are_called(tmp_path):
    class Mine(RankMonitor):
        def announce(self, trainer, pl_module):
            return f"my start, {super().announce(trainer, pl_module)}"

        def glance(self, trainer, pl_module):
            return {**super().glance(trainer, pl_module), "mine": 1.0}

        def conclude(self, trainer, pl_module):
            return "my end."

    monitor = Mine(min_side=4, every_n_steps=1, max_overhead=1.0)
    choices = [("look", 1), *[("glance", 1)] * 20]  # the real choice depends on the clock
    with mock.patch.object(type(monitor.schedule), "choose", side_effect=choices):
        run = fit(tmp_path, callbacks=[monitor])
    messages = (tmp_path / "findings.json").read_text()
    assert "my start, " in messages
    assert '"my end."' in messages
    assert run.callback_metrics["mine"] == 1
    assert not list(tmp_path.rglob("*.png")), "saving the figure is part of `conclude`"


def test_old_properties_and_attributes_of_a_strategy():
    class Mine(ByzantineStrategy):
        @property
        def leaves_gradients_alone(self):
            return not super().leaves_gradients_alone

    assert ByzantineStrategy(worker_momentum=0.0).leaves_gradients_alone
    strategy = Mine(worker_momentum=0.0)
    assert not strategy.is_identity_on_one_rank
    strategy.request_distances(True)
    assert strategy.measures_distances
    assert strategy.drill is strategy.shared_buffers is LocalSGDStrategy().consensus is None


@pytest.mark.ranks
def test_old_hooks_of_a_strategy_are_called(tmp_path):
    def recorded(name):
        def hook(self, *args):
            (tmp_path / f"{name}.called").touch()
            return getattr(super(Mine, self), name)(*args)

        return hook

    names = "go_apart", "in_common", "own_part", "settle", "start_alike", "candidate"

    class Mine(LocalSGDStrategy):
        logs = "my keys"
        go_apart, in_common, own_part, settle, start_alike, candidate = map(recorded, names)

    def train(folder, cls, **settings):
        settings |= {"callbacks": [WeightAveraging()], "enable_checkpointing": True}
        settings |= {"logger": CSVLogger(folder, "log", ""), "log_every_n_steps": 1}
        return Run(folder, cls(period=3, **FORK), **settings)

    mine, plain = train(tmp_path / "mine", Mine), train(tmp_path / "plain", LocalSGDStrategy)
    assert torch.equal(flat(mine.module), flat(plain.module))
    assert "my keys" in (tmp_path / "mine/log/findings.json").read_text()
    with mock.patch("warnings.warn"):  # about the new folder and number of ranks
        checkpoint = next((tmp_path / "mine").rglob("*.ckpt"))
        train(tmp_path / "resumed", Mine, ranks=1, resume=checkpoint, max_epochs=3)
    assert {file.stem for file in tmp_path.glob("*.called")} == set(names)


# Metric keys.


def test_loggers_get_both_keys_and_reports_show_one(tmp_path):
    monitor = CommunicationMonitor(every_n_steps=2, max_overhead=None)
    fit(tmp_path, callbacks=[monitor])
    log = tmp_path / "metrics.csv"
    assert "communication/blocked_share" in log.read_text()
    # As in logs of the first release, one value exists only under its old key.
    log.write_text(log.read_text().replace("comm/consensus_distance", "other"))
    summary = io.StringIO()
    report(tmp_path, Console(file=summary, width=200))
    for text in (summary.getvalue(), (tmp_path / "report.html").read_text()):
        assert "comm/blocked_share" in text
        assert "communication/blocked_share" not in text
        assert "communication/consensus_distance" in text
    assert {axes.get_title("left").split("/")[0] for axes in monitor.plot().axes} == {"comm"}
