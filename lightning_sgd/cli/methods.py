"""``lightning-sgd list`` and ``lightning-sgd explain``."""

from __future__ import annotations

import json
import sys
from dataclasses import asdict
from importlib.resources import files
from pathlib import Path
from typing import ClassVar

from rich.console import Console, ConsoleOptions, Group, RenderResult
from rich.markdown import Markdown, MarkdownElement, TableElement
from rich.measure import Measurement
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from lightning_sgd._system.terminal import console
from lightning_sgd.catalogue import CATALOGUE, GROUPS, Kind, Method, find, search
from lightning_sgd.cli.errors import UsageError, did_you_mean

UNLIMITED = 10_000
"""Columns; wider than every table."""
GUIDES = {
    "HardSampleMonitor": "hard_samples",
    **dict.fromkeys(("CommunicationMonitor", "communication_monitor"), "slow_network"),
    **dict.fromkeys(("ethernet", "slow network", "bandwidth", "local_sgd_int2"), "slow_network"),
    **dict.fromkeys(("int1", "int2", "int4", "int8"), "strategies#Compression"),
    **dict.fromkeys(("clusters", "ranks_per_replica", "FSDP2"), "strategies#Replicas"),
    **dict.fromkeys(("preemption", "SIGTERM"), "checkpoints#Preemption"),
    **dict.fromkeys(("param_groups", "parameter_groups"), "command_line#Parameter groups"),
    **dict.fromkeys(("RandomStates", "ResumableDataLoader", "export_checkpoint"), "checkpoints"),
    **{
        name: "aggregation"
        for group in GROUPS
        if {"Aggregator", "PreAggregator", "Attack"}.intersection(group.symbols)
        for name in group.symbols
    },
}
"""Names that a page of the manual or its section explains, and no card. ``pyproject.toml`` lists these pages."""


def print_methods(kind: Kind | None = None, as_json: bool = False) -> None:
    """Print the methods and their classes."""
    chosen = [
        method
        for method in CATALOGUE
        if kind is None or kind in {plugin.kind for plugin in method.plugins}
    ]
    if as_json:
        sys.stdout.write(json.dumps([_record(method) for method in chosen], indent=1) + "\n")
        return
    if chosen:
        _print_entries(chosen)
    else:
        console().print(f"No method of this version is of the kind {kind}.")


def _print_entries(methods: list[Method]) -> None:
    out = console()
    for method in methods:
        out.print(_entry(method))
    out.print(Text("`lightning-sgd explain NAME` shows the card of one method.", style="dim"))


def _entry(method: Method) -> Group:
    """Show a method so that nothing is cut in 40 columns: each class has a line, with its kind before it."""
    classes = Table.grid(padding=(0, 2, 0, 0))
    classes.add_column(no_wrap=True)
    classes.add_column(style="cyan", overflow="fold")
    for plugin in method.plugins:
        classes.add_row(plugin.kind, plugin.name)
    title = Text.assemble((method.title, "bold"), f" ({method.paper.year})")
    return Group(title, Padding(Text(method.summary), (0, 0, 0, 2)), Padding(classes, (0, 0, 1, 2)))


def _record(method: Method) -> dict[str, object]:
    return {
        "key": method.key,
        "title": method.title,
        "summary": method.summary,
        "use_when": method.use_when,
        "keywords": list(method.keywords),
        "topic": method.topic,
        "paper": asdict(method.paper),
        "classes": [
            {"name": plugin.name, "kind": plugin.kind, "class_path": plugin.class_path}
            for plugin in method.plugins
        ],
        "helpers": list(method.helpers),
    }


class CardTable(TableElement):
    """A table of a card; written cell below cell where the terminal is too narrow for its longest words."""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Render the table."""
        (table,) = super().__rich_console__(console, options)
        assert isinstance(table, Table)
        for column in table.columns:
            column.overflow = "fold"
        # Measured without a limit: otherwise every table fits, and its words are cut.
        needed = Measurement.get(console, options.update(max_width=UNLIMITED), table).minimum
        if needed <= options.max_width or self.header is None or self.header.row is None:
            yield table
            return
        headings = [cell.content for cell in self.header.row.cells]
        for row in self.body.rows if self.body else ():
            yield Text()
            for heading, cell in zip(headings, row.cells, strict=False):
                name = f"{heading.plain}: " if heading.plain else ""
                yield Text.assemble((name, "bold"), cell.content, overflow="fold")


class Card(Markdown):
    """Markdown whose tables are never cut."""

    elements: ClassVar[dict[str, type[MarkdownElement]]] = {
        **Markdown.elements,
        "table_open": CardTable,
    }


def named_method(name: str) -> Method:
    """Find the method that a user has named."""
    method = find(name)
    if method is None:
        names = [text for one in CATALOGUE for text in (one.key, one.title, *one.symbols)]
        hint = did_you_mean(name, names, "see `lightning-sgd list`")
        raise UsageError(f"unknown method '{name}': {hint}")
    return method


def print_card(name: str) -> None:
    """Print the guide or card for this name or keyword, or list the methods that share the keyword."""
    guide = next((x for key, x in GUIDES.items() if name.casefold() in (key.casefold(), x)), None)
    matches = [] if guide or find(name) else search(name)
    if len(matches) > 1:
        _print_entries(matches)
        return
    if guide:  # beside the folder of cards, in a checkout and in a wheel
        folder = Path(str(files("lightning_sgd") / "cards")).resolve().parent
        page, _, section = guide.partition("#")
        text = (folder / f"{page}.md").read_text(encoding="utf-8")
        if section:
            text = text[text.index(f"\n## {section}\n") + 2 :].partition("\n## ")[0]
    else:
        text = read_card(matches[0] if matches else named_method(name))
    out = console()
    # Spelt before it is laid out: spelt afterwards, longer words would break the columns of tables.
    out.print(Card(text))


def read_card(method: Method) -> str:
    """Read the card of a method from the installed package."""
    return (files("lightning_sgd") / "cards" / f"{method.key}.md").read_text(encoding="utf-8")
