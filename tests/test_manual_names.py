"""The names, arguments, members, flags and metric keys that the manual shows exist: they are the public interface."""

from __future__ import annotations

import ast
import dis
import inspect
import re
from contextlib import suppress
from fnmatch import fnmatchcase
from functools import cache
from importlib import import_module
from pkgutil import resolve_name

import pytest

import lightning_sgd
from lightning_sgd.catalogue import plugins
from lightning_sgd.cli.completion import _training_parsers
from lightning_sgd.cli.entry import _own_parser

EXPORTED = [*lightning_sgd.__all__, *lightning_sgd.ESTIMATORS, "ParamGroupsMixin"]
MODULES = """
builtins collections collections.abc
torch.amp torch.distributed torch.distributed.fsdp torch.distributed.tensor torch.nn torch.nn.utils.rnn
torch.optim torch.optim.lr_scheduler torch.utils.data
lightning.pytorch lightning.pytorch.callbacks lightning.pytorch.cli lightning.pytorch.loggers lightning.pytorch.plugins
lightning.pytorch.strategies lightning.pytorch.tuner lightning_sgd.strategies._comm.failures
"""
"""Those whose classes the manual names without their module."""
OTHER_NAMES = """
BatchEncoding Conv1D FedAdam FedAvg GridSearchCV LeafSpec LightningDataset Manager ManagerServer ModelOutput NBEATSModel
PeriodicModelAverager Pipeline PyTorchJob ZeroRedundancyOptimizer
Average Count DiLoCo Max Median Min NaN NaT Std Sum Summe Total
"""
"""Classes of libraries that this file does not import, and values in tables and configs."""
OUR_OBJECTS = {"callback", "finding", "found", "metric", "monitor", "numbers", "rule", "strategy"}
"""What the manual calls instances of our classes."""
OTHER_FLAGS = "--bind --heartbeat_timeout_ms --join_timeout_ms --max-restarts --nproc-per-node --parts --shm-size"
"""Those of other programs, which the manual shows without their command."""
FILE = re.compile(r"[\w./]+\.(py|json)")


def code_in(text):
    """Return the code blocks, other than printed output, and the inline code of a page, other than files."""
    block = re.compile(r"^```(\w*)\n(.*?)^```", re.MULTILINE | re.DOTALL)
    blocks = [code for language, code in block.findall(text) if language != "text"]
    spans = re.findall(r"`([^`\n]+)`", block.sub("", text))
    return blocks + [span for span in spans if not FILE.fullmatch(span)]


def syntax_nodes(text):
    for code in code_in(text):
        with suppress(SyntaxError):
            yield from ast.walk(ast.parse(code))


def our_name(node):
    """Return the exported name that an expression such as ``MaSS`` or ``lightning_sgd.MaSS`` stands for, if any."""
    name = ast.unparse(node).removeprefix("lightning_sgd.")
    return name if name in EXPORTED else None


def missing_names(text):
    paths = re.findall(r"\blightning_sgd(?:\.\w+)+", "\n".join(code_in(text)))
    for node in syntax_nodes(text):
        if isinstance(node, ast.ImportFrom) and node.module.startswith("lightning_sgd"):
            paths += [f"{node.module}.{each.name}" for each in node.names]
    for path in paths:
        try:
            resolve_name(path)
        except (AttributeError, ImportError):
            yield path
    for code in code_in(text):
        name = re.match(r"([A-Z]+[a-z][A-Za-z\d]*)(?:$|[(.])", code)
        if name and name[1] not in known_names():
            yield name[1]


@cache
def known_names():
    modules = map(import_module, MODULES.split())
    return {*EXPORTED, *OTHER_NAMES.split(), *(name for module in modules for name in dir(module))}


def missing_arguments(text):
    for node in syntax_nodes(text):
        if isinstance(node, ast.Call) and (name := our_name(node.func)):
            signature = inspect.signature(getattr(lightning_sgd, name))
            for keyword in filter(None, (each.arg for each in node.keywords)):
                try:
                    signature.bind_partial(**{keyword: None})
                except TypeError:
                    yield f"{name}({keyword})"


def missing_members(text):
    for node in syntax_nodes(text):
        if not isinstance(node, ast.Attribute):
            continue
        owner = node.value.func if isinstance(node.value, ast.Call) else node.value
        name = our_name(owner)
        if name and inspect.isclass(getattr(lightning_sgd, name)):
            candidates = [name]
        elif name or ast.unparse(owner) in OUR_OBJECTS:
            candidates = EXPORTED
        else:
            continue
        if not any(node.attr in members_of(each) for each in candidates):
            yield ast.unparse(node)


