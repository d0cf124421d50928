"""The report of folders that others have made: malformed, huge, or meant to do harm."""

from __future__ import annotations

import codecs
import io
import json
import math
import os
import re
from pathlib import Path

import numpy as np
import pytest
from rich.console import Console

from lightning_sgd.report import ReportError, report
from lightning_sgd.report.config import read_config
from lightning_sgd.report.csv_log import read_csv
from lightning_sgd.report.files import write_file
from lightning_sgd.report.series import Series, thin
from lightning_sgd.report.sources import find_runs, read_run

LOG = "epoch,step,train/loss,val/accuracy\n0,0,2.5,\n0,1,0.5,0.25\n"
PNG = b"\x89PNG\r\n\x1a\n" + b"secret pixels"


@pytest.fixture
def run(tmp_path):
    """The folder of a run, with its own folder around it."""
    folder = tmp_path / "runs" / "one"
    folder.mkdir(parents=True)
    (folder / "metrics.csv").write_text(LOG)
    return folder


def printed(run):
    """What the report prints, in lines."""
    console = Console(width=100, record=True, file=io.StringIO())
    report(run, console)
    return console.export_text().splitlines()


def page(run):
    """The page, after the report has been made."""
    printed(run)
    return (run / "report.html").read_text(encoding="utf-8")


# Tables of others.

ENCODINGS = {
    "BOM": codecs.BOM_UTF8 + LOG.replace("accuracy", "accuracy é").encode(),
    "UTF-16": LOG.replace("accuracy", "accuracy é").encode("utf-16"),
    "UTF-16, big-endian": codecs.BOM_UTF16_BE
    + LOG.replace("accuracy", "accuracy é").encode("utf-16-be"),
    "cp1252": LOG.replace("accuracy", "accuracy é").encode("cp1252"),
    "semicolons": LOG.replace("accuracy", "accuracy é").replace(",", ";").encode(),
    "line ends of Windows": LOG.replace("accuracy", "accuracy é").replace("\n", "\r\n").encode(),
}


@pytest.mark.parametrize("content", ENCODINGS.values(), ids=ENCODINGS)
def test_tables_in_other_encodings(run, content):
    (run / "metrics.csv").write_bytes(content)
    metrics, notes = read_csv(run / "metrics.csv")
    assert metrics == {
        "train/loss": Series([0, 1], [2.5, 0.5]),
        "val/accuracy é": Series([1], [0.25]),
    }
    assert notes == []


TABLES = {
    # rows: the metric x as (step, value), and what a note says
    "step,x\n0,1\n1\n2,3,9,9\n": ([(0, 1.0), (2, 3.0)], ["longer", "shorter"]),
    "step,x\n0,1\nstep,x\n1,2\n": ([(0, 1.0), (1, 2.0)], ["repeated 1 times"]),
    "step,x\n0,1\nx,step\n2,1\n": ([(0, 1.0), (1, 2.0)], ["repeated 1 times"]),
    "step,x\n0,nan\n1,inf\n2,1e308\n3,-inf\n": (
        [(0, math.nan), (1, math.inf), (2, 1e308), (3, -math.inf)],
        [],
    ),
    "step,x\nnan,1\ninf,2\n1e308,3\n": ([(0, 1.0), (1, 2.0), (2, 3.0)], ["no valid step"]),
    "x\n1\n2\n": ([(0, 1.0), (1, 2.0)], ["no `step` column"]),
    "step,y,x\n5,,\n5,1,\n\n0, ,2\n": ([(0, 2.0)], []),
    '"step","x"\n"0","1"\n': ([(0, 1.0)], []),
    "step;x\n10;0,5\n1.200;3,5E-05\n2.000;7\n": ([(10, 0.5), (1200, 3.5e-5), (2000, 7.0)], []),
    "step;x\n1;0,5\n2;nan\n3;n/a\n4;-inf\n": ([(1, 0.5), (2, math.nan), (4, -math.inf)], []),
    "step;x\n1;1,250\n": ([(1, 1.25)], ["could separate thousands"]),
    'step,x\n"1,200",25%\n': ([(1200, 0.25)], []),
    "step,phase,x\n1,warm-up,2\n2,decay,3\n": ([(1, 2.0), (2, 3.0)], ["'warm-up' in `phase`"]),
    "step,x\n1,2\n2,#REF!\nTotal,2\n": ([(1, 2.0)], ["'#REF!' in `x`, 'Total' in `step`"]),
    "Run 7, second try\n\nstep;x;y\n1;2;3\n2;3;4\n": ([(1, 2.0), (2, 3.0)], []),
    "Results\nx,y\n2,3\n3,4\n": ([(0, 2.0), (1, 3.0)], ["no `step` column"]),
    "sep=;\nstep;x\n1;2\n": ([(1, 2.0)], []),
    "sep=^\nstep^x^a^b^c^d\n1^2^^^^\n": ([(1, 2.0)], []),
    "step,x\n0,1\nstep,x,y\n1,2,3\n2,3,4\n": (
        [(0, 1.0), (1, 2.0), (2, 3.0)],
        ["longer", "repeated"],
    ),
}


