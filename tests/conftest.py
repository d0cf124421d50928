"""Shared set-up: one thread per process, a clean environment, and the record behind the compatibility table."""

from __future__ import annotations

import atexit
import gc
import importlib.util
import json
import logging
import multiprocessing
import os
import signal
from contextlib import contextmanager, nullcontext, suppress
from functools import cache
from pathlib import Path
from types import SimpleNamespace

os.environ.setdefault(
    "OMP_NUM_THREADS", "1"
)  # before torch: forked ranks must not inherit busy pools

# LightningCLI calls a method that jsonargparse has deprecated.
os.environ.setdefault("JSONARGPARSE_DEPRECATION_WARNINGS", "off")

from support import devices  # before Lightning

# isort: split
import hypothesis
import pytest
import torch
from lightning.fabric.plugins.environments import lightning as lightning_environment
from lightning.fabric.utilities import data as lightning_data
from lightning.fabric.utilities import registry
from lightning_utilities.core.inheritance import get_all_subclasses
from support import extras, older_lightning, persistent_ranks, standalone, tiers, warm_python
from support.budget import within_budget
from support.compatibility import COMPLETE, FILE, PAIRS
from support.markers import (
    beyond_one_case_each,
    forbid_processes,
    limit_separate_jobs,
    only_in_full_matrix,
)
from support.rank_processes import reserve_port
from support.warm_up import release_free_memory, warm_up_training

from lightning_sgd.catalogue import CATALOGUE, find
from lightning_sgd.strategies.elastic_local_sgd.lighthouse import import_torchft

# How long an example takes depends on what else the machine does.
hypothesis.settings.register_profile("no deadline", deadline=None)
hypothesis.settings.load_profile("no deadline")

# Every Trainer scans all installed packages for callbacks, which takes as long as a small run.
registry.entry_points = cache(registry.entry_points)
lightning_environment.find_free_network_port = reserve_port

# Every `manual_seed` formats the call stack for each backend, in case that seeding it fails later.
for backend in (torch.cuda, torch.mtia, torch.xpu):
    if not backend._is_compiled():
        backend.traceback = SimpleNamespace(format_stack=list)

# In a CUDA build, Lightning lets no forked job fork ranks once its parent has looked for GPUs, even if there are none.
if not torch.cuda.is_available():
    torch.cuda._is_in_bad_fork = lambda: False

# The first test that needs the fork server starts it for all. Without these, each of its children imports them.
if "forkserver" in multiprocessing.get_all_start_methods():
    multiprocessing.set_forkserver_preload(["lightning_sgd", "torch._dynamo"])

older_lightning.adapt_tests()

ROOT = Path(__file__).resolve().parent.parent
TESTS_OF_SCRIPTS = ROOT / "tests" / "benchmarks", ROOT / "tests" / "reproductions"

collect_ignore = [] if devices.KIND else ["devices"]
collect_ignore += [] if standalone.IS_ACTIVE else ["standalone"]


FLAGS = {
    "--full-matrix": "run every combination instead of a covering subset",
    "--one-case-each": "run every test once, and every plug-in once in each file",
    "--write-durations": "update tests/slow.txt from the CPU time of the tests that run",
    "--write-compatibility": "write docs/compatibility.json from the tests that are collected",
    "--write-surface": "write tests/surface.json from the names, arguments and keys of the package",
    "--write-checkpoints": "write the files that tests/checkpoints lacks; those of earlier versions stay",
}


def pytest_addoption(parser):
    parser.addoption("--method", help="run only the cases of one method of the catalogue")
    parser.addoption("--budget", type=float, help="run a sample that takes so many CPU seconds")
    parser.addoption("--seed", default="", help="any text, which determines that sample")
    parser.addoption("--changed", default=os.devnull, help="a list of files that it favors")
    parser.addoption("--cpu-log", help="append the CPU seconds of each test file to this file")
    for flag, text in FLAGS.items():
        parser.addoption(flag, action="store_true", help=text)


