"""What the benchmarks share: their parser, their tables and the line that names the machine."""

from __future__ import annotations

import importlib
import re
import sys
from importlib.machinery import ModuleSpec
from importlib.metadata import version
from pathlib import Path

import pytest
from rich.table import Table


@pytest.fixture
def shared(monkeypatch, root):
    monkeypatch.syspath_prepend(root)
    return importlib.import_module("benchmarks._shared")


def test_a_published_file_has_its_tables_and_the_version(shared, tmp_path, capsys):
    cell, table, file = 40 * "[b] wide " + "cell", Table("name"), tmp_path / "new" / "table.md"
    table.add_row(cell)
    shared.publish(file, shared.markdown([["a", "b"], [1, "`x`"]]), table)
    text = file.read_text("utf-8")
    plain, rich, machine = text.split("\n\n")
    assert plain == "| a | b |\n| --- | --- |\n| 1 | `x` |"
    assert rich.splitlines()[2:] == [f"| {cell} |"]
    assert machine.startswith(f"lightning-sgd {version('lightning-sgd')} and torch ")
    assert capsys.readouterr().out == f"{text}\n"


def test_the_command_can_be_pasted(shared, monkeypatch):
    spec = ModuleSpec("benchmarks.netlab.__main__", None)
    monkeypatch.setattr(sys.modules["__main__"], "__spec__", spec)
    monkeypatch.setattr(sys, "argv", ["__main__.py", "--output", "my results"])
    assert shared.command() == "`python -m benchmarks.netlab --output 'my results'`"
    parser = shared.argument_parser("", output=Path("runs"), quick="a smoke test")
    assert vars(parser.parse_args()) == {"output": Path("my results"), "quick": False}
    assert vars(parser.parse_args(["--quick"])) == {"output": Path("runs"), "quick": True}


def test_no_script_has_its_own_parser_table_format_or_machine(root):
    own = re.compile(r"ArgumentParser\(|Console\(|---|cpuinfo")
    found = [x.name for x in root.glob("benchmarks/**/*.py") if own.search(x.read_text("utf-8"))]
    assert found == ["_shared.py"]
