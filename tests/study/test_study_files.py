"""Overrides of configs, and the built-in studies with their published results."""

from __future__ import annotations

import json

import pytest

from lightning_sgd.study import summary
from lightning_sgd.study.configs import overridden, read_config
from lightning_sgd.study.design import built_in, read_study
from lightning_sgd.study.runs import run_name

SGD = {"class_path": "SGD", "init_args": {"lr": 0.1, "momentum": 0.9}}
SMOKE_TESTS = {"defaults", "digits"}


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        ({"optimizer": "MaSS"}, "MaSS"),  # inherits neither lr nor momentum
        ({"optimizer.lr": 1}, {"class_path": "SGD", "init_args": {"lr": 1, "momentum": 0.9}}),
        ({"optimizer.init_args": {"lr": 1}}, {"class_path": "SGD", "init_args": {"lr": 1}}),
        ({"optimizer": None}, None),
    ],
)
def test_overrides_replace_values(overrides, expected):
    config = {"optimizer": SGD}
    assert overridden(config, overrides) == {"optimizer": expected}
    assert config["optimizer"]["init_args"]["lr"] == 0.1


def test_lists_are_appended_to_and_indexed():
    overrides = {"trainer.callbacks+": "B", "trainer.callbacks.-1.beta": 1}
    found = overridden({"trainer": {"callbacks": "A"}}, overrides)["trainer"]["callbacks"]
    assert found == ["A", {"class_path": "B", "init_args": {"beta": 1}}]


def test_a_config_may_include_files_and_use_dotted_keys(tmp_path):
    (tmp_path / "sgd.yaml").write_text("class_path: SGD\ninit_args: {lr: 1e-3}")
    (tmp_path / "all.yaml").write_text("\ufeffoptimizer: sgd.yaml\r\ntrainer.devices: 2", "utf-8")
    assert read_config(tmp_path / "all.yaml") == {
        "optimizer": {"class_path": "SGD", "init_args": {"lr": 0.001}},
        "trainer": {"devices": 2},
    }


@pytest.mark.parametrize(
    ("curve", "sign", "expected"),
    [
        ([(10, 1.0, 4.0), (20, 3.0, 8.0), (30, 4.0, 4.0)], 1, (12.5, 1.5)),
        ([(10, 1.0, 8.0), (20, 3.0, 4.0)], -1, (17.5, 2.5)),
        ([(10, 1.0, None), (20, 3.0, 8.0)], 1, (20, 3.0)),
        ([(10, 1.0, 4.0)], 1, None),
    ],
)
def test_steps_and_seconds_to_a_target(curve, sign, expected):
    assert summary.first_reached(curve, 5.0, sign) == expected


@pytest.mark.parametrize("name", sorted(built_in().keys() - SMOKE_TESTS))
def test_published_results_belong_to_the_current_study_files(name, root):
    study = read_study(built_in()[name])
    results = json.loads((root / f"docs/results/study_{name}.json").read_text("utf-8"))
    runs = results["runs"]
    assert study.num_seeds >= 3
    assert [(run["method"], run["seed"]) for run in runs] == [
        (method, seed) for method in study.methods for seed in range(study.num_seeds)
    ]
    chosen = {run["method"]: run["settings"] for run in runs}
    for run in runs:
        config = study.config_of(run["method"], chosen) | {"seed_everything": run["seed"]}
        assert run["run"] == run_name(config)
    for method, entry in study.methods.items():
        tried = [trial["settings"] for trial in results["trials"] if trial["method"] == method]
        assert tried == (entry.candidates if entry.tune else [])
    table = summary.as_markdown(summary.table_of(study, runs))
    assert table == (root / f"docs/results/study_{name}.md").read_text("utf-8")