@pytest.mark.parametrize(("text", "expected"), TABLES.items())
def test_unusual_tables(run, text, expected):
    (run / "metrics.csv").write_text(text)
    metrics, notes = read_csv(run / "metrics.csv")
    values, words = expected
    assert metrics["x"] == Series(*zip(*values, strict=True))
    assert len(notes) == len(words)
    assert all(any(word in note for note in notes) for word in words)
    printed(run)  # whatever the numbers, the report comes


def test_step_and_epoch_are_no_metrics_in_any_case(run):
    (run / "metrics.csv").write_text("EPOCH,Step,Loss\n0,10,2\n")
    assert read_csv(run / "metrics.csv") == ({"Loss": Series([10], [2.0])}, [])
    (run / "metrics.csv").write_text("step,Step\n10,2\n")
    assert read_csv(run / "metrics.csv") == ({"Step": Series([10], [2.0])}, [])


def test_columns_of_the_same_name_are_numbered(run):
    (run / "metrics.csv").write_text("step,x,x\n0,1,2\n")
    assert {k: v.values.tolist() for k, v in read_csv(run / "metrics.csv")[0].items()} == {
        "x": [1.0],
        "x (2)": [2.0],
    }
    assert any("were numbered" in line for line in printed(run))


def test_step_0_is_shown_as_step_0(run):
    # A validation before the first step, in the third row of the table.
    (run / "metrics.csv").write_text("step,a,val/loss\n0,1,\n0,2,\n0,,7\n5,,9\n")
    assert read_csv(run / "metrics.csv")[0]["val/loss"] == Series([0, 5], [7.0, 9.0])
    (row,) = [line for line in printed(run) if "val/loss" in line]
    assert re.findall(r"\d+", row) == ["7", "7", "0", "9"], "first, best, its step, last"


@pytest.mark.parametrize(
    "name",
    [
        "loss [/bold]",
        "loss [red]",
        "loss $\\frac{",
        "$x$ loss",
        "<script>alert(1)</script>loss",
        "_loss",
        "loss \x1b[31m\x9b2J\u202e",
        "損失 loss",
    ],
)
def test_names_are_only_text(run, name):
    (run / "metrics.csv").write_text(f'step,"{name}"\n0,1\n1,2\n', encoding="utf-8")
    (run / "findings.json").write_text(
        json.dumps({"plugins": {name: {"end": name}}, "versions": {name: name}})
    )
    (run / "config.yaml").write_text(json.dumps({"model": name, "optimizer": {"class_path": name}}))
    lines = printed(run)
    assert any("loss" in line for line in lines)
    assert not any("\x1b" in line or "\x9b" in line or "\u202e" in line for line in lines)
    text = (run / "report.html").read_text(encoding="utf-8")
    assert "<script>" not in text
    assert "\x1b" not in text


MALFORMED = [
    '{"plugins": [1], "figures": 3, "run": "x", "versions": null}',
    '{"plugins": {"RankMonitor": "words"}, "figures": {"rank/x": [1]}, "run": {"ranks": {}}}',
    '{"plugins": {"RankMonitor": {"end": 3, "start": null}}}',
    '{"plugins": {"RankMonitor": {"end": "\\ud800"}}, "run": {"ranks": 1}}',
    "[" * 100_000,
    '"text"',
    "NaN",
    f'{{"run": {{"ranks": {"9" * 5000}}}}}',
]


@pytest.mark.parametrize("text", MALFORMED, ids=range(len(MALFORMED)))
def test_malformed_findings(run, text):
    (run / "findings.json").write_text(text)
    assert "Training curves" in page(run)


# Size.


