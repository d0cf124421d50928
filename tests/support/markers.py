"""What the markers ``ranks``, ``matrix``, ``full_matrix`` and ``measurement`` do."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter, defaultdict
from contextlib import contextmanager
from hashlib import sha256
from multiprocessing.process import BaseProcess

import pytest

from lightning_sgd.catalogue import Method, Plugin
from support.settings import LEFT_OUT

FAMILIES = {
    **dict.fromkeys(("LocalSGDStrategy", "OverlapLocalSGDStrategy", "GossipPGAStrategy"), "rounds"),
    **dict.fromkeys(
        ("ByzantineStrategy", "StochasticSignStrategy", "ShardedStepStrategy"), "steps"
    ),
}
"""Strategies that average weights in rounds, and those that exchange gradients in every step. Any other is its own."""


@contextmanager
def forbid_processes():
    """Fail the test if it starts a Python process. Libraries may still call tools such as ``uname``."""
    popen = subprocess.Popen.__init__

    def fail(*_):
        pytest.fail("This test starts a process. Mark it with `@pytest.mark.ranks`.")

    def checked_popen(self, args, *rest, **kwargs):
        # Older releases of torch.compile probe the processor in a new interpreter.
        if sys.executable in str(args) and "cdll.LoadLibrary" not in str(args):
            fail()
        popen(self, args, *rest, **kwargs)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BaseProcess, "start", fail)
        patch.setattr(subprocess.Popen, "__init__", checked_popen)
        yield


def covering(cases):
    """Select cases, each a set of parameter values, until every value occurs; prefer the least used values."""
    uses = Counter({value: 0 for values in cases.values() for value in values})
    selected = []
    while not all(uses.values()):
        best = min(cases, key=lambda case: sorted(uses[value] for value in cases[case]))
        selected.append(best)
        uses.update(cases[best])
    return selected


def limit_separate_jobs(items):
    """Apply ``LEFT_OUT``: mark the cases that need ``--full-matrix``, and return those that never run."""
    left_out = set()
    for item in items:
        values = item.callspec.params.values() if hasattr(item, "callspec") else ()
        names = [value.name if isinstance(value, Plugin) else value for value in values]
        for name in LEFT_OUT.keys() & {name for name in names if isinstance(name, str)}:
            if item.originalname in LEFT_OUT[name]:
                left_out.add(item)
            elif item.path.parent.name == "strategies" and item.path.name != "test_conformance.py":
                item.add_marker(pytest.mark.full_matrix)
    return left_out


def in_full_matrix(*values, **settings):
    """A case that repeats one of ``make test-all``, at a higher cost."""
    return pytest.param(*values, marks=pytest.mark.full_matrix, **settings)


def only_in_full_matrix(items, *, of_one_method=False):
    """The cases marked ``full_matrix`` or ``measurement``, and those of ``matrix`` that a covering subset omits."""
    markers = ["full_matrix"] if of_one_method else ["full_matrix", "measurement"]
    omitted = {item for item in items if any(map(item.get_closest_marker, markers))}
    matrices = defaultdict(list)
    for item in items:
        if item.get_closest_marker("matrix") and item not in omitted and not of_one_method:
            matrices[item.function].append(item)
    for cases in matrices.values():
        by_family = cases[0].get_closest_marker("matrix").kwargs.get("by_family")
        if by_family:  # so that tests choose different members
            cases.sort(key=_hash_of_name)
        values = {item: _values(item, by_family) for item in cases}
        omitted |= values.keys() - covering(values)
    return omitted


def _hash_of_name(item):
    return sha256(item.name.encode()).digest()


def _values(item, by_family):
    return {(name, _key(value, by_family)) for name, value in item.callspec.params.items()}


def _key(value, by_family):
    """Values with the same key stand for each other."""
    if isinstance(value, Plugin):
        return FAMILIES.get(value.name, value.name) if by_family else value.name
    if isinstance(value, Method) and by_family:
        return value.plugins[0].kind
    return id(value)


def beyond_one_case_each(items):
    """The cases that a subset omits which runs every test once, and every plug-in once in each conformance file."""
    cases = {}
    for item in (each for each in items if each.path.parent.name != "standalone"):
        values = item.callspec.params.values() if hasattr(item, "callspec") else ()
        names = {value.name for value in values if isinstance(value, Plugin)}
        cases[item] = {(item.path, name) for name in (item.originalname, *names)}
    return cases.keys() - covering(cases)
