"""Every list or dict argument accepts OmegaConf containers, other sequences and mappings, and NumPy arrays."""

from __future__ import annotations

import inspect
import io
from collections import UserDict, UserList
from collections.abc import Mapping, Sequence
from types import UnionType
from typing import Union, get_args, get_origin, get_type_hints

import numpy as np
import pytest
import torch
from lightning.pytorch import Callback, LightningDataModule, LightningModule
from omegaconf import Container, OmegaConf
from support.training import NormalizedRegression, batches, network, trainer

import lightning_sgd
from lightning_sgd.estimators import GrowNetClassifier
from tests.test_number_arguments import arguments, constructors, number_arguments

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

VALUES = {
    "blocks": [["0"], ["2"]],  # names that look like numbers
    "bound_eps": [0.5],
    "byzantine_ranks": [1],
    "categorical": ["petal width (cm)"],
    "eta": [0.5],
    "exclude": ["net.6*"],
    "hidden_sizes": [8, 4],
    "ignore": ["sepal width (cm)"],
    "include": ["net.*"],
    "layers": ["net.*"],
    "mean": [0.5],
    "period": {0: 1, 4: 2},
    "plan": {0: 8, 2: 16},
    "regularizer": [lightning_sgd.prox_l1, lightning_sgd.prox_group],
    "scales": {"weight": 0.5, "bias": 1.0},
    "std": [0.5],
    "steps": [lightning_sgd.NNM()],
    "tol": [0.5],
    "values": {"step": 3},
    "worker_weights": [1.0, 2.0],
}
"""A valid value for each argument whose default is empty."""

BESIDE = {
    "blocks": lambda: {"params": [(name, torch.ones(2, requires_grad=True)) for name in "02"]},
    "byzantine_ranks": lambda: {"attack": lightning_sgd.NonFinite()},
    "mean": lambda: {"std": [0.5]},
    "plan": lambda: {"every_n_steps": None},
    "std": lambda: {"mean": [0.5]},
    "steps": lambda: {"rule": lightning_sgd.Krum(1)},
}


def hydra(value):
    return OmegaConf.create(value, flags={"allow_objects": True})


def abstract(value):
    return UserDict(value) if isinstance(value, dict) else UserList(value)


def numpy(value):
    if isinstance(value, dict):
        return dict(zip(np.array(list(value)), np.array(list(value.values())), strict=True))
    return np.array(value)


def takes_container(hint):
    parts = get_args(hint) if get_origin(hint) in (Union, UnionType) else [hint]
    return any(get_origin(part) in (list, tuple, dict, Sequence, Mapping) for part in parts)


CASES = [
    (name, key)
    for name in constructors()
    for key, hint in get_type_hints(getattr(lightning_sgd, name).__init__).items()
    if takes_container(hint)
]


def build(name, key, wrap):
    cls = getattr(lightning_sgd, name)
    value = VALUES.get(key) or list(inspect.signature(cls).parameters[key].default)
    return cls(**{**arguments(name), **BESIDE.get(key, dict)(), key: wrap(value)})


def stored(thing, depth=5):
    """The types and scalar values that an object holds."""
    assert not isinstance(thing, (Container, UserList, UserDict))
    if isinstance(thing, (str, int, float)):
        return type(thing), repr(thing)
    if any(kind.__module__.startswith("lightning_sgd") for kind in type(thing).__mro__):
        thing = getattr(thing, "__dict__", thing)
    if depth and isinstance(thing, (dict, list, tuple)):
        items = [*thing, *thing.values()] if isinstance(thing, dict) else thing
        return [stored(item, depth - 1) for item in items]
    return type(thing)


