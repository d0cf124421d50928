"""Generate the tables of the documentation. ``make tables`` runs this file.

Tables are committed, so that every page is complete on GitHub. Each stands between ``<!-- include: SOURCE -->`` and
``<!-- /include -->``, where SOURCE is a key of ``GENERATED`` or the path of a result file relative to the page.
"""

from __future__ import annotations

import inspect
import json
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from typing import Any

from docutils import nodes
from docutils.core import publish_doctree
from lightning.pytorch import LightningModule

import lightning_sgd
from lightning_sgd._run.metric_keys import DUPLICATE_KEYS
from lightning_sgd.catalogue import CATALOGUE, GROUPS, Group, Method, plugins

sys.path.insert(0, str(Path(__file__).parent))  # the tests load this file by its path
import headlines
import papers
import plan_validation
import skewed_data
import strategy_losses
import versions

DOCS = Path(__file__).resolve().parents[1]
INCLUDE = re.compile(r"^(<!-- include: (\S+) -->\n).*?^(<!-- /include -->)", re.M | re.S)
SHARDING = "sharded parameters: "
"""The beginning of the features that are ways to shard parameters."""
KINDS = {
    "optimizer": "Optimizer",
    "lr_scheduler": "Scheduler",
    "strategy": "Strategy",
    "monitor": "Monitor",
    "callback": "Callback",
    "model": "Model",
}
API_SECTIONS = (
    *CATALOGUE,
    *GROUPS,
    Group(title="LightningCLI", symbols=("ParamGroupsMixin",)),
    Group(title="Estimators", symbols=lightning_sgd.ESTIMATORS),
)
OWN_ROWS = {
    "HardSampleMonitor": (
        "hard_samples",
        "Ranks samples by their loss during an ordinary run, so that wrong labels come first.",
        ("label noise", "wrong labels"),
    ),
    "CommunicationMonitor": (
        "slow_network",
        "Measures how long ranks wait, names stragglers, and advises a strategy.",
        ("straggler", "hang", "bandwidth"),
    ),
}
"""Monitors that have a guide instead of a card: its name, their summary and their keywords."""


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Make a Markdown table."""
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines) + "\n"


def overview() -> str:
    """Make the README's table of classes, in the order of their kinds."""
    rows = [
        [f"[`{name}`](docs/{guide}.md)", KINDS["monitor"], summary, ", ".join(keywords)]
        for name, (guide, summary, keywords) in OWN_ROWS.items()
    ]
    rows += map(_overview_row, CATALOGUE)
    order = list(KINDS.values())
    rows.sort(key=lambda row: order.index(row[1]))
    return table(["Class", "Kind", "What it does", "Keywords"], rows)


def _overview_row(method: Method) -> list[str]:
    names = [plugin.name for plugin in method.plugins]
    taken = {word for name in OWN_ROWS.keys() & names for word in OWN_ROWS[name][-1]}
    link = f"[{_quoted(x for x in names if x not in OWN_ROWS)}]({method.card})"
    keywords = ", ".join(x for x in method.keywords if x not in taken)
    return [link, KINDS[_kind(method)], method.summary, keywords]


def contents() -> str:
    """Repeat the index's table of pages, with links that start from the README."""
    lines = (DOCS / "index.md").read_text(encoding="utf-8").splitlines()
    return "\n".join(line for line in lines if line.startswith("|")).replace("](", "](docs/")


def _kind(method: Method) -> str:
    kinds = [plugin.kind for plugin in method.plugins]
    if method.topic == "insight":
        return "monitor"
    return "strategy" if "strategy" in kinds else kinds[0]


def source_links(method: Method) -> str:
    """Make the line of a card that links to the functional core and to the adapters."""
    core = _source_file(import_module(f"lightning_sgd.functional.{method.core}"))
    adapters = (_source_file(getattr(lightning_sgd, plugin.name)) for plugin in method.plugins)
    first, *others = (f"[`{path}`](../../{path})" for path in dict.fromkeys([core, *adapters]))
    return f"Functional core: {first}. Adapter{'s' * (len(others) > 1)}: {', '.join(others)}."


def _source_file(value: Any) -> str:
    return Path(inspect.getfile(value)).resolve().relative_to(DOCS.parent).as_posix()


def rejected() -> str:
    """Make the table of features that some plug-ins reject, other than ways to shard parameters."""
    rows = (
        [feature, names]
        for feature, statuses in _tested().items()
        if not feature.startswith(SHARDING) and (names := _with_status(statuses, "refused"))
    )
    return table(["Feature", "Rejected by"], rows)


def sharding() -> str:
    """Make the table of the ways to shard parameters."""
    rows = (
        [
            feature.removeprefix(SHARDING),
            _with_status(statuses, "works"),
            _with_status(statuses, "refused") or "–",
        ]
        for feature, statuses in _tested().items()
        if feature.startswith(SHARDING)
    )
    return table(["Sharding", "Tested with", "Rejected by"], rows)


def _with_status(statuses: Mapping[str, str], status: str) -> str:
    return _quoted(name for name, each in statuses.items() if each == status)


