"""Walks the catalogue: whatever every method must have, whatever it is."""

from __future__ import annotations

import ast
import dataclasses
import importlib
import inspect
import re
from collections import Counter

import docstring_parser
import pytest
from support.settings import SETTINGS
from support.tiers import methods_of_file

import lightning_sgd
from lightning_sgd.catalogue import CATALOGUE, FOLDERS, GROUPS, find, plugins, search

METHODS = pytest.mark.parametrize("method", CATALOGUE, ids=lambda method: method.key)
PLUGINS = pytest.mark.parametrize("plugin", list(plugins()), ids=lambda plugin: plugin.name)


@METHODS
def test_every_place_is_there(method, root):
    importlib.import_module(f"lightning_sgd.functional.{method.core}")
    for path in (method.example, method.card, *method.tests):
        assert (root / path).is_file(), path
    for plugin in method.plugins:
        source = inspect.getsourcefile(getattr(lightning_sgd, plugin.name))
        module = getattr(lightning_sgd, plugin.name).__module__
        folder = FOLDERS[plugin.kind].removeprefix("lightning_sgd/")
        assert module.startswith(f"lightning_sgd.{folder}."), (plugin.name, source)


def test_exports_are_the_names_in_the_records():
    symbols = [name for record in (*CATALOGUE, *GROUPS) for name in record.symbols]
    assert len(symbols) == len(set(symbols))
    assert set(lightning_sgd.__all__) == set(symbols)
    assert all(hasattr(lightning_sgd, name) for name in lightning_sgd.__all__)


def test_no_class_takes_a_name_of_torch_or_lightning():
    # Two classes of one name make both unreachable by their bare name.
    import lightning.pytorch.callbacks
    import lightning.pytorch.strategies
    import torch

    taken = {
        name
        for module in (
            torch.optim,
            torch.optim.lr_scheduler,
            lightning.pytorch.callbacks,
            lightning.pytorch.strategies,
        )
        for name in vars(module)
    }
    assert not taken & set(lightning_sgd.__all__)


def test_records_cannot_be_changed():
    with pytest.raises(dataclasses.FrozenInstanceError):
        CATALOGUE[0].title = "another"


@pytest.mark.parametrize("name", ["mass", "MaSS", "MASS", "critical_batch_sizes"])
def test_methods_are_found_by_any_of_their_names(name):
    assert find(name) is CATALOGUE[0]


@pytest.mark.parametrize(
    ("term", "keys"),
    {
        "EMA": ["tail_averaging"],
        "swa": ["tail_averaging"],
        "ZeRO-1": ["sharded_step"],
        "DiLoCo": ["local_sgd", "overlap_local_sgd", "elastic_local_sgd"],
        "fault tolerance": ["elastic_local_sgd"],
        "spot instance": ["elastic_local_sgd"],
        "stragglers": ["local_sgd", "overlap_local_sgd"],
        "backdoor": ["noise_titration"],
        "NTK": ["tangent_kernel"],
        "gradient noise scale": ["critical_batch_size"],
        "gradient compression": ["biased_sgd", "stochastic_sign"],
        "LoRA": ["rank_collapse"],
        "em": [],
        "?": [],
    }.items(),
)
def test_methods_are_found_by_the_terms_of_the_field(term, keys):
    assert [method.key for method in search(term)] == keys


def test_an_unknown_name_is_not_found():
    assert find("no such method") is None


@METHODS
def test_the_card_names_its_source_and_only_real_symbols(method, root):
    card = (root / method.card).read_text()
    assert f"<!-- include: source/{method.key} -->" in card
    for name in re.findall(r"lightning_sgd\.(\w+)", card):
        assert name in lightning_sgd.__all__, name
    for path in re.findall(r"\]\((?!https?:|#)([^)#]+)", card):
        assert (root / method.card).parent.joinpath(path).exists(), path


def marked_as_oracles(path):
    for node in ast.parse(path.read_text()).body:
        if "pytest.mark.oracle" in map(ast.unparse, getattr(node, "decorator_list", ())):
            yield node.name


def test_every_method_is_checked_against_two_oracles(root):
    counts = Counter()
    for path in root.glob("tests/**/test_*.py"):
        if "pytest.mark.oracle" in path.read_text(encoding="utf-8"):
            num_oracles = len(list(marked_as_oracles(path)))
            counts.update(dict.fromkeys(methods_of_file(path), num_oracles))
    assert [method.key for method in CATALOGUE if counts[method.key] < 2] == []


@PLUGINS
def test_every_constructor_argument_is_documented(plugin):
    # Undocumented arguments have an empty help line on the command line.
    cls = getattr(lightning_sgd, plugin.name)
    accepted = list(inspect.signature(cls).parameters)
    documented = [param.arg_name for param in docstring_parser.parse(cls.__doc__).params]
    assert [name for name in documented if name in accepted] == accepted
    assert all(param.description for param in docstring_parser.parse(cls.__doc__).params)


@pytest.mark.parametrize("name", lightning_sgd.__all__)
def test_every_public_name_has_a_docstring(name):
    assert inspect.getdoc(getattr(lightning_sgd, name))


@METHODS
def test_every_class_of_a_method_shows_an_example(method):
    for plugin in method.plugins:
        assert ">>>" in getattr(lightning_sgd, plugin.name).__doc__, plugin.name


def test_the_suites_have_settings_for_every_plugin():
    assert set(SETTINGS) == {"WarmupCosineLR", *(plugin.name for plugin in plugins())}