def pytest_configure(config):
    name = config.getoption("--method")
    if name is not None and find(name) is None:
        keys = ", ".join(sorted(method.key for method in CATALOGUE))
        raise pytest.UsageError(f"Expected the method to be one of {keys}; got {name!r}.")
    config.pluginmanager.register(tiers.CPUTimes())
    # A shell starts background jobs with SIGINT ignored, which the Ctrl-C drills would inherit.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # With more ranks than cores, gloo's I/O thread preempts the holder of a lock and then spins on it.
    # Linux's batch policy has no preemption on wake-up.
    with suppress(AttributeError, OSError):
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    config.addinivalue_line(
        "markers",
        "compatible(feature, status='works'): the test shows that a plug-in and a feature go together, "
        "or, with status 'refused', that the combination is refused with a remedy",
    )
    config.addinivalue_line("markers", "matrix(by_family=False): runs a covering subset")
    config.addinivalue_line("markers", "stored: opens stored data, so every sample has it")
    config.addinivalue_line(
        "markers", "measurement: as full_matrix, but sampled only after a change"
    )
    config.addinivalue_line("markers", "needs(*facts): 'cuda', 'simulated' or 'hardware'")
    config.addinivalue_line("markers", "full_matrix: runs only with --full-matrix or --budget")


def pytest_ignore_collect(collection_path, config):
    """Omit the tests of scripts from a plain run, unless it names their path."""
    is_requested = any(map(config.getoption, ["--full-matrix", "--budget", "--method"]))
    if collection_path in TESTS_OF_SCRIPTS and not is_requested:
        return True
    return None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    """Record what the suites test, before any selection; then assign the tiers, and select the cases."""

    def deselect(omitted):
        config.hook.pytest_deselected(items=list(omitted))
        items[:] = [item for item in items if item not in omitted]

    deselect(limit_separate_jobs(items))
    _record_compatibility(config, items)
    budget = config.getoption("--budget")
    if budget is not None:  # any case may be drawn; the marker says that `make test` omits it
        of_scripts = {item for item in items if item.path.parent in TESTS_OF_SCRIPTS}
        for item in of_scripts | only_in_full_matrix(items):
            item.add_marker(pytest.mark.full_matrix)
    elif not config.getoption("--full-matrix"):
        deselect(only_in_full_matrix(items, of_one_method=bool(config.getoption("--method"))))
    tiers.mark_tiers(items)
    if config.getoption("--one-case-each"):
        deselect(beyond_one_case_each(items))
    if name := config.getoption("--method"):
        deselect({item for item in items if find(name).key not in tiers.methods_of(item)})
    if budget is not None:
        changed = Path(config.getoption("--changed")).read_text(encoding="utf-8").split()
        deselect({*items} - within_budget(items, budget, config.getoption("--seed"), changed))


def _record_compatibility(config, items):
    table: dict[str, dict[str, str]] = {}
    for item in items:
        mark = item.get_closest_marker("compatible")
        if mark is not None:
            feature, status = (*mark.args, "works")[:2]
            table.setdefault(feature, {})[item.callspec.params["plugin"].name] = status
    config.stash[PAIRS] = {
        feature: dict(sorted(table[feature].items())) for feature in sorted(table)
    }
    config.stash[COMPLETE] = config.args == config.getini("testpaths") or config.args == ["tests"]
    if config.getoption("--write-compatibility"):
        (ROOT / FILE).write_text(
            json.dumps(config.stash[PAIRS], indent=2, ensure_ascii=False) + "\n"
        )


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Hide modules and tests from the garbage collector: scanning them is slow, and copies pages in forked ranks."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        atexit.register(gc.unfreeze)  # or Triton reports its objects as leaks
        gc.set_threshold(20_000)
        gc.enable()
        os.register_at_fork(after_in_child=gc.freeze)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    """Allow processes only in tests marked ``ranks``; then undo and free what the test left.

    This hook surrounds the fixtures of every scope. A fixture could not undo what one of a wider scope has set.
    """
    with _processes(item), _clean_environment():
        result = yield
    # Trainers are reference cycles. Left to a rare full collection, they would pile up and slow every fork.
    gc.collect(1)
    return result


