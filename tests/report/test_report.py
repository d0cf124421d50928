"""The report, from hand-written logs to numbers, table and plot."""

from __future__ import annotations

import io
import json
import math
import os
import sys

import pytest
from rich.console import Console

from lightning_sgd.report import ReportError, compare, report
from lightning_sgd.report.csv_log import read_csv
from lightning_sgd.report.plot import choose, draw_plot
from lightning_sgd.report.series import Series
from lightning_sgd.report.sources import find_runs, read_run
from lightning_sgd.report.summary import (
    Extreme,
    Summary,
    describe,
    describe_run,
    describe_settings,
    is_loss,
    moving_average,
    summarise,
)
from lightning_sgd.report.tables import differences, metrics_table, results_panel, run_labels

LOG = """\
epoch,step,grad/norm,test/accuracy,test/loss,train/loss,val/accuracy,val/loss
0,0,4.0,,,2.5,,
0,1,9.0,,,0.5,,
0,1,,,,,0.25,1.5
1,2,1.0,,,nan,,
1,3,2.0,,,1.0,,
1,3,,,,,0.75,1.25
2,5,,,,,0.5,1.75
3,6,,0.625,1.125,,,
"""
CONFIG = """\
# lightning.pytorch==2.6.6
seed_everything: 3
trainer: {strategy: auto, max_epochs: 3, callbacks: null}
model: {class_path: my.package.Net, init_args: {width: 8, dropout: 0.0, bias: false}}
data: null
optimizer:
  class_path: lightning_sgd.MaSS
  init_args: {lr: 0.2, alpha: 0.05, foreach: null}
"""


@pytest.fixture
def run(tmp_path):
    """The folder of a run."""
    folder = tmp_path / "runs" / "mass"
    folder.mkdir(parents=True)
    (folder / "metrics.csv").write_text(LOG)
    (folder / "config.yaml").write_text(CONFIG)
    return folder


@pytest.fixture
def printed():
    """What the report prints, blanks and frames reduced to single spaces."""

    def run(path):
        console = Console(width=120, record=True, file=io.StringIO())
        report(path, console)
        return [
            " ".join(line.translate(FRAMES).split()) for line in console.export_text().splitlines()
        ]

    return run


FRAMES = {ord(sign): " " for sign in "│┃╭╮╰╯─━┏┓┡┩└┘┳╇┴"}


def test_empty_cells_belong_to_no_metric(run):
    metrics = read_csv(run / "metrics.csv")[0]
    assert list(metrics) == sorted(metrics)
    assert metrics["val/loss"] == Series(steps=[1, 3, 5], values=[1.5, 1.25, 1.75])
    assert metrics["test/accuracy"] == Series(steps=[6], values=[0.625])
    assert metrics["train/loss"].steps.tolist() == [0, 1, 2, 3]
    assert "step" not in metrics
    assert "epoch" not in metrics


def test_nan_is_never_the_best(run):
    # min() of Python would return whatever stands before a NaN.
    metrics = read_csv(run / "metrics.csv")[0]
    assert summarise(metrics["train/loss"]) == Summary(
        first=2.5, last=1.0, lowest=Extreme(0.5, step=1), highest=Extreme(2.5, step=0)
    )


@pytest.mark.parametrize("values", [[math.nan, 3.0], [3.0, math.nan]])
def test_nan_counts_as_first_and_last(values):
    summary = summarise(Series(steps=[0, 1], values=values))
    assert [summary.first, summary.last] == pytest.approx(values, nan_ok=True)
    assert summary.lowest.value == summary.highest.value == 3.0


def test_the_best_is_where_it_was_reached_first():
    summary = summarise(Series(steps=[4, 5, 6], values=[0.5, 0.9, 0.9]))
    assert summary.highest == Extreme(0.9, step=5)


def test_a_run_that_only_diverged(tmp_path, printed):
    (tmp_path / "metrics.csv").write_text("epoch,step,train/loss\n0,0,nan\n0,1,nan\n")
    assert "train/loss nan – – nan" in printed(tmp_path)
    assert (tmp_path / "report.png").stat().st_size > 1000


