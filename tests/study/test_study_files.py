"""Overrides of configs, and the built-in studies with their published results."""

from __future__ import annotations

import json

import pytest
from jsonargparse.typing import Path_fr  # noqa: TC002  # the parser reads it
from lightning.pytorch.demos.boring_classes import BoringModel

from lightning_sgd._inputs.validation import InputError
from lightning_sgd.study import summary
from lightning_sgd.study.configs import overridden, parse, read_config
from lightning_sgd.study.design import built_in, read_study
from lightning_sgd.study.runs import Run, run_name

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


class Reader(BoringModel):
    def __init__(self, file: Path_fr):
        super().__init__()


def test_a_config_means_what_it_does_to_fit(tmp_path):
    """Nested files and paths are relative to the config, and a null overrides a default."""
    (tmp_path / "log.yaml").write_text(
        "class_path: CSVLogger\ninit_args: {save_dir: a, name: null}"
    )
    model = f"{{class_path: {__name__}.Reader, init_args: {{file: log.yaml}}}}"
    (tmp_path / "all.yaml").write_text(f"model: {model}\ntrainer: {{logger: log.yaml}}")
    config = read_config(tmp_path / "all.yaml")
    assert config["model"]["init_args"] == {"file": str(tmp_path / "log.yaml")}
    logger = config["trainer"]["logger"]["init_args"]
    assert (logger["save_dir"], logger["name"]) == ("a", None)
    parse(config)


def study_of(folder, text, config="trainer: {max_steps: 1}"):
    (folder / "config.yaml").write_text(config)
    (folder / "mine.yaml").write_text(f"config: config.yaml\n{text}")
    return read_study(folder / "mine.yaml")


@pytest.mark.parametrize(
    ("text", "config", "expected"),
    [
        ("methods:\n  A:\n  A:", "a: 1", "sets the key 'A' twice, in lines 3 and 4"),
        ("methods: {A: {tune: {x: [1], x: [2]}}}", "a: 1", "sets the key 'x' twice, in line 2"),
        ("methods: {A: }", "trainer: 1\ntrainer: 2", "config.yaml' sets the key 'trainer' twice"),
        ("methods: {A: {tune: {x: [0,03, 0,1]}}}", "a: 1", r"commas in \[0,03, 0,1\], line 2"),
        ("methods: {A: {tune: {x: [0,1, 2,5]}}}", "a: 1", "ambiguous commas"),
        ("methods: {A: {tune: {x: [0,03]}}}", "a: 1", "ambiguous commas"),
    ],
)
def test_ambiguous_files_are_rejected(tmp_path, text, config, expected):
    with pytest.raises(InputError, match=expected):
        study_of(tmp_path, text, config)


def test_a_grid_needs_no_spaces(tmp_path):
    study = study_of(tmp_path, "methods: {A: {tune: {x: [0,1,20], y: [[8,8], [0.1,0.05]]}}}")
    assert study.methods["A"].tune == {"x": [0, 1, 20], "y": [[8, 8], [0.1, 0.05]]}


@pytest.mark.parametrize(
    ("text", "signs"),
    [
        ("validation_metric: val_loss\ntest_metric: test_acc", (-1, 1)),
        ("validation_metric: neg_loss\ntest_metric: neg_loss\nmode: max", (1, 1)),
    ],
)
def test_the_direction_follows_the_name_unless_it_is_given(tmp_path, text, signs):
    study = study_of(tmp_path, f"{text}\nmethods: {{A: }}")
    assert (study.sign, study.test_sign) == signs


@pytest.mark.parametrize(("last_step", "expected"), [(4, (0.5, False)), (3, (9.0, True))])
def test_an_older_record_is_tuned_on_its_curve_or_flagged(tmp_path, last_step, expected):
    record = {"steps": 4, "curve": [[last_step, 1.0, 0.5]], "metrics": {"val_loss": 9.0}}
    (tmp_path / "result.json").write_text(json.dumps(record))
    run = Run("", {}, {}, tmp_path, "val_loss")
    assert (run.validation, run.may_mix_stages) == expected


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
    assert study.num_seeds >= 3
    check_published_results(study, root)


@pytest.mark.parametrize(
    "name",
    [
        "byzantine_default",
        "byzantine_healthy",
        "distilgpt2",
        "distilgpt2_schedules",
        "other_models",
        "replicas",
        "skewed_data",
    ],
)
def test_published_results_belong_to_the_studies_of_the_benchmarks(name, root):
    check_published_results(read_study(root / f"benchmarks/studies/{name}.yaml"), root)


def check_published_results(study, root):
    name = study.name
    results = json.loads((root / f"docs/results/study_{name}.json").read_text("utf-8"))
    runs = results["runs"]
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
