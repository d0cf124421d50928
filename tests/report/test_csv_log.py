"""A log as people save it gives the clean result, or a message that names the cause."""

import gzip
import io
import math
from random import Random

import pandas as pd
import pytest
from rich.console import Console

from lightning_sgd.report import ReportError, compare, csv_log, report
from lightning_sgd.report.series import Series
from lightning_sgd.report.sources import find_runs, read_run

STEPS = [250 * n + 249 for n in range(9)]
LOSSES = [4.5, 4.25, 3.0, 2.75, 2.5, 1.25, 0.5, 0.25, 0.125]
CLEAN = {"loss": Series(STEPS, LOSSES), "val/é": Series(STEPS[2::3], [0.25, 0.5, 0.75])}
FRAME = pd.DataFrame(
    {
        "epoch": [n // 3 for n in range(9)],
        "step": STEPS,
        "loss": LOSSES,
        "val/é": [None, None, 0.25, None, None, 0.5, None, None, 0.75],
    }
)
LOG = FRAME.to_csv(index=False, lineterminator="\n")
HEADER, *ROWS = LOG.splitlines(keepends=True)


@pytest.fixture
def read(tmp_path):
    def read(content, name="metrics.csv"):
        (tmp_path / name).write_bytes(content.encode() if isinstance(content, str) else content)
        log = read_run(*find_runs(tmp_path))
        return log.metrics, list(log.notes)

    return read


WITHOUT_NOTE = {
    "plain": LOG,
    "byte order mark": LOG.encode("utf-8-sig"),
    "UTF-16": LOG.encode("utf-16"),
    "big-endian": f"\ufeff{LOG}".encode("utf-16-be"),
    "Windows": LOG.replace("\n", "\r\n"),
    "blank lines": LOG.replace("\n", "\r\r\n"),
    "decimal commas": FRAME.to_csv(index=False, sep=";", decimal=","),
    "quoted decimal commas": FRAME.to_csv(index=False, decimal=","),
    "thousands": FRAME.assign(step=FRAME["step"].map("{:,}".format)).to_csv(index=False),
    "padded steps": FRAME.assign(step=FRAME["step"].map("{:06}".format)).to_csv(index=False),
    "floats": FRAME.astype(float).to_csv(index=False, float_format="%.18e"),
    "tabs": FRAME.to_csv(index=False, sep="\t"),
    "spaces after commas": LOG.replace(",", ", "),
    "index": FRAME.to_csv(),
    "index, saved twice": pd.read_csv(io.StringIO(FRAME.to_csv())).to_csv(),
    "R": FRAME.to_csv(na_rep="NA", quoting=1),
    "title": f"Run 7, second try\n\n{LOG}",
    "settings": f"seed,42\nschedule,step\n{LOG}",
    "declared delimiter": "sep=^\n" + LOG.replace(",", "^"),
    "trailing commas": LOG.replace("\n", ",\n"),
    "empty rows": f"{LOG},,,\n,,,\n",
    "repeated header": "".join([HEADER, *ROWS[:4], HEADER, *ROWS[4:]]),
    "capitals": LOG.replace("epoch,step", "EPOCH,Step"),
    "global_step": LOG.replace("step", "global_step"),
    "W&B": FRAME.rename(columns={"step": "trainer/global_step"}).to_csv(index_label="_step"),
    "W&B's export": FRAME.rename(columns={"step": "global_step"}).to_csv(index_label="Step"),
    "both counts": FRAME.assign(global_step=STEPS, step=[0, 1, 2] * 3).to_csv(index=False),
}


@pytest.mark.parametrize("content", WITHOUT_NOTE.values(), ids=WITHOUT_NOTE)
def test_dialects(read, content):
    assert read(content) == (CLEAN, [])


WITH_NOTE = {
    "`loss` do not rise .* sorted by step$": "".join([HEADER, *reversed(ROWS)]),
    "`loss` do not rise": "".join([HEADER, *Random(0).sample(ROWS, len(ROWS))]),
    "summaries are left out: line 11$": f"{LOG}Average,,2.125,0.5\n",
    "summaries are left out: line 11 and 1 more": f"{LOG}mean,1249,2.125,0.5\nmax,2249,4.5,0.75\n",
    "summaries are left out: line 11": pd.concat([FRAME, FRAME.agg(["mean"])]).to_csv(),
    "without an integer in `step` are left out: line 11$": f"{LOG},,2.125,0.5\n",
    "without an integer .* line 11 and 3 more": f"{LOG},nan,1,\n,inf,1,\n,1e308,1,\n,2.5,1,\n",
    "fewer cells .* line 2 and 5 more": LOG.replace(",\n", "\n"),
    "'warm-up' in `phase`": FRAME.assign(phase="warm-up").to_csv(index=False),
    "'mean' in `reduction`": FRAME.assign(reduction="mean").to_csv(index=False),
    "above the header are left out: line 2 and 1 more": f"step,loss\n0,9.5\n1,8.5\n{LOG}",
}


@pytest.mark.parametrize("note", WITH_NOTE)
def test_what_is_reordered_or_left_out_is_named(read, note):
    metrics, notes = read(WITH_NOTE[note])
    assert metrics == CLEAN
    assert pd.Series(notes).str.contains(note).tolist() == [True]


ERRORS = {
    "line 2 .* start the header with ','": FRAME.to_csv(index_label=False),
    "line 2 .* remove the trailing ','": HEADER + "".join(ROWS).replace("\n", ",\n"),
    "not by spaces": FRAME.to_csv(index=False, sep=" "),
    "one cell: .* not by spaces": FRAME.to_csv(index=False, sep=" ", decimal=","),
    "the header iteration, loss .* `step` or `epoch`": "iteration,loss\n10,3\n20,2\n",
    "the header 0, 249, 4.5": "".join(ROWS),
    "line 11 .* A header with other columns": f"{LOG}epoch,loss,step,val/é\n3,0.1,2499,\n",
    "5 in line 11 .* A header with other columns": f"{LOG}epoch,step,a,b,c\n3,2499,1,1,1\n",
    "another in line 11": f"{LOG}step,val/é\n2499,0.8\n",
    "a second column `step`": "step,a,step,b\n1,2,10,3\n2,1,20,2\n",
    "stray quote in line 3": 'step,a\n1,2\n2,"1\n3,1\n',
    "NUL byte .* uncompressed text in UTF-8": gzip.compress(LOG.encode()),
}


@pytest.mark.parametrize("message", ERRORS)
def test_a_log_that_would_be_misread_is_rejected(read, message):
    with pytest.raises(ReportError, match=message) as caught:
        read(ERRORS[message])
    assert "\n" not in str(caught.value)


def test_an_index_is_told_from_trailing_commas_by_the_whole_file(read):
    frame = pd.DataFrame({"step": range(300), "loss": 0.5, "test": [None] * 299 + [0.25]})
    with pytest.raises(ReportError, match="start the header with ','"):
        read(frame.to_csv(index_label=False))


@pytest.mark.parametrize(
    ("text", "values", "note"),
    [
        ('step,x\n1,"4,500"\n2,"4,375"\n', [4500, 4375], "'4,500' in `x` is read as 4500, but ','"),
        ("step;x\n1;4,500\n2;4,375\n", [4.5, 4.375], "'4,500' in `x` is read as 4.5, but ','"),
        ("step;x\n1;4.500\n2;950\n", [4.5, 950], "'4.500' in `x` is read as 4.5, but '.'"),
        ('step,x,y\n1,"4,500","0,5"\n2,"4,375",1\n', [4.5, 4.375], ""),
        ("step,x\n1,4.500\n2,4.375\n", [4.5, 4.375], ""),
        ("step,x\n1,25%\n2,50%\n", [0.25, 0.5], ""),
        ("step;x\n1;0,5\n2;nan\n3;n/a\n4;-inf\n", [0.5, math.nan, -math.inf], "NaN in `x`"),
        ("step,x\n1,1e308\n2,Infinity\n3,nan\n", [1e308, math.inf, math.nan], ""),
        ("step,x,y\n1,nan,\n2,3,1\n", [math.nan, 3], ""),
        ("step,x\n1,2\n2,#REF!\n3,1\n", [2, 1], "'#REF!' in `x`"),
        ("step,x\n1,5%\n2,7%\n3,9\n", [0.05, 0.07], "'9' in `x`"),
        ("step,x,x\n1,2,3\n", [2], "columns of the same name are numbered"),
        ("step,x\n0,4\n1,3\n2,2\n1,5\n", [4, 3, 5, 2], "Some steps occur twice"),
    ],
)
def test_values(read, text, values, note):
    metrics, notes = read(text)
    assert metrics["x"].values.tolist() == pytest.approx(values, nan_ok=True)
    assert [note in each for each in notes] == ([True] if note else [])


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("epoch,loss\n1,4\n1,3\n2,2\n2,1\n", "there is no `step` column"),
        ("epoch,Step,loss\n1,10,4\n1,20,3\n2,10,2\n2,20,1\n", "`Step` starts over in each epoch"),
    ],
)
def test_epochs_stand_in_for_steps_with_a_note(read, text, cause):
    note = f"{cause}: the steps that are shown are the values of `epoch`"
    assert read(text) == ({"loss": Series([1, 1, 2, 2], [4, 3, 2, 1])}, [note])