def test_many_metrics_and_steps_are_thinned(run):
    # 2,000 metrics at 500 of 25,000 steps; before, one chart was drawn for each.
    names = [f"layer/{i}/x_{i}" for i in range(1999)]
    empty = "," * len(names)
    with (run / "metrics.csv").open("w") as file:
        file.write(f"step,{','.join(names)},train/loss\n")
        for step in range(25_000):
            values = empty if step % 50 else "," + ",".join([f"{step % 7}.5"] * len(names))
            file.write(f"{step}{values},{1 + step % 13}\n")
    lines = printed(run)
    assert any("1,940 more metrics are in the HTML report" in line for line in lines)
    text = (run / "report.html").read_text(encoding="utf-8")
    assert "Showing the first 16 of 1,999 charts" in text
    assert "Curves of more than 4,000 values" in text
    assert text.count("<img") == 17
    assert len(text) < 5e6


def test_a_thinned_series_keeps_its_ends_and_extremes():
    values = np.sin(np.arange(10_000) / 700)
    values[[1234, 5678]] = 50.0, -50.0
    values[:20] = math.nan
    thinned = thin(Series(range(10_000), values), 100)
    assert len(thinned) <= 100
    assert (thinned.steps[0], thinned.steps[-1]) == (0, 9999)
    assert np.nanmax(thinned.values) == 50.0
    assert np.nanmin(thinned.values) == -50.0
    assert np.all(values[thinned.steps][1:] == thinned.values[1:])
    assert thinned == thin(Series(range(10_000), values), 100)


# Several runs.


def test_of_several_runs_the_chosen_one_and_the_others_are_named(run):
    other = run.with_name("two")
    other.mkdir()
    (other / "metrics.csv").write_text(LOG)
    os.utime(other / "metrics.csv", (1, 1))
    assert find_runs(run.parent) == [run, other]
    (note,) = [line for line in printed(run.parent) if line.startswith("note")]
    assert f"showing {run}, the newest of 2 runs" in note
    assert str(other) in note


# Harm.


@pytest.mark.parametrize("name", ["report.html", "report.png"])
def test_a_link_in_the_place_of_the_report_is_replaced_and_not_followed(run, tmp_path, name):
    victim = tmp_path / "precious"
    victim.write_text("keep me")
    (run / name).symlink_to(victim)
    printed(run)
    assert victim.read_text() == "keep me"
    assert not (run / name).is_symlink()
    assert sorted(p.name for p in run.iterdir()) == ["metrics.csv", "report.html", "report.png"]


@pytest.mark.parametrize("kind", ["absolute", "dots", "link", "linked folder"])
def test_no_figure_from_outside_is_embedded(run, tmp_path, kind):
    outside = tmp_path / "private.png"
    outside.write_bytes(PNG)
    (run / "link.png").symlink_to(outside)
    (run / "folder").symlink_to(tmp_path)
    file = {
        "absolute": str(outside),
        "dots": "../../private.png",
        "link": "link.png",
        "linked folder": "folder/private.png",
    }[kind]
    found = {"plugins": {"RankMonitor": {"end": "done"}}, "figures": {"rank/map": file}}
    (run / "findings.json").write_text(json.dumps(found))
    text = page(run)
    assert "image/png" not in text
    assert "Figures missing from the run folder: rank/map." in text


def test_a_figure_within_the_folder_is_embedded(run):
    (run / "map.png").write_bytes(PNG)
    found = {"plugins": {"RankMonitor": {"end": "done"}}, "figures": {"rank/map": "map.png"}}
    (run / "findings.json").write_text(json.dumps(found))
    assert "image/png" in page(run)


@pytest.mark.parametrize("name", ["config.yaml", "findings.json"])
def test_a_linked_file_from_outside_is_left_out(run, tmp_path, name):
    outside = tmp_path / "outside"
    outside.write_text('{"plugins": {"RankMonitor": {"end": "password"}}, "model": "password"}')
    (run / name).symlink_to(outside)
    text = page(run)
    assert "password" not in text
    assert "is a symlink that points outside the run folder" in text


def test_a_linked_table_from_outside_is_refused(run, tmp_path):
    (tmp_path / "other.csv").write_text(LOG)
    (run / "metrics.csv").unlink()
    (run / "metrics.csv").symlink_to(tmp_path / "other.csv")
    with pytest.raises(ReportError, match="is a symlink that points outside the run folder"):
        report(run)


@pytest.mark.parametrize("name", ["metrics.csv", "config.yaml", "findings.json"])
def test_a_pipe_is_not_waited_for(run, name):
    (run / name).unlink(missing_ok=True)
    os.mkfifo(run / name)
    if name == "metrics.csv":
        with pytest.raises(ReportError, match="is not a regular file"):
            report(run)
    else:
        assert "is not a regular file" in page(run)


