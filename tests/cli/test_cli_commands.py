"""The commands that need no training, and how they are found."""

from __future__ import annotations

import io
import json
import os
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
from rich.console import Console

import lightning_sgd
from lightning_sgd.catalogue import CATALOGUE
from lightning_sgd.cli.entry import COMMANDS, OWN_COMMANDS
from lightning_sgd.cli.methods import Card, read_card


@pytest.fixture
def output(command, capsys, monkeypatch):
    """What a command prints in a terminal of 100 columns."""
    monkeypatch.setenv("COLUMNS", "100")

    def run(*words):
        command(*words)
        return capsys.readouterr().out

    return run


def test_without_arguments_the_help_is_shown(command, capsys):
    command()
    shown = capsys.readouterr().out
    with pytest.raises(SystemExit) as stop:
        command("--help")
    assert stop.value.code == 0
    assert capsys.readouterr().out == shown


def test_the_help_has_one_line_per_command(output):
    lines = output().splitlines()
    own = {"list", "explain", "report", "inspect", "scan", "plan", "doctor", "complete"}
    assert set(OWN_COMMANDS) == own | {"export", "reproduce", "study"}
    assert set(COMMANDS) == {"fit", "validate", "test", "predict", *OWN_COMMANDS}
    for name, summary in COMMANDS.items():
        assert [line.split() for line in lines if line.strip().startswith(f"{name} ")] == [
            [name, *summary.split()]
        ]


@pytest.mark.ranks
def test_a_mistake_is_one_line_in_a_shell_too(tmp_path):
    result = subprocess.run(
        [sys.executable, "-m", "lightning_sgd", "fit", "--optimizer", "Mass"],
        capture_output=True,
        text=True,
        cwd=tmp_path,
        check=False,
    )
    assert result.returncode == 2
    assert result.stdout == ""
    assert result.stderr == "lightning-sgd: error: unknown optimizer 'Mass': did you mean 'MaSS'?\n"


def test_the_version(command, capsys):
    with pytest.raises(SystemExit) as stop:
        command("--version")
    assert stop.value.code == 0
    assert capsys.readouterr().out.startswith(
        f"lightning-sgd {lightning_sgd.__version__} (lightning "
    )


@pytest.mark.parametrize("method", CATALOGUE, ids=lambda method: method.key)
def test_the_list_shows_every_method(output, method):
    text = " ".join(output("list").split())
    for expected in (method.title, str(method.paper.year), *(p.name for p in method.plugins)):
        assert expected in text
    assert method.summary.split()[0] in text


def in_a_terminal(*words, encoding="utf-8", columns=80):
    """What a command writes to a pipe of an encoding; its exit code is 0."""
    environment = {
        **os.environ,
        "COLUMNS": str(columns),
        "PYTHONIOENCODING": encoding,
        "LC_ALL": "C",
        "NO_COLOR": "1",
    }
    done = subprocess.run(
        [Path(sysconfig.get_path("scripts"), "lightning-sgd"), *words],
        capture_output=True,
        env=environment,
        check=False,
    )
    assert done.returncode == 0, done.stderr.decode(errors="replace")
    assert b"\x1b" not in done.stdout
    return done.stdout.decode(encoding)


@pytest.mark.ranks
@pytest.mark.parametrize("columns", [80, 40])
@pytest.mark.parametrize("encoding", ["ascii", "cp1252"])
def test_the_list_is_whole_in_terminals_of_other_encodings_and_widths(encoding, columns):
    lines = [
        line.strip()
        for line in in_a_terminal("list", encoding=encoding, columns=columns).split("\n")
    ]
    assert max(map(len, lines)) <= columns
    for method in CATALOGUE:
        assert f"{method.title} ({method.paper.year})" in lines
        for plugin in method.plugins:
            assert plugin.kind in lines[[line.split()[-1:] for line in lines].index([plugin.name])]
    text = " ".join(" ".join(lines).split())
    assert all(method.summary in text for method in CATALOGUE)


@pytest.mark.ranks
@pytest.mark.parametrize("encoding", ["ascii", "cp1252"])
def test_a_card_is_escaped_in_other_encodings(encoding):
    text = in_a_terminal("explain", "tail_index", encoding=encoding)
    assert r"\u03b1" in text


