"""The report of folders that others have made: malformed, huge, or meant to do harm."""

from __future__ import annotations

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


@pytest.mark.parametrize("values", ["nan inf 1e308 -inf", "1e308 -1e308"])
def test_the_report_takes_any_numbers(run, values):
    rows = "".join(f"{step},{value}\n" for step, value in enumerate(values.split()))
    (run / "metrics.csv").write_text(f"step,x\n{rows}")
    assert f"{float(values.split()[-1]):g}" in page(run)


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
    with pytest.raises(ReportError, match="UTF-8") as caught:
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


@pytest.mark.parametrize("step", ["1e30", "-1e30", "9" * 400, "NaN", "1e999", '"x"', "null"])
def test_a_step_of_weights_and_biases_that_is_not_valid(tmp_path, step):
    (tmp_path / "files").mkdir()
    (tmp_path / "run-abc.wandb").write_bytes(b"")
    (tmp_path / "files" / "wandb-summary.json").write_text(f'{{"_step": {step}, "val/loss": 0.5}}')
    with pytest.raises(ReportError, match="has no metrics that can be read"):
        read_run(tmp_path)


def test_a_run_of_weights_and_biases(tmp_path, wandb):
    run = tmp_path / "wandb" / "offline-run-20260102_030405-abc"
    (run / "files").mkdir(parents=True)
    (run / "run-abc.wandb").write_bytes(b":W&B binary")
    with pytest.raises(ReportError, match=r"run-abc\.wandb has an unknown format"):
        report(tmp_path)
    summary = {"val/loss": 0.5, "_step": 9, "trainer/global_step": 7, "name": "x", "bad": "NaN"}
    summary["big"] = 10**400
    (run / "files" / "wandb-summary.json").write_text(json.dumps(summary))
    log = read_run(run)
    assert log.metrics == {
        "bad": Series([7], [math.nan]),
        "big": Series([7], [math.inf]),
        "val/loss": Series([7], [0.5]),
    }
    assert any("only the last values are shown" in line for line in printed(Path(tmp_path)))
    assert len(log.notes) == 1