def bomb(levels=9, width=9):
    lines = [f"a{i}: &a{i} [{', '.join([f'*a{i - 1}'] * width)}]" for i in range(1, levels)]
    return "\n".join(["a0: &a0 [x]", *lines, f"model: *a{levels - 1}"])


BOMBS = {
    "lists": (bomb(), "write out its aliases"),
    "itself": ("model: &a [*a]", "write out its aliases"),
    "texts": (f"a: &a {'x' * 9999}\nb: [{', '.join(['*a'] * 999)}]", "write out its aliases"),
    "merges": (
        "\n".join(
            [
                "a0: &a0 {x: 1}",
                *(f"a{i}: &a{i} {{<<: [{', '.join([f'*a{i - 1}'] * 9)}]}}" for i in range(1, 9)),
            ]
        ),
        "write out its aliases",
    ),
    "deep": ("[" * 50_000, "nested too deeply"),
    "large": ("x: 1\n" * 100_000, "too large"),
    "digits": (f"x: {'9' * 100_000}", ""),
}


@pytest.mark.parametrize(("text", "said"), BOMBS.values(), ids=BOMBS)
def test_yaml_that_explodes_is_left_out(run, text, said):
    (run / "config.yaml").write_text(text)
    if said:
        with pytest.raises(ReportError, match=said):
            read_config(run / "config.yaml")
        assert read_run(run).config == {}
    else:
        read_run(run)
    assert len(page(run)) < 1e6


DAMAGED = {
    "bool": "a: !!bool maybe",
    "int": "a: !!int ''",
    "float": "a: !!float ''",
    "timestamp": "a: !!timestamp x",
    "escape": 'a: "\\UFFFFFFFF"',
    "version": f"%YAML 1.{'9' * 5000}\n---\na: 1",
    "hexadecimal": f"model: 0x{'f' * 5000}",
}


@pytest.mark.parametrize("text", DAMAGED.values(), ids=DAMAGED)
def test_yaml_with_a_value_that_cannot_be_made_is_left_out(run, text):
    (run / "config.yaml").write_text(text)
    with pytest.raises(ReportError, match=r"config\.yaml' is not valid YAML"):
        read_config(run / "config.yaml")
    assert any("is not valid YAML" in line for line in printed(run))


@pytest.mark.skipif(os.name != "posix", reason="elsewhere there is no umask")
@pytest.mark.parametrize(("umask", "mode"), [(0o077, 0o600), (0o022, 0o644), (0o002, 0o664)])
def test_the_umask_decides_who_may_read_the_report(tmp_path, umask, mode):
    before = os.umask(umask)
    try:
        write_file(tmp_path / "report.html", b"page")
    finally:
        os.umask(before)
    assert (tmp_path / "report.html").stat().st_mode & 0o777 == mode


def test_a_folder_that_cannot_be_written_is_one_sentence(run):
    (run / "report.html").mkdir()  # as root no folder is read-only
    with pytest.raises(ReportError, match=r"'.*report\.html' cannot be written: .*; copy the run"):
        report(run)
    assert not list(run.glob(".report*"))


@pytest.mark.parametrize("content", [b"\x00\x01\x02", b"step,x\n0,\x81\x8d\n", b"\xff\xfeabc"])
def test_a_table_that_is_no_text_is_one_sentence(run, content):
    (run / "metrics.csv").write_bytes(content)
    with pytest.raises(ReportError, match="is not UTF-8, UTF-16 or cp1252 text") as caught:
        report(run)
    assert "\n" not in str(caught.value)


# Runs of other loggers.


def test_a_run_of_tensorboard(tmp_path):
    from torch.utils.tensorboard import SummaryWriter

    with SummaryWriter(tmp_path / "tb") as writer:
        for step in range(3):
            writer.add_scalar("train/loss", 1 / 2**step, step)
    log = read_run(tmp_path / "tb")
    assert log.metrics == {"train/loss": Series([0, 1, 2], [1.0, 0.5, 0.25])}
    assert find_runs(tmp_path) == [tmp_path / "tb"]
    assert any("TensorBoard event files" in line for line in printed(tmp_path / "tb"))


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("x: 1\n" * 100_000, "too large to be read"),
        ("lr: !!bool maybe", "is not valid YAML"),
    ],
    ids=["large", "damaged"],
)
def test_hyperparameters_that_are_left_out_are_noted(tmp_path, text, said):
    from torch.utils.tensorboard import SummaryWriter

    with SummaryWriter(tmp_path) as writer:
        writer.add_scalar("train/loss", 1.0, 0)
    (tmp_path / "hparams.yaml").write_text(text)
    log = read_run(tmp_path)
    assert log.config == {}
    assert "skipped: " in log.notes[-1]
    assert said in log.notes[-1]
    (tmp_path / "hparams.yaml").write_text("lr: 0.5")
    log = read_run(tmp_path)
    assert (log.config_file, log.config_text) == (tmp_path / "hparams.yaml", "lr: 0.5\n")
    assert log.config == {"lr": 0.5}
    assert len(log.notes) == 1


