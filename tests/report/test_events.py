"""Joins and losses in the reports, and the choice among the logs of an elastic run's replicas."""

from __future__ import annotations

import base64
import io
import json
import os
import re

import pytest
from rich.console import Console

from lightning_sgd.report import ReportError, compare, report
from lightning_sgd.report.charts import draw
from lightning_sgd.report.events import event_table
from lightning_sgd.report.findings import Event, add_finding, read_findings
from lightning_sgd.report.replicas import choose_run
from lightning_sgd.report.sections import panels
from lightning_sgd.report.series import Series
from lightning_sgd.report.sources import find_runs

TIME = "2026-01-02T03:04:05+00:00"
EVENTS = [
    {"time": TIME, "step": 8, "replica": 0, "kind": "lost", "text": "replica 0 was lost"},
    {"time": TIME, "step": 24, "replica": 0, "kind": "joined", "text": "replica 0 is back"},
]


def write_log(folder, steps=(0, 8), events=EVENTS, written=0):
    """Write a log without curves, which take long to draw."""
    folder.mkdir(parents=True, exist_ok=True)
    rows = "".join(f"{step},3\n" for step in steps)
    (folder / "metrics.csv").write_text(f"step,elastic/replicas\n{rows}")
    (folder / "findings.json").write_text(json.dumps({"events": events}))
    os.utime(folder / "metrics.csv", (written, written))
    return folder


def printed(run, command=report):
    console = Console(file=io.StringIO(), width=200)
    command(run, console)
    return console.file.getvalue()


def html_rows(folder):
    section = (folder / "report.html").read_text(encoding="utf-8").partition('id="events"')[2]
    rows = re.findall(r"<tr>(<td>.*)</tr>", section.partition("</section>")[0])
    return [re.findall(r"<td>(.*?)</td>", row) for row in rows]


def test_both_reports_list_the_events_in_order(tmp_path):
    expected = [
        ["2026-01-02 03:04:05", "8", "0", "lost", "replica 0 was lost"],
        ["2026-01-02 03:04:05", "24", "0", "joined", "replica 0 is back"],
    ]
    text = printed(write_log(tmp_path))
    lines = [line for line in text.splitlines() if "2026" in line and "│" in line]
    assert [[cell.strip() for cell in line.split("│")[1:-1]] for line in lines] == expected
    assert "1 joined, 1 lost." in text
    assert html_rows(tmp_path) == expected


@pytest.mark.parametrize("events", [[], None, 3, "lost", {"kind": "lost"}, [1, None, [], {}, "x"]])
def test_without_readable_events_there_is_no_table(tmp_path, events):
    assert "Joins and losses" not in printed(write_log(tmp_path, events=events))
    assert "Joins and losses" not in (tmp_path / "report.html").read_text(encoding="utf-8")


@pytest.mark.parametrize("value", [None, True, -1, 1.5, float("nan"), 10**400, "٣", [1], {"a": 1}])
def test_a_malformed_field_leaves_the_others(tmp_path, value):
    event = {**EVENTS[0], "time": value, "step": value, "replica": value}
    printed(write_log(tmp_path, events=[event]))
    ((time, *cells),) = html_rows(tmp_path)
    assert cells == ["–", "–", "lost", "replica 0 was lost"]
    assert len(time) <= 32


@pytest.mark.parametrize(
    ("time", "shown"),
    {
        "2026-01-02T03:04:05Z": "2026-01-02 03:04:05",
        "2026-01-02T03:04:05.12345": "2026-01-02 03:04:05",
        "2026-01-01T23:04:05-04:00": "2026-01-02 03:04:05",
        "0001-01-01T00:00:00+01:00": "0001-01-01T00:00:00+01:00",
        "02/01/2026": "02/01/2026",
    }.items(),
)
def test_times_are_shown_in_utc_or_as_they_are(time, shown):
    assert event_table([Event(time, kind="lost")], 1).rows[0][0] == shown


def test_whole_numbers_may_be_written_otherwise(tmp_path):
    write_log(tmp_path, events=[{"step": 8.0, "replica": "2", "kind": "lost"}])
    assert read_findings(tmp_path).events == (Event(step=8, replica=2, kind="lost"),)