@pytest.mark.parametrize("columns", [80, 40])
@pytest.mark.parametrize("method", CATALOGUE, ids=lambda method: method.key)
def test_nothing_of_a_card_is_cut(method, columns):
    def dots(width):
        console = Console(width=width, file=io.StringIO())
        console.print(Card(read_card(method)))
        return console.file.getvalue().count("…")

    assert dots(columns) == dots(400), "Rich marks with dots what it cuts"


def test_every_class_of_the_list_stands_beside_its_kind(output):
    words = [line.split() for line in output("list").splitlines()]
    for method in CATALOGUE:
        for plugin in method.plugins:
            assert [plugin.kind, plugin.name] in words


def test_the_list_as_json(output):
    found = json.loads(output("list", "--json", "--kind", "strategy"))
    expected = {m.key: m for m in CATALOGUE if "strategy" in {p.kind for p in m.plugins}}
    assert {record["key"] for record in found} == set(expected)
    for record in found:
        method = expected[record["key"]]
        assert (record["title"], record["summary"]) == (method.title, method.summary)
        assert record["paper"]["year"] == method.paper.year
        assert {c["name"]: c["kind"] for c in record["classes"]} == {
            p.name: p.kind for p in method.plugins
        }
        assert all(c["class_path"] == f"lightning_sgd.{c['name']}" for c in record["classes"])


def test_the_list_of_one_kind(output):
    assert "MaSS" in output("list", "--kind", "optimizer")
    assert "MaSS" not in output("list", "--kind", "model")


@pytest.mark.parametrize("name", ["mass", "MASS", "mass_hyperparameters", "CONDITIONNUMBERS"])
def test_a_card_is_shown_by_any_name_of_its_method(output, name):
    text = output("explain", name)
    assert "MaSS" in text.splitlines()[0] or "MaSS" in text.splitlines()[1]
    assert "class_path: lightning_sgd.MaSS" in text


@pytest.mark.parametrize(
    ("name", "title"),
    [
        ("HardSampleMonitor", "Finding wrong labels"),
        ("communicationmonitor", "My network is slow"),
        ("communication_monitor", "My network is slow"),
        ("parameter_groups", "Parameter groups"),
        ("clusters", "Replicas"),
        ("RandomStates", "Checkpoints"),
        ("param_groups", "Parameter groups"),
        ("int2", "Compression"),
        ("preemption", "Preemption"),
        ("Krum", "Robust aggregation"),
        ("PrioritySampling", "Prioritized SGD"),
    ],
)
def test_a_class_with_a_guide_is_explained_by_it(output, name, title):
    assert title in "".join(output("explain", name).splitlines()[:2])


def test_a_section_of_a_guide_comes_with_its_subsections_alone(output):
    shown = output("explain", "SIGTERM")
    assert "The grace period" in shown
    assert "Editing a checkpoint" not in shown


def test_the_page_of_every_plugin_names_it(output):
    for name in (plugin.name for each in CATALOGUE for plugin in each.plugins):
        assert name in "".join(output("explain", name).split()), name


@pytest.mark.parametrize("method", CATALOGUE, ids=lambda method: method.key)
def test_a_card_shows_nothing_of_its_markup(output, method):
    assert read_card(method).startswith("#")
    text = output("explain", method.key)
    for markup in (
        "Include.",
        "```",
        ":::",
        "{math}",
        "{class}",
        "{func}",
        "$",
        "\\frac",
        "\\alpha",
        "|---",
    ):
        assert markup not in text, markup


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("fitt", "unknown command 'fitt': did you mean 'fit'?"),
        ("List", "unknown command 'List': did you mean 'list'?"),
        ("zzzz", "unknown command 'zzzz': see `lightning-sgd --help`"),
        ("--hepl", "unknown option '--hepl': did you mean '--help'?"),
        ("doctor --confg x", "unknown option '--confg': did you mean '--config'?"),
        ("list --jsno", "unknown option '--jsno': did you mean '--json'?"),
        ("list --zzzzzz", "unknown option '--zzzzzz': see `lightning-sgd --help`"),
        ("explain mas", "unknown method 'mas': did you mean 'MaSS'?"),
        ("explain zzzz", "unknown method 'zzzz': see `lightning-sgd list`"),
        ("explain", "the following arguments are required: NAME"),
        ("report nowhere", "run folder 'nowhere' does not exist"),
    ],
)
def test_a_mistake_is_one_line(complaint, words, message):
    assert complaint(*words.split()) == message


def test_an_unknown_kind_lists_those_that_there_are(complaint):
    assert "'optimizer'" in complaint("list", "--kind", "optimiser")
