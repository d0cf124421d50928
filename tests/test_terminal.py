"""Text for terminals: other encodings, and no control signs."""

from __future__ import annotations

import io
import sys

import pytest
from rich.console import Console
from rich.table import Table

from lightning_sgd._system.terminal import Name, console, printable, spell

SPELLINGS = {
    "wₜ₊₁ = uₜ − η₁ gₜ": "w_(t+1) = u_t - eta_1 g_t",
    "κ̃² ≤ Ω, x⁻¹ → ∞": "kappa~^2 <= Omega, x^(-1) -> inf",
    "„naïve“ – ½ …": '"naive" - 1/2 ...',
    "⟨w, x⟩ in 5 µs": "<w, x> in 5 us",
    "中": "?",
    "plain": "plain",
}


@pytest.mark.parametrize(("text", "spelt"), SPELLINGS.items())
def test_spellings_in_ascii(text, spelt):
    assert spell(text, "ascii") == spelt


def test_what_an_encoding_has_stays_as_it_is():
    assert spell("naïve – ½ … α", "cp1252") == "naïve – ½ … alpha"
    assert spell("naïve – α 中", "utf-8") == "naïve – α 中"
    assert spell("\ud800", "utf-8") == "?", "half a character, as JSON may hold it"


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
    assert stream.buffer.getvalue() == b"alpha - ?\n"


def test_names_in_tables_are_broken_after_signs_not_within_words():
    console = Console(width=24, file=io.StringIO())
    table = Table(box=None, padding=0, show_header=False)
    table.add_row(Name("rank/effective_rank/encoder.layer"))
    console.print(table)
    assert console.file.getvalue().split() == ["rank/effective_rank/", "encoder.layer"]