def _processes(item):
    if not item.get_closest_marker("ranks"):
        return forbid_processes()
    return nullcontext() if _needs_fresh_ranks(item) else persistent_ranks.serving()


def _needs_fresh_ranks(item):
    """Only a fork inherits what these fixtures change."""
    fixtures = {"monkeypatch", "capfd", "capsys", "caplog"}
    return item.get_closest_marker("drill") or fixtures.intersection(item.fixturenames)


def pytest_pycollect_makemodule(module_path, parent):
    return extras.Module.from_parent(parent, path=module_path)


@pytest.hookimpl(wrapper=True, specname="pytest_runtest_setup")
def pytest_runtest_setup_with_extras():
    with extras.skipping_missing_extras():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call():
    with extras.skipping_missing_extras():
        return (yield)


def pytest_runtest_setup(item):
    if item.get_closest_marker("ranks"):
        with _clean_environment():
            warm_up_training()
        release_free_memory()
        if not _needs_fresh_ranks(item):
            persistent_ranks.fill()  # here, output is captured and no fixture has run


def pytest_sessionfinish():
    persistent_ranks.close()
    warm_python.close()


@contextmanager
def _clean_environment():
    """Hide the terminal's settings; afterwards undo MASTER_PORT and whatever else a launcher has left."""
    environment, threads = dict(os.environ), torch.get_num_threads()
    paths = ROOT / "tests" / "support" / "startup", *filter(None, [os.environ.get("PYTHONPATH")])
    os.environ |= {"COLUMNS": "80", "LINES": "25", "PYTHONPATH": os.pathsep.join(map(str, paths))}
    for name in ("FORCE_COLOR", "NO_COLOR", "TTY_COMPATIBLE", "TTY_INTERACTIVE", "TERM"):
        os.environ.pop(name, None)
    yield
    # A strategy on one rank makes a process group in this process, and later runs would take it for theirs.
    if torch.distributed.is_initialized():
        torch.distributed.destroy_process_group()
    _unwrap_loaders()
    os.environ.clear()
    os.environ.update(environment)
    torch.set_num_threads(threads)


def _unwrap_loaders():
    """Lightning wraps methods of these classes while it asks for a loader, and leaves them so after an exception."""
    for base in (torch.utils.data.DataLoader, torch.utils.data.BatchSampler):
        for cls in {base, *get_all_subclasses(base)}:
            for name in ("__init__", "__setattr__", "__delattr__"):
                while getattr(vars(cls).get(name), "__globals__", None) is vars(lightning_data):
                    setattr(cls, name, vars(cls)[name].__wrapped__)
                if f"__old{name}" in vars(cls):
                    delattr(cls, f"__old{name}")


@pytest.fixture
def verbose(caplog):
    """Plug-ins print their full messages, as they are stored in ``findings.json``."""
    caplog.set_level(logging.DEBUG, "lightning_sgd")


@pytest.fixture(scope="session")
def torchft():
    """For tests that need it in other processes, whose failure to import it would not skip them."""
    return import_torchft()


@pytest.fixture
def warm_subprocesses(monkeypatch):
    """Scripts and modules that ``subprocess`` runs in this Python need no imports."""
    monkeypatch.setattr("subprocess.Popen", warm_python.Popen)


@pytest.fixture(scope="session")
def is_full_matrix(request):
    return request.config.getoption("--full-matrix")


@pytest.fixture(scope="session")
def root() -> Path:
    """Root of the repository."""
    return ROOT


@pytest.fixture(scope="session")
def tables():
    """The module that makes the generated tables of the documentation."""
    spec = importlib.util.spec_from_file_location("tables", ROOT / "docs" / "_ext" / "tables.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
