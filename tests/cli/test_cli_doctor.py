"""``lightning-sgd doctor``: what it finds, and how its exit code says so."""

from __future__ import annotations

import re
import select
import socket
import sys
from functools import partial
from importlib.metadata import Distribution

import pytest
import torch
import yaml
from jsonargparse import ArgumentParser
from lightning.pytorch import Trainer
from packaging.requirements import Requirement
from support import descent
from torch.utils.data import DataLoader

from lightning_sgd import ByzantineStrategy, GossipPGAStrategy, LocalSGDStrategy
from lightning_sgd.cli import main
from lightning_sgd.cli.doctor import about_lightning, about_shared_memory, about_strategy
from lightning_sgd.cli.training import Preview

DIGITS = {"class_path": "DigitsDataModule"}


@pytest.fixture
def doctor(command, capsys):
    """Its lines by subject, and its exit code."""

    def run(*words):
        code = 0
        try:
            command("doctor", *words)
        except SystemExit as stop:
            code = stop.code
        lines = [
            re.fullmatch(r"(\w+) +([^:]+): (.*)", x) for x in capsys.readouterr().out.splitlines()
        ]
        return {line[2]: (line[1], line[3]) for line in lines}, code

    return run


@pytest.fixture
def config(tmp_path):
    """A file that trains the digits, with changes."""

    def write(**changes):
        trainer = {
            "accelerator": "cpu",
            "devices": 1,
            "logger": False,
            **changes.pop("trainer", {}),
        }
        tree = {
            "model": "DigitsClassifier",
            "data": DIGITS,
            "optimizer": "MaSS",
            "trainer": trainer,
        }
        file = tmp_path / "config.yaml"
        file.write_text(yaml.safe_dump({"seed_everything": 0, **tree, **changes}))
        return file

    return write


def test_every_line_says_what_was_examined_and_the_versions_are_those_installed(doctor):
    found, code = doctor()
    old_torch = ["torch"] * (torch.__version__ < "2.10")
    machine = [
        "versions",
        "Python version",
        "torch version",
        "advisories",
        *old_torch,
        "GPU",
        "shared memory",
    ]
    assert list(found) == [*machine, "LightningCLI"]
    assert found["LightningCLI"][0] == "ok"
    assert re.search(
        r"python [\d.]+, torch \S+, lightning \S+, lightning-sgd \S+", found["versions"][1]
    )
    assert code == 0


@pytest.fixture
def jsonargparse_5(monkeypatch):
    """The version that is reported as installed; the code stays that of 4."""
    real = Distribution.version.fget
    version = property(lambda self: "5.0.0" if self.name == "jsonargparse" else real(self))
    monkeypatch.setattr(Distribution, "version", version)


@pytest.fixture
def without_add_instantiator(monkeypatch):
    """The method that LightningCLI calls, and that jsonargparse 5.0 has removed."""
    for base in ArgumentParser.__mro__:
        if "add_instantiator" in vars(base):
            monkeypatch.delattr(base, "add_instantiator")


@pytest.mark.usefixtures("jsonargparse_5", "without_add_instantiator")
def test_an_unusable_jsonargparse_gets_one_line_with_its_cure(doctor, complaint, config):
    found, code = doctor("--config", config())
    level, text = found["LightningCLI"]
    assert (level, code, found["config"][0]) == ("problem", 1, "warning")
    assert "cannot use jsonargparse 5.0.0 (AttributeError: " in text
    cure = Requirement(re.search(r'run `pip install "(.+)"`$', text)[1])
    assert list(cure.specifier.filter(["4.43.0", "4.53.0", "5.0.0"])) == ["4.53.0"]
    assert (cure.name, cure.extras) == ("jsonargparse", {"signatures"})
    assert complaint("fit", "--config", config()) == text
    assert complaint("predict", "--config", config()) == text
    assert complaint("scan", "--config", config(), "--ckpt_path", "last.ckpt") == text
    assert complaint("study", "defaults") == text


