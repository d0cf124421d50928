"""The exported names, their arguments and defaults, and the metric keys, as ``surface.json`` has them for review."""

from __future__ import annotations

import inspect
import json

import torch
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