def test_the_report_in_the_terminal(run, printed):
    lines = printed(run)
    for expected in (
        "model Net(width=8)",
        "optimizer MaSS(lr=0.2, alpha=0.05)",
        "epochs 3",
        "seed 3",
        "Metric First Best at step Last",
        "train/loss 2.5 0.5 1 1",
        "val/accuracy 0.25 0.75 3 0.5",
        "val/loss 1.5 1.25 3 1.75",
        "grad/norm 4 – – 2",  # neither direction is better
        "Test set",
        "test/accuracy 0.625",
        "test/loss 1.125",
        f"metrics {run}/metrics.csv",
        f"config {run}/config.yaml",
        f"plot {run}/report.png",
        f"report {run}/report.html",
    ):
        assert expected in lines, "\n".join(lines)
    assert not any("auto" in line for line in lines), "what Lightning chose itself is left out"


def test_the_plot_is_a_picture(run, printed):
    printed(run)
    assert (run / "report.png").read_bytes().startswith(b"\x89PNG")


def test_only_test_results(tmp_path, printed):
    (tmp_path / "metrics.csv").write_text("epoch,step,test/accuracy\n0,0,0.5\n")
    lines = printed(tmp_path)
    assert "test/accuracy 0.5" in lines
    assert "Metric First Best at step Last" not in lines, "a table without rows says nothing"
    assert "config none was saved" in lines
    assert (tmp_path / "report.png").is_file()


def test_no_plot_without_loss_and_accuracy(tmp_path, printed):
    (tmp_path / "metrics.csv").write_text("epoch,step,grad/norm\n0,0,0.5\n")
    assert "plot none: no loss or accuracy was logged" in printed(tmp_path)
    assert not (tmp_path / "report.png").exists()


def test_without_matplotlib_the_table_still_comes(run, printed, monkeypatch):
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    monkeypatch.setitem(sys.modules, "matplotlib.figure", None)
    lines = printed(run)
    assert "train/loss 2.5 0.5 1 1" in lines
    assert "plot none: install matplotlib with `pip install 'lightning-sgd[report]'`" in lines
    assert (
        "report none: install matplotlib and Jinja2 with `pip install 'lightning-sgd[report]'`"
        in lines
    )


@pytest.mark.parametrize("config", ["", "- a list", "{broken", "!!python/object:os.x {}", None])
def test_a_config_that_cannot_be_read_is_done_without(tmp_path, printed, config):
    (tmp_path / "metrics.csv").write_text(LOG)
    if config is not None:
        (tmp_path / "config.yaml").write_text(config)
    assert read_run(tmp_path).config == {}
    assert "train/loss 2.5 0.5 1 1" in printed(tmp_path)


def test_the_newest_run_below_a_folder_is_taken(run):
    old = run / "version_0"
    old.mkdir()
    (old / "metrics.csv").write_text(LOG)
    os.utime(old / "metrics.csv", (1, 1))
    top = run.parent
    assert find_runs(top)[0] == run
    os.utime(run / "metrics.csv", (0, 0))
    assert find_runs(top) == [old, run]


def test_the_folder_itself_goes_before_what_is_below_it(run):
    newer = run / "version_1"
    newer.mkdir()
    (newer / "metrics.csv").write_text(LOG)
    assert find_runs(run) == [run]
    assert read_run(newer / "metrics.csv").source == newer / "metrics.csv"


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (None, r"no metrics\.csv in or below '.*': train with Lightning's CSVLogger"),
        ("", r"got an empty metrics\.csv"),
        ("sep=;\n", r"got an empty metrics\.csv"),
        ("epoch,step,train/loss\n", r"'.*metrics\.csv' contains no metrics"),
        ("epoch,step,train/loss\n0,0,\n", r"'.*metrics\.csv' contains no metrics"),
        (
            "epoch,step,train/loss\n0,0,low\n",
            r"'.*metrics\.csv' contains no metrics\. Note that non-numeric .* 'low' in `train/loss`",
        ),
    ],
)
def test_nothing_to_report_on(tmp_path, content, message):
    if content is not None:
        (tmp_path / "metrics.csv").write_text(content)
    with pytest.raises(ReportError, match=message):
        report(tmp_path)


