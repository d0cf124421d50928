"""Markdown made from the catalogue, the conformance suites and the results of the reproductions."""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from html import escape
from typing import TYPE_CHECKING

from docutils import nodes
from docutils.core import publish_doctree

import lightning_sgd
from lightning_sgd._claims import CLAIMS, WITHOUT_CLAIM
from lightning_sgd._claims.tables import claims_table
from lightning_sgd.catalogue import CATALOGUE, GROUPS, find, plugins

if TYPE_CHECKING:
    from pathlib import Path

SHARDING = "sharded parameters: "
PAIRS = "strategy: "
COMBINATIONS = "all monitors and settings: "
"""Beginnings of the features that have tables of their own."""
DEPRECATED = "communication/"
"""Beginning of the metric keys that loggers no longer get."""
HEADINGS = {
    "optimizer": "Optimizers",
    "lr_scheduler": "Schedulers",
    "callback": "Callbacks",
    "strategy": "Strategies",
}
SIGNS = {"works": "✓", "refused": "refused", "": "–"}


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Make a Markdown table."""
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines) + "\n"


def overview(card: str = "methods/{key}.md") -> str:
    """Make the table of methods: one row each, with a link to the card."""
    return table(
        ["Method", "Switch it on with", "What it does", "Paper"],
        (
            [
                f"[{m.title}]({card.format(key=m.key)})",
                ", ".join(f"`{plugin.class_path}`" for plugin in m.plugins),
                m.summary,
                f"[{m.paper.venue} {m.paper.year}]({m.paper.url})",
            ]
            for m in CATALOGUE
        ),
    )


def gallery() -> str:
    """Make a grid with a picture of each method that leads to its card."""
    parts = (
        f'<a href="methods/{m.key}.html"><img src="_static/{m.key}.png" alt="" loading="lazy">'
        f"<b>{escape(m.title)}</b> {escape(m.summary)}</a>"
        for m in CATALOGUE
    )
    return "\n".join(["```{raw} html", '<div class="gallery">', *parts, "</div>", "```", ""])


def compatibility(pairs: Mapping[str, Mapping[str, str]]) -> str:
    """Make the tables of what works together: one for each kind of plug-in, with a row per feature."""
    parts = []
    for kind, heading in HEADINGS.items():
        names = [plugin.name for plugin in plugins(kind)]
        rows = (
            [feature, _summarise(names, statuses)]
            for feature, statuses in pairs.items()
            if not feature.startswith((SHARDING, PAIRS, COMBINATIONS)) and statuses.keys() & names
        )
        parts.append(f"## {heading}\n\n{_quoted(names)}.\n\n{table(['Feature', heading], rows)}")
    return "\n".join(parts)


def _summarise(names: Sequence[str], statuses: Mapping[str, str]) -> str:
    """Say what holds for most plug-ins, and name the others."""
    groups: dict[str, list[str]] = {}
    for name in names:
        groups.setdefault(SIGNS[statuses[name]] if name in statuses else "no test", []).append(name)
    usual, *others = sorted(groups, key=lambda sign: -len(groups[sign]))
    exceptions = [f"{_quoted(groups[sign])}: {sign}" for sign in others]
    return "; ".join([*exceptions, f"{'the others' if others else 'all'}: {usual}"])


def _quoted(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def by_plugin(pairs: Mapping[str, Mapping[str, str]], beginning: str) -> str:
    """Make the table of some features, such as ways to shard parameters: one row per plug-in, one column per way."""
    ways = {
        feature.removeprefix(beginning): statuses
        for feature, statuses in pairs.items()
        if feature.startswith(beginning)
    }
    kinds = {plugin.name: plugin.kind for method in CATALOGUE for plugin in method.plugins}
    names = {name for statuses in ways.values() for name in statuses}
    # Optimizers first: they are what most readers look for.
    in_order = sorted(names, key=lambda name: (kinds[name] != "optimizer", kinds[name], name))
    rows = (
        [f"`{name}`", *(SIGNS[statuses.get(name, "")] for statuses in ways.values())]
        for name in in_order
    )
    return table(["Plug-in", *ways], rows)


def metric_keys() -> str:
    """Make the table of all metric keys, from the tables in the docstrings of the classes that log them.

    Raises:
        ValueError: If a class declares a key that its docstring does not explain.
    """
    loggers: dict[tuple[str, str], list[str]] = {}
    for plugin in plugins():
        rows = list(_explained_keys(getattr(lightning_sgd, plugin.name)))
        texts = [key for keys, _ in rows for key in keys]
        for declared in plugin.metric_keys:
            if not declared.startswith(DEPRECATED) and not _is_explained(declared, texts):
                raise ValueError(f"the docstring of {plugin.name} has no row for {declared!r}")
        for keys, meaning in rows:
            row = ", ".join(f"`{key}`" for key in keys), meaning
            loggers.setdefault(row, []).append(plugin.name)
    in_order = sorted(loggers.items(), key=lambda item: item[0][0].partition("/")[0])
    return table(
        ["Key", "Meaning", "Logged by"],
        ([keys, meaning, _list_classes(names)] for (keys, meaning), names in in_order),
    )


def _list_classes(names: Sequence[str]) -> str:
    if set(names) == {plugin.name for plugin in plugins() if plugin.kind == "strategy"}:
        return "every strategy"
    return ", ".join(f"{{class}}`~lightning_sgd.{name}`" for name in names)


def _explained_keys(cls: type) -> Iterator[tuple[list[str], str]]:
    """Find the rows "key, meaning" in a docstring; a key ``…_high`` continues the one before."""
    # Roles of Sphinx are unknown to docutils alone, and harmless here.
    quiet = {"report_level": 5, "halt_level": 5}
    document = publish_doctree(inspect.getdoc(cls) or "", settings_overrides=quiet)
    for found in document.findall(nodes.table):
        header, *rows = found.findall(nodes.row)
        if header[0].astext().lower() != "key":
            continue
        for key_cell, meaning in rows:
            keys: list[str] = []
            for literal in key_cell.findall(nodes.literal):
                text = literal.astext()
                keys.append(text.replace("…", keys[0].rpartition("_")[0]) if "…" in text else text)
            yield keys, " ".join(_markdown(part) for part in meaning)


def _markdown(paragraph: nodes.Element) -> str:
    signs = {nodes.literal: "`", nodes.math: "$", nodes.emphasis: "*"}
    parts = ((signs.get(type(part), ""), part.astext()) for part in paragraph)
    return (
        "".join(f"{sign}{text}{sign}" for sign, text in parts)
        .replace("\n", " ")
        .replace("|", r"\|")
    )


def _is_explained(declared: str, keys: Iterable[str]) -> bool:
    """Compare ``a/*`` with ``a/<layer>``: both stand for any text."""
    patterns = (re.sub(r"<.+?>|\\\*", ".+", re.escape(key)) for key in keys)
    return any(re.fullmatch(pattern, declared) for pattern in patterns)


def claims(results: Path) -> str:
    """Make the table of the papers' claims from the results of the reproductions."""
    missing = (
        f"- [{method.title}](methods/{key}.md): {reason}."
        for key, reason in WITHOUT_CLAIM.items()
        if (method := find(key))
    )
    table = claims_table(CLAIMS, results, card="methods/{}.md")
    return "\n".join(
        [table.summary(), "", table.as_markdown(), "Not in the table:", "", *missing, ""]
    )


def reference() -> str:
    """Make an autodoc entry for every public name: method by method, then group by group."""
    parts = [
        _section(m.title, m.symbols, f"The card of the method is [here](methods/{m.key}.md).\n")
        for m in CATALOGUE
    ]
    return "\n".join([*parts, *(_section(group.title, group.symbols) for group in GROUPS)])


def _section(title: str, names: Iterable[str], intro: str = "") -> str:
    return f"## {title}\n\n{intro}\n" + "\n".join(_autodoc(name) for name in names)


def _autodoc(name: str) -> str:
    is_class = isinstance(getattr(lightning_sgd, name), type)
    directive, options = ("autoclass", "   :members:\n") if is_class else ("autofunction", "")
    return f"```{{eval-rst}}\n.. {directive}:: lightning_sgd.{name}\n{options}```\n"


def write(folder: Path, compatibility_file: Path, results: Path) -> None:
    """Write every generated page into ``folder``."""
    folder.mkdir(exist_ok=True)
    pages = {
        "gallery.md": gallery(),
        "metric_keys.md": metric_keys(),
        "overview.md": overview(),
        "combinations.md": by_plugin(json.loads(compatibility_file.read_text()), COMBINATIONS),
        "claims.md": claims(results),
        "compatibility.md": compatibility(json.loads(compatibility_file.read_text())),
        "reference.md": reference(),
        "sharding.md": by_plugin(json.loads(compatibility_file.read_text()), SHARDING),
        "strategies.md": by_plugin(json.loads(compatibility_file.read_text()), PAIRS),
    }
    for name, text in pages.items():
        (folder / name).write_text(text)