@pytest.mark.usefixtures("jsonargparse_5")
def test_a_version_of_jsonargparse_alone_rejects_nothing(doctor, fit):
    found, code = doctor()
    assert (found["LightningCLI"][0], code) == ("warning", 0)
    fit("--trainer.max_steps", 1)
    assert descent.Witness.lr is not None


@pytest.mark.usefixtures("without_add_instantiator")
def test_doctor_tries_the_parser_whatever_its_version(doctor):
    found, code = doctor()
    level, text = found["LightningCLI"]
    assert (level, code) == ("problem", 1)
    assert "add_instantiator" in text
    assert "pip install" not in text


def test_the_variables_of_a_cluster_job_do_not_fail_the_trial(doctor, monkeypatch):
    monkeypatch.setenv("SLURM_NTASKS", "4")  # Lightning rejects this without SLURM_NTASKS_PER_NODE
    assert doctor()[0]["LightningCLI"][0] == "ok"


@pytest.mark.parametrize(
    ("installed", "level", "remedy"),
    [
        ("2.6.2", "problem", "replace every secret"),
        ("2.6.3", "problem", "GHSA-w37p-236h-pfx3"),
        ("2.5.0.post0", "warning", "upgrade to 2.6.6"),
        ("2.6.5", "warning", "checkpoints that you trust"),
        ("2.6.6", "ok", ""),
        ("2.6.6rc1", "warning", "upgrade to 2.6.6"),
        ("2.6.6.dev1", "warning", "upgrade to 2.6.6"),
        ("2.6.6+local", "ok", ""),
        ("2.6.3.post1", "problem", "GHSA-w37p-236h-pfx3"),
        ("abc", "warning", "'abc' is not a valid version"),
        ("", "warning", "'' is not a valid version"),
        ("2.10.0", "ok", ""),
    ],
)
def test_malicious_and_unsafe_releases_of_lightning_are_named(installed, level, remedy):
    finding = about_lightning(installed)
    assert finding.level == level
    assert remedy in finding.text


def test_an_untested_lightning_is_a_warning(doctor, monkeypatch):
    monkeypatch.setattr("lightning_sgd.cli.doctor.version", lambda name: "2.14.0")
    found, code = doctor()
    assert (found["versions"][0], code) == ("warning", 0)
    assert found["versions"][1].startswith("lightning 2.14.0 is untested")


@pytest.mark.parametrize(
    ("python", "torch", "level", "words"),
    [
        ("3.11.7", "2.13.0+cpu", "ok", " is tested$"),
        ("3.15.1+", "2.16.1", "ok", " is tested$"),
        ("3.10.4", "2.10.0a0+git1234", "ok", r"^.\.10 is untested"),
        ("3.99.0rc1", "2.100.0.dev20270101+cu130", "warning", "is untested.*upgrade lightning-sgd"),
    ],
)
def test_python_and_torch_are_compared_with_the_tested_versions(
    doctor, monkeypatch, python, torch, level, words
):
    monkeypatch.setattr("platform.python_version", lambda: python)
    monkeypatch.setattr(
        "lightning_sgd.cli.doctor.version", lambda name: torch if name == "torch" else "2.6.6"
    )
    found, code = doctor()
    assert code == 0
    for subject in ("Python version", "torch version"):
        assert found[subject][0] == level
        assert re.search(words, found[subject][1])


def test_a_malicious_release_ends_with_exit_code_1(doctor, monkeypatch):
    monkeypatch.setattr("lightning_sgd.cli.doctor.version", lambda name: "2.6.3")
    found, code = doctor()
    assert found["advisories"][0] == "problem"
    assert code == 1


@pytest.mark.parametrize(
    ("free", "level"), [(None, "ok"), (64 * 2**20, "warning"), (8 * 2**30, "ok")]
)
def test_little_shared_memory_is_a_warning(free, level):
    assert about_shared_memory(free).level == level


def test_a_sound_config_is_ok(doctor, config):
    found, code = doctor("--config", config())
    assert found["config"] == ("ok", f"{config()} builds a DigitsClassifier")
    assert found["data"] == ("ok", "the training loader resumes in the middle of an epoch")
    assert found["strategy"] == ("ok", "SingleDeviceStrategy on 1 rank")
    assert code == 0


