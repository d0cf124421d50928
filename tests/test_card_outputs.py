"""The output that a card quotes is what the command before it prints."""

import re
import runpy
import shlex
import sys
from pathlib import Path

import pytest

from lightning_sgd.cli import main

ROOT = Path(__file__).parents[1]
NUMBER = re.compile(r"(?<![\w.])\d+(?:\.\d+)?")


def quotes():
    for card in sorted(ROOT.glob("docs/methods/*.md")):
        found = re.findall(r"(.*)\n\n```text\n((?s:.*?))```", card.read_text("utf-8"))
        for line, quote in found:
            yield pytest.param(line, quote, id=f"{card.stem}-{quote.partition(':')[0]}")


def words_and_numbers(text):
    """Leave out the folders of files, and the line breaks, which depend on the numbers."""
    text = re.sub(r"(?<=: )\S*[/\\]", "", text)
    # Draws by priority diverge after the first difference in rounding.
    text = re.sub(r"indices \d+, \d+, \d+", "three indices", text)
    return NUMBER.sub("#", text).split(), list(map(float, NUMBER.findall(text)))


@pytest.mark.parametrize(("line", "quote"), list(quotes()))
@pytest.mark.measurement
def test_a_card_quotes_what_its_command_prints(line, quote, tmp_path, monkeypatch):
    command = re.search(r"`((?:lightning-sgd fit|python) .*?)`", line)
    assert command, "name the command in the line before its output"
    program, *words = (
        str(ROOT / word) if word.startswith("examples/") else word
        for word in shlex.split(command[1])
    )
    printed = []

    def keep(text, extra):
        if extra["moment"] == "end" and text.startswith(quote.partition(":")[0]):
            printed.append(text)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", [program])
    monkeypatch.setattr("lightning_sgd._run.run.rank_zero_info", keep)
    monkeypatch.setattr("lightning_sgd.callbacks._monitoring.figures._rendered", lambda *_: b"")
    if program == "python":
        runpy.run_path(*words, run_name="__main__")
    else:
        main([*words, "--trainer.enable_progress_bar=false"])
    text, (expected, numbers) = "\n".join(printed), words_and_numbers(quote)
    # Processors round differently, and hundreds of steps amplify that.
    assert words_and_numbers(text) == (expected, pytest.approx(numbers, rel=0.05)), text
