"""Text for terminals: other encodings, and no control signs."""

from __future__ import annotations

import io
import sys

import pytest
from rich.console import Console
from rich.table import Table

from lightning_sgd._system.terminal import Name, console, printable


@pytest.mark.parametrize(
    "text", ["a\x1b[31mb", "a\x9b2Jb", "a\x07b", "a\u202eb", "a\u200bb", "a\x00b", "a\x7fb"]
)
def test_control_signs_are_removed(text):
    shown = printable(text)
    assert shown.isprintable()
    assert shown[0] == "a"
    assert shown[-1] == "b"


def test_the_standard_output_never_fails(monkeypatch):
    stream = io.TextIOWrapper(io.BytesIO(), encoding="ascii")
    monkeypatch.setattr(sys, "stdout", stream)
    console().print("α – 中")
    stream.flush()
    assert stream.buffer.getvalue() == rb"\u03b1 \u2013 \u4e2d" + b"\n"


def test_names_in_tables_are_broken_after_signs_not_within_words():
    console = Console(width=24, file=io.StringIO())
    table = Table(box=None, padding=0, show_header=False)
    table.add_row(Name("rank/effective_rank/encoder.layer"))
    console.print(table)
    assert console.file.getvalue().split() == ["rank/effective_rank/", "encoder.layer"]