def test_a_missing_folder(tmp_path):
    with pytest.raises(ReportError, match=r"run folder '.*absent' does not exist"):
        report(tmp_path / "absent")


@pytest.mark.parametrize(
    ("spec", "text"),
    [
        ({"class_path": "a.b.C"}, "C()"),
        ({"class_path": "C", "init_args": {"x": 1, "y": None, "z": False, "w": 0.0}}, "C(x=1)"),
        (
            {"class_path": "C", "init_args": {"d": {"class_path": "D", "init_args": {"x": 2}}}},
            "C(d=D(x=2))",
        ),
        ("gossip_pga", "gossip_pga"),
        (3, "3"),
    ],
)
def test_settings_in_words(spec, text):
    assert describe(spec) == text


@pytest.mark.parametrize("path", ["torch.optim.lr_scheduler.partial", "lightning_sgd.no", "", "x"])
def test_a_class_without_known_defaults_is_described_as_it_is(path):
    spec = {"class_path": path, "init_args": {"a": 1}}
    assert describe(spec, is_brief=True) == f"{path.rpartition('.')[2]}(a=1)"


def test_what_is_not_in_the_config_is_not_described():
    assert describe_run({}) == {}
    assert describe_run({"trainer": None, "optimizer": None, "seed_everything": 0}) == {"seed": "0"}


def test_curves_come_in_the_order_of_a_run():
    series = Series(steps=[0], values=[1.0])
    names = ["other/loss", "test/loss", "train/loss", "val_loss", "val/accuracy"]
    chosen = choose(dict.fromkeys(names, series), is_loss)
    assert list(chosen) == ["train/loss", "val_loss", "test/loss", "other/loss"]


@pytest.fixture
def figure(monkeypatch):
    """The figure of the last plot."""
    from matplotlib.figure import Figure

    figures = []
    save = Figure.savefig
    monkeypatch.setattr(
        Figure, "savefig", lambda self, file: (figures.append(self), save(self, file))[1]
    )

    def draw(metrics, title="MaSS"):
        assert draw_plot(metrics, title).startswith(b"\x89PNG")
        return figures[-1]

    return draw


def test_the_panels_of_the_plot(run, figure):
    drawn = figure(read_csv(run / "metrics.csv")[0], "MaSS(lr=0.2)")
    loss, accuracy = drawn.axes
    assert drawn.get_suptitle() == "MaSS(lr=0.2)"
    assert (loss.get_yscale(), accuracy.get_yscale()) == ("log", "linear")
    assert [text.get_text() for text in loss.get_legend().texts] == [
        "train/loss, best 0.5",
        "val/loss, best 1.25",
        "test/loss 1.125",
    ]
    assert list(loss.lines[1].get_xdata()) == [1, 3, 5]
    assert list(loss.lines[1].get_ydata()) == [1.5, 1.25, 1.75]
    assert list(loss.lines[2].get_ydata()) == [1.125, 1.125]


def test_many_noisy_values_are_averaged(figure):
    # 80 values: windows of 5. Alternating 1 and 3, the middle of a window of 5 is 1.8 or 2.2.
    series = Series(steps=list(range(80)), values=[1.0, 3.0] * 40)
    raw, mean = figure({"train/loss": series}).axes[0].lines
    assert list(raw.get_ydata()) == list(series.values)
    assert list(mean.get_ydata())[2:4] == pytest.approx([1.8, 2.2])
    assert mean.get_label() == "train/loss, moving average of 5"


def test_a_moving_average_leaves_nan_out():
    values = [math.nan, 2.0, 4.0, math.nan, math.nan, math.nan]
    expected = [2.0, 3.0, 3.0, 4.0, math.nan, math.nan]
    assert moving_average(values, window=3) == pytest.approx(expected, nan_ok=True)


