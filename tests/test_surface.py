"""The public surface: ``surface.json`` is today's, for review, and ``released.txt`` is that of all releases."""

from __future__ import annotations

import inspect
import json
from types import ModuleType

import pytest
import torch
from support import released
from support.compatibility import COMPLETE, FILE, PAIRS

import lightning_sgd
from lightning_sgd.catalogue import CATALOGUE, plugins

SURFACE = "tests/surface.json"


def arguments(name):
    """Argument names with their defaults, as text; required ones without."""
    parameters = inspect.signature(getattr(lightning_sgd, name)).parameters.values()
    return {p.name: "required" if p.default is p.empty else repr(p.default) for p in parameters}


def surface():
    public = {
        name: arguments(name)
        for name in sorted(lightning_sgd.__all__, key=str.casefold)
        if not name.endswith("Warning")
    }
    return {
        "version": 1,
        "names": public,
        "metric keys": {plugin.name: list(plugin.metric_keys) for plugin in plugins()},
        "methods": [method.key for method in CATALOGUE],
    }


def test_the_public_surface_is_as_reviewed(root, request):
    file = root / SURFACE
    if request.config.getoption("--write-surface"):
        file.write_text(json.dumps(surface(), indent=2, ensure_ascii=False) + "\n")
    reviewed = json.loads(file.read_text())
    assert surface() == reviewed, "run pytest --write-surface and review the difference"


def test_everything_released_still_works():
    entries = released.FILE.read_text().splitlines()
    assert entries
    broken = [f"{entry}: {problem}" for entry in entries if (problem := released.problem(entry))]
    assert not broken, "\n".join(["restore these, see lightning_sgd/_compat/aliases.py:", *broken])


@pytest.mark.parametrize(
    "entry",
    [
        "functional.removed",
        "functional.mass:removed",
        ":MaSS.removed",
        ":MaSS(lr, params)",
        ":MaSS(params, lr, *, removed=_)",
        ":MaSS(params=_, lr=_)",
        ":RankMonitor logs rank/removed",
    ],
)
def test_a_break_is_noticed(entry):
    assert released.problem(entry)


def test_a_new_name_is_public_only_if_it_is_declared():
    module = ModuleType("lightning_sgd.functional.new")
    source = '''
def helper(x): ...
class Exported:
    """Call :meth:`run`.

    Attributes:
        size: In bytes,
            hidden: is no entry.
    """
    size = hidden = 0
    def run(self, steps=1): ...
    def hook(self):
        """Has a docstring, as all methods do."""
'''
    exec(source, vars(module))
    assert not set(released.entries_of(module))
    module.__all__ = ["Exported"]
    assert set(released.entries_of(module)) == {
        "functional.new",
        "functional.new:Exported()",
        "functional.new:Exported.size",
        "functional.new:Exported.run(self, steps=_)",
    }


def test_a_recorded_name_stays_public_without_a_declaration():
    found = set(released.entries())
    assert ":LocalSGDStrategy.make_shared_stop(self, exchange)" in found
    assert "functional.step_size.compression:keep_largest(values, fraction)" in found


def class_facts():
    found = {}
    for module in (lightning_sgd, torch.optim, torch.optim.lr_scheduler):
        for name in module.__all__:
            cls = getattr(module, name)
            if inspect.isclass(cls) and not issubclass(cls, Warning):
                parameters = inspect.signature(cls).parameters.values()
                given = [p for p in parameters if p.default is not p.empty and p.default]
                if defaults := {p.name: str(p.default) for p in given}:
                    found[f"{module.__name__}.{name}"] = {"defaults": defaults}
    for plugin in plugins():
        first = inspect.getdoc(getattr(lightning_sgd, plugin.name)).partition("\n\n")[0]
        found.setdefault(plugin.class_path, {}).update(
            purpose=first.replace("\n", " ").replace("``", ""), metric_keys=list(plugin.metric_keys)
        )
    return dict(sorted(found.items()))


def test_reports_know_the_classes_as_they_are(root, request):
    file = root / "lightning_sgd/report/classes.json"
    if request.config.getoption("--write-surface"):
        file.write_text(json.dumps(class_facts(), indent=1) + "\n")
    assert class_facts() == json.loads(file.read_text()), "run pytest --write-surface"


def test_the_compatibility_table_is_what_the_suites_test(root, request):
    written = json.loads((root / FILE).read_text())
    collected = request.config.stash[PAIRS]
    if request.config.stash[COMPLETE]:
        assert collected == written, "run pytest --write-compatibility and review the difference"
    for feature, statuses in collected.items():
        assert statuses.items() <= written[feature].items()
