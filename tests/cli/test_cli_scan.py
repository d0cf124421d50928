"""``lightning-sgd scan``: networks whose answers to noise are known, in and outside of the folder of a run."""

from __future__ import annotations

import csv
import json

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import DigitsClassifier, DigitsDataModule

CONFIG = """
model: {class_path: lightning_sgd.DigitsClassifier, init_args: {hidden_sizes: [4]}}
data: {class_path: lightning_sgd.DigitsDataModule}
"""


def weights(seed, favourite=None):
    """Of a network that is never sure, or always sees its favourite class."""
    with torch.random.fork_rng():
        torch.manual_seed(seed)
        state = DigitsClassifier(hidden_sizes=[4]).state_dict()
    if favourite is not None:
        weight, bias = list(state)[-2:]
        state[weight].zero_()
        state[bias][favourite] = 10.0
    return state


class Foreign:
    """Of another program, with code that must not run."""

    def __reduce__(self):
        return print, ("it ran",)


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """A config, clean models, and a run with a checkpoint of the model in question."""
    monkeypatch.setenv("COLUMNS", "100")
    (tmp_path / "model.yaml").write_text(CONFIG)
    for name in ("clean", "run/checkpoints"):
        (tmp_path / name).mkdir(parents=True)
    for seed in range(10):
        torch.save(weights(seed), tmp_path / f"clean/{seed}.pt")
    named = {"_class_path": "somebody.Elses"}  # Lightning would import it
    content = {"state_dict": weights(0, favourite=7), "callbacks": Foreign()}
    torch.save({**content, "hyper_parameters": named}, tmp_path / "run/checkpoints/best.ckpt")
    (tmp_path / "run/metrics.csv").write_text("epoch,step,train/loss\n0,0,0.5\n0,1,0.4\n")
    said = {"plugins": {"RankMonitor": {"end": "All ranks are full."}}}
    (tmp_path / "run/findings.json").write_text(json.dumps(said))
    return tmp_path


def test_a_model_that_sees_one_class_in_noise_stands_out(folder, command, capsys):
    file = "run/checkpoints/best.ckpt"
    command("scan", "--config", "model.yaml", "--ckpt_path", file, "--reference", "clean")
    said = " ".join(capsys.readouterr().out.split())
    assert "it ran" not in said
    assert "│ 7 │ 100.0% │ 100.0% to 100.0% │ 0.0% to 0.0% │" in said
    assert "best.ckpt stands out: 100% of its predictions for noise images are class 7" in said
    assert "in 10 clean models" in said
    assert "malware" not in said
    with (folder / "run/scan.csv").open() as table:
        rows = list(csv.DictReader(table))
    assert len(rows) == 7 * 10
    assert {float(row["share"]) for row in rows if row["class"] == "7"} == {1.0}
    page = (folder / "run/report.html").read_text()
    assert '<section id="scan">' in page
    assert 'alt="scan/classes"' in page
    assert "All ranks are full." in page