def test_a_damaged_file_is_not_taken_for_a_run_without_losses(tmp_path):
    (write_log(tmp_path) / "findings.json").write_text('{"events": [{"kind": "lost"},]}')
    assert "skipped: findings.json is empty or malformed" in printed(tmp_path)


def test_text_stays_text(tmp_path):
    markup = "<b>[/red]&\x1b\u202e\ud800"
    text = printed(write_log(tmp_path, events=[dict.fromkeys(EVENTS[0], markup)]))
    assert text.count("<b>[/red]&?") == 3
    escaped = "&lt;b&gt;[/red]&amp;?"
    assert html_rows(tmp_path) == [[escaped, "–", "–", escaped, escaped]]


def test_of_many_events_the_last_are_shown_and_all_are_counted(tmp_path):
    events = [{**EVENTS[0], "step": step} for step in range(5000)]
    events[-1] |= {"kind": "k" * 10**5, "text": "t" * 10**5}
    text = printed(write_log(tmp_path, events=events))
    assert "4,999 lost, 1 other. Showing the last 20 of 5,000." in text
    assert len(text) < 10**4
    rows = html_rows(tmp_path)
    assert [int(row[1]) for row in rows] == list(range(4000, 5000))
    assert rows[-1][3:] == ["k" * 31 + "…", "t" * 499 + "…"]


def test_a_later_finding_keeps_the_events(tmp_path):
    add_finding(write_log(tmp_path), "scan", "found nothing", {})
    assert json.loads((tmp_path / "findings.json").read_text())["events"] == EVENTS
    assert read_findings(tmp_path).plugins == {"scan": {"end": "found nothing"}}


def test_replicas_are_counted_in_integers_from_zero():
    (panel,) = panels({"elastic/replicas": Series([100, 200, 300], [3, 2, 3])})
    svg = base64.b64decode(draw(panel).partition(",")[2]).decode()
    labels = re.findall(r">([^<>]+)</text>", svg.partition('id="ytick_1"')[2])
    assert labels == ["0", "1", "2", "3", "elastic/replicas"]


@pytest.fixture
def job(tmp_path):
    """Replica 0 was restarted and wrote last, replica 1 was lost for good, and replica 2 ran throughout."""
    write_log(tmp_path / "job/replica_0/version_0", (0, 8), written=1)
    write_log(tmp_path / "job/replica_1/version_0", (0, 56), written=2)
    write_log(tmp_path / "job/replica_2/version_0", (0, 64), written=3)
    write_log(tmp_path / "job/replica_0/version_1", (24, 64), written=4)
    return tmp_path / "job"


def chosen(folder):
    return choose_run(find_runs(folder))[0].folder.relative_to(folder).as_posix()


def test_the_parent_folder_shows_the_replica_that_ran_throughout(job):
    text = printed(job)
    assert list(job.rglob("report.html")) == [job / "replica_2/version_0/report.html"]
    assert re.findall(r"│ (replica_\S+) +│ +(\d+) │ +(\d+) │", text) == [
        ("replica_0/version_1", "24", "64"),
        ("replica_1/version_0", "0", "56"),
        ("replica_2/version_0", "0", "64"),
    ]
    page = (job / "replica_2/version_0/report.html").read_text(encoding="utf-8")
    assert "<h1>job/replica_2/version_0</h1>" in page
    assert re.search(r"┃ replica_2 ┃ replica_1 ┃", printed([job, job / "replica_1"], compare))


def test_a_longer_log_of_an_earlier_job_is_not_chosen(job):
    write_log(job / "replica_0/version_2", (8, 16), written=5)
    assert chosen(job) == "replica_0/version_2"


def test_a_newer_run_beside_the_job_is_chosen(job):
    write_log(job.parent / "other", written=5)
    assert chosen(job.parent) == "other"


def test_a_replica_that_was_killed_before_its_first_row_is_passed_over(job):
    write_log(job / "replica_1/version_1", (), written=5)
    assert chosen(job) == "replica_2/version_0"
    for file in job.rglob("metrics.csv"):
        file.write_text("")
    with pytest.raises(ReportError):
        chosen(job)