def test_the_dry_run_counts_memory_and_leaves_no_files(doctor, config, tmp_path):
    (tmp_path / "half_frozen.py").write_text(HALF_FROZEN)
    file = config(model="half_frozen.Model", optimizer="AdamW", trainer={"logger": True})
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(tmp_path)
        found, code = doctor("--config", file)
    # 64 × 100 frozen and 100 × 10 trainable floats; Adam keeps two of the latter and a step count.
    sizes = "25.6 kB frozen weights, 4.0 kB trainable weights, 8.0 kB optimizer state"
    assert found["memory per rank"][1].endswith(f"process peak, including {sizes}")
    assert code == 0
    assert {x.name for x in tmp_path.iterdir()} <= {"config.yaml", "half_frozen.py", "__pycache__"}


HALF_FROZEN = """
import pathlib, torch
from lightning.pytorch import LightningModule

class Model(LightningModule):
    def __init__(self):
        super().__init__()
        self.base = torch.nn.Linear(64, 100, bias=False).requires_grad_(False)
        self.head = torch.nn.Linear(100, 10, bias=False)

    def training_step(self, batch):
        return self.head(self.base(batch[0].flatten(1))).square().mean()

    def on_train_end(self):
        pathlib.Path("exported").touch()
"""


@pytest.mark.parametrize(
    ("name", "settings", "said"),
    [
        ("WeightRescaling", {}, "normalis"),
        ("CurvatureMonitor", {}, "MLBFGS"),
        ("ByzantineMonitor", {}, "ByzantineStrategy"),
        ("CommunicationMonitor", {}, "rank"),
        ("RankMonitor", {"include": "no_such_layer"}, "include"),
        ("TailIndexMonitor", {"source": "ranks"}, "error, in TailIndexMonitor: ValueError"),
        ("PrioritySampling", {}, "warmup_epochs"),
        ("TailAveraging", {"start": 5000}, "`start`"),
        ("TailAveraging", {"decay": 0.5}, "`decay` has no effect"),
    ],
)
def test_a_plugin_that_is_rejected_or_has_no_effect_is_not_ok(doctor, config, name, settings, said):
    callbacks = [{"class_path": name, "init_args": settings}]
    found, _ = doctor("--config", config(trainer={"callbacks": callbacks, "max_epochs": 1}))
    assert any(said in text for level, text in found.values() if level != "ok"), found


def test_all_configs_are_read_in_their_order(doctor, config):
    file = config(trainer={"strategy": "nothing"})
    overlay = "{trainer: {strategy: auto}}"
    found, code = doctor("--config", file, "-c", overlay)
    assert found["config"] == ("ok", f"{file} with {overlay} builds a DigitsClassifier")
    assert code == 0
    found, code = doctor("--config", overlay, "--config", file)
    assert "unknown strategy 'nothing'" in found["config"][1]


@pytest.mark.ranks
@pytest.mark.usefixtures("warm_subprocesses")
def test_the_dry_run_finds_what_only_several_ranks_reject(doctor, config):
    trainer = {"devices": 2, "strategy": "sharded_step_fork"}
    overlay = "{trainer: {callbacks: [GradientErrorMonitor]}}"
    found, code = doctor("--config", config(trainer=trainer), "--config", overlay)
    assert found["dry run"][0] == "problem"
    assert "full gradients for GradientErrorMonitor" in found["dry run"][1]
    assert code == 1