def reloaded(state):
    torch.save(state, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


def test_the_signatures_yield_every_kind_of_class():
    expected = {"NovoGrad", "RankMonitor", "LocalSGDStrategy", "TableDataModule", "LpAttack"}
    assert expected <= {name for name, _ in CASES}


@pytest.mark.parametrize(("name", "key"), CASES)
def test_containers_are_stored_like_lists_and_dicts(name, key):
    expected = stored(build(name, key, lambda value: value))
    for wrap in (hydra, abstract, numpy):
        built = build(name, key, wrap)
        assert stored(built) == expected
        if isinstance(built, (Callback, torch.optim.Optimizer)):
            reloaded(built.state_dict())
        if isinstance(built, (LightningModule, LightningDataModule)):
            assert reloaded(dict(built.hparams))[key] == VALUES[key]


@pytest.mark.parametrize(
    ("name", "key"),
    [c for c in CASES if issubclass(getattr(lightning_sgd, c[0]), torch.optim.Optimizer)],
)
def test_parameter_groups_may_be_configs(name, key):
    """`hydra.utils.instantiate` wraps the groups themselves, not only their settings."""
    first, second = (torch.ones(2, requires_grad=True) for _ in range(2))
    # Of a list of functions, only the length is saved.
    value, kept = (VALUES[key], {key: 2}) if key == "regularizer" else ([0.25, 0.5], {})
    group = {"name": "1", "lr": "1e-3", **({} if key == "blocks" else {key: value})}
    optimizer = getattr(lightning_sgd, name)(hydra([{**group, "params": [first]}]), lr=0.1)
    optimizer.add_param_group(hydra({**group, "params": [second]}))
    assert optimizer.param_groups[0]["params"][0] is first
    for saved in reloaded(optimizer.state_dict())["param_groups"]:
        assert {each: saved[each] for each in group} == {**group, **kept, "lr": 1e-3}


def test_param_groups_resolves_a_config():
    config = hydra({"b": 0.5, "groups": [{"params": ["0", "bias"], "betas": ["${b}", 0.75]}]})
    optimizer = torch.optim.Adam(lightning_sgd.param_groups(network(), config.groups))
    first = reloaded(optimizer.state_dict())["param_groups"][0]
    assert (first["params"], first["betas"]) == ([0, 1, 2], [0.5, 0.75])


def test_the_checkpoint_of_a_configured_run_loads_safely(tmp_path):
    keys = {"WeightRescaling": "layers", "TailAveraging": "use_for", "RankMonitor": "tol"}
    run = trainer(tmp_path, max_steps=3, callbacks=[build(*c, hydra) for c in keys.items()])
    module = NormalizedRegression(
        lambda p: lightning_sgd.NovoGrad(p, 0.01, betas=hydra([0.5, 0.75]))
    )
    run.fit(module, batches())
    run.save_checkpoint(tmp_path / "a.ckpt")
    saved = torch.load(tmp_path / "a.ckpt", weights_only=True)
    assert set(saved["callbacks"]) == {build(*case, list).state_key for case in keys.items()}


@pytest.mark.parametrize("wrap", [hydra, abstract, numpy])
def test_functions_and_graphs_accept_containers(wrap):
    assert lightning_sgd.sample_stable(1.5, wrap([2, 3])).shape == (2, 3)
    assert lightning_sgd.FromGraph(wrap([[0, 1]])).edges == {(0, 1), (1, 0)}
    curve = lightning_sgd.titration_curve(torch.nn.Identity(), torch.eye(3), sigmas=wrap([0.5, 2]))
    assert reloaded(curve.sigmas) == (0.5, 2.0)


def test_class_weights_may_be_a_config():
    x, y = np.eye(2).repeat(20, axis=0), np.arange(2).repeat(20)
    scores = [
        GrowNetClassifier(
            num_learners=1,
            num_learner_epochs=1,
            random_state=0,
            class_weight=wrap({0: 9.0, 1: 1.0}),
        )
        .fit(x, y)
        .predict_proba(x)
        for wrap in (dict, hydra)
    ]
    np.testing.assert_array_equal(*scores)


def test_a_dataset_that_is_a_list_is_not_converted():
    assert len(lightning_sgd.PrioritySampler(["a", "b", "c", "d"], batch_size=2)) > 0


@pytest.mark.parametrize("name", [n for n in constructors() if "seed" in number_arguments(n)])
def test_a_seed_out_of_range_is_rejected(name):
    needed = {"dataset": range(4)} if name == "ResumableDataLoader" else arguments(name)
    with pytest.raises(ValueError, match="`seed` to be a 64-bit integer"):
        getattr(lightning_sgd, name)(**{**needed, "seed": 2**64})