def test_phases_that_share_a_column_get_a_note(read):
    _, notes = read("step,phase,loss\n1,train,2\n1,val,3\n2,train,1\n2,val,2\n")
    assert notes[-1].startswith("`loss` has several values at one step, whatever `phase` says")


@pytest.mark.parametrize("encoding", ["cp1251", "shift_jis"])
def test_another_code_page_gives_its_numbers_and_a_note(read, encoding):
    metrics, notes = read("step,loss,потери,ошибка\n1,2,3,4\n".encode(encoding))
    assert metrics["loss"] == Series([1], [2])
    assert sorted(series.values[0] for series in metrics.values()) == [2, 3, 4]
    assert "not UTF-8" in notes[0]


def test_a_gzipped_log_is_found_and_limited(read, monkeypatch):
    content = gzip.compress(LOG.encode())
    assert read(content, "metrics.csv.gz") == (CLEAN, [])
    with pytest.raises(ReportError, match="Compressed file ended"):
        read(content[:-20], "metrics.csv.gz")
    monkeypatch.setattr(csv_log, "MAX_BYTES", 1000)
    with pytest.raises(ReportError, match=r"larger than 1\.0 kB"):
        read(gzip.compress(b"," * 2000), "metrics.csv.gz")


def test_a_path_may_begin_with_a_tilde(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "metrics.csv").write_text("step,norm\n0,3\n")
    report("~/metrics.csv")
    assert f"metrics  {tmp_path / 'metrics.csv'}" in capsys.readouterr().out


def test_a_comparison_shows_the_notes(tmp_path):
    for name in "ab":
        (tmp_path / name).mkdir()
        (tmp_path / name / "metrics.csv").write_text('step,loss\n0,"4,500"\n')
    compare([tmp_path / "a", tmp_path / "b"], Console(file=(text := io.StringIO())))
    assert text.getvalue().count("may separate decimals or thousands") == 2