@pytest.mark.ranks
@pytest.mark.usefixtures("torchft")
@pytest.mark.parametrize(
    "source", ["arguments", pytest.param("environment", marks=pytest.mark.full_matrix)]
)
@pytest.mark.usefixtures("warm_subprocesses")
def test_the_dry_run_does_not_join_an_elastic_job(doctor, config, monkeypatch, source):
    with socket.create_server(("127.0.0.1", 0)) as lighthouse:
        url = f"http://127.0.0.1:{lighthouse.getsockname()[1]}"
        monkeypatch.setenv("TORCHFT_LIGHTHOUSE", url)
        monkeypatch.setenv("REPLICA_GROUP_ID", "2")
        monkeypatch.setenv("NUM_REPLICA_GROUPS", "3")
        strategy = "elastic_local_sgd"
        if source == "arguments":
            settings = {"replica_id": 1, "num_replicas": 3, "min_replicas": 2}
            strategy = {"class_path": "ElasticLocalSGDStrategy", "init_args": settings}
        found, code = doctor("--config", config(trainer={"strategy": strategy, "max_epochs": 1}))
        assert not select.select([lighthouse], [], [], 0)[0], "somebody has connected"
    assert found["strategy"] == ("ok", "ElasticLocalSGDStrategy on 1 rank per replica")
    assert "were not contacted" in found["dry run"][1]
    assert (found["memory per rank"][0], code) == ("ok", 0)


def test_the_dry_run_of_one_replica_keeps_the_other_settings(doctor, config, monkeypatch):
    built = []

    def build(*words):
        built.append(Preview("fit", *words).trainer.strategy)
        return []

    monkeypatch.setattr("lightning_sgd.cli.dry_run.dry_run_on_ranks", build)
    monkeypatch.setitem(sys.modules, "torchft.coordination", None)  # as off Linux
    strategy = {
        "class_path": "ElasticLocalSGDStrategy",
        "init_args": {"period": 5, "replica_id": 2},
    }
    doctor("--config", config(trainer={"strategy": strategy}))
    assert [(each.period, each.replica_id) for each in built] == [(5, 0)]


def test_several_replicas_need_torchft(doctor, config, monkeypatch):
    monkeypatch.setitem(sys.modules, "torchft.coordination", None)
    strategy = {"class_path": "ElasticLocalSGDStrategy", "init_args": {"num_replicas": 3}}
    found, code = doctor("--config", config(trainer={"strategy": strategy}))
    assert (found["strategy"][0], code) == ("problem", 1)
    assert "lightning-sgd[elastic]" in found["strategy"][1]


def test_a_skipped_dry_run_is_reported(doctor, config):
    found, _ = doctor("--config", config(), "--no-dry-run")
    assert found["dry run"] == ("warning", "skipped; plug-ins and memory are unchecked")
    assert "memory per rank" not in found


def test_a_loader_that_forgets_its_position_is_a_warning(doctor, config, monkeypatch):
    file = config(model="Descent", data={"class_path": "Numbers"})
    assert doctor("--config", file, "--no-dry-run")[0]["data"][0] == "ok"
    monkeypatch.setattr("support.descent.DataLoader", partial(DataLoader, in_order=False))
    found, code = doctor("--config", file)
    assert found["data"][0] == "warning"
    assert "`in_order=False`" in found["data"][1]
    assert code == 0


def test_random_states_are_kept_unless_they_are_not_wanted(doctor, config):
    found, _ = doctor("--config", config())
    assert found["random states"] == ("ok", "RandomStates keeps them in checkpoints")
    found, _ = doctor("--config", config(save_random_states=False))
    assert found["random states"][0] == "warning"


def test_a_config_whose_aliases_expand_without_limit_is_refused(doctor, tmp_path):
    file = tmp_path / "config.yaml"
    levels = [f"a{i}: &a{i} [{', '.join([f'*a{i - 1}'] * 9)}]" for i in range(1, 10)]
    file.write_text("\n".join(["a0: &a0 [x]", *levels]))
    found, code = doctor("--config", file)
    assert found["config"][0] == "problem"
    assert "after expanding its aliases" in found["config"][1]
    assert code == 1


def test_a_loader_that_fails_is_a_problem(doctor, config):
    found, code = doctor(
        "--config", config(model="DigitsClassifier", data={"class_path": "NoLoader"})
    )
    assert found["data"] == (
        "problem",
        "`train_dataloader` of NoLoader fails: FileNotFoundError: no images here",
    )
    assert code == 1


@pytest.mark.parametrize(("wrong", "told"), [({"optimizer": "Mass"}, "did you mean 'MaSS'?")])
def test_a_config_that_cannot_be_built_is_a_problem_told_in_one_line(doctor, config, wrong, told):
    found, code = doctor("--config", config(**wrong))
    assert found["config"][0] == "problem"
    assert told in found["config"][1]
    assert code == 1


