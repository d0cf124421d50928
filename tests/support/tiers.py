"""Which cases are ``slow``, which are ``core``, and which belong to a method."""

from __future__ import annotations

import inspect
import os
import re
from collections import Counter, defaultdict
from contextlib import suppress
from functools import cache
from pathlib import Path
from statistics import fmean

import pytest

import lightning_sgd
from lightning_sgd.catalogue import CATALOGUE
from support import warm_python
from support.persistent_ranks import pool

ROOT = Path(__file__).resolve().parents[2]
SLOW = ROOT / "tests" / "slow.txt"
SLOW_SECONDS = 0.15
"""Mean CPU time per case from which a test is slow."""
NAME_EVERY_METHOD = {"devices", "sentences", "settings"}
"""Support modules whose import says nothing about a test's subject."""


def function_id(nodeid):
    return nodeid.partition("[")[0]


def recorded_seconds():
    """The mean CPU time per case of each test that is slow or starts processes."""
    lines = map(str.split, SLOW.read_text(encoding="utf-8").splitlines())
    return {test: float(seconds) for seconds, test in lines}


def mark_tiers(items):
    """Mark the recorded tests ``slow``, and the quick tests and the oracles ``core``."""
    slow = recorded_seconds()
    for item in items:
        is_slow = function_id(item.nodeid) in slow
        is_quick = not (is_slow or item.get_closest_marker("ranks"))
        if is_slow:
            item.add_marker(pytest.mark.slow)
        if is_quick or item.get_closest_marker("oracle"):
            item.add_marker(pytest.mark.core)


def cpu_seconds():
    """CPU time of this process and of its finished children; on Linux also of those that serve many tests."""
    ticks = 0
    for child in filter(None, [*pool.ranks, warm_python.server]):
        with suppress(OSError):
            fields = Path(f"/proc/{child.pid}/stat").read_bytes().rpartition(b")")[2].split()
            ticks += sum(map(int, fields[11:15]))
    return sum(os.times()[:4]) + ticks / 100


class CPUTimes:
    """The plug-in behind ``--cpu-log`` and ``--write-durations``. Tests that exist but did not run keep their line."""

    def __init__(self):
        self.seconds, self.by_file = defaultdict(list), Counter()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, call):
        report = yield
        if call.when == "teardown":  # before that, the test's patches are in place
            report.cpu_seconds = cpu_seconds() - self.start
        return report

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self):
        self.start = cpu_seconds()
        return (yield)

    def pytest_runtest_logreport(self, report):
        if report.when == "teardown":
            self.by_file[report.fspath] += report.cpu_seconds
            least = SLOW_SECONDS if "ranks" in report.keywords else 0
            self.seconds[function_id(report.nodeid)].append(max(report.cpu_seconds, least))

    def pytest_terminal_summary(self, config):
        if hasattr(config, "workerinput"):
            return
        if log := config.getoption("--cpu-log"):
            with Path(log).open("a", encoding="utf-8") as file:
                file.writelines(f"{x:.1f} {name}\n" for name, x in self.by_file.items())
        if config.getoption("--write-durations"):
            means = {test: x for test, x in recorded_seconds().items() if _exists(test)}
            means |= {test: fmean(seconds) for test, seconds in self.seconds.items()}
            slow = (f"{x:.1f} {test}\n" for test, x in sorted(means.items()) if x >= SLOW_SECONDS)
            SLOW.write_text("".join(slow), encoding="utf-8")


def _exists(test):
    file, *_, name = test.split("::")
    path = ROOT / file
    return path.is_file() and f"def {name}(" in path.read_text(encoding="utf-8")


def methods_of(item):
    """The keys of the methods that a case tests.

    A case whose parameters name plug-ins tests those, and the methods in its function and file name. Any other case
    tests whatever its file, or a support module that the file imports, names.
    """
    own = _named_in(item.path.relative_to(ROOT).as_posix(), _keys())
    parameters = item.callspec.id if hasattr(item, "callspec") else ""
    if chosen := _named_in(parameters, _keys()) | _named_in(parameters, _symbols()):
        return own | chosen | _methods_of_function(item.function)
    return own | methods_of_file(item.path)


def _named_in(text, patterns):
    return {key for key, pattern in patterns.items() if pattern.search(text)}


@cache
def _keys():
    """``local_sgd`` is no part of ``overlap_local_sgd``."""
    keys = [method.key for method in CATALOGUE]

    def pattern(key):
        prefixes = (x.removesuffix(key) for x in keys if x != key and x.endswith(key))
        return re.compile("".join(f"(?<!{x})" for x in ("[a-z]", *prefixes)) + f"{key}(?![a-z])")

    return {key: pattern(key) for key in keys}


@cache
def _symbols():
    """Each method's public names, and the modules of its adapters and functional core."""

    def pattern(method):
        adapters = (getattr(lightning_sgd, plugin.name).__module__ for plugin in method.plugins)
        modules = {".".join(module.split(".")[:3]) for module in adapters}
        names = (*method.symbols, *modules, f"lightning_sgd.functional.{method.core}")
        return re.compile(rf"\b(?:{'|'.join(map(re.escape, names))})\b")

    return {method.key: pattern(method) for method in CATALOGUE}


@cache
def _functional_imports():
    """The modules of ``functional`` that each method's adapters import."""

    def pattern(method):
        files = {Path(inspect.getfile(getattr(lightning_sgd, x.name))) for x in method.plugins}
        files |= {each for x in files if x.stem == x.parent.name for each in x.parent.glob("*.py")}
        text = "".join(file.read_text(encoding="utf-8") for file in files)
        modules = {method.core, *re.findall(r"lightning_sgd\.functional\.(\w+\.\w+)", text)}
        return re.compile(rf"functional\.(?:{'|'.join(modules)})\b")

    return {method.key: pattern(method) for method in CATALOGUE}


@cache
def _methods_of_function(function):
    return _named_in(inspect.getsource(function), _symbols())


@cache
def methods_of_file(path):
    text = path.read_text(encoding="utf-8")
    is_functional = path.is_relative_to(ROOT / "tests" / "functional")
    found = _named_in(text, _functional_imports()) if is_functional else set()
    for name in set(re.findall(r"from support\.(\w+) import", text)) - NAME_EVERY_METHOD:
        support = ROOT / "tests" / "support"
        files = [*support.glob(f"{name}.py"), *support.glob(f"{name}/*.py")]
        text += "".join(file.read_text(encoding="utf-8") for file in files)
    return found | _named_in(text, _symbols())