@pytest.mark.parametrize("lowest", [0.0, -1.0])
def test_losses_that_are_not_positive_have_a_linear_axis(figure, lowest):
    series = Series(steps=[0, 1], values=[1.0, lowest])
    assert figure({"train/loss": series}).axes[0].get_yscale() == "linear"


def test_tables_without_rows_are_left_out():
    assert results_panel({"val/loss": Series([0], [1.0])}) is None
    assert metrics_table({"test/loss": Series([0], [1.0])}) is None


def test_runs_stand_side_by_side(run, tmp_path):
    other = tmp_path / "other"
    other.mkdir()
    (other / "metrics.csv").write_text(
        "step,val/accuracy,val/loss,grad/norm,own\n0,0.5,1,3,7\n1,0.25,2,5,8\n"
    )
    (other / "config.yaml").write_text(CONFIG.replace("lr: 0.2", "lr: 0.4"))
    console = Console(width=120, record=True, file=io.StringIO())
    compare([run, other], console)
    lines = [
        " ".join(line.translate(FRAMES).split()) for line in console.export_text().splitlines()
    ]
    for expected in (
        "optimizer MaSS(lr=0.2, alpha=0.05) MaSS(lr=0.4, alpha=0.05)",
        "grad/norm last 2 5",
        "own last – 8",
        "test/accuracy last 0.625 –",
        "val/accuracy highest 0.75 0.5",
        "val/loss lowest 1.25 1",
    ):
        assert expected in lines, "\n".join(lines)
    assert not any(line.startswith(("model", "seed")) for line in lines), "what is the same"


@pytest.mark.parametrize(
    ("folders", "labels"),
    [
        ("a/version_0 b/version_1", "a b"),
        ("a/version_0 a/version_1", "version_0 version_1"),
        ("a/version_0 a/version_1 b/version_0", "a/version_0 a/version_1 b/version_0"),
        ("a/logs/version_0 b/logs/version_0", "a b"),
        ("x/a y/z/b", "a b"),
        ("a a/a", "runs a"),
        ("a b/../a", "a a"),
    ],
)
def test_runs_are_labelled_by_the_shortest_part_that_differs(folders, labels, tmp_path):
    assert run_labels([tmp_path / "runs" / name for name in folders.split()]) == labels.split()


def test_without_a_direction_there_is_no_best(tmp_path, printed):
    (tmp_path / "metrics.csv").write_text("step,grad/norm\n0,3\n1,2\n")
    lines = printed(tmp_path)
    assert "Metric First Last" in lines
    assert "grad/norm 3 2" in lines


def test_a_difference_behind_many_settings_is_shown():
    first = {"class_path": "First", "init_args": {f"setting_{n}": 1 for n in range(50)}}
    lists = ([first, {"class_path": "Last", "init_args": {"beta": beta}}] for beta in (5, 9))
    settings = [describe_settings({"trainer": {"callbacks": one}}) for one in lists]
    cells = [str(next(iter(column.cells))) for column in differences("ab", settings).columns]
    assert cells == ["callbacks", "…, Last(beta=5)", "…, Last(beta=9)"]


@pytest.mark.parametrize("has_log", [True, False])
def test_findings_are_printed_with_and_without_a_log(tmp_path, has_log):
    folder = tmp_path / "version_0"
    folder.mkdir()
    done, cut = {"start": "begins", "end": "is [bold]heavy"}, {"start": "watches"}
    findings = {"plugins": {"TailIndexMonitor": done, "RankMonitor": cut}}
    (folder / "findings.json").write_text(json.dumps(findings), encoding="utf-8")
    if has_log:
        (folder / "metrics.csv").write_text(LOG, encoding="utf-8")
    report(tmp_path, Console(file=(out := io.StringIO()), width=100))
    assert "is [bold]heavy" in out.getvalue()
    assert "watches" in out.getvalue()
    assert "begins" not in out.getvalue()
    assert ("has no metrics.csv" in out.getvalue()) != has_log
    assert "Is [bold]heavy" in (folder / "report.html").read_text(encoding="utf-8")