@pytest.mark.parametrize(
    ("strategy", "devices", "level", "text"),
    [
        (LocalSGDStrategy(), 1, "warning", "nothing to exchange"),
        (LocalSGDStrategy(), 2, "ok", "LocalSGDStrategy on 2 ranks"),
        (ByzantineStrategy("median", 1), 2, "problem", "less than 2/2"),
        (ByzantineStrategy("median", 1), 3, "ok", ""),
        (ByzantineStrategy("median", 1, workers="micro_batch"), 1, "ok", ""),
        (GossipPGAStrategy("hypercube"), 3, "problem", "3 ranks"),
        (GossipPGAStrategy("hypercube"), 4, "ok", ""),
    ],
    ids=lambda value: type(value).__name__ if not isinstance(value, (str, int)) else str(value),
)
def test_a_strategy_must_fit_its_ranks(strategy, devices, level, text, tmp_path, monkeypatch):
    monkeypatch.setattr("os.cpu_count", lambda: 8)
    trainer = Trainer(
        default_root_dir=tmp_path,
        accelerator="cpu",
        devices=devices,
        strategy=strategy,
        logger=False,
        accumulate_grad_batches=3,
    )
    finding = about_strategy(trainer)
    assert finding.level == level
    assert text in finding.text


def test_more_processes_than_cores_are_a_warning(tmp_path, monkeypatch):
    monkeypatch.setattr("os.cpu_count", lambda: 2)
    trainer = Trainer(default_root_dir=tmp_path, accelerator="cpu", devices=4, logger=False)
    assert about_strategy(trainer).level == "warning"


OWN_MODULE = """
import sys
from lightning.pytorch import LightningDataModule
from lightning_sgd import DigitsClassifier

class Own(DigitsClassifier):
    pass

class Leaves(LightningDataModule):
    def prepare_data(self):
        sys.exit(0)
"""


def test_classes_in_the_working_directory_are_found(config, tmp_path, monkeypatch, capsys):
    # The console script does not have it on the path, other than `python -m`.
    (tmp_path / "module_of_mine.py").write_text(OWN_MODULE)
    file = config(model={"class_path": "module_of_mine.Own"})
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [path for path in sys.path if path])
    monkeypatch.setattr(sys, "argv", ["lightning-sgd", "doctor", "--config", str(file)])
    main()
    assert f"{file} builds a Own" in capsys.readouterr().out


@pytest.mark.parametrize(
    "text",
    [
        "a: !!bool maybe",
        "a: !!int ''",
        "a: !!timestamp x",
        'a: "\\UFFFFFFFF"',
        f"a: {'9' * 5000}",
    ],
    ids=["bool", "int", "timestamp", "escape", "digits"],
)
def test_a_config_with_a_value_that_cannot_be_made_is_a_problem(doctor, tmp_path, text):
    file = tmp_path / "config.yaml"
    file.write_text(text)
    found, code = doctor("--config", file)
    assert found["config"][0] == "problem"
    assert found["config"][1].startswith(f"config file '{file}' cannot be read: ")
    assert code == 1


@pytest.mark.parametrize(
    "content", [b"\xff\xfe\x00caf\xe9: 1\n", "# café\nseed_everything: 0\n".encode("cp1252")]
)
def test_a_config_that_is_no_text_is_a_problem(doctor, tmp_path, content):
    file = tmp_path / "config.yaml"
    file.write_bytes(content)
    found, code = doctor("--config", file)
    assert found["config"][0] == "problem"
    assert found["config"][1] == f"config file '{file}' is not UTF-8 text: save it as UTF-8"
    assert code == 1


def test_a_data_module_that_leaves_python_is_a_problem(doctor, config, tmp_path, monkeypatch):
    (tmp_path / "data_that_leaves.py").write_text(OWN_MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    found, code = doctor("--config", config(data={"class_path": "data_that_leaves.Leaves"}))
    assert found["data"][0] == "problem"
    assert "SystemExit" in found["data"][1]
    assert code == 1