def test_a_run_of_tensorboard_without_tensorboard(tmp_path, monkeypatch):
    (tmp_path / "events.out.tfevents.1.host").write_bytes(b"")
    monkeypatch.setattr("lightning_sgd.report.sources.find_spec", lambda name: None)
    with pytest.raises(ReportError, match="`pip install tensorboard` to read it"):
        report(tmp_path)


def test_event_files_that_are_cut_are_one_sentence(tmp_path):
    (tmp_path / "events.out.tfevents.1.host").write_bytes(b"garbage" * 100)
    with pytest.raises(ReportError, match=r"'.*' contains no"):
        report(tmp_path)


def test_a_run_of_mlflow(tmp_path):
    # As MLflow's file store writes it: time stamp, value, step.
    run = tmp_path / "mlruns" / "0" / "0123456789abcdef"
    (run / "metrics" / "val").mkdir(parents=True)
    (run / "params").mkdir()
    (run / "meta.yaml").write_text("run_id: 0123456789abcdef\n")
    (run / "metrics" / "val" / "loss").write_text("1700 2.5 0\n1701 nan 1\n1702 1.5 2\nbroken\n")
    (run / "params" / "lr").write_text("0.1")
    assert find_runs(tmp_path / "mlruns") == [run]
    log = read_run(run)
    assert log.metrics == {"val/loss": Series([0, 1, 2], [2.5, math.nan, 1.5])}
    lines = printed(tmp_path / "mlruns")
    assert any("MLflow file store" in line for line in lines)
    assert any("skipped 1 lines without a valid value" in line for line in lines)
    assert "lr: &#39;0.1&#39;" in (run / "report.html").read_text()


def test_steps_of_mlflow_that_are_too_large_are_left_out(tmp_path):
    (tmp_path / "metrics").mkdir()
    (tmp_path / "meta.yaml").write_text("")
    lines = [
        "1700 2.5 0",
        "1 7.5 99999999999999999999",
        "1 7.5 -99999999999999999999",
        f"1 7 {'9' * 5000}",
    ]
    (tmp_path / "metrics" / "loss").write_text("\n".join([*lines, f"1 {'9' * 400} 1"]))
    assert read_run(tmp_path).metrics == {"loss": Series([0, 1], [2.5, math.inf])}
    assert any(
        "skipped 3 lines without a valid value and step" in line for line in printed(tmp_path)
    )


@pytest.mark.parametrize("step", ["1e30", "-1e30", "9" * 400, "NaN", "1e999", '"x"', "null"])
def test_a_step_of_weights_and_biases_that_is_not_valid(tmp_path, step):
    (tmp_path / "files").mkdir()
    (tmp_path / "run-abc.wandb").write_bytes(b"")
    text = f'{{"_step": {step}, "val/loss": 0.5, "big": {"9" * 400}, "low": -{"9" * 400}}}'
    (tmp_path / "files" / "wandb-summary.json").write_text(text)
    assert read_run(tmp_path).metrics == {
        "big": Series([0], [math.inf]),
        "low": Series([0], [-math.inf]),
        "val/loss": Series([0], [0.5]),
    }
    assert any("the stored step is invalid: using 0" in line for line in printed(tmp_path))


def test_a_run_of_weights_and_biases(tmp_path):
    run = tmp_path / "wandb" / "offline-run-20260102_030405-abc"
    (run / "files").mkdir(parents=True)
    (run / "run-abc.wandb").write_bytes(b":W&B binary")
    with pytest.raises(ReportError, match="pass both CSVLogger and WandbLogger"):
        report(tmp_path)
    summary = {"val/loss": 0.5, "_step": 9, "trainer/global_step": 7, "name": "x", "bad": "NaN"}
    (run / "files" / "wandb-summary.json").write_text(json.dumps(summary))
    log = read_run(run)
    assert log.metrics == {"bad": Series([7], [math.nan]), "val/loss": Series([7], [0.5])}
    assert any("only the last values of this" in line for line in printed(Path(tmp_path)))
    assert len(log.notes) == 1
