"""What a release has pickled has all attributes of today's plug-in, and trains and measures as that does."""

import io
import pickle
import sys
import warnings
import zipfile
from collections import defaultdict
from pathlib import Path

import pytest
import torch
from lightning.pytorch import Callback
from support.pickled_plugins import ONLY_IN_MAIN_PROCESS, build, cases, fit

from lightning_sgd import RankMonitor, TableDataModule

ARCHIVES = sorted(Path(__file__).parent.glob("checkpoints/*/plugins.zip"))
OLDER = "d914324b", "ed7cf797", "75334aee"
"""These have no strategies from after a ``fit``, and their pickles train only with ``--full-matrix``."""
UP_TO_0_7_0 = {*OLDER, "58f51b58", "e640632b", "efd5bfb9"}

pytestmark = [
    pytest.mark.stored,
    pytest.mark.skipif(sys.platform == "win32", reason="the files hold a PosixPath"),
]


def parts_of(plugin):
    """Return the objects of this package that a pickle of the plug-in holds."""
    found = []

    class Collector(pickle.Pickler):
        def reducer_override(self, value):
            if type(value).__module__.startswith("lightning_sgd."):
                found.append(value)
            return NotImplemented

    Collector(io.BytesIO()).dump(plugin)
    return found


def attributes_by_class(plugin):
    found = defaultdict(list)
    for part in parts_of(plugin):
        found[type(part)].append({*getattr(part, "__dict__", ()), *getattr(part, "__slots__", ())})
    return {kind: set.intersection(*names) for kind, names in found.items()}


