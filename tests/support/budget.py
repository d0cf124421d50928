"""Choose the cases that fill a budget of CPU seconds."""

from __future__ import annotations

import re
from functools import cache
from math import fsum, inf
from pathlib import Path
from random import Random

import pytest

import lightning_sgd
from lightning_sgd.catalogue import CATALOGUE
from support import tiers

QUICK_SECONDS = 0.03
"""The cost of a case without a record."""
RANKS_SECONDS = 2.0
"""The same, if it starts processes."""
FRACTION_FOR_CHANGES = 0.6
"""Of what the required cases leave. The rest rotates, so that no series of changes keeps a case from running."""


def within_budget(items, seconds, seed, changed_files):
    """Return the required cases, then those that the changes concern, then a sample of the others."""
    recorded = tiers.recorded_seconds()
    cost = {item: _cost(item, recorded) for item in items}
    draw = {item: _draw(item, seed) for item in items}
    shuffled = sorted(items, key=draw.get)

    ordinary = [item for item in shuffled if not _has(item, "full_matrix")]
    core = {item for item in ordinary if _has(item, "core")}
    stored = {item for item in items if _has(item, "stored")}
    drill_of_file = {item.path: item for item in ordinary if _has(item, "drill")}
    chosen = {*core, *stored, *drill_of_file.values()}
    # `fsum` does not depend on the order of a set, and all workers of pytest-xdist must choose alike.
    required = fsum(map(cost.get, chosen))
    if required >= seconds:
        raise pytest.UsageError(
            f"Expected `--budget` to exceed the {required:.0f} CPU seconds of the required cases, got {seconds:g}. "
            "Make the core tests cheaper, or raise the budget."
        )

    def fill(candidates, limit):
        spent = fsum(map(cost.get, chosen))
        for item in candidates:
            # Not passing over a costly case, which would then run less often than a cheap one.
            if spent < limit and item not in chosen:
                chosen.add(item)
                spent += cost[item]

    # Each group is drawn at the same rate in seconds, so a change to shared code does not displace a narrow one.
    turn = {}
    for group in _groups([item for item in items if item not in chosen], changed_files):
        total = fsum(map(cost.get, group))
        turn |= {item: min(total * draw[item], turn.get(item, inf)) for item in group}
    fill(sorted(turn, key=turn.get), required + FRACTION_FOR_CHANGES * (seconds - required))
    fill([item for item in shuffled if not _has(item, "measurement")], seconds)
    return chosen


def _draw(item, seed):
    """A random number, which is nearly the same for cases that may share a run: each alone would pay for all of it."""
    own = Random(f"{seed} {item.nodeid}").random()
    if not _shares_results(item.path):
        return own
    return Random(f"{seed} {item.nodeid.partition('::')[0]}").random() + 1e-9 * own


def _has(item, marker):
    return item.get_closest_marker(marker) is not None


def _cost(item, recorded):
    default = RANKS_SECONDS if _has(item, "ranks") else QUICK_SECONDS
    return recorded.get(tiers.function_id(item.nodeid), default)


def _groups(items, changed_files):
    """Yield the cases that each file concerns."""
    methods_of = cache(tiers.methods_of)
    for file in map(Path, set(changed_files)):
        if file.parts[:2] == ("tests", "support"):
            name = f"support.{Path(file.parts[2]).stem}"
            yield [item for item in items if name in _text(item.path)]
        elif file.parts[0] == "tests":
            yield [item for item in items if item.nodeid.startswith(f"{file}::")]
        elif methods := methods_using(file):
            yield [item for item in items if methods & methods_of(item)]
        else:  # such as the command line, whose tests are in a folder of the same name
            yield [x for x in items if x.path.parent.name in file.parts or file.name in x.nodeid]


@cache
def _text(path):
    return path.read_text(encoding="utf-8")


@cache
def _shares_results(path):
    return bool(re.search(r'scope="(module|class)"|\bonce\(', _text(path)))


def methods_using(file):
    """The keys of the methods that import a file, directly or not, or whose example or card it is."""
    module = ".".join(file.with_suffix("").parts).removesuffix(".__init__")
    module = f"lightning_sgd.{module.removeprefix('lightning_sgd.')}"
    return {key for key, modules in _imports().items() if module in modules or file.stem == key}


@cache
def _imports():
    import grimp

    graph = grimp.build_graph("lightning_sgd", cache_dir=None)

    def modules(method):
        own = {getattr(lightning_sgd, name).__module__ for name in method.symbols}
        return own.union(*map(graph.find_upstream_modules, own))

    return {method.key: modules(method) for method in CATALOGUE}