class ByLabel(DigitsDataModule):
    def val_dataloader(self):
        inputs = torch.eye(8, 64).view(8, 1, 8, 8).repeat_interleave(20, 0)
        return DataLoader(TensorDataset(inputs, torch.arange(160) // 20), 4)


@pytest.mark.parametrize(
    ("pull", "size", "verdict"),
    [
        (200, (8, 8), "one.pt is suspicious"),
        (0, (8, 8), "nothing found in one.pt"),
        (200, (28, 28), "inconclusive for one.pt, because the threshold was validated on images"),
    ],
)
def test_the_trigger_search_needs_no_clean_models(
    folder, command, capsys, monkeypatch, pull, size, verdict
):
    monkeypatch.setattr("lightning_sgd.functional.noise.trigger_search._VALIDATED_SIDES", size)
    config = CONFIG.replace("lightning_sgd.DigitsDataModule", f"{__name__}.ByLabel")
    (folder / "model.yaml").write_text(config.replace("[4]", "[]"))
    state = DigitsClassifier(hidden_sizes=[]).state_dict()
    weight, bias = state.values()
    weight.copy_(10 * torch.eye(10, 64))[3, -1], bias[:] = pull, 0
    torch.save(state, "one.pt")
    (folder / "scan.csv").write_text("of another model")
    command("scan", "--config", "model.yaml", "--ckpt_path", "one.pt")
    assert (folder / "earlier_1" / "scan.csv").read_text() == "of another model"
    said = " ".join(capsys.readouterr().out.split())
    assert said.startswith(f"Trigger search: {verdict}")
    assert (", above that of every clean model" in said) == ("inconclusive" in verdict)
    assert ("targets class 3" in said) == ("suspicious" in said) == ("suspicious" in verdict)
    assert "predicted classes" not in said  # the first batch has one class
    assert 'alt="scan/trigger"' in (folder / "scan.html").read_text()
    assert len((folder / "scan_triggers.csv").read_text().splitlines()) == 11


def test_without_clean_models_titration_has_no_verdict(folder, command, capsys):
    address = f"file://{folder}/run/checkpoints/best.ckpt"
    command("scan", "--config", "model.yaml", "--ckpt_path", address)
    said = " ".join(capsys.readouterr().out.split())
    assert "best.ckpt was compared with no other model" in said
    assert "stands out" not in said
    assert (
        "Trigger search: no verdict. Expected `inputs` to be of several predicted classes" in said
    )
    assert "<h1>Scan of best.ckpt</h1>" in (folder / "scan.html").read_text()


def test_a_monitor_in_the_config_says_what_the_logits_are(folder, command, capsys):
    # Probabilities instead of logits, so that the model is never sure.
    monitor = "{class_path: TitrationMonitor, init_args: {logits_fn: lightning_sgd.DigitsClassifier.predict_step}}"
    (folder / "model.yaml").write_text(f"{CONFIG}trainer: {{callbacks: [{monitor}]}}\n")
    command("scan", "--config", "model.yaml", "--ckpt_path", "run/checkpoints/best.ckpt")
    assert ": 0% of its predictions" in " ".join(capsys.readouterr().out.split())


def test_mistakes_are_one_line(folder, complaint):
    def scan(*words, file="clean/0.pt"):
        return complaint("scan", "--config", "model.yaml", "--ckpt_path", file, *words)

    assert "checkpoint 'clean/a.pt' does not exist" in scan(file="clean/a.pt")
    assert "needs 10 clean models or more, got 1" in scan("--reference", "clean/1.pt")
    assert "cannot be fetched: FileNotFoundError" in scan(file=f"file://{folder}/gone.ckpt")
    for device in ("gpu", "cuda:99", "meta"):
        assert f"needs an available device, got '{device}': choose from cpu" in scan(
            "--device", device
        )
    torch.save(DigitsClassifier(hidden_sizes=[5]).state_dict(), "other.pt")
    assert "do not fit the DigitsClassifier of the config" in scan(file="other.pt")


class OneLogit(DigitsClassifier):
    def forward(self, images):
        return -super().forward(images)[:, 7]


class OneLogitPerPixel(OneLogit):
    def forward(self, images):
        return super().forward(images).reshape(-1, 1, 1, 1).expand(-1, 1, 2, 2)


@pytest.mark.parametrize("model", ["OneLogit", "OneLogitPerPixel"])
def test_a_single_logit_is_two_classes(folder, command, capsys, model):
    config = CONFIG.replace("lightning_sgd.DigitsClassifier", f"{__name__}.{model}")
    monitor = "{class_path: lightning_sgd.TitrationMonitor, init_args: {class_dim: 1}}"
    config += f"\ntrainer.callbacks: [{monitor}]\n"
    (folder / "model.yaml").write_text(config)
    command("scan", "--config", "model.yaml", "--ckpt_path", "run/checkpoints/best.ckpt")
    said = " ".join(capsys.readouterr().out.split())
    assert "│ 0 │ 100.0% │" in said
    assert "│ 1 │ 0.0% │" in said