def outcome(case, plugin, folder):
    """Return the weights, the metrics other than times, and the warnings, in which a monitor reports its errors."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        if isinstance(plugin, Callback):
            plugin.state_dict()
        elif plugin.reloads is not None:  # as when a Trainer that was pickled with it saves
            plugin.reloads.state_dict()
        weights, metrics = fit(case, plugin, folder)
    metrics = {k: x for k, x in metrics.items() if not k.startswith("comm")}
    return weights | metrics, {
        str(x.message) for x in caught if x.category.__name__ == "NoEffectWarning"
    }


def stored(case, releases):
    for path in (each for each in ARCHIVES if each.parent.name in releases):
        with zipfile.ZipFile(path) as archive:
            for moment in ("new", "used"):
                if (name := f"{case}/{moment}") in archive.namelist():
                    yield path.parent.name, moment, archive.read(name)


@pytest.mark.parametrize("case", cases())
def test_a_plugin_that_a_release_has_pickled_works(case, tmp_path, is_full_matrix):
    releases = {path.parent.name for path in ARCHIVES}
    if case.startswith("TailAveraging"):
        earlier = build(case)
        earlier.keep_average = False  # the default of these releases
        compare(case, earlier, UP_TO_0_7_0, tmp_path, is_full_matrix)
        releases -= UP_TO_0_7_0
    compare(case, build(case), releases, tmp_path, is_full_matrix)


def compare(case, today, releases, tmp_path, is_full_matrix):
    attributes = {"new": attributes_by_class(today)}
    settings = {k: x for k, x in vars(today).items() if type(x) in (bool, int, float, str)}
    # Releases without these attributes neither compensated nor corrected.
    absent = "lr_compensation", "_measures_anchor", "drift_correction"
    settings |= {k: False for k in absent if k in settings}
    expected = {"new": outcome(case, today, tmp_path)}
    attributes["used"] = (
        attributes["new"] if case in ONLY_IN_MAIN_PROCESS else attributes_by_class(today)
    )
    expected["used"] = outcome(case, today, tmp_path)

    for release, moment, content in stored(case, releases):
        old = pickle.loads(content)
        missing = {
            f"{type(part).__name__}.{name}"
            for part in parts_of(old)
            for name in attributes[moment].get(type(part), ())
            if not hasattr(part, name)
        }
        assert not missing, (
            f"{release}, {moment}: add them to `DEFAULTS` in `_migration/added_attributes.py`"
        )
        if moment == "new":  # a default of the class may be wrong for these arguments
            filled = {k: getattr(old, k) for k in settings if k.encode() not in content}
            assert filled == {k: settings[k] for k in filled}, release
        if release in OLDER and not is_full_matrix:
            continue
        if case in ONLY_IN_MAIN_PROCESS:
            old._start_method = "popen"  # which starts no process for one rank
        values, said = outcome(case, old, tmp_path)
        assert said == expected[moment][1], (release, moment)
        torch.testing.assert_close(values, expected[moment][0], equal_nan=True)


@pytest.mark.parametrize(
    ("release", "num_cases"),
    [("58f51b58", 37), ("e640632b", 37), ("efd5bfb9", 41), ("342d4a18", 44)],
)
def test_no_stored_pickle_is_left_out(release, num_cases):
    with zipfile.ZipFile(
        Path(__file__).parent / "checkpoints" / release / "plugins.zip"
    ) as archive:
        names = archive.namelist()
    assert len(names) == 2 * num_cases
    assert {name.partition("/")[0] for name in names} <= set(cases())


def test_the_pickles_of_0_7_0_keep_what_their_runs_have_found():
    found = "RankMonitor.collapsed", "TailIndexMonitor.zeros", "HardSampleMonitor.regression"
    with zipfile.ZipFile(Path(__file__).parent / "checkpoints/efd5bfb9/plugins.zip") as archive:
        rank, tail, samples = (pickle.loads(archive.read(f"{case}/used")) for case in found)
    assert "feature_collapse" in {finding.code for finding in rank.findings}
    assert rank.state_dict()["features"]["collapse"]["verdict"]["first_collapse"]
    norms = tail.state_dict()["recorder"]
    assert norms["histories"][0]["recent"]
    assert norms["zeros"][0]["since"] == 6
    assert not torch.allclose(samples.ranking_scores, samples.scores)


@pytest.mark.parametrize(
    ("case", "is_measured"),
    [("OverlapLocalSGDStrategy", False), ("OverlapLocalSGDStrategy.delayed", True)],
)
def test_overlap_that_0_7_0_has_pickled_compensates_as_it_did(case, is_measured, monkeypatch):
    with zipfile.ZipFile(Path(__file__).parent / "checkpoints/efd5bfb9/plugins.zip") as archive:
        old = pickle.loads(archive.read(f"{case}/new"))
    old.lr_compensation = True
    monkeypatch.setattr(type(old), "num_replicas", 4)
    old.choose(None)
    assert old._is_measured() == is_measured


@pytest.mark.parametrize(
    ("release", "case"),
    [("342d4a18", "LocalSGDStrategy.outer"), ("efd5bfb9", "OverlapLocalSGDStrategy.delayed")],
)
def test_a_strategy_that_was_pickled_after_training_can_save_its_rounds(release, case):
    ((_, _, content),) = (x for x in stored(case, {release}) if x[1] == "used")
    strategy = pickle.loads(pickle.dumps(pickle.loads(content)))
    shared, own = strategy.shared_state(), strategy.own_state()
    if "delayed" in case:
        (travelling,), ((begun,),) = shared["delayed"], own["delayed"]
        assert torch.equal(travelling["mean"][0], begun)  # the mean of a single replica
        outer = travelling["outer"]
    else:
        (outer,) = shared["outer"]
        assert outer["state"][0]["momentum_buffer"].any()
    assert [len(x) for x in outer["weights"]] == [x.numel() for x in strategy.replicas[0].tensors]


def test_attributes_that_0_7_0_has_pickled_under_other_names_keep_their_values():
    with zipfile.ZipFile(Path(__file__).parent / "checkpoints/efd5bfb9/plugins.zip") as archive:
        strategy = pickle.loads(archive.read("LocalSGDStrategy/used"))
        schedule = pickle.loads(archive.read("RankMonitor/used"))._schedule.budget
    assert strategy.averaged_model.is_closed
    assert "common_model" not in vars(strategy)
    assert schedule.has_cheap_measurement
    assert schedule.full_cost > 0


@pytest.mark.parametrize("case", ["CurvatureMonitor", "GradientErrorMonitor", "TailIndexMonitor"])
def test_a_monitor_that_0_7_0_has_pickled_keeps_its_schedule_and_values(case, monkeypatch):
    with zipfile.ZipFile(Path(__file__).parent / "checkpoints/efd5bfb9/plugins.zip") as archive:
        content = archive.read(f"{case}/used")
    with monkeypatch.context() as patch:
        patch.setattr(f"lightning_sgd.{case}.__setstate__", lambda self, x: vars(self).update(x))
        raw = vars(pickle.loads(content))
    monitor = pickle.loads(content)
    state = monitor.state_dict()
    assert raw["_last_count"] > 0
    assert (state["last_count"], state["seconds"]) == (raw["_last_count"], raw["_seconds_before"])
    assert state["schedule"] == raw["schedule"].state_dict()
    assert str(raw["_interval"]) in monitor.state_key
    assert monitor.findings == raw["_finding_store"].read() != ()
    steps = {key: [step for step, _ in pairs] for key, pairs in raw["_logged"].items()}
    assert {key: list(by_step) for key, by_step in monitor.measurements.items()} == steps


def test_a_monitor_that_0_7_0_has_migrated_and_pickled_again_works(tmp_path):
    case = "CriticalBatchSizeMonitor.recorded"
    content = (Path(__file__).parent / "checkpoints/efd5bfb9/migrated_monitor.pkl").read_bytes()
    assert b"lightning_sgd._compat.pickles" in content
    today = build(case)
    outcome(case, today, tmp_path)
    expected, _ = outcome(case, today, tmp_path)
    values, said = outcome(case, pickle.loads(content), tmp_path)
    assert not said
    torch.testing.assert_close(values, expected, equal_nan=True)


def test_a_table_that_0_5_0_has_pickled_gives_the_same_batches(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # it reads its file again
    old = pickle.loads((Path(__file__).parent / "checkpoints/58f51b58/table_data.pkl").read_bytes())
    assert old._table.numbers("a").tolist() == list(range(90))  # stored as an Arrow array
    rows = "".join(f"{i},{'uv'[i % 2]},{i % 3}\n" for i in range(90))
    (tmp_path / "table.csv").write_text(f"a,b,y\n{rows}")
    today = TableDataModule("table.csv", target="y")
    today.setup("fit")
    torch.testing.assert_close(list(old.val_dataloader()), list(today.val_dataloader()))


class Reopening:
    def __setstate__(self, state):
        vars(self).update(state, is_reopened=True)


class Mixed(RankMonitor, Reopening):
    pass


def test_a_subclass_gets_the_defaults_and_keeps_its_own_restoration():
    monitor = Mixed()
    del monitor.measure_features
    copy = pickle.loads(pickle.dumps(monitor))
    assert (copy.measure_features, copy.is_reopened) == (True, True)