def _quoted(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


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
            if declared not in DUPLICATE_KEYS and not _is_explained(declared, texts):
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
    return _quoted(names)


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


def verdicts(results: Path) -> str:
    """Make the table with one row per paper."""
    table = papers.table(results)
    return f"{table.summary()}\n\n{table.as_markdown()}"


def api() -> str:
    """Make a table of public names per method and group, each with its summary and source file."""
    return "\n".join(
        f"## {record.title}\n\n" + table(["Name", "Summary"], map(_api_row, record.symbols))
        for record in API_SECTIONS
    )


def _api_row(name: str) -> list[str]:
    public = inspect.unwrap(getattr(lightning_sgd, name))
    summary = " ".join((inspect.getdoc(public) or "").partition("\n\n")[0].split())
    summary = re.sub(r":math:`(.+?)`", r"$\1$", summary)
    summary = re.sub(r":\w+:`(?:~[\w.]+\.)?", "`", summary).replace("``", "`")
    return [f"[`{name}`](../{_source_file(public)})", summary.replace("|", r"\|")]


def reference() -> str:
    """Make the full docstrings that the HTML manual has in place of the tables of :func:`api`."""
    return "\n".join(
        f"## {record.title}\n\n" + "\n".join(map(_autodoc, record.symbols))
        for record in API_SECTIONS
    )


def _autodoc(name: str) -> str:
    value, directive, options = getattr(lightning_sgd, name), "autofunction", ""
    if isinstance(value, type):
        directive, options = "autoclass", "   :members:\n"
        public = _public_members(value)
        if hidden := sorted(x for x in vars(value) if x[0] != "_" and x not in public):
            options += f"   :exclude-members: +{', '.join(hidden)}\n"
        inherited = sorted(public - vars(value).keys())
        options += "".join(
            f"\n   .. automethod:: {x}\n" for x in inherited if f":meth:`{x}`" in value.__doc__
        )
    return f"```{{eval-rst}}\n.. {directive}:: lightning_sgd.{name}\n{options}```\n"


def _public_members(cls: type) -> set[str]:
    """Return the members to document. A plug-in mostly has hooks, so its docstring or a page must name them."""
    ours = [base for base in cls.__mro__ if base.__module__.startswith("lightning_sgd")]
    members = {name for base in ours for name in vars(base) if not name.startswith("_")}
    methods = [x for x in CATALOGUE if cls.__name__ in {plugin.name for plugin in x.plugins}]
    if not methods or issubclass(cls, LightningModule):
        return members
    docstring = inspect.cleandoc(cls.__doc__ or "")
    named = {"state_dict", "load_state_dict"}
    named |= set(re.findall(r":(?:meth|attr):`(\w+)`", docstring))
    for section in re.findall(r"^Attributes:\n((?: .*\n?)+)", docstring, re.MULTILINE):
        named |= set(re.findall(r"^    (\w+):", section, re.MULTILINE))
    card = (DOCS.parent / methods[0].card).read_text(encoding="utf-8")
    named |= set(re.findall(r"`(\w+)[`(]", card))
    return members & (named | _attributes_in_manual())


@cache
def _attributes_in_manual() -> set[str]:
    """Return every ``name`` that the manual writes as ``something.name``."""
    texts = (page.read_text(encoding="utf-8") for page in manual())
    return {name for text in texts for name in re.findall(r"[\w)]\.([a-z]\w*)", text)}


def manual() -> list[Path]:
    """Return the pages whose names are public: the README, the guides, the API reference and the cards."""
    guides = [x for x in DOCS.glob("*.md") if x.name != "internals.md"]
    return [DOCS.parent / "README.md", *sorted(guides), *sorted(DOCS.glob("methods/*.md"))]


def _tested() -> dict[str, dict[str, str]]:
    return json.loads((DOCS / "compatibility.json").read_text(encoding="utf-8"))


def _of_study(header: Sequence[str], rows: Callable[..., Iterable[list[str]]], study: str) -> str:
    results = strategy_losses.Results(versions.RESULTS)
    return versions.stamped(table(header, rows(results)), f"study_{study}")


GENERATED: Mapping[str, Callable[[], str]] = {
    "api": api,
    "contents": contents,
    "eight_ranks": partial(
        _of_study, strategy_losses.EIGHT_HEADER, strategy_losses.eight_rows, strategy_losses.STUDY
    ),
    "headlines": partial(headlines.headlines, versions.RESULTS),
    "metric_keys": metric_keys,
    "overview": overview,
    "papers": partial(verdicts, versions.RESULTS),
    "plan_validation": lambda: versions.stamped(
        table(plan_validation.HEADER, plan_validation.rows(versions.RESULTS)), "netlab_text"
    ),
    "rejected": rejected,
    "sharding": sharding,
    "skewed_data": partial(_of_study, skewed_data.HEADER, skewed_data.rows, skewed_data.STUDY),
    "strategy_losses": partial(
        _of_study, strategy_losses.HEADER, strategy_losses.rows, strategy_losses.STUDY
    ),
    **{f"source/{method.key}": partial(source_links, method) for method in CATALOGUE},
}


def pages() -> list[Path]:
    """List the README and the pages of the manual."""
    patterns = ("*.md", "methods/*.md", "experiments/*.md")
    return [DOCS.parent / "README.md", *sorted(page for p in patterns for page in DOCS.glob(p))]


def _result(file: Path) -> str:
    return versions.stamped(file.read_text(encoding="utf-8"), file.stem)


def refreshed(page: Path) -> str:
    """Return the text of a page with its tables brought up to date."""

    def fill(match: re.Match[str]) -> str:
        opening, source, closing = match.groups()
        generate = GENERATED.get(source)
        text = generate() if generate else _result(page.parent / source)
        return f"{opening}\n{text.strip()}\n\n{closing}"

    return INCLUDE.sub(fill, page.read_text(encoding="utf-8"))


if __name__ == "__main__":
    versions.RECORD.write_text(versions.refreshed_record(), encoding="utf-8")
    for page in pages():
        page.write_text(refreshed(page), encoding="utf-8")