@cache
def members_of(name):
    """Return the members of an exported class, with its fields and the attributes that its methods assign."""
    cls = getattr(lightning_sgd, name)
    if not inspect.isclass(cls):
        return set()
    ours = [base for base in cls.__mro__ if base.__module__.startswith("lightning_sgd")]
    return {*dir(cls), *(member for base in ours for member in attributes_of(base))}


@cache
def attributes_of(cls):
    found = set(inspect.get_annotations(cls))
    for method in filter(inspect.isfunction, vars(cls).values()):
        stores = dis.get_instructions(inspect.unwrap(method))
        found |= {each.argval for each in stores if each.opname == "STORE_ATTR"}
    return found


@cache
def flags_by_command():
    (commands,) = (x.choices for x in _own_parser()._actions if isinstance(x.choices, dict))
    parsers = {**commands, **_training_parsers()}
    return {name: set(parser._option_string_actions) for name, parser in parsers.items()}


def missing_flags(text):
    commands = flags_by_command()
    for code in code_in(text):
        for line in code.replace("\\\n", " ").splitlines():
            command = re.match(r"(?:\$ )?(?:lightning-sgd )?(\w+) ", line)
            if command and command[1] in commands:
                known = commands[command[1]]
            elif line.startswith("--"):
                known = set(OTHER_FLAGS.split()).union(*commands.values())
            else:
                continue
            for flag in re.findall(r"(?<!\S)--[\w.+-]+", line):
                # The arguments of a model, a data module or an optimizer depend on its class.
                if flag not in known and not re.match(
                    r"--(model|data|optimizer|lr_scheduler)\.", flag
                ):
                    yield flag


def missing_metric_keys(text):
    declared = [key for plugin in plugins() for key in plugin.metric_keys]
    prefixes = {key.partition("/")[0] for key in declared}
    for code in code_in(text):
        for key in re.findall(r"(?<![\w./-])[a-z_]+/[\w/<>*…]+(?:\.\d+)?", code):
            pattern = re.sub(r"<.+?>|…", "*", key)
            is_declared = any(fnmatchcase(key, x) or fnmatchcase(x, pattern) for x in declared)
            if key.partition("/")[0] in prefixes and not is_declared:
                yield key


CHECKS = missing_names, missing_arguments, missing_members, missing_flags, missing_metric_keys


@pytest.fixture(scope="module")
def pages(tables, root):
    texts = {page: page.read_text(encoding="utf-8") for page in tables.manual()}
    # The first column of this page has the names of other libraries.
    theirs = root / "docs/coming_from.md"
    texts[theirs] = re.sub(r"(?m)^\|[^|]*\|", "", texts[theirs])
    for config in root.glob("examples/**/*.yaml"):
        texts[config] = f"```yaml\n{config.read_text(encoding='utf-8')}```\n"
    return texts


@pytest.mark.parametrize("find_missing", CHECKS)
def test_what_the_manual_shows_exists(find_missing, pages, root):
    missing = {
        f"{page.relative_to(root)}: {each}"
        for page, text in pages.items()
        for each in find_missing(text)
    }
    assert not missing, "\n".join(sorted(missing))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Write `lightning_sgd.functional.mass`.", "lightning_sgd.functional.mass"),
        ("```python\nfrom lightning_sgd.cli import Gone\n```", "lightning_sgd.cli.Gone"),
        ("Add `GoneMonitor()`.", "GoneMonitor"),
        ("Add `RankMonitor(min_side=4, gone=1)`.", "RankMonitor(gone)"),
        ("Call `MaSS.gone()`.", "MaSS.gone"),
        ("Read `RankMonitor().ranking_scores`.", "RankMonitor().ranking_scores"),
        ("Read `monitor.gone`.", "monitor.gone"),
        ("```console\n$ lightning-sgd list \\\n  --quick\n```", "--quick"),
        ("Pass `--trainer.gone 1`.", "--trainer.gone"),
        ("Monitor `comm/gone`.", "comm/gone"),
    ],
)
def test_what_is_gone_is_noticed(text, expected):
    assert [each for find_missing in CHECKS for each in find_missing(text)] == [expected]
